//! Phase 1, pre-notification: the workers hear that they will have to move, and where to.
//!
//! The notices themselves go out as soon as a leg is seen, here or in a later phase (`Drain::note_legs`): a worker that
//! connects in the middle of a drain is told as well. The load balancers are told at the same moment, and the nodes that
//! are first choice for a stream open it, since with smart codecs a keyframe can be 20 s away.

use mtxfleet_wire::LegEnd;

use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::transition::Step;

pub(crate) fn step(drain: &Drain, seen: &Observation) -> Step {
    // A look from before the order may miss a worker that came since.
    if seen.looked.is_none_or(|looked| looked <= drain.live.begun) {
        return Step::Wait(drain.silence(seen.now));
    }
    let silent = drain.legs.values().filter(|leg| leg.end == LegEnd::Here && !leg.acknowledged);
    Step::wait_unless_empty(silent.map(|leg| Blocker::Unacknowledged { worker: leg.worker.clone() }).collect())
}
