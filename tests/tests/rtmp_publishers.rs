//! Tests that `mtxfleet balancer` holds RTMP publishers, so that their readers lose no frames when
//! the balancer is upgraded or the ingestion node drains or dies. The mock server does not support
//! RTMP.

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::last_hop::{Event, Scenario};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::pulled_camera::Publisher;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::compare::compare;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_wire::{NodeId, Role};

/// The number of frames that each reader must receive between two events. It exceeds the buffered
/// video that the balancer resends to a new ingestion node.
const SETTLE_FRAMES: usize = 150;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_an_rtmp_publisher_lose_nothing_in_an_upgrade_a_drain_and_a_crash_on_mediamtx() {
    let Some(server) = crate::fleet::shared::access_control::real().await else {
        return;
    };
    let _turn = cluster::turn().await;
    readers_lose_nothing(server)
        .await
        .expect("no frame is lost");
}

async fn readers_lose_nothing(server: ServerBinary) -> Result<()> {
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .rtmp()
        .pulled([CameraKind::H264WithAudio]);
    let cluster = builder
        .settings(Settings::demo())
        .server(server)
        .start()
        .await?;
    let nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
    let port = cluster
        .nodes
        .iter()
        .find_map(|node| node.server.at.rtmp)
        .context("no node has RTMP")?
        .port();
    let bind = Loopback::next().port()?;
    let options = [
        "--ingestion-rtmp-bind",
        &bind.to_string(),
        "--rtmp-port",
        &port.to_string(),
    ];
    let balancer = FleetBalancer::start_with("lb-1", &cluster, &nodes, &options).await?;

    let camera = &cluster.pulled[0];
    let live = format!("rtsp://{}", balancer.live);
    let stream = camera.name.clone();
    let reference = ReconnectingReader::start(&camera.url());
    let _publisher = Publisher::by_rtmp(camera, bind, &cluster.logs())?;
    let open = async || {
        Worker::open(StreamConfig {
            url: live.clone(),
            ..cluster.worker_config("worker-1", &stream)
        })
        .await
    };

    let worker = wait_for("the worker to open the stream", TIMEOUT, open).await?;
    let viewer = ReconnectingReader::start(&format!("{live}/{stream}"));
    let settle = async || {
        let received = || viewer.so_far().len().min(worker.frames());
        let wanted = received() + SETTLE_FRAMES;
        let has_them = async || {
            if received() >= wanted {
                Ok(())
            } else {
                Err(received())
            }
        };
        wait_for(
            format!("{wanted} frames at both readers"),
            2 * TIMEOUT,
            has_them,
        )
        .await
    };

    let mut scenario = Scenario {
        chains: Vec::new(),
        balancer,
        cluster,
    };
    settle().await?;
    scenario.balancer.upgrade(&scenario.cluster).await?;

    for event in [Event::Drain, Event::Kill] {
        scenario.disrupt(event, Role::Ingestion, &stream).await?;
        settle().await?;
    }

    let (viewer, worker) = tokio::join!(viewer.stop(), worker.stop());
    let reference = reference
        .stop_when_caught_up([&viewer.arrivals, &worker.arrivals])
        .await;
    ensure!(
        viewer.ends.is_empty(),
        "the viewer was disconnected {} times",
        viewer.ends.len()
    );

    for (reader, frames, ended) in [
        ("viewer", &viewer.arrivals, viewer.ended),
        ("worker", &worker.arrivals, worker.ended),
    ] {
        let compared = compare(&reference.arrivals, frames, ended)?;
        ensure!(compared.is_perfect(), "{reader}: {compared:#?}");
        notes::ran(&format!(
            "the {reader} of an RTMP publisher lost none of {} frames",
            frames.len()
        ));
    }
    Ok(())
}
