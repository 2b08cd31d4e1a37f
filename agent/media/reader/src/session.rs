//! The task that owns a stream. It reads legs, feeds the stitch, delivers frames and performs the
//! actions of [`crate::leg_change`]. Its state is not shared, so it needs no locks.
//!
//! `legs` opens, reads and closes legs. `reporting` sends reports to the fleet and publishes the
//! stream's status.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use mtxfleet_rtsp::task;
use mtxfleet_wire::{FleetEvent, LegId, WorkerReport};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Sleep;

use crate::assembly::Assembly;
use crate::checkpoint::{CheckpointError, Resuming};
use crate::config::{CheckedConfig, StreamConfig};
use crate::following::Follow;
use crate::frame::Item;
use crate::lag::{self, Lag};
use crate::leg::{Described, Leg, LegItem};
use crate::leg_change::{Action, Input, Limits, State};
use crate::leg_error::LegError;
use crate::outage::Outage;
use crate::playback;
use crate::redundancy::{LegChanges, Topology, TopologyPoller};
use crate::replay::Replay;
use crate::running::{Running, next_item};
use crate::target::Target;
use crate::{Error, Status};

mod legs;
mod reporting;
mod stalls;

use reporting::Moved;
use stalls::Stalls;

/// The stitch needs a tick about ten times per second to apply its timeouts.
const TICK: Duration = Duration::from_millis(100);

/// The maximum number of items queued for a slow application while a new leg starts. The memory
/// budget also applies.
const MOVE_ITEMS: usize = 1024;

/// The factor by which `open_timeout` is extended once a server has confirmed that the stream
/// exists. A camera may send as few as three frames per minute.
const SLOW_CAMERA: u32 = 3;

/// Reading from a recording pauses while more than this many items are queued for the application.
const REPLAY_ITEMS: usize = 4;

/// The session's output channels.
pub(crate) struct Outlets {
    pub to_app: mpsc::Sender<Result<Item, Error>>,
    pub reports: mpsc::Sender<WorkerReport>,
    pub status: watch::Sender<Status>,
    pub lag: watch::Sender<Lag>,
    /// Receives the tracks when the first packet arrives, or the error if the stream does not open.
    pub ready: oneshot::Sender<Result<Described, Error>>,
    /// If true, opening the stream completes as soon as a node has accepted the PLAY request.
    /// Otherwise it completes when the first packet arrives.
    pub without_packets: bool,
}

type Opened = (LegId, Result<(Box<Leg>, Described), LegError>);

pub(crate) struct Session {
    settings: CheckedConfig,
    http: reqwest::Client,
    started: Instant,
    leg_changes: LegChanges,
    /// Turns the legs' packets into frames for the application. It is created when the first leg
    /// opens.
    assembly: Option<Assembly>,
    /// The stream description from the first leg. The descriptions from later legs must match it.
    described: Option<Described>,
    stalls: Stalls,
    /// The usual time between two frames, as of the last tick.
    frame_interval: Duration,
    legs: Vec<Running>,
    opening: JoinSet<Opened>,
    openers: HashMap<LegId, (Target, AbortHandle)>,
    closing: JoinSet<()>,
    moved: Option<Moved>,
    last_pause: Option<Duration>,
    /// Reads recordings to fill gaps.
    replay: Replay,
    /// Finds nodes for the second leg. `None` without redundancy.
    topology_poller: Option<TopologyPoller>,
    resuming: Option<Resuming>,
    /// The time of the last tick.
    ticked: Duration,
    /// The time since which no leg has been delivering.
    away_since: Option<Duration>,
    outage: Outage,
    /// The longest expected pause between the camera's frames.
    longest_pause: Duration,
    /// Tracks the items that the application has not read yet.
    unread: lag::LagTracker,
    /// True once a failure to open the stream has been logged.
    warned: bool,
    /// The number of consecutive authentication failures. It matters only before the stream has
    /// opened.
    refusals: u32,
    /// The error that ends the stream.
    fatal: Option<Error>,
    to_app: mpsc::Sender<Result<Item, Error>>,
    reports: mpsc::Sender<WorkerReport>,
    status: watch::Sender<Status>,
    ready: Option<oneshot::Sender<Result<Described, Error>>>,
    without_packets: bool,
}

