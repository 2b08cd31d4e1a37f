//! Chooses the node for each connection. A background task polls the agents for membership and
//! backend states, and publishes the resulting node list to the rest of the proxy.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_connections::node::{Encryption, Node};
use mtxfleet_connections::presence::{self, Location};
use mtxfleet_connections::{ConnectionGuard, Load, SessionGrant, Tickets, node};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::{BalancerState, BasicCredentials, Mono, NodeId, Role, Rtsps, rendezvous_score};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::agents::Agents;
use crate::backend_state::{self, BackendState};
use crate::fleet::Fleet;

/// The interval at which the agents are polled for the fleet's nodes and their states. It is the
/// same as that of HAProxy's agent checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// After a failed connection attempt, the node is tried last for this long.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);

/// How long an owner is avoided after a connection has timed out. A firewall may block it, and
/// every attempt delays a viewer.
const OWNER_TIMEOUT_PENALTY: Duration = Duration::from_secs(60);

/// The maximum number of nodes tried for one connection.
const MAX_ATTEMPTS: usize = 4;

/// The bounded-load factor. Once a node has this multiple of its fair share of connections, streams
/// that hash to it go to other nodes.
const MAX_LOAD_FACTOR: f64 = 1.5;

#[derive(Debug)]
pub(super) struct Nodes {
    /// This balancer's name.
    name: String,
    known: watch::Sender<Arc<Vec<Node>>>,
    cluster: watch::Sender<String>,
    /// The nodes that have the same access rules as the distribution nodes.
    with_viewer_rules: watch::Sender<BTreeSet<NodeId>>,
    agent_checks: watch::Sender<Vec<(NodeId, SocketAddr)>>,
    /// The balancer's state, which is sent to the agents with each agent check. A process that has
    /// been replaced by a newer one sends none.
    balancer_state: watch::Sender<Option<BalancerState>>,
    /// Until when each node is avoided after a failed connection attempt.
    failed: Mutex<HashMap<SocketAddr, Instant>>,
    /// The number of forwarded connections per node.
    pub(super) load: Load<SocketAddr>,
    /// Whether to send client addresses to nodes with the PROXY protocol.
    pub(super) send_proxy: bool,
    /// Whether an agent accepted the last report, which requires a valid worker token.
    pub(super) is_reporting: std::sync::atomic::AtomicBool,
    /// Set while some stream changes its owner without a drain.
    pub(super) owners_change: std::sync::atomic::AtomicBool,
    pub(super) tickets: Arc<Tickets>,
    /// The cameras that this process holds.
    pub(super) publishing: std::sync::OnceLock<Arc<mtxfleet_ingest::Publishing>>,
    rtmp_port: u16,
    distribution_rtmp_port: u16,
}

impl Nodes {
    pub(super) fn new(name: &str, send_proxy: bool) -> Self {
        let known = watch::Sender::default();
        let cluster = watch::Sender::default();
        Self {
            name: name.to_owned(),
            known,
            cluster,
            agent_checks: watch::Sender::default(),
            balancer_state: watch::Sender::default(),
            failed: Mutex::default(),
            with_viewer_rules: watch::Sender::default(),
            load: Load::default(),
            send_proxy,
            is_reporting: false.into(),
            owners_change: false.into(),
            tickets: Arc::default(),
            publishing: std::sync::OnceLock::new(),
            rtmp_port: 0,
            distribution_rtmp_port: 0,
        }
    }

    pub(super) fn with_tickets(self, tickets: Tickets) -> Self {
        Self {
            tickets: Arc::new(tickets),
            ..self
        }
    }

    pub(super) fn with_rtmp_ports(self, rtmp_port: u16, distribution_rtmp_port: u16) -> Self {
        Self {
            rtmp_port,
            distribution_rtmp_port,
            ..self
        }
    }

    /// Creates a node list whose only distribution node is at `rtsp`.
    #[cfg(test)]
    pub(super) fn with_node(rtsp: SocketAddr) -> Arc<Self> {
        let nodes = Self::new("lb-1", false);
        let mut fleet = Fleet::example();
        fleet.nodes.values_mut().for_each(|node| node.rtsp = rtsp);
        nodes.update(&fleet, &HashMap::new(), |_| true);
        Arc::new(nodes)
    }

