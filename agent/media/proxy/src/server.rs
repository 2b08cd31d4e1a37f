//! The main loop of the RTSP proxy process. It listens for cameras and viewers and dispatches their connections. After
//! a successor has taken over, the process exits when its last connection is gone.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener as Listener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_ai_client::{MetricsListener, StreamConfig};
use mtxfleet_fanout::{Shared, SharedConfig, worker};
use mtxfleet_ingest::{PublishSettings, Publishing, Status};
use mtxfleet_rtsp::{
    Admission, AgentClient, AuthFailures, ClientKind, HandoverConnection, HandoverKind, Sessions, Slot, Socket, Splice,
    Successor, Tickets, unavailable,
};
use mtxfleet_wire::StreamName;
use socket2::{Domain, Protocol, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use crate::agents::Agents;
use crate::any_agent;
use crate::fleet::Fleet;
use crate::gate::{Client, Gate, Totals};
use crate::handover::{self, ControlSocket};
use crate::nodes::Nodes;
use crate::process::{Bind, ListenerKind, RtspSettings};
use crate::record;
use crate::revocation::RevocationPoller;
use crate::tls::Certificate;
use crate::upstream::Viewers;

/// How long to wait for the first node list before accepting clients, so that early clients are not rejected. HAProxy's
/// startup waits equally long.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay after a failed `accept`. It prevents a busy loop when the process has run out of file descriptors.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const METRICS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The length of the kernel's queue of connections waiting to be accepted.
const BACKLOG: i32 = 1024;

/// How long a shared stream stays open after its last viewer leaves.
const LINGER: Duration = Duration::from_secs(10);

/// A shared stream switches to another node if its node does not respond for this long, for example because the machine
/// is frozen.
const LEG_TIMEOUT: Duration = Duration::from_secs(4);

/// File descriptors reserved for everything other than client connections.
const RESERVED_FDS: u64 = 256;

/// A refused client gets this long to send its first request, so that the 503 can repeat the `CSeq`.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Further refused clients get their 503 immediately, without a `CSeq`.
const MAX_PENDING_REFUSALS: usize = 64;

struct Server {
    gate: Gate,
    publishing: Arc<Publishing>,
    certificate: Option<Certificate>,
    admission: Admission,
    refusals: Semaphore,
}

/// Runs the proxy until another process has taken over and all remaining connections have closed.
///
/// # Errors
/// Fails if an address cannot be bound or the TLS certificate cannot be loaded.
pub async fn run(settings: RtspSettings, dir: &Path) -> io::Result<()> {
    // Test the addresses first, because the previous process stops accepting clients once it has handed over its
    // listeners.
    settings.binds.iter().try_for_each(|bind| bound(bind.address).map(drop))?;
    let nodes = Arc::new(
        Nodes::new(&settings.name, settings.send_proxy).with_tickets(Tickets::new(settings.worker_token_file.clone())),
    );
    let agents = Agents::new(&settings.agents, settings.token.clone()).map_err(io::Error::other)?;
    let (following, known) = (Arc::clone(&nodes), Fleet::saved(dir, settings.agents.len()));
    tokio::spawn(async move { following.poll_forever(agents, known).await });
    _ = tokio::time::timeout(DISCOVERY_TIMEOUT, nodes.wait_until_known()).await;

    let to_agents = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let agents_url = format!("http://{}", to_agents.local_addr()?);
    tokio::spawn(any_agent::serve(to_agents, Arc::clone(&nodes)));

    let successor = Successor::at(handover::path(dir));
    let (succeeded, connections) = (successor.started.clone(), TaskTracker::new());
    let server = Arc::new(Server::new(&settings, nodes, &agents_url, successor)?);
    let agent_client = AgentClient::new(settings.worker_token_file.clone());
    let revocations = RevocationPoller::new(&settings.name, server.gate.sessions.clone(), agent_client);
    tokio::spawn(revocations.run(server.gate.nodes.watch()));
    let sockets = listen(&settings.binds, handover::take_listeners(dir).await?)?;
    let calls = ControlSocket::listen(dir)?;
    for (bind, socket) in settings.binds.iter().zip(&sockets) {
        let listener = TcpListener::from_std(socket.try_clone()?)?;
        tracing::info!(address = %bind.address, who = ?bind.who, tls = bind.tls, "listening for RTSP connections");
        let accepting = accept(Arc::clone(&server), *bind, listener, connections.clone());
        tokio::spawn(succeeded.clone().run_until_cancelled_owned(accepting));
    }
    if let Some(listen) = settings.metrics {
        tokio::spawn(succeeded.clone().run_until_cancelled_owned(serve_metrics(listen, Arc::clone(&server))));
    }
    let identity = settings.identity()?;
    let serving = async {
        let take_over = |kind, call| drop(connections.spawn(Arc::clone(&server).take_over(kind, call)));
        calls.serve(&identity, sockets, take_over).await;
        succeeded.cancel();
        connections.close();
        tracing::info!(connections = connections.len(), "no longer accepting connections");
        connections.wait().await;
    };
    record::report_while(serving, &settings, &agents_url, &server.gate, &server.publishing).await;
    tracing::info!("all connections are closed or handed over, exiting");
    Ok(())
}

/// Returns one listener per address, reusing those inherited from the previous process where possible.
fn listen(binds: &[Bind], inherited: Vec<Listener>) -> io::Result<Vec<Listener>> {
    let mut inherited: Vec<_> = inherited.into_iter().map(|socket| (socket.local_addr().ok(), socket)).collect();
    let socket = |bind: &Bind| {
        if let Some(at) = inherited.iter().position(|(address, _)| *address == Some(bind.address)) {
            return Ok(inherited.swap_remove(at).1);
        }
        listen_at(bind.address)
    };
    binds.iter().map(socket).collect()
}

fn listen_at(address: SocketAddr) -> io::Result<Listener> {
    let socket = bound(address)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn bound(address: SocketAddr) -> io::Result<socket2::Socket> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let socket =
        socket2::Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP)).map_err(named)?;
    socket.set_reuse_address(true)?;
    // HAProxy may still hold the port. It releases the port when it is reloaded.
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into()).map_err(named)?;
    Ok(socket)
}

