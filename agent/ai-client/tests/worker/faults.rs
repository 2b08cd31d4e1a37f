//! Tests a worker under failures: dead nodes, unreachable move targets, restarting cameras and slow
//! applications.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Error, Item, State, Status, Stream, StreamConfig, Via};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::stamped::StampedCamera;
use mtxfleet_wire::{Candidate, EventKind, MoveCommand, NodeId, WorkerReport};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::reader::Worker;
use crate::support::{Agent, Balancer, Fleet, Server, TOKEN, camera, media_server, notice};

pub const CAMERA: &str = "cam1";
pub const WORKER: &str = "w-1";
pub use mtxfleet_tests::cluster::wait::TIMEOUT as BOUND;

/// A fleet with one camera, and a worker configuration whose stable URL leads to node `a`.
pub struct Scene {
    pub fleet: Fleet,
    camera: Option<StampedCamera>,
    pub balancer: Balancer,
    pub agent: Agent,
    pub config: StreamConfig,
}

impl Scene {
    pub async fn start(what: &str) -> Result<Option<Self>> {
        let Some(binary) = media_server(what) else {
            return Ok(None);
        };
        let mut fleet = Fleet::start(&binary).await?;
        let camera = Some(camera(fleet.ingestion.rtsp, CAMERA).await?);
        let balancer = Balancer::start(&mut fleet.addresses, fleet.nodes["a"].rtsp).await?;
        let agent = Agent::start(&mut fleet.addresses).await?;
        agent.set_members(fleet.nodes.values().map(|server| server.rtsp.to_string()));

        let config = StreamConfig {
            agents: vec![agent.url.clone()],
            worker_token: Some(TOKEN.into()),
            ..StreamConfig::new(
                CAMERA,
                WORKER,
                format!("rtsp://{}", balancer.address),
                "lab",
            )
        };
        Ok(Some(Self {
            fleet,
            camera,
            balancer,
            agent,
            config,
        }))
    }

    pub async fn worker(&self, config: StreamConfig) -> Result<Worker> {
        Worker::start(
            config,
            &format!("rtsp://{}/{CAMERA}", self.fleet.ingestion.rtsp),
        )
        .await
    }

    /// Opens a plain stream, waiting for the camera if necessary.
    pub async fn stream(&self, config: StreamConfig) -> Result<Stream> {
        let config = StreamConfig {
            open_timeout: BOUND,
            ..config
        };
        Ok(Stream::open(config).await?)
    }

    /// Builds the command that moves the worker's current leg from `a` to `b`.
    pub fn order(&self, drain: &str, worker: &Worker) -> Result<MoveCommand> {
        Ok(self.fleet.order(
            drain,
            "a",
            &["b"],
            CAMERA,
            WORKER,
            &worker.leg().context("it reads")?,
        ))
    }
}

#[tokio::test]
async fn worker_reconnects_after_a_crash_and_reports_the_gap() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: crash of a node").await? else {
        return Ok(());
    };
    let mut worker = scene.worker(scene.config.clone()).await?;
    worker.wait_for_frames(50).await?;

    let leg = worker.leg().context("it reads")?;
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);
    scene
        .fleet
        .nodes
        .get_mut("a")
        .context("a node")?
        .process
        .kill();

    let killed = Instant::now();
    worker.leg_after(&leg).await?;
    let away = killed.elapsed();
    worker.wait_for_frames(worker.frames() + 50).await?;

    let outcome = worker.finish().await?;
    let found = outcome.comparison;
    let counted = outcome.counters;
    eprintln!(
        "crash: back after {away:?}, {found:?}, {counted:?}, gaps {:?}",
        outcome.got.gaps
    );

    let is_counted = counted.lost_packets + counted.missed_frames > 0;
    assert!(
        is_counted || found.lost == 0,
        "a loss is counted, as packets or as frames: {found:?}, {counted:?}"
    );
    assert_eq!(
        (found.duplicated, found.out_of_order, found.foreign),
        (0, 0, 0),
        "{found:?}"
    );
    assert_eq!(
        outcome.got.gaps.is_empty(),
        found.lost == 0,
        "a gap is reported exactly when frames are lost: {found:?}"
    );

    Ok(())
}

#[tokio::test]
async fn worker_leaves_a_frozen_node() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a node that hangs").await? else {
        return Ok(());
    };
    let config = StreamConfig {
        silence_timeout: Duration::from_secs(1),
        ..scene.config.clone()
    };
    let mut worker = scene.worker(config).await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);
    let node = scene.fleet.nodes.get_mut("a").context("a node")?;
    node.process.freeze();
    worker.leg_after(&leg).await?;
    worker.wait_for_frames(worker.frames() + 25).await?;

    let outcome = worker.finish().await?;
    let found = outcome.comparison;
    assert_eq!(
        (found.duplicated, found.out_of_order, found.foreign),
        (0, 0, 0),
        "{found:?}"
    );
    assert_eq!(
        outcome.got.gaps.is_empty(),
        found.lost == 0,
        "a gap is reported exactly when frames are lost: {found:?}"
    );

    Ok(())
}

