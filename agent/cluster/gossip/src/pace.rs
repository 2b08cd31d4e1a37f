//! Decides how many gossip handshakes to skip. It does no I/O and measures time in polls.
//!
//! chitchat starts three handshakes per round, which accounts for most of an agent's CPU usage. A large fleet sends
//! only half of them. When nothing but metrics changes, it goes *idle* and sends one in nine. Heartbeats are then
//! seconds old, so each node instead pings the next node in name order. Among any set of failed nodes, one follows a
//! live node, whose probe requests then wake the fleet just as an update does.

/// A fleet with at least this many live peers is large.
const LARGE: usize = 16;

/// The number of quiet periods (0.4 s each) without updates after which the node goes idle.
const RESTS_AFTER: u32 = 5;
/// The number of quiet periods after waking in which no handshake is skipped, because idle peers are slow to ask for
/// updates.
const HASTE: u32 = 1;
/// The number of quiet periods after waking in which delayed heartbeats may still arrive.
const OLD_HEARTBEATS: u32 = 3;

#[derive(Debug)]
pub struct Pace {
    /// The number of polls in one quiet period.
    quiet: u32,
    is_large: bool,
    since_news: u32,
    since_doubt: u32,
    since_rest: u32,
}

impl Pace {
    pub const fn new(quiet: u32) -> Self {
        Self { quiet, is_large: false, since_news: 0, since_doubt: 0, since_rest: u32::MAX }
    }

    pub const fn look(&mut self, live_peers: usize) {
        self.is_large = live_peers >= LARGE;
        self.since_news = self.since_news.saturating_add(1);
        self.since_doubt = self.since_doubt.saturating_add(1);
        self.since_rest = if self.rests() { 0 } else { self.since_rest.saturating_add(1) };
    }

    pub const fn wake(&mut self) {
        self.since_news = 0;
    }

    /// Records that some node has requested indirect probes of a live node. If this is the first such request in a
    /// while, other nodes may have been idle even if this node was not.
    pub const fn doubt(&mut self) {
        if self.is_large && self.since_doubt >= RESTS_AFTER * self.quiet {
            self.since_rest = 0;
        }
        (self.since_news, self.since_doubt) = (0, 0);
    }

    pub const fn rests(&self) -> bool {
        self.is_large && self.since_news >= RESTS_AFTER * self.quiet
    }

    /// Whether newly received heartbeats may be too old to prove that their node is still alive.
    pub const fn are_heartbeats_old(&self) -> bool {
        self.since_rest < OLD_HEARTBEATS * self.quiet
    }

    /// Returns how many handshakes to skip for each one that is sent.
    pub const fn left_out(&self) -> u64 {
        if self.rests() {
            8
        } else if self.is_large && self.since_rest >= HASTE * self.quiet {
            1
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left_out(pace: &mut Pace, live_peers: usize, looks: usize) -> Vec<u64> {
        let look = |_| {
            pace.look(live_peers);
            pace.left_out()
        };
        (0..looks).map(look).collect()
    }

    #[test]
    fn a_large_fleet_rests_two_seconds_after_its_last_news_and_hurries_when_there_is_more() {
        let mut pace = Pace::new(4);
        assert_eq!(left_out(&mut pace, 29, 22), [[1; 19].as_slice(), &[8; 3]].concat());
        pace.wake();
        assert_eq!(left_out(&mut pace, 29, 6), [0, 0, 0, 1, 1, 1]);
        pace.wake();
        assert_eq!(left_out(&mut pace, 29, 2), [1, 1], "continuous updates do not trigger a catch-up");
    }

    #[test]
    fn a_first_doubt_ends_a_rest_of_the_others_too_and_doubts_all_the_time_do_not() {
        let mut pace = Pace::new(4);
        for is_first in [true, false] {
            for _ in 0..if is_first { 20 } else { 12 } {
                pace.wake();
                pace.look(29);
            }
            assert!(!pace.are_heartbeats_old());
            pace.doubt();
            assert_eq!(pace.are_heartbeats_old(), is_first);
        }
    }

    #[test]
    fn a_small_fleet_leaves_nothing_out() {
        let mut pace = Pace::new(4);
        assert_eq!(left_out(&mut pace, LARGE - 1, 50), [0; 50]);
        assert!(!pace.are_heartbeats_old());
    }
}
