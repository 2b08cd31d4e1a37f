//! The test cluster: a whole fleet of real processes on one machine, using loopback addresses and
//! free ports.
//!
//! ```text
//! cameras (ffmpeg) --> HAProxy --> ingestion nodes  <--302--  distribution nodes <-- HAProxy <-- workers, viewers
//!                                  MediaMTX + agent           MediaMTX + agent
//!                                                    Redis
//! ```
//! Every process that [`Builder::start`] starts is stopped when the [`TestCluster`] is dropped or
//! the test process dies.

pub mod address;
pub mod agent;
pub mod audience;
pub mod aws;
pub mod balancer;
pub mod browser;
pub mod camera;
pub mod camera_box;
pub mod capture;
pub mod cloud;
pub mod cycles;
pub mod drain;
pub mod fleet_balancer;
pub mod last_hop;
pub mod leadership;
pub mod media_server;
pub mod node;
pub mod operator;
pub mod prober;
pub mod process;
pub mod programs;
pub mod pulled_camera;
pub mod python;
pub mod reader;
pub mod recording_proxy;
pub mod redis;
pub mod relay;
pub mod wait;
pub mod web_viewer;
pub mod worker;
pub mod worker_process;

mod fleet_state;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mediamtx_config::{Frontend, Server};
use mtxfleet_wire::{NodeId, Role};

use address::Loopback;
use balancer::Balancer;
use camera::{Camera, CameraKind};
use cloud::{CloudGroup, CloudSettings};
use media_server::Listeners;
use node::{Node, Settings};
use process::Process;
use pulled_camera::PulledCamera;
use reader::ReconnectingReader;
use redis::{Persistence, Redis};
use tokio::sync::{Semaphore, SemaphorePermit};
use wait::TIMEOUT;
use worker::Worker;

use crate::server_binary::{self, ServerBinary};

/// The cluster name in the agents' configuration.
pub const CLUSTER: &str = "lab";

/// Configures a [`TestCluster`]. Call [`Builder::start`] to start it.
#[derive(Debug, Clone)]
pub struct Builder {
    ingestion: usize,
    distribution: usize,
    cameras: Vec<CameraKind>,
    frame_rate: u32,
    pulled: Vec<CameraKind>,
    redis: Option<Persistence>,
    server: Option<ServerBinary>,
    settings: Settings,
    groups: Vec<CloudSettings>,
    aws: Option<aws::AwsSettings>,
    rtmp: bool,
    web: bool,
    has_common_ports: bool,
}

impl Builder {
    /// Sets the number of ingestion nodes. The default is 1.
    #[must_use]
    pub const fn ingestion(mut self, nodes: usize) -> Self {
        self.ingestion = nodes;
        self
    }

    /// Sets the number of distribution nodes. The default is 3.
    #[must_use]
    pub const fn distribution(mut self, nodes: usize) -> Self {
        self.distribution = nodes;
        self
    }

    /// Adds publishing cameras of these kinds, named `cam1`, `cam2` and so on.
    #[must_use]
    pub fn cameras(mut self, kinds: impl Into<Vec<CameraKind>>) -> Self {
        self.cameras = kinds.into();
        self
    }

    /// Sets the frames per second of the publishing cameras.
    #[must_use]
    pub const fn frame_rate(mut self, frame_rate: u32) -> Self {
        self.frame_rate = frame_rate;
        self
    }

    /// Adds cameras that wait to be pulled. Their names continue the numbering of the publishing
    /// cameras. No node pulls them until [`TestCluster::pull`] is called.
    #[must_use]
    pub fn pulled(mut self, kinds: impl Into<Vec<CameraKind>>) -> Self {
        self.pulled = kinds.into();
        self
    }

    /// Sets what Redis persists across a crash, or runs without Redis if `None`. By default Redis
    /// runs and persists nothing.
    #[must_use]
    pub const fn redis(mut self, redis: Option<Persistence>) -> Self {
        self.redis = redis;
        self
    }

    /// Sets the media server. The default is the real MediaMTX if available, and otherwise the mock
    /// server.
    #[must_use]
    pub fn server(mut self, server: ServerBinary) -> Self {
        self.server = Some(server);
        self
    }

    /// Launches all nodes of one role through the local cloud, so that the orchestrator can scale
    /// them. This overrides [`Builder::distribution`] or [`Builder::ingestion`]. Call it once per
    /// role.
    #[must_use]
    pub fn cloud(mut self, settings: CloudSettings) -> Self {
        match settings.role {
            Role::Ingestion => self.ingestion = 0,
            Role::Distribution => self.distribution = 0,
        }
        self.groups.push(settings);
        self
    }

