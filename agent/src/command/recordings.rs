//! `mtxfleet recordings` lists when a stream was recorded, where the recordings are, and where the
//! gaps are.

use std::ops::Range;

use anyhow::ensure;
use mtxfleet_api::timeline::Timeline;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordingsView, StreamName, UnixMillis};

use super::api::{Api, Listing};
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
        print_text(describe(&view, start, end, &local))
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
        .download(&format!("/v1/recordings/{stream}"), &query)
        .await?
        .json()
        .await?)
}

/// Returns one line for each node that did not list its recordings.
pub(super) fn unanswered(view: &RecordingsView) -> String {
    view.unanswered
        .iter()
        .map(|node| {
            format!(
                "Recordings on {node} may be missing: {reason}.\n",
                node = node.node,
                reason = node.why
            )
        })
        .collect()
}

pub(super) fn file_size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{} kB", bytes.div_ceil(1_000)),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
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
    let Timeline { pieces, gaps } = Timeline::of(&view.spans, range.clone());

    if pieces.is_empty() {
        let when = if start.or(end).is_some() {
            " in this period"
        } else {
            ""
        };
        return format!(
            "{} has no recordings{when}.\n{}",
            view.stream,
            unanswered(view)
        );
    }

    let mut rows: Vec<(&Range<UnixMillis>, &str)> = pieces
        .iter()
        .map(|piece| (&piece.time, piece.source.as_str()))
        .collect();
    rows.extend(gaps.iter().map(|gap| (gap, "(gap)")));
    rows.sort_by_key(|(time, _)| time.start);

    let table = Table::of(&rows)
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
        0 => "no gaps".to_owned(),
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
        "{table}\n{recorded} recorded, {missing}. Times are local ({zone}).\n{warnings}",
        table = table.table,
        warnings = unanswered(view)
    )
}
