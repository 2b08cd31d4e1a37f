//! The HTTP requests for recordings. `GET /v1/recordings/{stream}` lists them, and
//! `GET /v1/playback/{stream}` downloads them.

use std::time::Duration;

use bytes::Bytes;
use mtxfleet_wire::{RecordingsView, UnixMillis};
use url::Url;

use super::piece::{Cursor, Piece};
use crate::agent::{first_of, reason, url};
use crate::clock::millis;
use crate::config::CheckedConfig;
use mtxfleet_mp4::fmp4::Fmp4Error;
use mtxfleet_mp4::segment::Index;

/// The maximum wait for response headers or for the next chunk. It must leave time to try another
/// agent while live frames are held.
const MAX_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum timeout, because an agent may itself wait 2 s for other agents.
const MIN_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The upper limit on a busy agent's `Retry-After` delay.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3);

/// The maximum size of a recording list or frame index. Each entry takes about 100 bytes.
const LIST_BYTES: usize = 16 << 20;

/// How far a span (a time range from MediaMTX's playback server) is searched on each side of the
/// expected position. A span can be addressed only by time, and clocks differ.
const AROUND: Duration = Duration::from_secs(15);

/// The length of one request within a span (a time range from MediaMTX's playback server). Agents
/// limit concurrent downloads, so short requests let other readers take turns.
const SPAN_CHUNK: Duration = Duration::from_secs(60);

/// Recordings are listed from this long before the first missing frame. The margin exceeds any
/// clock difference but excludes most of a large archive.
const MARGIN: Duration = Duration::from_secs(24 * 3_600);

/// A request to MediaMTX's playback server starts this long before the last delivered frame. The
/// overlap reveals whether a frame is missing directly after that one.
const BEFORE: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("{0} cannot be reached")]
    Away(Url, #[source] reqwest::Error),
    #[error("{0} answered {1}: {2}")]
    Refused(Url, reqwest::StatusCode, String),
    #[error("{0} is at its limit of concurrent recording downloads")]
    Busy(Url, Duration),
    #[error("{0} did not answer in time")]
    Slow(Url),
    #[error("{0} sent an invalid list of recordings: {1}")]
    Odd(Url, String),
    #[error("the recording cannot be read: {0}")]
    Fmp4(#[from] Fmp4Error),
    #[error("the recording has no H.264 or H.265 track that matches the stream")]
    OtherTrack,
}

impl ReadError {
    /// Returns whether retrying with the same agent would fail in the same way.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_, status, _) if matches!(status.as_u16(), 400 | 401 | 403 | 405))
            || matches!(self, Self::OtherTrack)
    }

    /// Returns whether the error concerns the recording itself rather than the connection.
    pub(super) const fn is_of_recording(&self) -> bool {
        matches!(self, Self::Refused(..) | Self::Fmp4(_) | Self::OtherTrack)
    }

    /// Returns whether the recording does not exist yet or no longer exists.
    pub(super) fn is_nothing(&self) -> bool {
        matches!(self, Self::Refused(_, reqwest::StatusCode::NOT_FOUND, _))
    }
}

/// A streaming response from an agent.
pub(super) struct Answer {
    agent: Url,
    response: reqwest::Response,
    within: Duration,
    /// If the response is a time span from MediaMTX's playback server, the time from which its
    /// timestamps count, by the recording node's clock.
    pub began: Duration,
}

impl Answer {
    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, ReadError> {
        match tokio::time::timeout(self.within, self.response.chunk()).await {
            Ok(bytes) => bytes.map_err(|error| ReadError::Away(self.agent.clone(), error)),
            Err(_) => Err(ReadError::Slow(self.agent.clone())),
        }
    }

    async fn json<T: serde::de::DeserializeOwned>(mut self) -> Result<T, ReadError> {
        let mut body = Vec::new();
        while let Some(bytes) = self.chunk().await? {
            if body.len() + bytes.len() > LIST_BYTES {
                return Err(ReadError::Odd(
                    self.agent,
                    format!("more than {LIST_BYTES} bytes"),
                ));
            }
            body.extend_from_slice(&bytes);
        }
        serde_json::from_slice(&body).map_err(|error| ReadError::Odd(self.agent, error.to_string()))
    }
}

/// A client for the configured agents, which are addressed by their index in `settings`. There is
/// always at least one.
pub(super) struct Agents {
    http: reqwest::Client,
    pub settings: CheckedConfig,
    /// The start of the time range for which recordings are listed.
    ///
    /// It must stay constant, because a recorded time span is identified by its start time. If a
    /// span began before this time, MediaMTX reports it as starting at this time.
    since: UnixMillis,
}

impl Agents {
    /// Creates the client. `place` is the capture time of the last frame before the gap.
    pub(super) fn new(settings: &CheckedConfig, http: reqwest::Client, place: Duration) -> Self {
        let since = UnixMillis(millis(place.saturating_sub(MARGIN)));
        Self {
            http,
            settings: settings.clone(),
            since,
        }
    }

