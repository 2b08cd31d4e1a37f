//! Measures the RTSP proxy of `mtxfleet balancer` under a large load, with in-process mock nodes
//! that cost little CPU. It runs at a quarter, half and all of the load, to show whether the cost
//! grows linearly. The peer is the same proxy with one media thread.
//!
//! `MTXFLEET_BENCH_CAMERAS` sets the full number of cameras (default 200), each with five viewers
//! at 4 Mbit/s. `MTXFLEET_BENCH_SECONDS` sets the duration of each measurement (default 20).

pub mod clients;
mod mock_node;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clients::{Camera, Endpoint, Video, Viewer};
use mtxfleet_proxy::process::{Bind, ListenerKind, RtspSettings};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use tokio::io::AsyncWriteExt as _;
use tokio::time::sleep;

use crate::measurement::{Measurement, number, resident_kib};

const VIEWERS_PER_CAMERA: usize = 5;
const VIDEO: Video = Video {
    bits_per_second: 4_000_000,
    frames_per_second: 25,
    keyframe_interval: 50,
};

/// The warm-up time before measuring. The balancer buffers the last 10 s of each camera, so its
/// memory use is stable only after this time.
const WARM_UP: Duration = Duration::from_secs(11);

struct Sample {
    lost_frames: f64,
    memory_mib: f64,
    cores: f64,
    busiest_thread_percent: f64,
    /// The percentage of the expected frames that were delivered. It is below 100 if the machine
    /// cannot carry the load, and the remaining frames are then late rather than lost.
    delivered_percent: f64,
}

#[tokio::main(flavor = "multi_thread")]
pub async fn run() -> Result<()> {
    let all = number("MTXFLEET_BENCH_CAMERAS", 200)?;
    let duration = Duration::from_secs(number("MTXFLEET_BENCH_SECONDS", 20)? as u64);
    for cameras in [all.div_ceil(4), all.div_ceil(2), all] {
        let own = measure(cameras, None, duration).await?;
        let peer = measure(cameras, NonZeroUsize::new(1), duration).await?;
        let load = format!(
            "{cameras} cameras and {} viewers at 4 Mbit/s",
            cameras * VIEWERS_PER_CAMERA
        );
        let print = |what: &str, unit, goal: &str, value: fn(&Sample) -> f64| {
            Measurement::new(format!("{what}, {load}"), value(&own), unit, goal)
                .with_baseline("--threads 1", value(&peer))
                .print();
        };
        print("frames lost", "frames", "0", |sample| sample.lost_frames);
        print("frames delivered in time", "%", "100", |sample| {
            sample.delivered_percent
        });
        print(
            "memory (RSS) of the balancer",
            "MiB",
            "under 1024",
            |sample| sample.memory_mib,
        );
        print(
            "CPU of the balancer",
            "cores",
            "linear in the load",
            |sample| sample.cores,
        );
        print(
            "share of the CPU time on the busiest thread",
            "%",
            "at most 60",
            |sample| sample.busiest_thread_percent,
        );
    }

    Ok(())
}

async fn measure(
    count: usize,
    threads: Option<NonZeroUsize>,
    duration: Duration,
) -> Result<Sample> {
    let nodes = mock_node::start().await?;
    let dir = tempfile::tempdir()?;
    let mut loopback = Loopback::next();
    let [ingest, live] = [loopback.port()?, loopback.port()?];
    let binds = [
        (ingest, ListenerKind::Cameras),
        (live, ListenerKind::Viewers),
    ];
    let binds = binds
        .map(|(address, kind)| Bind {
            address,
            kind,
            tls: false,
        })
        .to_vec();

    let settings = RtspSettings {
        name: "lb-1".to_owned(),
        agents: vec![nodes.agent_url.clone()],
        binds,
        threads,
        ..Default::default()
    };
    let mut command = tokio::process::Command::new(programs::of_workspace("mtxfleet")?);
    command
        .arg("balancer-rtsp")
        .arg("--dir")
        .arg(dir.path())
        .env("RUST_LOG", "error");

    let mut proxy = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
    proxy
        .stdin
        .take()
        .context("no standard input")?
        .write_all(&serde_json::to_vec(&settings)?)
        .await?;

    let pid = proxy.id().context("the proxy has exited")?;

    let mut cameras = Vec::new();
    let mut viewers = Vec::new();
    for stream in (0..count).map(|number| format!("cam{number}")) {
        let ingest = Endpoint::open(ingest);
        let live = Endpoint::open(live);
        cameras.push(
            wait_for(&stream, TIMEOUT, async || {
                Camera::start(&ingest, &stream, VIDEO).await
            })
            .await?,
        );
        viewers.extend((0..VIEWERS_PER_CAMERA).map(|_| Viewer::start(&live, &stream)));
    }

    clients::first_keyframes(&viewers).await;
    sleep(WARM_UP).await;
    viewers.iter().for_each(|viewer| drop(viewer.take()));
    let before = thread_seconds(pid)?;
    let began = Instant::now();
    sleep(duration).await;

    let after = thread_seconds(pid)?;
    let elapsed = began.elapsed().as_secs_f64();
    let received: Vec<_> = viewers.iter().map(Viewer::take).collect();
    let used: Vec<f64> = after
        .iter()
        .map(|(thread, seconds)| seconds - before.get(thread).unwrap_or(&0.0))
        .collect();
    let total = used.iter().sum::<f64>();
    let frames = received
        .iter()
        .map(|viewer| viewer.delays.len())
        .sum::<usize>();

    Ok(Sample {
        lost_frames: received.iter().map(|viewer| viewer.lost).sum::<u64>() as f64,
        memory_mib: resident_kib(pid)? as f64 / 1024.0,
        cores: total / elapsed,
        busiest_thread_percent: 100.0 * used.iter().copied().fold(0.0, f64::max) / total,
        delivered_percent: 100.0 * frames as f64
            / (viewers.len() as f64 * elapsed * f64::from(VIDEO.frames_per_second)),
    })
}

/// Returns the CPU time of each of a process's threads.
fn thread_seconds(pid: u32) -> Result<BTreeMap<std::ffi::OsString, f64>> {
    let mut seconds = BTreeMap::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        // A thread can exit after it was listed, so skip any thread whose file cannot be read.
        let Ok(schedstat) = std::fs::read_to_string(thread.path().join("schedstat")) else {
            continue;
        };
        let nanoseconds: f64 = schedstat.split(' ').next().unwrap_or_default().parse()?;
        seconds.insert(thread.file_name(), nanoseconds / 1e9);
    }
    Ok(seconds)
}
