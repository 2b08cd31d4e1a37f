//! Tests that nodes above their capacity hand over pulled cameras and workers, without Redis.

use mtxfleet_wire::{LoadReport, Resource};

use super::{DISTRIBUTION, INGESTION, NodeSettings, World, add_workers, all_workers_connected};
use crate::tests::id;

fn add(world: &mut World, mut settings: NodeSettings, capacity: f64) {
    settings.capacities[Resource::Clients] = capacity;
    settings.minimum = 1;
    world.add_with(settings);
}

fn load(world: &World, node: &str) -> LoadReport {
    world
        .published(&id(node))
        .and_then(|peer| peer.load.clone())
        .unwrap_or_default()
}

fn problem(world: &World, node: &str) -> Option<String> {
    let mut findings = load(world, node).findings.into_iter();
    Some(
        findings
            .find(|it| it.problem == "node_overloaded")?
            .subject
            .why,
    )
}

fn run(world: &mut World, seconds: u64) {
    world.run_until(world.now / 1_000 + seconds);
}

#[test]
fn pulled_cameras_make_room_for_publishers_that_cannot_move() {
    let mut world = World::new(1);
    world.set_redis_down(true);
    add(&mut world, World::pulling("ing-1", INGESTION), 6.0);
    world.add("dist-1", DISTRIBUTION);
    world.add_balancer("lb-1");
    world.set_inventory(&["a", "b", "c", "d", "e", "f"]);
    run(&mut world, 5);
    (0..6).for_each(|number| world.add_camera(&format!("direct{number}")));
    run(&mut world, 75);
    assert_eq!(
        problem(&world, "ing-1").unwrap(),
        "12 of 6 cameras; no other node has room"
    );

    let counts = |world: &World| ["ing-1", "ing-2"].map(|node| load(world, node).cameras);
    add(&mut world, World::pulling("ing-2", INGESTION), 6.0);
    run(&mut world, 30);
    assert_eq!(
        (counts(&world), problem(&world, "ing-1")),
        ([Some(6); 2], None)
    );

    let moves = world.handed_over.len();
    for node in ["ing-1", "ing-2"] {
        world.kill_agent(node);
        world.start_agent_again(node);
        run(&mut world, 60);
        assert_eq!(
            (counts(&world), world.handed_over.len()),
            ([Some(6); 2], moves),
            "{node}"
        );
    }

    world.crash("ing-2");
    world.wait("the cameras to return", 30, |world| {
        load(world, "ing-1").cameras == Some(12)
    });
}

#[test]
fn workers_move_unless_the_role_is_paused_and_other_viewers_stay() {
    let mut world = World::new(2);
    world.set_redis_down(true);
    world.add("ing-1", INGESTION);
    add(&mut world, World::settings("dist-1", DISTRIBUTION), 4.0);
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    run(&mut world, 10);
    add_workers(&mut world, "cam1", 0..6);
    (0..5).for_each(|number| world.add_viewer(number, "cam1", 1_000_000));
    world.wait("the workers", 20, all_workers_connected);

    world.pause("dist-1", DISTRIBUTION, true);
    for node in ["dist-2", "dist-3"] {
        add(&mut world, World::settings(node, DISTRIBUTION), 4.0);
    }
    run(&mut world, 70);
    assert_eq!(
        problem(&world, "dist-1").unwrap(),
        "11 of 4 readers; moves wait for `mtxfleet resume`"
    );

    world.pause("dist-1", DISTRIBUTION, false);
    run(&mut world, 60);
    assert_eq!(
        ["dist-1", "dist-2", "dist-3"].map(|node| load(&world, node).workers),
        [0, 4, 2].map(Some)
    );
    assert_eq!(
        problem(&world, "dist-1").unwrap(),
        "5 of 4 readers; its clients cannot move without a disconnect"
    );
    assert_eq!(world.interrupted_workers(), [""; 0]);
}
