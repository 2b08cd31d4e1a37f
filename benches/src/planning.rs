//! Measures how long an orchestrator takes to decide and plan for 200 nodes with 10,000 streams and
//! 16,000 readers.
//!
//! One round is what the leader does twice per second: aggregate the gossip, decide, choose nodes
//! to remove and build the plan. The load changes in every round. Occasionally a node drains or
//! becomes unhealthy, or the load doubles or halves, so that every kind of plan occurs. The
//! leader's own tests run the plan checker on such plans.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::measurement::{Measurement, cpu_time};
use mtxfleet_leader::engine::Policy;
use mtxfleet_leader::placement::Placer;
use mtxfleet_leader::random::Random;
use mtxfleet_leader::{
    AssessedMember, Member, Orchestrator, Peer, PlanMode, distribution_orchestrator,
    ingestion_orchestrator,
};
use mtxfleet_wire::{
    LoadReport, Mono, NodeId, NodeState, Role, RunId, ServerHealth, StreamName, Token, UnixMillis,
};
use serde_json::json;

const NODES: u32 = 200;
const STREAMS: u32 = 10_000;
const READERS: f64 = 16_000.0;
const ROUNDS: u32 = 5_000;
const GOAL: Duration = Duration::from_millis(5);

pub fn run() -> Result<()> {
    let medians = [
        steering(Role::Distribution),
        steering(Role::Ingestion),
        placing(),
    ];
    ensure!(
        medians.iter().all(|median| *median <= GOAL),
        "slower than {GOAL:?}"
    );
    Ok(())
}

/// Times the orchestrator's planning rounds for one role, prints the results, and returns the
/// median time.
fn steering(role: Role) -> Duration {
    let policy = match role {
        Role::Ingestion => ingestion_orchestrator::policy(),
        Role::Distribution => distribution_orchestrator::policy(),
    };
    let policy = Policy {
        min: 100,
        max: 400,
        shrink_step: 20,
        ..policy
    };
    let mut orchestrator = Orchestrator::new(role, policy).expect("a good policy");
    let token = Token {
        epoch: 1,
        run: RunId(1),
    };
    let mut random = Random::for_purpose(1, 1);
    let mut fleet: Vec<Member> = (0..NODES).map(|number| member(number, role)).collect();
    let mut took = Vec::new();
    let mut plans = 0;
    let mut scale = 1.0;

    for round in 0..ROUNDS {
        change(&mut fleet, &mut random, &mut scale);
        let now = Mono(Duration::from_secs(1) * round);
        let before = cpu_time();
        let nodes = orchestrator.nodes(
            fleet
                .iter()
                .map(|member| AssessedMember::new(member, Mono::default())),
        );
        let steered = orchestrator.evaluate(now, UnixMillis(0), token, &nodes, None, PlanMode::Act);
        took.push(cpu_time().saturating_sub(before));
        plans += u32::from(steered.plan.is_some());
    }

    eprintln!("{role}: {plans} plans in {ROUNDS} rounds");
    let what =
        format!("{role}: one look at {NODES} nodes with {STREAMS} streams, decided and planned");
    print(&what, "under 5", took)
}

/// Times the assignment of cameras to nodes, which every ingestion node recomputes when the
/// eligible nodes change.
///
/// Returns the median time with each node's ranking of the cameras already cached, as it is after
/// the first assignment.
fn placing() -> Duration {
    let cameras: Vec<StreamName> = (0..STREAMS)
        .map(|at| StreamName::new(format!("cam{at}")).expect("a good name"))
        .collect();
    let eligible: BTreeSet<NodeId> = (0..NODES)
        .map(|at| NodeId::new(format!("node-{at:03}")).expect("a good name"))
        .collect();
    let mut first = Vec::new();
    let mut goes = Vec::new();
    let mut comes = Vec::new();
    for away in eligible.iter().take(20) {
        let mut placer = Placer::new(&cameras);
        let mut timed = |eligible: &BTreeSet<NodeId>, took: &mut Vec<Duration>| {
            let before = cpu_time();
            black_box(placer.place(eligible));
            took.push(cpu_time().saturating_sub(before));
        };
        let left = eligible
            .iter()
            .filter(|node| *node != away)
            .cloned()
            .collect();
        timed(&eligible, &mut first);
        timed(&left, &mut goes);
        timed(&eligible, &mut comes);
    }

    let what = format!("{STREAMS} cameras placed on {NODES} nodes");
    print(&format!("{what}, the first time"), "none", first);
    print(&format!("{what}, when one goes"), "under 5", goes).max(print(
        &format!("{what}, when one comes"),
        "under 5",
        comes,
    ))
}

fn print(what: &str, goal: &str, mut took: Vec<Duration>) -> Duration {
    took.sort();
    let median = took[took.len() / 2];
    let longest = took[took.len() - 1];
    eprintln!("{what}: median {median:?}, longest {longest:?}");

    for (which, value) in [("median", median), ("longest", longest)] {
        Measurement::new(
            format!("{what}, {which}, of a core's time"),
            value.as_secs_f64() * 1e3,
            "ms",
            goal,
        )
        .print();
    }
    median
}

/// Builds a member from JSON, as gossip would, so that newly added fields get their defaults.
fn member(number: u32, role: Role) -> Member {
    let zone = ["a", "b", "c"][number as usize % 3];
    let facts = json!({
        "schema": 1, "role": role, "zone": zone, "rtsp": "127.0.0.1:8554",
        "http": "http://127.0.0.1:8780", "gossip": "", "version": "0.1.0", "started": 1,
    });
    let load = json!({
        "state": "active", "server": { "is": "up" }, "cameras": STREAMS / NODES, "workers": 20, "viewers": 60,
        "inbound": 100_000_000, "outbound": 300_000_000, "discarded_packets": 0, "cpu": 0.4, "memory": 0.3,
        "disk_free": 100_000_000_000_u64, "capacity": 1_000_000_000, "redis": true, "sampled": 1,
    });
    let node = NodeId::new(format!("node-{number:03}")).expect("a good name");
    let read = "a valid gossip report";
    let facts = serde_json::from_value(facts).expect(read);
    let load = serde_json::from_value(load).expect(read);

    Member::alive(
        Peer {
            facts: Some(facts),
            load: Some(load),
            ..Peer::silent(node)
        },
        Mono::default(),
    )
}

fn change(fleet: &mut [Member], random: &mut Random, scale: &mut f64) {
    // Every few minutes, roughly halve or double the load for a few minutes.
    if random.unit() < 0.003 {
        *scale = if *scale == 1.0 {
            0.5 + 1.2 * random.unit()
        } else {
            1.0
        };
    }

    for member in fleet {
        let Some(load) = &mut member.peer.load else {
            continue;
        };
        let share = *scale * random.within(0.9, 1.1);
        let readers = READERS / f64::from(NODES) * share;
        load.viewers = Some((readers * 0.75) as u32);
        load.workers = Some((readers * 0.25) as u32);
        load.cameras = Some((f64::from(STREAMS) / f64::from(NODES) * 0.8 * share) as u32);
        sometimes(load, random);
    }
}

/// Occasionally makes a node drain, become unhealthy or recover.
fn sometimes(load: &mut LoadReport, random: &mut Random) {
    match random.unit() {
        chance if chance < 0.000_05 => load.state = NodeState::Draining,
        chance if chance < 0.000_1 => {
            load.server = ServerHealth::Unreachable("connection refused".to_owned())
        }
        chance if chance < 0.02 => {
            (load.state, load.server) = (NodeState::Active, ServerHealth::Up)
        }
        _ => {}
    }
}
