//! Tests of the failure detector.

use super::super::seal::Sender;
use super::*;

const ME: &str = "me";
const NAMES: [&str; 2] = ["n1", "n2"];
const ROUND: Duration = Duration::from_millis(200);

fn detector() -> Detector {
    Detector::new(
        NodeRun {
            node: NodeId::new(ME).unwrap(),
            generation: 10,
        },
        ROUND,
        1,
    )
}

fn peer_at(heartbeat: u64) -> PeerHeartbeat {
    PeerHeartbeat {
        generation: 1,
        address: ([127, 0, 0, 1], 7946).into(),
        heartbeat,
        left: false,
    }
}

fn subject() -> NodeRun {
    NodeRun {
        node: NodeId::new(NAMES[0]).unwrap(),
        generation: 1,
    }
}

/// A detector that monitors the peers `n1` and `n2`.
struct Watching {
    detector: Detector,
    heartbeats: [u64; 2],
}

impl Watching {
    /// Creates a detector that has seen both peers alive.
    fn new() -> Self {
        let mut watching = Self {
            detector: detector(),
            heartbeats: [0, 0],
        };
        watching.poll(&[0, 1]);
        watching.poll(&[0, 1]);
        watching.sent();
        watching
    }

    /// Runs one poll in which the peers in `beating` have new heartbeats. Returns whether any
    /// peer's liveness changed.
    fn poll(&mut self, beating: &[usize]) -> bool {
        let mut changed = false;
        self.detector.begin_poll(POLL_INTERVAL);
        for (index, name) in NAMES.iter().enumerate() {
            self.heartbeats[index] += u64::from(beating.contains(&index));
            changed |= self.detector.observe(
                &NodeId::new(*name).unwrap(),
                peer_at(self.heartbeats[index]),
            );
        }
        self.detector.end_poll();
        changed
    }

    fn sent(&mut self) -> Vec<Probe> {
        self.detector
            .take_probes()
            .map(|(_, probe)| probe)
            .collect()
    }

    fn receive(&mut self, from: &str, generation: u64, probe: Probe) -> bool {
        let address = ([127, 0, 0, 1], 7946).into();
        let from = Sender {
            node: NodeId::new(from).unwrap(),
            address,
            generation,
        };
        self.detector.receive(Received { from, probe })
    }

    fn alive(&self, index: usize) -> bool {
        self.detector.is_alive(&NodeId::new(NAMES[index]).unwrap())
    }

    /// Polls with heartbeats from only `n2` until `n1` is pinged, and returns the ping's nonce.
    fn until_asked(&mut self) -> Nonce {
        for _ in 0..10 {
            self.poll(&[1]);
            if let Some(Probe::Ping { nonce, node }) = self.sent().pop() {
                assert_eq!(node.as_str(), NAMES[0]);
                return nonce;
            }
        }
        panic!("n1 was never pinged");
    }
}

#[test]
fn only_a_matching_pong_keeps_a_peer_alive() {
    let mut watching = Watching::new();
    let nonce = watching.until_asked();
    for (from, generation, wrong) in [
        (NAMES[0], 1, nonce + 1),
        (NAMES[0], 2, nonce),
        (NAMES[1], 1, nonce),
    ] {
        watching.receive(from, generation, Probe::Pong { nonce: wrong });
    }

    for _ in 0..5 {
        watching.poll(&[1]);
    }
    assert!(!watching.alive(0), "none of the pongs matched the ping");
    assert!(
        watching
            .sent()
            .iter()
            .any(|probe| matches!(probe, Probe::PingRequest { about, .. } if *about == subject()))
    );
    assert!(watching.receive(NAMES[0], 1, Probe::Pong { nonce }));
    assert!(watching.alive(0) && watching.alive(1));
}

