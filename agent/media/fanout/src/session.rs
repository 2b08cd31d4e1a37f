//! Serves one viewer's RTSP connection (RFC 2326).
//!
//! ```text
//!   Initial --DESCRIBE--> Initial --SETUP--> Ready <--PLAY, PAUSE--> Playing
//!      ^-------------------------- TEARDOWN ---'------------------------'
//! ```
//!
//! DESCRIBE is optional. The connection ends when the viewer closes it, when the upstream ends, or
//! when the viewer is silent while it is not playing. `requests` answers the requests, and
//! `handover` moves a viewer to a new process.

mod handover;
mod requests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
pub(crate) use handover::Movable;
use mtxfleet_connections::http_tunnel::Accepted;
use mtxfleet_connections::threads;
use mtxfleet_connections::threads::MediaThread;
use mtxfleet_connections::udp;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{parse, read_raw};
use requests::Reply;
use rtsp_types::{Message, StatusCode};
use socket2::SockRef;
use tokio::io::{AsyncWriteExt as _, ReadHalf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::channel::{QUEUE_ITEMS, Sink};
use crate::streams::{Lease, Streams};
use crate::unread::Unread;
use crate::writer::{self, Inherited, Outgoing};

/// A connection that is not playing is closed after this long without a request. A playing
/// connection stays open as long as the viewer accepts packets.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The limit for data that waits in the kernel without having been sent.
///
/// The limit keeps a slow viewer's backlog in this process's queue, where it is bounded and
/// counted. Data in flight is exempt, so the kernel can still size the buffer for a distant viewer.
const MAX_UNSENT_BYTES: u32 = 128 * 1024;

/// How long queued data may take to go out after a session has ended.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets the socket options for a viewer's connection.
pub(crate) fn prepare(socket: &TcpStream) {
    _ = socket.set_nodelay(true);
    _ = SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// Serves a connection in a new task, which holds `permit` until it ends. `buffer` was already read
/// from the socket.
pub(crate) fn spawn(
    streams: &Arc<Streams>,
    permit: OwnedSemaphorePermit,
    socket: TcpStream,
    buffer: BytesMut,
) {
    prepare(&socket);
    let (Ok(own), Ok(peer)) = (socket.local_addr(), socket.peer_addr()) else {
        return;
    };

    let serving = Arc::clone(streams);
    streams.tasks.spawn(async move {
        let accepting = timeout(
            SESSION_TIMEOUT,
            serving
                .tunnels
                .accept(Socket::Tcp(socket), buffer, peer.ip()),
        );

        // The session answers other HTTP requests with 400.
        if let Some(Ok(Ok(Accepted::Rtsp(socket, buffer) | Accepted::OtherHttp(socket, buffer)))) =
            serving.shutdown.run_until_cancelled(accepting).await
        {
            let latest = serving
                .settings
                .latest
                .map(|latest| (latest, Unread::new(own, peer)));
            Connection::new(serving, None)
                .serve(socket, buffer, peer, latest, None)
                .await;
        }

        drop(permit);
    });
}

/// A session and its queue, before they are attached to a socket.
pub(crate) struct Connection {
    session: Session,
    outgoing: mpsc::Receiver<Outgoing>,
    inherited: Inherited,
}

impl Connection {
    pub(crate) const fn release_for_udp(&mut self, releases: bool) {
        self.session.releases_for_udp = releases;
    }

    /// Creates the state for a viewer's connection. If `lease` is given, it keeps one stream open
    /// for the viewer, and the connection is authorized only for that stream.
    pub(crate) fn new(streams: Arc<Streams>, lease: Option<Lease>) -> Self {
        let (queue, outgoing) = mpsc::channel(QUEUE_ITEMS);
        let id = uuid::Uuid::new_v4().simple().to_string();
        let is_restricted = lease.is_some();
        let (channels, counters, idle) = Default::default();
        let sink = Sink {
            channels,
            queue,
            counters,
            idle,
            wants_fillers: false,
        };
        let session = Session {
            streams,
            sink,
            id,
            lease,
            is_restricted,
            releases_for_udp: false,
            subscription: None,
            has_played: false,
            is_shifted: false,
        };

        Self {
            session,
            outgoing,
            inherited: Inherited::default(),
        }
    }

    /// Serves the connection until it ends or another process takes it over.
    ///
    /// A connection may be authorized for one stream only. If such a connection finishes with that
    /// stream but stays open, this returns the socket and the request bytes that have not been
    /// answered. The caller must then authorize the connection again.
    pub(crate) async fn serve(
        self,
        socket: Socket,
        buffer: BytesMut,
        peer: SocketAddr,
        latest: Option<(Duration, Unread)>,
        movable: Option<Movable>,
    ) -> Option<(Socket, BytesMut)> {
        let thread = match (&self.session.lease, parse(&buffer)) {
            (Some(lease), _) => MediaThread::of_stream(lease.stream.as_str()),
            // Choose the media thread from the stream that the viewer names in its first request.
            // Choosing the wrong thread only costs some CPU time.
            (None, Ok(Some((Message::Request(request), _)))) => {
                MediaThread::of_stream(mtxfleet_rtsp::path(&request))
            }
            (None, _) => MediaThread::least_busy(),
        };
        thread
            .run(self.serve_here(socket, buffer, peer, latest, movable))
            .await
    }

    async fn serve_here(
        self,
        mut socket: Socket,
        mut buffer: BytesMut,
        peer: SocketAddr,
        latest: Option<(Duration, Unread)>,
        movable: Option<Movable>,
    ) -> Option<(Socket, BytesMut)> {
        threads::move_here(&mut socket);
        let Self {
            mut session,
            outgoing,
            inherited,
        } = self;
        let shutdown = session.streams.shutdown.clone();
        let counters = Arc::clone(&session.sink.counters);
        let shared = (Arc::clone(&counters), Arc::clone(&session.sink.idle));
        let (mut read_half, write_half) = tokio::io::split(socket);
        let writing = writer::write_all(write_half, outgoing, shared, latest, inherited);
        let mut writer = AbortOnDropHandle::new(tokio::spawn(writing));
        let end = tokio::select! {
            end = session.run(&mut read_half, &mut buffer, movable) => end,
            () = shutdown.cancelled() => End::UpstreamEnded,
            result = &mut writer => End::WriteFailed(match result {
                Ok(result) => result.err().unwrap_or_else(|| io::ErrorKind::BrokenPipe.into()),
                Err(error) => error.into(),
            }),
        };

        if let End::HandedOver(_pause) = end {
            // The socket now belongs to the new process. Stop the writer task before `_pause` is
            // dropped, because that would resume it and let it write to the socket again.
            writer.abort();
            _ = writer.await;
            return None;
        }

        let (packets, discarded) = counters.counts();
        let stream = session.lease.as_ref().map(|lease| lease.stream.to_string());
        tracing::info!(%peer, stream, reason = %end, packets, discarded, "a viewer has left");

        // This closes the queue, so the writer finishes after it has sent what is left.
        drop(session);
        if matches!(end, End::UpstreamEnded | End::WriteFailed(_)) {
            return None;
        }

        let flushing = timeout(FLUSH_TIMEOUT, async {
            let mut socket = read_half.unsplit(writer.await.ok()?.ok()?);
            if matches!(end, End::Released) {
                return Some((socket, buffer));
            }
            _ = socket.shutdown().await;
            None
        });
        shutdown.run_until_cancelled(flushing).await?.ok()?
    }
}

/// Why a session has ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("the viewer closed the connection")]
    Closed,
    #[error("cannot read from the viewer: {0}")]
    ReadFailed(io::Error),
    #[error("cannot write to the viewer: {0}")]
    WriteFailed(io::Error),
    #[error("the viewer was not playing and sent no request for {SESSION_TIMEOUT:?}")]
    TimedOut,
    #[error("the upstream has ended")]
    UpstreamEnded,
    #[error("a request was refused with status {0}")]
    Refused(u16),
    /// A connection that is authorized for only one stream sent TEARDOWN or asked for another
    /// stream.
    #[error("the viewer is done with this stream")]
    Released,
    /// The connection was handed over to a new process. The value is the guard that keeps the
    /// writer paused.
    #[error("another process took over the connection")]
    HandedOver(oneshot::Sender<()>),
}

struct Session {
    streams: Arc<Streams>,
    sink: Sink,
    /// The RTSP session ID.
    id: String,
    /// Keeps the stream open for this viewer. It is acquired at the first DESCRIBE or SETUP.
    lease: Option<Lease>,
    /// True if the connection is authorized only for the one stream that it was created for.
    is_restricted: bool,
    /// Whether a first SETUP for UDP returns the connection to the caller, instead of being
    /// refused.
    releases_for_udp: bool,
    /// The viewer's ID among the stream's subscribers. `None` unless it is playing.
    subscription: Option<u64>,
    /// Whether the session has played before. If so, it is not sent the cached frames on PLAY,
    /// because they would be duplicates.
    has_played: bool,
    /// True if an offset is added to this viewer's RTP sequence numbers, so that the stream's
    /// shared sequence numbers do not apply to it.
    is_shifted: bool,
}

impl Session {
    async fn run(
        &mut self,
        socket: &mut ReadHalf<Socket>,
        buffer: &mut BytesMut,
        movable: Option<Movable>,
    ) -> End {
        let mut handover_attempts = 0;
        let mut handover = None;
        loop {
            let is_playing = self.subscription.is_some();
            handover = movable.as_ref().filter(|_| is_playing).map(|movable| {
                handover.unwrap_or_else(|| {
                    Box::pin(movable.prepare(self.snapshot(), handover_attempts))
                })
            });

            let successor_ready = async {
                match &mut handover {
                    Some(handover) => handover.await,
                    None => std::future::pending().await,
                }
            };

            // Apply no idle timeout while playing. If a playing viewer disappears, the writer
            // detects that.
            let idle_timeout = if is_playing {
                Duration::MAX
            } else {
                SESSION_TIMEOUT
            };
            let message = tokio::select! {
                message = timeout(idle_timeout, read_raw(socket, buffer)) => message,
                () = upstream_ended(self.lease.as_ref()) => return End::UpstreamEnded,
                successor = successor_ready => {
                    match async { self.hand_over(successor?, buffer).await }.await {
                        Ok(pause) => return End::HandedOver(pause),
                        Err(error) => tracing::info!(%error, "cannot hand a viewer over to the new process yet"),
                    }
                    (handover_attempts, handover) = (handover_attempts + 1, None);
                    continue;
                }
            };

            let (request, mut bytes) = match message {
                Ok(Ok(Some((Message::Request(request), bytes)))) => (request, bytes),
                // Receiver reports and unsolicited responses are ignored.
                Ok(Ok(Some(_))) => continue,
                Ok(Ok(None)) => return End::Closed,
                Ok(Err(error)) => {
                    if error.kind() == io::ErrorKind::InvalidData {
                        let response = Reply::from(StatusCode::BadRequest).into_bytes(None, None);
                        _ = self.sink.queue.send(Outgoing::Message(response)).await;
                    }
                    return End::ReadFailed(error);
                }
                Err(_) => return End::TimedOut,
            };

            let wants_udp = self.releases_for_udp
                && self.session_id().is_none()
                && udp::client_ports(&request).is_some();
            if wants_udp || self.needs_new_authorization(&request) {
                bytes.extend_from_slice(buffer);
                *buffer = bytes;
                return End::Released;
            }
            if let Err(end) = self.handle(&request).await {
                return end;
            }
        }
    }

    fn unsubscribe(&mut self) {
        if let (Some(lease), Some(id)) = (&self.lease, self.subscription.take()) {
            lease.channel.leave(id);
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}

async fn upstream_ended(lease: Option<&Lease>) {
    match lease {
        Some(lease) => lease.channel.closed.cancelled().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
