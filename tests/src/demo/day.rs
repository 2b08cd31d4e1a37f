//! The second part of the demo, which simulates 24 hours in under three minutes. The viewers grow
//! tenfold and the cameras threefold, at different times, and each cluster follows its own load.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_wire::{NodeId, Role};
use serde::Serialize;

use super::day_shift::{self, DayShift};
use super::monitor::Monitor;
use super::{BALANCER, chart, progress};
use crate::cluster::TestCluster;
use crate::cluster::audience::{Audience, PerCamera, Results};
use crate::cluster::camera::CameraKind;
use crate::cluster::cloud::{CloudNode, CloudSettings};
use crate::cluster::fleet_balancer::FleetBalancer;
use crate::cluster::node::Settings;
use crate::cluster::reader::ReconnectingReader;
use crate::cluster::wait::{TIMEOUT, wait_for};
use crate::server_binary::ServerBinary;

/// The real time that the simulated 24 hours take.
pub(super) const DAY: Duration = Duration::from_secs(144);

/// The day runs up to eight unoptimised nodes. At the usual frame rate, they use two cores fully,
/// and the demo fails on a slow machine.
const FRAME_RATE: u32 = 5;

/// Each camera has one worker and one plain reader all day. The plain reader is disconnected
/// whenever its node drains.
const AUDIENCE: PerCamera = PerCamera {
    workers: 1,
    controls: 1,
    viewers: 0,
};

/// Pairs of hour and number of viewers, interpolated linearly. There is a spike at noon and a peak
/// in the evening.
const VIEWERS: [(f64, f64); 11] = [
    (0.0, 4.0),
    (6.0, 4.0),
    (9.0, 16.0),
    (12.0, 14.0),
    (12.6, 28.0),
    (13.4, 14.0),
    (17.0, 20.0),
    (19.5, 40.0),
    (21.0, 40.0),
    (22.5, 4.0),
    (24.0, 4.0),
];

/// The capacity of one node in the demo, counting viewers, workers and plain readers.
pub(super) const READERS_PER_NODE: u32 = 10;
pub(super) const CAMERAS_PER_NODE: u32 = 6;

pub(super) const MIN: u32 = 2;
pub(super) const MAX: u32 = 6;

/// The simulated hour from which nodes without workers are protected from scale-in. The protection
/// ends once a node with workers has been chosen for a drain. Without it, the orchestrator would
/// drain the nodes without workers first, and the demo would not show that workers survive a
/// scale-in.
const EVENING: f64 = 21.0;

/// How often the number of viewers is adjusted.
const STEP: Duration = Duration::from_millis(250);

/// How long after midnight the cluster may take to finish its drains and return to its minimum
/// size.
const SCALE_IN_TIMEOUT: Duration = Duration::from_secs(60);

/// One sample of the fleet's size and load.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    /// Hours since midnight.
    pub(super) hour: f64,
    /// The number of workers, plain readers and viewers.
    pub(super) readers: u32,
    /// Instances that would be billed: those that are launching, in service or terminating.
    pub(super) paid: u32,
    /// Instances that are in service.
    pub(super) serving: u32,
}

/// The results of the simulated day.
#[derive(Debug, Serialize)]
pub struct Day {
    #[serde(rename = "looks")]
    pub(super) samples: Vec<Sample>,
    /// The total running time of all instances, in minutes.
    pub(super) node_minutes: f64,
    /// The largest number of instances at any time.
    pub(super) peak: u32,
    /// The node-minutes of a cluster that stays at the peak size all day.
    pub(super) fixed_node_minutes: f64,
    pub(super) launched: u32,
    pub(super) drained: u32,
    /// The cameras that went from the overloaded ingestion node to the new one.
    pub(super) cameras_moved: usize,
    pub(super) results: Results,
}

