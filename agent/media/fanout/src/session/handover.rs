//! Hands a playing viewer over to the process that replaces this one, on this machine or another,
//! without losing or repeating a frame.
//!
//! ```text
//!   old process                                            new process
//!   sends the viewer's tracks (Snapshot) ---------------->  opens the stream and queues frames for the viewer
//!   keeps writing until both have the same frames  <------  ready
//!   pauses, sends the socket and each track's last frame -> finds those frames in its queue and continues after them
//! ```

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::transfer::ClientHandle;
use mtxfleet_connections::{HandoverConnection, Introduction, Successor, udp};
use mtxfleet_rtsp::Socket;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Connection, Session};
use crate::packet::Unit;
use crate::shift::{Position, Written};
use crate::writer::{Inherited, Outgoing, Paused};

/// During a process upgrade, how long the old and the new process both read a viewer's stream
/// before the old one stops. It is needed because the old process may lag behind.
const OVERLAP: Duration = Duration::from_secs(1);

/// How long the new process waits to receive the last frames that the viewer got from the old
/// process. This is needed if the new process is behind. The viewer gets no data in the meantime.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);

/// During a process upgrade, a viewer whose queue takes longer than this to empty stays with the
/// old process until a later attempt.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the last frames of a viewer from another machine, which cannot stay where
/// it was.
const REMOTE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// While other clients prepare their move, the new process keeps this much of a viewer's stream.
const KEPT_TIME: Duration = Duration::from_secs(5);
const KEPT_BYTES: usize = 8 << 20;

/// The state that is needed to hand a viewer over to a new balancer process.
#[derive(Debug)]
pub(crate) struct Movable {
    pub successor: Successor,
    pub introduction: Introduction,
    pub client: ClientHandle,
}

/// What is known once the viewer is paused: its position in each track, its incomplete request, and
/// the state of UDP. A release that cannot take UDP viewers rejects the third element.
#[derive(Serialize, Deserialize)]
struct FinalState(
    Vec<Position>,
    Vec<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<udp::Snapshot>,
);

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
    ) -> io::Result<(HandoverConnection, &ClientHandle)> {
        let mut link = self
            .successor
            .connect_anywhere(&self.introduction, attempts, self.client.ends)
            .await;
        link.send_json(&snapshot, &[]).await?;
        link.receive().await?;
        tokio::time::sleep(OVERLAP).await;
        link.wait_for_others().await?;
        Ok((link, &self.client))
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
        (link, client): (HandoverConnection, &ClientHandle),
        buffered: &[u8],
    ) -> io::Result<oneshot::Sender<()>> {
        if link.is_remote() {
            self.sink.idle.interrupt.notify_one();
        }
        let pausing = async {
            let (pause, paused) = oneshot::channel();
            self.sink.queue.send(Outgoing::Pause(pause)).await.ok()?;
            paused.await.ok()
        };
        let Paused {
            mut written,
            unsent,
            guard,
        } = timeout(PAUSE_TIMEOUT, pausing)
            .await?
            .ok_or(io::ErrorKind::BrokenPipe)?;

        written.resize(self.sink.channels.len(), Written::default());

        let tracks = self.lease.iter().flat_map(|lease| &lease.channel.tracks);
        let positions: Vec<_> = written
            .iter()
            .zip(tracks)
            .map(|(written, track)| written.position(track.ssrc))
            .collect();

        let (files, udp) = client.export()?;
        let mut messages = vec![serde_json::to_vec(&FinalState(
            positions,
            buffered.to_vec(),
            udp,
        ))?];
        messages.extend(link.is_remote().then_some(unsent));
        link.give_client(messages, files).await.map(|()| guard)
    }
}

impl Connection {
    /// Takes over a session from the old process. Returns the viewer's socket and the bytes already
    /// read from it.
    pub(crate) async fn take_over(
        &mut self,
        mut link: HandoverConnection,
    ) -> io::Result<(Socket, BytesMut)> {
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

        let mut queued = VecDeque::new();
        let known_since = self.queue_until_paused(&mut link, &mut queued).await?;
        let (FinalState(positions, buffered, udp), files) = link.receive_json().await?;
        let paused_at = Instant::now();
        let is_remote = link.is_remote();
        let unsent = if is_remote {
            link.receive_bytes().await?
        } else {
            Vec::new()
        };

        let mut exact_only = true;
        let written = loop {
            queued.extend(std::iter::from_fn(|| self.outgoing.try_recv().ok()));
            let found = positions.iter().enumerate().map(|(track, position)| {
                let units = queued
                    .iter()
                    .filter_map(unit)
                    .filter(|unit| unit.track == track);
                position.locate(units, paused_at, exact_only).or_else(|| {
                    let info = channel
                        .tracks
                        .get(track)
                        .filter(|_| is_remote && !exact_only)?;
                    position.after_gap(known_since, paused_at, info.clock_rate)
                })
            });
            if let Some(written) = found.collect::<Option<Vec<Written>>>() {
                break written;
            }

            let limit = if is_remote && !exact_only {
                REMOTE_CATCH_UP_TIMEOUT
            } else {
                CATCH_UP_TIMEOUT
            };
            match timeout_at(paused_at + limit, self.outgoing.recv()).await {
                Ok(Some(outgoing)) => queued.push_back(outgoing),
                _ if exact_only => exact_only = false,
                _ => {
                    return Err(io::Error::other(
                        "the viewer's last frames have not arrived here",
                    ));
                }
            }
        };

        let socket = link.take_client(files, udp).await?;
        if let Socket::Tcp(tcp) = &socket {
            super::prepare(tcp);
        }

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

        queued.push_front(Outgoing::Message(unsent));
        self.inherited = Inherited {
            written,
            pending: queued,
        };
        Ok((socket, buffered[..].into()))
    }

    /// Reports when the first frame has arrived, and then keeps the recent frames until the old
    /// process has paused. Returns the time since which `queued` is complete.
    async fn queue_until_paused(
        &mut self,
        link: &mut HandoverConnection,
        queued: &mut VecDeque<Outgoing>,
    ) -> io::Result<Instant> {
        let queued_bytes = &self.session.sink.counters.queued;
        let mut known_since = None;
        loop {
            let outgoing = tokio::select! {
                Some(outgoing) = self.outgoing.recv() => outgoing,
                _ = link.wait() => return Ok(known_since.ok_or(io::ErrorKind::UnexpectedEof)?),
            };
            let Some(received) = unit(&outgoing).map(|unit| unit.received) else {
                continue;
            };
            queued.push_back(outgoing);
            if known_since.is_none() {
                known_since = Some(received);
                link.send_json(&(), &[]).await?;
            }

            while let Some(oldest) = queued.front().and_then(unit)
                && (received - oldest.received > KEPT_TIME
                    || queued_bytes.load(Relaxed) > KEPT_BYTES)
            {
                // The processes receive a frame at slightly different times.
                known_since = Some(oldest.received + CATCH_UP_TIMEOUT);
                queued_bytes.fetch_sub(oldest.bytes.len(), Relaxed);
                queued.pop_front();
            }
        }
    }
}

const fn unit(outgoing: &Outgoing) -> Option<&Arc<Unit>> {
    match outgoing {
        Outgoing::Unit { unit, .. } => Some(unit),
        Outgoing::Message(_) | Outgoing::Filler { .. } | Outgoing::Pause(_) => None,
    }
}
