//! The registry's main task, which owns the Redis connection that is used for writes.
//!
//! It writes this node's records and events, requests admission for drains, performs the
//! orchestrator's fenced writes, and reports whether Redis is reachable.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_node::effect::Projection;
use mtxfleet_node::event::Admission;
use mtxfleet_node::sizing::fenced::FencedWrites;
use mtxfleet_wire::{DrainRefusal, NodeId, NodeRecord, NodeState, SCHEMA};
use redis::aio::MultiplexedConnection;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::eviction;
use super::projection::Written;
use super::scripts::{self, Admitted, Projected, STALE_RECORD_AGE, WriteMode};
use super::stats::add;
use super::{
    AdmitRequest, Backoff, Command, ConnectError, Link, MAX_EVENT_AGE, MAX_QUEUED_EVENTS,
    QueuedEvent, RegistryEvent, Seed, within,
};

/// The interval at which an idle connection is pinged, so that an outage is noticed.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the list of nodes is read from Redis, to provide seed addresses for
/// gossip.
const SEEDS_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which all of this node's records are rewritten instead of only the changes. Such
/// a write also removes stale records.
const FULL_WRITE_INTERVAL: Duration = Duration::from_secs(3_600);

/// After Redis loses its data, no drain is admitted for this long. The record of running drains is
/// lost too, and this gives gossip time to announce every drain that is in progress.
const DRAINS_KNOWN_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of events written in one round trip.
const EVENT_BATCH_SIZE: usize = 64;

const LATE: &str =
    "an admission request reached Redis after its deadline; the Redis clock may have jumped";

/// The approximate number of records of finished drains that Redis keeps.
const DRAIN_RECORDS: usize = 1_000;

pub(super) struct Task {
    link: Link,
    event_log_length: usize,
    commands: mpsc::Receiver<Command>,
    newest: watch::Receiver<Option<Arc<Projection>>>,
    out: mpsc::Sender<RegistryEvent>,

    state: LinkState,
    backoff: Backoff,
    /// The last value sent as [`RegistryEvent::Reachable`].
    reported_reachable: Option<bool>,
    /// The last error that was logged. It is empty while Redis is reachable.
    logged_error: String,

    written: Written,
    events: VecDeque<QueuedEvent>,
    flushes: Vec<oneshot::Sender<()>>,
    /// Whether Redis has admitted a drain of this node, and this agent has not released that
    /// admission yet.
    admitted: bool,
    /// The node whose permission to drain (its drain slot) still has to be released in Redis.
    release: Option<NodeId>,
    /// Whether the warning that the Redis user may not publish to the event channel has already
    /// been logged.
    may_not_publish: bool,
    /// When Redis was last found to have lost this node's data.
    emptied: Option<Instant>,
    /// When this node's record was last written, on any connection.
    recorded: Option<Instant>,
    /// The eviction policy that was last logged as a warning.
    evicts: Option<String>,
}

enum LinkState {
    Up(Up),
    Down { retry: Instant, why: String },
}

struct Up {
    connection: MultiplexedConnection,
    /// A reading of the Redis clock in milliseconds since the Unix epoch, and the local instant
    /// when it was taken.
    clock: (u64, Instant),
    /// Whether the next write must include all of this node's records instead of only the changes.
    fresh: bool,
    last_full_write: Instant,
    answered: Instant,
    seeds_due: Instant,
}

impl Up {
    /// Estimates the current time on the Redis clock.
    fn redis_ms(&self) -> u64 {
        let (redis_ms, at) = self.clock;
        redis_ms + at.elapsed().as_millis() as u64
    }
}

impl Task {
    pub(super) fn new(
        link: Link,
        event_log_length: usize,
        commands: mpsc::Receiver<Command>,
        newest: watch::Receiver<Option<Arc<Projection>>>,
        out: mpsc::Sender<RegistryEvent>,
    ) -> Self {
        Self {
            link,
            event_log_length,
            commands,
            newest,
            out,
            state: LinkState::Down {
                retry: Instant::now(),
                why: "not connected yet".to_owned(),
            },
            backoff: Backoff::new(),
            reported_reachable: None,
            logged_error: String::new(),
            written: Written::default(),
            events: VecDeque::new(),
            flushes: Vec::new(),
            admitted: false,
            release: None,
            may_not_publish: false,
            emptied: None,
            recorded: None,
            evicts: None,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            let due = match &self.state {
                LinkState::Down { retry, .. } => *retry,
                LinkState::Up(up) => up.seeds_due.min(up.answered + PING_INTERVAL),
            };
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(command) => self.handle(command).await,
                    None => return,
                },
                changed = self.newest.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(due) => self.due().await,
                () = self.out.closed() => return,
            }

