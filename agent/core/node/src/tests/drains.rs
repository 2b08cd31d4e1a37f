//! Tests how a node's own drain is requested, refused, admitted, cancelled and resumed.

use super::*;

#[test]
fn drain_is_persisted_before_it_takes_effect() {
    let mut world = World::serving(Role::Distribution);
    let effects = world.request_drain(false);
    let Some(Effect::Admit {
        drain,
        serving,
        minimum,
        ..
    }) = effects.first()
    else {
        panic!("{effects:?}")
    };

    assert_eq!((serving.len(), *minimum), (3, 2));
    let drain = drain.clone();
    let effects = world.apply(Event::Admission {
        drain,
        answer: Admission::Admitted,
    });
    assert!(
        matches!(effects[0], Effect::Persist(Some(Saved::Draining(_)))),
        "{effects:?}"
    );
    assert_eq!(announced(&effects), ["node.state", "drain.phase"]);
    assert_eq!(backend_state(&effects), Some(BackendState::Drain));
    assert!(matches!(answer(&effects), Some(Ok(_))));
}

#[test]
fn drain_requests_are_refused_with_a_reason() {
    let (mut alone, _) = World::new(Role::Distribution);
    alone.apply(Event::Registry { reachable: true });
    assert!(matches!(
        answer(&alone.request_drain(false)),
        Some(Err(DrainRefusal::BelowMinimum {
            serving: 0,
            minimum: 2,
            ..
        }))
    ));

    let mut no_redis = World::serving(Role::Distribution);
    no_redis.apply(Event::Registry { reachable: false });
    assert_eq!(
        answer(&no_redis.request_drain(false)),
        Some(&Err(DrainRefusal::NoRegistry))
    );
    assert!(
        matches!(answer(&no_redis.request_drain(true)), Some(Ok(_))),
        "a forced drain does not need Redis"
    );

    let mut twice = World::draining(Role::Distribution);
    assert!(matches!(
        answer(&twice.request_drain(true)),
        Some(Err(DrainRefusal::AlreadyDraining { .. }))
    ));

    let mut last = World::with(
        NodeSettings {
            minimum: 1,
            ..settings(Role::Ingestion)
        },
        None,
    )
    .0;
    last.sample(&[]);
    last.apply(Event::Registry { reachable: true });
    assert!(
        matches!(
            answer(&last.request_drain(false)),
            Some(Err(DrainRefusal::BelowMinimum { .. }))
        ),
        "the last serving node cannot drain"
    );

    let mut idle = World::serving(Role::Distribution);
    assert_eq!(
        answer(&idle.apply(Event::UndrainRequested { ticket: TICKET })),
        Some(&Err(DrainRefusal::NotDraining))
    );
}

#[test]
fn admission_times_out_and_a_late_answer_starts_nothing() {
    let mut world = World::serving(Role::Distribution);
    let effects = world.request_drain(false);
    let Some(Effect::Admit { drain, .. }) = effects.first() else {
        panic!("{effects:?}")
    };

    let drain = drain.clone();
    assert_eq!(
        answer(&world.after(5_000).apply(Event::Tick)),
        Some(&Err(DrainRefusal::NoRegistry))
    );

    let effects = world.apply(Event::Admission {
        drain,
        answer: Admission::Admitted,
    });
    assert_eq!(world.node.drain.state, NodeState::Active);
    assert!(
        effects.contains(&Effect::ReleaseAdmission { node: id("me") }),
        "the drain slot is released: {effects:?}"
    );
}

#[test]
fn undrain_withdraws_a_pending_request() {
    let mut world = World::serving(Role::Distribution);
    let effects = world.request_drain(false);
    let Some(Effect::Admit { drain, .. }) = effects.first() else {
        panic!("{effects:?}")
    };

    let drain = drain.clone();
    let effects = world.apply(Event::UndrainRequested { ticket: Ticket(2) });
    let answers = effects.iter().filter_map(|effect| match effect {
        Effect::Answer { ticket, answer } => Some((*ticket, answer.is_ok())),
        _ => None,
    });
    let answers: Vec<_> = answers.collect();
    assert_eq!(
        answers,
        [(TICKET, false), (Ticket(2), true)],
        "the drain request fails and the undrain succeeds"
    );

    let effects = world.after(100).apply(Event::Admission {
        drain,
        answer: Admission::Admitted,
    });
    assert_eq!(world.node.drain.state, NodeState::Active);
    assert!(
        effects.contains(&Effect::ReleaseAdmission { node: id("me") }),
        "{effects:?}"
    );
}

