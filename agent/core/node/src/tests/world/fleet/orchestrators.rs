//! Tests an elected orchestrator in a whole fleet: a dry run, a pause, scale-in, and a cancelled
//! drain when load returns.

use std::time::Duration;

use mtxfleet_wire::{
    DecisionEffect, DecisionView, DrainOutcome, NodeId, NodeState, OutcomeView, Phase,
};

use super::{DISTRIBUTION, INGESTION, World, all_workers_connected, orchestrator, policy, serving};
use crate::event::Event;
use crate::tests::id;

const SOON: u64 = 90;
const NODES: [&str; 4] = ["dist-1", "dist-2", "dist-3", "dist-4"];

/// Configures a capacity of four readers per node. Drains wait long enough for viewers that the
/// test can add load during a drain.
fn configure(world: &mut World, dry_run: bool) {
    for machine in world
        .machines
        .values_mut()
        .filter(|machine| machine.settings.facts.role == DISTRIBUTION)
    {
        let mut policy = policy(DISTRIBUTION, 4.0, 1, 4);
        policy.dry_run = dry_run;
        machine.settings.orchestrator = orchestrator(DISTRIBUTION, policy);
        machine.settings.drain.viewer_window = Duration::from_secs(25);
        machine.settings.drain.viewer_cut = Duration::from_secs(5);
    }
}

/// Restarts every agent so that it reads its configuration again.
fn restart_agents(world: &mut World) {
    let nodes: Vec<NodeId> = world.machines.keys().cloned().collect();
    for node in &nodes {
        world.stop_agent(node);
    }
    world.run_until_millis(world.now + 500);
    for node in &nodes {
        world.start_agent_again(node.as_str());
    }
}

fn wait_decided(
    world: &mut World,
    what: &str,
    predicate: impl Fn(&DecisionView) -> bool,
) -> DecisionView {
    let found = |world: &World| {
        let views = world
            .machines
            .values()
            .filter_map(|machine| machine.agent.as_ref());
        let mut views = views.flat_map(|agent| agent.node.decision_views(DISTRIBUTION));
        views
            .find(|view| predicate(view))
            .map(|view| DecisionView::clone(&view))
    };
    world.wait(&format!("a decision: {what}"), SOON, |world| {
        found(world).is_some()
    });
    found(world).expect("the decision was found")
}

fn shrinks(effect: DecisionEffect) -> impl Fn(&DecisionView) -> bool {
    move |view| {
        view.outcome == OutcomeView::Shrink { drain: 1 } && view.effect == effect && view.count > 3
    }
}

#[test]
fn orchestrator_honours_dry_run_and_pause_then_scales_in_and_cancels_a_drain_under_load() {
    let mut world = World::new(1);
    world.add("ing-1", INGESTION);
    NODES.iter().for_each(|node| world.add(node, DISTRIBUTION));
    configure(&mut world, true);
    restart_agents(&mut world);
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    world.run_until(6);

    for worker in 0..4 {
        world.add_worker(&format!("worker-{worker}"), "cam1");
    }

    // Put one viewer on each node, so that any drain has to wait for a viewer.
    for (viewer, node) in NODES.iter().enumerate() {
        world.add_viewer_at(viewer as u32, "cam1", 600_000, node);
    }

    // In dry-run mode, the orchestrator decides but does not act.
    let tried = wait_decided(
        &mut world,
        "a dry run that would shrink",
        shrinks(DecisionEffect::DryRun),
    );
    assert_eq!(
        (tried.victims.len(), tried.inputs.serving),
        (1, 4),
        "{tried:#?}"
    );

    let view = world
        .orchestrator(&id("dist-1"), DISTRIBUTION)
        .expect("shown");
    assert_eq!(view.plan, None, "a dry run plans nothing");

    // Pause the orchestrator and protect the node that it chose. The pause must survive the restart
    // that turns dry-run mode off.
    world.pause("dist-1", DISTRIBUTION, true);
    let kept = tried.victims[0].node.clone();
    world.deliver(&kept, Event::ProtectRequested { protected: true });
    world.wait("every agent to know of the pause", 30, |world| {
        let knows = |node: &NodeId| {
            world
                .orchestrator(node, DISTRIBUTION)
                .is_some_and(|view| view.paused.is_some())
        };
        world.machines.keys().all(knows)
    });

    configure(&mut world, false);
    restart_agents(&mut world);
    wait_decided(
        &mut world,
        "paused scale-in",
        shrinks(DecisionEffect::Paused),
    );
    assert_eq!(serving(&world, DISTRIBUTION), 4);

    // After it is resumed, the orchestrator drains one node.
    world.pause("dist-2", DISTRIBUTION, false);
    world.wait("a drained node", SOON, |world| {
        world.in_state(DISTRIBUTION, NodeState::Offline).len() == 1
    });
    assert_eq!(
        world.state(&kept),
        NodeState::Active,
        "the node is protected"
    );

    let first = world
        .in_state(DISTRIBUTION, NodeState::Offline)
        .pop()
        .expect("one");
    world.deliver(&kept, Event::ProtectRequested { protected: false });

    let record = world.drain_record(first.as_str()).expect("it drained");
    assert_eq!(record.outcome, DrainOutcome::Completed);
    assert!(
        record.reason.starts_with("plan ") && record.phases.len() == Phase::ALL.len(),
        "{record:#?}"
    );

    // A second drain starts, and is cancelled when load returns.
    world.wait("a second drain", SOON, |world| {
        world.in_state(DISTRIBUTION, NodeState::Draining).len() == 1
    });

    for worker in 4..8 {
        world.add_worker(&format!("worker-{worker}"), "cam1");
    }
    let is_cancelled =
        |view: &DecisionView| matches!(view.outcome, OutcomeView::Grow { cancel: 1, .. });
    wait_decided(&mut world, "a cancelled drain", is_cancelled);
    world.wait("three nodes in service", SOON, |world| {
        serving(world, DISTRIBUTION) == 3
    });
    assert!(all_workers_connected(&world));
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}
