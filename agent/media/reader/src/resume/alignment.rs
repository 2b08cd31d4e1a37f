//! Aligns two lists of frames from one camera by content and order. It does no I/O.
//!
//! Delivered, recorded and live frames use different timestamp origins. Each frame that appears in
//! both lists votes for an offset between them, so gaps, bad timestamps and repeated frames only
//! reduce the vote count. Clocks decide only when content cannot: in a static scene, or when the
//! lists share just one or two frames.

use std::collections::HashMap;

/// An offset between two frame lists is accepted if this many frames with unique content match at
/// it. With fewer matches, the capture times must also support the offset.
const MIN_UNIQUE_MATCHES: usize = 3;

/// An offset whose score is at least this fraction of the best score counts as tied with the best
/// offset.
const TIE_RATIO: f64 = 0.8;

/// The properties of a frame that alignment compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameSignature {
    /// The hash of the frame's video content.
    pub hash: u64,
    /// Presentation time in ticks of the track's clock.
    pub time: i64,
}

/// The offset to add to the second list's timestamps to obtain the first list's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Offset {
    pub ticks: i64,
    /// The number of frames that match at this offset.
    pub votes: usize,
    /// The number of matching frames whose content occurs only once in each list.
    pub unique: usize,
}

/// The offset between two frame lists that their capture times predict, and the tolerance of that
/// prediction, in ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Clocks {
    pub expected: i64,
    pub within: i64,
}

impl Clocks {
    pub(crate) const fn agree(&self, offset: Offset) -> bool {
        offset.ticks.abs_diff(self.expected) <= self.within as u64
    }
}

/// Returns the timestamp offset between two frame lists at which their content matches best.
/// Capture times break ties.
///
/// Timestamps of the same frame may differ by up to `rounding` ticks.
pub(crate) fn offset(
    ours: &[FrameSignature],
    theirs: &[FrameSignature],
    clocks: Clocks,
    rounding: i64,
) -> Option<Offset> {
    best(ours, theirs, clocks, rounding).min_by_key(|offset| offset.ticks.abs_diff(clocks.expected))
}

/// Like [`offset`], but succeeds only if exactly one of the best-matching timestamp offsets agrees
/// with the capture times.
pub(crate) fn only_offset(
    ours: &[FrameSignature],
    theirs: &[FrameSignature],
    clocks: Clocks,
    rounding: i64,
) -> Option<Offset> {
    let mut allowed = best(ours, theirs, clocks, rounding).filter(|offset| clocks.agree(*offset));
    allowed.next().filter(|_| allowed.next().is_none())
}

/// Returns whether the second list may come after the first, with timestamps that have the same
/// origin (modulo 2^32). The lists would then have no frame in common, whatever their content.
pub(crate) fn may_follow(
    ours: &[FrameSignature],
    theirs: &[FrameSignature],
    clocks: Clocks,
) -> bool {
    let difference = i64::from(clocks.expected as i32);
    let wraps = clocks.expected - difference;
    let newest = ours.iter().map(|mark| mark.time).max().unwrap_or(i64::MIN);

    difference.abs() <= clocks.within && theirs.iter().all(|mark| mark.time + wraps > newest)
}

/// Returns the timestamp offsets between two frame lists that tie for the highest share of matching
/// frames.
fn best(
    ours: &[FrameSignature],
    theirs: &[FrameSignature],
    clocks: Clocks,
    rounding: i64,
) -> impl Iterator<Item = Offset> {
    let found: Vec<(Offset, f64)> = candidates(ours, theirs, rounding)
        .into_iter()
        .filter(|offset| offset.unique >= MIN_UNIQUE_MATCHES || clocks.agree(*offset))
        .map(|offset| (offset, weight(offset, ours, theirs, rounding)))
        .collect();
    let most = found
        .iter()
        .map(|(_, weight)| *weight)
        .fold(f64::MIN, f64::max);
    found
        .into_iter()
        .filter(move |(_, weight)| *weight >= most * TIE_RATIO)
        .map(|(offset, _)| offset)
}

/// Returns every offset at which at least one frame matches.
fn candidates(ours: &[FrameSignature], theirs: &[FrameSignature], rounding: i64) -> Vec<Offset> {
    let mut times: HashMap<u64, Vec<i64>> = HashMap::new();
    ours.iter()
        .for_each(|mark| times.entry(mark.hash).or_default().push(mark.time));
    let mut often: HashMap<u64, usize> = HashMap::new();
    theirs
        .iter()
        .filter(|mark| times.contains_key(&mark.hash))
        .for_each(|mark| *often.entry(mark.hash).or_default() += 1);

    let mut apart: Vec<(i64, bool)> = Vec::new();
    for mark in theirs {
        let Some(times) = times.get(&mark.hash) else {
            continue;
        };
        let unique = times.len() == 1 && often.get(&mark.hash) == Some(&1);
        apart.extend(times.iter().map(|time| (time - mark.time, unique)));
    }

    apart.sort_unstable();
    let mut found = Vec::new();
    let mut rest = &apart[..];
    while let Some((first, _)) = rest.first() {
        let (group, after) =
            rest.split_at(rest.partition_point(|(ticks, _)| ticks - first <= rounding));
        let unique = group.iter().filter(|(_, unique)| *unique).count();
        found.push(Offset {
            ticks: group[group.len() / 2].0,
            votes: group.len(),
            unique,
        });
        rest = after;
    }

    found
}

/// Scores an offset as the fraction of the first list's frames that match, within the time range
/// where the lists overlap.
fn weight(
    offset: Offset,
    ours: &[FrameSignature],
    theirs: &[FrameSignature],
    rounding: i64,
) -> f64 {
    let shown = |by: fn(i64, i64) -> i64| {
        theirs
            .iter()
            .map(|mark| mark.time + offset.ticks)
            .reduce(by)
    };
    let (Some(first), Some(last)) = (shown(i64::min), shown(i64::max)) else {
        return 0.0;
    };

    let within = ours
        .iter()
        .filter(|mark| (first - rounding..=last + rounding).contains(&mark.time))
        .count();
    offset.votes as f64 / within.max(1) as f64
}

#[cfg(test)]
mod tests;
