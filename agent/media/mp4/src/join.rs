//! Joins recordings of one camera from several sources into one sequence of samples, with every
//! frame once.
//!
//! When a camera moves, two nodes record it for a few seconds, each by its own clock. The joiner
//! therefore finds the last frame of one piece in the next piece by its content, and continues
//! after it. It falls back to the clocks only if the pieces share no frame.
//!
//! ```text
//!  piece 1   K . . . K . . . K . .
//!  piece 2           K . . . K . . . K . .
//!  output    K . . . K . . . K . . . K . .
//! ```

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::UnixMillis;

use crate::demux::{Demuxer, Init, MediaSample, NANOS};
use crate::fmp4::Fmp4Error;

/// How long two consecutive recordings should overlap when they are requested for joining.
///
/// It is also the largest clock difference between two nodes at which their recordings can still be
/// joined exactly.
pub const OVERLAP: Duration = Duration::from_secs(10);

/// A recording's first sample can lie after its requested start, because of the overlap, a clock
/// difference and a late track. A minute covers all three.
const PAUSE_MARGIN: Duration = Duration::from_secs(60);

/// The number of recent frame hashes that are kept to find where the next recording continues. It
/// covers twice the [`OVERLAP`] at 100 frames per second.
const HISTORY_FRAMES: usize = 2_000;

/// The number of consecutive frames that must be equal in two recordings to join them there. One
/// frame is not enough, because a still scene can repeat a frame byte for byte. A shorter overlap
/// counts only if its frames have not occurred before, or if the clocks confirm it.
const MATCH_FRAMES: usize = 8;

/// The number of frames at the end of a node's recording that may be damaged, because the camera's
/// connection closed.
const DAMAGED_FRAMES: usize = 3;

/// The maximum number of bytes of a recording that are buffered while searching for the frame at
/// which it continues the previous recording.
const MAX_PENDING_BYTES: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Invalid(#[from] Fmp4Error),
    #[error("the camera's tracks change at this point, so the rest needs a separate clip")]
    CodecChanged,
}

/// Joins several recordings (pieces) of one camera into one. For each in order, call
/// [`Joiner::begin`], then [`Joiner::push`] for each chunk, then [`Joiner::finish`].
#[derive(Debug, Default)]
pub struct Joiner {
    /// The tracks of the output. They are taken from the first input recording that has a frame.
    init: Option<Init>,
    /// The time at which the output's timeline starts, in nanoseconds since the Unix epoch. It moves
    /// back whenever the output repeats a period.
    origin: i128,
    /// For each track, the end of its last sample in the output.
    ends: Vec<Option<i64>>,
    /// The hashes of the output's last video frames, oldest first. They are used to find where the
    /// next recording continues the output.
    history: VecDeque<u64>,
    piece: Piece,
    keyframes: usize,
    /// Whether a track that the output lacks is an error. Otherwise it is left out.
    needs_all_tracks: bool,
}

#[derive(Debug, Default)]
struct Piece {
    demuxer: Demuxer,
    /// The start time with which this input recording was requested, in nanoseconds since the Unix
    /// epoch.
    requested: i128,
    /// The time from which this input recording's samples are dropped, in nanoseconds since the
    /// Unix epoch.
    end: Option<i128>,
    /// For each track of this input recording, the index of the matching track in the output. Empty
    /// until the recording has a sample.
    tracks: Vec<Option<usize>>,
    /// The samples that were read while searching for the frame at which this recording continues
    /// the output. Their `track` field already holds the index of the output track.
    pending: Vec<MediaSample>,
    /// The nanoseconds to add to this input recording's times to place them on the output's
    /// timeline. `None` until the frame at which it continues the output is found.
    shift: Option<i128>,
    /// Whether this recording contains the last frames of the output.
    is_matched: bool,
}

impl Joiner {
    /// Creates a joiner that fails with [`JoinError::CodecChanged`] instead of leaving a track out.
    pub fn with_all_tracks() -> Self {
        Self {
            needs_all_tracks: true,
            ..Self::default()
        }
    }