#[tokio::test]
async fn camera_restart_is_followed_and_codec_change_is_an_error() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a camera that restarts").await? else {
        return Ok(());
    };
    let to = scene.fleet.ingestion.rtsp.to_string();
    drop(scene.camera.take());

    let mut camera = Camera::start(CAMERA, CameraKind::H264, &to, scene.fleet.logs.path())?;
    let mut stream = Stream::open(scene.config.clone()).await?;
    let mut status = stream.watch();

    // Reads until the next gap, or up to the given number of frames.
    let follow = async |stream: &mut Stream, most: usize| -> Result<usize, Error> {
        let mut seen = 0;
        while seen < most {
            match stream.next().await {
                Some(Ok(Item::Frame(_))) => seen += 1,
                Some(Ok(Item::Discontinuity(_))) => break,
                Some(Err(error)) => return Err(error),
                None => return Err(Error::Task),
            }
        }
        Ok(seen)
    };

    assert_eq!(
        tokio::time::timeout(BOUND, follow(&mut stream, 25)).await??,
        25
    );

    let leg = stream.leg();
    camera.process.kill();
    tokio::time::timeout(
        BOUND,
        status.wait_for(|now| now.state == State::Reconnecting),
    )
    .await??;

    // Use different encoder settings, because this camera sends identical frames after each start.
    camera = Camera::start(CAMERA, CameraKind::H264Slices, &to, scene.fleet.logs.path())?;
    let back = |now: &Status| now.state == State::Live && now.leg != leg;
    tokio::time::timeout(BOUND, status.wait_for(back)).await??;

    // Some old frames are still queued. The gap is reported before the first new frame.
    tokio::time::timeout(BOUND, follow(&mut stream, usize::MAX))
        .await
        .context("no gap was reported")??;

    // The pause is known once the first frame after the gap arrives.
    let paused = status.wait_for(|now| now.last_pause.is_some());
    let pause = tokio::time::timeout(BOUND, paused)
        .await
        .context("no pause was reported")??
        .last_pause;
    assert!(
        pause.is_some_and(|pause| pause > Duration::from_millis(100)),
        "{pause:?} is too short for a camera restart"
    );

    camera.process.kill();
    let _camera = Camera::start(CAMERA, CameraKind::H265, &to, scene.fleet.logs.path())?;
    let other_tracks = async {
        loop {
            if let Err(error) = follow(&mut stream, usize::MAX).await {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(BOUND, other_tracks)
        .await
        .context("the track change was not reported")?;

    assert!(
        matches!(&error, Error::TracksChanged(what) if what.contains("h265")),
        "{error}"
    );
    assert!(stream.next().await.is_none());
    Ok(())
}

#[tokio::test]
async fn credentials_are_sent_and_wrong_ones_fail_fast() -> Result<()> {
    let Some(binary) = media_server("worker library: RTSP credentials") else {
        return Ok(());
    };
    let mut addresses = Loopback::next();
    let logs = tempfile::tempdir()?;
    let closed = "authInternalUsers:\n- user: any\n  permissions:\n  - action: publish\n  - action: api\n\
                  - user: ann\n  pass: se+cret\n  permissions:\n  - action: read\npaths:\n  all_others:\n";
    let server = Server::start(&binary, "closed", closed, &mut addresses, logs.path())?;
    let _camera = wait_for("the camera", BOUND, async || {
        camera(server.rtsp, CAMERA).await
    })
    .await?;
    let config = |user: &str| {
        StreamConfig::new(
            CAMERA,
            WORKER,
            format!("rtsp://{user}{}", server.rtsp),
            "lab",
        )
    };

    let mut stream = Stream::open(config("ann:se%2Bcret@")).await?;
    assert!(matches!(stream.next().await, Some(Ok(Item::Frame(_)))));
    stream.close().await;

    // Rejected credentials must fail the open long before `open_timeout`, although the server
    // delays its rejection.
    let open_timeout = Duration::from_secs(600);
    let opening = Stream::open(StreamConfig {
        open_timeout,
        ..config("ann:wrong@")
    });
    let refused = tokio::time::timeout(BOUND, opening)
        .await?
        .expect_err("refused");
    let text = refused.to_string();
    assert!(
        text.starts_with(
            "the stream cannot be opened: the server rejected the user and password (401)"
        ),
        "{text}"
    );

    Ok(())
}

#[tokio::test]
async fn dead_candidate_is_skipped() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: dead candidate").await? else {
        return Ok(());
    };
    let mut worker = scene.worker(scene.config.clone()).await?;
    scene.agent.wait_for_listeners(1).await?;
    worker.wait_for_frames(50).await?;

    let leg = worker.leg().context("it reads")?;
    let mut order = scene.order("d1", &worker)?;
    let mut dead = order.legs[0].candidates[0].clone();
    (dead.node, dead.rtsp, dead.warm) = (
        NodeId::new("dead").context("valid")?,
        scene.fleet.addresses.port()?.to_string(),
        true,
    );
    order.legs[0].candidates.insert(0, dead);
    scene.agent.send("a", EventKind::DrainMove(order));
    worker.leg_after(&leg).await?;

    let report = scene.agent.report().await?;
    assert!(
        matches!(&report, WorkerReport::Moved { to: Some(node), .. } if node.as_str() == "b"),
        "{report:?}"
    );

    worker.wait_for_frames(worker.frames() + 25).await?;
    let outcome = worker.finish().await?;
    assert!(outcome.comparison.is_perfect(), "{:?}", outcome.comparison);
    Ok(())
}

