//! Several [`Node`]s in one process, on virtual time: the effects of one are events of the others.
//!
//! ```text
//!            +---------------- gossip (what each said, some hundred ms later) ----------------+
//!            v                                                                                |
//!  events -> Node::apply -> effects -+-> redis      leases, admission, terms ----------> answers, events
//!            ^                       +-> cloud      a group for each role: machines come and go
//!            |                       +-> server     the node's MediaMTX: paths and sessions
//!            |                       +-> readers    workers that move, viewers that come back
//!            +--- looks, polls, reports, answers <--+
//! ```
//! A run is a fleet, a script of what happens to it, and a seed. Delays are drawn from the seed, from what they are for and
//! from the time, so one event more changes no other's. Every effect of every node becomes text ([`text`]), and the text of
//! five runs ([`runs`]) is compared with what is stored in `recorded/` ([`recorded`]; `MTXFLEET_RECORD=1` writes it anew). After
//! each event the [`invariants`] must hold: in these runs, in those of many seeds ([`seeds`]), and in those that assert what a
//! fleet of whole processes is held to as well ([`fleet`]).
//!
//! The models know as little of the node's inside as the edges do: events in, effects out.

mod asking;
mod balancer;
mod carrying_out;
mod cloud;
mod faults;
mod fleet;
mod gossip;
mod invariants;
mod machine;
mod pulling;
mod random;
mod readers;
mod recorded;
mod redis;
mod runs;
mod seeds;
mod server;
mod text;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{HandOverRecord, NodeId, Role, StreamName, UnixMillis, WorkerId};

use super::NodeSettings;
use super::tests::{id, settings};
use asking::Answer;
use balancer::Balancer;
use cloud::Group;
use gossip::Gossip;
use invariants::Judge;
use machine::Machine;
use random::Random;
use readers::{Camera, Viewer, Worker};
use redis::Redis;
use text::Record;

use crate::inventory::Inventory;

/// Virtual time since the run began.
type Millis = u64;

/// What happens at some time.
type Step = Box<dyn FnOnce(&mut World)>;

/// When runs begin, by everybody's clock.
const WALL: u64 = 1_000_000;

struct World {
    seed: u64,
    now: Millis,
    /// By time, then in the order in which they were planned.
    steps: BTreeMap<(Millis, u64), Step>,
    planned: u64,
    random: Random,
    machines: BTreeMap<NodeId, Machine>,
    gossip: Gossip,
    redis: Redis,
    balancers: Vec<Balancer>,
    groups: BTreeMap<Role, Group>,
    /// Of the machines that the cloud launches.
    configure: fn(&str, Role) -> NodeSettings,
    /// Of pulled cameras.
    inventory: Option<Arc<Inventory>>,
    cameras: BTreeMap<StreamName, Camera>,
    workers: BTreeMap<WorkerId, Worker>,
    viewers: BTreeMap<u32, Viewer>,
    tickets: u64,
    /// To operators, by ticket.
    answers: BTreeMap<u64, Answer>,
    /// Of cameras, while their node stayed in service.
    handed_over: Vec<HandOverRecord>,
    /// Whether a server that is started again works again.
    restarts_help: bool,
    /// A camera is without an owner for no longer than this.
    owner_within: Millis,
    record: Record,
    judge: Judge,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            now: 0,
            steps: BTreeMap::new(),
            planned: 0,
            random: Random::new(seed),
            machines: BTreeMap::new(),
            gossip: Gossip::default(),
            redis: Redis::default(),
            balancers: Vec::new(),
            groups: BTreeMap::new(),
            configure: Self::in_a_cloud,
            inventory: None,
            cameras: BTreeMap::new(),
            workers: BTreeMap::new(),
            viewers: BTreeMap::new(),
            tickets: 0,
            answers: BTreeMap::new(),
            handed_over: Vec::new(),
            restarts_help: true,
            owner_within: invariants::OWNER_WITHIN,
            record: Record::default(),
            judge: Judge::default(),
        }
    }

    const fn wall(&self) -> UnixMillis {
        UnixMillis(WALL + self.now)
    }

    /// A number from `least` to `most`: always the same for one purpose, one `who` and one time.
    fn draw(&self, purpose: &str, who: &str, least: u64, most: u64) -> u64 {
        self.random.between(purpose, who, self.now, least, most)
    }

    /// `step` happens `delay` from now.
    fn after(&mut self, delay: Millis, step: impl FnOnce(&mut Self) + 'static) {
        self.planned += 1;
        self.steps.insert((self.now + delay, self.planned), Box::new(step));
    }

    /// Part of a script: `step` happens at this second of the run.
    fn at(&mut self, second: u64, step: impl FnOnce(&mut Self) + 'static) {
        self.after((second * 1_000).saturating_sub(self.now), step);
    }

    /// Lets time pass until this second of the run.
    fn run_until(&mut self, second: u64) {
        self.pass_until(second * 1_000);
    }

    fn pass_until(&mut self, end: Millis) {
        while let Some(next) = self.steps.first_entry().filter(|next| next.key().0 <= end) {
            let ((time, _), step) = next.remove_entry();
            self.now = time;
            step(self);
            self.judge_all();
        }
        self.now = end;
    }

    /// A machine with MediaMTX and an agent, which start now.
    fn add(&mut self, name: &str, role: Role) {
        self.add_with(Self::settings(name, role));
    }

    fn add_with(&mut self, settings: NodeSettings) {
        let node = settings.id.clone();
        self.machines.insert(node.clone(), Machine::new(settings, self.now));
        self.start_agent(&node);
    }

    /// As the tests' node has them, under a name of its own; it may become the orchestrator of its role.
    fn settings(name: &str, role: Role) -> NodeSettings {
        let mut settings = settings(role);
        settings.id = id(name);
        (settings.facts.rtsp, settings.facts.http) = (format!("{name}:8554"), format!("http://{name}:8780"));
        settings.leadership.candidate = true;
        let policy = match role {
            Role::Ingestion => mtxfleet_leader::ingestion_orchestrator::policy(),
            Role::Distribution => mtxfleet_leader::distribution_orchestrator::policy(),
        };
        settings.orchestrator = Some(mtxfleet_leader::Orchestrator::new(role, policy).expect("a good policy"));
        settings
    }
}

const fn millis(duration: Duration) -> Millis {
    duration.as_millis() as Millis
}