    /// Whether the content of the current input recording proves that no frame is missing before
    /// it.
    pub const fn is_seamless(&self) -> bool {
        self.piece.is_matched
    }

    /// Whether a recording from `start` would leave a longer pause in a track than an MP4 index can
    /// express. That is about six and a half hours for video.
    pub fn is_too_far(&self, start: UnixMillis) -> bool {
        let start = i128::from(start.0) * 1_000_000 - self.origin + PAUSE_MARGIN.as_nanos() as i128;
        let tracks = self.init.iter().flat_map(|init| &init.tracks);
        tracks.zip(&self.ends).any(|(track, end)| {
            end.is_some_and(|end| track.ticks(start).saturating_sub(end) > i32::MAX.into())
        })
    }

    /// Starts the next input recording. `start` is the time from which it was requested, which is
    /// where the timeline of MediaMTX's playback starts.
    pub fn begin(&mut self, start: UnixMillis) {
        self.piece = Piece {
            requested: i128::from(start.0) * 1_000_000,
            ..Piece::default()
        };
    }

    /// Cuts the current input recording where both the output and the recording's own clock have
    /// reached `end`.
    ///
    /// A node that takes over a camera first receives the frames since the last keyframe, so it
    /// records every frame with a later time than the previous node. Request its recording up to
    /// [`OVERLAP`] past `end`, or the clip ends early.
    pub fn end_at(&mut self, end: UnixMillis) {
        self.piece.end = Some(i128::from(end.0) * 1_000_000);
    }

    /// States that the current input recording follows a known gap, so that a scene that repeats is
    /// not mistaken for an overlap.
    pub fn after_gap(&mut self) {
        self.history.clear();
    }

    /// Returns the output's tracks, once it has a sample.
    pub const fn init(&self) -> Option<&Init> {
        self.init.as_ref()
    }

    /// Returns the number of keyframes in the output so far.
    pub const fn keyframes(&self) -> usize {
        self.keyframes
    }

    /// Returns the time at which the output's video ends so far, or its audio if it has no video.
    pub fn position(&self) -> Option<UnixMillis> {
        let init = self.init.as_ref()?;
        let end_of = |track: usize| Some(init.tracks[track].nanos(self.ends[track]?));
        let end = end_of(init.main).or_else(|| (0..self.ends.len()).find_map(end_of))?;
        let end = self.origin + end;
        u64::try_from(end / 1_000_000).ok().map(UnixMillis)
    }

    /// Reads the next chunk of the current input recording, and returns the output samples that it
    /// completes.
    ///
    /// # Errors
    ///
    /// Fails if the recording is invalid or has another codec. The output so far remains valid.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<MediaSample>, JoinError> {
        let samples = self.piece.demuxer.push(chunk)?;
        if samples.is_empty() {
            return Ok(samples);
        }

