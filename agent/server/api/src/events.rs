//! The handler for `GET /v1/events`. It parses the client's filter and replay position, and
//! subscribes the client to the event feed.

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
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{MAX_WORKER_FILTERS, WorkerId};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;

use super::Snapshot;
use super::error::ApiError;
use super::feed::{REPLAY_CAPACITY, Replay, Subscription};
use super::routes::AppState;
use super::serve::Remote;

/// How long the agent may be without contact with any other node before it closes the workers'
/// event streams. An isolated agent cannot notify workers of drains.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The value of the `workers` query parameter that selects all events. A process sends it if it has
/// too many workers to list.
const ANY: &str = "*";

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct EventsQuery {
    /// The number of past events to send first. By default, all retained events are sent. Ignored
    /// if `Last-Event-ID` is set.
    replay: Option<usize>,
    /// A comma-separated list of up to 100 worker names. The stream then contains only the events
    /// and legs that concern these workers, and replays at most the last minute. A process with
    /// more workers sends `*` to receive all events.
    workers: Option<String>,
}

pub(super) async fn events(
    app: AppState,
    query: Result<Query<EventsQuery>, QueryRejection>,
    remote: Option<Extension<Remote>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad(
            "invalid query: `replay` must be a number from 0 to 256, and `workers` a list of \
             worker names",
        )
    })?;
    let of_workers = query.workers.is_some();
    let workers = query
        .workers
        .as_deref()
        .filter(|names| *names != ANY)
        .map(parse_worker_names)
        .transpose();
    let workers = workers.map_err(|()| {
        ApiError::bad("`workers` must be a comma-separated list of 1 to 100 worker names")
    })?;
    let last_seen = headers
        .get("last-event-id")
        .and_then(|value| value.to_str().ok());
    let replay = match (query.replay, last_seen) {
        (_, Some(id)) => Replay::After(id.to_owned()),
        (Some(count), None) => Replay::Last(count),
        (None, None) => Replay::Last(REPLAY_CAPACITY),
    };
    let from = remote.map_or(
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        |Extension(Remote(address))| address,
    );
    let events = app
        .feed
        .subscribe(Subscription {
            from,
            replay,
            workers,
        })
        .ok_or_else(|| {
            ApiError::unavailable(
                "this agent has too many /v1/events clients: use another agent, or read the events \
             from Redis",
            )
        })?;

    let snapshots = app.snapshot.clone();
    let alone = async move {
        if of_workers {
            wait_until_isolated(snapshots).await
        } else {
            std::future::pending().await
        }
    };

    // Ending the stream makes the workers reconnect, possibly to another agent.
    let events = events.take_until(alone);
    Ok((
        [(header::CONTENT_TYPE, "text/event-stream")],
        Body::from_stream(events),
    )
        .into_response())
}

fn parse_worker_names(workers: &str) -> Result<BTreeSet<WorkerId>, ()> {
    let workers: BTreeSet<WorkerId> = workers
        .split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()
        .map_err(drop)?;
    if workers.len() > MAX_WORKER_FILTERS {
        Err(())
    } else {
        Ok(workers)
    }
}

/// Completes once this agent has been without contact with the rest of its fleet for
/// [`ISOLATION_TIMEOUT`]. Never completes in a single-node fleet.
pub(super) async fn wait_until_isolated(snapshots: watch::Receiver<Arc<Snapshot>>) {
    let mut alone = Duration::ZERO;
    while alone < ISOLATION_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = Arc::clone(&snapshots.borrow());
        let mut findings = now.node.load.iter().flat_map(|load| &load.findings);
        let is_alone = findings.any(|finding| finding.problem == kinds::HEARS_NOBODY.id);
        alone = if is_alone {
            alone + POLL_INTERVAL
        } else {
            Duration::ZERO
        };
    }
}
