//! Serves the rolling recordings of the ingestion nodes at `GET /v1/recordings/{stream}` and `GET
//! /v1/playback/{stream}`.
//!
//! ```text
//!  worker --bearer token--> any agent --- `here=true` ----> agents of ingestion nodes --> segment files
//!                                                                                     --> MediaMTX's playback, by time
//! ```
//! Workers read the segment files directly (`segments`, located by `directories`), because each
//! file records its position in the stream and a corrupt file affects no others. Requests by time
//! go to MediaMTX's playback server, which listens only on loopback.
//!
//! A former owner keeps its recordings for a while, so every ingestion node is queried and no
//! ownership history is needed. Older recordings, and those of nodes that no longer exist, come
//! from the archive (`archived`). A request by time that names no node is joined from all of these
//! (`clips`).

mod archived;
mod clips;
mod directories;
mod query;
mod segments;
mod sources;
pub mod timeline;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Extension};
use futures::{Stream, StreamExt as _};
use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::{Credentials, rfc3339};
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    NodeClock, NodeId, RecordedSpan, RecordingsView, StreamName, UnansweredNode, UnixMillis,
    with_causes,
};
use serde::Deserialize;
use tokio::sync::Semaphore;
use url::Url;

use super::Snapshot;
use super::budget::{Budget, json};
use super::error::ApiError;
use super::routes::AppState;
use directories::Directories;
pub(super) use query::{ListQuery, PlaybackQuery};
use query::{PLAYBACK_USAGE, PlaybackRange, check_time};
use sources::{Peer, dead, owner, peers, source};

/// The maximum number of concurrent playback responses per agent. Most are waiting for a worker to
/// read, and cost only a connection.
pub(super) const MAX_CONCURRENT_PLAYBACKS: usize = 128;

/// The timeout for a list request, and for the response headers of a playback request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for fetching one node's list of recordings on behalf of a worker. The worker waits
/// only 5 s in total, so a slow node must not hold back the lists of the other nodes.
const WORKER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The shorter timeout for listing the recordings of a node that gossip suspects to be down.
///
/// Such a node has usually crashed or frozen, and the worker's video is paused until the list
/// arrives.
const SUSPECT_LIST_TIMEOUT: Duration = Duration::from_millis(150);

/// The maximum gap between two chunks of a response body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit for MediaMTX's list of one path. The list grows by about 100 bytes per gap in the
/// recording.
const MAX_LIST_BYTES: usize = 4 << 20;

/// The size limit for another agent's list of recordings. Agents of older releases list every file,
/// which takes 10 MB for a month.
const MAX_AGENT_LIST_BYTES: usize = 16 << 20;

/// MediaMTX's playback server returns this text with status 400 for a stream that it has never
/// recorded.
const NO_DIRECTORY: &str = "no such file or directory";

/// The sources of recordings.
#[derive(Debug, Clone)]
pub struct PlaybackSettings {
    /// MediaMTX's playback server on this node; `None` on a distribution node.
    pub server: Option<Url>,
    /// The directory to which MediaMTX records. `None` if it is unknown or recording is off.
    pub directory: Option<PathBuf>,
    /// The object storage that keeps recordings beyond a node's lifetime, if configured.
    pub archive: Option<Archive>,
    /// The fleet's internal user, for the playback server.
    pub credentials: Credentials,
    /// The credentials for requests to other agents.
    pub agent_login: AgentCredentials,
    /// Counts the responses currently being served from this node's own recordings.
    pub fetched: Arc<AtomicU32>,
}

#[derive(Debug)]
pub(super) struct Recordings {
    settings: PlaybackSettings,
    http: reqwest::Client,
    playback_slots: Arc<Semaphore>,
    directories: Arc<Directories>,
    budget: Budget,
}

/// One entry of MediaMTX's `/list`.
#[derive(Debug, Deserialize)]
struct Entry {
    start: String,
    duration: f64,
}

