//! Recorded scenario: pulled cameras are handed over when an ingestion node joins and when it
//! drains.

use mtxfleet_wire::Role;

use super::{World, compare};

const CAMERAS: [&str; 6] = ["cam1", "cam2", "cam3", "cam4", "cam5", "cam6"];

fn add_ingestion(world: &mut World, name: &str) {
    world.add_with(World::pulling(name, Role::Ingestion));
}

#[test]
fn pulled_cameras_are_handed_over_when_an_ingestion_node_joins_and_when_it_drains() {
    let mut world = World::new(5);
    add_ingestion(&mut world, "ing-1");
    add_ingestion(&mut world, "ing-2");
    world.add("dist-1", Role::Distribution);
    world.add("dist-2", Role::Distribution);
    world.add_balancer("lb-1");
    world.at(3, |world| world.set_inventory(&CAMERAS));

    for camera in CAMERAS {
        world.at(20, move |world| {
            world.add_worker(&format!("anpr-{camera}"), camera)
        });
    }

    world.at(30, |world| add_ingestion(world, "ing-3"));
    world.at(75, |world| world.drain("ing-3"));
    world.run_until(95);
    compare("cameras", &world.transcript.finish());
}
