//! Tests what happens to a drained node's cloud instance.

use mtxfleet_leader::cloud::{CloudAnswer, CloudAsk, CloudCall, CloudError};
use mtxfleet_wire::{InstanceId, OrderedBy};

use super::super::sizing::cloud::CloudSettings;
use super::*;

fn drained() -> Saved {
    Saved::Offline(Box::new(serde_json::from_str(RECORD).expect("a record")))
}

const RECORD: &str = r#"{"schema":1,"drain":"d","node":"me","reason":"","forced":false,"outcome":"completed","started":1,
    "ended":2,"phases":[],"legs":[],"readers_disconnected":0,"viewers_left":0,"viewers_disconnected":0,
    "out_of_balancer_seconds":null}"#;

/// Creates a restarted node that has been running long enough to know the whole fleet.
fn settled(settings: NodeSettings, saved: Saved) -> World {
    let (mut world, _) = World::with(settings, Some(saved));
    world.after(5_000);
    world
}

fn in_a_cloud(instance: Option<&str>) -> NodeSettings {
    let second = Duration::from_secs(1);
    let mut settings = settings(Role::Distribution);
    settings.facts.instance = instance.map(|instance| InstanceId::new(instance).expect("valid"));
    settings.cloud = Some(CloudSettings { poll_every: second, boot_deadline: second });
    settings.exit_when_drained = true;
    settings
}

fn asked(effects: &[Effect]) -> Option<CloudAsk> {
    effects.iter().find_map(|effect| if let Effect::Cloud(ask) = effect { Some(ask.clone()) } else { None })
}

