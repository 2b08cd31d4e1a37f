//! Tracks this node's health faults, and decides when to restart MediaMTX and when to ask for a
//! replacement.
//!
//! ```text
//!            a fault outlasts its grace period     restarts, 30 s, 90 s, 270 s apart
//!   Healthy --------------------------> Unhealthy ----------------------------> Needs replacement
//!    ^                                      |     or 2 min without a restart command     |
//!    +--------------------------------------+--------------------------------------------+
//!                                  all faults cleared
//! ```
//! An unhealthy node reports its faults, so that it is not mistaken for the least loaded node, and
//! load balancers receive `down`. A full disk does not trigger a restart, which would not help and
//! would disconnect readers. Unexpected API responses, such as after a wrong password, are only
//! reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Backoff, HealthFault, HealthReport, Mono, NodeId};

use crate::tracking::is_due;

/// The grace period for an API failure. It gives MediaMTX's own supervisor time to restart it
/// first.
const SERVER_GRACE: Duration = Duration::from_secs(10);
/// The grace period at startup. The agent and MediaMTX start together, and a large configuration
/// takes time to load.
const BOOT_GRACE: Duration = Duration::from_secs(60);
/// How long to delay a restart while the API is down but the RTSP port responds. The machine may
/// only be overloaded, and a restart would disconnect its readers.
const API_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of consecutive failed RTSP checks that make a fault. A single check can fail on a
/// busy machine.
const RTSP_FAILURES: u32 = 2;
/// How long all streams may be stalled before that counts as a health fault. MediaMTX closes a
/// stalled source itself within 25 s, which is the `readTimeout` in the generated `mediamtx.yml`.
const STREAMS_GRACE: Duration = Duration::from_secs(30);
const DISK_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of times that the agent restarts MediaMTX. If the node is still unhealthy
/// after that, it asks to be replaced.
const MAX_RESTARTS: u32 = 3;

/// Each restart multiplies the delay before the next one by this factor.
const RESTART_BACKOFF_FACTOR: u32 = 3;
/// If no command to restart MediaMTX is configured, an unhealthy node asks to be replaced after
/// this multiple of the restart back-off (`HealthSettings::back_off`).
const REPLACE_AFTER_BACKOFFS: u32 = 4;
/// The restart count is reset once the node has been healthy for this long.
const RESET_RESTARTS_AFTER: Duration = Duration::from_secs(300);

/// The interval between checks of this node's own RTSP port. A shorter interval applies while the
/// API is down.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FAST_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between health checks of peers.
pub const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(30);
pub const PEERS_PER_CHECK: usize = 3;
/// The maximum number of unreachable peers that are rechecked in one round.
const MAX_RECHECKS: usize = 10;

/// The health signals at one moment. `None` means unknown, and neither raises nor clears a fault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HealthSignals {
    /// Whether MediaMTX's API responds. `None` until the agent has polled it for the first time.
    pub server: Option<bool>,
    /// Whether MediaMTX's API responds with something unexpected, for example because the password
    /// is wrong.
    pub unexpected_response: bool,
    /// Whether at least one stream delivers data. `None` if the node has no streams from which to
    /// judge that.
    pub streams: Option<bool>,
    /// Whether the recording disk has enough free space.
    pub disk: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthSettings {
    /// Whether a command to restart MediaMTX is configured.
    pub can_restart: bool,
    /// The delay between the first and second restart of MediaMTX, 30 s by default. It triples
    /// after each restart.
    pub back_off: Duration,
    /// How long the disk may stay full before the node asks for replacement, 10 min by default.
    /// Retention may free space in that time.
    pub disk_full_timeout: Duration,
}

#[derive(Debug, Default)]
pub struct FaultTracker {
    started: Mono,
    /// When each failing check began to fail.
    bad_since: BTreeMap<HealthFault, Mono>,
    /// Whether this node's own RTSP port responds. A single failed check does not change this.
    rtsp: Option<bool>,
    /// The number of consecutive failed checks of the RTSP port.
    failed_checks: u32,
    restarts: u32,
    last_restart: Option<Mono>,
    unhealthy_since: Option<Mono>,
    healthy_since: Option<Mono>,
    needs_replacement: bool,
    /// Whether MediaMTX has responded since this agent started.
    served: bool,
    unreachable: BTreeSet<NodeId>,
    checked: Option<Mono>,
    sampled: Option<Mono>,
    sample_cursor: usize,
    rechecked_at: Option<Mono>,
    recheck_cursor: usize,
}

