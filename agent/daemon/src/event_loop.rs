//! The task that owns the [`Node`]. It waits for the next event, applies the event to the node, and
//! performs the resulting effects. It makes no decisions itself.
//!
//! Slow work, such as calls to MediaMTX, Redis or webhooks, runs in the adapter's own task and
//! returns as an event.

pub(crate) mod adapters;
mod log_lines;
mod perform;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use adapters::Adapters;
use futures::StreamExt as _;
use mtxfleet_api::{HttpRequest, Snapshot};
use mtxfleet_leader::election::LeaseResponse;
use mtxfleet_node::effect::{Effect, Pace, Ticket};
use mtxfleet_node::event::{Event, Via};
use mtxfleet_node::saved::Saved;
use mtxfleet_node::{Node, Now};
use mtxfleet_registry::RegistryEvent;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{DrainRefusal, DrainView, Forgotten};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// The tick interval during a drain.
const FAST_TICK: Duration = Duration::from_millis(100);
/// How often the machine's metrics are sampled.
const MACHINE_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for each flush during shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// After a drain, a stopping agent serves the drain record for this long, so that
/// `mtxfleet drain --wait` sees it. That command polls every 250 ms.
const EXIT_LINGER: Duration = Duration::from_secs(1);

pub(crate) struct EventLoop {
    clock: Clock,
    cluster: String,
    node: Node,
    adapters: Adapters,
    pace: watch::Sender<Pace>,
    answers: HashMap<Ticket, oneshot::Sender<Result<DrainView, DrainRefusal>>>,
    tickets: u64,
    /// Events that effects produced, which the node receives next.
    follow_up_events: VecDeque<Event>,
    /// Drain state that has not been written to disk yet.
    unsaved: Option<Option<Saved>>,
    /// Responses to send once the node has handled the current request.
    pending_replies: Vec<PendingReply>,
    machine_read: Option<Instant>,
    last_snapshot: Option<Instant>,
    /// Whether this node was the orchestrator of its role after the last event.
    acted: bool,
    /// True if this node has released its orchestrator lease but has not yet announced that in
    /// gossip.
    is_lease_free: bool,
    exit: bool,
}

/// The gossip task has stopped. The agent must exit, because an isolated agent must not hold a
/// lease or appear healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "gossip has stopped, so this agent cannot reach other nodes; exiting so that systemd can \
     restart the agent. See the log above for the cause"
)]
pub struct GossipEnded;

/// Sends the response to a request that the node cannot refuse.
type PendingReply = Box<dyn FnOnce(&Node)>;

impl EventLoop {
    pub fn new(
        clock: Clock,
        cluster: String,
        node: Node,
        adapters: Adapters,
        pace: watch::Sender<Pace>,
    ) -> Self {
        Self {
            clock,
            cluster,
            node,
            adapters,
            pace,
            answers: HashMap::new(),
            tickets: 0,
            follow_up_events: VecDeque::new(),
            unsaved: None,
            pending_replies: Vec::new(),
            machine_read: None,
            last_snapshot: None,
            acted: false,
            is_lease_free: false,
            exit: false,
        }
    }

