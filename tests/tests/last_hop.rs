//! Tests that RTSP cameras and viewers keep one connection to `mtxfleet balancer` through node
//! failures, camera outages and upgrades of the balancer.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::camera::{Cadence, Camera, CameraKind, FRAME_RATE};
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::last_hop::{Event, Scenario};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::relay::FfmpegReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster, operator};
use mtxfleet_tests::compare::compare;
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader, VideoCodec};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::Role;

/// How long viewers must stay connected without their camera. MediaMTX by itself disconnects them
/// immediately.
const CAMERA_OUTAGE: Duration = Duration::from_secs(12);

pub async fn clients_survive_upgrade_and_events(
    server: ServerBinary,
    events: &[(Event, Role)],
) -> Result<()> {
    let _turn = cluster::turn().await;
    let mut scenario = Scenario::start(server, &[25]).await?;
    scenario.balancer.upgrade(&scenario.cluster).await?;

    // After the upgrade, the new balancer process must report that it has taken over both the
    // camera and the viewer.
    for (command, expected) in [
        ("status", "lb-1 1 1"),
        ("streams", "camera via lb-1, 1 viewer via lb-1"),
    ] {
        wait_for(
            format!("`{command}` to say `{expected}`"),
            TIMEOUT,
            async || -> Result<()> {
                let (_, printed) = operator::mtxfleet(
                    &scenario.cluster.token,
                    &[
                        command,
                        "--nodes",
                        "--agent",
                        &scenario.cluster.nodes[0].agent.url(),
                    ],
                )
                .await?;
                ensure!(
                    printed
                        .split_whitespace()
                        .collect::<Vec<_>>()
                        .join(" ")
                        .contains(expected),
                    "{printed}"
                );

                Ok(())
            },
        )
        .await?;
    }

    for (event, role) in events {
        scenario.disrupt(*event, *role, "cam1").await?;
    }
    for result in scenario.finish().await? {
        ensure!(result.noticed_nothing(), "{result:#?}");
    }
    Ok(())
}

async fn becomes_strict(server: ServerBinary) -> Result<()> {
    let mut scenario = Scenario::start_with(
        server,
        &[25],
        Settings {
            server_files: true,
            ..Settings::demo()
        },
        Role::Ingestion,
    )
    .await?;
    let file = scenario.cluster.directory().join("settings.toml");
    std::fs::write(&file, "cluster.strict = true\n")?;

    let run = async |command: &[&str]| -> Result<()> {
        let agent = scenario.cluster.nodes[0].agent.url();
        let (is_done, output) = operator::mtxfleet(
            &scenario.cluster.token,
            &[command, &["--agent", &agent]].concat(),
        )
        .await?;
        ensure!(is_done, "{output}");
        Ok(())
    };
    run(&["settings", "edit", "--from", &file.display().to_string()]).await?;
    wait_for(
        "all nodes to enable TLS",
        4 * TIMEOUT,
        async || -> Result<()> {
            run(&["apply"]).await?;
            let members = scenario.cluster.nodes[0].agent.fleet().await?.members;
            ensure!(
                members
                    .iter()
                    .flat_map(|member| &member.facts)
                    .all(|facts| facts.tls.rtsps.is_some()),
                "{members:?}"
            );
            Ok(())
        },
    )
    .await?;

    // The balancer's connections to the nodes now use TLS. Upgrade twice, so that the second
    // upgrade hands over connections that were already handed over once.
    for _ in 0..2 {
        scenario.balancer.upgrade(&scenario.cluster).await?;
    }

    for event in [Event::Drain, Event::Kill, Event::Freeze] {
        for role in [Role::Ingestion, Role::Distribution] {
            scenario.disrupt(event, role, "cam1").await?;
        }
    }

    for result in scenario.finish().await? {
        ensure!(result.noticed_nothing(), "{result:#?}");
    }
    Ok(())
}

