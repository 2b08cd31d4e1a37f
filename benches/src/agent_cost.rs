//! Measures the agent's CPU and memory next to one MediaMTX with 200 and 1,000 live paths, in a
//! fleet of 30. The baseline is prometheus-node-exporter on the same machine. Both are scraped once
//! per second.
//!
//! One camera publishes to a separate server, and the measured node pulls it under many names, so
//! that every path carries media. Four members are full nodes that take part in elections. The
//! others only gossip, from this process.
//!
//! `MTXFLEET_BENCH_PATHS` sets the path counts (default `200,1000`), `MTXFLEET_BENCH_MEMBERS` the
//! fleet size (30), and `MTXFLEET_BENCH_SECONDS` the duration of each measurement (60).

mod members;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::measurement::{Measurement, cpu_seconds, resident_kib};
use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Node;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{TestCluster, leadership, programs};
use mtxfleet_wire::Role;

const PATHS: &str = "200,1000";
const MEMBERS: usize = 30;
const MEASURE_FOR: u64 = 60;
/// The benchmark fails if the agent uses more than this multiple of the CPU of
/// prometheus-node-exporter. The goal is equal use, but both vary by 10% between runs.
const MAX_CPU_RATIO: f64 = 1.2;
/// The time allowed for the agent to sample hundreds of new paths and gossip them.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let paths = std::env::var("MTXFLEET_BENCH_PATHS").unwrap_or_else(|_| PATHS.to_owned());
    let paths: Vec<usize> = paths
        .split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()
        .context("MTXFLEET_BENCH_PATHS")?;
    let members = number("MTXFLEET_BENCH_MEMBERS", MEMBERS as u64)? as usize;
    let measure_for = Duration::from_secs(number("MTXFLEET_BENCH_SECONDS", MEASURE_FOR)?);

    // The balancer sends the camera to one ingestion node, and the other ingestion node pulls it
    // many times.
    let builder = TestCluster::builder()
        .ingestion(2)
        .distribution(2)
        .cameras([CameraKind::H264]);
    let lab = builder.settings(leadership::settings()).start().await?;
    let on = lab.server.kind.to_string();
    let mut owner = None;
    for node in lab.of_role(Role::Ingestion) {
        if node
            .agent
            .streams()
            .await?
            .iter()
            .any(|s| s.node == node.id && s.stream.owned)
        {
            owner = Some(node);
        }
    }

    let owner = owner.context("no node has the camera")?;
    let node = lab
        .of_role(Role::Ingestion)
        .find(|node| node.id != owner.id)
        .context("there are two")?;

    let config =
        std::fs::read_to_string(lab.directory().join(node.id.as_str()).join("mtxfleet.toml"))?;
    let seed = members::value(&config, "[gossip]", "listen")?.parse()?;
    let fleet = members::Fleet::from_config(&config, seed, owner.server.at.rtsp)?;
    let _gossiping = members::start(&fleet, members.saturating_sub(lab.nodes.len())).await?;
    wait_for(
        format!("{members} members"),
        STARTUP_TIMEOUT,
        async || -> Result<()> {
            let seen = node.agent.fleet().await?.members.len();
            ensure!(seen >= members, "{seen} of {members}");
            Ok(())
        },
    )
    .await?;

    let client = reqwest::Client::builder()
        .timeout(Duration::from_secs(10))
        .build()?;
    let peer_at = Loopback::next().port()?;
    let exporter = ProcessSpec::new("node-exporter", programs::find("prometheus-node-exporter")?)
        .args([format!("--web.listen-address={peer_at}")])
        .start(&lab.logs())?;
    let pages = [
        format!("http://{}/metrics", node.agent.http),
        format!("http://{peer_at}/metrics"),
    ];
    wait_for(
        "node-exporter to answer",
        Duration::from_secs(10),
        async || client.get(&pages[1]).send().await.map(drop),
    )
    .await?;

    let settings = lab.directory().join(node.id.as_str()).join("mediamtx.yml");
    let mut missed = Vec::new();
    for paths in paths {
        pull(&settings, owner, paths)?;
        let flowing = format!("{paths} paths to flow");
        wait_for(flowing, STARTUP_TIMEOUT, async || -> Result<()> {
            let streams = node.agent.streams().await?;
            let flowing = streams
                .iter()
                .filter(|s| s.node == node.id && s.stream.flowing)
                .count();
            ensure!(flowing >= paths, "{flowing} of {paths} at {}", node.id);
            Ok(())
        })
        .await?;

        tokio::time::sleep(SETTLE_TIME).await;
        eprintln!(
            "{paths} paths: measuring for {} s ...",
            measure_for.as_secs()
        );

        let (cpu, memory) = measure(
            &client,
            &pages,
            [&node.agent.process, &exporter],
            measure_for,
        )
        .await?;
        let of = format!("beside {on} with {paths} live paths, {members} members");
        let peer = "prometheus-node-exporter, scraped once a second, same run";
        let [own, peers] = cpu;
        let goal = "at most the peer's";
        Measurement::new(format!("CPU of the agent {of}"), own, "% of a core", goal)
            .with_baseline(peer, peers)
            .print();

        if own > peers * MAX_CPU_RATIO {
            missed.push(format!(
                "CPU {of}: {own:.2} % of a core, the peer {peers:.2}"
            ));
        }

        let [own, peers] = memory;
        Measurement::new(
            format!("memory (RSS) of the agent {of}"),
            own,
            "MiB",
            "stated",
        )
        .with_baseline(peer, peers)
        .print();
    }

    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

