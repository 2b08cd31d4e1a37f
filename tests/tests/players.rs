//! Tests web viewers behind `mtxfleet balancer` through drains and crashes. It compares
//! `players/mtxfleet.js` (on another origin and at the stream's own URL) with MediaMTX's pages and
//! a third-party player. Further tests add a node and drain the camera's ingestion node.
//!
//! Environment variables:
//!
//! - `MTXFLEET_PLAYER_ROUNDS`: the number of drains and crashes per page (default 1).
//! - `MTXFLEET_PLAYER_CRASHES`: a lower number of crashes.
//! - `MTXFLEET_PLAYER_PAGES`: the pages to test, such as `Ours,MediaMtx-Hls`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::response::Html;
use axum::routing::get;
use mtxfleet_tests::cluster::browser::{PlaybackState, Viewer};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::pulled_camera::Publisher;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_wire::{DrainOutcome, NodeId, Role};
use tokio::net::TcpListener;

use crate::fleet::shared::viewers::{
    Kind, all_settled, balanced, fleet, real, sessions, wait_all_reconnected, wait_for_owner,
};

/// The timeout for a drain. It allows for a machine that also runs the fleet and the browser.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The agents' drain settings. Viewers with the mtxfleet player take up to 12 s to leave, because
/// playback starts only at the second keyframe on a node where the stream has no readers yet.
const DRAIN: &str = "viewer_window = \"25s\"\nviewer_cut = \"1s\"\n";

/// The time between two frames, in seconds.
const FRAME_SECONDS: f64 = 0.04;

/// The longest gap in seconds that a viewer would not notice when switching nodes. The median of
/// several rounds must not exceed it.
const MAX_UNNOTICED_GAP: f64 = 2.0 * FRAME_SECONDS;

/// The number of drains needed to compute a meaningful median of the playback gaps.
const MIN_ROUNDS_FOR_MEDIAN: usize = 5;

/// The limit in seconds on the 95th percentile of how long the mtxfleet player freezes after a node
/// crashes. The wait for keyframes ([`keyframes`]) is not counted.
const MAX_P95_FREEZE: f64 = 2.0;

/// The limit in seconds on how long the player freezes after a node crashes. It applies if there
/// are too few crashes to compute a percentile.
const MAX_FREEZE: f64 = 10.0;

/// The number of crashes needed for a meaningful 95th percentile.
const MIN_CRASHES_FOR_P95: usize = 20;

/// Returns how many seconds a viewer waits for keyframes on a node where the stream has no readers
/// yet. Keyframes come every 2 s. WebRTC needs one keyframe, and HLS needs two to complete a
/// segment.
const fn keyframes(kind: Kind) -> f64 {
    if matches!(kind, Kind::Hls) { 4.0 } else { 2.0 }
}

#[derive(Debug, Clone, Copy)]
pub enum Page {
    /// A page on another origin that uses our player.
    Ours,
    /// The page at the stream's own URL, which uses the same player.
    Address,
    MediaMtx,
    /// A third-party player with the reconnect logic from the guide.
    Other,
}

