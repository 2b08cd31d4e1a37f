//! The task that owns the [`Node`]. It waits for the next event, applies the event to the node, and performs the
//! resulting effects. It makes no decisions itself.
//!
//! Slow work, such as calls to MediaMTX, Redis or webhooks, runs in the adapter's own task and returns as an event.

pub(crate) mod edges;
mod lines;
mod perform;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use mtxfleet_leader::election::LeaseAnswer;
use mtxfleet_wire::{DrainRefusal, DrainView, Forgotten};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::edge::clock::Clock;
use crate::edge::http::{HttpRequest, Snapshot};
use crate::edge::registry::RegistryEvent;
use crate::node::drain::Saved;
use crate::node::effect::{Effect, Pace};
use crate::node::event::{Event, Ticket, Via};
use crate::node::{Node, Now};
use edges::Edges;

/// The tick interval during a drain.
const BRISK: Duration = Duration::from_millis(100);
/// How often the machine's metrics are sampled.
const MACHINE_EVERY: Duration = Duration::from_secs(1);
/// The timeout for each flush during shutdown.
const STOP_WITHIN: Duration = Duration::from_secs(2);
/// After a drain, a stopping agent serves the drain record for this long, so that `mtxfleet drain --wait` sees it. That
/// command polls every 250 ms.
const LAST_LOOK: Duration = Duration::from_secs(1);

pub(crate) struct EventLoop {
    clock: Clock,
    cluster: String,
    node: Node,
    edges: Edges,
    pace: watch::Sender<Pace>,
    answers: HashMap<Ticket, oneshot::Sender<Result<DrainView, DrainRefusal>>>,
    tickets: u64,
    /// Events that effects produced, which the node receives next.
    happened: VecDeque<Event>,
    /// Drain state that has not been written to disk yet.
    unsaved: Option<Option<Saved>>,
    /// Responses to send once the node has handled the current request.
    controls: Vec<Waiting>,
    machine_read: Option<Instant>,
    shown: Option<Instant>,
    /// Whether this node was the orchestrator of its role after the last event.
    acted: bool,
    /// True if this node has released its lease and has not gossiped that yet.
    is_lease_free: bool,
    exit: bool,
}

/// The gossip task has stopped. The agent must exit, because an isolated agent must not hold a lease or appear healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "gossip has stopped, so this agent is cut off from its peers; exiting so that it can be restarted \
     (systemd does this with Restart=on-failure). See the log above for the cause"
)]
pub struct GossipEnded;

/// Sends the response to a request that the node cannot refuse.
type Waiting = Box<dyn FnOnce(&Node)>;

impl EventLoop {
    pub fn new(clock: Clock, cluster: String, node: Node, edges: Edges, pace: watch::Sender<Pace>) -> Self {
        Self {
            clock,
            cluster,
            node,
            edges,
            pace,
            answers: HashMap::new(),
            tickets: 0,
            happened: VecDeque::new(),
            unsaved: None,
            controls: Vec::new(),
            machine_read: None,
            shown: None,
            acted: false,
            is_lease_free: false,
            exit: false,
        }
    }

    /// Runs until `stop` completes, or until a drain ends and `drain.on_complete` is `"exit"`.
    ///
    /// # Errors
    /// Returns [`GossipEnded`] if gossip stops. Leases are released first, so that another node can take over.
    pub async fn run(mut self, first: Vec<Effect>, stop: impl Future<Output = ()>) -> Result<(), GossipEnded> {
        self.perform(first).await;
        let mut ended = Ok(());
        let mut stop = std::pin::pin!(stop);
        let mut next_tick = Instant::now();
        while !self.exit {
            let wake = self.wake();
            let Edges { fleet, api, events, .. } = &mut self.edges;
            let event = tokio::select! {
                () = &mut stop => break,
                () = tokio::time::sleep_until(next_tick) => {
                    next_tick = Instant::now() + self.tick_every();
                    self.save().await;
                    self.read_machine().await;
                    Event::Tick
                }
                () = tokio::time::sleep_until(wake) => Event::Tick,
                Some(event) = events.next() => event,
                peers = fleet.peers.recv() => match peers {
                    Some(peers) => Event::Peers(peers),
                    None => {
                        ended = Err(GossipEnded);
                        break;
                    }
                },
                Some(event) = from_some(&mut fleet.registry_events) => match self.of_registry(event) {
                    Some(event) => event,
                    None => continue,
                },
                Some(poll) = fleet.polls.recv() => {
                    self.edges.fleet.names.asked_from(poll.from);
                    Event::BalancerPolled { who: poll.who, word: poll.said }
                }
                Some(request) = api.requests.recv() => self.of_http(request),
            };
            self.turn(event).await;
        }
        self.stop().await;
        ended
    }