fn number(name: &str, default: u64) -> Result<u64> {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .with_context(|| format!("{name} is not a number")),
        Err(_) => Ok(default),
    }
}

/// Makes the node pull the camera under `paths` different stream names. This rewrites MediaMTX's
/// configuration file, because adding the paths one by one takes minutes.
fn pull(settings: &Path, owner: &Node, paths: usize) -> Result<()> {
    let source = format!(
        "{{source: rtsp://{}/cam1, rtspTransport: tcp, record: no}}",
        owner.server.at.rtsp
    );
    let copies: String = (1..=paths)
        .map(|number| format!("  copy{number}: {source}\n"))
        .collect();
    let before = std::fs::read_to_string(settings)?;
    let (head, all_others) = before.split_once("\npaths:\n").context("no paths")?;
    let all_others = all_others
        .lines()
        .filter(|line| !line.starts_with("  copy"))
        .collect::<Vec<_>>()
        .join("\n");
    let temp_path = settings.with_extension("new");

    std::fs::write(
        &temp_path,
        format!("{head}\npaths:\n{copies}{all_others}\n"),
    )?;
    Ok(std::fs::rename(temp_path, settings)?)
}

/// Returns the CPU use (percent of a core) and the peak memory (MiB) of the agent and of the
/// baseline, prometheus-node-exporter.
async fn measure(
    client: &reqwest::Client,
    pages: &[String; 2],
    processes: [&Process; 2],
    time: Duration,
) -> Result<([f64; 2], [f64; 2])> {
    let before = [
        cpu_seconds(processes[0].pid())?,
        cpu_seconds(processes[1].pid())?,
    ];
    let mut memory = [0.0_f64; 2];
    let began = Instant::now();
    let mut second = tokio::time::interval(Duration::from_secs(1));
    while began.elapsed() < time {
        second.tick().await;
        for (at, page) in pages.iter().enumerate() {
            client
                .get(page)
                .send()
                .await?
                .error_for_status()?
                .bytes()
                .await?;
            memory[at] = memory[at].max(resident_kib(processes[at].pid())? as f64 / 1024.0);
        }
    }

    let seconds = began.elapsed().as_secs_f64();
    let share = |at: usize| -> Result<f64> {
        Ok((cpu_seconds(processes[at].pid())? - before[at]) / seconds * 100.0)
    };
    Ok(([share(0)?, share(1)?], memory))
}
