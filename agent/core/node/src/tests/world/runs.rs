//! Scenarios whose transcripts are compared with golden files, and the fleet builders that they
//! share.

mod cameras;
mod drain;
mod growth;
mod redis;
mod replacement;

use std::time::Duration;

use mtxfleet_leader::engine::{Lead, Metric, MetricRule, Policy};
use mtxfleet_leader::{Orchestrator, distribution_orchestrator};
use mtxfleet_wire::Role;

use super::recorded::compare;
use super::{NodeSettings, World};

/// Returns a policy with six readers per distribution node, and a scale-in window of seconds
/// instead of minutes.
fn quick_policy() -> Policy {
    let policy = distribution_orchestrator::policy();
    Policy {
        max: 6,
        metrics: vec![MetricRule {
            metric: Metric::Readers,
            per_node: 6.0,
        }],
        lead: Lead {
            gain: 0.0,
            ..policy.lead
        },
        spare: 0.0,
        down_window: Duration::from_secs(20),
        ..policy
    }
}

/// Returns the settings for a cloud machine. Distribution nodes use [`quick_policy`], which scales
/// in within seconds.
fn quick(name: &str, role: Role) -> NodeSettings {
    let mut settings = World::cloud_settings(name, role);
    settings.drain.viewer_window = Duration::from_secs(15);
    settings.drain.viewer_cut = Duration::from_secs(5);
    if role == Role::Distribution {
        settings.orchestrator =
            Some(Orchestrator::new(role, quick_policy()).expect("a good policy"));
    }
    settings
}

/// Creates two ingestion nodes with six publishing cameras and one worker per camera. The
/// distribution nodes belong to a cloud group with the given minimum, maximum and initial size.
fn cloud_fleet(seed: u64, min: u32, max: u32, initial: u32) -> World {
    small_fleet(seed, &["ing-1", "ing-2"], 6, (min, max, initial))
}

pub(super) fn small_fleet(
    seed: u64,
    ingestion: &[&str],
    cameras: u32,
    (min, max, initial): (u32, u32, u32),
) -> World {
    let mut world = World::new(seed);
    world.configure = quick;
    ingestion
        .iter()
        .for_each(|node| world.add(node, Role::Ingestion));
    world.add_group(Role::Distribution, min, max, initial);
    world.add_balancer("lb-1");

    for camera in 1..=cameras {
        world.at(4, move |world| world.add_camera(&format!("cam{camera}")));
        world.at(7, move |world| {
            world.add_worker(&format!("anpr-{camera}"), &format!("cam{camera}"))
        });
    }
    world
}

/// Adds viewers spread over six cameras, one every 300 ms starting at `second`. Each viewer watches
/// for `stay` seconds.
pub(super) fn crowd(world: &mut World, second: u64, viewers: std::ops::Range<u32>, stay: u64) {
    for (place, viewer) in viewers.enumerate() {
        let camera = viewer % 6 + 1;
        let delay = second * 1_000 + place as u64 * 300;
        world.after(delay, move |world| {
            world.add_viewer(viewer, &format!("cam{camera}"), stay * 1_000)
        });
    }
}
