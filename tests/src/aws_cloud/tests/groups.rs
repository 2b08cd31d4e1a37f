//! Tests the instance lifecycle of the modelled Auto Scaling groups.

use std::time::Duration;

use mtxfleet_wire::UnixMillis;

use crate::aws_cloud::group::{Process, WarmPool};
use crate::aws_cloud::hooks::{Hook, Transition, Verdict};
use crate::aws_cloud::instance::{Rest, Stage};
use crate::aws_cloud::refusal::Refusal;
use crate::aws_cloud::targets::{BalancerKind, TargetGroup};
use crate::aws_cloud::{Act, Cloud, Group};

const GROUP: &str = "distribution";

/// Long enough for all of AWS's automatic transitions to finish.
const A_WHILE: Duration = Duration::from_secs(180);

pub(super) fn cloud(group: Group) -> Cloud {
    let mut cloud = Cloud::new(1, UnixMillis(1_790_000_000_000));
    cloud.create_group(group);
    cloud
}

/// Returns a group with launch and termination hooks, and scale-in protection.
fn hooked(min: u32, max: u32, desired: u32) -> Group {
    let hooks = vec![Hook::new("launch", Transition::Launching), Hook::new("end", Transition::Terminating)];
    Group { hooks, protects_newcomers: true, ..Group::new(GROUP, min, max, desired) }
}

fn states(cloud: &Cloud) -> Vec<String> {
    cloud.groups[GROUP].instances.iter().map(|instance| instance.lifecycle_state()).collect()
}

fn ids(cloud: &Cloud) -> Vec<String> {
    cloud.groups[GROUP].instances.iter().map(|instance| instance.id.clone()).collect()
}

fn complete(cloud: &mut Cloud, hook: &str, id: &str, verdict: Verdict) -> Result<(), Refusal> {
    let done = cloud.in_group(GROUP, |group, around| group.answer_hook(hook, Some(id), None, Some(verdict), around));
    done.expect("it exists")
}

fn end(cloud: &mut Cloud, id: &str, decrement: bool) -> Result<usize, Refusal> {
    cloud.in_group(GROUP, |group, around| group.end(id, decrement, around)).expect("it exists")
}

/// Returns a cloud in which all of the group's desired instances are in service.
fn in_service(group: Group) -> Cloud {
    let mut cloud = cloud(group);
    cloud.pass(A_WHILE);
    for id in ids(&cloud) {
        complete(&mut cloud, "launch", &id, Verdict::Continue).expect("it waits");
    }
    cloud.pass(A_WHILE);
    assert!(states(&cloud).iter().all(|state| state == "InService"), "{:?}", states(&cloud));
    cloud.take_acts();
    cloud
}

#[test]
fn a_machine_serves_only_after_its_launch_was_completed_and_balancers_follow_that() {
    let mut cloud = Cloud::new(1, UnixMillis(0));
    let target_group = cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    cloud.create_group(Group { target_groups: vec![target_group.clone()], ..hooked(1, 3, 1) });
    assert_eq!(states(&cloud), ["Pending"]);
    let id = ids(&cloud).remove(0);
    let launched = Act::Launched { group: GROUP.into(), instance: id.clone() };
    assert_eq!(cloud.take_acts(), [launched]);
    cloud.pass(cloud.pace.boot);
    assert_eq!(cloud.take_acts(), [Act::Start { group: GROUP.into(), instance: id.clone() }]);
    assert_eq!(states(&cloud), ["Pending:Wait"]);
    assert!(complete(&mut cloud, "launch", &id, Verdict::Continue).is_err(), "the hook is listed but does not accept calls yet");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Pending:Wait"]);
    assert!(cloud.targets.0[&target_group].targets.is_empty());

    let other = complete(&mut cloud, "other", &id, Verdict::Continue).expect_err("no such hook");
    assert_eq!(other.message, format!("No active Lifecycle Action found with instance ID {id} and HookName other"));
    complete(&mut cloud, "launch", &id, Verdict::Continue).expect("now");
    let again = complete(&mut cloud, "launch", &id, Verdict::Continue).expect_err("once");
    assert_eq!(again.message, format!("No active Lifecycle Action found with instance ID {id}"));
    assert_eq!((states(&cloud), cloud.targets.0[&target_group].targets.len()), (vec!["Pending:Proceed".into()], 1));
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["InService"]);
    assert!(cloud.groups[GROUP].instances[0].protected);
}

