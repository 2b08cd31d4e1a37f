//! Measures the cost of `mtxfleet relay` with 50 streams of 2 Mbit/s and one reader each. The
//! baseline is a MediaMTX that pulls and serves the same streams. A second test compares a
//! distribution node that relays streams to its MediaMTX with one that redirects.
//!
//! The relay is set up as in its guide, with an agent, so that it can fill gaps from recordings.
//!
//! Requires the real MediaMTX, because the mock server is not a meaningful baseline.
//! `MTXFLEET_BENCH_SECONDS` sets the measurement time (default 60).

pub mod cameras;
pub mod readers;

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::measurement::{Measurement, cpu_seconds, resident_kib};
use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{Common, Credential, DistributionServer};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::scripted_agent::{Agent, TOKEN};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::NodeId;
use readers::Readers;
use tokio::net::TcpListener;

const STREAMS: usize = 50;

/// The memory limit for all streams. 2 MiB per stream is 8 s of video, which covers the frames
/// since the last keyframe and those in transit.
const MAX_MIB: f64 = 2.0 * STREAMS as f64;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let seconds = match std::env::var("MTXFLEET_BENCH_SECONDS") {
        Ok(text) => text
            .parse()
            .context("MTXFLEET_BENCH_SECONDS is not a number")?,
        Err(_) => 60,
    };
    let measure_for = Duration::from_secs(seconds);
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            eprintln!("NOT MEASURED without MediaMTX: {}", reasons.join("; "));
            return Ok(());
        }
    };

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let at = listener.local_addr()?;
    tokio::spawn(cameras::serve(listener));
    let mut missed = Vec::new();
    missed.extend(compare_with_mediamtx(&server, at, measure_for).await?);
    missed.extend(as_a_source(&server, at, measure_for).await?);

    // Fail only at the end, so that all results are printed.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Compares the cost of two distribution nodes: `dist-1` redirects its MediaMTX to each stream's
/// owner, and `dist-2` relays the streams to it. Returns the missed goal, if any.
async fn as_a_source(
    server: &ServerBinary,
    cameras: SocketAddr,
    measure_for: Duration,
) -> Result<Option<String>> {
    let settings = Settings {
        relaying: vec!["dist-2"],
        ..Settings::default()
    };
    let builder = TestCluster::builder()
        .ingestion(1)
        .distribution(2)
        .redis(None)
        .settings(settings)
        .server(server.clone());
    let lab = builder.start().await?;
    let owner = lab.node(&NodeId::new("ingest-1")?)?;

    for number in 1..=STREAMS {
        let url = format!(
            "http://{}/v3/config/paths/add/cam{number}",
            owner.server.at.api
        );
        let source = format!("rtsp://{cameras}/cam{number}");
        let path = serde_json::json!({ "source": source, "rtspTransport": "tcp", "record": false });
        client()
            .post(url)
            .json(&path)
            .send()
            .await?
            .error_for_status()?;
    }

    let nodes = [
        lab.node(&NodeId::new("dist-1")?)?,
        lab.node(&NodeId::new("dist-2")?)?,
    ];
    for node in nodes {
        wait_for(
            format!("{} to see {STREAMS} streams", node.id),
            Duration::from_secs(60),
            async || -> Result<()> {
                let streams = node.agent.streams().await?;
                let flowing = streams
                    .iter()
                    .filter(|s| s.stream.owned && s.stream.flowing)
                    .count();
                ensure!(flowing >= STREAMS, "{flowing}");
                Ok(())
            },
        )
        .await?;
    }

    let mut readers = Vec::new();
    for node in nodes {
        readers.push(Readers::start(node.server.at.rtsp, STREAMS).await?);
    }

    let [plain, relaying] = nodes;
    let [process] = relaying.relay_pids(lab.directory())?[..] else {
        anyhow::bail!("dist-2 has no single relay process")
    };

    let [plain, relaying] =
        [plain, relaying].map(|node| (node.agent.process.pid(), node.server.process.pid()));
    let of = [plain.0, plain.1, relaying.0, process, relaying.1];
    let [agent, server, own, process, behind] = measure(of, &readers, measure_for).await?;
    let relay = (own.0 + process.0, own.1 + process.1);
    let with = format!("a node with {STREAMS} streams of 2 Mbit/s, one reader each, that relays");
    let peer = "a node that redirects, same run";
    Measurement::new(
        format!("CPU of agent, relay and MediaMTX of {with}"),
        relay.0 + behind.0,
        "% of a core",
        "known",
    )
    .with_baseline(peer, agent.0 + server.0)
    .print();

    Measurement::new(
        format!("of it, the agent and relay of {with}"),
        relay.0,
        "% of a core",
        "known",
    )
    .with_baseline(peer, agent.0)
    .print();
    Ok(memory(
        format!("memory (RSS) of the agent and relay of {with}"),
        relay.1,
        peer,
        agent.1,
    ))
}