/// Makes `address` ignore connection attempts, like a firewall, for as long as the result is kept.
async fn silent(address: SocketAddr) -> Result<(TcpListener, Vec<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(address)?;
    let listener = socket.listen(1)?;
    let mut waiting = Vec::new();

    // Fill the listen backlog, after which the kernel silently drops further attempts.
    while let Ok(connected) =
        tokio::time::timeout(Duration::from_millis(300), TcpStream::connect(address)).await
    {
        waiting.push(connected?);
    }
    Ok((listener, waiting))
}

#[tokio::test]
async fn firewalled_worker_moves_through_the_balancer_in_time() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: nodes behind a firewall").await? else {
        return Ok(());
    };
    let address = scene.fleet.addresses.port()?;
    let _silent = silent(address).await?;
    let mut worker = scene.worker(scene.config.clone()).await?;
    scene.agent.wait_for_listeners(1).await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    let mut order = scene.order("d1", &worker)?;
    let candidate = order.legs[0].candidates[0].clone();
    let behind = |n| Candidate {
        node: NodeId::new(format!("n{n}")).expect("valid"),
        ..candidate.clone()
    };
    order.legs[0].candidates = (0..4)
        .map(|n| Candidate {
            rtsp: address.to_string(),
            ..behind(n)
        })
        .collect();
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);

    let ordered = Instant::now();
    scene.agent.send("a", EventKind::DrainMove(order));
    worker.leg_after(&leg).await?;

    // Trying all suggested nodes in turn would take 40 s, but a drain waits only 30 s.
    assert!(
        ordered.elapsed() < Duration::from_secs(30),
        "{:?}",
        ordered.elapsed()
    );

    let report = scene.agent.report().await?;
    assert!(
        matches!(report, WorkerReport::Moved { to: None, .. }),
        "{report:?}"
    );
    assert!(worker.finish().await?.comparison.is_perfect());
    Ok(())
}

#[tokio::test]
async fn via_stable_url_moves_through_the_balancer() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: move through the stable URL").await? else {
        return Ok(());
    };
    let mut worker = scene
        .worker(StreamConfig {
            via: Via::StableUrl,
            ..scene.config.clone()
        })
        .await?;
    scene.agent.wait_for_listeners(1).await?;
    worker.wait_for_frames(50).await?;

    let leg = worker.leg().context("it reads")?;
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);
    scene
        .agent
        .send("a", EventKind::DrainMove(scene.order("d1", &worker)?));

    let new_leg = worker.leg_after(&leg).await?;
    let report = scene.agent.report().await?;
    assert!(
        matches!(report, WorkerReport::Moved { to: None, .. }),
        "{report:?}"
    );

    let readers = scene.fleet.nodes["b"].readers().await?;
    assert!(
        readers.iter().any(|query| query.contains(new_leg.as_str())),
        "{readers:?}"
    );

    worker.wait_for_frames(worker.frames() + 25).await?;
    let outcome = worker.finish().await?;
    assert!(outcome.comparison.is_perfect(), "{:?}", outcome.comparison);
    Ok(())
}

