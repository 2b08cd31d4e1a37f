//! `GET /v1/events`: who listens, and to what.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt as _;
use mtxfleet_node::verdict::kinds;
use mtxfleet_wire::{MOST_NAMED, WorkerId};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;

use super::Snapshot;
use super::error::ApiError;
use super::feed::{Listener, REPLAYED, Replay};
use super::routes::AppState;
use super::serve::Remote;

/// An agent that has heard no other node for so long cannot say who drains.
const ALONE_FOR: Duration = Duration::from_secs(10);

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// In the place of the names: a process with too many workers to name them.
const ANY: &str = "*";

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct EventsQuery {
    /// Past events to tell first, all that are kept without it. With `Last-Event-ID` it is not looked at.
    replay: Option<usize>,
    /// Names of workers, with commas between them, 100 at most: only what a program with these needs is told, with no legs but
    /// theirs, and of the past the last minute. `*` for more: everything is told.
    workers: Option<String>,
}

pub(super) async fn events(
    app: AppState,
    query: Result<Query<EventsQuery>, QueryRejection>,
    remote: Option<Extension<Remote>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad("`replay` is the number of past events to send first, 0 to 256; `workers` are names")
    })?;
    let of_workers = query.workers.is_some();
    let workers = query.workers.as_deref().filter(|names| *names != ANY).map(named).transpose();
    let workers =
        workers.map_err(|()| ApiError::bad("`workers` are 1 to 100 names of workers, with commas between them"))?;
    let last_seen = headers.get("last-event-id").and_then(|value| value.to_str().ok());
    let replay = match (query.replay, last_seen) {
        (_, Some(id)) => Replay::After(id.to_owned()),
        (Some(count), None) => Replay::Last(count),
        (None, None) => Replay::Last(REPLAYED),
    };
    let from = remote.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |Extension(Remote(address))| address);
    let events = app.feed.subscribe(Listener { from, replay, workers }).ok_or_else(|| {
        ApiError::unavailable("too many clients of /v1/events here; ask another agent, or read the events from Redis")
    })?;
    let shown = app.snapshot.clone();
    let alone = async move { if of_workers { hears_nobody(shown).await } else { std::future::pending().await } };
    // Its workers find another agent, or come back.
    let events = events.take_until(alone);
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(events)).into_response())
}

fn named(workers: &str) -> Result<BTreeSet<WorkerId>, ()> {
    let workers: BTreeSet<WorkerId> = workers.split(',').map(str::parse).collect::<Result<_, _>>().map_err(drop)?;
    if workers.len() > MOST_NAMED { Err(()) } else { Ok(workers) }
}

/// Ends when this agent has heard no other node of its fleet for [`ALONE_FOR`], if there is to be one.
pub(super) async fn hears_nobody(shown: watch::Receiver<Arc<Snapshot>>) {
    let mut alone = Duration::ZERO;
    while alone < ALONE_FOR {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = Arc::clone(&shown.borrow());
        let mut findings = now.node.load.iter().flat_map(|load| &load.findings);
        let is_alone = findings.any(|finding| finding.problem == kinds::HEARS_NOBODY.id);
        alone = if is_alone { alone + LOOK_EVERY } else { Duration::ZERO };
    }
}
