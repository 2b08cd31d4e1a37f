//! Tests `mtxfleet agent --drain-on-sigterm`, with which containers drain before they stop.

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::process::ProcessSpec;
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

    cluster.pull(&id("ingest-2"), "cam1").await?;
    let process = &mut cluster.node_mut(&node)?.agent.process;
    let status = wait_for("the agent to exit", DRAIN_TIMEOUT, async || {
        process.ended().ok_or("it is running")
    })
    .await?;
    ensure!(status.success(), "{status}\n{}", log(&cluster, "ingest-1"));

    // The container runtime stops MediaMTX after the agent has exited.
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
