//! Compares the frames that a reader received with the frames that the camera sent.
//!
//! Both sides are sequences of hashes of the coded video data, so the result does not depend on any
//! client's own counters. The reference sequence is recorded by a plain reader at the ingestion
//! node, which starts before the reader under test and stops after it.
//!
//! A static scene can produce identical frames, so a hash alone does not always identify a frame.
//! [`compare`] uses the neighbouring frames to locate a repeated one.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::plain_reader::{SeenFrame, VideoCodec, vcl_hash};

/// One access unit and the time at which a reader received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// The hash of the access unit's coded slices ([`vcl_hash`]), which identifies the frame.
    pub hash: u64,
    pub at: Instant,
}

impl From<SeenFrame> for Arrival {
    fn from(frame: SeenFrame) -> Self {
        Self {
            hash: frame.hash,
            at: frame.at,
        }
    }
}

/// Returns the [`vcl_hash`] of an access unit in Annex B format, which is how the worker library
/// delivers video. Returns `None` if the access unit has no slice.
#[must_use]
pub fn vcl_hash_annex_b(codec: VideoCodec, annex_b: &[u8]) -> Option<u64> {
    let mut length_prefixed = Vec::with_capacity(annex_b.len() + 16);
    for unit in annex_b_units(annex_b) {
        length_prefixed.extend_from_slice(&(unit.len() as u32).to_be_bytes());
        length_prefixed.extend_from_slice(unit);
    }
    vcl_hash(codec, &length_prefixed)
}

/// Returns the [`vcl_hash`] of each frame of an Annex B elementary stream, such as a `.h264` or
/// `.hevc` file from ffmpeg. A frame starts at a slice with `first_mb_in_slice` = 0 (H.264) or
/// `first_slice_segment_in_pic_flag` set (H.265).
#[must_use]
pub fn vcl_hashes_annex_b(codec: VideoCodec, stream: &[u8]) -> Vec<u64> {
    let mut hashes = Vec::new();
    let mut frame: Vec<u8> = Vec::new();
    for unit in annex_b_units(stream) {
        let first = match codec {
            // Exp-Golomb coding writes the value 0 as a single 1 bit.
            VideoCodec::H264 => {
                matches!(unit, [header, slice, ..] if matches!(header & 0x1f, 1 | 5) && slice & 0x80 != 0)
            }
            VideoCodec::H265 => {
                matches!(unit, [header, _, slice, ..] if (header >> 1) & 0x3f <= 31 && slice & 0x80 != 0)
            }
        };
        if first {
            hashes.extend(vcl_hash(codec, &frame));
            frame.clear();
        }

        frame.extend_from_slice(&(unit.len() as u32).to_be_bytes());
        frame.extend_from_slice(unit);
    }

    hashes.extend(vcl_hash(codec, &frame));
    hashes
}

/// Splits Annex B data into NAL units. A NAL unit never ends in a zero byte (H.264 section 7.4.1),
/// so trailing zeros belong to the next start code.
fn annex_b_units(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let starts: Vec<usize> = data
        .windows(3)
        .enumerate()
        .filter(|(_, w)| *w == [0, 0, 1])
        .map(|(at, _)| at)
        .collect();
    let ends: Vec<usize> = starts.iter().skip(1).copied().chain([data.len()]).collect();
    starts.into_iter().zip(ends).filter_map(|(start, end)| {
        let unit = &data[start + 3..end];
        let length = unit.iter().rposition(|byte| *byte != 0)? + 1;
        Some(&unit[..length])
    })
}

/// The result of comparing one reader's frames with its camera's frames.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Comparison {
    /// Frames that the camera sent between the reader's first frame and the end of reading.
    pub sent: u64,
    /// Frames that the reader received, including duplicates.
    pub received: u64,
    /// Frames counted in `sent` that never arrived.
    pub lost: u64,
    /// Frames that arrived more than once. Each repeat counts.
    pub duplicated: u64,
    /// Frames that first arrived after a later frame.
    pub out_of_order: u64,
    /// Received frames that match nothing the camera sent, because they were corrupted or
    /// truncated.
    pub foreign: u64,
    /// The longest time between two frames at the reader.
    pub longest_pause_ms: u64,
    /// The longest time between two frames at the ingestion node over the same period, which shows
    /// the camera's own jitter.
    pub camera_pause_ms: u64,
    /// The camera's mean time between two frames.
    pub frame_interval_ms: u64,
    /// The largest extra latency of any frame between the ingestion node and the reader, relative
    /// to the median. This excludes the camera's own jitter. Frames sent before the reader's first
    /// frame arrived are ignored, because they were buffered.
    pub longest_delay_ms: u64,
}

