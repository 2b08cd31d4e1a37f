//! Tests of a node's view of the fleet.

use mtxfleet_wire::UnixMillis;

use super::*;
use crate::fixtures::{id, peer};

const DEAD_AFTER: Duration = Duration::from_secs(5);

fn at(ms: u64) -> Mono {
    Mono(Duration::from_millis(ms))
}

fn owning(mut peer: Peer, stream: &str, flowing: bool, claim: u64) -> Peer {
    peer.streams = [StreamReport {
        name: StreamName::new(stream).expect("valid"),
        owned: true,
        pushed: false,
        ready: true,
        flowing,
        // A clock that is wrong by years must not affect ownership.
        since: UnixMillis(u64::MAX - claim),
        continues_from: None,
        claim,
        legs: Vec::new(),
        readers: 0,
        hls: false,
        bitrate: None,
    }]
    .into();

    peer
}

/// Updates the fleet once a second from `from` to `to` with fresh reports from the same peers.
/// Asserts that nothing changes before `to`, and returns the changes at `to`.
fn until(fleet: &mut Fleet, from: u64, to: u64, peers: impl Fn() -> Vec<Peer>) -> Vec<Change> {
    let mut update = |ms: u64| {
        let mut peers = peers();
        peers
            .iter_mut()
            .filter_map(|peer| peer.load.as_mut())
            .for_each(|load| load.sampled = UnixMillis(ms));
        fleet.update(at(ms), peers)
    };
    let changes = (from..to)
        .step_by(1_000)
        .flat_map(&mut update)
        .collect::<Vec<_>>();

    assert_eq!(changes, [], "before the end");
    update(to)
}

#[test]
fn node_that_stalls_briefly_is_suspected_but_not_dead() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let silent = || Peer {
        alive: false,
        ..peer("a", Role::Distribution)
    };
    assert_eq!(fleet.update(at(0), vec![peer("a", Role::Distribution)]), []);
    assert_eq!(
        fleet.update(at(1000), vec![silent()]),
        [Change::Suspected(id("a"))]
    );
    assert_eq!(
        fleet.others_serving(Role::Distribution).count(),
        0,
        "a suspect gets no new connections"
    );
    assert_eq!(fleet.tick(at(2000)), []);
    assert_eq!(
        fleet.update(at(2100), vec![peer("a", Role::Distribution)]),
        []
    );
    assert_eq!(fleet.tick(at(60_000)), []);
    assert_eq!(fleet.others_serving(Role::Distribution).count(), 1);
}

/// Returns a live node that suspects `other`.
fn suspecting(name: &str, other: &str) -> Peer {
    let mut peer = peer(name, Role::Distribution);
    peer.load.as_mut().expect("set").suspects = vec![id(other)];
    peer
}

#[test]
fn indirectly_known_node_raises_no_suspected_change() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let never_seen = Peer {
        alive: false,
        ..peer("a", Role::Distribution)
    };
    assert_eq!(fleet.update(at(0), vec![never_seen]), []);
    assert_eq!(
        fleet.others_serving(Role::Distribution).count(),
        0,
        "the node gets no connections yet"
    );
    assert_eq!(
        fleet.update(at(100), vec![peer("a", Role::Distribution)]),
        []
    );
    assert_eq!(fleet.others_serving(Role::Distribution).count(), 1);
}

#[test]
fn death_needs_confirmation_and_is_reported_once() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let silent = || Peer {
        alive: false,
        ..peer("a", Role::Distribution)
    };
    let unconfirmed = || vec![silent(), peer("b", Role::Distribution)];
    fleet.update(
        at(0),
        vec![peer("a", Role::Distribution), peer("b", Role::Distribution)],
    );
    fleet.update(at(1000), unconfirmed());
    assert_eq!(
        until(&mut fleet, 2000, 7000, unconfirmed),
        [],
        "b does not suspect a"
    );

    let confirmed = || vec![silent(), suspecting("b", "a")];
    assert_eq!(
        until(&mut fleet, 7100, 7100, confirmed),
        [Change::Died(id("a"))]
    );
    assert_eq!(until(&mut fleet, 8000, 8000, confirmed), []);
}

#[test]
fn isolated_node_declares_no_peer_dead() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let all = |alive| {
        ["a", "b", "c"]
            .map(|name| Peer {
                alive,
                ..suspecting(name, "a")
            })
            .to_vec()
    };
    fleet.update(at(0), all(true));
    fleet.update(at(1000), all(false));
    assert_eq!(until(&mut fleet, 2000, 600_000, || all(false)), []);
}

