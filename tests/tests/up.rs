//! Runs the scenarios in `tests/up`, which set up whole machines with `mtxfleet up`.

use std::time::Duration;

use mtxfleet_tests::cluster;

async fn run(script: &str) -> anyhow::Result<()> {
    let _turn = cluster::turn().await;
    super::differential::run(&format!("../up/{script}.py"), &[], Duration::from_secs(600)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_server_is_replaced_or_keeps_running() -> anyhow::Result<()> {
    run("replacing").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_are_drained_upgraded_and_restarted_without_loss() -> anyhow::Result<()> {
    run("operating").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_show_the_permitted_cameras_and_play_the_visible_ones() -> anyhow::Result<()> {
    run("pages").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_see_one_mediamtx() -> anyhow::Result<()> {
    run("applications").await
}
