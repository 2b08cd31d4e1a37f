//! Tests of the decision to replace an unhealthy node.

use mtxfleet_wire::HealthReport;

use super::*;
use crate::fixtures::{self, id, instance_id};
use crate::health::partitioned;
use crate::{AssessedMember, Member};

fn member(name: &str) -> Member {
    fixtures::member(name, Role::Distribution)
}

fn with_liveness(liveness: Liveness, mut member: Member) -> Member {
    member.liveness = liveness;
    member
}

fn seen(members: &[Member]) -> Vec<AssessedMember<'_>> {
    members
        .iter()
        .map(|member| AssessedMember::new(member, Mono::default()))
        .collect()
}

fn ingestion(name: &str) -> Member {
    fixtures::member(name, Role::Ingestion)
}

fn dead(name: &str) -> Member {
    with_liveness(Liveness::Dead, member(name))
}

fn needing_replacement(name: &str) -> Member {
    let mut member = member(name);
    let health = HealthReport {
        faults: vec![HealthFault::Disk],
        needs_replacement: true,
        ..HealthReport::default()
    };
    member.peer.load.as_mut().expect("set").health = Some(health);
    member
}

fn instance(name: &str, age: u64) -> Instance {
    Instance {
        id: instance_id(name),
        state: InstanceState::InService,
        age: Some(Duration::from_secs(age)),
        node: None,
        zone: String::new(),
        protected: false,
    }
}

fn group(names: &[&str]) -> Group {
    Group {
        role: Role::Distribution,
        desired: names.len() as u32,
        min: 1,
        max: 20,
        instances: names.iter().map(|name| instance(name, 10_000)).collect(),
        termination_blocker: None,
    }
}

/// Evaluates the replacements twice, 5 s apart, because a reason for replacement must persist that
/// long before it takes effect.
fn evaluate(
    replacer: &mut Replacer,
    second: u64,
    members: &[Member],
    group: Option<&Group>,
) -> Replacements {
    let at = |seconds| Mono(Duration::from_secs(seconds));
    replacer.evaluate(at(second), Role::Distribution, &seen(members), group);
    replacer.evaluate(at(second + 5), Role::Distribution, &seen(members), group)
}

fn replaced(result: &Replacements) -> Vec<&str> {
    result.replace.keys().map(InstanceId::as_str).collect()
}

fn replacer() -> Replacer {
    Replacer::new(ReplaceSettings::default())
}

#[test]
fn machine_shared_with_a_live_node_is_not_replaced() {
    let mut colocated = ingestion("x");
    colocated.peer.facts.as_mut().expect("set").instance = Some(instance_id("d"));
    let mut members = vec![member("a"), member("b"), member("c"), dead("d"), colocated];
    let all = group(&["a", "b", "c", "d"]);
    assert_eq!(
        replaced(&evaluate(&mut replacer(), 0, &members, Some(&all))),
        [""; 0]
    );

    members[4].liveness = Liveness::Dead;
    assert_eq!(
        replaced(&evaluate(&mut replacer(), 0, &members, Some(&all))),
        ["i-d"]
    );
}

#[test]
fn dead_node_is_replaced_after_settling_until_its_instance_is_gone() {
    let mut replacer = replacer();
    let members = [member("a"), member("b"), member("c"), dead("d")];
    let all = group(&["a", "b", "c", "d"]);
    let at = |seconds| Mono(Duration::from_secs(seconds));
    assert_eq!(
        replacer.evaluate(at(0), Role::Distribution, &seen(&members), Some(&all)),
        Replacements::default()
    );

    let result = replacer.evaluate(at(5), Role::Distribution, &seen(&members), Some(&all));
    assert_eq!(
        result.replace[&instance_id("d")],
        ReplaceReason::Dead { node: id("d") }
    );
    assert_eq!(
        replaced(&replacer.evaluate(at(6), Role::Distribution, &seen(&members), Some(&all))),
        ["i-d"],
        "the request is repeated"
    );

    let gone = group(&["a", "b", "c"]);
    assert_eq!(
        replacer.evaluate(at(7), Role::Distribution, &seen(&members), Some(&gone)),
        Replacements::default()
    );

    let mut ending = all;
    ending.instances[3].state = InstanceState::Terminating;
    assert_eq!(
        replacer.evaluate(at(8), Role::Distribution, &seen(&members), Some(&ending)),
        Replacements::default()
    );
}

