//! Tests the orchestrator's use of the cloud API. The main scenario injects a series of cloud
//! faults while the first orchestrator is frozen, and then resumes that orchestrator with its stale
//! plan.

use std::time::Duration;

use mtxfleet_wire::{ElectionStatusView, InstanceId, Role};

use super::{DISTRIBUTION, INGESTION, NodeSettings, World, orchestrator, policy, serving};

const WITHIN: u64 = 120;
const FROZEN_FOR: u64 = 30_000;
/// At four readers per node, this many readers need four nodes.
const READERS: u32 = 13;
const WANTED: u32 = 4;

fn four_readers(name: &str, role: Role) -> NodeSettings {
    let mut settings = World::cloud_settings(name, role);
    settings.orchestrator = orchestrator(role, policy(role, 4.0, 1, 4));
    settings
        .cloud
        .iter_mut()
        .for_each(|cloud| cloud.boot_deadline = Duration::from_secs(25));
    settings.replace.boot_deadline = Duration::from_secs(25);
    settings.drain.viewer_window = Duration::from_secs(2);
    settings.drain.viewer_cut = Duration::from_secs(1);
    settings
}

fn wait_group(world: &mut World, desired: u32, instances: usize) {
    let what = format!("{instances} instances, but its desired size is {desired}");
    world.wait(&what, WITHIN, |world| {
        let group = &world.groups[&DISTRIBUTION];
        (group.desired, group.instances.len()) == (desired, instances)
    });
}

fn wait_for_reason(world: &mut World, reason: &str) {
    world.wait(&format!("the reason {reason:?}"), WITHIN, |world| {
        world.decision_mentions(DISTRIBUTION, reason)
    });
}

#[test]
fn idle_group_is_listed_every_15_s_by_one_node_with_no_other_calls() {
    let mut world = World::new(2);
    world.configure = |name, role| {
        let mut settings = four_readers(name, role);
        settings
            .cloud
            .iter_mut()
            .for_each(|cloud| cloud.poll_interval = Duration::from_secs(15));
        settings
    };
    world.add("ing-1", INGESTION);
    world.add_group(DISTRIBUTION, 2, 6, 2);
    world.add_balancer("lb-1");
    world.run_until(120);

    let before = world.groups[&DISTRIBUTION].describe_calls;
    world.run_until(120 + 600);
    let group = &world.groups[&DISTRIBUTION];

    // The orchestrator lists the group's instances again 15 s after each response.
    assert!(
        (36..=40).contains(&(group.describe_calls - before)),
        "{} listings in 600 s",
        group.describe_calls - before
    );
    assert_eq!((group.set_desired_calls, group.instances.len()), (0, 2));
}

#[test]
fn cluster_reaches_the_right_size_despite_cloud_faults_and_a_frozen_leader() {
    let mut world = World::new(1);
    world.configure = four_readers;
    world.add("ing-1", INGESTION);
    world.add_group(DISTRIBUTION, 2, 6, 2);
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));

    let (frozen, _) = world.next_leader(DISTRIBUTION, None, 30);
    let plan = |world: &World| world.orchestrator(&frozen.node, DISTRIBUTION)?.plan;
    world.wait("a plan", 30, |world| plan(world).is_some());
    let old_plan = plan(&world).expect("there").id;
    world.run_until(12);

    // Thirteen readers arrive at a node sized for four. At the same moment the orchestrator freezes
    // and the cloud's instance lists become incomplete. The cloud also refuses to terminate the
    // frozen instance, so that the old orchestrator can resume later.
    let faults = world.faults(DISTRIBUTION);
    faults.listing_incomplete = true;
    faults.refuses_to_terminate =
        Some(InstanceId::new(format!("i-{}", frozen.node)).expect("valid"));
    world.freeze_machine(frozen.node.as_str(), true);

    let frozen_at = world.now;
    for viewer in 0..READERS {
        world.add_viewer(viewer, "cam1", 600_000);
    }

    let (other, followed) = world.next_leader(DISTRIBUTION, Some(&frozen), 30);
    assert!(
        followed <= 7.5 && other.epoch > old_plan.epoch,
        "{other:?} acts only after {followed} s"
    );

    // The orchestrator does not change the desired size while the listing is incomplete.
    wait_for_reason(&mut world, "is not marked as complete");
    wait_for_reason(&mut world, "need 4 nodes");
    assert_eq!(world.groups[&DISTRIBUTION].set_desired_calls, 0);

    // The cloud accepts the desired size but launches nothing. It still refuses to terminate the
    // frozen instance, so one extra instance is requested. Then calls also fail and are throttled.
    let faults = world.faults(DISTRIBUTION);
    faults.listing_incomplete = false;
    faults.launches_nothing = true;
    wait_for_reason(&mut world, "it is needed");
    wait_group(&mut world, WANTED + 1, 2);
    world.faults(DISTRIBUTION).calls_to_fail = 2;
    world.faults(DISTRIBUTION).calls_to_throttle = 1;
    wait_for_reason(&mut world, "injected failure");
    wait_for_reason(&mut world, "injected throttling");
    wait_for_reason(
        &mut world,
        "the cloud group has 2 of 5 desired instances and has launched none",
    );

    // The cloud launches two instances for each missing one.
    let faults = world.faults(DISTRIBUTION);
    faults.launches_nothing = false;
    faults.launches_twice = true;
    wait_group(&mut world, WANTED + 1, 8);
    world.faults(DISTRIBUTION).launches_twice = false;
    wait_for_reason(&mut world, "its desired size is 5");

    let calls = world.groups[&DISTRIBUTION].set_desired_calls;
    assert!(calls <= 3, "{calls} calls to set the desired size");

    // Wait long enough that the frozen orchestrator has lost its lease, which makes its scaling
    // plan stale.
    world.run_until_millis(world.now.max(frozen_at + FROZEN_FOR));
    assert_eq!(
        world.leader(DISTRIBUTION),
        Some(other.clone()),
        "the term must not have changed"
    );

    world.freeze_machine(frozen.node.as_str(), false);
    world.wait("the resumed node to follow the new leader", 30, |world| {
        let Some(view) = world.orchestrator(&frozen.node, DISTRIBUTION) else {
            return false;
        };

        // The election status of the resumed node is `Idle` instead of `Following` if it is the
        // first node to be drained.
        let follows = matches!(
            view.standing,
            ElectionStatusView::Following | ElectionStatusView::Idle
        );
        follows
            && view.epoch == Some(other.epoch)
            && view.plan.is_some_and(|plan| plan.id.epoch > old_plan.epoch)
    });

    // Only four of the eight nodes are needed, so the surplus nodes are drained one at a time.
    world.faults(DISTRIBUTION).refuses_to_terminate = None;
    wait_group(&mut world, WANTED, WANTED as usize);
    world.wait("all of them to serve", WITHIN, |world| {
        serving(world, DISTRIBUTION) == WANTED as usize
    });
    assert_eq!(
        world.groups[&DISTRIBUTION].launched,
        2 + 6,
        "three were missing, and the cloud launched each twice"
    );

    // Each term had one orchestrator, and no write from an old term was accepted after a newer term
    // began.
    let writers = world.redis.writers(DISTRIBUTION);
    for pair in writers.windows(2) {
        assert!(pair[0].0 < pair[1].0 || pair[0] == pair[1], "{pair:?}");
    }

    assert_eq!(
        writers.last(),
        Some(&(other.epoch, other.node)),
        "the term must not have changed"
    );
}
