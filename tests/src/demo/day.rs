//! The second part of the demo, which simulates 24 hours in three minutes. The number of viewers
//! rises tenfold and falls again, and the distribution cluster scales to match.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_leader::cloud::InstanceState;
use mtxfleet_wire::{DecisionView, NodeId, OutcomeView, Role};
use serde::Serialize;

use super::{chart, progress};
use crate::cluster::TestCluster;
use crate::cluster::audience::{Audience, PerCamera, Results};
use crate::cluster::camera::CameraKind;
use crate::cluster::cloud::{CloudNode, CloudSettings};
use crate::cluster::node::Settings;
use crate::cluster::reader::ReconnectingReader;
use crate::cluster::wait::{TIMEOUT, wait_for};
use crate::server_binary::ServerBinary;

/// The real time that the simulated 24 hours take.
const DAY: Duration = Duration::from_secs(180);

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
const READERS_PER_NODE: u32 = 10;

const MIN: u32 = 2;
const MAX: u32 = 6;

/// The simulated hour from which nodes without workers are protected from scale-in. The protection
/// ends once a node with workers has been chosen for a drain. Without it, the orchestrator would
/// drain the nodes without workers first, and the demo would not show that workers survive a
/// scale-in.
const EVENING: f64 = 21.0;

/// How often the number of viewers is adjusted.
const STEP: Duration = Duration::from_millis(250);

/// How often the fleet is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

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
    pub(super) results: Results,
}