async fn stay_connected() -> Result<()> {
    let mut cluster = TestCluster::builder()
        .distribution(1)
        .cameras([CameraKind::H264WithAudio])
        .start()
        .await?;
    let nodes: Vec<_> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();
    let mut balancer = FleetBalancer::start("lb-1", &cluster, &nodes).await?;
    let reference = cluster.record_camera("cam1").await?;
    wait_for("the recording to begin", TIMEOUT, async || {
        reference.receives().then_some(()).ok_or("not yet")
    })
    .await?;

    let url = format!("rtsp://{}/cam1", balancer.live);
    let viewer = PlainReader::start(&format!("{url}?latest"));
    let packets = PacketReader::start_packets(&url);
    let mut ffmpeg = FfmpegReader::start(
        "ffmpeg",
        &url,
        VideoCodec::H264,
        cluster.directory(),
        &cluster.logs(),
    )?;
    wait_for("ffmpeg to write", TIMEOUT, async || ffmpeg.check_written()).await?;

    let keeps_receiving = async || -> Result<()> {
        ensure!(
            viewer.wait_for(viewer.frames().len() + 50, TIMEOUT).await,
            "{:?}",
            viewer.ended()
        );
        Ok(())
    };
    for _ in 0..2 {
        balancer.upgrade(&cluster).await?;
        keeps_receiving().await?;
    }

    ensure!(packets.ended().is_none(), "{:?}", packets.ended());
    let packets = packets.stop().await;
    for track in 0..2 {
        let of_track: Vec<_> = packets
            .iter()
            .filter(|packet| packet.track == track)
            .collect();
        ensure!(
            of_track.len() > 50,
            "{} packets of track {track}",
            of_track.len()
        );

        for pair in of_track.windows(2) {
            let is_next = pair[1].sequence == pair[0].sequence.wrapping_add(1)
                && pair[1].ssrc == pair[0].ssrc;
            let is_again = pair[1].payload_hash == pair[0].payload_hash;
            ensure!(
                is_next
                    && !is_again
                    && pair[1].rtp_timestamp.wrapping_sub(pair[0].rtp_timestamp) <= 9_000,
                "{pair:?}"
            );
        }
    }

    let (of_ffmpeg, ended) = ffmpeg.stop()?;
    let found = compare(
        &reference.stop_when_caught_up([&of_ffmpeg]).await.arrivals,
        &of_ffmpeg,
        ended,
    )?;
    ensure!(found.is_perfect(), "ffmpeg: {found:#?}");

    cluster.cameras[0].process.kill();
    let killed_at = Instant::now();
    let ended = viewer.wait_for_end(CAMERA_OUTAGE).await;
    ensure!(
        ended.is_none(),
        "disconnected {:?} after the camera was killed: {ended:?}",
        killed_at.elapsed()
    );
    cluster.cameras[0].process.restart()?;
    keeps_receiving().await
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_survive_drains_kills_and_freezes_of_either_role() {
        let events = [Event::Drain, Event::Kill, Event::Freeze];
        let events = events.map(|event| [(event, Role::Ingestion), (event, Role::Distribution)]);
        let server = tokio::task::spawn_blocking(server_binary::find)
            .await
            .expect("no panic")
            .expect("it is available");
        clients_survive_upgrade_and_events(server, events.as_flattened())
            .await
            .expect("no client is disconnected");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn viewer_pauses_at_most_three_seconds_when_its_distribution_node_freezes_on_mediamtx() {
        let Some(server) = crate::fleet::shared::access_control::real().await else {
            return;
        };
        let _turn = cluster::turn_alone().await;
        let mut scenario =
            Scenario::start_with(server, &[25], Settings::demo(), Role::Distribution)
                .await
                .expect("the fleet starts");
        scenario
            .disrupt(Event::Freeze, Role::Distribution, "cam1")
            .await
            .expect("the node returns to service");

        for result in scenario.finish().await.expect("the frames can be compared") {
            assert!(
                result.noticed_nothing() && result.viewer.longest_pause_ms <= 3_000,
                "{result:#?}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_survive_enabling_strict_mode_and_later_failures_on_mediamtx() {
        let Some(server) = crate::fleet::shared::access_control::real().await else {
            return;
        };
        let _turn = cluster::turn().await;
        becomes_strict(server)
            .await
            .expect("no client is disconnected");
    }

    /// After the camera's node dies, the next ingestion node starts with a copy of the last keyframe.
    /// MediaMTX records that copy only if it is consistent with the frames that follow.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_camera_with_b_frames_loses_none_when_its_node_dies_long_after_a_keyframe_on_mediamtx()
     {
        const GROUP: usize = 250;
        let Some(server) = crate::fleet::shared::access_control::real().await else {
            return;
        };

        let _turn = cluster::turn().await;
        let mut scenario = Scenario::start(server, &[])
            .await
            .expect("the fleet starts");
        let kind = CameraKind::H264WithBFrames;
        let to = scenario.balancer.ingest.to_string();
        let cadence = Cadence {
            frame_rate: FRAME_RATE,
            keyframe_interval: GROUP as u32,
        };
        let _camera = Camera::with_cadence(cadence, "cam1", kind, &to, &scenario.cluster.logs())
            .expect("it starts");
        let open = async || Worker::open(scenario.cluster.worker_config("worker-1", "cam1")).await;
        let worker = wait_for("the worker", TIMEOUT, open)
            .await
            .expect("it reads");

        for group in 0..3 {
            let wanted = 3 * group * GROUP + 150;
            let has_them = async || {
                if worker.frames() >= wanted {
                    Ok(())
                } else {
                    Err(worker.frames())
                }
            };
            wait_for(format!("{wanted} frames"), 2 * TIMEOUT, has_them)
                .await
                .expect("the step completes");
            if group < 2 {
                scenario
                    .disrupt(Event::Kill, Role::Ingestion, "cam1")
                    .await
                    .expect("the node returns to service");
            }
        }

        let seen = worker.stop().await;
        assert!(
            seen.discontinuities.is_empty() && seen.failed.is_none(),
            "{:?} {:?}",
            seen.discontinuities,
            seen.failed
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn viewers_keep_rtp_numbering_through_upgrades_and_wait_for_their_camera() {
        let _turn = cluster::turn().await;
        stay_connected().await.expect("no client is disconnected");
    }
}
