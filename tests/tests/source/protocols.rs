//! Tests that, with default settings, a viewer of each protocol stays connected and gets every
//! frame when the camera's ingestion node is drained. None of these viewers reconnects.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::browser::Browser;
use mtxfleet_tests::cluster::camera::FRAME_RATE;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, address, programs};
use mtxfleet_tests::notes;
use serde_json::json;

use super::{SETTLE_FRAMES, default_fleet, drain_owner, id};
use crate::fleet::shared::viewers::real;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hls_viewer_gets_every_frame_in_an_ingestion_drain_on_mediamtx() -> Result<()> {
    let Some(server) = real("an HLS viewer in an ingestion drain").await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let cluster = default_fleet(server).await?;
    let hls = cluster
        .node(&id("dist-1"))?
        .server
        .at
        .web
        .context("the web ports are not enabled")?
        .hls;

    ffmpeg_gets_every_frame(&cluster, "HLS", &format!("http://{hls}/cam1/index.m3u8")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rtmp_viewer_gets_every_frame_in_an_ingestion_drain_on_mediamtx() -> Result<()> {
    let Some(server) = real("an RTMP viewer in an ingestion drain").await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let cluster = default_fleet(server).await?;
    let at = cluster.node(&id("dist-1"))?.server.at;
    let rtmp = std::net::SocketAddr::new(at.rtsp.ip(), address::common_port()?);
    let patch = client().patch(format!("http://{}/v3/config/global/patch", at.api));
    patch
        .json(&json!({ "rtmp": true, "rtmpAddress": rtmp }))
        .send()
        .await?
        .error_for_status()?;
    wait_for("the RTMP port", TIMEOUT, async || {
        tokio::net::TcpStream::connect(rtmp).await
    })
    .await?;
    ffmpeg_gets_every_frame(&cluster, "RTMP", &format!("rtmp://{rtmp}/cam1")).await
}

/// Plays the stream over WHEP, and records the RTP timestamp of each complete frame on its way to
/// the decoder.
const WHEP_SCRIPT: &str = "return (async () => {
    window.stamps = [];
    window.peer = new RTCPeerConnection({ encodedInsertableStreams: true });
    const { receiver } = peer.addTransceiver('video', { direction: 'recvonly' });
    const { readable, writable } = receiver.createEncodedStreams();
    const transform = (frame, out) => { stamps.push(frame.getMetadata().rtpTimestamp); out.enqueue(frame); };
    readable.pipeThrough(new TransformStream({ transform })).pipeTo(writable);
    const video = document.body.appendChild(document.createElement('video'));
    Object.assign(video, { muted: true, autoplay: true, srcObject: new MediaStream([receiver.track]) });
    await peer.setLocalDescription();
    const headers = { 'Content-Type': 'application/sdp' };
    const answer = await fetch('/cam1/whep', { method: 'POST', headers, body: peer.localDescription.sdp });
    await peer.setRemoteDescription({ type: 'answer', sdp: await answer.text() });
})()";

const DECODED_SCRIPT: &str = "return peer.getStats().then((stats) =>
    [...stats.values()].find((entry) => entry.type === 'inbound-rtp')?.framesDecoded ?? 0)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webrtc_viewer_gets_every_frame_in_an_ingestion_drain_on_mediamtx() -> Result<()> {
    let Some(server) = real("a WebRTC viewer in an ingestion drain").await else {
        return Ok(());
    };
    let _turn = cluster::turn_alone().await;
    let cluster = default_fleet(server).await?;
    let whep = cluster
        .node(&id("dist-1"))?
        .server
        .at
        .web
        .context("the web ports are not enabled")?
        .whep;

    // Any document of the server's origin will do, unless it plays the stream itself.
    let page = format!("http://{whep}/cam1/reader.js");
    let browser = Browser::open("whep", &page, cluster.directory(), &cluster.logs()).await?;
    browser.run(WHEP_SCRIPT).await?;

    let decodes = async || {
        let before = browser
            .run(DECODED_SCRIPT)
            .await?
            .as_u64()
            .unwrap_or_default();
        wait_for(
            "the browser to decode frames",
            TIMEOUT,
            async || -> Result<()> {
                let now = browser
                    .run(DECODED_SCRIPT)
                    .await?
                    .as_u64()
                    .unwrap_or_default();
                ensure!(
                    now >= before + SETTLE_FRAMES as u64,
                    "{now} frames, {before} before"
                );
                Ok(())
            },
        )
        .await
    };

    decodes().await?;
    browser.run("stamps.length = 0;").await?;
    drain_owner(&cluster).await?;
    decodes().await?;

    let mut stamps: Vec<u32> = serde_json::from_value(browser.run("return stamps;").await?)?;
    // A retransmission can complete a frame after its successor.
    let origin = stamps.first().context("no frames")?.wrapping_sub(90_000);
    stamps.sort_by_key(|stamp| stamp.wrapping_sub(origin));

    let gaps: Vec<_> = stamps
        .windows(2)
        .filter(|pair| pair[1].wrapping_sub(pair[0]) != 90_000 / FRAME_RATE)
        .collect();
    ensure!(
        gaps.is_empty(),
        "frames are missing or repeated between these timestamps: {gaps:?}"
    );

    notes::ran(&format!(
        "a WebRTC viewer in an ingestion drain: {} frames, 0 lost",
        stamps.len()
    ));
    Ok(())
}

