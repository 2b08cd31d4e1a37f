//! Tests the instance lifecycle of the modelled Auto Scaling groups.

use std::time::Duration;

use mtxfleet_wire::UnixMillis;

use crate::aws_cloud::group::{Process, WarmPool};
use crate::aws_cloud::hooks::{Hook, HookResult, Transition};
use crate::aws_cloud::instance::{PoolState, Stage};
use crate::aws_cloud::refusal::AwsError;
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Cloud, Group, MachineAction};

const GROUP: &str = "distribution";

/// Long enough for all of AWS's automatic transitions to finish.
const SETTLE_TIME: Duration = Duration::from_secs(180);

pub(super) fn cloud(group: Group) -> Cloud {
    let mut cloud = Cloud::new(1, UnixMillis(1_790_000_000_000));
    cloud.create_group(group);
    cloud
}

/// Returns a group with launch and termination hooks, and scale-in protection.
fn hooked(min: u32, max: u32, desired: u32) -> Group {
    let hooks = vec![
        Hook::new("launch", Transition::Launching),
        Hook::new("end", Transition::Terminating),
    ];
    Group {
        hooks,
        protects_new_instances: true,
        ..Group::new(GROUP, min, max, desired)
    }
}

fn states(cloud: &Cloud) -> Vec<String> {
    cloud.groups[GROUP]
        .instances
        .iter()
        .map(|instance| instance.lifecycle_state())
        .collect()
}

fn ids(cloud: &Cloud) -> Vec<String> {
    cloud.groups[GROUP]
        .instances
        .iter()
        .map(|instance| instance.id.clone())
        .collect()
}

fn complete(cloud: &mut Cloud, hook: &str, id: &str, result: HookResult) -> Result<(), AwsError> {
    let done = cloud.in_group(GROUP, |group, context| {
        group.answer_hook(hook, Some(id), None, Some(result), context)
    });
    done.expect("it exists")
}

fn terminate(cloud: &mut Cloud, id: &str, decrement: bool) -> Result<usize, AwsError> {
    cloud
        .in_group(GROUP, |group, context| {
            group.terminate(id, decrement, context)
        })
        .expect("it exists")
}

/// Returns a cloud in which all of the group's desired instances are in service.
fn in_service(group: Group) -> Cloud {
    let mut cloud = cloud(group);
    cloud.advance(SETTLE_TIME);
    for id in ids(&cloud) {
        complete(&mut cloud, "launch", &id, HookResult::Continue).expect("it waits");
    }

    cloud.advance(SETTLE_TIME);
    assert!(
        states(&cloud).iter().all(|state| state == "InService"),
        "{:?}",
        states(&cloud)
    );
    cloud.take_actions();
    cloud
}

#[test]
fn instance_is_registered_and_in_service_only_after_its_launch_hook() {
    let mut cloud = Cloud::new(1, UnixMillis(0));
    let target_group =
        cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    cloud.create_group(Group {
        target_groups: vec![target_group.clone()],
        ..hooked(1, 3, 1)
    });
    assert_eq!(states(&cloud), ["Pending"]);

    let id = ids(&cloud).remove(0);
    let launched = MachineAction::Launched {
        group: GROUP.into(),
        instance: id.clone(),
    };
    assert_eq!(cloud.take_actions(), [launched]);

    cloud.advance(cloud.timings.boot);
    assert_eq!(
        cloud.take_actions(),
        [MachineAction::Start {
            group: GROUP.into(),
            instance: id.clone()
        }]
    );
    assert_eq!(states(&cloud), ["Pending:Wait"]);
    assert!(
        complete(&mut cloud, "launch", &id, HookResult::Continue).is_err(),
        "the hook is listed but does not accept calls yet"
    );

    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["Pending:Wait"]);
    assert!(cloud.targets.0[&target_group].targets.is_empty());

    let other = complete(&mut cloud, "other", &id, HookResult::Continue).expect_err("no such hook");
    assert_eq!(
        other.message,
        format!("No active Lifecycle Action found with instance ID {id} and HookName other")
    );

    complete(&mut cloud, "launch", &id, HookResult::Continue).expect("now");
    let again = complete(&mut cloud, "launch", &id, HookResult::Continue).expect_err("once");
    assert_eq!(
        again.message,
        format!("No active Lifecycle Action found with instance ID {id}")
    );
    assert_eq!(
        (states(&cloud), cloud.targets.0[&target_group].targets.len()),
        (vec!["Pending:Proceed".into()], 1)
    );

    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["InService"]);
    assert!(cloud.groups[GROUP].instances[0].protected);
}

