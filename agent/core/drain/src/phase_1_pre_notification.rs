//! Phase 1, pre-notification: workers learn that they will have to move, and where to.
//!
//! `Drain::note_legs` sends a notice as soon as it sees a leg, in any phase, so a worker that
//! connects mid-drain is notified too. Load balancers are notified at the same time. The preferred
//! successor node of each stream starts to pull the stream now, because cameras with smart codecs
//! can take 20 s to send a keyframe.

use mtxfleet_wire::LegEnd;

use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::transition::Step;

pub(crate) fn step(drain: &Drain, seen: &Observation) -> Step {
    // A sample from before the drain began may lack a worker that has connected since.
    if seen
        .sampled_at
        .is_none_or(|sampled_at| sampled_at <= drain.live.begun)
    {
        return Step::Wait(drain.sample_blockers(seen.now));
    }

    let unacknowledged = drain
        .legs
        .values()
        .filter(|leg| leg.end == LegEnd::Here && !leg.acknowledged);
    Step::wait_unless_empty(
        unacknowledged
            .map(|leg| Blocker::Unacknowledged {
                worker: leg.worker.clone(),
            })
            .collect(),
    )
}
