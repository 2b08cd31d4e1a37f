//! Test fixtures with every part of a snapshot filled in. Tests in other crates use them too.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_auth::Authenticator;
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_mediamtx::{MediaMtx, MediaMtxSettings};
use mtxfleet_sys::tls::install_crypto;
use mtxfleet_wire::{
    Bitrate, LoadReport, NodeFacts, NodeId, NodeState, Role, ServerHealth, StreamName,
    StreamReport, UnixMillis,
};

use tokio::sync::{mpsc, watch};

use super::Snapshot;
use super::fleet_settings::SettingsHandle;

pub fn node() -> NodeId {
    NodeId::new("d1").expect("id")
}

/// Returns a handle to fleet settings that never change.
pub fn settings_handle() -> SettingsHandle {
    install_crypto();
    let api = "http://127.0.0.1:9".parse().expect("a URL");
    let server = MediaMtxSettings {
        api,
        credentials: None,
        timeout: Duration::from_secs(3),
    };
    SettingsHandle {
        overlay: None,
        revocations: Arc::default(),
        history: watch::channel(Arc::default()).1,
        changes: mpsc::channel(1).0,
        own: watch::channel(Vec::new()).1,
        key: ClusterKey::new([15; 32]),
        mediamtx: Arc::new(MediaMtx::new(server).expect("valid")),
        authenticator: Arc::new(Authenticator::new(None, Vec::new()).expect("created")),
    }
}

pub fn full_snapshot() -> Snapshot {
    let mut snapshot = Snapshot::starting("test", &node(), UnixMillis(1));
    snapshot.ready = Ok(());
    snapshot.node.facts = Some(NodeFacts {
        zone: "a\"b".to_owned(),
        rtsp: "127.0.0.1:8554".to_owned(),
        http: "http://127.0.0.1:9000".to_owned(),
        version: "0".to_owned(),
        started: UnixMillis(1_500),
        ..NodeFacts::minimal(Role::Distribution)
    });
    snapshot.node.load = Some(LoadReport {
        state: NodeState::Draining,
        server: ServerHealth::Up,
        cameras: Some(0),
        workers: Some(3),
        viewers: Some(2),
        inbound: Some(Bitrate(8_000)),
        outbound: Some(Bitrate(80_000)),
        health: Some(mtxfleet_wire::HealthReport::default()),
        cpu: Some(0.5),
        memory: Some(0.25),
        disk_free: Some(1_000),
        capacity: Bitrate(800_000),
        redis: Some(true),
        sampled: UnixMillis(1),
        ..LoadReport::unknown()
    });

    let seconds = mtxfleet_wire::Availability {
        available_seconds: 1,
        watched_seconds: 2,
    };
    let line = |of| mtxfleet_wire::AvailabilityLine {
        of,
        up_since: None,
        day: seconds,
        week: seconds,
        month: seconds,
    };
    let subjects = [
        mtxfleet_wire::AvailabilitySubject::Cluster(Role::Ingestion),
        mtxfleet_wire::AvailabilitySubject::Stream("cam1".into()),
    ];

    snapshot.availability = Arc::new(mtxfleet_wire::AvailabilityView {
        at: UnixMillis(1),
        lines: subjects.map(line).into(),
    });
    snapshot.node.cameras = Some(mtxfleet_wire::CamerasReport {
        listed: 3,
        ..Default::default()
    });
    snapshot.fleet.members = vec![snapshot.node.clone()];

    let stream = StreamReport {
        name: StreamName::new("cam1").expect("name"),
        owned: false,
        pushed: false,
        ready: true,
        flowing: true,
        since: UnixMillis(1),
        continues_from: None,
        claim: 0,
        legs: Vec::new(),
        readers: 1,
        hls: false,
        bitrate: None,
    };

    snapshot.streams = vec![(node(), Arc::new([stream]))];
    snapshot.decided = vec![("window".to_owned(), "nothing", 7)];
    snapshot.orchestrators = vec![mtxfleet_wire::OrchestratorView {
        role: Role::Distribution,
        leader: Some(node()),
        epoch: Some(7),
        standing: mtxfleet_wire::ElectionStatusView::Acting,
        why: String::new(),
        off: false,
        dry_run: false,
        paused: None,
        renewal: None,
        plan: Some(mtxfleet_wire::PlanView {
            id: mtxfleet_wire::PlanId {
                epoch: 7,
                number: 3,
            },
            size: 3,
            drains: Vec::new(),
            rule: "load".into(),
            reasons: Vec::new(),
        }),
        decisions: vec![(*decision(Role::Distribution, 1)).clone()],
    }];

    snapshot
}

pub fn decision(role: Role, number: u64) -> Arc<mtxfleet_wire::DecisionView> {
    Arc::new(mtxfleet_wire::DecisionView {
        role,
        by: node(),
        epoch: Some(1),
        number,
        first: UnixMillis(1),
        last: UnixMillis(number),
        count: 1,
        effect: mtxfleet_wire::DecisionEffect::Live,
        outcome: mtxfleet_wire::OutcomeView::Nothing,
        rule: "load".into(),
        wanted: 2,
        inputs: mtxfleet_wire::InputsView {
            serving: 2,
            ..Default::default()
        },
        reasons: vec!["2 are wanted and there".into()],
        victims: Vec::new(),
    })
}
