use mtxfleet_wire::HealthReport;

use super::*;
use crate::fixtures::{self, id, instance_id};
use crate::health::cut_off;
use crate::{Assessed, Member};

fn member(name: &str) -> Member {
    fixtures::member(name, Role::Distribution)
}

fn taken_for(liveness: Liveness, mut member: Member) -> Member {
    member.liveness = liveness;
    member
}

fn seen(members: &[Member]) -> Vec<Assessed<'_>> {
    members.iter().map(|member| Assessed::new(member, Mono::default())).collect()
}

fn ingestion(name: &str) -> Member {
    fixtures::member(name, Role::Ingestion)
}

fn dead(name: &str) -> Member {
    taken_for(Liveness::Dead, member(name))
}

fn hopeless(name: &str) -> Member {
    let mut member = member(name);
    let health = HealthReport { ills: vec![Ill::Disk], hopeless: true, ..HealthReport::default() };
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
        keeps: None,
    }
}

/// Evaluates twice, 5 s apart, so that the settle time has passed.
fn judge(replacer: &mut Replacer, second: u64, members: &[Member], group: Option<&Group>) -> Replacements {
    let at = |seconds| Mono(Duration::from_secs(seconds));
    replacer.judge(at(second), Role::Distribution, &seen(members), group);
    replacer.judge(at(second + 5), Role::Distribution, &seen(members), group)
}

fn replaced(verdict: &Replacements) -> Vec<&str> {
    verdict.replace.keys().map(InstanceId::as_str).collect()
}

fn replacer() -> Replacer {
    Replacer::new(ReplaceSettings::default())
}

#[test]
fn a_machine_on_which_another_node_lives_is_not_replaced() {
    let mut beside = ingestion("x");
    beside.peer.facts.as_mut().expect("set").instance = Some(instance_id("d"));
    let mut members = vec![member("a"), member("b"), member("c"), dead("d"), beside];
    let all = group(&["a", "b", "c", "d"]);
    assert_eq!(replaced(&judge(&mut replacer(), 0, &members, Some(&all))), [""; 0]);
    members[4].liveness = Liveness::Dead;
    assert_eq!(replaced(&judge(&mut replacer(), 0, &members, Some(&all))), ["i-d"]);
}

#[test]
fn a_dead_node_is_replaced_once_that_has_settled_and_on_and_on_until_its_instance_is_gone() {
    let mut replacer = replacer();
    let members = [member("a"), member("b"), member("c"), dead("d")];
    let all = group(&["a", "b", "c", "d"]);
    let at = |seconds| Mono(Duration::from_secs(seconds));
    assert_eq!(replacer.judge(at(0), Role::Distribution, &seen(&members), Some(&all)), Replacements::default());
    let verdict = replacer.judge(at(5), Role::Distribution, &seen(&members), Some(&all));
    assert_eq!(verdict.replace[&instance_id("d")], ReplaceReason::Dead { node: id("d") });
    assert_eq!(replaced(&replacer.judge(at(6), Role::Distribution, &seen(&members), Some(&all))), ["i-d"], "the request is repeated");
    let gone = group(&["a", "b", "c"]);
    assert_eq!(replacer.judge(at(7), Role::Distribution, &seen(&members), Some(&gone)), Replacements::default());
    let mut ending = all;
    ending.instances[3].state = InstanceState::Ending;
    assert_eq!(replacer.judge(at(8), Role::Distribution, &seen(&members), Some(&ending)), Replacements::default());
}

#[test]
fn a_node_that_stalls_and_comes_back_is_not_replaced_nor_is_a_suspect() {
    let mut replacer = replacer();
    let all = group(&["a", "b", "c"]);
    let suspect = taken_for(Liveness::Suspect, member("c"));
    let members = [member("a"), member("b"), suspect];
    assert_eq!(judge(&mut replacer, 0, &members, Some(&all)), Replacements::default());
    replacer.judge(
        Mono(Duration::from_secs(20)),
        Role::Distribution,
        &seen(&[member("a"), member("b"), dead("c")]),
        Some(&all),
    );
    let back = [member("a"), member("b"), member("c")];
    assert_eq!(judge(&mut replacer, 21, &back, Some(&all)), Replacements::default());
    let again = [member("a"), member("b"), dead("c")];
    let at = Mono(Duration::from_secs(30));
    assert_eq!(
        replacer.judge(at, Role::Distribution, &seen(&again), Some(&all)),
        Replacements::default(),
        "the settle time restarts"
    );
}

