//! Tests what happens to a drained node's cloud instance.

use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudRequest, CloudResponse};
use mtxfleet_wire::{InstanceId, RequestedBy};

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
    settings.cloud = Some(CloudSettings {
        poll_interval: second,
        boot_deadline: second,
    });
    settings.exit_when_drained = true;
    settings
}

fn cloud_request(effects: &[Effect]) -> Option<CloudRequest> {
    effects.iter().find_map(|effect| {
        if let Effect::Cloud(ask) = effect {
            Some(ask.clone())
        } else {
            None
        }
    })
}

#[test]
fn drained_instance_terminates_itself_and_retries() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask =
        cloud_request(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let instance = InstanceId::new("i-7").expect("valid");
    assert_eq!(
        (&ask.call, ask.not_after),
        (
            &CloudCall::End {
                instance,
                decrement: true
            },
            None
        )
    );

    let answer = Err(CloudError::Throttled("slow down".into()));
    assert_eq!(
        cloud_request(&world.apply(Event::CloudAnswered {
            number: ask.number,
            answer
        })),
        None
    );

    let again = cloud_request(&world.after(3_000).apply(Event::Tick)).expect("after a pause");
    world.apply(Event::CloudAnswered {
        number: again.number,
        answer: Ok(CloudResponse::Done),
    });
    assert_eq!(cloud_request(&world.after(3_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
}

#[test]
fn last_node_to_drain_terminates_a_shared_instance() {
    let (mut world, _) = World::with(in_a_cloud(Some("i-7")), Some(drained()));
    assert_eq!(
        cloud_request(&world.apply(Event::Tick)),
        None,
        "the node does not know yet whether it shares the instance"
    );

    let mut other_node = peer("me-too", Role::Ingestion);
    other_node.facts.as_mut().expect("set").instance = Some(InstanceId::new("i-7").expect("valid"));
    world.apply(Event::Peers(vec![other_node.clone()]));
    assert_eq!(cloud_request(&world.after(60_000).apply(Event::Tick)), None);

    other_node
        .load
        .as_mut()
        .expect("the peer has a load report")
        .state = NodeState::Offline;
    assert!(cloud_request(&world.apply(Event::Peers(vec![other_node]))).is_some());
}

#[test]
fn shared_instance_stays_for_a_protected_or_draining_node() {
    for (state, protected, alive) in [
        (NodeState::Offline, true, true),
        (NodeState::Draining, false, false),
    ] {
        let mut world = settled(in_a_cloud(Some("i-7")), drained());
        let mut other_node = Peer {
            alive,
            ..peer("me-too", Role::Ingestion)
        };
        other_node.facts.as_mut().expect("set").instance =
            Some(InstanceId::new("i-7").expect("valid"));

        let load = other_node
            .load
            .as_mut()
            .expect("the peer has a load report");
        load.state = state;
        load.protected = protected;
        assert_eq!(
            cloud_request(&world.apply(Event::Peers(vec![other_node]))),
            None,
            "{state}"
        );
    }
}

#[test]
fn kept_instance_stays_after_agent_restart() {
    let saved: Saved = serde_json::from_str(&format!(
        r#"{{"offline":{}}}"#,
        RECORD.replacen('{', r#"{"keep":true,"#, 1)
    ))
    .expect("a record");
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    assert_eq!(cloud_request(&world.apply(Event::Tick)), None);
    assert_eq!(cloud_request(&world.after(60_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(
        world.node.load(world.now).protected,
        "the instance is not replaced either"
    );
}

#[test]
fn refused_termination_returns_the_node_to_service() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask =
        cloud_request(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let answer = Err(CloudError::Refused("the group is at its least".into()));
    let effects = world.apply(Event::CloudAnswered {
        number: ask.number,
        answer,
    });
    assert_eq!(world.node.drain.state, NodeState::Active);

    let why = effects.iter().find_map(|effect| match effect {
        Effect::Announce(FleetEvent {
            what: EventKind::NodeStateChanged { why, .. },
            ..
        }) => Some(why.as_str()),
        _ => None,
    });
    assert_eq!(
        why,
        Some("the cloud refused to terminate the instance: the group is at its least")
    );
    assert!(
        effects.contains(&Effect::Persist(None)),
        "the node is no longer drained: {effects:?}"
    );
    assert_eq!(cloud_request(&world.after(60_000).apply(Event::Tick)), None);
}

#[test]
fn manually_drained_node_stays_drained_if_termination_is_refused() {
    let manual = RECORD.replacen('{', r#"{"by_hand":true,"#, 1);
    let saved = Saved::Offline(Box::new(serde_json::from_str(&manual).expect("a record")));
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    let ask =
        cloud_request(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let answer = Err(CloudError::Refused("the group is at its least".into()));
    world.apply(Event::CloudAnswered {
        number: ask.number,
        answer,
    });
    assert_eq!(cloud_request(&world.after(60_000).apply(Event::Tick)), None);
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(matches!(
        super::answer(&world.apply(Event::UndrainRequested { ticket: TICKET })),
        Some(Ok(_))
    ));
    assert_eq!(world.node.drain.state, NodeState::Active);
}

#[test]
fn terminating_instance_drains_regardless_of_minimum() {
    let (mut world, _) = World::with(in_a_cloud(Some("i-7")), None);
    world.sample(&[]);
    let mut orchestrator = peer("b", Role::Distribution);
    let mut listed = |world: &mut World, instance: &str| {
        let ending = vec![InstanceId::new(instance).expect("valid")];
        let health = mtxfleet_wire::HealthReport {
            ending,
            ..Default::default()
        };
        orchestrator
            .load
            .as_mut()
            .expect("the peer has a load report")
            .health = Some(health);
        world.apply(Event::Peers(vec![orchestrator.clone()]));
        world.node.drain.state
    };

    assert_eq!(
        listed(&mut world, "i-8"),
        NodeState::Active,
        "a different instance is terminating"
    );
    assert_eq!(listed(&mut world, "i-7"), NodeState::Draining);
}

#[test]
fn terminating_node_cannot_be_undrained() {
    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    let ask =
        cloud_request(&world.apply(Event::Tick)).expect("termination is requested immediately");
    let stays_drained = |world: &mut World| {
        let effects = world.apply(Event::UndrainRequested { ticket: TICKET });
        assert_eq!(
            super::answer(&effects),
            Some(&Err(DrainRefusal::InstanceTerminating))
        );
        assert_eq!(world.node.drain.state, NodeState::Offline);
    };
    stays_drained(&mut world);
    world.apply(Event::CloudAnswered {
        number: ask.number,
        answer: Ok(CloudResponse::Done),
    });
    stays_drained(&mut world);

    // Protecting the node now is too late.
    world.apply(Event::ProtectRequested { protected: true });
    world.apply(Event::Tick);
    stays_drained(&mut world);
}

#[test]
fn dry_run_and_protection_prevent_termination() {
    let mut dry_run = in_a_cloud(Some("i-7"));
    let policy = mtxfleet_leader::distribution_orchestrator::policy();
    let policy = mtxfleet_leader::engine::Policy {
        dry_run: true,
        ..policy
    };
    dry_run.orchestrator =
        Some(mtxfleet_leader::Orchestrator::new(Role::Distribution, policy).expect("good"));

    let mut world = settled(dry_run, drained());
    assert_eq!(cloud_request(&world.apply(Event::Tick)), None);

    let mut world = settled(in_a_cloud(Some("i-7")), drained());
    assert_eq!(
        cloud_request(&world.apply(Event::ProtectRequested { protected: true })),
        None
    );
    assert_eq!(cloud_request(&world.apply(Event::Tick)), None);
    assert!(cloud_request(&world.apply(Event::ProtectRequested { protected: false })).is_some());

    let manual = RECORD.replacen('{', r#"{"by_hand":true,"#, 1);
    let saved = Saved::Offline(Box::new(serde_json::from_str(&manual).expect("a record")));
    let mut world = settled(in_a_cloud(Some("i-7")), saved);
    let effects = world.apply(Event::ProtectRequested { protected: true });
    assert!(
        cloud_request(&effects).is_some(),
        "protection applies to plans, not to manual drains"
    );
}

#[test]
fn agent_stays_to_terminate_its_instance_only_if_it_has_one() {
    let mut world = World::draining(Role::Distribution);
    world.node.settings.exit_when_drained = true;
    let facts = in_a_cloud(Some("i-7")).facts;
    let cloud = Cloud::new(
        in_a_cloud(None).cloud.expect("set"),
        ReplaceSettings::default(),
        &facts,
    );
    world.node.sizing.cloud = Some(cloud);

    let mut all = Vec::new();
    for _ in 0..600 {
        all.extend(world.after(1_000).sample(&[]));
    }

    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(cloud_request(&all).is_some() && !all.contains(&Effect::Exit));
    let (mut world, _) = World::with(in_a_cloud(None), Some(drained()));
    assert_eq!(cloud_request(&world.apply(Event::Tick)), None);
}

fn disconnected(world: &mut World, here: &[SessionSample]) -> Vec<String> {
    world.sample(here);
    let later = world.after(2_000).sample(here);
    let session = |effect| {
        if let Effect::Disconnect { session, .. } = effect {
            Some(session)
        } else {
            None
        }
    };
    later.into_iter().filter_map(session).collect()
}

#[test]
fn drained_node_disconnects_viewers_and_migrates_workers() {
    let viewer = SessionSample {
        protocol: Protocol::WebRtc,
        id: "viewer".into(),
        query: String::new(),
        ..worker_session("v")
    };
    let here = [worker_session("a"), viewer];
    assert!(disconnected(&mut World::serving(Role::Distribution), &here).is_empty());

    let manual = RECORD.replacen(
        '{',
        r#"{"by_hand":true,"ordered_by":"apply","keep":true,"#,
        1,
    );
    let saved = Saved::Offline(Box::new(serde_json::from_str(&manual).expect("a record")));
    let (mut world, _) = World::with(settings(Role::Distribution), Some(saved));
    world.apply(Event::Peers(vec![
        peer("b", Role::Distribution),
        peer("c", Role::Distribution),
    ]));
    assert_eq!(disconnected(&mut world, &here), ["viewer"]);
    assert_eq!(world.node.drain.state, NodeState::Draining);
    assert_eq!(
        announced(&world.after(200).sample(&here)),
        ["drain.notice"],
        "the new drain notifies the worker"
    );

    for _ in 0..100 {
        world.after(200).sample(&[]);
    }
    assert_eq!(world.node.drain.state, NodeState::Offline);

    let record = world
        .node
        .drain_view(world.now.mono)
        .and_then(|view| view.record)
        .expect("drained");
    assert!(
        record.by_hand && record.keep && record.legs.len() == 1,
        "{record:?}"
    );
    assert_eq!(
        record.ordered_by,
        Some(RequestedBy::Apply),
        "the new drain keeps the original requester"
    );
}

#[test]
fn drained_node_disconnects_cameras() {
    let camera = SessionSample {
        state: SessionState::Publish,
        query: String::new(),
        ..worker_session("camera")
    };
    assert!(
        disconnected(
            &mut World::serving(Role::Ingestion),
            std::slice::from_ref(&camera)
        )
        .is_empty(),
        "in service"
    );

    let (mut world, _) = World::with(settings(Role::Ingestion), Some(drained()));
    assert!(
        disconnected(&mut world, std::slice::from_ref(&camera)).is_empty(),
        "no other node is in service"
    );
    world.apply(Event::Peers(vec![peer("b", Role::Ingestion)]));
    assert_eq!(disconnected(&mut world, &[camera]), ["session-camera"]);
}

fn exits(effects: &[Effect]) -> bool {
    effects.iter().any(|effect| matches!(effect, Effect::Exit))
}

#[test]
fn shutdown_drains_and_exits_without_saving_or_terminating_the_instance() {
    let settings = NodeSettings {
        exit_when_drained: false,
        ..in_a_cloud(Some("pod-1"))
    };
    let (mut world, _) = World::with(settings, None);
    world.after(5_000).sample(&[]);

    // The node is the last of its role and cannot reach Redis, so an ordinary drain would be
    // refused.
    let mut effects = world.apply(Event::ShutdownRequested(Duration::from_secs(60)));
    assert_eq!(world.node.drain.state, NodeState::Draining);
    assert!(world.node.load(world.now).leaves && !exits(&effects));

    while !exits(&effects) {
        effects.extend(world.after(200).sample(&[]));
    }
    assert_eq!(world.node.drain.state, NodeState::Offline);

    effects.extend(world.after(1_000).apply(Event::Tick));
    assert_eq!(
        cloud_request(&effects),
        None,
        "terminating would lower the replica count"
    );
    assert!(
        !effects
            .iter()
            .any(|effect| matches!(effect, Effect::Persist(Some(_))))
    );
}

#[test]
fn shutdown_exits_at_its_deadline_if_mediamtx_does_not_respond() {
    let mut world = World::serving(Role::Distribution);
    world.sample(&[worker_session("a")]);
    world.apply(Event::ShutdownRequested(Duration::from_secs(20)));
    let answer = answer(&world.apply(Event::UndrainRequested { ticket: TICKET })).cloned();
    assert!(
        matches!(answer, Some(Err(DrainRefusal::InstanceTerminating))),
        "{answer:?}"
    );
    assert!(exits(&world.after(20_000).apply(Event::Tick)));
}

#[test]
fn operators_drain_survives_a_shutdown() {
    let mut world = World::draining(Role::Distribution);
    world.apply(Event::ShutdownRequested(Duration::from_secs(60)));
    assert!(world.node.drain.saved().is_some());
}