impl FaultTracker {
    pub fn new(started: Mono) -> Self {
        Self {
            started,
            ..Self::default()
        }
    }

    /// Updates the faults from the current signals. Returns true if MediaMTX should be restarted
    /// now. A node that is not `in_service` is never restarted or replaced.
    #[must_use]
    pub fn update(
        &mut self,
        now: Mono,
        signals: HealthSignals,
        in_service: bool,
        settings: HealthSettings,
    ) -> bool {
        self.served |= signals.server == Some(true);
        let server = match signals.server {
            // MediaMTX has not come up yet. That is a fault only after the startup grace period.
            Some(false) | None if !self.served => {
                (now.since(self.started) >= BOOT_GRACE).then_some(false)
            }
            known => known,
        };
        self.note(now, HealthFault::Server, server);
        self.note(now, HealthFault::Api, Some(!signals.unexpected_response));
        self.note(now, HealthFault::Streams, signals.streams);
        self.note(now, HealthFault::Disk, signals.disk);

        let silent_for = self
            .bad_since
            .get(&HealthFault::Server)
            .map(|since| now.since(*since))
            .unwrap_or_default();
        let serves_on = self.rtsp == Some(true) && silent_for < API_TIMEOUT;
        let mut actionable = self.faults(now);
        actionable.retain(|fault| {
            *fault != HealthFault::Api && !(*fault == HealthFault::Server && serves_on)
        });

        if actionable.is_empty() {
            self.mark_healthy(now);
            return false;
        }

        self.healthy_since = None;
        let unhealthy_since = *self.unhealthy_since.get_or_insert(now);
        let restart_may_help = actionable.into_iter().any(HealthFault::is_server_failure);
        if !in_service {
            self.unhealthy_since = None;
            return false;
        }

        let HealthSettings {
            can_restart,
            back_off,
            disk_full_timeout,
        } = settings;
        let pause = Backoff::new(back_off, Duration::MAX)
            .with_factor(RESTART_BACKOFF_FACTOR)
            .after(self.restarts.saturating_sub(1).min(MAX_RESTARTS));
        let due = self
            .last_restart
            .is_none_or(|last| now.since(last) >= pause);
        if restart_may_help && can_restart && self.restarts < MAX_RESTARTS {
            if due {
                self.restarts += 1;
                self.last_restart = Some(now);
            }
            return due;
        }

        let timeout = if restart_may_help {
            back_off * REPLACE_AFTER_BACKOFFS
        } else {
            disk_full_timeout
        };
        self.needs_replacement |= now.since(unhealthy_since) >= timeout && due;
        false
    }

    /// Records whether this node's own RTSP port responded.
    pub fn checked(&mut self, now: Mono, rtsp: bool) {
        self.failed_checks = if rtsp { 0 } else { self.failed_checks + 1 };
        if rtsp || self.failed_checks >= RTSP_FAILURES {
            self.rtsp = Some(rtsp);
            self.note(now, HealthFault::Rtsp, Some(rtsp));
        }
    }

    /// Records whether a peer's RTSP port responded. Call this only if the peer's agent is
    /// reachable.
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
    pub fn faults(&self, now: Mono) -> Vec<HealthFault> {
        let lasts = |(fault, since): (&HealthFault, &Mono)| {
            (now.since(*since) >= grace(*fault)).then_some(*fault)
        };
        self.bad_since.iter().filter_map(lasts).collect()
    }

    pub fn report(&self, now: Mono) -> HealthReport {
        HealthReport {
            faults: self.faults(now),
            restarts: self.restarts,
            needs_replacement: self.needs_replacement,
            starting: !self.served && !self.bad_since.contains_key(&HealthFault::Server),
            unreachable: self.unreachable.iter().cloned().collect(),
            replaced: Vec::new(),
            ending: Vec::new(),
        }
    }

