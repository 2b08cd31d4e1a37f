//! Tests that unmodified client programs lose no frames while nodes are drained. They read from
//! `mtxfleet relay` and from `mtxfleet balancer`.

mod clients;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use clients::Programs;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::last_hop::{Event, Scenario};
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::relay::Relay;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::PlainReader;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{DrainOutcome, LegEnd, Role};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

async fn real_server() -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("it ends");
    let skip = |reasons: Vec<String>| {
        notes::skipped("client programs on MediaMTX itself", &reasons.join("; "))
    };
    found
        .expect("MEDIAMTX_BIN works, when it is set")
        .map_err(skip)
        .ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_the_relay_lose_no_frames_on_mediamtx() {
    let Some(server) = real_server().await else {
        return;
    };
    read_from_the_relay(server).await.expect("no frame is lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_the_relay_lose_no_frames_on_the_mock() {
    read_from_the_relay(server_binary::find_mock().expect("built"))
        .await
        .expect("no frame is lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_the_balancer_lose_no_frames_of_a_forwarding_mediamtx() {
    let Some(server) = real_server().await else {
        return;
    };
    read_from_the_balancer(server)
        .await
        .expect("no frame is lost");
}

async fn read_from_the_relay(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let kind = server.kind.to_string();
    let programs = Programs::install().await?;
    let mut cluster = TestCluster::builder()
        .cameras([CameraKind::H264])
        .server(server)
        .start()
        .await?;
    let mut relay = Relay::start(&cluster, "relay-1").await?;
    let source = cluster.url_at_owner("cam1").await?;
    let mut clients = programs
        .start(&source, &relay.url("cam1"), &cluster.logs())
        .await?;

    clients.wait_for_more().await?;

    let legs = cluster.legs_of("cam1").await?;
    let record = drain::run(
        &cluster.node(&legs[0].0)?.agent,
        "test",
        DRAIN_TIMEOUT,
        |_| {},
    )
    .await?;
    let has_moved = record
        .legs
        .iter()
        .any(|leg| matches!(leg.how, LegEnd::Moved(_)));

    ensure!(
        record.outcome == DrainOutcome::Completed && has_moved,
        "{record:#?}"
    );

    clients.wait_for_more().await?;

    let legs = cluster.legs_of("cam1").await?;
    let node = cluster.node_mut(&legs[0].0)?;
    node.server.process.kill();
    node.agent.process.kill();
    clients.wait_for_more().await?;

    relay.process.check_alive()?;
    clients
        .finish(&format!(
            "from the relay through a drain and a crash, on {kind}"
        ))
        .await
}

/// One MediaMTX forwards a camera to the balancer, and another one pulls the stream from the
/// balancer.
async fn read_from_the_balancer(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let programs = Programs::install().await?;
    let mut scenario = Scenario::start(server, &[]).await?;
    let ingest = scenario.balancer.ingest;
    let live = scenario.balancer.live;
    let logs = scenario.cluster.logs();
    let url = format!("rtsp://{live}/cam1");
    let forward = format!("{{forward: [{{dest: 'rtsp://{ingest}/cam1'}}]}}");
    let (_forwarder, site) = start_mediamtx(&scenario.cluster, "forwarder", &forward).await?;
    let _camera = Camera::start("cam1", CameraKind::H264, &site.to_string(), &logs)?;
    wait_for_video(&url).await?;

    let mut clients = programs
        .start(&format!("rtsp://{site}/cam1"), &url, &logs)
        .await?;
    let source = format!("{{source: '{url}', rtspTransport: tcp}}");
    let (_puller, puller) = start_mediamtx(&scenario.cluster, "puller", &source).await?;
    let pulled = format!("rtsp://{puller}/cam1");
    wait_for_video(&pulled).await?;

    // MediaMTX disconnects this reader if it loses its source.
    clients.add_ffmpeg("mediamtx", &pulled)?;
    clients.wait_for_more().await?;
    for _ in 0..2 {
        scenario
            .disrupt(Event::Drain, Role::Ingestion, "cam1")
            .await?;
        clients.wait_for_more().await?;
    }

    clients
        .finish("from the balancer through two ingestion drains")
        .await
}

/// Starts a MediaMTX that is not part of the fleet. `path` is the configuration of `cam1` in YAML.
async fn start_mediamtx(
    cluster: &TestCluster,
    name: &str,
    path: &str,
) -> Result<(Process, SocketAddr)> {
    let address = Loopback::next().port()?;
    let file = cluster.directory().join(format!("{name}.yml"));
    let protocols = "rtspTransports: [tcp]\nrtmp: no\nhls: no\nwebrtc: no\nsrt: no\nmoq: no";
    std::fs::write(
        &file,
        format!("{protocols}\nrtspAddress: {address}\npaths:\n  cam1: {path}\n"),
    )?;

    let process = ProcessSpec::new(name, &cluster.server.path)
        .args([file.display().to_string()])
        .start(&cluster.logs())?;
    wait_for(format!("the {name} to listen"), TIMEOUT, async || {
        tokio::net::TcpStream::connect(address).await
    })
    .await?;
    Ok((process, address))
}

async fn wait_for_video(url: &str) -> Result<()> {
    wait_for(format!("video at {url}"), TIMEOUT, async || {
        let reader = PlainReader::start(url);
        if reader.wait_for(1, TIMEOUT).await {
            Ok(())
        } else {
            Err(reader.ended().unwrap_or_default())
        }
    })
    .await
}
