//! Tests ingestion nodes that drain, crash and return, so that a camera's recording is split across
//! several nodes.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::placement;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::{Node, Settings};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker_process::{Gap, WorkerProcess};
use mtxfleet_tests::cluster::{self, TestCluster, agent, drain};
use mtxfleet_tests::compare::Arrival;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_wire::{
    DrainOutcome, NodeId, Phase, RecordedSpan, RecordingsView, Role, StreamName, StreamView,
};

use crate::fleet::shared::resume::{TEST_TIMEOUT, either, mock_binary, more, real};

/// The RTP ticks between two frames.
const INTERVAL: i64 = 3600;

/// The tolerance, in frames, for the reported size of a gap between two camera sessions. That size
/// is estimated from wall clocks, and a busy machine may stall.
const GAP_TOLERANCE: i64 = 30;

/// The number of frames that a crash may lose because they are not on disk yet. That is one 200 ms
/// part of the recording and the frame that completes the part, plus a margin.
const NOT_WRITTEN: usize = 15;

/// A unit of time for these tests, in frames. The worker's downtime, and the waits before and after
/// it, are multiples of it.
const DOWNTIME_FRAMES: usize = 50;

/// The timeout for another node to take over a dead node's camera. A node is declared dead after
/// about 5 s, and the takeover follows. A busy machine is slower.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum delay between a node recording a frame and the reference reader receiving it.
const LATE: Duration = Duration::from_millis(1500);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_owner_keeps_its_recording_for_a_stopped_worker() {
    let _turn = cluster::turn().await;
    owner_changes_while_the_worker_is_down()
        .await
        .expect("it runs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingestion_crash_loses_only_unrecorded_frames_and_reports_them_on_mediamtx() {
    if let Some(server) = real("a crash of an ingestion node").await {
        owners_are_killed(server).await.expect("it runs");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingestion_crash_loses_only_unrecorded_frames_and_reports_them_on_the_mock() {
    owners_are_killed(mock_binary()).await.expect("it runs");
}

/// Tests a worker while the ingestion nodes that own its camera are killed. The camera is in the
/// fleet's inventory, so another node pulls it automatically.
async fn owners_are_killed(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    let settings = Settings {
        cameras,
        ..Settings::demo()
    };
    let builder = TestCluster::builder()
        .ingestion(3)
        .distribution(1)
        .pulled([CameraKind::H264])
        .settings(settings);
    let mut cluster = builder.server(server).start().await?;
    let inventory = format!(
        "[[camera]]\nname = \"cam1\"\nurl = \"{}\"\n",
        cluster.pulled[0].url()
    );

    std::fs::write(cluster.directory().join("cameras.toml"), inventory)?;
    let first = wait_placed(&cluster, &[]).await?;
    let reference = cluster.record_camera("cam1").await?;
    let plain = ReconnectingReader::start(&format!("rtsp://{}/cam1", cluster.balancer.live));
    wait_for(
        "plain readers' frames",
        TEST_TIMEOUT,
        async || -> Result<()> {
            ensure!(reference.receives() && plain.receives(), "none");
            Ok(())
        },
    )
    .await?;

    let mut worker = WorkerProcess::start(&cluster, "anpr-1", "cam1", None, true)?;
    more(&worker, DOWNTIME_FRAMES).await?;

    // No node records the camera from this crash until the next node pulls it.
    let mut crashes = vec![kill(&mut cluster, &first)?];
    let second = wait_placed(&cluster, &[&first]).await?;
    let mut spans = vec![recorded_since(&cluster, &second, crashes[0]).await?];
    more(&worker, DOWNTIME_FRAMES).await?;

    let after_crash = worker.runs()?;
    wait_for("the plain reader to be back", TEST_TIMEOUT, async || {
        if plain.receives() {
            Ok(())
        } else {
            Err("not yet")
        }
    })
    .await?;

    // Crash the second owner too, this time while the worker is down. The dead node returns in time
    // for the worker's second or third request for recordings.
    worker.process.kill();
    tokio::time::sleep(Duration::from_millis(80 * DOWNTIME_FRAMES as u64)).await;
    crashes.push(kill(&mut cluster, &second)?);

    let third = wait_placed(&cluster, &[&first, &second]).await?;
    spans.push(recorded_since(&cluster, &third, crashes[1]).await?);
    let seen = worker.frames()?;
    worker.process.restart()?;
    restart(&mut cluster, &second).await?;
    wait_for("frames", TEST_TIMEOUT, async || -> Result<()> {
        // Wait for more frames than the dead node recorded while the worker was down.
        ensure!(
            worker.frames()? >= seen + 4 * DOWNTIME_FRAMES,
            "too few; last lines of its log:\n{}",
            worker.process.log_tail()
        );
        Ok(())
    })
    .await?;

    worker.process.kill();
    let history = worker.runs()?;
    let plain = plain.stop().await;
    let reference = reference.stop_when_caught_up([&history.frames]).await;

    let holes = holes(&reference.arrivals, &history.frames)?;
    let lost: Vec<usize> = holes.iter().map(|hole| hole.frames).collect();
    ensure!(
        holes.len() == 2,
        "lost {lost:?}, reported {:?}",
        history.gaps
    );
    ensure!(
        history.gaps.len() == 2 && after_crash.gaps.len() == 1,
        "reported gaps: {:?}",
        history.gaps
    );

    for (((hole, gap), crash), span) in holes.iter().zip(&history.gaps).zip(crashes).zip(spans) {
        hole.check(gap_frames(gap)?, crash, span)?;
    }

    // The worker must recover everything that reached the disk between its stop and the second
    // crash.
    let fetched = history.recorded - after_crash.recorded;
    ensure!(
        fetched >= DOWNTIME_FRAMES - NOT_WRITTEN,
        "{fetched} frames came from recordings after the second crash"
    );

    // The node's relay keeps the plain reader connected, but nothing tells that reader how many
    // frames it lost.
    ensure!(
        plain.ends.is_empty(),
        "the plain reader was disconnected: {:?}",
        plain.ends
    );

    notes::ran(&format!(
        "an ingestion node killed twice, on {}: another node had its camera {:?} ms later; \
         {lost:?} frames lost and reported as {:?}; {} frames recovered from recordings, \
         including the dead node's",
        cluster.server.kind,
        holes
            .iter()
            .map(|hole| (hole.before - hole.after).as_millis())
            .collect::<Vec<_>>(),
        history
            .gaps
            .iter()
            .map(gap_frames)
            .collect::<Result<Vec<_>>>()?,
        history.recorded
    ));

    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recording_with_a_gap_and_a_truncated_segment_is_recovered_on_mediamtx() {
    if let Some(server) = real("a recording with a hole").await {
        a_recording_has_a_hole(server).await.expect("it runs");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recording_with_a_gap_and_a_truncated_segment_is_recovered_on_the_mock() {
    a_recording_has_a_hole(mock_binary())
        .await
        .expect("it runs");
}

/// Kills MediaMTX in the middle of a segment while the worker is down, and restores the camera
/// after MediaMTX restarts.
async fn a_recording_has_a_hole(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let mut cluster = TestCluster::builder()
        .ingestion(1)
        .distribution(1)
        .pulled([CameraKind::H264])
        .server(server)
        .start()
        .await?;
    let node = NodeId::new("ingest-1")?;
    cluster.pull(&node, "cam1").await?;
    cluster.wait_owned("cam1", &node, TIMEOUT).await?;

    let reference = cluster.record_camera("cam1").await?;
    wait_for("the camera's frames", TEST_TIMEOUT, async || {
        if reference.receives() {
            Ok(())
        } else {
            Err("none")
        }
    })
    .await?;

    let mut worker = WorkerProcess::start(&cluster, "anpr-1", "cam1", None, true)?;
    more(&worker, DOWNTIME_FRAMES).await?;

    worker.process.kill();
    tokio::time::sleep(Duration::from_millis(80 * DOWNTIME_FRAMES as u64)).await;
    let server = &mut cluster.node_mut(&node)?.server;
    server.process.kill();

    let crash = Instant::now();
    server.process.restart()?;
    server.wait_ready().await?;
    cluster.pull(&node, "cam1").await?;

    let span = recorded_since(&cluster, &node, crash).await?;
    worker.process.restart()?;
    more(&worker, 4 * DOWNTIME_FRAMES).await?;
    worker.process.kill();

    let history = worker.runs()?;
    let reference = reference.stop_when_caught_up([&history.frames]).await;

    let holes = holes(&reference.arrivals, &history.frames)?;
    let reported: Vec<i64> = history.gaps.iter().map(gap_frames).collect::<Result<_>>()?;
    ensure!(
        holes.len() == 1 && reported.len() == 1,
        "{} holes, reported {reported:?}",
        holes.len()
    );

    holes[0].check(reported[0], crash, span)?;
    ensure!(
        history.recorded >= DOWNTIME_FRAMES - NOT_WRITTEN,
        "{} frames came from the recording",
        history.recorded
    );

    notes::ran(&format!(
        "a recording with a hole, on {}: {} frames lost, reported as {reported:?}; {} frames \
         recovered on both sides of it",
        cluster.server.kind, holes[0].frames, history.recorded
    ));
    Ok(())
}

/// The old owner's drain must wait for the worker, which recovers its frames from both owners'
/// recordings.
async fn owner_changes_while_the_worker_is_down() -> Result<()> {
    // The grace period is longer than the test, so the drain can end only because the worker has
    // caught up.
    let settings = Settings {
        drain: "recording_grace = \"5m\"\n".to_owned(),
        ..Settings::default()
    };
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .pulled([CameraKind::H264])
        .settings(settings);
    let cluster = builder.server(either().await).start().await?;
    let first = NodeId::new("ingest-1")?;
    let second = NodeId::new("ingest-2")?;

    cluster.pull(&first, "cam1").await?;
    cluster.wait_owned("cam1", &first, TIMEOUT).await?;
    let reference = cluster.record_camera("cam1").await?;
    wait_for("the camera's frames", TEST_TIMEOUT, async || {
        if reference.receives() {
            Ok(())
        } else {
            Err("none")
        }
    })
    .await?;

    let mut worker = WorkerProcess::start(&cluster, "anpr-1", "cam1", None, true)?;
    more(&worker, DOWNTIME_FRAMES).await?;

    worker.process.kill();
    let agent = &cluster.node(&first)?.agent;
    let view = drain::request(agent, "test").await?;
    cluster.pull(&second, "cam1").await?;
    ensure!(
        drain::wait_phase(agent, &view.drain, Phase::Cleanup, TIMEOUT).await?,
        "the drain did not wait for the worker"
    );

    wait_for(
        "the drain to wait for the worker",
        TIMEOUT,
        async || -> Result<()> {
            let view = agent.drain_view().await?.context("no drain")?;
            ensure!(view.record.is_none(), "it has ended: {:?}", view.record);
            ensure!(
                view.waiting_for.iter().any(|why| why.contains("recording")),
                "{:?}",
                view.waiting_for
            );
            Ok(())
        },
    )
    .await?;

    worker.process.restart()?;
    more(&worker, 2 * DOWNTIME_FRAMES).await?;
    let record = drain::follow(agent, &view.drain, TEST_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");

    worker.process.kill();
    let history = worker.runs()?;
    let reference = reference.stop_when_caught_up([&history.frames]).await;
    ensure!(
        holes(&reference.arrivals, &history.frames)?.is_empty() && history.gaps.is_empty(),
        "reported gaps: {:?}",
        history.gaps
    );
    ensure!(history.recorded > 0, "nothing came from a recording");
    Ok(())
}

/// Waits until every live node sees the camera streaming from its assigned node, and returns that
/// node.
async fn wait_placed(cluster: &TestCluster, dead: &[&NodeId]) -> Result<NodeId> {
    let is_alive = |node: &&Node| !dead.contains(&&node.id);
    let ids: BTreeSet<NodeId> = cluster
        .of_role(Role::Ingestion)
        .filter(is_alive)
        .map(|node| node.id.clone())
        .collect();
    let placed = placement::place(&[StreamName::new("cam1")?], &ids);
    let home = placed
        .into_values()
        .next()
        .context("it is placed somewhere")?;
    for node in cluster.nodes.iter().filter(is_alive) {
        wait_for(
            format!("{} to see cam1 at {home} alone", node.id),
            TAKEOVER_TIMEOUT,
            async || -> Result<()> {
                let streams = node.agent.streams().await?;
                let delivers = |view: &&StreamView| {
                    view.stream.name.as_str() == "cam1"
                        && view.stream.flowing
                        && ids.contains(&view.node)
                };
                let owners: Vec<&NodeId> = streams
                    .iter()
                    .filter(delivers)
                    .map(|view| &view.node)
                    .collect();
                ensure!(owners == [&home], "{owners:?}");

                Ok(())
            },
        )
        .await?;
    }

    Ok(home)
}

/// Returns the start time of this node's first recording of the camera after `crash`.
async fn recorded_since(cluster: &TestCluster, node: &NodeId, crash: Instant) -> Result<Instant> {
    let mut from = None;
    wait_for(
        format!("a recording at {node}"),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let url = format!("{}/v1/recordings/cam1", cluster.node(node)?.agent.url());
            let answer = agent::client()
                .get(url)
                .bearer_auth(&cluster.token)
                .send()
                .await?
                .error_for_status()?;
            let view: RecordingsView = serde_json::from_slice(&answer.bytes().await?)?;
            let crashed = SystemTime::now()
                .duration_since(UNIX_EPOCH)?
                .saturating_sub(crash.elapsed());
            let started = |span: &RecordedSpan| Duration::from_millis(span.start.0);
            let of_node = view.spans.iter().filter(|span| span.node == *node);
            let newest = of_node.map(started).filter(|start| *start > crashed).min();
            let passed = newest
                .with_context(|| format!("{view:?}"))?
                .saturating_sub(crashed);

            from = Some(crash + passed);
            Ok(())
        },
    )
    .await?;

    from.context("it was not found")
}

/// Kills a node's server and agent, and returns the time of the kill.
fn kill(cluster: &mut TestCluster, node: &NodeId) -> Result<Instant> {
    let node = cluster.node_mut(node)?;
    node.server.process.kill();
    node.agent.process.kill();
    Ok(Instant::now())
}

async fn restart(cluster: &mut TestCluster, id: &NodeId) -> Result<()> {
    let node = cluster.node_mut(id)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await
}

/// A series of consecutive frames that the worker did not receive.
struct Hole {
    frames: usize,
    /// When the reader that records the camera's output received the last frame before the missing
    /// ones. `before` is when it received the first frame after them.
    after: Instant,
    before: Instant,
}

impl Hole {
    /// Checks that the worker library reported these missing frames as a gap of about the right
    /// size.
    ///
    /// The gap must not start before the end of the crashed server's recording, and must not end
    /// after `span`, the start of the next recording.
    fn check(&self, reported: i64, crash: Instant, span: Instant) -> Result<()> {
        ensure!(
            (reported - self.frames as i64).abs() <= GAP_TOLERANCE + self.frames as i64 / 4,
            "{} frames were lost, but {reported} were reported",
            self.frames
        );

        let unwritten = Duration::from_millis(40 * NOT_WRITTEN as u64);
        ensure!(
            self.after + unwritten + LATE >= crash,
            "it lacks {:?} before the crash",
            crash - self.after
        );
        ensure!(
            self.before <= span + LATE,
            "it lacks {:?} of a recording",
            self.before - span
        );
        Ok(())
    }
}

/// Returns each series of frames that the worker missed between its first and last frame. Also
/// checks that it received all other frames once and in order.
fn holes(reference: &[Arrival], frames: &[Arrival]) -> Result<Vec<Hole>> {
    let has: HashSet<u64> = frames.iter().map(|frame| frame.hash).collect();
    let is_there = |frame: &Arrival| has.contains(&frame.hash);
    let first = reference
        .iter()
        .position(is_there)
        .context("nothing in common")?;
    let last = reference
        .iter()
        .rposition(is_there)
        .context("nothing in common")?;
    let sent = &reference[first..=last];
    let kept: Vec<u64> = sent
        .iter()
        .filter(|frame| is_there(frame))
        .map(|frame| frame.hash)
        .collect();
    let got: Vec<u64> = frames.iter().map(|frame| frame.hash).collect();

    ensure!(
        kept == got,
        "{} frames of the camera, {} at the worker, or in another order",
        kept.len(),
        got.len()
    );

    let mut holes = Vec::new();
    let mut at = 0;
    for run in sent.chunk_by(|a, b| is_there(a) == is_there(b)) {
        if !is_there(&run[0]) {
            let after = sent[at - 1].at;
            let before = sent[at + run.len()].at;
            holes.push(Hole {
                frames: run.len(),
                after,
                before,
            });
        }
        at += run.len();
    }

    Ok(holes)
}

/// Returns the length of a reported gap in frames.
fn gap_frames(gap: &Gap) -> Result<i64> {
    let after = gap.after.context("a gap with no frame before it")?;
    Ok((gap.before - after + INTERVAL / 2) / INTERVAL - 1)
}
