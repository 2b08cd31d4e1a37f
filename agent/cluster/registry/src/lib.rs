//! The registry client. It publishes the fleet's state to Redis for external readers, and uses
//! Redis for the few decisions that need a single arbiter: drain admission and orchestrator leases.
//!
//! ```text
//!  event loop -- project, admit, release, announce --> task    -- one connection --> Redis
//!             <-- Reachable, Admission, Seeds --------
//!             <-- WorkerReport ----------------------- reports -- one connection, XREAD BLOCK
//!             -- lease, <-- Lease -------------------- lease   -- one connection, WAIT
//! ```
//! Only these background tasks wait for Redis. Startup does not wait, and every command has a
//! timeout. Pending writes are bounded: a new projection replaces an unsent one, and events are
//! dropped after [`MAX_EVENT_AGE`]. `docs/ref/registry.md` documents the keys.

mod cameras;
mod eviction;
mod lease;
mod projection;
mod reports;
mod scripts;
pub mod settings;
mod settings_copy;
mod stats;
mod task;
mod workers;

#[cfg(test)]
mod hosted_tests;
#[cfg(test)]
mod lease_tests;
#[cfg(test)]
mod tests;

pub use settings_copy::SettingsCopy;
pub use stats::{METRICS, RegistryStats};
pub use workers::RecordsInRedis;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::election::{LeaseRequest, LeaseResponse};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_node::effect::Projection;
use mtxfleet_node::event::Admission;
use mtxfleet_node::inventory::CameraFields;
use mtxfleet_node::sizing::fenced::FencedWrites;
use mtxfleet_redis::{ConnectError, OpenError, Redis, within};
use mtxfleet_wire::{
    ClusterName, DrainId, FleetEvent, NodeId, RegistryKeys, Role, Token, WorkerReport,
};
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;
use tokio::sync::{mpsc, oneshot, watch};

use self::lease::LeaseCommand;

/// An event that could not be written for this long is dropped and counted. Workers have already
/// received it through SSE.
pub const MAX_EVENT_AGE: Duration = Duration::from_secs(60);

/// The maximum number of events queued for Redis. Beyond it, the oldest are dropped and counted.
const MAX_QUEUED_EVENTS: usize = 1_000;

/// The capacity of the command queue. The registry task keeps reading from the queue even while
/// Redis is unreachable.
const COMMAND_QUEUE_CAPACITY: usize = 1_024;

/// The `COUNT` argument for each `HSCAN`.
const SCAN_COUNT: usize = 500;

#[derive(Debug, Clone)]
pub struct RegistrySettings {
    /// The Redis URL, as `redis://[user:password@]host:port[/db]`, or `rediss://` for TLS.
    pub url: String,
    /// A PEM file with the CA certificates to trust for `rediss://`. If it is `None`, the system's
    /// trust store is used.
    pub ca_file: Option<PathBuf>,
    pub cluster: ClusterName,
    /// The timeout for a connection attempt and for each command.
    pub timeout: Duration,
    /// The approximate number of events kept in the event log. Redis trims in blocks of about 100.
    pub event_log_length: usize,
    /// The number of replicas that must acknowledge a lease before it is valid. 0 disables waiting.
    pub wait_replicas: u32,
    /// Whether to read the inventory of pulled cameras from Redis.
    pub cameras: bool,
}

/// A request for permission to start a drain. See [`mtxfleet_node::effect::Effect::Admit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmitRequest {
    pub drain: DrainId,
    pub node: NodeId,
    pub role: Role,
    /// The serving nodes of this role, according to gossip.
    pub serving: Vec<NodeId>,
    /// The number of nodes that must remain in service.
    pub minimum: u32,
    /// The fencing token of the orchestrator's scaling plan that requests the drain, or `None` if
    /// an operator requests it.
    pub plan: Option<Token>,
}

/// A node listed in the registry, which gossip can use as a seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    pub node: NodeId,
    /// The node's gossip address, as `ip:port`.
    pub gossip: String,
}

#[derive(Debug, Clone, PartialEq)]
pub enum RegistryEvent {
    /// Whether Redis is responding and accepting writes. It is sent once at startup and on every
    /// change.
    Reachable(bool),
    Admission {
        drain: DrainId,
        answer: Admission,
    },
    /// The response to [`RegistryHandle::lease`], with the request's role and number.
    Lease {
        role: Role,
        number: u64,
        answer: LeaseResponse,
    },
    /// The response to [`RegistryHandle::write_fenced`], with the request's number.
    Fenced {
        number: Option<u64>,
        answer: FencedResponse,
    },
    /// A worker's report, which may concern any node. The same report can be delivered twice.
    WorkerReport(WorkerReport),
    /// The contents of the camera inventory hash. It is sent every 5 s, and as soon as the hash is
    /// stable after a change.
    Cameras(CameraFields),
    /// The other nodes that are not offline. It is sent after each connection and every 30 s.
    Seeds(Vec<Seed>),
}