/// Prints a memory result, and returns a message if it exceeds the limit.
fn memory(of: String, mib: f64, peer: &str, of_peer: f64) -> Option<String> {
    let missed = (mib > MAX_MIB).then(|| format!("{of}: {mib:.0} MiB"));
    Measurement::new(of, mib, "MiB", format!("at most {MAX_MIB}"))
        .with_baseline(peer, of_peer)
        .print();
    missed
}

/// Compares the standalone relay with MediaMTX, and returns the missed goals.
async fn compare_with_mediamtx(
    server: &ServerBinary,
    cameras: SocketAddr,
    measure_for: Duration,
) -> Result<Vec<String>> {
    let folder = tempfile::tempdir()?;
    let mut loopback = Loopback::next();
    let relay_at = loopback.port()?;
    let peer_at = loopback.port()?;
    let upstream = format!("rtsp://{cameras}");
    let agent = Agent::start(&mut loopback).await?;
    let relay = ProcessSpec::new("relay", programs::of_workspace("mtxfleet")?)
        .args([
            "relay",
            "--cluster",
            "lab",
            "--upstream",
            &upstream,
            "--listen",
            &relay_at.to_string(),
        ])
        .args(["--agents", &agent.url])
        .env("MTXFLEET_WORKER_TOKEN", TOKEN)
        .start(folder.path())?;

    let mut peer = DistributionServer::new(Credential::new("fleet", "bench"), "bench", cameras);
    peer.common = Common {
        rtsp: peer_at,
        api: loopback.port()?,
        metrics: loopback.port()?,
        ..peer.common
    };

    let text = peer.render()?;
    let file = folder.path().join("mediamtx.yml");
    std::fs::write(&file, text)?;
    let peer = ProcessSpec::new("mediamtx", &server.path)
        .args([file.display().to_string()])
        .start(folder.path())?;
    listening(relay_at).await?;
    listening(peer_at).await?;

    let through = [
        Readers::start(relay_at, STREAMS).await?,
        Readers::start(peer_at, STREAMS).await?,
    ];
    let [(cpu, mib), (peer_cpu, peer_mib)] =
        measure([relay.pid(), peer.pid()], &through, measure_for).await?;

    let of = format!("{STREAMS} streams of 2 Mbit/s, one reader each");
    let peer_name = format!("{}, which pulls and serves the same, same run", server.kind);
    let goal = "at most the peer's";
    Measurement::new(format!("CPU of the relay, {of}"), cpu, "% of a core", goal)
        .with_baseline(&peer_name, peer_cpu)
        .print();

    let missed = memory(
        format!("memory (RSS) of the relay, {of}"),
        mib,
        &peer_name,
        peer_mib,
    );
    let slow = (cpu > peer_cpu)
        .then(|| format!("the relay takes {cpu:.1} % of a core, MediaMTX {peer_cpu:.1} %"));
    Ok(slow.into_iter().chain(missed).collect())
}

async fn listening(at: SocketAddr) -> Result<()> {
    wait_for(
        format!("a listener on {at}"),
        Duration::from_secs(10),
        async || TcpStream::connect_timeout(&at, Duration::from_millis(100)).map(drop),
    )
    .await
}

/// Returns the CPU use (percent of a core) and peak memory (MiB) of each process.
async fn measure<const N: usize>(
    of: [u32; N],
    readers: &[Readers],
    measure_for: Duration,
) -> Result<[(f64, f64); N]> {
    // Wait for one-off startup work to finish.
    tokio::time::sleep(Duration::from_secs(3)).await;
    eprintln!("measuring for {} s ...", measure_for.as_secs());
    let before: Vec<Vec<u64>> = readers.iter().map(Readers::bytes).collect();
    let cpu: Vec<f64> = of.into_iter().map(cpu_seconds).collect::<Result<_>>()?;
    let mut memory = [0; N];
    let began = Instant::now();
    let mut second = tokio::time::interval(Duration::from_secs(1));
    while began.elapsed() < measure_for {
        second.tick().await;
        for (most, pid) in memory.iter_mut().zip(of) {
            *most = resident_kib(pid)?.max(*most);
        }
    }

    let passed = began.elapsed();
    let mut measured = [(0.0, 0.0); N];
    for (at, measured) in measured.iter_mut().enumerate() {
        let spent = cpu_seconds(of[at])? - cpu[at];
        *measured = (
            spent / passed.as_secs_f64() * 100.0,
            memory[at] as f64 / 1024.0,
        );
    }

    for (readers, before) in readers.iter().zip(&before) {
        readers.check(before, passed)?;
    }
    Ok(measured)
}
