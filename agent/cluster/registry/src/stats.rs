//! What the registry counts, for `/metrics`, and what ails it, for the verdict.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_node::verdict::kinds::{self, Kind};
use mtxfleet_sys::figures;
use mtxfleet_sys::figures::Collector;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::NodeId;

/// Leases and admissions take a few answers each.
const SLOW: Duration = Duration::from_millis(500);

/// Counted since the agent started.
#[derive(Debug, Default)]
pub struct RegistryStats {
    pub reachable: AtomicBool,
    pub connections: AtomicU64,
    /// Commands that failed or timed out, connection attempts among them.
    pub failures: AtomicU64,
    pub projections: AtomicU64,
    /// Projections sent whole: after a connection, or since Redis did not hold what was last written.
    pub full_projections: AtomicU64,
    pub events_written: AtomicU64,
    /// Events given up: too old, or too many waiting.
    pub events_dropped: AtomicU64,
    pub worker_reports: AtomicU64,
    /// Records in Redis that could not be read, or have a newer schema.
    pub records_skipped: AtomicU64,
    finding: Mutex<Option<(&'static Kind, String)>>,
}

impl RegistryStats {
    /// Why Redis is away, or that it is slow.
    pub fn finder(self: &Arc<Self>, node: NodeId) -> Finder {
        let stats = Arc::clone(self);
        Box::new(move || {
            let finding = stats.finding.lock().unwrap_or_else(PoisonError::into_inner);
            finding.iter().map(|(kind, why)| kind.found(&node, why.as_str())).collect()
        })
    }

    pub(super) fn is_away(&self, why: &str) {
        self.note(Some((&kinds::REDIS_AWAY, why.to_owned())));
    }

    pub(super) fn answered_after(&self, time: Duration) {
        let why = || (&kinds::REDIS_SLOW, format!("an answer takes more than {} ms", SLOW.as_millis()));
        self.note((time >= SLOW).then(why));
    }

    fn note(&self, finding: Option<(&'static Kind, String)>) {
        *self.finding.lock().unwrap_or_else(PoisonError::into_inner) = finding;
    }

    /// For `/metrics`.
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
            counters.into_iter().map(|(metric, count)| metric.sample(get(count) as f64)).collect()
        })
    }
}

figures! {
    FIGURES;
    counter CONNECTIONS = "mtxfleet_registry_connections_total", "Connections made to Redis.";
    counter FAILURES = "mtxfleet_registry_failures_total",
        "Commands of Redis and connection attempts that failed or timed out.";
    counter PROJECTIONS = "mtxfleet_registry_projections_total", "Projections written to Redis.";
    counter FULL = "mtxfleet_registry_full_projections_total",
        "Projections written whole: after a connection, or since Redis had lost writes.";
    counter WRITTEN = "mtxfleet_registry_events_written_total", "Events published and logged.";
    counter DROPPED = "mtxfleet_registry_events_dropped_total",
        "Events given up: older than 60 s, or too many waiting.";
    counter REPORTS = "mtxfleet_registry_worker_reports_total", "Reports of workers read.";
    counter SKIPPED = "mtxfleet_registry_records_skipped_total",
        "Records that could not be read, or have a newer schema.";
}

pub(super) fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

pub(super) fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