        if self.piece.tracks.is_empty() {
            self.map_tracks()?;
        }
        let tracks = &self.piece.tracks;
        let mapped = samples.into_iter().filter_map(|sample| {
            Some(MediaSample {
                track: tracks[sample.track]?,
                ..sample
            })
        });
        self.piece.pending.extend(mapped);
        Ok(if self.piece.shift.is_some() || self.has_read_enough() {
            self.flush()
        } else {
            Vec::new()
        })
    }

    /// Ends the current input recording and returns its remaining output samples.
    pub fn finish(&mut self) -> Vec<MediaSample> {
        self.flush()
    }

    fn map_tracks(&mut self) -> Result<(), JoinError> {
        let Some(piece) = self.piece.demuxer.init() else {
            return Ok(());
        };
        if self.init.is_none() {
            self.origin = piece.origin().unwrap_or(self.piece.requested);
            self.ends = vec![None; piece.tracks.len()];
            self.piece.shift = Some(0);
        }

        let output = self.init.get_or_insert_with(|| piece.clone());
        let mut tracks = Vec::new();
        for track in &piece.tracks {
            let is_free = |index: &usize| !tracks.contains(&Some(*index));
            let found = (0..output.tracks.len())
                .filter(is_free)
                .find(|index| output.tracks[*index].is_compatible(track));
            tracks.push(found);
        }

        if !tracks.contains(&Some(output.main)) || self.needs_all_tracks && tracks.contains(&None) {
            return Err(JoinError::CodecChanged);
        }
        self.piece.tracks = tracks;
        Ok(())
    }

    /// Returns the offset between the current input recording's timeline and the output's timeline
    /// according to their clocks, in nanoseconds.
    fn shift_by_clock(&self) -> i128 {
        self.piece
            .demuxer
            .init()
            .and_then(Init::origin)
            .unwrap_or(self.piece.requested)
            - self.origin
    }

    /// Whether the buffered samples of the current input recording reach so far past the end of the
    /// output that they must contain the frame that continues it.
    fn has_read_enough(&self) -> bool {
        let Some(init) = &self.init else { return false };
        let track = &init.tracks[init.main];
        let limit =
            track.nanos(self.ends[init.main].unwrap_or_default()) + OVERLAP.as_nanos() as i128;
        let pending = &self.piece.pending;
        let mut frames = pending.iter().filter(|sample| sample.track == init.main);
        frames
            .next_back()
            .is_some_and(|last| track.nanos(last.dts) + self.shift_by_clock() > limit)
            || pending
                .iter()
                .map(|sample| sample.data.len())
                .sum::<usize>()
                > MAX_PENDING_BYTES
    }

    /// Moves the buffered samples of the current input recording to the output's timeline, and
    /// returns those that the output does not have yet.
    fn flush(&mut self) -> Vec<MediaSample> {
        let mut samples = std::mem::take(&mut self.piece.pending);
        let Some(init) = self.init.as_ref().filter(|_| !samples.is_empty()) else {
            return Vec::new();
        };

        let shift = match self.piece.shift {
            Some(shift) => shift,
            None => {
                let frames: Vec<&MediaSample> = samples
                    .iter()
                    .filter(|sample| sample.track == init.main)
                    .collect();
                let by_content = self.find_join(init, &frames);
                self.piece.is_matched = by_content.is_some();
                let Some((mut skipped, shift)) =
                    by_content.or_else(|| self.join_by_clock(init, &frames))
                else {
                    return Vec::new();
                };

                // Repeated time must not add up, or later recordings would seem too early to match.
                if !self.piece.is_matched {
                    self.origin -= shift - self.shift_by_clock();
                }
                samples.retain(|sample| {
                    let is_skipped = sample.track == init.main && skipped > 0;
                    skipped -= usize::from(is_skipped);
                    !is_skipped
                });
                *self.piece.shift.insert(shift)
            }
        };

        let limit = self
            .piece
            .end
            .map(|end| end - self.origin + (shift - self.shift_by_clock()).max(0));
        samples.retain_mut(|sample| {
            let track = &init.tracks[sample.track];
            sample.dts = sample.dts.saturating_add(track.ticks(shift));
            if limit.is_some_and(|limit| track.nanos(sample.dts) >= limit) {
                return false;
            }

            let end = &mut self.ends[sample.track];
            if sample.track == init.main {
                // A recording from the archive starts with the whole fragment that contains the
                // keyframe, so skip the frames before that keyframe.
                if end.is_none() && !sample.keyframe {
                    return false;
                }
                self.keyframes += usize::from(sample.keyframe);
                self.history.push_back(track.hash(sample));
            } else if end
                .is_some_and(|end| sample.dts.saturating_add(i64::from(sample.duration / 2)) < end)
            {
                return false;
            }

            *end = Some(sample.end());
            true
        });

        self.history
            .drain(..self.history.len().saturating_sub(HISTORY_FRAMES));
        samples
    }

    /// Finds where the current input recording continues the output.
    ///
    /// Returns how many of its `frames` to skip, and the nanoseconds to add to their times. Returns
    /// `None` if it does not contain the output's last frames.
    fn find_join(&self, init: &Init, frames: &[&MediaSample]) -> Option<(usize, i128)> {
        let track = &init.tracks[init.main];
        let end = track.nanos(self.ends[init.main].unwrap_or_default());
        let by_clock = self.shift_by_clock();
        let hashes: Vec<u64> = frames.iter().map(|frame| track.hash(frame)).collect();
        if self.history.is_empty() {
            return None;
        }

        let shift_after = |count: usize| end - track.nanos(frames[count - 1].end());
        let clock_error = |count: &usize| (shift_after(*count) - by_clock).abs();

        // The first frame may be an old keyframe that a balancer has repeated to start the
        // recording. It then has no counterpart at that point of the output.
        let most_damaged = DAMAGED_FRAMES.min(self.history.len().saturating_sub(1));
        let attempts = (0..=most_damaged).flat_map(|damaged| [(0, damaged), (1, damaged)]);
        for (ignored, damaged) in attempts {
            let overlap = |count: &usize| &hashes[ignored..count - damaged];
            let matches = |count: &usize, length: usize| {
                let known = self.history.iter().rev().skip(damaged).take(length);
                known.zip(overlap(count).iter().rev()).all(|(a, b)| a == b)
            };
            let candidates =
                (ignored + damaged + 1..=frames.len()).filter(|count| matches(count, MATCH_FRAMES));
            let plausible = candidates.filter(|count| {
                let is_certain = overlap(count).len() >= MATCH_FRAMES
                    || overlap(count)
                        .iter()
                        .any(|hash| self.has_written_once(*hash));
                let skew = if is_certain { OVERLAP } else { Duration::ZERO };
                (is_certain || ignored == 0)
                    && clock_error(count) <= skew.as_nanos() as i128 + NANOS
            });

            // A still scene can repeat a run of frames between two keyframes, so a match of the
            // whole overlap counts for more than the clocks.
            let best =
                plausible.min_by_key(|count| (!matches(count, HISTORY_FRAMES), clock_error(count)));
            if let Some(count) = best {
                return Some((count, shift_after(count)));
            }
        }

        None
    }

    fn has_written_once(&self, hash: u64) -> bool {
        self.history.iter().filter(|known| **known == hash).count() == 1
    }

    /// Like [`Self::find_join`], for a recording that does not contain the output's last frames.
    fn join_by_clock(&self, init: &Init, frames: &[&MediaSample]) -> Option<(usize, i128)> {
        let track = &init.tracks[init.main];
        let end = track.nanos(self.ends[init.main].unwrap_or_default());
        let by_clock = self.shift_by_clock();

        // A camera's audio can continue while its video pauses.
        if frames.is_empty() {
            return Some((0, by_clock));
        }

        // This input recording may end before the output does, and then has no new frames. If it
        // lasts longer than a clock difference can explain, the camera has repeated its frames.
        let known: HashSet<&u64> = self.history.iter().collect();
        let start = |index: &usize| track.nanos(frames[*index].dts) + by_clock;
        let is_known = |frame: &&MediaSample| known.contains(&track.hash(frame));
        let may_end_earlier = start(&(frames.len() - 1)) <= end + OVERLAP.as_nanos() as i128;
        if start(&0) < end && may_end_earlier && frames.iter().all(is_known) {
            return None;
        }

        // No frame matches, so decoding must restart at a keyframe. If the times overlap, prefer
        // repeating a few frames to losing some. Recordings without any common frame may overlap
        // only because the times of the earlier one are late, so the later one is kept whole.
        let is_all_new = !known.is_empty() && !frames.iter().any(is_known);
        let keyframes = || (0..frames.len()).filter(|index| frames[*index].keyframe);
        let first = keyframes()
            .rfind(|index| start(index) <= end && !is_all_new)
            .or_else(|| keyframes().next())?;
        Some((first, by_clock + (end - start(&first)).max(0)))
    }
}

#[cfg(test)]
mod tests;
