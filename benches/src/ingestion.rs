//! What becomes of cameras, and of those who read them, when an ingestion node is drained or crashes.
//!
//! `MTXFLEET_BENCH_CAMERAS` sets how many cameras the node has (100), `MTXFLEET_BENCH_PARTS` what is done (`publishing,pulled`). Readers
//! are workers, and plain readers that reconnect at once.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_tests::compare::Arrival;
use mtxfleet_tests::lab::address::Loopback;
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::process::{Process, Recipe};
use mtxfleet_tests::lab::reader::ReconnectingReader;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::worker::Worker;
use mtxfleet_tests::lab::{Lab, drain};
use mtxfleet_tests::odd_camera::{Habit, OddCamera};
use mtxfleet_tests::server_binary::{self, ServerBinary, ServerKind};
use mtxfleet_wire::{DrainOutcome, NodeId};

use crate::crashes::kill;
use crate::figure::{Figure, number};

const CAMERAS: usize = 100;
const PARTS: &str = "publishing,pulled";

/// In seconds, as all that follows.
const DRAINED_WITHIN: f64 = 15.0;
const AWAY_AT_MOST: f64 = 0.44;
/// Beyond the wait for a keyframe.
const READ_AGAIN_WITHIN: f64 = 3.0;

/// Between two keyframes.
pub const KEYFRAMES: f64 = 1.0;

/// Hundreds of cameras take a while on a busy machine.
const WITHIN: Duration = Duration::from_secs(600);

/// Frames that every reader gets before something happens, and after.
pub const FRAMES: usize = 25;

/// What was sent right before a connection was cut may have come after.
pub const MARGIN: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let cameras = number("MTXFLEET_BENCH_CAMERAS", CAMERAS)?;
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    eprintln!("on {}", server.kind);
    let mut missed = Vec::new();
    for part in std::env::var("MTXFLEET_BENCH_PARTS").unwrap_or_else(|_| PARTS.to_owned()).split(',') {
        missed.extend(match part {
            "publishing" => publishing(server.clone(), cameras).await?,
            "pulled" => pulled(server.clone(), cameras).await?,
            other => bail!("MTXFLEET_BENCH_PARTS: {other:?} is none of {PARTS}"),
        });
    }
    // Only now: what was measured is printed whether it is good or not.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Prints a time, and gives what is wrong with it.
pub fn judge(what: String, seconds: f64, most: f64, peer: (&str, f64)) -> Option<String> {
    let missed = (seconds > most).then(|| format!("{what}: {seconds:.1} s"));
    Figure::new(what, seconds, "s", format!("at most {most}")).beside(peer.0, peer.1).print();
    missed
}

/// The same for workers and for plain readers that read again after `crash`.
fn judge_readers(crash: &str, (workers, plain): (f64, f64), most: f64) -> Vec<String> {
    let (of_plain, of_workers) = ("plain readers that reconnect at once", "workers");
    let missed = [
        judge(format!("all {of_workers} read again, {crash}"), workers, most, (of_plain, plain)),
        judge(format!("all {of_plain} read again, {crash}"), plain, most, (of_workers, workers)),
    ];
    missed.into_iter().flatten().collect()
}

/// After how long a reader had the first frame that was sent after a moment; all the time until now when it had none.
pub fn again(sent: &[Arrival], got: &[Arrival], when: Instant) -> f64 {
    let after: HashSet<u64> = sent.iter().filter(|frame| frame.at > when + MARGIN).map(|frame| frame.hash).collect();
    let first = got.iter().filter(|frame| after.contains(&frame.hash)).map(|frame| frame.at).min();
    first.unwrap_or_else(Instant::now).saturating_duration_since(when).as_secs_f64()
}

/// Between two pictures that a camera sent since then.
fn longest_pause(sent: &[Arrival], since: Instant) -> f64 {
    let times: Vec<Instant> = sent.iter().map(|picture| picture.at).filter(|at| *at >= since).collect();
    times.windows(2).map(|pair| pair[1].duration_since(pair[0]).as_secs_f64()).fold(0.0, f64::max)
}

struct Readers {
    workers: Vec<Worker>,
    plain: Vec<ReconnectingReader>,
}

