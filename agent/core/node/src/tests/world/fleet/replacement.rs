//! Tests the replacement of machines that crash, hang, become unhealthy or never finish booting.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{DrainCommand, HealthFault, InstanceId, Liveness, NodeId, NodeState, Role};

use super::{
    DISTRIBUTION, INGESTION, NodeSettings, World, all_workers_connected, orchestrator, policy,
    serving,
};
use crate::effect::Ticket;
use crate::event::Event;
use crate::tests::id;

const WITHIN: u64 = 120;
/// An instance whose agent has not joined by this deadline is replaced. Simulated machines boot
/// within 20 s.
const BOOT_DEADLINE: Duration = Duration::from_secs(25);
const NODES: u32 = 5;

/// Returns settings with short deadlines and back-offs, so that a broken node is replaced quickly.
fn short_timeouts(name: &str, role: Role) -> NodeSettings {
    let mut settings = World::cloud_settings(name, role);
    settings.orchestrator = orchestrator(role, policy(role, 20.0, 1, 60));
    settings
        .cloud
        .iter_mut()
        .for_each(|cloud| cloud.boot_deadline = BOOT_DEADLINE);
    settings.replace.boot_deadline = BOOT_DEADLINE;
    settings.replace.max_replacements = 10;
    settings.health.back_off = Duration::from_millis(200);
    settings.health.disk_full_timeout = Duration::from_secs(1);
    settings
}

fn cloud_of(seed: u64, nodes: u32) -> World {
    let mut world = World::new(seed);
    world.configure = short_timeouts;
    world.add("ing-1", INGESTION);
    world.add_group(DISTRIBUTION, nodes, nodes + 2, nodes);
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    world.wait("all to serve", WITHIN, |world| {
        serving(world, DISTRIBUTION) == nodes as usize && world.leader(DISTRIBUTION).is_some()
    });
    world.run_until(12);
    world
}

fn instances(world: &World) -> BTreeSet<InstanceId> {
    let all = world.groups[&DISTRIBUTION].instances.iter();
    all.filter(|(_, launched)| launched.counts())
        .map(|(id, _)| id.clone())
        .collect()
}

fn instance_of(node: &str) -> InstanceId {
    InstanceId::new(format!("i-{node}")).expect("valid")
}

fn wait_gone(world: &mut World, node: &str) -> f64 {
    let instance = instance_of(node);
    world.wait(&format!("{instance} to be replaced"), WITHIN, |world| {
        !instances(world).contains(&instance)
    })
}

#[test]
fn machine_drained_with_keep_is_not_terminated_when_its_agent_stops() {
    let mut world = cloud_of(4, 4);
    let leader = world.leader(DISTRIBUTION).expect("elected").node;
    let kept = ["dist-1", "dist-2"]
        .into_iter()
        .find(|node| *node != leader.as_str())
        .expect("two");
    let order = DrainCommand {
        keep: true,
        ..DrainCommand::default()
    };
    world.deliver(
        &id(kept),
        Event::DrainRequested {
            ticket: Ticket(0),
            order,
        },
    );

    world.wait("the drain", WITHIN, |world| {
        world.in_state(DISTRIBUTION, NodeState::Offline) == [id(kept)]
    });
    world.stop_agent(&id(kept));
    world.run_until(world.now / 1_000 + 45);
    assert!(instances(&world).contains(&instance_of(kept)));
}

#[test]
fn machine_with_a_dead_agent_keeps_serving_until_the_boot_deadline() {
    let mut world = cloud_of(1, 3);
    let leader = world.leader(DISTRIBUTION).expect("elected").node;
    let alone = ["dist-1", "dist-2", "dist-3"]
        .into_iter()
        .find(|node| *node != leader.as_str())
        .expect("three");
    world.add_viewer_at(1, "cam1", 600_000, alone);
    world.wait("the viewer to connect", 10, |world| {
        world.watches_at(1) == Some(id(alone))
    });

    let killed = world.now;
    world.kill_agent(alone);
    world.wait("gossip to mark the node dead", WITHIN, |world| {
        world.liveness("ing-1", alone) == Some(Liveness::Dead)
    });

    let why =
        format!("{alone} is not replaced yet: its agent is down, but its server still responds");
    world.wait("the decision to give the reason", WITHIN, |world| {
        world.decision_mentions(DISTRIBUTION, &why)
    });
    assert!(instances(&world).contains(&instance_of(alone)));
    assert_eq!(
        world.watches_at(1),
        Some(id(alone)),
        "the node keeps serving"
    );

    wait_gone(&mut world, alone);
    assert!(u128::from(world.now - killed) >= BOOT_DEADLINE.as_millis());
    world.wait("the cluster to be whole again", WITHIN, |world| {
        serving(world, DISTRIBUTION) == 3
    });
}

#[test]
fn machine_that_dies_while_redis_is_down_is_replaced_when_redis_returns() {
    let mut world = cloud_of(3, 3);
    let leader = world.leader(DISTRIBUTION).expect("elected").node;
    world.set_redis_down(true);
    world.crash(if leader.as_str() == "dist-3" {
        "dist-2"
    } else {
        "dist-3"
    });

    let dead = world
        .machines
        .iter()
        .find(|(_, machine)| machine.dead_since.is_some())
        .expect("one")
        .0
        .to_string();

    // The invariants check that no node replaces the machine while Redis is down.
    world.run_until(50);
    assert!(instances(&world).contains(&instance_of(&dead)));

    world.set_redis_down(false);
    wait_gone(&mut world, &dead);
    world.wait("the cluster to be whole again", WITHIN, |world| {
        serving(world, DISTRIBUTION) == 3
    });
}

