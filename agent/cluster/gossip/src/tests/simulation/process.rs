//! One simulated agent. A reduced model of chitchat spreads heartbeats and reports, and the real
//! failure detector and fleet view run on top of it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use mtxfleet_leader::Fleet;
use mtxfleet_leader::fleet_view::{Change, Peer};
use mtxfleet_leader::random::Random;
use mtxfleet_wire::{Liveness, LoadReport, Mono, NodeId, ServerHealth, UnixMillis};

use super::super::detector::{Detector, PeerHeartbeat};
use super::super::probe::{NodeRun, Probe, Received};
use super::super::seal::Sender;
use super::schedule::{MS, Micros, SECOND};

/// These intervals match the agent's defaults.
pub const ROUND: Micros = 200 * MS;
pub const POLL: Micros = 100 * MS;
pub const REPORT: Micros = SECOND;
const DEAD_AFTER: Duration = Duration::from_secs(4);
/// The number of gossip partners per round, as in chitchat.
const PARTNERS: usize = 3;
/// A peer remains a gossip partner for this long after its last heartbeat. The simulation uses this
/// instead of chitchat's phi accrual failure detector.
const PARTNER_FOR: Micros = 2 * SECOND;
/// One gossip round in this many carries an update. Updates end this node's idle mode, in which it
/// skips most handshakes.
const ROUNDS_PER_UPDATE: u64 = 200;
pub const SEEDS: usize = 3;
/// The number of rounds between contacts with a seed. It matches the constant in `seeds.rs`.
const ROUNDS_BETWEEN_SEEDS: u32 = 10;
/// The intervals at which `report_peers` sends the peer list.
const METRICS_INTERVAL: Micros = SECOND;
const SUSPECT_INTERVAL: Micros = 250 * MS;

/// What one node knows about another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The peer's generation, or 0 if the peer is unknown.
    pub generation: u32,
    pub heartbeat: u32,
    /// The sequence number of the peer's latest report.
    pub report: u32,
}

pub type Digest = Rc<[PeerState]>;

#[derive(Debug, Clone)]
pub enum Message {
    Syn(Digest),
    SynAck(Digest),
    Ack(Digest),
    Probe(Sender, Probe),
}

/// The nodes that each gossiped report lists as suspected, indexed by the reporting node and the
/// report number.
pub type Reports = Vec<Vec<Rc<[NodeId]>>>;

pub struct Process {
    pub me: usize,
    sender: Sender,
    pub known: Vec<PeerState>,
    risen_at: Vec<Micros>,
    detector: Detector,
    fleet: Fleet,
    polled_at: Micros,
    passed_on_at: Micros,
    pending: bool,
    begun: u64,
    /// This node's view of each node's liveness, or `None` for unknown nodes.
    pub liveness: Vec<Option<Liveness>>,
    pub out: Vec<(usize, Message)>,
}

pub fn name(node: usize) -> NodeId {
    NodeId::new(format!("n{node:02}")).expect("a node's name")
}

fn address(node: usize) -> SocketAddr {
    ([127, 0, 0, 1], 1 + node as u16).into()
}

impl Process {
    pub fn start(me: usize, nodes: usize, generation: u32, now: Micros, random: u64) -> Self {
        let mut known = vec![PeerState::default(); nodes];
        known[me] = PeerState {
            generation,
            heartbeat: 1,
            report: 0,
        };

        let sender = Sender {
            node: name(me),
            address: address(me),
            generation: generation.into(),
        };
        let subject = NodeRun {
            node: sender.node.clone(),
            generation: sender.generation,
        };
        Self {
            me,
            sender,
            known,
            risen_at: vec![0; nodes],
            detector: Detector::new(subject, Duration::from_micros(ROUND), random),
            fleet: Fleet::new(name(me), DEAD_AFTER),
            polled_at: now,
            passed_on_at: now,
            pending: false,
            begun: 0,
            liveness: vec![None; nodes],
            out: Vec::new(),
        }
    }

    /// Runs one gossip round. Like chitchat, it contacts three live peers and sometimes a dead one.
    /// Like the seeder, it contacts all seeds while no peer is alive, and one seed occasionally
    /// after that.
    pub fn round(&mut self, now: Micros, random: &mut Random) {
        self.known[self.me].heartbeat += 1;
        let digest: Digest = self.known.as_slice().into();
        let others = (0..self.known.len())
            .filter(|other| *other != self.me && self.known[*other].generation > 0);
        let (mut live, dead): (Vec<usize>, Vec<usize>) = others.partition(|other| {
            now < self.risen_at[*other] + PARTNER_FOR && self.risen_at[*other] > 0
        });
        let lives = live.len() as u64;
        let deaths = dead.len() as u64;
        let mut seeds: Vec<usize> = (0..self.known.len().min(SEEDS))
            .filter(|seed| !live.contains(seed))
            .collect();

        seeds.retain(|seed| *seed != self.me);
        if lives == 0 {
            live.clone_from(&dead);
        }

        let mut partners = Vec::with_capacity(PARTNERS + 2);
        for _ in 0..PARTNERS.min(live.len()) {
            partners.push(live.swap_remove(random.below(live.len() as u64) as usize));
        }

        if deaths > 0 && random.below(lives + 1) < deaths {
            partners.push(random.one_of(&dead));
        }
        if lives == 0 {
            partners.extend(seeds);
        } else if self.known[self.me]
            .heartbeat
            .is_multiple_of(ROUNDS_BETWEEN_SEEDS)
            && !seeds.is_empty()
        {
            partners.push(random.one_of(&seeds));
        }

        if random.below(ROUNDS_PER_UPDATE) == 0 {
            self.detector.pace.wake();
        }
        partners.retain(|_| {
            self.begun += 1;
            self.begun
                .is_multiple_of(self.detector.pace.handshakes_to_skip() + 1)
        });
        self.out.extend(
            partners
                .into_iter()
                .map(|partner| (partner, Message::Syn(Rc::clone(&digest)))),
        );
    }

