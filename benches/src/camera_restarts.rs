//! Measures how long readers go without frames when a camera repeatedly disconnects for 0.2 s. It
//! covers workers and plain readers, at a redirected node and at a relaying node. The baseline is a
//! plain MediaMTX that pulls from another.
//!
//! `MTXFLEET_BENCH_RESTARTS` sets the number of restarts (default 100).

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::compare::Arrival;
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_tests::server_binary;
use mtxfleet_wire::{NodeId, Role};

use crate::ingestion::{Bare, FRAMES, KEYFRAMES, MARGIN, judge, recovery_time};
use crate::measurement::number;

/// The time in seconds within which a reader must receive frames again after its camera reconnects,
/// not counting the wait for a keyframe.
const RESTARTED_WITHIN: f64 = 1.0;

/// Returns the frames that a reader has received so far.
type SoFar = Box<dyn Fn() -> Vec<Arrival>>;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let count = number("MTXFLEET_BENCH_RESTARTS", 100)?;
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    eprintln!("on {}", server.kind);
    let bare = Bare::start(&server)?;
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"".to_owned();
    let settings = Settings {
        relaying: vec!["dist-2"],
        cameras,
        ..Settings::default()
    };
    let lab = TestCluster::builder()
        .distribution(2)
        .settings(settings)
        .server(server)
        .start()
        .await?;
    let owner = lab
        .of_role(Role::Ingestion)
        .next()
        .context("there is one")?;
    let ours = QuirkyCamera::start(owner.server.at.rtsp, "cam", Quirk::None).await?;
    let of_bare = wait_for("the servers without a fleet", TIMEOUT, async || {
        QuirkyCamera::start(bare.ingestion, "cam", Quirk::None).await
    })
    .await?;

    lab.wait_owned("cam", &owner.id, TIMEOUT).await?;
    // The baseline MediaMTX also serves as a camera that the fleet pulls. Its stream is interrupted
    // whenever the camera that publishes to it disconnects.
    let entry = format!(
        "[[camera]]\nname = \"pulled\"\nurl = \"rtsp://{}/cam\"\n",
        bare.ingestion
    );
    std::fs::write(lab.directory().join("cameras.toml"), entry)?;
    lab.wait_owned("pulled", &owner.id, TIMEOUT).await?;

    let plain = |at: SocketAddr, stream: &str| -> SoFar {
        let reader = ReconnectingReader::start(&format!("rtsp://{at}/{stream}"));
        Box::new(move || reader.so_far())
    };
    let mut readers = vec![(
        String::new(),
        plain(bare.distribution, "cam"),
        &of_bare,
        RESTARTED_WITHIN,
    )];

    // A node that redirects its MediaMTX to the stream's owner delivers nothing before the second
    // keyframe, so it is allowed one more keyframe interval. See `USE_ABSOLUTE_TIMESTAMP` in
    // `mediamtx-config`.
    for (id, does, within) in [
        ("dist-1", "is redirected", RESTARTED_WITHIN + KEYFRAMES),
        ("dist-2", "relays", RESTARTED_WITHIN),
    ] {
        let at = lab.node(&NodeId::new(id)?)?.server.at.rtsp;
        readers.push((
            format!("plain readers at a node that {does}"),
            plain(at, "cam"),
            &ours,
            within,
        ));

        let of_pulled = format!("plain readers of a pulled camera at a node that {does}");
        readers.push((of_pulled, plain(at, "pulled"), &of_bare, within));
        let url = format!("rtsp://{at}");
        let config = lab.worker_config(&format!("w-{id}"), "cam");
        let worker = Worker::open(StreamConfig {
            url,
            recordings: false,
            ..config
        })
        .await?;
        let so_far: SoFar = Box::new(move || worker.so_far());
        readers.push((
            format!("workers without recordings at a node that {does}"),
            so_far,
            &ours,
            within,
        ));
    }

    let mut longest = vec![0.0_f64; readers.len()];
    for number in 0..=count {
        let restarted = Instant::now();
        if number > 0 {
            ours.restart();
            of_bare.restart();
        }

        let mut took = vec![None; readers.len()];
        wait_for(
            "all readers to have frames again",
            TIMEOUT,
            async || -> Result<()> {
                for (took, (_, so_far, camera, _)) in took.iter_mut().zip(&readers) {
                    let sent = camera.sent.frames();
                    let got = so_far();
                    let last = sent
                        .iter()
                        .filter(|frame| frame.at > restarted + MARGIN)
                        .map(|frame| frame.hash);
                    let new: HashSet<u64> = last.collect();
                    if took.is_none()
                        && got
                            .iter()
                            .rev()
                            .take(FRAMES)
                            .any(|frame| new.contains(&frame.hash))
                    {
                        *took = Some(recovery_time(&sent, &got, restarted));
                    }
                }

                ensure!(took.iter().all(Option::is_some), "{took:?}");
                Ok(())
            },
        )
        .await?;

        // Round 0 only waits for the readers to connect, so its times are not recorded.
        if number > 0 {
            let took: Vec<f64> = took.into_iter().map(Option::unwrap_or_default).collect();
            eprintln!("restart {number} of {count}: {took:.2?}");
            longest
                .iter_mut()
                .zip(took)
                .for_each(|(longest, took)| *longest = longest.max(took));
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    let missed =
        longest
            .iter()
            .zip(&readers)
            .skip(1)
            .map(|(seconds, (reader_label, .., within))| {
                let what = format!(
                    "longest without frames, {count} restarts of a camera in 0.2 s: {reader_label}"
                );
                let peer = (
                    "plain readers of MediaMTX that pulls from MediaMTX, without a fleet",
                    longest[0],
                );
                judge(what, *seconds, within + KEYFRAMES, peer)
            });

    let missed: Vec<String> = missed.flatten().collect();
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}
