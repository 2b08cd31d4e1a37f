//! Caches response bodies until the underlying data changes. In a large fleet, building one takes
//! milliseconds, and every worker requests the same ones.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use mtxfleet_state_dir::state_dir;
use serde::Serialize;
use tokio::time::Instant;

use super::Snapshot;
use super::budget::{Budget, json};
use super::error::ApiError;
use crate::workers::FoundWorkers;

/// `/metrics` is rebuilt after this time even if the snapshot is unchanged, because adapters update
/// their counters independently and sample ages keep growing.
const METRICS_TTL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct ResponseCache {
    pub(super) budget: Budget,
    of_fleet: Mutex<Cached<Snapshot, Bytes>>,
    of_workers: Mutex<Cached<FoundWorkers, Bytes>>,
    metrics: Mutex<Cached<Snapshot, (Instant, Bytes)>>,
}

#[derive(Debug)]
struct Cached<S, A> {
    /// The data from which the cached responses were built. The reference is weak, so that outdated
    /// data is freed.
    source: Weak<S>,
    responses: BTreeMap<&'static str, A>,
}

impl<S, A> Default for Cached<S, A> {
    fn default() -> Self {
        Self {
            source: Weak::new(),
            responses: BTreeMap::new(),
        }
    }
}

impl<S, A: Clone> Cached<S, A> {
    fn get_or_build(
        &mut self,
        key: &'static str,
        now: &Arc<S>,
        make: impl FnOnce(&S) -> Result<A, ApiError>,
    ) -> Result<A, ApiError> {
        if self.source.as_ptr() != Arc::as_ptr(now) {
            *self = Self {
                source: Arc::downgrade(now),
                responses: BTreeMap::new(),
            };
        }

        if let Some(answer) = self.responses.get(key) {
            return Ok(answer.clone());
        }
        let answer = make(now)?;
        self.responses.insert(key, answer.clone());
        Ok(answer)
    }
}

/// Locks a cache. Concurrent requests wait here while a response is being built.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ResponseCache {
    pub(super) fn new(budget: Budget) -> Self {
        let (of_fleet, of_workers, metrics) = Default::default();
        Self {
            budget,
            of_fleet,
            of_workers,
            metrics,
        }
    }

    pub(super) fn json<T: Serialize>(
        &self,
        route: &'static str,
        now: &Arc<Snapshot>,
        make: impl FnOnce(&Snapshot) -> T,
    ) -> Result<Response, ApiError> {
        lock(&self.of_fleet)
            .get_or_build(route, now, |now| self.budget.write(&make(now)))
            .map(json)
    }

    /// Returns the response for `/v1/workers`.
    pub(super) fn workers(&self, found: &Arc<FoundWorkers>) -> Result<Response, ApiError> {
        lock(&self.of_workers)
            .get_or_build("", found, |found| self.budget.write(&found.view()))
            .map(json)
    }

    /// Returns the response for `/metrics`.
    pub(super) fn metrics(
        &self,
        now: &Arc<Snapshot>,
        render: impl FnOnce(&Snapshot) -> String,
    ) -> Result<Response, ApiError> {
        let mut metrics = lock(&self.metrics);
        metrics
            .responses
            .retain(|_, (made, _)| made.elapsed() < METRICS_TTL);

        let (_, text) = metrics.get_or_build("", now, |now| {
            Ok((Instant::now(), self.budget.hold(render(now).into_bytes())?))
        })?;
        Ok((
            [(
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            )],
            text,
        )
            .into_response())
    }
}

/// Caches a file's content until its modification time changes.
#[derive(Debug)]
pub(super) struct CachedFile {
    file: PathBuf,
    budget: Budget,
    read: Mutex<Option<(SystemTime, Bytes)>>,
}

impl CachedFile {
    pub(super) const fn new(file: PathBuf, budget: Budget) -> Self {
        Self {
            file,
            budget,
            read: Mutex::new(None),
        }
    }

    /// Returns the content, blocking on disk I/O. The inner error means that the memory budget is
    /// exhausted.
    pub(super) fn content(&self) -> io::Result<Result<Bytes, ApiError>> {
        let mut read = lock(&self.read);
        let changed = std::fs::metadata(&self.file)?.modified()?;
        if let Some((_, content)) = read.as_ref().filter(|(at, _)| *at == changed) {
            return Ok(Ok(content.clone()));
        }

        *read = None;
        let content = self.budget.hold(state_dir::content(&self.file)?);
        *read = content
            .as_ref()
            .ok()
            .map(|content| (changed, content.clone()));
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeId, UnixMillis};

    use super::*;

    fn snapshot() -> Arc<Snapshot> {
        Arc::new(Snapshot::starting(
            "a",
            &NodeId::new("n").expect("an id"),
            UnixMillis(1),
        ))
    }

    #[test]
    fn response_is_cached_until_the_snapshot_changes() {
        let responses = ResponseCache::new(Budget::new(0));
        let mut made = 0;
        let now = snapshot();
        for _ in 0..3 {
            let answer = responses.json("/v1/fleet", &now, |snapshot| {
                made += 1;
                snapshot.fleet.clone()
            });
            assert!(answer.is_ok());
        }

        responses
            .json("/v1/streams", &now, |_| made += 10)
            .expect("created");
        responses
            .json("/v1/fleet", &snapshot(), |_| made += 100)
            .expect("created");
        assert_eq!(made, 111);
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_are_rebuilt_for_a_new_snapshot_or_after_the_ttl() {
        let responses = ResponseCache::new(Budget::new(0));
        let now = snapshot();
        let mut made = 0;
        let mut scrape = |now: &Arc<Snapshot>| {
            let count = |_: &Snapshot| {
                made += 1;
                String::new()
            };
            responses.metrics(now, count).expect("created");
            made
        };
        assert_eq!([scrape(&now), scrape(&now), scrape(&snapshot())], [1, 1, 2]);

        let newer = snapshot();
        assert_eq!(scrape(&newer), 3);
        tokio::time::advance(METRICS_TTL).await;
        assert_eq!([scrape(&newer), scrape(&newer)], [4, 4]);
    }
}
