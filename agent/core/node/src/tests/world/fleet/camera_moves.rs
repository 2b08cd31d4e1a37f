//! Tests that pulled cameras move to a joining node, move away when that node drains, and move back
//! afterwards.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::placement;
use mtxfleet_wire::{CameraEnd, CameraSource, DrainOutcome, NodeId, StreamName};

use super::{DISTRIBUTION, INGESTION, NodeSettings, World, all_workers_connected, names};
use crate::tests::id;

const MOVED_WITHIN: u64 = 60;
const CAMERAS: [&str; 6] = ["cam1", "cam2", "cam3", "cam4", "cam5", "cam6"];

fn pulling_node(name: &str) -> NodeSettings {
    let mut settings = World::pulling(name, INGESTION);
    // Allow one of the two nodes to drain.
    settings.minimum = 1;
    settings
}

/// Creates a fleet in which one ingestion node pulls all cameras, with one worker per camera.
fn fleet(seed: u64) -> World {
    let mut world = World::new(seed);
    world.add_with(pulling_node("ing-1"));
    world.add("dist-1", DISTRIBUTION);
    world.add("dist-2", DISTRIBUTION);
    world.add_balancer("lb-1");
    world.set_inventory(&CAMERAS);
    wait_placed(&mut world, &["ing-1"]);

    for camera in CAMERAS {
        world.add_worker(&format!("worker-{camera}"), camera);
    }
    world.wait("all workers to connect", 20, all_workers_connected);
    world.run_until(20);
    world
}

/// Waits until each camera is delivered only by the node that should pull it, given that `nodes`
/// are in service.
fn wait_placed(world: &mut World, nodes: &[&str]) -> BTreeMap<StreamName, NodeId> {
    let nodes: BTreeSet<NodeId> = nodes.iter().map(|node| id(node)).collect();
    let expected: Vec<(StreamName, NodeId)> = placement::place(&names(&CAMERAS), &nodes)
        .into_iter()
        .collect();
    world.wait(
        "cameras to reach their assigned nodes",
        MOVED_WITHIN,
        |world| world.owners(&names(&CAMERAS)) == expected,
    );
    expected.into_iter().collect()
}

#[test]
fn workers_are_not_interrupted_when_a_node_joins_drains_and_returns() {
    let mut world = fleet(1);
    world.add_with(pulling_node("ing-2"));
    let both = wait_placed(&mut world, &["ing-1", "ing-2"]);
    let moved: Vec<&StreamName> = both
        .iter()
        .filter(|(_, node)| **node == id("ing-2"))
        .map(|(name, _)| name)
        .collect();
    assert!(!moved.is_empty(), "nothing moves, so this proves nothing");

    world.wait("the handover to be announced", 20, |world| {
        !world.handed_over.is_empty()
    });
    let announced: Vec<&StreamName> = world
        .handed_over
        .iter()
        .flat_map(|record| record.moved.keys())
        .collect();
    assert_eq!(announced, moved);
    assert!(
        world
            .handed_over
            .iter()
            .all(|record| record.cut.is_empty() && record.kept.is_empty())
    );
    assert_eq!(
        world
            .handed_over
            .iter()
            .map(|record| record.workers as usize)
            .sum::<usize>(),
        moved.len()
    );

    world.run_until(world.now / 1_000 + 3);
    let ticket = world.request_drain("ing-2", false);
    world.answer(ticket).expect("admitted");
    world.wait("the drain to finish", MOVED_WITHIN, |world| {
        world.drain_record("ing-2").is_some()
    });

    let record = world.drain_record("ing-2").expect("it ended");
    assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );

    let end = (CameraEnd::At(id("ing-1")), CameraSource::Pulled);
    assert!(
        record
            .cameras
            .iter()
            .all(|camera| (camera.how.clone(), camera.source) == end),
        "{record:#?}"
    );

    let drained: BTreeSet<&StreamName> =
        record.cameras.iter().map(|camera| &camera.stream).collect();
    assert_eq!(drained, moved.iter().copied().collect());

    wait_placed(&mut world, &["ing-1"]);

    let ticket = world.undrain("ing-2");
    world.answer(ticket).expect("the undrain is accepted");
    assert_eq!(wait_placed(&mut world, &["ing-1", "ing-2"]), both);

    world.run_until(world.now / 1_000 + 5);
    assert!(all_workers_connected(&world));
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}

#[test]
fn cameras_move_without_redis_and_survive_a_crash_of_the_next_owner() {
    let mut world = fleet(2);
    world.set_redis_down(true);
    world.add_with(pulling_node("ing-2"));
    wait_placed(&mut world, &["ing-1", "ing-2"]);
    world.run_until(world.now / 1_000 + 5);
    assert!(all_workers_connected(&world));
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());

    world.crash("ing-2");
    wait_placed(&mut world, &["ing-1"]);
    world.revive("ing-2");
    world.wait("a hand-over to begin", MOVED_WITHIN, |world| {
        world
            .published(&id("ing-1"))
            .is_some_and(|peer| peer.moves.is_some())
    });
    world.crash("ing-2");
    wait_placed(&mut world, &["ing-1"]);
    world.wait("every worker to read again", 30, all_workers_connected);
}
