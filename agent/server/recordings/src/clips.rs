//! Serves a time range that may lie on several nodes and in the archive as one MP4, and reports its
//! gaps.
//!
//! A range that one source has is passed through unchanged. Otherwise the pieces are fetched one
//! after the other and joined while they are being sent, so memory use does not depend on the
//! length of the clip.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use mtxfleet_archive::Archive;
use mtxfleet_mp4::fragmented::FragmentWriter;
use mtxfleet_mp4::join::{Joiner, OVERLAP};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{RecordedSpan, StreamName, UnixMillis};

use crate::lead_in::LeadIn;
use crate::playback::nothing_found;
use crate::query::PlaybackRange;
use crate::timeline::{GAPS_HEADER, Piece, START_HEADER, Timeline, UNANSWERED_HEADER};
use crate::{Error, Fleet, ListQuery, Media, Playback, Recordings, lock};

/// The maximum number of entries in the response headers that list a clip's gaps and its
/// unresponsive nodes. Proxies commonly limit all headers together to 8 kB.
const MAX_HEADER_ITEMS: usize = 60;

/// How long one listing may spend on comparing frames. The gaps that it does not reach stay gaps.
const SEAM_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CACHED_SEAMS: usize = 10_000;

/// Whether the recordings on both sides of an apparent gap share frames, by stream and start of the
/// gap.
pub(crate) type Seams = Mutex<BTreeMap<(StreamName, UnixMillis), bool>>;

/// The state of a response that joins several sources while it is being sent.
struct Joining {
    recordings: Arc<Recordings>,
    fleet: Fleet,
    stream: StreamName,
    end: UnixMillis,
    current: Piece,
    /// The pieces that have not been requested yet.
    pieces: VecDeque<Piece>,
    body: Option<Media>,
    joiner: Joiner,
    writer: FragmentWriter,
}

impl Recordings {
    /// Serves a time range from wherever it was recorded.
    pub(crate) async fn clip(
        self: &Arc<Self>,
        fleet: &Fleet,
        stream: &StreamName,
        wanted: &PlaybackRange,
    ) -> Result<Playback, Error> {
        let range = wanted.times().ok_or_else(|| Error::not_recorded(stream))?;
        let listed_at = Clock::wall();
        let query = ListQuery::between(&range);
        let (listed, lead_in) = tokio::join!(
            self.list(fleet, stream, &query),
            self.lead_in(fleet, stream, &range)
        );
        let listed = listed?;
        let mut timeline = Timeline::covering(&listed.spans, range.clone());
        timeline.ignore_unwritten(listed_at);

        let mut pieces = VecDeque::from(lead_in.unwrap_or(timeline.pieces));
        let (current, (mut media, start)) = loop {
            let first = pieces.pop_front().ok_or_else(|| nothing_found(&listed))?;
            match self
                .open(fleet, stream, &first, range.end, Duration::ZERO)
                .await
            {
                Ok(Some(opened)) => break (first, opened),
                Ok(None) => {}
                Err(Error::NotFound(_)) => return Err(nothing_found(&listed)),
                Err(error) => return Err(error),
            }
        };

        if !pieces.is_empty() {
            let mut joiner = Joiner::default();
            joiner.begin(start);
            let joining = Joining {
                recordings: Arc::clone(self),
                fleet: fleet.clone(),
                stream: stream.clone(),
                end: range.end,
                current,
                pieces,
                body: Some(media),
                joiner,
                writer: FragmentWriter::default(),
            };
            media = futures::stream::try_unfold(joining, Joining::next).boxed();
        }

        let gaps = timeline
            .gaps
            .iter()
            .map(|gap| format!("{}/{}", gap.start.to_rfc3339(), gap.end.to_rfc3339()));
        let unanswered = listed
            .unanswered
            .iter()
            .map(|source| source.node.to_string());
        let mut headers = vec![
            (START_HEADER, start.to_rfc3339()),
            (GAPS_HEADER, header_list(gaps)),
            (UNANSWERED_HEADER, header_list(unanswered)),
        ];
        headers.retain(|(_, value)| !value.is_empty());
        Ok(Playback::Media(media, headers))
    }

    /// Returns the pieces of a clip that must begin in the recording before a move.
    async fn lead_in(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        clip: &Range<UnixMillis>,
    ) -> Option<Vec<Piece>> {
        let query = ListQuery::between(&LeadIn::period(clip));
        let listed = self.list(fleet, stream, &query).await.ok()?;
        let mut lead_in = LeadIn::find(&listed.spans, clip)?;

        let probe = &lead_in.probe;
        let opening = self.open(fleet, stream, probe, probe.time.end, Duration::ZERO);
        let (mut media, _) = opening.await.ok()??;
        while let Some(chunk) = media.next().await {
            if !lead_in.is_needed_after(&chunk.ok()?) {
                return None;
            }
        }
        Some(lead_in.pieces)
    }