    /// Polls the agents and updates the node list. Never returns.
    pub(super) async fn poll_forever(&self, mut agents: Agents, mut fleet: Fleet) {
        let mut states = HashMap::new();
        let began = Instant::now();
        self.update(&fleet, &states, |_| true);
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;
            self.agent_checks.send_replace(
                fleet
                    .nodes
                    .iter()
                    .map(|(id, node)| (id.clone(), node.agent_check))
                    .collect(),
            );

            let (view, responses) = tokio::join!(agents.poll(&fleet), self.check_agents());
            if let Ok(view) = view
                && fleet.accepts_response_from(agents.last(), &view)
            {
                fleet.merge(Mono(began.elapsed()), &view);
                fleet.forget(|_| false);
                self.with_viewer_rules
                    .send_replace(super::owners::with_viewer_rules(&view));
            }
            agents.remove_displaced(&mut fleet);

            states.extend(responses.clone());
            states.retain(|node, _| fleet.nodes.contains_key(node));
            self.update(&fleet, &states, |node| responses.contains_key(node));
        }
    }

    pub(super) fn set_balancer_state(&self, state: Option<BalancerState>) {
        self.balancer_state.send_replace(state);
    }

    /// Asks every agent for its backend state, which also tells it this balancer's state.
    pub(super) async fn check_agents(&self) -> HashMap<NodeId, BackendState> {
        let agents = self.agent_checks.borrow().clone();
        let own_state = *self.balancer_state.borrow();
        backend_state::poll_all(
            &self.name,
            own_state,
            self.publishing.get().cloned(),
            agents.into_iter(),
        )
        .await
    }

    pub(super) fn update(
        &self,
        fleet: &Fleet,
        states: &HashMap<NodeId, BackendState>,
        is_responding: impl Fn(&NodeId) -> bool,
    ) {
        let node = |(id, node): (&NodeId, &crate::fleet::Member)| {
            let state = states.get(id).copied().unwrap_or(BackendState {
                is_open: node.is_in_service(),
                weight: 100.0,
            });

            // A cached backend state must not override the fleet's newer report that the node is
            // out of service.
            let is_open = state.is_open && (is_responding(id) || node.is_in_service());
            Node {
                id: id.clone(),
                role: node.role,
                rtsp: node.rtsp,
                encryption: node.encryption(),
                is_open: is_open && !node.is_down && node.was_seen_recently(is_responding(id)),
                is_alive: node.has_agent(),
                is_responding: is_responding(id),
                weight: state.weight,
                leaving: node
                    .leaving
                    .iter()
                    .filter(|_| node.has_agent())
                    .map(|(stream, to)| (stream.to_string(), to.clone()))
                    .collect(),
                rtmp: node.rtmp(match node.role {
                    Role::Ingestion => self.rtmp_port,
                    Role::Distribution => self.distribution_rtmp_port,
                }),
                agent: node.http().map(|address| {
                    let pinned = |fingerprint| {
                        Encryption::Pinned(Rtsps {
                            port: address.port(),
                            fingerprint,
                        })
                    };
                    (
                        address,
                        node.offers.agent.clone().map(pinned).unwrap_or_default(),
                    )
                }),
            }
        };

        self.cluster.send_replace(fleet.cluster().to_owned());
        let nodes: Vec<Node> = fleet.nodes.iter().map(node).collect();
        self.known.send_if_modified(|known| {
            let differs = **known != nodes;
            if differs {
                let is_unverified = |node: &&Node| node.encryption == Encryption::AnyCertificate;
                let was_unverified = |node: &&Node| {
                    known
                        .iter()
                        .filter(is_unverified)
                        .any(|old| old.id == node.id)
                };
                for node in nodes
                    .iter()
                    .filter(is_unverified)
                    .filter(|node| !was_unverified(node))
                {
                    tracing::warn!(
                        node = %node.id,
                        "this TLS-only node announces no certificate fingerprint, so any \
                         certificate is accepted; upgrade its agent"
                    );
                }

                *known = Arc::new(nodes);
            }

            differs
        });
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<Vec<Node>>> {
        self.known.subscribe()
    }

    /// Waits until at least one node is known.
    pub(super) async fn wait_until_known(&self) {
        // This cannot fail, because `self` owns the sender.
        _ = self
            .known
            .subscribe()
            .wait_for(|nodes| !nodes.is_empty())
            .await;
    }

    pub(super) fn cluster(&self) -> String {
        self.cluster.borrow().clone()
    }

    /// Returns the distribution nodes in order of preference. The order is a rendezvous hash of
    /// `key`, so all readers of a stream prefer the same node.
    pub(super) fn ranked(&self, key: &str) -> Vec<Node> {
        let distributes = |node: &&Node| node.role == Role::Distribution;
        let mut nodes: Vec<Node> = self
            .known
            .borrow()
            .iter()
            .filter(distributes)
            .cloned()
            .collect();
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|_, until| Instant::now() < *until);

        let load = |node: &Node| self.load.count(&node.rtsp);
        let open = nodes.iter().filter(|node| node.is_open);
        let (all, weights) = open.fold((0, 0.0), |(all, weights), node| {
            (all + load(node) + 1, weights + node.weight)
        });
        let is_full =
            |node: &Node| load(node) as f64 * weights > all as f64 * node.weight * MAX_LOAD_FACTOR;

        // The score is positive, so its bit pattern sorts in numeric order.
        let score =
            |node: &Node| Reverse(rendezvous_score(key, node.id.as_str(), node.weight).to_bits());
        nodes.sort_by_cached_key(|node| {
            (
                !node.is_open,
                !node.is_alive,
                failed.contains_key(&node.rtsp),
                is_full(node),
                score(node),
            )
        });

        nodes
    }

    /// Connects to `owner`, or else to the most preferred distribution node that is reachable, on
    /// behalf of `client`.
    pub(super) async fn connect(
        &self,
        owner: Option<Node>,
        key: &str,
        client: SocketAddr,
    ) -> io::Result<(Socket, ConnectionGuard, Node)> {
        let mut failed = io::Error::new(
            io::ErrorKind::NotConnected,
            "no distribution node is known yet",
        );
        for node in owner.into_iter().chain(self.ranked(key)).take(MAX_ATTEMPTS) {
            match node::open(node.rtsp, &node.encryption, self.proxied_address(client)).await {
                Ok(socket) => return Ok((socket, self.load.add(node.rtsp), node)),
                Err(error) => {
                    tracing::info!(node = %node.id, %error, "cannot connect to node");
                    self.mark_failed(node.rtsp, error.kind());
                    failed = error;
                }
            }
        }

        Err(failed)
    }

    /// Returns the credentials to send to the node at `address` for a client that presented
    /// `login`.
    pub(super) async fn credentials_at(
        &self,
        address: Option<SocketAddr>,
        login: (String, String),
    ) -> (String, String) {
        let node = self
            .known
            .borrow()
            .iter()
            .find(|node| Some(node.rtsp) == address)
            .cloned();
        match node {
            Some(node) => self.tickets.credentials(&node, login).await,
            None => login,
        }
    }

    /// Returns the credentials with which the node at `address` accepts the holder of `grant`.
    pub(super) async fn renew_at(
        &self,
        address: SocketAddr,
        grant: Option<&SessionGrant>,
    ) -> Option<BasicCredentials> {
        let node = self
            .known
            .borrow()
            .iter()
            .find(|node| node.rtsp == address)
            .cloned()?;
        self.tickets.renew(&node, grant?).await
    }
    /// Adds a connection that was inherited from the previous process to its node's load. `peer` is
    /// the node's plain or TLS address.
    pub(super) fn count_connection_to(&self, peer: SocketAddr) -> Option<ConnectionGuard> {
        let has_peer = |node: &&Node| match &node.encryption {
            Encryption::Pinned(tls) if peer == SocketAddr::new(node.rtsp.ip(), tls.port) => true,
            _ => peer == node.rtsp,
        };
        self.known
            .borrow()
            .iter()
            .find(has_peer)
            .map(|node| self.load.add(node.rtsp))
    }

    pub(super) fn mark_failed(&self, address: SocketAddr, error: io::ErrorKind) {
        let is_owner = self
            .known
            .borrow()
            .iter()
            .any(|node| node.rtsp == address && node.role == Role::Ingestion);
        let penalty = if is_owner && error == io::ErrorKind::TimedOut {
            OWNER_TIMEOUT_PENALTY
        } else {
            FAILURE_PENALTY
        };

        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|_, until| Instant::now() < *until);
        failed.insert(address, Instant::now() + penalty);
    }

    /// Returns a node, unless it is unknown or a connection to it has recently failed.
    pub(super) fn reachable(&self, id: &NodeId) -> Option<Node> {
        let node = self
            .known
            .borrow()
            .iter()
            .find(|node| node.id == *id)
            .cloned()?;
        let failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed
            .get(&node.rtsp)
            .is_none_or(|until| *until <= Instant::now())
            .then_some(node)
    }

    pub(super) async fn locate(&self, stream: &str) -> Location {
        let nodes = self.known.borrow().clone();
        presence::locate(&self.tickets.agents, &nodes, stream).await
    }

    pub(super) fn admits_viewers(&self, node: &NodeId) -> bool {
        self.with_viewer_rules.borrow().contains(node)
    }

    /// Returns the client address to send in a PROXY protocol header, if that is enabled.
    pub(super) fn proxied_address(&self, client: SocketAddr) -> Option<SocketAddr> {
        self.send_proxy.then_some(client)
    }

    /// Returns the encryption to use for the RTSP server at `address`. If the address is unknown
    /// and any known node uses a pinned certificate, this fails.
    pub(super) fn encryption_of(&self, address: Option<SocketAddr>) -> io::Result<Encryption> {
        let known = self.known.borrow();
        match known.iter().find(|node| Some(node.rtsp) == address) {
            Some(node) => Ok(node.encryption.clone()),
            None if known
                .iter()
                .all(|node| !matches!(node.encryption, Encryption::Pinned(_))) =>
            {
                Ok(Encryption::Plain)
            }
            None => Err(io::Error::other(
                "the balancer has not discovered this node yet",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Liveness, NodeState};

    use super::*;
    use crate::fixtures::{member, view};

    /// Merges a response in which only the given nodes, out of three, are alive.
    fn report_alive(fleet: &mut Fleet, alive: &[u8]) {
        let liveness = |number| {
            if alive.contains(&number) {
                Liveness::Alive
            } else {
                Liveness::Dead
            }
        };
        let members = (1..=3).map(|number| member(number, liveness(number), NodeState::Active));
        fleet.merge(Mono::default(), &view(members.collect()));
    }

    fn open(fleet: &Fleet, is_responding: impl Fn(&NodeId) -> bool) -> Vec<bool> {
        let nodes = Nodes::new("lb-1", false);
        nodes.update(fleet, &HashMap::new(), is_responding);
        nodes
            .watch()
            .borrow()
            .iter()
            .map(|node| node.is_open)
            .collect()
    }

    #[test]
    fn partitioned_agent_closes_only_its_own_node_and_frozen_node_closes_immediately() {
        let mut fleet = Fleet::default();
        report_alive(&mut fleet, &[1, 2, 3]);
        for _ in 0..3 {
            report_alive(&mut fleet, &[3]);
            assert_eq!(open(&fleet, |_| true)[..2], [true, true]);
            report_alive(&mut fleet, &[1, 2]);
            report_alive(&mut fleet, &[1, 2]);
            assert_eq!(open(&fleet, |_| true), [true, true, false]);
        }

        report_alive(&mut fleet, &[1, 3]);
        assert_eq!(
            open(&fleet, |node| node.as_str() != "dist-2"),
            [true, false, true]
        );
    }

    #[test]
    fn drained_node_is_closed_despite_a_stale_ready_state() {
        let mut fleet = Fleet::default();
        let nodes = Nodes::new("lb-1", false);
        fleet.merge(
            Mono::default(),
            &view(vec![member(1, Liveness::Alive, NodeState::Offline)]),
        );

        let states = fleet
            .nodes
            .keys()
            .map(|id| {
                (
                    id.clone(),
                    BackendState {
                        is_open: true,
                        weight: 100.0,
                    },
                )
            })
            .collect();

        for is_responding in [true, false] {
            nodes.update(&fleet, &states, |_| is_responding);
            assert_eq!(nodes.watch().borrow()[0].is_open, is_responding);
        }
    }

    #[test]
    fn saved_nodes_are_open_until_an_agent_reports_otherwise() {
        let mut fleet = Fleet::default();
        report_alive(&mut fleet, &[1, 2, 3]);
        let fleet = serde_json::from_str(&serde_json::to_string(&fleet).unwrap()).unwrap();
        assert_eq!(open(&fleet, |_| true), [true; 3]);
    }

    #[test]
    fn low_weight_nodes_get_few_connections_under_load() {
        let nodes = Nodes::new("lb-1.zone-a", false);
        let mut fleet = Fleet::example();
        let mut states = HashMap::new();
        let one = fleet
            .nodes
            .values()
            .find(|node| node.role == Role::Distribution)
            .expect("the example fleet has a distribution node")
            .clone();
        fleet.nodes.clear();

        for (number, weight) in (1..).zip([100.0, 100.0, 1.0, 1.0, 1.0, 1.0]) {
            let id = NodeId::new(format!("dist-{number}")).expect("valid");
            let mut node = one.clone();
            node.rtsp.set_port(number);
            fleet.nodes.insert(id.clone(), node);
            states.insert(
                id,
                BackendState {
                    is_open: true,
                    weight,
                },
            );
        }

        nodes.update(&fleet, &states, |_| true);
        let mut near = 0;
        let mut held = Vec::new();
        for stream in 0..300 {
            let first = nodes.ranked(&format!("cam{stream}")).swap_remove(0);
            assert!(first.is_open);
            near += usize::from(first.weight > 1.0);
            held.push(nodes.load.add(first.rtsp));
        }
        assert!(near >= 280, "{near} of 300");
    }
}