/// The entry point of the registry client. See [`Registry::start`].
#[derive(Debug)]
pub struct Registry;

impl Registry {
    /// Spawns the registry's tasks on the current tokio runtime and returns without waiting for
    /// Redis. The tasks stop when the last handle or the receiver is dropped.
    ///
    /// # Errors
    /// Returns an [`OpenError`] without starting any task.
    pub fn start(
        settings: RegistrySettings,
    ) -> Result<(RegistryHandle, mpsc::Receiver<RegistryEvent>), OpenError> {
        let link = Link::open(&settings)?;
        let stats = Arc::clone(&link.stats);
        let (events, receiver) = mpsc::channel(256);
        let (commands, command_queue) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (projection, newest) = watch::channel(None);

        let workers = RecordsInRedis::new(link.clone());
        spawn_until_closed(&events, reports::run(link.clone(), events.clone()));
        if settings.cameras {
            spawn_until_closed(&events, cameras::run(link.clone(), events.clone()));
        }

        let settings_copy = SettingsCopy(link.clone());
        let leases = lease::start(link.clone(), settings.wait_replicas, events.clone());
        let task = task::Task::new(
            link,
            settings.event_log_length,
            command_queue,
            newest,
            events.clone(),
        );
        tokio::spawn(task.run());
        Ok((
            RegistryHandle {
                commands,
                projection,
                leases,
                events,
                workers,
                settings_copy,
                stats,
            },
            receiver,
        ))
    }
}

fn spawn_until_closed(
    events: &mpsc::Sender<RegistryEvent>,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let events = events.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = task => {}
            () = events.closed() => {}
        }
    });
}

/// Sends commands to the registry without blocking. Responses arrive as [`RegistryEvent`]s.
#[derive(Debug, Clone)]
pub struct RegistryHandle {
    commands: mpsc::Sender<Command>,
    projection: watch::Sender<Option<Arc<Projection>>>,
    leases: mpsc::Sender<LeaseCommand>,
    events: mpsc::Sender<RegistryEvent>,
    workers: RecordsInRedis,
    settings_copy: SettingsCopy,
    stats: Arc<RegistryStats>,
}

impl RegistryHandle {
    /// Queues this node's current set of records (its projection) for writing to Redis, replacing
    /// any set that has not been sent yet.
    ///
    /// Only the changes since the last set that Redis accepted are sent.
    pub fn project(&self, projection: Projection) {
        self.projection.send_replace(Some(Arc::new(projection)));
    }

    /// Requests admission for a drain. A [`RegistryEvent::Admission`] follows within twice the
    /// timeout.
    pub fn admit(&self, request: AdmitRequest) {
        let drain = request.drain.clone();
        if self.commands.try_send(Command::Admit(request)).is_err() {
            let answer = Admission::Unreachable("the registry's command queue is full".to_owned());
            let _ = self
                .events
                .try_send(RegistryEvent::Admission { drain, answer });
        }
    }

    /// Sends a lease request. A [`RegistryEvent::Lease`] always follows within a third of the
    /// lease's TTL.
    pub fn lease(&self, request: LeaseRequest) {
        let role = request.role;
        let number = request.number;
        if self
            .leases
            .try_send(LeaseCommand::Request(request))
            .is_err()
        {
            let answer =
                LeaseResponse::Unreachable("the registry's lease queue is full".to_owned());
            let _ = self.events.try_send(RegistryEvent::Lease {
                role,
                number,
                answer,
            });
        }
    }

    /// Performs an orchestrator's write, which Redis accepts only if no other orchestrator has been
    /// elected since.
    ///
    /// A [`RegistryEvent::Fenced`] always follows. The write is not retried if Redis is
    /// unreachable.
    pub fn write_fenced(&self, writes: FencedWrites) {
        let number = writes.number;
        if self.commands.try_send(Command::Fenced(writes)).is_err() {
            let answer =
                FencedResponse::Unreachable("the registry's command queue is full".to_owned());
            let _ = self
                .events
                .try_send(RegistryEvent::Fenced { number, answer });
        }
    }

    /// Releases the node's drain slot, which is the permission to drain that Redis granted. If
    /// Redis is unreachable, the slot is released after the agent reconnects.
    pub fn release(&self, node: NodeId) {
        // A drain slot that is never released would block other nodes' drains, so wait for room in
        // the queue instead of dropping this command.
        if let Err(mpsc::error::TrySendError::Full(release)) =
            self.commands.try_send(Command::Release(node))
        {
            let commands = self.commands.clone();
            tokio::spawn(async move { commands.send(release).await });
        }
    }