    /// Closes the gaps at which no frame is missing. After a crash, the next node first receives
    /// the frames of the last seconds, and records them with a later time.
    pub(crate) async fn close_seams(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        spans: &mut [RecordedSpan],
    ) {
        let timeline = Timeline::covering(spans, UnixMillis(0)..UnixMillis(u64::MAX));
        let deadline = tokio::time::Instant::now() + SEAM_TIMEOUT;

        for [before, after] in timeline.pieces.array_windows().rev() {
            let is_gap = timeline
                .gaps
                .binary_search_by_key(&before.time.end, |gap| gap.start)
                .is_ok();
            if !is_gap
                || after.time.start.since(before.time.end) > OVERLAP
                || after.follows_a_gap_after(before)
            {
                continue;
            }

            let key = (stream.clone(), before.time.end);
            let mut is_seamless = lock(&self.seams).get(&key).copied();
            if is_seamless.is_none() && tokio::time::Instant::now() < deadline {
                is_seamless = tokio::time::timeout_at(
                    deadline,
                    self.share_frames(fleet, stream, before, after),
                )
                .await
                .ok()
                .flatten();
                let mut seams = lock(&self.seams);
                if seams.len() >= MAX_CACHED_SEAMS {
                    seams.clear();
                }
                // A recording that has only just begun may not have reached the shared frame yet.
                let is_final =
                    |shares: &bool| *shares || after.time.end.since(after.time.start) >= OVERLAP;
                seams.extend(is_seamless.filter(is_final).map(|shares| (key, shares)));
            }

            if is_seamless == Some(true)
                && let Some(span) = spans
                    .iter_mut()
                    .find(|span| span.node == before.source && span.end() == before.time.end)
            {
                span.seconds = after.time.start.since(span.start).as_secs_f64();
            }
        }
    }

    /// Whether the beginning of `after` contains the last frames of `before`. Returns `None` if
    /// either cannot be read.
    async fn share_frames(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        before: &Piece,
        after: &Piece,
    ) -> Option<bool> {
        let mut ending = before.clone();
        ending.time.start = ending
            .time
            .start
            .max(UnixMillis(before.time.end.0.saturating_sub(1_000)));
        let mut beginning = after.clone();
        beginning.time.end = beginning
            .time
            .end
            .min(UnixMillis(after.time.start.0 + OVERLAP.as_millis() as u64));

        let mut joiner = Joiner::default();
        for piece in [ending, beginning] {
            let (mut media, start) = self
                .open(fleet, stream, &piece, after.time.end, Duration::ZERO)
                .await
                .ok()??;
            joiner.begin(start);
            while let Some(chunk) = media.next().await {
                joiner.push(&chunk.ok()?).ok()?;
            }
            joiner.finish();
        }
        Some(joiner.is_seamless())
    }

    /// Requests a piece of a clip that ends at `end`. Returns the media and its requested start, or
    /// `None` if the piece has no frame.
    async fn open(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        piece: &Piece,
        end: UnixMillis,
        overlap: Duration,
    ) -> Result<Option<(Media, UnixMillis)>, Error> {
        let range = piece.request(end, overlap);
        let wanted = PlaybackRange::between(range.clone());
        let media = match piece.source.as_str() {
            Archive::NAME => self.archived(stream, &wanted, overlap).await,
            node => self.read_node(fleet.source(node)?, stream, &wanted).await,
        };
        match media {
            Err(Error::NotFound(_)) if piece.may_be_empty() => Ok(None),
            media => Ok(Some((media?, range.start))),
        }
    }
}

impl Joining {
    /// Returns the next MP4 fragment. An error aborts the response, so that the client cannot
    /// mistake a partial clip for a complete one.
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        match self.next_fragment().await {
            Ok(fragment) => Ok(fragment.map(|fragment| (fragment, self))),
            Err(error) => {
                let at = self.joiner.position().map(UnixMillis::to_rfc3339);
                let source = self.current.source.as_str();
                tracing::warn!(stream = %self.stream, at, source, %error, "cannot complete a clip");
                Err(error)
            }
        }
    }

    async fn next_fragment(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let Some(body) = &mut self.body else {
                let Some(piece) = self.pieces.pop_front() else {
                    return Ok(None);
                };
                if piece.follows_a_gap_after(&self.current) {
                    self.joiner.after_gap();
                }
                self.current = piece;

                let opening = self.recordings.open(
                    &self.fleet,
                    &self.stream,
                    &self.current,
                    self.end,
                    OVERLAP,
                );
                if let Some((media, start)) = opening.await.map_err(io::Error::other)? {
                    self.joiner.begin(start);
                    self.joiner.end_at(self.end);
                    self.body = Some(media);
                }
                continue;
            };

            let samples = match body.next().await {
                Some(chunk) => self.joiner.push(&chunk?).map_err(io::Error::other)?,
                None => {
                    self.body = None;
                    self.joiner.finish()
                }
            };
            if let Some(init) = self.joiner.init().filter(|_| !samples.is_empty()) {
                return self
                    .writer
                    .write(init, &samples)
                    .map(Some)
                    .map_err(io::Error::other);
            }
        }
    }
}

/// Formats a comma-separated list. A list that is too long ends with `...`.
fn header_list(items: impl Iterator<Item = String>) -> String {
    let mut items: Vec<String> = items.take(MAX_HEADER_ITEMS + 1).collect();
    if let Some(excess) = items.get_mut(MAX_HEADER_ITEMS) {
        "...".clone_into(excess);
    }
    items.join(", ")
}
