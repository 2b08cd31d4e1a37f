//! Serves a time range that may lie on several nodes and in the archive as one MP4, and reports its
//! gaps.
//!
//! A range that one source has is passed through unchanged. Otherwise the pieces are fetched one
//! after the other and joined while they are being sent, so memory use does not depend on the
//! length of the clip.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::{BodyDataStream, Bytes};
use axum::http::HeaderValue;
use axum::response::Response;
use futures::StreamExt as _;
use mtxfleet_archive::Archive;
use mtxfleet_mp4::fragmented::FragmentWriter;
use mtxfleet_mp4::join::{Joiner, OVERLAP};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordingsView, StreamName, UnixMillis};

use super::query::MAX_DURATION_SECONDS;
use super::sources::source;
use super::timeline::{GAPS_HEADER, Piece, START_HEADER, Timeline, UNANSWERED_HEADER};
use super::{ListQuery, PlaybackRange, Recordings, mp4, recording_not_found};
use crate::Snapshot;
use crate::error::ApiError;

/// The maximum number of entries in the response headers that list a clip's gaps and its
/// unresponsive nodes. Proxies commonly limit all headers together to 8 kB.
const MAX_HEADER_ITEMS: usize = 60;

/// MediaMTX writes frames to disk with a short delay. Missing video that is more recent than this
/// is therefore not reported as a gap.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// The nodes and the archive from which the consecutive time ranges of one clip are fetched.
struct Sources {
    recordings: Arc<Recordings>,
    snapshot: Arc<Snapshot>,
    stream: StreamName,
    end: UnixMillis,
}

/// The state of a response that joins recordings from several sources into one MP4 while it is
/// being sent.
struct Joining {
    sources: Sources,
    /// The remaining time ranges of the clip, each with its source, that have not been requested
    /// yet.
    pieces: VecDeque<Piece>,
    body: Option<BodyDataStream>,
    joiner: Joiner,
    writer: FragmentWriter,
}

impl Recordings {
    /// Serves a time range from wherever it was recorded. Returns `None` if no source lists
    /// anything in it.
    pub(super) async fn clip(
        self: &Arc<Self>,
        snapshot: &Arc<Snapshot>,
        stream: &StreamName,
        wanted: &PlaybackRange,
    ) -> Result<Option<Response>, ApiError> {
        let Some(range) = wanted.times() else {
            return Ok(None);
        };
        let listed_at = Clock::wall();
        let listed = self
            .list_all(snapshot, stream, &ListQuery::between(&range))
            .await;
        let Timeline { pieces, mut gaps } = Timeline::of(&listed.spans, range.clone());
        gaps.retain(|gap| listed_at.since(gap.start) > WRITE_DELAY || gap.end < range.end);

        let mut pieces = VecDeque::from(pieces);
        let recordings = Arc::clone(self);
        let snapshot = Arc::clone(snapshot);
        let sources = Sources {
            recordings,
            snapshot,
            stream: stream.clone(),
            end: range.end,
        };
        let (mut response, start) = loop {
            let Some(first) = pieces.pop_front() else {
                return Ok(None);
            };
            match sources.open(&first, Duration::ZERO).await {
                Err(error) if is_empty_remainder(&first, &error) => {}
                opened => break opened?,
            }
        };

        if !pieces.is_empty() {
            let body = Some(response.into_body().into_data_stream());
            let mut joiner = Joiner::default();
            joiner.begin(start);
            let joining = Joining {
                sources,
                pieces,
                body,
                joiner,
                writer: FragmentWriter::default(),
            };
            response = mp4(futures::stream::try_unfold(joining, Joining::next), ());
        }

        let gaps = gaps
            .iter()
            .map(|gap| format!("{}/{}", gap.start.to_rfc3339(), gap.end.to_rfc3339()));
        set_header(&mut response, START_HEADER, [start.to_rfc3339()]);
        set_header(&mut response, GAPS_HEADER, gaps);
        set_header(
            &mut response,
            UNANSWERED_HEADER,
            unanswered(&listed, &range),
        );
        Ok(Some(response))
    }
}

impl Sources {
    /// Requests one time range of a clip from its source, extended by up to `overlap` before its
    /// start and after the end of the clip.
    ///
    /// Returns the response and the requested start time.
    async fn open(
        &self,
        piece: &Piece,
        overlap: Duration,
    ) -> Result<(Response, UnixMillis), ApiError> {
        let Self {
            recordings,
            snapshot,
            stream,
            end,
        } = self;
        let Range { start, end } = with_overlap(piece, *end, overlap);
        if piece.source.as_str() == Archive::NAME {
            let response = recordings
                .archived(
                    stream,
                    &PlaybackRange::between(piece.time.start..end),
                    overlap,
                )
                .await?;
            return Ok((
                response.ok_or_else(|| recording_not_found(stream))?,
                piece.time.start,
            ));
        }

        let node = source(snapshot, piece.source.as_str())?;
        Ok((
            recordings
                .serve_from_node(node, stream, &PlaybackRange::between(start..end))
                .await?,
            start,
        ))
    }
}

