//! Tests the commands sent to HAProxy and its initial server states, without running HAProxy.

use std::path::Path;
use std::time::Duration;

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fixtures::{member, view};
use mtxfleet_proxy::fleet::{Fleet, node_of, server_name};
use mtxfleet_wire::{FleetView, Liveness, MemberView, Mono, NodeId, NodeState, ServerHealth};

use crate::live::{Server, must_reload, servers, state_file};
use crate::reconcile::Reconciler;
use crate::settings::{Frontends, description};

const READERS: &str = "distribution_rtsp";

/// A balancer's state, with time in whole seconds.
#[derive(Default)]
struct World {
    now: u64,
    fleet: Fleet,
    following: Reconciler,
    live: Vec<Server>,
}

impl World {
    /// Creates a balancer whose HAProxy was started with these nodes.
    fn with(states: &[(u8, NodeState)]) -> Self {
        let mut world = Self::default();
        world.receive(states);
        let starts = world.state();
        world.live = servers(&starts);
        world
    }

    fn receive(&mut self, states: &[(u8, NodeState)]) {
        let members = states
            .iter()
            .map(|(number, state)| member(*number, Liveness::Alive, *state));
        self.answer(members.collect());
    }

    fn answer(&mut self, members: Vec<MemberView>) {
        self.fleet.merge(self.mono(), &view(members));
    }

    const fn mono(&self) -> Mono {
        Mono(Duration::from_secs(self.now))
    }

    fn wanted(&self) -> Vec<LiveServer> {
        let bind = Some("10.0.0.1:9554".parse().unwrap());
        let frontends = Frontends {
            name: "lb-1".to_owned(),
            distribution: bind,
            ..Frontends::default()
        };
        frontends
            .settings(&self.fleet, Path::new("/run"))
            .live_servers()
    }

    fn state(&mut self) -> String {
        let wanted = self.wanted();
        state_file(
            &self
                .following
                .initial_states(&self.fleet, &wanted, &self.live),
        )
    }

    fn step(&mut self) -> Vec<String> {
        self.now += 1;
        let wanted = self.wanted();
        self.following
            .step(self.mono(), &self.fleet, &wanted, &self.live)
    }

    /// Runs five one-second steps in which an agent reports the same states, and returns the
    /// commands.
    fn steps(&mut self, states: &[(u8, NodeState)]) -> Vec<String> {
        let step = |_| {
            self.receive(states);
            self.step()
        };
        (0..5).flat_map(step).collect()
    }

    /// Sets a server's admin state from outside the balancer, as an operator or an agent check
    /// would.
    fn set(&mut self, number: u8, admin: u8) {
        let name = format!(" dist-{number} ");
        let open = |line: &str| {
            let mut fields: Vec<String> = line.split(' ').map(str::to_owned).collect();
            if line.contains(&name) {
                fields[6] = admin.to_string();
            }
            fields.join(" ")
        };
        let table: Vec<String> = self.state().lines().map(open).collect();
        self.live = servers(&table.join("\n"));
    }
}

use NodeState::{Active, Offline};

#[test]
fn new_node_is_added_with_health_and_agent_checks() {
    let mut world = World::with(&[(1, Active)]);
    assert_eq!(world.steps(&[(1, Active)]), [""; 0]);
    world.receive(&[(1, Active), (2, Active)]);
    let commands = world.step();
    assert!(
        commands[0].starts_with("add server distribution_rtsp/dist-2 10.0.0.2:8554 id "),
        "{commands:?}"
    );
    assert!(
        commands[0].contains(r" agent-send lb-1/distribution_rtsp/dist-2\ weight\ 100 weight 100 "),
        "{commands:?}"
    );
    assert_eq!(
        commands[1..],
        [
            "enable health distribution_rtsp/dist-2",
            "enable agent distribution_rtsp/dist-2"
        ]
    );
}

#[test]
fn server_tls_follows_the_nodes_setting() {
    let mut world = World::with(&[(1, Active)]);
    let receive = |world: &mut World, number: u8, tls: Option<bool>| {
        let mut member = member(number, Liveness::Alive, Active);
        let load = member.load.as_mut().unwrap();
        load.rtsp_tls = tls == Some(true);
        load.server = if tls.is_some() {
            ServerHealth::Up
        } else {
            ServerHealth::Unknown
        };
        world.answer(vec![member]);
    };

    for tls in [true, false] {
        receive(&mut world, 1, Some(tls));
        assert!(
            must_reload(&world.live, &world.wanted()),
            "a running server cannot change its TLS setting"
        );

        world.live = servers(&world.state());
        receive(&mut world, 1, None);
        assert!(
            !must_reload(&world.live, &world.wanted()),
            "the node's TLS setting is unknown just after its agent starts"
        );
    }

    receive(&mut world, 2, None);
    assert_eq!(
        world.step(),
        [""; 0],
        "the node is not added until its TLS setting is known"
    );
    receive(&mut world, 2, Some(true));
    assert!(world.step()[0].ends_with(" ssl check-ssl verify none"));
}

