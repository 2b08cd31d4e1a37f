//! Reports the balancer's state to every agent, and carries out the drain requests that the agents
//! return. Reporting requires the worker token.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_connections::AgentClient;
use mtxfleet_connections::node::Node;
use mtxfleet_connections::{SessionInfo, Sessions};
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::network::has_address;
use mtxfleet_wire::{
    BalancerReply, BalancerRequest, BalancerStatus, FloatingReport, RelocationReport,
};
use mtxfleet_wire::{CLIENT_LIST_PATH, ClientList, ListedClient, UnixMillis, fnv1a};
use tokio::time::timeout;

use crate::certificate;
use crate::connections::Connections;
use crate::control_files::{self, DrainFile};
use crate::drain::{Drain, Stage};
use crate::nodes::Nodes;
use crate::process::RtspSettings;
use crate::relocation::{MAX_NAMED_CLIENTS, Relocation};
use crate::retired::RetiredClients;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Heartbeat<'a> {
    settings: &'a RtspSettings,
    nodes: &'a Nodes,
    drain: &'a Drain,
    connections: &'a Connections,
    sessions: &'a Sessions,
    relocation: Option<&'a Relocation>,
    agents: AgentClient,
    last_request: Option<String>,
    /// The clients that retired processes had when the drain began, or else have now.
    retired_before_drain: RetiredClients,
}

impl<'a> Heartbeat<'a> {
    pub(crate) fn new(
        settings: &'a RtspSettings,
        nodes: &'a Nodes,
        drain: &'a Drain,
        connections: &'a Connections,
        sessions: &'a Sessions,
        relocation: Option<&'a Relocation>,
    ) -> Self {
        Self {
            settings,
            nodes,
            drain,
            connections,
            sessions,
            relocation,
            agents: AgentClient::new(settings.worker_token_file.clone()),
            last_request: None,
            retired_before_drain: RetiredClients::default(),
        }
    }

    /// Sends reports and carries out the agents' requests. Never returns.
    pub(crate) async fn run(&mut self) {
        let mut stage = self.drain.stage.subscribe();
        loop {
            stage.mark_unchanged();
            if let Some(request) = self.report().await {
                match self.carry_out(&request) {
                    Ok(()) => {
                        // Wait briefly for the request to take effect, so that the next report
                        // confirms the request together with the resulting state.
                        let has_effect =
                            |stage: &Stage| (*stage != Stage::Serving) == request.drain;
                        _ = timeout(REPORT_INTERVAL, stage.wait_for(has_effect)).await;
                        self.last_request = Some(request.id);
                        continue;
                    }
                    Err(error) => {
                        tracing::error!(%error, dir = %self.drain.dir.display(), "cannot store a drain request")
                    }
                }
            }

            _ = timeout(REPORT_INTERVAL, stage.changed()).await;
        }
    }

    /// The clients of retired processes cannot follow the floating address.
    fn relocation_report(&self) -> Option<RelocationReport> {
        let mut report = self.relocation?.report.borrow().clone()?;
        let retired = &self.retired_before_drain.names;
        report.reconnecting.extend_from_slice(retired);
        report.reconnecting.truncate(MAX_NAMED_CLIENTS);
        Some(report)
    }