    /// Moves the first agent that responds to the front, because each dead agent would cost
    /// seconds. The check is an HTTP request, since a frozen agent still accepts TCP connections.
    /// Any status counts as a response.
    pub(super) async fn prefer_reachable(&mut self) {
        let agents = &mut self.settings.agents;
        let http = &self.http;
        let probe = |agent: &Url| {
            let response = http
                .get(format!("{}/livez", agent.as_str().trim_end_matches('/')))
                .send();
            let agent = agent.clone();
            async move {
                response
                    .await
                    .map(|_| agent)
                    .map_err(|error| error.to_string())
            }
        };

        if agents.len() > 1
            && let Ok(Ok(first)) = tokio::time::timeout(MIN_TIMEOUT, first_of(agents, probe)).await
        {
            agents.sort_by_key(|agent| *agent != first);
        }
    }

    /// Lists the recordings around the time `ago` before now. The time is relative so that clocks
    /// need not agree.
    pub(super) async fn list(
        &self,
        agent: usize,
        ago: Duration,
    ) -> Result<RecordingsView, ReadError> {
        let query = [
            ("start", self.since.to_rfc3339()),
            ("ago", ago.as_secs().to_string()),
        ];
        self.get(agent, "recordings", &query).await?.json().await
    }

    /// Fetches the index of a segment's frames around `time`. Older agents return the whole index.
    pub(super) async fn index(
        &self,
        agent: usize,
        piece: &Piece,
        (run, number): &(String, u64),
        time: Duration,
    ) -> Result<Index, ReadError> {
        let query = [
            ("start", UnixMillis(millis(time)).to_rfc3339()),
            ("node", piece.node.to_string()),
            ("run", run.clone()),
            ("segment", number.to_string()),
            ("index", "true".to_owned()),
        ];
        self.get(agent, "playback", &query).await?.json().await
    }

    /// Downloads the video around `time` from a recorded time span on MediaMTX's playback server.
    pub(super) async fn around(
        &self,
        agent: usize,
        piece: &Piece,
        time: Duration,
    ) -> Result<Answer, ReadError> {
        // The span's start time was rounded down and may lie just before the span, where MediaMTX
        // would return nothing. Start one millisecond later.
        let inside = piece.start + Duration::from_millis(1);
        let start = time.saturating_sub(AROUND).max(inside);
        self.span(agent, piece, start, time.saturating_sub(start) + AROUND)
            .await
    }

    /// Downloads the recording from `cursor` onwards.
    pub(super) async fn follow(&self, cursor: &Cursor) -> Result<Answer, ReadError> {
        let agent = cursor.agent;
        let piece = &cursor.piece;
        let Some((run, number)) = &piece.segment else {
            let inside = piece.start + Duration::from_millis(1);
            let start = cursor.after.saturating_sub(BEFORE).max(inside);
            return self.span(agent, piece, start, SPAN_CHUNK).await;
        };

        let query = [
            ("node", piece.node.to_string()),
            ("run", run.clone()),
            ("segment", number.to_string()),
            ("from", cursor.from.to_string()),
        ];
        self.get(agent, "playback", &query).await
    }

    async fn span(
        &self,
        agent: usize,
        piece: &Piece,
        start: Duration,
        length: Duration,
    ) -> Result<Answer, ReadError> {
        let start = UnixMillis(millis(start));
        let seconds = length.as_secs_f64().to_string();
        let query = [
            ("start", start.to_rfc3339()),
            ("duration", seconds),
            ("node", piece.node.to_string()),
        ];
        Ok(Answer {
            began: Duration::from_millis(start.0),
            ..self.get(agent, "playback", &query).await?
        })
    }

    async fn get(
        &self,
        agent: usize,
        what: &str,
        query: &[(&str, String)],
    ) -> Result<Answer, ReadError> {
        let agent = self.settings.agents[agent].clone();
        let url = url(&agent, &format!("{what}/{}", self.settings.stream));
        let asked = crate::auth::send(&self.settings, self.http.get(url).query(query));
        let within = MAX_TIMEOUT.min((self.settings.given.recording_timeout / 2).max(MIN_TIMEOUT));
        let response = match tokio::time::timeout(within, asked).await {
            Ok(response) => response.map_err(|error| ReadError::Away(agent.clone(), error))?,
            Err(_) => return Err(ReadError::Slow(agent)),
        };
        let status = response.status();
        if status.is_success() {
            return Ok(Answer {
                agent,
                response,
                within,
                began: Duration::ZERO,
            });
        }

        let pause = response
            .headers()
            .get(reqwest::header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        if let (reqwest::StatusCode::SERVICE_UNAVAILABLE, Some(seconds)) = (status, pause) {
            return Err(ReadError::Busy(
                agent,
                Duration::from_secs(seconds).min(MAX_RETRY_AFTER),
            ));
        }

        let text = tokio::time::timeout(within, response.text())
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default();
        Err(ReadError::Refused(agent, status, reason(&text)))
    }
}
