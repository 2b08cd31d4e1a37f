//! The front end for `mtxfleet relay`: a local RTSP server, without authentication, for programs
//! that cannot use the worker library.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::unavailable;
use mtxfleet_reader::{MetricsListener, StreamConfig};
use mtxfleet_rtsp::message::read_raw;
use mtxfleet_wire::StreamName;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::channel::Audience;
use crate::session;
use crate::streams::{StreamStatus, Streams, StreamsSettings};

/// The maximum length of a worker ID.
const MAX_WORKER_ID_LEN: usize = 128;

/// The delay after `accept` fails. Without it the loop would spin while no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a viewer that will be refused may take to send its request. The next constant limits
/// how many such viewers the relay waits for at a time.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_PENDING_REFUSALS: usize = 64;

/// The settings of a relay, a local RTSP server for the fleet's streams. Start from
/// [`RelayConfig::new`] and change fields as needed.
#[derive(Debug, Clone)]
pub struct RelayConfig {
    /// The address that viewers connect to.
    pub listen: SocketAddr,
    /// The template for each stream's connection to the fleet (its upstream). The relay fills in
    /// `stream` and `worker`.
    pub upstream: StreamConfig,
    /// The prefix of the worker IDs under which the relay reads streams, as in `PREFIX.STREAM`.
    /// Every relay of a fleet needs its own prefix.
    pub worker_prefix: String,
    /// How long the relay keeps reading a stream from the fleet after its last viewer has left.
    pub linger: Duration,
    /// The maximum number of open streams.
    pub max_streams: usize,
    /// The maximum number of viewer connections.
    pub max_connections: usize,
    /// If set, frames are skipped so that a slow viewer is never further behind than this, and
    /// recordings are not read. Otherwise a viewer gets every frame that fits into its queue.
    pub latest: Option<Duration>,
    /// The address of the Prometheus endpoint, if there is to be one.
    pub metrics: Option<SocketAddr>,
}

impl RelayConfig {
    /// Creates a configuration with the defaults: at most 64 streams and 256 connections, no
    /// metrics endpoint, and streams that stay open for 10 s after their last viewer.
    pub fn new(
        listen: SocketAddr,
        upstream: StreamConfig,
        worker_prefix: impl Into<String>,
    ) -> Self {
        Self {
            listen,
            upstream,
            worker_prefix: worker_prefix.into(),
            linger: Duration::from_secs(10),
            max_streams: 64,
            max_connections: 256,
            latest: None,
            metrics: None,
        }
    }

    fn of_stream(&self, stream: &StreamName) -> StreamConfig {
        StreamConfig {
            stream: stream.as_str().to_owned(),
            worker: worker(&self.worker_prefix, stream),
            // Recorded frames are old, so a viewer of the latest frames must not get them.
            recordings: self.upstream.recordings && self.latest.is_none(),
            ..self.upstream.clone()
        }
    }
}

/// Why a relay could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the settings for reading from the fleet are invalid")]
    Upstream(#[source] mtxfleet_reader::Error),
    #[error("cannot listen on {0}; choose another address")]
    Listen(SocketAddr, #[source] std::io::Error),
}

/// A running relay. Dropping it stops it. [`Relay::stop`] also waits until its connections to the
/// fleet are closed.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    streams: Arc<Streams>,
    metrics: Option<MetricsListener>,
}

