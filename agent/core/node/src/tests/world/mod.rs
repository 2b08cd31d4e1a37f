//! A deterministic simulation of a fleet. Several [`Node`]s run in one process on virtual time, and
//! the effects of one node become events for the others.
//!
//! ```text
//!            +---------------- gossip (node state, delayed by a round or two) ----------------+
//!            v                                                                                |
//!  events -> Node::apply -> effects -+-> redis      leases, admission, terms ----------> answers, events
//!            ^                       +-> cloud      a group for each role: machines come and go
//!            |                       +-> server     the node's MediaMTX: paths and sessions
//!            |                       +-> readers    workers that move, viewers that reconnect
//!            +--- samples, polls, reports, replies <+
//! ```
//! A run consists of a fleet, a script and a seed. Each delay is derived from the seed, its purpose
//! and the current time, so adding an event does not change the delays of other events.
//!
//! Every effect is written to a transcript ([`text`]). The transcripts of five scenarios ([`runs`])
//! are compared with the files in `recorded/` ([`recorded`]). Set `MTXFLEET_RECORD=1` to regenerate
//! those files. The [`invariants`] are checked after every step of every run, including the
//! randomized runs ([`seeds`]) and the scenario tests ([`fleet`]).
//!
//! Like the real adapters, the models drive a node only through events and effects.

mod balancer;
mod cloud;
mod dispatch;
mod faults;
mod fleet;
mod gossip;
mod invariants;
mod machine;
mod operator;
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
use balancer::Balancer;
use cloud::Group;
use gossip::Gossip;
use invariants::InvariantChecker;
use machine::Machine;
use operator::Answer;
use random::Random;
use readers::{Camera, Viewer, Worker};
use redis::Redis;
use text::Transcript;

use crate::inventory::Inventory;

/// Virtual time in milliseconds, counted from the start of the run.
type Millis = u64;

/// An action that is scheduled for a point in virtual time.
type Step = Box<dyn FnOnce(&mut World)>;

/// The wall-clock time at the start of every run, in Unix milliseconds. All nodes share this clock.
const WALL_CLOCK_START: u64 = 1_000_000;

struct World {
    seed: u64,
    now: Millis,
    /// Pending steps, ordered by time and then by the order in which they were scheduled.
    steps: BTreeMap<(Millis, u64), Step>,
    planned: u64,
    random: Random,
    machines: BTreeMap<NodeId, Machine>,
    gossip: Gossip,
    redis: Redis,
    balancers: Vec<Balancer>,
    groups: BTreeMap<Role, Group>,
    /// Builds the settings for each machine that the cloud launches.
    configure: fn(&str, Role) -> NodeSettings,
    /// The inventory of pulled cameras.
    inventory: Option<Arc<Inventory>>,
    cameras: BTreeMap<StreamName, Camera>,
    workers: BTreeMap<WorkerId, Worker>,
    viewers: BTreeMap<u32, Viewer>,
    tickets: u64,
    /// The nodes' responses to operators' drain and undrain requests, keyed by request number.
    answers: BTreeMap<u64, Answer>,
    /// Records of the camera handovers that happened outside a drain.
    handed_over: Vec<HandOverRecord>,
    /// Whether restarting MediaMTX repairs it.
    restarts_help: bool,
    /// The maximum time that a camera may be without an ingestion node before the simulation fails.
    owner_within: Millis,
    transcript: Transcript,
    checker: InvariantChecker,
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
            configure: Self::cloud_settings,
            inventory: None,
            cameras: BTreeMap::new(),
            workers: BTreeMap::new(),
            viewers: BTreeMap::new(),
            tickets: 0,
            answers: BTreeMap::new(),
            handed_over: Vec::new(),
            restarts_help: true,
            owner_within: invariants::OWNER_WITHIN,
            transcript: Transcript::default(),
            checker: InvariantChecker::default(),
        }
    }

    const fn wall(&self) -> UnixMillis {
        UnixMillis(WALL_CLOCK_START + self.now)
    }

    /// Returns a pseudo-random number in `min..=max`. The same seed, purpose, subject and time
    /// always give the same number.
    fn draw(&self, purpose: &str, subject: &str, min: u64, max: u64) -> u64 {
        self.random.between(purpose, subject, self.now, min, max)
    }

    /// Schedules `step` to run after `delay`.
    fn after(&mut self, delay: Millis, step: impl FnOnce(&mut Self) + 'static) {
        self.planned += 1;
        self.steps
            .insert((self.now + delay, self.planned), Box::new(step));
    }

    /// Schedules `step` to run at the given second of the run.
    fn at(&mut self, second: u64, step: impl FnOnce(&mut Self) + 'static) {
        self.after((second * 1_000).saturating_sub(self.now), step);
    }

    /// Advances time to the given second of the run.
    fn run_until(&mut self, second: u64) {
        self.run_until_millis(second * 1_000);
    }

    fn run_until_millis(&mut self, end: Millis) {
        while let Some(next) = self.steps.first_entry().filter(|next| next.key().0 <= end) {
            let ((time, _), step) = next.remove_entry();
            self.now = time;
            step(self);
            self.check_invariants();
        }
        self.now = end;
    }

    /// Adds a machine and starts its MediaMTX and agent immediately.
    fn add(&mut self, name: &str, role: Role) {
        self.add_with(Self::settings(name, role));
    }

    fn add_with(&mut self, settings: NodeSettings) {
        let node = settings.id.clone();
        self.machines
            .insert(node.clone(), Machine::new(settings, self.now));
        self.start_agent(&node);
    }

    /// Returns the default test settings for a node with this name. The node may be elected
    /// orchestrator of its role.
    fn settings(name: &str, role: Role) -> NodeSettings {
        let mut settings = settings(role);
        settings.id = id(name);
        settings.facts.rtsp = format!("{name}:8554");
        settings.facts.http = format!("http://{name}:8780");
        settings.leadership.candidate = true;

        let policy = match role {
            Role::Ingestion => mtxfleet_leader::ingestion_orchestrator::policy(),
            Role::Distribution => mtxfleet_leader::distribution_orchestrator::policy(),
        };
        settings.orchestrator =
            Some(mtxfleet_leader::Orchestrator::new(role, policy).expect("a good policy"));
        settings
    }
}

const fn millis(duration: Duration) -> Millis {
    duration.as_millis() as Millis
}
