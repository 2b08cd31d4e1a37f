//! Tests browsers that watch on MediaMTX's own pages (`?page=mediamtx`) through a load balancer. The tests cover a
//! drain, a crash, a Redis outage and a joining node. They also cover how an ingestion node that drains, crashes or
//! joins affects browsers, a worker and the camera.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::placement;
use mtxfleet_tests::lab::agent::client;
use mtxfleet_tests::lab::browser::{Seen, Viewer};
use mtxfleet_tests::lab::camera::CameraKind;
use mtxfleet_tests::lab::fleet_balancer::FleetBalancer;
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::pulled_camera::Publisher;
use mtxfleet_tests::lab::redis::Keeps;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, Builder, Lab, drain};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::{compare, notes};
use mtxfleet_wire::{DrainOutcome, NodeId, Role, StreamName};

const DRAIN_WITHIN: Duration = Duration::from_secs(60);

/// How long viewers are observed during an event that must not affect them.
const QUIET: Duration = Duration::from_secs(3);

/// With these settings, a drain disconnects viewers in the last second of a 6 s viewer window.
const DRAIN: &str = "viewer_window = \"6s\"\nviewer_cut = \"1s\"\n";

/// The number of frames in 3 s.
const STEADY: u64 = 75;

/// How long after the drain command viewers must remain connected.
const UNTOUCHED: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browsers_are_cut_once_by_a_drain_and_come_back_through_the_same_url_on_mediamtx() {
    if let Some(server) = real("HLS and WebRTC viewers in a browser").await {
        browsers_watch(server).await.expect("the scenario passes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingestion_node_that_goes_cuts_all_once_and_they_come_back_through_the_same_url_on_mediamtx() {
    if let Some(server) = real("browsers watching a camera whose ingestion node leaves").await {
        an_ingestion_node_goes(server).await.expect("the scenario passes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingestion_node_that_comes_cuts_the_viewers_of_its_cameras_once_on_mediamtx() {
    if let Some(server) = real("browsers watching a camera that moves to a new ingestion node").await {
        an_ingestion_node_comes(server).await.expect("the scenario passes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_browser_by_moq_is_given_time_by_a_drain_cut_and_back_with_its_node_on_mediamtx() {
    if let Some(server) = real("a browser that uses MoQ").await {
        a_browser_by_moq(server).await.expect("it watches");
    }
}

/// Returns the real MediaMTX if it and a browser are available. Otherwise records that the test was skipped.
pub async fn real(what: &str) -> Option<ServerBinary> {
    if let Some(missing) = Viewer::missing() {
        notes::skipped(what, &missing);
        return None;
    }
    let found = tokio::task::spawn_blocking(server_binary::find_real).await.expect("no panic");
    let server = found.expect("MEDIAMTX_BIN works, when it is set");
    let absent = |reasons: Vec<String>| {
        notes::skipped(what, &format!("needs the real MediaMTX: {}", reasons.join("; ")));
    };
    server.map_err(absent).ok()
}

pub fn fleet(server: ServerBinary, drain: &str) -> Builder {
    let settings = Settings { drain: drain.to_owned(), ..Settings::demo() };
    let builder = Lab::builder().cameras([CameraKind::H264]).settings(settings).redis(Some(Keeps::Nothing));
    builder.server(server).web()
}

/// Starts the fleet, and routes its browsers through `mtxfleet balancer` with these options.
pub async fn balanced(fleet: Builder, options: &[&str]) -> Result<(Lab, FleetBalancer)> {
    let mut lab = fleet.web().common_ports().start().await?;
    let nodes: Vec<NodeId> = lab.of_role(Role::Distribution).map(|node| node.id.clone()).collect();
    let balancer = FleetBalancer::start_with("lb-1", &lab, &nodes, options).await?;
    balancer.take_browsers(&mut lab);
    Ok((lab, balancer))
}

pub async fn drains_cut_browsers_once(server: ServerBinary) -> Result<()> {
    let _turn = lab::turn_alone().await;
    let lab = fleet(server, DRAIN).start().await?;
    let viewers = watch(&lab, "cam1").await?;
    drained_under(&lab, &viewers).await
}

async fn browsers_watch(server: ServerBinary) -> Result<()> {
    let _turn = lab::turn_alone().await;
    let (mut lab, balancer) = balanced(fleet(server, DRAIN), &[]).await?;
    let viewers = watch(&lab, "cam1").await?;
    let plain = lab.plain_reader("cam1");
    wait_for("the plain reader", PATIENCE, async || if plain.receives() { Ok(()) } else { Err("nothing") }).await?;

    let mut before = Vec::new();
    for (kind, _) in &viewers {
        before.push(sessions(&lab, *kind).await?);
    }
    lab.redis.as_mut().context("it is missing")?.process.kill();
    tokio::time::sleep(QUIET).await;
    lab.redis.as_mut().context("it is missing")?.restart().await?;
    for node in &lab.nodes {
        wait_for(format!("{} to reach Redis", node.id), PATIENCE, async || -> Result<()> {
            ensure!(node.agent.member().await?.load.is_some_and(|load| load.redis == Some(true)), "not yet");
            Ok(())
        })
        .await?;
    }
    let mut idle = None;
    for node in lab.of_role(Role::Distribution) {
        let reader = lab.balancer.statistics().server(Role::Distribution, &node.id).await?.current > 0;
        if !reader && !before.iter().flatten().any(|session| session.node == node.id) {
            idle = Some(node.id.clone());
        }
    }
    let idle = idle.context("every node has a reader")?;
    drained_and_back(&lab, &idle).await?;
    for ((kind, _), before) in viewers.iter().zip(&before) {
        ensure!(sessions(&lab, *kind).await? == *before, "{kind:?}: disconnected by an unrelated event");
    }
    ensure!(plain.times_cut_off() == 0, "the plain reader was disconnected");
    notes::ran(
        "browsers and a plain reader: unaffected by a Redis outage and by another node leaving and rejoining",
    );

    drained_under(&lab, &viewers).await?;
    for (kind, viewer) in &viewers {
        let (was, Seen { cuts, .. }) = settled(&lab, *kind, viewer).await?;
        let cuts = cuts.len();
        let node = lab.node_mut(&was.node)?;
        node.server.process.kill();
        node.agent.process.kill();
        let seen = comes_back(&lab, *kind, viewer, |now| now.node != was.node)
            .await
            .with_context(|| format!("{kind:?}, after a crash"))?;
        notes::ran(&format!(
            "a browser on {kind:?}, its node killed: reconnected automatically; stalled for {}",
            stood_still(&seen, cuts)
        ));
        // Restart the node, so that one is still left when the next viewer's node is killed.
        let node = lab.node_mut(&was.node)?;
        node.server.process.restart()?;
        node.restart_agent().await?;
        lab.wait_in_service(&was.node, DRAIN_WITHIN).await?;
        balancer.wait_open(&[was.node]).await?;
    }
    Ok(())
}

/// None of the test's load balancers handles QUIC, so the browser connects directly to a node.
async fn a_browser_by_moq(server: ServerBinary) -> Result<()> {
    let _turn = lab::turn_alone().await;
    let lab = fleet(server, DRAIN).start().await?;
    let node = lab.node(&NodeId::new("dist-1")?)?;
    let url = format!("https://{}/cam1/", node.server.at.web.context("the web ports are enabled")?.moq);
    let viewer = Viewer::watch("moq", &url, lab.folder(), &lab.logs()).await?;
    let (was, Seen { cuts, .. }) = settled(&lab, Kind::Moq, &viewer).await?;
    ensure!(was.node == node.id, "{was:?}");
    wait_for("the agent to count the viewer", PATIENCE, async || -> Result<()> {
        let load = node.agent.member().await?.load.context("no report")?;
        ensure!(load.viewers == Some(1), "{load:?}");
        Ok(())
    })
    .await?;

    let (ordered, order) = (Instant::now(), drain::order(&node.agent, "test").await?);
    while ordered.elapsed() < UNTOUCHED {
        let now = sessions(&lab, Kind::Moq).await?;
        if ordered.elapsed() >= UNTOUCHED {
            break;
        }
        ensure!(now == [was.clone()], "the sessions are {now:?} at {:?} after the drain command, expected {was:?}", ordered.elapsed());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let record = drain::follow(&node.agent, &order.drain, DRAIN_WITHIN, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    ensure!(!sessions(&lab, Kind::Moq).await?.contains(&was), "the session is still open");
    node.agent.undrain().await?.map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    let seen = comes_back(&lab, Kind::Moq, &viewer, |now| now.id != was.id).await?;
    notes::ran(&format!(
        "a browser on MoQ, its node drained: disconnected, and reconnected when the node returned; stalled for {}",
        stood_still(&seen, cuts.len())
    ));
    Ok(())
}

/// Drains the node of each viewer in turn.
async fn drained_under(lab: &Lab, viewers: &[(Kind, Viewer)]) -> Result<()> {
    for (kind, viewer) in viewers {
        let (was, Seen { cuts, url, .. }) = settled(lab, *kind, viewer).await?;
        let (ordered, cuts) = (Instant::now(), cuts.len());
        let agent = &lab.node(&was.node)?.agent;
        let order = drain::order(agent, "test").await?;
        while ordered.elapsed() < UNTOUCHED {
            let now = sessions(lab, *kind).await?;
            if ordered.elapsed() >= UNTOUCHED {
                break;
            }
            ensure!(now == [was.clone()], "{kind:?} has {now:?} at {:?} after the drain command, expected {was:?}", ordered.elapsed());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let record = drain::follow(agent, &order.drain, DRAIN_WITHIN, |_| {}).await?;
        ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
        let seen = comes_back(lab, *kind, viewer, |now| now.node != was.node)
            .await
            .with_context(|| format!("{kind:?}, after a drain"))?;
        ensure!(seen.url == url, "{kind:?}: {seen:?}");
        agent.undrain().await?.map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
        lab.wait_in_service(&was.node, PATIENCE).await?;
        let stood = stood_still(&seen, cuts);
        notes::ran(&format!(
            "a browser on {kind:?}, its node drained: disconnected once, reconnected through the same URL; \
             stalled for {stood}"
        ));
    }
    Ok(())
}

/// Drains and then kills the ingestion node of a publishing camera. The distribution node redirects its MediaMTX to the
/// owner.
async fn an_ingestion_node_goes(server: ServerBinary) -> Result<()> {
    let _turn = lab::turn_alone().await;
    let builder = Lab::builder().ingestion(2).distribution(1).pulled([CameraKind::H264]).settings(Settings::demo());
    let mut lab = builder.server(server).web().start().await?;
    let _camera = Publisher::start(&lab.pulled[0], lab.balancer.ingest, &lab.logs())?;
    let first = owner_beside(&lab, None).await?;
    let truth = lab.record_camera("cam1").await?;
    let viewers = watch(&lab, "cam1").await?;
    let worker = lab.worker("worker", "cam1").await?;
    let receives = async || if truth.receives() && worker.frames() > 0 { Ok(()) } else { Err("nothing") };
    wait_for("the worker", PATIENCE, receives).await?;

    let was = all_settled(&lab, &viewers).await?;
    let record = drain::run(&lab.node(&first)?.agent, "test", DRAIN_WITHIN, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    let second = owner_beside(&lab, Some(&first)).await?;
    all_come_back(&lab, &viewers, &was, "the camera's ingestion node drained").await?;
    lab.node(&first)?.agent.undrain().await?.map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    lab.wait_in_service(&first, PATIENCE).await?;

    let was = all_settled(&lab, &viewers).await?;
    let seen = worker.frames();
    let node = lab.node_mut(&second)?;
    node.server.process.kill();
    node.agent.process.kill();
    owner_beside(&lab, Some(&second)).await?;
    all_come_back(&lab, &viewers, &was, "the camera's ingestion node killed").await?;
    let goes_on = async || if worker.frames() > seen + STEADY as usize { Ok(()) } else { Err("few frames") };
    wait_for("the worker to continue", PATIENCE, goes_on).await?;

    let recording = worker.stop().await;
    let truth = truth.stop().await;
    let found = compare::compare(&truth.arrivals, &recording.arrivals, recording.ended)?;
    let told = &recording.discontinuities;
    ensure!((found.duplicated, found.out_of_order, found.foreign) == (0, 0, 0), "{found:#?}");
    ensure!(found.lost > 0 && told.len() >= 2, "the worker must miss frames in both outages and report each: {found:#?}, reported {told:?}");
    notes::ran(&format!(
        "the worker of a camera that changed nodes twice: {} frames lost, none duplicated or reordered; it \
         reported: {}",
        found.lost,
        told.join("; ")
    ));
    Ok(())
}

/// Adds an ingestion node, which takes over a pulled camera.
async fn an_ingestion_node_comes(server: ServerBinary) -> Result<()> {
    let _turn = lab::turn_alone().await;
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    let settings = Settings { cameras, ..Settings::demo() };
    let builder = Lab::builder().ingestion(2).distribution(1).pulled([CameraKind::H264]).settings(settings);
    let mut lab = builder.server(server).web().start().await?;
    let (first, second) = (NodeId::new("ingest-1")?, NodeId::new("ingest-2")?);
    let node = lab.node_mut(&second)?;
    node.agent.process.kill();
    node.server.process.kill();

    let both = BTreeSet::from([first.clone(), second.clone()]);
    let names = (1..100).map(|number| StreamName::new(format!("gate{number}")).expect("a name"));
    let is_for_second = |name: &StreamName| placement::place([name], &both).get(name) == Some(&second);
    let name = names.into_iter().find(is_for_second).context("none of the names is placed on the second node")?;
    let entry = format!("[[camera]]\nname = \"{name}\"\nurl = \"{}\"\n", lab.pulled[0].url());
    std::fs::write(lab.folder().join("cameras.toml"), entry)?;
    ensure!(owner_beside(&lab, None).await? == first, "the only running node must own the camera");
    let viewers = watch(&lab, name.as_str()).await?;
    let was = all_settled(&lab, &viewers).await?;

    let node = lab.node_mut(&second)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await?;
    ensure!(owner_beside(&lab, Some(&first)).await? == second, "the new node must own the camera");
    all_come_back(&lab, &viewers, &was, "its camera moved to a new ingestion node").await
}

/// Waits until the distribution node sees an owner of the camera other than `gone`, and returns that owner.
pub async fn owner_beside(lab: &Lab, gone: Option<&NodeId>) -> Result<NodeId> {
    let mut found = None;
    wait_for("the camera to publish", DRAIN_WITHIN, async || -> Result<()> {
        let streams = lab.of_role(Role::Distribution).next().context("there is none")?.agent.streams().await?;
        let owned = streams.iter().find(|s| s.stream.owned && s.stream.flowing && Some(&s.node) != gone);
        found = Some(owned.with_context(|| format!("{streams:?}"))?.node.clone());
        Ok(())
    })
    .await?;
    found.context("nothing was observed")
}

async fn watch(lab: &Lab, camera: &str) -> Result<Vec<(Kind, Viewer)>> {
    let web = lab.balancer.web.clone().context("the test cluster has no web frontends")?;
    let mut viewers = Vec::new();
    for (kind, at) in [(Kind::Hls, web.hls.bind), (Kind::WebRtc, web.whep.bind)] {
        let url = format!("http://{at}/{camera}/?page=mediamtx");
        viewers.push((kind, Viewer::watch(kind.name(), &url, lab.folder(), &lab.logs()).await?));
    }
    Ok(viewers)
}

pub async fn all_settled(lab: &Lab, viewers: &[(Kind, Viewer)]) -> Result<Vec<(Session, Seen)>> {
    let mut all = Vec::new();
    for (kind, viewer) in viewers {
        all.push(settled(lab, *kind, viewer).await?);
    }
    Ok(all)
}

/// Waits until all viewers have reconnected. They return to the same distribution node, because there is only one.
pub async fn all_come_back(lab: &Lab, viewers: &[(Kind, Viewer)], was: &[(Session, Seen)], what: &str) -> Result<()> {
    for ((kind, viewer), (was, before)) in viewers.iter().zip(was) {
        let is_new = |session: &Session| session.id != was.id;
        let back = comes_back(lab, *kind, viewer, is_new).await;
        let seen = back.with_context(|| format!("{kind:?}, {what}"))?;
        ensure!(seen.url == before.url, "{kind:?}: {seen:?}");
        notes::ran(&format!(
            "a browser on {kind:?}, {what}: reconnected automatically through the same URL; stalled for {}",
            stood_still(&seen, before.cuts.len())
        ));
    }
    Ok(())
}

fn stood_still(seen: &Seen, cuts: usize) -> String {
    match seen.cuts.get(cuts..) {
        Some([]) | None => "less than 1 s".to_owned(),
        Some(all) => all.iter().map(|cut| format!("{cut:.1} s")).collect::<Vec<_>>().join(" and "),
    }
}

async fn drained_and_back(lab: &Lab, node: &NodeId) -> Result<()> {
    let agent = &lab.node(node)?.agent;
    let record = drain::run(agent, "test", DRAIN_WITHIN, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    agent.undrain().await?.map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    lab.wait_in_service(node, PATIENCE).await
}

/// Waits until the viewer plays steadily over a single new session. A WebRTC browser needs some time to notice the
/// disconnect, and after reconnecting it shows one frame before playback resumes.
async fn comes_back(lab: &Lab, kind: Kind, viewer: &Viewer, is_new: impl Fn(&Session) -> bool) -> Result<Seen> {
    let mut last = None;
    wait_for(format!("{kind:?} to reconnect"), DRAIN_WITHIN, async || -> Result<()> {
        let seen = viewer.look().await?;
        let now = sessions(lab, kind).await?;
        ensure!(now.len() == 1 && is_new(&now[0]), "{seen:?} {now:?}");
        // The frame count restarts with the new session.
        ensure!(seen.still < 0.5 && seen.pictures > STEADY, "{seen:?}");
        last = Some(seen);
        Ok(())
    })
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
pub async fn sessions(lab: &Lab, kind: Kind) -> Result<Vec<Session>> {
    let mut found = Vec::new();
    for node in lab.of_role(Role::Distribution) {
        let url = format!("http://{}/v3/{}sessions/list", node.server.at.api, kind.name());
        let answer = match client().get(url).send().await {
            Err(dead) if dead.is_connect() => continue,
            answer => answer?,
        };
        let list: serde_json::Value = answer.error_for_status()?.json().await?;
        let items = list["items"].as_array().context("no items")?.iter();
        // Ignore the sessions that balancers open to warm up streams that have no viewer yet.
        let watching = items.filter(|item| !item["query"].as_str().is_some_and(|query| query.contains("warm=")));
        let ids = watching.filter_map(|item| item["id"].as_str());
        found.extend(ids.map(|id| Session { node: node.id.clone(), id: id.to_owned() }));
    }
    Ok(found)
}

/// Waits until the viewer plays, and returns its session. The event that was aimed at the other viewer may have
/// disconnected this one too.
async fn settled(lab: &Lab, kind: Kind, viewer: &Viewer) -> Result<(Session, Seen)> {
    let mut found = None;
    wait_for(format!("{kind:?} to play"), DRAIN_WITHIN, async || -> Result<()> {
        let (seen, now) = (viewer.look().await?, sessions(lab, kind).await?);
        ensure!(now.len() == 1 && seen.still < 0.5, "{seen:?} {now:?}");
        found = now.first().cloned().zip(Some(seen));
        Ok(())
    })
    .await?;
    found.context("nothing was observed")
}
