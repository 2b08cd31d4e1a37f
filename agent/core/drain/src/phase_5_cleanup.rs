//! Phase 5, cleanup: verify that nobody is left, then the record of the drain, and the node is out of service.
//!
//! On an ingestion node it also waits, for a bounded grace, for workers that may still need its recordings; and, without one,
//! until those that are to be kept are in the archive.
//!
//! Who slipped in after all (an old address kept by a client) is disconnected. A worker that was cut off while it moved is waited for
//! until it has said what that cost.

use std::time::Duration;

use mtxfleet_wire::LegEnd;

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::phase_3_worker_migration::disconnect_some;
use crate::transition::Step;

/// Such a worker says it with the first frame of its new leg, or a second after that one was opened.
const COUNT_PATIENCE: Duration = Duration::from_secs(3);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    if !drain.has_looked(seen) {
        return Step::Wait(drain.silence(seen.now).into_iter().chain(unarchived(drain, seen)).collect());
    }
    let left = seen.sessions().count();
    let mut blockers: Vec<Blocker> =
        wanted_recordings(drain, seen).into_iter().chain(unarchived(drain, seen)).collect();
    blockers.extend(counts_awaited(drain, seen));
    if left > 0 {
        blockers.push(Blocker::Connections { left });
        disconnect_some(drain, seen.now, seen.sessions().cloned(), actions);
    }
    Step::wait_unless_empty(blockers)
}

/// The last pictures are written when the phase begins: an earlier look says nothing of them.
fn unarchived(drain: &Drain, seen: &Observation) -> Option<Blocker> {
    let archived = seen.archived.as_ref()?;
    let is_all = archived.left == 0 && archived.looked >= drain.live.phase_entered;
    (!is_all).then(|| Blocker::NotArchived { recordings: archived.left, why: archived.why.clone() })
}

/// A worker that was cut off, or is away, may fetch from here what it missed, and one that fetches is not interrupted, for
/// a while.
fn wanted_recordings(drain: &Drain, seen: &Observation) -> Option<Blocker> {
    let side = seen.ingestion.as_ref()?;
    let workers = side.recording_readers.max(drain.cut_workers());
    let left = drain.settings.recording_grace.saturating_sub(drain.spent_in_phase(seen.now));
    let wanted = workers > 0 && !left.is_zero();
    wanted.then_some(Blocker::Recordings { workers, left_ms: left.as_millis() as u64 })
}

/// Of workers that can tell it: one that never answered says nothing now either.
fn counts_awaited(drain: &Drain, seen: &Observation) -> Vec<Blocker> {
    if drain.spent_in_phase(seen.now) >= COUNT_PATIENCE.min(drain.settings.cleanup_deadline) {
        return Vec::new();
    }
    let awaited = drain.legs.values().filter(|leg| {
        let was_moving = leg.acknowledged && leg.asked && leg.failed.is_none();
        leg.end == LegEnd::Disconnected && was_moving && leg.counters.is_none()
    });
    awaited.map(|leg| Blocker::CountAwaited { worker: leg.worker.clone(), stream: leg.stream.clone() }).collect()
}