#[test]
fn only_servers_closed_by_the_fleet_are_reopened() {
    let both = [(1, Active), (2, Active)];
    let mut world = World::with(&both);
    world.set(1, 8);
    assert_eq!(world.steps(&both), [""; 0], "an operator's drain");

    world.set(1, 0);
    world.set(2, 8);
    assert_eq!(
        world.steps(&[(1, Active), (2, Offline)]),
        [""; 0],
        "the agent check closed the server"
    );

    let commands = world.steps(&both);
    assert_eq!(
        commands[0],
        format!("enable health {READERS}/dist-2"),
        "the server may have been added just before a restart"
    );
    assert_eq!(
        commands[2],
        format!("set server {READERS}/dist-2 state ready"),
        "HAProxy missed the agent's ready"
    );
}

#[test]
fn node_that_returns_while_haproxy_starts_is_reopened() {
    let mut world = World::with(&[(1, Active), (2, Offline)]);
    assert_eq!(
        world.steps(&[(1, Active), (2, Active)]).last(),
        Some(&format!("set server {READERS}/dist-2 state ready"))
    );
}

#[test]
fn drained_node_is_closed_unless_the_fleet_view_is_stale() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let now = [(1, Active), (2, Offline)];
    assert_eq!(
        world.steps(&now)[0],
        format!("set server {READERS}/dist-2 state drain")
    );

    world.set(2, 0);
    world.now += 60;
    let commands: Vec<String> = (0..5).flat_map(|_| world.step()).collect();
    assert_eq!(
        commands, [""; 0],
        "the node may be back in service without this balancer knowing"
    );
}

#[test]
fn state_file_closes_drained_nodes_and_keeps_other_states() {
    let mut world = World::with(&[(1, Active), (2, Offline), (3, Active)]);
    world.set(3, 1);
    let closed = |world: &mut World| {
        let servers = servers(&world.state())
            .into_iter()
            .filter(Server::is_closed);
        servers.map(|server| server.name).collect::<Vec<_>>()
    };
    assert_eq!(closed(&mut world), ["dist-2", "dist-3"]);

    world.steps(&[(1, Active), (2, Offline), (3, Active)]);
    world.receive(&[(1, Active), (2, Active), (3, Active)]);
    assert_eq!(
        closed(&mut world),
        ["dist-3"],
        "an operator's maintenance is kept"
    );
}

#[test]
fn removed_node_reopens_when_it_returns() {
    let both = [(1, Active), (2, Active)];
    let mut world = World::with(&both);
    let open = world.live.clone();
    world.set(2, 1);

    let closed = std::mem::replace(&mut world.live, open);
    world.fleet = Fleet::default();
    world.receive(&[(1, Active)]);
    assert_eq!(
        world.step().last().unwrap(),
        &format!("set server {READERS}/dist-2 state maint")
    );

    world.live = closed;
    assert_eq!(
        world.steps(&both).last().unwrap(),
        &format!("set server {READERS}/dist-2 state ready")
    );
}

#[test]
fn drained_node_is_removed_although_its_address_responds() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    world.receive(&[(1, Active), (2, Offline)]);
    for _ in 0..100 {
        world.receive(&[(1, Active)]);
    }

    world.fleet.forget(|_| true);
    assert_eq!(
        world.step().last().unwrap(),
        &format!("set server {READERS}/dist-2 state maint")
    );
}

#[test]
fn node_is_removed_only_if_unknown_and_down() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    for _ in 0..100 {
        world.receive(&[(1, Active)]);
    }

    world.fleet.forget(|_| true);
    assert_eq!(
        world.step(),
        [""; 0],
        "a healthy server stays, because the agents may be partitioned"
    );

    world.fleet.forget(|node| node.as_str() == "dist-1");
    let commands = world.step();
    assert_eq!(
        commands.last().unwrap(),
        &format!("set server {READERS}/dist-2 state maint")
    );
    assert!(
        !commands.iter().any(|command| command.starts_with("del ")),
        "HAProxy 2.6 crashes if a server with clients is deleted"
    );
}

#[test]
fn haproxy_is_reloaded_once_many_of_its_servers_are_gone() {
    let mut world = World::with(&[(1, Active)]);
    let gone = |number| {
        let mut gone = world.live[0].clone();
        gone.name = format!("gone-{number}");
        gone.id = number;
        gone
    };
    let gone: Vec<Server> = (1..=201).map(gone).collect();
    world.live.extend_from_slice(&gone[..200]);
    assert!(!must_reload(&world.live, &world.wanted()));
    world.live.extend_from_slice(&gone[200..]);
    assert!(must_reload(&world.live, &world.wanted()));
}

