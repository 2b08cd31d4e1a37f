//! Downloads the pieces of a clip from their sources, and joins them into as few files as possible.

use std::fs::File;
use std::io::{BufWriter, IsTerminal as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_mp4::join::{JoinError, Joiner, OVERLAP};
use mtxfleet_mp4::progressive::FileWriter;
use mtxfleet_recordings::lead_in::LeadIn;
use mtxfleet_recordings::timeline::Piece;
use mtxfleet_wire::{StreamName, UnixMillis, file_size};
use tokio::time::Instant;

use super::{Clip, later};
use crate::command::api::Api;
use crate::command::local_time::length;
use crate::command::recordings;

/// The longest time range of one request to the agent. Together with the overlap between requests,
/// it must stay within the API's limit of one hour.
const REQUEST_LENGTH: Duration = Duration::from_secs(1_800);

const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

const LOG_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const CLEAR_LINE: &str = "\r\x1b[K";

pub(super) struct Download<'a> {
    clip: &'a Clip,
    /// The requested range.
    range: Range<UnixMillis>,
    part: Part,
    /// The number of files that were started before the current one.
    parts: usize,
    /// When the progress was last shown.
    shown: Instant,
    pub written: Vec<Written>,
    /// The parts of pieces that could not be read.
    pub failed: Vec<(Piece, String)>,
}

/// The file that is being written.
struct Part {
    joiner: Joiner,
    file: FileWriter<BufWriter<File>>,
    temporary: PartialFile,
    start: Option<UnixMillis>,
}

pub(super) struct Written {
    pub path: PathBuf,
    pub time: Range<UnixMillis>,
    pub frames: usize,
    pub bytes: u64,
    /// Why another file follows.
    pub split: Option<&'static str>,
}

enum PieceError {
    TracksChanged,
    Source(String),
    Output(std::io::Error),
}

impl<'a> Download<'a> {
    pub(super) fn new(clip: &'a Clip, range: Range<UnixMillis>) -> anyhow::Result<Self> {
        Ok(Self {
            clip,
            range,
            part: Part::new(clip, 0)?,
            parts: 0,
            shown: Instant::now(),
            written: Vec::new(),
            failed: Vec::new(),
        })
    }

    /// A source that fails costs only its own piece.
    pub(super) async fn run(
        &mut self,
        api: &Api,
        stream: &StreamName,
        pieces: &[Piece],
    ) -> anyhow::Result<()> {
        let mut previous = None;
        for piece in pieces.iter().flat_map(requests) {
            if previous
                .replace(piece.clone())
                .is_some_and(|previous| piece.follows_a_gap_after(&previous))
            {
                self.part.joiner.after_gap();
            }
            if self.part.joiner.is_too_far(piece.time.start) {
                self.finish(Some("an MP4 file cannot hold such a long gap"))?;
            }

            loop {
                match self.read(api, stream, &piece).await {
                    Ok(()) => {}
                    Err(PieceError::TracksChanged) => {
                        self.finish(Some("the camera's tracks or codecs changed"))?;
                        continue;
                    }
                    Err(PieceError::Source(why)) => {
                        let rest = unread(piece, self.part.joiner.position());
                        self.failed.push((rest, why));
                    }
                    Err(PieceError::Output(error)) => {
                        return Err(error).context("cannot write the file");
                    }
                }
                break;
            }
        }
        Ok(())
    }

    async fn read(
        &mut self,
        api: &Api,
        stream: &StreamName,
        piece: &Piece,
    ) -> Result<(), PieceError> {
        let continues = self.part.joiner.position().is_some();
        let range = piece.request(
            self.range.end,
            if continues { OVERLAP } else { Duration::ZERO },
        );
        let mut response = match open(api, stream, piece, &range, continues).await {
            Ok(Some(response)) => response,
            Ok(None) if piece.may_be_empty() => return Ok(()),
            Ok(None) => {
                return Err(PieceError::Source(
                    "the recording is no longer available".to_owned(),
                ));
            }
            Err(error) => return Err(PieceError::Source(format!("{error:#}"))),
        };

        self.part.joiner.begin(range.start);
        if continues {
            self.part.joiner.end_at(self.range.end);
        }
        let result = loop {
            let samples = match response.chunk().await {
                Ok(Some(chunk)) => self.part.joiner.push(&chunk),
                Ok(None) => break Ok(()),
                Err(_) => break Err("the download was aborted".to_owned()),
            };
            match samples {
                Ok(samples) => self.part.file.write(&samples).map_err(PieceError::Output)?,
                Err(JoinError::CodecChanged) => return Err(PieceError::TracksChanged),
                Err(error) => break Err(error.to_string()),
            }
            self.part.start.get_or_insert(piece.time.start);
            self.show_progress();
        };

        self.part
            .file
            .write(&self.part.joiner.finish())
            .map_err(PieceError::Output)?;
        result.map_err(PieceError::Source)
    }

