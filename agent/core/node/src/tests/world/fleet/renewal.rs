//! Tests renewal, the rolling replacement of every machine of one role while the fleet keeps
//! serving.

use std::collections::BTreeSet;

use mtxfleet_leader::lifecycle::TerminationNotice;
use mtxfleet_wire::{ImageId, InstanceId, NodeState, RenewalCommand, RenewalStep, Role};

use super::{DISTRIBUTION, INGESTION, World, all_workers_connected, orchestrator, policy, serving};
use crate::NodeSettings;
use crate::event::Event;
use crate::tests::id;

const NODES: u32 = 3;
const OLD: &str = "ami-old";
/// The seconds allowed to replace one machine: launch, drain and termination.
const PER_MACHINE: u64 = 150;

/// Returns settings that keep the cluster at a fixed size regardless of load.
fn steady(name: &str, role: Role) -> NodeSettings {
    let mut settings = World::cloud_settings(name, role);
    let mut policy = policy(role, 20.0, 1, 60);
    policy.min = NODES;
    policy.max = NODES;
    settings.orchestrator = orchestrator(role, policy);
    settings.drain.viewer_window = std::time::Duration::from_secs(4);
    settings.drain.viewer_cut = std::time::Duration::from_secs(2);
    settings
}

/// Gives the first four machines the old image and later machines the new image. The fourth models
/// an instance that was prepared in a warm pool before the image changed.
fn from_a_warm_pool(name: &str, role: Role) -> NodeSettings {
    let number: u32 = name
        .rsplit('-')
        .next()
        .and_then(|number| number.parse().ok())
        .expect("names are counted");
    of_image(
        steady(name, role),
        if number <= NODES + 1 { OLD } else { "ami-new" },
    )
}

/// Gives every machine the old image, as if the group's image had never been updated.
fn of_old_image(name: &str, role: Role) -> NodeSettings {
    of_image(steady(name, role), OLD)
}

fn of_image(mut settings: NodeSettings, image: &str) -> NodeSettings {
    settings.facts.image = Some(ImageId::new(image).expect("valid"));
    settings
}

fn cluster(seed: u64, configure: fn(&str, Role) -> NodeSettings) -> World {
    let mut world = World::new(seed);
    world.configure = configure;
    world.add("ing-1", INGESTION);
    world.add_group(DISTRIBUTION, NODES, NODES + 1, NODES);
    world.add_balancer("lb-1");
    world.at(3, |world| world.add_camera("cam1"));
    world.wait("all to serve", 60, |world| {
        serving(world, DISTRIBUTION) == NODES as usize && world.leader(DISTRIBUTION).is_some()
    });
    world.run_until(12);

    for worker in 0..4 {
        world.add_worker(&format!("worker-{worker}"), "cam1");
    }
    world
}

fn order(world: &mut World, by: &str, step: RenewalStep) {
    order_image(world, by, step, None);
}

fn order_image(world: &mut World, by: &str, step: RenewalStep, image: Option<&str>) {
    let image = image.map(|image| ImageId::new(image).expect("valid"));
    let order = RenewalCommand {
        role: DISTRIBUTION,
        step,
        image,
        force: false,
        why: "a new image".to_owned(),
    };
    world.deliver(&id(by), Event::RenewalRequested { order });
}

fn instances(world: &World) -> BTreeSet<InstanceId> {
    world.groups[&DISTRIBUTION]
        .instances
        .keys()
        .cloned()
        .collect()
}

/// Returns how many of the `first` instances are still in the group.
fn left(world: &World, first: &BTreeSet<InstanceId>) -> usize {
    instances(world).intersection(first).count()
}

