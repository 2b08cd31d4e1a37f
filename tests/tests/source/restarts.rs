//! Tests that the relay process keeps a node's viewers connected while the agent stops, crashes or
//! is upgraded, and that it exits when it is no longer needed.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::web_viewer::HlsViewer;
use mtxfleet_tests::cluster::{self, TestCluster, programs};
use mtxfleet_tests::compare::{Arrival, compare};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader};

use super::{SETTLE_FRAMES, assert_continuous, default_fleet, drain_owner, id, log, url};
use crate::fleet::shared::viewers::real;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewers_lose_no_frame_when_the_agent_restarts_or_is_upgraded_on_mediamtx() -> Result<()> {
    let Some(server) = real("viewers of a node whose agent restarts").await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let mut cluster = default_fleet(server).await?;
    let node = id("dist-1");
    let dir = cluster.directory().join("dist-1");
    let reference = cluster.record_camera("cam1").await?;
    wait_receives(&reference).await?;

    let reader = PlainReader::start(&url(&cluster, "dist-1", "cam1"));
    let packets = PacketReader::start_packets(&url(&cluster, "dist-1", "cam1"));
    let mut hls = HlsViewer::start(
        cluster
            .node(&node)?
            .server
            .at
            .web
            .context("no web ports")?
            .hls,
        "cam1",
    );

    hls.first().await?;
    let plays = async |cluster: &TestCluster, when: &str| {
        let receives = reader
            .wait_for(reader.frames().len() + SETTLE_FRAMES, TIMEOUT)
            .await;
        ensure!(
            receives,
            "{when}: {:?}\n{}",
            reader.ended(),
            log(cluster, "dist-1")
        );
        Ok(())
    };

    let first = only_relay(&cluster, None).await?;

    cluster.node_mut(&node)?.agent.process.stop();
    plays(&cluster, "with a stopped agent").await?;
    cluster.node_mut(&node)?.restart_agent().await?;
    plays(&cluster, "after a restart").await?;
    cluster.node_mut(&node)?.agent.process.kill();
    cluster.node_mut(&node)?.restart_agent().await?;
    plays(&cluster, "after a crash").await?;
    ensure!(
        only_relay(&cluster, None).await? == first,
        "a restarted agent must adopt the running relay"
    );

    // Simulate an upgrade by running a copy of the binary, which the agent treats as a different
    // executable.
    let upgraded = dir.join("mtxfleet");
    std::fs::copy(programs::of_workspace("mtxfleet")?, &upgraded)?;
    cluster.node_mut(&node)?.agent.process.stop();

    let agent = ProcessSpec::new("dist-1", &upgraded).args([
        "agent",
        "--config",
        &text(&dir.join("mtxfleet.toml")),
    ]);
    cluster.node_mut(&node)?.agent.process = agent.start(&cluster.logs())?;

    let second = only_relay(&cluster, Some(first)).await?;
    plays(&cluster, "after an upgrade").await?;

    let service = ProcessSpec::new("node-relay", &upgraded).args([
        "node-relay",
        "--state-dir",
        &text(&dir.join("state")),
    ]);
    let service = service.start(&cluster.logs())?;
    ensure!(
        only_relay(&cluster, Some(second)).await? == service.pid(),
        "the service must take over"
    );

    cluster.wait_in_service(&node, TIMEOUT).await?;
    drain_owner(&cluster).await?;
    plays(&cluster, "after an ingestion drain").await?;

    ensure!(hls.progress().ended.is_none(), "{:?}", hls.progress());
    assert_continuous(&packets.stop().await);
    let ended = Instant::now();
    let frames: Vec<Arrival> = reader.stop().await.into_iter().map(Arrival::from).collect();
    let found = compare(
        &reference.stop_when_caught_up([&frames]).await.arrivals,
        &frames,
        ended,
    )?;
    ensure!(
        found.is_perfect(),
        "{found:#?}\n{}",
        log(&cluster, "dist-1")
    );

    notes::ran(&format!(
        "a viewer during a stop, a crash and an upgrade of the agent, two relay handovers and \
         an ingestion drain: {} frames, 0 lost, longest pause {} ms",
        found.received, found.longest_pause_ms
    ));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_is_restarted_after_a_crash_and_exits_after_the_node_has_stopped_on_mediamtx()
-> Result<()> {
    let Some(server) = real("a relay process that crashes").await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let mut cluster = default_fleet(server).await?;
    let reader = ReconnectingReader::start(&url(&cluster, "dist-1", "cam1"));
    wait_receives(&reader).await?;

    let first = only_relay(&cluster, None).await?;
    ensure!(
        std::process::Command::new("sh")
            .args(["-c", &format!("kill -KILL {first}")])
            .status()?
            .success()
    );

    only_relay(&cluster, Some(first)).await?;
    wait_for("the reader to reconnect", TIMEOUT, async || {
        (reader.disconnects() > 0).then_some(()).ok_or("connected")
    })
    .await?;

    let fresh = PlainReader::start(&url(&cluster, "dist-1", "cam1"));
    ensure!(
        fresh.wait_for(SETTLE_FRAMES, TIMEOUT).await,
        "{:?}",
        fresh.ended()
    );

    cluster.node_mut(&id("dist-1"))?.agent.process.kill();
    ensure!(
        fresh
            .wait_for(fresh.frames().len() + SETTLE_FRAMES, TIMEOUT)
            .await,
        "{:?}",
        fresh.ended()
    );
    ensure!(
        relays(&cluster)?.len() == 1,
        "the new relay does not carry the stream"
    );

    cluster.node_mut(&id("dist-1"))?.server.process.kill();
    wait_for("the relay to exit", TIMEOUT, async || -> Result<()> {
        ensure!(relays(&cluster)?.is_empty(), "it is still running");
        Ok(())
    })
    .await
}

async fn wait_receives(reader: &ReconnectingReader) -> Result<()> {
    wait_for("frames", TIMEOUT, async || {
        reader.receives().then_some(()).ok_or("none")
    })
    .await
}

fn relays(cluster: &TestCluster) -> Result<Vec<u32>> {
    cluster.node(&id("dist-1"))?.relay_pids(cluster.directory())
}

/// Waits until the node has a single relay process other than `replaced`, and returns its PID.
async fn only_relay(cluster: &TestCluster, replaced: Option<u32>) -> Result<u32> {
    let found = wait_for("a single relay", TIMEOUT, async || {
        match relays(cluster)?[..] {
            [pid] if Some(pid) != replaced => Ok(pid),
            ref others => anyhow::bail!("{others:?}"),
        }
    });
    found.await.with_context(|| log(cluster, "dist-1"))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
