//! Computes the runtime API commands that bring a running HAProxy's servers in line with the fleet.
//!
//! | Server in HAProxy | Node in the fleet | Command |
//! |---|---|---|
//! | missing | exists | add the server with its checks; the agent's first `ready` opens it |
//! | open | drained for longer than the grace period | `drain`, because the agent is down and cannot report it |
//! | closed by the fleet | in service for longer than the grace period | `ready`, because HAProxy missed the agent's |
//! | closed while the node was in service | in service | none, because an operator closed it |
//! | has a different address or agent port | exists | set the new address and port |
//! | exists | missing | `maint`, until the next reload |
//!
//! Servers are never deleted, because HAProxy can crash if a client is connected or connecting to
//! one. This affects 2.6.12 and other releases from before mid-2026.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fleet::{Fleet, Member, node_of};
use mtxfleet_wire::Mono;
use serde::{Deserialize, Serialize};

use crate::live::{InitialState, Server};

/// How long HAProxy may disagree with the fleet before it is corrected. The agent normally updates
/// HAProxy within a second, and the fleet within another.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The names of a backend and of one of its servers.
pub type Slot = (String, String);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Reconciler {
    /// The servers that are in drain or maintenance because of their node's state in the fleet. If
    /// any other server is in those states, an operator put it there.
    closed: BTreeSet<Slot>,
    /// Since when each server's state has differed from the fleet's.
    #[serde(skip)]
    differs: BTreeMap<Slot, Mono>,
}

impl Reconciler {
    /// Returns the commands to send to HAProxy's runtime API, in order.
    pub fn step(
        &mut self,
        now: Mono,
        fleet: &Fleet,
        wanted: &[LiveServer],
        live: &[Server],
    ) -> Vec<String> {
        let live: BTreeMap<Slot, &Server> = live
            .iter()
            .map(|server| (slot_of(server), server))
            .collect();
        let wanted = with_nodes(wanted, fleet);
        self.closed
            .retain(|place| wanted.contains_key(place) || live.contains_key(place));
        self.differs.retain(|place, _| live.contains_key(place));

        let mut commands = Vec::new();
        for (place, (server, node)) in &wanted {
            match live.get(place) {
                // Do not add the server until it is known whether its node uses TLS, because
                // HAProxy cannot change that setting afterwards.
                None if node.tls.is_none() => {}
                None => commands.extend(self.add(place, server)),
                Some(live) if live.has_moved(server) => commands.extend(readdress(place, server)),
                Some(live) => {
                    commands.extend(self.adjust(now, place, node, live, fleet.is_fresh(now)))
                }
            }
        }

        for (place, server) in live
            .iter()
            .filter(|(place, _)| !wanted.contains_key(*place))
        {
            // Record that the fleet's state, and not an operator, put the server into maintenance.
            // The server is then enabled again if its node returns.
            self.closed.insert(place.clone());
            if !server.is_in_maintenance() {
                commands.extend(retire(place));
            }
        }
        commands
    }

    /// Returns the state in which each server should start, for the server state file.
    pub fn initial_states<'a>(
        &mut self,
        fleet: &'a Fleet,
        wanted: &'a [LiveServer],
        live: &'a [Server],
    ) -> Vec<InitialState<'a>> {
        let live: BTreeMap<Slot, &Server> = live
            .iter()
            .map(|server| (slot_of(server), server))
            .collect();
        let wanted = with_nodes(wanted, fleet);
        // The state file closes these servers. Their nodes may return before HAProxy is first
        // polled, and the servers would then look as if an operator had closed them.
        let drained = wanted.iter().filter(|(_, (_, node))| !node.is_in_service());
        self.closed.extend(drained.map(|(place, _)| place.clone()));

        let start = |(place, (server, node))| InitialState {
            server,
            node,
            live: live.get(&place).copied(),
            closed_by_fleet: self.closed.contains(&place),
        };
        wanted.into_iter().map(start).collect()
    }

    fn add(&mut self, place: &Slot, server: &LiveServer) -> [String; 3] {
        self.closed.insert(place.clone());
        let [health, agent] = with_checks(place);
        [server.add.clone(), health, agent]
    }

    fn adjust(
        &mut self,
        now: Mono,
        place: &Slot,
        node: &Member,
        live: &Server,
        is_fresh: bool,
    ) -> Vec<String> {
        match (live.is_closed(), node.is_in_service()) {
            (_, false) => _ = self.closed.insert(place.clone()),
            (false, true) => _ = self.closed.remove(place),
            _ => {}
        }

        let state = match (live.is_closed(), node.is_in_service()) {
            (false, false) if is_fresh => "drain",
            (true, true) if is_fresh && node.has_agent() && self.closed.contains(place) => "ready",
            _ => {
                self.differs.remove(place);
                return Vec::new();
            }
        };
        let since = *self.differs.entry(place.clone()).or_insert(now);
        if now.since(since) < GRACE_PERIOD {
            return Vec::new();
        }

        let (backend, name) = place;
        // A server that was added just before this program stopped may not have its checks enabled.
        let checks = with_checks(place).into_iter().filter(|_| state == "ready");
        checks
            .chain([format!("set server {backend}/{name} state {state}")])
            .collect()
    }
}

fn slot_of(server: &Server) -> Slot {
    (server.backend.clone(), server.name.clone())
}

fn with_nodes<'a>(
    wanted: &'a [LiveServer],
    fleet: &'a Fleet,
) -> BTreeMap<Slot, (&'a LiveServer, &'a Member)> {
    let node = |server: &LiveServer| fleet.nodes.get(&node_of(&server.name)?);
    let with_node = |server: &'a LiveServer| {
        Some((
            (server.backend.to_owned(), server.name.clone()),
            (server, node(server)?),
        ))
    };
    wanted.iter().filter_map(with_node).collect()
}

fn with_checks((backend, name): &Slot) -> [String; 2] {
    [
        format!("enable health {backend}/{name}"),
        format!("enable agent {backend}/{name}"),
    ]
}

/// Puts a server into maintenance. Its checks are disabled first, because an agent's response could
/// reopen it.
fn retire((backend, name): &Slot) -> [String; 3] {
    [
        "disable agent ?",
        "disable health ?",
        "set server ? state maint",
    ]
    .map(|command| command.replace('?', &format!("{backend}/{name}")))
}

fn readdress((backend, name): &Slot, server: &LiveServer) -> [String; 2] {
    let address = server.address;
    let agent = server.agent;
    [
        format!(
            "set server {backend}/{name} agent-addr {} port {}",
            agent.ip(),
            agent.port()
        ),
        format!(
            "set server {backend}/{name} addr {} port {}",
            address.ip(),
            address.port()
        ),
    ]
}
