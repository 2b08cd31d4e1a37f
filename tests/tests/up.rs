//! Runs the scenarios in `tests/up`, which set up whole machines with `mtxfleet up`.

use std::time::Duration;

use mtxfleet_tests::cluster;

use crate::fleet::shared::python_module::{self, run_in_network};

pub async fn run(script: &str) -> anyhow::Result<()> {
    run_classes(script, &[]).await
}

async fn run_classes(script: &str, classes: &[&str]) -> anyhow::Result<()> {
    let _turn = cluster::turn().await;
    python_module::run(&format!("up.{script}"), classes, Duration::from_secs(600)).await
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
    run_classes("applications", &["Applications"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everyday_events_equal_those_at_mediamtx() -> anyhow::Result<()> {
    run("everyday").await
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shorter_retention_waits_and_lost_recordings_are_reported() -> anyhow::Result<()> {
    run("expiring").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_and_settings_survive_outages() -> anyhow::Result<()> {
    run_with_subnets("real_networks", &["Outages"]).await
}

/// Runs a script that creates its own networks.
pub async fn run_with_subnets(script: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let _turn = cluster::turn().await;
    run_in_network(
        &format!("up.{script}"),
        arguments,
        Duration::from_secs(1800),
    )
    .await
}

/// Runs one class of tests in `relocation.py`.
pub async fn relocate(class: &str) -> anyhow::Result<()> {
    let _turn = cluster::turn_alone().await;
    run_in_network("up.relocation", &[class], Duration::from_secs(1200)).await
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn joining_machine_relieves_an_overloaded_one() -> anyhow::Result<()> {
        run("rebalancing").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn other_sources_and_protocols_work_as_in_mediamtx() -> anyhow::Result<()> {
        run_classes("applications", &["OtherSources"]).await
    }
}
