//! Tracks this node's health faults, and decides when to restart MediaMTX and when to ask for a replacement.
//!
//! ```text
//!            a fault outlasts its grace period     restarts, 30 s, 90 s, 270 s apart
//!   Healthy --------------------------> Unhealthy ----------------------------> Needs replacement
//!    ^                                      |     or 2 min without a restart command     |
//!    +--------------------------------------+--------------------------------------------+
//!                                  all faults cleared
//! ```
//! An unhealthy node reports its faults, so that it is not mistaken for the least loaded node, and load balancers
//! receive `down`. A full disk does not trigger a restart, which would not help and would disconnect readers.
//! Unexpected API responses, such as after a wrong password, are only reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{HealthReport, Ill, Mono, NodeId};

use crate::memory::is_due;

/// The grace period for an API failure. It gives MediaMTX's own supervisor time to restart it first.
const SERVER_GRACE: Duration = Duration::from_secs(10);
/// The grace period at startup. The agent and MediaMTX start together, and a large configuration takes time to load.
const BOOT_GRACE: Duration = Duration::from_secs(60);
/// How long to delay a restart while the API is down but the RTSP port responds. The machine may only be overloaded,
/// and a restart would disconnect its readers.
const API_PATIENCE: Duration = Duration::from_secs(60);
/// The number of consecutive failed RTSP checks that make a fault. A single check can fail on a busy machine.
const RTSP_FAILURES: u32 = 2;
/// The grace period for stalled streams. MediaMTX closes a stalled source itself within 25 s (the rendered
/// `readTimeout`).
const STREAMS_GRACE: Duration = Duration::from_secs(30);
const DISK_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of restarts before the agent gives up.
const RESTARTS: u32 = 3;
/// Without a restart command, the node asks for replacement after this multiple of the restart back-off.
const HOPELESS_AFTER: u32 = 4;
/// The restart count is reset once the node has been healthy for this long.
const CURED_AFTER: Duration = Duration::from_secs(300);

/// The interval between checks of this node's own RTSP port. A shorter interval applies while the API is down.
pub const CHECK_EVERY: Duration = Duration::from_secs(10);
const CHECK_EVERY_IN_DOUBT: Duration = Duration::from_secs(3);
/// The interval between health checks of peers.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(30);
pub const SAMPLE: usize = 3;
/// The maximum number of unreachable peers that are rechecked in one round.
const ASKED_AGAIN: usize = 10;

/// The health signals at one moment. `None` means unknown, and neither raises nor clears a fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Signs {
    /// Whether MediaMTX's API responds. `None` before the first sample.
    pub server: Option<bool>,
    /// Whether the API responds with something unexpected.
    pub odd: bool,
    /// Whether at least one stream delivers data. `None` if there are no streams to go by.
    pub streams: Option<bool>,
    /// Whether the recording disk has enough free space.
    pub disk: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthSettings {
    /// Whether a command to restart MediaMTX is configured.
    pub can_restart: bool,
    /// The delay between the first and second restart, 30 s by default. It triples after each restart.
    pub back_off: Duration,
    /// How long the disk may stay full before the node asks for replacement, 10 min by default. Retention may free
    /// space in that time.
    pub disk_patience: Duration,
}

#[derive(Debug, Default)]
pub struct Ills {
    started: Mono,
    /// When each failing check began to fail.
    bad_since: BTreeMap<Ill, Mono>,
    /// Whether this node's own RTSP port responds. A single failed check does not change this.
    rtsp: Option<bool>,
    /// The number of consecutive failed checks of the RTSP port.
    failed_checks: u32,
    restarts: u32,
    last_restart: Option<Mono>,
    ill_since: Option<Mono>,
    well_since: Option<Mono>,
    hopeless: bool,
    /// Whether MediaMTX has responded since this agent started.
    served: bool,
    unreachable: BTreeSet<NodeId>,
    checked: Option<Mono>,
    sampled: Option<Mono>,
    samples: usize,
    asked_again: Option<Mono>,
    asks: usize,
}

