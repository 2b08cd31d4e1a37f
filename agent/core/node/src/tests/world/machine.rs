//! A simulated machine: its MediaMTX, its persisted state and its agent, if one is running. This
//! module also drives each agent's ticks and MediaMTX polls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, Role, RunId, StreamName, Terms, UnixMillis, fnv1a};

use super::server::Server;
use super::{Millis, World, millis};
use crate::effect::{BackendState, Pace};
use crate::event::Event;
use crate::publishing::ready_tracker::ReadyTracker;
use crate::saved::{Saved, SavedControls};
use crate::server::sample::MachineSample;
use crate::{Node, NodeSettings, Now};

const IDLE: MachineSample = MachineSample {
    cpu: Some(0.2),
    memory: Some(0.3),
    disk_free: Some(1_000_000_000),
};

pub(super) struct Machine {
    pub(super) settings: NodeSettings,
    pub(super) server: Server,
    pub(super) agent: Option<Agent>,
    pub(super) saved: Option<Saved>,
    pub(super) terms: Terms,
    pub(super) controls: SavedControls,
    pub(super) ready_sent_to: BTreeSet<String>,
    /// The cameras that the agent wants MediaMTX to pull, or `None` until the agent has sent a
    /// list.
    pub(super) pulls: Option<BTreeSet<StreamName>>,
    pub(super) dead_since: Option<Millis>,
    /// The number of times that an agent has started on this machine.
    starts: u64,
}

pub(super) struct Agent {
    pub(super) node: Node,
    start: u64,
    booted: Millis,
    pub(super) pace: Pace,
    /// Identifies the current loop that polls MediaMTX. It is incremented when the polling interval
    /// changes, which cancels the previous loop.
    poll_generation: u64,
    wake: Option<Millis>,
    /// The reply to load balancers' agent checks, or `None` before the first poll of MediaMTX.
    pub(super) backend_state: Option<BackendState>,
    pub(super) ready_tracker: ReadyTracker,
    /// The ingestion node that has each stream. The agent directs MediaMTX there when a reader
    /// requests the stream.
    pub(super) owners: BTreeMap<StreamName, NodeId>,
    pub(super) sent_to_owner: bool,
    /// The streams that the agent reads itself, so that MediaMTX keeps them open without other
    /// readers.
    pub(super) warm: Vec<StreamName>,
    /// Whether the process is suspended. Events wait in `backlog` until it resumes.
    pub(super) is_frozen: bool,
    pub(super) backlog: Vec<Event>,
}

impl Machine {
    pub(super) fn new(settings: NodeSettings, now: Millis) -> Self {
        let server = Server::starting(now);
        let terms = settings.leadership.terms;
        let controls = settings.controls.clone();
        Self {
            settings,
            server,
            agent: None,
            saved: None,
            terms,
            controls,
            ready_sent_to: BTreeSet::new(),
            pulls: None,
            dead_since: None,
            starts: 0,
        }
    }
}

impl Machine {
    /// Returns whether this machine is currently receiving the stream from its camera.
    pub(super) fn owns(&self, now: Millis, stream: &StreamName) -> bool {
        self.settings.facts.role == Role::Ingestion && self.server.delivers(now, stream)
    }
}

impl Agent {
    /// Returns the agent's current time. Its monotonic clock starts at zero when the agent starts.
    pub(super) fn time(&self, now: Millis, wall: UnixMillis) -> Now {
        Now {
            mono: Mono(Duration::from_millis(now - self.booted)),
            wall,
        }
    }

    fn enqueue(&mut self, event: Event) {
        // Only the most recent peer list is kept.
        self.backlog
            .retain(|waiting| !matches!((waiting, &event), (Event::Peers(_), Event::Peers(_))));
        if !matches!(event, Event::Tick) {
            self.backlog.push(event);
        }
    }

    const fn tick_interval(&self) -> Millis {
        match self.pace {
            Pace::Normal => 1_000,
            Pace::Fast => 100,
        }
    }

    const fn poll_interval(&self) -> Millis {
        match self.pace {
            Pace::Normal => 1_000,
            Pace::Fast => 200,
        }
    }
}

impl World {
    pub(super) fn agent(&self, node: &NodeId) -> Option<&Agent> {
        self.machines.get(node)?.agent.as_ref()
    }

    pub(super) fn agent_mut(&mut self, node: &NodeId) -> Option<&mut Agent> {
        self.machines.get_mut(node)?.agent.as_mut()
    }

    /// Starts an agent with the state that the previous agent left on disk.
    pub(super) fn start_agent(&mut self, node: &NodeId) {
        let now = self.now;
        let wall = self.wall();
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };

