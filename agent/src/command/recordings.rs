//! `mtxfleet recordings` lists when a stream was recorded, where the recordings are, and where the
//! gaps are.

use std::ops::Range;

use anyhow::ensure;
use mtxfleet_archive::Archive;
use mtxfleet_recordings::timeline::{Timeline, hidden_restarts};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordingsView, StreamName, UnixMillis};

use super::api::{Api, Listing};
use super::exit::Exit;
use super::local_time::{LocalTime, length};
use super::output::{print_json, print_text};
use super::table::Table;

#[derive(Debug, clap::Args)]
pub struct Recordings {
    /// The stream, such as site/gate.
    stream: StreamName,
    /// List only recordings after this time, such as "2h ago", "14:30" or "2026-01-31 14:30".
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// List only recordings before this time.
    #[arg(long, value_name = "TIME")]
    end: Option<String>,
    #[command(flatten)]
    listing: Listing,
}

impl Recordings {
    pub async fn run(self) -> anyhow::Result<()> {
        let local = LocalTime::of_machine(Clock::wall())?;
        let parse =
            |text: &Option<String>| text.as_deref().map(|text| local.parse(text)).transpose();
        let start = parse(&self.start)?;
        let end = parse(&self.end)?;
        ensure!(
            start.zip(end).is_none_or(|(start, end)| start < end),
            "--end must be later than --start"
        );

        let view = list(&Api::new(&self.listing.access)?, &self.stream, start, end).await?;
        if self.listing.json {
            return print_json(&view);
        }
        print_text(describe(&view, start, end, &local))?;

        let period = start.unwrap_or_default()..end.unwrap_or(local.now).min(local.now);
        let mut timeline = Timeline::covering(&view.spans, period);
        timeline.ignore_unwritten(local.now);
        check_complete(&view, &timeline)
    }
}

/// Fetches the recordings of a stream from all nodes and the archive.
pub(super) async fn list(
    api: &Api,
    stream: &StreamName,
    start: Option<UnixMillis>,
    end: Option<UnixMillis>,
) -> anyhow::Result<RecordingsView> {
    let query =
        [("start", start), ("end", end)].map(|(key, time)| (key, time.map(UnixMillis::to_rfc3339)));
    Ok(api
        .download(&format!("/v1/recordings/{stream}?segments=false"), &query)
        .await?
        .json()
        .await?)
}

/// Returns one line for each source that did not list its recordings, for the first damaged files,
/// and for losses that the listing cannot show.
pub(super) fn warnings(view: &RecordingsView) -> String {
    const MAX_LISTED: usize = 5;
    let mut lines = String::new();
    for source in &view.unanswered {
        lines += &format!(
            "Recordings on {} may be missing: {}.\n",
            source.node, source.why
        );
    }
    for file in view.damaged.iter().take(MAX_LISTED) {
        lines += &format!(
            "The file {} on {} is damaged: {}.\n",
            file.file, file.node, file.why
        );
    }
    if view.damaged.len() > MAX_LISTED {
        lines += &format!(
            "More files are damaged; `mtxfleet recordings {} --json` lists them.\n",
            view.stream
        );
    }
    let restarts = hidden_restarts(&view.spans).len();
    if restarts > 0 {
        lines += &format!(
            "The recording restarted {} while its timestamps were ahead of the clock. A few \
             seconds may be missing at each restart.\n",
            mtxfleet_wire::counted(restarts, "time")
        );
    }
    lines
}

/// Fails with [`Exit::Incomplete`] if a source that was not asked could fill a gap.
pub(super) fn check_complete(view: &RecordingsView, timeline: &Timeline) -> anyhow::Result<()> {
    if view.unanswered.is_empty() || timeline.gaps.is_empty() {
        Ok(())
    } else {
        Err(Exit::Incomplete.with(""))
    }
}

fn describe(
    view: &RecordingsView,
    start: Option<UnixMillis>,
    end: Option<UnixMillis>,
    local: &LocalTime,
) -> String {
    let first = view
        .spans
        .iter()
        .map(|span| span.start)
        .min()
        .unwrap_or(local.now);
    let last = view
        .spans
        .iter()
        .map(|span| span.end())
        .max()
        .unwrap_or(first);
    let range = start.unwrap_or(first)..end.map_or(last, |end| end.min(local.now.max(last)));
    let Timeline { pieces, gaps } = Timeline::covering(&view.spans, range.clone());

    let may_be_archived = pieces.is_empty()
        || view
            .spans
            .iter()
            .any(|span| span.node.as_str() == Archive::NAME);
    let limit = if start.is_none() && may_be_archived {
        "If the fleet has an archive, it may have older recordings. Pass --start to search for them.\n"
    } else {
        ""
    };

    if pieces.is_empty() {
        let when = if start.or(end).is_some() {
            " in this period"
        } else {
            ""
        };
        let stream = &view.stream;
        let verdict = if view.unanswered.is_empty() {
            format!("{stream} has no recordings{when}.\n")
        } else {
            format!("It is unknown whether {stream} was recorded{when}.\n")
        };
        return verdict + limit + &warnings(view);
    }

    let mut rows: Vec<(&Range<UnixMillis>, &str)> = pieces
        .iter()
        .map(|piece| (&piece.time, piece.source.as_str()))
        .collect();
    let missing = if view.unanswered.is_empty() {
        "(gap)"
    } else {
        "(unknown)"
    };
    rows.extend(gaps.iter().map(|gap| (gap, missing)));
    rows.sort_by_key(|(time, _)| time.start);

    let table = Table::with_rows(&rows)
        .column("START", |(time, _)| local.format(time.start))
        .column("END", |(time, _)| local.format(time.end))
        .column("LENGTH", |(time, _)| length(time.end.since(time.start)))
        .column("STORED ON", |(_, source)| *source);
    let recorded = length(
        pieces
            .iter()
            .map(|piece| piece.time.end.since(piece.time.start))
            .sum(),
    );
    let missing = match gaps.len() {
        0 if hidden_restarts(&view.spans).is_empty() => "no gaps".to_owned(),
        0 => "possibly with gaps".to_owned(),
        count => {
            let total = length(gaps.iter().map(|gap| gap.end.since(gap.start)).sum());
            format!(
                "{total} missing in {count} gap{}",
                if count == 1 { "" } else { "s" }
            )
        }
    };

    let zone = local.zone_at(range.end);
    format!(
        "{table}\n{recorded} recorded, {missing}. Times are local ({zone}).\n{limit}{warnings}",
        table = table.table,
        warnings = warnings(view)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_runs_of_one_node_are_not_called_complete() {
        let described = |second_node: &str| {
            let view = serde_json::json!({"stream": "door", "spans": [
                {"node": "m1", "start": 1_000_000, "seconds": 33.0},
                {"node": second_node, "start": 1_030_000, "seconds": 30.0},
            ]});
            let local = LocalTime::of_machine(UnixMillis(2_000_000)).unwrap();
            describe(&serde_json::from_value(view).unwrap(), None, None, &local)
        };

        let restarted = described("m1");
        assert!(!restarted.contains("no gaps"), "{restarted}");
        assert!(restarted.contains("restarted 1 time while"), "{restarted}");
        assert!(described("m2").contains("no gaps"));
    }
}
