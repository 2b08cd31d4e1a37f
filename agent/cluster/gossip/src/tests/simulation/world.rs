//! A simulated fleet in virtual time, with stalled processes, delayed and lost datagrams, and
//! scheduled faults.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use mtxfleet_leader::fleet_view::Change;
use mtxfleet_leader::random::Random;
use mtxfleet_wire::{Liveness, NodeId};

use super::invariants::{Bounds, Invariant, Pair, Truth, Violation};
use super::process::{Message, POLL, Process, REPORT, ROUND, Reports, SEEDS, name, numbers};
use super::schedule::{Fault, MS, Micros, SECOND, SETTLED, Schedule};
use crate::simulation::Conditions;

/// How often the nodes' views are compared with the true state.
const CHECK_INTERVAL: Micros = 100 * MS;
/// The number of datagrams that the socket buffer holds while a process is stalled.
const BUFFERED: usize = 250;
/// A process that stalls for longer than this appears unresponsive and cannot observe its peers.
const LONG_STALL: Micros = 250 * MS;

/// A deliberately injected bug that the invariants must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// One node never polls its peers.
    OneIsBlind,
    /// Reports, which carry each node's suspects, are never gossiped.
    ReportsAreLost,
    /// A process that was paused (SIGSTOP) never resumes.
    TheStoppedStayMute,
}

#[derive(Debug)]
enum EventKind {
    Round,
    Poll,
    Report,
    Stall,
    Receive { from: usize, message: Message },
    Fault(Fault),
    Continue,
    Start,
    Heal,
    Check,
}

struct Event {
    at: Micros,
    seq: u64,
    to: usize,
    /// The generation of the node that the event applies to, or 0 for any generation.
    generation: u32,
    what: EventKind,
}

