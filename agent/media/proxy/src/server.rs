//! The main loop of the RTSP proxy process. It listens for cameras and viewers and dispatches their
//! connections. After a successor has taken over, the process exits when its last connection is
//! gone. It also exits when the balancer is both drained and stopped.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::{
    Admission, AgentClient, AuthFailures, ClientKind, HandoverConnection, HandoverKind,
    Passthrough, Sessions, Slot, Successor, Tickets, transfer, unavailable,
};
use mtxfleet_fanout::{Shared, SharedConfig, worker};
use mtxfleet_ingest::{PublishSettings, Publishing};
use mtxfleet_reader::OwnerDirectory;
use mtxfleet_reader::{MetricsListener, StreamConfig};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::Role;
use mtxfleet_wire::{BalancerSession, StreamName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::owners::Owners;
use super::saturation::Saturation;
use crate::agents::Agents;
use crate::connections::Connections;
use crate::control_files::Presence;
use crate::drain::{Clients, Drain, MediaClient};
use crate::fleet::Fleet;
use crate::gate::{Client, Gate, Totals};
use crate::handover::{self, ControlSocket};
use crate::health::Health;
use crate::heartbeat::Heartbeat;
use crate::metrics::Metrics;
use crate::nodes::Nodes;
use crate::process::{Bind, ListenerKind, RtspSettings};
use crate::relocation::{Receiver, Relocation};
use crate::retired::RetiredClients;
use crate::revocation::RevocationPoller;
use crate::shared_port;
use crate::srt::Srt;
use crate::superseded::disconnect_superseded_cameras;
use crate::tls::Certificate;
use crate::upstream::Viewers;
use crate::{any_agent, listeners, record};

/// How long to wait for the first node list before accepting clients, so that early clients are not
/// rejected. HAProxy's startup waits equally long.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

const METRICS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long the balancer keeps reading a stream from the fleet after its last viewer leaves.
const LINGER: Duration = Duration::from_secs(10);

/// How long a node may take to open a stream. A node can be slow while many viewers authenticate. A
/// frozen node is detected much sooner than this, because it does not answer OPTIONS.
const LEG_TIMEOUT: Duration = Duration::from_secs(20);

/// File descriptors reserved for everything other than client connections.
const RESERVED_FDS: u64 = 256;

/// A refused client gets this long to send its first request, so that the 503 can repeat the
/// `CSeq`.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of refused clients whose first request is being waited for. Further refused
/// clients get their 503 immediately, without a `CSeq`.
const MAX_PENDING_REFUSALS: usize = 64;

struct Server {
    gate: Gate,
    publishing: Arc<Publishing>,
    certificate: Option<Certificate>,
    admission: Admission,
    max_connections: usize,
    refusals: Semaphore,
    connections: Connections,
}

/// Runs the proxy until another process has taken over and all remaining connections have closed,
/// or until the balancer is drained and stopped.
///
/// # Errors
/// Fails if an address cannot be bound or the TLS certificate cannot be loaded.
pub async fn run(settings: RtspSettings, dir: &Path) -> io::Result<()> {
    let _running = Presence::Proxy.announce(dir)?;
    // Test the addresses first, because the previous process stops accepting clients once it has
    // handed over its listeners.
    settings
        .addresses()
        .try_for_each(|address| listeners::bind(address).map(drop))?;

    settings
        .srt
        .map_or(Ok(()), |ports| ports.bind(None).map(drop))?;

    let nodes = Arc::new(
        Nodes::new(&settings.name, settings.send_proxy)
            .with_tickets(Tickets::new(settings.worker_token_file.clone()))
            .with_rtmp_ports(settings.rtmp_port, settings.distribution_rtmp_port),
    );
    let agents = Agents::new(&settings.agents, settings.token.clone()).map_err(io::Error::other)?;
    let following = Arc::clone(&nodes);
    let known = Fleet::saved(dir, settings.agents.len());
    tokio::spawn(async move { following.poll_forever(agents, known).await });
    _ = tokio::time::timeout(DISCOVERY_TIMEOUT, nodes.wait_until_known()).await;

    let to_agents = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let agents_url = format!("http://{}", to_agents.local_addr()?);
    tokio::spawn(any_agent::serve(to_agents, Arc::clone(&nodes)));

    let successor = Successor::at(handover::path(dir));
    let succeeded = successor.started.clone();
    let drain = Arc::new(Drain::new(dir, settings.drain));
    let server = Arc::new(Server::new(&settings, nodes, &agents_url, successor)?);
    let agent_client = AgentClient::new(settings.worker_token_file.clone());
    let serving = Arc::clone(&server);
    let upstreams = Box::new(move || serving.gate.shared.upstreams());
    let revocations = RevocationPoller::new(
        &settings.name,
        server.gate.sessions.clone(),
        upstreams,
        agent_client,
    );
    tokio::spawn(revocations.run(server.gate.nodes.watch()));
    tokio::spawn(Arc::clone(&server.gate.nodes.tickets).renew_forever(server.gate.nodes.watch()));

    // Listen before the previous process stops, so that no health check fails during an upgrade.
    let health = settings
        .health
        .map(|address| listeners::listen(&listeners::bind(address)?))
        .transpose()?;
    let sockets = listeners::bind_all(&settings.binds, handover::take_listeners(dir).await?)?;
    let calls = ControlSocket::listen(dir)?;
    crate::offline::answer_haproxy(dir, Arc::clone(&server.gate.nodes))?;
    for (bind, socket) in settings.binds.iter().copied().zip(&sockets) {
        tracing::info!(address = %bind.address, kind = ?bind.kind, tls = bind.tls, "listening for connections");
        let server = Arc::clone(&server);
        let admit = move |socket, peer| server.admit(bind, socket, peer);
        let accepting =
            listeners::accept_while_open(socket.try_clone()?, drain.stage.subscribe(), admit);
        tokio::spawn(succeeded.clone().run_until_cancelled_owned(accepting));
    }

    let nodes = &server.gate.nodes;
    let connections = &server.connections;
    if let Some(ports) = settings.srt {
        let srt = Arc::new(Srt::new(
            ports,
            Arc::clone(nodes),
            server.admission.clone(),
            connections.clone(),
            Arc::clone(&server.gate.unprotected),
            drain.stage.subscribe(),
        ));
        for socket in ports.bind(settings.drain.floating_address)? {
            tokio::spawn(
                succeeded
                    .clone()
                    .run_until_cancelled_owned(Arc::clone(&srt).accept(socket)),
            );
        }
    }

    if let Some(listener) = health {
        let health = Health {
            drain: Arc::clone(&drain),
            nodes: Arc::clone(nodes),
            needs_haproxy: settings.ports.in_haproxy,
        };
        tokio::spawn(
            succeeded
                .clone()
                .run_until_cancelled_owned(health.serve(listener)),
        );
    }

    if let Some(listen) = settings.metrics {
        let metrics = serve_metrics(listen, Arc::clone(&server), Arc::clone(&drain));
        tokio::spawn(succeeded.clone().run_until_cancelled_owned(metrics));
    }

    let relocation = server.start_relocation(&settings, &drain, &agents_url)?;
    let identity = settings.identity()?;
    let mut heartbeat = Heartbeat::new(
        &settings,
        nodes,
        &drain,
        connections,
        &server.gate.sessions,
        relocation.as_deref(),
    );
    let lifetime = async {
        let take_over = |kind, call| connections.spawn(Arc::clone(&server).take_over(kind, call));
        let is_replaced = tokio::select! {
            () = calls.serve(&identity, sockets, take_over) => true,
            () = drain.wait_until_drained_and_stopped() => false,
            () = heartbeat.run() => false,
        };
        succeeded.cancel();
        if is_replaced {
            let _retired = Presence::RetiredProxy.announce(dir);
            drain.is_retired.store(true, Relaxed);
            nodes.set_balancer_state(None);
            tracing::info!(
                connections = connections.count(),
                "no longer accepting connections"
            );
            let remaining = || RetiredClients {
                connections: connections.count(),
                names: Vec::from_iter(relocation.iter().flat_map(|it| it.client_names())),
            };
            tokio::select! {
                () = connections.wait_until_empty() => {}
                () = RetiredClients::publish(dir, remaining) => {}
            }
        } else {
            // Tell the agents that the balancer is drained, so that they do not report it as down.
            nodes.set_balancer_state(Some(drain.state()));
            tokio::join!(heartbeat.report(), nodes.check_agents());
        }
    };

    let serving = async {
        tokio::select! {
            () = lifetime => {}
            () = drain.run(&*server, relocation.as_deref()) => {}
            () = disconnect_superseded_cameras(&server.publishing, &agents_url) => {}
        }
    };
    let mut saturation = Saturation::new(server.max_connections, settings.threads);
    record::report_while(
        serving,
        &settings,
        &agents_url,
        &server.gate,
        &server.publishing,
        || saturation.check(server.connections.count() as usize),
    )
    .await;

    tracing::info!("all connections are closed or handed over, exiting");
    Ok(())
}

impl Clients for Server {
    fn close_streams(&self) {
        self.gate.shared.stop_lingering();
    }

    fn connections(&self) -> &Connections {
        &self.connections
    }

    fn media_clients(&self) -> Vec<MediaClient> {
        let mut sessions = self.gate.sessions.list();
        // Sort by stream so that a camera and its viewers are disconnected together. Those viewers
        // are then interrupted only once.
        sessions.sort_by(|(a, _), (b, _)| a.stream.cmp(&b.stream));

        let client = |(session, disconnect): (BalancerSession, _)| {
            let of_viewers = || {
                self.gate
                    .shared
                    .keyframes(&StreamName::new(session.stream.as_str()).ok()?)
            };
            let keyframes = self
                .publishing
                .keyframes(&session.stream)
                .or_else(of_viewers);
            MediaClient {
                keyframes: keyframes.unwrap_or_default(),
                disconnect,
            }
        };

        sessions.into_iter().map(client).collect()
    }
}

impl Server {
    fn new(
        settings: &RtspSettings,
        nodes: Arc<Nodes>,
        agents_url: &str,
        successor: Successor,
    ) -> io::Result<Self> {
        let certificate = settings
            .certificate
            .as_deref()
            .map(Certificate::new)
            .transpose()?;
        let open_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let max = connection_limit(settings.max_connections, open_files.unwrap_or(u64::MAX));
        let http = crate::agents::client()
            .timeout(LEG_TIMEOUT)
            .build()
            .map_err(io::Error::other)?;
        let viewers = Viewers::new(Arc::new(Owners {
            nodes: Arc::clone(&nodes),
            directory: OwnerDirectory::new(
                vec![agents_url.parse().map_err(io::Error::other)?],
                http,
            ),
            are_preferred: !settings.read_from_distribution,
            located: Default::default(),
        }));
        let shared = Shared::new(SharedConfig {
            upstream: upstream(settings, &nodes, &viewers, agents_url.to_owned()),
            linger: LINGER,
            max_streams: max,
            successor: successor.clone(),
        });
        let logins = AuthFailures::default();
        let sessions = Sessions::default();
        let publishing = Publishing::new(PublishSettings {
            udp_port: settings.udp_port,
            nodes: nodes.watch(),
            send_proxy: nodes.send_proxy,
            successor: successor.clone(),
            logins: logins.clone(),
            tickets: Arc::clone(&nodes.tickets),
            sessions: sessions.clone(),
        });
        _ = nodes.publishing.set(Arc::clone(&publishing));

        let gate = Gate {
            udp_port: settings.udp_port,
            nodes,
            viewers,
            shared,
            totals: Totals::default(),
            successor,
            logins,
            sessions,
            tunnels: Default::default(),
            unprotected: Default::default(),
        };
        let admission = Admission::new(
            max,
            settings
                .binds
                .iter()
                .any(|bind| bind.kind != ListenerKind::Viewers),
        );

        Ok(Self {
            gate,
            publishing,
            certificate,
            admission,
            max_connections: max,
            refusals: Semaphore::new(MAX_PENDING_REFUSALS),
            connections: Connections::default(),
        })
    }

    /// Accepts the clients of other machines' balancers, if there is a floating address that they
    /// can follow.
    fn start_relocation(
        self: &Arc<Self>,
        settings: &RtspSettings,
        drain: &Arc<Drain>,
        agents_url: &str,
    ) -> io::Result<Option<Arc<Relocation>>> {
        let Some((own, address)) = settings
            .relocation
            .clone()
            .zip(settings.drain.floating_address)
        else {
            return Ok(None);
        };
        let listener = listeners::listen(&listeners::bind(own.bind)?)?;

        let server = Arc::clone(self);
        let relocation = Arc::new(Relocation {
            settings: own,
            address,
            ports: settings.client_ports(),
            media_ports: settings
                .binds
                .iter()
                .map(|bind| bind.address.port())
                .collect(),
            probes: Default::default(),
            holder: Default::default(),
            receiving: Default::default(),
            nodes: Arc::clone(&self.gate.nodes),
            agents_url: agents_url.to_owned(),
            departures: Arc::clone(&self.gate.successor.departures),
            sessions: self.gate.sessions.clone(),
            unprotected: Box::new(move || {
                [
                    server.gate.unprotected.list(),
                    server.publishing.unprotected.list(),
                ]
                .concat()
            }),
            report: Default::default(),
        });

        let server = Arc::clone(self);
        let take_over = move |kind, call, abandoned: CancellationToken| {
            let serving =
                abandoned.run_until_cancelled_owned(Arc::clone(&server).take_over(kind, call));
            server.connections.spawn(async { _ = serving.await });
        };
        let receiver = Receiver::new(
            &settings.name,
            Arc::clone(&relocation),
            Health {
                drain: Arc::clone(drain),
                nodes: Arc::clone(&self.gate.nodes),
                needs_haproxy: settings.ports.in_haproxy,
            },
            Box::new(take_over),
        );
        let watching = Arc::clone(&relocation).watch_address(Arc::clone(drain));
        let running = futures::future::join(watching, receiver.serve(listener));
        tokio::spawn(
            self.gate
                .successor
                .started
                .clone()
                .run_until_cancelled_owned(running),
        );
        tokio::spawn(Arc::clone(&relocation).keep_probing());
        tokio::spawn(Arc::clone(&relocation).keep_predicting(Arc::clone(drain)));
        Ok(Some(relocation))
    }

    /// Serves or refuses a new connection in its own task.
    fn admit(self: &Arc<Self>, bind: Bind, socket: TcpStream, peer: SocketAddr) {
        let server = Arc::clone(self);
        let kind = if bind.kind == ListenerKind::Viewers {
            ClientKind::Viewer
        } else {
            ClientKind::Camera
        };
        let Some(slot) = self.admission.admit(kind) else {
            tracing::warn!(%peer, "connection rejected: the connection limit has been reached");
            if kind == ClientKind::Camera {
                self.publishing.count_refused();
            }
            if !matches!(
                bind.kind,
                ListenerKind::RtmpCameras | ListenerKind::RtmpCamerasAndViewers
            ) {
                tokio::spawn(async move { server.refuse(socket).await });
            }
            return;
        };

        self.connections.spawn(async move {
            if let Err(error) = slot
                .supervise(server.serve(bind, socket, peer, &slot))
                .await
            {
                tracing::debug!(%peer, %error, "connection closed with an error");
            }
        });
    }

    async fn refuse(&self, mut socket: TcpStream) {
        let mut request = Vec::with_capacity(4096);
        if let Ok(_permit) = self.refusals.try_acquire() {
            let reading = async {
                while !request.windows(4).any(|part| part == b"\r\n\r\n") && request.len() < 4096 {
                    let Ok(1..) = socket.read_buf(&mut request).await else {
                        break;
                    };
                }
            };
            _ = tokio::time::timeout(REFUSAL_TIMEOUT, reading).await;
        }
        // The response fits in the socket's empty send buffer.
        _ = socket.write_all(&unavailable(&request)).await;
    }

    async fn serve(
        &self,
        bind: Bind,
        socket: TcpStream,
        peer: SocketAddr,
        slot: &Slot,
    ) -> io::Result<()> {
        Shared::prepare(&socket);
        let ends = (socket.local_addr()?, peer);
        let socket = match self.certificate.as_ref().filter(|_| bind.tls) {
            Some(certificate) => certificate.accept(socket).await?,
            None => Socket::Tcp(socket),
        };
        let client = Client {
            socket,
            read: BytesMut::new(),
            ends,
            slot: slot.clone(),
        };

        match bind.kind {
            ListenerKind::Viewers => self.gate.serve(client).await,
            ListenerKind::Cameras => {
                self.publishing
                    .serve(client.socket, client.read, peer, slot)
                    .await
            }
            ListenerKind::CamerasAndViewers => self.serve_shared_port(client).await,
            ListenerKind::RtmpCameras => {
                self.publishing
                    .serve_rtmp(client.socket, peer, slot, Role::Ingestion)
                    .await
            }
            ListenerKind::RtmpCamerasAndViewers => {
                self.publishing
                    .serve_rtmp(client.socket, peer, slot, Role::Distribution)
                    .await
            }
        }
    }

    async fn serve_shared_port(&self, client: Client) -> io::Result<()> {
        let Some(mut client) = self.gate.join_tunnel(client).await? else {
            return Ok(());
        };

        match shared_port::classify(&mut client).await? {
            Some(ClientKind::Camera) => {
                self.publishing
                    .serve(client.socket, client.read, client.ends.1, &client.slot)
                    .await
            }
            Some(ClientKind::Viewer) if client.slot.become_viewer() => {
                self.gate.serve_requests(client).await
            }
            Some(ClientKind::Viewer) => {
                tracing::warn!(peer = %client.ends.1, "viewer rejected: the connection limit has been reached");
                client.socket.write_all(&unavailable(&client.read)).await
            }
            None => Ok(()),
        }
    }

    /// Takes over a connection from the previous process and serves it.
    async fn take_over(self: Arc<Self>, kind: HandoverKind, call: HandoverConnection) {
        let client_kind = if matches!(kind, HandoverKind::Viewer(_)) {
            ClientKind::Viewer
        } else {
            ClientKind::Camera
        };
        let Some(slot) = self.admission.admit(client_kind) else {
            return;
        };

        slot.authenticated();
        let served = match kind {
            HandoverKind::Viewer(admitted) => self.gate.take_over(admitted, call).await,
            HandoverKind::Camera => self.publishing.take_over(call).await,
            HandoverKind::Passthrough => self.take_over_splice(call).await,
            HandoverKind::GetSettings | HandoverKind::Retire | HandoverKind::TakeListeners => {
                return;
            }
        };
        if let Err(error) = served {
            tracing::info!(%error, "a connection from the previous process was not taken over or closed with an \
                 error");
        }
    }

    async fn take_over_splice(&self, call: HandoverConnection) -> io::Result<()> {
        let (mut passthrough, fallback) = Passthrough::take_over(call).await?;
        let peer = transfer::tcp_mut(&mut passthrough.node).and_then(|node| node.peer_addr().ok());
        let _counted = peer.and_then(|peer| self.gate.nodes.count_connection_to(peer));
        passthrough
            .run(
                &self.gate.successor,
                fallback.map(|fallback| (&*self.gate.unprotected, fallback)),
            )
            .await
    }
}

/// Returns the configuration for reading shared streams from the fleet. The proxy reads as a
/// worker, so drains wait for it to move.
fn upstream(
    settings: &RtspSettings,
    nodes: &Arc<Nodes>,
    viewers: &Arc<Viewers>,
    url: String,
) -> Box<mtxfleet_fanout::Upstream> {
    // Include the process ID, because the old and the new process both read during a handover.
    let prefix = mtxfleet_wire::balancer_worker_prefix(&settings.name, std::process::id());
    let token = settings.worker_token_file.clone();
    let nodes = Arc::clone(nodes);
    let viewers = Arc::clone(viewers);
    Box::new(move |stream: &StreamName| {
        Some(StreamConfig {
            agents: vec![url.clone()],
            worker_token_file: token.clone(),
            open_timeout: LEG_TIMEOUT,
            leg_timeout: LEG_TIMEOUT,
            connector: Some(viewers.connector(stream)),
            ..StreamConfig::new(
                stream.as_str(),
                worker(&prefix, stream),
                "rtsp://fleet.invalid",
                nodes.cluster(),
            )
        })
    })
}

/// Returns the requested connection limit, or what the open file limit allows if that is less. Like
/// HAProxy, it assumes two descriptors per client.
fn connection_limit(requested: Option<u32>, open_files: u64) -> usize {
    let possible = (open_files.saturating_sub(RESERVED_FDS) / 2).max(16);
    if requested.is_some_and(|requested| u64::from(requested) > possible) {
        tracing::warn!(
            "--max-connections is reduced to {possible}, because the open file limit is \
             {open_files}; raise `ulimit -Hn`, or LimitNOFILE in the systemd unit"
        );
    }
    u64::from(requested.unwrap_or(500_000)).min(possible) as usize
}

/// Serves the metrics endpoint and never returns. Binding is retried, because the previous process
/// may hold the port a little longer.
async fn serve_metrics(listen: SocketAddr, server: Arc<Server>, drain: Arc<Drain>) {
    loop {
        let server = Arc::clone(&server);
        let drain = Arc::clone(&drain);
        match MetricsListener::start(listen, move || {
            metrics_page(&server, !drain.state().is_in_service())
        })
        .await
        {
            Ok(_listens) => return std::future::pending().await,
            Err(error) => {
                tracing::info!(%listen, %error, "cannot listen for metrics requests, will retry")
            }
        }

        tokio::time::sleep(METRICS_RETRY_DELAY).await;
    }
}

fn metrics_page(server: &Server, is_draining: bool) -> String {
    let Gate { totals, shared, .. } = &server.gate;
    let metrics = Metrics {
        shared: totals.shared.load(Relaxed),
        passed: totals.passed.load(Relaxed),
        cameras: server.publishing.status(),
        connections: server.connections.count(),
        is_draining,
    };
    metrics.render() + &shared.metrics()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn accept(server: Arc<Server>, bind: Bind, listener: TcpListener) {
        loop {
            let (socket, peer) = listeners::accept(&listener).await;
            server.admit(bind, socket, peer);
        }
    }

    #[test]
    fn connection_limit_never_exceeds_the_open_file_limit() {
        let limits = [None, Some(100), Some(2_000)].map(|asked| connection_limit(asked, 1_024));
        assert_eq!(limits, [384, 100, 384]);
    }

    #[tokio::test]
    async fn camera_over_the_connection_limit_is_rejected_and_counted() -> io::Result<()> {
        let settings = RtspSettings {
            max_connections: Some(1),
            ..RtspSettings::default()
        };
        let server = Arc::new(Server::new(
            &settings,
            Arc::new(Nodes::new("lb-1", false)),
            "http://127.0.0.1:1",
            Successor::default(),
        )?);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let bind = Bind {
            address: listener.local_addr()?,
            kind: ListenerKind::Cameras,
            tls: false,
        };

        tokio::spawn(accept(Arc::clone(&server), bind, listener));
        let first = server
            .admission
            .admit(ClientKind::Camera)
            .expect("the slot is free");
        first.authenticated();

        let mut second = TcpStream::connect(bind.address).await?;
        second
            .write_all(b"OPTIONS rtsp://lb/cam1 RTSP/1.0\r\nCSeq: 7\r\n\r\n")
            .await?;

        let mut answer = String::new();
        tokio::time::timeout(Duration::from_secs(10), second.read_to_string(&mut answer)).await??;
        assert!(
            answer.starts_with("RTSP/1.0 503 ") && answer.contains("\r\nCSeq: 7\r\n"),
            "{answer}"
        );
        assert!(
            metrics_page(&server, false).contains("\nmtxfleet_balancer_cameras_refused_total 1\n")
        );
        Ok(())
    }

    #[tokio::test]
    async fn bind_failure_leaves_the_previous_process_running() -> io::Result<()> {
        _ = rustls::crypto::ring::default_provider().install_default();
        let dir = tempfile::tempdir()?;
        let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
        let old = listeners::bind(([127, 0, 0, 1], 0).into())?;
        let binds = [old.local_addr()?, taken.local_addr()?].map(|address| Bind {
            address,
            kind: ListenerKind::Viewers,
            tls: false,
        });
        tokio::spawn(ControlSocket::listen(dir.path())?.serve("old", vec![old], |_, _| {}));

        let settings = RtspSettings {
            binds: binds.to_vec(),
            ..RtspSettings::default()
        };
        let failed = tokio::time::timeout(Duration::from_secs(10), run(settings, dir.path()))
            .await?
            .unwrap_err();
        assert!(
            failed
                .to_string()
                .starts_with(&format!("{}: ", binds[1].address)),
            "{failed}"
        );
        assert_eq!(
            handover::running_identity(dir.path()).await?.as_deref(),
            Some("old")
        );

        Ok(())
    }

    /// Starts a balancer without nodes, and returns its address.
    async fn listening(kind: ListenerKind, max_connections: u32) -> io::Result<SocketAddr> {
        let settings = RtspSettings {
            max_connections: Some(max_connections),
            ..RtspSettings::default()
        };
        let server = Arc::new(Server::new(
            &settings,
            Arc::new(Nodes::new("lb-1", false)),
            "http://127.0.0.1:1",
            Successor::default(),
        )?);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;

        tokio::spawn(accept(
            server,
            Bind {
                address,
                kind,
                tls: false,
            },
            listener,
        ));
        Ok(address)
    }

    #[tokio::test]
    async fn idle_client_is_disconnected_to_make_room() -> io::Result<()> {
        let address = listening(ListenerKind::Cameras, 1).await?;
        let mut idle = TcpStream::connect(address).await?;
        let _camera = TcpStream::connect(address).await?;
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(10), idle.read(&mut [0])).await??,
            0
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_trickles_bytes_is_disconnected_at_the_handshake_deadline() -> io::Result<()>
    {
        for kind in [ListenerKind::Cameras, ListenerKind::Viewers] {
            let mut client = TcpStream::connect(listening(kind, 10).await?).await?;
            let began = tokio::time::Instant::now();
            for byte in b"DESCRIBE rtsp://lb/"
                .iter()
                .chain(std::iter::repeat(&b'a'))
            {
                assert!(
                    began.elapsed() < 2 * mtxfleet_connections::HANDSHAKE_TIMEOUT,
                    "{kind:?} is still connected"
                );
                if client.write_u8(*byte).await.is_err() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }

        Ok(())
    }
}
