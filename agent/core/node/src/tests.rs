//! Tests a single node by feeding it events on virtual time. This file holds the shared helpers and
//! the tests of the node's backend state.

mod orchestrating;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_wire::{
    DrainCommand, DrainRefusal, DrainReport, DrainView, FleetEvent, Leg, LegId, NodeId, Phase,
    ServerHealth, StreamReport, WorkerId,
};

use super::effect::{BackendState, Pace, StreamOwner};
use super::event::{Admission, Peer, Via};
use super::server::sample::{
    FileStatus, MachineSample, OwnFile, PathSample, Protocol, ServerProblem, ServerSample,
    SessionSample, SessionState,
};
pub(super) use super::test_harness::{World, id, peer, settings};
use super::*;
use crate::effect::Ticket;
use crate::saved::Saved;

mod cloud;
mod drains;
mod healing;
mod health;
mod machine;
mod neighbours;
mod replacing;

const TICKET: Ticket = Ticket(1);

const UP: BackendState = BackendState::Up { weight: 100 };

pub(super) fn stream(name: &str, owned: bool, legs: &[(&str, &str)]) -> StreamReport {
    let leg = |(worker, leg): &(&str, &str)| Leg {
        worker: WorkerId::new(*worker).expect("valid"),
        leg: LegId::new(*leg).expect("valid"),
    };
    StreamReport {
        name: StreamName::new(name).expect("valid"),
        owned,
        pushed: false,
        ready: true,
        flowing: true,
        since: UnixMillis(1),
        continues_from: None,
        claim: 0,
        legs: legs.iter().map(leg).collect(),
        readers: 0,
        hls: false,
        bitrate: None,
    }
}

pub(super) fn worker_session(leg: &str) -> SessionSample {
    SessionSample {
        protocol: Protocol::Rtsp,
        id: format!("session-{leg}"),
        state: SessionState::Read,
        path: "cam1".into(),
        query: format!("worker=w-{leg}&leg={leg}"),
        remote: String::new(),
        inbound_bytes: 0,
        outbound_bytes: 0,
        discarded_packets: 0,
    }
}

impl World {
    /// Polls the node often enough to be recognised as a load balancer.
    pub(crate) fn is_polled(&mut self, state: BackendState) {
        for _ in 0..super::publishing::balancers::MIN_POLLS {
            self.apply(Event::BalancerPolled {
                poller: "lb".into(),
                state,
            });
        }
    }

    fn request_drain(&mut self, force: bool) -> Vec<Effect> {
        self.apply(Event::DrainRequested {
            ticket: TICKET,
            order: DrainCommand {
                force,
                reason: "test".into(),
                ..DrainCommand::default()
            },
        })
    }

    /// Creates a node whose drain has been requested and admitted.
    fn draining(role: Role) -> Self {
        let mut world = Self::serving(role);
        let effects = world.request_drain(false);
        let Some(Effect::Admit { drain, .. }) =
            effects.iter().find(|e| matches!(e, Effect::Admit { .. }))
        else {
            panic!("not asked for admission: {effects:?}")
        };

        let drain = drain.clone();
        world.apply(Event::Admission {
            drain,
            answer: Admission::Admitted,
        });
        assert_eq!(world.node.drain.state, NodeState::Draining);
        world
    }
}

pub(super) fn answer(effects: &[Effect]) -> Option<&Result<DrainView, DrainRefusal>> {
    effects.iter().find_map(|effect| {
        if let Effect::Answer { answer, .. } = effect {
            Some(answer)
        } else {
            None
        }
    })
}

fn faults(effects: &[Effect]) -> Option<Vec<mtxfleet_wire::HealthFault>> {
    effects.iter().find_map(|effect| match effect {
        Effect::Announce(event) => match &event.what {
            EventKind::NodeHealth(report) => Some(report.faults.clone()),
            _ => None,
        },
        _ => None,
    })
}

/// Returns the names of the announced events, except problem events, which have their own tests.
fn announced(effects: &[Effect]) -> Vec<&'static str> {
    let name = |effect: &Effect| {
        if let Effect::Announce(event) = effect {
            Some(event.what.name())
        } else {
            None
        }
    };
    effects
        .iter()
        .filter_map(name)
        .filter(|name| !name.starts_with("problem."))
        .collect()
}

fn backend_state(effects: &[Effect]) -> Option<BackendState> {
    effects.iter().find_map(|effect| {
        if let Effect::BackendState(state) = effect {
            Some(*state)
        } else {
            None
        }
    })
}