impl Ills {
    pub fn new(started: Mono) -> Self {
        Self { started, ..Self::default() }
    }

    /// Updates the faults from the current signals. Returns true if MediaMTX should be restarted now. A node that is
    /// not `in_service` is never restarted or replaced.
    #[must_use]
    pub fn see(&mut self, now: Mono, signs: Signs, in_service: bool, settings: HealthSettings) -> bool {
        self.served |= signs.server == Some(true);
        let server = match signs.server {
            // MediaMTX has not come up yet. That is a fault only after the startup grace period.
            Some(false) | None if !self.served => (now.since(self.started) >= BOOT_GRACE).then_some(false),
            known => known,
        };
        self.note(now, Ill::Server, server);
        self.note(now, Ill::Api, Some(!signs.odd));
        self.note(now, Ill::Streams, signs.streams);
        self.note(now, Ill::Disk, signs.disk);
        let silent_for = self.bad_since.get(&Ill::Server).map(|since| now.since(*since)).unwrap_or_default();
        let serves_on = self.rtsp == Some(true) && silent_for < API_PATIENCE;
        let mut treated = self.ills(now);
        treated.retain(|ill| *ill != Ill::Api && !(*ill == Ill::Server && serves_on));
        if treated.is_empty() {
            self.get_well(now);
            return false;
        }
        self.well_since = None;
        let ill_since = *self.ill_since.get_or_insert(now);
        let curable = treated.into_iter().any(Ill::is_of_server);
        if !in_service {
            self.ill_since = None;
            return false;
        }
        let HealthSettings { can_restart, back_off, disk_patience } = settings;
        let pause = back_off * 3_u32.pow(self.restarts.saturating_sub(1).min(RESTARTS));
        let due = self.last_restart.is_none_or(|last| now.since(last) >= pause);
        if curable && can_restart && self.restarts < RESTARTS {
            if due {
                self.restarts += 1;
                self.last_restart = Some(now);
            }
            return due;
        }
        let patience = if curable { back_off * HOPELESS_AFTER } else { disk_patience };
        self.hopeless |= now.since(ill_since) >= patience && due;
        false
    }

    /// Records whether this node's own RTSP port responded.
    pub fn checked(&mut self, now: Mono, rtsp: bool) {
        self.failed_checks = if rtsp { 0 } else { self.failed_checks + 1 };
        if rtsp || self.failed_checks >= RTSP_FAILURES {
            self.rtsp = Some(rtsp);
            self.note(now, Ill::Rtsp, Some(rtsp));
        }
    }

    /// Records whether a peer's RTSP port responded. Call this only if the peer's agent is reachable.
    pub fn checked_peer(&mut self, peer: NodeId, rtsp: bool) {
        if rtsp {
            self.unreachable.remove(&peer);
        } else {
            self.unreachable.insert(peer);
        }
    }

    /// Removes peers that are no longer alive from the unreachable set.
    pub fn keep_peers(&mut self, is_alive: impl Fn(&NodeId) -> bool) {
        self.unreachable.retain(is_alive);
    }

    /// Returns the faults that have outlasted their grace periods.
    pub fn ills(&self, now: Mono) -> Vec<Ill> {
        let lasts = |(ill, since): (&Ill, &Mono)| (now.since(*since) >= grace(*ill)).then_some(*ill);
        self.bad_since.iter().filter_map(lasts).collect()
    }

    pub fn report(&self, now: Mono) -> HealthReport {
        HealthReport {
            ills: self.ills(now),
            restarts: self.restarts,
            hopeless: self.hopeless,
            starting: !self.served && !self.bad_since.contains_key(&Ill::Server),
            unreachable: self.unreachable.iter().cloned().collect(),
            replaced: Vec::new(),
            ending: Vec::new(),
        }
    }

