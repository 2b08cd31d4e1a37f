//! A test scenario in which cameras, viewers and workers all connect through `mtxfleet balancer`,
//! while the nodes behind it are drained, killed or frozen.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_wire::{DrainOutcome, NodeId, Role};

use super::fleet_balancer::FleetBalancer;
use super::node::Settings;
use super::reader::ReconnectingReader;
use super::wait::{TIMEOUT, wait_for};
use super::worker::Worker;
use super::{TestCluster, drain};
use crate::compare::{Comparison, compare, longest_pause};
use crate::quirky_camera::{Quirk, QuirkyCamera};
use crate::server_binary::ServerBinary;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// A reader that is at most this many frames behind its camera has caught up.
const MAX_FRAMES_IN_FLIGHT: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Drain,
    /// Kills both MediaMTX and the agent of a node. The `Freeze` variant suspends both instead.
    Kill,
    Freeze,
}

/// One camera with one viewer and one worker.
#[derive(Debug)]
pub struct Chain {
    pub stream: String,
    camera: QuirkyCamera,
    viewer: ReconnectingReader,
    worker: Worker,
}

/// The disconnects and the lost frames of one camera and its viewer and worker (a [`Chain`]).
#[derive(Debug, Clone)]
pub struct ChainResult {
    pub camera_disconnects: u64,
    pub viewer_disconnects: u64,
    pub viewer: Comparison,
    pub worker: Comparison,
}

impl ChainResult {
    #[must_use]
    pub const fn noticed_nothing(&self) -> bool {
        self.camera_disconnects + self.viewer_disconnects == 0
            && self.viewer.is_perfect()
            && self.worker.is_perfect()
    }
}

impl Chain {
    /// Starts a camera with one viewer and one worker. The camera connects to the balancer at
    /// `ingest`, and the readers at `live`.
    ///
    /// # Errors
    ///
    /// Fails if the camera cannot publish or the readers receive nothing.
    pub async fn start(
        cluster: &TestCluster,
        [ingest, live]: [SocketAddr; 2],
        stream: &str,
        gop: u64,
    ) -> Result<Self> {
        let start = async || QuirkyCamera::start(ingest, stream, Quirk::Gop(gop)).await;
        let camera = wait_for("a node for the camera", TIMEOUT, start).await?;
        let config = cluster.worker_config(&format!("worker-{stream}"), stream);
        let worker = Worker::open(StreamConfig {
            url: format!("rtsp://{live}"),
            ..config
        })
        .await?;
        let viewer = ReconnectingReader::start(&format!("rtsp://{live}/{stream}"));
        let receives = async || viewer.receives().then_some(()).ok_or("none");
        wait_for(
            format!("frames at the viewer of {stream}"),
            TIMEOUT,
            receives,
        )
        .await?;
        Ok(Self {
            stream: stream.to_owned(),
            camera,
            viewer,
            worker,
        })
    }

    /// Waits until the viewer and the worker receive a frame sent after this call, and the worker
    /// is no longer replaying a recording.
    ///
    /// # Errors
    /// Fails if they receive no new frames.
    pub async fn wait_for_new_frames(&self) -> Result<()> {
        let before = self.camera.sent.frames().len() + MAX_FRAMES_IN_FLIGHT;
        wait_for(
            format!("new frames of {}", self.stream),
            RECOVERY_TIMEOUT,
            async || {
                let sent = self.camera.sent.frames();
                for (reader, frames) in [
                    ("viewer", self.viewer.so_far()),
                    ("worker", self.worker.so_far()),
                ] {
                    let last = frames.last().map(|frame| frame.hash);
                    ensure!(
                        sent.iter().skip(before).any(|sent| Some(sent.hash) == last),
                        "no new frames at the {reader}"
                    );
                }

                ensure!(
                    self.worker.status().replay.is_none(),
                    "the worker is still replaying a recording"
                );
                Ok(())
            },
        )
        .await
    }

    /// Returns the viewer's longest wait for a frame since `start`.
    #[must_use]
    pub fn longest_pause_since(&self, start: Instant) -> Duration {
        let frames = self.viewer.so_far();
        let last_before = frames
            .partition_point(|frame| frame.at < start)
            .saturating_sub(1);
        Duration::from_millis(longest_pause(&frames[last_before..], Instant::now()))
    }

    /// Stops the viewer and the worker, and compares the frames that they received with those that
    /// the camera sent.
    ///
    /// # Errors
    ///
    /// Fails if the frames cannot be compared.
    pub async fn finish(self) -> Result<ChainResult> {
        self.wait_for_new_frames().await?;
        let (viewer, worker) = tokio::join!(self.viewer.stop(), self.worker.stop());
        let sent = self.camera.sent.frames();
        Ok(ChainResult {
            camera_disconnects: self.camera.disconnects(),
            viewer_disconnects: viewer.ends.len() as u64,
            viewer: compare(&sent, &viewer.arrivals, viewer.ended)?,
            worker: compare(&sent, &worker.arrivals, worker.ended)?,
        })
    }
}

/// A test cluster of two ingestion and three distribution nodes behind `mtxfleet balancer`.
#[derive(Debug)]
pub struct Scenario {
    pub chains: Vec<Chain>,
    pub balancer: FleetBalancer,
    pub cluster: TestCluster,
}

