//! The long-polling endpoint behind the status page. It returns what has changed since the page's previous request, and
//! waits if nothing has.
//!
//! Each item on the page is a *line*: a JSON value under a key. Numbers are rounded so that most lines rarely change,
//! which reduces the traffic for 2,000 streams from half a megabyte to a few kilobytes per second. Lines are built on
//! demand, and identical requests share one response. The format is private to this module and `page.js`.

mod day;
mod lines;
mod moves;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::Bytes;
use mtxfleet_sys::clock::Clock;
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

/// Matches the interval at which workers publish their records.
const WORKERS_EVERY: Duration = Duration::from_secs(3);

const WORKERS_OLD: Duration = Duration::from_secs(10);

/// The maximum wait for changes. An empty response then tells the page that the agent is still up.
const NEWS_WITHIN: Duration = Duration::from_secs(3);

/// The minimum time between rebuilds of the lines. During a drain, the snapshot changes about twenty times per second.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The number of line removals that are remembered. A client that has missed more gets a full response.
const GONE: usize = 10_000;

/// The number of responses cached per version. Most clients ask for the changes since the previous version.
const ANSWERS: usize = 8;

/// The query string, as in `?since=RUN.VERSION&all=1`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct NewsQuery {
    since: String,
    /// Set to 1 to include all healthy streams and workers, however many there are.
    all: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Live {
    /// Identifies this run of the agent. Version numbers from other runs are meaningless.
    run: u64,
    state: Mutex<VersionedLines>,
    workers: Mutex<Workers>,
    days: Days,
    budget: Budget,
}

#[derive(Debug, Default)]
struct VersionedLines {
    /// The snapshot and worker records from which the lines were built.
    of: Option<(Arc<Snapshot>, Found)>,
    looked: Option<Instant>,
    version: u64,
    /// The latest version in which a line was changed or removed.
    changed: u64,
    lines: BTreeMap<String, Kept>,
    moves: Moves,
    gone: VecDeque<(u64, String)>,
    /// The version of the newest removal that has been evicted from `gone`.
    forgotten: u64,
    /// Cached responses for the current version, keyed by the request's `since` and `all`.
    answers: BTreeMap<(u64, bool), Bytes>,
}

#[derive(Debug)]
struct Kept {
    line: Line,
    changed: u64,
}

/// The result of reading the worker records, or `None` before the first read.
type Found = Option<Result<Arc<FoundWorkers>, String>>;

#[derive(Debug, Default)]
struct Workers {
    found: Found,
    asked: Option<Instant>,
}

/// The response that would be sent now.
struct Current {
    answer: Result<Bytes, ApiError>,
    /// Whether the response contains changes.
    has_news: bool,
    /// Set if the response does not yet reflect the latest snapshot. The lines can be rebuilt at this time.
    look_again: Option<Instant>,
}

#[derive(Debug, Serialize)]
struct News<'a> {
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
        Self { run: Clock::wall().0, state: Mutex::default(), workers: Mutex::default(), days, budget }
    }

    /// Returns the changes as JSON, waiting until there are some or the long poll times out.
    ///
    /// # Errors
    /// Fails if the memory budget for large responses is exhausted.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        mut snapshot: watch::Receiver<Arc<Snapshot>>,
        records: Option<&WorkerRecords>,
        asked: &NewsQuery,
    ) -> Result<Bytes, ApiError> {
        let deadline = Instant::now() + NEWS_WITHIN;
        loop {
            let newest = Arc::clone(&snapshot.borrow_and_update());
            let Current { answer, has_news, look_again } = self.look(Instant::now(), &newest, records, asked);
            let waits = async {
                match look_again {
                    _ if has_news => true,
                    Some(at) => {
                        tokio::time::sleep_until(at).await;
                        false
                    }
                    None => snapshot.changed().await.is_err(),
                }
            };
            if tokio::time::timeout_at(deadline, waits).await.unwrap_or(true) {
                return answer;
            }
        }
    }

    /// Builds the current response without waiting. It uses the last worker records that were read, and may start a new
    /// read in the background.
    fn look(
        self: &Arc<Self>,
        now: Instant,
        newest: &Arc<Snapshot>,
        records: Option<&WorkerRecords>,
        asked: &NewsQuery,
    ) -> Current {
        if let Some(records) = records {
            self.read_workers(now, records);
        }
        let found = self.workers.lock().unwrap_or_else(PoisonError::into_inner).found.clone();
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_newest = |(of, with): &(Arc<Snapshot>, Found)| Arc::ptr_eq(of, newest) && is_same(with, &found);
        let mut look_again = None;
        if !state.of.as_ref().is_some_and(is_newest) {
            look_again = state.looked.map(|looked| looked + LOOK_EVERY).filter(|next| now < *next);
            if look_again.is_none() {
                let lines = lines::of(newest, &found, &self.days, &mut state.moves);
                state.take_in(lines);
                (state.of, state.looked) = (Some((Arc::clone(newest), found)), Some(now));
            }
        }
        let (answer, has_news) = state.answer(self.run, asked, &self.budget);
        Current { answer, has_news, look_again }
    }

    fn read_workers(self: &Arc<Self>, now: Instant, records: &WorkerRecords) {
        let mut workers = self.workers.lock().unwrap_or_else(PoisonError::into_inner);
        if workers.asked.is_some_and(|asked| now < asked + WORKERS_EVERY) {
            return;
        }
        // The page has not been open for a while, so discard the stale records.
        if workers.asked.is_some_and(|asked| now > asked + WORKERS_OLD) {
            workers.found = None;
        }
        workers.asked = Some(now);
        let (live, records) = (Arc::clone(self), records.clone());
        tokio::spawn(async move {
            let found = records.read().await;
            live.workers.lock().unwrap_or_else(PoisonError::into_inner).found = Some(found);
        });
    }
}