/// Waits until gossip marks the node dead, the registry lists it as `offline` and its instance is
/// gone. Also asserts that the balancer has stopped using the node.
fn wait_dead_and_replaced(world: &mut World, node: &str) {
    world.wait("the node to be marked dead", WITHIN, |world| {
        world.liveness("ing-1", node) == Some(Liveness::Dead)
    });
    world.wait("the node to be offline", WITHIN, |world| {
        world.redis.state(&id(node)) == Some(NodeState::Offline)
    });
    assert!(
        !world.balancers[0].sends_to(&id(node)),
        "the balancer still sends clients to the node"
    );
    wait_gone(world, node);
}

/// Waits until the node reports this health fault and is replaced because of it.
fn wait_broken_and_replaced(world: &mut World, node: &str, fault: HealthFault) {
    world.wait("the node to report its fault", WITHIN, |world| {
        let load = world
            .published(&id(node))
            .and_then(|peer| peer.load.as_ref());
        load.is_some_and(|load| {
            load.has_faults()
                && load
                    .health
                    .as_ref()
                    .is_some_and(|health| health.faults.contains(&fault))
        })
    });

    let why = format!(
        "replacing {}: {node} asks to be replaced ({}",
        instance_of(node),
        fault.as_str()
    );
    world.wait(&why, WITHIN, |world| {
        world.decision_mentions(DISTRIBUTION, &why)
    });
    wait_gone(world, node);
}

#[test]
fn each_failed_machine_is_replaced_once_and_a_brief_stall_is_tolerated() {
    let mut world = cloud_of(2, NODES);
    world.restarts_help = false;
    let leader = world.leader(DISTRIBUTION).expect("elected").node;
    let all: Vec<String> = (1..=NODES).map(|node| format!("dist-{node}")).collect();
    let others: Vec<&str> = all
        .iter()
        .map(String::as_str)
        .filter(|node| *node != leader.as_str())
        .collect();
    let [stalls, fills, breaks, dies] = others[..] else {
        panic!("expected four nodes other than the leader: {others:?}")
    };

    let initial = instances(&world);

    // Two nodes become unhealthy while their agents keep running. Meanwhile a third node stalls
    // twice, for one second each time.
    world.break_server(breaks);
    world.fill_disk(fills);

    for _ in 0..2 {
        world.freeze_machine(stalls, true);
        world.run_until_millis(world.now + 1_000);
        assert_ne!(
            world.liveness("ing-1", stalls),
            Some(Liveness::Dead),
            "after a second"
        );

        world.freeze_machine(stalls, false);
        world.wait("the node to be seen alive", 10, |world| {
            world.liveness("ing-1", stalls) == Some(Liveness::Alive)
        });
    }

    assert_eq!(
        instances(&world),
        initial,
        "a stall must not terminate an instance"
    );

    // One node crashes, the first replacement boots without an agent, and the streams on another
    // node stall.
    world.faults(DISTRIBUTION).agentless_launches = 1;
    world.crash(dies);
    world.add_viewer_at(1, "cam1", 600_000, stalls);
    world.wait("the viewer to connect", 10, |world| {
        world.watches_at(1) == Some(id(stalls))
    });
    world.stall_streams(stalls);
    wait_dead_and_replaced(&mut world, dies);
    wait_broken_and_replaced(&mut world, breaks, HealthFault::Server);
    wait_broken_and_replaced(&mut world, fills, HealthFault::Disk);
    wait_broken_and_replaced(&mut world, stalls, HealthFault::Streams);

    // The orchestrator crashes. Its successor replaces both that machine and the one without an
    // agent.
    world.crash(leader.as_str());
    wait_dead_and_replaced(&mut world, leader.as_str());
    world.wait(
        "the machine without an agent to be replaced",
        WITHIN,
        |world| world.decision_mentions(DISTRIBUTION, "no agent has joined"),
    );

    world.wait("the cluster to be whole again", WITHIN, |world| {
        let group = &world.groups[&DISTRIBUTION];
        let is_whole = (group.desired, group.instances.len()) == (NODES, NODES as usize);
        is_whole && serving(world, DISTRIBUTION) == NODES as usize
    });
    assert_eq!(
        world.groups[&DISTRIBUTION].launched,
        NODES + 6,
        "exactly one launch per failed machine"
    );
    assert!(all_workers_connected(&world));

    let now: BTreeSet<NodeId> = world.machines.keys().cloned().collect();
    assert!(
        [stalls, fills, breaks, dies]
            .iter()
            .all(|node| !now.contains(&id(node))),
        "{now:?}"
    );
}

#[test]
fn role_that_loses_all_nodes_is_restored_even_by_a_single_surviving_node() {
    for ingestion in 1..=2 {
        let mut world = World::new(7);
        world.configure = short_timeouts;
        world.add_group(INGESTION, ingestion, 4, ingestion);
        world.add_group(DISTRIBUTION, 2, 4, 2);
        world.add_balancer("lb-1");
        world.at(3, |world| world.add_camera("cam1"));
        world.wait("both roles to be led", WITHIN, |world| {
            world.leader(INGESTION).is_some() && world.leader(DISTRIBUTION).is_some()
        });
        world.run_until(20);

        let first = instances(&world);
        ["dist-1", "dist-2"]
            .into_iter()
            .for_each(|node| world.crash(node));
        world.wait("both to be replaced", WITHIN, |world| {
            instances(world).is_disjoint(&first) && serving(world, DISTRIBUTION) == 2
        });
    }
}