#[test]
fn abandoned_or_timed_out_launch_is_replaced() {
    for answers in [true, false] {
        let mut cloud = cloud(hooked(1, 3, 1));
        cloud.advance(SETTLE_TIME);
        let id = ids(&cloud).remove(0);
        if answers {
            complete(&mut cloud, "launch", &id, HookResult::Abandon).expect("it waits");
        } else {
            cloud.advance(Duration::from_secs(3600));
        }

        cloud.advance(SETTLE_TIME);
        assert_eq!(
            states(&cloud),
            ["Pending:Wait"],
            "a replacement was launched"
        );
        assert_ne!(ids(&cloud), std::slice::from_ref(&id));
        assert!(cloud.take_actions().contains(&MachineAction::Stop {
            group: GROUP.into(),
            instance: id
        }));
    }
}

#[test]
fn termination_hook_opens_only_after_the_deregistration_delay() {
    let delay = Duration::from_secs(300);
    let mut cloud = Cloud::new(1, UnixMillis(0));
    let target_group =
        cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    cloud.create_group(Group {
        target_groups: vec![target_group],
        ..hooked(0, 3, 1)
    });
    cloud.advance(SETTLE_TIME);

    let id = ids(&cloud).remove(0);
    complete(&mut cloud, "launch", &id, HookResult::Continue).expect("it waits");
    cloud.advance(SETTLE_TIME);

    terminate(&mut cloud, &id, true).expect("above the minimum size");
    assert_eq!(
        cloud.groups[GROUP].instances[0].target_lifecycle_state(None),
        "Terminated"
    );

    cloud.advance(delay - Duration::from_secs(1));
    assert_eq!(states(&cloud), ["Terminating"]);
    assert!(complete(&mut cloud, "end", &id, HookResult::Continue).is_err());

    cloud.advance(Duration::from_secs(1));
    assert_eq!(states(&cloud), ["Terminating:Wait"]);
    assert!(
        complete(&mut cloud, "end", &id, HookResult::Continue).is_err(),
        "the hook is listed but does not accept calls yet"
    );

    cloud.advance(cloud.timings.hook_delay);
    assert!(cloud.runs(&id));
    complete(&mut cloud, "end", &id, HookResult::Continue).expect("now");
    assert!(complete(&mut cloud, "end", &id, HookResult::Continue).is_err());

    cloud.advance(SETTLE_TIME);
    assert_eq!((states(&cloud).len(), cloud.groups[GROUP].desired), (0, 0));
    assert_eq!(
        cloud.take_actions().last(),
        Some(&MachineAction::Stop {
            group: GROUP.into(),
            instance: id
        })
    );
}

#[test]
fn heartbeats_extend_a_hook_for_at_most_100_timeouts() {
    let mut cloud = in_service(hooked(0, 1, 1));
    cloud.in_group(GROUP, |group, _| {
        group.hooks[1].heartbeat_timeout = Duration::from_secs(60)
    });

    let id = ids(&cloud).remove(0);
    terminate(&mut cloud, &id, true).expect("above the minimum size");
    cloud.advance(Duration::from_secs(10));
    let mut beats = 0;
    while cloud
        .in_group(GROUP, |group, context| {
            group.answer_hook("end", Some(&id), None, None, context)
        })
        .expect("it exists")
        .is_ok()
    {
        cloud.advance(Duration::from_secs(50));
        beats += 1;
    }

    assert_eq!(
        beats,
        6000 / 50,
        "heartbeats are accepted until the global timeout"
    );
}

#[test]
fn termination_at_minimum_size_works_only_without_decrement() {
    let mut cloud = in_service(hooked(2, 4, 2));
    let first = ids(&cloud).remove(0);
    let refused = terminate(&mut cloud, &first, true).expect_err("the minimum size is two");
    assert!(
        refused
            .message
            .starts_with("Currently, desiredSize equals minSize (2)."),
        "{refused:?}"
    );

    terminate(&mut cloud, &first, false).expect("a replacement is launched");
    terminate(&mut cloud, &first, false).expect("a repeated call is accepted");
    cloud.advance(Duration::ZERO);
    assert_eq!(states(&cloud), ["Terminating", "InService", "Pending"]);

    let gone = terminate(&mut cloud, "i-0", false).expect_err("unknown");
    assert_eq!(
        gone.message,
        "Instance Id not found - No managed instance found for instance ID: i-0"
    );
}

#[test]
fn repeated_termination_decrements_only_if_configured() {
    for (again, desired) in [(false, 2), (true, 1)] {
        let mut cloud = in_service(hooked(0, 4, 3));
        cloud.undocumented.repeated_terminate_decrements = again;
        let first = ids(&cloud).remove(0);
        for _ in 0..2 {
            terminate(&mut cloud, &first, true).expect("above the minimum size");
        }
        assert_eq!(cloud.groups[GROUP].desired, desired);
    }
}