async fn accept(server: Arc<Server>, bind: Bind, listener: TcpListener, connections: TaskTracker) {
    loop {
        let (socket, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection (if file descriptors ran out, raise `ulimit -n`)");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let server = Arc::clone(&server);
        let kind = if bind.who == ListenerKind::Cameras { ClientKind::Camera } else { ClientKind::Viewer };
        let Some(slot) = server.admission.admit(kind) else {
            tracing::warn!(%peer, "connection rejected: the connection limit has been reached");
            if bind.who == ListenerKind::Cameras {
                server.publishing.count_refused();
            }
            tokio::spawn(async move { server.refuse(socket).await });
            continue;
        };
        connections.spawn(async move {
            if let Err(error) = slot.supervise(server.serve(bind, socket, peer, &slot)).await {
                tracing::debug!(%peer, %error, "connection closed with an error");
            }
        });
        // An evicted connection closes its socket before the next one is accepted.
        tokio::task::yield_now().await;
    }
}

impl Server {
    fn new(settings: &RtspSettings, nodes: Arc<Nodes>, agents_url: &str, successor: Successor) -> io::Result<Self> {
        let certificate = settings.certificate.as_deref().map(Certificate::new).transpose()?;
        let max = settings.max_connections.map_or_else(default_max_connections, |max| max as usize);
        let viewers = Viewers::new(Arc::clone(&nodes));
        let shared = Shared::new(SharedConfig {
            upstream: upstream(settings, &nodes, &viewers, agents_url.to_owned()),
            linger: LINGER,
            max_streams: max,
            successor: successor.clone(),
        });
        let (logins, sessions) = (AuthFailures::default(), Sessions::default());
        let publishing = Publishing::new(PublishSettings {
            nodes: nodes.watch(),
            send_proxy: nodes.send_proxy,
            successor: successor.clone(),
            logins: logins.clone(),
            tickets: Arc::clone(&nodes.tickets),
            sessions: sessions.clone(),
        });
        let gate = Gate { nodes, viewers, shared, totals: Totals::default(), successor, logins, sessions };
        let admission = Admission::new(max, settings.binds.iter().any(|bind| bind.who == ListenerKind::Cameras));
        Ok(Self { gate, publishing, certificate, admission, refusals: Semaphore::new(MAX_PENDING_REFUSALS) })
    }

    async fn refuse(&self, mut socket: TcpStream) {
        let mut request = Vec::with_capacity(4096);
        if let Ok(_permit) = self.refusals.try_acquire() {
            let reading = async {
                while !request.windows(4).any(|part| part == b"\r\n\r\n") && request.len() < 4096 {
                    let Ok(1..) = socket.read_buf(&mut request).await else { break };
                }
            };
            _ = tokio::time::timeout(REFUSAL_TIMEOUT, reading).await;
        }
        // The response fits in the socket's empty send buffer.
        _ = socket.write_all(&unavailable(&request)).await;
    }

    async fn serve(&self, bind: Bind, socket: TcpStream, peer: SocketAddr, slot: &Slot) -> io::Result<()> {
        Shared::prepare(&socket);
        let ends = (socket.local_addr()?, peer);
        let socket = match self.certificate.as_ref().filter(|_| bind.tls) {
            Some(certificate) => certificate.accept(socket).await?,
            None => Socket::Left(socket),
        };
        match bind.who {
            ListenerKind::Viewers => {
                self.gate.serve(Client { socket, read: BytesMut::new(), ends, slot: slot.clone() }).await
            }
            ListenerKind::Cameras => self.publishing.serve(socket, peer, slot).await,
        }
    }

    /// Takes over a connection from the previous process and serves it.
    async fn take_over(self: Arc<Self>, kind: HandoverKind, call: HandoverConnection) {
        let client_kind = if matches!(kind, HandoverKind::Viewer(_)) { ClientKind::Viewer } else { ClientKind::Camera };
        let Some(slot) = self.admission.admit(client_kind) else { return };
        slot.authenticated();
        let served = match kind {
            HandoverKind::Viewer(admitted) => self.gate.take_over(admitted, call).await,
            HandoverKind::Camera => self.publishing.take_over(call).await,
            HandoverKind::Splice => self.take_over_splice(call).await,
            HandoverKind::GetSettings | HandoverKind::Retire | HandoverKind::TakeListeners => return,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "a connection from the previous process was not taken over or closed with an error");
        }
    }

    async fn take_over_splice(&self, call: HandoverConnection) -> io::Result<()> {
        let splice = Splice::take_over(call).await?;
        let _counted = match &splice.node {
            Socket::Left(node) => node.peer_addr().ok().map(|node| self.gate.nodes.load.add(node)),
            Socket::Right(_) => None,
        };
        splice.run(&self.gate.successor).await
    }
}