impl Scenario {
    /// Starts one [`Chain`] of camera, viewer and worker for each keyframe interval in `gops`. The
    /// streams are named `cam1`, `cam2` and so on.
    ///
    /// # Errors
    ///
    /// Fails if a process does not start.
    pub async fn start(server: ServerBinary, gops: &[u64]) -> Result<Self> {
        Self::start_with(server, gops, Settings::demo(), Role::Ingestion).await
    }

    /// Starts the scenario as [`Self::start`] does, with custom agent settings. The balancer reads
    /// from nodes of the role `source`.
    ///
    /// # Errors
    ///
    /// Fails if a process does not start.
    pub async fn start_with(
        server: ServerBinary,
        gops: &[u64],
        settings: Settings,
        source: Role,
    ) -> Result<Self> {
        let cluster = TestCluster::builder()
            .ingestion(2)
            .settings(settings)
            .server(server)
            .start()
            .await?;
        let nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
        let options: &[&str] = match source {
            Role::Ingestion => &[],
            Role::Distribution => &["--read-from-distribution"],
        };
        let balancer = FleetBalancer::start_with("lb-1", &cluster, &nodes, options).await?;
        let chain = async |(number, gop): (usize, &u64)| {
            Chain::start(
                &cluster,
                [balancer.ingest, balancer.live],
                &format!("cam{number}"),
                *gop,
            )
            .await
        };

        let chains = futures::future::try_join_all((1..).zip(gops).map(chain)).await?;
        Ok(Self {
            chains,
            balancer,
            cluster,
        })
    }

    /// Drains, kills or freezes the node of this role through which the balancer routes `stream`.
    /// Once all readers receive frames again, the node returns to service.
    ///
    /// # Errors
    ///
    /// Fails if a reader does not recover or the node does not return.
    pub async fn disrupt(&mut self, event: Event, role: Role, stream: &str) -> Result<NodeId> {
        let id = wait_for(
            format!("one {role} node for {stream}"),
            RECOVERY_TIMEOUT,
            async || self.node_of(role, stream).await,
        )
        .await?;
        tracing::info!(?event, node = %id, "disrupting node");

        let node = self.cluster.node_mut(&id)?;
        match event {
            Event::Drain => {
                let record = drain::run(&node.agent, "test", RECOVERY_TIMEOUT, |_| {}).await?;
                let mut interrupted = record
                    .cameras
                    .iter()
                    .filter(|camera| camera.away_ms.is_some());
                let were_handed_over = interrupted.all(|interrupted| {
                    self.chains
                        .iter()
                        .all(|held| held.stream != interrupted.stream.as_str())
                });
                ensure!(
                    record.outcome == DrainOutcome::Completed && were_handed_over,
                    "{record:#?}"
                );
            }
            Event::Kill => [&mut node.server.process, &mut node.agent.process]
                .into_iter()
                .for_each(|part| part.kill()),
            Event::Freeze => [&mut node.server.process, &mut node.agent.process]
                .into_iter()
                .for_each(|part| part.freeze()),
        }

        futures::future::try_join_all(self.chains.iter().map(Chain::wait_for_new_frames)).await?;
        let node = self.cluster.node_mut(&id)?;
        if event == Event::Drain {
            node.agent
                .undrain()
                .await?
                .with_context(|| format!("{id} refused to return to service"))?;
        } else {
            node.agent.process.kill();
            node.server.process.kill();
            node.server.process.restart()?;
            node.server.wait_ready().await?;
            node.restart_agent().await?;
        }

        self.cluster.wait_in_service(&id, TIMEOUT).await?;
        self.balancer.wait_open(std::slice::from_ref(&id)).await?;
        Ok(id)
    }

    async fn node_of(&self, role: Role, stream: &str) -> Result<NodeId> {
        let mut found = Vec::new();
        let mut with_workers = Vec::new();
        for node in self.cluster.of_role(role) {
            let mut here = node
                .agent
                .streams()
                .await?
                .into_iter()
                .filter(|view| view.node == node.id);
            let Some(view) = here.find(|view| view.stream.name.as_str() == stream) else {
                continue;
            };

            let has_leg = |prefix: &str| {
                view.stream
                    .legs
                    .iter()
                    .any(|leg| leg.worker.as_str().starts_with(prefix))
            };
            match role {
                Role::Ingestion if view.stream.owned => found.push(view.node),
                Role::Distribution if has_leg("lb-1-") => found.push(view.node),
                Role::Distribution if has_leg("worker-") => with_workers.push(view.node),
                _ => {}
            }
        }

        // The balancer normally reads from the owner, so only workers use distribution nodes.
        if found.is_empty() {
            found = with_workers;
        }

        ensure!(found.len() == 1, "{found:?}");
        Ok(found.remove(0))
    }

    /// Stops the readers of every camera and returns their results, using [`Chain::finish`].
    ///
    /// # Errors
    ///
    /// Fails if the frames cannot be compared.
    pub async fn finish(&mut self) -> Result<Vec<ChainResult>> {
        futures::future::try_join_all(self.chains.drain(..).map(Chain::finish)).await
    }
}