#[test]
fn renewal_replaces_every_machine_one_at_a_time_across_an_orchestrator_restart() {
    let mut world = cluster(1, steady);
    let first = instances(&world);
    order(&mut world, "ing-1", RenewalStep::Begin);
    world.wait("the first machine to be replaced", PER_MACHINE, |world| {
        left(world, &first) == 2
    });

    let leader = world.leader(DISTRIBUTION).expect("elected").node;
    world.stop_agent(&leader);
    world.run_until_millis(world.now + 2_000);
    world.start_agent_again(leader.as_str());

    let mut fewest = usize::MAX;
    while left(&world, &first) > 0 {
        world.run_until_millis(world.now + 500);
        fewest = fewest.min(serving(&world, DISTRIBUTION));
        assert!(
            world.in_state(DISTRIBUTION, NodeState::Draining).len() <= 1,
            "one at a time"
        );
        assert!(
            world.now < 1_000 * PER_MACHINE * 4,
            "{} are left",
            left(&world, &first)
        );
    }

    assert!(fewest >= NODES as usize - 1, "{fewest} served");
    // No further machines are replaced once the rolling replacement is complete.
    let renewed = instances(&world);
    world.run_until_millis(world.now + 120_000);
    assert_eq!(instances(&world), renewed);
    assert_eq!(
        (
            serving(&world, DISTRIBUTION),
            world.groups[&DISTRIBUTION].desired
        ),
        (NODES as usize, NODES)
    );

    assert!(all_workers_connected(&world));
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}

#[test]
fn machine_with_a_termination_notice_leaves_after_its_replacement_serves() {
    let mut world = cluster(3, steady);
    let leaving = InstanceId::new("i-dist-2").expect("valid");
    assert!(instances(&world).contains(&leaving));

    let notice = TerminationNotice {
        why: "AWS expects to take it back soon".to_owned(),
        by: None,
        by_group: false,
    };
    world.deliver(&id("dist-2"), Event::TerminationNotice(Some(notice)));

    let notified_at = world.now;
    let mut fewest = usize::MAX;
    while instances(&world).contains(&leaving) {
        world.run_until_millis(world.now + 500);
        fewest = fewest.min(serving(&world, DISTRIBUTION));
        assert!(
            world.now - notified_at < 1_000 * PER_MACHINE,
            "the instance was not replaced in time"
        );
    }

    assert_eq!(fewest, NODES as usize);
    world.run_until_millis(world.now + 120_000);
    assert_eq!(
        (
            serving(&world, DISTRIBUTION),
            world.groups[&DISTRIBUTION].desired
        ),
        (NODES as usize, NODES)
    );
    assert_eq!(world.interrupted_workers(), Vec::<String>::new());
}

#[test]
fn stopped_renewal_continues_with_the_remaining_machines() {
    let mut world = cluster(2, steady);
    let first = instances(&world);
    order(&mut world, "dist-2", RenewalStep::Begin);
    world.wait("the first machine to be replaced", PER_MACHINE, |world| {
        left(world, &first) == 2
    });
    order(&mut world, "ing-1", RenewalStep::Stop);

    let stopped = instances(&world);
    world.run_until_millis(world.now + 120_000);
    assert!(
        left(&world, &first) >= 1 && left(&world, &stopped) >= 2,
        "only a drain in progress may finish"
    );

    let new: BTreeSet<InstanceId> = instances(&world).difference(&first).cloned().collect();
    order(&mut world, "ing-1", RenewalStep::Continue);
    world.wait(
        "the remaining machines to be replaced",
        PER_MACHINE * 3,
        |world| left(world, &first) == 0,
    );
    assert!(new.is_subset(&instances(&world)), "the new ones stay");
}

fn images(world: &World) -> Vec<&str> {
    let nodes = world.groups[&DISTRIBUTION]
        .instances
        .values()
        .filter_map(|launched| world.machines.get(&launched.node));
    nodes
        .filter_map(|machine| machine.settings.facts.image.as_ref())
        .map(ImageId::as_str)
        .collect()
}

#[test]
fn renewal_to_an_image_also_replaces_warm_pool_machines_with_the_old_image() {
    let mut world = cluster(3, from_a_warm_pool);
    order_image(&mut world, "ing-1", RenewalStep::Begin, Some("ami-new"));
    let renewed = |world: &World| images(world) == ["ami-new"; NODES as usize];
    world.wait("all to have the new image", PER_MACHINE * 5, renewed);

    let launched = world.groups[&DISTRIBUTION].launched;
    assert_eq!(launched, NODES * 2 + 1, "each once, and one from the pool");
    // A machine with the old image that enters service from the warm pool later is replaced too. A
    // machine with an even newer image is left alone.
    world.configure = of_old_image;

    let node = world.groups[&DISTRIBUTION]
        .instances
        .values()
        .next()
        .expect("there are three")
        .node
        .clone();
    world.crash(node.as_str());
    world.wait("a replacement with the old image", PER_MACHINE, |world| {
        images(world).contains(&OLD)
    });
    world.configure = |name, role| of_image(steady(name, role), "ami-newer");
    world.wait(
        "the old-image machine to be replaced",
        PER_MACHINE * 2,
        |world| !images(world).contains(&OLD) && images(world).len() == NODES as usize,
    );

    let launched = world.groups[&DISTRIBUTION].launched;
    world.run_until_millis(world.now + 300_000);
    assert_eq!(world.groups[&DISTRIBUTION].launched, launched);
    assert!(images(&world).contains(&"ami-newer") && all_workers_connected(&world));
}