#[test]
fn suspected_or_recovered_node_is_not_replaced() {
    let mut replacer = replacer();
    let all = group(&["a", "b", "c"]);
    let suspect = with_liveness(Liveness::Suspect, member("c"));
    let members = [member("a"), member("b"), suspect];
    assert_eq!(
        evaluate(&mut replacer, 0, &members, Some(&all)),
        Replacements::default()
    );

    replacer.evaluate(
        Mono(Duration::from_secs(20)),
        Role::Distribution,
        &seen(&[member("a"), member("b"), dead("c")]),
        Some(&all),
    );

    let back = [member("a"), member("b"), member("c")];
    assert_eq!(
        evaluate(&mut replacer, 21, &back, Some(&all)),
        Replacements::default()
    );

    let again = [member("a"), member("b"), dead("c")];
    let at = Mono(Duration::from_secs(30));
    assert_eq!(
        replacer.evaluate(at, Role::Distribution, &seen(&again), Some(&all)),
        Replacements::default(),
        "the settle time restarts"
    );
}

#[test]
fn half_dead_cluster_is_treated_as_partitioned() {
    let all = group(&["a", "b", "c", "d"]);
    let members = [member("a"), member("b"), dead("c"), dead("d")];
    let result = evaluate(&mut replacer(), 0, &members, Some(&all));
    assert_eq!(replaced(&result), [] as [&str; 0]);
    assert_eq!(result.held["i-c"].1, Postponed::HalfDead { dead: 2, of: 4 });

    let suspected = with_liveness(Liveness::Suspect, member("d"));
    let members = [member("a"), member("b"), dead("c"), suspected];
    assert_eq!(
        replaced(&evaluate(&mut replacer(), 0, &members, Some(&all))),
        [] as [&str; 0],
        "suspects count too"
    );

    // One dead node out of two is replaced, provided that the survivor can reach some other node.
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), dead("b"), ingestion("i")],
        Some(&group(&["a", "b"])),
    );
    assert_eq!(replaced(&result), ["i-b"]);
}

#[test]
fn instances_unknown_to_gossip_count_towards_a_partition() {
    let all = group(&["a", "b", "c", "d"]);
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), member("b"), ingestion("i")],
        Some(&all),
    );
    assert_eq!(replaced(&result), [] as [&str; 0]);
    assert_eq!(result.held["i-c"].1, Postponed::HalfDead { dead: 2, of: 4 });

    let half_forgotten = [member("a"), member("b"), dead("c"), ingestion("i")];
    let result = evaluate(&mut replacer(), 0, &half_forgotten, Some(&all));
    assert_eq!((replaced(&result).len(), result.held.len()), (0, 2));
}

#[test]
fn isolated_node_replaces_nothing() {
    let two = group(&["a", "b"]);
    for others in [
        vec![],
        vec![dead("b")],
        vec![dead("b"), with_liveness(Liveness::Dead, ingestion("i"))],
    ] {
        let members: Vec<Member> = others.into_iter().chain([member("a")]).collect();
        let result = evaluate(&mut replacer(), 0, &members, Some(&two));
        assert_eq!(replaced(&result), [] as [&str; 0]);
        assert_eq!(result.held["i-b"].1, Postponed::Alone);
    }
}

#[test]
fn replacements_are_rate_limited_per_window() {
    let mut replacer = replacer();
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let all = group(&names);
    let members: Vec<Member> = names
        .iter()
        .enumerate()
        .map(|(n, name)| {
            if n < 5 {
                member(name)
            } else {
                needing_replacement(name)
            }
        })
        .collect();

    let result = evaluate(&mut replacer, 0, &members, Some(&all));
    assert_eq!(replaced(&result), ["i-f", "i-g", "i-h"]);
    assert_eq!(
        result.held["i-i"].1,
        Postponed::Storm {
            lately: 3,
            at_most: 3
        }
    );

    let rest = group(&["a", "b", "c", "d", "e", "i"]);
    assert_eq!(
        replaced(&evaluate(&mut replacer, 100, &members, Some(&rest))),
        [] as [&str; 0]
    );
    assert_eq!(
        replaced(&evaluate(&mut replacer, 610, &members, Some(&rest))),
        ["i-i"]
    );
}

