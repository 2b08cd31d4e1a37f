//! Fleet views for tests, as an agent would return them from `GET /v1/fleet`.

use mtxfleet_wire::{
    FleetView, Liveness, LoadReport, MemberView, NodeFacts, NodeId, NodeState, Role, ServerHealth,
    UnixMillis,
};

pub fn member(number: u8, liveness: Liveness, state: NodeState) -> MemberView {
    let facts = NodeFacts {
        rtsp: format!("10.0.0.{number}:8554"),
        http: format!("http://10.0.0.{number}:8780"),
        ..NodeFacts::minimal(Role::Distribution)
    };
    MemberView {
        node: NodeId::new(format!("dist-{number}")).unwrap(),
        liveness,
        facts: Some(facts),
        load: Some(LoadReport {
            state,
            server: ServerHealth::Up,
            ..LoadReport::unknown()
        }),
        drain: None,
        moves: None,
        cameras: None,
        settings: None,
    }
}

pub fn view(members: Vec<MemberView>) -> FleetView {
    FleetView {
        cluster: "test".to_owned(),
        seen_by: NodeId::new("any").unwrap(),
        at: UnixMillis(0),
        members,
    }
}
