//! Tracks which load balancers have been sent `ready` since this node returned to service.
//!
//! Only `ready` ends HAProxy's drain state, but it also ends a drain that an operator set in HAProxy. It is therefore
//! sent for a limited time, to load balancers that are new or last received `drain`. A load balancer that was
//! unreachable when the node returned receives it when it next polls.

use std::collections::{BTreeMap, BTreeSet};

use crate::effect::BalancerWord;

/// How many times each poller receives `ready`. A response may be lost, and several backends that poll at different
/// rates may share a name.
const TIMES: u8 = 24;

/// The maximum number of poller names to remember, because clients choose their own names. A load balancer uses one
/// name per backend.
const NAMES: usize = 64;

/// The number of `ready` responses sent to each poller.
#[derive(Debug, Default)]
pub struct ReadyHeard {
    known: BTreeMap<String, ReadyCount>,
    asks: u64,
}

#[derive(Debug, Default)]
struct ReadyCount {
    /// How many times the poller has received `ready` since its last `drain`.
    told: u8,
    /// The sequence number of the poller's last poll, for least-recently-used eviction.
    asked: u64,
}

impl ReadyHeard {
    /// Restores the state that [`Self::completed`] returned before the agent stopped.
    pub fn before(by: BTreeSet<String>) -> Self {
        let known = by.into_iter().take(NAMES).map(|who| (who, ReadyCount { told: TIMES, asked: 0 }));
        Self { known: known.collect(), asks: 0 }
    }

    /// Returns the pollers that no longer need `ready`. The agent saves this across restarts.
    pub fn by(&self) -> BTreeSet<String> {
        self.known.iter().filter(|(_, known)| known.told == TIMES).map(|(who, _)| who.clone()).collect()
    }

    /// Returns the response for `poller` while the node's state is `state`.
    pub fn answer(&mut self, who: &str, word: BalancerWord) -> BalancerWord {
        self.asks += 1;
        if self.known.len() >= NAMES && !self.known.contains_key(who) {
            let longest_silent = self.known.iter().min_by_key(|(_, known)| known.asked).map(|(who, _)| who.clone());
            longest_silent.iter().for_each(|who| _ = self.known.remove(who));
        }
        let known = self.known.entry(who.to_owned()).or_default();
        known.asked = self.asks;
        match word {
            BalancerWord::Up { weight } if known.told < TIMES => {
                known.told += 1;
                return BalancerWord::Ready { weight };
            }
            BalancerWord::Drain => known.told = 0,
            BalancerWord::Up { .. } | BalancerWord::Ready { .. } | BalancerWord::Down => {}
        }
        word
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: BalancerWord = BalancerWord::Up { weight: 70 };
    const READY: BalancerWord = BalancerWord::Ready { weight: 70 };
    const BACK: [BalancerWord; 2] = [READY, UP];

    /// Polls repeatedly and returns the responses without consecutive duplicates.
    fn hears(ready: &mut ReadyHeard, who: &str, word: BalancerWord) -> Vec<BalancerWord> {
        let mut heard: Vec<BalancerWord> = (0..=TIMES).map(|_| ready.answer(who, word)).collect();
        heard.dedup();
        heard
    }

    #[test]
    fn each_balancer_hears_ready_after_a_drain_however_late_it_asks_and_then_an_operators_drain_lasts() {
        let mut ready = ReadyHeard::default();
        for who in ["lb-1", "lb-2"] {
            assert_eq!(hears(&mut ready, who, UP), BACK, "the load balancer is new");
            assert_eq!(hears(&mut ready, who, BalancerWord::Drain), [BalancerWord::Drain]);
        }
        assert_eq!(hears(&mut ready, "lb-1", BalancerWord::Down), [BalancerWord::Down], "the node is back in service but unhealthy");
        assert_eq!(hears(&mut ready, "lb-1", UP), BACK);
        assert_eq!(hears(&mut ready, "lb-1", BalancerWord::Down), [BalancerWord::Down]);
        assert_eq!(hears(&mut ready, "lb-1", UP), [UP], "`up` ends a `down`");
        assert_eq!(ready.by(), BTreeSet::from(["lb-1".to_owned()]));

        let mut again = ReadyHeard::before(ready.by());
        assert_eq!(hears(&mut again, "lb-1", UP), [UP], "an agent restart does not send `ready` again");
        assert_eq!(hears(&mut again, "lb-2", UP), BACK, "lb-2 has not polled since the drain");
    }

    #[test]
    fn whoever_connects_under_ever_new_names_takes_no_place_of_a_balancer() {
        let mut ready = ReadyHeard::default();
        hears(&mut ready, "lb-1", UP);
        for stranger in 0..10_000 {
            ready.answer(&format!("client-{stranger}"), UP);
            if stranger % 50 == 0 {
                assert_eq!(ready.answer("lb-1", UP), UP);
            }
        }
        assert_eq!(ready.known.len(), NAMES);
    }
}
