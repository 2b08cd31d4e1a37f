//! Decides how many gossip handshakes to skip. It does no I/O and measures time in polls.
//!
//! chitchat starts three handshakes per round, which accounts for most of an agent's CPU usage. A
//! large fleet sends only half of them. When nothing but metrics changes, the fleet goes *idle* and
//! sends one in nine.
//!
//! Heartbeats are then seconds old, so each node instead pings the next node in name order. If any
//! nodes fail, at least one of them is being pinged by a live node. That live node asks its peers
//! to probe, which ends the idle mode just as an update does.

/// A fleet with at least this many live peers is large.
const LARGE: usize = 16;

/// After this many periods of 0.4 s without updates, the node enters idle mode, in which it skips
/// most gossip handshakes.
const IDLE_AFTER_PERIODS: u32 = 5;
/// After the node leaves idle mode, it sends every gossip handshake for this many periods of 0.4 s,
/// because peers that are still idle are slow to ask for updates.
const CATCH_UP_PERIODS: u32 = 1;
/// For this many periods of 0.4 s after the node leaves idle mode (in which most gossip handshakes
/// are skipped), received heartbeats may still be outdated.
const OLD_HEARTBEATS: u32 = 3;

#[derive(Debug)]
pub struct Pace {
    /// The number of polls in one quiet period, which is the time without a heartbeat after which a
    /// peer is probed.
    quiet: u32,
    is_large: bool,
    since_update: u32,
    since_suspicion: u32,
    since_idle: u32,
}

impl Pace {
    pub const fn new(quiet: u32) -> Self {
        Self {
            quiet,
            is_large: false,
            since_update: 0,
            since_suspicion: 0,
            since_idle: u32::MAX,
        }
    }

    pub const fn poll(&mut self, live_peers: usize) {
        self.is_large = live_peers >= LARGE;
        self.since_update = self.since_update.saturating_add(1);
        self.since_suspicion = self.since_suspicion.saturating_add(1);
        self.since_idle = if self.is_idle() {
            0
        } else {
            self.since_idle.saturating_add(1)
        };
    }

    pub const fn wake(&mut self) {
        self.since_update = 0;
    }

    /// Records that some node suspects a peer and has asked others to probe it.
    ///
    /// If this is the first such request in a while, other nodes may have been skipping most gossip
    /// handshakes (idle mode) even if this node was not.
    pub const fn on_suspicion(&mut self) {
        if self.is_large && self.since_suspicion >= IDLE_AFTER_PERIODS * self.quiet {
            self.since_idle = 0;
        }
        self.since_update = 0;
        self.since_suspicion = 0;
    }

    pub const fn is_idle(&self) -> bool {
        self.is_large && self.since_update >= IDLE_AFTER_PERIODS * self.quiet
    }

    /// Whether newly received heartbeats may be too old to prove that their node is still alive.
    pub const fn are_heartbeats_old(&self) -> bool {
        self.since_idle < OLD_HEARTBEATS * self.quiet
    }

    /// Returns how many handshakes to skip for each one that is sent.
    pub const fn handshakes_to_skip(&self) -> u64 {
        if self.is_idle() {
            8
        } else if self.is_large && self.since_idle >= CATCH_UP_PERIODS * self.quiet {
            1
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handshakes_to_skip(pace: &mut Pace, live_peers: usize, polls: usize) -> Vec<u64> {
        let poll = |_| {
            pace.poll(live_peers);
            pace.handshakes_to_skip()
        };
        (0..polls).map(poll).collect()
    }

    #[test]
    fn large_fleet_idles_after_two_seconds_and_catches_up_on_updates() {
        let mut pace = Pace::new(4);
        assert_eq!(
            handshakes_to_skip(&mut pace, 29, 22),
            [[1; 19].as_slice(), &[8; 3]].concat()
        );

        pace.wake();
        assert_eq!(handshakes_to_skip(&mut pace, 29, 6), [0, 0, 0, 1, 1, 1]);
        pace.wake();
        assert_eq!(
            handshakes_to_skip(&mut pace, 29, 2),
            [1, 1],
            "continuous updates do not trigger a catch-up"
        );
    }

    #[test]
    fn only_the_first_suspicion_marks_heartbeats_as_old() {
        let mut pace = Pace::new(4);
        for is_first in [true, false] {
            for _ in 0..if is_first { 20 } else { 12 } {
                pace.wake();
                pace.poll(29);
            }
            assert!(!pace.are_heartbeats_old());
            pace.on_suspicion();
            assert_eq!(pace.are_heartbeats_old(), is_first);
        }
    }

    #[test]
    fn small_fleet_skips_no_handshakes() {
        let mut pace = Pace::new(4);
        assert_eq!(handshakes_to_skip(&mut pace, LARGE - 1, 50), [0; 50]);
        assert!(!pace.are_heartbeats_old());
    }
}
