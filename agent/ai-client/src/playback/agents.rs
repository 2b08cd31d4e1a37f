//! What is asked of agents: `GET /v1/recordings/{stream}` says what there is, `GET /v1/playback/{stream}` gives it.

use std::time::Duration;

use bytes::Bytes;
use mtxfleet_wire::{RecordingsView, UnixMillis};
use tokio::net::TcpStream;
use url::Url;

use super::piece::{Cursor, Piece};
use crate::agent::{first_of, reason, url};
use crate::clock::millis;
use crate::config::CheckedConfig;
use crate::fmp4::Fmp4Error;
use crate::segment::Index;

/// For the head of an answer, and between two pieces of it, at most. Where live frames wait for it, another agent has to be asked in time.
const ANSWER: Duration = Duration::from_secs(5);

/// An agent may wait for 2 s for others itself.
const SHORTEST_ANSWER: Duration = Duration::from_millis(2_500);

/// An agent that is busy is asked again after the time it says, and not later than this.
const LONGEST_RETRY: Duration = Duration::from_secs(3);

/// Of an answer that lists recordings, or the frames of one: some 100 bytes for each.
const LIST_BYTES: usize = 16 << 20;

/// Of a span, which can be asked for by time only, what lies so long around the place is looked into: clocks are apart.
const AROUND: Duration = Duration::from_secs(15);

/// Of a span, so much is asked for at once: an agent hands out so many answers at a time, and others wait for their turn.
const AT_ONCE: Duration = Duration::from_secs(60);

/// What was recorded so long before the place is not asked for: little beside an archive of months, and more than clocks are apart.
const MARGIN: Duration = Duration::from_secs(24 * 3_600);

/// Frames before the place, so that one that is missing just behind it is noticed.
const BEFORE: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("{0} cannot be reached")]
    Away(Url, #[source] reqwest::Error),
    #[error("{0} answered {1}: {2}")]
    Refused(Url, reqwest::StatusCode, String),
    #[error("{0} hands out as many recordings as it may")]
    Busy(Url, Duration),
    #[error("{0} did not answer in time")]
    Slow(Url),
    #[error("{0} answered what is no list of recordings: {1}")]
    Odd(Url, String),
    #[error("the recording cannot be read: {0}")]
    Fmp4(#[from] Fmp4Error),
    #[error("the recording has no H.264 or H.265 track like the stream's")]
    OtherTrack,
}

impl ReadError {
    /// Asked again, the same agent says the same.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_, status, _) if matches!(status.as_u16(), 400 | 401 | 403 | 405))
            || matches!(self, Self::OtherTrack)
    }

    /// It says something of the recording, and not of the way to it.
    pub(super) const fn is_of_recording(&self) -> bool {
        matches!(self, Self::Refused(..) | Self::Fmp4(_) | Self::OtherTrack)
    }

    /// There is nothing at that time yet, or no more.
    pub(super) fn is_nothing(&self) -> bool {
        matches!(self, Self::Refused(_, reqwest::StatusCode::NOT_FOUND, _))
    }
}

/// An answer as it comes.
pub(super) struct Answer {
    agent: Url,
    response: reqwest::Response,
    within: Duration,
    /// What a span's times count from, by the node's clock.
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
                return Err(ReadError::Odd(self.agent, format!("more than {LIST_BYTES} bytes")));
            }
            body.extend_from_slice(&bytes);
        }
        serde_json::from_slice(&body).map_err(|error| ReadError::Odd(self.agent, error.to_string()))
    }
}

/// By their places in `settings`, which name one at least where recordings are read.
pub(super) struct Agents {
    http: reqwest::Client,
    pub settings: CheckedConfig,
    /// Nothing is wanted of before. It stays the same: MediaMTX has a span that began earlier begin there, and by that it is known.
    since: UnixMillis,
}

impl Agents {
    /// `place` is when the frame was taken that the first wanted one follows.
    pub(super) fn new(settings: &CheckedConfig, http: reqwest::Client, place: Duration) -> Self {
        let since = UnixMillis(millis(place.saturating_sub(MARGIN)));
        Self { http, settings: settings.clone(), since }
    }

