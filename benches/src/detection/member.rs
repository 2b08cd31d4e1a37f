//! One member of the `detection` benchmark. It runs an agent's gossip and failure detection in its
//! own process.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use mtxfleet_gossip::{Gossip, GossipSettings};
use mtxfleet_leader::{Fleet, OwnReport};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    Bitrate, ClusterName, Liveness, LoadReport, NodeFacts, NodeId, Role, ServerHealth, UnixMillis,
};

/// How long a node must be suspected before it is declared dead. This is the agent's default for
/// `dead_after`.
const DEAD_AFTER: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_millis(200);

/// Prints `up ADDRESS`, and then one line for each liveness change of another node: `alive`,
/// `silent` or `dead`, the node's name, and the Unix time in microseconds. Exits when standard
/// input closes.
pub fn run(name: &str, lose_in_1000: u32, seeds: &[String]) -> Result<()> {
    std::thread::spawn(|| {
        let mut rest = Vec::new();
        let _ = std::io::stdin().read_to_end(&mut rest);
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(live(name, lose_in_1000, seeds))
}

async fn live(name: &str, lose_in_1000: u32, seeds: &[String]) -> Result<()> {
    let clock = Clock::start();
    let settings = GossipSettings {
        cluster: ClusterName::new("bench")?,
        node: NodeId::new(name)?,
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: ([127, 0, 0, 1], 0).into(),
        keys: vec![[7; 32]],
        seeds: seeds.to_vec(),
        interval: INTERVAL,
        phi: 8.0,
        dead_node_grace: Duration::from_secs(900),
        seed_refresh: Duration::from_secs(30),
        lose_in_1000,
    };

    let (gossip, mut peers) = Gossip::start(settings, Clock::wall()).await?;
    gossip.set(OwnReport::Facts(Box::new(facts()))).await?;
    println!("up {}", gossip.advertised());
    let mut fleet = Fleet::new(NodeId::new(name)?, DEAD_AFTER);
    let mut reported: BTreeMap<NodeId, Liveness> = BTreeMap::new();
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            _ = tick.tick() => {
                fleet.tick(clock.mono());
                gossip.set(OwnReport::Load(load(fleet.suspects().cloned().collect()))).await?;
            }
            now = peers.recv() => {
                fleet.update(clock.mono(), now.context("gossip has ended")?);
            }
        }

        for member in fleet.others() {
            let before = reported.insert(member.peer.node.clone(), member.liveness);
            // A node that this process knows only from other members' gossip starts in the suspect
            // state. Do not print that, because no probe has failed.
            if before == Some(member.liveness)
                || (before.is_none() && member.liveness == Liveness::Suspect)
            {
                continue;
            }

            let state = match member.liveness {
                Liveness::Alive => "alive",
                Liveness::Suspect => "silent",
                Liveness::Dead => "dead",
            };
            println!("{state} {} {}", member.peer.node, micros());
        }
    }
}

pub fn micros() -> u128 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros()
}

fn facts() -> NodeFacts {
    NodeFacts {
        rtsp: "127.0.0.1:8554".into(),
        http: "http://127.0.0.1:8780".into(),
        version: "bench".into(),
        started: UnixMillis(1),
        ..NodeFacts::minimal(Role::Distribution)
    }
}

fn load(suspects: Vec<NodeId>) -> LoadReport {
    LoadReport {
        server: ServerHealth::Up,
        cameras: Some(0),
        workers: Some(10),
        viewers: Some(100),
        inbound: Some(Bitrate(100_000_000)),
        outbound: Some(Bitrate(400_000_000)),
        suspects,
        cpu: Some(0.5),
        memory: Some(0.5),
        disk_free: Some(1 << 40),
        capacity: Bitrate(1_000_000_000),
        redis: Some(true),
        // Like a real agent's, each report has a new timestamp.
        sampled: Clock::wall(),
        ..LoadReport::unknown()
    }
}