impl PartialEq for Event {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.seq) == (other.at, other.seq)
    }
}
impl Eq for Event {}
impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Event {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// The machine that runs one process.
#[derive(Default)]
struct Machine {
    process: Option<Process>,
    lives: u32,
    held_until: Micros,
    buffered: usize,
    stopped: bool,
    side: bool,
    /// Since when the process has been able to receive gossip. This is its start, or its resumption
    /// if it was stopped right after starting.
    listens_since: Micros,
    stopped_at: Micros,
    /// The process's last start, or the end of its last long stall.
    calm_since: Micros,
}

impl Machine {
    const fn answers(&self) -> bool {
        self.process.is_some() && !self.stopped
    }
}

/// Statistics from a simulation run.
#[derive(Debug, Default, Clone)]
pub struct Outcomes {
    pub node_micros: u64,
    /// How often a live, reachable node was suspected.
    pub suspicions: u64,
    pub crashes: u64,
    /// For each crash that no other fault overlapped, `suspected_after` holds the time until all
    /// nodes suspected the crashed node. `dead_after` holds the time until all declared it dead.
    pub suspected_after: Vec<Micros>,
    pub dead_after: Vec<Micros>,
}

pub struct World {
    pub schedule: Schedule,
    pub seen: Outcomes,
    pub log: Option<Vec<String>>,
    defect: Option<Defect>,
    now: Micros,
    seq: u64,
    queue: BinaryHeap<Reverse<Event>>,
    names: Vec<NodeId>,
    numbers: BTreeMap<NodeId, usize>,
    machines: Vec<Machine>,
    reports: Reports,
    /// The true reachability of each pair of nodes, with one row per observer.
    pairs: Vec<Pair>,
    /// When the network or the set of unreachable nodes last changed.
    calm_since: Micros,
    is_split: bool,
    split_at: Micros,
    network: Random,
    scheduler: Random,
    /// The crash whose detection time is being measured.
    timed: Option<(usize, Micros, Option<Micros>)>,
}

impl World {
    pub fn new(seed: u64, defect: Option<Defect>, is_logged: bool) -> Self {
        let mut random = Random::new(seed);
        let schedule = Schedule::draw(&mut random);
        let names: Vec<NodeId> = (0..schedule.nodes).map(name).collect();
        let mut world = Self {
            seen: Outcomes::default(),
            log: is_logged.then(Vec::new),
            defect,
            now: 0,
            seq: 0,
            queue: BinaryHeap::new(),
            numbers: numbers(&names),
            machines: names.iter().map(|_| Machine::default()).collect(),
            reports: vec![Vec::new(); names.len()],
            pairs: vec![Pair::new(0); names.len() * names.len()],
            calm_since: 0,
            is_split: false,
            split_at: 0,
            network: Random::new(random.next()),
            scheduler: Random::new(random.next()),
            timed: None,
            names,
            schedule,
        };

        for node in 0..world.names.len() {
            world.start(node);
        }
        for (at, fault) in world.schedule.faults.clone() {
            world.push(at, 0, 0, EventKind::Fault(fault));
        }
        world.push(SETTLED, 0, 0, EventKind::Check);
        world
    }

    pub fn run(&mut self) -> Result<(), Violation> {
        while let Some(Reverse(event)) = self.queue.pop() {
            if event.at > self.schedule.end {
                break;
            }
            self.now = event.at;
            self.happen(event)?;
        }
        self.seen.node_micros = self.now * self.names.len() as u64;
        Ok(())
    }

    fn push(&mut self, at: Micros, to: usize, generation: u32, what: EventKind) {
        self.seq += 1;
        self.queue.push(Reverse(Event {
            at,
            seq: self.seq,
            to,
            generation,
            what,
        }));
    }

    fn note(&mut self, what: impl FnOnce() -> String) {
        let now = self.now;
        if let Some(log) = &mut self.log {
            log.push(format!("{:10.3} s  {}", now as f64 / SECOND as f64, what()));
        }
    }

    fn happen(&mut self, mut event: Event) -> Result<(), Violation> {
        let to = event.to;
        match event.what {
            EventKind::Fault(fault) => {
                self.inject(fault);
                return Ok(());
            }
            EventKind::Continue => {
                if self.machines[to].lives == event.generation {
                    self.note(|| format!("n{to:02} resumes"));
                    let settles = Bounds::new(self.schedule.conditions, false, false).cleared;
                    let machine = &mut self.machines[to];
                    machine.stopped = false;
                    machine.calm_since = self.now;
                    if machine.stopped_at < machine.listens_since + settles {
                        machine.listens_since = self.now;
                    }
                    self.truth_changed();
                }
                return Ok(());
            }
            EventKind::Start => {
                if self.machines[to].process.is_none() {
                    self.start(to);
                    self.truth_changed();
                }
                return Ok(());
            }
            EventKind::Heal => {
                self.note(|| "the partition heals".to_owned());
                self.is_split = false;
                self.truth_changed();
                return Ok(());
            }
            EventKind::Check => {
                self.push(self.now + CHECK_INTERVAL, 0, 0, EventKind::Check);
                return self.check();
            }
            _ => {}
        }

        let machine = &mut self.machines[to];
        if machine.process.is_none() || (event.generation != 0 && event.generation != machine.lives)
        {
            return Ok(());
        }
        if self.now < machine.held_until {
            let is_datagram = matches!(event.what, EventKind::Receive { .. });
            machine.buffered += usize::from(is_datagram);
            if is_datagram && machine.buffered > BUFFERED {
                return Ok(());
            }
            // Queued events are delivered in random order when the process resumes.
            event.at = machine.held_until + self.scheduler.below(2 * MS);
            self.queue.push(Reverse(event));
            return Ok(());
        }

        machine.buffered = 0;
        self.act(event)
    }

    fn act(&mut self, event: Event) -> Result<(), Violation> {
        let now = self.now;
        let to = event.to;
        let Some(process) = &mut self.machines[to].process else {
            return Ok(());
        };

        let changes = match event.what {
            EventKind::Round => {
                process.round(now, &mut self.network);
                // Gossip rounds that were missed during a stall are run afterwards, as with tokio's
                // `interval`.
                self.push(
                    event.at.min(now) + ROUND,
                    to,
                    event.generation,
                    EventKind::Round,
                );
                Vec::new()
            }
            EventKind::Poll => {
                let blind = self.defect == Some(Defect::OneIsBlind) && to == 0 && now > SETTLED;
                let changes = if blind {
                    Vec::new()
                } else {
                    process.poll(now, &self.names, &self.reports)
                };
                self.push(now + POLL, to, event.generation, EventKind::Poll);
                changes
            }
            EventKind::Report => {
                let changes = process.publish(now, &self.names, &mut self.reports);
                if self.defect == Some(Defect::ReportsAreLost) {
                    process.known[to].report = 0;
                }
                self.push(now + REPORT, to, event.generation, EventKind::Report);
                changes
            }
            EventKind::Stall => {
                if let Some((every, max_stall)) = self.schedule.stalls {
                    let time = self.scheduler.below(max_stall);
                    self.hold(to, time);
                    let next = now + time + self.scheduler.below(2 * every);
                    self.push(next, to, event.generation, EventKind::Stall);
                }
                Vec::new()
            }
            EventKind::Receive { from, message } => {
                process.take(now, from, message);
                Vec::new()
            }
            _ => Vec::new(),
        };

        self.deliver(to);
        for change in changes {
            self.changed(to, change)?;
        }
        Ok(())
    }

    fn deliver(&mut self, from: usize) {
        let Some(process) = &mut self.machines[from].process else {
            return;
        };
        let mut out = std::mem::take(&mut process.out);
        for (to, message) in out.drain(..) {
            let is_cut = self.is_split && self.machines[from].side != self.machines[to].side;
            if is_cut || self.network.in_1000(self.schedule.lost_in_1000) {
                continue;
            }
            let at = self.now + 50 + self.network.below(self.schedule.max_delay);
            let generation = self.machines[to].lives;
            self.push(at, to, generation, EventKind::Receive { from, message });
        }

        if let Some(process) = &mut self.machines[from].process {
            process.out = out;
        }
    }

    fn start(&mut self, node: usize) {
        let now = self.now;
        let random = self.scheduler.next();
        let nodes = self.names.len();
        let machine = &mut self.machines[node];
        machine.lives += 1;

        let generation = machine.lives;
        machine.process = Some(Process::start(node, nodes, generation, now, random));
        machine.held_until = 0;
        machine.buffered = 0;
        machine.stopped = false;
        machine.listens_since = now;
        machine.calm_since = now;

        for (every, what) in [
            (ROUND, EventKind::Round),
            (POLL, EventKind::Poll),
            (REPORT, EventKind::Report),
        ] {
            let at = now + self.scheduler.below(every);
            self.push(at, node, generation, what);
        }

        if self.schedule.stalls.is_some() {
            let at = now + self.scheduler.below(SECOND);
            self.push(at, node, generation, EventKind::Stall);
        }
        self.note(|| format!("n{node:02} starts, life {generation}"));
    }

    fn hold(&mut self, node: usize, time: Micros) {
        let machine = &mut self.machines[node];
        machine.held_until = machine.held_until.max(self.now + time);
        if time > LONG_STALL {
            machine.calm_since = machine.calm_since.max(self.now + time);
        }
    }

    fn inject(&mut self, fault: Fault) {
        self.note(|| format!("{fault:?}"));
        match fault {
            Fault::Crash { node, back_after } => {
                let machine = &mut self.machines[node];
                if machine.process.take().is_none() {
                    return;
                }

                self.seen.crashes += 1;
                machine.stopped = false;
                let is_alone =
                    self.machines.iter().all(|machine| !machine.stopped) && !self.is_split;
                let others_run = self
                    .machines
                    .iter()
                    .filter(|machine| machine.process.is_some())
                    .count();
                let is_timed = is_alone && others_run + 1 == self.names.len();
                self.timed = is_timed.then_some((node, self.now, None));
                if let Some(time) = back_after {
                    self.push(self.now + time, node, 0, EventKind::Start);
                }
            }
            Fault::Stop { node, time } => {
                let generation = self.machines[node].lives;
                if self.machines[node].process.is_none() || self.machines[node].stopped {
                    return;
                }

                self.hold(node, time);
                (self.machines[node].stopped, self.machines[node].stopped_at) = (true, self.now);
                self.push(
                    self.machines[node].held_until,
                    node,
                    generation,
                    EventKind::Continue,
                );
                if self.defect == Some(Defect::TheStoppedStayMute) {
                    self.machines[node].held_until = Micros::MAX / 2;
                }
                self.timed = None;
            }
            Fault::Split { side, time } => {
                if self.is_split {
                    return;
                }
                for (node, machine) in self.machines.iter_mut().enumerate() {
                    machine.side = side & (1 << node) != 0;
                }
                (self.is_split, self.split_at) = (true, self.now);
                self.push(self.now + time, 0, 0, EventKind::Heal);
                self.timed = None;
            }
        }

        self.truth_changed();
    }

    fn is_silent_to(&self, observer: usize, node: usize) -> bool {
        let is_lost = self.is_lost(observer) || self.is_lost(node);
        is_lost || !self.machines[node].answers() || self.is_partitioned(observer, node)
    }

    /// Whether the node knows no peer and cannot reach any seed, which is equivalent to being
    /// partitioned.
    fn is_lost(&self, node: usize) -> bool {
        let knows_nobody = self.machines[node]
            .process
            .as_ref()
            .is_some_and(Process::knows_no_peer);
        let mut seeds = (0..self.names.len().min(SEEDS)).filter(|seed| *seed != node);
        knows_nobody
            && seeds.all(|seed| !self.machines[seed].answers() || self.is_partitioned(node, seed))
    }

    fn truth_changed(&mut self) {
        self.calm_since = self.now;
        self.update_pairs();
    }

    fn update_pairs(&mut self) {
        let nodes = self.names.len();
        for observer in 0..nodes {
            for node in 0..nodes {
                let is_silent = self.is_silent_to(observer, node);
                self.pairs[observer * nodes + node].update(self.now, is_silent);
            }
        }
    }

    fn changed(&mut self, observer: usize, change: Change) -> Result<(), Violation> {
        self.note(|| format!("n{observer:02} finds {change:?}"));
        let nodes = self.names.len();
        match change {
            Change::Suspected(node) => {
                let node = self.numbers[&node];
                if matches!(
                    self.pairs[observer * nodes + node].truth,
                    Truth::Reached { .. }
                ) {
                    self.seen.suspicions += 1;
                    self.pairs[observer * nodes + node].falsely_suspected = self.now;
                }
            }
            Change::Died(node) => {
                let node = self.numbers[&node];
                let pair = self.pairs[observer * nodes + node];
                let bounds = Bounds::new(self.schedule.conditions, false, false);
                self.require(
                    Invariant::NoFalseDeaths,
                    pair.may_be_dead(self.now, bounds),
                    || format!("n{node:02} is dead to n{observer:02}, and {pair:?}"),
                )?;

                let is_alone = (0..nodes)
                    .all(|other| other == observer || self.is_partitioned(observer, other));
                // If a node was already unreachable before the partition, a third node may have
                // confirmed its death by then.
                let is_since =
                    matches!(pair.truth, Truth::Silent { since } if since >= self.split_at);
                let no_third_node = self.machines[observer]
                    .process
                    .as_ref()
                    .is_some_and(|it| it.knows_only(node));
                self.require(
                    Invariant::IsolatedNodeDeclaresNoDeaths,
                    no_third_node || !(is_alone && is_since),
                    || format!("n{node:02} is dead to n{observer:02}, which is alone"),
                )?;

                let pairs = &self.pairs[observer * nodes..(observer + 1) * nodes];
                let gone = pairs
                    .iter()
                    .filter(|pair| pair.may_be_dead(self.now, bounds))
                    .count();
                let deaths = self.machines[observer]
                    .process
                    .as_ref()
                    .map_or(0, Process::deaths);
                let is_right = deaths * 2 <= nodes || deaths <= gone;
                self.require(Invariant::HalfIsNeverDeadByMistake, is_right, || {
                    format!(
                        "{deaths} of {nodes} are dead to n{observer:02}, and {gone} were silent"
                    )
                })?;
            }
        }

        Ok(())
    }

    fn is_partitioned(&self, one: usize, other: usize) -> bool {
        self.is_split && self.machines[one].side != self.machines[other].side
    }

    fn require(
        &self,
        invariant: Invariant,
        holds: bool,
        what: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        if holds {
            Ok(())
        } else {
            Err(Violation {
                at: self.now,
                invariant,
                what: what(),
            })
        }
    }

    fn check(&mut self) -> Result<(), Violation> {
        self.time();
        // A node that knew no peer may have joined since the last check.
        self.update_pairs();
        let now = self.now;
        let nodes = self.names.len();
        for observer in 0..nodes {
            let machine = &self.machines[observer];
            let Some(process) = machine.process.as_ref().filter(|_| !machine.stopped) else {
                continue;
            };

            let silent = (0..nodes)
                .filter(|node| self.is_silent_to(observer, *node))
                .count();
            let is_strained = silent > ((nodes - 1) / 4).max(2);

            // No third node is reachable to confirm a death.
            let is_alone = nodes > 2 && nodes - silent <= 2;
            for node in (0..nodes).filter(|node| *node != observer) {
                let pair = &self.pairs[observer * nodes + node];
                let other = &self.machines[node];
                let mut bounds = Bounds::new(self.schedule.conditions, is_strained, false);
                if let Truth::Silent { since } = pair.truth
                    && !self.was_seen(observer, node, since.saturating_sub(bounds.cleared))
                {
                    bounds = Bounds::new(self.schedule.conditions, is_strained, true);
                }
                if is_alone {
                    bounds.confirmed = Micros::MAX / 2;
                }

                let mut calm_since = self
                    .calm_since
                    .max(machine.calm_since)
                    .max(other.calm_since);
                // Without a third node to relay probes, packet loss can cause a false suspicion,
                // which must then clear in time.
                if nodes - silent <= 2 && self.schedule.conditions == Conditions::Lossy {
                    calm_since = calm_since.max(pair.falsely_suspected);
                }

                let liveness = process.liveness[node];
                if let Some(invariant) = pair.check(now, calm_since, liveness, bounds) {
                    let what =
                        format!("n{node:02} is {liveness:?} to n{observer:02}, and {pair:?}");
                    return Err(Violation {
                        at: now,
                        invariant,
                        what,
                    });
                }
            }
        }

        Ok(())
    }

    /// Returns whether three nodes all started early enough to have seen each other before `by`.
    /// They are `node`, `observer`, and a third node that can confirm a death.
    fn was_seen(&self, observer: usize, node: usize, by: Micros) -> bool {
        let ran = |of: usize| self.machines[of].lives == 1 || self.machines[of].listens_since <= by;
        let confirms = |other: usize| {
            other != observer && other != node && ran(other) && !self.is_silent_to(observer, other)
        };
        let nodes = self.names.len();
        ran(observer) && ran(node) && (nodes == 2 || (0..nodes).any(confirms))
    }

    /// Measures the detection time of a crash that no other fault disturbs.
    fn time(&mut self) {
        let Some((node, at, suspected)) = self.timed else {
            return;
        };
        let views = || {
            let processes = self
                .machines
                .iter()
                .filter_map(|machine| machine.process.as_ref());
            processes
                .filter(move |process| process.me != node)
                .map(move |process| process.liveness[node])
        };

        if self.machines[node].process.is_some() {
            self.timed = None;
        } else if views().all(|liveness| liveness == Some(Liveness::Dead)) {
            self.seen.dead_after.push(self.now - at);
            self.timed = None;
        } else if suspected.is_none() && views().all(|liveness| liveness != Some(Liveness::Alive)) {
            self.seen.suspected_after.push(self.now - at);
            self.timed = Some((node, at, Some(self.now)));
        }
    }
}