    /// The first that takes a connection becomes the first to be asked: each machine that is gone would cost seconds.
    pub(super) async fn prefer_reachable(&mut self) {
        let agents = &mut self.settings.agents;
        let connect = |agent: &Url| {
            let agent = agent.clone();
            let address =
                format!("{}:{}", agent.host_str().unwrap_or_default(), agent.port_or_known_default().unwrap_or(0));
            async move { TcpStream::connect(address).await.map(|_| agent).map_err(|error| error.to_string()) }
        };
        if agents.len() > 1
            && let Ok(Ok(first)) = tokio::time::timeout(SHORTEST_ANSWER, first_of(agents, connect)).await
        {
            agents.sort_by_key(|agent| *agent != first);
        }
    }

    /// What lies around a time. How long ago that is counts, so that no clock has to agree with another.
    pub(super) async fn list(&self, agent: usize, ago: Duration) -> Result<RecordingsView, ReadError> {
        let query = [("start", self.since.to_rfc3339()), ("ago", ago.as_secs().to_string())];
        self.get(agent, "recordings", &query).await?.json().await
    }

    /// The frames of a segment that lie around a time. Earlier agents give all of them.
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

    /// A span around a time.
    pub(super) async fn around(&self, agent: usize, piece: &Piece, time: Duration) -> Result<Answer, ReadError> {
        // Rounded down, it would lie before the span, where MediaMTX finds the end of the one before, and so nothing.
        let inside = piece.start + Duration::from_millis(1);
        let start = time.saturating_sub(AROUND).max(inside);
        self.span(agent, piece, start, time.saturating_sub(start) + AROUND).await
    }

    /// What follows.
    pub(super) async fn follow(&self, cursor: &Cursor) -> Result<Answer, ReadError> {
        let (agent, piece) = (cursor.agent, &cursor.piece);
        let Some((run, number)) = &piece.segment else {
            let inside = piece.start + Duration::from_millis(1);
            let start = cursor.after.saturating_sub(BEFORE).max(inside);
            return self.span(agent, piece, start, AT_ONCE).await;
        };
        let query = [
            ("node", piece.node.to_string()),
            ("run", run.clone()),
            ("segment", number.to_string()),
            ("from", cursor.from.to_string()),
        ];
        self.get(agent, "playback", &query).await
    }

    async fn span(&self, agent: usize, piece: &Piece, start: Duration, length: Duration) -> Result<Answer, ReadError> {
        let start = UnixMillis(millis(start));
        let seconds = length.as_secs_f64().to_string();
        let query = [("start", start.to_rfc3339()), ("duration", seconds), ("node", piece.node.to_string())];
        Ok(Answer { began: Duration::from_millis(start.0), ..self.get(agent, "playback", &query).await? })
    }

    async fn get(&self, agent: usize, what: &str, query: &[(&str, String)]) -> Result<Answer, ReadError> {
        let agent = self.settings.agents[agent].clone();
        let url = url(&agent, &format!("{what}/{}", self.settings.stream));
        let asked = crate::login::send(&self.settings, self.http.get(url).query(query));
        let within = ANSWER.min((self.settings.given.recording_timeout / 2).max(SHORTEST_ANSWER));
        let response = match tokio::time::timeout(within, asked).await {
            Ok(response) => response.map_err(|error| ReadError::Away(agent.clone(), error))?,
            Err(_) => return Err(ReadError::Slow(agent)),
        };
        let status = response.status();
        if status.is_success() {
            return Ok(Answer { agent, response, within, began: Duration::ZERO });
        }
        let pause =
            response.headers().get(reqwest::header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        if let (reqwest::StatusCode::SERVICE_UNAVAILABLE, Some(seconds)) = (status, pause) {
            return Err(ReadError::Busy(agent, Duration::from_secs(seconds).min(LONGEST_RETRY)));
        }
        let text = tokio::time::timeout(within, response.text()).await.ok().and_then(Result::ok).unwrap_or_default();
        Err(ReadError::Refused(agent, status, reason(&text)))
    }
}
