//! Tests a fleet whose nodes are all launched by the cloud. Two orchestrators scale and repair the
//! ingestion and distribution clusters, each according to its own load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::placement;
use mtxfleet_wire::{NodeId, Role, StreamName};

use super::{
    DISTRIBUTION, INGESTION, NodeSettings, World, all_workers_connected, names, orchestrator,
    policy, serving,
};

const WITHIN: u64 = 120;
const MANY: [&str; 6] = ["cam1", "cam2", "cam3", "cam4", "cam5", "cam6"];
const FEW: [&str; 2] = ["cam1", "cam2"];

/// Returns settings with a capacity of three cameras per ingestion node, or four readers per
/// distribution node.
fn sized(name: &str, role: Role) -> NodeSettings {
    let mut settings = if role == INGESTION {
        World::pulling(name, role)
    } else {
        World::cloud_settings(name, role)
    };
    let (per_node, minimum) = if role == INGESTION {
        (3.0, 1)
    } else {
        (4.0, 2)
    };
    settings.cloud = World::cloud_settings(name, role).cloud;
    settings.exit_when_drained = true;
    settings.minimum = minimum;

    let mut policy = policy(role, per_node, 4, 10);
    policy.min = minimum;
    policy.max = 4;
    settings.orchestrator = orchestrator(role, policy);
    settings.drain.viewer_window = Duration::from_secs(2);
    settings.drain.viewer_cut = Duration::from_secs(1);
    settings
}

/// Waits until there are `nodes` ingestion nodes and each camera is delivered only by its assigned
/// node.
fn wait_placed(world: &mut World, cameras: &[&str], nodes: usize) -> BTreeMap<StreamName, NodeId> {
    let cameras = names(cameras);
    let of_role = |world: &World| -> BTreeSet<NodeId> {
        let launched = world.groups[&INGESTION]
            .instances
            .values()
            .filter(|launched| launched.counts());
        launched.map(|launched| launched.node.clone()).collect()
    };
    let expected = |world: &World| {
        placement::place(&cameras, &of_role(world))
            .into_iter()
            .collect::<Vec<_>>()
    };
    let what = format!("{} cameras to be placed on {nodes} nodes", cameras.len());

    world.wait(&what, WITHIN, |world| {
        of_role(world).len() == nodes && world.owners(&names(&MANY)) == expected(world)
    });
    expected(world).into_iter().collect()
}

fn size(world: &World, role: Role) -> usize {
    world.groups[&role].instances.len()
}

#[test]
fn each_cluster_follows_its_own_load_and_the_last_node_of_one_is_replaced_by_the_other() {
    let mut world = World::new(1);
    world.configure = sized;
    // Allow cameras to be without an ingestion node for longer than usual, because the last
    // ingestion node's replacement must boot first.
    world.owner_within = 60_000;
    world.add_group(INGESTION, 1, 2, 1);
    world.add_group(DISTRIBUTION, 2, 4, 2);
    world.add_balancer("lb-1");
    world.set_inventory(&FEW);

    let alone = wait_placed(&mut world, &FEW, 1);
    for camera in FEW {
        world.add_worker(&format!("worker-{camera}"), camera);
    }

    world.wait("the workers to connect", 20, all_workers_connected);

    // Cameras and readers are added at the same time.
    world.set_inventory(&MANY);
    for viewer in 0..9 {
        world.add_viewer(viewer, "cam1", 600_000);
    }

    let shared = wait_placed(&mut world, &MANY, 2);
    world.wait("three nodes to have the readers", WITHIN, |world| {
        serving(world, DISTRIBUTION) == 3
    });
    assert!(
        alone
            .iter()
            .any(|(name, node)| shared.get(name) != Some(node)),
        "no camera that workers read has moved"
    );

    // The extra cameras and readers are removed at the same time.
    (0..9).for_each(|viewer| world.remove_viewer(viewer));
    world.set_inventory(&FEW);
    world.wait("both to shrink", WITHIN, |world| {
        (size(world, INGESTION), size(world, DISTRIBUTION)) == (1, 2)
    });
    wait_placed(&mut world, &FEW, 1);
    assert!(all_workers_connected(&world));
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());

    // The agent restarts a hung MediaMTX. There is no other node that could take over its cameras.
    let instance = |world: &World| {
        world.groups[&INGESTION]
            .instances
            .keys()
            .next()
            .cloned()
            .expect("one is left")
    };
    let before = instance(&world);
    let node = world.in_state(INGESTION, mtxfleet_wire::NodeState::Active);
    world.hang_server(node[0].as_str());

    let is_broken = |world: &World| {
        world
            .published(&node[0])
            .and_then(|peer| peer.load.as_ref())
            .is_some_and(|load| load.has_faults())
    };
    world.wait("the agent to report the fault", WITHIN, is_broken);
    world.wait("MediaMTX to recover", WITHIN, |world| !is_broken(world));
    wait_placed(&mut world, &FEW, 1);
    assert_eq!(
        instance(&world),
        before,
        "a machine must not be replaced when a restart fixes MediaMTX"
    );

    world.wait("workers to read again", 60, all_workers_connected);

    // The last ingestion machine freezes, which leaves no node to lead its cluster.
    world.freeze_machine(node[0].as_str(), true);
    world.wait("another instance in its place", WITHIN, |world| {
        instance(world) != before
    });
    wait_placed(&mut world, &FEW, 1);
    world.wait("workers to read again", 60, all_workers_connected);

    let successor = world.in_state(INGESTION, mtxfleet_wire::NodeState::Active);
    world.wait("the new node to lead", 60, |world| {
        world
            .leader(INGESTION)
            .is_some_and(|leader| successor.contains(&leader.node))
    });
    world.wait("the new orchestrator to decide", 60, |world| {
        world.decision_mentions(INGESTION, "need 1 node")
    });
}