impl Page {
    const fn has_our_script(self) -> bool {
        matches!(self, Self::Ours | Self::Address)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_player_hides_a_drain_and_recovers_quickly_from_a_crash_on_mediamtx() {
    let Some(server) = real("pages with our script in a browser").await else {
        return;
    };
    let times = |name, default: usize| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(default)
    };
    let rounds = times("MTXFLEET_PLAYER_ROUNDS", 1);
    watched(
        server,
        rounds,
        times("MTXFLEET_PLAYER_CRASHES", rounds).max(1),
    )
    .await
    .expect("the scenario passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_player_ignores_a_new_node_and_recovers_from_an_ingestion_drain_on_mediamtx() {
    let Some(server) = real("pages with our script, and the camera's ingestion node").await else {
        return;
    };
    nodes_come_and_go(server)
        .await
        .expect("the scenario passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_origin_page_plays_over_tls_without_udp_on_mediamtx() {
    let Some(server) = real("pages with our script through TLS and without UDP").await else {
        return;
    };
    through_tls_without_udp(server)
        .await
        .expect("the scenario passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_players_leaves_an_overloaded_node_on_mediamtx() -> Result<()> {
    let Some(server) = real("pages with our script on an overloaded node").await else {
        return Ok(());
    };
    let _turn = cluster::turn_alone().await;
    let more = "[distribution]\nreaders_per_node = 1\ncpu_limit = 0\n".to_owned();
    let builder = TestCluster::builder()
        .distribution(2)
        .cameras([CameraKind::H264])
        .settings(Settings {
            more,
            ..Settings::demo()
        });
    let (mut cluster, _balancer) = balanced(builder.server(server), &[]).await?;
    let late = NodeId::new("dist-2")?;
    let node = cluster.node_mut(&late)?;
    node.agent.process.kill();
    node.server.process.kill();
    let mut viewers = Vec::new();
    for kind in [Kind::WebRtc, Kind::Hls] {
        viewers.push((kind, open(&cluster, Page::Ours, kind, "http").await?));
    }
    let before = all_settled(&cluster, &viewers).await?;

    let node = cluster.node_mut(&late)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await?;
    wait_for(
        "one player to move",
        DRAIN_TIMEOUT,
        async || -> Result<()> {
            let (one, other) = (viewers[0].1.sample().await?, viewers[1].1.sample().await?);
            ensure!(one.node != other.node, "{one:?} {other:?}");
            Ok(())
        },
    )
    .await?;

    for ((_, viewer), (_, before)) in viewers.iter().zip(before) {
        viewer.wait_playing().await?;
        let after = viewer.sample().await?;
        ensure!(after.freezes.len() == before.freezes.len(), "{after:?}");
    }
    Ok(())
}

/// Tests web players while a node is added and the camera's ingestion node is drained.
///
/// The camera publishes directly to its node, so the drain disconnects it. In redirect mode, that
/// also disconnects all of its viewers.
async fn nodes_come_and_go(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .pulled([CameraKind::H264])
        .settings(Settings::demo().redirecting());
    let (mut cluster, balancer) = balanced(builder.server(server), &[]).await?;
    let late = NodeId::new("dist-2")?;
    let node = cluster.node_mut(&late)?;
    node.agent.process.kill();
    node.server.process.kill();

    let _camera = Publisher::start(&cluster.pulled[0], cluster.balancer.ingest, &cluster.logs())?;
    let owner = wait_for_owner(&cluster, None).await?;
    let mut viewers = Vec::new();
    for kind in [Kind::WebRtc, Kind::Hls] {
        viewers.push((kind, open(&cluster, Page::Ours, kind, "http").await?));
    }

    let was = all_settled(&cluster, &viewers).await?;
    let node = cluster.node_mut(&late)?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.restart_agent().await?;
    cluster.wait_in_service(&late, DRAIN_TIMEOUT).await?;
    balancer.wait_open(&[late]).await?;

    let now = all_settled(&cluster, &viewers).await?;
    for ((before, shown), (after, seen)) in was.iter().zip(&now) {
        ensure!(
            before == after && shown.freezes.len() == seen.freezes.len(),
            "a joining node affected the viewer: {seen:?}"
        );
    }

    let record = drain::run(&cluster.node(&owner)?.agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    wait_for_owner(&cluster, Some(&owner)).await?;
    wait_all_reconnected(
        &cluster,
        &viewers,
        &now,
        "on a page with our script, its camera's ingestion node drained",
    )
    .await
}

async fn watched(server: ServerBinary, rounds: usize, crashes: usize) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let (mut cluster, balancer) = balanced(fleet(server, DRAIN), &[]).await?;
    let pages = [
        (Page::Ours, Kind::WebRtc),
        (Page::Ours, Kind::Hls),
        (Page::Address, Kind::WebRtc),
        (Page::Address, Kind::Hls),
        (Page::MediaMtx, Kind::WebRtc),
        (Page::MediaMtx, Kind::Hls),
        (Page::Other, Kind::Hls),
    ];
    let named = std::env::var("MTXFLEET_PLAYER_PAGES").unwrap_or_default();

    for (page, kind) in pages {
        let is_meant = |name| name == format!("{page:?}") || name == format!("{page:?}-{kind:?}");
        if !named.is_empty() && !named.split(',').any(is_meant) {
            continue;
        }

        let is_ours = page.has_our_script();
        let viewer = open(&cluster, page, kind, "http").await?;
        let mut drained = Vec::new();
        let mut baseline = Vec::new();
        let mut killed = Vec::new();
        for round in 0..rounds {
            drained.push(drained_under(&cluster, &balancer, page, kind, &viewer).await?);
            // As a baseline, record the longest gap between frames since the drain began. It
            // excludes the gap at the switch between nodes.
            baseline.push(viewer.sample().await?.longest_gap);
            if round < crashes {
                killed.push(killed_under(&mut cluster, &balancer, page, kind, &viewer).await?);
            }
        }

        killed.sort_by(f64::total_cmp);
        let limit = if killed.len() < MIN_CRASHES_FOR_P95 {
            MAX_FREEZE
        } else {
            MAX_P95_FREEZE + keyframes(kind)
        };
        ensure!(
            !is_ours || percentile(&killed, 0.95) <= limit,
            "{kind:?}, killed: {killed:?}"
        );

        drained.sort_by(f64::total_cmp);
        ensure!(
            !is_ours
                || rounds < MIN_ROUNDS_FOR_MEDIAN
                || percentile(&drained, 0.5) <= MAX_UNNOTICED_GAP,
            "{kind:?}, drained: {drained:?}"
        );

        notes::ran(&format!(
            "{page:?}, {kind:?}: gap at the node switch in a drain {}, longest other gap {}, \
             freeze after a kill {}",
            spread(drained),
            spread(baseline),
            spread(killed)
        ));
        if is_ours {
            leaves(&cluster, page, kind, &viewer).await?;
        }
    }

    Ok(())
}

/// Checks that closing the player ends its sessions, so that a later drain disconnects no viewer.
async fn leaves(cluster: &TestCluster, page: Page, kind: Kind, viewer: &Viewer) -> Result<()> {
    let node = node_of(cluster, page, kind, viewer).await?;
    viewer.run("player.close();").await?;
    wait_for(
        "all sessions to end",
        DRAIN_TIMEOUT,
        async || -> Result<()> {
            let left = sessions(cluster, kind).await?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        },
    )
    .await?;

    let agent = &cluster.node(&node)?.agent;
    let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(
        record.outcome == DrainOutcome::Completed && record.viewers_disconnected == 0,
        "{record:#?}"
    );

    agent
        .undrain()
        .await?
        .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    cluster.wait_in_service(&node, TIMEOUT).await
}

async fn through_tls_without_udp(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let directory = tempfile::tempdir()?;
    let certificate = certificate(directory.path())?;
    let options = [
        "--certificate",
        certificate.to_str().context("the path is not UTF-8")?,
    ];
    let (mut cluster, balancer) = balanced(fleet(server, DRAIN), &options).await?;
    let nodes: Vec<NodeId> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();

    for node in &nodes {
        disable_udp(&mut cluster, node).await?;
    }
    for node in &nodes {
        cluster.wait_in_service(node, DRAIN_TIMEOUT).await?;
    }

    balancer.wait_open(&nodes).await?;
    for kind in [Kind::WebRtc, Kind::Hls] {
        let viewer = open(&cluster, Page::Ours, kind, "https").await?;
        let drained = drained_under(&cluster, &balancer, Page::Ours, kind, &viewer).await?;
        notes::ran(&format!(
            "{kind:?} over TLS without UDP: a gap of {drained:.2} s in a drain"
        ));
    }
    Ok(())
}

/// Reconfigures the node's server to send WebRTC media over TCP only.
async fn disable_udp(cluster: &mut TestCluster, node: &NodeId) -> Result<()> {
    let file = cluster.directory().join(node.as_str()).join("mediamtx.yml");
    let server = &mut cluster.node_mut(node)?.server;
    let media = server
        .at
        .web
        .context("the web ports are not enabled")?
        .media;
    let line =
        |transport: &str, address: &str| format!("webrtcLocal{transport}Address: \"{address}\"");
    let text = std::fs::read_to_string(&file)?;
    let udp = line("UDP", &media.to_string());
    let tcp = line("TCP", "");

    ensure!(text.contains(&udp) && text.contains(&tcp), "{text}");
    // MediaMTX accepts WebRTC over TCP only on an address that is assigned to an interface.
    let text = text
        .replace(&udp, &line("UDP", ""))
        .replace(&tcp, &line("TCP", "127.0.0.1:0"));
    std::fs::write(&file, text)?;
    server.process.restart()?;
    server.wait_ready().await
}

/// Generates a self-signed certificate and its key in one file.
fn certificate(directory: &Path) -> Result<PathBuf> {
    let make = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 2 -subj \
         /CN=live.example -keyout tls.key -out tls.crt";
    let made = Command::new(programs::find("openssl")?)
        .args(make.split(' '))
        .current_dir(directory)
        .output()?;
    ensure!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );

    let both = directory.join("live.pem");
    std::fs::write(
        &both,
        [
            std::fs::read(directory.join("tls.crt"))?,
            std::fs::read(directory.join("tls.key"))?,
        ]
        .concat(),
    )?;
    Ok(both)
}

async fn open(cluster: &TestCluster, page: Page, kind: Kind, scheme: &str) -> Result<Viewer> {
    let web = cluster
        .balancer
        .web
        .clone()
        .context("the test cluster has no web frontends")?;
    let hls = format!("{scheme}://{}", web.hls.bind);
    let whep = format!("{scheme}://{}", web.whep.bind);
    let ours = async |options: String| {
        // No authentication is needed here, but the Authorization header makes the browser send a
        // CORS preflight for each request.
        let text = format!(
            "<!doctype html><div id=box><video muted></video></div><script src={hls}/cam1/hls.min.js></script>\
             <script src={hls}/mtxfleet/player.js></script><pre id=message></pre><script>\
             player = mtxfleet.play(box, {{ headers: {{ Authorization: 'Bearer nobody' }}, {options} }});\
             player.open = function () {{\
                 const {{ session, ended, isLeft }} = this.leg ?? {{ session: {{}} }};\
                 message.textContent += `after ${{session.node}}: ${{ended ?? (isLeft ? 'it leaves' : 'it stands still')}}\\n`;\
                 Object.getPrototypeOf(this).open.call(this);\
             }}</script>"
        );

        served(text).await
    };

    let url = match (page, kind) {
        (Page::Address, Kind::Hls) => format!("{hls}/cam1/"),
        (Page::Address, Kind::WebRtc) => format!("{whep}/cam1/"),
        (Page::MediaMtx, Kind::Hls) => format!("{hls}/cam1/?page=mediamtx"),
        (Page::MediaMtx, Kind::WebRtc) => format!("{whep}/cam1/?page=mediamtx"),
        (Page::Ours, Kind::Hls) => ours(format!("hls: '{hls}/cam1/index.m3u8', Hls")).await?,
        (Page::Ours, Kind::WebRtc) => ours(format!("whep: '{whep}/cam1/whep'")).await?,
        (Page::Other, Kind::Hls) => served(of_the_guide(&hls)?).await?,
        (_, kind) => anyhow::bail!("{page:?} does not play {kind:?}"),
    };
    Viewer::watch(
        &format!("{page:?}-{}-{scheme}", kind.name()),
        &url,
        cluster.directory(),
        &cluster.logs(),
    )
    .await
}

/// Returns the example page for third-party players from `docs/connect/browsers.md`.
fn of_the_guide(hls: &str) -> Result<String> {
    let guide = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/connect/browsers.md"
    ))?;
    let (_, rest) = guide
        .split_once("## Other players")
        .context("no such section")?;
    let (_, rest) = rest.split_once("```html\n").context("it has no page")?;
    let (page, _) = rest.split_once("```").context("it has no end")?;
    ensure!(page.contains("https://live.example:8888"), "{page}");

    let page = page.replace("https://live.example:8888", hls);
    Ok(format!(
        "<!doctype html><script \
         src={hls}/cam1/hls.min.js></script><script>{PLAYS_HLS}</script>{page}"
    ))
}

/// Emulates the native HLS playback of iPhones.
const PLAYS_HLS: &str = "{
    const own = Object.getOwnPropertyDescriptor(HTMLMediaElement.prototype, 'src');
    let hls, failed;
    const set = function (url) {
        if (url.startsWith('blob:')) return own.set.call(this, url);
        hls?.destroy();
        [hls, failed] = [new Hls(), null];
        hls.on(Hls.Events.ERROR, (_, { fatal, details }) => { if (fatal) failed = details; });
        hls.loadSource(url);
        hls.attachMedia(this);
    };
    Object.defineProperty(HTMLMediaElement.prototype, 'src', { ...own, set });
    Object.defineProperty(HTMLMediaElement.prototype, 'error', { get: () => failed });
}";

