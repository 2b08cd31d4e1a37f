//! Captures the traffic between the nodes of a fleet with `cluster.strict` during normal operation,
//! drains and a crash. It checks that no credentials or video are sent unencrypted.

use std::collections::HashSet;

use base64::engine::general_purpose::STANDARD;
use mtxfleet_tests::cluster::capture::Capture;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::operator;

use super::*;

/// The length of the video fragments that are searched for in the captured traffic.
const PIECE: usize = 24;

/// Checks that no credentials or video pass between nodes unencrypted. `tls` is the value of
/// `cluster.tls`, and may be `all` only if the server supports HLS and WebRTC.
pub async fn nothing_secret_is_sent_in_cleartext(
    server: ServerBinary,
    tls: &'static str,
) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let settings = Settings {
        more: access("")?,
        relaying: vec!["dist-2"],
        tls: Some(tls),
        ..Settings::demo()
    };
    let cluster = TestCluster::builder()
        .ingestion(2)
        .settings(settings)
        .server(server);
    let mut cluster = if tls == "all" {
        cluster.web().common_ports()
    } else {
        cluster
    }
    .start()
    .await?;

    let nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
    let agents = Loopback::next().port()?;
    let balancer = FleetBalancer::start_with(
        "lb-1",
        &cluster,
        &nodes,
        &["--agents-bind", &agents.to_string()],
    )
    .await?;
    let mut addresses = vec![balancer.ingest];
    for node in &cluster.nodes {
        let at = node.server.at;
        let gossip = node
            .agent
            .member()
            .await?
            .facts
            .context("it has some")?
            .gossip
            .parse()?;
        addresses.extend([at.rtsp, at.rtsps, node.agent.http, node.agent_check, gossip]);
        addresses.extend(at.web.iter().flat_map(|web| [web.hls, web.whep]));
    }

    let capture = match Capture::start(addresses) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            notes::skipped(
                "a capture of the traffic between nodes",
                "it needs root or CAP_NET_RAW",
            );
            return Ok(());
        }
        capture => capture?,
    };

    let camera = Camera::start(
        "cam1",
        CameraKind::H264,
        &with_credentials(balancer.ingest, CAMERA),
        &cluster.logs(),
    )?;
    cluster.cameras.push(camera);
    cluster.wait_cameras_flow().await?;

    let viewer = ReconnectingReader::start(&format!(
        "rtsp://{}/cam1",
        with_credentials(balancer.live, VIEWER)
    ));
    let credentials = Some(Credentials {
        user: VIEWER.0.to_owned(),
        password: VIEWER.1.to_owned(),
    });
    let url = format!("rtsp://{}", balancer.live);
    let agents = vec![format!("http://{agents}")];

    // Go through the balancer, because a worker that connects to nodes directly uses plain RTSP.
    let config = StreamConfig {
        url,
        agents,
        credentials,
        via: mtxfleet_ai_client::Via::StableUrl,
        ..cluster.worker_config("worker-1", "cam1")
    };
    let worker = Worker::open(config).await?;
    let wait_for_frames = async || -> Result<()> {
        more_frames(&worker).await?;
        receives(&viewer).await
    };

    wait_for_frames().await?;
    if let Some([hls, whep]) = balancer.players {
        let mut player = HlsViewer::at(
            format!("http://{}/cam1/index.m3u8", with_credentials(hls, VIEWER)),
            client().clone(),
        );
        wait_for("HLS to play", TIMEOUT, async || player.first().await).await?;

        let offer = client()
            .post(format!("http://{whep}/cam1/whep"))
            .basic_auth(VIEWER.0, Some(VIEWER.1));
        offer
            .header("content-type", "application/sdp")
            .body(OFFER)
            .send()
            .await?
            .error_for_status()?;
    }

    // Drain each distribution node through another node's agent, so that both redirected and
    // relayed pulls occur.
    let token = cluster.token.clone();
    let agent = cluster.nodes[0].agent.url();
    for node in ["dist-1", "dist-2", "dist-3"] {
        for args in [
            &["drain", node, "--wait", "--within", "5s"][..],
            &["undrain", node],
        ] {
            let (is_done, output) =
                operator::mtxfleet(&token, &[args, &["--agent", &agent]].concat()).await?;
            ensure!(is_done, "{output}");
        }
        wait_for_frames().await?;
    }

    // A crash makes the worker fetch recordings, which travel between agents and through the
    // balancer.
    for (node, _) in cluster.legs().await?.into_iter().take(1) {
        cluster.node_mut(&node)?.server.process.kill();
    }

    wait_for_frames().await?;
    let seen = worker.stop().await;
    let watched = viewer.stop().await;
    ensure!(
        seen.failed.is_none() && seen.discontinuities.is_empty(),
        "{:?} {:?}",
        seen.failed,
        seen.discontinuities
    );
    ensure!(watched.ends.is_empty(), "{:?}", watched.ends);

    let (outside, inside): (Vec<_>, Vec<_>) = capture
        .stop()
        .into_iter()
        .partition(|((to, _), _)| *to == balancer.ingest);
    let of_camera: Vec<u8> = outside.into_iter().flat_map(|(_, sent)| sent).collect();
    let is_varied = |piece: &&[u8]| piece.iter().collect::<HashSet<_>>().len() > PIECE - 4;
    let fragments: HashSet<&[u8]> = of_camera
        .chunks_exact(PIECE)
        .skip(200)
        .filter(is_varied)
        .collect();
    let basic = |(user, password): (&str, &str)| STANDARD.encode(format!("{user}:{password}"));
    let has = |sent: &[u8], text: &str| String::from_utf8_lossy(sent).contains(text);

    ensure!(
        has(&of_camera, &basic(CAMERA)) && fragments.len() > 100,
        "the capture does not even contain the camera's unencrypted traffic"
    );

    let secrets = [
        &basic(CAMERA),
        &basic(VIEWER),
        &token,
        &cluster.worker_token(),
        "uthorization: B",
        "mtxfleet-login",
    ];
    let mut captured_bytes = 0;

    // Skip sessions with `?warm=` in their URL. In those, an agent reads from its own MediaMTX to
    // open a stream before viewers arrive.
    for ((to, _), sent) in inside
        .iter()
        .filter(|(_, sent)| !has(&sent[..sent.len().min(200)], "?warm="))
    {
        let begin = String::from_utf8_lossy(&sent[..sent.len().min(200)]);
        ensure!(
            !secrets.iter().any(|secret| has(sent, secret)),
            "credentials are sent unencrypted to {to}: {begin}"
        );
        ensure!(
            !sent
                .windows(PIECE)
                .take(50_000)
                .any(|piece| fragments.contains(piece)),
            "video is sent unencrypted through {to}: {begin}"
        );

        captured_bytes += sent.len();
    }

    ensure!(
        captured_bytes > of_camera.len(),
        "only {captured_bytes} bytes were captured"
    );

    notes::ran(&format!(
        "a capture of the traffic between nodes: no cleartext in {captured_bytes} bytes"
    ));
    Ok(())
}
