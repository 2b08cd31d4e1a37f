//! Measures the effect on cameras and their readers when an ingestion node is drained or crashes.
//! The readers are workers, and plain readers that reconnect immediately.
//!
//! `MTXFLEET_BENCH_CAMERAS` sets the number of cameras on the node (default 100).
//! `MTXFLEET_BENCH_PARTS` selects the tests (`publishing,pulled`).

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{TestCluster, drain};
use mtxfleet_tests::compare::Arrival;
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_tests::server_binary::{self, ServerBinary, ServerKind};
use mtxfleet_wire::{DrainOutcome, NodeId};

use crate::crashes::kill;
use crate::measurement::{Measurement, number};

const CAMERAS: usize = 100;
const PARTS: &str = "publishing,pulled";

/// The time in seconds within which the drain of an ingestion node must finish.
const DRAINED_WITHIN: f64 = 15.0;
const MAX_CAMERA_DOWNTIME: f64 = 0.44;
/// The time in seconds within which readers must receive frames again after a fault, not counting
/// the wait for a keyframe.
const READ_AGAIN_WITHIN: f64 = 3.0;

/// The keyframe interval in seconds.
pub const KEYFRAMES: f64 = 1.0;

/// A generous timeout, because hundreds of cameras are slow on a busy machine.
const WITHIN: Duration = Duration::from_secs(600);

/// The number of frames that every reader receives before and after a fault.
pub const FRAMES: usize = 25;

/// Frames that were sent within this time after a fault do not show that the stream has recovered,
/// because they may already have been in flight.
pub const MARGIN: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let cameras = number("MTXFLEET_BENCH_CAMERAS", CAMERAS)?;
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    eprintln!("on {}", server.kind);
    let mut missed = Vec::new();
    for part in std::env::var("MTXFLEET_BENCH_PARTS")
        .unwrap_or_else(|_| PARTS.to_owned())
        .split(',')
    {
        missed.extend(match part {
            "publishing" => publishing(server.clone(), cameras).await?,
            "pulled" => pulled(server.clone(), cameras).await?,
            other => bail!("MTXFLEET_BENCH_PARTS contains {other:?}; expected one of {PARTS}"),
        });
    }

    // Fail only at the end, so that all results are printed.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Prints a measured duration next to the baseline `peer`, and returns a failure message if the
/// duration exceeds the goal `most`.
pub fn judge(what: String, seconds: f64, most: f64, peer: (&str, f64)) -> Option<String> {
    let missed = (seconds > most).then(|| format!("{what}: {seconds:.1} s"));
    Measurement::new(what, seconds, "s", format!("at most {most}"))
        .with_baseline(peer.0, peer.1)
        .print();
    missed
}

/// Prints and checks the recovery times of workers and plain readers after `crash`.
fn judge_readers(crash: &str, (workers, plain): (f64, f64), most: f64) -> Vec<String> {
    let of_plain = "plain readers that reconnect at once";
    let of_workers = "workers";
    let missed = [
        judge(
            format!("all {of_workers} read again, {crash}"),
            workers,
            most,
            (of_plain, plain),
        ),
        judge(
            format!("all {of_plain} read again, {crash}"),
            plain,
            most,
            (of_workers, workers),
        ),
    ];

    missed.into_iter().flatten().collect()
}

/// Returns the seconds from `when` until the reader received a frame sent after `when`. If it
/// received none, returns the time elapsed so far.
pub fn recovery_time(sent: &[Arrival], got: &[Arrival], when: Instant) -> f64 {
    let after: HashSet<u64> = sent
        .iter()
        .filter(|frame| frame.at > when + MARGIN)
        .map(|frame| frame.hash)
        .collect();
    let first = got
        .iter()
        .filter(|frame| after.contains(&frame.hash))
        .map(|frame| frame.at)
        .min();
    first
        .unwrap_or_else(Instant::now)
        .saturating_duration_since(when)
        .as_secs_f64()
}

/// Returns the longest interval, in seconds, between two frames that a camera sent after `since`.
fn longest_pause(sent: &[Arrival], since: Instant) -> f64 {
    let times: Vec<Instant> = sent
        .iter()
        .map(|picture| picture.at)
        .filter(|at| *at >= since)
        .collect();
    times
        .windows(2)
        .map(|pair| pair[1].duration_since(pair[0]).as_secs_f64())
        .fold(0.0, f64::max)
}

struct Readers {
    workers: Vec<Worker>,
    plain: Vec<ReconnectingReader>,
}

