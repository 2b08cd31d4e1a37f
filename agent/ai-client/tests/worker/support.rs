//! A small test fleet for the worker library. It has one ingestion server, two distribution servers
//! that pull from it on demand, a load balancer that the test controls, and a scripted agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_tests::server_binary;
use mtxfleet_tests::stamped::{Kind, RtpStart, StampedCamera};
use mtxfleet_wire::{
    Candidate, LegId, LegNotice, MoveCommand, MoveReason, NodeId, StreamName, WorkerId,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

pub use mtxfleet_tests::scripted_agent::{Agent, TOKEN, back_in_service, event, notice};

/// Finds MediaMTX, or else the mock server. If neither exists, reports the test as skipped.
pub fn media_server(what: &str) -> Option<server_binary::ServerBinary> {
    let found = server_binary::find_real().unwrap_or_else(|error| panic!("{error:#}"));
    let found = found.or_else(|_| server_binary::find_mock());
    match &found {
        Ok(found) => mtxfleet_tests::notes::ran(&format!("{what}, on {}", found.kind)),
        Err(error) => mtxfleet_tests::notes::skipped(what, &format!("{error:#}")),
    }
    found.ok()
}

/// A running MediaMTX or mock server.
pub struct Server {
    pub rtsp: SocketAddr,
    pub api: SocketAddr,
    pub process: Process,
}

impl Server {
    /// Starts a server with only RTSP and the API enabled, and the same write queue size as
    /// rendered configurations. `more` is appended to its configuration.
    pub fn start(
        binary: &server_binary::ServerBinary,
        name: &str,
        more: &str,
        addresses: &mut Loopback,
        logs: &Path,
    ) -> Result<Self> {
        let rtsp = addresses.port()?;
        let api = addresses.port()?;
        let text = format!(
            "logLevel: info\nwriteQueueSize: 2048\napi: yes\napiAddress: {api}\nrtsp: yes\nrtspTransports: [tcp]\nrtspAddress: {rtsp}\n\
             rtmp: no\nhls: no\nwebrtc: no\nsrt: no\nmoq: no\n{more}"
        );
        let file = logs.join(format!("{name}.yml"));
        std::fs::write(&file, text)?;

        let recipe = ProcessSpec::new(name, &binary.path).args([file.to_string_lossy()]);
        Ok(Self {
            rtsp,
            api,
            process: recipe.start(logs)?,
        })
    }

    /// Returns the URL query (`worker=ID&leg=UUID`) of each reading session.
    pub async fn readers(&self) -> Result<Vec<String>> {
        let url = format!("http://{}/v3/rtspsessions/list", self.api);
        let list: serde_json::Value = mtxfleet_tests::cluster::agent::client()
            .get(url)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await?;
        let items = list["items"].as_array().context("no items")?.iter();
        let reading = items.filter(|item| item["state"] == "read");
        Ok(reading
            .map(|item| item["query"].as_str().unwrap_or_default().to_owned())
            .collect())
    }
}

/// Starts a camera with a keyframe every second. That is twice as often as the ffmpeg test cameras,
/// because most tests wait for keyframes.
pub async fn camera(server: SocketAddr, path: &str) -> Result<StampedCamera> {
    let kind = Kind {
        codec: VideoCodec::H264,
        b_frames: false,
        audio: false,
        metadata: false,
    };
    StampedCamera::start(
        server,
        path,
        kind,
        RtpStart {
            sequence: 65_000,
            timestamp: u32::MAX - 90_000,
        },
    )
    .await
}

/// One ingestion server and the two distribution servers `a` and `b`.
pub struct Fleet {
    pub addresses: Loopback,
    pub ingestion: Server,
    pub nodes: BTreeMap<&'static str, Server>,
    pub logs: tempfile::TempDir,
}

impl Fleet {
    pub async fn start(binary: &server_binary::ServerBinary) -> Result<Self> {
        // reqwest needs a crypto provider. Another test may already have installed it.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut addresses = Loopback::next();
        let logs = tempfile::tempdir()?;
        let mut start = |name: &str, paths: &str| {
            Server::start(binary, name, paths, &mut addresses, logs.path())
        };
        let ingestion = start("ingestion", "paths:\n  all_others:\n")?;
        let pull = format!(
            "paths:\n  \"~^(.+)$\":\n    source: rtsp://{}/$G1\n    sourceOnDemand: yes\n    rtspTransport: tcp\n",
            ingestion.rtsp
        );
        let nodes = BTreeMap::from([("a", start("a", &pull)?), ("b", start("b", &pull)?)]);

        for server in nodes.values().chain([&ingestion]) {
            wait_for("a media server's API", TIMEOUT, async || {
                server.readers().await.map(drop)
            })
            .await?;
        }

        Ok(Self {
            addresses,
            ingestion,
            nodes,
            logs,
        })
    }

    /// Builds the command that moves `leg` from node `from` to one of the nodes `to`.
    pub fn order(
        &self,
        drain: &str,
        from: &str,
        to: &[&str],
        stream: &str,
        worker: &str,
        leg: &LegId,
    ) -> MoveCommand {
        let candidate = |node: &&str| Candidate {
            node: NodeId::new(*node).expect("valid"),
            rtsp: self.nodes[node].rtsp.to_string(),
            warm: false,
        };
        let legs = vec![LegNotice {
            leg: leg.clone(),
            worker: WorkerId::new(worker).expect("valid"),
            stream: StreamName::new(stream).expect("valid"),
            candidates: to.iter().map(candidate).collect(),
            reason: MoveReason::NodeLeaves,
        }];

        MoveCommand {
            drain: drain.parse().expect("valid"),
            node: NodeId::new(from).expect("valid"),
            legs,
        }
    }
}

/// A TCP proxy that acts as the worker's load balancer.
pub struct Balancer {
    pub address: SocketAddr,
    target: watch::Sender<SocketAddr>,
    cut: broadcast::Sender<()>,
    task: JoinHandle<()>,
}

impl Balancer {
    pub async fn start(addresses: &mut Loopback, target: SocketAddr) -> Result<Self> {
        let address = addresses.port()?;
        let listener = TcpListener::bind(address).await?;
        let (target, to) = watch::channel(target);
        let cut = broadcast::Sender::new(1);
        let cuts = cut.clone();
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                let to = *to.borrow();
                let mut cut = cuts.subscribe();
                connections.spawn(async move {
                    if let Ok(mut server) = TcpStream::connect(to).await {
                        tokio::select! {
                            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                            _ = cut.recv() => {}
                        }
                    }
                });
                while connections.try_join_next().is_some() {}
            }
        });

        Ok(Self {
            address,
            target,
            cut,
            task,
        })
    }

    /// Closes all connections.
    pub fn cut(&self) {
        let _ = self.cut.send(());
    }

    /// Sends new connections to `target`. Existing connections are unaffected.
    pub fn point_to(&self, target: SocketAddr) {
        self.target.send_replace(target);
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
