//! Tests the commands sent to HAProxy and its initial server states, without running HAProxy.

use std::path::Path;
use std::time::Duration;

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fixtures::{member, view};
use mtxfleet_proxy::fleet::{Fleet, node_of, server_name};
use mtxfleet_wire::{Liveness, MemberView, Mono, NodeId, NodeState, ServerHealth};

use crate::following::Following;
use crate::live::{Server, must_reload, servers, state_file};
use crate::settings::{Frontends, description};

const READERS: &str = "distribution_rtsp";

/// A balancer's state, with time in whole seconds.
#[derive(Default)]
struct World {
    now: u64,
    fleet: Fleet,
    following: Following,
    live: Vec<Server>,
}

impl World {
    /// Creates a balancer whose HAProxy was started with these nodes.
    fn with(states: &[(u8, NodeState)]) -> Self {
        let mut world = Self::default();
        world.hear(states);
        let starts = world.state();
        world.live = servers(&starts);
        world
    }

    fn hear(&mut self, states: &[(u8, NodeState)]) {
        let members = states.iter().map(|(number, state)| member(*number, Liveness::Alive, *state));
        self.answer(members.collect());
    }

    fn answer(&mut self, members: Vec<MemberView>) {
        self.fleet.hear(self.mono(), &view(members));
    }

    const fn mono(&self) -> Mono {
        Mono(Duration::from_secs(self.now))
    }

    fn wanted(&self) -> Vec<LiveServer> {
        let bind = Some("10.0.0.1:9554".parse().unwrap());
        let frontends = Frontends { name: "lb-1".to_owned(), distribution: bind, ..Frontends::default() };
        frontends.settings(&self.fleet, Path::new("/run")).live_servers()
    }

    fn state(&self) -> String {
        let wanted = self.wanted();
        state_file(&self.following.starts(&self.fleet, &wanted, &self.live))
    }

    fn step(&mut self) -> Vec<String> {
        self.now += 1;
        let wanted = self.wanted();
        self.following.step(self.mono(), &self.fleet, &wanted, &self.live)
    }

    /// Runs five one-second steps in which an agent reports the same states, and returns the commands.
    fn steps(&mut self, states: &[(u8, NodeState)]) -> Vec<String> {
        let step = |_| {
            self.hear(states);
            self.step()
        };
        (0..5).flat_map(step).collect()
    }

