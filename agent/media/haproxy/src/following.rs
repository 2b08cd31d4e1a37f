//! What a running HAProxy is told so that it follows the fleet.
//!
//! | HAProxy has | the fleet says | told |
//! |---|---|---|
//! | no such server | a node | add it, with its checks; its agent's first `ready` opens it |
//! | a server that is open | drained, for longer than an agent's word takes | `drain`: its agent is away |
//! | closed, by the fleet | in service, for longer than an agent's word takes | `ready`: it did not hear the agent's |
//! | closed, while the fleet had the node in service | in service | nothing: an operator did that |
//! | another address, or port of the agent's word | | these |
//! | a server | no such node | `maint`, until the next reload |
//!
//! No server is deleted: HAProxy may crash where somebody is still connected to it, or is about to be (2.6.12 does, and others before the
//! middle of 2026).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fleet::{Fleet, Member, node_of};
use mtxfleet_wire::Mono;
use serde::{Deserialize, Serialize};

use crate::live::{InitialState, Server};

/// The agent itself tells HAProxy within a second, and the fleet hears of it within another. What still differs then is mended.
const PATIENCE: Duration = Duration::from_secs(3);

/// Backend and server.
pub type Slot = (String, String);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Following {
    /// Servers that are closed since the fleet wanted it. Others that are closed an operator closed.
    closed: BTreeSet<Slot>,
    /// Since when HAProxy differs from the fleet.
    #[serde(skip)]
    differs: BTreeMap<Slot, Mono>,
}

impl Following {
    /// Commands for HAProxy's runtime API, in order.
    pub fn step(&mut self, now: Mono, fleet: &Fleet, wanted: &[LiveServer], live: &[Server]) -> Vec<String> {
        let live: BTreeMap<Slot, &Server> = live.iter().map(|server| (place(server), server)).collect();
        let wanted = with_nodes(wanted, fleet);
        self.closed.retain(|place| wanted.contains_key(place) || live.contains_key(place));
        self.differs.retain(|place, _| live.contains_key(place));
        let mut orders = Vec::new();
        for (place, (server, node)) in &wanted {
            match live.get(place) {
                // Whether it speaks TLS cannot be changed later.
                None if node.tls.is_none() => {}
                None => orders.extend(self.add(place, server)),
                Some(live) if live.is_elsewhere(server) => orders.extend(readdress(place, server)),
                Some(live) => orders.extend(self.adjust(now, place, node, live, fleet.is_fresh(now))),
            }
        }
        for (place, server) in live.iter().filter(|(place, _)| !wanted.contains_key(*place)) {
            // Its node may come back.
            self.closed.insert(place.clone());
            if !server.is_in_maintenance() {
                orders.extend(end(place));
            }
        }
        orders
    }

    /// For the file with the state that servers start in.
    pub fn starts<'a>(&self, fleet: &'a Fleet, wanted: &'a [LiveServer], live: &'a [Server]) -> Vec<InitialState<'a>> {
        let live: BTreeMap<Slot, &Server> = live.iter().map(|server| (place(server), server)).collect();
        let start = |(place, (server, node))| InitialState {
            server,
            node,
            live: live.get(&place).copied(),
            closed_by_fleet: self.closed.contains(&place),
        };
        with_nodes(wanted, fleet).into_iter().map(start).collect()
    }

    fn add(&mut self, place: &Slot, server: &LiveServer) -> [String; 3] {
        self.closed.insert(place.clone());
        let [health, agent] = with_checks(place);
        [server.add.clone(), health, agent]
    }

    fn adjust(&mut self, now: Mono, place: &Slot, node: &Member, live: &Server, is_fresh: bool) -> Vec<String> {
        match (live.is_closed(), node.is_in_service()) {
            (_, false) => _ = self.closed.insert(place.clone()),
            (false, true) => _ = self.closed.remove(place),
            _ => {}
        }
        let word = match (live.is_closed(), node.is_in_service()) {
            (false, false) if is_fresh => "drain",
            (true, true) if is_fresh && node.has_agent() && self.closed.contains(place) => "ready",
            _ => {
                self.differs.remove(place);
                return Vec::new();
            }
        };
        let since = *self.differs.entry(place.clone()).or_insert(now);
        if now.since(since) < PATIENCE {
            return Vec::new();
        }
        let (backend, name) = place;
        // One that was added right before this program ended may be without checks.
        let checks = with_checks(place).into_iter().filter(|_| word == "ready");
        checks.chain([format!("set server {backend}/{name} state {word}")]).collect()
    }
}

fn place(server: &Server) -> Slot {
    (server.backend.clone(), server.name.clone())
}

fn with_nodes<'a>(wanted: &'a [LiveServer], fleet: &'a Fleet) -> BTreeMap<Slot, (&'a LiveServer, &'a Member)> {
    let node = |server: &LiveServer| fleet.nodes.get(&node_of(&server.name)?);
    let with_node =
        |server: &'a LiveServer| Some(((server.backend.to_owned(), server.name.clone()), (server, node(server)?)));
    wanted.iter().filter_map(with_node).collect()
}

fn with_checks((backend, name): &Slot) -> [String; 2] {
    [format!("enable health {backend}/{name}"), format!("enable agent {backend}/{name}")]
}

/// An agent's word could open it again, so its checks end first.
fn end((backend, name): &Slot) -> [String; 3] {
    ["disable agent ?", "disable health ?", "set server ? state maint"]
        .map(|command| command.replace('?', &format!("{backend}/{name}")))
}

fn readdress((backend, name): &Slot, server: &LiveServer) -> [String; 2] {
    let (address, agent) = (server.address, server.agent);
    [
        format!("set server {backend}/{name} agent-addr {} port {}", agent.ip(), agent.port()),
        format!("set server {backend}/{name} addr {} port {}", address.ip(), address.port()),
    ]
}