    /// Whether to check this node's own RTSP port now. Returns true once per [`CHECK_INTERVAL`], or
    /// more often while the API is down.
    pub fn check_is_due(&mut self, now: Mono) -> bool {
        let in_doubt = self.bad_since.contains_key(&HealthFault::Server);
        let pause = if in_doubt {
            FAST_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        };
        is_due(&mut self.checked, now, pause)
    }

    /// Returns the peers to check now. A few are chosen in rotation, so that every peer is checked
    /// without all nodes checking it together.
    pub fn sample<T>(&mut self, now: Mono, peers: Vec<T>) -> Vec<T> {
        if peers.is_empty() || !is_due(&mut self.sampled, now, PEER_CHECK_INTERVAL) {
            return Vec::new();
        }
        next_in_rotation(peers, &mut self.sample_cursor, PEERS_PER_CHECK)
    }

    /// Returns the unreachable peers to recheck now, so that a peer is no longer reported as
    /// unreachable soon after it recovers.
    pub fn peers_to_recheck(&mut self, now: Mono) -> Vec<NodeId> {
        if self.unreachable.is_empty() || !is_due(&mut self.rechecked_at, now, FAST_CHECK_INTERVAL)
        {
            return Vec::new();
        }
        next_in_rotation(
            self.unreachable.iter().cloned().collect(),
            &mut self.recheck_cursor,
            MAX_RECHECKS,
        )
    }

    fn note(&mut self, now: Mono, fault: HealthFault, good: Option<bool>) {
        match good {
            Some(true) => {
                self.bad_since.remove(&fault);
            }
            Some(false) => {
                self.bad_since.entry(fault).or_insert(now);
            }
            // The node has no streams left, so the fault for stalled streams no longer applies.
            None if fault == HealthFault::Streams => {
                self.bad_since.remove(&fault);
            }
            None => {}
        }
    }

    fn mark_healthy(&mut self, now: Mono) {
        self.unhealthy_since = None;
        self.needs_replacement = false;
        let since = *self.healthy_since.get_or_insert(now);
        if now.since(since) >= RESET_RESTARTS_AFTER {
            self.restarts = 0;
            self.last_restart = None;
        }
    }
}

/// Returns the next `count` items in rotation. `all` must not be empty.
fn next_in_rotation<T>(mut all: Vec<T>, turn: &mut usize, count: usize) -> Vec<T> {
    let start = *turn % all.len();
    *turn = turn.wrapping_add(count);
    all.rotate_left(start);
    all.truncate(count);
    all
}