#[test]
fn scale_in_terminates_only_unprotected_instances() {
    let mut cloud = in_service(hooked(1, 4, 3));
    let set = |cloud: &mut Cloud, desired| {
        cloud
            .in_group(GROUP, |group, context| {
                group.set_desired(desired, false, context.now)
            })
            .expect("it exists")
    };
    set(&mut cloud, 1).expect("in range");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["InService"; 3]);

    set(&mut cloud, 4).expect("in range");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud)[3], "Pending:Wait");

    set(&mut cloud, 3).expect("in range");
    cloud.advance(Duration::ZERO);
    assert_eq!(
        states(&cloud)[3],
        "Terminating",
        "protection starts only once an instance is in service"
    );

    let refused = set(&mut cloud, 5).expect_err("too many");
    assert_eq!(
        refused.message,
        "New SetDesiredCapacity value 5 is above max value 4 for the AutoScalingGroup."
    );
}

#[test]
fn spot_instance_is_reclaimed_even_during_a_hook() {
    for ends in [false, true] {
        let mut cloud = in_service(Group {
            spot: true,
            ..hooked(0, 2, 1)
        });
        let id = ids(&cloud).remove(0);
        if ends {
            terminate(&mut cloud, &id, true).expect("above the minimum size");
        }

        cloud.interrupt(&id);
        cloud.advance(cloud.timings.notice - Duration::from_secs(1));
        assert!(cloud.runs(&id));

        cloud.advance(Duration::from_secs(1));
        assert_eq!(
            cloud.take_actions().first(),
            Some(&MachineAction::Stop {
                group: GROUP.into(),
                instance: id.clone()
            })
        );

        let believed = if ends {
            vec![]
        } else {
            vec!["InService".to_owned()]
        };
        assert_eq!(
            states(&cloud),
            believed,
            "the group notices the loss late unless it was terminating the instance"
        );

        cloud.advance(SETTLE_TIME);
        assert_eq!(
            states(&cloud),
            if ends {
                vec![]
            } else {
                vec!["Pending:Wait".to_owned()]
            }
        );
    }
}

#[test]
fn capacity_rebalance_terminates_once_the_replacement_is_in_service() {
    let mut cloud = in_service(Group {
        spot: true,
        capacity_rebalance: true,
        ..hooked(1, 1, 1)
    });
    let old = ids(&cloud).remove(0);
    cloud.recommend_rebalance(&old);
    cloud.advance(SETTLE_TIME);
    assert_eq!(
        states(&cloud),
        ["InService", "Pending:Wait"],
        "the group temporarily exceeds its maximum"
    );

    let new = ids(&cloud).remove(1);
    complete(&mut cloud, "launch", &new, HookResult::Continue).expect("it waits");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["Terminating:Wait", "InService"]);
}

#[test]
fn zone_rebalancing_replaces_an_instance_unless_suspended() {
    for suspended in [false, true] {
        let zones = ["a", "b"].map(str::to_owned).to_vec();
        let suspended_processes = if suspended {
            vec![Process::AzRebalance]
        } else {
            vec![]
        };
        let mut cloud = in_service(Group {
            zones,
            suspended: suspended_processes,
            ..hooked(0, 4, 4)
        });
        let of_b: Vec<String> = cloud.groups[GROUP]
            .instances
            .iter()
            .filter(|it| it.zone == "b")
            .map(|it| it.id.clone())
            .collect();

        for id in &of_b {
            terminate(&mut cloud, id, true).expect("above the minimum size");
        }
        cloud.advance(Duration::ZERO);
        assert_eq!(
            cloud.groups[GROUP].counted().count(),
            if suspended { 2 } else { 3 }
        );

        let comes = cloud.groups[GROUP]
            .instances
            .last()
            .expect("some")
            .id
            .clone();
        cloud.advance(SETTLE_TIME);
        if !suspended {
            complete(&mut cloud, "launch", &comes, HookResult::Continue).expect("it waits");
            cloud.advance(Duration::from_secs(2));
            let zones: Vec<&str> = cloud.groups[GROUP]
                .counted()
                .map(|it| it.zone.as_str())
                .collect();
            assert_eq!(zones, ["a", "b"]);
        }
    }
}