impl Comparison {
    /// Returns whether the reader received every frame exactly once, in order and intact.
    #[must_use]
    pub const fn is_perfect(&self) -> bool {
        self.lost == 0
            && self.duplicated == 0
            && self.out_of_order == 0
            && self.foreign == 0
            && self.received > 0
    }
}

/// The reason why two sequences cannot be compared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CannotCompare {
    #[error(
        "the reference recording at the ingestion node has only {0} frames, too few for a \
         comparison"
    )]
    NoReference(usize),
    #[error("the reader received no frames")]
    NothingReceived,
    #[error(
        "none of the {0} frames that the reader received is in the reference recording from the \
         ingestion node"
    )]
    NothingInCommon(usize),
    #[error(
        "{repeated} of the camera's {frames} frames are identical to another frame, too many to \
         tell frames apart; use a scene with more motion"
    )]
    TooManyRepeats { repeated: usize, frames: usize },
}

/// A comparison is rejected as unreliable if more than one in this many of the camera's frames is
/// identical to another frame.
const MIN_FRAMES_PER_REPEAT: usize = 10;

/// Frames sent within this time before reading stopped may still be in flight, so they count as
/// lost only if a later frame arrived.
///
/// The value is generous. A worker that moves to another node can hold frames back for as long as
/// one node lags behind the other, and the machine may stall.
const IN_FLIGHT: Duration = Duration::from_secs(3);

/// Compares the frames that a reader received with the frames that its camera sent.
///
/// `reference` must start before the reader starts and end after it stops. `ended` is the time at
/// which reading was stopped. It must not be the time of the last frame, or a disconnected reader
/// would appear to have lost nothing.
///
/// # Errors
/// Returns [`CannotCompare`] if the sequences do not allow a meaningful comparison.
pub fn compare(
    reference: &[Arrival],
    reader: &[Arrival],
    ended: Instant,
) -> Result<Comparison, CannotCompare> {
    if reference.len() < 2 {
        return Err(CannotCompare::NoReference(reference.len()));
    }
    if reader.is_empty() {
        return Err(CannotCompare::NothingReceived);
    }

    let positions = Positions::from_reference(reference)?;
    let assigned = positions.assign(reader);
    let Some(first) = assigned.iter().flatten().min().copied() else {
        return Err(CannotCompare::NothingInCommon(reader.len()));
    };

    let last_received = assigned.iter().flatten().max().copied().unwrap_or(first);
    let owed = reference
        .iter()
        .take_while(|frame| frame.at + IN_FLIGHT <= ended)
        .count();
    let end = (last_received + 1).max(owed);

    let mut comparison = Comparison {
        sent: (end - first) as u64,
        received: reader.len() as u64,
        longest_pause_ms: longest_pause(reader, ended),
        camera_pause_ms: longest_pause(&reference[first..end], reference[end - 1].at),
        frame_interval_ms: mean_interval(reference),
        ..Comparison::default()
    };
    comparison.longest_delay_ms = longest_delay(reference, reader, &assigned);

    let mut arrived = vec![false; reference.len()];
    let mut furthest = None;
    for position in assigned {
        let Some(position) = position else {
            comparison.foreign += 1;
            continue;
        };

        if arrived[position] {
            comparison.duplicated += 1;
        } else if furthest.is_some_and(|furthest| position < furthest) {
            comparison.out_of_order += 1;
        }
        arrived[position] = true;
        furthest = furthest.max(Some(position));
    }

    comparison.lost = arrived[first..end]
        .iter()
        .filter(|arrived| !**arrived)
        .count() as u64;
    Ok(comparison)
}

/// Maps each frame hash to its positions in the camera's sequence.
struct Positions {
    by_hash: HashMap<u64, Vec<usize>>,
}

