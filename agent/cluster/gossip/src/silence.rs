//! The failure detector's state machine for one peer. It does no I/O and measures time in polls.
//!
//! ```text
//!         no sign of life for 2 rounds       no response for 2 polls         no response for 3 more polls
//!  Alive ------------------------------> Pinged ---------------> Pinged by helpers -------------------> Silent
//!    ^                                                                                       (peers are notified)
//!    +----------- a newer heartbeat, a direct response, or a helper's acknowledgement ------------------+
//! ```
//! As in SWIM (Das, Gupta and Motivala, 2002), a node asks helpers to ping a peer before it declares the peer silent.
//! There are two additions. A helper starts its own probing immediately, so all nodes reach a decision at about the
//! same time regardless of when they received the last heartbeat. The first node to decide notifies the others, and
//! they accept the report if their own pings also went unanswered. Heartbeats are relayed and can be 0.7 s late in a
//! fleet of 30, so a helper acknowledges a peer only after a direct response.
//!
//! Because time is counted in polls, a stall of this process counts as a single poll and cannot make a peer look
//! silent.

use super::probe::Nonce;

/// While the fleet is idle, a peer that another node is pinging is probed only after this many quiet periods instead of
/// one.
const PATIENCE: u32 = 8;
/// The number of polls after the first ping at which helpers are asked to probe.
const DOUBT_AT: u32 = 2;
/// A node that probes on another node's behalf waits this many polls before it asks helpers itself.
const LEAVE_IT: u32 = 6;
/// The number of polls between asking helpers and declaring the peer silent.
const VERDICT_AFTER: u32 = 3;
/// Another node's failure report is accepted once this node's own pings have gone unanswered for this many polls.
const BELIEVE_AFTER: u32 = 2;
/// Probe responses keep a peer alive for at most this many polls without a new heartbeat. That is 5 s, or more with
/// longer gossip rounds. After that the peer counts as silent, because its reports are not arriving.
const VOUCHED_AT_MOST: u32 = 50;
/// The interval in polls at which a silent peer is probed again. After [`LONG_SILENCE`] polls, the slower interval
/// applies.
const AGAIN: u32 = 5;
const AGAIN_LONG: u32 = 50;
const LONG: u32 = 600;
/// The maximum number of nodes waiting for an acknowledgement about one peer.
const MAX_ASKERS: usize = 64;

/// The action to take for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Ping the peer.
    Ping,
    /// Ping the peer and ask all helpers to ping it.
    Doubt,
    /// Ping a silent peer and ask a few helpers to ping it.
    Recheck,
    /// Notify the other nodes that the peer is silent.
    Tell,
}

