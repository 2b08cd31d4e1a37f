//! Scenario tests that assert how a whole fleet behaves, and their shared helpers. They check the
//! same behaviour as the end-to-end tests, for the cases that need no real processes.

mod camera_moves;
mod cloud_faults;
mod drains;
mod election;
mod orchestrators;
mod rebalancing;
mod renewal;
mod replacement;
mod two_clusters;

use std::time::Duration;

use mtxfleet_leader::engine::{Lead, Metric, MetricRule, Policy};
use mtxfleet_leader::{Orchestrator, distribution_orchestrator, ingestion_orchestrator};
use mtxfleet_wire::{NodeState, Role, StreamName};

use super::{NodeSettings, World};

const DISTRIBUTION: Role = Role::Distribution;
const INGESTION: Role = Role::Ingestion;

/// Returns a scaling policy with one metric, a capacity of `per_node` and no headroom. `up` and
/// `down` are the scaling windows in seconds.
fn policy(role: Role, per_node: f64, up: u64, down: u64) -> Policy {
    let (policy, metric) = match role {
        Role::Ingestion => (ingestion_orchestrator::policy(), Metric::Cameras),
        Role::Distribution => (distribution_orchestrator::policy(), Metric::Readers),
    };
    Policy {
        metrics: vec![MetricRule { metric, per_node }],
        lead: Lead {
            gain: 0.0,
            ..policy.lead
        },
        headroom: 0.0,
        spare: 0.0,
        cpu_limit: None,
        up_window: Duration::from_secs(up),
        down_window: Duration::from_secs(down),
        ..policy
    }
}

fn orchestrator(role: Role, policy: Policy) -> Option<Orchestrator> {
    Some(Orchestrator::new(role, policy).expect("a good policy"))
}

/// Creates a fleet without a cloud: one ingestion node with a camera, and the given number of
/// distribution nodes.
fn plain_fleet(seed: u64, distribution: usize) -> World {
    let mut world = World::new(seed);
    world.add("ing-1", INGESTION);
    for node in 1..=distribution {
        let mut settings = World::settings(&format!("dist-{node}"), DISTRIBUTION);
        // Shorten the time that a drain waits for viewers.
        settings.drain.viewer_window = Duration::from_secs(4);
        settings.drain.viewer_cut = Duration::from_secs(2);
        world.add_with(settings);
    }

    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    world
}

/// Adds workers that read one stream. The load balancer sends all of them to the same node.
fn add_workers(world: &mut World, stream: &'static str, workers: std::ops::Range<u32>) {
    for worker in workers {
        world.add_worker(&format!("worker-{worker}"), stream);
    }
}

/// Returns whether every worker has at least one RTSP connection to a node.
fn all_workers_connected(world: &World) -> bool {
    world.workers.values().all(|worker| !worker.legs.is_empty())
}

fn names(streams: &[&str]) -> Vec<StreamName> {
    streams
        .iter()
        .map(|name| StreamName::new(*name).expect("valid"))
        .collect()
}

fn serving(world: &World, role: Role) -> usize {
    world.in_state(role, NodeState::Active).len()
}
