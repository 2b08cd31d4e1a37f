//! A parser for server-sent events (WHATWG HTML, section 9.2.6), and the client for an agent's
//! event stream.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use mtxfleet_wire::{FleetEvent, WorkerId};
use tokio::sync::mpsc;
use url::Url;

/// The maximum size of one event in bytes. Agents list at most 400 legs per event.
const MAX_EVENT: usize = 1 << 20;

/// A connection that is idle for this long is considered dead. Agents send a comment every 10 s.
const IDLE: Duration = Duration::from_secs(15);

/// The timeout for the response headers, after which the next agent is tried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of past events that an agent replays if the client sends no last event ID.
const REPLAYED: usize = 64;

/// One server-sent event, with its data not yet parsed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SseEvent {
    pub name: String,
    pub id: Option<String>,
    pub data: String,
}

/// An incremental parser. Lines must end in LF or CR LF. A lone CR, which the standard also allows,
/// is not supported.
#[derive(Debug, Default)]
pub(crate) struct SseParser {
    line: Vec<u8>,
    event: SseEvent,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("an event is larger than {MAX_EVENT} bytes")]
pub(crate) struct TooLarge;

impl SseParser {
    /// Consumes bytes and returns the events that they complete.
    ///
    /// # Errors
    /// [`TooLarge`] if an event exceeds the limit. The connection must then be closed, because
    /// event boundaries are lost.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Vec<SseEvent>, TooLarge> {
        let mut found = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if self.line.len() + self.event.data.len() > MAX_EVENT {
                return Err(TooLarge);
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                let text = String::from_utf8_lossy(&line);
                found.extend(self.line(text.trim_end_matches(['\n', '\r'])));
            }
        }

        Ok(found)
    }

    fn line(&mut self, line: &str) -> Option<SseEvent> {
        if line.is_empty() {
            let mut event = std::mem::take(&mut self.event);
            event.data.pop();
            return (!event.data.is_empty()).then_some(event);
        }

        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.event.name),
            "id" => self.event.id = Some(value.to_owned()),
            "data" => {
                self.event.data.push_str(value);
                self.event.data.push('\n');
            }
            _ => {}
        }
        None
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SseError {
    #[error(transparent)]
    Http(#[from] reqwest::Error),
    #[error("the agent responded with {0}")]
    Status(reqwest::StatusCode),
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    #[error("the agent closed the connection")]
    Closed,
    #[error("the agent sent nothing for {0:?}")]
    Silent(Duration),
}

/// Opens an agent's event stream, filtered for `workers`. With `None`, or with an older agent, all
/// events are sent. `last` is the last event ID received from this agent, so that it can replay
/// missed events.
pub(crate) async fn open(
    http: &reqwest::Client,
    agent: &Url,
    workers: Option<&BTreeSet<WorkerId>>,
    last: Option<&str>,
) -> Result<reqwest::Response, SseError> {
    // Worker IDs contain no characters that need escaping.
    let names = workers.map_or_else(
        || "*".to_owned(),
        |workers| {
            workers
                .iter()
                .map(WorkerId::as_str)
                .collect::<Vec<_>>()
                .join(",")
        },
    );
    let url = crate::agent::url(agent, &format!("events?replay={REPLAYED}&workers={names}"));
    let mut request = http.get(url).header("accept", "text/event-stream");

    if let Some(id) = last {
        request = request.header("last-event-id", id);
    }
    let answer = tokio::time::timeout(RESPONSE_TIMEOUT, request.send())
        .await
        .map_err(|_| SseError::Silent(RESPONSE_TIMEOUT))??;
    if answer.status().is_success() {
        Ok(answer)
    } else {
        Err(SseError::Status(answer.status()))
    }
}

/// Forwards events until the connection fails, and stores the ID of the last event in `last`.
pub(crate) async fn read(
    answer: reqwest::Response,
    last: &mut Option<String>,
    events: &mpsc::Sender<FleetEvent>,
) -> Result<std::convert::Infallible, SseError> {
    let mut body = answer.bytes_stream();
    let mut parser = SseParser::default();
    loop {
        let bytes = tokio::time::timeout(IDLE, body.next())
            .await
            .map_err(|_| SseError::Silent(IDLE))?;
        for event in parser.push(&bytes.ok_or(SseError::Closed)??)? {
            let id = event.id;
            match serde_json::from_str(&event.data) {
                Ok(event) => events.send(event).await.map_err(|_| SseError::Closed)?,
                Err(error) => {
                    tracing::debug!(name = event.name, %error, "ignoring an event that this version does not know")
                }
            }

            // Update the ID only after sending, so that an event is replayed if this future is
            // cancelled.
            if id.is_some() {
                *last = id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = ": hello\r\n\r\nevent: drain.notice\r\nid: 7\r\ndata: {\"a\":\r\ndata:1}\r\n\r\nretry: 5\n\nid: 8\n\
                        data: x\n\nevent: none\n\n";

    fn expected() -> Vec<SseEvent> {
        vec![
            SseEvent {
                name: "drain.notice".into(),
                id: Some("7".into()),
                data: "{\"a\":\n1}".into(),
            },
            SseEvent {
                name: String::new(),
                id: Some("8".into()),
                data: "x".into(),
            },
        ]
    }

    #[test]
    fn comments_and_empty_events_are_ignored() {
        assert_eq!(SseParser::default().push(TEXT.as_bytes()), Ok(expected()));
    }

    proptest! {
        #[test]
        fn chunk_boundaries_do_not_matter(cuts in prop::collection::vec(0..TEXT.len(), 0..12)) {
            let mut cuts = cuts;
            cuts.extend([0, TEXT.len()]);
            cuts.sort_unstable();
            let mut parser = SseParser::default();
            let mut found = Vec::new();
            for pair in cuts.windows(2) {
                found.extend(parser.push(&TEXT.as_bytes()[pair[0]..pair[1]]).expect("small"));
            }
            prop_assert_eq!(found, expected());
        }
    }

    #[test]
    fn oversized_event_is_rejected() {
        let mut parser = SseParser::default();
        let chunk = vec![b'x'; 100_000];
        assert!((0..20).any(|_| parser.push(&chunk) == Err(TooLarge)));
        let mut parser = SseParser::default();
        let line = [b"data: ".as_slice(), &chunk, b"\n"].concat();
        assert!((0..20).any(|_| parser.push(&line) == Err(TooLarge)));
    }
}
