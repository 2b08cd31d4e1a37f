//! One simulated agent. A reduced model of chitchat spreads heartbeats and reports, and the real failure detector and
//! fleet view run on top of it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use mtxfleet_leader::Fleet;
use mtxfleet_leader::fleet_view::{Change, Peer};
use mtxfleet_leader::random::Random;
use mtxfleet_wire::{Liveness, LoadReport, Mono, NodeId, ServerHealth, UnixMillis};

use super::super::detector::{Detector, Heard};
use super::super::probe::{Probe, Received, Subject};
use super::super::seal::Sender;
use super::schedule::{MS, Micros, SECOND};

/// These intervals match the agent's defaults.
pub const ROUND: Micros = 200 * MS;
pub const LOOK: Micros = 100 * MS;
pub const REPORT: Micros = SECOND;
const DEAD_AFTER: Duration = Duration::from_secs(4);
/// The number of gossip partners per round, as in chitchat.
const PARTNERS: usize = 3;
/// A peer remains a gossip partner for this long after its last heartbeat. This replaces chitchat's phi.
const PARTNER_FOR: Micros = 2 * SECOND;
/// One round in this many carries an update that wakes this node from the idle mode.
const NEWS_IN: u64 = 200;
pub const SEEDS: usize = 3;
/// The same value as in the seeder.
const ROUNDS_BETWEEN_SEEDS: u32 = 10;
/// The intervals at which `report_peers` sends the peer list.
const FIGURES_EVERY: Micros = SECOND;
const WATCHED_EVERY: Micros = 250 * MS;

/// What one node knows about another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The peer's generation, or 0 if the peer is unknown.
    pub life: u32,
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

/// The suspects in each report, indexed by node and report number.
pub type Reports = Vec<Vec<Rc<[NodeId]>>>;

pub struct Process {
    pub me: usize,
    sender: Sender,
    pub known: Vec<PeerState>,
    risen_at: Vec<Micros>,
    detector: Detector,
    fleet: Fleet,
    looked_at: Micros,
    passed_on_at: Micros,
    pending: bool,
    begun: u64,
    /// This node's view of each node's liveness, or `None` for unknown nodes.
    pub verdicts: Vec<Option<Liveness>>,
    pub out: Vec<(usize, Message)>,
}

pub fn name(node: usize) -> NodeId {
    NodeId::new(format!("n{node:02}")).expect("a node's name")
}

fn address(node: usize) -> SocketAddr {
    ([127, 0, 0, 1], 1 + node as u16).into()
}

impl Process {
    pub fn start(me: usize, nodes: usize, life: u32, now: Micros, random: u64) -> Self {
        let mut known = vec![PeerState::default(); nodes];
        known[me] = PeerState { life, heartbeat: 1, report: 0 };
        let sender = Sender { node: name(me), address: address(me), generation: life.into() };
        let subject = Subject { node: sender.node.clone(), generation: sender.generation };
        Self {
            me,
            sender,
            known,
            risen_at: vec![0; nodes],
            detector: Detector::new(subject, Duration::from_micros(ROUND), random),
            fleet: Fleet::new(name(me), DEAD_AFTER),
            looked_at: now,
            passed_on_at: now,
            pending: false,
            begun: 0,
            verdicts: vec![None; nodes],
            out: Vec::new(),
        }
    }

