//! Serves recordings from the archive in object storage. These are recordings that nodes have
//! already deleted, or whose node no longer exists.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use mtxfleet_archive::Archive;
use mtxfleet_wire::{NodeId, RecordedSpan, StreamName, UnansweredNode, UnixMillis};
use tokio::time::timeout;

use super::{ListQuery, PlaybackRange, Recordings, WORKER_LIST_TIMEOUT, busy, gateway, mp4};
use crate::error::ApiError;

impl Recordings {
    /// Lists the archived spans of `stream`. The second value is set if the list may be incomplete,
    /// and gives the reason.
    pub(super) async fn archived_spans(
        &self,
        stream: &StreamName,
        query: &ListQuery,
    ) -> (Vec<RecordedSpan>, Option<UnansweredNode>) {
        let Some(archive) = self.settings.archive.as_ref().filter(|_| !query.here) else {
            return Default::default();
        };
        let (from, to) = query.times();
        let listed = archive.spans(stream, from, to);
        let listed = match query.ago {
            Some(_) => timeout(WORKER_LIST_TIMEOUT, listed)
                .await
                .unwrap_or_else(|_| Err("the archive did not respond in time".to_owned())),
            None => listed.await,
        };
        let (spans, why) = match listed {
            Ok((spans, next_start)) => {
                let more = |next: UnixMillis| {
                    format!(
                        "the list is truncated, request the rest with start={}",
                        next.to_rfc3339()
                    )
                };
                (spans, next_start.map(more))
            }
            Err(why) => (Vec::new(), Some(why)),
        };

        let node = || NodeId::new(Archive::NAME).expect("the archive's name is a valid node ID");
        (spans, why.map(|why| UnansweredNode { node: node(), why }))
    }

    /// Plays a time range from the archive. Returns `None` if the archive has nothing for that
    /// range.
    ///
    /// The response starts up to `overlap` before the range, within the same recording run (a
    /// series of segments without gaps). Requests by segment number also return `None`, because
    /// workers use them only for streams that are still being recorded.
    pub(super) async fn archived(
        &self,
        stream: &StreamName,
        wanted: &PlaybackRange,
        overlap: Duration,
    ) -> Result<Option<Response>, ApiError> {
        let (Some(archive), Some(range)) = (&self.settings.archive, wanted.times()) else {
            return Ok(None);
        };
        let permit = Arc::clone(&self.playback_slots)
            .try_acquire_owned()
            .map_err(|_| busy())?;
        let playing = archive
            .play(stream, range.start, range.end.since(range.start), overlap)
            .await;
        let playing =
            playing.map_err(|why| gateway(&format!("cannot read from the archive: {why}")))?;
        Ok(playing.map(|playing| mp4(playing, permit)))
    }
}