            self.write_pending().await;
        }
    }

    async fn handle(&mut self, command: Command) {
        match command {
            Command::Admit(request) => {
                let answer = self.admit(&request).await;
                let _ = self
                    .out
                    .send(RegistryEvent::Admission {
                        drain: request.drain,
                        answer,
                    })
                    .await;
            }
            Command::Release(node) => {
                self.admitted = false;
                self.release = Some(node);
            }
            Command::Fenced(writes) => self.write_fenced(writes).await,
            Command::Announce(event) => {
                if self.events.len() >= MAX_QUEUED_EVENTS {
                    self.events.pop_front();
                    add(&self.link.stats.events_dropped, 1);
                }
                self.events.push_back(event);
            }
            Command::Flush(done) => self.flushes.push(done),
        }
    }

    /// Runs the periodic work: reconnects, reads the seeds, or pings Redis.
    async fn due(&mut self) {
        let now = Instant::now();
        let result = match &mut self.state {
            LinkState::Down { .. } => self.connect().await,
            LinkState::Up(up) if up.seeds_due <= now => self.read_seeds().await,
            LinkState::Up(up) => {
                self.link
                    .query(&mut up.connection, &redis::cmd("PING"))
                    .await
            }
        };
        self.settle(result).await;
    }

    async fn connect(&mut self) -> Result<(), ConnectError> {
        self.forget_old_events();
        let mut connection = self.link.connect().await?;
        let clock = (self.link.redis_now(&mut connection).await?, Instant::now());
        let evicts = eviction::policy(&self.link, &mut connection).await?;
        if evicts != self.evicts {
            eviction::warn(evicts.as_deref());
            self.evicts = evicts;
        }

        add(&self.link.stats.connections, 1);
        self.written = Written::default();
        let now = Instant::now();
        self.state = LinkState::Up(Up {
            connection,
            clock,
            fresh: true,
            last_full_write: now,
            answered: now,
            seeds_due: now,
        });
        Ok(())
    }

    /// Writes everything that is pending. Redis is reported as reachable only after all writes
    /// succeed. Otherwise, a server that responds but rejects events would be reported as reachable
    /// and unreachable in turn, ten times a second.
    async fn write_pending(&mut self) {
        loop {
            let LinkState::Up(_) = &self.state else {
                return;
            };
            let result = if let Some(projection) = self.unwritten_projection() {
                self.project(&projection).await
            } else if let Some(node) = self.release.clone() {
                self.free(&node).await
            } else if !self.events.is_empty() {
                self.write_events().await
            } else {
                break;
            };

            self.settle(result).await;
        }

        self.backoff.reset();
        self.report_reachable(true).await;
        for flushed in self.flushes.drain(..) {
            let _ = flushed.send(());
        }
    }

    /// Returns the newest set of this node's records, if Redis does not hold it yet.
    fn unwritten_projection(&self) -> Option<Arc<Projection>> {
        let newest = self.newest.borrow();
        let held = matches!((&*newest, &self.written.held), (Some(newest), Some(held)) if Arc::ptr_eq(newest, held));
        newest.as_ref().filter(|_| !held).map(Arc::clone)
    }

    /// Whether this node's record must still exist, because it was written too recently to have
    /// been removed as stale.
    fn has_record(&self) -> bool {
        self.recorded
            .is_some_and(|at| at.elapsed() < STALE_RECORD_AGE)
    }

    async fn project(&mut self, wanted: &Arc<Projection>) -> Result<(), ConnectError> {
        let recorded = self.has_record();
        let LinkState::Up(up) = &mut self.state else {
            return Ok(());
        };
        let Some(delta) = self.written.delta(wanted) else {
            self.written.held = Some(Arc::clone(wanted));
            return Ok(());
        };

        // If the node is in service and this agent has not been granted a drain, any drain slot
        // that Redis holds for the node is stale. It is left over from before the agent lost its
        // state, or from an admission whose response was lost. Release it.
        let release = up.fresh && !self.admitted && wanted.node.state == NodeState::Active;
        let mode = WriteMode {
            expected: &self.written.node,
            full: up.fresh,
            release,
            recorded,
        };
        let node = &wanted.node.node;
        let call = scripts::project(&mut up.connection, &self.link.keys, node, &delta, mode);
        let asked = Instant::now();
        let projected = within(self.link.timeout, call).await?;

        self.link.stats.record_latency(asked.elapsed());
        match projected {
            Projected::Resync => {
                tracing::warn!(
                    "Redis does not hold this node's last write; writing everything again"
                );
                self.emptied = Some(Instant::now());
                self.write_all_again();
            }
            Projected::Ok {
                highest_schema,
                unreadable,
                emptied,
                kept_by_others,
            } => {
                if emptied {
                    tracing::warn!(
                        "Redis lost all its data, possibly including worker checkpoints and \
                         drains in progress"
                    );
                    self.emptied = Some(Instant::now());
                }

                self.recorded = Some(Instant::now());
                add(&self.link.stats.projections, 1);
                add(&self.link.stats.full_projections, u64::from(up.fresh));
                add(&self.link.stats.records_skipped, unreadable);
                if up.fresh && highest_schema > u64::from(SCHEMA) {
                    tracing::warn!(
                        highest_schema,
                        own = SCHEMA,
                        "newer agents share this registry; upgrade this one"
                    );
                }
                if std::mem::take(&mut up.fresh) {
                    up.last_full_write = Instant::now();
                }

                self.written.commit(wanted, delta, &kept_by_others);
            }
        }

        Ok(())
    }

    fn write_all_again(&mut self) {
        if let LinkState::Up(up) = &mut self.state {
            up.fresh = true;
        }
        self.written = Written::default();
    }

    async fn free(&mut self, node: &NodeId) -> Result<(), ConnectError> {
        let LinkState::Up(up) = &mut self.state else {
            return Ok(());
        };
        let slots = self.link.keys.drains_in_progress();
        self.link
            .query::<()>(
                &mut up.connection,
                redis::cmd("HDEL").arg(slots).arg(node.as_str()),
            )
            .await?;
        self.release = None;
        Ok(())
    }

    /// Writes a batch of events. They are logged before they are published, so that a subscriber
    /// always finds an event in the log.
    async fn write_events(&mut self) -> Result<(), ConnectError> {
        self.forget_old_events();
        let LinkState::Up(up) = &mut self.state else {
            return Ok(());
        };

        let keys = &self.link.keys;
        let log = keys.event_log();
        let channel = keys.events();
        let records = keys.drain_records();
        let batch = self.events.len().min(EVENT_BATCH_SIZE);
        if batch == 0 {
            return Ok(());
        }

        let mut written = redis::pipe();
        let mut published = redis::pipe();
        for event in self.events.iter().take(batch) {
            written
                .cmd("XADD")
                .arg(&log)
                .arg("MAXLEN")
                .arg("~")
                .arg(self.event_log_length);
            written.arg("*").arg("event").arg(&event.json).ignore();
            if let Some(record) = &event.record {
                written
                    .cmd("XADD")
                    .arg(&records)
                    .arg("MAXLEN")
                    .arg("~")
                    .arg(DRAIN_RECORDS);
                written.arg("*").arg("record").arg(record).ignore();
            }

            published
                .cmd("PUBLISH")
                .arg(&channel)
                .arg(&event.json)
                .ignore();
        }

        within(
            self.link.timeout,
            written.query_async::<()>(&mut up.connection),
        )
        .await?;

        match within(
            self.link.timeout,
            published.query_async::<()>(&mut up.connection),
        )
        .await
        {
            // A Redis 7 user has no channel permissions by default. The events are still in the
            // log, and agents notify workers directly.
            Err(ConnectError::Redis(error)) if error.code() == Some("NOPERM") => {
                if !std::mem::replace(&mut self.may_not_publish, true) {
                    let allow = format!("ACL SETUSER NAME &{channel}");
                    tracing::warn!(%error, "Redis does not allow this agent to publish events; allow it with \
                         `{allow}`");
                }
            }
            result => {
                result?;
                self.may_not_publish = false;
            }
        }

        self.events.drain(..batch);
        add(&self.link.stats.events_written, batch as u64);
        Ok(())
    }

    async fn admit(&mut self, request: &AdmitRequest) -> Admission {
        // If a reconnection attempt is due, make it now, so that the decision uses the current
        // state of the connection.
        if matches!(&self.state, LinkState::Down { retry, .. } if *retry <= Instant::now()) {
            self.due().await;
        }

        let recorded = self.has_record();
        let result = match &mut self.state {
            LinkState::Down { why, .. } => return Admission::Unreachable(why.clone()),
            LinkState::Up(_)
                if self
                    .emptied
                    .is_some_and(|at| at.elapsed() < DRAINS_KNOWN_AFTER) =>
            {
                Ok(Admitted::Emptied)
            }
            LinkState::Up(up) => {
                let not_after = up.redis_ms() + self.link.timeout.as_millis() as u64;
                let call = scripts::admit(
                    &mut up.connection,
                    &self.link.keys,
                    request,
                    not_after,
                    recorded,
                );
                within(self.link.timeout, call).await
            }
        };

        match result {
            Ok(Admitted::Yes) => {
                self.admitted = true;
                self.release = None;
                Admission::Admitted
            }
            Ok(Admitted::Below { left }) => Admission::Refused(DrainRefusal::BelowMinimum {
                role: request.role,
                serving: left,
                minimum: request.minimum,
            }),
            Ok(Admitted::Superseded { epoch }) => {
                Admission::Refused(DrainRefusal::PlanSuperseded { epoch })
            }
            Ok(Admitted::Emptied) => {
                if self
                    .emptied
                    .is_none_or(|at| at.elapsed() >= DRAINS_KNOWN_AFTER)
                {
                    self.emptied = Some(Instant::now());
                }
                Admission::Unreachable(
                    "Redis lost its data, including the list of drains in progress".to_owned(),
                )
            }
            Ok(Admitted::Late) => Admission::Unreachable(self.disconnect(LATE).await),
            Err(problem) => Admission::Unreachable(self.disconnect(problem).await),
        }
    }

    async fn write_fenced(&mut self, writes: FencedWrites) {
        let answer = match &mut self.state {
            LinkState::Down { why, .. } => FencedResponse::Unreachable(why.clone()),
            LinkState::Up(up) => {
                let call = scripts::write_fenced(&mut up.connection, &self.link.keys, &writes);
                let written = within(self.link.timeout, call).await;
                up.answered = Instant::now();
                match written {
                    Ok(answer) => answer,
                    Err(problem) => FencedResponse::Unreachable(self.disconnect(problem).await),
                }
            }
        };

        if let FencedResponse::Superseded { epoch } = answer {
            tracing::warn!(role = %writes.role, own = writes.token.epoch, latest = epoch, "write rejected: a newer term has begun");
        }
        let _ = self
            .out
            .send(RegistryEvent::Fenced {
                number: writes.number,
                answer,
            })
            .await;
    }

    async fn read_seeds(&mut self) -> Result<(), ConnectError> {
        let LinkState::Up(up) = &mut self.state else {
            return Ok(());
        };
        let nodes = self.link.keys.nodes();
        let records: Vec<(String, String)> = self
            .link
            .query(&mut up.connection, redis::cmd("HGETALL").arg(nodes))
            .await?;
        up.seeds_due = Instant::now() + SEEDS_INTERVAL;
        if up.last_full_write.elapsed() >= FULL_WRITE_INTERVAL {
            self.write_all_again();
        }

        let own = self
            .newest
            .borrow()
            .as_ref()
            .map(|projection| projection.node.clone());
        let is_stale = |record: &NodeRecord| {
            own.as_ref()
                .is_some_and(|own| own.updated.since(record.updated) > STALE_RECORD_AGE)
        };
        let mut seeds = Vec::new();
        for (_, text) in records {
            match serde_json::from_str::<NodeRecord>(&text) {
                // A full write removes the stale record.
                Ok(record) if is_stale(&record) => self.write_all_again(),
                Ok(record) if record.schema <= SCHEMA => {
                    if record.state != NodeState::Offline
                        && own.as_ref().is_none_or(|own| own.node != record.node)
                    {
                        seeds.push(Seed {
                            node: record.node,
                            gossip: record.facts.gossip,
                        });
                    }
                }
                _ => add(&self.link.stats.records_skipped, 1),
            }
        }

        let _ = self.out.send(RegistryEvent::Seeds(seeds)).await;
        Ok(())
    }

    fn forget_old_events(&mut self) {
        while self
            .events
            .front()
            .is_some_and(|event| event.since.elapsed() > MAX_EVENT_AGE)
        {
            self.events.pop_front();
            add(&self.link.stats.events_dropped, 1);
        }
    }

    async fn settle(&mut self, result: Result<(), ConnectError>) {
        if let Err(problem) = result {
            self.disconnect(problem).await;
        } else if let LinkState::Up(up) = &mut self.state {
            up.answered = Instant::now();
        }
    }

    /// Handles any failure and returns its description. The connection is always dropped, because a
    /// Redis that responds but rejects writes (full, read-only or still loading) is unusable too.
    async fn disconnect(&mut self, problem: impl ToString) -> String {
        add(&self.link.stats.failures, 1);
        let why = problem.to_string();
        self.link.stats.record_failure(&why);
        if self.logged_error != why {
            tracing::warn!(%why, "the registry is unreachable; the fleet continues without it");
            self.logged_error.clone_from(&why);
        }

        self.state = LinkState::Down {
            retry: Instant::now() + self.backoff.pause(),
            why: why.clone(),
        };
        self.report_reachable(false).await;
        why
    }

    async fn report_reachable(&mut self, reachable: bool) {
        if self.reported_reachable == Some(reachable) {
            return;
        }
        if reachable {
            tracing::info!("connected to the registry");
            self.logged_error.clear();
        }

        self.reported_reachable = Some(reachable);
        self.link
            .stats
            .reachable
            .store(reachable, Ordering::Relaxed);
        let _ = self.out.send(RegistryEvent::Reachable(reachable)).await;
    }
}