#[test]
fn renewal_to_an_unavailable_image_replaces_each_machine_once_and_says_why() {
    let mut world = cluster(4, of_old_image);
    let first = instances(&world);
    order_image(&mut world, "ing-1", RenewalStep::Begin, Some("ami-nwe"));
    world.wait("all to be replaced", PER_MACHINE * 4, |world| {
        left(world, &first) == 0
    });
    world.run_until_millis(world.now + 300_000);
    assert_eq!(world.groups[&DISTRIBUTION].launched, NODES * 2);
    assert!(world.decision_mentions(DISTRIBUTION, "has the old image ami-old"));
}

/// Creates a fleet that is held at two ingestion nodes, with the given number of publishing
/// cameras.
fn cameras(seed: u64, cameras: u32) -> World {
    let mut world = World::new(seed);
    world.configure = |name, role| {
        let mut settings = steady(name, role);
        let mut policy = policy(role, 20.0, 1, 60);
        policy.min = 2;
        policy.max = 2;
        settings.orchestrator = orchestrator(role, policy);
        settings
    };
    world.add("dist-1", DISTRIBUTION);
    world.add_group(INGESTION, 2, 6, 2);

    // Disable the check that every camera soon has an ingestion node again, because one test has a
    // camera that never reconnects.
    world.owner_within = u64::MAX;
    world.add_balancer("lb-1");
    world.wait("both to serve", 60, |world| {
        serving(world, INGESTION) == 2 && world.leader(INGESTION).is_some()
    });
    (0..cameras).for_each(|camera| world.add_camera(&format!("cam{camera}")));
    world
}

#[test]
fn machine_whose_camera_does_not_reconnect_is_skipped_until_the_next_renewal() {
    let mut world = cameras(5, 12);
    let first: BTreeSet<InstanceId> = world.groups[&INGESTION].instances.keys().cloned().collect();
    world
        .cameras
        .values_mut()
        .take(1)
        .for_each(|camera| camera.never_reconnects = true);

    let renew = |world: &mut World| {
        let order = RenewalCommand {
            role: INGESTION,
            step: RenewalStep::Begin,
            image: None,
            force: false,
            why: "a new image".to_owned(),
        };
        world.deliver(&id("dist-1"), Event::RenewalRequested { order });
    };
    let left = |world: &World| {
        world.groups[&INGESTION]
            .instances
            .keys()
            .filter(|id| first.contains(id))
            .count()
    };

    renew(&mut world);
    world.wait("one to be replaced", PER_MACHINE * 4, |world| {
        left(world) == 1
    });
    world.wait(
        "the other's drain to be given up",
        PER_MACHINE * 4,
        |world| world.decision_mentions(INGESTION, "is postponed"),
    );
    world.wait("one machine to remain", PER_MACHINE, |world| {
        world.decision_mentions(INGESTION, "1 machine remains")
    });
    world.run_until_millis(world.now + 300_000);

    let launched = world.groups[&INGESTION].launched;
    assert_eq!(
        (left(&world), serving(&world, INGESTION), launched),
        (1, 3, 4),
        "the replacement machine stays"
    );

    renew(&mut world);
    world.wait("the last to be replaced", PER_MACHINE * 4, |world| {
        left(world) == 0
    });
}

#[test]
fn renewal_does_not_overlaunch_while_an_instance_is_terminating() {
    for seed in 0..8 {
        let mut world = cameras(seed, 4);
        let order = RenewalCommand {
            role: INGESTION,
            step: RenewalStep::Begin,
            image: None,
            force: false,
            why: String::new(),
        };
        world.deliver(&id("dist-1"), Event::RenewalRequested { order });
        world.run_until_millis(world.now + 400_000);

        let group = &world.groups[&INGESTION];
        assert_eq!(
            (group.launched, group.desired, group.present()),
            (4, 2, 2),
            "seed {seed}"
        );
    }
}
