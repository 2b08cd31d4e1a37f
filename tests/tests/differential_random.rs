//! Runs the differential test with hundreds of new seeds. The output of a failed run names the
//! seeds that differ.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mtxfleet_tests::cluster;

use crate::fleet::merge::up;
use crate::fleet::shared::python_module::run;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_delivers_what_mediamtx_delivers_for_new_seeds() {
    let _turn = cluster::turn_alone().await;
    let first = new_seed();
    let arguments = ["--first-seed", &first, "--pairs", "300"];
    run("differential", &arguments, Duration::from_secs(3600))
        .await
        .expect("no pair differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_refuses_what_mediamtx_refuses_for_a_new_seed() {
    let _turn = cluster::turn_alone().await;
    let arguments = ["--seed", &new_seed(), "--cases", "2000"];
    run("differential.access", &arguments, Duration::from_secs(3600))
        .await
        .expect("no case differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_widens_no_access_for_new_seeds() -> anyhow::Result<()> {
    up::run_with_subnets("access", &[&new_seed(), "30"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn awkward_cameras_survive_drains_crashes_and_network_cuts() {
    let _turn = cluster::turn_alone().await;
    let arguments = [
        "--gstreamer",
        "--count",
        "30",
        "--events",
        "drain",
        "crash",
        "cut",
    ];
    run(
        "differential.disruptions",
        &arguments,
        Duration::from_secs(1800),
    )
    .await
    .expect("no viewer is harmed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drains_lose_nothing_while_all_cores_are_busy() {
    let _turn = cluster::turn_alone().await;
    let arguments = ["--gstreamer", "--busy", "--count", "6", "--events", "drain"];
    run(
        "differential.disruptions",
        &arguments,
        Duration::from_secs(1800),
    )
    .await
    .expect("no viewer is harmed");
}

fn new_seed() -> String {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970")
        .as_secs()
        .to_string()
}