#[test]
fn a_launch_that_is_abandoned_or_not_answered_in_time_is_replaced_and_never_serves() {
    for answers in [true, false] {
        let mut cloud = cloud(hooked(1, 3, 1));
        cloud.pass(A_WHILE);
        let id = ids(&cloud).remove(0);
        if answers {
            complete(&mut cloud, "launch", &id, Verdict::Abandon).expect("it waits");
        } else {
            cloud.pass(Duration::from_secs(3600));
        }
        cloud.pass(A_WHILE);
        assert_eq!(states(&cloud), ["Pending:Wait"], "a replacement was launched");
        assert_ne!(ids(&cloud), std::slice::from_ref(&id));
        assert!(cloud.take_acts().contains(&Act::Stop { group: GROUP.into(), instance: id }));
    }
}

#[test]
fn an_end_is_told_at_once_lasts_the_deregistration_delay_and_is_accepted_only_then_and_once() {
    let delay = Duration::from_secs(300);
    let mut cloud = Cloud::new(1, UnixMillis(0));
    let target_group = cloud.create_target_group(TargetGroup::new("rtsp", BalancerKind::Network, 8554));
    cloud.create_group(Group { target_groups: vec![target_group], ..hooked(0, 3, 1) });
    cloud.pass(A_WHILE);
    let id = ids(&cloud).remove(0);
    complete(&mut cloud, "launch", &id, Verdict::Continue).expect("it waits");
    cloud.pass(A_WHILE);

    end(&mut cloud, &id, true).expect("above the minimum size");
    assert_eq!(cloud.groups[GROUP].instances[0].target_lifecycle_state(None), "Terminated");
    cloud.pass(delay - Duration::from_secs(1));
    assert_eq!(states(&cloud), ["Terminating"]);
    assert!(complete(&mut cloud, "end", &id, Verdict::Continue).is_err());
    cloud.pass(Duration::from_secs(1));
    assert_eq!(states(&cloud), ["Terminating:Wait"]);
    assert!(complete(&mut cloud, "end", &id, Verdict::Continue).is_err(), "the hook is listed but does not accept calls yet");
    cloud.pass(cloud.pace.hook_opens);
    assert!(cloud.runs(&id));
    complete(&mut cloud, "end", &id, Verdict::Continue).expect("now");
    assert!(complete(&mut cloud, "end", &id, Verdict::Continue).is_err());
    cloud.pass(A_WHILE);
    assert_eq!((states(&cloud).len(), cloud.groups[GROUP].desired), (0, 0));
    assert_eq!(cloud.take_acts().last(), Some(&Act::Stop { group: GROUP.into(), instance: id }));
}

#[test]
fn heartbeats_hold_a_machine_and_for_no_longer_than_a_hundred_timeouts() {
    let mut cloud = in_service(hooked(0, 1, 1));
    cloud.in_group(GROUP, |group, _| group.hooks[1].heartbeat_timeout = Duration::from_secs(60));
    let id = ids(&cloud).remove(0);
    end(&mut cloud, &id, true).expect("above the minimum size");
    cloud.pass(Duration::from_secs(10));
    let mut beats = 0;
    while cloud
        .in_group(GROUP, |group, around| group.answer_hook("end", Some(&id), None, None, around))
        .expect("it exists")
        .is_ok()
    {
        cloud.pass(Duration::from_secs(50));
        beats += 1;
    }
    assert_eq!(beats, 6000 / 50, "heartbeats are accepted until the global timeout");
}

#[test]
fn one_that_ends_without_decrement_is_replaced_at_once_and_with_it_refused_at_the_least() {
    let mut cloud = in_service(hooked(2, 4, 2));
    let first = ids(&cloud).remove(0);
    let refused = end(&mut cloud, &first, true).expect_err("the minimum size is two");
    assert!(refused.message.starts_with("Currently, desiredSize equals minSize (2)."), "{refused:?}");
    end(&mut cloud, &first, false).expect("a replacement is launched");
    end(&mut cloud, &first, false).expect("a repeated call is accepted");
    cloud.pass(Duration::ZERO);
    assert_eq!(states(&cloud), ["Terminating", "InService", "Pending"]);
    let gone = end(&mut cloud, "i-0", false).expect_err("unknown");
    assert_eq!(gone.message, "Instance Id not found - No managed instance found for instance ID: i-0");
}