    /// Sends one report to every agent, and returns a new request if an agent has one.
    pub(crate) async fn report(&mut self) -> Option<BalancerRequest> {
        let state = self.drain.state();
        self.nodes.set_balancer_state(Some(state));
        let retired = RetiredClients::read(&self.drain.dir);
        if DrainFile::read(&self.drain.dir).is_none() {
            self.retired_before_drain = retired.clone();
        }
        let before = self.retired_before_drain.connections;
        let retired_disconnected = before.saturating_sub(retired.connections);
        let is_stopped = match self.relocation {
            Some(relocation) => relocation.is_stopped().await,
            None => false,
        };
        // A file that cannot be loaded counts as none, because the next restart would fail.
        let checksum = |file: &str| {
            let chain = certificate::check(file)
                .and_then(|()| certificate::read(file.as_ref()))
                .ok()?;
            Some(format!("{:08x}", fnv1a(chain.as_bytes()) as u32))
        };
        let mut faults = control_files::faults(&self.drain.dir).unwrap_or_default();
        let link_fault = self.relocation.and_then(Relocation::link_fault);
        faults.extend(link_fault.map(str::to_owned));
        let status = BalancerStatus {
            balancer: self.settings.name.clone(),
            state,
            serves_cameras: self.settings.ports.for_cameras,
            serves_viewers: self.settings.ports.for_viewers,
            accepts_connections: self.drain.stage.borrow().accepts_connections(),
            connections: (self.connections.count()
                + self.drain.haproxy_sessions.load(Relaxed)
                + retired.connections) as u32,
            disconnected: (self.drain.disconnected.load(Relaxed) + retired_disconnected) as u32,
            last_request: self.last_request.clone(),
            urls: self.settings.urls.clone(),
            offers: self.settings.offers.clone(),
            certificate: self.settings.certificate.as_deref().and_then(checksum),
            reaches: self
                .relocation
                .map(|it| it.probes.borrow().rtsp.clone())
                .unwrap_or_default(),
            blocked_handover_ports: self
                .relocation
                .map(|it| it.probes.borrow().blocked_handover_ports.clone())
                .unwrap_or_default(),
            faults,
            floating: self
                .settings
                .drain
                .floating_address
                .map(|address| FloatingReport {
                    address,
                    is_held: has_address(address),
                    is_stopped,
                }),
            relocation: self.relocation_report(),
            sends_client_addresses: Some(self.settings.send_proxy),
        };

        let send = async |node: &Node| {
            let reply = self
                .agents
                .post::<BalancerReply>(node, "/v1/balancers", &status, REQUEST_TIMEOUT)
                .await?;
            if reply.wants_sessions {
                self.send_clients(node).await;
            }
            io::Result::Ok(reply)
        };
        let nodes = self.nodes.watch().borrow().clone();
        let replies = join_all(
            nodes
                .iter()
                .filter(|node| node.is_alive || node.is_responding)
                .map(send),
        )
        .await;

        self.nodes
            .is_reporting
            .store(replies.iter().any(Result::is_ok), Relaxed);
        self.nodes.owners_change.store(
            replies.iter().flatten().any(|reply| reply.owners_change),
            Relaxed,
        );
        replies.into_iter().find_map(|reply| reply.ok()?.request)
    }

    /// Lists the clients for an agent's control API, and disconnects those that were kicked there.
    async fn send_clients(&self, node: &Node) {
        let (clients, disconnects): (Vec<_>, Vec<_>) = self
            .sessions
            .details()
            .into_iter()
            .map(|(info, disconnect)| (self.describe(info), disconnect))
            .unzip();
        let list = ClientList {
            balancer: self.settings.name.clone(),
            clients,
            proof: self.nodes.tickets.agents.proof().map(str::to_owned),
        };

        // The agent notices a missing list, and repeats a kick.
        let Ok(kicked) = self
            .agents
            .post::<Vec<String>>(node, CLIENT_LIST_PATH, &list, REQUEST_TIMEOUT)
            .await
        else {
            return;
        };
        for (client, disconnect) in list.clients.iter().zip(disconnects) {
            if kicked.contains(&client.id) {
                disconnect.cancel();
            }
        }
    }

    fn describe(&self, info: SessionInfo) -> ListedClient {
        let address =
            SocketAddr::new(info.client.ip().to_canonical(), info.client.port()).to_string();
        // The ID must survive a move to another balancer.
        let is_local = self.relocation.is_none() || info.client.ip().to_canonical().is_loopback();
        let scope = if is_local { &self.settings.name } else { "" };
        let [high, low] = [0, 1]
            .map(|half| fnv1a(format!("{half} {address} {scope} {}", info.stream).as_bytes()));
        ListedClient {
            id: uuid::Builder::from_random_bytes(
                (u128::from(high) << 64 | u128::from(low)).to_be_bytes(),
            )
            .into_uuid()
            .to_string(),
            created: UnixMillis(
                Clock::wall()
                    .0
                    .saturating_sub(info.authenticated.elapsed().as_millis() as u64),
            ),
            address,
            user: info.user,
            stream: info.stream,
            query: info.query,
            publishes: info.publishes,
            is_rtmp: info.is_rtmp,
        }
    }

    fn carry_out(&self, request: &BalancerRequest) -> io::Result<()> {
        let dir = &self.drain.dir;
        if !request.drain {
            return DrainFile::remove(dir);
        }

        let within = request
            .within_seconds
            .map(|seconds| Duration::from_secs(seconds.into()));
        DrainFile {
            reason: request.reason.clone(),
            within,
            ..DrainFile::default()
        }
        .write(dir)
    }
}