#[test]
fn helper_acknowledges_a_pong_but_not_a_heartbeat() {
    let mut watching = Watching::new();
    watching.receive(
        NAMES[1],
        1,
        Probe::PingRequest {
            nonce: 5,
            about: subject(),
        },
    );

    let asked = watching.sent();
    let [Probe::Ping { nonce, .. }] = asked[..] else {
        panic!("{asked:?}")
    };

    watching.poll(&[0, 1]);
    assert_eq!(watching.sent(), [], "a heartbeat may be old");
    watching.receive(NAMES[0], 1, Probe::Pong { nonce });
    assert_eq!(
        watching.sent(),
        [Probe::IndirectAck {
            nonce: 5,
            node: NodeId::new(NAMES[0]).unwrap()
        }]
    );
}

#[test]
fn failure_report_is_accepted_only_if_own_pings_fail() {
    let mut watching = Watching::new();
    watching.receive(NAMES[1], 1, Probe::Silent { about: subject() });
    assert!(watching.alive(0), "the peer is pinged first");

    let asked = watching.sent();
    let [Probe::Ping { nonce, .. }] = asked[..] else {
        panic!("{asked:?}")
    };

    watching.receive(NAMES[0], 1, Probe::Pong { nonce });
    watching.poll(&[1]);
    watching.poll(&[1]);
    assert!(watching.alive(0), "it answered");

    watching.receive(NAMES[1], 1, Probe::Silent { about: subject() });
    watching.poll(&[1]);
    assert!(watching.poll(&[1]));
    assert!(!watching.alive(0));
    assert!(watching.detector.has_recent_failure());
}

#[test]
fn ping_request_is_answered_for_self_but_not_for_unknown_nodes() {
    let mut watching = Watching::new();
    let me = NodeRun {
        node: NodeId::new(ME).unwrap(),
        generation: 10,
    };
    watching.receive(
        NAMES[1],
        1,
        Probe::PingRequest {
            nonce: 9,
            about: me.clone(),
        },
    );

    assert_eq!(
        watching.sent(),
        [Probe::IndirectAck {
            nonce: 9,
            node: me.node.clone()
        }]
    );

    watching.receive(
        NAMES[1],
        1,
        Probe::PingRequest {
            nonce: 9,
            about: NodeRun {
                generation: 9,
                ..me
            },
        },
    );
    watching.receive(
        NAMES[1],
        1,
        Probe::PingRequest {
            nonce: 9,
            about: NodeRun {
                generation: 2,
                ..subject()
            },
        },
    );

    let unknown = NodeId::new("stranger").unwrap();
    watching.receive(
        NAMES[1],
        1,
        Probe::PingRequest {
            nonce: 9,
            about: NodeRun {
                node: unknown,
                ..subject()
            },
        },
    );

    assert_eq!(watching.sent(), []);
}

#[test]
fn unlisted_peer_is_forgotten_and_a_restart_is_a_sign_of_life() {
    let mut watching = Watching::new();
    let node = NodeId::new(NAMES[0]).unwrap();
    (0..20).for_each(|_| _ = watching.poll(&[1]));
    assert!(!watching.alive(0));

    let mut poll = |generation: u64| {
        watching.detector.begin_poll(POLL_INTERVAL);
        let changed = watching.detector.observe(
            &node,
            PeerHeartbeat {
                generation,
                ..peer_at(9)
            },
        );
        watching.detector.end_poll();
        (changed, watching.detector.is_alive(&node))
    };

    assert_eq!(
        poll(2),
        (true, true),
        "the peer restarted after it became silent"
    );

    let polls: Vec<bool> = (0..20).map(|_| poll(2).1).collect();
    assert!(
        polls[7] && !polls[9],
        "the new generation is monitored: {polls:?}"
    );
    assert_eq!(
        poll(1),
        (false, false),
        "an older generation is no sign of life"
    );
    assert!(!watching.alive(1), "n2 was not seen");
}

