//! Routes a playback request to its source: this node's disk, another agent or the archive.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use mtxfleet_archive::Archive;
use mtxfleet_mp4::segment::Index;
use mtxfleet_wire::{StreamName, UnixMillis, with_causes};
use reqwest::StatusCode;
use tokio::sync::OwnedSemaphorePermit;

use crate::fleet::Peer;
use crate::playback_server::was_never_recorded;
use crate::query::PlaybackRange;
use crate::{
    Disk, Error, Fleet, ListQuery, Media, PlaybackQuery, RESPONSE_TIMEOUT, Recordings, blocking,
};

#[expect(missing_debug_implementations, reason = "a stream has no debug output")]
pub enum Playback {
    /// An MP4 and its response headers.
    Media(Media, Vec<(&'static str, String)>),
    Index(Index),
}

impl Recordings {
    /// Answers `GET /v1/playback/{stream}`.
    pub async fn play(
        self: &Arc<Self>,
        fleet: &Fleet,
        stream: &StreamName,
        query: &PlaybackQuery,
    ) -> Result<Playback, Error> {
        let wanted = PlaybackRange::from_query(query)?;
        let peer = match (&query.node, &wanted) {
            _ if query.here => None,
            (Some(node), _) if node == Archive::NAME => {
                return Ok(Playback::Media(
                    self.archived(stream, &wanted, query.overlap()).await?,
                    Vec::new(),
                ));
            }
            (Some(node), _) => fleet.source(node)?,
            (None, PlaybackRange::Time { .. }) => return self.clip(fleet, stream, &wanted).await,
            (None, PlaybackRange::Segment(position)) => {
                let listed = self.on_nodes(fleet, stream, &ListQuery::default()).await;
                let segment = listed
                    .segments
                    .iter()
                    .find(|segment| segment.run == position.run);
                fleet.source(segment.ok_or_else(|| nothing_found(&listed))?.node.as_str())?
            }
        };

        match (peer, &wanted) {
            (None, PlaybackRange::Segment(position)) if position.index => {
                let _permit = self.playback_slot()?;
                self.own_index(stream, position)
                    .await?
                    .map(Playback::Index)
                    .ok_or_else(|| Error::not_recorded(stream))
            }
            _ => Ok(Playback::Media(
                self.read_node(peer, stream, &wanted).await?,
                Vec::new(),
            )),
        }
    }

    /// Reads from `peer`, or from this node if `peer` is `None`.
    pub(crate) async fn read_node(
        &self,
        peer: Option<&Peer>,
        stream: &StreamName,
        wanted: &PlaybackRange,
    ) -> Result<Media, Error> {
        let permit = self.playback_slot()?;
        let in_flight = peer
            .is_none()
            .then(|| InFlightGuard::new(&self.settings.fetched));
        let media = match (peer, wanted) {
            (Some(peer), _) => {
                download(
                    self.remote(peer, "playback", stream)
                        .query(&wanted.query())
                        .query(&[("node", &peer.node)]),
                )
                .await?
            }
            (None, PlaybackRange::Segment(position)) => self.own_segment(stream, position).await?,
            (None, PlaybackRange::Time { .. }) => self.own_period(stream, wanted).await?,
        };
        Ok(holding(
            media.ok_or_else(|| Error::not_recorded(stream))?,
            (permit, in_flight),
        ))
    }

    async fn own_period(
        &self,
        stream: &StreamName,
        wanted: &PlaybackRange,
    ) -> Result<Option<Media>, Error> {
        let mut failure = None;
        if let Some((disk, range)) = self.settings.disk.as_ref().zip(wanted.times()) {
            match read_files(Arc::clone(disk), stream.clone(), range).await {
                Ok((media, true)) => return Ok(media),
                Ok((_, false)) => {}
                Err(error) => failure = Some(error),
            }
        }

        let media = match &self.settings.server {
            Some(server) => {
                download(
                    self.local(server, "get")
                        .query(&wanted.query())
                        .query(&[("path", stream.as_str()), ("format", "fmp4")]),
                )
                .await
            }
            None => Ok(None),
        };
        match (media, failure) {
            (Ok(None) | Err(_), Some(failure)) => Err(failure.into()),
            (media, _) => media,
        }
    }

    pub(crate) fn playback_slot(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.playback_slots)
            .try_acquire_owned()
            .map_err(|_| Error::Busy)
    }
}

/// Returns the error for a listing without a match. It says "not found" only if every source has
/// answered.
pub(crate) fn nothing_found(listed: &mtxfleet_wire::RecordingsView) -> Error {
    if listed.unanswered.is_empty() {
        return Error::not_recorded(&listed.stream);
    }
    let sources: Vec<String> = listed
        .unanswered
        .iter()
        .map(|source| format!("{} ({})", source.node, source.why))
        .collect();
    Error::Failed(format!("the recording may be on {}", sources.join(" or ")))
}

/// Also returns whether the stream's recordings belong in this directory.
async fn read_files(
    disk: Arc<Disk>,
    stream: StreamName,
    range: Range<UnixMillis>,
) -> io::Result<(Option<Media>, bool)> {
    let (first, player, is_responsible) = blocking(move || {
        let mut player = disk.play(&stream, range)?;
        Ok((player.read()?, player, disk.is_responsible_for(&stream)?))
    })
    .await?;

    let rest = futures::stream::try_unfold(player, |mut player| {
        blocking(move || Ok(player.read()?.map(|bytes| (bytes, player))))
    });
    Ok((
        first.map(|first| futures::stream::iter([Ok(first)]).chain(rest).boxed()),
        is_responsible,
    ))
}

async fn download(request: reqwest::RequestBuilder) -> Result<Option<Media>, Error> {
    let answer = tokio::time::timeout(RESPONSE_TIMEOUT, request.send())
        .await
        .map_err(|_| {
            Error::Failed(format!(
                "the recording server did not respond within {} s",
                RESPONSE_TIMEOUT.as_secs()
            ))
        })?
        .map_err(|error| {
            Error::Failed(format!(
                "cannot reach the recording server: {}",
                with_causes(&error)
            ))
        })?;

    match answer.status() {
        StatusCode::OK => Ok(Some(
            answer.bytes_stream().map_err(io::Error::other).boxed(),
        )),
        StatusCode::NOT_FOUND => Ok(None),
        StatusCode::SERVICE_UNAVAILABLE => Err(Error::Busy),
        status => match was_never_recorded(answer).await {
            true => Ok(None),
            false => Err(Error::Failed(format!(
                "the recording server responded with {status}"
            ))),
        },
    }
}

/// Keeps `held` alive until the media has been sent.
pub(crate) fn holding(
    media: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    held: impl Send + 'static,
) -> Media {
    media
        .inspect(move |_| {
            let _held = &held;
        })
        .boxed()
}

/// Increments a counter for as long as the guard exists.
struct InFlightGuard(Arc<AtomicU32>);

impl InFlightGuard {
    fn new(count: &Arc<AtomicU32>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
