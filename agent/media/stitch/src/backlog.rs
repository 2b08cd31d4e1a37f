//! Recognizes the start of a stalled camera's backlog on a leg that opened during the stall. Such a
//! leg shares no frame with the output, and its timestamps are behind the clock.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::alignment::Offsets;
use crate::assembler::Unit;
use crate::history::History;

/// A frame belongs to a backlog if it arrives this much later than its timestamp implies. A camera
/// that stalls for longer is disconnected.
const LATENESS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30);

/// If `unit` belongs to a backlog, returns the RTP time between the end of the output and it.
pub(crate) fn step_to(history: &History, unit: &Unit, clock_rate: u32) -> Option<i64> {
    // Compare the packets as they arrived, because the output may have other numbers.
    let (before, after) = (history.last_packet()?, unit.packets.first()?);
    let step = i64::from(after.timestamp.wrapping_sub(before.timestamp) as i32);
    let due =
        history.last()?.received + Duration::from_secs(step.unsigned_abs()) / clock_rate.max(1);
    (step != 0 && LATENESS.contains(&unit.received.saturating_sub(due))).then_some(step)
}

/// Returns the offsets of a leg whose first `unit` is late, but directly follows the output. An
/// unrelated leg has a random timestamp, which fits about once in a million times.
pub(crate) fn offsets(history: &History, unit: &Unit, clock_rate: u32) -> Option<Offsets> {
    let step = step_to(history, unit, clock_rate).filter(|_| !unit.damaged)?;
    let steps = Vec::from_iter(history.steps());
    let seq_steady =
        unit.packets.first()?.sequence == history.last_packet()?.sequence.wrapping_add(1);
    let follows = if seq_steady {
        2 * step.abs() <= 3 * steps.iter().max()?
    } else {
        // A relay has renumbered the packets, so the step must leave no room for a missing frame.
        // With B-frames, timestamps alone prove nothing.
        let shortest_pair = steps.array_windows().map(|[a, b]| a + b).min()?;
        *steps.iter().min()? > 0 && step > 0 && 4 * step <= 3 * shortest_pair
    };

    let last = history.last()?;
    follows.then_some(Offsets {
        time: last.time + step - unit.time,
        seq: last.last_seq + 1 - unit.first_seq,
        seq_steady,
    })
}
