//! Simulated fleet members that only gossip, over real UDP from this process. To the measured agent
//! they look like distribution nodes with readers, each sending a new report every second.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mtxfleet_gossip::{Gossip, GossipSettings};
use mtxfleet_leader::OwnReport;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    Bitrate, ClusterName, Leg, LegId, LoadReport, NodeFacts, NodeId, Role, ServerHealth,
    StreamName, StreamReport, UnixMillis, WorkerId,
};
use tokio::task::JoinSet;

/// The number of streams that each simulated node reports. Each stream has one worker.
const STREAMS: usize = 20;

/// The settings needed to join the fleet.
#[derive(Debug, Clone)]
pub struct Fleet {
    pub cluster: ClusterName,
    pub key: [u8; 32],
    pub seed: SocketAddr,
    /// The address of a real RTSP server, which the members advertise so that probes succeed.
    pub rtsp: SocketAddr,
}

impl Fleet {
    /// Reads the settings from an agent's configuration file.
    pub fn from_config(config: &str, seed: SocketAddr, rtsp: SocketAddr) -> Result<Self> {
        let hex = value(config, "[cluster]", "key")?;
        let mut key = [0; 32];
        for (byte, digits) in key.iter_mut().zip(hex.as_bytes().chunks(2)) {
            *byte = u8::from_str_radix(std::str::from_utf8(digits)?, 16)
                .context("the key is hexadecimal")?;
        }

        Ok(Self {
            cluster: ClusterName::new(value(config, "[cluster]", "name")?)?,
            key,
            seed,
            rtsp,
        })
    }
}

/// Extracts a string value from a section of a test cluster's configuration file.
pub fn value<'a>(config: &'a str, section: &str, key: &str) -> Result<&'a str> {
    let (_, rest) = config
        .split_once(section)
        .with_context(|| format!("no {section}"))?;
    let start = format!("{key} = \"");
    let line = rest
        .lines()
        .take_while(|line| !line.starts_with('['))
        .find_map(|line| line.strip_prefix(&start));
    line.and_then(|line| line.strip_suffix('"'))
        .with_context(|| format!("no {key} in {section}"))
}

/// Starts `count` simulated nodes that only gossip. They run until the returned set of tasks is
/// dropped.
pub async fn start(fleet: &Fleet, count: usize) -> Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let settings = GossipSettings {
            cluster: fleet.cluster.clone(),
            node: NodeId::new(format!("member-{number:02}"))?,
            listen: (fleet.seed.ip(), 0).into(),
            advertise: (fleet.seed.ip(), 0).into(),
            keys: vec![fleet.key],
            seeds: vec![fleet.seed.to_string()],
            interval: Duration::from_millis(200),
            phi: 8.0,
            dead_node_grace: Duration::from_secs(900),
            seed_refresh: Duration::from_secs(30),
            lose_in_1000: 0,
        };

        let (gossip, mut peers) = Gossip::start(settings, Clock::wall()).await?;
        gossip.set(OwnReport::Facts(Box::new(facts(fleet)))).await?;
        gossip
            .set_streams(
                &(0..STREAMS)
                    .map(|at| stream(number, at))
                    .collect::<Result<Vec<_>>>()?,
            )
            .await;
        tasks.spawn(async move {
            let mut second = tokio::time::interval(Duration::from_secs(1));
            for turn in 0_u32.. {
                tokio::select! {
                    _ = second.tick() => if gossip.set(OwnReport::Load(load(turn))).await.is_err() { break },
                    event = peers.recv() => if event.is_none() { break },
                }
            }
        });
    }

    Ok(tasks)
}

fn facts(fleet: &Fleet) -> NodeFacts {
    NodeFacts {
        zone: "zone-1".into(),
        rtsp: fleet.rtsp.to_string(),
        http: "http://127.0.0.1:8780".into(),
        version: "bench".into(),
        started: UnixMillis(1),
        ..NodeFacts::minimal(Role::Distribution)
    }
}

fn stream(member: usize, at: usize) -> Result<StreamReport> {
    let worker = WorkerId::new(format!("detector-{member}-{at}"))?;
    let leg = LegId::new(format!("00000000-0000-4000-8000-{member:06}{at:06}"))?;
    Ok(StreamReport {
        name: StreamName::new(format!("site-{member}/camera-{at}"))?,
        owned: false,
        pushed: false,
        ready: true,
        flowing: true,
        since: UnixMillis(1),
        continues_from: None,
        claim: 0,
        legs: vec![Leg { worker, leg }],
        readers: 1,
        hls: false,
        bitrate: Some(Bitrate(4_000_000)),
    })
}

fn load(turn: u32) -> LoadReport {
    LoadReport {
        server: ServerHealth::Up,
        cameras: Some(0),
        workers: Some(STREAMS as u32),
        viewers: Some(turn % 7),
        inbound: Some(Bitrate(80_000_000 + u64::from(turn))),
        outbound: Some(Bitrate(90_000_000 + u64::from(turn))),
        cpu: Some(0.25),
        memory: Some(0.5),
        disk_free: Some(1 << 40),
        capacity: Bitrate(1_000_000_000),
        redis: Some(true),
        sampled: Clock::wall(),
        ..LoadReport::unknown()
    }
}
