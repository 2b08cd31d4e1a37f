//! Formats fleet events for the transcript.

use mtxfleet_wire::{
    CameraOutcome, DrainRecord, EventKind, FleetEvent, HandOverRecord, LegEnd, LegNotice,
    LegOutcome, MoveReason, PhaseTime,
};

use super::words::{any_of, list};

/// Formats an event as its name, the node that it concerns and its details. That node may differ
/// from the one that announced the event.
pub(super) fn event(event: &FleetEvent) -> String {
    let details = match &event.what {
        EventKind::NodeJoined { role } => role.to_string(),
        EventKind::NodeStateChanged { from, to, why } => format!("{from} to {to}: {why}"),
        EventKind::NodeSuspected => String::new(),
        EventKind::NodeHealth(report) => {
            let hopeless = if report.needs_replacement {
                ", hopeless"
            } else {
                ""
            };
            format!(
                "{}, restarts {}{hopeless}",
                list(&report.faults),
                report.restarts
            )
        }
        EventKind::NodeReplaced { instance, why } => format!("{instance}: {why}"),
        EventKind::DrainNotice(notice) => legs(&notice.legs),
        EventKind::DrainMove(order) => legs(&order.legs),
        EventKind::DrainPhase { phase, .. } => phase.to_string(),
        EventKind::DrainCancelled { why, .. } => why.clone(),
        EventKind::DrainEnded(record) => ended(record),
        EventKind::CamerasTaken { streams, from } => {
            format!(
                "{}{}",
                list(streams),
                from.as_ref()
                    .map(|from| format!(" from {from}"))
                    .unwrap_or_default()
            )
        }
        EventKind::CamerasHandedOver { record, .. } => record
            .as_ref()
            .map(|record| handed_over(record))
            .unwrap_or_default(),
        EventKind::CamerasUnreachable { streams, why } => {
            let why: Vec<String> = why
                .iter()
                .map(|(stream, why)| format!(", {stream}: {why}"))
                .collect();
            list(streams) + &why.concat()
        }
        EventKind::CamerasReachable { streams } => list(streams),
        EventKind::InventoryTaken { cameras, wrong, .. } => {
            format!("{cameras} cameras, wrong: {wrong}")
        }
        EventKind::InventoryRefused { problems, first } => format!("{problems} errors: {first}"),
        EventKind::ProblemFound(problem) | EventKind::ProblemSolved(problem) => {
            format!("{}: {}", problem.problem, list(&problem.concerns))
        }
    };

    format!("{} of {} {details}", event.what.name(), event.node)
}

fn legs(legs: &[LegNotice]) -> String {
    let words = |notice: &LegNotice| {
        let reason = match notice.reason {
            MoveReason::NodeLeaves => "",
            MoveReason::OwnerChanges => " (a bridge)",
            MoveReason::OwnerChanged => " (back)",
            MoveReason::CameraLeaves => " (its camera leaves)",
        };
        let warm = |warm: bool| if warm { ", warm" } else { "" };
        let to = notice
            .candidates
            .iter()
            .map(|to| format!("{}{}", to.node, warm(to.warm)));
        format!(
            "{} on {} to {}{reason}",
            notice.leg,
            notice.stream,
            any_of(to)
        )
    };

    legs.iter().map(words).collect::<Vec<_>>().join("; ")
}

fn ended(record: &DrainRecord) -> String {
    let phase = |time: &PhaseTime| {
        let late = if time.timed_out {
            format!(" at its deadline, for {}", time.waiting_for.join(", "))
        } else {
            String::new()
        };
        format!("{} {:.1} s{late}", time.phase, time.seconds)
    };
    let leg = |leg: &LegOutcome| format!("{} {}", leg.leg, leg_end(&leg.how));
    let camera = |camera: &CameraOutcome| format!("{} {:?}", camera.stream, camera.how);
    let phases: Vec<String> = record.phases.iter().map(phase).collect();
    let legs: Vec<String> = record.legs.iter().map(leg).collect();
    let cameras: Vec<String> = record.cameras.iter().map(camera).collect();
    let left = record.viewers_left;
    let cut = record.viewers_disconnected;
    let phases = phases.join(", ");
    let legs = legs.join(", ");
    let cameras = cameras.join(", ");

    format!(
        "{:?}: {phases}; legs: {legs}; cameras: {cameras}; viewers: {left} left, {cut} cut",
        record.outcome
    )
}

fn leg_end(end: &LegEnd) -> String {
    match end {
        LegEnd::Here => "here".to_owned(),
        LegEnd::Moved(to) => format!(
            "moved to {}",
            to.as_ref().map_or("?".to_owned(), ToString::to_string)
        ),
        LegEnd::Disconnected => "cut".to_owned(),
        LegEnd::CameraLeft => "ended with its camera".to_owned(),
    }
}

fn handed_over(record: &HandOverRecord) -> String {
    let moved: Vec<String> = record
        .moved
        .iter()
        .map(|(stream, node)| format!("{stream} at {node}"))
        .collect();
    let cut: Vec<_> = record.cut.iter().collect();
    let moved = moved.join(", ");
    let kept = list(&record.kept);
    let cut = list(&cut);
    format!(
        "{moved}; kept: {kept}; {} workers led, cut: {cut}; {:.1} s",
        record.workers, record.seconds
    )
}
