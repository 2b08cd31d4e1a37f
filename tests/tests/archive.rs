//! Tests that recordings outlive their node in object storage, using moto as the S3 server.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_ai_client::segment::Index;
use mtxfleet_tests::cluster::agent::{Agent, client};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::Process;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker_process::WorkerProcess;
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::{compare, notes};
use mtxfleet_wire::{DrainOutcome, NodeId, RecordedSpan, RecordingsView};
use tempfile::TempDir;

use crate::fleet::shared::aws_contract::{install_moto, start_moto};
use crate::fleet::shared::resume::more;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Frames that a worker must receive before it is killed, and again after it restarts.
const SETTLE_FRAMES: usize = 50;

/// Starts ingestion nodes that archive to moto, with the camera on the first. Reports a skip and
/// returns `None` if moto is unavailable.
async fn fleet(what: &str, nodes: usize) -> Option<(TempDir, Process, TestCluster)> {
    let program = match tokio::task::spawn_blocking(install_moto)
        .await
        .expect("no panic")
    {
        Ok(program) => program,
        Err(why) => {
            notes::skipped(what, &format!("{why:#}"));
            return None;
        }
    };
    let logs = tempfile::tempdir().expect("a temporary directory");
    let (moto, url) = start_moto(program, logs.path()).await.expect("it starts");
    let made = client()
        .put(format!("{url}/recordings"))
        .send()
        .await
        .expect("an answer");

    assert!(made.status().is_success(), "{made:?}");
    let more = format!(
        "[archive]\nurl = \"{url}/recordings/lab\"\naccess_key = \"AKIDEXAMPLE\"\n\
         secret_key = \"secret\"\n"
    );

    // Drains must not wait for a worker that is down.
    let settings = Settings {
        more,
        drain: "recording_grace = \"0s\"\n".to_owned(),
        ..Settings::default()
    };
    let builder = TestCluster::builder()
        .ingestion(nodes)
        .distribution(1)
        .pulled([CameraKind::H264WithAudio]);
    let cluster = builder
        .settings(settings)
        .start()
        .await
        .expect("the fleet starts");

    cluster
        .pull(&ingestion(1), "cam1")
        .await
        .expect("the request is accepted");
    cluster
        .wait_owned("cam1", &ingestion(1), TIMEOUT)
        .await
        .expect("it flows");
    Some((logs, moto, cluster))
}

fn ingestion(number: usize) -> NodeId {
    NodeId::new(format!("ingest-{number}")).expect("valid")
}

/// The time allowed for a recording's first keyframe. A recording starts with audio, and its first
/// keyframe may come up to two seconds later.
const KEYFRAMES: Duration = Duration::from_secs(3);

/// Moves the camera to the next node, then drains and kills the old node.
async fn hand_over(cluster: &mut TestCluster, old: usize) {
    let agent = &cluster.node(&ingestion(old)).expect("it exists").agent;
    cluster
        .pull(&ingestion(old + 1), "cam1")
        .await
        .expect("the request is accepted");

    let view = drain::request(agent, "test")
        .await
        .expect("the request is accepted");
    let record = drain::follow(agent, &view.drain, TEST_TIMEOUT, |_| {})
        .await
        .expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );

    let node = cluster.node_mut(&ingestion(old)).expect("it exists");
    node.agent.process.kill();
    node.server.process.kill();
}

