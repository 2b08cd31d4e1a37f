//! Measures the cost of `mtxfleet balancer`, which reads each camera once for all RTSP viewers. The
//! baseline is HAProxy, which reads it once per viewer from a distribution node. Finally, the
//! balancer is upgraded under a load of 100 cameras and 500 viewers.
//!
//! Requires the real MediaMTX, because the mock server is not representative.
//! `MTXFLEET_BENCH_SECONDS` sets the duration of each measurement (default 20).

mod bare;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::plain_reader::PlainReader;
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_tests::server_binary;
use mtxfleet_wire::NodeId;

use crate::measurement::{Measurement, cpu_seconds, number, resident_kib};
use crate::relay::readers::{Access, Watching};

/// The test cases. Each pair holds the number of viewers per camera, and the CPU goal as a multiple
/// of HAProxy's CPU use.
const VIEWERS: [(usize, f64); 3] = [(1, 1.73), (10, 0.68), (30, 0.48)];

const PEER: &str = "HAProxy, same run";

/// The time allowed for one-off startup work before measuring.
pub const SETTLED: Duration = Duration::from_secs(3);

/// The two balancers: `mtxfleet balancer` first, then HAProxy.
struct Pair {
    balancers: [FleetBalancer; 2],
    pids: [u32; 2],
    measure_for: Duration,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let measure_for = Duration::from_secs(number("MTXFLEET_BENCH_SECONDS", 20)? as u64);
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            eprintln!("NOT MEASURED without MediaMTX: {}", reasons.join("; "));
            return Ok(());
        }
    };
    let lab = TestCluster::builder()
        .ingestion(1)
        .distribution(1)
        .redis(None)
        .server(server)
        .start()
        .await?;

    let nodes: Vec<NodeId> = lab.nodes.iter().map(|node| node.id.clone()).collect();
    let own = FleetBalancer::start("lb-1", &lab, &nodes).await?;
    let haproxy = FleetBalancer::start_with("lb-2", &lab, &nodes, &["--rtsp-by-haproxy"]).await?;
    let mut pair = Pair {
        pids: [own.rtsp_pid()?, haproxy.haproxy_pid().await?],
        balancers: [own, haproxy],
        measure_for,
    };
    let node = lab.nodes[0].server.at.rtsp;
    watched(&pair, node).await?;
    first_frames([pair.balancers[0].live, lab.nodes[1].server.at.rtsp], node).await?;
    published(&pair).await?;
    tenfold(&pair, node).await?;
    upgraded(&mut pair.balancers[0], &lab).await
}

pub async fn cameras(
    at: SocketAddr,
    prefix: &str,
    count: usize,
    habit: Quirk,
) -> Result<Vec<QuirkyCamera>> {
    try_join_all(
        (0..count)
            .map(async |number| QuirkyCamera::start(at, &format!("{prefix}{number}"), habit).await),
    )
    .await
}

/// Starts `each` viewers for each of `cameras` cameras.
pub async fn viewers(
    at: SocketAddr,
    prefix: &str,
    cameras: usize,
    each: usize,
) -> Result<Vec<Watching>> {
    let mut all = Vec::new();
    let access = Access::default();
    for _ in 0..each {
        let watch = async |number| {
            let stream = format!("{prefix}{number}");
            wait_for(&stream, TIMEOUT, async || {
                Watching::start(at, &stream, &access).await
            })
            .await
        };
        all.extend(try_join_all((0..cameras).map(watch)).await?);
    }

    Ok(all)
}