async fn ffmpeg_gets_every_frame(cluster: &TestCluster, protocol: &str, url: &str) -> Result<()> {
    let mut camera = Checksums::start(
        cluster,
        "camera",
        &["-rtsp_transport", "tcp", "-i", &cluster.pulled[0].url()],
    )?;
    let mut viewer = Checksums::start(cluster, "viewer", &["-i", url])?;

    // The two ffmpeg readers each start at a keyframe, but not necessarily at the same one.
    viewer.wait_for_more().await?;
    camera.wait_for_more().await?;
    let first = camera.read().pop().context("no frames")?;

    // HLS is several seconds behind the camera.
    viewer.wait_for_frame(&first).await?;
    drain_owner(cluster).await?;
    camera.wait_for_more().await?;

    let sent = camera.read();
    let last = sent.last().context("no frames")?;
    viewer.wait_for_frame(last).await?;
    let sent: Vec<_> = sent.iter().skip_while(|frame| **frame != first).collect();
    let received = viewer.read();
    let received: Vec<_> = received
        .iter()
        .skip_while(|frame| **frame != first)
        .take(sent.len())
        .collect();
    let difference = (0..sent.len()).find(|number| received.get(*number) != Some(&sent[*number]));
    ensure!(
        difference.is_none(),
        "frame {difference:?} of {} is not the one that the camera sent",
        sent.len()
    );

    notes::ran(&format!(
        "an {protocol} viewer in an ingestion drain: {} frames, 0 lost",
        sent.len()
    ));
    Ok(())
}

/// An ffmpeg that writes a checksum of each frame's slices, which is the same in every container
/// format.
struct Checksums {
    process: Process,
    file: PathBuf,
}

impl Checksums {
    fn start(cluster: &TestCluster, name: &str, input: &[&str]) -> Result<Self> {
        let file = cluster.directory().join(format!("{name}.md5"));
        let output = "-an -c copy -bsf:v h264_mp4toannexb,filter_units=pass_types=1|5 -flush_packets 1 \
             -f framemd5";
        let spec = ProcessSpec::new(format!("checksums-{name}"), programs::find("ffmpeg")?)
            .args(["-nostdin", "-v", "warning"])
            .args(input.iter().copied().chain(output.split(' ')))
            .args([file.display().to_string()]);
        Ok(Self {
            process: spec.start(&cluster.logs())?,
            file,
        })
    }

    fn read(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        let frames = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n') && !line.starts_with('#'));
        frames
            .filter_map(|line| Some(line.split(',').nth(5)?.trim().to_owned()))
            .collect()
    }

    async fn wait_for_more(&mut self) -> Result<()> {
        let count = self.read().len() + SETTLE_FRAMES;
        self.wait_until(|frames| frames.len() >= count).await
    }

    async fn wait_for_frame(&mut self, frame: &String) -> Result<()> {
        self.wait_until(|frames| frames.contains(frame)).await
    }

    async fn wait_until(&mut self, is_done: impl Fn(&[String]) -> bool) -> Result<()> {
        wait_for(
            format!("frames at {}", self.process.name()),
            TIMEOUT,
            async || -> Result<()> {
                self.process.check_alive()?;
                let frames = self.read();
                ensure!(is_done(&frames), "{} frames", frames.len());
                Ok(())
            },
        )
        .await
    }
}