    async fn turn(&mut self, event: Event) {
        let effects = self.node.apply(self.now(), event);
        let somebody_waits = !self.controls.is_empty()
            || effects.iter().any(|effect| matches!(effect, Effect::Announce(_) | Effect::Answer { .. }));
        if somebody_waits || self.shown.is_none_or(|shown| shown.elapsed() >= self.tick_every() / 2) {
            self.show();
        }
        self.perform(effects).await;
        while let Some(event) = self.happened.pop_front() {
            let effects = self.node.apply(self.now(), event);
            self.perform(effects).await;
        }
        // Gossip immediately, so that another candidate takes the lease without waiting for its next attempt.
        if std::mem::take(&mut self.is_lease_free) {
            self.edges.fleet.gossip.tell().await;
        }
        // Log changes of leadership, which operators search for when an orchestrator is missing.
        let acts = self.node.acts(self.clock.mono());
        if std::mem::replace(&mut self.acted, acts) != acts {
            let what = if acts { "this node is" } else { "this node is no longer" };
            tracing::info!("{what} the orchestrator of its role");
            self.edges.fleet.cloud.as_ref().inspect(|cloud| cloud.set_acts(acts));
            self.show();
        }
        self.controls.drain(..).for_each(|answer| answer(&self.node));
    }

    /// Publishes a snapshot of the node for the HTTP API. This does not happen on every event, because API requests are
    /// usually seconds apart and in a large fleet the copy costs more than the event.
    fn show(&mut self) {
        let now = self.now();
        self.shown = Some(Instant::now());
        if let Some(cloud) = &self.edges.fleet.cloud {
            cloud.stats().launched(&self.node.take_launched());
            cloud.set_heard(&self.node.live_instances(), &self.node.replaced_instances());
        }
        let is_needed = self.node.is_needed_though_ill();
        self.edges.fleet.balancers.iter().for_each(|balancer| balancer.set_needed(is_needed));
        self.edges.snapshot.send_replace(Arc::new(Snapshot {
            node: self.node.member_view(),
            fleet: self.node.fleet_view(now, &self.cluster),
            health: self.node.health_view(now, &self.cluster),
            streams: self.node.streams_by_node(),
            drain: self.node.drain_view(now.mono),
            drained: self.node.drain_totals(),
            ready: self.node.readiness(now),
            orchestrators: self.node.orchestrator_views(now),
            decisions: self.node.all_decision_views(),
            decided: self.node.decided(),
            availability: self.node.availability(),
        }));
    }

    fn of_registry(&mut self, event: RegistryEvent) -> Option<Event> {
        match event {
            RegistryEvent::Reachable(reachable) => Some(Event::Registry { reachable }),
            RegistryEvent::Admission { drain, answer } => Some(Event::Admission { drain, answer }),
            RegistryEvent::Lease { role, number, answer } => {
                self.is_lease_free = answer == LeaseAnswer::Released;
                Some(Event::LeaseAnswered { role, number, answer })
            }
            RegistryEvent::Fenced { number, answer } => Some(Event::FencedWritten { number, answer }),
            RegistryEvent::WorkerReport(report) => Some(Event::WorkerReport { report, via: Via::Registry }),
            RegistryEvent::Cameras(fields) => self.edges.server.inventory.take(Ok(fields)).map(Event::Inventory),
            RegistryEvent::Seeds(seeds) => {
                self.edges.fleet.gossip.add_seeds(seeds.iter().filter_map(|seed| seed.gossip.parse().ok()).collect());
                Some(Event::Registered(seeds.into_iter().map(|seed| seed.node).collect()))
            }
        }
    }

