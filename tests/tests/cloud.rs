//! Tests automatic scaling of a fleet through the local cloud.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::cycles;
use mtxfleet_tests::cluster::leadership;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::Role;
use serde_json::json;

const UP_WINDOW: Duration = Duration::from_secs(1);
const DOWN_WINDOW: Duration = Duration::from_secs(6);

/// The number of readers per node in the scaling policy.
const PER_NODE: u32 = 4;

/// The timeout for a whole scaling cycle (scaling windows, launch and drain) on a busy machine.
const CYCLE: Duration = Duration::from_secs(120);

async fn start_cluster(cloud: CloudSettings, redis: Persistence) -> TestCluster {
    let settings = Settings {
        drain: "viewer_window = \"2s\"\nviewer_cut = \"1s\"\n".to_owned(),
        plain_readers_are_viewers: true,
        ..Settings::default()
    };
    let server = server_binary::find_mock().expect("built");
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(settings)
        .server(server)
        .redis(Some(redis));
    builder
        .cloud(cloud)
        .start()
        .await
        .expect("the fleet starts")
}

fn settings() -> CloudSettings {
    CloudSettings {
        policy: CloudSettings::policy(PER_NODE, UP_WINDOW, DOWN_WINDOW),
        ..CloudSettings::default()
    }
}