#[test]
fn when_half_looks_dead_the_network_is_doubted() {
    let all = group(&["a", "b", "c", "d"]);
    let members = [member("a"), member("b"), dead("c"), dead("d")];
    let verdict = judge(&mut replacer(), 0, &members, Some(&all));
    assert_eq!(replaced(&verdict), [] as [&str; 0]);
    assert_eq!(verdict.held["i-c"].1, Postponed::HalfDead { dead: 2, of: 4 });
    let suspected = taken_for(Liveness::Suspect, member("d"));
    let members = [member("a"), member("b"), dead("c"), suspected];
    assert_eq!(replaced(&judge(&mut replacer(), 0, &members, Some(&all))), [] as [&str; 0], "suspects count too");
    // One dead node out of two is replaced, provided that the survivor can reach some other node.
    let verdict = judge(&mut replacer(), 0, &[member("a"), dead("b"), ingestion("i")], Some(&group(&["a", "b"])));
    assert_eq!(replaced(&verdict), ["i-b"]);
}

#[test]
fn the_other_half_is_doubted_also_when_gossip_has_forgotten_it_or_never_told_of_it() {
    let all = group(&["a", "b", "c", "d"]);
    let verdict = judge(&mut replacer(), 0, &[member("a"), member("b"), ingestion("i")], Some(&all));
    assert_eq!(replaced(&verdict), [] as [&str; 0]);
    assert_eq!(verdict.held["i-c"].1, Postponed::HalfDead { dead: 2, of: 4 });
    let half_forgotten = [member("a"), member("b"), dead("c"), ingestion("i")];
    let verdict = judge(&mut replacer(), 0, &half_forgotten, Some(&all));
    assert_eq!((replaced(&verdict).len(), verdict.held.len()), (0, 2));
}

#[test]
fn who_hears_nobody_replaces_nobody() {
    let two = group(&["a", "b"]);
    for others in [vec![], vec![dead("b")], vec![dead("b"), taken_for(Liveness::Dead, ingestion("i"))]] {
        let members: Vec<Member> = others.into_iter().chain([member("a")]).collect();
        let verdict = judge(&mut replacer(), 0, &members, Some(&two));
        assert_eq!(replaced(&verdict), [] as [&str; 0]);
        assert_eq!(verdict.held["i-b"].1, Postponed::Alone);
    }
}

#[test]
fn a_storm_of_replacements_is_held_and_goes_on_when_its_window_is_over() {
    let mut replacer = replacer();
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let all = group(&names);
    let members: Vec<Member> =
        names.iter().enumerate().map(|(n, name)| if n < 5 { member(name) } else { hopeless(name) }).collect();
    let verdict = judge(&mut replacer, 0, &members, Some(&all));
    assert_eq!(replaced(&verdict), ["i-f", "i-g", "i-h"]);
    assert_eq!(verdict.held["i-i"].1, Postponed::Storm { lately: 3, at_most: 3 });
    let rest = group(&["a", "b", "c", "d", "e", "i"]);
    assert_eq!(replaced(&judge(&mut replacer, 100, &members, Some(&rest))), [] as [&str; 0]);
    assert_eq!(replaced(&judge(&mut replacer, 610, &members, Some(&rest))), ["i-i"]);
}

#[test]
fn a_successor_goes_on_counting_where_its_predecessor_stopped() {
    let at = |seconds| Mono(Duration::from_secs(seconds));
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let all = group(&names);
    let members: Vec<Member> =
        names.iter().enumerate().map(|(n, name)| if n < 5 { member(name) } else { hopeless(name) }).collect();
    let mut first = replacer();
    assert_eq!(replaced(&judge(&mut first, 0, &members, Some(&all))), ["i-f", "i-g", "i-h"]);
    let said = first.ordered_lately(at(105));
    assert_eq!(said[0], Replaced { instance: instance_id("f"), seconds_ago: 100 });

    // The successor runs on another machine with a different clock.
    let mut second = replacer();
    second.heed(at(5_000), [(at(5_000), said.as_slice())]);
    let verdict = judge(&mut second, 5_000, &members, Some(&all));
    assert_eq!(replaced(&verdict), ["i-f", "i-g", "i-h"], "replacements in progress are completed");
    assert_eq!(verdict.held["i-i"].1, Postponed::Storm { lately: 3, at_most: 3 });
    assert_eq!(second.ordered_lately(at(5_005)), [], "inherited requests are not reported again");
    // The predecessor's last report stays in gossip unchanged.
    second.heed(at(5_400), [(at(5_000), said.as_slice())]);
    let rest = group(&["a", "b", "c", "d", "e", "i"]);
    assert_eq!(replaced(&judge(&mut second, 5_490, &members, Some(&rest))), [] as [&str; 0]);
    second.heed(at(5_501), [(at(5_000), said.as_slice())]);
    assert_eq!(replaced(&judge(&mut second, 5_501, &members, Some(&rest))), ["i-i"], "500 s of the ten-minute window remained");
    assert_eq!(second.ordered_lately(at(5_506)).len(), 1);
    assert_eq!(replaced(&judge(&mut replacer(), 0, &members, Some(&rest))), ["i-i"], "a replacer without reports starts from zero");
}

