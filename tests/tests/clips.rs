//! Tests that a clip contains every frame once, although its camera moved to another node in the
//! middle of it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::{CameraKind, FRAME_RATE};
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::pulled_camera::Publisher;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::compare::vcl_hashes_annex_b;
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera, numbered};
use mtxfleet_wire::{DrainOutcome, NodeId, UnixMillis};

use crate::fleet::shared::resume::real;

/// Two keyframe intervals. The test lets this much time pass between its steps, so that each has
/// video of its own.
const MARGIN: Duration = Duration::from_secs(4);

pub fn now() -> UnixMillis {
    UnixMillis(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("after 1970")
            .as_millis() as u64,
    )
}

/// Runs ffmpeg on a file and returns its output. Fails if ffmpeg reports an error.
async fn ffmpeg(before: &[&str], file: &Path, after: &[&str]) -> Result<Vec<u8>> {
    let mut command = tokio::process::Command::new(programs::find("ffmpeg")?);
    command
        .args(["-nostdin", "-v", "error"])
        .args(before)
        .arg("-i")
        .arg(file)
        .args(after)
        .arg("-");

    let output = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await??;
    ensure!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(output.stdout)
}

/// Returns the hash of each H.264 frame in an MP4 file.
pub async fn frames_in(file: &Path) -> Result<Vec<u64>> {
    // The frames between the first keyframe and the requested start can share one timestamp, so
    // renumber them.
    let copy = [
        "-map",
        "0:v",
        "-c",
        "copy",
        "-bsf:v",
        "h264_mp4toannexb,setts=ts=N",
        "-f",
        "h264",
    ];

    let stream = ffmpeg(&["-ignore_editlist", "1"], file, &copy).await?;
    Ok(vcl_hashes_annex_b(VideoCodec::H264, &stream))
}

/// Waits until exactly one node has the stream.
async fn owner(cluster: &TestCluster, stream: &str) -> Result<NodeId> {
    wait_for(
        format!("one owner of {stream}"),
        TIMEOUT,
        async || -> Result<NodeId> {
            let mut views = cluster.nodes[0].agent.streams().await?;
            views.retain(|view| {
                view.stream.name.as_str() == stream
                    && view.stream.ready
                    && view.node != cluster.nodes[2].id
            });
            ensure!(views.len() == 1 && views[0].stream.flowing, "{views:?}");
            Ok(views.remove(0).node)
        },
    )
    .await
}