impl Day {
    /// Returns whether the cluster scaled out and in, at least one worker moved, and every worker
    /// received every frame once and in order.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.results.imperfect().next().is_none() && self.grew_and_shrank() && self.handovers() > 0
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

/// Starts a fleet whose distribution nodes come from the local cloud driver, and runs the simulated
/// day.
///
/// # Errors
/// Fails if a part of the fleet does not start or stops responding.
pub(super) async fn run(server: Option<ServerBinary>) -> Result<(TestCluster, Day)> {
    let began = Instant::now();
    progress::title("Part 2: autoscaling over a simulated day (takes three minutes)");
    let cloud = CloudSettings {
        min: MIN,
        max: MAX,
        launch_delay: Duration::from_secs(2),
        policy: CloudSettings::policy(
            READERS_PER_NODE,
            Duration::from_secs(2),
            Duration::from_secs(8),
        ),
        ..CloudSettings::default()
    };

    let settings = Settings {
        drain: "viewer_window = \"3s\"\nviewer_cut = \"2s\"\n".to_owned(),
        ..Settings::demo()
    };
    let mut builder = TestCluster::builder()
        .cameras(CameraKind::DEMO)
        .settings(settings)
        .cloud(cloud);
    if let Some(server) = server {
        builder = builder.server(server);
    }

    let cluster = builder.start().await?;
    let audience = Audience::start(&cluster, AUDIENCE).await?;
    progress::day_begins(
        &cluster,
        &audience,
        MIN,
        MAX,
        READERS_PER_NODE,
        began.elapsed(),
    );

    let steady = (audience.workers.len() + audience.controls.len()) as u32;
    let mut monitor = Monitor::new(&cluster, steady);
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

        match &mut protected {
            None if hour >= EVENING => {
                protected = Some(ProtectedNodes::begin(&cluster, monitor.drained).await?)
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

    monitor.final_sample(viewers.len()).await?;
    audience.wait_for_more(25, TIMEOUT).await?;
    drop(viewers);
    progress::note(
        "Comparing the frames that each reader received with the frames that its camera sent...",
    );

    let results = audience.finish().await?;
    let day = monitor.day(results);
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
    async fn begin(cluster: &TestCluster, drained_before: u32) -> Result<Self> {
        let with_workers: Vec<NodeId> = cluster
            .legs()
            .await?
            .into_iter()
            .filter(|(_, legs)| *legs > 0)
            .map(|(node, _)| node)
            .collect();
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
        Ok(Self {
            nodes,
            drained_before,
        })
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

/// Samples the fleet during the day and prints each scaling decision.
struct Monitor<'a> {
    cluster: &'a TestCluster,
    /// The number of readers that stay connected all day.
    steady: u32,
    last_sampled: Option<Instant>,
    samples: Vec<Sample>,
    node_seconds: f64,
    seconds: f64,
    /// The number of the last decision printed for each orchestrator. A new orchestrator does not
    /// continue its predecessor's numbering.
    last_printed: BTreeMap<NodeId, u64>,
    launched: u32,
    drained: u32,
}

impl<'a> Monitor<'a> {
    fn new(cluster: &'a TestCluster, steady: u32) -> Self {
        Self {
            cluster,
            steady,
            last_sampled: None,
            samples: Vec::new(),
            node_seconds: 0.0,
            seconds: 0.0,
            last_printed: BTreeMap::new(),
            launched: 0,
            drained: 0,
        }
    }

    async fn sample(&mut self, hour: f64, viewers: usize) -> Result<()> {
        if self
            .last_sampled
            .is_some_and(|last_sampled| last_sampled.elapsed() < SAMPLE_INTERVAL)
        {
            return Ok(());
        }

        let since = self
            .last_sampled
            .replace(Instant::now())
            .map_or(0.0, |last_sampled| last_sampled.elapsed().as_secs_f64());
        let group = self.cluster.cloud()?.group().await?;
        let paid = group.instances.len() as u32;
        let serving = group
            .instances
            .iter()
            .filter(|i| i.state == InstanceState::InService)
            .count() as u32;
        self.node_seconds += since * f64::from(paid);
        self.seconds += since;

        let sample = Sample {
            hour,
            readers: viewers as u32 + self.steady,
            paid,
            serving,
        };
        self.samples.push(sample);

        for decision in self.new_decisions().await? {
            match decision.outcome {
                OutcomeView::Grow { launch, .. } => self.launched += launch,
                OutcomeView::Shrink { drain } => self.drained += drain,
                OutcomeView::Nothing => {}
            }
            progress::decided(&sample, &decision);
        }
        Ok(())
    }

    async fn final_sample(&mut self, viewers: usize) -> Result<()> {
        self.last_sampled = self
            .last_sampled
            .and_then(|last_sampled| last_sampled.checked_sub(SAMPLE_INTERVAL));
        self.sample(24.0, viewers).await
    }

    /// Returns the decisions since the last sample that launch or drain nodes.
    async fn new_decisions(&mut self) -> Result<Vec<DecisionView>> {
        let seen_by = self
            .cluster
            .of_role(Role::Ingestion)
            .next()
            .context("the test cluster has no ingestion node")?;
        let views = seen_by.agent.orchestrators().await?;
        let decisions = views
            .into_iter()
            .filter(|view| view.role == Role::Distribution)
            .flat_map(|view| view.decisions);
        let is_new = |decision: &DecisionView| {
            self.last_printed
                .get(&decision.by)
                .is_none_or(|last_printed| decision.number > *last_printed)
        };
        let new: Vec<DecisionView> = decisions.filter(is_new).collect();

        for decision in &new {
            let last_printed = self.last_printed.entry(decision.by.clone()).or_default();
            *last_printed = decision.number.max(*last_printed);
        }

        Ok(new
            .into_iter()
            .filter(|decision| decision.outcome != OutcomeView::Nothing)
            .collect())
    }

    fn day(self, results: Results) -> Day {
        let peak = self
            .samples
            .iter()
            .map(|sample| sample.paid)
            .max()
            .unwrap_or(0);
        Day {
            samples: self.samples,
            node_minutes: self.node_seconds / 60.0,
            peak,
            fixed_node_minutes: f64::from(peak) * self.seconds / 60.0,
            launched: self.launched,
            drained: self.drained,
            results,
        }
    }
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