    /// Sets a server's admin state from outside the balancer, as an operator or an agent check would.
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
fn a_launched_node_is_added_with_both_checks_and_its_agent_opens_it() {
    let mut world = World::with(&[(1, Active)]);
    assert_eq!(world.steps(&[(1, Active)]), [""; 0]);
    world.hear(&[(1, Active), (2, Active)]);
    let told = world.step();
    assert!(told[0].starts_with("add server distribution_rtsp/dist-2 10.0.0.2:8554 id "), "{told:?}");
    assert!(told[0].contains(r" agent-send lb-1/distribution_rtsp/dist-2\ weight\ 100 weight 100 "), "{told:?}");
    assert_eq!(told[1..], ["enable health distribution_rtsp/dist-2", "enable agent distribution_rtsp/dist-2"]);
}

#[test]
fn haproxy_speaks_tls_with_a_node_that_speaks_nothing_else_and_plainly_again_when_it_does() {
    let mut world = World::with(&[(1, Active)]);
    let hear = |world: &mut World, number: u8, tls: Option<bool>| {
        let mut member = member(number, Liveness::Alive, Active);
        let load = member.load.as_mut().unwrap();
        load.rtsp_tls = tls == Some(true);
        load.server = if tls.is_some() { ServerHealth::Up } else { ServerHealth::Unknown };
        world.answer(vec![member]);
    };
    for tls in [true, false] {
        hear(&mut world, 1, Some(tls));
        assert!(must_reload(&world.live, &world.wanted()), "a running server cannot change its TLS setting");
        world.live = servers(&world.state());
        hear(&mut world, 1, None);
        assert!(!must_reload(&world.live, &world.wanted()), "the node's TLS setting is unknown just after its agent starts");
    }
    hear(&mut world, 2, None);
    assert_eq!(world.step(), [""; 0], "the node is not added until its TLS setting is known");
    hear(&mut world, 2, Some(true));
    assert!(world.step()[0].ends_with(" ssl check-ssl verify none"));
}

#[test]
fn what_an_operator_closed_stays_closed_and_what_the_fleet_closed_opens_with_its_node() {
    let both = [(1, Active), (2, Active)];
    let mut world = World::with(&both);
    world.set(1, 8);
    assert_eq!(world.steps(&both), [""; 0], "an operator's drain");

    world.set(1, 0);
    world.set(2, 8);
    assert_eq!(world.steps(&[(1, Active), (2, Offline)]), [""; 0], "the agent check closed the server");
    let told = world.steps(&both);
    assert_eq!(told[0], format!("enable health {READERS}/dist-2"), "the server may have been added just before a restart");
    assert_eq!(told[2], format!("set server {READERS}/dist-2 state ready"), "HAProxy missed the agent's ready");
}

#[test]
fn a_drained_node_is_closed_where_its_agent_could_not_say_so_but_not_on_old_news() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let now = [(1, Active), (2, Offline)];
    assert_eq!(world.steps(&now)[0], format!("set server {READERS}/dist-2 state drain"));
    world.set(2, 0);
    world.now += 60;
    let told: Vec<String> = (0..5).flat_map(|_| world.step()).collect();
    assert_eq!(told, [""; 0], "the node may be back in service without this balancer knowing");
}

#[test]
fn haproxy_starts_with_drained_nodes_closed_and_others_as_they_were() {
    let mut world = World::with(&[(1, Active), (2, Offline), (3, Active)]);
    world.set(3, 1);
    let closed = |world: &World| {
        let servers = servers(&world.state()).into_iter().filter(Server::is_closed);
        servers.map(|server| server.name).collect::<Vec<_>>()
    };
    assert_eq!(closed(&world), ["dist-2", "dist-3"]);
    world.steps(&[(1, Active), (2, Offline), (3, Active)]);
    world.hear(&[(1, Active), (2, Active), (3, Active)]);
    assert_eq!(closed(&world), ["dist-3"], "an operator's maintenance is kept");
}

#[test]
fn a_node_that_is_gone_and_comes_back_opens_again() {
    let both = [(1, Active), (2, Active)];
    let mut world = World::with(&both);
    let open = world.live.clone();
    world.set(2, 1);
    let closed = std::mem::replace(&mut world.live, open);
    world.fleet = Fleet::default();
    world.hear(&[(1, Active)]);
    assert_eq!(world.step().last().unwrap(), &format!("set server {READERS}/dist-2 state maint"));
    world.live = closed;
    assert_eq!(world.steps(&both).last().unwrap(), &format!("set server {READERS}/dist-2 state ready"));
}

#[test]
fn a_node_is_gone_when_no_agent_knows_it_and_its_server_is_down() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    for _ in 0..100 {
        world.hear(&[(1, Active)]);
    }
    world.fleet.forget(|_| true);
    assert_eq!(world.step(), [""; 0], "a healthy server stays, because the agents may be partitioned");
    world.fleet.forget(|node| node.as_str() == "dist-1");
    let told = world.step();
    assert_eq!(told.last().unwrap(), &format!("set server {READERS}/dist-2 state maint"));
    assert!(!told.iter().any(|order| order.starts_with("del ")), "HAProxy 2.6 crashes if a server with clients is deleted");
}

#[test]
fn haproxy_is_reloaded_once_many_of_its_servers_are_gone() {
    let mut world = World::with(&[(1, Active)]);
    let gone = |number| {
        let mut gone = world.live[0].clone();
        (gone.name, gone.id) = (format!("gone-{number}"), number);
        gone
    };
    let gone: Vec<Server> = (1..=201).map(gone).collect();
    world.live.extend_from_slice(&gone[..200]);
    assert!(!must_reload(&world.live, &world.wanted()));
    world.live.extend_from_slice(&gone[200..]);
    assert!(must_reload(&world.live, &world.wanted()));
}