    /// Launches all distribution nodes through the AWS model. There are none until the test raises
    /// the group's desired capacity.
    #[must_use]
    pub fn aws(mut self, settings: aws::AwsSettings) -> Self {
        self.distribution = 0;
        self.aws = Some(settings);
        self
    }

    /// Also accepts RTMP publishers. Each ingestion node gets its own address with the same RTMP
    /// port, so at most three fit. The mock server does not support RTMP.
    #[must_use]
    pub const fn rtmp(mut self) -> Self {
        self.rtmp = true;
        self
    }

    /// Makes distribution nodes also serve HLS and WebRTC.
    #[must_use]
    pub const fn web(mut self) -> Self {
        self.web = true;
        self
    }

    /// Gives each distribution node its own address with the same HLS and WebRTC ports, as
    /// `mtxfleet balancer` requires. At most three nodes fit.
    #[must_use]
    pub const fn common_ports(mut self) -> Self {
        self.has_common_ports = true;
        self
    }

    /// Sets the agents' configuration.
    #[must_use]
    pub fn settings(mut self, settings: Settings) -> Self {
        self.settings = settings;
        self
    }

    /// Starts all processes, and waits until every node is in service and every camera is
    /// streaming.
    ///
    /// # Errors
    /// Fails if a process does not start. The error includes the end of its log.
    pub async fn start(self) -> Result<TestCluster> {
        // RUST_LOG=mtxfleet_ai_client=debug shows what the workers in this process do.
        if std::env::var_os("RUST_LOG").is_some() {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            let _ = tracing_subscriber::fmt()
                .with_env_filter(filter)
                .with_writer(std::io::stderr)
                .try_init();
        }

        let server = match self.server {
            Some(server) => server,
            // This blocks, because it may download a release.
            None => tokio::task::spawn_blocking(server_binary::find).await??,
        };
        let directory = tempfile::Builder::new()
            .prefix("mtxfleet-lab-")
            .tempdir()
            .context("cannot create the test cluster's directory")?;
        let logs = directory.path().join("logs");
        std::fs::create_dir(&logs)?;

        let mut loopback = Loopback::next();
        let redis = match self.redis {
            Some(keeps) => Some(Redis::start(&mut loopback, keeps, directory.path(), &logs).await?),
            None => None,
        };

        let common = match self.has_common_ports {
            true => Some([address::common_port()?, address::common_port()?]),
            false => None,
        };
        let rtmp_port = self.rtmp.then(address::common_port).transpose()?;
        let mut planned: Vec<node::Plan> = Vec::new();
        for (role, short, count) in [
            (Role::Ingestion, "ingest", self.ingestion),
            (Role::Distribution, "dist", self.distribution),
        ] {
            for number in 1..=count {
                let is_new = |own: &Loopback| {
                    own.ip() != loopback.ip()
                        && planned.iter().all(|plan| plan.at.rtsp.ip() != own.ip())
                };
                let rtmp_port = rtmp_port.filter(|_| role == Role::Ingestion);
                let mut own =
                    match common.is_some() && role == Role::Distribution || rtmp_port.is_some() {
                        true => std::iter::repeat_with(Loopback::next)
                            .take(100)
                            .find(is_new),
                        false => None,
                    };

                let at = own.as_mut().unwrap_or(&mut loopback);
                let mut plan =
                    node::Plan::next(NodeId::new(format!("{short}-{number}"))?, role, at)?;
                plan.at.rtmp = rtmp_port.map(|port| (at.ip(), port).into());
                if self.web && role == Role::Distribution {
                    let mut web = media_server::Web::next(at)?;
                    if let Some([hls, whep]) = common {
                        web.hls.set_port(hls);
                        web.whep.set_port(whep);
                    }
                    plan.at.web = Some(web);
                }

                planned.push(plan);
            }
        }

        let half = uuid::Uuid::new_v4().into_bytes();
        let other = uuid::Uuid::new_v4().into_bytes();
        let cluster_key: [u8; 32] =
            std::array::from_fn(|at| if at < 16 { half[at] } else { other[at - 16] });
        let shared = node::Shared {
            binary: server.clone(),
            agent: programs::of_workspace("mtxfleet")?,
            credential: node::fleet_credential(&cluster_key),
            cluster_key: node::hex(&cluster_key),
            token: uuid::Uuid::new_v4().simple().to_string(),
            redis: redis.as_ref().map(Redis::url),
            seeds: planned.iter().map(|plan| plan.gossip).collect(),
            settings: self.settings,
        };

        let mut nodes = Vec::new();
        for plan in planned {
            nodes.push(Node::start(plan, &shared, directory.path(), &logs).await?);
        }

        let (local_cloud, groups) = match self.groups {
            none if none.is_empty() => (None, Vec::new()),
            groups => {
                let (process, groups) =
                    cloud::start(groups, &shared, &mut loopback, directory.path(), &logs).await?;
                (Some(process), groups)
            }
        };
        let aws = match self.aws {
            Some(settings) => Some(
                aws::Aws::start(settings, &shared, &mut loopback, directory.path(), &logs).await?,
            ),
            None => None,
        };
        let own = |role: Role| {
            let of_role = nodes.iter().filter(move |node| node.role == role);
            of_role.map(|node| Server::new(node.id.as_str(), node.server.at.rtsp, node.agent_check))
        };
        let servers = |role: Role| -> Vec<Server> {
            let launched = groups
                .iter()
                .filter(|cloud| cloud.settings.role == role)
                .flat_map(CloudGroup::servers);
            let of_aws = aws
                .iter()
                .filter(|_| role == Role::Distribution)
                .flat_map(aws::Aws::balanced);
            own(role).chain(launched).chain(of_aws).collect()
        };

        let ingestion = servers(Role::Ingestion);
        let distribution = servers(Role::Distribution);
        // Builds a frontend over the nodes that have the given listener.
        let frontend = |bind: SocketAddr, at: fn(Listeners) -> Option<SocketAddr>| {
            let server = |node: &Node| {
                Some(Server::new(
                    node.id.as_str(),
                    at(node.server.at)?,
                    node.agent_check,
                ))
            };
            Frontend {
                bind,
                servers: nodes.iter().filter_map(server).collect(),
            }
        };

        let rtmp = if self.rtmp {
            Some(frontend(loopback.port()?, |at| at.rtmp))
        } else {
            None
        };
        let web = if self.web && shared.settings.tls != Some("all") {
            let hls = frontend(loopback.port()?, |at| Some(at.web?.hls));
            let whep = frontend(loopback.port()?, |at| Some(at.web?.whep));
            Some(balancer::Web { hls, whep })
        } else {
            None
        };

        let balancer = Balancer::start(
            &mut loopback,
            ingestion,
            distribution,
            rtmp,
            web,
            directory.path(),
            &logs,
        )
        .await?;
        let token = shared.token.clone();
        let mut cluster = TestCluster {
            cameras: Vec::new(),
            pulled: Vec::new(),
            balancer,
            nodes,
            local_cloud,
            groups,
            aws,
            redis,
            server,
            token,
            cluster_key,
            directory,
        };

        cluster.wait_all_in_service().await?;
        let published = self.cameras.len();
        for (index, kind) in self.pulled.into_iter().enumerate() {
            let name = format!("cam{}", published + index + 1);
            cluster
                .pulled
                .push(PulledCamera::start(&name, kind, cluster.directory.path(), &logs).await?);
        }

        for (index, kind) in self.cameras.into_iter().enumerate() {
            let to = cluster.balancer.ingest.to_string();
            cluster.cameras.push(Camera::with_cadence(
                camera::Cadence::per_second(self.frame_rate),
                &format!("cam{}", index + 1),
                kind,
                &to,
                &logs,
            )?);
        }
        cluster.wait_cameras_flow().await?;
        Ok(cluster)
    }
}