#[test]
fn a_drained_instance_ends_itself_with_decrement_and_asks_until_it_is_heard() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask = asked(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let instance = InstanceId::new("i-7").expect("valid");
    assert_eq!((&ask.call, ask.not_after), (&CloudCall::End { instance, decrement: true }, None));
    let answer = Err(CloudError::Throttled("slow down".into()));
    assert_eq!(asked(&world.apply(Event::CloudAnswered { number: ask.number, answer })), None);
    let again = asked(&world.after(3_000).apply(Event::Tick)).expect("after a pause");
    world.apply(Event::CloudAnswered { number: again.number, answer: Ok(CloudAnswer::Done) });
    assert_eq!(asked(&world.after(3_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
}

#[test]
fn of_two_nodes_on_one_machine_the_last_to_leave_ends_it() {
    let (mut world, _) = World::with(in_a_cloud(Some("i-7")), Some(drained()));
    assert_eq!(asked(&world.apply(Event::Tick)), None, "the node does not know yet whether it shares the instance");
    let mut beside = peer("me-too", Role::Ingestion);
    beside.facts.as_mut().expect("set").instance = Some(InstanceId::new("i-7").expect("valid"));
    world.apply(Event::Peers(vec![beside.clone()]));
    assert_eq!(asked(&world.after(60_000).apply(Event::Tick)), None);
    beside.load.as_mut().expect("the peer has a load report").state = NodeState::Offline;
    assert!(asked(&world.apply(Event::Peers(vec![beside]))).is_some());
}

#[test]
fn a_machine_stays_for_its_other_node_that_is_kept_or_whose_agent_is_started_again_in_its_drain() {
    for (state, protected, alive) in [(NodeState::Offline, true, true), (NodeState::Draining, false, false)] {
        let mut world = settled(in_a_cloud(Some("i-7")), drained());
        let mut beside = Peer { alive, ..peer("me-too", Role::Ingestion) };
        beside.facts.as_mut().expect("set").instance = Some(InstanceId::new("i-7").expect("valid"));
        let load = beside.load.as_mut().expect("the peer has a load report");
        (load.state, load.protected) = (state, protected);
        assert_eq!(asked(&world.apply(Event::Peers(vec![beside]))), None, "{state}");
    }
}

#[test]
fn an_instance_whose_drain_was_to_keep_it_stays_also_after_its_agent_was_started_again() {
    let saved: Saved =
        serde_json::from_str(&format!(r#"{{"offline":{}}}"#, RECORD.replacen('{', r#"{"keep":true,"#, 1)))
            .expect("a record");
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    assert_eq!(asked(&world.apply(Event::Tick)), None);
    assert_eq!(asked(&world.after(60_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(world.node.load(world.now).protected, "the instance is not replaced either");
}

#[test]
fn an_instance_that_the_cloud_keeps_is_back_in_service_and_says_why() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask = asked(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let answer = Err(CloudError::Refused("the group is at its least".into()));
    let effects = world.apply(Event::CloudAnswered { number: ask.number, answer });
    assert_eq!(world.node.drain.state, NodeState::Active);
    let why = effects.iter().find_map(|effect| match effect {
        Effect::Announce(FleetEvent { what: EventKind::NodeStateChanged { why, .. }, .. }) => Some(why.as_str()),
        _ => None,
    });
    assert_eq!(why, Some("the cloud refused to terminate the instance: the group is at its least"));
    assert!(effects.contains(&Effect::Persist(None)), "the node is no longer drained: {effects:?}");
    assert_eq!(asked(&world.after(60_000).apply(Event::Tick)), None);
}

#[test]
fn one_drained_by_hand_that_the_cloud_keeps_stays_drained_until_an_operator_brings_it_back() {
    let by_hand = RECORD.replacen('{', r#"{"by_hand":true,"#, 1);
    let saved = Saved::Offline(Box::new(serde_json::from_str(&by_hand).expect("a record")));
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    let ask = asked(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let answer = Err(CloudError::Refused("the group is at its least".into()));
    world.apply(Event::CloudAnswered { number: ask.number, answer });
    assert_eq!(asked(&world.after(60_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(matches!(super::answer(&world.apply(Event::UndrainOrdered { ticket: TICKET })), Some(Ok(_))));
    assert_eq!(world.node.drain.state, NodeState::Active);
}

#[test]
fn a_node_whose_instance_the_cloud_ends_by_itself_drains_at_once_however_few_are_left() {
    let (mut world, _) = World::with(in_a_cloud(Some("i-7")), None);
    world.look(&[]);
    let mut orchestrator = peer("b", Role::Distribution);
    let mut listed = |world: &mut World, instance: &str| {
        let ending = vec![InstanceId::new(instance).expect("valid")];
        let health = mtxfleet_wire::HealthReport { ending, ..Default::default() };
        orchestrator.load.as_mut().expect("the peer has a load report").health = Some(health);
        world.apply(Event::Peers(vec![orchestrator.clone()]));
        world.node.drain.state
    };
    assert_eq!(listed(&mut world, "i-8"), NodeState::Active, "a different instance is terminating");
    assert_eq!(listed(&mut world, "i-7"), NodeState::Draining);
}

#[test]
fn a_node_whose_instance_the_cloud_is_ending_is_not_brought_back() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask = asked(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let stays_drained = |world: &mut World| {
        let effects = world.apply(Event::UndrainOrdered { ticket: TICKET });
        assert_eq!(super::answer(&effects), Some(&Err(DrainRefusal::InstanceEnds)));
        assert_eq!(world.node.drain.state, NodeState::Offline);
    };
    stays_drained(&mut world);
    world.apply(Event::CloudAnswered { number: ask.number, answer: Ok(CloudAnswer::Done) });
    stays_drained(&mut world);
    // Protecting the node now is too late.
    world.apply(Event::ProtectOrdered { protected: true });
    world.apply(Event::Tick);
    stays_drained(&mut world);
}

#[test]
fn on_trial_and_while_an_operator_protects_it_a_drained_node_leaves_its_instance_alone() {
    let mut on_trial = in_a_cloud(Some("i-7"));
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    let policy = mtxfleet_leader::engine::Policy { dry_run: true, ..policy };
    on_trial.orchestrator = Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));
    let mut world = settled(on_trial, drained());
    assert_eq!(asked(&world.apply(Event::Tick)), None);

    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    assert_eq!(asked(&world.apply(Event::ProtectOrdered { protected: true })), None);
    assert_eq!(asked(&world.apply(Event::Tick)), None);
    assert!(asked(&world.apply(Event::ProtectOrdered { protected: false })).is_some());

    let by_hand = RECORD.replacen('{', r#"{"by_hand":true,"#, 1);
    let saved = Saved::Offline(Box::new(serde_json::from_str(&by_hand).expect("a record")));
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    let effects = world.apply(Event::ProtectOrdered { protected: true });
    assert!(asked(&effects).is_some(), "protection applies to plans, not to manual drains");
}

#[test]
fn an_agent_does_not_end_before_its_instance_does_and_one_without_an_instance_asks_for_nothing() {
    let mut world = World::draining(Role::Distribution);
    world.node.settings.exit_when_drained = true;
    let facts = in_a_cloud(Some("i-7")).facts;
    let cloud = Cloud::new(in_a_cloud(None).cloud.expect("set"), ReplaceSettings::default(), &facts);
    world.node.sizing.cloud = Some(cloud);
    let mut all = Vec::new();
    for _ in 0..600 {
        all.extend(world.after(1_000).look(&[]));
    }
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(asked(&all).is_some() && !all.contains(&Effect::Exit));
    let (mut world, _) = World::with(in_a_cloud(None), Some(drained()));
    assert_eq!(asked(&world.apply(Event::Tick)), None);
}

fn cut(world: &mut World, here: &[SessionSample]) -> Vec<String> {
    world.look(here);
    let later = world.after(2_000).look(here);
    let session = |effect| if let Effect::Disconnect { session, .. } = effect { Some(session) } else { None };
    later.into_iter().filter_map(session).collect()
}

#[test]
fn viewers_who_come_to_a_drained_node_are_cut_and_workers_are_led_over_by_another_drain() {
    let viewer =
        SessionSample { protocol: Protocol::WebRtc, id: "viewer".into(), query: String::new(), ..worker_session("v") };
    let here = [worker_session("a"), viewer];
    assert!(cut(&mut World::serving(Role::Distribution), &here).is_empty());

    let by_hand = RECORD.replacen('{', r#"{"by_hand":true,"ordered_by":"apply","keep":true,"#, 1);
    let saved = Saved::Offline(Box::new(serde_json::from_str(&by_hand).expect("a record")));
    let (mut world, _) = World::with(settings(Role::Distribution), Some(saved));
    world.apply(Event::Peers(vec![peer("b", Role::Distribution), peer("c", Role::Distribution)]));
    assert_eq!(cut(&mut world, &here), ["viewer"]);
    assert_eq!(world.node.drain.state, NodeState::Draining);
    assert_eq!(announced(&world.after(200).look(&here)), ["drain.notice"], "the new drain notifies the worker");
    for _ in 0..100 {
        world.after(200).look(&[]);
    }
    assert_eq!(world.node.drain.state, NodeState::Offline);
    let record = world.node.drain_view(world.now.mono).and_then(|view| view.record).expect("drained");
    assert!(record.by_hand && record.keep && record.legs.len() == 1, "{record:?}");
    assert_eq!(record.ordered_by, Some(OrderedBy::Apply), "the new drain keeps the original requester");
}

#[test]
fn a_camera_that_comes_to_a_drained_node_is_sent_elsewhere() {
    let camera = SessionSample { state: SessionState::Publish, query: String::new(), ..worker_session("camera") };
    assert!(cut(&mut World::serving(Role::Ingestion), std::slice::from_ref(&camera)).is_empty(), "in service");
    let (mut world, _) = World::with(settings(Role::Ingestion), Some(drained()));
    assert!(cut(&mut world, std::slice::from_ref(&camera)).is_empty(), "no other node is in service");
    world.apply(Event::Peers(vec![peer("b", Role::Ingestion)]));
    assert_eq!(cut(&mut world, &[camera]), ["session-camera"]);
}