#[test]
fn launch_hook_runs_on_entering_and_leaving_the_warm_pool() {
    let pool = WarmPool {
        size: 1,
        rest: PoolState::Stopped,
    };
    let mut cloud = cloud(Group {
        warm_pool: Some(pool),
        ..hooked(0, 2, 0)
    });
    cloud.advance(SETTLE_TIME);

    let id = ids(&cloud).remove(0);
    assert_eq!(states(&cloud), ["Warmed:Pending:Wait"]);
    let target_state =
        cloud.groups[GROUP].instances[0].target_lifecycle_state(Some(PoolState::Stopped));
    assert_eq!(target_state, "Warmed:Stopped");

    complete(&mut cloud, "launch", &id, HookResult::Continue).expect("it waits");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["Warmed:Stopped"]);
    assert!(terminate(&mut cloud, &id, false).is_err());

    let acts = |cloud: &mut Cloud| {
        cloud
            .take_actions()
            .into_iter()
            .filter(|act| format!("{act:?}").contains(&id))
            .count()
    };
    assert_eq!(acts(&mut cloud), 3, "launched, started, paused");

    cloud
        .in_group(GROUP, |group, context| {
            group.set_desired(1, false, context.now)
        })
        .expect("it exists")
        .expect("in range");
    cloud.advance(SETTLE_TIME);
    assert_eq!(
        states(&cloud),
        ["Pending:Wait", "Warmed:Pending:Wait"],
        "a new instance refills the pool"
    );
    assert_eq!(acts(&mut cloud), 1, "started again");

    complete(&mut cloud, "launch", &id, HookResult::Continue).expect("it waits again");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud)[0], "InService");
}

#[test]
fn abandoned_termination_retains_the_instance_if_configured() {
    let mut cloud = in_service(Group {
        retains: true,
        ..hooked(0, 1, 1)
    });
    let id = ids(&cloud).remove(0);
    for _ in 0..2 {
        terminate(&mut cloud, &id, true).expect("above the minimum size, or already terminating");
        cloud.advance(Duration::from_secs(10));
        complete(&mut cloud, "end", &id, HookResult::Abandon).expect("it waits");
        cloud.advance(SETTLE_TIME);
        assert_eq!(states(&cloud), ["Terminating:Retained"]);
        assert!(cloud.runs(&id));
    }

    terminate(&mut cloud, &id, false).expect("again");
    cloud.advance(Duration::from_secs(10));
    complete(&mut cloud, "end", &id, HookResult::Continue).expect("its hook runs again");
    cloud.advance(SETTLE_TIME);
    assert!(!cloud.runs(&id));
}

#[test]
fn lost_or_retiring_instances_are_replaced() {
    let mut cloud = in_service(hooked(2, 2, 2));
    let both = ids(&cloud);
    cloud.lose(&both[0]);
    cloud.plan_maintenance(&both[1], Duration::from_secs(86_400));
    cloud.advance(SETTLE_TIME);
    assert_eq!(
        states(&cloud),
        ["Terminating:Wait", "Pending:Wait", "Pending:Wait"],
        "only the running instance goes through the termination hook"
    );
}

#[test]
fn standby_decrements_or_replaces_and_can_be_exited() {
    let mut cloud = in_service(hooked(0, 3, 2));
    let both = ids(&cloud);
    let aside = |cloud: &mut Cloud, id: &String, decrement| {
        let ids = std::slice::from_ref(id);
        cloud.in_group(GROUP, |group, context| {
            group.set_aside(ids, Stage::EnteringStandby, decrement, context)
        })
    };
    aside(&mut cloud, &both[0], true)
        .expect("it exists")
        .expect("in service");
    cloud.advance(SETTLE_TIME);

    assert_eq!(states(&cloud), ["Standby", "InService"]);
    aside(&mut cloud, &both[1], false)
        .expect("it exists")
        .expect("in service");
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["Standby", "Standby", "Pending:Wait"]);

    cloud
        .in_group(GROUP, |group, context| {
            group.exit_standby(&both[..1], context)
        })
        .expect("it exists")
        .expect("in standby");
    cloud.advance(SETTLE_TIME);
    assert_eq!(
        (states(&cloud)[0].as_str(), cloud.groups[GROUP].desired),
        ("InService", 2)
    );
}

#[test]
fn launch_without_capacity_is_retried() {
    let why =
        "We currently do not have sufficient capacity in the Availability Zone you requested.";
    let mut cloud = cloud(Group {
        no_capacity: Some(why.to_owned()),
        ..hooked(1, 1, 1)
    });
    cloud.advance(Duration::from_secs(100));

    let failed = cloud.groups[GROUP]
        .activities
        .iter()
        .filter(|activity| activity.status == "Failed")
        .count();
    assert_eq!((states(&cloud).len(), failed), (0, 6));

    cloud.in_group(GROUP, |group, _| group.no_capacity = None);
    cloud.advance(SETTLE_TIME);
    assert_eq!(states(&cloud), ["Pending:Wait"]);
}