    /// Runs one gossip round. Like chitchat, it contacts three live peers and sometimes a dead one. Like the seeder, it
    /// contacts all seeds while no peer is alive, and one seed occasionally after that.
    pub fn round(&mut self, now: Micros, random: &mut Random) {
        self.known[self.me].heartbeat += 1;
        let digest: Digest = self.known.as_slice().into();
        let others = (0..self.known.len()).filter(|other| *other != self.me && self.known[*other].life > 0);
        let (mut live, dead): (Vec<usize>, Vec<usize>) =
            others.partition(|other| now < self.risen_at[*other] + PARTNER_FOR && self.risen_at[*other] > 0);
        let (lives, deaths) = (live.len() as u64, dead.len() as u64);
        let mut seeds: Vec<usize> = (0..self.known.len().min(SEEDS)).filter(|seed| !live.contains(seed)).collect();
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
        } else if self.known[self.me].heartbeat.is_multiple_of(ROUNDS_BETWEEN_SEEDS) && !seeds.is_empty() {
            partners.push(random.one_of(&seeds));
        }
        if random.below(NEWS_IN) == 0 {
            self.detector.pace.wake();
        }
        partners.retain(|_| {
            self.begun += 1;
            self.begun.is_multiple_of(self.detector.pace.left_out() + 1)
        });
        self.out.extend(partners.into_iter().map(|partner| (partner, Message::Syn(Rc::clone(&digest)))));
    }

    pub fn take(&mut self, now: Micros, from: usize, message: Message) {
        match message {
            Message::Syn(digest) => {
                self.learn(now, &digest, true, false);
                self.out.push((from, Message::SynAck(self.known.as_slice().into())));
            }
            Message::SynAck(digest) => {
                self.learn(now, &digest, true, true);
                self.out.push((from, Message::Ack(self.known.as_slice().into())));
            }
            Message::Ack(digest) => self.learn(now, &digest, false, true),
            // Answer pings immediately, as the transport does.
            Message::Probe(_, Probe::Ping { nonce, node }) => {
                if node == self.sender.node {
                    self.out.push((from, Message::Probe(self.sender.clone(), Probe::Pong { nonce })));
                }
            }
            Message::Probe(from, probe) => {
                self.pending |= self.detector.receive(Received { from, probe });
                self.send_probes();
            }
        }
    }

    fn learn(&mut self, now: Micros, digest: &[PeerState], heartbeats: bool, reports: bool) {
        for (node, told) in digest.iter().enumerate() {
            let known = &mut self.known[node];
            if node == self.me || told.life < known.life {
                continue;
            }
            if told.life > known.life {
                if !heartbeats {
                    continue;
                }
                *known = PeerState { report: 0, ..*told };
                continue;
            }
            if heartbeats && told.heartbeat > known.heartbeat {
                known.heartbeat = told.heartbeat;
                self.risen_at[node] = now;
            }
            if reports {
                known.report = known.report.max(told.report);
            }
        }
    }

    /// Polls all peers and returns the changes in their liveness.
    pub fn look(&mut self, now: Micros, names: &[NodeId], reports: &Reports) -> Vec<Change> {
        self.detector.begin_look(Duration::from_micros(now - self.looked_at));
        self.looked_at = now;
        for (node, known) in self.known.iter().enumerate() {
            if node == self.me || known.life == 0 {
                continue;
            }
            let heard = Heard {
                generation: known.life.into(),
                address: address(node),
                heartbeat: known.heartbeat.into(),
                left: false,
            };
            self.pending |= self.detector.see(&names[node], heard);
        }
        self.detector.end_look();
        if self.pending {
            self.detector.pace.wake();
        }
        self.send_probes();
        let every = if self.detector.somebody_fell_silent() { WATCHED_EVERY } else { FIGURES_EVERY };
        if !self.pending && now < self.passed_on_at + every {
            return Vec::new();
        }
        self.pending = false;
        self.passed_on_at = now;
        let peers = (0..self.known.len()).filter(|node| *node != self.me && self.known[*node].life > 0);
        let peers = peers.map(|node| Peer {
            alive: self.detector.is_alive(&names[node]),
            load: self.report(node, reports),
            ..Peer::silent(names[node].clone())
        });
        let changes = self.fleet.update(mono(now), peers.collect());
        self.judge(names);
        changes
    }

    fn judge(&mut self, names: &[NodeId]) {
        for (node, verdict) in self.verdicts.iter_mut().enumerate() {
            *verdict = self.fleet.get(&names[node]).map(|member| member.liveness);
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
        let changes = self.fleet.pass_time(mono(now));
        self.judge(names);
        let mine = &mut reports[self.me];
        mine.push(self.fleet.silent().cloned().collect());
        self.known[self.me].report = mine.len() as u32;
        changes
    }

    fn send_probes(&mut self) {
        let sender = &self.sender;
        let probes = self.detector.take_probes();
        let probes = probes.map(|(to, probe)| (usize::from(to.port()) - 1, Message::Probe(sender.clone(), probe)));
        self.out.extend(probes);
    }

    /// Whether the process has not learned of any peer since it started.
    pub fn knows_nobody(&self) -> bool {
        self.known.iter().enumerate().all(|(node, known)| node == self.me || known.life == 0)
    }

    /// Whether `node` is the only known peer, so that no third node can confirm a death. This also happens after a
    /// restart while the other nodes are dead.
    pub fn knows_only(&self, node: usize) -> bool {
        self.verdicts.iter().enumerate().all(|(other, verdict)| [node, self.me].contains(&other) || verdict.is_none())
    }

    pub fn deaths(&self) -> usize {
        self.verdicts.iter().filter(|verdict| **verdict == Some(Liveness::Dead)).count()
    }
}

fn mono(now: Micros) -> Mono {
    Mono(Duration::from_micros(now))
}

/// Maps each node's name to its index.
pub fn numbers(names: &[NodeId]) -> BTreeMap<NodeId, usize> {
    names.iter().cloned().zip(0..).collect()
}
