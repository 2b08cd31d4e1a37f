//! Chooses the node for each connection. A background task polls the agents for membership and backend states, and
//! publishes the resulting node list to the rest of the proxy.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_rtsp::node::{self, Encryption, Node};
use mtxfleet_rtsp::{Counted, Load, Socket, Tickets};
use mtxfleet_wire::{Mono, NodeId, Role, Rtsps, rendezvous_score};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::agents::Agents;
use crate::fleet::Fleet;
use crate::words::{self, Word};

/// The same interval as HAProxy's agent checks.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// After a failed connection attempt, the node is tried last for this long.
const FAILED_FOR: Duration = Duration::from_secs(5);

/// The maximum number of nodes tried for one connection.
const MOST_TRIES: usize = 4;

/// The bounded-load factor. Once a node has this multiple of its fair share of connections, streams that hash to it go
/// to other nodes.
const OVER_SHARE: f64 = 1.5;

#[derive(Debug)]
pub(super) struct Nodes {
    /// This balancer's name.
    name: String,
    known: watch::Sender<Arc<Vec<Node>>>,
    cluster: watch::Sender<String>,
    /// The time of the last failed connection attempt to each node.
    failed: Mutex<HashMap<SocketAddr, Instant>>,
    /// The number of forwarded connections per node.
    pub(super) load: Load<SocketAddr>,
    /// Whether to send client addresses to nodes with the PROXY protocol.
    pub(super) send_proxy: bool,
    pub(super) tickets: Arc<Tickets>,
}

impl Nodes {
    pub(super) fn new(name: &str, send_proxy: bool) -> Self {
        let (known, cluster) = (watch::Sender::default(), watch::Sender::default());
        Self {
            name: name.to_owned(),
            known,
            cluster,
            failed: Mutex::default(),
            load: Load::default(),
            send_proxy,
            tickets: Arc::default(),
        }
    }

    pub(super) fn with_tickets(self, tickets: Tickets) -> Self {
        Self { tickets: Arc::new(tickets), ..self }
    }

    /// Creates a node list whose only distribution node is at `rtsp`.
    #[cfg(test)]
    pub(super) fn knowing(rtsp: SocketAddr) -> Arc<Self> {
        let (nodes, mut fleet) = (Self::new("lb-1", false), Fleet::example());
        fleet.nodes.values_mut().for_each(|node| node.rtsp = rtsp);
        nodes.tell(&fleet, &HashMap::new(), |_| true);
        Arc::new(nodes)
    }