impl Recordings {
    pub(super) fn new(settings: PlaybackSettings, budget: Budget) -> Self {
        // Building the client fails only without a TLS provider, and `main` installs one.
        let http = settings
            .agent_login
            .client()
            .connect_timeout(RESPONSE_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .build();
        let playback_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_PLAYBACKS));
        Self {
            settings,
            http: http.unwrap_or_default(),
            playback_slots,
            directories: Arc::default(),
            budget,
        }
    }

    /// Lists the recordings of `stream` on all ingestion nodes, excluding the archive.
    async fn listed(
        &self,
        snapshot: &Snapshot,
        stream: &StreamName,
        query: &ListQuery,
    ) -> RecordingsView {
        let peers = if query.here {
            Vec::new()
        } else {
            peers(snapshot)
        };
        let asked = peers
            .iter()
            .map(async |peer| (peer, self.spans_of(peer, stream, query).await));
        let own = self.own_recordings(&snapshot.node.node, stream, query);
        let (mut view, others) = tokio::join!(own, futures::future::join_all(asked));
        for (peer, answer) in others {
            match answer {
                Ok(of_peer) => {
                    view.spans.extend(of_peer.spans);
                    view.segments.extend(of_peer.segments);
                    view.clocks.extend(of_peer.clocks);
                    view.unanswered.extend(of_peer.unanswered);
                }
                Err(why) => view.unanswered.push(UnansweredNode {
                    node: peer.node.clone(),
                    why,
                }),
            }
        }

        view
    }

    /// Lists the recordings of `stream` on this node.
    async fn own_recordings(
        &self,
        own: &NodeId,
        stream: &StreamName,
        query: &ListQuery,
    ) -> RecordingsView {
        let now = Clock::wall();
        let segments = self.own_segments(stream, own, query.segments(now)).await;
        let clocks = vec![NodeClock {
            node: own.clone(),
            now,
        }];
        let is_read = !segments.is_empty();
        let stream = stream.clone();
        let mut view = RecordingsView {
            stream,
            spans: Vec::new(),
            segments,
            clocks,
            unanswered: Vec::new(),
        };

        if query.ago.is_some() && is_read {
            // The segment files are enough for this request. Do not ask MediaMTX for the recorded
            // time spans, because it would open every file to list them.
            return view;
        }

        match self.own_spans(&view.stream, query, own).await {
            Ok(spans) => view.spans = spans,
            // Ignore MediaMTX's error if segment files were found on disk. A single empty file
            // makes MediaMTX's list request fail.
            Err(_) if is_read => {}
            Err(why) => view.unanswered.push(UnansweredNode {
                node: own.clone(),
                why,
            }),
        }
        view
    }

    /// Lists the recordings of `stream` on all ingestion nodes and in the archive.
    async fn list_all(
        &self,
        snapshot: &Snapshot,
        stream: &StreamName,
        query: &ListQuery,
    ) -> RecordingsView {
        let (mut view, (archived, unanswered)) = tokio::join!(
            self.listed(snapshot, stream, query),
            self.archived_spans(stream, query)
        );
        if !query.here {
            view.unanswered.extend(dead(snapshot));
        }

        view.spans.extend(archived);
        view.unanswered.extend(unanswered);
        view.spans.sort_by_key(|span| span.start);
        view.segments.sort_by_key(|segment| segment.start);
        view
    }

    /// Serves the recording from `peer`, or from this node if `peer` is `None`.
    async fn serve_from_node(
        &self,
        peer: Option<Peer>,
        stream: &StreamName,
        wanted: &PlaybackRange,
    ) -> Result<Response, ApiError> {
        let permit = Arc::clone(&self.playback_slots)
            .try_acquire_owned()
            .map_err(|_| busy())?;
        let in_flight = || InFlightGuard::of(&self.settings.fetched);
        let request = match (&peer, wanted, &self.settings.server) {
            (Some(peer), ..) => {
                let node = ("node", peer.node.to_string());
                self.remote(peer, "playback", stream)
                    .query(&wanted.query())
                    .query(&[node])
            }
            (None, PlaybackRange::Segment(position), _) => {
                return match self
                    .own_segment(stream, position, (permit, in_flight()))
                    .await
                {
                    Ok(answer) => answer.ok_or_else(|| recording_not_found(stream)),
                    Err(error) => Err(gateway(&format!("cannot read the recording: {error}"))),
                };
            }
            (None, PlaybackRange::Time { .. }, Some(server)) => {
                let rest = [("path", stream.as_str()), ("format", "fmp4")];
                self.local(server, "get")
                    .query(&wanted.query())
                    .query(&rest)
            }
            (None, PlaybackRange::Time { .. }, None) => {
                return Err(ApiError::not_found("distribution nodes have no recordings"));
            }
        };

        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, request.send())
            .await
            .map_err(|_| {
                gateway(&format!(
                    "the recording server did not respond within {} s",
                    RESPONSE_TIMEOUT.as_secs()
                ))
            })?
            .map_err(|error| {
                gateway(&format!(
                    "cannot reach the recording server: {}",
                    with_causes(&error)
                ))
            })?;

        let status = answer.status();
        if status == StatusCode::OK {
            return Ok(mp4(
                answer.bytes_stream(),
                (permit, peer.is_none().then(in_flight)),
            ));
        }

        let is_missing = status == StatusCode::NOT_FOUND
            || (status == StatusCode::BAD_REQUEST
                && peer.is_none()
                && read_limited(answer, MAX_LIST_BYTES)
                    .await
                    .is_ok_and(|body| body_contains(&body, NO_DIRECTORY)));
        Err(match status {
            _ if is_missing => recording_not_found(stream),
            StatusCode::SERVICE_UNAVAILABLE if peer.is_some() => busy(),
            status => gateway(&format!("the recording server responded with {status}")),
        })
    }

    async fn own_spans(
        &self,
        stream: &StreamName,
        query: &ListQuery,
        own: &NodeId,
    ) -> Result<Vec<RecordedSpan>, String> {
        let Some(server) = &self.settings.server else {
            return Ok(Vec::new());
        };
        let request = self
            .local(server, "list")
            .query(&[("path", stream.as_str())])
            .query(&query.range());
        let answer = request
            .timeout(query.timeout())
            .send()
            .await
            .map_err(|error| with_causes(&error))?;
        let status = answer.status();
        let body = read_limited(answer, MAX_LIST_BYTES).await?;

        match status {
            StatusCode::NOT_FOUND => return Ok(Vec::new()),
            StatusCode::BAD_REQUEST if body_contains(&body, NO_DIRECTORY) => return Ok(Vec::new()),
            StatusCode::OK => {}
            status => {
                return Err(format!(
                    "MediaMTX's playback server responded with {status}"
                ));
            }
        }

        let entries: Vec<Entry> =
            serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let span = |entry: Entry| {
            // Round the span's start time up. A time that was rounded down would lie just before
            // the span, and MediaMTX would find no recording there.
            let decimals = entry
                .start
                .split_once('.')
                .map_or("", |(_, rest)| rest)
                .bytes();
            let more = decimals
                .take_while(u8::is_ascii_digit)
                .skip(3)
                .any(|digit| digit != b'0');
            let start = UnixMillis(rfc3339::parse(&entry.start)?.0 + u64::from(more));

            entry.duration.is_finite().then(|| RecordedSpan {
                node: own.clone(),
                start,
                seconds: entry.duration,
            })
        };

        Ok(entries.into_iter().filter_map(span).collect())
    }

    async fn spans_of(
        &self,
        peer: &Peer,
        stream: &StreamName,
        query: &ListQuery,
    ) -> Result<RecordingsView, String> {
        let request = self
            .remote(peer, "recordings", stream)
            .query(&query.range())
            .query(&[("ago", query.ago)]);
        let timeout = if peer.is_suspect && query.ago.is_some() {
            SUSPECT_LIST_TIMEOUT
        } else {
            query.timeout()
        };
        let answer = request
            .timeout(timeout)
            .send()
            .await
            .map_err(|error| with_causes(&error))?;

        if answer.status() != StatusCode::OK {
            return Err(format!(
                "the node's agent responded with {}",
                answer.status()
            ));
        }
        let body = read_limited(answer, MAX_AGENT_LIST_BYTES).await?;
        serde_json::from_slice(&body).map_err(|error| error.to_string())
    }

    fn local(&self, server: &Url, what: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/{what}", server.as_str().trim_end_matches('/'));
        self.http
            .get(url)
            .header(header::AUTHORIZATION, self.settings.credentials.basic())
    }

    fn remote(&self, peer: &Peer, what: &str, stream: &StreamName) -> reqwest::RequestBuilder {
        // Stream names contain no characters that need escaping in a URL path.
        let request = self
            .http
            .get(format!("{}/v1/{what}/{stream}", peer.http))
            .query(&[("here", "true")]);
        self.settings.agent_login.sign(request, peer.knows_agents)
    }
}

