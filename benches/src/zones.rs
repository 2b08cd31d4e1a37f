//! Measures billable traffic between cloud zones, with 500 cameras of 4 Mbit/s and 2,000 readers
//! (by Zipf's law) in three zones. Each zone has one HAProxy. The baseline is the same fleet
//! without zone awareness, where a reader can reach any HAProxy and any node.
//!
//! The nodes are mocks that only record requests, but the agent-checks are real. The minimum
//! possible is one copy of each stream per zone that has readers for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, Server};
use mtxfleet_agent_check::{AgentCheck, AgentCheckSettings};
use mtxfleet_node::effect::BackendState;
use mtxfleet_node::load_balancer::LoadBalancer as _;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::balancer::Statistics;
use mtxfleet_wire::fnv1a;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::amplification::{Asked, open_many_files, serve, streams};
use crate::measurement::Measurement;

const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
const NODES: usize = 12;
const CAMERAS: usize = 500;
const MBIT: f64 = 4.0;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The traffic between zones in Mbit/s: the actual amount and the minimum possible.
struct CrossZoneTraffic {
    passes: f64,
    least: f64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    open_many_files()?;
    let near = measure(true).await?;
    let anywhere = measure(false).await?;
    let over = near.passes / near.least;
    let what = "500 cameras of 4 Mbit/s, 2,000 readers, 3 zones";
    Measurement::new(
        format!("between zones: {what}"),
        near.passes,
        "Mbit/s",
        "1.3 of the least",
    )
    .with_baseline("the least possible", near.least)
    .print();

    Measurement::new(
        format!("the same over the least possible: {what}"),
        over,
        "times",
        "1.3",
    )
    .with_baseline("without zones", anywhere.passes / anywhere.least)
    .print();
    ensure!(
        over <= 1.3,
        "cross-zone traffic is {over:.2} times the minimum"
    );

    Ok(())
}

/// Assigns an item to a zone by hash, so that runs are repeatable.
fn zone_of(what: &str, number: usize) -> usize {
    fnv1a(format!("{what}/{number}").as_bytes()) as usize % ZONES.len()
}

async fn measure(by_zone: bool) -> Result<CrossZoneTraffic> {
    let folder = tempfile::tempdir()?;
    let mut tasks = JoinSet::new();
    let mut servers = Vec::new();
    let mut nodes = Vec::new();
    let mut checks = Vec::new();
    for node in 0..NODES {
        let rtsp = TcpListener::bind("127.0.0.1:0").await?;
        let (polls, mut polled) = mpsc::channel(64);
        tasks.spawn(async move { while polled.recv().await.is_some() {} });
        let settings = AgentCheckSettings {
            listen: ([127, 0, 0, 1], 0).into(),
            ready_reported: BTreeSet::new(),
        };
        let check = AgentCheck::start(settings, polls).await?;
        if by_zone {
            let others = ZONES
                .iter()
                .enumerate()
                .filter(|(zone, _)| *zone != node % ZONES.len());
            check.set_served(others.map(|(_, zone)| (*zone).to_owned()).collect());
        }

        check.set_state(BackendState::Up { weight: 100 });
        servers.push(Server::new(
            format!("dist-{node}"),
            rtsp.local_addr()?,
            check.local_addr(),
        ));

        let asked = Asked::default();
        nodes.push(Arc::clone(&asked));
        tasks.spawn(serve(rtsp, asked, "RTSP/1.0 200 OK\r\nCSeq: 1\r\n\r\n"));
        checks.push(check);
    }

    let mut loopback = Loopback::next();
    let mut balancers = Vec::new();
    for zone in ZONES {
        let bind = loopback.port()?;
        let socket = folder.path().join(format!("{zone}.sock"));
        let settings = Haproxy {
            stats_socket: Some(socket.display().to_string()),
            distribution: Some(DistributionFrontends::rtsp_only(Frontend {
                bind,
                servers: servers.clone(),
            })),
            ..Haproxy::new(format!("lb.{zone}"))
        };
        let file = folder.path().join(format!("{zone}.cfg"));
        std::fs::write(&file, settings.render()?)?;

        let haproxy: Child = Command::new("haproxy")
            .arg("-db")
            .arg("-f")
            .arg(&file)
            .kill_on_drop(true)
            .spawn()?;
        balancers.push((bind, Statistics::new(socket), haproxy));
    }

    for (place, (_, statistics, _)) in balancers.iter().enumerate() {
        let all_ready = async {
            while !has_all_weights(statistics, place, by_zone).await {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, all_ready)
            .await
            .context("HAProxy has not received the state of all nodes")?;
    }

    // Cameras connect directly to a node in their own zone or, without zone awareness, in any zone.
    let ingested: Vec<usize> = (0..CAMERAS)
        .map(|camera| zone_of(if by_zone { "camera" } else { "node" }, camera))
        .collect();
    let mut passes = (0..CAMERAS)
        .filter(|camera| ingested[*camera] != zone_of("camera", *camera))
        .count();
    let mut readers = Vec::new();
    let mut read = BTreeSet::new();
    for (number, stream) in streams(0, CAMERAS).into_iter().enumerate() {
        let zone = zone_of("reader", number);
        let balancer = if by_zone {
            zone
        } else {
            zone_of("balancer", number)
        };
        passes += usize::from(balancer != zone);
        read.insert((stream, zone));

        let before: Vec<usize> = nodes.iter().map(count).collect();
        let mut reader = TcpStream::connect(balancers[balancer].0).await?;
        reader
            .write_all(
                format!("OPTIONS rtsp://live/cam{stream} RTSP/1.0\r\nCSeq: 1\r\n\r\n").as_bytes(),
            )
            .await?;
        ensure!(reader.read(&mut [0; 64]).await? > 0, "a reader was refused");

        let node = (0..NODES)
            .find(|node| count(&nodes[*node]) > before[*node])
            .context("no node was asked")?;
        passes += usize::from(node % ZONES.len() != balancer);
        readers.push(reader);
    }

    for (node, asked) in nodes.iter().enumerate() {
        let pulled: BTreeSet<String> = asked.lock().expect("no panic").iter().cloned().collect();
        let from = |name: &String| {
            name.strip_prefix("cam")
                .and_then(|camera| camera.parse::<usize>().ok())
        };
        passes += pulled
            .iter()
            .filter_map(from)
            .filter(|camera| ingested[*camera] != node % ZONES.len())
            .count();
    }

    let least = read
        .iter()
        .filter(|(stream, zone)| zone_of("camera", *stream) != *zone)
        .count();
    Ok(CrossZoneTraffic {
        passes: passes as f64 * MBIT,
        least: least as f64 * MBIT,
    })
}

fn count(asked: &Asked) -> usize {
    asked.lock().expect("no panic").len()
}

/// Returns whether HAProxy shows every node as up, with the weight expected for a balancer in
/// `zone`.
async fn has_all_weights(statistics: &Statistics, zone: usize, by_zone: bool) -> bool {
    let Ok(servers) = statistics.servers().await else {
        return false;
    };
    (0..NODES).all(|node| {
        let weight = if by_zone && node % ZONES.len() != zone {
            1
        } else {
            100
        };
        let server = servers.get(&("distribution_rtsp".to_owned(), format!("dist-{node}")));
        server.is_some_and(|server| server.status == "UP" && server.weight == weight)
    })
}
