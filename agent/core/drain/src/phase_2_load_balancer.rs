//! Phase 2, load balancer update: confirms that the load balancers, which were notified in phase 1,
//! have stopped sending connections.
//!
//! Answering a poll with `drain` does not prove that the balancer has applied it, so each balancer
//! must poll a second time. The phase then waits for a period without new sessions, because some
//! balancers keep routing long after they report that they have stopped.

use std::collections::BTreeSet;

use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::transition::Step;

/// The number of polls that each load balancer must make. The first poll receives the `drain`
/// state, and the second shows that the balancer has processed it.
const POLLS_NEEDED: u32 = 2;

pub(crate) fn step(drain: &mut Drain, seen: &Observation) -> Step {
    let named: BTreeSet<String> = drain.settings.expected_pollers.iter().cloned().collect();
    let pollers = if named.is_empty() {
        &seen.known_pollers
    } else {
        &named
    };
    let polled = |poller: &String| {
        seen.polls_since_drain
            .get(poller)
            .is_some_and(|polls| polls.count >= POLLS_NEEDED)
    };
    let mut blockers: Vec<Blocker> = pollers
        .iter()
        .filter(|p| !polled(p))
        .map(|p| Blocker::NotPolled { poller: p.clone() })
        .collect();

    if blockers.is_empty() && !pollers.is_empty() && drain.out_of_balancer_seconds.is_none() {
        let last_notified = pollers
            .iter()
            .filter_map(|p| Some(seen.polls_since_drain.get(p)?.first))
            .max();
        drain.out_of_balancer_seconds =
            last_notified.map(|notified| notified.since(drain.live.begun).as_secs_f64());
    }
    if seen.sampled_at.is_none() {
        blockers.push(Blocker::ServerUnresponsive);
    }

    let quiet_since = seen
        .last_new_session
        .unwrap_or_default()
        .max(drain.live.begun);
    let quiet_for = seen.now.since(quiet_since);

    // If load balancers are known to keep routing new connections here, do not wait for new
    // sessions to stop. Phase 3 waits for that instead, and workers can start moving in the
    // meantime.
    if quiet_for < drain.settings.quiet && !drain.expects_newcomers(seen.now) {
        blockers.push(Blocker::NotQuiet {
            session_ago_ms: quiet_for.as_millis() as u64,
        });
    }
    Step::wait_unless_empty(blockers)
}
