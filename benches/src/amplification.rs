//! Measures how many distribution nodes pull the same stream when many readers connect through the
//! real HAProxy. The baseline is `balance leastconn`.
//!
//! 2,000 readers choose among 200 cameras by Zipf's law with exponent 1. The 8 nodes are mocks that
//! only record requests. The test runs 20 fleets with different node names, because the hash uses
//! those names. First all readers use RTSP, and then every fourth uses HLS.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{Frontend, Server};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::balancer::{Balancer, Web};
use mtxfleet_wire::fnv1a;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::measurement::Measurement;

const FLEETS: usize = 20;
const NODES: usize = 8;
const CAMERAS: usize = 200;
const READERS: usize = 2_000;

/// The open file limit to request. Each reader needs two sockets in this process and two in
/// HAProxy.
const FILES: u64 = 3 * READERS as u64;

/// When the benchmark mixes RTSP and HLS readers, one in this many readers uses HLS.
const BY_HLS: usize = 4;

/// The streams requested from one node, with one entry per reader.
pub(crate) type Asked = Arc<Mutex<Vec<String>>>;

/// How readers were distributed in one fleet.
struct Spread {
    /// The mean number of nodes that pull each stream: the total number of pulls divided by the
    /// number of distinct streams.
    amplification: f64,
    /// The busiest node's reader count divided by the mean.
    busiest: f64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    open_many_files()?;
    let mut by_stream = Vec::new();
    let mut by_load = Vec::new();
    let mut mixed = Vec::new();
    for fleet in 0..FLEETS {
        let [hashed, spread, with_hls] = measure(fleet).await?;
        eprintln!(
            "fleet {fleet}: {:.3}, {:.3} by leastconn, {:.3} with HLS",
            hashed.amplification, spread.amplification, with_hls.amplification
        );
        by_stream.push(hashed);
        by_load.push(spread);
        mixed.push(with_hls);
    }

    let hashed = sorted(&by_stream, |one| one.amplification);
    let least = sorted(&by_load, |one| one.amplification);
    let busiest = sorted(&by_stream, |one| one.busiest);
    let even = sorted(&by_load, |one| one.busiest);
    let what = format!("{READERS} readers of {CAMERAS} cameras at {NODES} nodes, {FLEETS} fleets");
    let median = hashed[FLEETS / 2];
    let worst = hashed[FLEETS - 1];
    let busiest = busiest[FLEETS - 1];
    Measurement::new(
        format!("streams pulled over the fewest possible, median: {what}"),
        median,
        "times",
        "1.25",
    )
    .with_baseline("balance leastconn", least[FLEETS / 2])
    .print();

    Measurement::new(format!("the same, worst: {what}"), worst, "times", "1.5")
        .with_baseline("balance leastconn", least[FLEETS - 1])
        .print();
    Measurement::new(
        format!("readers of the busiest node over the mean, worst: {what}"),
        busiest,
        "times",
        "1.5",
    )
    .with_baseline("balance leastconn", even[FLEETS - 1])
    .print();

    let pulled = sorted(&mixed, |one| one.amplification);
    let here = sorted(&mixed, |one| one.busiest);
    Measurement::new(
        format!("streams pulled, one reader of {BY_HLS} by HLS, median: {what}"),
        pulled[FLEETS / 2],
        "times",
        "1.25",
    )
    .with_baseline("all by RTSP", median)
    .print();
    Measurement::new(
        format!("readers of the busiest node, one of {BY_HLS} by HLS, worst: {what}"),
        here[FLEETS - 1],
        "times",
        "1.5",
    )
    .with_baseline("all by RTSP", busiest)
    .print();

    ensure!(
        median <= 1.25 && worst <= 1.5,
        "streams are pulled {median:.2} times, {worst:.2} at worst"
    );
    ensure!(
        busiest <= 1.5,
        "one node has {busiest:.3} times the readers of the mean"
    );
    Ok(())
}

pub(crate) fn open_many_files() -> Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum.or(Some(FILES)),
            ..limit
        },
    )?)
}

fn sorted(spreads: &[Spread], metric: fn(&Spread) -> f64) -> Vec<f64> {
    let mut values: Vec<f64> = spreads.iter().map(metric).collect();
    values.sort_by(f64::total_cmp);
    values
}