#[test]
fn without_a_listing_nothing_is_replaced_and_nothing_is_an_orphan() {
    let verdict = judge(&mut replacer(), 0, &[member("a"), member("b"), dead("c")], None);
    assert_eq!((replaced(&verdict), verdict.strays.len()), (vec![], 0));
    assert_eq!(verdict.held["c"].1, Postponed::NoListing);
}

#[test]
fn an_instance_that_no_agent_speaks_for_is_replaced_after_its_boot_deadline() {
    let mut all = group(&["a", "b"]);
    all.instances.push(instance("x", 299));
    let members = [member("a"), member("b")];
    assert_eq!(judge(&mut replacer(), 0, &members, Some(&all)), Replacements::default());
    all.instances[2].age = Some(Duration::from_secs(300));
    let verdict = judge(&mut replacer(), 0, &members, Some(&all));
    assert_eq!(verdict.replace[&instance_id("x")], ReplaceReason::NeverJoined { seconds: 300 });
    all.instances[2].state = InstanceState::Launching;
    assert_eq!(judge(&mut replacer(), 0, &members, Some(&all)), Replacements::default(), "the instance is still launching");
    all.instances[2] = Instance { age: None, ..instance("x", 0) };
    assert_eq!(
        judge(&mut replacer(), 0, &members, Some(&all)),
        Replacements::default(),
        "an unknown age does not count as overdue"
    );
}

#[test]
fn an_instance_that_may_be_that_of_a_node_that_does_not_say_so_is_left_alone() {
    let mut replacer = replacer();
    let mut members = ["a", "b", "c", "d", "e"].map(member);
    members[2].peer.facts.as_mut().expect("set").instance = None;
    let mut group = group(&["a", "b", "c", "d", "e"]);
    group.instances.iter_mut().for_each(|instance| instance.age = Some(Duration::from_secs(10_000)));
    judge(&mut replacer, 0, &members, Some(&group));
    members[2].liveness = Liveness::Suspect;
    let verdict = judge(&mut replacer, 60, &members, Some(&group));
    assert_eq!(replaced(&verdict), Vec::<&str>::new());
    assert_eq!(verdict.held["i-c"].1, Postponed::MayBelongTo { node: id("c") });

    // Once the cloud links the node to its instance, another instance without an agent is an orphan.
    group.instances[2].node = Some(id("c"));
    group.instances.push(instance("mute", 10_000));
    judge(&mut replacer, 61, &members, Some(&group));
    assert_eq!(replaced(&judge(&mut replacer, 121, &members, Some(&group))), ["i-mute"]);
}

#[test]
fn an_instance_that_a_node_may_speak_for_is_no_sign_of_a_broken_network() {
    let mut replacer = replacer();
    let mut members = ["a", "c", "d"].map(member);
    members[1].peer.facts.as_mut().expect("set").instance = None;
    let mut group = group(&["a", "c", "d"]);
    group.instances.iter_mut().for_each(|instance| instance.age = Some(Duration::from_secs(10_000)));
    members[2].liveness = Liveness::Dead;
    judge(&mut replacer, 0, &members, Some(&group));
    assert_eq!(replaced(&judge(&mut replacer, 60, &members, Some(&group))), ["i-d"]);
}

#[test]
fn an_agent_without_an_instance_is_said_and_left_alone() {
    let verdict = judge(&mut replacer(), 0, &[member("a"), member("b")], Some(&group(&["a"])));
    assert_eq!(verdict.strays, BTreeSet::from([id("b")]));
    assert_eq!(verdict.replace.len() + verdict.held.len(), 0);
}

#[test]
fn what_the_cloud_protects_or_cannot_be_found_there_is_held_with_the_reason() {
    let mut all = group(&["a", "b", "c"]);
    all.instances[2].protected = true;
    let verdict = judge(&mut replacer(), 0, &[member("a"), member("b"), dead("c")], Some(&all));
    assert_eq!(verdict.held["i-c"].1, Postponed::Protected);
    let mut nameless = dead("c");
    nameless.peer.facts.as_mut().expect("set").instance = None;
    let verdict = judge(&mut replacer(), 0, &[member("a"), member("b"), nameless.clone()], Some(&all));
    assert_eq!(verdict.held["c"].1, Postponed::NoInstance);
    // The cloud may know which node runs on the instance.
    all.instances[2] = Instance { node: Some(id("c")), ..instance("c", 10_000) };
    assert_eq!(replaced(&judge(&mut replacer(), 0, &[member("a"), member("b"), nameless], Some(&all))), ["i-c"]);
}