/// Makes `count` live peers unresponsive at once. Returns the number of live peers and of probes
/// sent after each poll.
fn all_silent(count: usize, polls: usize, pace: impl Fn(usize) -> Duration) -> Vec<(usize, usize)> {
    let mut detector = detector();
    let names: Vec<NodeId> = (0..count)
        .map(|number| NodeId::new(format!("x{number:03}")).unwrap())
        .collect();
    let mut poll = |heartbeat: u64, since_last: Duration| {
        detector.begin_poll(since_last);
        for node in &names {
            detector.observe(node, peer_at(heartbeat));
        }
        detector.end_poll();
        let sent = detector.take_probes().count();
        (
            names.iter().filter(|node| detector.is_alive(node)).count(),
            sent,
        )
    };

    poll(1, POLL_INTERVAL);
    assert_eq!(poll(2, POLL_INTERVAL).0, count);
    (0..polls).map(|number| poll(2, pace(number))).collect()
}

#[test]
fn probes_are_bounded_when_all_peers_fail() {
    let most = all_silent(400, 60, |_| POLL_INTERVAL)
        .into_iter()
        .map(|(_, sent)| sent)
        .max();
    assert!(
        most <= Some(MAX_TO_SEND + 400),
        "one ping per peer plus the limit for helper requests: {most:?}"
    );
}

#[test]
fn mass_failure_slows_detection_and_limits_probes() {
    let silent = all_silent(12, 60, |_| POLL_INTERVAL);
    assert_eq!(
        silent[15].0, 12,
        "a single failed peer would have been detected by now"
    );
    assert_eq!(silent[59].0, 0, "all peers are eventually declared silent");
    let most = silent.iter().map(|(_, sent)| *sent).max();
    assert!(most <= Some(12 * (1 + RECHECK_HELPERS)), "{most:?} at once");
}

#[test]
fn late_polls_delay_detection_but_never_prevent_it() {
    // Try several patterns of late polls, including ones in which every fourth poll is late.
    let paces: [fn(usize) -> bool; 4] = [|n| n % 2 == 0, |n| n % 2 == 1, |n| n % 4 < 3, |_| true];
    for (number, is_late) in paces.into_iter().enumerate() {
        let silent = all_silent(12, 120, |poll| {
            if is_late(poll) {
                LATE * 2
            } else {
                POLL_INTERVAL
            }
        });
        assert_eq!(
            silent[119].0, 0,
            "pattern {number}: all peers must be declared silent despite the late polls"
        );
    }
}

#[test]
fn stall_ends_the_idle_mode() {
    let mut detector = detector();
    for heartbeat in 0..21 {
        detector.begin_poll(POLL_INTERVAL);
        (0..20).for_each(|number| {
            _ = detector.observe(
                &NodeId::new(format!("x{number}")).unwrap(),
                peer_at(heartbeat),
            )
        });
        detector.end_poll();
    }

    assert!(detector.pace.is_idle());
    detector.begin_poll(LATE * 2);
    assert!(!detector.pace.is_idle());
}

#[test]
fn idle_node_pings_only_its_successor_and_ignores_heartbeats() {
    let mut detector = detector();
    let names: Vec<NodeId> = ('a'..='z')
        .map(|name| NodeId::new(format!("{name}1")).unwrap())
        .collect();
    let mut pinged = std::collections::BTreeSet::new();
    let mut heartbeat = 0;
    while heartbeat < 2 || names.iter().all(|node| detector.is_alive(node)) {
        heartbeat += 1;
        assert!(
            heartbeat < 30,
            "2 s to go idle plus 0.9 s to detect the failure"
        );

        detector.begin_poll(POLL_INTERVAL);
        names
            .iter()
            .for_each(|node| _ = detector.observe(node, peer_at(heartbeat)));
        detector.end_poll();

        let ping = |(_, probe)| {
            if let Probe::Ping { node, .. } = probe {
                Some(node.to_string())
            } else {
                None
            }
        };
        pinged.extend(detector.take_probes().filter_map(ping));
    }

    assert_eq!(Vec::from_iter(pinged), ["n1"], "the next node after `me`");
    assert!(!detector.pace.is_idle(), "the suspicion ends the idle mode");
}