#[test]
fn requested_deadline_shortens_new_and_running_drains() {
    let deadline = |world: &World| {
        world
            .node
            .drain
            .report()
            .expect("the node is draining")
            .deadline
            .0
    };
    let within = |world: &mut World, force| {
        let order = DrainCommand {
            force,
            within_seconds: Some(30),
            ..DrainCommand::default()
        };
        (
            world.now.wall.0 + 30_000,
            world.apply(Event::DrainRequested {
                ticket: TICKET,
                order,
            }),
        )
    };

    for role in [Role::Ingestion, Role::Distribution] {
        let mut world = World::draining(role);
        assert!(deadline(&world) > world.now.wall.0 + 30_000);
        let (gone, effects) = within(&mut world, false);
        assert!(
            matches!(
                answer(&effects),
                Some(Err(DrainRefusal::AlreadyDraining { .. }))
            ),
            "{effects:?}"
        );
        assert!(deadline(&world) <= gone, "{role}");

        let mut world = World::serving(role);
        let (gone, effects) = within(&mut world, false);
        let asked = effects
            .iter()
            .find(|effect| matches!(effect, Effect::Admit { .. }));
        let Some(Effect::Admit { drain, .. }) = asked else {
            panic!("{effects:?}")
        };

        world.after(2_000).apply(Event::Admission {
            drain: drain.clone(),
            answer: Admission::Admitted,
        });
        assert!(deadline(&world) <= gone, "{role}, admitted after a delay");
    }

    // A refused request's deadline does not apply to the next drain.
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Peers(vec![peer("b", Role::Distribution)]));
    let (gone, effects) = within(&mut world, false);
    assert!(
        matches!(
            answer(&effects),
            Some(Err(DrainRefusal::BelowMinimum { .. }))
        ),
        "{effects:?}"
    );
    world.request_drain(true);

    assert!(deadline(&world) > gone);
}

#[test]
fn without_a_registry_in_the_configuration_gossip_admits() {
    let (mut world, _) = World::with(
        NodeSettings {
            has_registry: false,
            ..settings(Role::Distribution)
        },
        None,
    );
    world.sample(&[]);
    world.apply(Event::Peers(vec![
        peer("b", Role::Distribution),
        peer("c", Role::Distribution),
    ]));

    assert!(matches!(answer(&world.request_drain(false)), Some(Ok(_))));
}

#[test]
fn later_of_two_concurrent_drains_yields_without_a_registry() {
    let draining = |started: u64| {
        let mut b = peer("b", Role::Distribution);
        b.load.as_mut().expect("set").state = NodeState::Draining;
        b.drain = Some(DrainReport {
            started: UnixMillis(started),
            ..drain_report(&[], &[])
        });
        Event::Peers(vec![b, peer("c", Role::Distribution)])
    };
    for (other_began, expected) in [(1, NodeState::Active), (u64::MAX, NodeState::Draining)] {
        let (mut world, _) = World::with(
            NodeSettings {
                has_registry: false,
                ..settings(Role::Distribution)
            },
            None,
        );
        world.sample(&[]);
        world.apply(Event::Peers(vec![
            peer("b", Role::Distribution),
            peer("c", Role::Distribution),
        ]));
        world.request_drain(false);
        world.after(100).apply(draining(other_began));

        assert_eq!(
            world.node.drain.state, expected,
            "the other drain started at {other_began}"
        );
    }
}

#[test]
fn drain_notifies_and_moves_a_worker_then_ends() {
    let mut world = World::draining(Role::Distribution);
    let mut warm = peer("b", Role::Distribution);
    warm.streams = [stream("cam1", false, &[])].into();
    world.apply(Event::Peers(vec![warm, peer("c", Role::Distribution)]));

    let effects = world.after(200).sample(&[worker_session("a")]);
    assert_eq!(announced(&effects), ["drain.notice"]);
    let drain = world
        .node
        .drain
        .drain
        .as_ref()
        .expect("draining")
        .id()
        .clone();
    let worker = WorkerId::new("w-a").expect("valid");
    let leg = LegId::new("a").expect("valid");
    let report = WorkerReport::Acknowledged {
        drain,
        worker,
        leg,
        counters: None,
    };
    let effects = world.after(10).apply(Event::WorkerReport {
        report,
        via: Via::Registry,
    });

    assert_eq!(announced(&effects), ["drain.phase"], "phase 2");
    let effects = world.after(1_500).sample(&[worker_session("a")]);
    assert_eq!(
        announced(&effects),
        ["drain.phase", "drain.move"],
        "phase 3"
    );

    let effects = world.after(200).sample(&[]);
    assert!(announced(&effects).contains(&"drain.ended"), "{effects:?}");
    assert_eq!(world.node.drain.state, NodeState::Offline);
    assert!(matches!(
        effects[0],
        Effect::Persist(Some(Saved::Offline(_)))
    ));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::ReleaseAdmission { .. }))
    );
}