/// The event that woke the session loop.
enum Step {
    Event(FleetEvent),
    Opened(Opened),
    Sent,
    Packet(usize, Option<Result<LegItem, LegError>>),
    Recording(playback::Event),
    Superseded(CheckpointError),
    Places(Arc<Topology>),
    Owner,
    OwnerFound(Target),
    Tick,
    Stop,
}

impl Session {
    pub(crate) fn new(
        settings: CheckedConfig,
        http: reqwest::Client,
        outlets: Outlets,
        resuming: Option<Resuming>,
    ) -> Self {
        let StreamConfig {
            via,
            leg_timeout,
            cover_timeout,
            ..
        } = settings.given;
        let limits = Limits {
            via,
            leg_timeout,
            cover_timeout,
        };
        let Outlets {
            to_app,
            reports,
            status,
            lag,
            ready,
            without_packets,
        } = outlets;

        let mut leg_changes = match settings.given.follow.as_ref().and_then(Follow::target) {
            Some(target) => LegChanges::following(limits, fresh_leg_id, target),
            None => LegChanges::new(limits, fresh_leg_id),
        };
        if settings
            .given
            .connector
            .as_ref()
            .is_some_and(|connector| connector.prefers_owner())
        {
            leg_changes.first_mut().prefer_owner(Duration::ZERO);
        }

        Self {
            started: Instant::now(),
            leg_changes,
            topology_poller: (settings.given.redundancy == 2)
                .then(|| TopologyPoller::start(&settings, http.clone())),
            assembly: None,
            described: None,
            stalls: Stalls::default(),
            frame_interval: Duration::ZERO,
            legs: Vec::new(),
            opening: JoinSet::new(),
            openers: HashMap::new(),
            closing: JoinSet::new(),
            moved: None,
            last_pause: None,
            replay: Replay::new(&settings, http.clone()),
            http,
            resuming,
            ticked: Duration::ZERO,
            away_since: Some(Duration::ZERO),
            outage: Outage::default(),
            longest_pause: settings.given.silence_timeout,
            unread: lag::LagTracker::new(settings.stream.to_string(), lag),
            warned: false,
            refusals: 0,
            fatal: None,
            settings,
            to_app,
            reports,
            status,
            ready: Some(ready),
            without_packets,
        }
    }