pub(super) async fn list(
    app: AppState,
    Extension(stream): Extension<StreamName>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad("invalid query: `here` must be true or false, and `ago` a number of seconds")
    })?;
    for time in [&query.start, &query.end].into_iter().flatten() {
        check_time(time)?;
    }
    let view = app.recordings.list_all(&app.now(), &stream, &query).await;
    app.recordings.budget.write(&view).map(json)
}

pub(super) async fn playback(
    app: AppState,
    Extension(stream): Extension<StreamName>,
    query: Result<Query<PlaybackQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| ApiError::bad(PLAYBACK_USAGE))?;
    let wanted = PlaybackRange::of(&query)?;
    let snapshot = app.now();
    let recordings = &app.recordings;
    let node = match (&query.node, &wanted) {
        _ if query.here => Some(snapshot.node.node.to_string()),
        (Some(node), _) if node == Archive::NAME => {
            let archived = recordings
                .archived(&stream, &wanted, Duration::ZERO)
                .await?;
            return archived.ok_or_else(|| recording_not_found(&stream));
        }
        (Some(node), _) => Some(node.clone()),
        (None, PlaybackRange::Segment(position)) => {
            let listed = recordings
                .listed(&snapshot, &stream, &ListQuery::default())
                .await;
            listed
                .segments
                .iter()
                .find(|segment| segment.run == position.run)
                .map(|segment| segment.node.to_string())
        }
        (None, PlaybackRange::Time { .. }) => {
            match recordings.clip(&snapshot, &stream, &wanted).await? {
                Some(clip) => return Ok(clip),
                None => None,
            }
        }
    };

    // If no node listed a recording, the list requests may have failed. Fall back to the stream's
    // current owner.
    let node = node
        .or_else(|| Some(owner(&snapshot, &stream)?.to_string()))
        .ok_or_else(|| recording_not_found(&stream))?;
    recordings
        .serve_from_node(source(&snapshot, &node)?, &stream, &wanted)
        .await
}

