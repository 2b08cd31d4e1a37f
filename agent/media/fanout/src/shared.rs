//! The relay for a load balancer: connections that it lets in, each to one stream, whose readers wait for a camera that is away.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_rtsp::{HandoverConnection, HandoverKind, Socket, Successor, plain_fd};
use mtxfleet_wire::StreamName;
use tokio::net::TcpStream;

use crate::message::MessageReader;
use crate::session::{self, Movable, Opened};
use crate::streams::{JoinError, Lease, StreamStatus, Streams, StreamsSettings, Totals, Upstream};
use crate::unread::Unread;

pub struct SharedConfig {
    /// How a stream is opened; `None` when it cannot be.
    pub upstream: Box<Upstream>,
    /// How long an upstream stays open after its last reader has left.
    pub linger: Duration,
    /// Streams open at a time.
    pub max_streams: usize,
    pub successor: Successor,
}

impl std::fmt::Debug for SharedConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedConfig").field("max_streams", &self.max_streams).finish_non_exhaustive()
    }
}

/// Dropping it ends every stream.
#[derive(Debug)]
pub struct Shared {
    streams: Arc<Streams>,
    successor: Successor,
}

/// A stream that is open for one viewer.
#[derive(Debug)]
pub struct Joined(Lease);

impl Joined {
    /// Tracks that its readers get.
    pub fn tracks(&self) -> usize {
        self.0.channel.tracks.len()
    }
}

/// One who was let in.
#[derive(Debug)]
pub struct Viewer {
    /// The connection's two ends, own and other.
    pub ends: (SocketAddr, SocketAddr),
    /// It would rather skip frames than be later than this; `None`: it gets every frame for which there is room.
    pub latest: Option<Duration>,
    /// By which a successor lets him in.
    pub errand: HandoverKind,
}

impl Shared {
    pub fn new(config: SharedConfig) -> Self {
        let SharedConfig { upstream, linger, max_streams, successor } = config;
        let settings = StreamsSettings { upstream, linger, max_streams, latest: None, waits: true };
        Self { streams: Streams::new(settings), successor }
    }

    /// To be called for a connection as soon as it is there.
    pub fn prepare(socket: &TcpStream) {
        session::prepare(socket);
    }

    /// A stream, as soon as it delivers. May be dropped while it waits.
    ///
    /// # Errors
    /// [`JoinError`].
    pub async fn join(&self, stream: &StreamName) -> Result<Joined, JoinError> {
        self.streams.join(stream).await.map(Joined)
    }

    /// Serves the viewer this stream, and no other, until the connection ends or the successor has it. `read` was read of it already, from
    /// the request on that is to be answered.
    pub async fn serve(&self, joined: Joined, viewer: Viewer, socket: Socket, read: BytesMut) {
        self.go_on(Opened::new(Arc::clone(&self.streams), Some(joined.0)), viewer, socket, read).await;
    }

    /// The same for one whom the process before this one has served.
    ///
    /// # Errors
    /// When he stays there.
    pub async fn take_over(&self, joined: Joined, viewer: Viewer, call: HandoverConnection) -> io::Result<()> {
        let mut opened = Opened::new(Arc::clone(&self.streams), Some(joined.0));
        let (socket, read) = opened.take_over(call).await?;
        self.go_on(opened, viewer, Socket::Left(socket), read).await;
        Ok(())
    }

    async fn go_on(&self, opened: Opened, viewer: Viewer, socket: Socket, read: BytesMut) {
        let Viewer { ends: (own, peer), latest, errand } = viewer;
        let latest = latest.map(|latest| (latest, Unread::new(own, peer)));
        let plain = plain_fd(&socket).and_then(|socket| socket.try_clone_to_owned().ok());
        let movable = plain.map(|socket| Movable { successor: self.successor.clone(), errand, socket });
        let (from, to) = tokio::io::split(socket);
        opened.serve(MessageReader::after(read, from), to, Some(peer), latest, movable).await;
    }

    /// Streams that are open, by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    /// Since the start.
    pub fn totals(&self) -> Totals {
        self.streams.totals()
    }

    /// For Prometheus: the same figures as `mtxfleet relay` has.
    pub fn metrics(&self) -> String {
        self.streams.metrics()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.streams.shutdown.cancel();
    }
}