#[derive(Debug)]
pub struct Silence<A> {
    quiet_at: u32,
    /// The number of polls since the last sign of life, or `None` if the peer has never been seen.
    since: Option<u32>,
    since_heartbeat: u32,
    /// The number of polls since the first unanswered ping.
    asked_for: Option<u32>,
    doubt_at: u32,
    told: bool,
    silent: bool,
    /// The number of new heartbeats since the peer was declared silent. The first may be an old one that was delayed.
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
            doubt_at: DOUBT_AT,
            told: false,
            silent: false,
            rises: 0,
            askers: Vec::new(),
        }
    }

    /// Whether the peer has been seen and is not silent.
    pub const fn alive(&self) -> bool {
        self.since.is_some() && !self.silent
    }

    /// Whether the peer became silent recently, so that the caller should update its timers more often.
    pub fn silent_lately(&self) -> bool {
        self.silent && self.since.is_some_and(|since| since < LONG)
    }

    /// Handles a new heartbeat.
    pub fn heartbeat(&mut self) -> Option<Act> {
        self.since_heartbeat = 0;
        self.rises += 1;
        if self.silent && self.rises < 2 {
            return Some(Act::Ping);
        }
        self.is_heard();
        None
    }

    /// Handles a poll with a new heartbeat that may predate the peer's failure.
    pub fn old_heartbeat(&mut self, counts: bool) -> Option<Act> {
        self.since_heartbeat = 0;
        if self.silent { Some(Act::Ping) } else { self.look(counts, false) }
    }

    /// Handles a direct or indirect probe response. Returns the nodes that were waiting for an acknowledgement.
    pub fn vouched(&mut self) -> Vec<(A, Nonce)> {
        if self.since.is_none() || self.since_heartbeat > VOUCHED_AT_MOST.max(12 * self.quiet_at) {
            return Vec::new();
        }
        self.is_heard();
        std::mem::take(&mut self.askers)
    }

    fn is_heard(&mut self) {
        self.since = Some(0);
        self.asked_for = None;
        self.doubt_at = DOUBT_AT;
        self.told = false;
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

    /// Handles a poll without a new heartbeat. If `counts` is false, the poll is ignored. The caller passes false after
    /// a stall, or when too many peers are unresponsive at once.
    pub fn look(&mut self, counts: bool, is_patient: bool) -> Option<Act> {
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
            if since < self.quiet_at * if is_patient { PATIENCE } else { 1 } {
                return None;
            }
            self.asked_for = Some(0);
            return Some(Act::Ping);
        };
        *asked_for += 1;
        if *asked_for >= self.doubt_at + VERDICT_AFTER {
            self.silent = true;
            return Some(Act::Tell);
        }
        if self.told && *asked_for >= BELIEVE_AFTER {
            self.silent = true;
            return None;
        }
        Some(if *asked_for == self.doubt_at { Act::Doubt } else { Act::Ping })
    }

    fn ask_again(&self, since: u32) -> Option<Act> {
        let pace = if since < LONG { AGAIN } else { AGAIN_LONG };
        if !since.is_multiple_of(pace) {
            None
        } else if since.is_multiple_of(2 * pace) {
            Some(Act::Recheck)
        } else {
            Some(Act::Ping)
        }
    }

    /// Handles another node's request to probe the peer. Returns true if the peer should be pinged now.
    pub fn called(&mut self, asker: A, nonce: Nonce) -> bool {
        if self.since.is_none() {
            return false;
        }
        if self.askers.len() >= MAX_ASKERS {
            self.askers.remove(0);
        }
        self.askers.push((asker, nonce));
        self.begin_to_ask() || self.silent
    }

    /// Handles another node's report that the peer is silent. Returns true if the peer should be pinged now. `trusted`
    /// is false while too many peers are unresponsive at once.
    pub fn told(&mut self, believed: bool) -> bool {
        if self.since.is_none() || self.silent {
            return false;
        }
        let begins = self.begin_to_ask();
        self.told |= believed;
        if self.told && self.asked_for.is_some_and(|looks| looks >= BELIEVE_AFTER) {
            self.silent = true;
        }
        begins
    }

    fn begin_to_ask(&mut self) -> bool {
        if self.asked_for.is_some() || self.silent {
            return false;
        }
        self.asked_for = Some(0);
        self.doubt_at = LEAVE_IT;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two rounds of 200 ms, in polls.
    const QUIET_AT: u32 = 4;

    fn heard() -> Silence<u8> {
        let mut silence = Silence::new(QUIET_AT);
        silence.heartbeat();
        silence
    }

    /// Polls until the peer is silent. Returns the number of polls and the actions taken.
    fn run(silence: &mut Silence<u8>, at_most: u32) -> (Option<u32>, Vec<Act>) {
        let mut acts = Vec::new();
        for look in 1..=at_most {
            acts.extend(silence.look(true, false));
            if !silence.alive() {
                return (Some(look), acts);
            }
        }
        (None, acts)
    }

    #[test]
    fn a_silent_node_is_asked_then_doubted_then_silent_within_nine_looks() {
        use Act::{Doubt, Ping, Tell};
        let (silent, acts) = run(&mut heard(), 20);
        assert_eq!(silent, Some(9), "0.9 s after its last sign of life");
        assert_eq!(acts, [Ping, Ping, Doubt, Ping, Ping, Tell]);
    }

    #[test]
    fn one_sign_of_life_of_any_kind_ends_the_doubt() {
        let by_heartbeat = |silence: &mut Silence<u8>| assert_eq!(silence.heartbeat(), None);
        let by_answer = |silence: &mut Silence<u8>| assert_eq!(silence.vouched(), []);
        for sign in [by_heartbeat, by_answer] {
            let mut silence = heard();
            assert_eq!(run(&mut silence, 8).0, None);
            sign(&mut silence);
            assert_eq!(run(&mut silence, 8).0, None);
            assert_eq!(run(&mut silence, 1).0, Some(1));
        }
    }

    #[test]
    fn a_silent_node_returns_with_an_answer_and_not_with_one_late_heartbeat() {
        let mut silence = heard();
        run(&mut silence, 9);
        assert_eq!(silence.heartbeat(), Some(Act::Ping), "the heartbeat may predate the failure");
        assert!(!silence.alive());
        silence.vouched();
        assert!(silence.alive());
        run(&mut silence, 9);
        silence.heartbeat();
        silence.heartbeat();
        assert!(silence.alive(), "a second heartbeat suffices if pings are blocked");
    }

    #[test]
    fn being_asked_starts_own_pings_and_nobody_is_believed_before_they_went_unanswered() {
        let mut silence = heard();
        assert!(silence.called(7, 1), "the peer is pinged immediately");
        assert!(!silence.called(8, 2), "pings are already in progress");
        assert!(!silence.told(true));
        assert!(silence.alive(), "the first ping is less than one poll old");
        silence.look(true, false);
        assert!(silence.alive());
        silence.look(true, false);
        assert!(!silence.alive(), "reported, and pings went unanswered for two polls");
        assert_eq!(silence.vouched(), [(7, 1), (8, 2)], "every requester gets an acknowledgement");
    }

    #[test]
    fn a_node_that_was_called_comes_to_its_own_verdict_when_the_caller_is_lost() {
        let mut silence = heard();
        silence.called(7, 1);
        let (silent, acts) = run(&mut silence, 20);
        assert_eq!(silent, Some(LEAVE_IT + VERDICT_AFTER));
        assert_eq!(acts.iter().filter(|act| **act == Act::Doubt).count(), 1);
    }

    #[test]
    fn a_false_alarm_that_was_told_is_forgotten_with_the_next_sign_of_life() {
        let mut silence = heard();
        silence.told(true);
        silence.vouched();
        assert_eq!(run(&mut silence, 8).0, None, "probing starts over");
    }

    #[test]
    fn a_node_never_heard_is_neither_alive_nor_asked() {
        let mut silence: Silence<u8> = Silence::new(QUIET_AT);
        assert_eq!(run(&mut silence, 1), (Some(1), Vec::new()));
        assert!(!silence.called(1, 1) && !silence.told(true));
        silence.vouched();
        assert!(!silence.alive(), "an ack without a heartbeat is not enough");
    }

    #[test]
    fn answers_alone_do_not_vouch_for_ever() {
        let mut silence = heard();
        let mut looks = 0;
        while silence.alive() {
            silence.look(true, false);
            if silence.alive() {
                silence.vouched();
            }
            looks += 1;
            assert!(looks < 100, "the peer stays alive although no heartbeats arrive");
        }
        assert!(looks > VOUCHED_AT_MOST);
    }

    #[test]
    fn looks_that_do_not_count_and_words_that_are_not_believed_bring_no_verdict() {
        let mut silence = heard();
        for _ in 0..100 {
            assert_eq!(silence.look(false, false), None);
        }
        assert!(silence.told(false), "the peer is still pinged");
        for _ in 0..LEAVE_IT {
            silence.look(true, false);
        }
        assert!(silence.alive() && silence.is_asked());
    }

    #[test]
    fn a_silent_node_is_asked_on_and_on_but_ever_less() {
        let mut silence = heard();
        run(&mut silence, 9);
        let mut count = |looks: u32| (0..looks).filter_map(|_| silence.look(true, false)).count();
        assert_eq!(count(100), 20);
        count(600);
        assert_eq!(count(100), 2);
    }
}
