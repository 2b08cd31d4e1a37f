//! Phase 5, cleanup: verifies that no sessions remain, after which the drain produces its record
//! and the node is out of service.
//!
//! An ingestion node also waits for a limited time for workers that may need its recordings. It
//! waits without a deadline for recordings to be archived.
//!
//! Clients that connected anyway, for example through a cached address, are disconnected. The phase
//! also waits briefly for loss reports from balancers, and from workers that were disconnected while
//! moving.

use std::time::Duration;

use mtxfleet_wire::LegEnd;

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::phase_3_worker_migration::disconnect_some;
use crate::transition::Step;

/// How long to wait for a loss report from a worker that was disconnected while moving. The worker
/// reports on the first frame of its new leg, or one second after opening that leg.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    if !drain.has_fresh_sample(seen) {
        return Step::Wait(
            drain
                .sample_blockers(seen.now)
                .into_iter()
                .chain(unarchived(drain, seen))
                .collect(),
        );
    }

    let left = seen.sessions().count();
    let mut blockers: Vec<Blocker> = wanted_recordings(drain, seen)
        .into_iter()
        .chain(unarchived(drain, seen))
        .collect();
    blockers.extend(pending_loss_reports(drain, seen));
    if left > 0 {
        blockers.push(Blocker::Connections { left });
        disconnect_some(drain, seen.now, seen.sessions().cloned(), actions);
    }
    Step::wait_unless_empty(blockers)
}

/// Returns a blocker until all recordings are archived. The last frames are written when this phase
/// begins, so an earlier archive check does not count.
fn unarchived(drain: &Drain, seen: &Observation) -> Option<Blocker> {
    let archived = seen.archived.as_ref()?;
    let is_all = archived.left == 0 && archived.sampled_at >= drain.live.phase_entered;
    (!is_all).then(|| Blocker::NotArchived {
        recordings: archived.left,
        why: archived.why.clone(),
    })
}

/// Returns a blocker during the grace period in which workers that lost their connection can fetch
/// missed frames from this node's recordings.
fn wanted_recordings(drain: &Drain, seen: &Observation) -> Option<Blocker> {
    let side = seen.ingestion.as_ref()?;
    let workers = side.recording_readers.max(drain.disconnected_workers());
    let left = drain
        .settings
        .recording_grace
        .saturating_sub(drain.spent_in_phase(seen.now));
    let wanted = workers > 0 && !left.is_zero();
    wanted.then_some(Blocker::Recordings {
        workers,
        left_ms: left.as_millis() as u64,
    })
}

/// Returns a blocker for each worker that has not yet reported how many frames it lost. A worker
/// that never acknowledged the drain is not expected to report.
fn pending_loss_reports(drain: &Drain, seen: &Observation) -> Vec<Blocker> {
    if drain.spent_in_phase(seen.now) >= LOSS_REPORT_TIMEOUT.min(drain.settings.cleanup_deadline) {
        return Vec::new();
    }
    let awaited = drain.legs.values().filter(|leg| {
        let was_moving = leg.acknowledged && leg.asked && leg.failed.is_none();
        // A balancer reports at the next frame, which can be after an idle node's last phases.
        let has_moved = matches!(leg.end, LegEnd::Moved(_))
            && leg.acknowledged
            && leg.worker.balancer().is_some();
        (leg.end == LegEnd::Disconnected && was_moving || has_moved) && leg.counters.is_none()
    });
    awaited
        .map(|leg| Blocker::LossReportPending {
            worker: leg.worker.clone(),
            stream: leg.stream.clone(),
        })
        .collect()
}
