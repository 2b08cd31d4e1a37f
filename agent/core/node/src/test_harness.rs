//! A test harness that drives a single node with events on virtual time. Tests in other crates use
//! it too.

use std::time::Duration;

use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_wire::{Bitrate, LoadReport, NodeFacts, NodeId, ServerHealth};

use super::event::Peer;
use super::server::sample::{PathSample, ServerSample, SessionSample};
use super::*;
use crate::saved::Saved;
use crate::settings::{AnonymousRtsp, LeadershipSettings};

pub fn id(text: &str) -> NodeId {
    NodeId::new(text).expect("valid")
}

pub fn facts(name: &str, role: Role) -> NodeFacts {
    NodeFacts {
        rtsp: format!("{name}:8554"),
        http: format!("http://{name}:8780"),
        version: "0".into(),
        started: UnixMillis(7),
        ..NodeFacts::minimal(role)
    }
}

pub fn settings(role: Role) -> NodeSettings {
    NodeSettings {
        id: id("me"),
        facts: facts("me", role),
        paths: Default::default(),
        capacity: Bitrate(1_000_000_000),
        full_at: mtxfleet_leader::node_capacity(role, &[]),
        capacities: mtxfleet_wire::Amounts::default(),
        rebalances: true,
        minimum: 2,
        anonymous_rtsp: AnonymousRtsp::Worker,
        min_disk_free: 1,
        has_registry: true,
        drain: mtxfleet_drain::DrainSettings::default(),
        records: true,
        recording_dir: Some("/recordings".into()),
        archives: false,
        recording_volume: None,
        has_retention: false,
        exit_when_drained: false,
        dead_after: Duration::from_secs(5),
        cameras: None,
        leadership: LeadershipSettings {
            run: mtxfleet_wire::RunId(7),
            terms: mtxfleet_wire::Terms::default(),
            candidate: false,
            lease_ttl: Duration::from_secs(6),
        },
        orchestrator: None,
        controls: crate::saved::SavedControls::default(),
        cloud: None,
        own_rtsp: "127.0.0.1:8554".into(),
        health: super::health::faults::HealthSettings {
            can_restart: true,
            back_off: Duration::from_secs(30),
            disk_full_timeout: Duration::from_secs(600),
        },
        replace: ReplaceSettings::default(),
        expected: crate::settings::Expected {
            resolver: ([127, 0, 0, 1], 8700).into(),
            others: false,
            elsewhere: false,
            open: None,
            writes_file: true,
            two_keys: false,
        },
        supervisor: crate::problems::Supervisor::Systemd,
        client_networks: Vec::new(),
    }
}

pub fn peer(name: &str, role: Role) -> Peer {
    Peer {
        alive: true,
        facts: Some(facts(name, role)),
        load: Some(LoadReport {
            server: ServerHealth::Up,
            cameras: Some(0),
            workers: Some(0),
            viewers: Some(0),
            outbound: Some(Bitrate(0)),
            capacity: Bitrate(1_000_000_000),
            redis: Some(true),
            ..LoadReport::unknown()
        }),
        ..Peer::silent(id(name))
    }
}

/// A node under test and its virtual clock.
#[derive(Debug)]
pub struct World {
    pub node: Node,
    pub now: Now,
}

impl World {
    pub fn new(role: Role) -> (Self, Vec<Effect>) {
        Self::with(settings(role), None)
    }

    pub fn with(settings: NodeSettings, saved: Option<Saved>) -> (Self, Vec<Effect>) {
        let now = Now {
            mono: Mono(Duration::from_secs(10)),
            wall: UnixMillis(1_000_000),
        };
        let (node, effects) = Node::start(settings, saved, now);
        (Self { node, now }, effects)
    }

    /// Creates a node that is in service, with two peers of the same role and a reachable Redis.
    pub fn serving(role: Role) -> Self {
        let (mut world, _) = Self::new(role);
        world.sample(&[]);
        world.apply(Event::Registry { reachable: true });
        if role == Role::Distribution {
            // A distribution node needs an ingestion node to get streams from.
            world.apply(Event::Peers(vec![peer("i1", Role::Ingestion)]));
        }
        world.apply(Event::Peers(vec![peer("b", role), peer("c", role)]));
        world
    }

    pub fn apply(&mut self, event: Event) -> Vec<Effect> {
        self.node.apply(self.now, event)
    }

    pub fn after(&mut self, ms: u64) -> &mut Self {
        self.now.mono = self.now.mono + Duration::from_millis(ms);
        self.now.wall = UnixMillis(self.now.wall.0 + ms);
        self
    }

    pub fn sample(&mut self, sessions: &[SessionSample]) -> Vec<Effect> {
        let path = PathSample {
            name: "cam1".into(),
            available: true,
            available_since: Some(UnixMillis(5)),
            source: "rtspSource".into(),
            inbound_bytes: self.now.mono.0.as_millis() as u64 * 250,
            readers: sessions.len() as u32,
            ..PathSample::default()
        };
        let at = self.now.mono;
        self.apply(Event::Server(Ok(ServerSample {
            at,
            paths: vec![path],
            sessions: sessions.to_vec(),
            ..ServerSample::default()
        })))
    }
}