    pub fn take(&mut self, now: Micros, from: usize, message: Message) {
        match message {
            Message::Syn(digest) => {
                self.learn(now, &digest, true, false);
                self.out
                    .push((from, Message::SynAck(self.known.as_slice().into())));
            }
            Message::SynAck(digest) => {
                self.learn(now, &digest, true, true);
                self.out
                    .push((from, Message::Ack(self.known.as_slice().into())));
            }
            Message::Ack(digest) => self.learn(now, &digest, false, true),
            // Answer pings immediately, as the transport does.
            Message::Probe(_, Probe::Ping { nonce, node }) => {
                if node == self.sender.node {
                    self.out.push((
                        from,
                        Message::Probe(self.sender.clone(), Probe::Pong { nonce }),
                    ));
                }
            }
            Message::Probe(from, probe) => {
                self.pending |= self.detector.receive(Received { from, probe });
                self.send_probes();
            }
        }
    }

    fn learn(&mut self, now: Micros, digest: &[PeerState], heartbeats: bool, reports: bool) {
        for (node, received) in digest.iter().enumerate() {
            let known = &mut self.known[node];
            if node == self.me || received.generation < known.generation {
                continue;
            }
            if received.generation > known.generation {
                if !heartbeats {
                    continue;
                }
                *known = PeerState {
                    report: 0,
                    ..*received
                };
                continue;
            }

            if heartbeats && received.heartbeat > known.heartbeat {
                known.heartbeat = received.heartbeat;
                self.risen_at[node] = now;
            }
            if reports {
                known.report = known.report.max(received.report);
            }
        }
    }

    /// Polls all peers and returns the changes in their liveness.
    pub fn poll(&mut self, now: Micros, names: &[NodeId], reports: &Reports) -> Vec<Change> {
        self.detector
            .begin_poll(Duration::from_micros(now - self.polled_at));
        self.polled_at = now;
        for (node, known) in self.known.iter().enumerate() {
            if node == self.me || known.generation == 0 {
                continue;
            }
            let latest = PeerHeartbeat {
                generation: known.generation.into(),
                address: address(node),
                heartbeat: known.heartbeat.into(),
                left: false,
            };
            self.pending |= self.detector.observe(&names[node], latest);
        }

        self.detector.end_poll();
        if self.pending {
            self.detector.pace.wake();
        }
        self.send_probes();

        let every = if self.detector.has_recent_failure() {
            SUSPECT_INTERVAL
        } else {
            METRICS_INTERVAL
        };
        if !self.pending && now < self.passed_on_at + every {
            return Vec::new();
        }

        self.pending = false;
        self.passed_on_at = now;
        let peers = (0..self.known.len())
            .filter(|node| *node != self.me && self.known[*node].generation > 0);
        let peers = peers.map(|node| Peer {
            alive: self.detector.is_alive(&names[node]),
            load: self.report(node, reports),
            ..Peer::silent(names[node].clone())
        });
        let changes = self.fleet.update(mono(now), peers.collect());
        self.update_liveness(names);
        changes
    }

    fn update_liveness(&mut self, names: &[NodeId]) {
        for (node, state) in self.liveness.iter_mut().enumerate() {
            *state = self.fleet.get(&names[node]).map(|member| member.liveness);
        }
    }

    fn report(&self, node: usize, reports: &Reports) -> Option<LoadReport> {
        let number = self.known[node].report;
        let suspects = reports[node].get((number as usize).checked_sub(1)?)?;
        Some(LoadReport {
            server: ServerHealth::Up,
            suspects: suspects.to_vec(),
            redis: Some(true),
            sampled: UnixMillis(number.into()),
            ..LoadReport::unknown()
        })
    }

    /// Publishes this node's report. It is called once a second.
    pub fn publish(&mut self, now: Micros, names: &[NodeId], reports: &mut Reports) -> Vec<Change> {
        let changes = self.fleet.tick(mono(now));
        self.update_liveness(names);
        let mine = &mut reports[self.me];
        mine.push(self.fleet.suspects().cloned().collect());
        self.known[self.me].report = mine.len() as u32;
        changes
    }

    fn send_probes(&mut self) {
        let sender = &self.sender;
        let probes = self.detector.take_probes();
        let probes = probes.map(|(to, probe)| {
            (
                usize::from(to.port()) - 1,
                Message::Probe(sender.clone(), probe),
            )
        });
        self.out.extend(probes);
    }

    /// Whether the process has not learned of any peer since it started.
    pub fn knows_no_peer(&self) -> bool {
        self.known
            .iter()
            .enumerate()
            .all(|(node, known)| node == self.me || known.generation == 0)
    }

    /// Whether `node` is the only known peer, so that no third node can confirm a death. This also
    /// happens after a restart while the other nodes are dead.
    pub fn knows_only(&self, node: usize) -> bool {
        self.liveness
            .iter()
            .enumerate()
            .all(|(other, state)| [node, self.me].contains(&other) || state.is_none())
    }

    pub fn deaths(&self) -> usize {
        self.liveness
            .iter()
            .filter(|state| **state == Some(Liveness::Dead))
            .count()
    }
}

fn mono(now: Micros) -> Mono {
    Mono(Duration::from_micros(now))
}

/// Maps each node's name to its index.
pub fn numbers(names: &[NodeId]) -> BTreeMap<NodeId, usize> {
    names.iter().cloned().zip(0..).collect()
}
