//! Serves recordings from the archive in object storage. These are recordings that nodes have
//! already deleted, or whose node no longer exists.

use std::time::Duration;

use mtxfleet_archive::Archive;
use mtxfleet_wire::{NodeId, RecordedSpan, StreamName, UnansweredNode, UnixMillis};
use tokio::time::timeout;

use crate::playback::holding;
use crate::query::PlaybackRange;
use crate::{Error, ListQuery, Media, Recordings, WORKER_LIST_TIMEOUT};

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

    /// Plays a time range from the archive, starting up to `overlap` earlier within the same run.
    /// Workers ask for segments by number only while they are on a node.
    pub(super) async fn archived(
        &self,
        stream: &StreamName,
        wanted: &PlaybackRange,
        overlap: Duration,
    ) -> Result<Media, Error> {
        let (archive, range) = self
            .settings
            .archive
            .as_ref()
            .zip(wanted.times())
            .ok_or_else(|| Error::not_recorded(stream))?;
        let permit = self.playback_slot()?;
        match archive
            .play(stream, range.start, range.end.since(range.start), overlap)
            .await
        {
            Ok(Some(media)) => Ok(holding(media, permit)),
            Ok(None) => Err(Error::not_recorded(stream)),
            Err(why) => Err(Error::Failed(format!(
                "cannot read from the archive: {why}"
            ))),
        }
    }
}