/// Returns the configuration for reading shared streams from the fleet. The proxy reads as a worker, so drains wait for
/// it to move.
fn upstream(
    settings: &RtspSettings,
    nodes: &Arc<Nodes>,
    viewers: &Arc<Viewers>,
    url: String,
) -> Box<mtxfleet_fanout::Upstream> {
    // Include the process ID, because the old and the new process both read during a handover.
    let prefix = format!("{}-{}", settings.name, std::process::id());
    let (token, nodes, viewers) = (settings.worker_token_file.clone(), Arc::clone(nodes), Arc::clone(viewers));
    Box::new(move |stream: &StreamName| {
        Some(StreamConfig {
            agents: vec![url.clone()],
            worker_token_file: token.clone(),
            rtp_packets: true,
            leg_timeout: LEG_TIMEOUT,
            connector: Some(viewers.connector(stream)),
            ..StreamConfig::new(stream.as_str(), worker(&prefix, stream), "rtsp://fleet.invalid", nodes.cluster())
        })
    })
}

/// Derives the connection limit from the file descriptor limit. Like HAProxy, it assumes two descriptors per client.
fn default_max_connections() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(1 << 20);
    (limit.saturating_sub(RESERVED_FDS) / 2).clamp(16, 500_000) as usize
}

/// Serves the metrics endpoint and never returns. Binding is retried, because the previous process may hold the port a
/// little longer.
async fn serve_metrics(listen: SocketAddr, server: Arc<Server>) {
    loop {
        let server = Arc::clone(&server);
        match MetricsListener::start(listen, move || metrics_page(&server)).await {
            Ok(_listens) => return std::future::pending().await,
            Err(error) => tracing::info!(%listen, %error, "cannot listen for metrics requests, will retry"),
        }
        tokio::time::sleep(METRICS_RETRY_DELAY).await;
    }
}

fn metrics_page(server: &Server) -> String {
    let Gate { totals, shared, .. } = &server.gate;
    let viewers = render_metrics(totals.shared.load(Relaxed), totals.passed.load(Relaxed), &server.publishing.status());
    viewers + &shared.metrics()
}