/// Serves a page from a separate origin until the test ends, and returns its URL.
async fn served(text: String) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    let pages = Router::new().route("/", get(async move || Html(text)));
    tokio::spawn(async move { drop(axum::serve(listener, pages).await) });
    Ok(url)
}

/// Returns the node from which the viewer is playing.
async fn node_of(cluster: &TestCluster, page: Page, kind: Kind, viewer: &Viewer) -> Result<NodeId> {
    let mut found = None;
    wait_for("one session", DRAIN_TIMEOUT, async || -> Result<()> {
        let seen = viewer.sample().await?;
        ensure!(seen.since_last_frame < 0.5, "{seen:?}");
        found = match page {
            Page::Ours | Page::Address => seen.node.as_deref().map(NodeId::new).transpose()?,
            // Sessions of earlier pages may linger for a while, so wait until only one remains.
            Page::MediaMtx | Page::Other => match &sessions(cluster, kind).await?[..] {
                [one] => Some(one.node.clone()),
                others => anyhow::bail!("{others:?}"),
            },
        };
        found.is_some().then_some(()).context("it does not play")
    })
    .await?;

    found.context("nothing was observed")
}

/// Drains the viewer's node and returns the gap in playback, in seconds.
async fn drained_under(
    cluster: &TestCluster,
    balancer: &FleetBalancer,
    page: Page,
    kind: Kind,
    viewer: &Viewer,
) -> Result<f64> {
    let node = node_of(cluster, page, kind, viewer).await?;
    viewer.reset_longest_gap().await?;
    let before = viewer.sample().await?;
    let agent = &cluster.node(&node)?.agent;
    let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");

    let seen = plays_elsewhere(cluster, page, kind, viewer, &node).await?;
    agent
        .undrain()
        .await?
        .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;
    cluster.wait_in_service(&node, TIMEOUT).await?;
    balancer.wait_open(&[node]).await?;

    let after = viewer.sample().await?;
    ensure!(
        after.node == seen.node && after.freezes.len() == seen.freezes.len(),
        "a returning node interrupted playback: {after:?}"
    );

    let stood = freeze_seconds(&seen, &before);
    if !page.has_our_script() {
        ensure!(
            seen.freezes.len() <= before.freezes.len() + 1,
            "interrupted twice: {before:?} {seen:?}"
        );
        return Ok(stood);
    }

    let changes = &seen.changes[before.changes.len()..];
    // A busy machine causes gaps of its own, so allow more than `MAX_UNNOTICED_GAP` for a single
    // round.
    let unseen = MAX_UNNOTICED_GAP.max(seen.longest_gap).max(0.25);
    ensure!(
        stood == 0.0 && matches!(changes, [one] if *one < unseen),
        "{kind:?}, drained: {before:?} {seen:?}"
    );
    Ok(changes[0])
}