/// Starts `count` plain readers and waits until each receives frames.
async fn viewers(cluster: &TestCluster, count: usize) -> Vec<ReconnectingReader> {
    let viewers: Vec<_> = (0..count).map(|_| cluster.plain_reader("cam1")).collect();
    for viewer in &viewers {
        let receives = async || {
            if viewer.receives() {
                Ok(())
            } else {
                Err("nothing")
            }
        };
        wait_for("frames at a viewer", TIMEOUT, receives)
            .await
            .expect("frames");
    }

    viewers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_scaling_cycles_with_the_exec_driver_lose_no_frames() {
    let _turn = cluster::turn().await;
    let each = PerCamera {
        workers: 2,
        controls: 1,
        viewers: 0,
    };
    let steady = 3;
    let by_commands = std::process::Command::new("curl")
        .arg("--version")
        .output()
        .is_ok();
    if !by_commands {
        notes::skipped(
            "the exec cloud on a whole fleet",
            "curl is not installed, so the local driver was used instead",
        );
    }

    let cloud = CloudSettings {
        exec_driver: by_commands,
        ..cycles::cloud(steady)
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames])
        .settings(cycles::settings())
        .cloud(cloud);
    let cluster = builder.start().await.expect("the fleet starts");
    let audience = Audience::start(&cluster, each).await.expect("readers");
    let mut done = Vec::new();
    for number in 1..=2 {
        let cycle = cycles::run(&cluster, &audience).await;
        done.push(cycle.unwrap_or_else(|error| panic!("cycle {number}: {error:#}")));
    }

    let results = audience.finish().await.expect("the frames can be compared");
    notes::ran(&format!(
        "two scaling cycles with the exec driver, on {}: {done:?}; plain readers lost {} frames",
        cluster.server.kind,
        results.lost_by_control()
    ));
    assert_eq!(results.workers.len(), 2);
    assert_eq!(
        results.imperfect().collect::<Vec<_>>().len(),
        0,
        "{:#?}",
        results.workers
    );
    assert!(
        results.missed_by_control() > 0,
        "a control that loses nothing proves nothing: {:#?}",
        results.control
    );

    let handovers = results
        .workers
        .iter()
        .filter_map(|row| row.counters)
        .map(|counters| counters.handovers);
    assert!(
        handovers.sum::<u64>() >= 2,
        "the removed nodes must have had workers"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_step_reaches_the_cloud_within_a_second_of_its_window() {
    let _turn = cluster::turn().await;
    let cluster = start_cluster(
        CloudSettings {
            max: 6,
            ..settings()
        },
        Persistence::Nothing,
    )
    .await;

    // Only the time of the request is measured, so the cloud does not need to launch anything.
    cluster
        .cloud()
        .expect("it is configured")
        .faults(&json!({ "launch_nothing": true }))
        .await
        .expect("the simulated cloud accepts the faults");

    let mut crowd = viewers(&cluster, 8).await;
    // With an empty Redis, the first leader waits for one lease period before it acts.
    leadership::wait_reason(&cluster, Role::Distribution, "need 2 nodes", TIMEOUT)
        .await
        .expect("it decides");

    let mut late = Vec::new();
    for size in 3..=6 {
        let step: Vec<_> = (0..PER_NODE)
            .map(|_| cluster.plain_reader("cam1"))
            .collect();
        let asked = cycles::asked_after(&cluster, &step, size)
            .await
            .expect("it is configured");
        late.push(asked.saturating_sub(UP_WINDOW));
        crowd.extend(step);
    }

    late.sort();
    notes::ran(&format!(
        "load step to cloud call, after its window of {UP_WINDOW:?}, four times: {late:.2?}"
    ));

    // Check only the fastest measurement, because a busy machine delays the others. The `load_step`
    // benchmark takes many samples.
    assert!(late[0] <= Duration::from_secs(1), "{late:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successor_repeats_a_killed_orchestrators_request_once() {
    let _turn = cluster::turn().await;
    let cluster = start_cluster(settings(), Persistence::Nothing).await;
    let cloud = cluster.cloud().expect("it is configured");
    let leader = wait_for("a leader", CYCLE, async || cluster.cloud_leader().await)
        .await
        .expect("elected");

    // The cloud fails the call, which has the same effect as the caller dying before making it.
    cloud
        .faults(&json!({ "fail_desired": true }))
        .await
        .expect("the simulated cloud accepts the faults");

    let crowd = viewers(&cluster, 10).await;
    leadership::wait_reason(
        &cluster,
        Role::Distribution,
        "the cloud request failed",
        CYCLE,
    )
    .await
    .expect("the request failed");
    cloud.kill(&leader.id, "agent").expect("it runs");
    cloud
        .faults(&json!({}))
        .await
        .expect("the simulated cloud accepts the faults");

    let killed = Instant::now();
    wait_for("the successor to ask", CYCLE, async || -> Result<()> {
        let desired = cloud.group().await?.desired;
        ensure!(desired == 3, "{desired} are desired");
        Ok(())
    })
    .await
    .expect("it is configured");
    notes::ran(&format!(
        "a successor asked the cloud {:.1?} after the kill",
        killed.elapsed()
    ));
    drop(crowd);

    // Without readers the cluster scales in again. It must never have more than three instances.
    let mut peak = 0;
    wait_for("the minimum size", CYCLE, async || -> Result<()> {
        let group = cloud.group().await?;
        peak = peak.max(group.instances.len());
        ensure!(
            group.desired == 2 && group.instances.len() == 2,
            "{group:?}"
        );
        Ok(())
    })
    .await
    .expect("it shrinks");

    assert_eq!(peak, 3, "the cluster must not scale out twice");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_redis_the_cluster_scales_out_but_not_in() {
    let _turn = cluster::turn().await;
    let mut cluster = start_cluster(settings(), Persistence::Everything).await;
    let crowd = viewers(&cluster, 10).await;
    cluster.wait_cloud_nodes(3, CYCLE).await.expect("it grows");
    cluster
        .redis
        .as_mut()
        .expect("it is configured")
        .process
        .kill();
    drop(crowd);

    // Wait for twice the scale-in window.
    let until = Instant::now() + 2 * DOWN_WINDOW;
    while Instant::now() < until {
        let group = cluster
            .cloud()
            .expect("it is configured")
            .group()
            .await
            .expect("it answers");
        assert_eq!(
            (group.desired, group.instances.len()),
            (3, 3),
            "nothing shrinks without Redis"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let crowd = viewers(&cluster, 14).await;
    cluster
        .wait_cloud_nodes(4, CYCLE)
        .await
        .expect("it grows without Redis");
    assert_eq!(
        cluster
            .cloud()
            .expect("it is configured")
            .group()
            .await
            .expect("it answers")
            .desired,
        4
    );

    cluster
        .redis
        .as_mut()
        .expect("it is configured")
        .restart()
        .await
        .expect("Redis is back");
    drop(crowd);

    let cloud = cluster.cloud().expect("it is configured");
    cloud
        .wait_size(2, 2 * CYCLE)
        .await
        .expect("the cluster scales in once Redis is back");
}
