//! Tests crashes of distribution nodes with workers that have one leg and workers that have two.

use std::time::Duration;

use anyhow::{Result, ensure};
use mtxfleet_tests::compare;

use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;

use super::{TEST_TIMEOUT, mock_binary, real};

/// Frames that every worker must receive before and after the crash.
const SETTLE_FRAMES: usize = 75;

/// How long HAProxy stays suspended after the crash: about a dozen frames.
const DETECTION_DELAY: Duration = Duration::from_millis(500);

pub async fn a_killed_distribution_node_costs_no_frame(server: ServerBinary) {
    let _turn = cluster::turn().await;
    let kind = server.kind.to_string();
    let builder = TestCluster::builder()
        .cameras(CameraKind::DEMO)
        .settings(Settings::demo())
        .server(server);
    let mut cluster = builder.start().await.expect("the fleet starts");
    let each = PerCamera {
        workers: 1,
        controls: 1,
        viewers: 0,
    };
    let audience = Audience::start(&cluster, each).await.expect("readers");

    audience
        .wait_for_more(SETTLE_FRAMES, TEST_TIMEOUT)
        .await
        .expect("frames");

    let (busiest, legs) = cluster.legs().await.expect("legs").swap_remove(0);
    assert!(legs > 0, "no worker reads anywhere");
    // On an idle machine, readers reconnect before the next frame and miss nothing. Suspend HAProxy
    // so that they notice the crash late.
    cluster.balancer.process.signal(libc::SIGSTOP);

    let node = cluster.node_mut(&busiest).expect("it exists");
    node.server.process.kill();
    node.agent.process.kill();
    tokio::time::sleep(DETECTION_DELAY).await;
    cluster.balancer.process.signal(libc::SIGCONT);
    audience
        .wait_for_more(SETTLE_FRAMES, TEST_TIMEOUT)
        .await
        .expect("frames");

    let results = audience.finish().await.expect("the frames can be compared");

    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
    }
    let replayed: u64 = results
        .workers
        .iter()
        .filter_map(|worker| worker.counters)
        .map(|c| c.replayed)
        .sum();
    let longest = results
        .workers
        .iter()
        .map(|worker| worker.frames.longest_pause_ms)
        .max()
        .unwrap_or_default();

    assert!(
        replayed > 0,
        "the crash affected no worker: {:#?}",
        results.workers
    );
    assert!(
        results.missed_by_control() > 0,
        "the control lost nothing, so this proves nothing: {:#?}",
        results.control
    );

    notes::ran(&format!(
        "a node killed with {legs} legs, on {kind}: {replayed} frames from recordings, 0 lost, \
         longest pause {longest} ms; plain readers lost {}",
        results.lost_by_control()
    ));
}

/// How far one node may lag behind another, in milliseconds, when all processes compete for two
/// cores. The benchmarks check the real value on an idle machine.
const SKEW_MS: u64 = 1_700;

async fn two_legs_cost_no_pause(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let mut cluster = TestCluster::builder()
        .cameras([CameraKind::H264])
        .server(server)
        .start()
        .await?;
    let reference = cluster.record_camera("cam1").await?;
    wait_for("the camera's frames", TEST_TIMEOUT, async || {
        if reference.receives() {
            Ok(())
        } else {
            Err("none")
        }
    })
    .await?;

    let worker = cluster.redundant_worker("anpr-1", "cam1").await?;
    let mut killed = Vec::new();
    for _ in 0..2 {
        let mut legs = Vec::new();
        wait_for(
            "two legs at two nodes",
            TEST_TIMEOUT,
            async || -> Result<()> {
                legs = cluster.legs_of("cam1").await?;
                legs.retain(|(node, _)| !killed.contains(node));
                ensure!(
                    legs.len() == 2 && legs.iter().all(|(_, count)| *count == 1),
                    "{legs:?}"
                );
                Ok(())
            },
        )
        .await?;

        // Wait until both of the worker's connections deliver the same frames. A newly opened
        // connection needs a keyframe before it can replace the other.
        let both = || worker.counters().duplicates_dropped;
        let wanted = both() + SETTLE_FRAMES as u64;
        wait_for(
            "both legs to deliver the same frames",
            TEST_TIMEOUT,
            async || {
                if both() >= wanted { Ok(()) } else { Err("few") }
            },
        )
        .await?;

        // The worker reads from two nodes. Kill the first of them in the first round, and the
        // second in the second round.
        let (node, _) = legs.swap_remove(killed.len());
        let server = &mut cluster.node_mut(&node)?.server;
        server.process.kill();
        killed.push(node);
        if killed.len() == 1 {
            // Restart the server, so that a second node is available when the next one is killed.
            server.process.restart()?;
            server.wait_ready().await?;
            killed[0] = "none".parse()?;
        }
    }

    let wanted = worker.frames() + SETTLE_FRAMES;
    wait_for("frames", TEST_TIMEOUT, async || {
        if worker.frames() >= wanted {
            Ok(())
        } else {
            Err("few")
        }
    })
    .await?;

    let recording = worker.stop().await;
    let reference = reference.stop_when_caught_up([&recording.arrivals]).await;
    let found = compare::compare(&reference.arrivals, &recording.arrivals, recording.ended)?;
    ensure!(
        found.is_perfect() && recording.discontinuities.is_empty(),
        "{found:#?} {:?}",
        recording.discontinuities
    );
    ensure!(
        recording.counters.replayed == 0,
        "the second leg must have had every frame: {:?}",
        recording.counters
    );

    let limit = found.camera_pause_ms + 2 * found.frame_interval_ms + 50 + SKEW_MS;
    ensure!(
        found.longest_delay_ms <= limit,
        "a frame came more than {limit} ms late: {found:#?}"
    );

    notes::ran(&format!(
        "two nodes killed, one after another, under a worker with two legs: 0 lost, longest \
         pause {} ms, latest frame {} ms",
        found.longest_pause_ms, found.longest_delay_ms
    ));
    Ok(())
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn distribution_node_crash_loses_no_worker_frames_on_the_mock() {
        a_killed_distribution_node_costs_no_frame(mock_binary()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn with_two_legs_a_killed_node_costs_neither_frame_nor_pause_on_mediamtx() {
        if let Some(server) = real("a crash with two legs").await {
            two_legs_cost_no_pause(server).await.expect("it runs");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn with_two_legs_a_killed_node_costs_neither_frame_nor_pause_on_the_mock() {
        two_legs_cost_no_pause(mock_binary())
            .await
            .expect("it runs");
    }
}
