//! Stops Redis for ten minutes under changing load. It measures frames lost by workers, and checks
//! that the cluster never shrinks.
//!
//! Viewers come and go every 30 seconds, and an operator forces one drain. The cluster may grow
//! during the outage, and must shrink again when Redis returns. `MTXFLEET_BENCH_OUTAGE` sets the
//! outage in seconds (default 600).

use std::time::{Duration, Instant};

use crate::measurement::Measurement;
use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::cycles;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_wire::{AvailabilitySubject, DrainCommand};

const OUTAGE: Duration = Duration::from_secs(600);
const WITHIN: Duration = Duration::from_secs(240);
const EACH: PerCamera = PerCamera {
    workers: 2,
    controls: 1,
    viewers: 0,
};
const STEADY: u32 = 6;
const LOAD_PHASE: Duration = Duration::from_secs(30);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let away = match std::env::var("MTXFLEET_BENCH_OUTAGE") {
        Ok(text) => Duration::from_secs(
            text.parse()
                .context("MTXFLEET_BENCH_OUTAGE is not a number")?,
        ),
        Err(_) => OUTAGE,
    };
    ensure!(
        away >= 2 * LOAD_PHASE,
        "MTXFLEET_BENCH_OUTAGE: at least {} s",
        2 * LOAD_PHASE.as_secs()
    );

    let cameras = [CameraKind::H264, CameraKind::H264WithBFrames];
    let cloud = CloudSettings {
        max: 4,
        ..cycles::cloud(STEADY)
    };
    let builder = TestCluster::builder()
        .cameras(cameras)
        .settings(cycles::settings())
        .cloud(cloud);
    let mut lab = builder.redis(Some(Persistence::Everything)).start().await?;
    let audience = Audience::start(&lab, EACH).await?;
    let mut crowd = viewers(&lab, cycles::crowd(STEADY));

    lab.wait_cloud_nodes(3, WITHIN).await?;

    lab.redis.as_mut().context("it has one")?.process.kill();
    let began = Instant::now();
    let mut before = 3;
    let mut most = 3;
    let mut shrank = 0;
    let mut drained = false;
    while began.elapsed() < away {
        let high = began.elapsed().as_secs() / LOAD_PHASE.as_secs() % 2 == 1;
        crowd.truncate(if high { crowd.len() } else { 0 });
        if high && crowd.is_empty() {
            crowd = viewers(&lab, 3 * cycles::crowd(STEADY));
        }

        let desired = lab.cloud()?.group().await?.desired;
        shrank += u32::from(desired < before);
        before = desired;
        most = most.max(desired);
        if !drained && began.elapsed() > away / 2 {
            drained = true;
            drain_the_busiest(&lab).await?;
            // Take a new reference size after the operator's drain, which must not count as the
            // cluster scaling down during the outage.
            before = lab.cloud()?.group().await?.desired;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    audience.wait_for_more(25, TIMEOUT).await?;
    lab.redis.as_mut().context("it has one")?.restart().await?;
    let back = Instant::now();
    drop(crowd);
    lab.cloud()?.wait_size(2, WITHIN).await?;

    let caught_up = back.elapsed();
    audience.wait_for_more(25, TIMEOUT).await?;
    // A camera's ffmpeg process exits when it is disconnected, so this checks that no camera was
    // disconnected.
    lab.cameras
        .iter_mut()
        .try_for_each(|camera| camera.process.check_alive())?;
    all_was_available(&lab).await?;

    let results = audience.finish().await?;
    let lost: u64 = results.workers.iter().map(|row| row.frames.lost).sum();
    let of = format!(
        "Redis away for {} s, on {}",
        away.as_secs(),
        lab.server.kind
    );
    Measurement::new(
        format!("frames lost by {} workers, {of}", results.workers.len()),
        lost as f64,
        "frames",
        "0",
    )
    .with_baseline(
        "plain readers that reconnect at once",
        results.lost_by_control() as f64,
    )
    .print();

    let figure = format!("times that the group was made smaller, {most} instances at most, {of}");
    Measurement::new(figure, shrank.into(), "times", "0").print();
    Measurement::new(
        format!("small again after it is back, {of}"),
        caught_up.as_secs_f64(),
        "s",
        "",
    )
    .print();
    ensure!(
        shrank == 0,
        "the cluster shrank {shrank} times without Redis"
    );
    ensure!(
        most == 4,
        "the cluster peaked at {most} instances, so it did not grow without Redis"
    );

    let imperfect: Vec<_> = results.imperfect().collect();
    ensure!(imperfect.is_empty(), "{imperfect:#?}");
    Ok(())
}

fn viewers(lab: &TestCluster, count: u32) -> Vec<ReconnectingReader> {
    (0..count)
        .map(|at| lab.plain_reader(&lab.cameras[at as usize % lab.cameras.len()].name))
        .collect()
}

/// Checks that the availability report shows no downtime. Drained and terminated nodes must not
/// count as failed.
async fn all_was_available(lab: &TestCluster) -> Result<()> {
    let lines = lab.nodes[0].agent.availability().await?.lines;
    let nodes = lines
        .iter()
        .filter(|line| matches!(line.of, AvailabilitySubject::Node(_)))
        .count();
    ensure!(
        nodes > 4,
        "the availability report lists only {nodes} nodes"
    );

    for line in lines {
        // On a busy machine, a node may be suspected briefly.
        ensure!(
            line.day.ratio().is_none_or(|ratio| ratio >= 0.98),
            "{line:?}"
        );
    }
    Ok(())
}

async fn drain_the_busiest(lab: &TestCluster) -> Result<()> {
    let (busiest, _) = lab.legs().await?.swap_remove(0);
    let nodes = lab.cloud_nodes().await?;
    let node = nodes
        .iter()
        .find(|node| node.id == busiest)
        .context("it is of the cloud")?;
    let order = DrainCommand {
        force: true,
        ..DrainCommand::default()
    };
    node.api
        .drain(&order)
        .await?
        .map_err(|refusal| anyhow::anyhow!("refused: {refusal}"))?;

    // Terminating the instance lowers the desired size. High load then raises it again.
    wait_for(
        "the drained instance to end",
        WITHIN,
        async || -> Result<()> {
            let group = lab.cloud()?.group().await?;
            ensure!(group.instance(&node.instance).is_none(), "{group:?}");
            Ok(())
        },
    )
    .await
}