impl Readers {
    /// Starts one worker and one plain reader for each stream.
    async fn start(lab: &TestCluster, streams: &[String]) -> Result<Self> {
        let mut opening = tokio::task::JoinSet::new();
        for (place, stream) in streams.iter().enumerate() {
            let open =
                Worker::open(lab.default_timeout_worker_config(&format!("w-{stream}"), stream));
            opening.spawn(async move { (place, open.await) });
        }

        let mut workers = opening.join_all().await;
        workers.sort_by_key(|(place, _)| *place);
        let workers = workers
            .into_iter()
            .map(|(_, worker)| worker)
            .collect::<Result<_>>()?;
        let readers = Self {
            workers,
            plain: streams
                .iter()
                .map(|stream| lab.plain_reader(stream))
                .collect(),
        };

        readers.wait_for_frames().await?;
        Ok(readers)
    }

    async fn wait_for_frames(&self) -> Result<()> {
        let wanted: Vec<usize> = self
            .workers
            .iter()
            .map(|worker| worker.frames() + FRAMES)
            .collect();
        wait_for("frames at all readers", WITHIN, async || -> Result<()> {
            let lacks = self
                .workers
                .iter()
                .zip(&wanted)
                .filter(|(worker, wanted)| worker.frames() < **wanted)
                .count();
            let without = self
                .plain
                .iter()
                .filter(|reader| !reader.receives())
                .count();
            ensure!(
                lacks + without == 0,
                "{lacks} workers and {without} plain readers wait"
            );

            Ok(())
        })
        .await
    }

    /// Returns the longest recovery time after `when` among the workers and among the plain
    /// readers. `sent` holds each stream's frames.
    async fn longest_recovery(self, sent: &[Vec<Arrival>], when: Instant) -> (f64, f64) {
        let mut of_workers = 0.0_f64;
        let mut of_plain = 0.0_f64;
        for ((worker, reader), sent) in self.workers.into_iter().zip(self.plain).zip(sent) {
            of_workers = of_workers.max(recovery_time(sent, &worker.stop().await.arrivals, when));
            of_plain = of_plain.max(recovery_time(sent, &reader.stop().await.arrivals, when));
        }
        (of_workers, of_plain)
    }
}

/// Waits until `count` streams are flowing, and returns the owner of each.
async fn flowing(lab: &TestCluster, count: usize) -> Result<HashMap<String, NodeId>> {
    let agent = &lab.node(&NodeId::new("dist-1")?)?.agent;
    wait_for(format!("{count} streams"), WITHIN, async || -> Result<_> {
        let owned = agent
            .streams()
            .await?
            .into_iter()
            .filter(|view| view.stream.owned && view.stream.flowing);
        let owners: HashMap<String, NodeId> = owned
            .map(|view| (view.stream.name.to_string(), view.node))
            .collect();
        ensure!(owners.len() == count, "{}", owners.len());
        Ok(owners)
    })
    .await
}

/// Starts `count` publishing cameras and returns them by stream name.
async fn begin(
    lab: &TestCluster,
    name: &str,
    count: usize,
    habit: Quirk,
) -> Result<HashMap<String, QuirkyCamera>> {
    let mut cameras = HashMap::new();
    for stream in (1..=count).map(|number| format!("{name}{number}")) {
        let camera = QuirkyCamera::start(lab.balancer.ingest, &stream, habit).await?;
        cameras.insert(stream, camera);
    }
    Ok(cameras)
}

async fn publishing(server: ServerBinary, count: usize) -> Result<Vec<String>> {
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .settings(Settings::demo())
        .server(server);
    let mut lab = builder.start().await?;
    let first = NodeId::new("ingest-1")?;
    let second = NodeId::new("ingest-2")?;

    // Drain the second ingestion node before the cameras start, so that they all connect to the
    // first node.
    let other = &lab.node(&second)?.agent;
    drain::run(other, "bench", WITHIN, |_| {}).await?;

    let drained = begin(&lab, "cam", count, Quirk::None).await?;
    let owners = flowing(&lab, count).await?;
    ensure!(owners.values().all(|node| *node == first), "{owners:?}");

    other.undrain().await?.context("it does not come back")?;
    lab.wait_in_service(&second, TIMEOUT).await?;

    let agent = &lab.node(&first)?.agent;
    let began = Instant::now();
    let record = drain::run(agent, "bench", WITHIN, |_| {}).await?;
    ensure!(
        record.outcome == DrainOutcome::Completed,
        "the drain ended as {:?}",
        record.outcome
    );

    let came_back = record
        .cameras
        .iter()
        .filter(|camera| camera.away_ms.is_some())
        .count();
    ensure!(
        came_back == count,
        "of {count} cameras {came_back} are known to have come back: {record:?}"
    );

    record
        .phases
        .iter()
        .for_each(|phase| eprintln!("{phase:?}"));

    let away = drained
        .values()
        .map(|camera| longest_pause(&camera.sent.frames(), began))
        .fold(0.0, f64::max);
    drop(drained);

    let cameras = begin(&lab, "few", count, Quirk::LowFrameRate).await?;
    let streams: Vec<String> = cameras.keys().cloned().collect();
    for stream in &streams {
        lab.wait_owned(stream, &second, TIMEOUT).await?;
    }

    agent.undrain().await?.context("it does not come back")?;
    lab.wait_in_service(&first, TIMEOUT).await?;
    let readers = Readers::start(&lab, &streams).await?;
    let crashed = Instant::now();
    kill(&mut lab, &second)?;
    readers.wait_for_frames().await?;

    let sent: Vec<Vec<Arrival>> = streams
        .iter()
        .map(|stream| cameras[stream].sent.frames())
        .collect();
    let outage = |sent: &Vec<Arrival>| recovery_time(sent, sent, crashed);
    let camera_away = sent.iter().map(outage).fold(0.0, f64::max);
    let took = readers.longest_recovery(&sent, crashed).await;

    let of = format!("an ingestion node with {count} publishing cameras");
    let peer = ("all cameras back after a crash", camera_away);
    let of_drain = [
        judge(
            format!("drain of {of}"),
            record.ended.since(record.started).as_secs_f64(),
            DRAINED_WITHIN,
            peer,
        ),
        judge(
            format!("longest that a camera was away, drain of {of}"),
            away,
            MAX_CAMERA_DOWNTIME,
            peer,
        ),
    ];

    let of_crash = judge_readers(
        &format!("crash of {of}"),
        took,
        READ_AGAIN_WITHIN + KEYFRAMES,
    );
    Ok(of_drain.into_iter().flatten().chain(of_crash).collect())
}