    /// Runs until the application closes or drops its stream, or the stream is over.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::Receiver<FleetEvent>,
        mut stop: oneshot::Receiver<()>,
    ) {
        let mut next_tick = Duration::ZERO;
        // Reuse one timer, because creating a timer for each frame is costly.
        let mut timer = pin!(tokio::time::sleep(next_tick));
        loop {
            self.settle();
            if let Some(error) = self.terminal_error() {
                self.give_up(error).await;
                break;
            }

            let wake = self
                .leg_changes
                .deadline()
                .map_or(next_tick, |at| at.min(next_tick));
            let wake = (self.started + wake).into();
            if timer.deadline() != wake {
                timer.as_mut().reset(wake);
            }

            match self.select(&mut events, &mut stop, timer.as_mut()).await {
                Step::Event(event) => self.apply(Input::Event(&event)),
                Step::Opened((id, result)) => self.opened(id, result),
                Step::Sent => {}
                Step::Packet(index, item) => self.packets(index, item),
                Step::Recording(event) => self.recording(event),
                Step::Places(places) => {
                    self.leg_changes
                        .topology_poller(self.now(), &places, &self.settings)
                }
                Step::Owner => {
                    if let Some(target) =
                        self.settings.given.follow.as_ref().and_then(Follow::target)
                    {
                        tracing::info!(stream = %self.settings.stream, %target, "the stream has a new owner");
                        self.leg_changes.follow(self.now(), target);
                    }
                }
                Step::OwnerFound(owner) => self.owner_found(owner),
                Step::Superseded(error) => {
                    self.resuming = None;
                    self.assembly = None;
                    self.fatal = Some(Error::Checkpoint(error));
                }
                Step::Tick => {
                    next_tick = self.now() + until_tick();
                    self.tick();
                }
                Step::Stop => break,
            }
        }

        self.shut_down().await;
    }

    /// Waits for the next event without acting on it. It also passes a queued item to the
    /// application when the channel has room.
    async fn select(
        &mut self,
        events: &mut mpsc::Receiver<FleetEvent>,
        stop: &mut oneshot::Receiver<()>,
        timer: Pin<&mut Sleep>,
    ) -> Step {
        let may_read = !self.legs.is_empty() && self.may_read();
        let may_replay = self
            .assembly
            .as_ref()
            .is_some_and(|assembly| assembly.waiting() <= REPLAY_ITEMS);
        let mut waiting = self.assembly.as_mut().and_then(Assembly::take);
        let is_waiting = waiting.is_some();
        let step = tokio::select! {
            biased;
            _ = &mut *stop => Step::Stop,
            Some(error) = superseded(&mut self.resuming) => Step::Superseded(error),
            Some(places) = TopologyPoller::next(&mut self.topology_poller) => Step::Places(places),
            Some(()) = Follow::changed(&mut self.settings.given.follow) => Step::Owner,
            Some(event) = events.recv() => Step::Event(event),
            Some(done) = self.opening.join_next(), if !self.opening.is_empty() => {
                task::output(done).map_or(Step::Tick, Step::Opened)
            }
            Some(found) = self.stalls.lookup.join_next(), if !self.stalls.lookup.is_empty() => {
                task::output(found).flatten().map_or(Step::Sent, Step::OwnerFound)
            }
            () = timer => Step::Tick,
            permit = self.to_app.reserve(), if is_waiting => match (permit, waiting.take()) {
                (Ok(permit), Some(item)) => {
                    self.unread.add(self.started.elapsed(), waiting_in(&self.to_app).saturating_sub(1));
                    permit.send(Ok(item));
                    Step::Sent
                }
                _ => Step::Stop,
            },
            Some(event) = self.replay.next(), if may_replay => Step::Recording(event),
            (index, item) = next_item(&mut self.legs), if may_read => Step::Packet(index, item),
        };

        if let (Some(item), Some(assembly)) = (waiting, self.assembly.as_mut()) {
            assembly.put_back(item);
        }
        step
    }

    /// Returns whether to read from the legs. Reading pauses while the application is behind.
    /// During a move or replay it continues within limits, so that a busy application cannot block
    /// a drain or a reconnect.
    fn may_read(&self) -> bool {
        let Some(assembly) = &self.assembly else {
            return true;
        };
        let is_catching_up =
            assembly.splice.is_filling() || self.leg_changes.state() != State::Live;
        let items = assembly.waiting();
        items == 0 || (is_catching_up && items < MOVE_ITEMS && !assembly.is_full())
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn apply(&mut self, input: Input<'_>) {
        self.leg_changes.apply(self.now(), input);
    }

    /// Performs pending actions until none are left, and delivers as many items as the channel
    /// accepts.
    fn settle(&mut self) {
        loop {
            for key in self
                .assembly
                .as_mut()
                .map(|assembly| std::mem::take(&mut assembly.covered))
                .unwrap_or_default()
            {
                if let Some(id) = self
                    .legs
                    .iter()
                    .find(|running| running.key == key)
                    .map(|running| running.id.clone())
                {
                    self.apply(Input::Covered(&id));
                }
            }

            let actions = self.leg_changes.actions();
            if actions.is_empty() {
                break;
            }
            actions.into_iter().for_each(|action| self.perform(action));
        }

        let now = self.now();
        self.report_move(now);
        if let Some(topology_poller) = &self.topology_poller {
            topology_poller.rest(self.leg_changes.are_apart());
        }

        while let Some(assembly) = &mut self.assembly
            && let Ok(permit) = self.to_app.try_reserve()
            && let Some(item) = assembly.take()
        {
            // The channel's item count includes the slot that was just reserved, so subtract one.
            self.unread
                .add(now, waiting_in(&self.to_app).saturating_sub(1));
            permit.send(Ok(item));
        }

        // Any items still queued are now waiting for the application.
        if let Some(assembly) = &mut self.assembly {
            self.replay.update(now, assembly);
        }
        self.publish(now);
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Open { leg, target } => self.open(leg, target),
            Action::Close { leg } => self.close(&leg),
            Action::Acknowledge { drain, leg } => {
                tracing::info!(%drain, %leg, "this leg's node is about to drain");
                let counters = Some(self.counters());
                self.report(WorkerReport::Acknowledged {
                    drain,
                    worker: self.settings.worker.clone(),
                    leg,
                    counters,
                });
            }
            Action::Moved { .. } | Action::Returned { .. } | Action::Replaced => {
                self.has_moved(action)
            }
            Action::Failed { drain, leg, why } => {
                tracing::warn!(%drain, %leg, why, "cannot move this leg to another node; staying on the current node");
                self.report(WorkerReport::Failed {
                    drain,
                    worker: self.settings.worker.clone(),
                    leg,
                    why,
                });
            }
        }
    }

    fn recording(&mut self, event: playback::Event) {
        let now = self.now();
        if let Some(assembly) = &mut self.assembly {
            self.replay.apply(now, event, assembly);
        }
    }

    /// Returns the error that ends the stream, if there is one.
    fn terminal_error(&mut self) -> Option<Error> {
        if let Some(fatal) = self.fatal.take() {
            return Some(fatal);
        }
        let away = self.now().saturating_sub(self.away_since?);
        let why = || self.leg_changes.last_errors();

        // Extend the timeout once a server has started playing, because the stream then exists and
        // the camera may just be slow. `assembly` is `Some` from that point on.
        let timeout = self
            .settings
            .given
            .open_timeout
            .saturating_mul(self.assembly.as_ref().map_or(1, |_| SLOW_CAMERA));
        match (&self.ready, self.settings.given.give_up_after) {
            (Some(_), _) if away >= timeout => Some(Error::open_timed_out(away, &why())),
            (None, Some(limit)) if away >= limit => Some(Error::Gone {
                after: away,
                why: why(),
            }),
            _ => None,
        }
    }

    async fn give_up(&mut self, error: Error) {
        if let Some(ready) = self.ready.take() {
            let _ = ready.send(Err(error));
            return;
        }
        while let Some(item) = self.assembly.as_mut().and_then(Assembly::take) {
            if self.to_app.send(Ok(item)).await.is_err() {
                return;
            }
        }
        let _ = self.to_app.send(Err(error)).await;
    }

    /// Sends TEARDOWN on every leg. [`Leg::close`] bounds the wait.
    async fn shut_down(mut self) {
        self.report_closing();
        self.opening.shutdown().await;
        for id in self
            .legs
            .iter()
            .map(|running| running.id.clone())
            .collect::<Vec<_>>()
        {
            self.close(&id);
        }

        self.publish(self.now());
        self.status.send_modify(|status| {
            (status.state, status.leg, status.legs) = (State::Closed, None, 0)
        });
        while let Some(closed) = self.closing.join_next().await {
            task::output(closed);
        }
    }
}