#[test]
fn successor_inherits_the_rate_limit() {
    let at = |seconds| Mono(Duration::from_secs(seconds));
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let all = group(&names);
    let members: Vec<Member> = names
        .iter()
        .enumerate()
        .map(|(n, name)| {
            if n < 5 {
                member(name)
            } else {
                needing_replacement(name)
            }
        })
        .collect();

    let mut first = replacer();
    assert_eq!(
        replaced(&evaluate(&mut first, 0, &members, Some(&all))),
        ["i-f", "i-g", "i-h"]
    );

    let reported = first.recent_requests(at(105));
    assert_eq!(
        reported[0],
        Replaced {
            instance: instance_id("f"),
            seconds_ago: 100
        }
    );

    // The next orchestrator runs on another machine with a different clock.
    let mut second = replacer();
    second.record_peer_requests(at(5_000), [(at(5_000), reported.as_slice())]);
    let result = evaluate(&mut second, 5_000, &members, Some(&all));
    assert_eq!(
        replaced(&result),
        ["i-f", "i-g", "i-h"],
        "replacements in progress are completed"
    );
    assert_eq!(
        result.held["i-i"].1,
        Postponed::Storm {
            lately: 3,
            at_most: 3
        }
    );

    assert_eq!(
        second.recent_requests(at(5_005)),
        [],
        "inherited requests are not reported again"
    );

    // The previous orchestrator's last report stays in gossip unchanged.
    second.record_peer_requests(at(5_400), [(at(5_000), reported.as_slice())]);
    let rest = group(&["a", "b", "c", "d", "e", "i"]);
    assert_eq!(
        replaced(&evaluate(&mut second, 5_490, &members, Some(&rest))),
        [] as [&str; 0]
    );

    second.record_peer_requests(at(5_501), [(at(5_000), reported.as_slice())]);
    assert_eq!(
        replaced(&evaluate(&mut second, 5_501, &members, Some(&rest))),
        ["i-i"],
        "500 s of the ten-minute window remained"
    );
    assert_eq!(second.recent_requests(at(5_506)).len(), 1);
    assert_eq!(
        replaced(&evaluate(&mut replacer(), 0, &members, Some(&rest))),
        ["i-i"],
        "a replacer without reports starts from zero"
    );
}

#[test]
fn nothing_is_replaced_or_stray_without_a_listing() {
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), member("b"), dead("c")],
        None,
    );
    assert_eq!((replaced(&result), result.strays.len()), (vec![], 0));
    assert_eq!(result.held["c"].1, Postponed::NoListing);
}

#[test]
fn instance_without_an_agent_is_replaced_after_the_boot_deadline() {
    let mut all = group(&["a", "b"]);
    all.instances.push(instance("x", 299));
    let members = [member("a"), member("b")];
    assert_eq!(
        evaluate(&mut replacer(), 0, &members, Some(&all)),
        Replacements::default()
    );

    all.instances[2].age = Some(Duration::from_secs(300));
    let result = evaluate(&mut replacer(), 0, &members, Some(&all));
    assert_eq!(
        result.replace[&instance_id("x")],
        ReplaceReason::NeverJoined { seconds: 300 }
    );

    all.instances[2].state = InstanceState::Launching;
    assert_eq!(
        evaluate(&mut replacer(), 0, &members, Some(&all)),
        Replacements::default(),
        "the instance is still launching"
    );

    all.instances[2] = Instance {
        age: None,
        ..instance("x", 0)
    };
    assert_eq!(
        evaluate(&mut replacer(), 0, &members, Some(&all)),
        Replacements::default(),
        "an unknown age does not count as overdue"
    );
}

#[test]
fn instance_that_may_belong_to_an_unidentified_node_is_kept() {
    let mut replacer = replacer();
    let mut members = ["a", "b", "c", "d", "e"].map(member);
    members[2].peer.facts.as_mut().expect("set").instance = None;
    let mut group = group(&["a", "b", "c", "d", "e"]);
    group
        .instances
        .iter_mut()
        .for_each(|instance| instance.age = Some(Duration::from_secs(10_000)));
    evaluate(&mut replacer, 0, &members, Some(&group));
    members[2].liveness = Liveness::Suspect;

    let result = evaluate(&mut replacer, 60, &members, Some(&group));
    assert_eq!(replaced(&result), Vec::<&str>::new());
    assert_eq!(
        result.held["i-c"].1,
        Postponed::MayBelongTo { node: id("c") }
    );

    // Once the cloud reports which instance node `c` runs on, the other instance without an agent
    // cannot be the machine of `c`. It then counts as an instance whose agent never joined.
    group.instances[2].node = Some(id("c"));
    group.instances.push(instance("mute", 10_000));
    evaluate(&mut replacer, 61, &members, Some(&group));
    assert_eq!(
        replaced(&evaluate(&mut replacer, 121, &members, Some(&group))),
        ["i-mute"]
    );
}

