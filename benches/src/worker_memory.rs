//! Measures the memory of a worker with many streams while a distribution node crashes and
//! recordings fill the gap. The baseline is the same worker at rest. In one run the worker discards
//! frames immediately. In the other it is barely faster than its cameras, so frames queue up.
//!
//! `MTXFLEET_BENCH_STREAMS` sets the number of streams (default 50), and
//! `MTXFLEET_BENCH_MEMORY_CRASHES` the crashes per run (3). `MTXFLEET_BENCH_WORK_MS` sets the
//! processing time per frame (36, against a frame interval of 40 ms).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{Stream, StreamConfig};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::redis::Redis;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{CLUSTER, TestCluster};
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_wire::Role;
use tokio::task::JoinSet;

use crate::crashes::crash;
use crate::measurement::{Measurement, number, resident_kib};

const STREAMS: usize = 50;
const CRASHES: usize = 3;
const WORK_MS: usize = 36;
const AT_REST: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: &[String]) -> Result<()> {
    if let [url, token, redis, count, work_ms, agents @ ..] = arguments {
        let takes = Duration::from_millis(work_ms.parse()?);
        return work(url, token, redis, count.parse()?, takes, agents).await;
    }

    let streams = number("MTXFLEET_BENCH_STREAMS", STREAMS)?;
    let crashes = number("MTXFLEET_BENCH_MEMORY_CRASHES", CRASHES)?;
    let mut missed = Vec::new();
    for work_ms in [0, number("MTXFLEET_BENCH_WORK_MS", WORK_MS)?] {
        missed.extend(measure(streams, crashes, work_ms).await?);
    }
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Runs one measurement and returns the missed goal, if any.
async fn measure(streams: usize, crashes: usize, work_ms: usize) -> Result<Option<String>> {
    let mut lab = TestCluster::builder().distribution(2).start().await?;
    let ingestion = lab
        .of_role(Role::Ingestion)
        .next()
        .context("there is one")?;
    let mut cameras = Vec::new();
    for number in 0..streams {
        let name = format!("cam{number}");
        cameras
            .push(QuirkyCamera::start(ingestion.server.at.rtsp, &name, Quirk::LargeFrames).await?);
    }

    lab.wait_owned(&format!("cam{}", streams - 1), &ingestion.id, TIMEOUT)
        .await?;
    let redis = lab
        .redis
        .as_ref()
        .map(Redis::url)
        .context("there is a Redis")?;
    let worker = ProcessSpec::new("worker", std::env::current_exe()?)
        .args([
            "worker_memory",
            &format!("rtsp://{}", lab.balancer.live),
            &lab.worker_token(),
            &redis,
        ])
        .args([streams.to_string(), work_ms.to_string()])
        .args(lab.nodes.iter().map(|node| node.agent.url()))
        .start(&lab.logs())?;

    // Track the peak memory since the last reading.
    let most = Arc::new(AtomicU64::new(0));
    let pid = worker.pid();
    let noted = Arc::clone(&most);
    let watching = tokio::spawn(async move {
        while let Ok(kib) = resident_kib(pid) {
            noted.fetch_max(kib, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let mib = || most.swap(0, Ordering::Relaxed) as f64 / 1024.0;
    all_read(&lab, streams)
        .await
        .with_context(|| worker.log_tail())?;
    tokio::time::sleep(AT_REST).await;
    mib();
    tokio::time::sleep(AT_REST).await;

    let at_rest = mib();
    let mut in_crash = 0.0_f64;
    for number in 1..=crashes {
        let (busiest, legs) = lab.legs().await?.swap_remove(0);
        eprintln!("crash {number} of {crashes}, {busiest}: {legs} legs");
        // Allow time for the worker to finish reading the missed frames from recordings.
        let replayed = async || {
            tokio::time::sleep(AT_REST).await;
            Ok(())
        };
        crash(&mut lab, &busiest, replayed).await?;
        all_read(&lab, streams)
            .await
            .with_context(|| worker.log_tail())?;
        in_crash = in_crash.max(mib());
    }

    watching.abort();
    let what = format!(
        "memory (RSS) of a worker with {streams} streams of 2 Mbit/s that takes {work_ms} ms \
         for a frame, most in {crashes} crashes of a distribution node"
    );
    Measurement::new(&what, in_crash, "MiB", "at most twice that at rest")
        .with_baseline("the same at rest", at_rest)
        .print();
    let is_too_much = in_crash > 2.0 * at_rest;
    Ok(is_too_much.then(|| format!("{what}: {in_crash:.0} MiB, and {at_rest:.0} MiB at rest")))
}

async fn all_read(lab: &TestCluster, streams: usize) -> Result<()> {
    wait_for(
        format!("{streams} legs"),
        TIMEOUT,
        async || -> Result<()> {
            let legs: usize = lab.legs().await?.iter().map(|(_, legs)| legs).sum();
            ensure!(legs == streams, "{legs}");
            Ok(())
        },
    )
    .await
}

/// The worker process. It spends `takes` on each frame and then discards the frame.
async fn work(
    url: &str,
    token: &str,
    redis: &str,
    count: usize,
    takes: Duration,
    agents: &[String],
) -> Result<()> {
    let mut reading = JoinSet::new();
    for number in 0..count {
        let config = StreamConfig {
            redis: Some(redis.to_owned()),
            agents: agents.to_vec(),
            worker_token: Some(token.to_owned()),
            open_timeout: TIMEOUT,
            ..StreamConfig::new(format!("cam{number}"), format!("w{number}"), url, CLUSTER)
        };
        reading.spawn(async move {
            let mut frames = Stream::open(config).await?;
            while let Some(item) = frames.next().await {
                item?;
                if !takes.is_zero() {
                    tokio::time::sleep(takes).await;
                }
            }
            anyhow::Ok(())
        });
    }

    while let Some(ended) = reading.join_next().await {
        ended??;
    }
    Ok(())
}
