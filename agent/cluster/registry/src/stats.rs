//! The registry's counters for `/metrics`, and its current problem for the health summary.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_node::problems::kinds::{self, Kind};
use mtxfleet_sys::last_error::Finder;
use mtxfleet_sys::metrics;
use mtxfleet_sys::metrics::Collector;
use mtxfleet_wire::NodeId;

/// Redis is reported as slow if a response takes this long. Taking a lease and admitting a drain
/// each need several round trips.
const SLOW: Duration = Duration::from_millis(500);

/// Counters since the agent started.
#[derive(Debug, Default)]
pub struct RegistryStats {
    pub reachable: AtomicBool,
    pub connections: AtomicU64,
    /// Commands and connection attempts that failed or timed out.
    pub failures: AtomicU64,
    pub projections: AtomicU64,
    /// The number of times that all of this node's records were written instead of only the
    /// changes. That happens on a new connection, or if Redis did not hold the last write.
    pub full_projections: AtomicU64,
    pub events_written: AtomicU64,
    /// Events that were dropped because they were too old or the queue was full.
    pub events_dropped: AtomicU64,
    pub worker_reports: AtomicU64,
    /// Records in Redis that could not be parsed or have a newer schema.
    pub records_skipped: AtomicU64,
    problem: Mutex<Option<(&'static Kind, String)>>,
}

impl RegistryStats {
    /// Returns a callback that reports whether Redis is unreachable or slow.
    pub fn finder(self: &Arc<Self>, node: NodeId) -> Finder {
        let stats = Arc::clone(self);
        Box::new(move || {
            let problem = stats.problem.lock().unwrap_or_else(PoisonError::into_inner);
            problem
                .iter()
                .map(|(kind, why)| kind.found(&node, why.as_str()))
                .collect()
        })
    }

    pub(super) fn record_failure(&self, why: &str) {
        self.note(Some((&kinds::REDIS_AWAY, why.to_owned())));
    }

    pub(super) fn record_latency(&self, time: Duration) {
        let why = || {
            (
                &kinds::REDIS_SLOW,
                format!("responses take more than {} ms", SLOW.as_millis()),
            )
        };
        self.note((time >= SLOW).then(why));
    }

    fn note(&self, problem: Option<(&'static Kind, String)>) {
        *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }

    /// Returns a callback that collects these counters for `/metrics`.
    pub fn collector(self: &Arc<Self>) -> Collector {
        let stats = Arc::clone(self);
        Box::new(move || {
            let counters = [
                (&CONNECTIONS, &stats.connections),
                (&FAILURES, &stats.failures),
                (&PROJECTIONS, &stats.projections),
                (&FULL, &stats.full_projections),
                (&WRITTEN, &stats.events_written),
                (&DROPPED, &stats.events_dropped),
                (&REPORTS, &stats.worker_reports),
                (&SKIPPED, &stats.records_skipped),
            ];
            counters
                .into_iter()
                .map(|(metric, count)| metric.sample(get(count) as f64))
                .collect()
        })
    }
}

metrics! {
    METRICS;
    counter CONNECTIONS = "mtxfleet_registry_connections_total", "Connections made to Redis.";
    counter FAILURES = "mtxfleet_registry_failures_total",
        "Redis commands and connection attempts that failed or timed out.";
    counter PROJECTIONS = "mtxfleet_registry_projections_total", "Updates of this node's state written to Redis.";
    counter FULL = "mtxfleet_registry_full_projections_total",
        "Full rewrites of this node's state, after a new connection or because Redis lost writes.";
    counter WRITTEN = "mtxfleet_registry_events_written_total", "Events published and appended to the event log.";
    counter DROPPED = "mtxfleet_registry_events_dropped_total",
        "Events dropped because they were older than 60 s or the queue was full.";
    counter REPORTS = "mtxfleet_registry_worker_reports_total", "Worker reports read from Redis.";
    counter SKIPPED = "mtxfleet_registry_records_skipped_total",
        "Records that could not be parsed or have a newer schema.";
}

pub(super) fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

pub(super) fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