    fn of_http(&mut self, request: HttpRequest) -> Event {
        let mut ticket = |answer| {
            self.tickets += 1;
            self.answers.retain(|_, waiting| !waiting.is_closed());
            self.answers.insert(Ticket(self.tickets), answer);
            Ticket(self.tickets)
        };
        match request {
            HttpRequest::Drain { order, answer } => Event::DrainOrdered { ticket: ticket(answer), order },
            HttpRequest::Undrain { answer } => Event::UndrainOrdered { ticket: ticket(answer) },
            HttpRequest::Control { order, paused, answer } => {
                self.then_answer(answer, move |node| node.control(order.role).cloned());
                Event::ControlOrdered { order, paused }
            }
            HttpRequest::Renew { order, answer } => {
                self.then_answer(answer, move |node| node.control(order.role).cloned());
                Event::RenewalOrdered { order }
            }
            HttpRequest::Protect { protected, answer } => {
                self.then_answer(answer, |node| Some(node.member_view()));
                Event::ProtectOrdered { protected }
            }
            HttpRequest::Forget { stream, answer } => {
                let was_known = self.node.remembers(self.clock.mono(), &stream);
                self.then_answer(answer, move |node| Some(Forgotten { node: node.id().clone(), was_known }));
                Event::ForgetOrdered { stream }
            }
            HttpRequest::WorkerReport(report) => Event::WorkerReport { report, via: Via::Http },
        }
    }

    /// Queues a response that is computed after the node has handled the request. The client may have disconnected by
    /// then.
    fn then_answer<T: 'static>(&mut self, to: oneshot::Sender<T>, says: impl FnOnce(&Node) -> Option<T> + 'static) {
        self.controls.push(Box::new(|node| {
            if let Some(answer) = says(node) {
                _ = to.send(answer);
            }
        }));
    }

    async fn read_machine(&mut self) {
        if self.machine_read.is_none_or(|read| read.elapsed() >= MACHINE_EVERY) {
            self.machine_read = Some(Instant::now());
            let sample = self.edges.server.machine.sample();
            let fetched = self.edges.api.recordings_fetched.load(Ordering::Relaxed);
            let sent = self.edges.fleet.resolver.as_ref().is_some_and(|resolver| resolver.has_sent());
            let diagnostics = Event::Diagnostics(self.edges.diagnostics.look());
            let names = self.edges.fleet.names.news().map(Event::Names);
            let seen = [Event::Machine(sample), Event::RecordingsFetched(fetched), diagnostics];
            for event in seen.into_iter().chain(sent.then_some(Event::SentToOwner)).chain(names) {
                let effects = self.node.apply(self.now(), event);
                self.perform(effects).await;
            }
        }
    }

    fn tick_every(&self) -> Duration {
        match *self.pace.borrow() {
            Pace::Calm => Duration::from_secs(1),
            Pace::Brisk => BRISK,
        }
    }

    /// Returns the node's next deadline, which may fall between two ticks.
    fn wake(&self) -> Instant {
        let now = self.clock.mono();
        let wait = self.node.wake().map_or(Duration::from_secs(1), |wake| wake.since(now));
        Instant::now() + wait
    }

    fn now(&self) -> Now {
        Now { mono: self.clock.mono(), wall: Clock::wall() }
    }

    /// Shuts the agent down. This is not a drain: MediaMTX keeps serving, and load balancers keep the last state that
    /// they received.
    async fn stop(mut self) {
        let effects = self.node.stop(self.now());
        let is_release = |effect: &Effect| matches!(effect, Effect::Lease(order) if order.ask.is_release());
        let gives_up = effects.iter().any(is_release);
        self.perform(effects).await;
        self.save().await;
        self.edges.files.availability.flush(self.node.availability_record(), STOP_WITHIN).await;
        if let Some(registry) = &self.edges.fleet.registry {
            registry.flush(STOP_WITHIN).await;
        }
        if gives_up {
            self.edges.fleet.gossip.be_heard().await;
        }
        self.edges.api.webhooks.flush(STOP_WITHIN).await;
        if self.exit || self.node.is_offline() {
            tokio::time::sleep(LAST_LOOK).await;
        }
        // A drained node leaves permanently, unless the drain kept its machine. Any other node may return soon.
        if self.node.leaves_for_good() {
            self.edges.fleet.gossip.leave().await;
        } else {
            self.edges.fleet.gossip.stop().await;
        }
    }
}

async fn from_some<T>(events: &mut Option<mpsc::Receiver<T>>) -> Option<T> {
    match events {
        Some(events) => events.recv().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