    /// Whether to check this node's own RTSP port now. Returns true once per [`CHECK_INTERVAL`], or more often while
    /// the API is down.
    pub fn check_is_due(&mut self, now: Mono) -> bool {
        let in_doubt = self.bad_since.contains_key(&Ill::Server);
        let pause = if in_doubt { CHECK_EVERY_IN_DOUBT } else { CHECK_EVERY };
        is_due(&mut self.checked, now, pause)
    }

    /// Returns the peers to check now. A few are chosen in rotation, so that every peer is checked without all nodes
    /// checking it together.
    pub fn sample<T>(&mut self, now: Mono, peers: Vec<T>) -> Vec<T> {
        if peers.is_empty() || !is_due(&mut self.sampled, now, SAMPLE_EVERY) {
            return Vec::new();
        }
        in_turn(peers, &mut self.samples, SAMPLE)
    }

    /// Returns the unreachable peers to recheck now, so that the report about them clears soon after they recover.
    pub fn ask_again(&mut self, now: Mono) -> Vec<NodeId> {
        if self.unreachable.is_empty() || !is_due(&mut self.asked_again, now, CHECK_EVERY_IN_DOUBT) {
            return Vec::new();
        }
        in_turn(self.unreachable.iter().cloned().collect(), &mut self.asks, ASKED_AGAIN)
    }

    fn note(&mut self, now: Mono, ill: Ill, good: Option<bool>) {
        match good {
            Some(true) => {
                self.bad_since.remove(&ill);
            }
            Some(false) => {
                self.bad_since.entry(ill).or_insert(now);
            }
            // No streams are left, so the fault about them no longer applies.
            None if ill == Ill::Streams => {
                self.bad_since.remove(&ill);
            }
            None => {}
        }
    }

    fn get_well(&mut self, now: Mono) {
        self.ill_since = None;
        self.hopeless = false;
        let since = *self.well_since.get_or_insert(now);
        if now.since(since) >= CURED_AFTER {
            self.restarts = 0;
            self.last_restart = None;
        }
    }
}

/// Returns the next `count` items in rotation. `all` must not be empty.
fn in_turn<T>(mut all: Vec<T>, turn: &mut usize, at_once: usize) -> Vec<T> {
    let start = *turn % all.len();
    *turn = turn.wrapping_add(at_once);
    all.rotate_left(start);
    all.truncate(at_once);
    all
}

