//! Recorded scenario: a distribution node drains while workers and viewers read from it.

use super::{Role, World, compare};

/// Creates two ingestion nodes with six publishing cameras, three distribution nodes with workers
/// and viewers, and two load balancers.
pub(super) fn fleet(seed: u64) -> World {
    let mut world = World::new(seed);
    for (name, role) in [
        ("ing-1", Role::Ingestion),
        ("ing-2", Role::Ingestion),
        ("dist-1", Role::Distribution),
        ("dist-2", Role::Distribution),
        ("dist-3", Role::Distribution),
    ] {
        world.add(name, role);
    }

    world.add_balancer("lb-1");
    world.add_balancer("lb-2");
    for camera in 1..=6 {
        world.at(4, move |world| world.add_camera(&format!("cam{camera}")));
        world.at(7, move |world| {
            world.add_worker(&format!("anpr-{camera}"), &format!("cam{camera}"))
        });
    }

    for viewer in 1..=8_u32 {
        let camera = viewer % 6 + 1;
        let stays = 30_000 + u64::from(viewer) * 9_000;
        world.at(8, move |world| {
            world.add_viewer(viewer, &format!("cam{camera}"), stays)
        });
    }
    world
}

#[test]
fn a_distribution_node_drains_with_workers_and_viewers() {
    let mut world = fleet(1);
    world.at(20, |world| world.drain("dist-2"));
    world.run_until(95);
    compare("drain", &world.transcript.finish());
}
