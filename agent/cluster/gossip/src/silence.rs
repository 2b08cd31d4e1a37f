//! The failure detector's state machine for one peer. It does no I/O and measures time in polls.
//!
//! ```text
//!         no sign of life for 2 rounds       no response for 2 polls         no response for 3 more polls
//!  Alive ------------------------------> Pinged ---------------> Pinged by helpers -------------------> Silent
//!    ^                                                                                       (peers are notified)
//!    +----------- a newer heartbeat, a direct response, or a helper's acknowledgement ------------------+
//! ```
//! As in SWIM (Das, Gupta and Motivala, 2002), a node asks helpers to ping a peer before it
//! declares the peer silent. There are two additions. A helper starts its own probing immediately,
//! so all nodes reach a decision at about the same time regardless of when they received the last
//! heartbeat. The first node to decide notifies the others, and they accept the report if their own
//! pings also went unanswered. Heartbeats are relayed and can be 0.7 s late in a fleet of 30, so a
//! helper acknowledges a peer only after a direct response.
//!
//! Because time is counted in polls, a stall of this process counts as a single poll and cannot
//! make a peer look silent.

use super::probe::Nonce;

/// In idle mode (a large fleet without updates), a peer is probed only after this many periods of
/// 0.4 s without a heartbeat, instead of after one.
///
/// Failures are still detected quickly, because one designated node keeps pinging each peer.
const IDLE_QUIET_PERIODS: u32 = 8;
/// The number of polls after the first unanswered ping at which other nodes (helpers) are asked to
/// probe the peer.
const ASK_HELPERS_AFTER: u32 = 2;
/// If this node probes a peer because another node asked it to, it waits this many polls before it
/// asks further nodes for help.
const HELPER_DELAY: u32 = 6;
/// The number of polls between asking other nodes to probe the peer and declaring the peer silent.
const DECLARE_AFTER: u32 = 3;
/// Another node's failure report is accepted once this node's own pings have gone unanswered for
/// this many polls.
const ACCEPT_REPORT_AFTER: u32 = 2;
/// A peer may respond to pings although its gossip heartbeats no longer arrive. After this many
/// polls without a new heartbeat (5 s, at one poll every 100 ms), its ping responses are ignored,
/// so that it is declared unresponsive. [`Silence::on_ack`] raises this limit if gossip rounds are
/// long.
const MAX_POLLS_WITHOUT_HEARTBEAT: u32 = 50;
/// The interval in polls at which a silent peer is probed again. After [`LONG_SILENCE`] polls, the
/// slower interval applies.
const RECHECK_INTERVAL: u32 = 5;
const SLOW_RECHECK_INTERVAL: u32 = 50;
const LONG_SILENCE: u32 = 600;
/// The maximum number of other nodes whose requests to probe one peer can be pending at this node.
const MAX_ASKERS: usize = 64;

/// The action to take for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeAction {
    /// Ping the peer.
    Ping,
    /// Ping the peer, and ask other nodes (helpers) to ping it too.
    AskHelpers,
    /// Ping a peer that was declared unresponsive, and ask a few other nodes to ping it too.
    Recheck,
    /// Notify the other nodes that the peer is silent.
    ReportFailure,
}

#[derive(Debug)]
pub struct Silence<A> {
    quiet_at: u32,
    /// The number of polls since the last sign of life, or `None` if the peer has never been seen.
    since: Option<u32>,
    since_heartbeat: u32,
    /// The number of polls since the first unanswered ping.
    asked_for: Option<u32>,
    ask_helpers_at: u32,
    reported_by_peer: bool,
    silent: bool,
    /// The number of new heartbeats since the peer was declared unresponsive.
    ///
    /// A single heartbeat does not show that the peer is alive, because it may have been sent
    /// before the failure and delayed.
    rises: u32,
    askers: Vec<(A, Nonce)>,
}

impl<A> Silence<A> {
    /// Creates the state. The peer is pinged after `quiet_at` polls without a sign of life.
    pub const fn new(quiet_at: u32) -> Self {
        Self {
            quiet_at,
            since: None,
            since_heartbeat: 0,
            asked_for: None,
            ask_helpers_at: ASK_HELPERS_AFTER,
            reported_by_peer: false,
            silent: false,
            rises: 0,
            askers: Vec::new(),
        }
    }

    /// Whether the peer has been seen and is not silent.
    pub const fn alive(&self) -> bool {
        self.since.is_some() && !self.silent
    }

    /// Whether the peer became silent recently, so that the caller should update its timers more
    /// often.
    pub fn is_recently_silent(&self) -> bool {
        self.silent && self.since.is_some_and(|since| since < LONG_SILENCE)
    }

    /// Handles a new heartbeat.
    pub fn heartbeat(&mut self) -> Option<ProbeAction> {
        self.since_heartbeat = 0;
        self.rises += 1;
        if self.silent && self.rises < 2 {
            return Some(ProbeAction::Ping);
        }
        self.mark_alive();
        None
    }