#[test]
fn an_agent_that_is_cut_off_takes_nobody_out() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let dead = |number| member(number, Liveness::Dead, Offline);
    for _ in 0..5 {
        world.answer(vec![member(1, Liveness::Alive, Active), dead(2)]);
        assert_eq!(world.step(), [""; 0]);
    }
}

#[test]
fn a_balancer_that_is_pointed_at_another_fleet_follows_that_one_alone() {
    let [named, learnt] = [("http://10.0.0.1:8780", true), ("http://10.0.0.2:8780", false)];
    let mut fleet = World::with(&[(1, Active), (2, Active)]).fleet;
    assert!(fleet.is_led_by(named, "ours"));
    assert!(!fleet.is_led_by(learnt, "another"));
    assert_eq!(fleet.nodes.len(), 1, "the node that belongs to another fleet is removed");
    for _ in 0..50 {
        assert!(!fleet.is_led_by(named, "another"), "the agent's name resolves to both fleets for a while");
        assert!(fleet.is_led_by(named, "ours"));
    }
    let known = serde_json::to_string(&fleet).unwrap();
    assert!((0..20).any(|_| fleet.is_led_by(named, "another")) && fleet.nodes.is_empty());
    for agents in 1..4 {
        let mut again = serde_json::from_str::<Fleet>(&known).unwrap().after_start(agents);
        assert!(again.is_led_by(learnt, "ours"), "a discovered agent may respond first");
        assert_eq!((1..).find(|_| again.is_led_by(named, "another")), Some(agents), "all configured agents must agree");
        assert!(again.nodes.is_empty());
    }
}

#[test]
fn workers_are_led_to_the_agents_themselves() {
    let (fleet, agents) = (World::with(&[(1, Active)]).fleet, "10.0.0.1:9780".parse().ok());
    let frontends = Frontends { name: "lb-1".to_owned(), agents, ..Frontends::default() };
    let servers = frontends.settings(&fleet, Path::new("/run")).live_servers();
    assert!(matches!(&servers[..], [one] if one.backend == "agents" && one.address.to_string() == "10.0.0.1:8780"));
}

#[test]
fn a_machine_that_has_the_address_of_a_dead_one_takes_its_place() {
    let mut world = World::with(&[(1, Active), (2, Active)]);
    let newcomer = || {
        let mut newcomer = member(2, Liveness::Alive, Active);
        newcomer.node = NodeId::new("dist-9").unwrap();
        newcomer
    };
    for _ in 0..10 {
        world.answer(vec![member(1, Liveness::Alive, Active), member(2, Liveness::Dead, Active), newcomer()]);
    }
    let names: Vec<&str> = world.fleet.nodes.keys().map(NodeId::as_str).collect();
    assert_eq!(names, ["dist-1", "dist-9"]);
}

#[test]
fn the_description_changes_with_the_settings_and_the_certificate_and_not_with_the_fleet() {
    let frontends = |name: &str| Frontends {
        name: name.to_owned(),
        distribution: Some("10.0.0.1:9554".parse().unwrap()),
        ..Frontends::default()
    };
    let of = |name, certificate| description(&frontends(name), Path::new("/run"), certificate).unwrap();
    assert_eq!(of("lb-1", "one"), of("lb-1", "one"));
    assert_ne!(of("lb-1", "one"), of("lb-2", "one"));
    assert_ne!(of("lb-1", "one"), of("lb-1", "its successor"));
}

#[test]
fn every_id_of_a_node_has_a_server_name_that_haproxy_takes() {
    let node = NodeId::new("a~b.c_d-1").unwrap();
    let name = server_name(&node);
    assert!(name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte)), "{name}");
    assert_eq!(node_of(&name), Some(node));
}