async fn pulled(server: ServerBinary, count: usize) -> Result<Vec<String>> {
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    // With paths in MediaMTX's configuration file, a node can take over all cameras in one reload.
    // Only the real MediaMTX is set up that way, because the mock server does not reload its file.
    let server_files = server.kind != ServerKind::Mock;
    let settings = Settings {
        cameras,
        server_files,
        ..Settings::demo()
    };
    let bare = Bare::start(&server)?;
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .settings(settings);
    let mut lab = builder.server(server).start().await?;
    let camera = QuirkyCamera::start(bare.ingestion, "cam", Quirk::LowFrameRate).await?;

    // Pull one camera under many names. Each node gets half of them.
    let url = format!("rtsp://{}/cam", bare.ingestion);
    let entry = |number: usize| format!("[[camera]]\nname = \"cam{number}\"\nurl = \"{url}\"\n");
    std::fs::write(
        lab.directory().join("cameras.toml"),
        (1..=2 * count).map(entry).collect::<String>(),
    )?;

    let placed = flowing(&lab, 2 * count).await?;
    let crashes = NodeId::new("ingest-1")?;
    let streams: Vec<String> = placed
        .into_iter()
        .filter(|(_, node)| *node == crashes)
        .map(|(name, _)| name)
        .collect();
    let readers = Readers::start(&lab, &streams).await?;
    let crashed = Instant::now();
    kill(&mut lab, &crashes)?;
    readers.wait_for_frames().await?;

    let sent = vec![camera.sent.frames(); streams.len()];
    let took = readers.longest_recovery(&sent, crashed).await;
    let crash = format!(
        "crash of an ingestion node with {} pulled cameras",
        streams.len()
    );
    Ok(judge_readers(&crash, took, READ_AGAIN_WITHIN + KEYFRAMES))
}

/// Two standalone servers without a fleet. One receives the camera, and the other pulls from the
/// first.
pub struct Bare {
    pub ingestion: SocketAddr,
    pub distribution: SocketAddr,
    _servers: [Process; 2],
    _folder: tempfile::TempDir,
}

impl Bare {
    pub fn start(binary: &ServerBinary) -> Result<Self> {
        let mut loopback = Loopback::next();
        let folder = tempfile::tempdir()?;
        let ingestion = loopback.port()?;
        let distribution = loopback.port()?;
        let mut serve = |name: &str, rtsp, path: &str| -> Result<Process> {
            let api = loopback.port()?;
            let text = format!(
                "api: yes\napiAddress: {api}\nrtspAddress: {rtsp}\nrtspTransports: [tcp]\nrtmp: no\nhls: no\nwebrtc: no\nsrt: no\n\
                 moq: no\npaths:\n  {path}\n"
            );
            let file = folder.path().join(format!("{name}.yml"));
            std::fs::write(&file, text)?;
            ProcessSpec::new(name, &binary.path)
                .args([file.display().to_string()])
                .start(folder.path())
        };

        let source = format!("cam:\n    source: rtsp://{ingestion}/cam\n    rtspTransport: tcp");
        let servers = [
            serve("ingestion", ingestion, "all_others:")?,
            serve("distribution", distribution, &source)?,
        ];
        Ok(Self {
            ingestion,
            distribution,
            _servers: servers,
            _folder: folder,
        })
    }
}
