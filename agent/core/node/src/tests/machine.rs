//! Tests how a node handles lifecycle hooks, termination notices and standby.

use mtxfleet_leader::cloud::{CloudCall, CloudError};
use mtxfleet_leader::ending::WhenDrained;
use mtxfleet_leader::lifecycle::{Farewell, Hook, HookAnswer, HookAsk, Word};
use mtxfleet_wire::InstanceId;

use super::super::sizing::cloud::CloudSettings;
use super::*;

fn in_a_group() -> NodeSettings {
    let second = Duration::from_secs(1);
    let mut settings = settings(Role::Distribution);
    settings.facts.instance = Some(InstanceId::new("i-7").expect("valid"));
    settings.cloud = Some(CloudSettings { poll_every: second, boot_deadline: second });
    settings
}

/// Creates a node that is in service, with two peers of the same role.
fn serving() -> World {
    let (mut world, _) = World::with(in_a_group(), None);
    world.look(&[]);
    world.apply(Event::Registry { reachable: true });
    world.apply(Event::Peers(vec![peer("b", Role::Distribution), peer("c", Role::Distribution)]));
    world
}

fn asked(effects: &[Effect]) -> Option<HookAsk> {
    effects.iter().find_map(|effect| if let Effect::AnswerHook(ask) = effect { Some(ask.clone()) } else { None })
}

fn ends(effects: &[Effect]) -> Option<bool> {
    effects.iter().find_map(|effect| match effect {
        Effect::Cloud(ask) => {
            if let CloudCall::End { decrement, .. } = ask.call {
                Some(decrement)
            } else {
                None
            }
        }
        _ => None,
    })
}

fn farewell(by: Option<u64>, by_group: bool) -> Event {
    Event::Farewell(Some(Farewell { why: "it has to go".into(), by: by.map(UnixMillis), by_group }))
}

impl World {
    fn told(&mut self, event: Event) -> Option<(Hook, Word)> {
        let effects = self.apply(event);
        asked(&effects).map(|ask| (ask.hook, ask.word))
    }

    /// Runs until the node is drained, answering each hook call with `answer`. Returns the hook responses sent and, if
    /// the node requested its own termination, the `decrement` flag.
    fn until_drained(&mut self, answer: &Result<HookAnswer, CloudError>) -> (Vec<Word>, Option<bool>) {
        let (mut words, mut end) = (Vec::new(), None);
        for _ in 0..3_000 {
            let effects = self.after(200).look(&[]);
            if let Some(ask) = asked(&effects) {
                words.push(ask.word);
                self.apply(Event::HookAnswered { number: ask.number, answer: answer.clone() });
            }
            end = end.or(ends(&effects));
            if self.node.drain.state == NodeState::Offline {
                return (words, end);
            }
        }
        panic!("not drained: {:?}", self.node.drain_view(self.now.mono))
    }
}

#[test]
fn a_launch_is_completed_when_the_node_serves_and_hears_the_fleet() {
    let (mut world, _) = World::with(in_a_group(), None);
    assert_eq!(world.told(Event::Tick), None, "the cloud has not reported any hooks");
    assert_eq!(world.told(Event::Farewell(None)), Some((Hook::Launch, Word::Wait)));
    world.apply(Event::HookAnswered { number: 1, answer: Ok(HookAnswer::Waits(Duration::from_secs(90))) });
    world.look(&[]);
    assert_eq!(world.told(Event::Registered(vec![id("b")])), None, "the registry lists peers, but gossip has not reached them");
    assert_eq!(world.told(Event::Peers(vec![peer("b", Role::Ingestion)])), Some((Hook::Launch, Word::Continue)));
    world.apply(Event::HookAnswered { number: 2, answer: Ok(HookAnswer::Over) });
    assert_eq!(world.after(600_000).told(Event::Tick), None);

    let (mut first, _) = World::with(in_a_group(), None);
    first.look(&[]);
    first.apply(Event::Registered(Vec::new()));
    assert_eq!(
        first.told(Event::Farewell(None)),
        Some((Hook::Launch, Word::Continue)),
        "the first node of a fleet needs no peers"
    );
}

#[test]
fn a_launch_is_abandoned_when_its_server_does_not_come_by_the_deadline() {
    let (mut world, _) = World::with(in_a_group(), None);
    assert_eq!(world.told(Event::Farewell(None)), Some((Hook::Launch, Word::Wait)));
    world.apply(Event::HookAnswered { number: 1, answer: Ok(HookAnswer::Waits(Duration::from_secs(3_600))) });
    let deadline = world.node.settings.replace.boot_deadline.as_millis() as u64;
    assert_eq!(world.after(deadline - 1).told(Event::Tick), None);
    assert_eq!(world.after(1).told(Event::Tick), Some((Hook::Launch, Word::Abandon)));
}

