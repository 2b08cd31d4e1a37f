//! The long-polling endpoint behind the status page. It returns what has changed since the page's
//! previous request, and waits if nothing has.
//!
//! Each item on the page is a *line*: a JSON value under a key. Numbers are rounded so that most
//! lines rarely change, which reduces the traffic for 2,000 streams from half a megabyte to a few
//! kilobytes per second. Lines are built on demand, and identical requests share one response. The
//! format is private to this module and `page.js`.

mod day;
mod drains;
mod lines;
mod moves;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::Bytes;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::BalancerView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Snapshot;
use crate::budget::Budget;
use crate::error::ApiError;
use crate::workers::{FoundWorkers, WorkerRecords};
pub use day::Days;
use lines::Line;
use moves::Moves;

/// How often the worker records are read. Workers publish their records at the same interval.
const WORKERS_POLL_INTERVAL: Duration = Duration::from_secs(3);

const WORKERS_MAX_AGE: Duration = Duration::from_secs(10);

/// The maximum wait for changes. An empty response then tells the page that the agent is still up.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum time between rebuilds of the status page's data. During a drain, the underlying
/// snapshot changes about twenty times per second.
const MIN_REBUILD_INTERVAL: Duration = Duration::from_millis(250);

/// The number of items removed from the status page that are remembered for incremental updates. A
/// client that has missed more removals gets the full data again.
const MAX_TOMBSTONES: usize = 10_000;

/// The number of responses that are cached for each version of the status page's data. Few are
/// needed, because most clients ask for the changes since the previous version.
const MAX_CACHED_RESPONSES: usize = 8;

/// The query of a status page update, as in `?since=RUN.VERSION&all=1`. `RUN` identifies the agent
/// process, and `VERSION` is the last data version that the page received.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "NewsQuery")]
pub(crate) struct UpdateQuery {
    since: String,
    /// Set to 1 to include all healthy streams and workers, however many there are.
    all: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Live {
    /// Identifies this agent process. A version number that the page received before the agent
    /// restarted is meaningless.
    run: u64,
    state: Mutex<VersionedLines>,
    workers: Mutex<Workers>,
    balancers: Mutex<Vec<BalancerView>>,
    days: Days,
    budget: Budget,
}

#[derive(Debug, Default)]
struct VersionedLines {
    /// The snapshot and worker records from which the status page's current data was built.
    of: Option<(Arc<Snapshot>, WorkersResult)>,
    built_at: Option<Instant>,
    version: u64,
    /// The latest data version in which an item on the status page was changed or removed.
    changed: u64,
    lines: BTreeMap<String, StoredLine>,
    moves: Moves,
    gone: VecDeque<(u64, String)>,
    /// The data version of the newest removal that was evicted from `gone`, the list of items
    /// removed from the page. A client with an older version needs the full data.
    forgotten: u64,
    /// Cached responses for the current version, keyed by the request's `since` and `all`.
    answers: BTreeMap<(u64, bool), Bytes>,
}

#[derive(Debug)]
struct StoredLine {
    line: Line,
    changed: u64,
}

/// The result of reading the worker records, or `None` before the first read.
type WorkersResult = Option<Result<Arc<FoundWorkers>, String>>;

#[derive(Debug, Default)]
struct Workers {
    found: WorkersResult,
    asked: Option<Instant>,
}

/// The response that would be sent now.
struct Current {
    answer: Result<Bytes, ApiError>,
    /// Whether the response contains changes.
    has_changes: bool,
    /// The time at which the status page's data can next be rebuilt. It is set only if the response
    /// does not yet reflect the latest snapshot.
    retry_at: Option<Instant>,
}

#[derive(Debug, Serialize)]
struct Update<'a> {
    since: String,
    /// The agent's time in Unix milliseconds.
    at: u64,
    /// Whether the page must discard everything that it received earlier.
    whole: bool,
    lines: BTreeMap<&'a String, &'a RawValue>,
    gone: Vec<&'a String>,
}

impl Live {
    pub(crate) fn new(days: Days, budget: Budget) -> Self {
        Self {
            run: Clock::wall().0,
            state: Mutex::default(),
            workers: Mutex::default(),
            balancers: Mutex::default(),
            days,
            budget,
        }
    }

    pub(crate) fn set_balancers(&self, balancers: Vec<BalancerView>) {
        *self
            .balancers
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = balancers;
    }