#[test]
fn whether_a_second_end_lowers_the_number_again_is_a_switch() {
    for (again, desired) in [(false, 2), (true, 1)] {
        let mut cloud = in_service(hooked(0, 4, 3));
        cloud.unsettled.second_end_decrements_again = again;
        let first = ids(&cloud).remove(0);
        for _ in 0..2 {
            end(&mut cloud, &first, true).expect("above the minimum size");
        }
        assert_eq!(cloud.groups[GROUP].desired, desired);
    }
}

#[test]
fn a_lower_number_ends_nobody_who_is_protected_and_anybody_who_is_not_yet() {
    let mut cloud = in_service(hooked(1, 4, 3));
    let set = |cloud: &mut Cloud, desired| {
        cloud.in_group(GROUP, |group, around| group.set_desired(desired, false, around.now)).expect("it exists")
    };
    set(&mut cloud, 1).expect("in range");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["InService"; 3]);
    set(&mut cloud, 4).expect("in range");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud)[3], "Pending:Wait");
    set(&mut cloud, 3).expect("in range");
    cloud.pass(Duration::ZERO);
    assert_eq!(states(&cloud)[3], "Terminating", "protection starts only once an instance is in service");
    let refused = set(&mut cloud, 5).expect_err("too many");
    assert_eq!(refused.message, "New SetDesiredCapacity value 5 is above max value 4 for the AutoScalingGroup.");
}

#[test]
fn a_spot_machine_is_taken_after_its_notice_also_in_the_middle_of_a_hook() {
    for ends in [false, true] {
        let mut cloud = in_service(Group { spot: true, ..hooked(0, 2, 1) });
        let id = ids(&cloud).remove(0);
        if ends {
            end(&mut cloud, &id, true).expect("above the minimum size");
        }
        cloud.interrupt(&id);
        cloud.pass(cloud.pace.notice - Duration::from_secs(1));
        assert!(cloud.runs(&id));
        cloud.pass(Duration::from_secs(1));
        assert_eq!(cloud.take_acts().first(), Some(&Act::Stop { group: GROUP.into(), instance: id.clone() }));
        let believed = if ends { vec![] } else { vec!["InService".to_owned()] };
        assert_eq!(states(&cloud), believed, "the group notices the loss late unless it was terminating the instance");
        cloud.pass(A_WHILE);
        assert_eq!(states(&cloud), if ends { vec![] } else { vec!["Pending:Wait".to_owned()] });
    }
}

#[test]
fn a_group_that_rebalances_capacity_ends_a_warned_machine_when_another_serves() {
    let mut cloud = in_service(Group { spot: true, capacity_rebalance: true, ..hooked(1, 1, 1) });
    let old = ids(&cloud).remove(0);
    cloud.recommend_rebalance(&old);
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["InService", "Pending:Wait"], "the group temporarily exceeds its maximum");
    let new = ids(&cloud).remove(1);
    complete(&mut cloud, "launch", &new, Verdict::Continue).expect("it waits");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Terminating:Wait", "InService"]);
}

#[test]
fn uneven_zones_cost_a_machine_that_nobody_chose_unless_that_is_suspended() {
    for suspended in [false, true] {
        let zones = ["a", "b"].map(str::to_owned).to_vec();
        let suspended_processes = if suspended { vec![Process::AzRebalance] } else { vec![] };
        let mut cloud = in_service(Group { zones, suspended: suspended_processes, ..hooked(0, 4, 4) });
        let of_b: Vec<String> =
            cloud.groups[GROUP].instances.iter().filter(|it| it.zone == "b").map(|it| it.id.clone()).collect();
        for id in &of_b {
            end(&mut cloud, id, true).expect("above the minimum size");
        }
        cloud.pass(Duration::ZERO);
        assert_eq!(cloud.groups[GROUP].counted().count(), if suspended { 2 } else { 3 });
        let comes = cloud.groups[GROUP].instances.last().expect("some").id.clone();
        cloud.pass(A_WHILE);
        if !suspended {
            complete(&mut cloud, "launch", &comes, Verdict::Continue).expect("it waits");
            cloud.pass(Duration::from_secs(2));
            let zones: Vec<&str> = cloud.groups[GROUP].counted().map(|it| it.zone.as_str()).collect();
            assert_eq!(zones, ["a", "b"]);
        }
    }
}