/// When only some workers have acknowledged a drain notice, the node only saves and gossips the
/// drain's state.
///
/// The event loop can therefore combine the disk writes for all worker reports that arrive between
/// two ticks.
#[test]
fn partial_acknowledgement_only_persists_and_gossips_the_drain() {
    let mut world = World::draining(Role::Distribution);
    world
        .after(200)
        .sample(&[worker_session("a"), worker_session("b")]);

    let drain = world
        .node
        .drain
        .drain
        .as_ref()
        .expect("draining")
        .id()
        .clone();
    let worker = WorkerId::new("w-a").expect("valid");
    let leg = LegId::new("a").expect("valid");
    let report = WorkerReport::Acknowledged {
        drain,
        worker,
        leg,
        counters: None,
    };
    let effects = world.after(10).apply(Event::WorkerReport {
        report,
        via: Via::Http,
    });

    assert!(
        matches!(
            effects[..],
            [
                Effect::Persist(Some(_)),
                Effect::Publish(OwnReport::Drain(Some(_)))
            ]
        ),
        "{effects:?}"
    );
}

#[test]
fn late_clients_of_a_drained_node_are_migrated_or_disconnected() {
    let mut world = World::draining(Role::Distribution);
    // This load balancer polls only every 30 s.
    world.apply(Event::BalancerPolled {
        poller: "seldom".into(),
        state: BackendState::Drain,
    });
    (0..100).for_each(|_| drop(world.after(200).sample(&[])));
    assert_eq!(world.node.drain.state, NodeState::Offline);

    let viewer = SessionSample {
        protocol: Protocol::WebRtc,
        id: "viewer".into(),
        ..worker_session("")
    };
    let sent = [worker_session("a"), viewer];
    let effects: Vec<Effect> = (0..20)
        .flat_map(|_| world.after(200).sample(&sent))
        .collect();
    let is_cut = |effect: &Effect| matches!(effect, Effect::Disconnect { session, .. } if session == "viewer");
    assert!(
        effects.iter().any(is_cut) && announced(&effects).contains(&"drain.notice"),
        "{effects:?}"
    );
}

#[test]
fn a_cancelled_drain_and_an_undrained_node_come_back() {
    let mut world = World::draining(Role::Distribution);
    let effects = world
        .after(100)
        .apply(Event::UndrainRequested { ticket: TICKET });
    assert_eq!(announced(&effects), ["node.state", "drain.cancelled"]);
    assert_eq!(backend_state(&effects), Some(UP));
    assert!(matches!(effects[0], Effect::Persist(None)));

    let mut world = World::draining(Role::Distribution);
    for _ in 0..20 {
        world.after(200).sample(&[]);
    }

    assert_eq!(world.node.drain.state, NodeState::Offline);
    let effects = world.apply(Event::UndrainRequested { ticket: TICKET });
    assert!(matches!(answer(&effects), Some(Ok(_))));
    assert_eq!(backend_state(&effects), Some(UP));
    assert_eq!(world.node.drain.state, NodeState::Active);
}

#[test]
fn drain_state_survives_a_restart() {
    let mut world = World::draining(Role::Distribution);
    world.after(200).sample(&[worker_session("a")]);
    let saved = world.node.drain.saved().expect("saved");
    let saved: Saved =
        serde_json::from_str(&serde_json::to_string(&saved).expect("JSON")).expect("and back");
    let (mut again, effects) = World::with(settings(Role::Distribution), Some(saved));
    assert_eq!(backend_state(&effects), Some(BackendState::Drain));
    assert_eq!(
        again
            .node
            .drain
            .drain
            .as_ref()
            .map(mtxfleet_drain::Drain::phase),
        Some(Phase::PreNotification)
    );

    for _ in 0..60 {
        again.after(200).sample(&[]);
    }
    assert_eq!(again.node.drain.state, NodeState::Offline);

    let saved = again.node.drain.saved();
    let (out, effects) = World::with(settings(Role::Distribution), saved);
    assert_eq!(
        (out.node.drain.state, backend_state(&effects)),
        (NodeState::Offline, Some(BackendState::Drain))
    );
}

#[test]
fn released_path_that_reappears_is_removed_again() {
    let record = r#"{"schema":1,"drain":"d","node":"me","reason":"","forced":false,"outcome":"completed","started":1,
        "ended":2,"phases":[],"legs":[],"readers_disconnected":0,"viewers_left":0,"viewers_disconnected":0,
        "cameras":[{"stream":"cam1","source":"pulled","how":{"at":"b"}}],"out_of_balancer_seconds":null}"#;
    let saved = Saved::Offline(Box::new(serde_json::from_str(record).expect("a record")));
    let (mut world, _) = World::with(settings(Role::Ingestion), Some(saved));
    let path_effect = |effects: &[Effect]| {
        let about =
            |effect: &&Effect| matches!(effect, Effect::RemovePaths(_) | Effect::CheckRemovedPaths);
        effects.iter().find(about).cloned()
    };
    let cam1 = StreamName::new("cam1").expect("valid");
    let first = path_effect(&world.apply(Event::Tick));

    assert!(first.is_none_or(|effect| effect == Effect::RemovePaths(vec![cam1])));
    // The path is back, as after a MediaMTX restart with its own configuration file.
    assert_eq!(
        path_effect(&world.after(3_000).sample(&[])),
        Some(Effect::CheckRemovedPaths)
    );
    assert_eq!(
        path_effect(&world.after(1_000).sample(&[])),
        None,
        "the check is rate-limited"
    );
    assert_eq!(
        path_effect(&world.after(1_500).sample(&[])),
        Some(Effect::CheckRemovedPaths)
    );
}

