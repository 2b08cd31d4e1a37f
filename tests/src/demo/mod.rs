//! The demo, which has two parts. The first runs one ingestion node, three distribution nodes and
//! four cameras, and drains a node while workers and viewers are reading. The second, [`day`],
//! shows the fleet scaling automatically.

mod chart;
mod day;
mod day_shift;
mod monitor;
mod outcome;
mod progress;
mod table;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser;
use mtxfleet_wire::{DrainRecord, NodeId, Role};
use serde::Serialize;

pub use day::Day;
pub use outcome::Outcome;

use crate::cluster::audience::{Audience, PerCamera, Results};
use crate::cluster::camera::CameraKind;
use crate::cluster::fleet_balancer::FleetBalancer;
use crate::cluster::node::Settings;
use crate::cluster::wait::TIMEOUT;
use crate::cluster::{TestCluster, drain};

/// Starts a fleet on this machine, drains a node, and checks every frame that each reader received
/// against what its camera sent.
#[derive(Debug, Parser)]
#[command(name = "mtxfleet-demo")]
pub struct Options {
    /// Write all measurements to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Keep the fleet running after the demo and print its addresses; stop it with Ctrl-C
    #[arg(long)]
    pub keep: bool,
    /// Number of drains to run in sequence; each drained node returns to service before the next
    /// drain
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub drains: u32,
    /// Run only the drain and skip the three-minute autoscaling part
    #[arg(long)]
    pub quick: bool,
    /// Use the mock server even if MediaMTX is available
    #[arg(long)]
    pub stand_in: bool,
}

/// The report that `--json` writes.
#[derive(Debug, Serialize)]
struct Report<'a> {
    /// The media server used, such as `mediamtx v1.20.1`, or the mock server.
    server: String,
    /// The last drain.
    drain: &'a DrainRecord,
    /// All drains, including the last.
    drains: &'a [DrainRecord],
    #[serde(flatten)]
    results: &'a Results,
    /// The simulated day, which `--quick` omits.
    #[serde(skip_serializing_if = "Option::is_none")]
    day: Option<&'a Day>,
}

const BALANCER: &str = "lb-2";

/// How many readers of each kind the demo starts for each camera.
const AUDIENCE: PerCamera = PerCamera {
    workers: 2,
    controls: 2,
    viewers: 0,
};

/// Frames that every worker must receive before the first drain and after each drain (3 seconds of
/// video).
const SETTLE_FRAMES: usize = 75;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs the demo and prints its progress and results.
///
/// # Errors
/// Fails if a part of the fleet does not start or a drain does not finish. Lost frames are reported
/// in the outcome, not as an error.
pub async fn run(options: Options) -> Result<Outcome> {
    let began = Instant::now();
    progress::title("mtxfleet demo: draining a node without losing a frame");
    let mut builder = TestCluster::builder()
        .cameras(CameraKind::DEMO)
        .settings(Settings::demo());
    if options.stand_in {
        builder = builder.server(crate::server_binary::find_mock()?);
    }

    let cluster = builder.start().await?;
    progress::fleet(&cluster, began.elapsed());
    let nodes: Vec<NodeId> = distribution(&cluster).map(|node| node.id.clone()).collect();
    let (balancer, mut audience) = tokio::try_join!(
        FleetBalancer::start(BALANCER, &cluster, &nodes),
        Audience::start(&cluster, AUDIENCE)
    )?;
    audience.watch_through(balancer.live).await?;
    progress::audience(&audience, began.elapsed());
    audience.wait_for_more(SETTLE_FRAMES, TIMEOUT).await?;

    let mut records = Vec::new();
    let mut last: Option<NodeId> = None;
    for number in 1..=options.drains {
        if let Some(node) = last.take() {
            undrain(&cluster, &node).await?;
        }
        let node = choose(&cluster).await?;
        progress::drain_begins(&cluster, &node, number, options.drains).await?;

        let agent = &cluster.node(&node)?.agent;
        let mut show = progress::Phases::default();
        let record = drain::run(agent, "demo", DRAIN_TIMEOUT, |view| show.update(view)).await?;
        show.ended(&record);
        records.push(record);
        audience.wait_for_more(SETTLE_FRAMES, TIMEOUT).await?;
        last = Some(node);
    }

    progress::note(
        "Comparing the frames that each reader received with the frames that its camera sent...",
    );
    let results = audience.finish().await?;
    table::print(&cluster, &results);

    let mut outcome = Outcome::from_results(&results, records.len(), began.elapsed());
    println!("{outcome}");
    let (cluster, day) = if options.quick {
        (cluster, None)
    } else {
        let server = options.stand_in.then(|| cluster.server.clone());
        // Stop the first fleet, because a small machine cannot run two at once.
        drop((balancer, cluster));
        let (cluster, day) = day::run(server).await?;
        (cluster, Some(day))
    };
    if let Some(path) = &options.json {
        let drain = records.last().context("no drain was run")?;
        let server = cluster.server.kind.to_string();
        let report = Report {
            server,
            drain,
            drains: &records,
            results: &results,
            day: day.as_ref(),
        };
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(path, text + "\n")
            .with_context(|| format!("cannot write {}", path.display()))?;
        progress::note(&format!("Wrote the results to {}", path.display()));
    }

    if let Some(day) = day {
        outcome = outcome.with(&day, began.elapsed());
        println!("{outcome}");
    }
    if options.keep {
        progress::addresses(&cluster).await?;
        tokio::signal::ctrl_c()
            .await
            .context("cannot wait for Ctrl-C")?;
    }
    Ok(outcome)
}

/// Chooses the node to drain.
///
/// It should serve an ordinary RTSP reader, which shows what the drain does to an unprotected
/// client. Among such nodes, the one with the most worker connections is chosen.
async fn choose(cluster: &TestCluster) -> Result<NodeId> {
    let mut best: Option<(bool, usize, NodeId)> = None;
    for (node, legs) in cluster.legs().await? {
        let streams = cluster.node(&node)?.agent.streams().await?;
        let readers: u32 = streams
            .iter()
            .filter(|s| s.node == node)
            .map(|s| s.stream.readers)
            .sum();
        let candidate = (readers > 0, legs, node);

        if best
            .as_ref()
            .is_none_or(|best| (best.0, best.1) < (candidate.0, candidate.1))
        {
            best = Some(candidate);
        }
    }

    Ok(best.context("the test cluster has no distribution node")?.2)
}

/// Undrains a node and waits until it is in service and HAProxy routes to it again.
async fn undrain(cluster: &TestCluster, node: &NodeId) -> Result<()> {
    let agent = &cluster.node(node)?.agent;
    agent
        .undrain()
        .await?
        .with_context(|| format!("{node} refused to return to service"))?;
    cluster.wait_in_service(node, TIMEOUT).await
}

/// Returns the distribution nodes, ordered by name.
fn distribution(cluster: &TestCluster) -> impl Iterator<Item = &crate::cluster::node::Node> {
    cluster.of_role(Role::Distribution)
}
