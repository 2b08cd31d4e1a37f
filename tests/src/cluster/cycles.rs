//! Runs autoscaling cycles, in which the distribution cluster scales out and back in while AI
//! workers keep reading.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_wire::NodeId;

use super::TestCluster;
use super::audience::Audience;
use super::cloud::{CloudNode, CloudSettings};
use super::node::Settings;
use super::reader::ReconnectingReader;
use super::wait::{TIMEOUT, wait_for};

pub const UP_WINDOW: Duration = Duration::from_secs(1);
pub const DOWN_WINDOW: Duration = Duration::from_secs(4);

/// The timeout for one scaling step. It covers the scaling windows, a launch and a drain on a busy
/// machine.
const SCALING_TIMEOUT: Duration = Duration::from_secs(120);

/// Frames that every worker must receive between two cycles.
const SETTLE_FRAMES: usize = 25;

/// Returns cloud settings in which two nodes are enough for `steady` readers. Adding [`crowd`] more
/// readers requires a third node.
#[must_use]
pub fn cloud(steady: u32) -> CloudSettings {
    let policy = CloudSettings::policy(per_node(steady), UP_WINDOW, DOWN_WINDOW);
    CloudSettings {
        max: 3,
        policy,
        ..CloudSettings::default()
    }
}

/// Returns agent settings that give viewers two seconds to leave a draining node, so that scaling
/// out and back in takes about 30 seconds.
#[must_use]
pub fn settings() -> Settings {
    Settings {
        drain: "viewer_window = \"2s\"\nviewer_cut = \"1s\"\n".to_owned(),
        plain_readers_are_viewers: true,
        ..Settings::default()
    }
}

/// Returns how many readers must join the `steady` permanent ones to make the cluster launch a
/// third node.
#[must_use]
pub const fn crowd(steady: u32) -> u32 {
    2 * per_node(steady) + 1 - steady
}

const fn per_node(steady: u32) -> u32 {
    steady.div_ceil(2) + 1
}

/// The results of one autoscaling cycle, in which the cluster adds a node and then removes one.
#[derive(Debug, Clone)]
pub struct Cycle {
    /// Time from all readers receiving video until the orchestrator asked the cloud for another
    /// node.
    pub asked_after: Duration,
    /// The node that was removed, which had the most workers.
    pub gone: NodeId,
    pub workers_on_it: usize,
    pub took: Duration,
}

/// Runs one cycle. Extra readers join and a node is launched. Then they leave, and all nodes except
/// the one with the most workers are protected, so that this node is drained.
///
/// # Errors
/// Fails if the cluster does not scale in time or removes the wrong node.
pub async fn run(cluster: &TestCluster, audience: &Audience) -> Result<Cycle> {
    let began = Instant::now();
    let cloud = cluster.cloud()?;
    let steady = (audience.workers.len() + audience.controls.len()) as u32;
    let crowd: Vec<ReconnectingReader> = (0..crowd(steady))
        .map(|at| cluster.plain_reader(&cluster.cameras[at as usize % cluster.cameras.len()].name))
        .collect();
    let asked_after = asked_after(cluster, &crowd, 3).await?;
    let nodes = cluster.wait_cloud_nodes(3, SCALING_TIMEOUT).await?;
    let (gone, workers_on_it) = cluster.legs().await?.swap_remove(0);
    ensure!(workers_on_it > 0, "no node has any workers");

    let kept: Vec<&CloudNode> = nodes.iter().filter(|node| node.id != gone).collect();
    for node in &kept {
        node.api.protect(true).await?;
    }

    drop(crowd);
    cloud.wait_size(2, SCALING_TIMEOUT).await?;
    let left = cluster.wait_cloud_nodes(2, SCALING_TIMEOUT).await?;
    ensure!(
        left.iter().all(|node| node.id != gone),
        "a node other than {gone} was removed"
    );

    for node in kept {
        node.api.protect(false).await?;
    }
    audience.wait_for_more(SETTLE_FRAMES, TIMEOUT).await?;
    Ok(Cycle {
        asked_after,
        gone,
        workers_on_it,
        took: began.elapsed(),
    })
}

/// Measures the time from all of `crowd` receiving video until the cloud's desired capacity reaches
/// `size`. The result is zero if the capacity changed first.
///
/// # Errors
/// Fails on timeout.
pub async fn asked_after(
    cluster: &TestCluster,
    crowd: &[ReconnectingReader],
    size: u32,
) -> Result<Duration> {
    let cloud = cluster.cloud()?;
    let asked = async {
        let deadline = Instant::now() + SCALING_TIMEOUT;
        // Poll every 5 ms, because the measured time is only a few hundred milliseconds.
        while cloud.group().await?.desired < size {
            ensure!(
                Instant::now() < deadline,
                "the desired capacity did not reach {size} within {SCALING_TIMEOUT:?}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(Instant::now())
    };

    let all_read = async {
        for reader in crowd {
            let receives = async || {
                if reader.receives() {
                    Ok(())
                } else {
                    Err("nothing")
                }
            };
            wait_for("frames at a reader", TIMEOUT, receives).await?;
        }
        Ok(Instant::now())
    };

    let (asked, all_read): (Result<Instant>, Result<Instant>) = tokio::join!(asked, all_read);
    Ok(asked?.saturating_duration_since(all_read?))
}
