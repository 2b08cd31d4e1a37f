//! A mock MediaMTX server, for machines where the real one is not available.
//!
//! It reads the same `mediamtx.yml` and serves RTSP over TCP (publishing, reading, and pulling on
//! demand with redirects), the parts of the control API and metrics that the agent uses, and a
//! rolling video recording. It imitates MediaMTX 1.20.1, and `tests/contract` runs the same tests
//! against both servers.
//!
//! It does not support other protocols, UDP, audio recording, TLS modes other than
//! `rtspEncryption: optional`, reloading anything but users, API changes to anything but paths,
//! hooks, splitting of large RTP packets, or jitter and loss metrics.
//!
//! ```text
//!  publisher --> session --+                         +--> reader's queue --> session --> reader
//!                          +--> path --> stream -----+
//!  source <----- pull -----+                         +--> reader's queue --> session --> reader
//!                            ^        api, metrics: list the paths and sessions
//! ```
//!
//! Everything runs on one thread. Locks are held briefly and never across an `await`. Connections,
//! messages, tracks and queues all have fixed limits.

pub mod config;
mod media;
mod message;
mod paths;
mod pull;
mod recording;
mod session;
mod stream;

mod api;
mod metrics;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::{net::TcpListener, sync::Semaphore};
use tokio_rustls::TlsAcceptor;

use config::Config;
use paths::Server;

pub use pull::STALLED;

/// The maximum number of concurrent RTSP connections. Further clients wait in the listen queue.
const MAX_CONNECTIONS: usize = 2_000;

/// The pause after a failed accept, which avoids a busy loop when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The version that `/v3/info` reports: the imitated release, with a suffix that marks the mock.
pub const VERSION: &str = "v1.20.1-standin";

/// Runs the server until an error occurs.
///
/// # Errors
///
/// Fails if an address cannot be bound.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let rtsp = listen("rtspAddress", &config.rtsp_address).await?;
    let rtsps = match config.rtsps.clone() {
        Some((address, files)) => Some((
            listen("rtspsAddress", &address).await?,
            files.acceptor().map_err(anyhow::Error::msg)?,
        )),
        None => None,
    };
    let api = listen_if("apiAddress", config.api_address.as_deref()).await?;
    let metrics = listen_if("metricsAddress", config.metrics_address.as_deref()).await?;
    let playback = listen_if("playbackAddress", config.playback_address.as_deref()).await?;
    for protocol in config.unserved() {
        tracing::warn!(
            "{protocol} is enabled in the configuration, but the mock server does not support it"
        );
    }

    let server = Server::new(config);
    if let Some(listener) = api {
        let router = api::router(server.clone());
        tokio::spawn(serve_http(listener, router));
    }
    if let Some(listener) = metrics {
        let router = metrics::router(server.clone());
        tokio::spawn(serve_http(listener, router));
    }
    if let Some(listener) = playback {
        let router = recording::playback::router(server.clone());
        tokio::spawn(serve_http(listener, router));
    }

    server.start_persistent_sources();
    if let Some((listener, acceptor)) = rtsps {
        tokio::spawn(serve_rtsp(server.clone(), listener, Some(acceptor)));
    }
    serve_rtsp(server, rtsp, None).await
}

async fn serve_rtsp(
    server: Arc<Server>,
    rtsp: TcpListener,
    tls: Option<TlsAcceptor>,
) -> anyhow::Result<()> {
    let free = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let permit = free
            .clone()
            .acquire_owned()
            .await
            .context("the semaphore is never closed")?;
        let (socket, peer) = match rtsp.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // File descriptors ran out or the peer has already gone. Keep serving the other
                // clients.
                tracing::warn!("accept: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        // Send small packets immediately instead of batching them.
        let _ = socket.set_nodelay(true);
        let server = server.clone();
        let tls = tls.clone();
        tokio::spawn(async move {
            if let Some(tls) = tls {
                if let Ok(Ok(socket)) =
                    tokio::time::timeout(server.config.read_timeout, tls.accept(socket)).await
                {
                    session::serve(server, tokio::io::split(socket), peer).await;
                }
            } else {
                session::serve(server, socket.into_split(), peer).await;
            }
            drop(permit);
        });
    }
}

async fn serve_http(listener: TcpListener, router: axum::Router) {
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    if let Err(error) = axum::serve(listener, service).await {
        tracing::error!("HTTP: {error}");
    }
}

async fn listen(key: &str, address: &str) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("{key}: cannot listen on {address}"))?;
    tracing::info!("{key}: listening on {}", listener.local_addr()?);
    Ok(listener)
}

async fn listen_if(key: &str, address: Option<&str>) -> anyhow::Result<Option<TcpListener>> {
    match address {
        Some(address) => Ok(Some(listen(key, address).await?)),
        None => Ok(None),
    }
}
