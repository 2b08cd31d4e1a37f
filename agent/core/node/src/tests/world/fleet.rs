//! What a whole fleet does, as assertions: the same that tests of whole processes hold it to, where no process is needed.

mod camera_moves;
mod cloud_faults;
mod drains;
mod election;
mod orchestrators;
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

/// So many of one metric a node, and nothing kept beside; windows in seconds.
fn policy(role: Role, per_node: f64, up: u64, down: u64) -> Policy {
    let (policy, metric) = match role {
        Role::Ingestion => (ingestion_orchestrator::policy(), Metric::Cameras),
        Role::Distribution => (distribution_orchestrator::policy(), Metric::Readers),
    };
    Policy {
        metrics: vec![MetricRule { metric, per_node }],
        lead: Lead { gain: 0.0, ..policy.lead },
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

/// One ingestion node with a camera, and so many distribution nodes, without a cloud.
fn plain_fleet(seed: u64, distribution: usize) -> World {
    let mut world = World::new(seed);
    world.add("ing-1", INGESTION);
    for node in 1..=distribution {
        let mut settings = World::settings(&format!("dist-{node}"), DISTRIBUTION);
        // Viewers have no minute.
        (settings.drain.viewer_window, settings.drain.viewer_cut) = (Duration::from_secs(4), Duration::from_secs(2));
        world.add_with(settings);
    }
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    world
}

/// Workers of one camera: it is read where the load balancer sends all who want it.
fn add_workers(world: &mut World, stream: &'static str, workers: std::ops::Range<u32>) {
    for worker in workers {
        world.add_worker(&format!("worker-{worker}"), stream);
    }
}

/// All of them have a leg.
fn all_read(world: &World) -> bool {
    world.workers.values().all(|worker| !worker.legs.is_empty())
}

fn names(streams: &[&str]) -> Vec<StreamName> {
    streams.iter().map(|name| StreamName::new(*name).expect("valid")).collect()
}

fn serving(world: &World, role: Role) -> usize {
    world.in_state(role, NodeState::Active).len()
}
