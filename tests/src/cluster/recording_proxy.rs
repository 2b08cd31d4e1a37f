//! An HTTP proxy in front of an agent's `/v1/recordings` and `/v1/playback` routes. It simulates a
//! skewed clock, a slow download, or an older agent that serves recordings only by time range.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use bytes::BytesMut;
use futures::StreamExt as _;
use mtxfleet_ai_client::segment::{Index, MAX_HEAD_BYTES};
use mtxfleet_wire::{RecordingsView, UnixMillis};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The faults that the proxy injects.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecordingFaults {
    /// How far the recording node's clock is ahead, in milliseconds.
    pub clock_ahead_ms: i64,
    /// The download rate limit in bytes per second, or `None` for no limit.
    pub rate_limit: Option<NonZeroU32>,
    /// Whether to behave like an older agent, which serves recordings only by time range and not as
    /// segment files.
    pub by_time: bool,
}

/// The running proxy. Dropping it stops it.
#[derive(Debug)]
pub struct RecordingProxy {
    address: SocketAddr,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Proxy {
    agent: String,
    token: String,
    faults: RecordingFaults,
    http: reqwest::Client,
}

/// The byte offset of the NTP time in MediaMTX's `mtxi` box, counted from the box's name. The
/// version, stream ID, segment number and DTS come before the NTP time.
const NTP_OFFSET: usize = 40;

/// How often a rate-limited download sends more bytes.
const SEND_INTERVAL: Duration = Duration::from_millis(50);

impl RecordingProxy {
    /// Starts a proxy in front of the agent at the URL `agent`, which injects `faults`.
    ///
    /// # Errors
    ///
    /// Fails if no port can be bound.
    pub async fn start(agent: String, token: String, faults: RecordingFaults) -> Result<Self> {
        let proxy = Arc::new(Proxy {
            agent,
            token,
            faults,
            http: reqwest::Client::new(),
        });
        let routes = Router::new()
            .route("/v1/recordings/{*stream}", get(list))
            .route("/v1/playback/{*stream}", get(playback))
            .with_state(proxy);
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let address = listener.local_addr()?;

        // The server runs until the task is aborted.
        let task = tokio::spawn(async move { drop(axum::serve(listener, routes).await) });
        Ok(Self { address, task })
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for RecordingProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Proxy {
    fn shift(&self, time: &mut UnixMillis) {
        time.0 = time.0.saturating_add_signed(self.faults.clock_ahead_ms);
    }

    /// Shifts the start time in a segment file's header, which is in nanoseconds since the Unix
    /// epoch.
    fn shift_head(&self, file: &mut [u8]) {
        let Some(name) = file.windows(4).position(|window| window == b"mtxi") else {
            return;
        };
        if let Some(ntp) = file
            .get_mut(name + NTP_OFFSET..)
            .and_then(|rest| rest.first_chunk_mut())
        {
            *ntp =
                (i64::from_be_bytes(*ntp) + self.faults.clock_ahead_ms * 1_000_000).to_be_bytes();
        }
    }

    /// Forwards a request to the agent, after removing the simulated clock skew from the requested
    /// start time.
    async fn forward(
        &self,
        what: &str,
        stream: &str,
        mut query: Vec<(String, String)>,
    ) -> Result<reqwest::Response, StatusCode> {
        for (_, value) in query.iter_mut().filter(|(name, _)| name == "start") {
            let start: jiff::Timestamp = value.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
            let start = start.as_millisecond() - self.faults.clock_ahead_ms;
            *value = UnixMillis(start.max(0) as u64).to_rfc3339();
        }

        let request = self
            .http
            .get(format!("{}/v1/{what}/{stream}", self.agent))
            .bearer_auth(&self.token);
        let answer = request
            .query(&query)
            .send()
            .await
            .map_err(|_| StatusCode::BAD_GATEWAY)?;
        if answer.status().is_success() {
            Ok(answer)
        } else {
            Err(answer.status())
        }
    }
}

type QueryPairs = Query<Vec<(String, String)>>;

async fn list(
    State(proxy): State<Arc<Proxy>>,
    Path(stream): Path<String>,
    Query(mut query): QueryPairs,
) -> Result<Response, StatusCode> {
    if proxy.faults.by_time {
        // Simulate an older agent, which ignores the `ago` parameter.
        query.retain(|(name, _)| name != "ago");
    }

    let answer = proxy.forward("recordings", &stream, query).await?;
    let mut view: RecordingsView = answer.json().await.map_err(|_| StatusCode::BAD_GATEWAY)?;
    view.spans
        .iter_mut()
        .for_each(|span| proxy.shift(&mut span.start));
    view.segments
        .iter_mut()
        .for_each(|segment| proxy.shift(&mut segment.start));
    view.clocks
        .iter_mut()
        .for_each(|clock| proxy.shift(&mut clock.now));
    if proxy.faults.by_time {
        view.segments.clear();
        view.clocks.clear();
    }

    Ok(axum::Json(view).into_response())
}

async fn playback(
    State(proxy): State<Arc<Proxy>>,
    Path(stream): Path<String>,
    Query(query): QueryPairs,
) -> Result<Response, StatusCode> {
    let asked = |name: &str| query.iter().any(|(asked, _)| asked == name);
    let is_file = asked("segment");
    let is_index = query.contains(&("index".to_owned(), "true".to_owned()));
    let mut answer = proxy.forward("playback", &stream, query).await?;
    if is_index {
        let mut index: Index = answer.json().await.map_err(|_| StatusCode::BAD_GATEWAY)?;
        index
            .frames
            .iter_mut()
            .for_each(|frame| proxy.shift(&mut frame.wall));
        return Ok(axum::Json(index).into_response());
    }

    let mut head = BytesMut::new();
    while is_file && head.len() < MAX_HEAD_BYTES {
        let Some(piece) = answer.chunk().await.map_err(|_| StatusCode::BAD_GATEWAY)? else {
            break;
        };
        head.extend_from_slice(&piece);
    }

    proxy.shift_head(&mut head);
    let pieces = futures::stream::iter([Ok(head.freeze())]).chain(answer.bytes_stream());
    let Some(rate) = proxy.faults.rate_limit else {
        return Ok(Body::from_stream(pieces).into_response());
    };

    // Pace by elapsed time rather than by fixed sleeps, which last longer than requested on a busy
    // machine.
    let began = Instant::now();
    let rate = f64::from(rate.get());
    let slow = futures::stream::unfold(
        (Box::pin(pieces), Bytes::new(), 0),
        move |(mut pieces, mut rest, given)| async move {
            while rest.is_empty() {
                match pieces.next().await? {
                    Ok(piece) => rest = piece,
                    Err(error) => return Some((Err(error), (pieces, rest, given))),
                }
            }

            loop {
                let allowed = (began.elapsed().as_secs_f64() * rate) as usize;
                if allowed > given {
                    let piece = rest.split_to(rest.len().min(allowed - given));
                    let given = given + piece.len();
                    return Some((Ok(piece), (pieces, rest, given)));
                }
                tokio::time::sleep(SEND_INTERVAL).await;
            }
        },
    );

    Ok(Body::from_stream(slow).into_response())
}