#[test]
fn restarted_node_reports_no_state_until_server_is_sampled() {
    let (mut world, effects) = World::new(Role::Ingestion);
    assert_eq!(
        backend_state(&effects),
        None,
        "MediaMTX may be healthy, and `down` would disconnect its cameras"
    );
    assert_eq!(backend_state(&world.sample(&[])), Some(UP));

    let (mut world, _) = World::new(Role::Distribution);
    assert_eq!(
        backend_state(&world.sample(&[])),
        None,
        "one sample does not show whether data flows"
    );
    assert_eq!(
        backend_state(&world.after(1_000).sample(&[])),
        Some(UP),
        "flowing data is enough, even without peers"
    );
}

#[test]
fn joining_node_takes_no_clients_before_it_has_settings() {
    let (mut world, _) = World::new(Role::Ingestion);
    let settings = |waits| {
        Event::Settings(mtxfleet_wire::SettingsReport {
            waits,
            ..Default::default()
        })
    };
    world.apply(settings(true));
    assert_eq!(
        backend_state(&world.sample(&[])),
        None,
        "a node that has a camera keeps it"
    );

    let empty = Event::Server(Ok(ServerSample {
        at: world.now.mono,
        ..ServerSample::default()
    }));
    assert_eq!(backend_state(&world.apply(empty)), Some(BackendState::Down));
    assert_eq!(backend_state(&world.apply(settings(false))), Some(UP));
}

#[test]
fn metrics_of_a_down_server_are_unknown_not_zero() {
    let mut world = World::serving(Role::Distribution);
    world.after(1_000).sample(&[worker_session("a")]);
    let down = || Event::Server(Err(ServerProblem::Unreachable("refused".into())));
    assert_eq!(
        backend_state(&world.after(1_000).apply(down())),
        None,
        "one failed sample does not take the node out"
    );

    let effects = world.after(4_000).apply(down());
    assert_eq!(backend_state(&effects), Some(BackendState::Down));
    let load = effects.iter().find_map(|effect| {
        if let Effect::Publish(OwnReport::Load(load)) = effect {
            Some(load)
        } else {
            None
        }
    });
    let load = load.expect("a load report is published");
    assert_eq!(
        (load.workers, load.cameras, load.outbound),
        (None, None, None)
    );
    assert!(world.node.readiness(world.now).is_err());

    let back = backend_state(&world.after(1_000).sample(&[]));
    assert_eq!(back, Some(UP));
}

#[test]
fn api_errors_take_a_node_out_only_while_others_are_healthy() {
    let mut world = World::serving(Role::Distribution);
    let odd = || Event::Server(Err(ServerProblem::UnexpectedResponse("401".into())));
    world.apply(odd());
    assert_eq!(
        backend_state(&world.after(4_000).apply(odd())),
        Some(BackendState::Down),
        "others serve"
    );

    let as_odd = |name: &str| {
        let mut peer = peer(name, Role::Distribution);
        peer.load
            .as_mut()
            .expect("the peer has a load report")
            .server = ServerHealth::UnexpectedResponse("401".into());
        peer
    };
    let back = backend_state(&world.apply(Event::Peers(vec![as_odd("b"), as_odd("c")])));
    assert_eq!(back, Some(UP));
    assert!(
        world.node.readiness(world.now).is_err(),
        "readiness still reports the fault"
    );
}

/// Runs a node without traffic, with `peers` in its gossip. Returns the backend state change in
/// each second.
fn idle(world: &mut World, seconds: u64, peers: &[Peer]) -> Vec<Option<BackendState>> {
    let second = |_| {
        let at = world.after(1_000).now.mono;
        let mut effects = world.apply(Event::Peers(peers.to_vec()));
        effects.extend(world.apply(Event::Server(Ok(ServerSample {
            at,
            ..ServerSample::default()
        }))));
        effects.extend(world.apply(Event::Tick));
        backend_state(&effects)
    };
    (0..seconds).map(second).collect()
}

