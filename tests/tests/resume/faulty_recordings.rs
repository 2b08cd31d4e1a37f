//! Tests recovery from recordings with a skewed clock or a slow download, fetched as segment files
//! or by time range. Recorded frames must be aligned by content, and a gap that cannot be filled
//! must be reported.

use std::num::NonZeroU32;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::recording_proxy::{RecordingFaults, RecordingProxy};
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::compare;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_wire::{Bitrate, Role};

use crate::fleet::shared::resume::{TEST_TIMEOUT, mock_binary, real};

/// Frames that every worker must receive before and after the crash.
const SETTLE_FRAMES: usize = 75;
/// Exceeds the keyframe interval, because a relay starts its stream at the most recent keyframe.
const OUTAGE_FRAMES: usize = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skewed_or_slow_recordings_fill_the_gap_or_report_it_on_mediamtx() {
    if let Some(server) = real("recordings with a skewed clock or a slow download").await {
        check_faulty_recordings(server)
            .await
            .unwrap_or_else(|error| panic!("{error:#}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skewed_or_slow_recordings_fill_the_gap_or_report_it_on_the_mock() {
    check_faulty_recordings(mock_binary())
        .await
        .unwrap_or_else(|error| panic!("{error:#}"));
}

async fn check_faulty_recordings(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let kind = server.kind.to_string();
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

    let agent = &cluster.nodes[0].agent;
    let bitrate = wait_for(
        "the camera's bitrate",
        TEST_TIMEOUT,
        async || -> Result<Bitrate> {
            let streams = agent.api.streams().await?;
            let known = streams
                .iter()
                .find_map(|view| view.stream.bitrate.filter(|_| view.stream.owned));
            // Ignore a low sample from a second in which the camera stalled.
            known
                .filter(|bitrate| bitrate.0 > 200_000)
                .context("not known yet")
        },
    )
    .await?;

    let trickle = |share: f64| {
        let bytes = bitrate.0 as f64 / 8.0 * share;
        RecordingFaults {
            rate_limit: NonZeroU32::new(bytes as u32),
            ..RecordingFaults::default()
        }
    };
    let clock = |seconds: i64| RecordingFaults {
        clock_ahead_ms: 1_000 * seconds,
        ..RecordingFaults::default()
    };
    let by_time = |odd: RecordingFaults| RecordingFaults {
        by_time: true,
        ..odd
    };
    let odd = [
        ("a minute ahead", clock(60), true),
        ("a minute behind", clock(-60), true),
        ("not much faster than the camera", trickle(3.0), true),
        ("far slower than the camera", trickle(0.002), false),
        ("by time, 8 s ahead", by_time(clock(8)), true),
        ("by time, 8 s behind", by_time(clock(-8)), true),
        ("by time, a minute behind", by_time(clock(-60)), false),
        (
            "by time, not much faster than the camera",
            by_time(trickle(3.0)),
            true,
        ),
    ];

    let mut proxies = Vec::new();
    let mut workers = Vec::new();
    for (number, (what, faults, filled)) in odd.into_iter().enumerate() {
        let proxy = RecordingProxy::start(agent.url(), cluster.token.clone(), faults).await?;
        // Workers that are expected to give up get a short timeout.
        let recording_timeout = if filled {
            TEST_TIMEOUT
        } else {
            Duration::from_secs(5)
        };
        let id = format!("w{number}");
        let worker = cluster
            .worker_with_agent(&id, "cam1", proxy.url(), recording_timeout)
            .await
            .context(what)?;

        proxies.push(proxy);
        workers.push((what, filled, worker));
    }

    // The recording must be longer than the clock skew.
    let more = async |wanted: usize| {
        wait_for("frames", TEST_TIMEOUT, async || -> Result<()> {
            let few = workers
                .iter()
                .find(|(_, _, worker)| worker.frames() < wanted);
            few.map_or(Ok(()), |(what, _, worker)| {
                Err(anyhow::anyhow!("{what}: {} of {wanted}", worker.frames()))
            })
        })
        .await
    };

    more(12 * 25).await?;
    // Kill every distribution node, because a worker that reconnects quickly may miss nothing.
    let killed: Vec<_> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();
    for node in &killed {
        cluster.node_mut(node)?.server.process.kill();
    }

    let wanted = reference.so_far().len() + OUTAGE_FRAMES;
    wait_for("the outage", TEST_TIMEOUT, async || -> Result<()> {
        ensure!(reference.so_far().len() >= wanted, "it is too short");
        Ok(())
    })
    .await?;

    for node in &killed {
        let node = cluster.node_mut(node)?;
        node.server.process.restart()?;
        node.server.wait_ready().await?;
    }

    let seen = workers
        .iter()
        .map(|(_, _, worker)| worker.frames())
        .max()
        .unwrap_or_default();
    more(seen + SETTLE_FRAMES).await?;
    wait_for(
        "all workers to catch up",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let replay =
                |what, worker: &Worker| worker.status().replay.map(|replay| (what, replay));
            let behind: Vec<_> = workers
                .iter()
                .filter_map(|(what, _, worker)| replay(*what, worker))
                .collect();
            ensure!(behind.is_empty(), "still replaying recordings: {behind:?}");
            Ok(())
        },
    )
    .await?;

    let mut stopped = Vec::new();
    for (what, filled, worker) in workers {
        stopped.push((what, filled, worker.stop().await));
    }

    let reference = reference
        .stop_when_caught_up(stopped.iter().map(|(.., worker)| &worker.arrivals))
        .await;
    for (what, filled, recording) in stopped {
        let found = compare::compare(&reference.arrivals, &recording.arrivals, recording.ended)?;
        let gaps = &recording.discontinuities;
        let context = || {
            format!(
                "a recording {what}, on {kind}: {found:#?}\n{gaps:?}\n{:?}",
                recording.counters
            )
        };
        ensure!(
            (found.duplicated, found.out_of_order, found.foreign) == (0, 0, 0),
            context()
        );

        if filled {
            ensure!(
                found.is_perfect() && gaps.is_empty() && recording.counters.replayed > 0,
                context()
            );
        } else {
            ensure!(
                found.lost > 0 && gaps.len() == 1 && recording.counters.replayed == 0,
                context()
            );
        }

        notes::ran(&format!(
            "a recording {what}, on {kind}: {} lost, {} from it",
            found.lost, recording.counters.replayed
        ));
    }

    Ok(())
}
