//! A fleet of which no node was started by hand: two orchestrators size and heal two clusters, each by its own load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::placement;
use mtxfleet_wire::{NodeId, Role, StreamName};

use super::{DISTRIBUTION, INGESTION, NodeSettings, World, all_read, names, orchestrator, policy, serving};

const WITHIN: u64 = 120;
const MANY: [&str; 6] = ["cam1", "cam2", "cam3", "cam4", "cam5", "cam6"];
const FEW: [&str; 2] = ["cam1", "cam2"];

/// Three cameras, or four readers, a node.
fn sized(name: &str, role: Role) -> NodeSettings {
    let mut settings = if role == INGESTION { World::pulling(name, role) } else { World::in_a_cloud(name, role) };
    let (per_node, minimum) = if role == INGESTION { (3.0, 1) } else { (4.0, 2) };
    settings.cloud = World::in_a_cloud(name, role).cloud;
    settings.exit_when_drained = true;
    settings.minimum = minimum;
    let mut policy = policy(role, per_node, 4, 10);
    (policy.min, policy.max) = (minimum, 4);
    settings.orchestrator = orchestrator(role, policy);
    (settings.drain.viewer_window, settings.drain.viewer_cut) = (Duration::from_secs(2), Duration::from_secs(1));
    settings
}

/// Waits until each camera delivers where it is placed among so many ingestion nodes, and nowhere else.
fn wait_placed(world: &mut World, cameras: &[&str], nodes: usize) -> BTreeMap<StreamName, NodeId> {
    let cameras = names(cameras);
    let of_role = |world: &World| -> BTreeSet<NodeId> {
        let launched = world.groups[&INGESTION].instances.values().filter(|launched| launched.counts());
        launched.map(|launched| launched.node.clone()).collect()
    };
    let expected = |world: &World| placement::place(&cameras, &of_role(world)).into_iter().collect::<Vec<_>>();
    let what = format!("{} cameras at their places among {nodes} nodes", cameras.len());
    world.wait(&what, WITHIN, |world| of_role(world).len() == nodes && world.owners(&names(&MANY)) == expected(world));
    expected(world).into_iter().collect()
}

fn size(world: &World, role: Role) -> usize {
    world.groups[&role].instances.len()
}

#[test]
fn each_cluster_follows_its_own_load_and_the_last_node_of_one_is_replaced_by_the_other() {
    let mut world = World::new(1);
    world.configure = sized;
    // Another has to be launched in the place of the last node.
    world.owner_within = 60_000;
    world.add_group(INGESTION, 1, 2, 1);
    world.add_group(DISTRIBUTION, 2, 4, 2);
    world.add_balancer("lb-1");
    world.list_cameras(&FEW);
    let alone = wait_placed(&mut world, &FEW, 1);
    for camera in FEW {
        world.add_worker(&format!("worker-{camera}"), camera);
    }
    world.wait("them to read", 20, all_read);

    // Cameras and readers come at once.
    world.list_cameras(&MANY);
    for viewer in 0..9 {
        world.add_viewer(viewer, "cam1", 600_000);
    }
    let shared = wait_placed(&mut world, &MANY, 2);
    world.wait("three nodes to have the readers", WITHIN, |world| serving(world, DISTRIBUTION) == 3);
    assert!(alone.iter().any(|(name, node)| shared.get(name) != Some(node)), "no camera that workers read has moved");

    // And go at once.
    (0..9).for_each(|viewer| world.remove_viewer(viewer));
    world.list_cameras(&FEW);
    world.wait("both to shrink", WITHIN, |world| (size(world, INGESTION), size(world, DISTRIBUTION)) == (1, 2));
    wait_placed(&mut world, &FEW, 1);
    assert!(all_read(&world));
    assert_eq!(world.cut_workers(), Vec::<String>::new());

    // A server that hangs is started again by its agent: nobody else could have its cameras.
    let instance = |world: &World| world.groups[&INGESTION].instances.keys().next().cloned().expect("one is left");
    let (before, node) = (instance(&world), world.in_state(INGESTION, mtxfleet_wire::NodeState::Active));
    world.hang_server(node[0].as_str());
    let is_broken =
        |world: &World| world.said(&node[0]).and_then(|peer| peer.load.as_ref()).is_some_and(|load| load.is_broken());
    world.wait("its agent to say what ails it", WITHIN, is_broken);
    world.wait("its server to be well", WITHIN, |world| !is_broken(world));
    wait_placed(&mut world, &FEW, 1);
    assert_eq!(instance(&world), before, "a server that can be started again is no reason to replace a machine");
    world.wait("workers to read again", 60, all_read);

    // The last machine hangs: nobody is left who could lead its cluster.
    world.freeze_machine(node[0].as_str(), true);
    world.wait("another instance in its place", WITHIN, |world| instance(world) != before);
    wait_placed(&mut world, &FEW, 1);
    world.wait("workers to read again", 60, all_read);
    let successor = world.in_state(INGESTION, mtxfleet_wire::NodeState::Active);
    world.wait("the new node to lead", 60, |world| {
        world.leader(INGESTION).is_some_and(|leader| successor.contains(&leader.node))
    });
    world.wait("it to decide", 60, |world| world.says(INGESTION, "ask for 1 node(s)"));
}
