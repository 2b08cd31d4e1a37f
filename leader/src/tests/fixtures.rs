//! Builds fleet members for this crate's tests.

use mtxfleet_wire::{
    Bitrate, HealthReport, InstanceId, LoadReport, Mono, NodeFacts, NodeId, Role, ServerHealth,
    UnixMillis,
};

use crate::{Member, Peer};

pub fn id(name: &str) -> NodeId {
    NodeId::new(name).expect("valid")
}

pub fn instance_id(name: &str) -> InstanceId {
    InstanceId::new(format!("i-{name}")).expect("valid")
}

/// Returns a healthy, active peer that runs on the instance `i-NAME`.
pub fn peer(name: &str, role: Role) -> Peer {
    let facts = NodeFacts {
        zone: "a".into(),
        rtsp: format!("{name}:8554"),
        http: format!("http://{name}:8780"),
        version: "0.1.0".into(),
        started: UnixMillis(1),
        instance: Some(instance_id(name)),
        ..NodeFacts::minimal(role)
    };
    let load = LoadReport {
        server: ServerHealth::Up,
        outbound: Some(Bitrate(400)),
        capacity: Bitrate(1_000),
        health: Some(HealthReport::default()),
        redis: Some(true),
        ..LoadReport::unknown()
    };

    Peer {
        alive: true,
        facts: Some(facts),
        load: Some(load),
        ..Peer::silent(id(name))
    }
}

pub fn member(name: &str, role: Role) -> Member {
    Member::alive(peer(name, role), Mono::default())
}
