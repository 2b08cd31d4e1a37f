//! A reader goes to the process that has taken over, and gets each frame once.
//!
//! ```text
//!   the old process                                     its successor
//!   Seat: which tracks he reads ---------------------->  opens the stream, and queues frames for him
//!   writes on, until it is sure that both have   <-----  ()
//!   stops; his last frame of each track, his socket -->  finds these in its queue, and goes on behind them
//! ```

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_rtsp::{HandoverConnection, HandoverKind, Successor, adopt};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Opened, Session};
use crate::packet::Unit;
use crate::shift::{Position, Written};
use crate::writer::{Before, Outgoing};

/// Both processes read for so long before one stops: the old one may be behind.
const SIDE_BY_SIDE: Duration = Duration::from_secs(1);

/// The successor may be behind, too. The reader gets nothing meanwhile.
const BEHIND: Duration = Duration::from_millis(200);

/// A reader who is so far behind stays until he has caught up.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);

/// What it takes to hand a reader over.
#[derive(Debug)]
pub(crate) struct Movable {
    pub successor: Successor,
    pub errand: HandoverKind,
    pub socket: OwnedFd,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Seat {
    id: String,
    channels: Vec<Option<(u8, u8)>>,
    #[serde(default)]
    wants_fillers: bool,
}

impl Movable {
    /// Until a successor has the frames that the reader gets now.
    pub(super) async fn call(&self, seat: Seat, tries: u32) -> io::Result<(HandoverConnection, BorrowedFd<'_>)> {
        let mut call = self.successor.connect(&self.errand, tries).await;
        call.send_json(&seat, &[]).await?;
        call.receive().await?;
        tokio::time::sleep(SIDE_BY_SIDE).await;
        Ok((call, self.socket.as_fd()))
    }
}

impl Session {
    pub(super) fn seat(&self) -> Seat {
        Seat { id: self.id.clone(), channels: self.reader.channels.clone(), wants_fillers: self.reader.wants_fillers }
    }

    /// `read` has come of his next message. His writer is still for as long as the answer is kept.
    pub(super) async fn give(
        &self,
        (mut call, socket): (HandoverConnection, BorrowedFd<'_>),
        read: &[u8],
    ) -> io::Result<oneshot::Sender<()>> {
        let (pause, paused) = oneshot::channel();
        self.reader.queue.try_send(Outgoing::Pause(pause)).map_err(|_| io::Error::other("his queue is full"))?;
        let (mut written, pause) = timeout(WRITTEN_WITHIN, paused).await?.map_err(io::Error::other)?;
        written.resize(self.reader.channels.len(), Written::default());
        let ssrc = |track| self.lease.as_ref().and_then(|lease| lease.channel.ssrc(track)).unwrap_or_default();
        let positions: Vec<_> = written.iter().enumerate().map(|(track, of)| of.position(ssrc(track))).collect();
        call.send_json(&(positions, read), &[socket]).await?;
        call.give().await.map(|()| pause)
    }
}

impl Opened {
    /// Becomes the session that the caller has had. Gives the reader's socket, and what was read of it.
    pub(crate) async fn take_over(&mut self, mut call: HandoverConnection) -> io::Result<(TcpStream, BytesMut)> {
        let session = &mut self.session;
        let (Seat { id, channels, wants_fillers }, _) = call.receive_json().await?;
        let channel = session.lease.as_ref().map(|lease| Arc::clone(&lease.channel));
        let channel = channel.filter(|channel| channel.tracks.len() == channels.len());
        let channel = channel.ok_or_else(|| io::Error::other("the stream has other tracks by now"))?;
        (session.id, session.reader.channels, session.reader.wants_fillers) = (id, channels, wants_fillers);
        session.playing = channel.join(session.reader.clone(), |_| Vec::new());
        // Video begins at a keyframe.
        let mut queued = Vec::new();
        while queued.iter().all(|outgoing| unit(outgoing).is_none()) {
            tokio::select! {
                outgoing = self.outgoing.recv() => queued.extend(outgoing),
                _ = call.wait() => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        call.send_json(&(), &[]).await?;
        call.wait().await?;
        let ((positions, read), files) = call.receive_json::<(Vec<Position>, Vec<u8>)>().await?;
        let [socket] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        let (told, mut is_patient) = (Instant::now(), true);
        let written = loop {
            queued.extend(std::iter::from_fn(|| self.outgoing.try_recv().ok()));
            let found = positions.iter().enumerate().map(|(track, position)| {
                position.among(queued.iter().filter_map(unit).filter(|unit| unit.track == track), told, is_patient)
            });
            match found.collect::<Option<Vec<Written>>>() {
                Some(written) => break written,
                None if !is_patient => return Err(io::Error::other("his last frames are not here")),
                None => {}
            }
            match timeout_at(told + BEHIND, self.outgoing.recv()).await {
                Ok(Some(outgoing)) => queued.push(outgoing),
                Ok(None) | Err(_) => is_patient = false,
            }
        };
        let socket = adopt(socket)?;
        call.take().await?;
        // He has each track's frames up to its last one.
        let mut awaited: Vec<_> = written.iter().map(|written| written.last.clone()).collect();
        queued.retain(|outgoing| {
            let Some(unit) = unit(outgoing) else { return false };
            let Some(last) = awaited.get_mut(unit.track).filter(|last| last.is_some()) else { return true };
            last.take_if(|last| Arc::ptr_eq(last, unit));
            self.session.reader.counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
            false
        });
        self.before = Before { written, next: queued.into() };
        Ok((socket, read[..].into()))
    }
}

const fn unit(outgoing: &Outgoing) -> Option<&Arc<Unit>> {
    match outgoing {
        Outgoing::Unit { unit, .. } => Some(unit),
        Outgoing::Message(_) | Outgoing::Filler { .. } | Outgoing::Pause(_) => None,
    }
}