impl Joining {
    /// Returns the next MP4 fragment. An error aborts the response, so that the client cannot
    /// mistake a partial clip for a complete one.
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, BoxError> {
        match self.next_fragment().await {
            Ok(fragment) => Ok(fragment.map(|fragment| (fragment, self))),
            Err(error) => {
                let at = self.joiner.position().map(UnixMillis::to_rfc3339);
                tracing::warn!(stream = %self.sources.stream, at, %error, "cannot complete a clip");
                Err(error)
            }
        }
    }

    async fn next_fragment(&mut self) -> Result<Option<Bytes>, BoxError> {
        loop {
            let Some(body) = &mut self.body else {
                let Some(piece) = self.pieces.pop_front() else {
                    return Ok(None);
                };
                match self.sources.open(&piece, OVERLAP).await {
                    Ok((response, start)) => {
                        self.joiner.begin(start);
                        self.joiner.end_at(self.sources.end);
                        self.body = Some(response.into_body().into_data_stream());
                    }
                    Err(error) if is_empty_remainder(&piece, &error) => {}
                    Err(error) => return Err(format!("{}: {error}", piece.source).into()),
                }

                continue;
            };

            let samples = match body.next().await {
                Some(chunk) => self.joiner.push(&chunk?)?,
                None => {
                    self.body = None;
                    self.joiner.finish()
                }
            };
            if let Some(init) = self.joiner.init().filter(|_| !samples.is_empty()) {
                return Ok(Some(self.writer.write(init, &samples)?));
            }
        }
    }
}

/// Returns the time range to request for one part of a clip that ends at `end`, extended by up to
/// `overlap`.
///
/// Other agents reject a range that is longer than [`MAX_DURATION_SECONDS`], so the longest clips
/// get less overlap.
fn with_overlap(piece: &Piece, end: UnixMillis, overlap: Duration) -> Range<UnixMillis> {
    let overlap = overlap.as_millis() as u64;
    let longest = MAX_DURATION_SECONDS as u64 * 1_000;
    let start = piece
        .time
        .start
        .0
        .saturating_sub(overlap)
        .max(piece.available_from.0)
        .max(end.0.saturating_sub(longest));
    UnixMillis(start)..UnixMillis((end.0 + overlap).min(start + longest))
}

/// Returns true if the error only means that a very short part of the clip contains no frames.
///
/// A listed recording can extend slightly past its last frame, and a request for that remainder
/// fails with "not found".
fn is_empty_remainder(piece: &Piece, error: &ApiError) -> bool {
    error.is_not_found() && piece.time.end.since(piece.time.start) < WRITE_DELAY
}

/// Returns the sources whose recordings may be missing from the timeline.
///
/// These are the sources that did not respond, and the nodes that have files in the range but list
/// no time spans. MediaMTX lists no spans if one of the files is empty.
fn unanswered(
    listed: &RecordingsView,
    range: &Range<UnixMillis>,
) -> std::collections::BTreeSet<String> {
    let has_files = listed
        .segments
        .iter()
        .filter(|segment| range.contains(&segment.start))
        .map(|segment| &segment.node);
    let unlisted = has_files.filter(|node| listed.spans.iter().all(|span| span.node != **node));
    listed
        .unanswered
        .iter()
        .map(|node| &node.node)
        .chain(unlisted)
        .map(ToString::to_string)
        .collect()
}

/// Sets a header to a comma-separated list, unless the list is empty. A list that is too long ends
/// with `...`.
fn set_header(
    response: &mut Response,
    name: &'static str,
    items: impl IntoIterator<Item = String>,
) {
    let mut items: Vec<String> = items.into_iter().take(MAX_HEADER_ITEMS + 1).collect();
    if let Some(excess) = items.get_mut(MAX_HEADER_ITEMS) {
        "...".clone_into(excess);
    }
    if let Some(value) = HeaderValue::from_str(&items.join(", "))
        .ok()
        .filter(|value| !value.is_empty())
    {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::NodeId;

    use super::*;

    #[test]
    fn piece_is_requested_with_overlap_at_both_ends_but_never_for_more_than_an_hour() {
        let at = |seconds: u64| UnixMillis(seconds * 1_000);
        let requested = |start: u64, end: u64| {
            let piece = Piece {
                source: NodeId::new("i2").expect("valid"),
                time: at(start)..at(end),
                available_from: at(50),
            };
            with_overlap(&piece, at(end), OVERLAP)
        };
        assert_eq!(requested(105, 124), at(95)..at(134));
        assert_eq!(requested(52, 124), at(50)..at(134));
        assert_eq!(requested(105, 3_700), at(100)..at(3_700));
    }
}
