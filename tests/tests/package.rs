//! Runs a fleet with the binary that `make package-test` unpacked from the Debian package.

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::last_hop::{Event, Scenario};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::Role;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packaged_binary_drains_both_roles_without_losing_a_frame() -> Result<()> {
    let what = "a drain of each role with the packaged binary";
    if std::env::var_os(programs::TESTED).is_none() {
        notes::skipped(what, "no package was built; run `make package-test`");
        return Ok(());
    }

    let _turn = cluster::turn().await;
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    let kind = server.kind.clone();

    let mut scenario = Scenario::start(server, &[25]).await?;
    for role in [Role::Ingestion, Role::Distribution] {
        scenario.disrupt(Event::Drain, role, "cam1").await?;
    }

    let result = scenario.finish().await?.remove(0);
    ensure!(result.noticed_nothing(), "{result:#?}");
    notes::ran(&format!(
        "{what}, on {kind}: the viewer received all {} frames",
        result.viewer.sent
    ));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn month_of_recordings_survives_a_restart_of_every_process() -> Result<()> {
    super::super::merge::up::run("keeping").await
}