#[test]
fn one_whose_server_works_is_ended_once_it_is_drained() {
    let all = group(&["a", "b", "c"]);
    let mut full = hopeless("c");
    let mut replacer = replacer();
    let verdict = judge(&mut replacer, 0, &[member("a"), member("b"), full.clone()], Some(&all));
    assert_eq!((replaced(&verdict), verdict.to_end().len()), (vec!["i-c"], 0));
    assert_eq!(verdict.replace[&instance_id("c")].to_string(), "c asks to be replaced (disk), and is drained first");
    full.peer.load.as_mut().expect("set").state = NodeState::Offline;
    let verdict = judge(&mut replacer, 10, &[member("a"), member("b"), full.clone()], Some(&all));
    assert_eq!(verdict.to_end(), BTreeSet::from([instance_id("c")]));
    full.liveness = Liveness::Dead;
    let verdict = judge(&mut self::replacer(), 10, &[member("a"), member("b"), full], Some(&all));
    assert_eq!(verdict.to_end(), BTreeSet::from([instance_id("c")]), "the agent died before the instance was terminated");
    let keeps = Group { keeps: Some("it is suspended".into()), ..all.clone() };
    let verdict = judge(&mut replacer, 15, &[member("a"), member("b"), hopeless("c")], Some(&keeps));
    assert_eq!((verdict.replace.len(), &verdict.held["i-c"].1), (0, &Postponed::Protected));
    let mut broken = hopeless("c");
    broken.peer.load.as_mut().expect("set").health.as_mut().expect("set").ills = vec![Ill::Disk, Ill::Rtsp];
    assert_eq!(judge(&mut replacer, 20, &[member("a"), member("b"), broken], Some(&all)).to_end().len(), 1);
}

#[test]
fn a_node_that_an_operator_protects_is_not_replaced_and_the_reason_is_said() {
    let all = group(&["a", "b", "c"]);
    for mut kept in [hopeless("c"), dead("c")] {
        kept.peer.load.as_mut().expect("set").protected = true;
        let verdict = judge(&mut replacer(), 0, &[member("a"), member("b"), kept], Some(&all));
        assert_eq!((replaced(&verdict), &verdict.held["c"].1), (vec![], &Postponed::ProtectedNode));
    }
}

#[test]
fn a_machine_that_is_kept_may_be_off_for_longer_than_its_node_is_known() {
    let (all, left) = (group(&["a", "b", "c"]), [member("a"), member("b")]);
    let mut kept = dead("c");
    let load = kept.peer.load.as_mut().expect("set");
    (load.state, load.protected) = (NodeState::Offline, true);
    let mut replacer = replacer();
    replacer.note_kept([&kept].into_iter());
    assert_eq!(replaced(&judge(&mut replacer, 0, &left, Some(&all))), [""; 0]);
    // The node returned to service and is no longer protected.
    replacer.note_kept([&member("c")].into_iter());
    assert_eq!(replaced(&judge(&mut replacer, 1_000, &left, Some(&all))), ["i-c"]);
}

#[test]
fn a_drained_node_and_one_of_the_other_role_are_none_of_it() {
    let all = group(&["a", "b", "c"]);
    let mut drained = dead("c");
    drained.peer.load.as_mut().expect("set").state = NodeState::Offline;
    assert_eq!(judge(&mut replacer(), 0, &[member("a"), member("b"), drained.clone()], Some(&all)).replace.len(), 0);
    let beside_it = judge(&mut replacer(), 0, &[member("a"), ingestion("i"), dead("b"), drained], Some(&all));
    assert_eq!(replaced(&beside_it), ["i-b"], "a drained node is no evidence of a partition");
    let mut other = dead("c");
    other.peer.facts.as_mut().expect("set").role = Role::Ingestion;
    assert_eq!(judge(&mut replacer(), 0, &[member("a"), member("b"), other], Some(&all)).replace.len(), 0);
}

#[test]
fn a_broken_network_is_told_from_a_broken_server() {
    let mut members = [member("a"), member("b"), member("c")];
    let told = |members: &[Member]| {
        cut_off(members.iter()).into_iter().map(|(node, by)| format!("{node} by {by:?}")).collect::<Vec<_>>()
    };
    assert_eq!(told(&members), [] as [&str; 0]);
    members[0].peer.load.as_mut().expect("set").health.as_mut().expect("set").unreachable = vec![id("c")];
    assert_eq!(told(&members), [format!("c by {:?}", [id("a")])]);
    members[2].peer.load.as_mut().expect("set").health.as_mut().expect("set").ills = vec![Ill::Rtsp];
    assert_eq!(told(&members), [] as [&str; 0], "the node's own server has failed");
    members[0].liveness = Liveness::Dead;
    members[2] = member("c");
    assert_eq!(told(&members), [] as [&str; 0], "reports from dead nodes are ignored");
}
