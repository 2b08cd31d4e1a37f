//! Tests browsers that watch on MediaMTX's own pages (`?page=mediamtx`) through a load balancer.
//! The tests cover a drain, a crash, a Redis outage and a joining node. They also cover how an
//! ingestion node that drains, crashes or joins affects browsers, a worker and the camera.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::placement;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::browser::{PlaybackState, Viewer};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::pulled_camera::Publisher;
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, Builder, TestCluster, drain};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::{compare, notes};
use mtxfleet_wire::{DrainOutcome, NodeId, Role, StreamName};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long viewers are observed during an event that must not affect them.
const QUIET: Duration = Duration::from_secs(3);

/// The agents' drain settings. They give viewers 6 s to leave, and disconnect the remaining ones
/// during the last of those seconds.
const DRAIN: &str = "viewer_window = \"6s\"\nviewer_cut = \"1s\"\n";

/// The number of frames in 3 s.
const STEADY_FRAMES: u64 = 75;

/// How long after the drain command viewers must remain connected.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Returns the real MediaMTX if it and a browser are available. Otherwise records that the test was
/// skipped.
pub async fn real(what: &str) -> Option<ServerBinary> {
    if let Some(missing) = Viewer::missing() {
        notes::skipped(what, &missing);
        return None;
    }

    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    let server = found.expect("MEDIAMTX_BIN works, when it is set");
    let absent = |reasons: Vec<String>| {
        notes::skipped(
            what,
            &format!("needs the real MediaMTX: {}", reasons.join("; ")),
        );
    };
    server.map_err(absent).ok()
}