const fn grace(fault: HealthFault) -> Duration {
    match fault {
        HealthFault::Server | HealthFault::Api => SERVER_GRACE,
        HealthFault::Rtsp => Duration::ZERO,
        HealthFault::Streams => STREAMS_GRACE,
        HealthFault::Disk => DISK_GRACE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: HealthSettings = HealthSettings {
        can_restart: true,
        back_off: Duration::from_secs(30),
        disk_full_timeout: Duration::from_secs(600),
    };
    const HEALTHY: HealthSignals = HealthSignals {
        server: Some(true),
        unexpected_response: false,
        streams: Some(true),
        disk: Some(true),
    };
    const DOWN: HealthSignals = HealthSignals {
        server: Some(false),
        unexpected_response: false,
        streams: None,
        disk: Some(true),
    };
    const FULL: HealthSignals = HealthSignals {
        disk: Some(false),
        ..HEALTHY
    };
    const STALLED: HealthSignals = HealthSignals {
        streams: Some(false),
        ..HEALTHY
    };

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    /// Returns the seconds at which MediaMTX was restarted, and the first second at which the node
    /// asked for replacement.
    fn run(
        health: &mut FaultTracker,
        signals: HealthSignals,
        seconds: std::ops::Range<u64>,
    ) -> (Vec<u64>, Option<u64>) {
        run_with(SETTINGS, health, signals, seconds)
    }

    fn run_with(
        settings: HealthSettings,
        health: &mut FaultTracker,
        signals: HealthSignals,
        seconds: std::ops::Range<u64>,
    ) -> (Vec<u64>, Option<u64>) {
        let mut restarts = Vec::new();
        let mut needs_replacement = None;
        for second in seconds {
            if health.update(at(second), signals, true, settings) {
                restarts.push(second);
            }
            if health.report(at(second)).needs_replacement {
                needs_replacement.get_or_insert(second);
            }
        }
        (restarts, needs_replacement)
    }

    #[test]
    fn down_server_is_restarted_with_backoff_then_replaced() {
        let mut health = FaultTracker::new(at(0));
        let (restarts, needs_replacement) = run(&mut health, DOWN, 100..1000);
        assert_eq!(restarts, [110, 140, 230]);
        assert_eq!(needs_replacement, Some(230 + 270));
        assert_eq!(health.report(at(1000)).faults, [HealthFault::Server]);
    }

    #[test]
    fn rtsp_port_is_checked_more_often_while_api_is_down() {
        let mut health = FaultTracker::new(at(0));
        run(&mut health, HEALTHY, 0..1);
        let due = |health: &mut FaultTracker, signals, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds
                .filter(|second| {
                    run(health, signals, *second..*second + 1);
                    health.check_is_due(at(*second))
                })
                .collect()
        };
        assert_eq!(due(&mut health, HEALTHY, 0..21), [0, 10, 20]);
        assert_eq!(
            due(&mut health, DOWN, 21..31),
            [23, 26, 29],
            "two checks run before the fault is raised"
        );
    }

    #[test]
    fn restart_waits_a_minute_while_rtsp_still_responds() {
        let mut health = FaultTracker::new(at(0));
        health.checked(at(100), true);
        assert_eq!(run(&mut health, DOWN, 100..170).0, [160]);

        let mut health = FaultTracker::new(at(0));
        health.checked(at(100), true);
        assert_eq!(run(&mut health, DOWN, 100..115).0, [] as [u64; 0]);
        assert_eq!(
            health.report(at(115)).faults,
            [HealthFault::Server],
            "the fault is still reported"
        );

        health.checked(at(110), false);
        assert_eq!(
            run(&mut health, DOWN, 115..120).0,
            [] as [u64; 0],
            "one failed check is tolerated"
        );
        health.checked(at(120), false);
        assert_eq!(run(&mut health, DOWN, 120..125).0, [120]);
    }

    #[test]
    fn without_restart_command_replacement_is_requested_after_two_minutes() {
        let settings = HealthSettings {
            can_restart: false,
            ..SETTINGS
        };
        assert_eq!(
            run_with(settings, &mut FaultTracker::new(at(0)), DOWN, 100..1000),
            (vec![], Some(230))
        );
    }

    #[test]
    fn unhealthy_time_while_drained_does_not_count_towards_replacement() {
        let settings = HealthSettings {
            can_restart: false,
            ..SETTINGS
        };
        let mut health = FaultTracker::new(at(0));
        (100..1000).for_each(|second| assert!(!health.update(at(second), DOWN, false, settings)));
        assert_eq!(
            run_with(settings, &mut health, DOWN, 1000..1200).1,
            Some(1120)
        );
    }

    #[test]
    fn brief_failure_is_ignored_and_recovery_clears_faults() {
        let mut health = FaultTracker::new(at(0));
        assert_eq!(run(&mut health, DOWN, 0..9).0, [] as [u64; 0]);
        run(&mut health, HEALTHY, 9..10);
        assert_eq!(run(&mut health, DOWN, 10..25).0, [20]);

        run(&mut health, HEALTHY, 25..26);
        let report = health.report(at(25));
        assert_eq!(
            (report.faults, report.needs_replacement, report.restarts),
            (vec![], false, 1)
        );

        // The node was healthy only briefly, so the back-off still applies.
        assert_eq!(run(&mut health, DOWN, 26..60).0, [50]);
        run(&mut health, HEALTHY, 60..400);
        assert_eq!(
            run(&mut health, DOWN, 400..420).0,
            [410],
            "the restart count resets after five minutes"
        );
    }

    #[test]
    fn full_disk_causes_replacement_without_restart() {
        let mut health = FaultTracker::new(at(0));
        assert_eq!(run(&mut health, FULL, 0..1000), (vec![], Some(610)));
        assert_eq!(health.report(at(1000)).faults, [HealthFault::Disk]);
    }

    #[test]
    fn stalled_streams_are_a_fault_but_no_streams_are_not() {
        let mut health = FaultTracker::new(at(0));
        assert_eq!(run(&mut health, STALLED, 0..40).0, [30]);
        run(
            &mut health,
            HealthSignals {
                streams: None,
                ..HEALTHY
            },
            40..41,
        );
        assert_eq!(health.report(at(41)).faults, []);
    }

    #[test]
    fn two_failed_rtsp_checks_are_a_fault() {
        let mut health = FaultTracker::new(at(0));
        health.checked(at(0), false);
        assert!(
            !health.update(at(9), HEALTHY, true, SETTINGS),
            "a single failure is not a fault"
        );

        health.checked(at(10), true);
        health.checked(at(20), false);
        assert!(
            !health.update(at(29), HEALTHY, true, SETTINGS),
            "non-consecutive failures are not a fault"
        );

        health.checked(at(30), false);
        assert!(health.update(at(30), HEALTHY, true, SETTINGS), "restarted");
        health.checked(at(40), true);
        assert_eq!(health.report(at(40)).faults, []);
    }

    #[test]
    fn unexpected_api_response_is_only_reported_unless_rtsp_fails() {
        let mut health = FaultTracker::new(at(0));
        let unexpected_response = HealthSignals {
            unexpected_response: true,
            ..HEALTHY
        };
        assert_eq!(
            run(&mut health, unexpected_response, 0..2000),
            (vec![], None)
        );
        assert_eq!(health.report(at(2000)).faults, [HealthFault::Api]);

        health.checked(at(2000), false);
        health.checked(at(2010), false);
        assert_eq!(
            run(&mut health, unexpected_response, 2010..2600),
            (vec![2010, 2040, 2130], Some(2130 + 270))
        );
    }

    #[test]
    fn server_gets_a_minute_to_start() {
        for server in [None, Some(false)] {
            let mut health = FaultTracker::new(at(0));
            let never = HealthSignals {
                server,
                ..HealthSignals::default()
            };
            assert!(health.report(at(0)).starting);
            assert_eq!(run(&mut health, never, 0..75).0, [70]);
            assert!(
                !health.report(at(75)).starting,
                "the node is unhealthy, not starting"
            );
        }
    }

    #[test]
    fn draining_node_is_not_restarted_or_replaced() {
        let mut health = FaultTracker::new(at(0));
        for second in 0..600 {
            assert!(!health.update(at(second), DOWN, false, SETTINGS));
        }
        assert!(!health.report(at(600)).needs_replacement);
    }

    #[test]
    fn peers_are_checked_in_rotation_and_dead_ones_dropped() {
        let mut health = FaultTracker::new(at(0));
        let peers: Vec<u32> = (0..7).collect();
        let mut seen = BTreeSet::new();
        for round in 0..3 {
            let sample = health.sample(at(round * 30), peers.clone());
            assert_eq!(sample.len(), PEERS_PER_CHECK);
            assert!(
                health.sample(at(round * 30 + 29), peers.clone()).is_empty(),
                "not yet"
            );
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
    fn unreachable_peer_is_rechecked_until_it_responds() {
        let mut health = FaultTracker::new(at(0));
        let asked = |health: &mut FaultTracker, seconds: std::ops::Range<u64>| -> Vec<u64> {
            seconds
                .filter(|second| !health.peers_to_recheck(at(*second)).is_empty())
                .collect()
        };
        let b = NodeId::new("b").expect("valid");
        assert_eq!(asked(&mut health, 0..9), [] as [u64; 0]);

        health.checked_peer(b.clone(), false);
        assert_eq!(asked(&mut health, 9..17), [9, 12, 15]);
        health.checked_peer(b, true);
        assert_eq!(asked(&mut health, 17..60), [] as [u64; 0]);

        let many: BTreeSet<NodeId> = (0..25)
            .map(|n| NodeId::new(format!("n{n}")).expect("valid"))
            .collect();
        many.iter()
            .for_each(|node| health.checked_peer(node.clone(), false));

        let rounds = (0..3).flat_map(|round| health.peers_to_recheck(at(100 + 3 * round)));
        assert_eq!(
            rounds.collect::<BTreeSet<_>>(),
            many,
            "every peer is rechecked in rotation"
        );
    }
}