impl Day {
    /// Returns whether the cluster scaled out and in, workers and cameras moved, and every worker
    /// and every viewer of those cameras received every frame once and in order.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.results.imperfect().next().is_none()
            && self.grew_and_shrank()
            && self.handovers() > 0
            && self.cameras_moved > 0
    }

    pub(super) fn grew_and_shrank(&self) -> bool {
        let last = self.samples.last().map_or(0, |sample| sample.paid);
        self.peak > MIN && last < self.peak && self.launched > 0 && self.drained > 0
    }

    pub(super) fn handovers(&self) -> u64 {
        self.results
            .workers
            .iter()
            .filter_map(|row| row.counters)
            .map(|counters| counters.handovers)
            .sum()
    }
}

/// Starts a fleet whose nodes come from the local cloud driver, and runs the simulated day.
///
/// # Errors
/// Fails if a part of the fleet does not start or stops responding.
pub(super) async fn run(server: Option<ServerBinary>) -> Result<(TestCluster, Day)> {
    let began = Instant::now();
    progress::title("Part 2: autoscaling over a simulated day (takes three minutes)");
    let [up_window, down_window] = [2, 8].map(Duration::from_secs);
    let cloud = CloudSettings {
        min: MIN,
        max: MAX,
        launch_delay: Duration::from_secs(2),
        policy: CloudSettings::policy(READERS_PER_NODE, up_window, down_window),
        ..CloudSettings::default()
    };
    let ingestion = CloudSettings {
        role: Role::Ingestion,
        nodes: "ingest-{n}",
        min: 1,
        max: 2,
        policy: CloudSettings::policy_by_cameras(CAMERAS_PER_NODE, up_window, down_window),
        ..cloud
    };

    let settings = Settings {
        drain: "viewer_window = \"3s\"\nviewer_cut = \"2s\"\n".to_owned(),
        ..Settings::demo()
    };
    let mut builder = TestCluster::builder()
        .cameras(CameraKind::DEMO)
        .frame_rate(FRAME_RATE)
        .settings(settings)
        .cloud(cloud)
        .cloud(ingestion);
    if let Some(server) = server {
        builder = builder.server(server);
    }

    let cluster = builder.start().await?;
    let (balancer, audience) = tokio::try_join!(
        FleetBalancer::start(BALANCER, &cluster, &[]),
        Audience::start(&cluster, AUDIENCE)
    )?;
    // The reference recordings are made at this node, so it must stay.
    let first = cluster
        .nodes_of(&cluster.groups[1])
        .await?
        .pop()
        .context("no ingestion node")?
        .api;
    first.protect(true).await?;
    progress::day_begins(&first, &audience, began.elapsed());

    let steady = (audience.workers.len() + audience.controls.len()) as u32;
    let mut monitor = Monitor::new(&cluster, first.clone(), steady);
    let mut shift = None;
    let mut shift_results = (Vec::new(), 0);
    let mut protected: Option<ProtectedNodes> = None;
    let mut viewers: Vec<ReconnectingReader> = Vec::new();
    let midnight = tokio::time::Instant::now();
    let mut steps = tokio::time::interval(STEP);
    steps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    while midnight.elapsed() < DAY {
        steps.tick().await;
        let hour = 24.0 * midnight.elapsed().as_secs_f64() / DAY.as_secs_f64();
        let wanted = viewers_at(hour);
        while viewers.len() > wanted {
            // Dropping the viewer closes its connection without a TEARDOWN.
            viewers.pop();
        }

        while viewers.len() < wanted {
            viewers.push(cluster.plain_reader(camera_for_viewer(&cluster, viewers.len())));
        }
        monitor.sample(hour.min(24.0), viewers.len()).await?;

        let is_working = day_shift::HOURS.contains(&hour);
        if is_working && shift.is_none() {
            shift = Some(DayShift::start(&balancer).await?);
        } else if let Some(shift) = shift.take_if(|_| !is_working) {
            shift_results = shift.finish(&first).await?;
        }

        match &mut protected {
            None if hour >= EVENING => {
                protected = ProtectedNodes::begin(&cluster, monitor.drained).await?;
            }
            Some(protected) if monitor.drained > protected.drained_before => {
                protected.end().await?
            }
            _ => {}
        }
    }

    if let Some(protected) = &mut protected {
        protected.end().await?;
    }

    // Let the last drains of the evening finish.
    let cloud = cluster.cloud()?;
    wait_for(
        "the cluster to return to its minimum size",
        SCALE_IN_TIMEOUT,
        async || {
            let paid = cloud.present().await?;
            anyhow::ensure!(paid as u32 <= MIN, "{paid} instances");
            Ok(())
        },
    )
    .await?;

    cluster.groups[1].wait_size(1, SCALE_IN_TIMEOUT).await?;
    monitor.final_sample(viewers.len()).await?;
    audience.wait_for_more(FRAME_RATE as usize, TIMEOUT).await?;
    drop(viewers);
    progress::note(
        "Comparing the frames that each reader received with the frames that its camera sent...",
    );

    let (via_balancer, cameras_moved) = shift_results;
    let results = Results {
        via_balancer,
        ..audience.finish().await?
    };
    let day = monitor.day(results, cameras_moved);
    super::table::print(&cluster, &day.results);
    chart::print(&day.samples, MAX);
    progress::day_ends(&day);
    Ok((cluster, day))
}

