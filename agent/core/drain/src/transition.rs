//! Defines the order and deadlines of the phases, and the loop that advances a drain through them.

use std::time::Duration;

use mtxfleet_wire::{Phase, PhaseTime};

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::{
    phase_1_pre_notification, phase_2_load_balancer, phase_3_camera_migration,
    phase_3_worker_migration, phase_4_viewer_draining, phase_5_cleanup,
};

/// The result of one step of a phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Done,
    /// The phase has not finished, for the listed reasons.
    Wait(Vec<Blocker>),
    /// The drain aborts for the listed reasons, and the node stays in service.
    GiveUp(Vec<Blocker>),
}

impl Step {
    pub(crate) fn wait_unless_empty(blockers: Vec<Blocker>) -> Self {
        if blockers.is_empty() {
            Self::Done
        } else {
            Self::Wait(blockers)
        }
    }
}

/// Returns the next phase, or `None` after the last. A drain never returns to an earlier phase.
pub(crate) const fn next_phase(phase: Phase) -> Option<Phase> {
    match phase {
        Phase::PreNotification => Some(Phase::LoadBalancer),
        Phase::LoadBalancer => Some(Phase::WorkerMigration),
        Phase::WorkerMigration => Some(Phase::ViewerDraining),
        Phase::ViewerDraining => Some(Phase::Cleanup),
        Phase::Cleanup => None,
    }
}

/// Returns whether a drain can be cancelled in this phase. Cleanup cannot be cancelled, because all
/// clients have left and the drain record may already have been published.
pub(crate) const fn can_be_cancelled(phase: Phase) -> bool {
    !matches!(phase, Phase::Cleanup)
}

/// The maximum duration of a phase. In phase 3 it counts from the last camera move or from when
/// disconnects are allowed, whichever is later.
pub(crate) fn deadline(drain: &Drain, phase: Phase) -> Duration {
    let settings = &drain.settings;
    match phase {
        Phase::PreNotification => settings.notice,
        Phase::LoadBalancer => settings.balancer_deadline,
        Phase::WorkerMigration if drain.ingestion => {
            settings.camera_deadline + drain.grace_for_disconnects() + drain.grace_for_bridges()
        }
        Phase::WorkerMigration => settings.worker_deadline + drain.grace_for_disconnects(),
        Phase::ViewerDraining => drain.viewer_window() + drain.grace_for_disconnects(),
        Phase::Cleanup if drain.ingestion => settings.cleanup_deadline + settings.recording_grace,
        Phase::Cleanup => settings.cleanup_deadline,
    }
}

/// Advances the drain as far as possible. One call can pass through several phases if they have
/// nothing to wait for.
pub(crate) fn advance(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) {
    loop {
        let step = match drain.phase {
            Phase::PreNotification => phase_1_pre_notification::step(drain, seen),
            Phase::LoadBalancer => phase_2_load_balancer::step(drain, seen),
            Phase::WorkerMigration | Phase::ViewerDraining if !drain.has_fresh_sample(seen) => {
                Step::Wait(drain.sample_blockers(seen.now))
            }
            Phase::WorkerMigration => match &seen.ingestion {
                Some(side) => phase_3_camera_migration::step(drain, seen, side, actions),
                None => phase_3_worker_migration::step(drain, seen, actions),
            },
            Phase::ViewerDraining => phase_4_viewer_draining::step(drain, seen, actions),
            Phase::Cleanup => phase_5_cleanup::step(drain, seen, actions),
        };

        let spent = drain.spent_in_phase(seen.now);
        match step {
            Step::Wait(blockers)
                if drain.without_progress(seen.now) < deadline(drain, drain.phase)
                    || !drain.is_out_of_time(seen.now)
                        && blockers.iter().any(Blocker::outlasts_deadline) =>
            {
                drain.live.blockers = blockers;
                return;
            }
            Step::GiveUp(blockers) => {
                let why = blockers
                    .first()
                    .map(ToString::to_string)
                    .unwrap_or_default();
                drain.live.blockers = blockers;
                actions.extend(drain.cancel(seen.now, seen.wall).unwrap_or_default());
                actions.push(Action::Decline(format!(
                    "no other node can take its cameras: {why}"
                )));
                return;
            }
            // The phase ends at its deadline anyway, and the record lists what it was still waiting
            // for.
            Step::Wait(blockers) => record_phase(
                drain,
                spent,
                true,
                blockers.iter().map(ToString::to_string).collect(),
            ),
            Step::Done => record_phase(drain, spent, false, Vec::new()),
        }

        drain.live.blockers.clear();
        match next_phase(drain.phase) {
            Some(next) => {
                enter(drain, next, seen);
                actions.push(Action::PhaseEntered(next));
            }
            None => {
                drain.live.over = true;
                actions.push(Action::Ended(
                    drain.record(seen.wall, mtxfleet_wire::DrainOutcome::Completed),
                ));
                return;
            }
        }
    }
}

fn enter(drain: &mut Drain, phase: Phase, seen: &Observation) {
    drain.phase = phase;
    drain.live.phase_entered = seen.now;
    drain.phase_entered_wall = seen.wall;
    drain.live.spent_before = Duration::ZERO;
    drain.live.peak_connections = 0;
}

pub(crate) fn record_phase(
    drain: &mut Drain,
    spent: Duration,
    timed_out: bool,
    waiting_for: Vec<String>,
) {
    drain.phases.push(PhaseTime {
        phase: drain.phase,
        seconds: spent.as_secs_f64(),
        timed_out,
        waiting_for,
    });
}