    /// Handles a poll that found a new heartbeat, when that heartbeat may have been sent before the
    /// peer failed.
    pub fn old_heartbeat(&mut self, counts: bool) -> Option<ProbeAction> {
        self.since_heartbeat = 0;
        if self.silent {
            Some(ProbeAction::Ping)
        } else {
            self.poll(counts, false)
        }
    }

    /// Handles a direct or indirect probe response. Returns the nodes that were waiting for an
    /// acknowledgement.
    pub fn on_ack(&mut self) -> Vec<(A, Nonce)> {
        if self.since.is_none()
            || self.since_heartbeat > MAX_POLLS_WITHOUT_HEARTBEAT.max(12 * self.quiet_at)
        {
            return Vec::new();
        }
        self.mark_alive();
        std::mem::take(&mut self.askers)
    }

    fn mark_alive(&mut self) {
        self.since = Some(0);
        self.asked_for = None;
        self.ask_helpers_at = ASK_HELPERS_AFTER;
        self.reported_by_peer = false;
        self.silent = false;
        self.rises = 0;
    }

    /// Whether the peer is being probed but has not been declared silent.
    pub const fn is_asked(&self) -> bool {
        self.asked_for.is_some() && !self.silent
    }

    /// Whether the peer is being probed or is silent.
    pub const fn is_in_question(&self) -> bool {
        self.asked_for.is_some()
    }

    /// Handles a poll without a new heartbeat. If `counts` is false, the poll is ignored. The
    /// caller passes false after a stall, or when too many peers are unresponsive at once.
    pub fn poll(&mut self, counts: bool, is_idle: bool) -> Option<ProbeAction> {
        if !counts {
            return None;
        }
        let since = self.since.as_mut()?;
        *since = since.saturating_add(1);
        self.since_heartbeat = self.since_heartbeat.saturating_add(1);

        let since = *since;
        if self.silent {
            return self.ask_again(since);
        }
        let Some(asked_for) = &mut self.asked_for else {
            if since < self.quiet_at * if is_idle { IDLE_QUIET_PERIODS } else { 1 } {
                return None;
            }
            self.asked_for = Some(0);
            return Some(ProbeAction::Ping);
        };

        *asked_for += 1;
        if *asked_for >= self.ask_helpers_at + DECLARE_AFTER {
            self.silent = true;
            return Some(ProbeAction::ReportFailure);
        }
        if self.reported_by_peer && *asked_for >= ACCEPT_REPORT_AFTER {
            self.silent = true;
            return None;
        }

        Some(if *asked_for == self.ask_helpers_at {
            ProbeAction::AskHelpers
        } else {
            ProbeAction::Ping
        })
    }

    fn ask_again(&self, since: u32) -> Option<ProbeAction> {
        let pace = if since < LONG_SILENCE {
            RECHECK_INTERVAL
        } else {
            SLOW_RECHECK_INTERVAL
        };
        if !since.is_multiple_of(pace) {
            None
        } else if since.is_multiple_of(2 * pace) {
            Some(ProbeAction::Recheck)
        } else {
            Some(ProbeAction::Ping)
        }
    }

    /// Handles another node's request to probe the peer. Returns true if the peer should be pinged
    /// now.
    pub fn on_probe_request(&mut self, asker: A, nonce: Nonce) -> bool {
        if self.since.is_none() {
            return false;
        }
        if self.askers.len() >= MAX_ASKERS {
            self.askers.remove(0);
        }
        self.askers.push((asker, nonce));
        self.begin_to_ask() || self.silent
    }

    /// Handles another node's report that the peer is silent. Returns true if the peer should be
    /// pinged now. `trusted` is false while too many peers are unresponsive at once.
    pub fn on_failure_report(&mut self, trusted: bool) -> bool {
        if self.since.is_none() || self.silent {
            return false;
        }
        let begins = self.begin_to_ask();
        self.reported_by_peer |= trusted;
        if self.reported_by_peer
            && self
                .asked_for
                .is_some_and(|polls| polls >= ACCEPT_REPORT_AFTER)
        {
            self.silent = true;
        }

        begins
    }