    /// Publishes an event and appends it to the event log. The record of a finished drain is also
    /// appended to the drain records.
    ///
    /// Delivery is at least once, because an event is written again with the same ID after a
    /// timeout.
    pub fn announce(&self, event: &FleetEvent) {
        let sent =
            QueuedEvent::new(event).map(|queued| self.commands.try_send(Command::Announce(queued)));
        if !matches!(sent, Some(Ok(()))) {
            stats::add(&self.stats.events_dropped, 1);
        }
    }

    /// Waits up to `within` for all earlier commands to be written, and returns whether they were.
    pub async fn flush(&self, within: Duration) -> bool {
        let flushed = async {
            flush(&self.leases, LeaseCommand::Flush).await
                && flush(&self.commands, Command::Flush).await
        };
        tokio::time::timeout(within, flushed).await.unwrap_or(false)
    }

    /// Returns a reader for the workers' records in Redis.
    pub fn worker_records(&self) -> RecordsInRedis {
        self.workers.clone()
    }

    pub fn settings_copy(&self) -> SettingsCopy {
        self.settings_copy.clone()
    }

    pub fn stats(&self) -> &Arc<RegistryStats> {
        &self.stats
    }
}

/// Waits until a task has processed all earlier commands. Returns false if the task has stopped.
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

/// An event that is waiting to be written to Redis.
#[derive(Debug)]
struct QueuedEvent {
    since: tokio::time::Instant,
    json: String,
    /// The drain record, if the event ends a drain.
    record: Option<String>,
}

impl QueuedEvent {
    fn new(event: &FleetEvent) -> Option<Self> {
        let record = match &event.what {
            mtxfleet_wire::EventKind::DrainEnded(record) => {
                Some(serde_json::to_string(record).ok()?)
            }
            _ => None,
        };
        Some(Self {
            since: tokio::time::Instant::now(),
            json: serde_json::to_string(event).ok()?,
            record,
        })
    }
}

/// The client, keys and counters that every task needs to talk to Redis.
#[derive(Debug, Clone)]
struct Link {
    redis: Redis,
    keys: RegistryKeys,
    timeout: Duration,
    stats: Arc<RegistryStats>,
}

impl Link {
    fn open(settings: &RegistrySettings) -> Result<Self, OpenError> {
        let redis = Redis::open(&settings.url, settings.ca_file.as_deref())?;
        let keys = RegistryKeys::new(&settings.cluster);
        Ok(Self {
            redis,
            keys,
            timeout: settings.timeout,
            stats: Arc::default(),
        })
    }

    /// Connects to the server that holds the fleet's keys. Each command has its own timeout (see
    /// `within`).
    async fn connect(&self) -> Result<MultiplexedConnection, ConnectError> {
        self.redis.connect(&self.keys.nodes(), self.timeout).await
    }

    async fn query<T: FromRedisValue>(
        &self,
        connection: &mut MultiplexedConnection,
        command: &redis::Cmd,
    ) -> Result<T, ConnectError> {
        within(self.timeout, command.query_async(connection)).await
    }

    /// Scans a hash and passes each batch of fields to `take`, until `take` returns false.
    async fn scan(
        &self,
        connection: &mut MultiplexedConnection,
        key: &str,
        mut take: impl FnMut(Vec<(String, String)>) -> bool,
    ) -> Result<(), ConnectError> {
        let mut cursor = 0_u64;
        loop {
            let (next, fields) = self
                .query(
                    connection,
                    redis::cmd("HSCAN")
                        .arg(key)
                        .arg(cursor)
                        .arg("COUNT")
                        .arg(SCAN_COUNT),
                )
                .await?;
            cursor = next;

            if !take(fields) || cursor == 0 {
                return Ok(());
            }
        }
    }

    /// Returns the time on the Redis clock, in milliseconds since the Unix epoch.
    async fn redis_now(&self, connection: &mut MultiplexedConnection) -> Result<u64, ConnectError> {
        let (seconds, micros): (u64, u64) = self.query(connection, &redis::cmd("TIME")).await?;
        Ok(seconds * 1_000 + micros / 1_000)
    }
}

/// Exponential backoff between connection attempts. The limit of 2 s ensures that a recovered Redis
/// is found quickly, and jitter keeps the agents from reconnecting all at once.
#[derive(Debug)]
struct Backoff(mtxfleet_wire::Backoff);

impl Backoff {
    const fn new() -> Self {
        Self(mtxfleet_wire::Backoff::new(
            Duration::from_millis(100),
            Duration::from_secs(2),
        ))
    }

    const fn reset(&mut self) {
        self.0.reset();
    }

    fn pause(&mut self) -> Duration {
        let spread = f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 255.0;
        self.0.fail().mul_f64(0.75 + spread / 4.0)
    }
}
