//! `mtxfleet availability` prints the uptime of clusters, nodes and streams, as observed by one
//! agent.

use mtxfleet_wire::{Availability as Seconds, AvailabilitySubject, AvailabilityView};

use super::api::{Api, Listing};
use super::output::{print_json, print_text};
use super::table::Table;

pub async fn run(Listing { access, json }: Listing) -> anyhow::Result<()> {
    let view: AvailabilityView = Api::new(&access)?.get("/v1/availability").await?;
    if json {
        return print_json(&view);
    }

    let down = |month: Seconds| {
        format_duration(
            month
                .watched_seconds
                .saturating_sub(month.available_seconds),
        )
    };
    let up_for = |since| format_duration(view.at.since(since).as_secs());
    let shown = Table::with_rows(&view.lines)
        .column("WHAT", |line| kind_and_name(&line.of).0)
        .column("NAME", |line| kind_and_name(&line.of).1)
        .column("DAY", |line| percent(line.day))
        .column("WEEK", |line| percent(line.week))
        .column("MONTH", |line| percent(line.month))
        .column("DOWN (MONTH)", |line| down(line.month))
        .column("UP FOR", |line| {
            line.up_since.map_or_else(|| "down".to_owned(), up_for)
        });

    print_text(shown.table)
}

/// Returns the subject's kind and name.
fn kind_and_name(subject: &AvailabilitySubject) -> (&str, &str) {
    match subject {
        AvailabilitySubject::Cluster(role) => ("cluster", role.as_str()),
        AvailabilitySubject::Node(name) => ("node", name),
        AvailabilitySubject::Stream(name) => ("stream", name),
    }
}

/// Formats availability as a percentage. Rounds down, so that 100 % means no downtime at all.
fn percent(seconds: Seconds) -> String {
    seconds.ratio().map_or_else(
        || "-".to_owned(),
        |ratio| format!("{:.3} %", (ratio * 100_000.0).floor() / 1_000.0),
    )
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min", seconds / 60),
        3_600..172_800 => format!("{} h {} min", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_second_of_downtime_is_not_rounded_up_to_100_percent() {
        let of = |available_seconds, watched_seconds| Seconds {
            available_seconds,
            watched_seconds,
        };
        assert_eq!(percent(of(2_591_999, 2_592_000)), "99.999 %");
        assert_eq!(percent(of(100, 100)), "100.000 %");
        assert_eq!(percent(of(0, 0)), "-");
        assert_eq!(
            [
                format_duration(59),
                format_duration(61),
                format_duration(7_260),
                format_duration(200_000)
            ],
            ["59 s", "1 min", "2 h 1 min", "2 d 7 h"]
        );
    }
}