#[tokio::test]
async fn slow_application_moves_without_loss() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: slow application").await? else {
        return Ok(());
    };
    let config = StreamConfig {
        buffer: 4,
        silence_timeout: Duration::from_secs(8),
        ..scene.config.clone()
    };

    // The camera may need a moment; opening waits for it.
    let mut stream = Stream::open(config).await?;
    scene.agent.wait_for_listeners(1).await?;
    assert!(matches!(stream.next().await, Some(Ok(Item::Frame(_)))));

    let leg = stream.leg().context("it reads")?;
    // The application stops reading here. The resulting pause must not be mistaken for a dead leg.
    let order = scene.fleet.order("d1", "a", &["b"], CAMERA, WORKER, &leg);
    scene.agent.send("a", notice(&order));

    let report = scene.agent.report().await?;
    assert!(
        matches!(report, WorkerReport::Acknowledged { .. }),
        "{report:?}"
    );

    let mut status = stream.watch();
    let gives_up = status.wait_for(|now| now.leg.as_ref() != Some(&leg));
    let gives_up = tokio::time::timeout(Duration::from_secs(10), gives_up).await;
    assert!(
        gives_up.is_err(),
        "the leg was given up while the application was behind"
    );

    // The node must still be able to drain.
    scene.agent.send("a", EventKind::DrainMove(order));
    let report = scene.agent.report().await?;
    assert!(matches!(report, WorkerReport::Moved { .. }), "{report:?}");

    // Read more frames than can be queued, so that they include the handover.
    for _ in 0..500 {
        match tokio::time::timeout(BOUND, stream.next())
            .await?
            .context("a frame")??
        {
            Item::Frame(_) => {}
            Item::Discontinuity(gap) => panic!("{gap:?}"),
        }
    }

    let counters = stream.close().await;
    assert_eq!(
        (
            counters.lost_packets,
            counters.unproven_handovers,
            counters.handovers
        ),
        (0, 0, 1),
        "{counters:?}"
    );
    Ok(())
}

#[tokio::test]
async fn slow_application_reconnects_after_losing_all_legs() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: slow application, lost legs").await? else {
        return Ok(());
    };
    let config = StreamConfig {
        buffer: 4,
        leg_timeout: Duration::from_secs(3),
        ..scene.config.clone()
    };
    let mut stream = Stream::open(config).await?;
    scene.agent.wait_for_listeners(1).await?;
    assert!(matches!(stream.next().await, Some(Ok(Item::Frame(_)))));

    let leg = stream.leg().context("it reads")?;
    let mut status = stream.watch();
    // The application stops reading here. The new node is frozen, so the move is still pending when
    // the old node dies.
    let order = scene.fleet.order("d1", "a", &["b"], CAMERA, WORKER, &leg);
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);
    scene
        .fleet
        .nodes
        .get_mut("b")
        .context("a node")?
        .process
        .freeze();

    scene.agent.send("a", EventKind::DrainMove(order));
    let frames_wait = |now: &Status| now.state == State::Moving && now.counters.frames > 20;
    tokio::time::timeout(BOUND, status.wait_for(frames_wait)).await??;
    scene
        .fleet
        .nodes
        .get_mut("a")
        .context("a node")?
        .process
        .kill();
    tokio::time::timeout(
        BOUND,
        status.wait_for(|now| now.state == State::Reconnecting),
    )
    .await??;
    scene
        .fleet
        .nodes
        .get_mut("b")
        .context("a node")?
        .process
        .thaw();

    let back =
        |now: &Status| now.state == State::Live && now.leg.as_ref().is_some_and(|now| *now != leg);
    tokio::time::timeout(BOUND, status.wait_for(back))
        .await
        .context("no leg is read")??;
    stream.close().await;
    Ok(())
}

#[tokio::test]
async fn open_times_out_with_a_clear_error() -> Result<()> {
    let mut addresses = Loopback::next();
    let dead_address = addresses.port()?;
    let config = StreamConfig {
        open_timeout: Duration::from_millis(700),
        ..StreamConfig::new(CAMERA, WORKER, format!("rtsp://{dead_address}"), "lab")
    };
    let begun = Instant::now();
    let error = Stream::open(config)
        .await
        .expect_err("nothing listens at this address");
    assert!(
        begun.elapsed() < Duration::from_secs(10),
        "{:?}",
        begun.elapsed()
    );
    assert!(matches!(error, Error::NotOpened { .. }));

    let text = error.to_string();
    assert!(
        text.contains("stable URL: ") && text.contains("refused"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn stream_ends_after_give_up_after() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: giving up").await? else {
        return Ok(());
    };
    let config = StreamConfig {
        give_up_after: Some(Duration::from_secs(1)),
        ..scene.config.clone()
    };
    let mut stream = Stream::open(config).await?;
    let mut status = stream.watch();
    assert!(matches!(stream.next().await, Some(Ok(Item::Frame(_)))));

    scene
        .fleet
        .nodes
        .get_mut("a")
        .context("a node")?
        .process
        .kill();

    let away = |now: &Status| now.state == State::Reconnecting;
    tokio::time::timeout(BOUND, status.wait_for(away)).await??;
    let last = tokio::time::timeout(BOUND, async {
        let mut last = None;
        while let Some(item) = futures::StreamExt::next(&mut stream).await {
            last = Some(item);
        }
        last
    });
    assert!(matches!(last.await?, Some(Err(Error::Gone { .. }))));
    Ok(())
}