impl Pair {
    /// Returns each balancer's CPU use (percent of a core) and memory (MiB). Fails unless all
    /// viewers receive a similar amount of data.
    async fn cost(&self, viewers: &[Watching]) -> Result<[[f64; 2]; 2]> {
        tokio::time::sleep(SETTLED).await;
        let before = viewers.iter().map(Watching::bytes).collect::<Vec<_>>();
        let began = Instant::now();
        let spent = [cpu_seconds(self.pids[0])?, cpu_seconds(self.pids[1])?];
        tokio::time::sleep(self.measure_for).await;

        let cost = |at: usize| -> Result<[f64; 2]> {
            let percent =
                (cpu_seconds(self.pids[at])? - spent[at]) / began.elapsed().as_secs_f64() * 100.0;
            Ok([percent, resident_kib(self.pids[at])? as f64 / 1024.0])
        };
        let got: Vec<u64> = viewers
            .iter()
            .zip(before)
            .map(|(viewer, before)| viewer.bytes() - before)
            .collect();
        let most = got.iter().max().copied().unwrap_or_default();
        ensure!(
            got.iter().all(|got| *got > most / 10 * 9),
            "some viewers received too little data: {got:?}"
        );

        Ok([cost(0)?, cost(1)?])
    }

    /// Prints the CPU and memory use of both balancers, and returns HAProxy's CPU use.
    async fn print(&self, viewers: &[Watching], of: &str, goal: f64) -> Result<f64> {
        let [[cpu, mib], [peers_cpu, peers_mib]] = self.cost(viewers).await?;
        let goal = format!("{goal} of the peer's");
        Measurement::new(
            format!("CPU of the balancer, {of}"),
            cpu,
            "% of a core",
            goal,
        )
        .with_baseline(PEER, peers_cpu)
        .print();
        Measurement::new(
            format!("memory (RSS) of the balancer, {of}"),
            mib,
            "MiB",
            "known",
        )
        .with_baseline(PEER, peers_mib)
        .print();

        Ok(peers_cpu)
    }
}

async fn watched(pair: &Pair, node: SocketAddr) -> Result<()> {
    const CAMERAS: usize = 10;
    let cameras = cameras(node, "large", CAMERAS, Quirk::LargeFrames).await?;
    for (each, goal) in VIEWERS {
        let mut all = Vec::new();
        for balancer in &pair.balancers {
            all.extend(viewers(balancer.live, "large", CAMERAS, each).await?);
        }

        let of = format!("{CAMERAS} cameras of 2 Mbit/s with {each} RTSP viewers each");
        let peers = pair.print(&all, &of, goal).await?;
        let least = bare::writes(CAMERAS * each, pair.measure_for / 2).await?;
        Measurement::new(
            format!("CPU of writing alone, {of}"),
            least,
            "% of a core",
            "none",
        )
        .with_baseline(PEER, peers)
        .print();
    }

    let readers = pair
        .balancers
        .each_ref()
        .map(|balancer| PlainReader::start(&format!("rtsp://{}/large0", balancer.live)));
    tokio::time::sleep(pair.measure_for).await;

    let sent: HashMap<u64, Instant> = cameras[0]
        .sent
        .frames()
        .iter()
        .map(|sent| (sent.hash, sent.at))
        .collect();
    let [own, peer] = readers.map(|reader| {
        let delay = |frame: &mtxfleet_tests::plain_reader::SeenFrame| {
            Some(frame.at - *sent.get(&frame.hash)?)
        };
        median(reader.frames().iter().filter_map(delay)) * 1e3
    });

    Measurement::new("a frame from camera to viewer, median", own, "ms", "5")
        .with_baseline(PEER, peer)
        .print();
    Ok(())
}