#[test]
fn an_end_that_the_group_began_is_a_drain_at_once_and_its_hook_waits_for_that() {
    let mut world = serving();
    world.apply(Event::Farewell(None));
    world.apply(Event::HookAnswered { number: 1, answer: Ok(HookAnswer::Over) });
    assert_eq!(world.told(farewell(None, true)), Some((Hook::End, Word::Wait)));
    world.apply(Event::HookAnswered { number: 2, answer: Ok(HookAnswer::NotYet) });
    assert_eq!(world.node.drain.state, NodeState::Draining, "the drain ignores the minimum");
    let refused = world.apply(Event::UndrainOrdered { ticket: TICKET });
    assert_eq!(answer(&refused), Some(&Err(DrainRefusal::InstanceEnds)));
    let (words, end) = world.until_drained(&Ok(HookAnswer::NotYet));
    assert_eq!((words.last(), end), (Some(&Word::Continue), None), "the group terminates the instance itself");
    assert_eq!(words.iter().filter(|word| **word == Word::Continue).count(), 1);

    // The agent is killed and restarted.
    let saved = world.node.drain.saved();
    let (mut world, _) = World::with(in_a_group(), saved);
    assert_eq!(world.told(farewell(None, true)), Some((Hook::End, Word::Continue)));
}

#[test]
fn a_notice_leaves_as_much_time_as_there_is_and_another_machine_comes() {
    let mut world = serving();
    world.after(5_000);
    let gone = world.now.wall.0 + 30_000;
    world.apply(farewell(Some(gone), false));
    let drain = world.node.drain.report().expect("the node is draining");
    assert!(drain.deadline.0 <= gone, "{} of 30 s", drain.deadline.0 - world.now.wall.0);
    let (_, end) = world.until_drained(&Ok(HookAnswer::Over));
    assert_eq!(end, Some(false), "with no decrement");
    assert!(world.now.wall.0 < gone);
    // The node stays drained after a refusal, because the instance will be terminated anyway.
    let refused = Err(CloudError::Refused("not now".into()));
    world.apply(Event::CloudAnswered { number: 1, answer: refused });
    assert_eq!(world.node.drain.state, NodeState::Offline);
}

#[test]
fn a_notice_far_ahead_waits_until_enough_others_serve() {
    let (mut world, _) = World::with(in_a_group(), None);
    world.look(&[]);
    world.apply(Event::Registry { reachable: true });
    world.apply(farewell(None, false));
    // Wait for as long as an instance takes to start.
    for _ in 0..18 {
        world.after(5_000).apply(Event::Tick);
    }
    assert_eq!(world.node.drain.state, NodeState::Active, "no other node is in service");
    world.apply(Event::Peers(vec![peer("b", Role::Distribution), peer("c", Role::Distribution)]));
    let effects = world.after(5_000).apply(Event::Tick);
    let is_asked = |effect: &Effect| matches!(effect, Effect::Admit { minimum, .. } if *minimum > 0);
    assert!(effects.iter().any(is_asked), "{effects:?}");

    let far = world.now.wall.0 + 14 * 24 * 3_600_000;
    let mut world = serving();
    world.apply(farewell(Some(far), false));
    assert!(world.node.drain.report().is_none(), "the registry is asked first");
    let mut world = serving();
    let near = world.now.wall.0 + 500_000;
    world.apply(farewell(Some(near), false));
    assert!(world.node.drain.report().is_some(), "an imminent termination does not wait for admission");
}

#[test]
fn a_drained_machine_is_replaced_by_its_group_or_by_the_orchestrator_and_not_by_both() {
    let mut machine = super::super::machine::OwnMachine::default();
    let notice = Farewell { why: "it has to go".into(), by: None, by_group: false };
    machine.lifecycle.see(Mono::default(), Some(notice));
    assert_eq!(machine.when_drained(WhenDrained::Ends, false), WhenDrained::IsReplaced);
    assert_eq!(machine.when_drained(WhenDrained::Ends, true), WhenDrained::Ends);
}

#[test]
fn a_drain_under_way_hurries_when_its_machine_has_less_time_than_it_takes() {
    let mut world = serving();
    world.apply(farewell(None, true));
    let before = world.node.drain.report().expect("the node is draining").deadline;
    let gone = world.now.wall.0 + 60_000;
    world.after(1_000).apply(farewell(Some(gone), true));
    let after = world.node.drain.report().expect("the node is draining").deadline;
    assert!(after.0 <= gone && after < before, "{after:?} of {before:?}");
}

