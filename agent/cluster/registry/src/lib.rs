//! The registry in Redis: what the fleet shows to the outside world, and the few things that need one writer.
//!
//! ```text
//!  event loop -- project, admit, release, announce --> task    -- one connection --> Redis
//!             <-- Reachable, Admission, Seeds --------
//!             <-- WorkerReport ----------------------- reports -- one connection, XREAD BLOCK
//!             -- lease, <-- Lease -------------------- lease   -- one connection, WAIT
//! ```
//! Nothing here waits for Redis but those three tasks. Start-up does not, each command has a time limit, and what
//! cannot be written is kept within bounds: the newest projection replaces one not yet sent, events wait up to
//! [`EVENT_KEPT`]. `docs/ref/registry.md` says what stands in Redis.

mod cameras;
mod eviction;
mod lease;
mod projection;
mod reports;
mod scripts;
pub mod settings;
mod stats;
mod task;
mod workers;

#[cfg(test)]
mod hosted_tests;
#[cfg(test)]
mod lease_tests;
#[cfg(test)]
mod tests;

pub use stats::{FIGURES, RegistryStats};
pub use workers::RecordsInRedis;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::election::{LeaseAnswer, LeaseOrder};
use mtxfleet_leader::term_check::FencedAnswer;
use mtxfleet_node::effect::Projection;
use mtxfleet_node::event::Admission;
use mtxfleet_node::inventory::CameraFields;
use mtxfleet_node::sizing::fenced::FencedWrites;
use mtxfleet_redis::{ConnectError, OpenError, Redis, within};
use mtxfleet_wire::{ClusterName, DrainId, FleetEvent, NodeId, RegistryKeys, Role, Token, WorkerReport};
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;
use tokio::sync::{mpsc, oneshot, watch};

use self::lease::LeaseCommand;

/// An event that could not be written for this long is dropped and counted: workers have had it by SSE.
pub const EVENT_KEPT: Duration = Duration::from_secs(60);

/// Events that wait for Redis at most; beyond it the oldest are dropped and counted.
const EVENTS_WAITING: usize = 1_000;

/// Commands between two turns of the task. It takes them even while Redis is away, so they do not pile up.
const COMMANDS_WAITING: usize = 1_024;

/// Fields that one `HSCAN` walks over.
const AT_ONCE: usize = 500;

#[derive(Debug, Clone)]
pub struct RegistrySettings {
    /// `redis://[user:password@]host:port[/db]`, or `rediss://`.
    pub url: String,
    /// PEM file of the authorities that may vouch for a server behind `rediss://` (none: those that this machine trusts).
    pub authority: Option<PathBuf>,
    pub cluster: ClusterName,
    /// Limit for a connection attempt and for each command.
    pub timeout: Duration,
    /// Events kept in the event log, about (Redis trims whole blocks of some 100).
    pub event_log_length: usize,
    /// Replicas that must have a lease before it counts; 0: none is waited for.
    pub wait_replicas: u32,
    /// The inventory of pulled cameras is here.
    pub cameras: bool,
}

/// May a drain begin? See [`mtxfleet_node::effect::Effect::Admit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmitRequest {
    pub drain: DrainId,
    pub node: NodeId,
    pub role: Role,
    /// Nodes of this role that serve, as gossip knows them.
    pub serving: Vec<NodeId>,
    /// How many of them must be left.
    pub minimum: u32,
    /// Of the plan that wants the drain; `None`: an operator does.
    pub plan: Option<Token>,
}

/// Another node that the registry knows, for finding peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    pub node: NodeId,
    /// `ip:port` of its gossip.
    pub gossip: String,
}

#[derive(Debug, Clone, PartialEq)]
pub enum RegistryEvent {
    /// Redis answers and takes writes, or does not. Said once at start and at each change.
    Reachable(bool),
    Admission {
        drain: DrainId,
        answer: Admission,
    },
    /// To [`RegistryHandle::lease`], with the order's role and number.
    Lease {
        role: Role,
        number: u64,
        answer: LeaseAnswer,
    },
    /// To [`RegistryHandle::write_fenced`], with the number of the writes.
    Fenced {
        number: Option<u64>,
        answer: FencedAnswer,
    },
    /// A worker said something, to whichever node it concerns. May be said twice.
    WorkerReport(WorkerReport),
    /// What the hash of pulled cameras holds, every 5 s, and once it stands still after a change.
    Cameras(CameraFields),
    /// Nodes that are not offline, without this one. After each connection and every 30 s.
    Seeds(Vec<Seed>),
}

