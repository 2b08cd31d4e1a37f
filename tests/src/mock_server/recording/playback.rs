//! The playback server. It answers `GET /list?path=` and
//! `GET /get?path=&start=&duration=&format=fmp4` as MediaMTX 1.20.1 does.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{ConnectInfo, Query, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use serde_json::json;

use super::super::{
    api::{self, ApiError, error},
    config::{Action, Credentials},
    paths::Server,
};
use super::file::{self, Header, Sample, Segment};
use super::mp4::{self, Entry};

/// The duration in seconds of each MP4 fragment in a playback response.
const FRAGMENT: i64 = 1;

type Parameters = Query<BTreeMap<String, String>>;

pub(in super::super) fn router(server: Arc<Server>) -> Router {
    Router::new()
        .route("/list", get(list))
        .route("/get", get(read))
        .fallback(api::not_found)
        .method_not_allowed_fallback(api::not_found)
        .with_state(server)
}

async fn list(
    State(server): State<Arc<Server>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    Query(query): Parameters,
) -> Result<Response, Refused> {
    let directory = directory(&server, peer, &headers, &query)?;
    let time = |name: &str| {
        query
            .get(name)
            .map(|text| parse_time(text, name))
            .transpose()
    };
    let start = time("start")?;
    let end = time("end")?;
    let found = overlapping(&directory, start, end);
    if found.is_empty() {
        return Err(none().into());
    }

    let mut spans: Vec<(Duration, Duration)> = Vec::new();
    for run in found.chunk_by(|before, segment| segment.continues(before)) {
        let segment = &run[0];
        let last = &run[run.len() - 1];
        let length = of_file(&directory, last)?.length();
        spans.push((
            segment.start,
            last.start.saturating_sub(segment.start) + length,
        ));
    }

    if let Some(start) = start {
        let first = &mut spans[0];
        if first.0 + first.1 < start {
            spans.remove(0);
        } else if first.0 < start {
            *first = (start, first.0 + first.1 - start);
        }
    }
    if let (Some(end), Some(last)) = (end, spans.last_mut()) {
        last.1 = last.1.min(end.saturating_sub(last.0));
    }

    if spans.is_empty() {
        return Err(none().into());
    }
    let path = query.get("path").map_or("", String::as_str);
    let entry = |(start, length): (Duration, Duration)| {
        let start = format_time(start);
        let seconds = length.as_secs_f64();
        let url = format!("/get?duration={seconds}&path={path}&start={start}");
        json!({ "start": start, "duration": seconds, "url": url })
    };
    Ok(Json(spans.into_iter().map(entry).collect::<Vec<_>>()).into_response())
}

async fn read(
    State(server): State<Arc<Server>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    Query(query): Parameters,
) -> Result<Response, Refused> {
    let directory = directory(&server, peer, &headers, &query)?;
    let text = |name: &str| query.get(name).map_or("", String::as_str);
    let start = parse_time(text("start"), "start")?;
    let duration = text("duration")
        .parse::<f64>()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let duration = duration.ok_or_else(|| bad("invalid duration"))?;
    if !matches!(text("format"), "" | "fmp4") {
        return Err(bad("invalid format: the mock server supports only fmp4"));
    }

    let found = overlapping(&directory, Some(start), Some(start + duration));
    let run = found
        .chunk_by(|before, segment| segment.continues(before))
        .next()
        .ok_or_else(none)?;
    let mut clip = of_file(&directory, &run[0])?;
    for segment in &run[1..] {
        clip.samples.extend(of_file(&directory, segment)?.samples);
    }

    let offset = run[0].start.as_nanos() as i64 - start.as_nanos() as i64;
    let body = cut(&clip, offset, duration).ok_or_else(none)?;
    Ok(([(header::CONTENT_TYPE, "video/mp4")], body).into_response())
}

/// The video samples of one recorded segment file, or of several contiguous ones.
struct Clip {
    header: Header,
    samples: Vec<Sample>,
}

fn of_file(directory: &std::path::Path, segment: &Segment) -> Result<Clip, Refused> {
    let (header, samples) = file::read(directory, segment).map_err(|why| bad(&why.to_string()))?;
    Ok(Clip { header, samples })
}

impl Clip {
    /// Returns the decode time and duration of each sample, in ticks from the first. The decode
    /// times are the sorted presentation times. The last sample gets the same duration as the one
    /// before it.
    fn decode_times(&self) -> Vec<(i64, i64)> {
        let mut sorted: Vec<i64> = self.samples.iter().map(|sample| sample.pts).collect();
        sorted.sort_unstable();
        let Some(first) = sorted.first().copied() else {
            return Vec::new();
        };

        let lasts = |at: usize| match (sorted.get(at + 1), at.checked_sub(1)) {
            (Some(next), _) => next - sorted[at],
            (None, Some(before)) => sorted[at] - sorted[before],
            (None, None) => 0,
        };
        (0..sorted.len())
            .map(|at| (sorted[at] - first, lasts(at)))
            .collect()
    }

    fn length(&self) -> Duration {
        let last = self.decode_times().last().copied().unwrap_or_default();
        super::ticks_to_duration(last.0 + last.1, self.header.clock_rate)
    }
}

