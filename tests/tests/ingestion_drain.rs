//! Tests drains of ingestion nodes. Cameras move to another node, and workers lose nothing that the
//! cameras sent.

use std::time::Duration;

use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::pulled_camera::Publisher;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, Builder, TestCluster, drain};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{
    CameraEnd, CameraSource, DrainOutcome, LegEnd, NodeId, Phase, PhaseTime, Role,
};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason that a drain reports while MediaMTX is not responding.
const SERVER_NOT_RESPONDING: &str = "waiting for MediaMTX to list its sessions";

/// Frames that every worker must receive before and after a drain.
const SETTLE_FRAMES: usize = 50;

fn id(text: &str) -> NodeId {
    NodeId::new(text).expect("an id")
}

async fn real(what: &str) -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    match found.expect("MEDIAMTX_BIN works, when it is set") {
        Ok(server) => Some(server),
        Err(reasons) => {
            notes::skipped(&format!("{what} on MediaMTX itself"), &reasons.join("; "));
            None
        }
    }
}

pub async fn pulled_cameras_are_handed_over(server: ServerBinary) {
    hand_over_pulled_cameras(server, false).await;
}

async fn hand_over_pulled_cameras(server: ServerBinary, redirects: bool) {
    let settings = if redirects {
        Settings::demo().redirecting()
    } else {
        Settings::demo()
    };
    let _turn = cluster::turn().await;
    let kinds = [
        CameraKind::H264WithBFrames,
        CameraKind::H265,
        CameraKind::H264WithAudio,
    ];
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .pulled(kinds)
        .settings(settings)
        .server(server);
    let cluster = builder.start().await.expect("the fleet starts");
    let old = id("ingest-1");
    let new = id("ingest-2");
    let cameras: Vec<String> = cluster
        .pulled
        .iter()
        .map(|camera| camera.name.clone())
        .collect();

    for camera in &cameras {
        cluster
            .pull(&old, camera)
            .await
            .expect("the request is accepted");
    }

    for camera in &cameras {
        cluster
            .wait_owned(camera, &old, TIMEOUT)
            .await
            .expect("it flows");
    }

    notes::ran(&format!(
        "a drain of an ingestion node with pulled cameras, on {}",
        cluster.server.kind
    ));

    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 2,
            controls: 1,
            viewers: 0,
        },
    )
    .await
    .expect("readers");
    audience
        .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
        .await
        .expect("frames");

    let agent = &cluster.node(&old).expect("it exists").agent;
    let view = drain::request(agent, "test")
        .await
        .expect("the request is accepted");
    for camera in &cameras {
        cluster
            .pull(&new, camera)
            .await
            .expect("the request is accepted");
    }

    let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
        .await
        .expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");

    for camera in &record.cameras {
        assert_eq!(
            (&camera.how, camera.source),
            (&CameraEnd::At(new.clone()), CameraSource::Pulled),
            "{record:#?}"
        );
    }

    assert_eq!(record.cameras.len(), cameras.len());
    // On a busy machine, MediaMTX may stop responding for a few seconds after its last path is
    // removed.
    let in_time =
        |phase: &PhaseTime| !phase.timed_out || phase.waiting_for == [SERVER_NOT_RESPONDING];
    assert!(record.phases.iter().all(in_time), "{:#?}", record.phases);

    let legs = record.legs.len();
    // In redirect mode, each worker moves twice: to a temporary connection and back.
    assert_eq!(
        legs,
        if redirects { 2 * 2 * cameras.len() } else { 0 },
        "{:#?}",
        record.legs
    );
    assert!(
        record
            .legs
            .iter()
            .all(|leg| matches!(leg.how, LegEnd::Moved(_))),
        "{:#?}",
        record.legs
    );

    wait_for_legs_on_distribution_nodes(&cluster, 2 * cameras.len()).await;
    audience
        .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
        .await
        .expect("frames");

    let results = audience.finish().await.expect("the frames can be compared");
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
        assert_eq!(worker.discontinuities, Vec::<String>::new());
    }

    assert!(
        if redirects {
            results.missed_by_control() > 0
        } else {
            results.lost_by_control() == 0
        },
        "a plain reader must miss frames in redirect mode only: {:#?}",
        results.control
    );

    notes::ran(&format!(
        "drain of an ingestion node: {:.1} s; longest pause of a worker {} ms, the control lost \
         {} frames",
        record.phases.iter().map(|phase| phase.seconds).sum::<f64>(),
        results
            .workers
            .iter()
            .map(|worker| worker.frames.longest_pause_ms)
            .max()
            .unwrap_or(0),
        results.lost_by_control(),
    ));
}

/// Waits until every worker has exactly one leg, on a distribution node.
async fn wait_for_legs_on_distribution_nodes(cluster: &TestCluster, workers: usize) {
    wait_for(
        "the workers to read at distribution nodes alone",
        TIMEOUT,
        async || {
            let legs: usize = cluster.legs().await?.iter().map(|(_, legs)| legs).sum();
            let mut direct = 0;
            for node in cluster.of_role(Role::Ingestion) {
                let streams = node.agent.streams().await?;
                direct += streams
                    .iter()
                    .filter(|s| s.node == node.id)
                    .map(|s| s.stream.legs.len())
                    .sum::<usize>();
            }

            anyhow::ensure!(
                (legs, direct) == (workers, 0),
                "{legs} legs, {direct} at ingestion nodes"
            );
            Ok(())
        },
    )
    .await
    .expect("the workers return to distribution nodes");
}

