//! Measures the delay from a load step to the scale-up call to the cloud, excluding the policy's
//! stabilization window.
//!
//! Each step adds four readers, which require one more node. The window starts when all of them are
//! reading. The mock cloud accepts the new size but launches nothing, so that nothing else changes.
//! `MTXFLEET_BENCH_STEPS` sets the number of steps (default 60).

use std::time::Duration;

use crate::measurement::{Measurement, quantile};
use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{cycles, leadership};
use mtxfleet_wire::Role;
use serde_json::json;

const STEPS: usize = 60;
const PER_NODE: u32 = 4;
const MIN: u32 = 2;
const MAX: u32 = 6;
const WINDOW: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let count: usize = match std::env::var("MTXFLEET_BENCH_STEPS") {
        Ok(text) => text
            .parse()
            .context("MTXFLEET_BENCH_STEPS is not a number")?,
        Err(_) => STEPS,
    };
    ensure!(count > 0, "MTXFLEET_BENCH_STEPS is 0: nothing to measure");

    let cloud = CloudSettings {
        min: MIN,
        max: MAX,
        policy: CloudSettings::policy(PER_NODE, WINDOW, Duration::from_secs(3_600)),
        ..CloudSettings::default()
    };
    let settings = Settings {
        plain_readers_are_viewers: true,
        ..Settings::default()
    };
    let lab = TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(settings)
        .cloud(cloud)
        .start()
        .await?;
    let cloud = lab.cloud()?;

    cloud.faults(&json!({ "launch_nothing": true })).await?;
    let readers = |count: u32| {
        (0..count)
            .map(|_| lab.plain_reader("cam1"))
            .collect::<Vec<_>>()
    };
    let mut late = Vec::new();
    let mut early = 0;
    while late.len() < count {
        let mut crowd = readers(MIN * PER_NODE);
        for reader in &crowd {
            let receives = async || {
                if reader.receives() {
                    Ok(())
                } else {
                    Err("nothing")
                }
            };
            wait_for("frames at a reader", TIMEOUT, receives).await?;
        }

        // A new fleet has no orchestrator yet.
        leadership::wait_reason(
            &lab,
            Role::Distribution,
            &format!("need {MIN} nodes"),
            TIMEOUT,
        )
        .await?;

        for size in MIN + 1..=MAX {
            // Vary the timing relative to polls, gossip rounds and decisions.
            tokio::time::sleep(Duration::from_millis(300 + late.len() as u64 * 137 % 1_000)).await;
            let step = readers(PER_NODE);
            let asked = cycles::asked_after(&lab, &step, size).await?;
            early += usize::from(asked < WINDOW);
            late.push(asked.saturating_sub(WINDOW).as_secs_f64());
            eprintln!(
                "{} of {count}: asked {asked:.2?} after the step",
                late.len()
            );
            crowd.extend(step);
        }

        drop(crowd);
        // Set the cloud group back to its minimum size directly. The mock cloud launched nothing,
        // so there are no extra nodes for the orchestrator to drain.
        cloud.set_desired(MIN).await?;

        let is_small = async || -> Result<()> {
            let group = cloud.group().await?;
            ensure!(group.desired == MIN, "{} are desired", group.desired);
            Ok(())
        };
        tokio::time::sleep(2 * WINDOW).await;
        cloud.set_desired(MIN).await?;
        wait_for("the desired size to be the minimum", TIMEOUT, is_small).await?;
    }

    late.sort_by(f64::total_cmp);
    let [median, p99, longest] = [0.5, 0.99, 1.0].map(|share| quantile(&late, share));
    let what = format!(
        "from the end of the window ({WINDOW:?}) to the cloud's call, {} steps, on {}",
        late.len(),
        lab.server.kind
    );

    // The baselines are not measured. According to their documentation, the Kubernetes autoscalers
    // KEDA and HPA poll every 30 s and every 15 s.
    Measurement::new(format!("p50 {what}"), median, "s", "1")
        .with_baseline("HPA's period, by its documentation", 15.0)
        .print();
    Measurement::new(format!("p99 {what}"), p99, "s", "1").print();
    Measurement::new(format!("longest {what}"), longest, "s", "1").print();
    eprintln!(
        "{early} were asked for before the window had passed since the last reader's first frame"
    );
    ensure!(
        p99 <= 1.0,
        "the cloud was called {p99:.2} s after the window at p99, and 1 s is the goal"
    );

    Ok(())
}
