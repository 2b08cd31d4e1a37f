//! Tests drains that are refused, requested twice, cancelled, or interrupted by the loss of the
//! agent or Redis.

use mtxfleet_wire::{DrainOutcome, DrainRefusal, LegEnd, NodeId, NodeState, Phase};

use super::{DISTRIBUTION, World, add_workers, all_workers_connected, plain_fleet};
use crate::tests::id;

const DRAIN_WITHIN: u64 = 90;

/// Creates a fleet in which two workers and a viewer read from one node. Returns the fleet and that
/// node's name.
fn busy_fleet(seed: u64) -> (World, String) {
    let mut world = plain_fleet(seed, 3);
    world.run_until(6);
    add_workers(&mut world, "cam1", 0..2);
    world.add_viewer(1, "cam1", 600_000);

    // By this time the balancers have polled every node, and the first orchestrator is acting.
    world.run_until(16);
    assert!(all_workers_connected(&world));

    let at = world
        .workers
        .values()
        .flat_map(|worker| worker.legs.values())
        .next()
        .expect("a worker is connected")
        .at
        .clone();
    (world, at.to_string())
}

fn wait_ended(world: &mut World, node: &str) -> mtxfleet_wire::DrainRecord {
    world.wait("the drain to finish", DRAIN_WITHIN, |world| {
        world.drain_record(node).is_some()
    });
    world.drain_record(node).expect("it ended")
}

#[test]
fn disallowed_drains_are_refused_with_the_reason() {
    let mut world = plain_fleet(4, 3);
    world.run_until(10);
    // Two of three nodes ask to drain concurrently. The minimum is two, so only one is admitted.
    let tickets = [
        ("dist-1", world.request_drain("dist-1", false)),
        ("dist-2", world.request_drain("dist-2", false)),
    ];
    let answers = tickets.map(|(node, ticket)| (node, world.answer(ticket)));
    let (admitted, refused): (Vec<_>, Vec<_>) =
        answers.iter().partition(|(_, answer)| answer.is_ok());
    let ([(first, Ok(view))], [(second, Err(refusal))]) = (&admitted[..], &refused[..]) else {
        panic!("{answers:?}")
    };

    assert!(
        matches!(refusal, DrainRefusal::BelowMinimum { minimum: 2, .. }),
        "{refusal:?}"
    );

    // Repeat the request during the drain, and again after it has finished.
    let again = world.request_drain(first, false);
    assert_eq!(
        world.answer(again),
        Err(DrainRefusal::AlreadyDraining {
            drain: view.drain.clone()
        })
    );
    assert_eq!(
        wait_ended(&mut world, first).outcome,
        DrainOutcome::Completed
    );

    let again = world.request_drain(first, false);
    assert_eq!(world.answer(again), Err(DrainRefusal::AlreadyOffline));

    // One of the last two nodes can be drained only with `force`.
    let third = world.request_drain(second, false);
    assert!(matches!(
        world.answer(third),
        Err(DrainRefusal::BelowMinimum { .. })
    ));

    let forced = world.request_drain(second, true);
    assert!(world.answer(forced).is_ok());
    wait_ended(&mut world, second);
    assert_eq!(world.state(&id(second)), NodeState::Offline);
}

#[test]
fn a_drain_is_cancelled_and_the_node_serves_again() {
    let (mut world, node) = busy_fleet(5);
    let ticket = world.request_drain(&node, false);
    world.answer(ticket).expect("admitted");
    world.wait("workers to move", 30, |world| {
        world.drain_phase(&node) >= Some(Phase::WorkerMigration)
    });

    let ticket = world.undrain(&node);
    world.answer(ticket).expect("it can be cancelled");
    assert_eq!(
        wait_ended(&mut world, &node).outcome,
        DrainOutcome::Cancelled
    );
    assert_eq!(world.state(&id(&node)), NodeState::Active);

    world.run_until(60);
    assert!(
        world
            .balance(DISTRIBUTION, "cam1")
            .is_some_and(|at| at == id(&node)),
        "new clients are sent to the node again"
    );
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}

/// Drains the node that the workers read from, and waits until the drain reaches `phase`. Returns
/// the node's name.
fn drain_until(world: &mut World, phase: Phase) -> String {
    let at = world
        .workers
        .values()
        .flat_map(|worker| worker.legs.values())
        .next()
        .expect("a worker is connected")
        .at
        .clone();
    let node = at.to_string();
    let ticket = world.request_drain(&node, false);
    world.answer(ticket).expect("admitted");
    world.wait("the phase", DRAIN_WITHIN, |world| {
        world.drain_phase(&node) >= Some(phase) || world.drain_record(&node).is_some()
    });
    node
}

fn bring_back(world: &mut World, node: &str) {
    let ticket = world.undrain(node);
    world.answer(ticket).expect("the undrain is accepted");
    let known = |world: &World| {
        world
            .balance(DISTRIBUTION, "cam1")
            .is_some_and(|_| world.state(&id(node)) == NodeState::Active)
    };
    world.wait("the node to serve", 10, known);
    // Give the new state time to reach the other nodes and the load balancers.
    world.run_until(world.now / 1_000 + 5);
}

#[test]
fn drain_resumes_after_the_agent_is_killed_in_any_phase() {
    let (mut world, _) = busy_fleet(6);
    for phase in Phase::ALL {
        let node = drain_until(&mut world, phase);
        world.kill_agent(&node);
        world.run_until(world.now / 1_000 + 2);
        world.start_agent_again(&node);

        let record = wait_ended(&mut world, &node);
        assert_eq!(record.outcome, DrainOutcome::Completed, "killed in {phase}");
        assert_eq!(
            world.state(&id(&node)),
            NodeState::Offline,
            "killed in {phase}"
        );
        bring_back(&mut world, &node);
    }

    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}

#[test]
fn redis_killed_in_any_phase_neither_stops_the_drain_nor_costs_a_leg() {
    let (mut world, _) = busy_fleet(7);
    let all_moved = |record: &mtxfleet_wire::DrainRecord, when: &str| {
        assert!(
            record
                .legs
                .iter()
                .all(|leg| matches!(leg.how, LegEnd::Moved(_))),
            "{when}: {record:#?}"
        );
    };
    for phase in Phase::ALL {
        let node = drain_until(&mut world, phase);
        world.set_redis_down(true);
        let record = wait_ended(&mut world, &node);
        assert_eq!(
            record.outcome,
            DrainOutcome::Completed,
            "Redis killed in {phase}"
        );

        all_moved(&record, phase.name());
        world.flush_redis();
        world.set_redis_down(false);
        world.run_until(world.now / 1_000 + 2);
        bring_back(&mut world, &node);
    }

    // If Redis is down from the start, only a forced drain can begin, and workers are notified by
    // the agents alone.
    world.set_redis_down(true);
    world.run_until(world.now / 1_000 + 3);

    let at: NodeId = world
        .workers
        .values()
        .flat_map(|worker| worker.legs.values())
        .next()
        .expect("a worker is connected")
        .at
        .clone();
    let refused = world.request_drain(at.as_str(), false);
    assert_eq!(world.answer(refused), Err(DrainRefusal::NoRegistry));

    let forced = world.request_drain(at.as_str(), true);
    world.answer(forced).expect("forced");
    let record = wait_ended(&mut world, at.as_str());
    assert!(
        !record.legs.is_empty(),
        "no worker was connected to the drained node"
    );
    all_moved(&record, "without Redis");
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}