impl Readers {
    /// One of each kind for each stream.
    async fn start(lab: &Lab, streams: &[String]) -> Result<Self> {
        let mut opening = tokio::task::JoinSet::new();
        for (place, stream) in streams.iter().enumerate() {
            let open = Worker::open(lab.impatient_worker_config(&format!("w-{stream}"), stream));
            opening.spawn(async move { (place, open.await) });
        }
        let mut workers = opening.join_all().await;
        workers.sort_by_key(|(place, _)| *place);
        let workers = workers.into_iter().map(|(_, worker)| worker).collect::<Result<_>>()?;
        let readers = Self { workers, plain: streams.iter().map(|stream| lab.plain_reader(stream)).collect() };
        readers.go_on().await?;
        Ok(readers)
    }

    async fn go_on(&self) -> Result<()> {
        let wanted: Vec<usize> = self.workers.iter().map(|worker| worker.frames() + FRAMES).collect();
        wait_for("frames at all readers", WITHIN, async || -> Result<()> {
            let lacks = self.workers.iter().zip(&wanted).filter(|(worker, wanted)| worker.frames() < **wanted).count();
            let without = self.plain.iter().filter(|reader| !reader.receives()).count();
            ensure!(lacks + without == 0, "{lacks} workers and {without} plain readers wait");
            Ok(())
        })
        .await
    }

    /// The longest that a worker, and a plain reader, was without what came after a moment. `sent`: of each stream.
    async fn longest_again(self, sent: &[Vec<Arrival>], when: Instant) -> (f64, f64) {
        let (mut of_workers, mut of_plain) = (0.0_f64, 0.0_f64);
        for ((worker, reader), sent) in self.workers.into_iter().zip(self.plain).zip(sent) {
            of_workers = of_workers.max(again(sent, &worker.stop().await.arrivals, when));
            of_plain = of_plain.max(again(sent, &reader.stop().await.arrivals, when));
        }
        (of_workers, of_plain)
    }
}

/// Waits until so many streams flow; which node has each.
async fn flowing(lab: &Lab, count: usize) -> Result<HashMap<String, NodeId>> {
    let agent = &lab.node(&NodeId::new("dist-1")?)?.agent;
    wait_for(format!("{count} streams"), WITHIN, async || -> Result<_> {
        let owned = agent.streams().await?.into_iter().filter(|view| view.stream.owned && view.stream.flowing);
        let owners: HashMap<String, NodeId> = owned.map(|view| (view.stream.name.to_string(), view.node)).collect();
        ensure!(owners.len() == count, "{}", owners.len());
        Ok(owners)
    })
    .await
}

/// Cameras that publish, by their streams' names.
async fn begin(lab: &Lab, name: &str, count: usize, habit: Habit) -> Result<HashMap<String, OddCamera>> {
    let mut cameras = HashMap::new();
    for stream in (1..=count).map(|number| format!("{name}{number}")) {
        let camera = OddCamera::start(lab.balancer.ingest, &stream, habit).await?;
        cameras.insert(stream, camera);
    }
    Ok(cameras)
}

async fn publishing(server: ServerBinary, count: usize) -> Result<Vec<String>> {
    let builder = Lab::builder().ingestion(2).distribution(2).settings(Settings::demo()).server(server);
    let mut lab = builder.start().await?;
    let (first, second) = (NodeId::new("ingest-1")?, NodeId::new("ingest-2")?);
    // So that all cameras are at one node.
    let other = &lab.node(&second)?.agent;
    drain::run(other, "bench", WITHIN, |_| {}).await?;
    let drained = begin(&lab, "cam", count, Habit::None).await?;
    let owners = flowing(&lab, count).await?;
    ensure!(owners.values().all(|node| *node == first), "{owners:?}");
    other.undrain().await?.context("it does not come back")?;
    lab.wait_in_service(&second, PATIENCE).await?;

    let (agent, began) = (&lab.node(&first)?.agent, Instant::now());
    let record = drain::run(agent, "bench", WITHIN, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "the drain ended as {:?}", record.outcome);
    let came_back = record.cameras.iter().filter(|camera| camera.away_ms.is_some()).count();
    ensure!(came_back == count, "of {count} cameras {came_back} are known to have come back: {record:?}");
    record.phases.iter().for_each(|phase| eprintln!("{phase:?}"));
    let away = drained.values().map(|camera| longest_pause(&camera.sent.pictures(), began)).fold(0.0, f64::max);
    drop(drained);

    let cameras = begin(&lab, "few", count, Habit::FewPictures).await?;
    let streams: Vec<String> = cameras.keys().cloned().collect();
    for stream in &streams {
        lab.wait_owned(stream, &second, PATIENCE).await?;
    }
    agent.undrain().await?.context("it does not come back")?;
    lab.wait_in_service(&first, PATIENCE).await?;
    let readers = Readers::start(&lab, &streams).await?;
    let crashed = Instant::now();
    kill(&mut lab, &second)?;
    readers.go_on().await?;
    let sent: Vec<Vec<Arrival>> = streams.iter().map(|stream| cameras[stream].sent.pictures()).collect();
    let outage = |sent: &Vec<Arrival>| again(sent, sent, crashed);
    let camera_away = sent.iter().map(outage).fold(0.0, f64::max);
    let took = readers.longest_again(&sent, crashed).await;

    let of = format!("an ingestion node with {count} publishing cameras");
    let peer = ("all cameras back after a crash", camera_away);
    let of_drain = [
        judge(format!("drain of {of}"), record.ended.since(record.started).as_secs_f64(), DRAINED_WITHIN, peer),
        judge(format!("longest that a camera was away, drain of {of}"), away, AWAY_AT_MOST, peer),
    ];
    let of_crash = judge_readers(&format!("crash of {of}"), took, READ_AGAIN_WITHIN + KEYFRAMES);
    Ok(of_drain.into_iter().flatten().chain(of_crash).collect())
}