/// Renders this process's metrics in the Prometheus text format.
pub fn render_metrics(shared: u64, passed: u64, cameras: &Status) -> String {
    let metric = |name: &str, kind: &str, help: &str, value: u64| {
        let name = format!("mtxfleet_balancer_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    };
    let counter = |name: &str, help: &str, value: u64| metric(name, "counter", help, value);
    let Status { cameras, moved, rescued, passed_on, refused, lost_bytes } = cameras;
    [
        counter("shared_total", "Viewer connections served from a shared stream.", shared),
        counter(
            "passed_total",
            "Connections forwarded to a node: workers, and viewers of streams that cannot be shared.",
            passed,
        ),
        metric(
            "cameras",
            "gauge",
            "Publishing cameras whose connections the balancer currently holds.",
            cameras.len() as u64,
        ),
        counter("cameras_moved_total", "Moves of a held camera to another node.", *moved),
        counter("cameras_rescued_total", "Moves of a held camera that were caused by a node failure.", *rescued),
        counter(
            "cameras_passed_total",
            "Camera connections that could not be held and were forwarded to a single node.",
            *passed_on,
        ),
        counter("cameras_refused_total", "Camera connections rejected because of the connection limit.", *refused),
        counter(
            "cameras_lost_bytes_total",
            "Bytes from held cameras that were dropped because no node accepted them in time.",
            *lost_bytes,
        ),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn camera_over_the_connection_limit_is_rejected_and_counted() -> io::Result<()> {
        let settings = RtspSettings { max_connections: Some(1), ..RtspSettings::default() };
        let server = Arc::new(Server::new(&settings, Arc::new(Nodes::new("lb-1", false)), "", Successor::default())?);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let bind = Bind { address: listener.local_addr()?, who: ListenerKind::Cameras, tls: false };
        tokio::spawn(accept(Arc::clone(&server), bind, listener, TaskTracker::new()));
        let first = server.admission.admit(ClientKind::Camera).expect("the slot is free");
        first.authenticated();
        let mut second = TcpStream::connect(bind.address).await?;
        second.write_all(b"OPTIONS rtsp://lb/cam1 RTSP/1.0\r\nCSeq: 7\r\n\r\n").await?;
        let mut answer = String::new();
        tokio::time::timeout(Duration::from_secs(10), second.read_to_string(&mut answer)).await??;
        assert!(answer.starts_with("RTSP/1.0 503 ") && answer.contains("\r\nCSeq: 7\r\n"), "{answer}");
        assert!(metrics_page(&server).contains("\nmtxfleet_balancer_cameras_refused_total 1\n"));
        Ok(())
    }

    #[tokio::test]
    async fn bind_failure_leaves_the_previous_process_running() -> io::Result<()> {
        _ = rustls::crypto::ring::default_provider().install_default();
        let (dir, taken) = (tempfile::tempdir()?, Listener::bind("127.0.0.1:0")?);
        let old = listen_at(([127, 0, 0, 1], 0).into())?;
        let binds = [old.local_addr()?, taken.local_addr()?].map(|address| Bind {
            address,
            who: ListenerKind::Viewers,
            tls: false,
        });
        tokio::spawn(ControlSocket::listen(dir.path())?.serve("old", vec![old], |_, _| {}));
        let settings = RtspSettings { binds: binds.to_vec(), ..RtspSettings::default() };
        let failed = tokio::time::timeout(Duration::from_secs(10), run(settings, dir.path())).await?.unwrap_err();
        assert!(failed.to_string().starts_with(&format!("{}: ", binds[1].address)), "{failed}");
        assert_eq!(handover::running_identity(dir.path()).await?.as_deref(), Some("old"));
        Ok(())
    }

    /// Starts a balancer without nodes, and returns its address.
    async fn listening(who: ListenerKind, max_connections: u32) -> io::Result<SocketAddr> {
        let settings = RtspSettings { max_connections: Some(max_connections), ..RtspSettings::default() };
        let server = Arc::new(Server::new(&settings, Arc::new(Nodes::new("lb-1", false)), "", Successor::default())?);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(accept(server, Bind { address, who, tls: false }, listener, TaskTracker::new()));
        Ok(address)
    }

    #[tokio::test]
    async fn idle_client_is_disconnected_to_make_room() -> io::Result<()> {
        let address = listening(ListenerKind::Cameras, 1).await?;
        let (mut idle, _camera) = (TcpStream::connect(address).await?, TcpStream::connect(address).await?);
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), idle.read(&mut [0])).await??, 0);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_trickles_bytes_is_disconnected_at_the_handshake_deadline() -> io::Result<()> {
        for who in [ListenerKind::Cameras, ListenerKind::Viewers] {
            let mut client = TcpStream::connect(listening(who, 10).await?).await?;
            let began = tokio::time::Instant::now();
            for byte in b"DESCRIBE rtsp://lb/".iter().chain(std::iter::repeat(&b'a')) {
                assert!(began.elapsed() < 2 * mtxfleet_rtsp::HANDSHAKE_TIMEOUT, "{who:?} is still connected");
                if client.write_u8(*byte).await.is_err() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
        Ok(())
    }
}