#[test]
fn a_warm_machine_meets_the_launch_hook_on_its_way_in_and_on_its_way_out_of_the_pool() {
    let pool = WarmPool { size: 1, rest: Rest::Stopped };
    let mut cloud = cloud(Group { warm_pool: Some(pool), ..hooked(0, 2, 0) });
    cloud.pass(A_WHILE);
    let id = ids(&cloud).remove(0);
    assert_eq!(states(&cloud), ["Warmed:Pending:Wait"]);
    let told = cloud.groups[GROUP].instances[0].target_lifecycle_state(Some(Rest::Stopped));
    assert_eq!(told, "Warmed:Stopped");
    complete(&mut cloud, "launch", &id, Verdict::Continue).expect("it waits");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Warmed:Stopped"]);
    assert!(end(&mut cloud, &id, false).is_err());
    let acts = |cloud: &mut Cloud| cloud.take_acts().into_iter().filter(|act| format!("{act:?}").contains(&id)).count();
    assert_eq!(acts(&mut cloud), 3, "launched, started, paused");

    cloud.in_group(GROUP, |group, around| group.set_desired(1, false, around.now)).expect("it exists").expect("in range");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Pending:Wait", "Warmed:Pending:Wait"], "a new instance refills the pool");
    assert_eq!(acts(&mut cloud), 1, "started again");
    complete(&mut cloud, "launch", &id, Verdict::Continue).expect("it waits again");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud)[0], "InService");
}

#[test]
fn an_abandoned_end_leaves_the_machine_running_where_the_group_retains() {
    let mut cloud = in_service(Group { retains: true, ..hooked(0, 1, 1) });
    let id = ids(&cloud).remove(0);
    for _ in 0..2 {
        end(&mut cloud, &id, true).expect("above the minimum size, or already terminating");
        cloud.pass(Duration::from_secs(10));
        complete(&mut cloud, "end", &id, Verdict::Abandon).expect("it waits");
        cloud.pass(A_WHILE);
        assert_eq!(states(&cloud), ["Terminating:Retained"]);
        assert!(cloud.runs(&id));
    }
    end(&mut cloud, &id, false).expect("again");
    cloud.pass(Duration::from_secs(10));
    complete(&mut cloud, "end", &id, Verdict::Continue).expect("its hook runs again");
    cloud.pass(A_WHILE);
    assert!(!cloud.runs(&id));
}

#[test]
fn a_machine_that_shuts_itself_down_or_fails_its_checks_is_replaced() {
    let mut cloud = in_service(hooked(2, 2, 2));
    let both = ids(&cloud);
    cloud.lose(&both[0]);
    cloud.plan_maintenance(&both[1], Duration::from_secs(86_400));
    cloud.pass(A_WHILE);
    assert_eq!(
        states(&cloud),
        ["Terminating:Wait", "Pending:Wait", "Pending:Wait"],
        "only the running instance goes through the termination hook"
    );
}

#[test]
fn standby_is_left_out_of_the_number_or_replaced_and_comes_back() {
    let mut cloud = in_service(hooked(0, 3, 2));
    let both = ids(&cloud);
    let aside = |cloud: &mut Cloud, id: &String, decrement| {
        let ids = std::slice::from_ref(id);
        cloud.in_group(GROUP, |group, around| group.set_aside(ids, Stage::EnteringStandby, decrement, around))
    };
    aside(&mut cloud, &both[0], true).expect("it exists").expect("in service");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Standby", "InService"]);
    aside(&mut cloud, &both[1], false).expect("it exists").expect("in service");
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Standby", "Standby", "Pending:Wait"]);
    cloud.in_group(GROUP, |group, around| group.exit_standby(&both[..1], around)).expect("it exists").expect("in standby");
    cloud.pass(A_WHILE);
    assert_eq!((states(&cloud)[0].as_str(), cloud.groups[GROUP].desired), ("InService", 2));
}

#[test]
fn a_launch_for_which_there_is_no_machine_is_tried_again() {
    let why = "We currently do not have sufficient capacity in the Availability Zone you requested.";
    let mut cloud = cloud(Group { no_capacity: Some(why.to_owned()), ..hooked(1, 1, 1) });
    cloud.pass(Duration::from_secs(100));
    let failed = cloud.groups[GROUP].activities.iter().filter(|activity| activity.status == "Failed").count();
    assert_eq!((states(&cloud).len(), failed), (0, 6));
    cloud.in_group(GROUP, |group, _| group.no_capacity = None);
    cloud.pass(A_WHILE);
    assert_eq!(states(&cloud), ["Pending:Wait"]);
}
