//! What the status page asks for all the time: what has changed since it asked last. It waits until something has.
//!
//! Each thing that the page shows is a line of JSON under a key. Its figures are rounded, so that most lines stay as they are, and a
//! page of 2,000 streams costs some kilobytes a second, not half a megabyte. Lines are made when somebody asks, and answers once
//! for all who ask the same. The form of it is between this file and `page.js`, and changes with them.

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

/// Workers write their records every 3 s.
const WORKERS_EVERY: Duration = Duration::from_secs(3);

const WORKERS_OLD: Duration = Duration::from_secs(10);

/// Who asks waits at most so long for news, and learns that the agent lives.
const NEWS_WITHIN: Duration = Duration::from_secs(3);

/// Lines are made so often at most: in a drain an agent shows something new twenty times a second.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Lines that went and are remembered. Who asks again after more of them gets everything.
const GONE: usize = 10_000;

/// Answers of one version that are kept. Most pages ask for what came after the version before.
const ANSWERS: usize = 8;

/// `?since=RUN.VERSION&all=1`
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct NewsQuery {
    since: String,
    /// Streams and workers that nothing ails, too, however many there are.
    all: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Live {
    /// Versions of another run of the agent say nothing.
    run: u64,
    state: Mutex<VersionedLines>,
    workers: Mutex<Workers>,
    days: Days,
    budget: Budget,
}

#[derive(Debug, Default)]
struct VersionedLines {
    /// What the lines were made of, and when.
    of: Option<(Arc<Snapshot>, Found)>,
    looked: Option<Instant>,
    version: u64,
    /// The version in which a line changed or went last.
    changed: u64,
    lines: BTreeMap<String, Kept>,
    moves: Moves,
    gone: VecDeque<(u64, String)>,
    /// The version at which the oldest of `gone` that was forgotten went.
    forgotten: u64,
    /// Of this version, by what they were asked for.
    answers: BTreeMap<(u64, bool), Bytes>,
}

#[derive(Debug)]
struct Kept {
    line: Line,
    changed: u64,
}

/// What came of reading them: `None` before the first time, and why they could not be read.
type Found = Option<Result<Arc<FoundWorkers>, String>>;

#[derive(Debug, Default)]
struct Workers {
    found: Found,
    asked: Option<Instant>,
}

/// What is to be said now.
struct Current {
    answer: Result<Bytes, ApiError>,
    /// It is worth saying.
    has_news: bool,
    /// The newest snapshot is not in it yet, and will be then.
    look_again: Option<Instant>,
}

#[derive(Debug, Serialize)]
struct News<'a> {
    since: String,
    /// Of the agent's clock, milliseconds since 1970.
    at: u64,
    /// Nothing that the page has from before holds.
    whole: bool,
    lines: BTreeMap<&'a String, &'a RawValue>,
    gone: Vec<&'a String>,
}

impl Live {
    pub(crate) fn new(days: Days, budget: Budget) -> Self {
        Self { run: Clock::wall().0, state: Mutex::default(), workers: Mutex::default(), days, budget }
    }

    /// A JSON object, at once or as soon as there is something to say.
    ///
    /// # Errors
    /// When there is no room for a long one.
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

    /// Waits for nobody: records of workers are of the last reading, which this may begin.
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
        // Nobody has looked for a while: what was read then is no news.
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

    /// And whether it has anything new.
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
