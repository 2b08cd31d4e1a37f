//! Recognizes the start of a stalled camera's backlog on a leg that opened during the stall. Such a
//! leg shares no frame with the output, and its timestamps are behind the clock.

use std::time::Duration;

use crate::alignment::Offsets;
use crate::assembler::Unit;
use crate::history::History;

/// A frame belongs to a backlog if it arrives at least this much later than its timestamp implies.
const MIN_LATENESS: Duration = Duration::from_secs(1);

/// Returns the offsets of a leg whose first `unit` is late, but directly follows the output. An
/// unrelated leg has a random timestamp, which fits about once in a million times.
pub(crate) fn offsets(history: &History, unit: &Unit, clock_rate: u32) -> Option<Offsets> {
    // Compare the packets as they arrived, because the output may have other numbers.
    let (last, before, after) = (
        history.last()?,
        history.last_packet()?,
        unit.packets.first()?,
    );
    let step = i64::from(after.timestamp.wrapping_sub(before.timestamp) as i32);
    let due = last.received + Duration::from_secs(step.unsigned_abs()) / clock_rate.max(1);
    if step == 0 || unit.damaged || unit.received < due + MIN_LATENESS {
        return None;
    }

    let mut steps = Vec::from_iter(history.steps());
    steps.sort_unstable();
    let seq_steady = after.sequence == before.sequence.wrapping_add(1);
    let follows = if seq_steady {
        2 * step.abs() <= 3 * steps.last()?
    } else {
        // A relay has renumbered the packets. With B-frames, timestamps alone would prove nothing.
        *steps.first()? > 0 && step > 0 && 2 * step <= 3 * steps[steps.len() / 2]
    };
    follows.then_some(Offsets {
        time: last.time + step - unit.time,
        seq: last.last_seq + 1 - unit.first_seq,
        seq_steady,
    })
}
