//! Tracks which load balancers have been sent `ready` since this node returned to service.
//!
//! Only `ready` makes HAProxy stop treating a node as draining. However, `ready` also ends a drain
//! that an operator set in HAProxy itself. It is therefore sent for a limited time, and only to
//! load balancers that are new or that last received `drain`. A load balancer that was unreachable
//! when the node returned receives `ready` when it next polls.

use std::collections::{BTreeMap, BTreeSet};

use crate::effect::BackendState;

/// How many times each polling load balancer receives `ready`. It is repeated because a response
/// may be lost, and because several backends that poll at different rates may share one name.
const READY_REPEATS: u8 = 24;

/// The maximum number of poller names to remember, because clients choose their own names. A load
/// balancer uses one name per backend.
const MAX_POLLERS: usize = 64;

/// Counts the `ready` replies sent to each polling load balancer. `ready` ends HAProxy's drain
/// state, and is sent only a limited number of times.
#[derive(Debug, Default)]
pub struct ReadyTracker {
    known: BTreeMap<String, ReadyCount>,
    polls: u64,
}

#[derive(Debug, Default)]
struct ReadyCount {
    /// How many times the poller has received `ready` since its last `drain`.
    sent: u8,
    /// The sequence number of the poller's last poll, for least-recently-used eviction.
    last_poll: u64,
}

impl ReadyTracker {
    /// Creates a tracker after an agent restart. `completed` lists the load balancers that no
    /// longer need a `ready` reply, as returned by [`Self::completed`].
    pub fn restore(completed: BTreeSet<String>) -> Self {
        let known = completed.into_iter().take(MAX_POLLERS).map(|poller| {
            (
                poller,
                ReadyCount {
                    sent: READY_REPEATS,
                    last_poll: 0,
                },
            )
        });
        Self {
            known: known.collect(),
            polls: 0,
        }
    }

    /// Returns the polling load balancers that have received `ready` often enough. The agent saves
    /// this set across restarts.
    pub fn completed(&self) -> BTreeSet<String> {
        self.known
            .iter()
            .filter(|(_, known)| known.sent == READY_REPEATS)
            .map(|(poller, _)| poller.clone())
            .collect()
    }

    /// Returns the agent-check reply for the load balancer `poller`, given the node's current
    /// `state`.
    pub fn answer(&mut self, poller: &str, state: BackendState) -> BackendState {
        self.polls += 1;
        if self.known.len() >= MAX_POLLERS && !self.known.contains_key(poller) {
            let longest_silent = self
                .known
                .iter()
                .min_by_key(|(_, known)| known.last_poll)
                .map(|(poller, _)| poller.clone());
            longest_silent
                .iter()
                .for_each(|poller| _ = self.known.remove(poller));
        }

        let known = self.known.entry(poller.to_owned()).or_default();
        known.last_poll = self.polls;
        match state {
            BackendState::Up { weight } if known.sent < READY_REPEATS => {
                known.sent += 1;
                return BackendState::Ready { weight };
            }
            BackendState::Drain => known.sent = 0,
            BackendState::Up { .. } | BackendState::Ready { .. } | BackendState::Down => {}
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: BackendState = BackendState::Up { weight: 70 };
    const READY: BackendState = BackendState::Ready { weight: 70 };
    const BACK: [BackendState; 2] = [READY, UP];

    /// Polls repeatedly and returns the responses without consecutive duplicates.
    fn responses(ready: &mut ReadyTracker, poller: &str, state: BackendState) -> Vec<BackendState> {
        let mut received: Vec<BackendState> = (0..=READY_REPEATS)
            .map(|_| ready.answer(poller, state))
            .collect();
        received.dedup();
        received
    }

    #[test]
    fn each_balancer_gets_ready_for_a_limited_time_after_a_drain() {
        let mut ready = ReadyTracker::default();
        for poller in ["lb-1", "lb-2"] {
            assert_eq!(
                responses(&mut ready, poller, UP),
                BACK,
                "the load balancer is new"
            );
            assert_eq!(
                responses(&mut ready, poller, BackendState::Drain),
                [BackendState::Drain]
            );
        }

        assert_eq!(
            responses(&mut ready, "lb-1", BackendState::Down),
            [BackendState::Down],
            "the node is back in service but unhealthy"
        );
        assert_eq!(responses(&mut ready, "lb-1", UP), BACK);
        assert_eq!(
            responses(&mut ready, "lb-1", BackendState::Down),
            [BackendState::Down]
        );
        assert_eq!(
            responses(&mut ready, "lb-1", UP),
            [UP],
            "`up` ends a `down`"
        );
        assert_eq!(ready.completed(), BTreeSet::from(["lb-1".to_owned()]));

        let mut again = ReadyTracker::restore(ready.completed());
        assert_eq!(
            responses(&mut again, "lb-1", UP),
            [UP],
            "an agent restart does not send `ready` again"
        );
        assert_eq!(
            responses(&mut again, "lb-2", UP),
            BACK,
            "lb-2 has not polled since the drain"
        );
    }

    #[test]
    fn flood_of_names_does_not_evict_balancers() {
        let mut ready = ReadyTracker::default();
        responses(&mut ready, "lb-1", UP);
        for client in 0..10_000 {
            ready.answer(&format!("client-{client}"), UP);
            if client % 50 == 0 {
                assert_eq!(ready.answer("lb-1", UP), UP);
            }
        }
        assert_eq!(ready.known.len(), MAX_POLLERS);
    }
}
