//! Tests `mtxfleet agent --drain-on-sigterm`, with which containers drain before they stop.

use std::path::Path;

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader};

use super::{DRAIN_TIMEOUT, SETTLE_FRAMES, assert_continuous, default_fleet, id, log, url};
use crate::fleet::shared::viewers::real;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_drains_the_node_and_the_drain_does_not_persist_on_mediamtx() -> Result<()> {
    let Some(server) = real("a drain on SIGTERM").await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let mut cluster = default_fleet(server).await?;
    let node = id("ingest-1");
    let logs = cluster.logs();
    let config = cluster
        .directory()
        .join("ingest-1/mtxfleet.toml")
        .display()
        .to_string();
    let mut sidecars = start_sidecars(&cluster.directory().join("ingest-1"), &logs)?;
    let arguments = ["agent", "--config", &config, "--drain-on-sigterm", "50s"];
    let agent = ProcessSpec::new("ingest-1", programs::of_workspace("mtxfleet")?).args(arguments);

    cluster.node_mut(&node)?.agent.process.stop();
    cluster.node_mut(&node)?.agent.process = agent.start(&logs)?;
    cluster.wait_in_service(&node, TIMEOUT).await?;
    cluster.wait_owned("cam1", &node, TIMEOUT).await?;

    let reader = PlainReader::start(&url(&cluster, "dist-1", "cam1"));
    let packets = PacketReader::start_packets(&url(&cluster, "dist-1", "cam1"));
    ensure!(
        reader.wait_for(SETTLE_FRAMES, TIMEOUT).await,
        "{:?}",
        reader.ended()
    );

    // At a reboot, Docker signals all containers together.
    for sidecar in &mut sidecars {
        sidecar.check_alive()?;
        sidecar.signal(libc::SIGTERM);
    }
    cluster.node_mut(&node)?.agent.process.signal(libc::SIGTERM);
    ensure!(
        reader
            .wait_for(reader.frames().len() + SETTLE_FRAMES, TIMEOUT)
            .await,
        "{:?}",
        reader.ended()
    );

    let process = &mut cluster.node_mut(&node)?.agent.process;
    ensure!(
        process.ended().is_none(),
        "the agent must wait until another node has its camera"
    );

    for sidecar in &mut sidecars {
        wait_for("the sidecar to wait for the drain", TIMEOUT, async || {
            ensure!(
                sidecar
                    .log_tail()
                    .contains("waiting for the agent to drain")
            );
            sidecar.check_alive()
        })
        .await?;
    }

    cluster.pull(&id("ingest-2"), "cam1").await?;
    let process = &mut cluster.node_mut(&node)?.agent.process;
    let status = wait_for("the agent to exit", DRAIN_TIMEOUT, async || {
        process.ended().ok_or("it is running")
    })
    .await?;
    ensure!(status.success(), "{status}\n{}", log(&cluster, "ingest-1"));

    for sidecar in &mut sidecars {
        let ended = async || sidecar.ended().ok_or("it is running");
        ensure!(
            wait_for("the sidecar to exit", TIMEOUT, ended)
                .await?
                .success()
        );
    }

    // MediaMTX stops with its container.
    cluster.node_mut(&node)?.server.process.kill();
    ensure!(
        reader
            .wait_for(reader.frames().len() + SETTLE_FRAMES, TIMEOUT)
            .await,
        "{:?}",
        reader.ended()
    );
    assert_continuous(&packets.stop().await);

    cluster.node_mut(&node)?.server.process.restart()?;
    cluster.node_mut(&node)?.restart_agent().await?;
    cluster.wait_in_service(&node, TIMEOUT).await?;
    Ok(())
}

/// Starts the first processes of the other two containers of the node in `directory`. A script
/// takes the place of MediaMTX.
fn start_sidecars(directory: &Path, logs: &Path) -> Result<[Process; 2]> {
    let config = directory.join("mtxfleet.toml");
    let usage_file = directory.join("usage.json");
    let table = format!(
        "[node]\nmediamtx_usage_file = \"{}\"\n",
        usage_file.display()
    );
    std::fs::write(
        &config,
        std::fs::read_to_string(&config)?.replace("[node]\n", &table),
    )?;
    std::fs::write(directory.join("script"), "exec sleep 600")?;

    let mtxfleet = programs::of_workspace("mtxfleet")?;
    let start = |arguments: &[&str]| {
        ProcessSpec::new(arguments[0], &mtxfleet)
            .args(arguments.iter().copied())
            .current_dir(directory)
            .start(logs)
    };
    Ok([
        start(&["run-mediamtx", "script", "--program", "sh"])?,
        start(&["node-relay", "--state-dir", "state"])?,
    ])
}
