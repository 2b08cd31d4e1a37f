//! Plays a time range of a stream from the archive, joining as many segments as necessary into one
//! MP4.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use mtxfleet_mp4::segment::{Cut, UNNUMBERED};
use mtxfleet_wire::{StreamName, UnixMillis};
use reqwest::Response;

use super::{Archive, Segment, StorageError};

/// How much earlier video to include when playback continues in another node's recording after a
/// camera moved.
///
/// The client aligns the new recording with the last video frames of the previous one, whose video
/// may end slightly before its audio.
const RUN_OVERLAP: Duration = Duration::from_secs(1);

struct Playback {
    archive: Archive,
    stream: StreamName,
    left: VecDeque<Segment>,
    segment: Option<Response>,
    cut: Cut,
    ready: VecDeque<Bytes>,
}

impl Archive {
    /// Returns an MP4 that starts at the keyframe before `start`, as MediaMTX's playback server
    /// does. Returns `None` if the archive has nothing in the range.
    ///
    /// The MP4 covers only one recording run, which is a series of segments without gaps. Make
    /// another request for what follows. `start` selects the run, and `overlap` adds earlier frames
    /// of that run.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn play(
        &self,
        stream: &StreamName,
        start: UnixMillis,
        duration: Duration,
        overlap: Duration,
    ) -> Result<Option<impl Stream<Item = io::Result<Bytes>> + Send + use<>>, StorageError> {
        let end = UnixMillis(start.0 + duration.as_millis() as u64);
        let before = |time: Duration| UnixMillis(start.0.saturating_sub(time.as_millis() as u64));
        let earliest = before(overlap.max(RUN_OVERLAP));
        let mut segments = self.segments(stream, earliest, end).await?.found;
        let first = segments.iter().find(|segment| segment.end > start);
        let Some(run) = first.map(|first| first.run.clone()) else {
            return Ok(None);
        };

        let has_changed = segments
            .iter()
            .any(|segment| segment.run != run && segment.end <= start);
        let from = if has_changed {
            earliest
        } else {
            before(overlap)
        };
        segments.retain(|segment| segment.run == run && segment.end > from);

        let playing = Playback {
            archive: self.clone(),
            stream: stream.clone(),
            left: segments.into(),
            segment: None,
            cut: Cut::new(from, end),
            ready: VecDeque::new(),
        };
        // The client sees only an aborted download, because the response has already begun.
        let stream = stream.clone();
        let pieces = futures::stream::try_unfold(playing, Playback::next);
        Ok(Some(pieces.inspect_err(move |error| {
            tracing::warn!(%stream, %error, "cannot read a recording from the archive");
        })))
    }
}

impl Playback {
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        loop {
            if let Some(piece) = self.ready.pop_front() {
                return Ok(Some((piece, self)));
            }
            if self.cut.is_over() {
                return Ok(None);
            }
            let Some(segment) = &mut self.segment else {
                let Some(next) = self.left.pop_front() else {
                    return Ok(None);
                };
                let key = next.key(&self.stream);
                let object = self
                    .archive
                    .storage
                    .get(&key)
                    .await
                    .map_err(io::Error::other)?;
                self.segment = Some(object.ok_or_else(|| {
                    io::Error::other(format!("{key} has disappeared from the archive"))
                })?);
                let is_unnumbered = next.run.starts_with(UNNUMBERED);
                self.cut
                    .next_segment(is_unnumbered.then_some(next.begin), next.end);
                continue;
            };

            match segment
                .chunk()
                .await
                .map_err(|error| io::Error::other(error.without_url()))?
            {
                Some(piece) => self.ready.extend(self.cut.push(&piece)?),
                None => self.segment = None,
            }
        }
    }
}