async fn killed_under(
    cluster: &mut TestCluster,
    balancer: &FleetBalancer,
    page: Page,
    kind: Kind,
    viewer: &Viewer,
) -> Result<f64> {
    let node = node_of(cluster, page, kind, viewer).await?;
    let before = viewer.sample().await?;
    let victim = cluster.node_mut(&node)?;
    victim.server.process.kill();
    victim.agent.process.kill();

    let seen = plays_elsewhere(cluster, page, kind, viewer, &node).await?;
    let victim = cluster.node_mut(&node)?;
    victim.server.process.restart()?;
    victim.restart_agent().await?;
    cluster.wait_in_service(&node, DRAIN_TIMEOUT).await?;
    balancer.wait_open(&[node]).await?;
    Ok(freeze_seconds(&seen, &before))
}

/// Returns the total freeze time in seconds since `before`. `abs` turns the -0.0 of an empty sum
/// into 0.0.
fn freeze_seconds(seen: &PlaybackState, before: &PlaybackState) -> f64 {
    seen.freezes[before.freezes.len()..]
        .iter()
        .sum::<f64>()
        .abs()
}

async fn plays_elsewhere(
    cluster: &TestCluster,
    page: Page,
    kind: Kind,
    viewer: &Viewer,
    left: &NodeId,
) -> Result<PlaybackState> {
    let since = Instant::now();
    while node_of(cluster, page, kind, viewer).await? == *left {
        ensure!(
            since.elapsed() < DRAIN_TIMEOUT,
            "{page:?} still plays from {left}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    viewer.wait_playing().await?;
    viewer.sample().await
}

fn spread(mut seconds: Vec<f64>) -> String {
    seconds.sort_by(f64::total_cmp);
    let [half, p95, all] = [0.5, 0.95, 1.0].map(|share| percentile(&seconds, share));
    format!(
        "{half:.2} s (p95 {p95:.2} s, longest {all:.2} s, {} times)",
        seconds.len()
    )
}

/// Returns a percentile of the sorted values. `share` is between 0 and 1.
fn percentile(seconds: &[f64], share: f64) -> f64 {
    seconds[((seconds.len() - 1) as f64 * share).round() as usize]
}