/// Downloads a clip from the HTTP API and with `mtxfleet clip`, and returns the two files.
async fn download(cluster: &TestCluster, stream: &str, start: &str, seconds: u64) -> [PathBuf; 2] {
    // A distribution node has no recordings of its own.
    let agent = cluster.nodes[2].agent.url();
    let [fragmented, indexed] =
        ["http", "clip"].map(|how| cluster.directory().join(format!("{stream}-{how}.mp4")));
    let request = client().get(format!(
        "{agent}/v1/playback/{stream}?start={start}&duration={seconds}"
    ));
    let response = request
        .bearer_auth(&cluster.token)
        .send()
        .await
        .expect("a response");
    assert!(
        response.status().is_success() && !response.headers().contains_key("mtxfleet-gaps"),
        "{response:?}"
    );

    std::fs::write(
        &fragmented,
        response.bytes().await.expect("a complete body"),
    )
    .expect("written");

    let duration = format!("{seconds}s");
    let file = indexed.display().to_string();
    let args = [
        "clip",
        stream,
        "--start",
        start,
        "--duration",
        &duration,
        "--output",
        &file,
        "--agent",
        &agent,
    ];

    let (succeeded, output) = mtxfleet(&cluster.token, &args).await.expect("it runs");
    assert!(succeeded && !output.contains("Not recorded"), "{output}");
    [fragmented, indexed]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clip_across_a_drain_has_every_frame_once() {
    let _turn = cluster::turn().await;
    let what = "clips of a publishing and a pulled camera across a drain";
    let Some(server) = real(what).await else {
        return;
    };

    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .redis(None)
        .server(server);
    let cluster = builder
        .pulled([CameraKind::H264WithBFrames, CameraKind::H264WithAudio])
        .start()
        .await;
    let cluster = cluster.expect("the fleet starts");
    let nodes = [0, 1].map(|number| cluster.nodes[number].id.clone());
    let mut cameras = Vec::new();

    for stream in ["cam1", "cam2"] {
        cameras.push((
            stream,
            cluster
                .record_camera(stream)
                .await
                .expect("the camera is readable"),
        ));
    }

    let balancer = FleetBalancer::start("lb-1", &cluster, &nodes)
        .await
        .expect("it starts");
    let _publisher =
        Publisher::start(&cluster.pulled[0], balancer.ingest, &cluster.logs()).expect("it starts");
    owner(&cluster, "cam1").await.expect("the camera publishes");

    // The balancer may first move a new camera to the node that placement prefers.
    tokio::time::sleep(MARGIN).await;
    let old = owner(&cluster, "cam1")
        .await
        .expect("the camera has settled");
    let new = nodes
        .iter()
        .find(|node| **node != old)
        .expect("there are two");
    cluster.pull(&old, "cam2").await.expect("the path is added");
    cluster
        .wait_owned("cam2", &old, TIMEOUT)
        .await
        .expect("it flows");

    tokio::time::sleep(MARGIN).await;
    let start = now();
    tokio::time::sleep(MARGIN).await;
    cluster.pull(new, "cam2").await.expect("the path is added");

    let drained = drain::run(
        &cluster.node(&old).expect("it exists").agent,
        "test",
        2 * TIMEOUT,
        |_| {},
    )
    .await;
    assert_eq!(drained.expect("it ends").outcome, DrainOutcome::Completed);

    tokio::time::sleep(MARGIN).await;
    let seconds = now().since(start).as_secs();
    tokio::time::sleep(MARGIN).await;

    let agent = cluster.nodes[2].agent.url();
    let start = start.to_rfc3339();
    for (stream, camera) in cameras {
        let sent: Vec<u64> = camera.so_far().iter().map(|frame| frame.hash).collect();
        let [fragmented, indexed] = download(&cluster, stream, &start, seconds).await;
        for file in [&fragmented, &indexed] {
            let frames = frames_in(file).await.expect("ffmpeg reads the file");
            // The last frames in display order may follow the end in decode order.
            assert!(
                frames.len() as u64 + 3 >= seconds * u64::from(FRAME_RATE),
                "{file:?}: {} frames",
                frames.len()
            );
            assert!(
                sent.windows(frames.len()).any(|part| part == frames),
                "{file:?} lacks or repeats frames"
            );
        }

        ffmpeg(&[], &indexed, &["-f", "null"])
            .await
            .expect("the clip plays with increasing timestamps");
        let decoded = ffmpeg(
            &["-sseof", "-2"],
            &indexed,
            &["-map", "0:v", "-f", "framecrc"],
        )
        .await
        .expect("it seeks");
        let decoded = String::from_utf8_lossy(&decoded)
            .lines()
            .filter(|line| !line.starts_with('#'))
            .count();

        assert!(
            (40..=60).contains(&decoded),
            "{stream}: the last two seconds have {decoded} frames"
        );

        let args = ["recordings", stream, "--start", &start, "--agent", &agent];
        let (_, listed) = mtxfleet(&cluster.token, &args).await.expect("it runs");
        assert!(
            [old.as_str(), new.as_str(), "no gaps"]
                .iter()
                .all(|part| listed.contains(part)),
            "{listed}"
        );
    }

    notes::ran(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clip_just_after_a_drain_has_every_frame_since_its_keyframe() {
    let _turn = cluster::turn().await;
    let what = "a clip of a camera with rare keyframes, just after a drain";
    let Some(server) = real(what).await else {
        return;
    };

    let builder = TestCluster::builder().ingestion(2).distribution(1);
    let cluster = builder.redis(None).server(server).start().await;
    let cluster = cluster.expect("the fleet starts");
    let nodes = [0, 1].map(|number| cluster.nodes[number].id.clone());
    let balancer = FleetBalancer::start("lb-1", &cluster, &nodes)
        .await
        .expect("it starts");

    // The second keyframe is due after the end of the test, so the balancer must repeat the first.
    let camera = QuirkyCamera::start(balancer.ingest, "rare", Quirk::Gop(2_500))
        .await
        .expect("it publishes");
    tokio::time::sleep(2 * MARGIN).await;
    let old = owner(&cluster, "rare").await.expect("it has settled");
    let old = &cluster.node(&old).expect("it exists").agent;
    let drained = drain::run(old, "test", 2 * TIMEOUT, |_| {}).await;
    assert_eq!(drained.expect("it ends").outcome, DrainOutcome::Completed);

    let start = now().to_rfc3339();
    let sent_before = camera.sent.frames().len();
    tokio::time::sleep(MARGIN).await;

    let files = download(&cluster, "rare", &start, 2).await;
    let sent = Vec::from_iter(camera.sent.frames().iter().map(|frame| frame.hash));
    for file in files {
        let frames = numbered(&file).expect("it is readable");
        assert!(
            frames.len() > sent_before && sent.starts_with(&frames),
            "{file:?} has {} frames, and {sent_before} were sent before its start",
            frames.len()
        );
    }

    notes::ran(what);
}