impl Positions {
    fn from_reference(reference: &[Arrival]) -> Result<Self, CannotCompare> {
        let mut by_hash: HashMap<u64, Vec<usize>> = HashMap::with_capacity(reference.len());
        for (position, frame) in reference.iter().enumerate() {
            by_hash.entry(frame.hash).or_default().push(position);
        }

        let repeated = reference.len() - by_hash.len();
        if repeated * MIN_FRAMES_PER_REPEAT > reference.len() {
            return Err(CannotCompare::TooManyRepeats {
                repeated,
                frames: reference.len(),
            });
        }
        Ok(Self { by_hash })
    }

    /// Returns the position of each received frame in the camera's sequence, or `None` for a frame
    /// that the camera never sent.
    ///
    /// If the camera sent identical frames several times, the position that fits the neighbouring
    /// frames is chosen. If none fits, the next unused occurrence is chosen. If all occurrences are
    /// used, the last one is chosen.
    fn assign(&self, reader: &[Arrival]) -> Vec<Option<usize>> {
        let certain = |index: usize| -> Option<usize> {
            let positions = self.by_hash.get(&reader.get(index)?.hash)?;
            (positions.len() == 1).then(|| positions[0])
        };
        let mut assigned = Vec::with_capacity(reader.len());
        let mut previous: Option<usize> = None;
        for (index, frame) in reader.iter().enumerate() {
            let Some(positions) = self.by_hash.get(&frame.hash) else {
                assigned.push(None);
                continue;
            };

            let position = match positions.as_slice() {
                [only] => *only,
                several => {
                    let after_previous = previous.map(|p| p + 1);
                    // If a frame that the camera sent only once follows soon, count back from it to
                    // find this frame's position.
                    let before_next = (index + 1..reader.len().min(index + 8))
                        .find_map(|later| certain(later).map(|position| (position, later - index)))
                        .and_then(|(position, distance)| position.checked_sub(distance));
                    [after_previous, before_next]
                        .into_iter()
                        .flatten()
                        .find(|wanted| several.contains(wanted))
                        .or_else(|| {
                            several
                                .iter()
                                .copied()
                                .find(|position| previous.is_none_or(|p| *position > p))
                        })
                        .unwrap_or(several[several.len() - 1])
                }
            };

            previous = Some(position);
            assigned.push(Some(position));
        }

        assigned
    }
}

/// Returns the longest gap between frames in milliseconds, including the gap between the last frame
/// and `ended`.
pub(crate) fn longest_pause(frames: &[Arrival], ended: Instant) -> u64 {
    let between = frames
        .windows(2)
        .map(|pair| pair[1].at.saturating_duration_since(pair[0].at));
    let last = frames
        .last()
        .map(|frame| ended.saturating_duration_since(frame.at));
    between.chain(last).max().unwrap_or_default().as_millis() as u64
}

/// Returns the largest delay above the median, in milliseconds. The median removes the constant
/// difference in how long the two readers take to read a frame.
fn longest_delay(reference: &[Arrival], reader: &[Arrival], assigned: &[Option<usize>]) -> u64 {
    let placed = reader
        .iter()
        .zip(assigned)
        .filter_map(|(frame, position)| Some((frame.at, reference[(*position)?].at)));
    let since_first = placed.filter(|(_, there)| *there >= reader[0].at);
    let mut delays: Vec<i128> = since_first
        .map(|(here, there)| nanos_between(here, there))
        .collect();
    delays.sort_unstable();

    let over_median = delays
        .last()
        .zip(delays.get(delays.len() / 2))
        .map_or(0, |(most, median)| most - median);
    (over_median / 1_000_000) as u64
}

/// Returns `here - there` in nanoseconds, which may be negative.
fn nanos_between(here: Instant, there: Instant) -> i128 {
    let later = here.saturating_duration_since(there).as_nanos() as i128;
    later - there.saturating_duration_since(here).as_nanos() as i128
}

fn mean_interval(frames: &[Arrival]) -> u64 {
    let span = frames[frames.len() - 1]
        .at
        .saturating_duration_since(frames[0].at);
    (span.as_secs_f64() * 1000.0 / (frames.len() - 1) as f64).round() as u64
}

#[cfg(test)]
mod tests;
