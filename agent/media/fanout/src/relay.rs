//! The outside: configuration, the listener, status and end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_ai_client::{MetricsListener, StreamConfig};
use mtxfleet_wire::StreamName;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::session;
use crate::streams::{StreamStatus, Streams, StreamsSettings};

/// A worker id has no more characters than this.
const LONGEST_WORKER: usize = 128;

/// After an error of `accept` that comes back at once (no file descriptor is left).
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// Begin with [`RelayConfig::new`] and change fields as needed.
#[derive(Debug, Clone)]
pub struct RelayConfig {
    /// Where local readers connect.
    pub listen: SocketAddr,
    /// How every stream is opened; `stream`, `worker` and `rtp_packets` are filled in for each.
    pub upstream: StreamConfig,
    /// Streams are read as worker `PREFIX.STREAM`. Two relays of a fleet must not share it.
    pub worker_prefix: String,
    /// How long an upstream stays open after its last reader has left.
    pub linger: Duration,
    /// Streams open at a time.
    pub max_streams: usize,
    /// Connections of readers at a time.
    pub max_connections: usize,
    /// Newest first: a reader that is slower than its camera has frames left out, so that what it is sent is at most so old. It
    /// goes on at keyframes, and no recordings are read. `None`: it gets every frame for which there is room, however late.
    pub latest: Option<Duration>,
    /// Where Prometheus finds the figures of the relay and its upstreams; `None`: nowhere.
    pub metrics: Option<SocketAddr>,
}

impl RelayConfig {
    /// 10 s of lingering, 64 streams, 256 connections, no page of figures.
    pub fn new(listen: SocketAddr, upstream: StreamConfig, worker_prefix: impl Into<String>) -> Self {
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
            rtp_packets: true,
            // What is recorded is old, and would go out as new.
            recordings: self.upstream.recordings && self.latest.is_none(),
            ..self.upstream.clone()
        }
    }
}

/// Why a relay cannot start. Nothing is left running then.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the relay cannot read from the fleet as it is configured")]
    Upstream(#[source] mtxfleet_ai_client::Error),
    #[error("cannot listen on {0}; choose another address")]
    Listen(SocketAddr, #[source] std::io::Error),
}

/// A relay that runs. Dropping it ends it; [`Relay::stop`] also waits until upstreams are closed.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    streams: Arc<Streams>,
    metrics: Option<MetricsListener>,
}

impl Relay {
    /// Listens, and opens upstreams as readers come.
    ///
    /// # Errors
    /// When the configuration of the upstream is not valid, or an address cannot be listened on.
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
            tracing::warn!(%address, "whoever reaches this address can read every stream: the relay asks for no password");
        }
        let RelayConfig { linger, max_streams, max_connections, latest, metrics, .. } = config;
        let upstream = Box::new(move |stream: &StreamName| Some(config.of_stream(stream)));
        let streams = Streams::new(StreamsSettings { upstream, linger, max_streams, latest, waits: false });
        let metrics = match metrics {
            Some(listen) => {
                let streams = Arc::clone(&streams);
                let page = move || streams.metrics();
                let listener = listening(listen, MetricsListener::start(listen, page).await)?;
                if !listener.address().ip().is_loopback() {
                    tracing::warn!(address = %listener.address(), "whoever reaches this address sees the names of all streams");
                }
                Some(listener)
            }
            None => None,
        };
        let accepting = accept(listener, Arc::clone(&streams), max_connections);
        streams.tasks.spawn(streams.shutdown.clone().run_until_cancelled_owned(accepting));
        Ok(Self { address, streams, metrics })
    }

    /// Where it listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where the figures are.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(MetricsListener::address)
    }

    /// Streams that are open, by name.
    pub fn status(&self) -> Vec<StreamStatus> {
        self.streams.status()
    }

    /// Cuts the readers off and closes the upstreams, with TEARDOWN; a few seconds at most.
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

/// Does not end.
pub(crate) async fn accept(listener: TcpListener, streams: Arc<Streams>, max: usize) {
    let places = Arc::new(Semaphore::new(max.min(Semaphore::MAX_PERMITS)));
    loop {
        let (socket, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted; if files ran out, raise `ulimit -n`");
                tokio::time::sleep(ACCEPT_AGAIN).await;
                continue;
            }
        };
        match Arc::clone(&places).try_acquire_owned() {
            Ok(place) => {
                session::spawn(&streams, place, socket, BytesMut::with_capacity(16 * 1024));
            }
            Err(_) => {
                tracing::warn!(%peer, max, "refused: as many readers as are allowed are connected");
                refuse(socket).await;
            }
        }
    }
}

/// The answer fits into the socket's empty buffer, so this does not wait.
async fn refuse(mut socket: TcpStream) {
    let _ = socket.write_all(b"RTSP/1.0 503 Service Unavailable\r\n\r\n").await;
}

/// `relay-1.site~cam1`: one worker for each stream. Worker ids have no slash.
pub fn worker(prefix: &str, stream: &StreamName) -> String {
    let all = format!("{prefix}.{}", stream.as_str().replace('/', "~"));
    all.chars().take(LONGEST_WORKER).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_wants_the_newest_frames_gets_none_of_a_recording() {
        let upstream = StreamConfig::new("", "", "rtsp://127.0.0.1:1", "lab");
        let config = RelayConfig::new(([127, 0, 0, 1], 0).into(), upstream, "relay-1");
        let newest = RelayConfig { latest: Some(Duration::from_secs(2)), ..config.clone() };
        let cam1 = StreamName::new("cam1").expect("a name");
        assert!(config.of_stream(&cam1).recordings && !newest.of_stream(&cam1).recordings);
    }

    #[test]
    fn each_stream_has_a_worker_id_that_is_valid() {
        for stream in ["cam1", "site/cam1", &"x".repeat(256)] {
            let stream = StreamName::new(stream).expect("a name");
            mtxfleet_wire::WorkerId::new(worker("relay-1", &stream)).expect("a worker id");
        }
    }
}