/// Measures the time to a viewer's first keyframe, through the balancer and directly at its node.
/// Viewers arrive in pairs, spread over one keyframe interval.
async fn first_frames(at: [SocketAddr; 2], node: SocketAddr) -> Result<()> {
    const CAMERAS: usize = 10;
    let _cameras = cameras(node, "new", 2 * CAMERAS, Quirk::None).await?;
    let mut stay = Vec::new();
    for viewer_kind in ["a stream's first viewer", "a later viewer"] {
        tokio::time::sleep(SETTLED).await;
        let watch = async |number: usize| {
            tokio::time::sleep(Duration::from_millis(100) * (number / 2) as u32).await;
            let began = Instant::now();
            let reader = PlainReader::start(&format!("rtsp://{}/new{number}", at[number % 2]));
            let keyframe = async || {
                reader
                    .frames()
                    .into_iter()
                    .find(|frame| frame.keyframe)
                    .ok_or("none yet")
            };
            let waited = wait_for("a keyframe", TIMEOUT, keyframe).await?.at - began;
            anyhow::Ok((waited, reader))
        };

        let (waited, readers): (Vec<_>, Vec<_>) = try_join_all((0..2 * CAMERAS).map(watch))
            .await?
            .into_iter()
            .unzip();
        stay.extend(readers);

        let [own, peer] = [0, 1].map(|first| median(waited.iter().copied().skip(first).step_by(2)));
        let figure = Measurement::new(
            format!("until {viewer_kind} has a keyframe, GOP 1 s, median"),
            own,
            "s",
            "the peer's",
        );
        figure.with_baseline("at the node, same run", peer).print();
        ensure!(
            own < peer + 0.25,
            "{viewer_kind} waits longer than at a node"
        );
    }

    Ok(())
}

/// Returns the median in seconds.
fn median(times: impl Iterator<Item = Duration>) -> f64 {
    let mut times: Vec<_> = times.collect();
    times.sort();
    times
        .get(times.len() / 2)
        .map_or(f64::NAN, Duration::as_secs_f64)
}

async fn published(pair: &Pair) -> Result<()> {
    const CAMERAS: usize = 20;
    // Wait until the streams of the previous tests have been closed.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let own = cameras(
        pair.balancers[0].ingest,
        "held",
        CAMERAS,
        Quirk::LargeFrames,
    )
    .await?;
    let peers = cameras(
        pair.balancers[1].ingest,
        "passed",
        CAMERAS,
        Quirk::LargeFrames,
    )
    .await?;

    pair.print(
        &[],
        &format!("{CAMERAS} cameras of 2 Mbit/s that publish"),
        1.5,
    )
    .await?;
    ensure!(
        own.iter()
            .chain(&peers)
            .all(|camera| camera.disconnects() == 0),
        "a camera was disconnected"
    );

    Ok(())
}

async fn tenfold(pair: &Pair, node: SocketAddr) -> Result<()> {
    let _cameras = cameras(node, "small", 10, Quirk::None).await?;
    let live = pair.balancers[0].live;
    let mut all = viewers(live, "small", 10, 20).await?;
    let [few, _] = pair.cost(&all).await?;
    all.extend(viewers(live, "small", 10, 180).await?);

    let [many, _] = pair.cost(&all).await?;
    for (at, (what, unit)) in [("CPU", "% of a core"), ("memory (RSS)", "MiB")]
        .into_iter()
        .enumerate()
    {
        let what = format!("{what} of the balancer, 2,000 viewers of 10 cameras of 400 kbit/s");
        Measurement::new(what, many[at], unit, "ten times the peer's")
            .with_baseline("200 viewers", few[at])
            .print();
    }
    Ok(())
}

async fn upgraded(balancer: &mut FleetBalancer, lab: &TestCluster) -> Result<()> {
    let cameras = cameras(balancer.ingest, "few", 100, Quirk::LowFrameRate).await?;
    let viewers = viewers(balancer.live, "few", 100, 5).await?;
    let began = Instant::now();
    balancer.upgrade(lab).await?;

    let took = began.elapsed();
    let before = viewers.iter().map(Watching::bytes).collect::<Vec<_>>();
    tokio::time::sleep(SETTLED).await;
    let ended = viewers
        .iter()
        .zip(before)
        .filter(|(viewer, before)| viewer.bytes() == *before)
        .count() as u64
        + cameras.iter().map(QuirkyCamera::disconnects).sum::<u64>();
    let of = "an upgrade under 100 cameras and 500 viewers";
    Measurement::new(
        format!("connections that end in {of}"),
        ended as f64,
        "connections",
        "0",
    )
    .print();

    Measurement::new(
        format!("until the old process has ended, {of}"),
        took.as_secs_f64(),
        "s",
        "none",
    )
    .print();
    ensure!(ended == 0, "{ended} connections ended");
    Ok(())
}
