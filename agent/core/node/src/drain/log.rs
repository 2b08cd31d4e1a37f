//! Log messages about this node's drain. There is one line for each phase, refusal and result, with
//! the drain's ID and reason.

use mtxfleet_drain::{Drain, DrainSpec};
use mtxfleet_wire::{DrainOutcome, DrainRecord, DrainRefusal, LegEnd, Phase};

/// Logs the start of a phase. This is also called when a drain resumes after an agent restart.
pub(super) fn phase_entered(drain: &Drain, phase: Phase) {
    let DrainSpec {
        drain: id,
        reason,
        forced,
        ..
    } = drain.order();
    let forced = if *forced { ", forced" } else { "" };
    let number = phase.number();
    let all = Phase::ALL.len();
    let before = previous_timeout(drain);
    tracing::info!(drain = %id, by = by(drain.order()), reason, "phase {number} of {all}, {phase}{forced}{before}");
}

/// Describes the previous phase if it timed out. Otherwise returns an empty string.
fn previous_timeout(drain: &Drain) -> String {
    let timed_out = drain.phases().last().filter(|before| before.timed_out);
    let waited = |waiting_for: &[String]| match waiting_for {
        [] => String::new(),
        [first] => format!(", waiting for: {first}"),
        [first, more @ ..] => format!(", waiting for: {first}, and {} more", more.len()),
    };
    timed_out.map_or_else(String::new, |before| {
        format!(
            "; the previous phase timed out after {:.0} s{}",
            before.seconds,
            waited(&before.waiting_for)
        )
    })
}

pub(super) fn refused(order: &DrainSpec, refusal: &DrainRefusal) {
    let DrainSpec { drain, reason, .. } = order;
    tracing::warn!(%drain, by = by(order), reason, "drain refused: {refusal}");
}

pub(super) fn ended(record: &DrainRecord, why: &str) {
    let DrainRecord { drain, reason, .. } = record;
    if record.outcome == DrainOutcome::Cancelled {
        return tracing::info!(%drain, reason, "drain cancelled: {why}");
    }

    let legs = |end: fn(&LegEnd) -> bool| record.legs.iter().filter(|leg| end(&leg.how)).count();
    tracing::info!(
        %drain,
        reason,
        legs_moved = legs(|end| matches!(end, LegEnd::Moved(_))),
        legs_cut = legs(|end| *end == LegEnd::Disconnected),
        legs_left = legs(|end| *end == LegEnd::CameraLeft),
        readers_cut = record.readers_disconnected,
        viewers_left = record.viewers_left,
        viewers_cut = record.viewers_disconnected,
        "drained in {:.1} s",
        record.ended.since(record.started).as_secs_f64()
    );
}

fn by(order: &DrainSpec) -> String {
    match order.plan {
        Some(plan) => format!("plan {plan}"),
        None if order.manual => "an operator".to_owned(),
        None => "the fleet".to_owned(),
    }
}
