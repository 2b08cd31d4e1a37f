//! The front end for a relaying distribution node. The node's relay process passes MediaMTX's
//! source connections here. Each stream is read directly from its owner, and moves without a gap
//! when the owner changes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::transfer::ClientHandle;
use mtxfleet_connections::{HandoverConnection, HandoverKind, Successor};
use mtxfleet_reader::{Connector, Follow, Owner, StreamConfig};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::{NodeId, StreamName};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::channel::Audience;
use crate::session::{self, Connection, Movable};
use crate::streams::{Streams, StreamsSettings, Totals};

/// How long a stream stays open after MediaMTX has disconnected. MediaMTX already keeps its source
/// open for a while after its last viewer leaves, so this only needs to cover a restart of that
/// source.
const LINGER: Duration = Duration::from_secs(5);

/// The timeout for opening a stream. It is below the 10 s that MediaMTX gives a source to answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// If the ingestion node that has a stream does not respond for this long, the connection to it is
/// retried.
const LEG_TIMEOUT: Duration = Duration::from_secs(4);

/// How long to keep reconnecting to a stream's owner. MediaMTX closes a source after 10 s without
/// data, so retrying for much longer would not help.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// The node that the streams are pulled for.
    pub node: NodeId,
    /// Opens the connections to ingestion nodes. Without it, plain TCP is used, without
    /// credentials.
    pub connector: Option<Arc<dyn Connector>>,
    /// The maximum number of streams that MediaMTX reads.
    pub max_streams: usize,
}

/// A function that looks up the ingestion node that has a stream. It returns a receiver that
/// follows changes of that node, or `None` if no usable node is known.
pub type Find = dyn Fn(&StreamName) -> Option<watch::Receiver<Option<Owner>>> + Send + Sync;

/// The streams that a node relays to its MediaMTX. Dropping it closes all of them.
#[derive(Debug)]
pub struct Source {
    streams: Arc<Streams>,
}

impl Source {
    /// Creates the relay's source. It opens no stream and needs no Tokio runtime until the first
    /// connection is served.
    pub fn new(config: SourceConfig, find: Box<Find>) -> Self {
        let SourceConfig {
            node,
            connector,
            max_streams,
        } = config;
        let upstream = move |stream: &StreamName| {
            let follow = Follow {
                owner: find(stream)?,
                node: node.clone(),
            };
            Some(StreamConfig {
                open_timeout: OPEN_TIMEOUT,
                leg_timeout: LEG_TIMEOUT,
                give_up_after: Some(GIVE_UP_AFTER),
                connector: connector.clone(),
                ..StreamConfig::following(stream.as_str(), follow, None)
            })
        };

        // A stream stays open for a while after its connection has closed, so there can be more
        // streams than connections.
        let max_streams = max_streams.saturating_mul(2);
        let upstream = Box::new(upstream);
        let settings = StreamsSettings {
            upstream,
            linger: LINGER,
            max_streams,
            latest: None,
            audience: Audience::MediaMtx,
            waits_for_camera: false,
        };

        Self {
            streams: Streams::new(settings),
        }
    }

    /// Serves a connection until it ends, or until `successor` has taken it over with the message
    /// `kind`. `read` holds the bytes that were already read from it.
    pub async fn serve(
        &self,
        socket: TcpStream,
        read: &[u8],
        successor: Successor,
        kind: HandoverKind,
    ) {
        session::prepare(&socket);
        run(
            Connection::new(Arc::clone(&self.streams), None),
            Socket::Tcp(socket),
            read.into(),
            successor,
            kind,
        )
        .await;
    }

    /// Like [`Self::serve`], for a connection that the previous process hands over.
    ///
    /// # Errors
    /// Fails if the handover fails. The connection then stays with the previous process.
    pub async fn take_over(
        &self,
        stream: &StreamName,
        previous: HandoverConnection,
        successor: Successor,
        kind: HandoverKind,
    ) -> io::Result<()> {
        let lease = self.streams.join(stream).await.map_err(io::Error::other)?;
        let mut connection = Connection::new(Arc::clone(&self.streams), Some(lease));
        let (socket, read) = connection.take_over(previous).await?;
        run(connection, socket, read, successor, kind).await;
        Ok(())
    }

    /// Closes the stream if it has been open for at least `age`.
    pub fn end(&self, stream: &str, age: Duration) {
        for upstream in self.streams.upstreams() {
            if upstream.stream.as_str() == stream && upstream.age >= age {
                upstream.close.cancel();
            }
        }
    }

    pub fn totals(&self) -> Totals {
        self.streams.totals()
    }
}

async fn run(
    connection: Connection,
    socket: Socket,
    read: BytesMut,
    successor: Successor,
    kind: HandoverKind,
) {
    let Some(client) = ClientHandle::from_socket(&socket) else {
        return;
    };
    let peer = client.ends.peer;
    let movable = Movable {
        successor,
        introduction: kind.into(),
        client,
    };
    connection
        .serve(socket, read, peer, None, Some(movable))
        .await;
}

impl Drop for Source {
    fn drop(&mut self) {
        self.streams.shutdown.cancel();
    }
}

#[cfg(test)]
mod tests;
