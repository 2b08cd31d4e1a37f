//! `mtxfleet clip` saves a time range of a stream's recordings as an MP4 file that ordinary players
//! can open and seek in.
//!
//! The agent joins the recordings of all nodes and sends fragmented MP4, an hour at most. This
//! command joins those hours and rewrites them with a complete index.

use std::fs::File;
use std::io::{BufWriter, IsTerminal as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mtxfleet_api::timeline::{START_HEADER, Timeline};
use mtxfleet_mediamtx::rfc3339;
use mtxfleet_mp4::join::{Joiner, OVERLAP};
use mtxfleet_mp4::progressive::FileWriter;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::time::Instant;

use super::api::{AgentAccess, Api};
use super::local_time::{self, LocalTime, length};
use super::output::print_text;
use super::recordings::{self, file_size};

/// The longest time range of one request to the agent. Together with the overlap between requests,
/// it must stay within the API's limit of one hour.
const REQUEST_LENGTH: Duration = Duration::from_secs(1_800);

/// A clip is reported as incomplete if it ends at least this long before the end of the listed
/// recordings. Differences between the nodes' clocks cause only smaller shortfalls.
const MAX_SHORTFALL: Duration = OVERLAP;

const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const LOG_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_LINE: &str = "\r\x1b[K";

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
    /// The MP4 file to write.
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
        let listed = recordings::list(&api, stream, Some(range.start), Some(range.end)).await?;
        let timeline = Timeline::of(&listed.spans, range.clone());
        let Some((first, last)) = timeline.pieces.first().zip(timeline.pieces.last()) else {
            eprint!("{}", recordings::unanswered(&listed));
            bail!(
                "{stream} has no recordings from {start} to {end} {zone}; run `mtxfleet \
                 recordings {stream}` to see what exists",
                start = local.format(range.start),
                end = local.format(range.end),
                zone = local.zone_at(range.end)
            );
        };

        let recorded = first.time.start..last.time.end;

        let partial = PartialFile::beside(&self.output);
        let cannot_write = || format!("cannot write {output}");
        let file = File::create(&partial.0).and_then(|file| FileWriter::new(BufWriter::new(file)));
        let mut download = Download {
            joiner: Joiner::default(),
            file: file.with_context(cannot_write)?,
            recorded,
            shown: Instant::now(),
        };
        let outcome = tokio::select! {
            outcome = download.run(&api, stream, &timeline) => outcome,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        let Download {
            joiner,
            file,
            recorded,
            ..
        } = download;

        if std::io::stderr().is_terminal() {
            eprint!("{CLEAR_LINE}");
        }

        // Keep what has arrived, because part of a clip is better than none.
        let Some((init, end)) = joiner.init().zip(joiner.position()) else {
            return outcome.and_then(|()| bail!("the recording has no frames in this period"));
        };

        let size = file_size(file.length());
        let (_, frames) = file.finish(init).with_context(cannot_write)?;
        std::fs::rename(&partial.0, &self.output).with_context(cannot_write)?;
        let incomplete = || {
            format!(
                "{output} is incomplete and ends at {time}",
                time = local.format(end)
            )
        };
        outcome.with_context(incomplete)?;
        ensure!(
            recorded.end.since(end) < MAX_SHORTFALL,
            "{clip_is_incomplete}; the agent may run an older mtxfleet release that cannot \
             combine recordings into one clip; use --agent to choose an upgraded agent",
            clip_is_incomplete = incomplete()
        );

        let from = local.format(recorded.start);
        let to = local.format(recorded.end);
        let zone = local.zone_at(end);
        let gap = |gap: &Range<UnixMillis>| {
            let from = local.format(gap.start);
            let to = local.format(gap.end);
            format!(
                "Not recorded: {from} to {to} ({}).\n",
                length(gap.end.since(gap.start))
            )
        };
        let notes =
            timeline.gaps.iter().map(gap).collect::<String>() + &recordings::unanswered(&listed);

        print_text(format!(
            "Wrote {output}: {stream} from {from} to {to} {zone}, {frames} frames, {size}.\n{notes}"
        ))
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

struct Download {
    joiner: Joiner,
    file: FileWriter<BufWriter<File>>,
    /// The part of the requested time range from its first recorded moment to its last.
    recorded: Range<UnixMillis>,
    /// When the progress was last shown.
    shown: Instant,
}

impl Download {
    async fn run(
        &mut self,
        api: &Api,
        stream: &StreamName,
        timeline: &Timeline,
    ) -> anyhow::Result<()> {
        let mut position = self.recorded.start;
        let mut overlap = 0;
        // Skip gaps, because the agent returns an error for a range without recordings.
        while let Some(piece) = timeline
            .pieces
            .iter()
            .find(|piece| piece.time.end > position)
        {
            let from = position.max(piece.time.start);
            position = later(from, REQUEST_LENGTH).min(self.recorded.end);
            let start = UnixMillis(from.0.saturating_sub(overlap));
            let query = [
                ("start", start.to_rfc3339()),
                ("duration", position.since(start).as_secs_f64().to_string()),
            ];
            let mut response = api
                .download(&format!("/v1/playback/{stream}"), &query)
                .await?;
            let origin = response
                .headers()
                .get(START_HEADER)
                .and_then(|time| rfc3339::parse(time.to_str().ok()?));

            self.joiner.begin(origin.unwrap_or(start));
            let aborted = "the download was aborted; the agent's log shows why";
            while let Some(chunk) = response.chunk().await.context(aborted)? {
                self.file
                    .write(&self.joiner.push(&chunk)?)
                    .context("cannot write the file")?;
                self.show_progress();
            }

            self.file
                .write(&self.joiner.finish())
                .context("cannot write the file")?;
            overlap = OVERLAP.as_millis() as u64;
        }

        Ok(())
    }

    /// Shows the download's progress. On a terminal it updates one line, and elsewhere it prints a
    /// new line less often. A quick download shows nothing.
    fn show_progress(&mut self) {
        let is_terminal = std::io::stderr().is_terminal();
        let interval = if is_terminal {
            TERMINAL_PROGRESS_INTERVAL
        } else {
            LOG_PROGRESS_INTERVAL
        };
        let Some(position) = self
            .joiner
            .position()
            .filter(|_| self.shown.elapsed() >= interval)
        else {
            return;
        };

        self.shown = Instant::now();
        let done = position.since(self.recorded.start);
        let total = self.recorded.end.since(self.recorded.start);
        let percent = (done.div_duration_f64(total).min(1.0) * 100.0) as u64;
        let (before, after) = if is_terminal {
            (CLEAR_LINE, "")
        } else {
            ("", "\n")
        };
        eprint!(
            "{before}{percent:3} % of {}, {}{after}",
            length(total),
            file_size(self.file.length())
        );
    }
}

/// The file that is written until the clip is playable. It is removed if it has not been renamed.
struct PartialFile(PathBuf);

impl PartialFile {
    fn beside(output: &Path) -> Self {
        Self(output.with_added_extension(format!("{}.part", std::process::id())))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.0);
    }
}

fn later(time: UnixMillis, by: Duration) -> UnixMillis {
    UnixMillis(time.0.saturating_add(by.as_millis() as u64))
}