/// Start it with [`Registry::start`].
#[derive(Debug)]
pub struct Registry;

impl Registry {
    /// Starts its tasks on the current tokio runtime and returns at once, whether Redis is there or not. They end
    /// when the last handle is dropped or the receiver is.
    ///
    /// # Errors
    /// [`OpenError`], and nothing was started.
    pub fn start(settings: RegistrySettings) -> Result<(RegistryHandle, mpsc::Receiver<RegistryEvent>), OpenError> {
        let link = Link::open(&settings)?;
        let stats = Arc::clone(&link.stats);
        let (events, receiver) = mpsc::channel(256);
        let (commands, command_queue) = mpsc::channel(COMMANDS_WAITING);
        let (projection, newest) = watch::channel(None);

        let workers = RecordsInRedis::new(link.clone());
        spawn_while_heard(&events, reports::run(link.clone(), events.clone()));
        if settings.cameras {
            spawn_while_heard(&events, cameras::run(link.clone(), events.clone()));
        }
        let leases = lease::start(link.clone(), settings.wait_replicas, events.clone());
        let task = task::Task::new(link, settings.event_log_length, command_queue, newest, events.clone());
        tokio::spawn(task.run());
        Ok((RegistryHandle { commands, projection, leases, events, workers, stats }, receiver))
    }
}

fn spawn_while_heard(events: &mpsc::Sender<RegistryEvent>, task: impl Future<Output = ()> + Send + 'static) {
    let events = events.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = task => {}
            () = events.closed() => {}
        }
    });
}

/// Gives orders to the registry. No call waits; answers come as [`RegistryEvent`]s.
#[derive(Debug, Clone)]
pub struct RegistryHandle {
    commands: mpsc::Sender<Command>,
    projection: watch::Sender<Option<Arc<Projection>>>,
    leases: mpsc::Sender<LeaseCommand>,
    events: mpsc::Sender<RegistryEvent>,
    workers: RecordsInRedis,
    stats: Arc<RegistryStats>,
}

impl RegistryHandle {
    /// Writes what changed since the last projection that Redis took. One not yet sent is replaced.
    pub fn project(&self, projection: Projection) {
        self.projection.send_replace(Some(Arc::new(projection)));
    }

    /// Asks for admission; [`RegistryEvent::Admission`] is the answer, within twice the time limit.
    pub fn admit(&self, request: AdmitRequest) {
        let drain = request.drain.clone();
        if self.commands.try_send(Command::Admit(request)).is_err() {
            let answer = Admission::Unreachable("too many orders to the registry are waiting".to_owned());
            let _ = self.events.try_send(RegistryEvent::Admission { drain, answer });
        }
    }

    /// Asks for a lease; [`RegistryEvent::Lease`] is the answer, always, within a third of the lease's TTL.
    pub fn lease(&self, order: LeaseOrder) {
        let (role, number) = (order.role, order.number);
        if self.leases.try_send(LeaseCommand::Ask(order)).is_err() {
            let answer = LeaseAnswer::Unreachable("too many asks for a lease are waiting".to_owned());
            let _ = self.events.try_send(RegistryEvent::Lease { role, number, answer });
        }
    }

    /// Writes as an orchestrator; [`RegistryEvent::Fenced`] is the answer, always. Not tried again when Redis is away.
    pub fn write_fenced(&self, writes: FencedWrites) {
        let number = writes.number;
        if self.commands.try_send(Command::Fenced(writes)).is_err() {
            let answer = FencedAnswer::Unreachable("too many orders to the registry are waiting".to_owned());
            let _ = self.events.try_send(RegistryEvent::Fenced { number, answer });
        }
    }

    /// Frees the place that admission gave. When Redis is away, it is freed once it is back.
    pub fn release(&self, node: NodeId) {
        // A place that is never given back blocks other drains: this order waits for its turn.
        if let Err(mpsc::error::TrySendError::Full(release)) = self.commands.try_send(Command::Release(node)) {
            let commands = self.commands.clone();
            tokio::spawn(async move { commands.send(release).await });
        }
    }

    /// Publishes an event and appends it to the event log; the record of a drain goes to the drain records too.
    /// At least once: after a time-out it is written again, with the same id.
    pub fn announce(&self, event: &FleetEvent) {
        let sent = QueuedEvent::new(event).map(|queued| self.commands.try_send(Command::Announce(queued)));
        if !matches!(sent, Some(Ok(()))) {
            stats::add(&self.stats.events_dropped, 1);
        }
    }