    /// Runs until `stop` completes, or until a drain ends and `drain.on_complete` is `"exit"`.
    ///
    /// # Errors
    /// Returns [`GossipEnded`] if gossip stops. Leases are released first, so that another node can
    /// take over.
    pub async fn run(
        mut self,
        first: Vec<Effect>,
        stop: impl Future<Output = ()>,
    ) -> Result<(), GossipEnded> {
        self.perform(first).await;
        let mut ended = Ok(());
        let mut stop = std::pin::pin!(stop);
        let mut next_tick = Instant::now();
        while !self.exit {
            let wake = self.wake();
            let Adapters {
                fleet, api, events, ..
            } = &mut self.adapters;
            let event = tokio::select! {
                () = &mut stop => break,
                () = tokio::time::sleep_until(next_tick) => {
                    next_tick = Instant::now() + self.tick_interval();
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
                Some(event) = recv_optional(&mut fleet.registry_events) => match self.on_registry_event(event) {
                    Some(event) => event,
                    None => continue,
                },
                Some(poll) = fleet.polls.recv() => {
                    self.adapters.fleet.names.record_poll(poll.from);
                    if let Some(state) = poll.balancer {
                        self.turn(Event::BalancerReported { poller: poll.poller.clone(), state }).await;
                    }
                    if let Some(cameras) = poll.cameras {
                        self.turn(Event::CamerasHeld { poller: poll.poller.clone(), cameras }).await;
                    }
                    Event::BalancerPolled { poller: poll.poller, state: poll.state }
                }
                Some(request) = api.requests.recv() => self.on_http_request(request),
            };

            self.turn(event).await;
        }

        self.stop().await;
        ended
    }

    async fn turn(&mut self, event: Event) {
        let effects = self.node.apply(self.now(), event);
        let has_waiting_client = !self.pending_replies.is_empty()
            || effects
                .iter()
                .any(|effect| matches!(effect, Effect::Announce(_) | Effect::Answer { .. }));
        if has_waiting_client
            || self
                .last_snapshot
                .is_none_or(|last_snapshot| last_snapshot.elapsed() >= self.tick_interval() / 2)
        {
            self.publish_snapshot();
        }

        self.perform(effects).await;
        while let Some(event) = self.follow_up_events.pop_front() {
            let effects = self.node.apply(self.now(), event);
            self.perform(effects).await;
        }

        // Announce the released orchestrator lease immediately, so that another node takes it
        // without waiting for its next attempt.
        if std::mem::take(&mut self.is_lease_free) {
            self.adapters.fleet.gossip.push().await;
        }

        // Log changes of leadership, which operators search for when an orchestrator is missing.
        let acts = self.node.is_orchestrator(self.clock.mono());
        if std::mem::replace(&mut self.acted, acts) != acts {
            if acts {
                tracing::info!(
                    "this node is the orchestrator of its role and makes the autoscaling decisions"
                );
            } else {
                tracing::info!("this node is no longer the orchestrator of its role");
            }

            self.adapters
                .fleet
                .cloud
                .as_ref()
                .inspect(|cloud| cloud.set_orchestrator(acts));
            self.publish_snapshot();
        }

        self.pending_replies
            .drain(..)
            .for_each(|answer| answer(&self.node));
    }

    /// Publishes a snapshot of the node for the HTTP API. This is not done after every event. API
    /// requests are usually seconds apart, and in a large fleet copying the state costs more than
    /// handling an event.
    fn publish_snapshot(&mut self) {
        let now = self.now();
        self.last_snapshot = Some(Instant::now());
        if let Some(cloud) = &self.adapters.fleet.cloud {
            cloud.stats().launched(&self.node.take_launched());
            cloud.set_known_instances(&self.node.live_instances(), &self.node.replaced_instances());
        }

        let is_needed = self.node.is_needed_though_unhealthy();
        self.adapters
            .fleet
            .balancers
            .iter()
            .for_each(|balancer| balancer.set_needed(is_needed));
        self.adapters.snapshot.send_replace(Arc::new(Snapshot {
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

    fn on_registry_event(&mut self, event: RegistryEvent) -> Option<Event> {
        match event {
            RegistryEvent::Reachable(reachable) => Some(Event::Registry { reachable }),
            RegistryEvent::Admission { drain, answer } => Some(Event::Admission { drain, answer }),
            RegistryEvent::Lease {
                role,
                number,
                answer,
            } => {
                self.is_lease_free = answer == LeaseResponse::Released;
                Some(Event::LeaseAnswered {
                    role,
                    number,
                    answer,
                })
            }
            RegistryEvent::Fenced { number, answer } => {
                Some(Event::FencedWritten { number, answer })
            }
            RegistryEvent::WorkerReport(report) => Some(Event::WorkerReport {
                report,
                via: Via::Registry,
            }),
            RegistryEvent::Cameras(fields) => self
                .adapters
                .server
                .inventory
                .process(Ok(fields))
                .map(Event::Inventory),
            RegistryEvent::Seeds(seeds) => {
                self.adapters.fleet.gossip.found_seeds().replace(
                    mtxfleet_gossip::SeedSource::Registry,
                    seeds
                        .iter()
                        .filter_map(|seed| seed.gossip.parse().ok())
                        .collect(),
                );
                Some(Event::Registered(
                    seeds.into_iter().map(|seed| seed.node).collect(),
                ))
            }
        }
    }

    fn on_http_request(&mut self, request: HttpRequest) -> Event {
        let mut ticket = |answer| {
            self.tickets += 1;
            self.answers.retain(|_, waiting| !waiting.is_closed());
            self.answers.insert(Ticket(self.tickets), answer);
            Ticket(self.tickets)
        };
        match request {
            HttpRequest::Drain { order, answer } => Event::DrainRequested {
                ticket: ticket(answer),
                order,
            },
            HttpRequest::Undrain { answer } => Event::UndrainRequested {
                ticket: ticket(answer),
            },
            HttpRequest::Control {
                order,
                paused,
                answer,
            } => {
                self.reply_later(answer, move |node| node.control(order.role).cloned());
                Event::ControlRequested { order, paused }
            }
            HttpRequest::Renew { order, answer } => {
                self.reply_later(answer, move |node| node.control(order.role).cloned());
                Event::RenewalRequested { order }
            }
            HttpRequest::Protect { protected, answer } => {
                self.reply_later(answer, |node| Some(node.member_view()));
                Event::ProtectRequested { protected }
            }
            HttpRequest::Forget { stream, answer } => {
                let was_known = self.node.remembers(self.clock.mono(), &stream);
                let (address, primary) = self.node.addresses_of_absent(stream.as_str()).unzip();
                self.reply_later(answer, move |node| {
                    Some(Forgotten {
                        address,
                        primary_address: primary.flatten(),
                        node: node.id().clone(),
                        was_known,
                    })
                });
                Event::ForgetRequested { stream }
            }
            HttpRequest::WorkerReport(report) => Event::WorkerReport {
                report,
                via: Via::Http,
            },
        }
    }

    /// Queues a response that is computed after the node has handled the request. The client may
    /// have disconnected by then.
    fn reply_later<T: 'static>(
        &mut self,
        to: oneshot::Sender<T>,
        response: impl FnOnce(&Node) -> Option<T> + 'static,
    ) {
        self.pending_replies.push(Box::new(|node| {
            if let Some(answer) = response(node) {
                _ = to.send(answer);
            }
        }));
    }

    async fn read_machine(&mut self) {
        if self
            .machine_read
            .is_none_or(|read| read.elapsed() >= MACHINE_SAMPLE_INTERVAL)
        {
            self.machine_read = Some(Instant::now());
            let sample = self.adapters.server.machine.sample();
            let fetched = self.adapters.api.recordings_fetched.load(Ordering::Relaxed);
            let sent = self
                .adapters
                .fleet
                .resolver
                .as_ref()
                .is_some_and(|resolver| resolver.has_sent());
            let diagnostics = Event::Diagnostics(self.adapters.diagnostics.problems());
            let names = self.adapters.fleet.names.take_update().map(Event::Names);
            let seen = [
                Event::Machine(sample),
                Event::RecordingsFetched(fetched),
                diagnostics,
            ];

            for event in seen
                .into_iter()
                .chain(sent.then_some(Event::SentToOwner))
                .chain(names)
            {
                let effects = self.node.apply(self.now(), event);
                self.perform(effects).await;
            }
        }
    }

    fn tick_interval(&self) -> Duration {
        match *self.pace.borrow() {
            Pace::Normal => Duration::from_secs(1),
            Pace::Fast => FAST_TICK,
        }
    }

    /// Returns the node's next deadline, which may fall between two ticks.
    fn wake(&self) -> Instant {
        let now = self.clock.mono();
        let wait = self
            .node
            .next_wake()
            .map_or(Duration::from_secs(1), |wake| wake.since(now));
        Instant::now() + wait
    }

    fn now(&self) -> Now {
        Now {
            mono: self.clock.mono(),
            wall: Clock::wall(),
        }
    }

    /// Shuts the agent down. This is not a drain: MediaMTX keeps serving, and load balancers keep
    /// the last state that they received.
    async fn stop(mut self) {
        let effects = self.node.stop(self.now());
        let is_release = |effect: &Effect| matches!(effect, Effect::Lease(order) if order.operation.is_release());
        let releases_lease = effects.iter().any(is_release);
        self.perform(effects).await;
        self.save().await;
        self.adapters
            .files
            .availability
            .flush(self.node.availability_record(), FLUSH_TIMEOUT)
            .await;
        if let Some(registry) = &self.adapters.fleet.registry {
            registry.flush(FLUSH_TIMEOUT).await;
        }
        if releases_lease {
            self.adapters.fleet.gossip.flush().await;
        }

        self.adapters.api.webhooks.flush(FLUSH_TIMEOUT).await;
        if self.exit || self.node.is_offline() {
            tokio::time::sleep(EXIT_LINGER).await;
        }

        // A drained node leaves the gossip cluster permanently, unless the drain was told to keep
        // its machine. A node that stops for any other reason may return soon.
        if self.node.is_leaving_permanently() {
            self.adapters.fleet.gossip.leave().await;
        } else {
            self.adapters.fleet.gossip.stop().await;
        }
    }
}

async fn recv_optional<T>(events: &mut Option<mpsc::Receiver<T>>) -> Option<T> {
    match events {
        Some(events) => events.recv().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
