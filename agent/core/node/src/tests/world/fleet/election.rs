//! Tests orchestrator election: failover when the leader is killed, stopped, drained or frozen, and behaviour without
//! Redis.

use mtxfleet_wire::{NodeId, StandingView};

use super::super::asking::Leader;
use super::{DISTRIBUTION, World, plain_fleet};

/// The maximum failover time in seconds after the leader is killed. A lease lasts 6 s, and candidates request it every
/// 0.5 s.
const AFTER_KILL: f64 = 7.5;
/// The maximum failover time in seconds after the leader releases its lease. A candidate takes the lease as soon as it
/// learns of the release.
const AFTER_RELEASE: f64 = 1.0;
const PATIENCE: u64 = 30;

fn distribution_nodes(world: &World) -> Vec<NodeId> {
    let of_role = world.machines.iter().filter(|(_, machine)| machine.settings.facts.role == DISTRIBUTION);
    of_role.map(|(node, _)| node.clone()).collect()
}

/// Waits until every distribution node reports this leader and epoch, and only the leader is acting.
fn all_follow(world: &mut World, leader: &Leader) {
    world.wait("all to follow", PATIENCE, |world| {
        distribution_nodes(world).iter().all(|node| {
            let Some(view) = world.orchestrator(node, DISTRIBUTION) else { return false };
            let follows = view.leader.as_ref() == Some(&leader.node) && view.epoch == Some(leader.epoch);
            follows && (view.standing == StandingView::Acting) == (*node == leader.node)
        })
    });
}

#[test]
fn an_orchestrator_that_is_killed_stopped_or_drained_is_followed_by_another() {
    let mut world = plain_fleet(1, 3);
    let (first, _) = world.next_leader(DISTRIBUTION, None, PATIENCE);
    all_follow(&mut world, &first);

    world.kill_agent(first.node.as_str());
    let (second, took) = world.next_leader(DISTRIBUTION, Some(&first), PATIENCE);
    assert!(took <= AFTER_KILL && second.epoch > first.epoch, "{second:?} acts {took} s after {first:?} was killed");
    world.start_agent_again(first.node.as_str());
    all_follow(&mut world, &second);

    world.stop_agent(&second.node);
    let (third, took) = world.next_leader(DISTRIBUTION, Some(&second), PATIENCE);
    assert!(took <= AFTER_RELEASE && third.epoch > second.epoch, "{third:?} acts {took} s after {second:?} stopped");
    world.start_agent_again(second.node.as_str());
    all_follow(&mut world, &third);

    // Give the restarted agents time to read the registry.
    world.run_until(world.now / 1_000 + 3);
    let ticket = world.order_drain(third.node.as_str(), false);
    let (fourth, took) = world.next_leader(DISTRIBUTION, Some(&third), PATIENCE);
    assert!(world.answer(ticket).is_ok());
    assert!(took <= AFTER_RELEASE && fourth.epoch > third.epoch, "{fourth:?} acts {took} s after {third:?} drains");
}

#[test]
fn an_orchestrator_that_was_frozen_follows_when_it_goes_on() {
    let mut world = plain_fleet(2, 3);
    let (frozen, _) = world.next_leader(DISTRIBUTION, None, PATIENCE);
    world.freeze_agent(frozen.node.as_str(), true);
    let (next, _) = world.next_leader(DISTRIBUTION, Some(&frozen), PATIENCE);
    world.freeze_agent(frozen.node.as_str(), false);
    all_follow(&mut world, &next);
}

#[test]
fn without_redis_nobody_acts_and_when_it_is_back_empty_the_next_term_is_above_all_that_were() {
    let mut world = plain_fleet(3, 3);
    let (before, _) = world.next_leader(DISTRIBUTION, None, PATIENCE);
    all_follow(&mut world, &before);
    world.redis_goes(true);
    world.wait("the first node to be grow-only and the others idle", PATIENCE, |world| {
        distribution_nodes(world).iter().all(|node| {
            let wanted = if node.as_str() == "dist-1" { StandingView::GrowOnly } else { StandingView::Idle };
            world.orchestrator(node, DISTRIBUTION).is_some_and(|view| view.standing == wanted)
        })
    });
    world.redis_is_emptied();
    world.redis_goes(false);
    let (after, _) = world.next_leader(DISTRIBUTION, None, PATIENCE);
    assert!(after.epoch > before.epoch, "{after:?} follows {before:?}");
    all_follow(&mut world, &after);
}