/// Increments a counter for as long as the guard exists.
struct InFlightGuard(Arc<AtomicU32>);

impl InFlightGuard {
    fn of(count: &Arc<AtomicU32>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Builds a streaming MP4 response. `held` is kept alive until the body has been sent.
fn mp4<E: Into<BoxError> + 'static>(
    pieces: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
    held: impl Send + 'static,
) -> Response {
    let body = pieces.map(move |piece| {
        let _held = &held;
        piece.map_err(Into::<BoxError>::into)
    });
    (
        [(header::CONTENT_TYPE, "video/mp4")],
        Body::from_stream(body),
    )
        .into_response()
}

/// Sends the request and returns the body of a successful response, up to `max_bytes`.
pub(crate) async fn fetch(
    request: reqwest::RequestBuilder,
    max_bytes: usize,
) -> Result<Vec<u8>, String> {
    let answer = request
        .send()
        .await
        .and_then(reqwest::Response::error_for_status);
    read_limited(answer.map_err(|error| with_causes(&error))?, max_bytes).await
}

async fn read_limited(mut answer: reqwest::Response, max_bytes: usize) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(|error| with_causes(&error))? {
        if body.len() + piece.len() > max_bytes {
            return Err(format!("the response exceeds {max_bytes} bytes"));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}

fn body_contains(body: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(body).contains(text)
}

fn recording_not_found(stream: &StreamName) -> ApiError {
    ApiError::not_found(format!(
        "no matching recording of {stream} was found: GET /v1/recordings/{stream} lists the \
         available ones"
    ))
}

fn busy() -> ApiError {
    ApiError::unavailable("too many concurrent playback requests, try again later")
}

fn gateway(text: &str) -> ApiError {
    ApiError::new(StatusCode::BAD_GATEWAY, text)
}