/// Returns the time until the next tick. All streams in a process tick together, to minimize
/// wake-ups.
fn until_tick() -> Duration {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    TICK - Duration::from_nanos((FIRST.elapsed().as_nanos() % TICK.as_nanos()) as u64)
}

/// Returns the number of items in the application's channel.
fn waiting_in(to_app: &mpsc::Sender<Result<Item, Error>>) -> usize {
    to_app.max_capacity() - to_app.capacity()
}

/// Generates a leg ID in the UUID format that [`LegId::has_record`] recognizes.
#[expect(
    clippy::expect_used,
    reason = "a UUID contains only characters that are valid in an ID"
)]
fn fresh_leg_id() -> LegId {
    let random = uuid::Uuid::new_v4().into_bytes();
    let id = uuid::Builder::from_custom_bytes(random).into_uuid();
    LegId::new(id.to_string()).expect("a UUID is a valid leg id")
}

/// Waits until another instance takes over the checkpoint. Returns `None` if there are no
/// checkpoints or the writer has stopped.
async fn superseded(resuming: &mut Option<Resuming>) -> Option<CheckpointError> {
    let resuming = resuming
        .as_mut()
        .filter(|resuming| !resuming.superseded.is_terminated())?;
    (&mut resuming.superseded).await.ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn leg_ids_advertise_worker_records() {
        let one = super::fresh_leg_id();
        let other = super::fresh_leg_id();
        assert!(
            one.has_record() && other.has_record() && one != other,
            "{one} {other}"
        );
        let before = mtxfleet_wire::LegId::new(uuid::Uuid::new_v4().to_string()).expect("valid");
        assert!(!before.has_record(), "{before}");
    }
}
