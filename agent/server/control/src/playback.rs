//! MediaMTX's playback server, on top of the recordings of the whole fleet.

use std::ops::Range;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse};
use futures::StreamExt as _;
use mtxfleet_import::mediamtx::retention::duration;
use mtxfleet_mp4::progressive::{Indexer, Remuxer};
use mtxfleet_node::inventory::path_name;
use mtxfleet_recordings::{Fleet, Media, Playback};
use mtxfleet_sys::rfc3339;
use mtxfleet_wire::{StreamName, UnixMillis};
use serde_json::{Value, json};

use crate::Control;
use crate::reply::{Error, Query};
use crate::server::Shared;

/// One download covers at most an hour, so longer recordings are listed in parts.
const MAX_ENTRY_MS: u64 = 3_600_000;

pub(crate) async fn list(
    State(control): Shared,
    request: Parts,
) -> Result<impl IntoResponse, Error> {
    let (query, stream, fleet) = admit(&control, &request).await?;
    let wanted = serde_json::from_value(
        json!({ "start": query.get("start"), "end": query.get("end"), "segments": false }),
    )
    .map_err(Error::bad)?;
    let view = control
        .parts
        .host
        .recordings()
        .list(&fleet, &stream, &wanted)
        .await?;
    let limit = |key: &str, default: u64| {
        query
            .get(key)
            .and_then(rfc3339::parse)
            .map_or(default, |time| time.0)
    };

    let mut ranges: Vec<Range<u64>> = Vec::new();
    for span in &view.spans {
        let range = span.start.0.max(limit("start", 0))..span.end().0.min(limit("end", u64::MAX));
        match ranges.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => ranges.push(range),
        }
    }

    let unanswered = view
        .unanswered
        .iter()
        .map(|node| node.node.as_str())
        .collect::<Vec<_>>()
        .join(",");
    match (ranges.is_empty(), unanswered.is_empty()) {
        (true, true) => return Err(Error::not_found("no recording segments found")),
        (true, false) => {
            return Err(Error::unavailable(format!(
                "cannot list the recordings on {unanswered}"
            )));
        }
        (false, _) => {}
    }

    let host = request
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let is_https = request
        .headers
        .get("x-forwarded-proto")
        .is_some_and(|it| it == "https");
    let scheme = if is_https { "https" } else { "http" };
    let parts = ranges.iter().flat_map(|range| {
        range
            .clone()
            .step_by(MAX_ENTRY_MS as usize)
            .map(|start| (start, MAX_ENTRY_MS.min(range.end - start)))
    });
    let entries = parts.map(|(start, millis)| {
        let start = UnixMillis(start).to_rfc3339();
        let seconds = millis as f64 / 1e3;
        let url = format!("{scheme}://{host}/get?duration={seconds}&path={stream}&start={start}");
        json!({ "start": start, "duration": seconds, "url": url })
    });
    Ok((
        (!unanswered.is_empty()).then_some([("mtxfleet-unanswered", unanswered)]),
        Json(entries.collect::<Value>()),
    ))
}

pub(crate) async fn get(
    State(control): Shared,
    request: Parts,
) -> Result<impl IntoResponse, Error> {
    let (query, stream, fleet) = admit(&control, &request).await?;
    if !matches!(query.get("format"), None | Some("fmp4" | "mp4")) {
        return Err(Error::bad("invalid format"));
    }
    let seconds = query.get("duration").and_then(|text| {
        text.parse()
            .ok()
            .or_else(|| Some(duration(text)?.as_secs_f64()))
    });
    let wanted =
        serde_json::from_value(json!({ "start": query.get("start"), "duration": seconds }))
            .map_err(Error::bad)?;

    let play = async || match control
        .parts
        .host
        .recordings()
        .play(&fleet, &stream, &wanted)
        .await?
    {
        Playback::Media(media, headers) => Ok((media, headers)),
        Playback::Index(_) => Err(Error::bad("invalid query")),
    };
    let (mut media, headers) = play().await?;
    let mut length = None;
    if query.get("format") == Some("mp4") {
        let (head, mut remuxer) = index(media).await.map_err(Error::unavailable)?;
        length = Some([(
            header::CONTENT_LENGTH,
            head.len() + remuxer.remaining_bytes(),
        )]);
        let data = play().await?.0.map(move |chunk| remuxer.push(&chunk?));
        media = futures::stream::iter([Ok(head)]).chain(data).boxed();
    }
    Ok((
        [
            (header::CONTENT_TYPE, "video/mp4"),
            (header::ACCEPT_RANGES, "none"),
        ],
        length,
        AppendHeaders(headers),
        Body::from_stream(media),
    ))
}

async fn index(mut media: Media) -> std::io::Result<(Bytes, Remuxer)> {
    let mut indexer = Indexer::new()?;
    while let Some(chunk) = media.next().await {
        indexer.push(&chunk?)?;
    }
    indexer.finish()
}

async fn admit(control: &Control, request: &Parts) -> Result<(Query, StreamName, Fleet), Error> {
    let query = Query::parse(request.uri.query());
    let stream = path_name(query.get("path").unwrap_or_default()).map_err(Error::bad)?;
    if !control.parts.host.allows_playback(&stream, request).await {
        return Err(Error::unauthorized());
    }

    let now = control.parts.host.now();
    Ok((
        query,
        stream,
        Fleet::new(&now.node.node, &now.fleet.members),
    ))
}

impl From<mtxfleet_recordings::Error> for Error {
    fn from(error: mtxfleet_recordings::Error) -> Self {
        use mtxfleet_recordings::Error::{Busy, Failed, Invalid, NotFound};
        match error {
            Invalid(text) => Self::bad(text),
            NotFound(text) => Self::not_found(text),
            Failed(text) => Self::new(StatusCode::BAD_GATEWAY, text),
            Busy => Self::unavailable(error),
        }
    }
}