/// Waits until a node's MediaMTX has the stream or, if `there` is false, no longer has it.
async fn wait_for_path(cluster: &TestCluster, node: &NodeId, stream: &str, there: bool) {
    let agent = &cluster.node(node).expect("it exists").agent;
    wait_for(
        format!("{stream} at {node}: {there}"),
        TIMEOUT,
        async || {
            let streams = agent.streams().await?;
            let ready = streams
                .iter()
                .any(|s| s.node == *node && s.stream.name.as_str() == stream && s.stream.ready);
            anyhow::ensure!(ready == there, "{streams:?}");
            Ok(())
        },
    )
    .await
    .expect("in time");
}

/// Checks that a drain disconnects publishing cameras one at a time. The cameras publish over RTMP
/// if `builder` enables it, and otherwise over RTSP.
async fn publishing_cameras_go_one_at_a_time(builder: Builder) {
    let _turn = cluster::turn().await;
    let kinds = [CameraKind::H264; 3];
    // Use redirect mode. Workers report a camera's lost frames to the drain only when their
    // connection ends, which does not happen in relay mode.
    let builder = builder
        .ingestion(2)
        .distribution(2)
        .pulled(kinds)
        .settings(Settings::demo().redirecting());
    let cluster = builder.start().await.expect("the fleet starts");
    let publish = |camera| match cluster.balancer.ingest_rtmp {
        Some(to) => Publisher::by_rtmp(camera, to, &cluster.logs()).expect("ffmpeg"),
        None => Publisher::start(camera, cluster.balancer.ingest, &cluster.logs()).expect("ffmpeg"),
    };
    let publishers: Vec<Publisher> = cluster.pulled.iter().map(publish).collect();
    let mut owners: Vec<(String, NodeId)> = Vec::new();

    for camera in &cluster.pulled {
        let owner = wait_for(
            format!("{} to be owned", camera.name),
            TIMEOUT,
            async || -> anyhow::Result<NodeId> {
                let streams = cluster.nodes[0].agent.streams().await?;
                let owned = |s: &&mtxfleet_wire::StreamView| {
                    s.stream.owned && s.stream.flowing && s.stream.name.as_str() == camera.name
                };
                Ok(streams
                    .iter()
                    .find(owned)
                    .ok_or_else(|| anyhow::anyhow!("{streams:?}"))?
                    .node
                    .clone())
            },
        );

        let owner = owner.await.expect("it publishes");
        cluster
            .wait_owned(&camera.name, &owner, TIMEOUT)
            .await
            .expect("all see it");
        owners.push((camera.name.clone(), owner));
    }

    // With three cameras on two nodes, one node has at least two.
    let count = |node: &NodeId| owners.iter().filter(|(_, owner)| owner == node).count();
    let old = cluster
        .of_role(Role::Ingestion)
        .map(|node| node.id.clone())
        .max_by_key(count)
        .expect("two");
    let moving: Vec<&String> = owners
        .iter()
        .filter(|(_, owner)| *owner == old)
        .map(|(name, _)| name)
        .collect();

    notes::ran(&format!(
        "a drain of an ingestion node with {} publishing cameras, on {}",
        moving.len(),
        cluster.server.kind
    ));

    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 1,
            controls: 0,
            viewers: 0,
        },
    )
    .await
    .expect("readers");
    audience
        .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
        .await
        .expect("frames");

    let agent = &cluster.node(&old).expect("it exists").agent;
    let mut max_disconnected = 0;
    let record = drain::run(agent, "test", DRAIN_TIMEOUT, |view| {
        max_disconnected = max_disconnected.max(
            view.waiting_for
                .iter()
                .filter(|why| why.contains("was disconnected"))
                .count(),
        );
    });
    let record = record.await.expect("it ends");
    assert_eq!(max_disconnected, 1, "cameras disconnected at the same time");

    let mut named: Vec<&str> = record
        .cameras
        .iter()
        .map(|camera| camera.stream.as_str())
        .collect();
    named.sort_unstable();
    assert_eq!(named, moving);

    audience
        .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
        .await
        .expect("frames");
    wait_for_legs_on_distribution_nodes(&cluster, cluster.pulled.len()).await;

    let results = audience.finish().await.expect("the frames can be compared");
    for camera in &record.cameras {
        assert!(matches!(camera.how, CameraEnd::At(_)), "{camera:?}");
        assert_eq!(camera.source, CameraSource::Pushed);
        let (Some(not_sent), Some(missed)) = (camera.frames_not_sent, camera.frames_missed) else {
            panic!("its worker's count is missing: {camera:?}")
        };

        let lost = results
            .workers
            .iter()
            .find(|worker| worker.stream == camera.stream.as_str())
            .expect("one");
        let lost = lost.frames.lost;
        notes::ran(&format!(
            "{}: disconnected for {} ms, {not_sent} frames not sent and {missed} more missed; \
             its worker lost {lost}",
            camera.stream,
            camera.away_ms.unwrap_or(0)
        ));

        // The counts are estimated from elapsed time, so allow a wide margin on a busy machine.
        assert!(
            (not_sent + missed).abs_diff(lost) <= 35 + lost / 4,
            "{camera:?}, but {lost} are missing"
        );
    }

    for leg in &record.legs {
        assert_eq!(leg.how, LegEnd::CameraLeft, "{leg:?}");
    }
    for worker in results
        .workers
        .iter()
        .filter(|worker| !moving.contains(&&worker.stream))
    {
        assert!(
            worker.frames.is_perfect(),
            "this stream was not on the drained node: {worker:#?}"
        );
    }

    drop(publishers);
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn workers_bridge_an_ingestion_drain_in_redirect_mode_on_mediamtx() {
        let Some(server) = real("an ingestion drain in redirect mode").await else {
            return;
        };
        hand_over_pulled_cameras(server, true).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cancelled_drain_restores_cameras_and_killed_agent_resumes_on_mediamtx() {
        let Some(server) = real("a cancelled drain of an ingestion node").await else {
            return;
        };
        let _turn = cluster::turn().await;
        let kinds = [CameraKind::H264, CameraKind::H265];
        let builder = TestCluster::builder()
            .ingestion(2)
            .distribution(2)
            .pulled(kinds)
            .settings(Settings::demo())
            .server(server);
        let mut cluster = builder.start().await.expect("the fleet starts");
        let old = id("ingest-1");
        let new = id("ingest-2");

        for camera in ["cam1", "cam2"] {
            cluster
                .pull(&old, camera)
                .await
                .expect("the request is accepted");
        }

        for camera in ["cam1", "cam2"] {
            cluster
                .wait_owned(camera, &old, TIMEOUT)
                .await
                .expect("it flows");
        }

        let audience = Audience::start(
            &cluster,
            PerCamera {
                workers: 1,
                controls: 0,
                viewers: 0,
            },
        )
        .await
        .expect("readers");
        audience
            .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
            .await
            .expect("frames");

        // Only one of the two cameras gets a new owner, so the drain keeps waiting for the other camera
        // to move.
        cluster
            .pull(&new, "cam1")
            .await
            .expect("the request is accepted");

        let agent = &cluster.node(&old).expect("it exists").agent;
        let view = drain::request(agent, "test")
            .await
            .expect("the request is accepted");
        assert!(
            drain::wait_phase(agent, &view.drain, Phase::WorkerMigration, TIMEOUT)
                .await
                .expect("the state is reached")
        );

        wait_for_path(&cluster, &old, "cam1", false).await;
        wait_for_legs_on_distribution_nodes(&cluster, 2).await;
        agent
            .undrain()
            .await
            .expect("the request succeeds")
            .expect("in time");
        cluster
            .wait_in_service(&old, TIMEOUT)
            .await
            .expect("in service");
        wait_for_path(&cluster, &old, "cam1", true).await;
        audience
            .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
            .await
            .expect("frames");

        let agent = &cluster.node(&old).expect("it exists").agent;
        let view = drain::request(agent, "test")
            .await
            .expect("the request is accepted");
        assert!(
            drain::wait_phase(agent, &view.drain, Phase::WorkerMigration, TIMEOUT)
                .await
                .expect("the state is reached")
        );

        let node = cluster.node_mut(&old).expect("it exists");
        node.agent.process.kill();
        node.restart_agent().await.expect("it starts");
        cluster
            .pull(&new, "cam2")
            .await
            .expect("the request is accepted");

        let agent = &cluster.node(&old).expect("it exists").agent;
        let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed);
        assert!(
            record
                .cameras
                .iter()
                .all(|camera| camera.how == CameraEnd::At(new.clone())),
            "{:#?}",
            record.cameras
        );

        wait_for_legs_on_distribution_nodes(&cluster, 2).await;
        audience
            .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
            .await
            .expect("frames");

        for worker in &audience
            .finish()
            .await
            .expect("the frames can be compared")
            .workers
        {
            assert!(worker.frames.is_perfect(), "{worker:#?}");
            assert_eq!(worker.discontinuities, Vec::<String>::new());
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn publishers_move_one_at_a_time_and_losses_are_reported_on_mediamtx() {
        if let Some(server) = real("publishing cameras that move to another node").await {
            publishing_cameras_go_one_at_a_time(TestCluster::builder().server(server)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rtmp_publishers_move_one_at_a_time_and_losses_are_reported_on_mediamtx() {
        if let Some(server) = real("RTMP cameras that move to another node").await {
            publishing_cameras_go_one_at_a_time(TestCluster::builder().server(server).rtmp()).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn publishers_move_one_at_a_time_and_losses_are_reported_on_the_mock() {
        let server = server_binary::find_mock().expect("built");
        publishing_cameras_go_one_at_a_time(TestCluster::builder().server(server)).await;
    }
}