/// Measures how HAProxy spreads readers over nodes in three configurations: hashing by stream name,
/// `leastconn` (used for cameras), and hashing with some HLS players.
async fn measure(fleet: usize) -> Result<[Spread; 3]> {
    let folder = tempfile::tempdir()?;
    let mut tasks = JoinSet::new();
    let mut servers = Vec::new();
    let mut players = Vec::new();
    let mut nodes = Vec::new();
    for node in 0..NODES {
        let name = format!("i-{:016x}", fnv1a(format!("{fleet}/{node}").as_bytes()));
        let listen = async || TcpListener::bind("127.0.0.1:0").await;
        let rtsp = listen().await?;
        let hls = listen().await?;
        let agent = listen().await?;
        servers.push(Server::new(&name, rtsp.local_addr()?, agent.local_addr()?));
        players.push(Server::new(&name, hls.local_addr()?, agent.local_addr()?));

        let asked = Asked::default();
        nodes.push(Arc::clone(&asked));
        tasks.spawn(serve(
            rtsp,
            Arc::clone(&asked),
            "RTSP/1.0 200 OK\r\nCSeq: 1\r\n\r\n",
        ));
        tasks.spawn(serve(hls, asked, PLAYLIST));
        tasks.spawn(serve_agent_check(agent));
    }

    let mut loopback = Loopback::next();
    let frontend = |bind| Frontend {
        bind,
        servers: players.clone(),
    };
    let hls = frontend(loopback.port()?);
    let whep = frontend(loopback.port()?);
    let by_hls = hls.bind;
    let web = Some(Web { hls, whep });
    let at = folder.path();
    let balancer =
        Balancer::start(&mut loopback, servers.clone(), servers, None, web, at, at).await?;
    let mut spreads = Vec::new();

    for (front, has_players) in [
        (balancer.live, false),
        (balancer.ingest, false),
        (balancer.live, true),
    ] {
        nodes
            .iter()
            .for_each(|asked| asked.lock().expect("no panic").clear());
        let mut readers = Vec::new();
        for (number, stream) in streams(fleet, CAMERAS).into_iter().enumerate() {
            if has_players && number % BY_HLS == 0 {
                let mut player = TcpStream::connect(by_hls).await?;
                let request = format!(
                    "GET /cam{stream}/index.m3u8 HTTP/1.1\r\nHost: live\r\n\
                     Connection: close\r\n\r\n"
                );
                player.write_all(request.as_bytes()).await?;

                let mut answer = String::new();
                player.read_to_string(&mut answer).await?;
                ensure!(
                    answer.starts_with("HTTP/1.1 200 "),
                    "a player was refused: {answer}"
                );
                continue;
            }

            let mut reader = TcpStream::connect(front).await?;
            reader
                .write_all(
                    format!("OPTIONS rtsp://live/cam{stream} RTSP/1.0\r\nCSeq: 1\r\n\r\n")
                        .as_bytes(),
                )
                .await?;
            ensure!(reader.read(&mut [0; 64]).await? > 0, "a reader was refused");
            readers.push(reader);
        }

        spreads.push(spread(&nodes));
    }

    spreads.try_into().ok().context("three")
}

/// Returns the index of the camera that each reader watches. `fleet` numbers the simulated fleet,
/// and each fleet gets a different shuffle.
pub(crate) fn streams(fleet: usize, cameras: usize) -> Vec<usize> {
    let weights: Vec<f64> = (1..=cameras).map(|rank| 1.0 / rank as f64).collect();
    let all: f64 = weights.iter().sum();
    let stream = |reader: usize| {
        let mut left = (reader as f64 + 0.5) / READERS as f64 * all;
        weights.iter().position(|weight| {
            left -= weight;
            left < 0.0
        })
    };
    let mut readers: Vec<usize> = (0..READERS).collect();
    readers.sort_by_key(|reader| fnv1a(format!("{fleet}/{reader}").as_bytes()));
    readers
        .into_iter()
        .map(|reader| stream(reader).unwrap_or(cameras - 1))
        .collect()
}

fn spread(nodes: &[Asked]) -> Spread {
    let nodes: Vec<Vec<String>> = nodes
        .iter()
        .map(|asked| asked.lock().expect("no panic").clone())
        .collect();
    let pulled: f64 = nodes.iter().map(different).sum();
    let most = nodes.iter().map(Vec::len).max().unwrap_or_default();
    Spread {
        amplification: pulled / different(nodes.iter().flatten()),
        busiest: (most * NODES) as f64 / nodes.iter().map(Vec::len).sum::<usize>() as f64,
    }
}

fn different<'a>(streams: impl IntoIterator<Item = &'a String>) -> f64 {
    streams.into_iter().collect::<BTreeSet<_>>().len() as f64
}

/// The response to an HLS player, which also closes the connection.
const PLAYLIST: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Runs a mock node, which sends `answer` once on each connection and records the requested stream
/// in `asked`.
///
/// RTSP connections stay open. HAProxy's health checks name no stream and are not recorded.
pub(crate) async fn serve(listener: TcpListener, asked: Asked, answer: &'static str) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let asked = Arc::clone(&asked);
        connections.spawn(async move {
            let mut stream = BufReader::new(stream);
            let mut line = String::new();
            _ = stream.read_line(&mut line).await;
            if let Some(name) = line.split(['/', ' ']).find(|part| part.starts_with("cam")) {
                asked.lock().expect("no panic").push(name.to_owned());
            }
            _ = stream.write_all(answer.as_bytes()).await;
            if answer != PLAYLIST {
                _ = stream.read_to_string(&mut line).await;
            }
        });
    }
}

async fn serve_agent_check(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        _ = stream.read(&mut [0; 256]).await;
        _ = stream.write_all(b"ready up 100%\n").await;
    }
}