const fn grace(ill: Ill) -> Duration {
    match ill {
        Ill::Server | Ill::Api => SERVER_GRACE,
        Ill::Rtsp => Duration::ZERO,
        Ill::Streams => STREAMS_GRACE,
        Ill::Disk => DISK_GRACE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: HealthSettings = HealthSettings {
        can_restart: true,
        back_off: Duration::from_secs(30),
        disk_patience: Duration::from_secs(600),
    };
    const WELL: Signs = Signs { server: Some(true), odd: false, streams: Some(true), disk: Some(true) };
    const AWAY: Signs = Signs { server: Some(false), odd: false, streams: None, disk: Some(true) };
    const FULL: Signs = Signs { disk: Some(false), ..WELL };
    const STILL: Signs = Signs { streams: Some(false), ..WELL };

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    /// Returns the seconds at which MediaMTX was restarted, and the first second at which the node asked for
    /// replacement.
    fn run(health: &mut Ills, signs: Signs, seconds: std::ops::Range<u64>) -> (Vec<u64>, Option<u64>) {
        run_with(SETTINGS, health, signs, seconds)
    }

    fn run_with(
        settings: HealthSettings,
        health: &mut Ills,
        signs: Signs,
        seconds: std::ops::Range<u64>,
    ) -> (Vec<u64>, Option<u64>) {
        let mut restarts = Vec::new();
        let mut hopeless = None;
        for second in seconds {
            if health.see(at(second), signs, true, settings) {
                restarts.push(second);
            }
            if health.report(at(second)).hopeless {
                hopeless.get_or_insert(second);
            }
        }
        (restarts, hopeless)
    }

    #[test]
    fn a_server_that_stays_away_is_restarted_with_back_off_and_then_the_node_asks_to_be_replaced() {
        let mut health = Ills::new(at(0));
        let (restarts, hopeless) = run(&mut health, AWAY, 100..1000);
        assert_eq!(restarts, [110, 140, 230]);
        assert_eq!(hopeless, Some(230 + 270));
        assert_eq!(health.report(at(1000)).ills, [Ill::Server]);
    }

    #[test]
    fn while_the_api_is_silent_the_rtsp_port_is_asked_more_often() {
        let mut health = Ills::new(at(0));
        run(&mut health, WELL, 0..1);
        let due = |health: &mut Ills, signs, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds
                .filter(|second| {
                    run(health, signs, *second..*second + 1);
                    health.check_is_due(at(*second))
                })
                .collect()
        };
        assert_eq!(due(&mut health, WELL, 0..21), [0, 10, 20]);
        assert_eq!(due(&mut health, AWAY, 21..31), [23, 26, 29], "two checks run before the fault is raised");
    }

    #[test]
    fn a_server_that_serves_on_beside_a_silent_api_is_given_a_minute() {
        let mut health = Ills::new(at(0));
        health.checked(at(100), true);
        assert_eq!(run(&mut health, AWAY, 100..170).0, [160]);
        let mut health = Ills::new(at(0));
        health.checked(at(100), true);
        assert_eq!(run(&mut health, AWAY, 100..115).0, [] as [u64; 0]);
        assert_eq!(health.report(at(115)).ills, [Ill::Server], "the fault is still reported");
        health.checked(at(110), false);
        assert_eq!(run(&mut health, AWAY, 115..120).0, [] as [u64; 0], "one failed check is tolerated");
        health.checked(at(120), false);
        assert_eq!(run(&mut health, AWAY, 120..125).0, [120]);
    }

    #[test]
    fn without_a_command_there_is_no_restart_and_the_node_asks_after_two_minutes() {
        let settings = HealthSettings { can_restart: false, ..SETTINGS };
        assert_eq!(run_with(settings, &mut Ills::new(at(0)), AWAY, 100..1000), (vec![], Some(230)));
    }

    #[test]
    fn the_time_in_which_a_drained_node_was_ill_makes_it_not_hopeless_when_it_is_back() {
        let settings = HealthSettings { can_restart: false, ..SETTINGS };
        let mut health = Ills::new(at(0));
        (100..1000).for_each(|second| assert!(!health.see(at(second), AWAY, false, settings)));
        assert_eq!(run_with(settings, &mut health, AWAY, 1000..1200).1, Some(1120));
    }

    #[test]
    fn a_blink_is_no_illness_and_a_cure_ends_it() {
        let mut health = Ills::new(at(0));
        assert_eq!(run(&mut health, AWAY, 0..9).0, [] as [u64; 0]);
        run(&mut health, WELL, 9..10);
        assert_eq!(run(&mut health, AWAY, 10..25).0, [20]);
        run(&mut health, WELL, 25..26);
        let report = health.report(at(25));
        assert_eq!((report.ills, report.hopeless, report.restarts), (vec![], false, 1));
        // The node was healthy only briefly, so the back-off still applies.
        assert_eq!(run(&mut health, AWAY, 26..60).0, [50]);
        run(&mut health, WELL, 60..400);
        assert_eq!(run(&mut health, AWAY, 400..420).0, [410], "the restart count resets after five minutes");
    }

    #[test]
    fn a_full_disk_is_said_never_restarted_and_hopeless_after_ten_minutes() {
        let mut health = Ills::new(at(0));
        assert_eq!(run(&mut health, FULL, 0..1000), (vec![], Some(610)));
        assert_eq!(health.report(at(1000)).ills, [Ill::Disk]);
    }

    #[test]
    fn streams_that_deliver_nothing_are_an_ill_and_no_streams_are_none() {
        let mut health = Ills::new(at(0));
        assert_eq!(run(&mut health, STILL, 0..40).0, [30]);
        run(&mut health, Signs { streams: None, ..WELL }, 40..41);
        assert_eq!(health.report(at(41)).ills, []);
    }

    #[test]
    fn an_rtsp_port_that_fails_twice_is_an_ill() {
        let mut health = Ills::new(at(0));
        health.checked(at(0), false);
        assert!(!health.see(at(9), WELL, true, SETTINGS), "a single failure is not a fault");
        health.checked(at(10), true);
        health.checked(at(20), false);
        assert!(!health.see(at(29), WELL, true, SETTINGS), "non-consecutive failures are not a fault");
        health.checked(at(30), false);
        assert!(health.see(at(30), WELL, true, SETTINGS), "restarted");
        health.checked(at(40), true);
        assert_eq!(health.report(at(40)).ills, []);
    }

    #[test]
    fn an_api_that_answers_oddly_is_told_and_neither_restarted_nor_replaced_unless_rtsp_fails_too() {
        let mut health = Ills::new(at(0));
        let odd = Signs { odd: true, ..WELL };
        assert_eq!(run(&mut health, odd, 0..2000), (vec![], None));
        assert_eq!(health.report(at(2000)).ills, [Ill::Api]);
        health.checked(at(2000), false);
        health.checked(at(2010), false);
        assert_eq!(run(&mut health, odd, 2010..2600), (vec![2010, 2040, 2130], Some(2130 + 270)));
    }

    #[test]
    fn a_server_that_never_came_up_is_given_a_minute() {
        for server in [None, Some(false)] {
            let mut health = Ills::new(at(0));
            let never = Signs { server, ..Signs::default() };
            assert!(health.report(at(0)).starting);
            assert_eq!(run(&mut health, never, 0..75).0, [70]);
            assert!(!health.report(at(75)).starting, "the node is unhealthy, not starting");
        }
    }

    #[test]
    fn a_node_on_its_way_out_is_left_alone() {
        let mut health = Ills::new(at(0));
        for second in 0..600 {
            assert!(!health.see(at(second), AWAY, false, SETTINGS));
        }
        assert!(!health.report(at(600)).hopeless);
    }

    #[test]
    fn every_peer_has_its_turn_and_those_gone_are_forgotten() {
        let mut health = Ills::new(at(0));
        let peers: Vec<u32> = (0..7).collect();
        let mut seen = BTreeSet::new();
        for round in 0..3 {
            let sample = health.sample(at(round * 30), peers.clone());
            assert_eq!(sample.len(), SAMPLE);
            assert!(health.sample(at(round * 30 + 29), peers.clone()).is_empty(), "not yet");
            seen.extend(sample);
        }
        assert_eq!(seen.len(), 7);
        let b = NodeId::new("b").expect("valid");
        health.checked_peer(b.clone(), false);
        assert_eq!(health.report(at(1)).unreachable, [b]);
        health.keep_peers(|_| false);
        assert_eq!(health.report(at(1)).unreachable, []);
    }

    #[test]
    fn a_peer_that_did_not_answer_is_asked_again_every_few_seconds_until_it_does() {
        let mut health = Ills::new(at(0));
        let asked = |health: &mut Ills, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds.filter(|second| !health.ask_again(at(*second)).is_empty()).collect()
        };
        let b = NodeId::new("b").expect("valid");
        assert_eq!(asked(&mut health, 0..9), [] as [u64; 0]);
        health.checked_peer(b.clone(), false);
        assert_eq!(asked(&mut health, 9..17), [9, 12, 15]);
        health.checked_peer(b, true);
        assert_eq!(asked(&mut health, 17..60), [] as [u64; 0]);
        let many: BTreeSet<NodeId> = (0..25).map(|n| NodeId::new(format!("n{n}")).expect("valid")).collect();
        many.iter().for_each(|node| health.checked_peer(node.clone(), false));
        let rounds = (0..3).flat_map(|round| health.ask_again(at(100 + 3 * round)));
        assert_eq!(rounds.collect::<BTreeSet<_>>(), many, "every peer is rechecked in rotation");
    }
}
