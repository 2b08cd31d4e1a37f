//! Hands a playing viewer over to the process that replaces this one, without losing or repeating a
//! frame.
//!
//! ```text
//!   old process                                            new process
//!   sends the viewer's tracks (Snapshot) ---------------->  opens the stream and queues frames for the viewer
//!   keeps writing until both have the same frames  <------  ready
//!   pauses, sends the socket and each track's last frame -> finds those frames in its queue and continues after them
//! ```

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::{HandoverConnection, HandoverKind, Successor, adopt};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Connection, Session};
use crate::packet::Unit;
use crate::shift::{Position, Written};
use crate::writer::{Inherited, Outgoing};

/// During a process upgrade, how long the old and the new process both read a viewer's stream
/// before the old one stops. It is needed because the old process may lag behind.
const OVERLAP: Duration = Duration::from_secs(1);

/// How long the new process waits to receive the last frames that the viewer got from the old
/// process. This is needed if the new process is behind. The viewer gets no data in the meantime.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// During a process upgrade, a viewer whose queue takes longer than this to empty stays with the
/// old process until a later attempt.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that is needed to hand a viewer over to a new balancer process.
#[derive(Debug)]
pub(crate) struct Movable {
    pub successor: Successor,
    pub kind: HandoverKind,
    pub socket: OwnedFd,
}

/// The state of a viewer's RTSP session, as it is sent to a new process in an upgrade. The field
/// names must stay compatible with the previous release.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    id: String,
    channels: Vec<Option<(u8, u8)>>,
    #[serde(default)]
    wants_fillers: bool,
}

impl Movable {
    /// Waits until a new balancer process exists and is receiving the same frames as this viewer.
    pub(super) async fn prepare(
        &self,
        snapshot: Snapshot,
        attempts: u32,
    ) -> io::Result<(HandoverConnection, BorrowedFd<'_>)> {
        let mut link = self.successor.connect(&self.kind, attempts).await;
        link.send_json(&snapshot, &[]).await?;
        link.receive().await?;
        tokio::time::sleep(OVERLAP).await;
        Ok((link, self.socket.as_fd()))
    }
}

impl Session {
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot {
            id: self.id.clone(),
            channels: self.sink.channels.clone(),
            wants_fillers: self.sink.wants_fillers,
        }
    }

    /// Sends the connection to the new process. `buffered` is the incomplete request that was read
    /// from it. The writer stays paused until the returned guard is dropped.
    pub(super) async fn hand_over(
        &self,
        (mut link, socket): (HandoverConnection, BorrowedFd<'_>),
        buffered: &[u8],
    ) -> io::Result<oneshot::Sender<()>> {
        let (pause, paused) = oneshot::channel();
        self.sink
            .queue
            .try_send(Outgoing::Pause(pause))
            .map_err(|_| io::Error::other("the viewer's queue is full"))?;

        let (mut written, guard) = timeout(PAUSE_TIMEOUT, paused)
            .await?
            .map_err(io::Error::other)?;
        written.resize(self.sink.channels.len(), Written::default());

        let tracks = self.lease.iter().flat_map(|lease| &lease.channel.tracks);
        let positions: Vec<_> = written
            .iter()
            .zip(tracks)
            .map(|(written, track)| written.position(track.ssrc))
            .collect();
        link.send_json(&(positions, buffered), &[socket]).await?;
        link.give().await.map(|()| guard)
    }
}

impl Connection {
    /// Takes over a session from the old process. Returns the viewer's socket and the bytes already
    /// read from it.
    pub(crate) async fn take_over(
        &mut self,
        mut link: HandoverConnection,
    ) -> io::Result<(TcpStream, BytesMut)> {
        let session = &mut self.session;
        let (
            Snapshot {
                id,
                channels,
                wants_fillers,
            },
            _,
        ) = link.receive_json().await?;
        let channel = session
            .lease
            .as_ref()
            .map(|lease| Arc::clone(&lease.channel));
        let channel = channel.filter(|channel| channel.tracks.len() == channels.len());
        let channel =
            channel.ok_or_else(|| io::Error::other("the stream's tracks have changed"))?;

        session.id = id;
        session.sink.channels = channels;
        session.sink.wants_fillers = wants_fillers;
        session.subscription = channel.join(session.sink.clone(), true, |_| Vec::new());
        session.has_played = true;
        session.is_shifted = true;

        let mut queued = Vec::new();
        while queued.iter().all(|outgoing| unit(outgoing).is_none()) {
            tokio::select! {
                outgoing = self.outgoing.recv() => queued.extend(outgoing),
                _ = link.wait() => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }

        link.send_json(&(), &[]).await?;
        link.wait().await?;
        let ((positions, buffered), files) =
            link.receive_json::<(Vec<Position>, Vec<u8>)>().await?;
        let [socket] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        let paused_at = Instant::now();
        let mut exact_only = true;
        let written = loop {
            queued.extend(std::iter::from_fn(|| self.outgoing.try_recv().ok()));
            let found = positions.iter().enumerate().map(|(track, position)| {
                position.locate(
                    queued
                        .iter()
                        .filter_map(unit)
                        .filter(|unit| unit.track == track),
                    paused_at,
                    exact_only,
                )
            });
            match found.collect::<Option<Vec<Written>>>() {
                Some(written) => break written,
                None if !exact_only => {
                    return Err(io::Error::other(
                        "the viewer's last frames have not arrived here",
                    ));
                }
                None => {}
            }

            match timeout_at(paused_at + CATCH_UP_TIMEOUT, self.outgoing.recv()).await {
                Ok(Some(outgoing)) => queued.push(outgoing),
                Ok(None) | Err(_) => exact_only = false,
            }
        };

        let socket = adopt(socket)?;
        link.take().await?;
        // Drop the frames that the viewer already has, up to and including the last one of each
        // track.
        let mut last_frames: Vec<_> = written.iter().map(|written| written.last.clone()).collect();
        queued.retain(|outgoing| {
            let Some(unit) = unit(outgoing) else {
                return false;
            };
            let Some(last) = last_frames
                .get_mut(unit.track)
                .filter(|last| last.is_some())
            else {
                return true;
            };

            last.take_if(|last| Arc::ptr_eq(last, unit));
            self.session
                .sink
                .counters
                .queued
                .fetch_sub(unit.bytes.len(), Relaxed);
            false
        });

        self.inherited = Inherited {
            written,
            pending: queued.into(),
        };
        Ok((socket, buffered[..].into()))
    }
}

const fn unit(outgoing: &Outgoing) -> Option<&Arc<Unit>> {
    match outgoing {
        Outgoing::Unit { unit, .. } => Some(unit),
        Outgoing::Message(_) | Outgoing::Filler { .. } | Outgoing::Pause(_) => None,
    }
}
