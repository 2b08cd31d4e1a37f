//! Asks MediaMTX's playback server, for nodes whose agent cannot read the files. That server opens
//! every file of a stream and fails if one is damaged, so it suits only short retentions.

use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{NodeId, RecordedSpan, StreamName, UnixMillis, with_causes};
use reqwest::{StatusCode, header};
use serde::Deserialize;
use url::Url;

use crate::fleet::read_limited;
use crate::{ListQuery, Recordings};

/// The size limit for MediaMTX's list of one path. The list grows by about 100 bytes per gap in the
/// recording.
const MAX_LIST_BYTES: usize = 4 << 20;

/// MediaMTX's playback server returns one of these texts with status 400 for a stream that it has
/// never recorded, or whose name it would not accept.
const NEVER_RECORDED: [&str; 2] = ["no such file or directory", "invalid path name"];

/// One entry of MediaMTX's `/list`.
#[derive(Debug, Deserialize)]
struct Entry {
    start: String,
    duration: f64,
}

impl Recordings {
    pub(crate) async fn spans_from_server(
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
        let body = read_limited(answer, MAX_LIST_BYTES)
            .await
            .map_err(|error| error.to_string())?;

        match status {
            StatusCode::NOT_FOUND => return Ok(Vec::new()),
            StatusCode::BAD_REQUEST if means_never_recorded(&body) => return Ok(Vec::new()),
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

    pub(crate) fn local(&self, server: &Url, what: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/{what}", server.as_str().trim_end_matches('/'));
        self.http
            .get(url)
            .header(header::AUTHORIZATION, self.settings.credentials.basic())
    }
}

fn means_never_recorded(body: &[u8]) -> bool {
    NEVER_RECORDED.iter().any(|text| body_contains(body, text))
}

/// Whether an error response only means that the stream was never recorded.
pub(crate) async fn was_never_recorded(answer: reqwest::Response) -> bool {
    answer.status() == StatusCode::BAD_REQUEST
        && read_limited(answer, MAX_LIST_BYTES)
            .await
            .is_ok_and(|body| means_never_recorded(&body))
}

fn body_contains(body: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(body).contains(text)
}