pub fn fleet(server: ServerBinary, drain: &str) -> Builder {
    let settings = Settings {
        drain: drain.to_owned(),
        ..Settings::demo()
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(settings)
        .redis(Some(Persistence::Nothing));
    builder.server(server).web()
}

/// Starts the fleet, and routes its browsers through `mtxfleet balancer` with these options.
pub async fn balanced(fleet: Builder, options: &[&str]) -> Result<(TestCluster, FleetBalancer)> {
    let mut cluster = fleet.web().common_ports().start().await?;
    let nodes: Vec<NodeId> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();
    let balancer = FleetBalancer::start_with("lb-1", &cluster, &nodes, options).await?;
    balancer.take_browsers(&mut cluster);
    Ok((cluster, balancer))
}

pub async fn drains_disconnect_browsers_once(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let cluster = fleet(server, DRAIN).start().await?;
    let viewers = watch(&cluster, "cam1").await?;
    drain_viewers_nodes(&cluster, &viewers).await
}

async fn browsers_watch(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let (mut cluster, balancer) = balanced(fleet(server, DRAIN), &[]).await?;
    let viewers = watch(&cluster, "cam1").await?;
    let plain = cluster.plain_reader("cam1");
    wait_for("the plain reader", TIMEOUT, async || {
        if plain.receives() {
            Ok(())
        } else {
            Err("nothing")
        }
    })
    .await?;

    let mut before = Vec::new();
    for (kind, _) in &viewers {
        before.push(sessions(&cluster, *kind).await?);
    }

    cluster
        .redis
        .as_mut()
        .context("it is missing")?
        .process
        .kill();
    tokio::time::sleep(QUIET).await;
    cluster
        .redis
        .as_mut()
        .context("it is missing")?
        .restart()
        .await?;

    for node in &cluster.nodes {
        wait_for(
            format!("{} to reach Redis", node.id),
            TIMEOUT,
            async || -> Result<()> {
                ensure!(
                    node.agent
                        .member()
                        .await?
                        .load
                        .is_some_and(|load| load.redis == Some(true)),
                    "not yet"
                );
                Ok(())
            },
        )
        .await?;
    }

    let mut idle = None;
    for node in cluster.of_role(Role::Distribution) {
        let reader = cluster
            .balancer
            .statistics()
            .server(Role::Distribution, &node.id)
            .await?
            .current
            > 0;
        if !reader
            && !before
                .iter()
                .flatten()
                .any(|session| session.node == node.id)
        {
            idle = Some(node.id.clone());
        }
    }

    let idle = idle.context("every node has a reader")?;
    drain_and_undrain(&cluster, &idle).await?;
    for ((kind, _), before) in viewers.iter().zip(&before) {
        ensure!(
            sessions(&cluster, *kind).await? == *before,
            "{kind:?}: disconnected by an unrelated event"
        );
    }

    ensure!(
        plain.disconnects() == 0,
        "the plain reader was disconnected"
    );

    notes::ran(
        "browsers and a plain reader: unaffected by a Redis outage and by another node leaving \
         and rejoining",
    );

    drain_viewers_nodes(&cluster, &viewers).await?;
    for (kind, viewer) in &viewers {
        let (was, PlaybackState { freezes: cuts, .. }) = settled(&cluster, *kind, viewer).await?;
        let cuts = cuts.len();
        let node = cluster.node_mut(&was.node)?;
        node.server.process.kill();
        node.agent.process.kill();

        let seen = wait_reconnected(&cluster, *kind, viewer, |now| now.node != was.node)
            .await
            .with_context(|| format!("{kind:?}, after a crash"))?;
        notes::ran(&format!(
            "a browser on {kind:?}, its node killed: reconnected automatically; stalled for {}",
            describe_stalls(&seen, cuts)
        ));

        // Restart the node, so that one is still left when the next viewer's node is killed.
        let node = cluster.node_mut(&was.node)?;
        node.server.process.restart()?;
        node.restart_agent().await?;
        cluster.wait_in_service(&was.node, DRAIN_TIMEOUT).await?;
        balancer.wait_open(&[was.node]).await?;
    }

    Ok(())
}

/// Tests a browser that plays Media over QUIC (MoQ). None of the test's load balancers handles
/// QUIC, so the browser connects directly to a node.
async fn moq_browser(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let cluster = fleet(server, DRAIN).start().await?;
    let node = cluster.node(&NodeId::new("dist-1")?)?;
    let url = format!(
        "https://{}/cam1/",
        node.server.at.web.context("the web ports are enabled")?.moq
    );
    let viewer = Viewer::watch("moq", &url, cluster.directory(), &cluster.logs()).await?;
    let (was, PlaybackState { freezes: cuts, .. }) = settled(&cluster, Kind::Moq, &viewer).await?;
    ensure!(was.node == node.id, "{was:?}");

    wait_for(
        "the agent to count the viewer",
        TIMEOUT,
        async || -> Result<()> {
            let load = node.agent.member().await?.load.context("no report")?;
            ensure!(load.viewers == Some(1), "{load:?}");
            Ok(())
        },
    )
    .await?;

    let began = Instant::now();
    let started = drain::request(&node.agent, "test").await?;
    while began.elapsed() < GRACE_PERIOD {
        let now = sessions(&cluster, Kind::Moq).await?;
        if began.elapsed() >= GRACE_PERIOD {
            break;
        }
        ensure!(
            now == [was.clone()],
            "the sessions are {now:?} at {:?} after the drain command, expected {was:?}",
            began.elapsed()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let record = drain::follow(&node.agent, &started.drain, DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    ensure!(
        !sessions(&cluster, Kind::Moq).await?.contains(&was),
        "the session is still open"
    );

    node.agent
        .undrain()
        .await?
        .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;

    let seen = wait_reconnected(&cluster, Kind::Moq, &viewer, |now| now.id != was.id).await?;
    notes::ran(&format!(
        "a browser on MoQ, its node drained: disconnected, and reconnected when the node \
         returned; stalled for {}",
        describe_stalls(&seen, cuts.len())
    ));
    Ok(())
}

/// Drains the node of each viewer in turn.
async fn drain_viewers_nodes(cluster: &TestCluster, viewers: &[(Kind, Viewer)]) -> Result<()> {
    for (kind, viewer) in viewers {
        let (
            was,
            PlaybackState {
                freezes: cuts, url, ..
            },
        ) = settled(cluster, *kind, viewer).await?;
        let began = Instant::now();
        let cuts = cuts.len();
        let agent = &cluster.node(&was.node)?.agent;
        let started = drain::request(agent, "test").await?;
        while began.elapsed() < GRACE_PERIOD {
            let now = sessions(cluster, *kind).await?;
            if began.elapsed() >= GRACE_PERIOD {
                break;
            }
            ensure!(
                now == [was.clone()],
                "{kind:?} has {now:?} at {:?} after the drain command, expected {was:?}",
                began.elapsed()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }

        let record = drain::follow(agent, &started.drain, DRAIN_TIMEOUT, |_| {}).await?;
        ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
        let seen = wait_reconnected(cluster, *kind, viewer, |now| now.node != was.node)
            .await
            .with_context(|| format!("{kind:?}, after a drain"))?;
        ensure!(seen.url == url, "{kind:?}: {seen:?}");

        agent
            .undrain()
            .await?
            .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
        cluster.wait_in_service(&was.node, TIMEOUT).await?;

        let stalls = describe_stalls(&seen, cuts);
        notes::ran(&format!(
            "a browser on {kind:?}, its node drained: disconnected once, reconnected through \
             the same URL; stalled for {stalls}"
        ));
    }

    Ok(())
}

/// Drains and then kills the ingestion node of a publishing camera. The distribution node redirects
/// its MediaMTX to the owner.
async fn ingestion_node_leaves(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .pulled([CameraKind::H264])
        .settings(Settings::demo().redirecting());
    let mut cluster = builder.server(server).web().start().await?;
    let _camera = Publisher::start(&cluster.pulled[0], cluster.balancer.ingest, &cluster.logs())?;
    let first = wait_for_owner(&cluster, None).await?;
    let reference = cluster.record_camera("cam1").await?;
    let viewers = watch(&cluster, "cam1").await?;
    let worker = cluster.worker("worker", "cam1").await?;
    let receives = async || {
        if reference.receives() && worker.frames() > 0 {
            Ok(())
        } else {
            Err("nothing")
        }
    };

    wait_for("the worker", TIMEOUT, receives).await?;

    let was = all_settled(&cluster, &viewers).await?;
    let record = drain::run(&cluster.node(&first)?.agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");

    let second = wait_for_owner(&cluster, Some(&first)).await?;
    wait_all_reconnected(
        &cluster,
        &viewers,
        &was,
        "the camera's ingestion node drained",
    )
    .await?;
    cluster
        .node(&first)?
        .agent
        .undrain()
        .await?
        .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    cluster.wait_in_service(&first, TIMEOUT).await?;

    let was = all_settled(&cluster, &viewers).await?;
    let seen = worker.frames();
    let node = cluster.node_mut(&second)?;
    node.server.process.kill();
    node.agent.process.kill();
    wait_for_owner(&cluster, Some(&second)).await?;
    wait_all_reconnected(
        &cluster,
        &viewers,
        &was,
        "the camera's ingestion node killed",
    )
    .await?;

    let continues = async || {
        if worker.frames() > seen + STEADY_FRAMES as usize {
            Ok(())
        } else {
            Err("few frames")
        }
    };
    wait_for("the worker to continue", TIMEOUT, continues).await?;

    let recording = worker.stop().await;
    let reference = reference.stop().await;
    let found = compare::compare(&reference.arrivals, &recording.arrivals, recording.ended)?;
    let reported = &recording.discontinuities;
    ensure!(
        (found.duplicated, found.out_of_order, found.foreign) == (0, 0, 0),
        "{found:#?}"
    );
    ensure!(
        found.lost > 0 && reported.len() >= 2,
        "the worker must miss frames in both outages and report each: {found:#?}, reported \
         {reported:?}"
    );

    notes::ran(&format!(
        "the worker of a camera that changed nodes twice: {} frames lost, none duplicated or \
         reordered; it reported: {}",
        found.lost,
        reported.join("; ")
    ));
    Ok(())
}

/// Adds an ingestion node, which takes over a pulled camera. The distribution node is in redirect
/// mode.
async fn ingestion_node_joins(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    let settings = Settings {
        cameras,
        ..Settings::demo()
    }
    .redirecting();
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .pulled([CameraKind::H264])
        .settings(settings);
    let mut cluster = builder.server(server).web().start().await?;
    let first = NodeId::new("ingest-1")?;
    let second = NodeId::new("ingest-2")?;
    let node = cluster.node_mut(&second)?;

    node.agent.process.kill();
    node.server.process.kill();

    let both = BTreeSet::from([first.clone(), second.clone()]);
    let names = (1..100).map(|number| StreamName::new(format!("gate{number}")).expect("a name"));
    let is_for_second =
        |name: &StreamName| placement::place([name], &both).get(name) == Some(&second);
    let name = names
        .into_iter()
        .find(is_for_second)
        .context("none of the names is placed on the second node")?;
    let entry = format!(
        "[[camera]]\nname = \"{name}\"\nurl = \"{}\"\n",
        cluster.pulled[0].url()
    );

    std::fs::write(cluster.directory().join("cameras.toml"), entry)?;
    ensure!(
        wait_for_owner(&cluster, None).await? == first,
        "the only running node must own the camera"
    );

    let viewers = watch(&cluster, name.as_str()).await?;
    let was = all_settled(&cluster, &viewers).await?;

    let node = cluster.node_mut(&second)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await?;
    ensure!(
        wait_for_owner(&cluster, Some(&first)).await? == second,
        "the new node must own the camera"
    );

    wait_all_reconnected(
        &cluster,
        &viewers,
        &was,
        "its camera moved to a new ingestion node",
    )
    .await
}

/// Waits until the distribution node sees an owner of the camera other than `gone`, and returns
/// that owner.
pub async fn wait_for_owner(cluster: &TestCluster, gone: Option<&NodeId>) -> Result<NodeId> {
    let mut found = None;
    wait_for(
        "the camera to publish",
        DRAIN_TIMEOUT,
        async || -> Result<()> {
            let streams = cluster
                .of_role(Role::Distribution)
                .next()
                .context("there is none")?
                .agent
                .streams()
                .await?;
            let owned = streams
                .iter()
                .find(|s| s.stream.owned && s.stream.flowing && Some(&s.node) != gone);
            found = Some(owned.with_context(|| format!("{streams:?}"))?.node.clone());
            Ok(())
        },
    )
    .await?;

    found.context("nothing was observed")
}

async fn watch(cluster: &TestCluster, camera: &str) -> Result<Vec<(Kind, Viewer)>> {
    let web = cluster
        .balancer
        .web
        .clone()
        .context("the test cluster has no web frontends")?;
    let mut viewers = Vec::new();
    for (kind, at) in [(Kind::Hls, web.hls.bind), (Kind::WebRtc, web.whep.bind)] {
        let url = format!("http://{at}/{camera}/?page=mediamtx");
        viewers.push((
            kind,
            Viewer::watch(kind.name(), &url, cluster.directory(), &cluster.logs()).await?,
        ));
    }

    Ok(viewers)
}

pub async fn all_settled(
    cluster: &TestCluster,
    viewers: &[(Kind, Viewer)],
) -> Result<Vec<(Session, PlaybackState)>> {
    let mut all = Vec::new();
    for (kind, viewer) in viewers {
        all.push(settled(cluster, *kind, viewer).await?);
    }
    Ok(all)
}

/// Waits until all viewers have reconnected. They return to the same distribution node, because
/// there is only one.
pub async fn wait_all_reconnected(
    cluster: &TestCluster,
    viewers: &[(Kind, Viewer)],
    was: &[(Session, PlaybackState)],
    what: &str,
) -> Result<()> {
    for ((kind, viewer), (was, before)) in viewers.iter().zip(was) {
        let is_new = |session: &Session| session.id != was.id;
        let back = wait_reconnected(cluster, *kind, viewer, is_new).await;
        let seen = back.with_context(|| format!("{kind:?}, {what}"))?;
        ensure!(seen.url == before.url, "{kind:?}: {seen:?}");
        notes::ran(&format!(
            "a browser on {kind:?}, {what}: reconnected automatically through the same URL; \
             stalled for {}",
            describe_stalls(&seen, before.freezes.len())
        ));
    }
    Ok(())
}

fn describe_stalls(seen: &PlaybackState, cuts: usize) -> String {
    match seen.freezes.get(cuts..) {
        Some([]) | None => "less than 1 s".to_owned(),
        Some(all) => all
            .iter()
            .map(|cut| format!("{cut:.1} s"))
            .collect::<Vec<_>>()
            .join(" and "),
    }
}

async fn drain_and_undrain(cluster: &TestCluster, node: &NodeId) -> Result<()> {
    let agent = &cluster.node(node)?.agent;
    let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    agent
        .undrain()
        .await?
        .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    cluster.wait_in_service(node, TIMEOUT).await
}

/// Waits until the viewer plays steadily over a single new session. A WebRTC browser needs some
/// time to notice the disconnect, and after reconnecting it shows one frame before playback
/// resumes.
async fn wait_reconnected(
    cluster: &TestCluster,
    kind: Kind,
    viewer: &Viewer,
    is_new: impl Fn(&Session) -> bool,
) -> Result<PlaybackState> {
    let mut last = None;
    wait_for(
        format!("{kind:?} to reconnect"),
        DRAIN_TIMEOUT,
        async || -> Result<()> {
            let seen = viewer.sample().await?;
            let now = sessions(cluster, kind).await?;
            ensure!(now.len() == 1 && is_new(&now[0]), "{seen:?} {now:?}");
            // The frame count restarts with the new session.
            ensure!(
                seen.since_last_frame < 0.5 && seen.frames > STEADY_FRAMES,
                "{seen:?}"
            );
            last = Some(seen);
            Ok(())
        },
    )
    .await?;

    last.context("nothing was observed")
}

/// A viewer's protocol, which selects the session list in MediaMTX's API.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Hls,
    WebRtc,
    Moq,
}

impl Kind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hls => "hls",
            Self::WebRtc => "webrtc",
            Self::Moq => "moq",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    pub node: NodeId,
    pub id: String,
}

/// Returns the sessions of one protocol on all running distribution nodes.
pub async fn sessions(cluster: &TestCluster, kind: Kind) -> Result<Vec<Session>> {
    let mut found = Vec::new();
    for node in cluster.of_role(Role::Distribution) {
        let url = format!(
            "http://{}/v3/{}sessions/list",
            node.server.at.api,
            kind.name()
        );
        let answer = match client().get(url).send().await {
            Err(dead) if dead.is_connect() => continue,
            answer => answer?,
        };
        let list: serde_json::Value = answer.error_for_status()?.json().await?;
        let items = list["items"].as_array().context("no items")?.iter();

        // Ignore the sessions that balancers open to warm up streams that have no viewer yet.
        let watching = items.filter(|item| {
            !item["query"]
                .as_str()
                .is_some_and(|query| query.contains("warm="))
        });
        let ids = watching.filter_map(|item| item["id"].as_str());
        found.extend(ids.map(|id| Session {
            node: node.id.clone(),
            id: id.to_owned(),
        }));
    }

    Ok(found)
}

/// Waits until the viewer plays, and returns its session. The wait is needed because the drain or
/// crash of the other viewer's node may have disconnected this viewer too.
async fn settled(
    cluster: &TestCluster,
    kind: Kind,
    viewer: &Viewer,
) -> Result<(Session, PlaybackState)> {
    let mut found = None;
    wait_for(
        format!("{kind:?} to play"),
        DRAIN_TIMEOUT,
        async || -> Result<()> {
            let seen = viewer.sample().await?;
            let now = sessions(cluster, kind).await?;
            ensure!(
                now.len() == 1 && seen.since_last_frame < 0.5,
                "{seen:?} {now:?}"
            );
            found = now.first().cloned().zip(Some(seen));
            Ok(())
        },
    )
    .await?;

    found.context("nothing was observed")
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn drain_disconnects_browsers_once_and_they_reconnect_on_mediamtx() {
        if let Some(server) = real("HLS and WebRTC viewers in a browser").await {
            browsers_watch(server).await.expect("the scenario passes");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn losing_an_ingestion_node_disconnects_readers_once_on_mediamtx() {
        if let Some(server) = real("browsers watching a camera whose ingestion node leaves").await {
            ingestion_node_leaves(server)
                .await
                .expect("the scenario passes");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn joining_ingestion_node_disconnects_viewers_once_on_mediamtx() {
        if let Some(server) =
            real("browsers watching a camera that moves to a new ingestion node").await
        {
            ingestion_node_joins(server)
                .await
                .expect("the scenario passes");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn moq_browser_gets_the_viewer_window_and_returns_with_its_node_on_mediamtx() {
        if let Some(server) = real("a browser that uses MoQ").await {
            moq_browser(server).await.expect("it watches");
        }
    }
}
