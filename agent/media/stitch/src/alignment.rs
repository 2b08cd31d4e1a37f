//! Finds the position of a new leg in the output by matching the access units that both contain.
//!
//! Two nodes that relay the same source pass its sequence numbers and timestamps through unchanged.
//! One unit with equal sequence numbers, timestamp and content then proves the position. The
//! numbering differs if a camera is pulled twice or a node splits packets. In that case the proof
//! is a series of equal, equally spaced content hashes that fits at only one offset.
//!
//! A still scene repeats frames byte for byte, singly or in a cycle (`frame_num` wraps). The leg's
//! true position may also not be in the output yet. Therefore only units with unique content count
//! as evidence for an offset, while any unit can rule an offset out.

use std::collections::HashMap;
use std::time::Duration;

/// The properties of a complete access unit that alignment compares. Lists of these are in decode
/// order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnitSummary {
    pub(crate) time: i64,
    pub(crate) first_seq: i64,
    pub(crate) last_seq: i64,
    pub(crate) len: usize,
    /// The hash of the access unit's content. It is `None` if the access unit was emitted and its
    /// payload was discarded before it was hashed.
    pub(crate) hash: Option<u64>,
    /// True if no packets are missing between the previous access unit and this one.
    pub(crate) contiguous: bool,
    pub(crate) received: Duration,
}

/// The amounts to add to a leg's timestamps and sequence numbers to convert them to the output's
/// numbering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offsets {
    pub(crate) time: i64,
    pub(crate) seq: i64,
    /// True if every compared access unit gave the same sequence number offset (`seq`). The leg
    /// then splits frames into packets in the same way as the output.
    pub(crate) seq_steady: bool,
}

