//! Tests that a worker resumes from its checkpoint after it is killed, when a second copy takes
//! over, and while Redis is down.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::worker_process::{RunHistory, WorkerProcess};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::compare;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;

use crate::fleet::shared::resume::{TEST_TIMEOUT, mock_binary, more, real};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_worker_gets_every_frame_on_mediamtx() {
    if let Some(server) = real("a worker that is killed and restarted").await {
        worker_gets_every_frame(server).await.expect("it runs");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_worker_gets_every_frame_on_the_mock() {
    worker_gets_every_frame(mock_binary())
        .await
        .expect("it runs");
}

/// For each run of the worker: the number of frames after which it is killed, and the milliseconds
/// until it is restarted.
const RUNS: [(usize, u64); 4] = [(60, 0), (37, 1500), (8, 300), (90, 4000)];

/// The maximum number of frames that both copies of a worker may deliver before the first copy
/// learns that it was replaced. The first copy learns this when it writes a checkpoint, which it
/// does every 5 frames.
const MAX_OVERLAP: u64 = 75;

async fn worker_gets_every_frame(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let kind = server.kind.to_string();
    let mut cluster = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames])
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

    // Each worker is only compared up to its own last frame, because no worker was running after
    // the final kills.
    let started = Instant::now();
    let mut worker = WorkerProcess::start(&cluster, "anpr-1", "cam1", None, true)?;
    for (frames, pause) in RUNS {
        more(&worker, frames).await?;
        worker.process.kill();
        tokio::time::sleep(Duration::from_millis(pause)).await;
        worker.process.restart()?;
    }

    more(&worker, 60).await?;
    let copy = second_copy_takes_over(&cluster, &mut worker).await?;
    let alone = without_redis(&mut cluster).await?;
    let first = worker.log()?;
    let copy = copy.log()?;
    let alone = alone.runs()?;
    let history = RunHistory::parse(&first)?;
    let both = RunHistory::parse(&(first + &copy))?;
    let reference = reference
        .stop_when_caught_up([&both.frames, &alone.frames])
        .await
        .arrivals;

    let found = compare::compare(&reference, &history.frames, started)?;
    ensure!(
        (
            found.lost,
            found.duplicated,
            found.out_of_order,
            found.foreign
        ) == (0, 0, 0, 0),
        "{found:#?} {history:?}"
    );

    let resumed = history
        .starts
        .iter()
        .filter(|start| start.starts_with("resumed "))
        .count();
    ensure!(
        resumed == RUNS.len() && history.starts[0] == "live",
        "{:?}",
        history.starts
    );
    ensure!(
        history.recorded > 0,
        "no frame came from the recording, so the test proves nothing"
    );

    // Check only that the backlog is positive. Its exact value depends on when the first frame
    // arrives, because the worker catches up in about 100 ms.
    ensure!(
        history.max_backlog > 0.0,
        "the worker reported no backlog after being down for 4 s"
    );

    // At a rate of 1.0 (real time) the worker would never catch up. The rate includes the time
    // needed to open the recording.
    let rate = history.best_rate.context("the worker never caught up")?;
    ensure!(
        rate > 1.0,
        "the worker caught up no faster than real time: {rate}"
    );

    let found = compare::compare(&reference, &both.frames, started)?;
    ensure!(
        (found.lost, found.foreign) == (0, 0) && found.duplicated <= MAX_OVERLAP,
        "{found:#?}"
    );
    ensure!(
        both.gaps.is_empty() && both.errors.len() == 1,
        "{:?} {:?}",
        both.gaps,
        both.errors
    );
    ensure!(
        both.errors[0].contains("another instance of worker anpr-1"),
        "{:?}",
        both.errors
    );

    let found = compare::compare(&reference, &alone.frames, started)?;
    ensure!(
        (
            found.lost,
            found.duplicated,
            found.out_of_order,
            found.foreign
        ) == (0, 0, 0, 0),
        "{found:#?} {alone:?}"
    );
    ensure!(
        alone.starts[0].starts_with("unknown ") && alone.starts[1].starts_with("resumed "),
        "{:?}",
        alone.starts
    );

    notes::ran(&format!(
        "a worker killed {} times, on {kind}: {} frames, none lost; {} from recordings, {} \
         repeated since the last checkpoint and marked as such; at most {:.1} s behind, caught \
         up at {rate:.1} times real time",
        RUNS.len(),
        history.frames.len(),
        history.recorded,
        history.repeated,
        history.max_backlog,
    ));
    Ok(())
}

/// Starts a second copy of a running worker. The copy must resume after the first one's checkpoint,
/// and the first one must exit.
async fn second_copy_takes_over(
    cluster: &TestCluster,
    first: &mut WorkerProcess,
) -> Result<WorkerProcess> {
    let mut copy =
        WorkerProcess::start_copy(cluster, "anpr-1", "anpr-1-again", "cam1", None, true)?;
    wait_for("the first copy to exit", TEST_TIMEOUT, async || {
        first.process.ended().map(drop).with_context(|| {
            format!(
                "it is still running; its log:\n{}",
                first.process.log_tail()
            )
        })
    })
    .await?;

    let done = checkpoint(cluster, "anpr-1")
        .await?
        .context("no checkpoint")?;
    more(&copy, 60).await?;
    wait_for(
        "the second copy to write a checkpoint",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let now = checkpoint(cluster, "anpr-1")
                .await?
                .context("no checkpoint")?;
            ensure!(now > done, "the checkpoint is still at {now} frames");
            Ok(())
        },
    )
    .await?;

    copy.process.kill();
    let starts = copy.runs()?.starts;
    ensure!(
        matches!(&starts[..], [how] if how.starts_with("resumed ")),
        "{starts:?}"
    );
    Ok(copy)
}

/// Starts and restarts a worker while Redis is down. The worker must resume from its journal, and
/// write its checkpoint to Redis once Redis is back.
async fn without_redis(cluster: &mut TestCluster) -> Result<WorkerProcess> {
    let journal = cluster.directory().join("journal");
    cluster.redis.as_mut().context("no Redis")?.process.kill();
    let mut worker = WorkerProcess::start(cluster, "anpr-2", "cam1", Some(&journal), true)?;
    more(&worker, 40).await?;
    worker.process.kill();
    tokio::time::sleep(Duration::from_millis(700)).await;
    worker.process.restart()?;
    more(&worker, 40).await?;
    cluster
        .redis
        .as_mut()
        .context("no Redis")?
        .restart()
        .await?;
    wait_for(
        "the checkpoint to be in Redis",
        TEST_TIMEOUT,
        async || -> Result<()> {
            checkpoint(cluster, "anpr-2").await?.context("none")?;
            Ok(())
        },
    )
    .await?;

    worker.process.kill();
    Ok(worker)
}

/// Returns the number of processed frames in the worker's checkpoint in Redis.
async fn checkpoint(cluster: &TestCluster, worker: &str) -> Result<Option<u64>> {
    let mut redis = cluster
        .redis
        .as_ref()
        .context("no Redis")?
        .connect()
        .await?;
    let key = format!("mtxfleet:{{{}}}:checkpoint:{worker}/cam1", cluster::CLUSTER);
    let record: Option<String> = redis::cmd("HGET")
        .arg(key)
        .arg("record")
        .query_async(&mut redis)
        .await?;
    let record: Option<serde_json::Value> =
        record.as_deref().map(serde_json::from_str).transpose()?;

    Ok(record.and_then(|record| record["done"].as_u64()))
}