async fn archived(agent: &Agent, token: &str) -> Result<Vec<RecordedSpan>> {
    let request = client()
        .get(format!("{}/v1/recordings/cam1", agent.url()))
        .bearer_auth(token);
    let view: RecordingsView = request.send().await?.error_for_status()?.json().await?;
    let spans = view
        .spans
        .iter()
        .filter(|span| span.node.as_str() == "archive")
        .cloned()
        .collect();
    Ok(spans)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_nodes_recordings_are_served_from_the_archive() {
    let _turn = cluster::turn().await;
    let what = "recordings that outlive their node, in moto's S3";
    let Some((_logs, _moto, mut cluster)) = fleet(what, 2).await else {
        return;
    };

    // Let the node record something.
    tokio::time::sleep(Duration::from_secs(8)).await;
    hand_over(&mut cluster, 1).await;

    let other = &cluster.node(&ingestion(2)).expect("it exists").agent;
    let token = cluster.worker_token();
    let spans = archived(other, &token).await.expect("an answer");
    let span = spans.first().expect("it is listed");
    assert!(span.seconds > 5.0, "{span:?}");

    let asked = mtxfleet_wire::UnixMillis(span.start.0 + KEYFRAMES.as_millis() as u64);
    let start = asked.to_rfc3339();
    let played = wait_for(
        "two seconds of playback",
        TIMEOUT,
        async || -> Result<Index> {
            let url = format!("{}/v1/playback/cam1?start={start}&duration=2", other.url());
            let answer = client()
                .get(url)
                .bearer_auth(&token)
                .send()
                .await?
                .error_for_status()?;
            let bytes = answer.bytes().await?;
            ensure!(!bytes.is_empty(), "nothing");
            Ok(Index::read(&bytes[..])?)
        },
    );

    let frames = played.await.expect("it is played").frames;
    // Playback returns whole fragments, and the first contains a keyframe.
    assert!(
        frames
            .iter()
            .any(|frame| frame.keyframe && frame.wall <= asked),
        "{asked:?} {frames:?}"
    );
    assert!(frames.len() >= 40, "{} frames of two seconds", frames.len());
    notes::ran(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_worker_catches_up_from_the_archive_of_two_removed_nodes() {
    let _turn = cluster::turn().await;
    let what =
        "a worker that catches up from the recordings of two nodes that are gone, in moto's S3";
    let Some((_logs, _moto, mut cluster)) = fleet(what, 3).await else {
        return;
    };

    let reference = cluster
        .record_camera("cam1")
        .await
        .expect("it waits to be pulled");
    let receives = async || {
        if reference.receives() {
            Ok(())
        } else {
            Err("none")
        }
    };
    wait_for("the camera's frames", TIMEOUT, receives)
        .await
        .expect("they come");

    let started = Instant::now();
    let mut worker = WorkerProcess::start(&cluster, "anpr-1", "cam1", None, true).expect("it runs");
    more(&worker, SETTLE_FRAMES).await.expect("frames");
    worker.process.kill();
    hand_over(&mut cluster, 1).await;
    hand_over(&mut cluster, 2).await;

    let spans = archived(
        &cluster.node(&ingestion(3)).expect("it exists").agent,
        &cluster.worker_token(),
    )
    .await;
    assert!(
        spans.as_ref().is_ok_and(|spans| spans.len() >= 2),
        "{spans:?}"
    );

    worker.process.restart().expect("it runs");
    wait_for(
        "the worker to catch up",
        TEST_TIMEOUT,
        async || match worker.run(2).map(|run| run.is_live) {
            Ok(true) => Ok(()),
            other => Err(format!("{other:?}: {}", worker.process.log_tail())),
        },
    )
    .await
    .expect("it does");
    more(&worker, SETTLE_FRAMES).await.expect("frames");
    worker.process.kill();

    let runs = worker.runs().expect("a log");
    let reference = reference.stop_when_caught_up([&runs.frames]).await.arrivals;
    let found =
        compare::compare(&reference, &runs.frames, started).expect("the frames can be compared");
    let wrong = (
        found.lost,
        found.duplicated,
        found.out_of_order,
        found.foreign,
        runs.gaps.len(),
    );
    assert_eq!(wrong, (0, 0, 0, 0, 0), "{found:#?} {:?}", runs.gaps);

    notes::ran(&format!(
        "{what}: {} of {} frames came from recordings",
        runs.recorded,
        runs.frames.len()
    ));
}
