//! Accepts HTTP connections, with or without TLS, and enforces the limits on connection count and
//! client speed.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mtxfleet_sys::metrics;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::EventFeed;
use super::client_limit::{ClientLimit, Permit};
use super::error::{ApiError, PROBLEM};
use super::metrics::Collector;

/// The resource limits for HTTP clients.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// The maximum number of connections, including event streams. One address may use half of
    /// them. Further connections get a 503 response.
    pub connections: usize,
    /// The timeout for receiving request headers. It is also the idle timeout between requests.
    pub header_timeout: Duration,
    /// The stall timeout. A client is disconnected if, within this time, it has read neither all
    /// pending data nor at least [`MIN_PROGRESS_BYTES`].
    pub stall: Duration,
    /// The memory budget in bytes for large responses, shared by all clients.
    pub response_budget: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 1536,
            header_timeout: mtxfleet_wire::SERVER_IDLE_TIMEOUT,
            stall: Duration::from_secs(15),
            response_budget: 128 << 20,
        }
    }
}

/// The minimum number of bytes that a slow client must read within each stall timeout. It
/// corresponds to 35 kbit/s.
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// The size limit for request headers and read-ahead data.
const MAX_BUFFER_BYTES: usize = 32 * 1024;

/// The response for clients over the connection limit. It is sent without reading a request.
static TOO_MANY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let body = ApiError::unavailable(
        "too many connections in total or from your address, try again later",
    )
    .body(None);
    let head = format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: {PROBLEM}\r\nretry-after: 1\r\nconnection: close\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    [head.into_bytes(), body].concat()
});

#[derive(Debug, Default)]
pub(super) struct Counts {
    open: AtomicUsize,
    refused: AtomicU64,
}

/// The TLS settings of one listener.
#[derive(Clone)]
pub(super) struct Tls {
    pub acceptor: TlsAcceptor,
    /// If false, the listener also accepts plain HTTP and detects TLS from the first byte.
    pub is_required: bool,
}

/// The content type of a TLS handshake record (RFC 8446, section 5.1). No HTTP request starts with
/// this byte.
const TLS_HANDSHAKE: u8 = 22;

pub(super) async fn run(
    listener: TcpListener,
    tls: Tls,
    router: Router,
    counts: Arc<Counts>,
    limits: Limits,
) {
    let client_limit = ClientLimit::new(limits.connections);
    // Dropping the set closes all connections when this task is aborted.
    let mut connections = JoinSet::new();

    // This listener's current contribution to `counts.open`, which all listeners share.
    let mut counted = 0;
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => match client_limit.take(from.ip()) {
                    Some(permit) => {
                        let _ = stream.set_nodelay(true);
                        let client = (Remote(from.ip()), permit);
                        connections.spawn(serve(stream, client, tls.clone(), router.clone(), limits));
                    }
                    None => {
                        counts.refused.fetch_add(1, Ordering::Relaxed);
                        if !tls.is_required {
                            let _ = stream.try_write(&TOO_MANY);
                        }
                    }
                },
                Err(error) => {
                    // The process has probably run out of file descriptors. Pause so that some can
                    // be closed.
                    tracing::warn!(%error, "cannot accept an HTTP connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }

        let open = connections.len();
        counts.open.fetch_add(open, Ordering::Relaxed);
        counts
            .open
            .fetch_sub(std::mem::replace(&mut counted, open), Ordering::Relaxed);
    }
}

async fn serve(
    stream: TcpStream,
    (remote, _permit): (Remote, Permit),
    tls: Tls,
    router: Router,
    limits: Limits,
) {
    let mut first = [0];
    let Ok(Ok(1)) = timeout(limits.header_timeout, stream.peek(&mut first)).await else {
        return;
    };
    if first != [TLS_HANDSHAKE] && !tls.is_required {
        connection(stream, remote, router, limits).await;
    } else if let Ok(Ok(stream)) = timeout(limits.header_timeout, tls.acceptor.accept(stream)).await
    {
        connection(stream, remote, router, limits).await;
    }
}

/// The client's address, stored as a request extension.
#[derive(Debug, Clone, Copy)]
pub(super) struct Remote(pub IpAddr);

async fn connection<S>(stream: S, remote: Remote, router: Router, limits: Limits)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(remote);
        router.call(request)
    });
    let io = TokioIo::new(StallTimeout::new(stream, limits.stall));
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_buf_size(MAX_BUFFER_BYTES);
    if let Err(error) = builder.serve_connection(io, service).await {
        tracing::debug!(%error, "HTTP connection closed with an error");
    }
}