    /// Returns the changes as JSON, waiting until there are some or the long poll times out.
    ///
    /// # Errors
    /// Fails if the memory budget for large responses is exhausted.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        mut snapshot: watch::Receiver<Arc<Snapshot>>,
        records: Option<&WorkerRecords>,
        asked: &UpdateQuery,
    ) -> Result<Bytes, ApiError> {
        let deadline = Instant::now() + LONG_POLL_TIMEOUT;
        loop {
            let newest = Arc::clone(&snapshot.borrow_and_update());
            let Current {
                answer,
                has_changes,
                retry_at,
            } = self.poll(Instant::now(), &newest, records, asked);
            let waits = async {
                match retry_at {
                    _ if has_changes => true,
                    Some(at) => {
                        tokio::time::sleep_until(at).await;
                        false
                    }
                    None => snapshot.changed().await.is_err(),
                }
            };

            if tokio::time::timeout_at(deadline, waits)
                .await
                .unwrap_or(true)
            {
                return answer;
            }
        }
    }

    /// Builds the current response without waiting. It uses the last worker records that were read,
    /// and may start a new read in the background.
    fn poll(
        self: &Arc<Self>,
        now: Instant,
        newest: &Arc<Snapshot>,
        records: Option<&WorkerRecords>,
        asked: &UpdateQuery,
    ) -> Current {
        if let Some(records) = records {
            self.read_workers(now, records);
        }
        let found = self
            .workers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .found
            .clone();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_newest = |(of, with): &(Arc<Snapshot>, WorkersResult)| {
            Arc::ptr_eq(of, newest) && is_same(with, &found)
        };
        let mut retry_at = None;

        if !state.of.as_ref().is_some_and(is_newest) {
            retry_at = state
                .built_at
                .map(|built_at| built_at + MIN_REBUILD_INTERVAL)
                .filter(|next| now < *next);
            if retry_at.is_none() {
                let balancers = self
                    .balancers
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                let lines = lines::build(newest, &found, &balancers, &self.days, &mut state.moves);
                state.apply(lines);
                state.of = Some((Arc::clone(newest), found));
                state.built_at = Some(now);
            }
        }

        let (answer, has_changes) = state.answer(self.run, asked, &self.budget);
        Current {
            answer,
            has_changes,
            retry_at,
        }
    }

    fn read_workers(self: &Arc<Self>, now: Instant, records: &WorkerRecords) {
        let mut workers = self.workers.lock().unwrap_or_else(PoisonError::into_inner);
        if workers
            .asked
            .is_some_and(|asked| now < asked + WORKERS_POLL_INTERVAL)
        {
            return;
        }

        // No status page has requested the worker records for a while, so discard the stale ones.
        if workers
            .asked
            .is_some_and(|asked| now > asked + WORKERS_MAX_AGE)
        {
            workers.found = None;
        }

        workers.asked = Some(now);
        let live = Arc::clone(self);
        let records = records.clone();
        tokio::spawn(async move {
            let found = records.read().await;
            live.workers
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .found = Some(found);
        });
    }
}

fn is_same(one: &WorkersResult, other: &WorkersResult) -> bool {
    match (one, other) {
        (Some(Ok(one)), Some(Ok(other))) => Arc::ptr_eq(one, other),
        (one, other) => one == other,
    }
}

impl VersionedLines {
    fn apply(&mut self, new: BTreeMap<String, Line>) {
        self.version += 1;
        self.answers.clear();
        let mut before = std::mem::take(&mut self.lines);
        for (key, line) in new {
            let is_same = |kept: &StoredLine| {
                kept.line.json.get() == line.json.get() && kept.line.is_detail == line.is_detail
            };
            let kept = before.remove(&key).filter(is_same).unwrap_or(StoredLine {
                line,
                changed: self.version,
            });
            self.changed = self.changed.max(kept.changed);
            self.lines.insert(key, kept);
        }

        if !before.is_empty() {
            self.changed = self.version;
        }
        self.gone
            .extend(before.into_keys().map(|key| (self.version, key)));

        while self.gone.len() > MAX_TOMBSTONES {
            self.forgotten = self
                .gone
                .pop_front()
                .map_or(self.forgotten, |(version, _)| version);
        }
    }

    /// Returns the response, and whether it contains changes.
    fn answer(
        &mut self,
        run: u64,
        asked: &UpdateQuery,
        budget: &Budget,
    ) -> (Result<Bytes, ApiError>, bool) {
        let since = asked
            .since
            .split_once('.')
            .and_then(|(of, version)| Some((of.parse().ok()?, version.parse().ok()?)));
        let is_known = |(of, version): &(u64, u64)| {
            *of == run && (self.forgotten..=self.version).contains(version)
        };
        let since = since
            .filter(is_known)
            .map(|(_, version)| version)
            .filter(|version| *version > 0);
        let wants_all = since.is_none() && asked.all.is_some_and(|all| all > 0);
        let has_changes = since.is_none_or(|since| since < self.changed);
        let about = (since.unwrap_or_default(), wants_all);

        if let Some(answer) = self.answers.get(&about) {
            return (Ok(answer.clone()), has_changes);
        }
        let at = self.of.as_ref().map_or(0, |(of, _)| of.fleet.at.0);
        let is_changed = |kept: &StoredLine| {
            since.map_or(wants_all || !kept.line.is_detail, |since| {
                kept.changed > since
            })
        };
        let lines = self
            .lines
            .iter()
            .filter(|(_, kept)| is_changed(kept))
            .map(|(key, kept)| (key, &*kept.line.json))
            .collect();
        let removed = self
            .gone
            .iter()
            .filter(|(version, _)| since.is_some_and(|since| *version > since));
        let gone = removed
            .map(|(_, key)| key)
            .filter(|key| !self.lines.contains_key(*key))
            .collect();
        let answer = budget.write(&Update {
            since: format!("{run}.{}", self.version),
            at,
            whole: since.is_none(),
            lines,
            gone,
        });

        if self.answers.len() == MAX_CACHED_RESPONSES {
            self.answers.clear();
        }
        self.answers
            .extend(answer.iter().map(|answer| (about, answer.clone())));
        (answer, has_changes)
    }
}

#[cfg(test)]
mod tests;
