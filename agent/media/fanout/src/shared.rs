//! The front end for `mtxfleet balancer`. The balancer authenticates each viewer for one stream and
//! then passes the connection here. Viewers stay connected while their camera is offline.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::transfer::ClientHandle;
use mtxfleet_connections::{HandoverConnection, Introduction, KeyframeClock, Successor, udp};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::parse;
use mtxfleet_rtsp::sdp::Description;
use mtxfleet_wire::StreamName;
use rtsp_types::Message;
use tokio::net::TcpStream;

use crate::channel::Audience;
use crate::session::{self, Connection, Movable};
use crate::streams::{JoinError, Lease, StreamStatus, Streams, StreamsSettings, Totals, Upstream};
use crate::unread::Unread;

/// How long the balancer's connection to a node may take to notice that the camera has reconnected
/// with different tracks.
const TRACK_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct SharedConfig {
    pub upstream: Box<Upstream>,
    /// How long the balancer keeps reading a stream from the fleet after its last viewer has left.
    pub linger: Duration,
    /// The maximum number of open streams.
    pub max_streams: usize,
    pub successor: Successor,
}

impl std::fmt::Debug for SharedConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedConfig")
            .field("max_streams", &self.max_streams)
            .finish_non_exhaustive()
    }
}

/// The streams that a balancer's viewers share. Dropping it closes all of them.
#[derive(Debug)]
pub struct Shared {
    streams: Arc<Streams>,
    successor: Successor,
}

/// Keeps a stream open for one viewer.
#[derive(Debug)]
pub struct Joined(Lease);

/// An authenticated viewer.
#[derive(Debug, Clone)]
pub struct Viewer {
    /// The local and the remote address of the connection.
    pub ends: (SocketAddr, SocketAddr),
    /// If set, frames are skipped so that the viewer is never further behind than this.
    pub latest: Option<Duration>,
    /// The message that is sent to a new balancer process during a handover. The new process uses
    /// it to admit this viewer.
    pub handover: Introduction,
    /// The balancer's RTP port, if the viewer may use UDP.
    pub udp_port: Option<u16>,
}

impl Shared {
    pub fn new(config: SharedConfig) -> Self {
        let SharedConfig {
            upstream,
            linger,
            max_streams,
            successor,
        } = config;
        let audience = Audience::Viewers;
        let settings = StreamsSettings {
            upstream,
            linger,
            max_streams,
            latest: None,
            audience,
            waits_for_camera: true,
        };

        Self {
            streams: Streams::new(settings),
            successor,
        }
    }

    /// Sets the socket options for a viewer. Call it as soon as a connection is accepted.
    pub fn prepare(socket: &TcpStream) {
        session::prepare(socket);
    }

    /// Waits until the stream is open. Cancel-safe.
    ///
    /// `sdp` is the description that a node has just sent to the viewer. If the stream is already
    /// open with different tracks, its connection to the node is about to end, so the stream is
    /// opened again.
    ///
    /// # Errors
    ///
    /// Returns a [`JoinError`] if the stream cannot be opened or too many streams are open.
    pub async fn join(
        &self,
        stream: &StreamName,
        sdp: Option<&Description>,
    ) -> Result<Joined, JoinError> {
        let lease = self.streams.join(stream).await?;
        if sdp.is_none_or(|sdp| lease.channel.has_tracks_of(sdp)) {
            return Ok(Joined(lease));
        }
        let closed =
            tokio::time::timeout(TRACK_CHANGE_TIMEOUT, lease.channel.closed.cancelled()).await;
        closed.map_err(|_| JoinError::TracksDiffer)?;
        self.streams.join(stream).await.map(Joined)
    }

    /// Serves the joined stream to the viewer. `buffer` starts with the request that is to be
    /// answered first.
    ///
    /// Returns the connection and its unanswered bytes if the viewer sends TEARDOWN or asks for
    /// another stream. Returns `None` if the connection has ended or was handed over to a new
    /// process.
    pub async fn serve(
        &self,
        joined: Joined,
        viewer: Viewer,
        socket: Socket,
        buffer: BytesMut,
    ) -> Option<(Socket, BytesMut)> {
        let udp_port = viewer.udp_port.filter(|_| matches!(socket, Socket::Tcp(_)));
        let stream = joined.0.stream.clone();
        let mut connection = Connection::new(Arc::clone(&self.streams), Some(joined.0));
        connection.release_for_udp(udp_port.is_some());
        let (socket, buffer) = self.run(connection, viewer.clone(), socket, buffer).await?;

        let wants_udp = matches!(parse(&buffer), Ok(Some((Message::Request(request), _))) if udp::client_ports(&request).is_some());
        let Some(port) = udp_port.filter(|_| wants_udp) else {
            return Some((socket, buffer));
        };
        let connection = Connection::new(
            Arc::clone(&self.streams),
            Some(self.join(&stream, None).await.ok()?.0),
        );
        self.run(
            connection,
            viewer,
            udp::bridge(socket, buffer, port).ok()?,
            BytesMut::new(),
        )
        .await
    }

    /// Like [`Self::serve`], for a viewer that the previous process hands over.
    ///
    /// # Errors
    /// Fails if the handover fails. The viewer then stays with the previous process.
    pub async fn take_over(
        &self,
        joined: Joined,
        viewer: Viewer,
        call: HandoverConnection,
    ) -> io::Result<Option<(Socket, BytesMut)>> {
        let mut connection = Connection::new(Arc::clone(&self.streams), Some(joined.0));
        let (socket, buffer) = connection.take_over(call).await?;
        Ok(self.run(connection, viewer, socket, buffer).await)
    }

    async fn run(
        &self,
        connection: Connection,
        viewer: Viewer,
        socket: Socket,
        buffer: BytesMut,
    ) -> Option<(Socket, BytesMut)> {
        let Viewer {
            ends: (own, peer),
            latest,
            handover,
            ..
        } = viewer;
        let latest = latest.map(|latest| (latest, Unread::new(own, peer)));
        let movable = ClientHandle::from_socket(&socket).map(|client| Movable {
            successor: self.successor.clone(),
            introduction: handover,
            client,
        });
        connection
            .serve(socket, buffer, peer, latest, movable)
            .await
    }

    /// Closes each stream that is open now as soon as it has no viewers.
    pub fn stop_lingering(&self) {
        self.streams.close_unused.notify_waiters();
    }

    pub fn upstreams(&self) -> Vec<crate::OpenUpstream> {
        self.streams.upstreams()
    }

    /// The open streams, sorted by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    /// Returns the predictor of an open stream's next keyframe, which a drain uses to time the
    /// disconnection of viewers.
    pub fn keyframes(&self, stream: &StreamName) -> Option<KeyframeClock> {
        self.streams.keyframes(stream)
    }

    pub fn totals(&self) -> Totals {
        self.streams.totals()
    }

    /// Returns the same Prometheus metrics that `mtxfleet relay` exports.
    pub fn metrics(&self) -> String {
        self.streams.metrics()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.streams.shutdown.cancel();
    }
}
