//! `mtxfleet clip` saves a time range of a stream's recordings as an MP4 file that ordinary players
//! can open and seek in.

mod download;

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_recordings::timeline::Timeline;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis, file_size};

use self::download::Download;
use super::api::{AgentAccess, Api};
use super::exit::Exit;
use super::local_time::{self, LocalTime, length};
use super::output::print_text;
use super::recordings;

#[derive(Debug, clap::Args)]
pub struct Clip {
    /// The stream, such as site/gate.
    stream: StreamName,
    /// When the clip starts, such as "10m ago", "14:30", "yesterday 22:15" or "2026-01-31 14:30".
    /// Times without a zone are local. The file starts at the last keyframe before this time.
    #[arg(long, value_name = "TIME")]
    start: String,
    /// The length of the clip, such as 30s or 1h30m.
    #[arg(long, value_parser = local_time::duration, required_unless_present = "end")]
    duration: Option<Duration>,
    /// When the clip ends, instead of --duration.
    #[arg(long, value_name = "TIME", conflicts_with = "duration")]
    end: Option<String>,
    /// The MP4 file to write. If one file cannot hold the clip, it continues in FILE-2.mp4 and so
    /// on.
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    access: AgentAccess,
}

impl Clip {
    pub async fn run(self) -> anyhow::Result<()> {
        let local = LocalTime::of_machine(Clock::wall())?;
        let range = self.range(&local)?;
        let stream = &self.stream;
        let output = self.output.display();
        ensure!(
            !self.output.is_dir(),
            "{output} is a directory; pass a file name, such as clip.mp4"
        );
        ensure!(
            self.force || !self.output.exists(),
            "{output} already exists; pass --force to replace it"
        );

        let api = Api::new(&self.access)?;
        let mut listed = recordings::list(&api, stream, Some(range.start), Some(range.end)).await?;
        let mut timeline = Timeline::covering(&listed.spans, range.clone());
        if timeline.pieces.is_empty() {
            eprint!("{}", recordings::warnings(&listed));
            let period = format!("{} {}", period(&local, &range), local.zone_at(range.end));
            ensure!(
                !listed.unanswered.is_empty(),
                "{stream} has no recordings from {period}; run `mtxfleet recordings {stream}` \
                 to see what exists"
            );
            return Err(Exit::Incomplete.with(format!(
                "it is unknown whether {stream} was recorded from {period}"
            )));
        }

        if let Some(pieces) = download::lead_in(&api, stream, &range).await {
            timeline.pieces = pieces;
        }

        let mut download = Download::new(&self, range.clone())?;
        let outcome = tokio::select! {
            outcome = download.run(&api, stream, &timeline.pieces) => outcome,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        // Keep what has arrived, because part of a clip is better than none.
        let finished = download.finish(None);
        print_text(self.describe(&download, &local))?;
        outcome.and(finished).context("the clip is incomplete")?;

        // Reading may have revealed damage inside a file.
        if listed.unanswered.is_empty()
            && let Ok(again) =
                recordings::list(&api, stream, Some(range.start), Some(range.end)).await
            && again.unanswered.is_empty()
            && again.damaged != listed.damaged
        {
            timeline = Timeline::covering(&again.spans, range);
            listed = again;
        }
        timeline.ignore_unwritten(local.now);
        let verdict = if listed.unanswered.is_empty() {
            "Not recorded"
        } else {
            "Not found"
        };
        for gap in &timeline.gaps {
            print_text(format!(
                "{verdict}: {} ({}).\n",
                period(&local, gap),
                length(gap.end.since(gap.start))
            ))?;
        }
        print_text(recordings::warnings(&listed))?;

        if !download.failed.is_empty() {
            return Err(Exit::Incomplete.with("the clip is incomplete"));
        }
        ensure!(
            !download.written.is_empty(),
            "the recording has no frames in this period"
        );
        recordings::check_complete(&listed, &timeline)
    }

    fn describe(&self, download: &Download<'_>, local: &LocalTime) -> String {
        let mut text = String::new();
        for file in &download.written {
            text += &format!(
                "Wrote {}: {} from {} {}, {} frames, {}.\n",
                file.path.display(),
                self.stream,
                period(local, &file.time),
                local.zone_at(file.time.end),
                file.frames,
                file_size(file.bytes)
            );
            text.extend(
                file.split
                    .map(|why| format!("The clip continues in another file, because {why}.\n")),
            );
        }
        if let Some(path) = download.leftover() {
            text += &format!(
                "{} is an older file, not part of this clip.\n",
                path.display()
            );
        }
        for (piece, why) in &download.failed {
            text += &format!(
                "Cannot read {} from {}: {why}.\n",
                period(local, &piece.time),
                piece.source
            );
        }
        text
    }

    /// Returns the requested range, without any part that lies in the future.
    fn range(&self, local: &LocalTime) -> anyhow::Result<Range<UnixMillis>> {
        let start = local.parse(&self.start)?;
        let end = match &self.end {
            Some(end) => local.parse(end)?,
            None => later(start, self.duration.unwrap_or_default()),
        };
        ensure!(start < end, "--end must be later than --start");
        ensure!(
            start < local.now,
            "--start is in the future: {time} {zone}",
            time = local.format(start),
            zone = local.zone_at(start)
        );

        Ok(start..end.min(local.now))
    }
}

fn later(time: UnixMillis, by: Duration) -> UnixMillis {
    UnixMillis(time.0.saturating_add(by.as_millis() as u64))
}

fn period(local: &LocalTime, time: &Range<UnixMillis>) -> String {
    format!("{} to {}", local.format(time.start), local.format(time.end))
}