impl Relay {
    /// Starts listening. A stream is read from the fleet only once a viewer asks for it.
    ///
    /// # Errors
    ///
    /// Fails if the upstream configuration is invalid or an address cannot be bound.
    pub async fn start(config: RelayConfig) -> Result<Self, Error> {
        let probe = StreamConfig {
            stream: "any".to_owned(),
            worker: format!("{}.any", config.worker_prefix),
            ..config.upstream.clone()
        };
        probe.check().map_err(Error::Upstream)?;

        let listener = listening(config.listen, TcpListener::bind(config.listen).await)?;
        let address = listening(config.listen, listener.local_addr())?;
        if !address.ip().is_loopback() {
            tracing::warn!(%address, "anyone who can reach this address can read every stream, because the relay has \
                 no authentication");
        }

        let RelayConfig {
            linger,
            max_streams,
            max_connections,
            latest,
            metrics,
            ..
        } = config;
        let upstream = Box::new(move |stream: &StreamName| Some(config.of_stream(stream)));
        let streams = Streams::new(StreamsSettings {
            upstream,
            linger,
            max_streams,
            latest,
            audience: Audience::Viewers,
            waits_for_camera: false,
        });

        let metrics = match metrics {
            Some(listen) => {
                let streams = Arc::clone(&streams);
                let page = move || streams.metrics();
                let listener = listening(listen, MetricsListener::start(listen, page).await)?;
                if !listener.address().ip().is_loopback() {
                    tracing::warn!(address = %listener.address(), "anyone who can reach this address can see the names of all streams");
                }
                Some(listener)
            }
            None => None,
        };

        let accepting = accept(listener, Arc::clone(&streams), max_connections);
        streams.tasks.spawn(
            streams
                .shutdown
                .clone()
                .run_until_cancelled_owned(accepting),
        );
        Ok(Self {
            address,
            streams,
            metrics,
        })
    }

    /// The RTSP address, with the actual port if port 0 was configured.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(MetricsListener::address)
    }

    /// The open streams, sorted by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    /// Disconnects the viewers and closes the connections to the fleet with TEARDOWN. This takes a
    /// few seconds at most.
    pub async fn stop(self) {
        self.streams.shutdown.cancel();
        self.streams.tasks.close();
        self.streams.tasks.wait().await;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.streams.shutdown.cancel();
    }
}

fn listening<T>(at: SocketAddr, listening: std::io::Result<T>) -> Result<T, Error> {
    listening.map_err(|error| Error::Listen(at, error))
}

/// Accepts viewers until the future is dropped.
pub(crate) async fn accept(listener: TcpListener, streams: Arc<Streams>, max: usize) {
    let permits = Arc::new(Semaphore::new(max.min(Semaphore::MAX_PERMITS)));
    let refusals = Arc::new(Semaphore::new(MAX_PENDING_REFUSALS));
    loop {
        let (socket, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; if file descriptors ran out, raise `ulimit -n`");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        match Arc::clone(&permits).try_acquire_owned() {
            Ok(permit) => {
                session::spawn(&streams, permit, socket, BytesMut::new());
            }
            Err(_) => {
                tracing::warn!(%peer, max, "refused a viewer because the connection limit is reached");
                tokio::spawn(refuse(
                    socket,
                    Arc::clone(&refusals).try_acquire_owned().ok(),
                ));
            }
        }
    }
}

/// Answers with 503. With a `permit` it first waits for the request, so that the response can
/// repeat the `CSeq`.
async fn refuse(mut socket: TcpStream, permit: Option<OwnedSemaphorePermit>) {
    let mut buffer = BytesMut::new();
    let wait = if permit.is_some() {
        REFUSAL_TIMEOUT
    } else {
        Duration::ZERO
    };
    let request = tokio::time::timeout(wait, read_raw(&mut socket, &mut buffer)).await;
    let request = if let Ok(Ok(Some((_, bytes)))) = request {
        bytes
    } else {
        buffer
    };

    _ = socket.write_all(&unavailable(&request)).await;
}

/// Returns the worker ID for one stream, such as `relay-1.site~cam1`. Worker IDs cannot contain
/// slashes.
pub fn worker(prefix: &str, stream: &StreamName) -> String {
    let all = format!("{prefix}.{}", stream.as_str().replace('/', "~"));
    all.chars().take(MAX_WORKER_ID_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_for_the_latest_frames_reads_no_recordings() {
        let upstream = StreamConfig::new("", "", "rtsp://127.0.0.1:1", "lab");
        let config = RelayConfig::new(([127, 0, 0, 1], 0).into(), upstream, "relay-1");
        let newest = RelayConfig {
            latest: Some(Duration::from_secs(2)),
            ..config.clone()
        };
        let cam1 = StreamName::new("cam1").expect("a name");
        assert!(config.of_stream(&cam1).recordings && !newest.of_stream(&cam1).recordings);
    }

    #[test]
    fn every_stream_gets_a_valid_worker_id() {
        for stream in ["cam1", "site/cam1", &"x".repeat(256)] {
            let stream = StreamName::new(stream).expect("a name");
            mtxfleet_wire::WorkerId::new(worker("relay-1", &stream)).expect("a worker id");
        }
    }
}