#[test]
fn partitioned_agent_closes_no_server() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let dead = |number| member(number, Liveness::Dead, Offline);
    for _ in 0..5 {
        world.answer(vec![member(1, Liveness::Alive, Active), dead(2)]);
        assert_eq!(world.step(), [""; 0]);
    }
}

#[test]
fn balancer_switches_to_the_fleet_of_its_configured_agents() {
    let [named, learnt] = [
        ("http://10.0.0.1:8780", true),
        ("http://10.0.0.2:8780", false),
    ];
    let [ours, another] = ["ours", "another"].map(|name| FleetView {
        cluster: name.to_owned(),
        ..view(Vec::new())
    });
    let mut fleet = World::with(&[(1, Active), (2, Active)]).fleet;
    assert!(fleet.accepts_response_from(named, &ours));
    assert!(!fleet.accepts_response_from(learnt, &another));
    assert_eq!(
        fleet.nodes.len(),
        1,
        "the node that belongs to another fleet is removed"
    );

    for _ in 0..50 {
        assert!(
            !fleet.accepts_response_from(named, &another),
            "the agent's name resolves to both fleets for a while"
        );
        assert!(fleet.accepts_response_from(named, &ours));
    }

    let known = serde_json::to_string(&fleet).unwrap();
    assert!(
        (0..20).any(|_| fleet.accepts_response_from(named, &another)) && fleet.nodes.is_empty()
    );

    for agents in 1..4 {
        let mut again = serde_json::from_str::<Fleet>(&known)
            .unwrap()
            .after_start(agents);
        assert!(
            again.accepts_response_from(learnt, &ours),
            "a discovered agent may respond first"
        );
        assert_eq!(
            (1..).find(|_| again.accepts_response_from(named, &another)),
            Some(agents),
            "all configured agents must agree"
        );
        assert!(again.nodes.is_empty());
    }
}

#[test]
fn agents_frontend_routes_to_the_agents() {
    let fleet = World::with(&[(1, Active)]).fleet;
    let agents = "10.0.0.1:9780".parse().ok();
    let frontends = Frontends {
        name: "lb-1".to_owned(),
        agents,
        ..Frontends::default()
    };
    let servers = frontends.settings(&fleet, Path::new("/run")).live_servers();
    assert!(
        matches!(&servers[..], [one] if one.backend == "agents" && one.address.to_string() == "10.0.0.1:8780")
    );
}

#[test]
fn new_node_replaces_a_dead_node_with_the_same_address() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let newcomer = || {
        let mut newcomer = member(2, Liveness::Alive, Active);
        newcomer.node = NodeId::new("dist-9").unwrap();
        newcomer
    };
    for _ in 0..10 {
        world.answer(vec![
            member(1, Liveness::Alive, Active),
            member(2, Liveness::Dead, Active),
            newcomer(),
        ]);
    }

    let names: Vec<&str> = world.fleet.nodes.keys().map(NodeId::as_str).collect();
    assert_eq!(names, ["dist-1", "dist-9"]);
}

#[test]
fn description_depends_on_the_settings_and_the_certificate() {
    let frontends = |name: &str| Frontends {
        name: name.to_owned(),
        distribution: Some("10.0.0.1:9554".parse().unwrap()),
        ..Frontends::default()
    };
    let of =
        |name, certificate| description(&frontends(name), Path::new("/run"), certificate).unwrap();
    assert_eq!(of("lb-1", "one"), of("lb-1", "one"));
    assert_ne!(of("lb-1", "one"), of("lb-2", "one"));
    assert_ne!(of("lb-1", "one"), of("lb-1", "its successor"));
}

#[test]
fn every_node_id_maps_to_a_valid_server_name() {
    let node = NodeId::new("a~b.c_d-1").unwrap();
    let name = server_name(&node);
    assert!(
        name.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte)),
        "{name}"
    );
    assert_eq!(node_of(&name), Some(node));
}

#[test]
fn rtmp_publishers_are_served_by_either_the_proxy_or_haproxy() {
    let [ingestion, rtmp] = ["10.0.0.1:8554", "10.0.0.1:1935"].map(|address| address.parse().ok());
    for rtsp_by_haproxy in [false, true] {
        let name = "lb-1".to_owned();
        let frontends = Frontends {
            name,
            ingestion,
            ingestion_rtmp: rtmp,
            rtmp_port: 1935,
            rtsp_by_haproxy,
            ..Frontends::default()
        };
        let text = frontends
            .settings(&Fleet::example(), Path::new("/run"))
            .render()
            .unwrap();

        assert!(
            text.contains("\nbackend ingestion_rtmp\n"),
            "nodes may expect this backend's agent checks"
        );
        assert_eq!(text.contains("bind 10.0.0.1:1935"), rtsp_by_haproxy);
        assert_eq!(
            frontends.binds().any(|bind| Some(bind) == rtmp),
            rtsp_by_haproxy
        );
    }
}