    /// Waits until everything ordered before is written, at most `within`. True when it is.
    pub async fn flush(&self, within: Duration) -> bool {
        let flushed =
            async { flush(&self.leases, LeaseCommand::Flush).await && flush(&self.commands, Command::Flush).await };
        tokio::time::timeout(within, flushed).await.unwrap_or(false)
    }

    /// For who wants to see them.
    pub fn worker_records(&self) -> RecordsInRedis {
        self.workers.clone()
    }

    pub fn stats(&self) -> &Arc<RegistryStats> {
        &self.stats
    }
}

/// Waits until a task has done all that it was told before. False: it has ended.
async fn flush<C>(commands: &mpsc::Sender<C>, command: fn(oneshot::Sender<()>) -> C) -> bool {
    let (done, wait) = oneshot::channel();
    commands.send(command(done)).await.is_ok() && wait.await.is_ok()
}

#[derive(Debug)]
enum Command {
    Admit(AdmitRequest),
    Release(NodeId),
    Fenced(FencedWrites),
    Announce(QueuedEvent),
    Flush(oneshot::Sender<()>),
}

/// An event on its way to Redis.
#[derive(Debug)]
struct QueuedEvent {
    since: tokio::time::Instant,
    json: String,
    /// The record, when the event ends a drain.
    record: Option<String>,
}

impl QueuedEvent {
    fn new(event: &FleetEvent) -> Option<Self> {
        let record = match &event.what {
            mtxfleet_wire::EventKind::DrainEnded(record) => Some(serde_json::to_string(record).ok()?),
            _ => None,
        };
        Some(Self { since: tokio::time::Instant::now(), json: serde_json::to_string(event).ok()?, record })
    }
}

/// What each task needs to talk to Redis.
#[derive(Debug, Clone)]
struct Link {
    redis: Redis,
    keys: RegistryKeys,
    timeout: Duration,
    stats: Arc<RegistryStats>,
}

impl Link {
    fn open(settings: &RegistrySettings) -> Result<Self, OpenError> {
        let redis = Redis::open(&settings.url, settings.authority.as_deref())?;
        let keys = RegistryKeys::new(&settings.cluster);
        Ok(Self { redis, keys, timeout: settings.timeout, stats: Arc::default() })
    }

    /// To the server that has the fleet's keys. Time limits are put around each command (see `within`).
    async fn connect(&self) -> Result<MultiplexedConnection, ConnectError> {
        self.redis.connect(&self.keys.nodes(), self.timeout).await
    }

    async fn ask<T: FromRedisValue>(
        &self,
        connection: &mut MultiplexedConnection,
        command: &redis::Cmd,
    ) -> Result<T, ConnectError> {
        within(self.timeout, command.query_async(connection)).await
    }

    /// Hands the fields of a hash to `take` in parts, for as long as that wants more.
    async fn scan(
        &self,
        connection: &mut MultiplexedConnection,
        key: &str,
        mut take: impl FnMut(Vec<(String, String)>) -> bool,
    ) -> Result<(), ConnectError> {
        let mut cursor = 0_u64;
        loop {
            let (next, fields) =
                self.ask(connection, redis::cmd("HSCAN").arg(key).arg(cursor).arg("COUNT").arg(AT_ONCE)).await?;
            cursor = next;
            if !take(fields) || cursor == 0 {
                return Ok(());
            }
        }
    }

    /// Redis's clock, in milliseconds since 1970.
    async fn redis_now(&self, connection: &mut MultiplexedConnection) -> Result<u64, ConnectError> {
        let (seconds, micros): (u64, u64) = self.ask(connection, &redis::cmd("TIME")).await?;
        Ok(seconds * 1_000 + micros / 1_000)
    }
}

/// Pauses between connection attempts: doubled up to 2 s, so that a Redis that comes back is found soon, and spread
/// so that the agents of a fleet do not come back in one instant.
#[derive(Debug)]
struct Backoff {
    next: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(100);
    const LAST: Duration = Duration::from_secs(2);

    const fn new() -> Self {
        Self { next: Self::FIRST }
    }

    fn reset(&mut self) {
        *self = Self::new();
    }

    fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(Self::LAST);
        let spread = f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 255.0;
        pause.mul_f64(0.75 + spread / 4.0)
    }
}
