//! Moves the floating address to another machine together with its connections.
//!
//! ```text
//!   sender (draining)                           receiver
//!   each client sends its session ----------->  opens its own connections to the nodes
//!   all clients are ready ------------------->  raises its priority in keepalived
//!   stops answering new connections
//!   closes the connections that cannot move
//!   pauses the clients, freezes the sockets ->  restores the sockets
//!   keepalived releases the address ..........  keepalived takes it, and TCP clients resume
//!   UDP packets that still arrived here ----->  UDP clients resume
//! ```
//!
//! keepalived alone decides which machine has the address. For late UDP packets, the sender briefly
//! keeps a copy of it that expires automatically. After a failure, the side that has the sockets
//! closes them.

mod holder;
mod isolation;
mod probes;
mod receiver;
mod resets;
mod sender;
mod silent_ports;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_connections::Sessions;
use mtxfleet_connections::departure::{Departures, Ends};
use mtxfleet_socket_mover::Mover;
use mtxfleet_sys::network::{has_address, is_attached_to};
use mtxfleet_wire::{RelocationReport, UnprotectedClients};
pub(crate) use receiver::Receiver;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::holder::Holder;
use crate::drain::{Drain, Stage};
use crate::nodes::Nodes;

/// How long the receiver waits for the address. It exceeds the time in which keepalived replaces a
/// failed machine.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);

const PREDICTION_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const MAX_NAMED_CLIENTS: usize = 10;
const MAX_NAME_CHARS: usize = 60;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocationSettings {
    /// Where other balancers connect. All of them use the same port.
    pub bind: SocketAddr,
    /// The Unix socket of the socket mover.
    pub mover: PathBuf,
}

/// The clients that have paused, each with the number of its sockets. The sockets' states follow in
/// batches.
type Manifest = Vec<(Ends, usize)>;

/// What the sender and the receiver share.
pub(crate) struct Relocation {
    pub settings: RelocationSettings,
    pub address: IpAddr,
    /// The TCP ports to which clients connect, including those of HAProxy.
    pub ports: Vec<u16>,
    /// The ports whose clients may only receive, and would not notice a lost connection.
    pub media_ports: Vec<u16>,
    pub probes: watch::Sender<probes::Probes>,
    pub holder: Mutex<Holder>,
    /// Locked while clients move to this balancer, which must not start to drain then.
    pub receiving: tokio::sync::Mutex<()>,
    pub nodes: Arc<Nodes>,
    pub agents_url: String,
    pub departures: Arc<Departures>,
    pub sessions: Sessions,
    /// Lists the clients that are forwarded straight to a node.
    pub unprotected: Box<dyn Fn() -> Vec<UnprotectedClients> + Send + Sync>,
    /// The prediction for a drain, or the result of the current one.
    pub report: watch::Sender<Option<RelocationReport>>,
}

impl Relocation {
    /// Keeps the prediction for a drain up to date while the balancer is in service.
    pub(crate) async fn keep_predicting(self: Arc<Self>, drain: Arc<Drain>) {
        loop {
            let report = match has_address(self.address) {
                true => Some(self.predict().await.unwrap_or_else(|error| failed(&error))),
                false => None,
            };
            if *drain.stage.borrow() == Stage::Serving {
                self.report.send_replace(report);
            }
            sleep(PREDICTION_INTERVAL).await;
        }
    }

    /// Returns once no client is moving to this balancer. The drain file must exist, because it
    /// keeps further relocations from starting.
    pub(crate) async fn finish_receiving(&self, drain: &Drain) {
        if self.receiving.try_lock().is_err() {
            drain.stage.send_replace(Stage::Relocating);
            drop(self.receiving.lock().await);
        }
    }

    /// The socket mover runs only while keepalived does.
    pub(crate) async fn is_stopped(&self) -> bool {
        self.mover().await.is_err()
    }

    /// Says why keepalived cannot take the address, although it runs.
    pub(crate) fn link_fault(&self) -> Option<&'static str> {
        (!is_attached_to(self.address))
            .then_some("its interface for the floating address is down or has no carrier")
    }

    pub(crate) async fn predict(&self) -> io::Result<RelocationReport> {
        self.mover().await?.check().await?;
        for balancer in self.other_balancers() {
            if let Ok(Ok(_)) = timeout(PREDICTION_INTERVAL, TcpStream::connect(balancer)).await {
                return Ok(describe(
                    &self.clients(),
                    &self.departures.movable(self.address),
                ));
            }
        }
        Err(io::Error::other(format!(
            "no other balancer is reachable on TCP port {}",
            self.settings.bind.port()
        )))
    }

    fn other_balancers(&self) -> BTreeSet<SocketAddr> {
        let own = self.settings.bind;
        self.nodes
            .watch()
            .borrow()
            .iter()
            .filter(|node| node.is_alive && node.rtsp.ip() != own.ip())
            .map(|node| SocketAddr::new(node.rtsp.ip(), own.port()))
            .collect()
    }

    async fn mover(&self) -> io::Result<Mover> {
        Mover::connect(&self.settings.mover).await
    }

    pub(crate) fn client_names(&self) -> Vec<String> {
        describe(&self.clients(), &BTreeSet::new()).reconnecting
    }

    /// Names the clients. Those that are forwarded straight to a node have no known address.
    fn clients(&self) -> Vec<(Option<SocketAddr>, String)> {
        // Clients choose the names, and agents limit the size of a report.
        let name = |publishes, stream: &str| {
            let stream = stream.replace(
                |c: char| !c.is_ascii_alphanumeric() && !"/._-~".contains(c),
                "?",
            );
            format!(
                "{} {stream:.MAX_NAME_CHARS$}",
                if publishes { "camera" } else { "viewer of" }
            )
        };
        let served = self.sessions.details().into_iter().map(|(session, _)| {
            let address = canonical(session.client);
            (
                Some(address),
                format!("{} at {address}", name(session.publishes, &session.stream)),
            )
        });
        let forwarded = (self.unprotected)()
            .into_iter()
            .map(|clients| (None, name(clients.publishes, &clients.stream)));
        served.chain(forwarded).collect()
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn failed(error: &io::Error) -> RelocationReport {
    RelocationReport {
        failure: Some(error.to_string().chars().take(400).collect()),
        ..RelocationReport::default()
    }
}

fn describe(
    clients: &[(Option<SocketAddr>, String)],
    moved: &BTreeSet<SocketAddr>,
) -> RelocationReport {
    let moved: BTreeSet<_> = moved
        .iter()
        .map(|address| Some(canonical(*address)))
        .collect();
    let others = clients
        .iter()
        .filter(|(address, _)| !moved.contains(address));
    RelocationReport {
        moved: moved.len() as u32,
        reconnecting: others
            .take(MAX_NAMED_CLIENTS)
            .map(|(_, name)| name.clone())
            .collect(),
        ..RelocationReport::default()
    }
}