#[test]
fn registry_confirms_deaths_when_no_peer_is_left() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let all = |alive| {
        let of = |name, role| Peer {
            alive,
            ..peer(name, role)
        };
        vec![
            of("a", Role::Distribution),
            of("b", Role::Distribution),
            of("c", Role::Ingestion),
        ]
    };

    fleet.update(at(0), all(true));
    fleet.set_missing_role(Some(Role::Distribution));
    fleet.update(at(1000), all(false));
    let died = ["a", "b"].map(|name| Change::Died(id(name)));
    assert_eq!(until(&mut fleet, 2000, 6000, || all(false)), died);
    assert_eq!(
        until(&mut fleet, 7000, 600_000, || all(false)),
        [],
        "the registry confirms nothing about the other role"
    );
}

#[test]
fn stale_report_does_not_confirm_a_death() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let suspected = || {
        vec![
            Peer {
                alive: false,
                ..peer("a", Role::Distribution)
            },
            suspecting("b", "a"),
        ]
    };
    fleet.update(
        at(0),
        vec![peer("a", Role::Distribution), peer("b", Role::Distribution)],
    );

    assert_eq!(
        fleet.update(at(1000), suspected()),
        [Change::Suspected(id("a"))]
    );

    // No new reports arrive from node `b`, because this node is cut off by a network partition that
    // it has not detected yet.
    let changes: Vec<Change> = (2..61)
        .flat_map(|second| fleet.update(at(second * 1000), suspected()))
        .collect();
    assert_eq!(changes, []);
    assert_eq!(
        until(&mut fleet, 61_000, 61_000, suspected),
        [Change::Died(id("a"))],
        "b confirms with a fresh report"
    );
}

#[test]
fn two_node_fleet_needs_no_confirmation() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    fleet.update(at(0), vec![peer("a", Role::Distribution)]);
    let silent = || {
        vec![Peer {
            alive: false,
            ..peer("a", Role::Distribution)
        }]
    };
    fleet.update(at(1000), silent());
    assert_eq!(
        until(&mut fleet, 2000, 6000, silent),
        [Change::Died(id("a"))]
    );
}

#[test]
fn own_stall_does_not_count_as_peer_silence() {
    let silent = || {
        vec![
            Peer {
                alive: false,
                ..peer("a", Role::Distribution)
            },
            suspecting("b", "a"),
        ]
    };
    let all = || vec![peer("a", Role::Distribution), peer("b", Role::Distribution)];

    // Cover a peer that has just stopped responding and one that is about to be declared dead.
    for silent_for in [1_000, 4_000] {
        let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
        fleet.update(at(0), all());
        fleet.update(at(1000), silent());
        assert_eq!(until(&mut fleet, 2000, 1000 + silent_for, silent), []);

        // Simulate SIGSTOP and SIGCONT, after which this node's view is stale.
        let resumes_at = 30_000;
        assert_eq!(fleet.tick(at(resumes_at)), []);
        assert_eq!(
            until(&mut fleet, resumes_at + 200, resumes_at + 3_200, silent),
            [],
            "silent for {silent_for} ms before"
        );
        assert_eq!(fleet.update(at(resumes_at + 3_300), all()), []);
        assert!(
            fleet
                .others()
                .all(|member| member.liveness == Liveness::Alive)
        );
    }

    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    fleet.update(at(0), all());
    fleet.update(at(1000), silent());
    assert_eq!(fleet.update(at(30_000), silent()), []);
    assert_eq!(
        until(&mut fleet, 31_000, 35_000, silent),
        [Change::Died(id("a"))],
        "a peer that stays unresponsive is declared dead"
    );
}

#[test]
fn flowing_claim_wins_then_the_higher_generation() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let cam = StreamName::new("cam1").expect("valid");
    let old_but_flowing = owning(peer("a", Role::Ingestion), "cam1", true, 1);
    let new_but_still = owning(peer("b", Role::Ingestion), "cam1", false, 9);
    fleet.update(at(0), vec![old_but_flowing.clone(), new_but_still]);
    assert_eq!(fleet.owners()[&cam].peer.node, id("a"));

    let new_and_flowing = owning(peer("b", Role::Ingestion), "cam1", true, 9);
    fleet.update(
        at(1),
        vec![old_but_flowing.clone(), new_and_flowing.clone()],
    );
    assert_eq!(fleet.owners()[&cam].peer.node, id("b"));

    fleet.update(
        at(2),
        vec![
            old_but_flowing.clone(),
            Peer {
                alive: false,
                ..new_and_flowing
            },
        ],
    );
    assert_eq!(
        fleet.owners()[&cam].peer.node,
        id("a"),
        "a suspect's claim ranks below a live node's claim"
    );

    for (claim, owner) in [(2, "b"), (0, "a")] {
        let just_come = owning(peer("b", Role::Ingestion), "cam1", false, claim);
        fleet.update(
            at(3),
            vec![
                Peer {
                    alive: false,
                    ..old_but_flowing.clone()
                },
                just_come,
            ],
        );
        assert_eq!(
            fleet.owners()[&cam].peer.node,
            id(owner),
            "after a crash, the higher generation decides"
        );
    }
}