#[test]
fn unidentified_instance_is_no_evidence_of_a_partition() {
    let mut replacer = replacer();
    let mut members = ["a", "c", "d"].map(member);
    members[1].peer.facts.as_mut().expect("set").instance = None;
    let mut group = group(&["a", "c", "d"]);
    group
        .instances
        .iter_mut()
        .for_each(|instance| instance.age = Some(Duration::from_secs(10_000)));
    members[2].liveness = Liveness::Dead;
    evaluate(&mut replacer, 0, &members, Some(&group));
    assert_eq!(
        replaced(&evaluate(&mut replacer, 60, &members, Some(&group))),
        ["i-d"]
    );
}

#[test]
fn stray_node_is_reported_but_not_replaced() {
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), member("b")],
        Some(&group(&["a"])),
    );
    assert_eq!(result.strays, BTreeSet::from([id("b")]));
    assert_eq!(result.replace.len() + result.held.len(), 0);
}

#[test]
fn protected_or_unknown_instance_is_postponed_with_a_reason() {
    let mut all = group(&["a", "b", "c"]);
    all.instances[2].protected = true;
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), member("b"), dead("c")],
        Some(&all),
    );
    assert_eq!(result.held["i-c"].1, Postponed::Protected);

    let mut nameless = dead("c");
    nameless.peer.facts.as_mut().expect("set").instance = None;
    let result = evaluate(
        &mut replacer(),
        0,
        &[member("a"), member("b"), nameless.clone()],
        Some(&all),
    );
    assert_eq!(result.held["c"].1, Postponed::NoInstance);

    // The cloud may know which node runs on the instance.
    all.instances[2] = Instance {
        node: Some(id("c")),
        ..instance("c", 10_000)
    };
    assert_eq!(
        replaced(&evaluate(
            &mut replacer(),
            0,
            &[member("a"), member("b"), nameless],
            Some(&all)
        )),
        ["i-c"]
    );
}

#[test]
fn node_with_a_working_server_is_terminated_after_its_drain() {
    let all = group(&["a", "b", "c"]);
    let mut full = needing_replacement("c");
    let mut replacer = replacer();
    let result = evaluate(
        &mut replacer,
        0,
        &[member("a"), member("b"), full.clone()],
        Some(&all),
    );
    assert_eq!(
        (replaced(&result), result.to_terminate().len()),
        (vec!["i-c"], 0)
    );
    assert_eq!(
        result.replace[&instance_id("c")].to_string(),
        "c asks to be replaced (disk), and is drained first"
    );

    full.peer.load.as_mut().expect("set").state = NodeState::Offline;
    let result = evaluate(
        &mut replacer,
        10,
        &[member("a"), member("b"), full.clone()],
        Some(&all),
    );
    assert_eq!(result.to_terminate(), BTreeSet::from([instance_id("c")]));

    full.liveness = Liveness::Dead;
    let result = evaluate(
        &mut self::replacer(),
        10,
        &[member("a"), member("b"), full],
        Some(&all),
    );
    assert_eq!(
        result.to_terminate(),
        BTreeSet::from([instance_id("c")]),
        "the agent died before the instance was terminated"
    );

    let keeps = Group {
        termination_blocker: Some("it is suspended".into()),
        ..all.clone()
    };
    let result = evaluate(
        &mut replacer,
        15,
        &[member("a"), member("b"), needing_replacement("c")],
        Some(&keeps),
    );
    assert_eq!(
        (result.replace.len(), &result.held["i-c"].1),
        (0, &Postponed::Protected)
    );

    let mut broken = needing_replacement("c");
    broken
        .peer
        .load
        .as_mut()
        .expect("set")
        .health
        .as_mut()
        .expect("set")
        .faults = vec![HealthFault::Disk, HealthFault::Rtsp];
    assert_eq!(
        evaluate(
            &mut replacer,
            20,
            &[member("a"), member("b"), broken],
            Some(&all)
        )
        .to_terminate()
        .len(),
        1
    );
}