    /// Makes the current file playable, unless it has no frames.
    pub(super) fn finish(&mut self, split: Option<&'static str>) -> anyhow::Result<()> {
        if std::io::stderr().is_terminal() {
            eprint!("{CLEAR_LINE}");
        }
        self.parts += 1;
        let Part {
            joiner,
            file,
            temporary,
            start,
        } = std::mem::replace(&mut self.part, Part::new(self.clip, self.parts)?);
        let (Some(init), Some(start), Some(end)) = (joiner.init(), start, joiner.position()) else {
            return Ok(());
        };

        let path = numbered(&self.clip.output, self.written.len() + 1);
        ensure!(
            self.clip.force || !path.exists(),
            "{} already exists; pass --force to replace it",
            path.display()
        );
        let bytes = file.length();
        let cannot_write = || format!("cannot write {}", path.display());
        let (_, frames) = file.finish(init).with_context(cannot_write)?;
        std::fs::rename(&temporary.0, &path).with_context(cannot_write)?;

        self.written.push(Written {
            path,
            time: start..end.min(self.range.end),
            frames,
            bytes,
            split,
        });
        Ok(())
    }

    /// Returns an older file whose name makes it look like the rest of this clip.
    pub(super) fn leftover(&self) -> Option<PathBuf> {
        let next = numbered(&self.clip.output, self.written.len() + 1);
        (!self.written.is_empty() && next.exists()).then_some(next)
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
            .part
            .joiner
            .position()
            .filter(|_| self.shown.elapsed() >= interval)
        else {
            return;
        };

        self.shown = Instant::now();
        let done = position.since(self.range.start);
        let total = self.range.end.since(self.range.start);
        let percent = (done.div_duration_f64(total).min(1.0) * 100.0) as u64;
        let (before, after) = if is_terminal {
            (CLEAR_LINE, "")
        } else {
            ("", "\n")
        };
        eprint!(
            "{before}{percent:3} % of {}, {}{after}",
            length(total),
            file_size(self.part.file.length())
        );
    }
}

/// Returns the pieces of a clip that must begin in the recording before a move.
pub(super) async fn lead_in(
    api: &Api,
    stream: &StreamName,
    clip: &Range<UnixMillis>,
) -> Option<Vec<Piece>> {
    let period = LeadIn::period(clip);
    let listed = recordings::list(api, stream, Some(period.start), Some(period.end)).await;
    let mut lead_in = LeadIn::find(&listed.ok()?.spans, clip)?;

    let probe = &lead_in.probe;
    let mut response = open(api, stream, probe, &probe.time, false).await.ok()??;
    while let Some(chunk) = response.chunk().await.ok()? {
        if !lead_in.is_needed_after(&chunk) {
            return None;
        }
    }
    Some(lead_in.pieces)
}

async fn open(
    api: &Api,
    stream: &StreamName,
    piece: &Piece,
    range: &Range<UnixMillis>,
    continues: bool,
) -> anyhow::Result<Option<reqwest::Response>> {
    let query = [
        ("node", piece.source.to_string()),
        ("start", range.start.to_rfc3339()),
        (
            "duration",
            range.end.since(range.start).as_secs_f64().to_string(),
        ),
        ("overlap", continues.to_string()),
    ];
    api.download_if_found(&format!("/v1/playback/{stream}"), &query)
        .await
}

impl Part {
    fn new(clip: &Clip, number: usize) -> anyhow::Result<Self> {
        let temporary = PartialFile(
            clip.output
                .with_added_extension(format!("{}-{number}.part", std::process::id())),
        );
        let file = File::create(&temporary.0)
            .and_then(|file| FileWriter::new(BufWriter::new(file)))
            .with_context(|| format!("cannot write {}", clip.output.display()))?;
        Ok(Self {
            joiner: Joiner::with_all_tracks(),
            file,
            temporary,
            start: None,
        })
    }
}

/// Splits a piece into parts that fit one request each.
fn requests(piece: &Piece) -> impl Iterator<Item = Piece> {
    let starts = (piece.time.start.0..piece.time.end.0)
        .step_by(REQUEST_LENGTH.as_millis() as usize)
        .map(UnixMillis);
    starts.map(|start| Piece {
        time: start..later(start, REQUEST_LENGTH).min(piece.time.end),
        ..piece.clone()
    })
}

/// Returns the part of `piece` after the `position` that the output has reached.
fn unread(mut piece: Piece, position: Option<UnixMillis>) -> Piece {
    if let Some(position) = position.filter(|it| piece.time.contains(it)) {
        piece.time.start = position;
    }
    piece
}

/// Returns `clip.mp4`, `clip-2.mp4` and so on.
fn numbered(output: &Path, number: usize) -> PathBuf {
    if number == 1 {
        return output.to_owned();
    }
    let mut name = output.file_stem().unwrap_or_default().to_owned();
    name.push(format!("-{number}"));
    output
        .with_file_name(name)
        .with_added_extension(output.extension().unwrap_or_default())
}

/// The file that is written until the clip is playable. It is removed if it has not been renamed.
struct PartialFile(PathBuf);

impl Drop for PartialFile {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_only_the_time_that_was_not_read() {
        let piece = Piece {
            source: "archive".parse().unwrap(),
            time: UnixMillis(10)..UnixMillis(90),
            available_from: UnixMillis(10),
        };
        for (position, start) in [(None, 10), (Some(5), 10), (Some(40), 40)] {
            let rest = unread(piece.clone(), position.map(UnixMillis));
            assert_eq!(rest.time, UnixMillis(start)..UnixMillis(90));
        }
    }
}
