//! The relay as a media server's own source: connections that a resolver hands over, streams that are read from their
//! owners, and followed when these change.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_ai_client::{Connector, Credentials, Follow, Owner, StreamConfig};
use mtxfleet_wire::{NodeId, StreamName};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::session;
use crate::streams::{StreamStatus, Streams, StreamsSettings, Totals};

/// MediaMTX keeps a stream for a while after its last reader itself; this is for one that is started again.
const LINGER: Duration = Duration::from_secs(5);

/// MediaMTX gives a source 10 s to answer.
const OPEN_WITHIN: Duration = Duration::from_secs(8);

/// An owner that does not answer, as one whose machine is gone, is asked again, or the next one is.
const LEG_TIMEOUT: Duration = Duration::from_secs(4);

/// MediaMTX ends a source that sends nothing for 10 s; nothing is read for nobody much longer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// For whom streams are pulled.
    pub node: NodeId,
    /// For the owners' servers.
    pub credentials: Option<Credentials>,
    /// How they are reached (as they are named).
    pub entrance: Option<Arc<dyn Connector>>,
    /// Connections, each of one stream, at a time.
    pub max_streams: usize,
}

/// Where a stream is; `None` when nobody knows, or may be asked for it.
pub type Find = dyn Fn(&StreamName) -> Option<watch::Receiver<Option<Owner>>> + Send + Sync;

/// Dropping it ends every stream.
#[derive(Debug)]
pub struct Source {
    streams: Arc<Streams>,
    places: Arc<Semaphore>,
}

/// Room for one connection.
#[derive(Debug)]
pub struct ReaderPermit(OwnedSemaphorePermit);

impl Source {
    /// Nothing is opened before a connection comes. Needs a tokio runtime only then.
    pub fn new(config: SourceConfig, find: Box<Find>) -> Self {
        let places = Arc::new(Semaphore::new(config.max_streams.min(Semaphore::MAX_PERMITS)));
        let SourceConfig { node, credentials, entrance, max_streams } = config;
        let upstream = move |stream: &StreamName| {
            let follow = Follow { owner: find(stream)?, node: node.clone() };
            Some(StreamConfig {
                open_timeout: OPEN_WITHIN,
                leg_timeout: LEG_TIMEOUT,
                give_up_after: Some(GIVE_UP_AFTER),
                connector: entrance.clone(),
                ..StreamConfig::following(stream.as_str(), follow, credentials.clone())
            })
        };
        // A stream that lingers has no connection any more.
        let max_streams = max_streams.saturating_mul(2);
        let upstream = Box::new(upstream);
        let settings = StreamsSettings { upstream, linger: LINGER, max_streams, latest: None, waits: false };
        Self { streams: Streams::new(settings), places }
    }

    /// `None` when as many connections as are allowed are served.
    pub fn place(&self) -> Option<ReaderPermit> {
        Arc::clone(&self.places).try_acquire_owned().ok().map(ReaderPermit)
    }

    /// Serves a connection of which `read` was read already, in a task of its own.
    pub fn adopt(&self, place: ReaderPermit, socket: TcpStream, read: &[u8]) {
        session::spawn(&self.streams, place.0, socket, BytesMut::from(read));
    }

    /// Whether somebody is served, or waits for a stream to open.
    pub fn is_in_use(&self) -> bool {
        !self.streams.tasks.is_empty()
    }

    /// Streams that are open, by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    /// Since the start.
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