impl Offsets {
    /// The offsets of a leg that uses the same numbering as the output.
    pub(crate) const SAME: Self = Self {
        time: 0,
        seq: 0,
        seq_steady: true,
    };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Search {
    Proven(Offsets),
    /// Exactly one offset between the leg and the output fits, but the evidence for it is weak. The
    /// search should continue while time remains.
    Likely(Offsets),
    /// Several offsets fit, or the only one that fits has too little evidence.
    Ambiguous,
    /// The leg and the output have no access units in common.
    Nothing,
}

/// The number of payload bytes that must match between a leg and the output to rule out a
/// coincidence. Only frames whose content never repeats are counted.
const MIN_UNIQUE_BYTES: usize = 1000;

/// Searches for the timestamp and sequence number offsets at which the access units of `leg` match
/// those of `output`.
///
/// Access units that were received more than `max_skew` apart never match.
pub(crate) fn search(
    output: &[UnitSummary],
    leg: &[UnitSummary],
    max_skew: Duration,
    min_run: usize,
) -> Search {
    let near = |ours: &UnitSummary, theirs: &UnitSummary| {
        ours.received.abs_diff(theirs.received) <= max_skew
    };
    if same_packets(output, leg, near) {
        return Search::Proven(Offsets::SAME);
    }

    let candidates = candidates(output, leg, near);
    // Relays preserve timestamps, so offset 0 is the most likely one and does not fit by accident.
    if let Some(same) = candidates.get(&0)
        && !same.refuted
        && same.run >= min_run
    {
        return Search::Proven(same.offsets(0));
    }

    let fits = |(_, candidate): &(&i64, &Candidate)| !candidate.refuted;
    let mut supported = candidates
        .iter()
        .filter(fits)
        .filter(|(_, candidate)| candidate.unique > 0);
    match (supported.next(), supported.next()) {
        (Some((time, only)), None) if only.unique >= min_run => Search::Proven(only.offsets(*time)),
        (Some((time, only)), None)
            if only.bytes >= MIN_UNIQUE_BYTES && (only.unique > 1 || only.to_the_end) =>
        {
            Search::Likely(only.offsets(*time))
        }
        (None, _) if !candidates.iter().any(|candidate| fits(&candidate)) => Search::Nothing,
        _ => Search::Ambiguous,
    }
}

/// Matches a leg whose camera stamps the frames for each connection separately, so that no single
/// offset fits. Returns the positions of the last common access unit in `output` and in `leg`.
///
/// Without timestamps, the proof is `min_run` consecutive access units whose content never repeats,
/// with nothing that contradicts them.
pub(crate) fn search_by_order(
    output: &[UnitSummary],
    leg: &[UnitSummary],
    max_skew: Duration,
    min_run: usize,
) -> Option<(usize, usize)> {
    let seen = Occurrences::count(output, leg);
    let is_unique = |unit: &&UnitSummary| unit.hash.is_some_and(|hash| seen.is_unique(hash));
    let ours = leg.iter().rposition(|unit| is_unique(&unit))?;
    let theirs = seen.output[&leg[ours].hash?][0];
    let ends_together = output[theirs..]
        .iter()
        .zip(&leg[ours..])
        .all(|(a, b)| a.hash == b.hash);

    let mut common = Vec::new();
    for (a, b) in output[..=theirs]
        .iter()
        .rev()
        .zip(leg[..=ours].iter().rev())
        .take_while(|(a, _)| a.hash.is_some())
    {
        if a.hash != b.hash || a.received.abs_diff(b.received) > max_skew {
            return None;
        }
        common.push(b);
        if !a.contiguous || !b.contiguous {
            break;
        }
    }
    common.retain(is_unique);
    let bytes: usize = common.iter().map(|unit| unit.len).sum();
    (ends_together && common.len() >= min_run && bytes >= MIN_UNIQUE_BYTES)
        .then_some((theirs, ours))
}

/// Returns whether `leg` matches `output` when shifted by `offsets`, which are taken from another
/// leg.
///
/// This detects two legs that share the same new numbering, as happens after a camera was pulled
/// again. It works even if the content is repetitive, such as silent audio.
pub(crate) fn shares_numbers(
    output: &[UnitSummary],
    leg: &[UnitSummary],
    offsets: Offsets,
    max_skew: Duration,
) -> bool {
    let near = |ours: &UnitSummary, theirs: &UnitSummary| {
        ours.received.abs_diff(theirs.received) <= max_skew
    };
    let shifted = leg.iter().map(|mark| UnitSummary {
        time: mark.time + offsets.time,
        first_seq: mark.first_seq + offsets.seq,
        last_seq: mark.last_seq + offsets.seq,
        ..*mark
    });
    same_packets(output, &shifted.collect::<Vec<_>>(), near)
}

/// Returns whether `output` and `leg` share an access unit with the same sequence numbers,
/// timestamp, length and (if known) content.
fn same_packets(
    output: &[UnitSummary],
    leg: &[UnitSummary],
    near: impl Fn(&UnitSummary, &UnitSummary) -> bool,
) -> bool {
    // The key includes the sequence number because timestamps repeat when a camera's clock goes
    // back.
    let named: HashMap<(i64, i64), &UnitSummary> = output
        .iter()
        .map(|mark| ((mark.time, mark.last_seq), mark))
        .collect();
    leg.iter().any(|ours| {
        named
            .get(&(ours.time, ours.last_seq))
            .is_some_and(|theirs| {
                near(ours, theirs)
                    && (ours.first_seq, ours.len) == (theirs.first_seq, theirs.len)
                    && (theirs.hash.is_none() || theirs.hash == ours.hash)
            })
    })
}

/// The evidence for and against one possible timestamp offset between a leg and the output.
#[derive(Debug, Default)]
struct Candidate {
    /// The number of access units that match between the leg and the output at this offset.
    run: usize,
    /// `unique` counts the matching access units whose content occurs only once in the output and
    /// only once on the leg. `bytes` is their total size.
    unique: usize,
    bytes: usize,
    /// True if the access units that match at this offset include the last one in the output.
    to_the_end: bool,
    /// True if this offset is ruled out, because it pairs up two access units that differ.
    refuted: bool,
    seq: i64,
    seq_steady: bool,
}

impl Candidate {
    fn offsets(&self, time: i64) -> Offsets {
        Offsets {
            time,
            seq: self.seq,
            seq_steady: self.seq_steady,
        }
    }
}

/// For each content hash, its positions in the output and its number of occurrences on the leg.
struct Occurrences {
    output: HashMap<u64, Vec<usize>>,
    leg: HashMap<u64, usize>,
}

impl Occurrences {
    fn count(output: &[UnitSummary], leg: &[UnitSummary]) -> Self {
        let mut seen = Self {
            output: HashMap::new(),
            leg: HashMap::new(),
        };
        for (at, hash) in output
            .iter()
            .enumerate()
            .filter_map(|(at, mark)| Some((at, mark.hash?)))
        {
            seen.output.entry(hash).or_default().push(at);
        }

        for hash in leg.iter().filter_map(|mark| mark.hash) {
            *seen.leg.entry(hash).or_default() += 1;
        }
        seen
    }

