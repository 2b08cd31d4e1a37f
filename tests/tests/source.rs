//! Tests relay mode, which is the default of `distribution.source`. When a stream moves to another
//! owner, viewers on a relaying node must not notice.

mod protocols;
mod restarts;
mod sigterm;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::Process;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::web_viewer::{HlsViewer, WebSession, browser, sessions};
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::compare::{Arrival, compare};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader, SeenPacket};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{CameraEnd, DrainOutcome, NodeId};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of frames that a reader must receive before and after each event.
const SETTLE_FRAMES: usize = 50;

const CAMERAS: [&str; 2] = ["cam1", "cam2"];

fn id(text: &str) -> NodeId {
    NodeId::new(text).expect("an id")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relaying_node_hides_an_ingestion_drain_on_mediamtx() {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    match found.expect("MEDIAMTX_BIN works, when it is set") {
        Ok(server) => relaying_node_hides_an_ingestion_drain(server, true).await,
        Err(reasons) => {
            notes::skipped(
                "viewers (RTSP, HLS, WebRTC) on a relaying node with the real MediaMTX",
                &reasons.join("; "),
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relaying_node_hides_an_ingestion_drain_on_the_mock() {
    relaying_node_hides_an_ingestion_drain(server_binary::find_mock().expect("built"), false).await;
}

/// Checks that viewers of a relaying node do not notice an ingestion node's drain. `dist-1` relays,
/// and `dist-2` redirects to the owner for comparison.
async fn relaying_node_hides_an_ingestion_drain(server: ServerBinary, web: bool) {
    let _turn = cluster::turn().await;
    let settings = Settings {
        relaying: vec!["dist-1"],
        ..Settings::demo()
    };
    let kinds = [CameraKind::H264, CameraKind::H264WithAudio];
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .pulled(kinds)
        .settings(settings)
        .server(server);
    let builder = if web { builder.web() } else { builder };
    let mut cluster = builder.start().await.expect("the fleet starts");
    let old = id("ingest-1");
    let new = id("ingest-2");

    for camera in CAMERAS {
        cluster
            .pull(&old, camera)
            .await
            .expect("the request is accepted");
    }

    let mut references = Vec::new();
    for camera in CAMERAS {
        cluster
            .wait_owned(camera, &old, TIMEOUT)
            .await
            .expect("the stream is flowing");
        references.push(
            cluster
                .record_camera(camera)
                .await
                .expect("the camera accepts readers"),
        );
    }

    wait_for("the cameras' frames", TIMEOUT, async || {
        if references.iter().all(ReconnectingReader::receives) {
            Ok(())
        } else {
            Err("some cameras have sent no frames")
        }
    })
    .await
    .expect("the cameras send frames");

    let on = cluster.server.kind.to_string();
    let plain = CAMERAS.map(|camera| PlainReader::start(&url(&cluster, "dist-1", camera)));
    let packets = PacketReader::start_packets(&url(&cluster, "dist-1", "cam2"));
    let control = ReconnectingReader::start(&url(&cluster, "dist-2", "cam1"));
    let web_viewers = if web {
        Some(WebViewers::start(&cluster).expect("a browser"))
    } else {
        None
    };
    for reader in &plain {
        assert!(
            reader.wait_for(SETTLE_FRAMES, TIMEOUT).await,
            "{:?}\n{}",
            reader.ended(),
            log(&cluster, "dist-1")
        );
    }

    wait_for("the control", TIMEOUT, async || {
        if control.receives() {
            Ok(())
        } else {
            Err("nothing")
        }
    })
    .await
    .expect("read");
    if let Some(web_viewers) = &web_viewers {
        web_viewers
            .wait_for_progress()
            .await
            .expect("HLS and WebRTC play");
    }

    let before = all_sessions(&cluster).await.expect("the request succeeds");

    let agent = &cluster.node(&old).expect("it exists").agent;
    let view = drain::request(agent, "test")
        .await
        .expect("the request is accepted");
    for camera in CAMERAS {
        cluster
            .pull(&new, camera)
            .await
            .expect("the request is accepted");
    }

    let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
        .await
        .expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");
    assert!(
        record
            .cameras
            .iter()
            .all(|camera| camera.how == CameraEnd::At(new.clone())),
        "{record:#?}"
    );
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );

    for reader in &plain {
        let more = reader.frames().len() + SETTLE_FRAMES;
        assert!(
            reader.wait_for(more, TIMEOUT).await,
            "{:?}\n{}",
            reader.ended(),
            log(&cluster, "dist-1")
        );
    }

    if let Some(web_viewers) = &web_viewers {
        web_viewers
            .wait_for_progress()
            .await
            .expect("HLS and WebRTC keep playing");
    }

    assert_eq!(
        ids(&all_sessions(&cluster).await.expect("the request succeeds")),
        ids(&before),
        "the same sessions as before"
    );
    assert!(
        control.disconnects() > 0,
        "the reader on the redirecting node was not disconnected, so the test proves nothing"
    );

    let (proven, unproven, lost) = relay_counters(&cluster)
        .await
        .expect("the request succeeds");
    assert!(
        proven >= CAMERAS.len() as u64 && (unproven, lost) == (0, 0),
        "{proven} {unproven} {lost}"
    );

    assert_continuous(&packets.stop().await);
    let seconds: f64 = record.phases.iter().map(|phase| phase.seconds).sum();
    for ((camera, reader), reference) in CAMERAS.iter().zip(plain).zip(references) {
        let ended = Instant::now();
        assert_eq!(reader.ended(), None, "the reader was disconnected");
        let frames: Vec<Arrival> = reader.stop().await.into_iter().map(Arrival::from).collect();
        assert!(reference.receives(), "the camera must still be sending");

        let found = compare(
            &reference.stop_when_caught_up([&frames]).await.arrivals,
            &frames,
            ended,
        )
        .expect("the frames can be compared");
        assert!(
            found.is_perfect(),
            "{camera}: {found:#?}\n{}",
            log(&cluster, "dist-1")
        );

        let sent = found.sent;
        let received = found.received;
        let pause = found.longest_pause_ms;
        notes::ran(&format!(
            "a plain reader of {camera} on a relaying node, ingestion drain of {seconds:.1} s, \
             {on}: {sent} sent, {received} received, 0 lost, longest pause {pause} ms; a \
             redirected reader is disconnected"
        ));
    }

    kill_owner(&mut cluster, web_viewers.as_ref()).await;
}

/// Returns the drained node to service, waits until it owns its cameras again, and then kills its
/// MediaMTX.
async fn kill_owner(cluster: &mut TestCluster, web_viewers: Option<&WebViewers>) {
    let old = id("ingest-1");
    cluster
        .node(&old)
        .expect("there")
        .agent
        .undrain()
        .await
        .expect("answered")
        .expect("the node returns to service");
    cluster
        .wait_in_service(&old, TIMEOUT)
        .await
        .expect("in service");

    let reader = PlainReader::start(&url(cluster, "dist-1", "cam1"));
    assert!(
        reader.wait_for(SETTLE_FRAMES, TIMEOUT).await,
        "{:?}",
        reader.ended()
    );

    let api = cluster.node(&old).expect("it exists").server.at.api;
    wait_for(
        "the relay to return to the previous owner",
        TIMEOUT,
        async || -> Result<()> {
            for camera in CAMERAS
                .iter()
                .take(if web_viewers.is_some() { 2 } else { 1 })
            {
                ensure!(
                    !sessions(api, "rtspsessions", camera).await?.is_empty(),
                    "the relay is not reading {camera} from the owner"
                );
            }
            Ok(())
        },
    )
    .await
    .expect("the relay also switches outside a drain");

    let before = all_sessions(cluster).await.expect("the request succeeds");
    cluster
        .node_mut(&old)
        .expect("it exists")
        .server
        .process
        .kill();

    let more = reader.frames().len() + SETTLE_FRAMES;
    assert!(
        reader.wait_for(more, TIMEOUT).await,
        "{:?}\n{}",
        reader.ended(),
        log(cluster, "dist-1")
    );

    if let Some(web_viewers) = web_viewers {
        web_viewers
            .wait_for_progress()
            .await
            .expect("HLS and WebRTC keep playing");
    }

    assert_eq!(
        ids(&all_sessions(cluster).await.expect("the request succeeds")),
        ids(&before),
        "the same sessions as before"
    );

    let frames = reader.stop().await;
    let pause = frames
        .windows(2)
        .map(|pair| pair[1].at - pair[0].at)
        .max()
        .unwrap_or_default();
    notes::ran(&format!(
        "an owner killed, as seen on a relaying node: no viewer disconnected, {} ms without a \
         frame",
        pause.as_millis()
    ));
}

/// Starts a fleet with default settings, in which `ingest-1` pulls `cam1` and `dist-1` serves it.
async fn default_fleet(server: ServerBinary) -> Result<TestCluster> {
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(1)
        .redis(None)
        .pulled([CameraKind::H264WithAudio]);
    let cluster = builder.server(server).web().start().await?;
    cluster.pull(&id("ingest-1"), "cam1").await?;
    cluster.wait_owned("cam1", &id("ingest-1"), TIMEOUT).await?;
    Ok(cluster)
}

/// Drains the camera's ingestion node in a [`default_fleet`]. Checks that the relay on `dist-1`
/// verified its switch to the new owner as seamless, and lost no packets.
async fn drain_owner(cluster: &TestCluster) -> Result<()> {
    let agent = &cluster.node(&id("ingest-1"))?.agent;
    let view = drain::request(agent, "test").await?;
    cluster.pull(&id("ingest-2"), "cam1").await?;
    let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");

    wait_for("the relay's counters", TIMEOUT, async || -> Result<()> {
        let counters = relay_counters(cluster).await?;
        ensure!(
            matches!(counters, (1.., 0, 0)),
            "proven, unproven, lost: {counters:?}"
        );
        Ok(())
    })
    .await
    .with_context(|| log(cluster, "dist-1"))
}

/// An HLS player and a browser that uses WebRTC, both watching on `dist-1`.
#[derive(Debug)]
struct WebViewers {
    server: std::net::SocketAddr,
    hls: HlsViewer,
    chromium: Option<Process>,
}

impl WebViewers {
    fn start(cluster: &TestCluster) -> Result<Self> {
        let at = cluster.node(&id("dist-1"))?.server.at;
        let web = at.web.expect("the web ports are enabled");
        let chromium = match programs::find("chromium") {
            Ok(_) => Some(browser(
                web.whep,
                "cam1",
                cluster.directory(),
                &cluster.logs(),
            )?),
            Err(why) => {
                notes::skipped("a WebRTC viewer on a relaying node", &why.to_string());
                None
            }
        };

        Ok(Self {
            server: at.api,
            hls: HlsViewer::start(web.hls, "cam1"),
            chromium,
        })
    }

    /// Waits until the HLS player has three more segments and the browser has been sent more data.
    async fn wait_for_progress(&self) -> Result<()> {
        let segments = self.hls.progress().segments;
        let sent = self.sent().await?;
        wait_for(
            "HLS and WebRTC to make progress",
            TIMEOUT,
            async || -> Result<()> {
                let hls = self.hls.progress();
                ensure!(
                    hls.ended.is_none() && hls.segments >= segments + 3,
                    "{hls:?}, {segments} before"
                );

                let now = self.sent().await?;
                ensure!(
                    self.chromium.is_none() || now > sent + 10_000,
                    "{now} bytes to the browser, {sent} before"
                );
                Ok(())
            },
        )
        .await
    }

    async fn sent(&self) -> Result<u64> {
        Ok(sessions(self.server, "webrtcsessions", "cam1")
            .await?
            .iter()
            .map(|session| session.sent)
            .sum())
    }
}

/// Returns the sessions of all protocols on the relaying node.
async fn all_sessions(cluster: &TestCluster) -> Result<Vec<WebSession>> {
    let at = cluster.node(&id("dist-1"))?.server.at;
    let mut all = Vec::new();
    for camera in CAMERAS {
        all.extend(sessions(at.api, "rtspsessions", camera).await?);
        if at.web.is_some() {
            all.extend(sessions(at.api, "hlssessions", camera).await?);
            all.extend(sessions(at.api, "webrtcsessions", camera).await?);
        }
    }
    Ok(all)
}

fn ids(sessions: &[WebSession]) -> BTreeSet<&str> {
    sessions.iter().map(|session| session.id.as_str()).collect()
}

/// Returns three metrics of the relay on `dist-1`: source switches that it verified as seamless,
/// switches that it could not verify, and lost packets.
async fn relay_counters(cluster: &TestCluster) -> Result<(u64, u64, u64)> {
    let url = format!("http://{}/metrics", cluster.node(&id("dist-1"))?.agent.http);
    let text = client()
        .get(url)
        .send()
        .await?
        .error_for_status()?
        .text()
        .await?;
    let value = |name: &str| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .and_then(|value| value.trim().parse::<f64>().ok());
        line.map(|value| value as u64)
            .with_context(|| format!("no {name} in\n{text}"))
    };

    let handovers = "mtxfleet_relay_handovers_total";
    Ok((
        value(&format!("{handovers}{{proven=\"true\"}}"))?,
        value(&format!("{handovers}{{proven=\"false\"}}"))?,
        value("mtxfleet_relay_lost_packets_total")?,
    ))
}

/// Asserts that each track has a single SSRC, and that no sequence number is skipped or repeated.
fn assert_continuous(packets: &[SeenPacket]) {
    let tracks: BTreeSet<usize> = packets.iter().map(|packet| packet.track).collect();
    assert_eq!(tracks.len(), 2, "a video track and an audio track");
    for track in tracks {
        let of_track: Vec<&SeenPacket> = packets
            .iter()
            .filter(|packet| packet.track == track)
            .collect();
        for pair in of_track.windows(2) {
            assert_eq!(pair[1].ssrc, pair[0].ssrc);
            assert_eq!(pair[1].sequence, pair[0].sequence.wrapping_add(1));
            let step = pair[1]
                .rtp_timestamp
                .wrapping_sub(pair[0].rtp_timestamp)
                .cast_signed();
            // A video frame at 25 fps lasts 3600 ticks. An AAC frame lasts 1024 ticks, and one
            // packet holds several.
            assert!((0..=4 * 3_600).contains(&step), "{pair:?}");
        }
    }
}

fn url(cluster: &TestCluster, node: &str, stream: &str) -> String {
    format!(
        "rtsp://{}/{stream}",
        cluster.node(&id(node)).expect("it exists").server.at.rtsp
    )
}

fn log(cluster: &TestCluster, node: &str) -> String {
    cluster
        .node(&id(node))
        .expect("it exists")
        .agent
        .process
        .log_tail()
}