/// Builds the response for a time range. Returns `None` if the range has no samples. `offset` is
/// the clip's start minus the range's start in nanoseconds, so it is negative if the range starts
/// inside the clip.
///
/// Like MediaMTX (`muxer_fmp4.go`), this starts at the preceding keyframe and gives decode-only
/// samples a duration of zero. It also converts times to nanoseconds and back, which can lose a
/// tick.
fn cut(clip: &Clip, offset: i64, duration: Duration) -> Option<Vec<u8>> {
    let rate = i128::from(clip.header.clock_rate);
    let to_nanos = |ticks: i64| (i128::from(ticks) * 1_000_000_000 / rate) as i64;
    let to_ticks = |nanos: i64| (i128::from(nanos) * rate / 1_000_000_000) as i64;
    let end = to_ticks(duration.as_nanos() as i64);
    let first_pts = clip.samples.iter().map(|sample| sample.pts).min()?;
    let shown = |sample: &Sample, decode: i64| sample.pts - first_pts - decode;

    // With B-frames, delay all presentation times so that no frame is presented before it is
    // decoded.
    let times = clip.decode_times();
    let reordering = clip
        .samples
        .iter()
        .zip(&times)
        .map(|(sample, (decode, _))| shown(sample, *decode))
        .min()?;

    let mut out = mp4::description(&clip.header);
    let mut number = 0;
    let mut entries: Vec<Entry> = Vec::new();
    let mut first: Option<i64> = None;
    let mut last: i64 = 0;
    for (sample, (decode, lasts)) in clip.samples.iter().zip(times) {
        let dts = to_ticks(offset) + to_ticks(to_nanos(decode));
        if dts >= end {
            break;
        }

        if dts < 0 || first.is_none() {
            // This sample is a keyframe, so the samples collected before it are not needed for
            // decoding.
            if sample.keyframe {
                entries.clear();
            }
        } else if let Some(before) = entries.last_mut() {
            before.duration = u32::try_from(dts - last).unwrap_or(0);
        }

        entries.push(Entry {
            duration: if dts >= 0 {
                u32::try_from(lasts).unwrap_or(0)
            } else {
                0
            },
            pts_offset: i32::try_from(shown(sample, decode) - reordering).unwrap_or(0),
            keyframe: sample.keyframe,
            data: sample.data.clone(),
        });

        if dts < 0 {
            continue;
        }
        let began = *first.get_or_insert(dts);
        last = dts;
        if dts - began >= FRAGMENT * i64::from(clip.header.clock_rate) && entries.len() > 1 {
            let next = entries.pop();
            out.extend(mp4::fragment(number, began as u64, &entries));
            number += 1;
            entries.clear();
            entries.extend(next);
            first = Some(dts);
        }
    }

    let began = first?;
    out.extend(mp4::fragment(number, began as u64, &entries));
    Some(out)
}

/// Returns the segments that overlap the time range, oldest first (MediaMTX's
/// `recordstore.FindSegments`).
fn overlapping(
    directory: &std::path::Path,
    start: Option<Duration>,
    end: Option<Duration>,
) -> Vec<Segment> {
    let mut found = file::segments(directory);
    found.retain(|segment| end.is_none_or(|end| segment.start <= end));
    if let Some(start) = start {
        let before = found
            .iter()
            .rposition(|segment| segment.start <= start)
            .unwrap_or(0);
        found.drain(..before.min(found.len()));
    }
    found
}

/// Authorizes the request and returns the recording directory of the requested path.
fn directory(
    server: &Server,
    peer: SocketAddr,
    headers: &HeaderMap,
    query: &BTreeMap<String, String>,
) -> Result<PathBuf, Refused> {
    let path = query.get("path").map_or("", String::as_str);
    let given = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok());
    let credentials = given.and_then(Credentials::from_header);
    if let Err(unauthorized) =
        server.authorize(Action::Playback, path, credentials.as_ref(), peer.ip())
    {
        return Err(api::unauthorized(unauthorized).into());
    }

    let settings = server
        .recording_of(path)
        .ok_or_else(|| bad("path is not configured, or not recorded"))?;
    let directory = settings
        .directory_of(path)
        .ok_or_else(|| bad("invalid path name"))?;
    match directory.is_dir() {
        true => Ok(directory),
        false => Err(bad(&format!(
            "lstat {}: no such file or directory",
            directory.display()
        ))),
    }
}

/// An error response.
struct Refused(Box<Response>);

impl From<Response> for Refused {
    fn from(answer: Response) -> Self {
        Self(Box::new(answer))
    }
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        error.into_response().into()
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        *self.0
    }
}

fn none() -> ApiError {
    error(StatusCode::NOT_FOUND, "no recording segments found")
}

fn bad(why: &str) -> Refused {
    error(StatusCode::BAD_REQUEST, why).into()
}

/// Parses an RFC 3339 time into a duration since the Unix epoch.
fn parse_time(text: &str, name: &str) -> Result<Duration, Refused> {
    let time: jiff::Timestamp = text
        .parse()
        .map_err(|_| bad(&format!("invalid {name}: {text:?}")))?;
    Duration::try_from(time.duration_since(jiff::Timestamp::UNIX_EPOCH))
        .map_err(|_| bad(&format!("invalid {name}")))
}

fn format_time(time: Duration) -> String {
    let time = i64::try_from(time.as_micros())
        .ok()
        .and_then(|us| jiff::Timestamp::from_microsecond(us).ok());
    time.unwrap_or_default().to_string()
}