#[test]
fn a_machine_in_standby_is_drained_and_kept_and_its_node_serves_again_when_it_is_taken_out() {
    for restarts in [false, true] {
        let mut world = serving();
        world.apply(Event::Standby(false));
        assert_eq!(world.node.drain.state, NodeState::Active);
        world.apply(Event::Standby(true));
        assert_eq!(world.node.drain.state, NodeState::Draining);
        assert_eq!(world.until_drained(&Ok(HookAnswer::Over)).1, None, "the instance is not terminated");
        if restarts {
            let Some(Saved::Offline(mut record)) = world.node.drain.saved() else { panic!("it is drained") };
            record.reason = "as another release words it".to_owned();
            (world, _) = World::with(in_a_group(), Some(Saved::Offline(record)));
            assert_eq!(ends(&world.after(1_000).apply(Event::Tick)), None, "the instance is not terminated before the cloud reports its state");
        }
        world.apply(Event::Standby(false));
        assert_eq!(world.node.drain.state, NodeState::Active);
        let effects = world.after(60_000).apply(Event::Tick);
        assert_eq!((ends(&effects), world.node.drain.state), (None, NodeState::Active));
    }
}

#[test]
fn an_undrain_is_refused_where_the_cloud_would_have_the_node_drained_again_at_once() {
    let ending = vec![InstanceId::new("i-7").expect("valid")];
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator.load.as_mut().expect("the peer has a load report").health =
        Some(mtxfleet_wire::HealthReport { ending, ..Default::default() });
    for cause in [Event::Standby(true), Event::Peers(vec![orchestrator])] {
        let mut world = serving();
        world.apply(cause);
        let drain = world.node.drain.report().expect("the node is draining").id;
        let effects = world.after(1_000).apply(Event::UndrainOrdered { ticket: TICKET });
        assert_eq!(answer(&effects), Some(&Err(DrainRefusal::InstanceEnds)));
        assert_eq!(world.node.drain.report().map(|report| report.id), Some(drain));
    }
}

#[test]
fn a_machine_that_leaves_the_standby_before_it_is_drained_serves_on_whatever_an_old_list_says() {
    let mut world = serving();
    world.apply(Event::Standby(true));
    world.apply(Event::Standby(false));
    let ending = vec![InstanceId::new("i-7").expect("valid")];
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator.load.as_mut().expect("the peer has a load report").health =
        Some(mtxfleet_wire::HealthReport { ending, ..Default::default() });
    world.apply(Event::Peers(vec![orchestrator]));
    assert_eq!(world.node.drain.state, NodeState::Active);
}

#[test]
fn a_machine_that_was_replaced_is_spoken_for_by_its_agent_where_that_may_live() {
    let mut world = serving();
    let instance = |id: &str| InstanceId::new(id).expect("valid");
    let replaced = ["i-7", "i-8", "i-9"].map(|id| mtxfleet_wire::Replaced { instance: instance(id), seconds_ago: 1 });
    let mut orchestrator = peer("b", Role::Distribution);
    orchestrator.facts.as_mut().expect("set").instance = Some(instance("i-8"));
    orchestrator.load.as_mut().expect("the peer has a load report").health =
        Some(mtxfleet_wire::HealthReport { replaced: replaced.into(), ..Default::default() });
    world.apply(Event::Peers(vec![orchestrator]));
    assert_eq!(world.node.replaced_instances(), [instance("i-9")].into());
}

#[test]
fn a_drain_lasts_for_as_long_as_a_balancer_that_was_told_sends_newcomers() {
    let mut world = serving();
    world.apply(Event::NewcomersSent(Duration::from_secs(120)));
    world.apply(Event::DrainOrdered { ticket: TICKET, order: DrainOrder { force: true, ..DrainOrder::default() } });
    let began = world.now.mono;
    world.until_drained(&Ok(HookAnswer::Over));
    let took = world.now.mono.since(began);
    assert!((120..125).contains(&took.as_secs()), "{took:?}");
}

#[test]
fn a_node_with_a_full_disk_needs_no_newcomers_while_another_is_well() {
    let full = || Event::Machine(MachineSample { disk_free: Some(0), ..MachineSample::default() });
    for others in [true, false] {
        let mut world = if others { serving() } else { World::with(in_a_group(), None).0 };
        world.look(&[]);
        assert_eq!(world.node.is_needed_though_ill(), None);
        for _ in 0..12 {
            world.after(1_000).apply(full());
            world.look(&[]);
            if others {
                world.apply(Event::Peers(vec![peer("b", Role::Distribution)]));
            }
            world.apply(Event::Tick);
        }
        assert_eq!(world.node.is_needed_though_ill(), Some(!others));
    }
}