async fn pulled(server: ServerBinary, count: usize) -> Result<Vec<String>> {
    let cameras = "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    // So that all cameras of a node are taken over at once. The stand-in does not read its file again.
    let server_files = server.kind != ServerKind::StandIn;
    let settings = Settings { cameras, server_files, ..Settings::demo() };
    let bare = Bare::start(&server)?;
    let builder = Lab::builder().ingestion(2).distribution(2).settings(settings);
    let mut lab = builder.server(server).start().await?;
    let camera = OddCamera::start(bare.ingestion, "cam", Habit::FewPictures).await?;
    // One picture under many names, of which each node has half.
    let url = format!("rtsp://{}/cam", bare.ingestion);
    let entry = |number: usize| format!("[[camera]]\nname = \"cam{number}\"\nurl = \"{url}\"\n");
    std::fs::write(lab.folder().join("cameras.toml"), (1..=2 * count).map(entry).collect::<String>())?;
    let placed = flowing(&lab, 2 * count).await?;
    let crashes = NodeId::new("ingest-1")?;
    let streams: Vec<String> = placed.into_iter().filter(|(_, node)| *node == crashes).map(|(name, _)| name).collect();
    let readers = Readers::start(&lab, &streams).await?;
    let crashed = Instant::now();
    kill(&mut lab, &crashes)?;
    readers.go_on().await?;
    let sent = vec![camera.sent.pictures(); streams.len()];
    let took = readers.longest_again(&sent, crashed).await;
    let crash = format!("crash of an ingestion node with {} pulled cameras", streams.len());
    Ok(judge_readers(&crash, took, READ_AGAIN_WITHIN + KEYFRAMES))
}

/// Two servers without a fleet: one takes the camera, the other pulls it from there.
pub struct Bare {
    pub ingestion: SocketAddr,
    pub distribution: SocketAddr,
    _servers: [Process; 2],
    _folder: tempfile::TempDir,
}

impl Bare {
    pub fn start(binary: &ServerBinary) -> Result<Self> {
        let (mut loopback, folder) = (Loopback::next(), tempfile::tempdir()?);
        let (ingestion, distribution) = (loopback.port()?, loopback.port()?);
        let mut serve = |name: &str, rtsp, path: &str| -> Result<Process> {
            let api = loopback.port()?;
            let text = format!(
                "api: yes\napiAddress: {api}\nrtspAddress: {rtsp}\nrtspTransports: [tcp]\nrtmp: no\nhls: no\nwebrtc: no\nsrt: no\n\
                 moq: no\npaths:\n  {path}\n"
            );
            let file = folder.path().join(format!("{name}.yml"));
            std::fs::write(&file, text)?;
            Recipe::new(name, &binary.path).args([file.display().to_string()]).start(folder.path())
        };
        let source = format!("cam:\n    source: rtsp://{ingestion}/cam\n    rtspTransport: tcp");
        let servers = [serve("ingestion", ingestion, "all_others:")?, serve("distribution", distribution, &source)?];
        Ok(Self { ingestion, distribution, _servers: servers, _folder: folder })
    }
}