#[test]
fn dead_node_stays_last_owner_until_another_node_takes_over() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let cam = StreamName::new("cam1").expect("valid");
    let silent = || {
        vec![Peer {
            alive: false,
            ..owning(peer("a", Role::Ingestion), "cam1", true, 1)
        }]
    };
    fleet.update(
        at(0),
        vec![owning(peer("a", Role::Ingestion), "cam1", true, 1)],
    );
    (200..=10_000)
        .step_by(200)
        .for_each(|millis| _ = fleet.update(at(millis), silent()));

    assert_eq!(
        (
            fleet.owners().get(&cam),
            &fleet.last_owners()[&cam].peer.node
        ),
        (None, &id("a"))
    );

    fleet.update(
        at(10_200),
        [
            silent(),
            vec![owning(peer("b", Role::Ingestion), "cam1", false, 0)],
        ]
        .concat(),
    );
    assert_eq!(fleet.last_owners()[&cam].peer.node, id("b"));
}

#[test]
fn a_distribution_node_never_owns_a_stream() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    fleet.update(
        at(0),
        vec![owning(peer("a", Role::Distribution), "cam1", true, 1)],
    );
    assert!(fleet.owners().is_empty());
}

#[test]
fn live_node_with_the_lowest_id_is_first() {
    let mut fleet = Fleet::new(id("c"), DEAD_AFTER);
    fleet.update(
        at(0),
        vec![
            peer("a", Role::Ingestion),
            Peer {
                alive: false,
                ..peer("b", Role::Ingestion)
            },
        ],
    );
    assert!(!fleet.is_first_live_node());

    fleet.update(
        at(1),
        vec![Peer {
            alive: false,
            ..peer("a", Role::Ingestion)
        }],
    );
    assert!(fleet.is_first_live_node());
}

#[test]
fn never_seen_node_gets_a_longer_grace_period() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let peers = || {
        vec![Peer {
            alive: false,
            ..peer("a", Role::Distribution)
        }]
    };
    fleet.update(at(0), peers());
    assert_eq!(until(&mut fleet, 1000, 29_000, peers), []);
    assert_eq!(fleet.suspects().count(), 0);
    assert_eq!(
        until(&mut fleet, 30_000, 30_000, peers),
        [Change::Died(id("a"))]
    );
    assert_eq!(fleet.suspects().count(), 1);
}

#[test]
fn never_seen_node_is_eventually_reported_as_suspect() {
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    let never_seen = || {
        vec![
            Peer {
                alive: false,
                ..peer("a", Role::Distribution)
            },
            peer("b", Role::Distribution),
        ]
    };
    fleet.update(at(0), never_seen());
    assert_eq!(
        until(&mut fleet, 1000, 30_000, never_seen),
        [],
        "b has not confirmed yet"
    );
    assert_eq!(fleet.suspects().collect::<Vec<_>>(), [&id("a")]);
}

#[test]
fn new_node_does_not_mistake_a_long_dead_node_for_a_stream_owner() {
    let peers = || {
        let gone = Peer {
            alive: false,
            ..owning(peer("gone", Role::Ingestion), "cam1", true, 1)
        };
        vec![suspecting("a", "gone"), gone]
    };
    let mut fleet = Fleet::new(id("me"), DEAD_AFTER);
    fleet.update(at(0), peers());

    let gone = fleet.get(&id("gone")).expect("a member");
    assert!(gone.streams().is_empty() && !gone.is_fresh(at(0)) && fleet.owners().is_empty());
    assert_eq!(
        fleet.last_owners().len(),
        1,
        "its MediaMTX may still be running"
    );
    assert_eq!(
        until(&mut fleet, 1_000, 5_000, peers),
        [Change::Died(id("gone"))]
    );
}

#[test]
fn node_that_dies_during_its_announced_shutdown_is_not_missed() {
    for leaves in [false, true] {
        let mut member = Member::alive(peer("a", Role::Ingestion), at(0));
        let load = member.peer.load.as_mut().expect("set");
        load.state = NodeState::Draining;
        load.leaves = leaves;
        member.liveness = Liveness::Dead;
        assert_eq!(member.is_missed(), !leaves);
    }
}