/// A running fleet. Dropping it stops all its processes.
#[derive(Debug)]
pub struct TestCluster {
    // The fields are dropped in this order, which is the order in which the processes must stop.
    pub cameras: Vec<Camera>,
    pub pulled: Vec<PulledCamera>,
    pub balancer: Balancer,
    pub nodes: Vec<Node>,
    local_cloud: Option<Process>,
    /// The local cloud's groups, one for each role that it launches.
    pub groups: Vec<CloudGroup>,
    aws: Option<aws::Aws>,
    pub redis: Option<Redis>,
    /// The media server that the nodes run.
    pub server: ServerBinary,
    /// The admin bearer token, which is the same for every agent.
    pub token: String,
    cluster_key: [u8; 32],
    directory: tempfile::TempDir,
}

impl TestCluster {
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            ingestion: 1,
            distribution: 3,
            cameras: Vec::new(),
            frame_rate: camera::FRAME_RATE,
            pulled: Vec::new(),
            redis: Some(Persistence::Nothing),
            server: None,
            settings: Settings::default(),
            groups: Vec::new(),
            aws: None,
            rtmp: false,
            web: false,
            has_common_ports: false,
        }
    }

    /// Returns the directory for configuration files, state and logs. It is deleted when the test
    /// cluster is dropped.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    #[must_use]
    pub fn logs(&self) -> PathBuf {
        self.directory.path().join("logs")
    }

    /// # Errors
    /// Fails if there is no such node.
    pub fn node(&self, id: &NodeId) -> Result<&Node> {
        self.nodes
            .iter()
            .find(|node| node.id == *id)
            .with_context(|| format!("the test cluster has no node {id}"))
    }

    /// # Errors
    /// Fails if there is no such node.
    pub fn node_mut(&mut self, id: &NodeId) -> Result<&mut Node> {
        self.nodes
            .iter_mut()
            .find(|node| node.id == *id)
            .with_context(|| format!("the test cluster has no node {id}"))
    }

    pub fn of_role(&self, role: Role) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.role == role)
    }

    /// Makes an ingestion node pull a camera by adding a MediaMTX path, as an operator would.
    ///
    /// # Errors
    /// Fails if the node or camera does not exist, or MediaMTX rejects the path.
    pub async fn pull(&self, node: &NodeId, camera: &str) -> Result<()> {
        let known = self.pulled.iter().find(|pulled| pulled.name == camera);
        let url = known
            .with_context(|| format!("there is no pulled camera {camera}"))?
            .url();
        let api = self.node(node)?.server.at.api;
        let path = serde_json::json!({ "source": url, "rtspTransport": "tcp" });
        let add = agent::client()
            .post(format!("http://{api}/v3/config/paths/add/{camera}"))
            .json(&path);
        add.send()
            .await?
            .error_for_status()
            .with_context(|| format!("{node} rejected the path {camera}"))?;
        Ok(())
    }

    /// Starts a reader that records what a camera sends, as the reference for other readers.
    ///
    /// A pulled camera is read directly. A publishing camera is read at its ingestion node, where
    /// draining a distribution node has no effect.
    ///
    /// # Errors
    ///
    /// Fails if no ingestion node owns the stream.
    pub async fn record_camera(&self, stream: &str) -> Result<ReconnectingReader> {
        if let Some(camera) = self.pulled.iter().find(|camera| camera.name == stream) {
            return Ok(ReconnectingReader::start(&camera.url()));
        }
        let url = wait::wait_for("the camera's owner", wait::TIMEOUT, async || {
            self.url_at_owner(stream).await
        });
        Ok(ReconnectingReader::start(&url.await?))
    }

    /// Returns the URL for reading a stream directly from its owner.
    ///
    /// # Errors
    /// Fails if no ingestion node owns the stream.
    pub async fn url_at_owner(&self, stream: &str) -> Result<String> {
        let own = self.of_role(Role::Ingestion);
        let mut nodes =
            Vec::from_iter(own.map(|it| (it.agent.api.clone(), it.server.at.rtsp.to_string())));
        for group in self
            .groups
            .iter()
            .filter(|it| it.settings.role == Role::Ingestion)
        {
            nodes.extend(
                self.nodes_of(group)
                    .await?
                    .into_iter()
                    .map(|it| (it.api, it.rtsp)),
            );
        }

        for (api, rtsp) in nodes {
            let streams = api.streams().await?;
            if streams
                .iter()
                .any(|s| s.node == api.node && s.stream.owned && s.stream.name.as_str() == stream)
            {
                return Ok(format!("rtsp://{rtsp}/{stream}"));
            }
        }
        bail!("no ingestion node owns {stream}")
    }

    /// Starts a plain reader that connects through HAProxy and reconnects whenever it is
    /// disconnected.
    #[must_use]
    pub fn plain_reader(&self, stream: &str) -> ReconnectingReader {
        ReconnectingReader::start(&format!("rtsp://{}/{stream}", self.balancer.live))
    }

    /// Starts an AI worker that reads from two nodes at once.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened.
    pub async fn redundant_worker(&self, id: &str, stream: &str) -> Result<Worker> {
        Worker::open(mtxfleet_ai_client::StreamConfig {
            redundancy: 2,
            ..self.worker_config(id, stream)
        })
        .await
    }

    /// Starts an AI worker that connects through HAProxy.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened.
    pub async fn worker(&self, id: &str, stream: &str) -> Result<Worker> {
        Worker::open(self.worker_config(id, stream)).await
    }

    /// Starts an AI worker that connects through HAProxy and is configured with only one agent.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened.
    pub async fn worker_with_agent(
        &self,
        id: &str,
        stream: &str,
        agent: String,
        recording_timeout: Duration,
    ) -> Result<Worker> {
        let config = self.worker_config(id, stream);
        Worker::open(mtxfleet_ai_client::StreamConfig {
            agents: vec![agent],
            recording_timeout,
            ..config
        })
        .await
    }

    /// Returns the secret that agents derive from the cluster key for this label.
    #[must_use]
    pub fn derived(&self, label: &str, bytes: usize) -> String {
        node::derived(&self.cluster_key, label, bytes)
    }

    /// Returns the token with which workers authenticate to the agents.
    #[must_use]
    pub fn worker_token(&self) -> String {
        node::worker_token(&self.token)
    }

    /// Returns the configuration of a worker that connects through HAProxy.
    #[must_use]
    pub fn worker_config(&self, id: &str, stream: &str) -> mtxfleet_ai_client::StreamConfig {
        let url = format!("rtsp://{}", self.balancer.live);
        mtxfleet_ai_client::StreamConfig {
            redis: self.redis.as_ref().map(Redis::url),
            agents: self.agent_urls(),
            worker_token: Some(self.worker_token()),
            open_timeout: TIMEOUT,
            recording_timeout: TIMEOUT / 3,
            ..mtxfleet_ai_client::StreamConfig::new(stream, id, url, CLUSTER)
        }
    }

    /// Returns a worker's configuration as [`Self::worker_config`] does, but with the worker
    /// library's default timeout for fetching recordings.
    #[must_use]
    pub fn default_timeout_worker_config(
        &self,
        id: &str,
        stream: &str,
    ) -> mtxfleet_ai_client::StreamConfig {
        let recording_timeout =
            mtxfleet_ai_client::StreamConfig::new("", "", "", "").recording_timeout;
        mtxfleet_ai_client::StreamConfig {
            recording_timeout,
            ..self.worker_config(id, stream)
        }
    }

    /// Returns the URLs of the agents that the test cluster started directly. If there are none,
    /// returns every URL at which the local cloud may run an agent.
    fn agent_urls(&self) -> Vec<String> {
        match self.nodes.as_slice() {
            [] => self
                .groups
                .iter()
                .flat_map(CloudGroup::agent_urls)
                .collect(),
            own => own.iter().map(|node| node.agent.url()).collect(),
        }
    }
}