    /// Polls the agents and updates the node list. Never returns.
    pub(super) async fn follow(&self, mut agents: Agents, mut fleet: Fleet) {
        let (mut said, began) = (HashMap::new(), Instant::now());
        self.tell(&fleet, &said, |_| true);
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let checks = fleet.nodes.iter().map(|(id, node)| (id.clone(), node.agent_check)).collect::<Vec<_>>();
            let (view, words) = tokio::join!(agents.ask(&fleet), words::ask(&self.name, checks.into_iter()));
            if let Ok(view) = view
                && fleet.is_led_by(agents.last(), &view.cluster)
            {
                fleet.hear(Mono(began.elapsed()), &view);
                fleet.forget(|_| false);
            }
            said.extend(words.clone());
            said.retain(|node, _| fleet.nodes.contains_key(node));
            self.tell(&fleet, &said, |node| words.contains_key(node));
        }
    }

    pub(super) fn tell(&self, fleet: &Fleet, said: &HashMap<NodeId, Word>, answers: impl Fn(&NodeId) -> bool) {
        let node = |(id, node): (&NodeId, &crate::fleet::Member)| {
            let word = said.get(id).copied().unwrap_or(Word { is_open: node.is_in_service(), weight: 100.0 });
            // A cached backend state must not override the fleet's newer report that the node is out of service.
            let is_open = word.is_open && (answers(id) || node.is_in_service());
            Node {
                id: id.clone(),
                role: node.role,
                rtsp: node.rtsp,
                encryption: node.encryption(),
                is_open: is_open && !node.is_down && node.is_heard(answers(id)),
                is_alive: node.has_agent(),
                answers: answers(id),
                weight: word.weight,
                agent: node.http().map(|address| {
                    let vouched = |fingerprint| Encryption::Vouched(Rtsps { port: address.port(), fingerprint });
                    (address, node.offers.agent.clone().map(vouched).unwrap_or_default())
                }),
            }
        };
        self.cluster.send_replace(fleet.cluster().to_owned());
        let nodes: Vec<Node> = fleet.nodes.iter().map(node).collect();
        self.known.send_if_modified(|known| {
            let differs = **known != nodes;
            if differs {
                let is_unverified = |node: &&Node| node.encryption == Encryption::AnyCertificate;
                let was_unverified = |node: &&Node| known.iter().filter(is_unverified).any(|old| old.id == node.id);
                for node in nodes.iter().filter(is_unverified).filter(|node| !was_unverified(node)) {
                    tracing::warn!(
                        node = %node.id,
                        "this TLS-only node announces no certificate fingerprint, so any certificate is accepted; upgrade its agent"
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
    pub(super) async fn are_known(&self) {
        // This cannot fail, because `self` owns the sender.
        _ = self.known.subscribe().wait_for(|nodes| !nodes.is_empty()).await;
    }

    pub(super) fn cluster(&self) -> String {
        self.cluster.borrow().clone()
    }

    /// Returns the distribution nodes in order of preference. The order is a rendezvous hash of `key`, so all readers
    /// of a stream prefer the same node.
    pub(super) fn in_order(&self, key: &str) -> Vec<Node> {
        let distributes = |node: &&Node| node.role == Role::Distribution;
        let mut nodes: Vec<Node> = self.known.borrow().iter().filter(distributes).cloned().collect();
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|_, at| at.elapsed() < FAILED_FOR);
        let load = |node: &Node| self.load.of(&node.rtsp);
        let open = nodes.iter().filter(|node| node.is_open);
        let (all, weights) = open.fold((0, 0.0), |(all, weights), node| (all + load(node) + 1, weights + node.weight));
        let is_full = |node: &Node| load(node) as f64 * weights > all as f64 * node.weight * OVER_SHARE;
        // The score is positive, so its bit pattern sorts in numeric order.
        let score = |node: &Node| Reverse(rendezvous_score(key, node.id.as_str(), node.weight).to_bits());
        nodes.sort_by_cached_key(|node| {
            (!node.is_open, !node.is_alive, failed.contains_key(&node.rtsp), is_full(node), score(node))
        });
        nodes
    }

/// Connects to the most preferred node that is reachable, on behalf of `client`.
    pub(super) async fn connect(&self, key: &str, client: SocketAddr) -> io::Result<(Socket, Counted, Node)> {
        let mut failed = io::Error::new(io::ErrorKind::NotConnected, "no distribution node is known yet");
        for node in self.in_order(key).into_iter().take(MOST_TRIES) {
            match node::open(node.rtsp, &node.encryption, self.told(client)).await {
                Ok(socket) => return Ok((socket, self.load.add(node.rtsp), node)),
                Err(error) => {
                    tracing::info!(node = %node.id, %error, "cannot connect to node");
                    self.failed(node.rtsp);
                    failed = error;
                }
            }
        }
        Err(failed)
    }

    /// Returns the credentials to send to the node at `address` for a client that presented `login`.
    pub(super) async fn credentials_at(
        &self,
        address: Option<SocketAddr>,
        login: (String, String),
    ) -> (String, String) {
        let node = self.known.borrow().iter().find(|node| Some(node.rtsp) == address).cloned();
        match node {
            Some(node) => self.tickets.credentials(&node, login).await,
            None => login,
        }
    }

    pub(super) fn failed(&self, node: SocketAddr) {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner).insert(node, Instant::now());
    }

    /// Returns the client address to send in a PROXY protocol header, if that is enabled.
    pub(super) fn told(&self, client: SocketAddr) -> Option<SocketAddr> {
        self.send_proxy.then_some(client)
    }

    /// Returns the encryption for the RTSP server at `address`. Fails for an unknown address, unless no known node uses
    /// a pinned certificate.
    pub(super) fn encryption_of(&self, address: Option<SocketAddr>) -> io::Result<Encryption> {
        let known = self.known.borrow();
        match known.iter().find(|node| Some(node.rtsp) == address) {
            Some(node) => Ok(node.encryption.clone()),
            None if known.iter().all(|node| !matches!(node.encryption, Encryption::Vouched(_))) => {
                Ok(Encryption::Plain)
            }
            None => Err(io::Error::other("the balancer has not discovered this node yet")),
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Liveness, NodeState};

    use super::*;
    use crate::fixtures::{member, view};

    /// Merges a response in which only the given nodes, out of three, are alive.
    fn hear(fleet: &mut Fleet, alive: &[u8]) {
        let liveness = |number| if alive.contains(&number) { Liveness::Alive } else { Liveness::Dead };
        let members = (1..=3).map(|number| member(number, liveness(number), NodeState::Active));
        fleet.hear(Mono::default(), &view(members.collect()));
    }

    fn open(fleet: &Fleet, answers: impl Fn(&NodeId) -> bool) -> Vec<bool> {
        let nodes = Nodes::new("lb-1", false);
        nodes.tell(fleet, &HashMap::new(), answers);
        nodes.watch().borrow().iter().map(|node| node.is_open).collect()
    }

    #[test]
    fn an_agent_that_is_cut_off_closes_no_node_but_its_own_and_one_that_is_frozen_is_closed_at_once() {
        let mut fleet = Fleet::default();
        hear(&mut fleet, &[1, 2, 3]);
        for _ in 0..3 {
            hear(&mut fleet, &[3]);
            assert_eq!(open(&fleet, |_| true)[..2], [true, true]);
            hear(&mut fleet, &[1, 2]);
            hear(&mut fleet, &[1, 2]);
            assert_eq!(open(&fleet, |_| true), [true, true, false]);
        }
        hear(&mut fleet, &[1, 3]);
        assert_eq!(open(&fleet, |node| node.as_str() != "dist-2"), [true, false, true]);
    }

    #[test]
    fn a_drained_node_is_closed_though_its_last_word_was_ready() {
        let (mut fleet, nodes) = (Fleet::default(), Nodes::new("lb-1", false));
        fleet.hear(Mono::default(), &view(vec![member(1, Liveness::Alive, NodeState::Offline)]));
        let said = fleet.nodes.keys().map(|id| (id.clone(), Word { is_open: true, weight: 100.0 })).collect();
        for answers in [true, false] {
            nodes.tell(&fleet, &said, |_| answers);
            assert_eq!(nodes.watch().borrow()[0].is_open, answers);
        }
    }

    #[test]
    fn nodes_that_are_known_from_before_take_cameras_until_an_agent_says_otherwise() {
        let mut fleet = Fleet::default();
        hear(&mut fleet, &[1, 2, 3]);
        let fleet = serde_json::from_str(&serde_json::to_string(&fleet).unwrap()).unwrap();
        assert_eq!(open(&fleet, |_| true), [true; 3]);
    }

    #[test]
    fn nodes_that_say_they_take_next_to_nobody_get_next_to_nobody_however_many_the_others_have() {
        let (nodes, mut fleet, mut said) = (Nodes::new("lb-1.zone-a", false), Fleet::example(), HashMap::new());
        let one = fleet.nodes.values().find(|node| node.role == Role::Distribution).expect("the example fleet has a distribution node").clone();
        fleet.nodes.clear();
        for (number, weight) in (1..).zip([100.0, 100.0, 1.0, 1.0, 1.0, 1.0]) {
            let (id, mut node) = (NodeId::new(format!("dist-{number}")).expect("valid"), one.clone());
            node.rtsp.set_port(number);
            fleet.nodes.insert(id.clone(), node);
            said.insert(id, Word { is_open: true, weight });
        }
        nodes.tell(&fleet, &said, |_| true);
        let (mut near, mut held) = (0, Vec::new());
        for stream in 0..300 {
            let first = nodes.in_order(&format!("cam{stream}")).swap_remove(0);
            assert!(first.is_open);
            near += usize::from(first.weight > 1.0);
            held.push(nodes.load.add(first.rtsp));
        }
        assert!(near >= 280, "{near} of 300");
    }
}