    fn is_unique(&self, hash: u64) -> bool {
        self.output
            .get(&hash)
            .is_some_and(|places| places.len() == 1)
            && self.leg.get(&hash) == Some(&1)
    }
}

fn candidates(
    output: &[UnitSummary],
    leg: &[UnitSummary],
    near: impl Fn(&UnitSummary, &UnitSummary) -> bool,
) -> HashMap<i64, Candidate> {
    let seen = Occurrences::count(output, leg);
    let mut candidates = HashMap::new();
    for (ours_at, ours) in leg.iter().enumerate() {
        let equals = ours
            .hash
            .and_then(|hash| seen.output.get(&hash))
            .map_or(&[][..], Vec::as_slice);
        for theirs_at in equals {
            if near(ours, &output[*theirs_at]) {
                follow_run((output, *theirs_at), (leg, ours_at), &seen, &mut candidates);
            }
        }
    }

    candidates
}

/// Walks through consecutive access units that match between the output and the leg. Records the
/// evidence for or against their timestamp offset in `candidates`.
fn follow_run(
    (output, theirs): (&[UnitSummary], usize),
    (leg, ours): (&[UnitSummary], usize),
    seen: &Occurrences,
    candidates: &mut HashMap<i64, Candidate>,
) {
    let time = output[theirs].time - leg[ours].time;
    // Two access units can be compared only if neither follows a gap. If they then differ, the
    // timestamp offset is wrong.
    let comparable = |theirs: usize, ours: usize| output[theirs].contiguous && leg[ours].contiguous;
    let equal = |theirs: usize, ours: usize| {
        let theirs = &output[theirs];
        let ours = &leg[ours];
        theirs.hash.is_none() || theirs.hash == ours.hash && theirs.time - ours.time == time
    };
    let mut refuted = false;
    if theirs > 0 && ours > 0 && comparable(theirs, ours) {
        if output[theirs - 1].hash.is_some() && equal(theirs - 1, ours - 1) {
            return; // This run was already followed from its first unit.
        }
        refuted = !equal(theirs - 1, ours - 1);
    }

    let seq = output[theirs].last_seq.wrapping_sub(leg[ours].last_seq);
    let candidate = candidates.entry(time).or_insert(Candidate {
        seq,
        seq_steady: true,
        ..Candidate::default()
    });
    candidate.refuted |= refuted;

    let mut theirs = theirs;
    let mut ours = ours;
    loop {
        let output_unit = &output[theirs];
        let leg_unit = &leg[ours];
        let seq = output_unit.last_seq.wrapping_sub(leg_unit.last_seq);
        let same_count =
            output_unit.last_seq - output_unit.first_seq == leg_unit.last_seq - leg_unit.first_seq;
        candidate.run += 1;
        if leg_unit.hash.is_some_and(|hash| seen.is_unique(hash)) {
            candidate.unique += 1;
            candidate.bytes += leg_unit.len;
        }

        candidate.to_the_end |= theirs + 1 == output.len();
        candidate.seq_steady &= same_count && candidate.seq == seq;
        candidate.seq = seq;
        theirs += 1;
        ours += 1;

        if theirs == output.len() || ours == leg.len() || !comparable(theirs, ours) {
            return;
        }
        if !equal(theirs, ours) {
            candidate.refuted = true;
            return;
        }
        if output[theirs].hash.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