    fn begin_to_ask(&mut self) -> bool {
        if self.asked_for.is_some() || self.silent {
            return false;
        }
        self.asked_for = Some(0);
        self.ask_helpers_at = HELPER_DELAY;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of polls without a heartbeat after which a peer is pinged. It equals two gossip
    /// rounds of 200 ms.
    const QUIET_AT: u32 = 4;

    fn alive_peer() -> Silence<u8> {
        let mut silence = Silence::new(QUIET_AT);
        silence.heartbeat();
        silence
    }

    /// Polls until the peer is silent. Returns the number of polls and the actions taken.
    fn run(silence: &mut Silence<u8>, max_polls: u32) -> (Option<u32>, Vec<ProbeAction>) {
        let mut acts = Vec::new();
        for poll in 1..=max_polls {
            acts.extend(silence.poll(true, false));
            if !silence.alive() {
                return (Some(poll), acts);
            }
        }
        (None, acts)
    }

    #[test]
    fn unresponsive_peer_is_declared_silent_after_nine_polls() {
        use ProbeAction::{AskHelpers, Ping, ReportFailure};
        let (silent, acts) = run(&mut alive_peer(), 20);
        assert_eq!(silent, Some(9), "0.9 s after its last sign of life");
        assert_eq!(acts, [Ping, Ping, AskHelpers, Ping, Ping, ReportFailure]);
    }

    #[test]
    fn heartbeat_or_ack_resets_probing() {
        let by_heartbeat = |silence: &mut Silence<u8>| assert_eq!(silence.heartbeat(), None);
        let by_answer = |silence: &mut Silence<u8>| assert_eq!(silence.on_ack(), []);
        for sign in [by_heartbeat, by_answer] {
            let mut silence = alive_peer();
            assert_eq!(run(&mut silence, 8).0, None);
            sign(&mut silence);
            assert_eq!(run(&mut silence, 8).0, None);
            assert_eq!(run(&mut silence, 1).0, Some(1));
        }
    }

    #[test]
    fn silent_peer_needs_an_ack_or_two_heartbeats_to_recover() {
        let mut silence = alive_peer();
        run(&mut silence, 9);
        assert_eq!(
            silence.heartbeat(),
            Some(ProbeAction::Ping),
            "the heartbeat may predate the failure"
        );
        assert!(!silence.alive());

        silence.on_ack();
        assert!(silence.alive());
        run(&mut silence, 9);
        silence.heartbeat();
        silence.heartbeat();
        assert!(
            silence.alive(),
            "a second heartbeat suffices if pings are blocked"
        );
    }

    #[test]
    fn failure_report_is_accepted_only_after_own_pings_fail() {
        let mut silence = alive_peer();
        assert!(
            silence.on_probe_request(7, 1),
            "the peer is pinged immediately"
        );
        assert!(
            !silence.on_probe_request(8, 2),
            "pings are already in progress"
        );
        assert!(!silence.on_failure_report(true));
        assert!(silence.alive(), "the first ping is less than one poll old");

        silence.poll(true, false);
        assert!(silence.alive());
        silence.poll(true, false);
        assert!(
            !silence.alive(),
            "reported, and pings went unanswered for two polls"
        );
        assert_eq!(
            silence.on_ack(),
            [(7, 1), (8, 2)],
            "every requester gets an acknowledgement"
        );
    }

    #[test]
    fn helper_decides_by_itself_if_the_requester_disappears() {
        let mut silence = alive_peer();
        silence.on_probe_request(7, 1);
        let (silent, acts) = run(&mut silence, 20);
        assert_eq!(silent, Some(HELPER_DELAY + DECLARE_AFTER));
        assert_eq!(
            acts.iter()
                .filter(|act| **act == ProbeAction::AskHelpers)
                .count(),
            1
        );
    }

    #[test]
    fn false_failure_report_is_cleared_by_an_ack() {
        let mut silence = alive_peer();
        silence.on_failure_report(true);
        silence.on_ack();
        assert_eq!(run(&mut silence, 8).0, None, "probing starts over");
    }

    #[test]
    fn never_seen_peer_is_neither_alive_nor_probed() {
        let mut silence: Silence<u8> = Silence::new(QUIET_AT);
        assert_eq!(run(&mut silence, 1), (Some(1), Vec::new()));
        assert!(!silence.on_probe_request(1, 1) && !silence.on_failure_report(true));
        silence.on_ack();
        assert!(!silence.alive(), "an ack without a heartbeat is not enough");
    }

    #[test]
    fn acks_without_heartbeats_eventually_stop_counting() {
        let mut silence = alive_peer();
        let mut polls = 0;
        while silence.alive() {
            silence.poll(true, false);
            if silence.alive() {
                silence.on_ack();
            }
            polls += 1;
            assert!(
                polls < 100,
                "the peer stays alive although no heartbeats arrive"
            );
        }

        assert!(polls > MAX_POLLS_WITHOUT_HEARTBEAT);
    }

    #[test]
    fn ignored_polls_and_untrusted_reports_do_not_silence_a_peer() {
        let mut silence = alive_peer();
        for _ in 0..100 {
            assert_eq!(silence.poll(false, false), None);
        }
        assert!(silence.on_failure_report(false), "the peer is still pinged");
        for _ in 0..HELPER_DELAY {
            silence.poll(true, false);
        }
        assert!(silence.alive() && silence.is_asked());
    }

    #[test]
    fn silent_peer_is_rechecked_less_often_over_time() {
        let mut silence = alive_peer();
        run(&mut silence, 9);
        let mut count = |polls: u32| (0..polls).filter_map(|_| silence.poll(true, false)).count();
        assert_eq!(count(100), 20);
        count(600);
        assert_eq!(count(100), 2);
    }
}