/// Wraps a connection and fails writes once the client has stalled for longer than
/// [`Limits::stall`].
struct StallTimeout<S> {
    stream: S,
    limit: Duration,
    /// The timer that runs while the client is not accepting all pending data.
    stalled: Option<Pin<Box<Sleep>>>,
    /// The number of bytes written to the client since the stall timer started.
    taken: usize,
}

impl<S> StallTimeout<S> {
    const fn new(stream: S, limit: Duration) -> Self {
        Self {
            stream,
            limit,
            stalled: None,
            taken: 0,
        }
    }

    /// Updates the stall timer after a write. `taken` returns the number of bytes written and the
    /// number offered.
    fn watch<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<std::io::Result<T>>,
        taken: impl FnOnce(&T) -> (usize, usize),
    ) -> Poll<std::io::Result<T>> {
        if let Poll::Ready(done) = &poll {
            let (taken, of) = done.as_ref().map_or((0, 0), taken);
            self.taken += taken;
            if taken == of || self.taken >= MIN_PROGRESS_BYTES {
                self.stalled = None;
                self.taken = 0;
                return poll;
            }
        }

        let limit = self.limit;
        let stalled = self
            .stalled
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(limit)));
        match stalled.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(std::io::ErrorKind::TimedOut.into())),
            Poll::Pending => poll,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StallTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for StallTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.watch(cx, poll, |taken| (*taken, buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.watch(cx, poll, |taken| {
            (*taken, bufs.iter().map(|buf| buf.len()).sum())
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        // With TLS, the end of a response is written during the flush, so that can stall too.
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        self.watch(cx, poll, |()| (0, 0))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

metrics! {
    METRICS;
    gauge OPEN = "mtxfleet_http_connections", "Open connections to the HTTP API.";
    counter REFUSED = "mtxfleet_http_connections_refused_total",
        "Connections to the HTTP API rejected because of the total or per-address limit.";
    gauge CLIENTS = "mtxfleet_event_clients", "Connected clients of `/v1/events`.";
    counter SLOW = "mtxfleet_event_clients_dropped_total", "Clients of `/v1/events` disconnected for being too slow.";
    counter PUBLISHED = "mtxfleet_events_total", "Events published to `/v1/events`.";
}
pub(super) fn collector(counts: Arc<Counts>, feed: EventFeed) -> Collector {
    Box::new(move || {
        vec![
            OPEN.sample(counts.open.load(Ordering::Relaxed) as f64),
            REFUSED.sample(counts.refused.load(Ordering::Relaxed) as f64),
            CLIENTS.sample(feed.clients() as f64),
            SLOW.sample(feed.dropped() as f64),
            PUBLISHED.sample(feed.published() as f64),
        ]
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn trickling_client_is_disconnected_but_slow_link_is_not() {
        for (chunk_size, arrives) in [(1, false), (MIN_PROGRESS_BYTES, true)] {
            let (server, mut client) = tokio::io::duplex(1024);
            let reading = tokio::spawn(async move {
                let mut taken = vec![0; chunk_size];
                while client.read_exact(&mut taken).await.is_ok() {
                    tokio::time::sleep(Duration::from_secs(14)).await;
                }
            });
            let mut server = StallTimeout::new(server, Limits::default().stall);
            let answered = server.write_all(&vec![0; 4 * MIN_PROGRESS_BYTES]).await;
            assert_eq!(
                answered.is_ok(),
                arrives,
                "{chunk_size} bytes every 14 s: {answered:?}"
            );

            drop(server);
            reading.await.expect("no panic");
        }
    }
}
