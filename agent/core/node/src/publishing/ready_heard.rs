//! Which load balancers have heard that this node is back.
//!
//! HAProxy leaves a drain by `ready` alone, and `ready` ends an operator's own drain, too. So each of them hears it after it has heard
//! `drain`, and when it is new here, but not for good. One that was cut off while the node came back hears it once it asks.

use std::collections::{BTreeMap, BTreeSet};

use crate::effect::BalancerWord;

/// Each hears it so often: an answer may be lost on its way, and several backends may have one name, of which some ask seldom.
const TIMES: u8 = 24;

/// Names that are remembered: whoever connects names itself. A load balancer has one for each backend.
const NAMES: usize = 64;

/// By the name of who asks.
#[derive(Debug, Default)]
pub struct ReadyHeard {
    known: BTreeMap<String, ReadyCount>,
    asks: u64,
}

#[derive(Debug, Default)]
struct ReadyCount {
    /// How often it was told `ready` since it heard `drain`.
    told: u8,
    /// Which ask its last one was.
    asked: u64,
}

impl ReadyHeard {
    /// `by`: as [`Self::by`] said when the agent ended.
    pub fn before(by: BTreeSet<String>) -> Self {
        let known = by.into_iter().take(NAMES).map(|who| (who, ReadyCount { told: TIMES, asked: 0 }));
        Self { known: known.collect(), asks: 0 }
    }

    /// Those that need not hear it any more. A restart of the agent changes nothing about that.
    pub fn by(&self) -> BTreeSet<String> {
        self.known.iter().filter(|(_, known)| known.told == TIMES).map(|(who, _)| who.clone()).collect()
    }

    /// What `who` is answered while `word` is to be said.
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

    /// Each word once, however often it came in a row.
    fn hears(ready: &mut ReadyHeard, who: &str, word: BalancerWord) -> Vec<BalancerWord> {
        let mut heard: Vec<BalancerWord> = (0..=TIMES).map(|_| ready.answer(who, word)).collect();
        heard.dedup();
        heard
    }

    #[test]
    fn each_balancer_hears_ready_after_a_drain_however_late_it_asks_and_then_an_operators_drain_lasts() {
        let mut ready = ReadyHeard::default();
        for who in ["lb-1", "lb-2"] {
            assert_eq!(hears(&mut ready, who, UP), BACK, "new here");
            assert_eq!(hears(&mut ready, who, BalancerWord::Drain), [BalancerWord::Drain]);
        }
        assert_eq!(hears(&mut ready, "lb-1", BalancerWord::Down), [BalancerWord::Down], "it is back, and ill");
        assert_eq!(hears(&mut ready, "lb-1", UP), BACK);
        assert_eq!(hears(&mut ready, "lb-1", BalancerWord::Down), [BalancerWord::Down]);
        assert_eq!(hears(&mut ready, "lb-1", UP), [UP], "`up` ends a `down`");
        assert_eq!(ready.by(), BTreeSet::from(["lb-1".to_owned()]));

        let mut again = ReadyHeard::before(ready.by());
        assert_eq!(hears(&mut again, "lb-1", UP), [UP], "a restart brings nobody back");
        assert_eq!(hears(&mut again, "lb-2", UP), BACK, "it was cut off all the time");
    }

    #[test]
    fn whoever_connects_under_ever_new_names_takes_no_place_of_a_balancer() {
        let mut ready = ReadyHeard::default();
        hears(&mut ready, "lb-1", UP);
        for stranger in 0..10_000 {
            ready.answer(&format!("stranger-{stranger}"), UP);
            if stranger % 50 == 0 {
                assert_eq!(ready.answer("lb-1", UP), UP);
            }
        }
        assert_eq!(ready.known.len(), NAMES);
    }
}