#[test]
fn protected_node_is_postponed_with_a_reason() {
    let all = group(&["a", "b", "c"]);
    for mut kept in [needing_replacement("c"), dead("c")] {
        kept.peer.load.as_mut().expect("set").protected = true;
        let result = evaluate(
            &mut replacer(),
            0,
            &[member("a"), member("b"), kept],
            Some(&all),
        );
        assert_eq!(
            (replaced(&result), &result.held["c"].1),
            (vec![], &Postponed::ProtectedNode)
        );
    }
}

#[test]
fn protected_machine_is_remembered_after_gossip_forgets_it() {
    let all = group(&["a", "b", "c"]);
    let left = [member("a"), member("b")];
    let mut kept = dead("c");
    let load = kept.peer.load.as_mut().expect("set");
    load.state = NodeState::Offline;
    load.protected = true;

    let mut replacer = replacer();
    replacer.record_protected([&kept].into_iter());
    assert_eq!(
        replaced(&evaluate(&mut replacer, 0, &left, Some(&all))),
        [""; 0]
    );

    // The node returned to service and is no longer protected.
    replacer.record_protected([&member("c")].into_iter());
    assert_eq!(
        replaced(&evaluate(&mut replacer, 1_000, &left, Some(&all))),
        ["i-c"]
    );
}

#[test]
fn drained_nodes_and_other_roles_are_ignored() {
    let all = group(&["a", "b", "c"]);
    let mut drained = dead("c");
    drained.peer.load.as_mut().expect("set").state = NodeState::Offline;
    assert_eq!(
        evaluate(
            &mut replacer(),
            0,
            &[member("a"), member("b"), drained.clone()],
            Some(&all)
        )
        .replace
        .len(),
        0
    );

    let with_drained = evaluate(
        &mut replacer(),
        0,
        &[member("a"), ingestion("i"), dead("b"), drained],
        Some(&all),
    );
    assert_eq!(
        replaced(&with_drained),
        ["i-b"],
        "a drained node is no evidence of a partition"
    );

    let mut other = dead("c");
    other.peer.facts.as_mut().expect("set").role = Role::Ingestion;
    assert_eq!(
        evaluate(
            &mut replacer(),
            0,
            &[member("a"), member("b"), other],
            Some(&all)
        )
        .replace
        .len(),
        0
    );
}

#[test]
fn network_failure_is_distinguished_from_server_failure() {
    let mut members = [member("a"), member("b"), member("c")];
    let reported = |members: &[Member]| {
        partitioned(members.iter())
            .into_iter()
            .map(|(node, by)| format!("{node} by {by:?}"))
            .collect::<Vec<_>>()
    };
    assert_eq!(reported(&members), [] as [&str; 0]);

    members[0]
        .peer
        .load
        .as_mut()
        .expect("set")
        .health
        .as_mut()
        .expect("set")
        .unreachable = vec![id("c")];
    assert_eq!(reported(&members), [format!("c by {:?}", [id("a")])]);

    members[2]
        .peer
        .load
        .as_mut()
        .expect("set")
        .health
        .as_mut()
        .expect("set")
        .faults = vec![HealthFault::Rtsp];
    assert_eq!(
        reported(&members),
        [] as [&str; 0],
        "the node's own server has failed"
    );

    members[0].liveness = Liveness::Dead;
    members[2] = member("c");
    assert_eq!(
        reported(&members),
        [] as [&str; 0],
        "reports from dead nodes are ignored"
    );
}

#[test]
fn node_with_the_only_copy_of_recordings_is_replaced_only_when_dead() {
    let mut holder = needing_replacement("c");
    let recording = mtxfleet_wire::RecordingReport {
        kept: Some(Default::default()),
        ..Default::default()
    };
    holder.peer.load.as_mut().expect("set").recording = Some(recording.into());

    let dead_holder = with_liveness(Liveness::Dead, holder.clone());
    for (node, expected) in [(needing_replacement("c"), 1), (holder, 0), (dead_holder, 1)] {
        let result = evaluate(
            &mut replacer(),
            1_000,
            &[member("a"), member("b"), node],
            Some(&group(&["a", "b", "c"])),
        );
        assert_eq!(replaced(&result).len(), expected);
    }
}