#[test]
fn dry_run_counts_readers_on_other_nodes() {
    let mut world = World::serving(Role::Ingestion);
    let watched = |name: &str| {
        let cam1 = StreamReport {
            readers: 3,
            ..stream("cam1", false, &[])
        };
        Peer {
            streams: [cam1, stream("cam2", false, &[])].into(),
            ..peer(name, Role::Distribution)
        }
    };
    let others = ["d1", "d2", "d3"].map(watched);

    world.apply(Event::Peers(
        [
            others.as_slice(),
            &[peer("b", Role::Ingestion), peer("c", Role::Ingestion)],
        ]
        .concat(),
    ));

    let pull = |query: &str| SessionSample {
        query: query.to_owned(),
        ..worker_session(query)
    };

    // Node `d1` pulls the stream directly from this node, `d2` pulls it through its relay process,
    // and `d3` reads it from another ingestion node.
    world.sample(&[pull("pull=d1"), pull("pull=d2&leg=7f")]);
    let order = DrainCommand {
        dry_run: true,
        ..DrainCommand::default()
    };
    let effects = world.apply(Event::DrainRequested {
        ticket: TICKET,
        order,
    });
    let Some(Ok(view)) = answer(&effects) else {
        panic!("{effects:?}")
    };

    assert_eq!(
        view.outlook
            .as_ref()
            .map(|outlook| outlook.readers_elsewhere),
        Some(3)
    );
}

/// Drains an ingestion node. Worker `w` moves temporarily from node `d` to the camera's next owner
/// `b`, and then `b` dies.
fn after_the_next_owner_died_under_a_bridge() -> World {
    let mut world = World::draining(Role::Ingestion);
    let has = |name, role, legs: &[(&str, &str)]| Peer {
        streams: [stream("cam1", role == Role::Ingestion, legs)].into(),
        ..peer(name, role)
    };
    let pull = [SessionSample {
        query: "pull=d".to_owned(),
        ..worker_session("pull")
    }];
    let mut advance = |seconds: u32, sessions: &[SessionSample], mut peers: Vec<Peer>| {
        let silent: Vec<NodeId> = peers
            .iter()
            .filter(|peer| !peer.alive)
            .map(|peer| peer.node.clone())
            .collect();
        for _ in 0..seconds {
            for load in peers
                .iter_mut()
                .filter(|peer| peer.alive)
                .filter_map(|peer| peer.load.as_mut())
            {
                load.sampled = world.now.wall;
                load.suspects = silent.clone();
            }
            world.after(1_000).apply(Event::Peers(peers.clone()));
            world.sample(sessions);
        }

        world
            .node
            .drain_view(world.now.mono)
            .expect("the node is draining")
            .waiting_for
    };

    let waits = advance(
        8,
        &pull,
        vec![
            has("b", Role::Ingestion, &[]),
            has("d", Role::Distribution, &[("w", "old")]),
        ],
    );
    assert_eq!(waits, ["w on cam1 is moving to b"]);

    let b = has("b", Role::Ingestion, &[("w", "bridge")]);
    let d = has("d", Role::Distribution, &[]);
    let waits = advance(1, &pull, vec![b.clone(), d.clone()]);
    assert!(
        waits.contains(&"w on cam1 is temporarily reading from the next owner".to_owned()),
        "{waits:?}"
    );

    advance(
        10,
        &[],
        vec![
            Peer { alive: false, ..b },
            has("c", Role::Ingestion, &[]),
            d,
        ],
    );
    world
}

#[test]
fn a_drain_does_not_wait_for_a_leg_at_a_dead_node() {
    let world = after_the_next_owner_died_under_a_bridge();
    let view = world
        .node
        .drain_view(world.now.mono)
        .expect("the node is draining");
    assert_eq!(view.waiting_for, ["waiting for MediaMTX to release cam1"]);
}

#[test]
fn worker_of_a_dead_node_may_need_the_recordings() {
    let world = after_the_next_owner_died_under_a_bridge();
    assert_eq!(
        world
            .node
            .observation(world.now)
            .ingestion
            .map(|side| side.recording_readers),
        Some(1)
    );
}
