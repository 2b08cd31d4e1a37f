//! Tests orchestrator election: failover when the leader is killed, stopped, drained or frozen, and
//! behaviour without Redis.

use mtxfleet_wire::{ElectionStatusView, NodeId};

use super::super::operator::Leader;
use super::{DISTRIBUTION, World, plain_fleet};

/// The maximum failover time in seconds after the orchestrator is killed. Its lease lasts 6 s, and
/// the other nodes request the lease every 0.5 s.
const AFTER_KILL: f64 = 7.5;
/// The maximum failover time in seconds after the orchestrator releases its lease. Another node
/// takes the lease as soon as it learns of the release.
const AFTER_RELEASE: f64 = 1.0;
const TIMEOUT: u64 = 30;

fn distribution_nodes(world: &World) -> Vec<NodeId> {
    let of_role = world
        .machines
        .iter()
        .filter(|(_, machine)| machine.settings.facts.role == DISTRIBUTION);
    of_role.map(|(node, _)| node.clone()).collect()
}

/// Waits until every distribution node reports the same orchestrator and election term as `leader`,
/// and only that node acts as orchestrator.
fn all_follow(world: &mut World, leader: &Leader) {
    world.wait("all to follow", TIMEOUT, |world| {
        distribution_nodes(world).iter().all(|node| {
            let Some(view) = world.orchestrator(node, DISTRIBUTION) else {
                return false;
            };
            let follows =
                view.leader.as_ref() == Some(&leader.node) && view.epoch == Some(leader.epoch);
            follows && (view.standing == ElectionStatusView::Acting) == (*node == leader.node)
        })
    });
}

#[test]
fn killed_stopped_or_drained_orchestrator_is_succeeded_by_another() {
    let mut world = plain_fleet(1, 3);
    let (first, _) = world.next_leader(DISTRIBUTION, None, TIMEOUT);
    all_follow(&mut world, &first);

    world.kill_agent(first.node.as_str());
    let (second, took) = world.next_leader(DISTRIBUTION, Some(&first), TIMEOUT);
    assert!(
        took <= AFTER_KILL && second.epoch > first.epoch,
        "{second:?} acts {took} s after {first:?} was killed"
    );

    world.start_agent_again(first.node.as_str());
    all_follow(&mut world, &second);

    world.stop_agent(&second.node);
    let (third, took) = world.next_leader(DISTRIBUTION, Some(&second), TIMEOUT);
    assert!(
        took <= AFTER_RELEASE && third.epoch > second.epoch,
        "{third:?} acts {took} s after {second:?} stopped"
    );

    world.start_agent_again(second.node.as_str());
    all_follow(&mut world, &third);

    // Give the restarted agents time to read the registry.
    world.run_until(world.now / 1_000 + 3);
    let ticket = world.request_drain(third.node.as_str(), false);
    let (fourth, took) = world.next_leader(DISTRIBUTION, Some(&third), TIMEOUT);
    assert!(world.answer(ticket).is_ok());
    assert!(
        took <= AFTER_RELEASE && fourth.epoch > third.epoch,
        "{fourth:?} acts {took} s after {third:?} drains"
    );
}

#[test]
fn frozen_orchestrator_becomes_a_follower_when_it_resumes() {
    let mut world = plain_fleet(2, 3);
    let (frozen, _) = world.next_leader(DISTRIBUTION, None, TIMEOUT);
    world.freeze_agent(frozen.node.as_str(), true);
    let (next, _) = world.next_leader(DISTRIBUTION, Some(&frozen), TIMEOUT);
    world.freeze_agent(frozen.node.as_str(), false);
    all_follow(&mut world, &next);
}

#[test]
fn no_node_leads_without_redis_and_the_epoch_still_increases_after_data_loss() {
    let mut world = plain_fleet(3, 3);
    let (before, _) = world.next_leader(DISTRIBUTION, None, TIMEOUT);
    all_follow(&mut world, &before);
    world.set_redis_down(true);
    world.wait(
        "the first node to be grow-only and the others idle",
        TIMEOUT,
        |world| {
            distribution_nodes(world).iter().all(|node| {
                let wanted = if node.as_str() == "dist-1" {
                    ElectionStatusView::GrowOnly
                } else {
                    ElectionStatusView::Idle
                };
                world
                    .orchestrator(node, DISTRIBUTION)
                    .is_some_and(|view| view.standing == wanted)
            })
        },
    );

    world.flush_redis();
    world.set_redis_down(false);
    let (after, _) = world.next_leader(DISTRIBUTION, None, TIMEOUT);
    assert!(after.epoch > before.epoch, "{after:?} follows {before:?}");
    all_follow(&mut world, &after);
}