fn is_same(one: &Found, other: &Found) -> bool {
    match (one, other) {
        (Some(Ok(one)), Some(Ok(other))) => Arc::ptr_eq(one, other),
        (one, other) => one == other,
    }
}

impl VersionedLines {
    fn take_in(&mut self, new: BTreeMap<String, Line>) {
        self.version += 1;
        self.answers.clear();
        let mut before = std::mem::take(&mut self.lines);
        for (key, line) in new {
            let is_same =
                |kept: &Kept| kept.line.json.get() == line.json.get() && kept.line.is_detail == line.is_detail;
            let kept = before.remove(&key).filter(is_same).unwrap_or(Kept { line, changed: self.version });
            self.changed = self.changed.max(kept.changed);
            self.lines.insert(key, kept);
        }
        if !before.is_empty() {
            self.changed = self.version;
        }
        self.gone.extend(before.into_keys().map(|key| (self.version, key)));
        while self.gone.len() > GONE {
            self.forgotten = self.gone.pop_front().map_or(self.forgotten, |(version, _)| version);
        }
    }

    /// Returns the response, and whether it contains changes.
    fn answer(&mut self, run: u64, asked: &NewsQuery, budget: &Budget) -> (Result<Bytes, ApiError>, bool) {
        let since =
            asked.since.split_once('.').and_then(|(of, version)| Some((of.parse().ok()?, version.parse().ok()?)));
        let is_known = |(of, version): &(u64, u64)| *of == run && (self.forgotten..=self.version).contains(version);
        let since = since.filter(is_known).map(|(_, version)| version).filter(|version| *version > 0);
        let wants_all = since.is_none() && asked.all.is_some_and(|all| all > 0);
        let has_news = since.is_none_or(|since| since < self.changed);
        let about = (since.unwrap_or_default(), wants_all);
        if let Some(answer) = self.answers.get(&about) {
            return (Ok(answer.clone()), has_news);
        }
        let at = self.of.as_ref().map_or(0, |(of, _)| of.fleet.at.0);
        let is_news = |kept: &Kept| since.map_or(wants_all || !kept.line.is_detail, |since| kept.changed > since);
        let lines =
            self.lines.iter().filter(|(_, kept)| is_news(kept)).map(|(key, kept)| (key, &*kept.line.json)).collect();
        let went = self.gone.iter().filter(|(version, _)| since.is_some_and(|since| *version > since));
        let gone = went.map(|(_, key)| key).filter(|key| !self.lines.contains_key(*key)).collect();
        let answer =
            budget.write(&News { since: format!("{run}.{}", self.version), at, whole: since.is_none(), lines, gone });
        if self.answers.len() == ANSWERS {
            self.answers.clear();
        }
        self.answers.extend(answer.iter().map(|answer| (about, answer.clone())));
        (answer, has_news)
    }
}

#[cfg(test)]
mod tests;