impl Drop for TestCluster {
    /// Signals all processes first, so that they shut down in parallel.
    fn drop(&mut self) {
        for camera in &mut self.cameras {
            camera.process.signal(libc::SIGTERM);
        }
        for node in &mut self.nodes {
            node.agent.process.signal(libc::SIGTERM);
            node.server.process.signal(libc::SIGTERM);
        }

        if let Some(cloud) = &mut self.local_cloud {
            cloud.signal(libc::SIGTERM);
        }
        self.balancer.process.signal(libc::SIGTERM);
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("the logs of all processes are in {}", self.logs().display());
        }
    }
}

/// The maximum number of test clusters that run at once in a process. A fleet is mostly idle, but
/// with more of them on two cores the timeouts would become unreliable.
const MAX_CONCURRENT_CLUSTERS: u32 = 2;

static TURNS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_CLUSTERS as usize);

/// Waits for a permit to run a test cluster. Each test holds the permit while its cluster runs.
///
/// # Panics
/// Never panics, because the semaphore is never closed.
pub async fn turn() -> SemaphorePermit<'static> {
    TURNS.acquire().await.expect("it is never closed")
}

/// Waits until no other test cluster runs, by taking all the permits that [`turn`] hands out. Use
/// this for tests that measure timing or run browsers.
///
/// # Panics
///
/// Never panics, because the semaphore is never closed.
pub async fn turn_alone() -> SemaphorePermit<'static> {
    TURNS
        .acquire_many(MAX_CONCURRENT_CLUSTERS)
        .await
        .expect("it is never closed")
}