        machine.starts += 1;
        let start = machine.starts;
        let mut settings = machine.settings.clone();
        settings.facts.started = wall;
        settings.leadership.run = RunId(fnv1a(node.as_str().as_bytes()) ^ start);
        settings.leadership.terms = machine.terms;
        settings.controls = machine.controls.clone();

        let facts = settings.facts.clone();
        let (started, effects) = Node::start(
            settings,
            machine.saved.clone(),
            Now {
                mono: Mono::default(),
                wall,
            },
        );
        machine.agent = Some(Agent {
            node: started,
            start,
            booted: now,
            pace: Pace::Normal,
            poll_generation: 0,
            wake: None,
            backend_state: None,
            ready_tracker: ReadyTracker::restore(machine.ready_sent_to.clone()),
            owners: BTreeMap::new(),
            sent_to_owner: false,
            warm: Vec::new(),
            is_frozen: false,
            backlog: Vec::new(),
        });

        self.join_gossip(node, facts);
        self.execute(node, effects);
        self.deliver(node, Event::Machine(IDLE));
        let first = self.draw("first tick", node.as_str(), 10, 900);
        let ticking = node.clone();
        self.after(first, move |world| world.tick(&ticking, start));
        self.restart_polling(node);
        self.notify_redis_status(node);
        self.deliver_inventory(node);
    }

    /// Delivers one event to the node and executes the resulting effects.
    pub(super) fn deliver(&mut self, node: &NodeId, event: Event) {
        let now = self.now;
        let wall = self.wall();
        let Some(agent) = self.agent_mut(node) else {
            return;
        };
        if agent.is_frozen {
            return agent.enqueue(event);
        }

        let effects = agent.node.apply(agent.time(now, wall), event);
        self.execute(node, effects);
        self.schedule_wake(node);
    }

    /// Delivers an event after a delay. The event is dropped if the agent restarts in the meantime.
    pub(super) fn deliver_after(&mut self, delay: Millis, node: &NodeId, event: Event) {
        let Some(start) = self.agent(node).map(|agent| agent.start) else {
            return;
        };
        let node = node.clone();
        self.after(delay, move |world| {
            if world.agent(&node).is_some_and(|agent| agent.start == start) {
                world.deliver(&node, event);
            }
        });
    }

    fn tick(&mut self, node: &NodeId, start: u64) {
        let Some(agent) = self.agent_mut(node).filter(|agent| agent.start == start) else {
            return;
        };
        if std::mem::take(&mut agent.sent_to_owner) {
            self.deliver(node, Event::SentToOwner);
        }

        self.deliver(node, Event::Tick);
        let Some(every) = self.agent(node).map(Agent::tick_interval) else {
            return;
        };
        let node = node.clone();
        self.after(every, move |world| world.tick(&node, start));
    }

    /// Schedules an extra tick if the node has asked to be woken before its next regular tick.
    fn schedule_wake(&mut self, node: &NodeId) {
        let now = self.now;
        let Some(agent) = self.agent_mut(node) else {
            return;
        };

        let wake = agent
            .node
            .next_wake()
            .map(|wake| (agent.booted + millis(wake.0) + 1).max(now + 1));
        let Some(wake) =
            wake.filter(|wake| *wake < now + agent.tick_interval() && agent.wake != Some(*wake))
        else {
            return;
        };

        agent.wake = Some(wake);
        let node = node.clone();
        let start = agent.start;
        self.after(wake - now, move |world| {
            let Some(agent) = world.agent_mut(&node).filter(|agent| agent.start == start) else {
                return;
            };
            if agent.wake.take_if(|wanted| *wanted == wake).is_some() {
                world.deliver(&node, Event::Tick);
            }
        });
    }

    pub(super) fn restart_polling(&mut self, node: &NodeId) {
        let Some(agent) = self.agent_mut(node) else {
            return;
        };
        agent.poll_generation += 1;
        let start = agent.start;
        let generation = agent.poll_generation;
        let node = node.clone();
        self.after(1, move |world| world.poll_server(&node, start, generation));
    }

    fn poll_server(&mut self, node: &NodeId, start: u64, generation: u64) {
        let now = self.now;
        let wall = self.wall();
        let Some(machine) = self.machines.get(node) else {
            return;
        };

        let is_this = |agent: &&Agent| agent.start == start && agent.poll_generation == generation;
        let Some(agent) = machine.agent.as_ref().filter(is_this) else {
            return;
        };

        let sample = machine.server.sample(now, agent.time(now, wall).mono);
        let every = agent.poll_interval();
        if !agent.is_frozen {
            let took = self.draw("look", node.as_str(), 2, 9);
            self.deliver_after(took, node, Event::Server(sample));
        }

        let node = node.clone();
        self.after(every, move |world| {
            world.poll_server(&node, start, generation)
        });
    }
}
