//! The front end for a relaying distribution node. The agent's resolver passes MediaMTX's source connections here. Each
//! stream is read directly from its owner, and moves without a gap when the owner changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_ai_client::{Connector, Credentials, Follow, Owner, StreamConfig};
use mtxfleet_wire::{NodeId, StreamName};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::channel::Audience;
use crate::session;
use crate::streams::{StreamStatus, Streams, StreamsSettings, Totals};

/// MediaMTX already keeps a stream open after its last viewer, so this only needs to cover a restart of the source.
const LINGER: Duration = Duration::from_secs(5);

/// MediaMTX gives a source 10 s to answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);

/// After this long without a response, the connection to the owner is retried.
const LEG_TIMEOUT: Duration = Duration::from_secs(4);

/// MediaMTX closes a source after 10 s of silence, so retrying for much longer would serve no one.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// The node that the streams are pulled for.
    pub node: NodeId,
    /// The credentials for the owners' MediaMTX.
    pub credentials: Option<Credentials>,
    /// Opens the connections to owners. Without it, plain TCP is used.
    pub connector: Option<Arc<dyn Connector>>,
    /// The maximum number of connections. Each carries one stream.
    pub max_streams: usize,
}

/// Returns a receiver that tracks a stream's owner, or `None` if no usable owner is known.
pub type Find = dyn Fn(&StreamName) -> Option<watch::Receiver<Option<Owner>>> + Send + Sync;

/// The streams that an agent relays to its MediaMTX. Dropping it closes all of them.
#[derive(Debug)]
pub struct Source {
    streams: Arc<Streams>,
    permits: Arc<Semaphore>,
}

/// Reserves a slot for one connection.
#[derive(Debug)]
pub struct ReaderPermit(OwnedSemaphorePermit);

impl Source {
    /// Opens nothing and needs no Tokio runtime until the first connection is adopted.
    pub fn new(config: SourceConfig, find: Box<Find>) -> Self {
        let permits = Arc::new(Semaphore::new(config.max_streams.min(Semaphore::MAX_PERMITS)));
        let SourceConfig { node, credentials, connector, max_streams } = config;
        let upstream = move |stream: &StreamName| {
            let follow = Follow { owner: find(stream)?, node: node.clone() };
            Some(StreamConfig {
                open_timeout: OPEN_TIMEOUT,
                leg_timeout: LEG_TIMEOUT,
                give_up_after: Some(GIVE_UP_AFTER),
                connector: connector.clone(),
                ..StreamConfig::following(stream.as_str(), follow, credentials.clone())
            })
        };
        // Lingering streams have no connection, so there can be more streams than connections.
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
        Self { streams: Streams::new(settings), permits }
    }

    /// Returns `None` if the connection limit is reached.
    pub fn permit(&self) -> Option<ReaderPermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok().map(ReaderPermit)
    }

    /// Serves a connection in a new task. `read` holds the bytes that were already read from it.
    pub fn adopt(&self, permit: ReaderPermit, socket: TcpStream, read: &[u8]) {
        session::spawn(&self.streams, permit.0, socket, BytesMut::from(read));
    }

    /// Whether any connection or upstream is open.
    pub fn is_in_use(&self) -> bool {
        !self.streams.tasks.is_empty()
    }

    /// The open streams, sorted by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    pub fn totals(&self) -> Totals {
        self.streams.totals()
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.streams.shutdown.cancel();
    }
}

#[cfg(test)]
mod tests;