/// Nodes that are temporarily protected from scale-in.
struct ProtectedNodes {
    nodes: Vec<CloudNode>,
    /// How many nodes had been chosen for a drain when the protection began.
    drained_before: u32,
}

impl ProtectedNodes {
    /// Returns `None` while no node reports a worker, because every node would be protected.
    async fn begin(cluster: &TestCluster, drained_before: u32) -> Result<Option<Self>> {
        let with_workers: Vec<NodeId> = cluster
            .legs()
            .await?
            .into_iter()
            .filter(|(_, legs)| *legs > 0)
            .map(|(node, _)| node)
            .collect();
        if with_workers.is_empty() {
            return Ok(None);
        }
        let mut nodes = cluster.cloud_nodes().await?;
        nodes.retain(|node| !with_workers.contains(&node.id));

        for node in &nodes {
            node.api.protect(true).await?;
        }
        progress::protected(
            &nodes
                .iter()
                .map(|node| node.id.as_str())
                .collect::<Vec<_>>(),
        );
        Ok(Some(Self {
            nodes,
            drained_before,
        }))
    }

    async fn end(&mut self) -> Result<()> {
        for node in std::mem::take(&mut self.nodes) {
            node.api.protect(false).await?;
        }
        Ok(())
    }
}

/// Chooses a camera for the viewer with this number. Earlier cameras are more popular, and half of
/// the viewers watch the first.
fn camera_for_viewer(cluster: &TestCluster, number: usize) -> &str {
    let ranks = [0, 1, 0, 2, 0, 1, 0, 3];
    &cluster.cameras[ranks[number % ranks.len()] % cluster.cameras.len()].name
}

fn viewers_at(hour: f64) -> usize {
    let line = VIEWERS.windows(2).find(|line| hour <= line[1].0);
    line.map_or(VIEWERS[VIEWERS.len() - 1].1, |line| {
        let (from, low) = line[0];
        let (to, high) = line[1];
        low + (high - low) * (hour - from) / (to - from)
    })
    .round() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn viewers_swing_tenfold_over_the_day() {
        let day: Vec<usize> = (0..=240)
            .map(|tenth| viewers_at(f64::from(tenth) / 10.0))
            .collect();
        let least = day.iter().min().expect("some");
        let most = day.iter().max().expect("some");
        assert_eq!(*most, 10 * least);
        assert_eq!(
            day.first(),
            day.last(),
            "the day must end with as many viewers as it started with"
        );
    }
}