#[test]
fn distribution_node_without_owners_reports_down() {
    let owner = peer("i1", Role::Ingestion);
    let neighbour = peer("b", Role::Distribution);
    let silent = |peer: &Peer| Peer {
        alive: false,
        ..peer.clone()
    };
    for peers in [
        vec![silent(&owner), silent(&neighbour)],
        vec![silent(&owner), neighbour.clone()],
    ] {
        let (mut world, _) = World::new(Role::Distribution);
        let all = [owner.clone(), neighbour.clone()];
        assert_eq!(
            idle(&mut world, 30, &all)
                .into_iter()
                .flatten()
                .collect::<Vec<_>>(),
            [UP]
        );
        assert_eq!(
            idle(&mut world, 14, &peers),
            [None; 14],
            "contact may return shortly"
        );
        assert_eq!(
            idle(&mut world, 2, &peers)
                .into_iter()
                .flatten()
                .collect::<Vec<_>>(),
            [BackendState::Down]
        );

        assert!(
            world
                .node
                .readiness(world.now)
                .expect_err("the node is isolated")[0]
                .contains("no contact with any ingestion node")
        );
        assert_eq!(idle(&mut world, 1, &all), [Some(UP)]);
        assert_eq!(world.node.readiness(world.now), Ok(()));

        // The node reports `up` as soon as data flows, even if it has no gossip contact with an
        // ingestion node.
        idle(&mut world, 30, &peers);
        world.sample(&[]);
        assert_eq!(backend_state(&world.after(1_000).sample(&[])), Some(UP));
    }
}

#[test]
fn node_that_never_saw_an_owner_serves_unless_its_key_is_wrong() {
    let (mut world, _) = World::new(Role::Distribution);
    assert_eq!(
        idle(&mut world, 14, &[]),
        [None; 14],
        "load balancers keep the previous state"
    );
    assert_eq!(
        idle(&mut world, 1, &[]),
        [Some(UP)],
        "after a power cut, some node must serve first"
    );

    let (mut world, _) = World::new(Role::Distribution);
    let other_key = super::problems::kinds::OTHER_KEY.found("10.0.0.9:7946", "");
    world.apply(Event::Diagnostics(vec![other_key]));
    assert_eq!(idle(&mut world, 1, &[]), [Some(BackendState::Down)]);
    assert_eq!(idle(&mut world, 30, &[]), [None; 30]);
}

#[test]
fn ingestion_node_serves_alone_but_not_with_a_wrong_key() {
    let others = ["10.0.0.8:7946", "10.0.0.9:7946"]
        .map(|at| super::problems::kinds::OTHER_KEY.found(at, ""));
    let other_key = |from: usize| Event::Diagnostics(others[..from].to_vec());
    let started = |others| {
        let mut settings = settings(Role::Ingestion);
        settings.expected.others = others;
        let (mut world, _) = World::with(settings, None);
        assert_eq!(backend_state(&world.sample(&[])), Some(UP));
        world
    };
    let mut world = started(true);
    assert_eq!(
        backend_state(&world.apply(other_key(1))),
        None,
        "the peer's key may be the wrong one"
    );
    assert_eq!(
        backend_state(&world.apply(other_key(2))),
        Some(BackendState::Down)
    );
    assert!(
        world.node.readiness(world.now).expect_err("lost")[0]
            .contains("its cameras cannot be found")
    );
    assert_eq!(
        backend_state(&world.apply(Event::Peers(vec![peer("b", Role::Ingestion)]))),
        Some(UP),
        "the node has the right key"
    );
    assert_eq!(
        backend_state(&started(false).apply(other_key(2))),
        None,
        "the first node of a fleet has no seeds"
    );
}

#[test]
fn both_nodes_of_a_machine_with_a_wrong_key_report_down() {
    let others = ["10.0.0.8:7946", "10.0.0.9:7946"]
        .map(|at| super::problems::kinds::OTHER_KEY.found(at, ""));
    let at = |mut peer: Peer, gossip: &str| {
        peer.facts.as_mut().expect("the peer has facts").gossip = gossip.to_owned();
        peer
    };
    for (role, other) in [
        (Role::Distribution, Role::Ingestion),
        (Role::Ingestion, Role::Distribution),
    ] {
        let mut settings = settings(role);
        settings.expected.elsewhere = true;
        settings.facts.gossip = "10.0.0.7:7946".to_owned();
        let (mut world, _) = World::with(settings, None);
        let neighbour = at(peer("b", other), "10.0.0.7:7947");
        world.apply(Event::Diagnostics(others.to_vec()));

        let last_state = |states: Vec<_>| states.into_iter().flatten().last();
        assert_eq!(
            last_state(idle(&mut world, 20, std::slice::from_ref(&neighbour))),
            Some(BackendState::Down)
        );

        // The other nodes have forgotten this machine.
        world.apply(Event::Diagnostics(Vec::new()));
        assert_eq!(
            last_state(idle(&mut world, 20, std::slice::from_ref(&neighbour))),
            None
        );

        let peers = [neighbour, at(peer("c", Role::Ingestion), "10.0.0.8:7946")];
        assert_eq!(
            last_state(idle(&mut world, 2, &peers)),
            Some(UP),
            "the node now has the fleet's key"
        );
    }
}

