//! Runs the scenarios in `tests/up`, which set up whole machines with `mtxfleet up`.

use std::time::Duration;

use mtxfleet_tests::cluster;
use mtxfleet_tests::notes;

pub async fn run(script: &str) -> anyhow::Result<()> {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_follow_the_floating_address() -> anyhow::Result<()> {
    relocate("Moves").await
}

/// Runs one class of tests in `relocation.py`.
pub async fn relocate(class: &str) -> anyhow::Result<()> {
    let probe = "ip link add br0 type bridge && ip link add type veth && nft 'table inet t { chain c { \
         ct state invalid; }; }'";
    let probe = std::process::Command::new("unshare")
        .args(["--net", "sh", "-c", probe])
        .output()?;
    if !probe.status.success() {
        notes::skipped(
            "the floating address",
            "cannot create a network with a firewall",
        );
        return Ok(());
    }

    let _turn = cluster::turn_alone().await;
    super::differential::run("../up/relocation.py", &[class], Duration::from_secs(1200)).await
}
