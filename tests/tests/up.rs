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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_widens_no_access_for_fixed_seeds() -> anyhow::Result<()> {
    run_with_subnets("access", &["1", "3"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_srt_clients_and_removed_users_gain_no_access() -> anyhow::Result<()> {
    run_with_subnets("access_scenarios", &[]).await
}

/// Runs a script that is built on `access_site.py`.
pub async fn run_with_subnets(script: &str, arguments: &[&str]) -> anyhow::Result<()> {
    if !works_in_namespace("mount -t sysfs sysfs /sys && ip link add eth0 type bridge")? {
        notes::skipped("access from other subnets", "cannot create a network");
        return Ok(());
    }

    let _turn = cluster::turn().await;
    super::differential::run(
        &format!("../up/{script}.py"),
        arguments,
        Duration::from_secs(1800),
    )
    .await
}

fn works_in_namespace(command: &str) -> std::io::Result<bool> {
    let probe = std::process::Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", command])
        .output()?;
    Ok(probe.status.success())
}

/// Runs one class of tests in `relocation.py`.
pub async fn relocate(class: &str) -> anyhow::Result<()> {
    let probe = "ip link add br0 type bridge && ip link add type veth && nft 'table inet t { chain c { \
         ct state invalid; }; }'";
    if !works_in_namespace(probe)? {
        notes::skipped(
            "the floating address",
            "cannot create a network with a firewall",
        );
        return Ok(());
    }

    let _turn = cluster::turn_alone().await;
    super::differential::run("../up/relocation.py", &[class], Duration::from_secs(1200)).await
}