#[test]
fn ingestion_node_samples_fast_while_a_peer_drains() {
    let mut world = World::serving(Role::Ingestion);
    let pace = |effects: &[Effect]| {
        effects.iter().find_map(|effect| {
            if let Effect::SetPace(pace) = effect {
                Some(*pace)
            } else {
                None
            }
        })
    };
    let drains = |drain| {
        Event::Peers(vec![
            Peer {
                drain,
                ..peer("b", Role::Ingestion)
            },
            peer("c", Role::Ingestion),
        ])
    };

    assert_eq!(
        pace(&world.apply(drains(Some(drain_report(&[], &[]))))),
        Some(Pace::Fast),
        "the peer's cameras may move here"
    );
    assert_eq!(pace(&world.apply(drains(None))), Some(Pace::Normal));
}

#[test]
fn load_report_has_the_time_of_its_sample() {
    let mut world = World::serving(Role::Distribution);
    let at = world.now.wall;
    world.after(1_500);
    assert_eq!(world.node.load(world.now).sampled, at);
}

#[test]
fn a_path_that_is_only_listed_is_not_carried() {
    let mut world = World::serving(Role::Distribution);
    let ended = PathSample {
        name: "cam9".into(),
        source: "rtspSource".into(),
        ..PathSample::default()
    };
    let at = world.now.mono;
    let effects = world.apply(Event::Server(Ok(ServerSample {
        at,
        paths: vec![ended],
        ..ServerSample::default()
    })));

    assert!(
        effects.contains(&Effect::Publish(OwnReport::Streams(Arc::default()))),
        "{effects:?}"
    );
}

#[test]
fn full_disk_turns_cameras_away_only_while_another_node_has_space() {
    for (free_elsewhere, is_open) in [(1 << 30, false), (0, true)] {
        let mut world = World::serving(Role::Ingestion);
        let mut other = peer("b", Role::Ingestion);
        other.load.as_mut().expect("set").disk_free = Some(free_elsewhere);
        world.apply(Event::Peers(vec![other]));
        let effects = world.apply(Event::Machine(MachineSample {
            disk_free: Some(0),
            ..MachineSample::default()
        }));

        assert_eq!(backend_state(&effects) != Some(BackendState::Down), is_open);
        let reasons = vec!["0.0 GiB free at /recordings, 0.0 GiB required".to_owned()];
        assert_eq!(
            world.node.readiness(world.now).err(),
            (!is_open).then_some(reasons)
        );
    }
}

fn drain_report(streams: &[(&str, &[u8])], moving: &[&str]) -> DrainReport {
    DrainReport {
        id: mtxfleet_wire::DrainId::new("d9").expect("valid"),
        phase: Phase::PreNotification,
        started: UnixMillis(1),
        deadline: UnixMillis(2),
        nodes: vec![id("me"), id("c")],
        streams: streams
            .iter()
            .map(|(name, request_drain)| {
                (
                    StreamName::new(*name).expect("valid"),
                    request_drain.to_vec(),
                )
            })
            .collect::<BTreeMap<_, _>>(),
        moving: moving
            .iter()
            .map(|leg| LegId::new(*leg).expect("valid"))
            .collect(),
        waiting_for: vec![],
        waiting_more: 0,
        pushed: Vec::new(),
    }
}

#[test]
fn redis_reachability_is_reported_only_with_a_registry() {
    let mut world = World::serving(Role::Distribution);
    assert_eq!(world.node.load(world.now).redis, Some(true));
    world.apply(Event::Registry { reachable: false });
    assert_eq!(world.node.load(world.now).redis, Some(false));
    world.node.settings.has_registry = false;
    assert_eq!(world.node.load(world.now).redis, None);
}

#[test]
fn hls_player_with_irregular_requests_counts_until_it_has_left() {
    let mut world = World::serving(Role::Distribution);
    let requests = [0, 2, 3, 7, 9, 10, 17, 21];
    for second in 0..40 {
        let session = SessionSample {
            protocol: crate::server::sample::Protocol::Hls,
            query: String::new(),
            outbound_bytes: requests.iter().filter(|at| **at <= second).count() as u64,
            ..worker_session("viewer")
        };
        world.after(1_000).sample(&[session]);
        assert_eq!(
            world.node.load(world.now).viewers,
            Some(u32::from(second < 31)),
            "at {second} s"
        );
    }
}
