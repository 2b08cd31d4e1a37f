//! Tests health checks of the node and its peers, and the recording of availability.

use super::*;

#[test]
fn down_server_is_announced_restarted_and_cleared_on_recovery() {
    let mut world = World::serving(Role::Distribution);
    world.apply(Event::Tick);
    world
        .after(1_000)
        .apply(Event::Server(Err(ServerProblem::Unreachable(
            "refused".into(),
        ))));
    world.apply(Event::Tick);

    let effects = world.after(10_000).apply(Event::Tick);
    assert!(effects.contains(&Effect::RestartServer), "{effects:?}");
    assert_eq!(
        faults(&effects),
        Some(vec![mtxfleet_wire::HealthFault::Server])
    );
    assert_eq!(
        faults(&world.after(1_000).apply(Event::Tick)),
        None,
        "the fault is announced once"
    );
    assert!(
        world.node.load(world.now).has_faults(),
        "the node is broken rather than idle"
    );

    world.sample(&[]);
    assert_eq!(faults(&world.after(1_000).apply(Event::Tick)), Some(vec![]));
    assert!(!world.node.load(world.now).has_faults());
}

#[test]
fn server_with_a_pending_port_change_is_not_restarted() {
    for waits in ["rtspAddress", "runOnReady"] {
        let mut world = World::serving(Role::Distribution);
        let mut restarts = 0;
        for _ in 0..60 {
            let at = world.after(1_000).now.mono;
            let state = FileStatus {
                waiting: vec![waits.to_owned()],
                ..FileStatus::default()
            };
            let own_file = Arc::new(OwnFile {
                status: state,
                ..OwnFile::default()
            });
            let mut effects = world.apply(Event::Server(Ok(ServerSample {
                at,
                own_file,
                ..ServerSample::default()
            })));

            effects.extend(world.apply(Event::Checked(event::Checked {
                own: Some(false),
                ..Default::default()
            })));
            effects.extend(world.apply(Event::Tick));
            restarts += effects
                .iter()
                .filter(|effect| **effect == Effect::RestartServer)
                .count();
        }

        assert_eq!(restarts > 0, waits != "rtspAddress", "{restarts}");
    }
}

#[test]
fn stream_stalled_here_but_flowing_at_its_owner_is_a_fault() {
    let mut world = World::serving(Role::Distribution);
    let mut owner = peer("i1", Role::Ingestion);
    owner.streams = [stream("cam1", true, &[])].into();
    let run_stalled = |world: &mut World, owner: Peer| {
        world.apply(Event::Peers(vec![owner]));
        for _ in 0..40 {
            let at = world.after(1_000).now.mono;
            let path = PathSample {
                name: "cam1".into(),
                available: true,
                readers: 1,
                ..PathSample::default()
            };
            let sessions = vec![worker_session("a")];
            world.apply(Event::Server(Ok(ServerSample {
                at,
                paths: vec![path],
                sessions,
                ..ServerSample::default()
            })));
            world.apply(Event::Tick);
        }

        world
            .node
            .load(world.now)
            .health
            .expect("the node has a health report")
            .faults
    };

    assert_eq!(
        run_stalled(&mut world, owner.clone()),
        [mtxfleet_wire::HealthFault::Streams]
    );
    assert_eq!(
        world
            .node
            .readiness(world.now)
            .map_err(|reasons| reasons.len()),
        Err(1)
    );

    let dead = Peer {
        alive: false,
        ..owner.clone()
    };
    assert_eq!(
        run_stalled(&mut world, dead),
        [],
        "a dead owner's last report is ignored"
    );

    let mut nowhere = owner;
    nowhere.streams = [StreamReport {
        flowing: false,
        ..stream("cam1", true, &[])
    }]
    .into();
    assert_eq!(
        run_stalled(&mut world, nowhere),
        [],
        "a stalled camera is not this node's fault"
    );
}

#[test]
fn checks_run_on_schedule_and_report_unreachable_peers() {
    let mut world = World::serving(Role::Distribution);
    let check = |effects: &[Effect]| {
        effects.iter().find_map(|effect| {
            if let Effect::Check(list) = effect {
                Some(list.clone())
            } else {
                None
            }
        })
    };
    let list = check(&world.apply(Event::Tick)).expect("the first check is immediate");
    assert!(list.own.is_some() && list.peers.len() == 2, "{list:?}");
    assert_eq!(check(&world.after(1_000).apply(Event::Tick)), None);

    let list = check(&world.after(9_000).apply(Event::Tick)).expect("ten seconds later");
    assert!(list.own.is_some() && list.peers.is_empty(), "{list:?}");
    let seen = event::Checked {
        own: Some(true),
        peers: vec![(id("b"), false), (id("c"), true)],
        ..Default::default()
    };
    world.apply(Event::Checked(seen));
    world.after(1_000).apply(Event::Tick);
    assert_eq!(
        world
            .node
            .load(world.now)
            .health
            .expect("the node has a health report")
            .unreachable,
        [id("b")]
    );
}

#[test]
fn availability_is_recorded_only_when_settled_and_connected() {
    let mut world = World::serving(Role::Distribution);
    let run = |world: &mut World, seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).sample(&[]);
            world.apply(Event::Tick);
        }
        let record = world.node.availability_record();
        let line = record
            .kept
            .iter()
            .find(|(of, _)| *of == mtxfleet_wire::AvailabilitySubject::Node("b".into()));
        serde_json::to_value(line).expect("JSON")
    };

    assert_eq!(run(&mut world, 10), serde_json::Value::Null, "not settled");
    let known = run(&mut world, 30);
    assert_ne!(known, serde_json::Value::Null);

    let silent = |name| Peer {
        alive: false,
        ..peer(name, Role::Distribution)
    };
    world.apply(Event::Peers(vec![silent("b"), silent("c")]));
    assert_eq!(
        run(&mut world, 30),
        known,
        "an isolated node records no availability"
    );
}

#[test]
fn launch_and_termination_do_not_count_as_downtime() {
    let mut world = World::serving(Role::Distribution);
    let mut launched = peer("d", Role::Distribution);
    let mut run = |launched: &Peer, seconds: u64| {
        for _ in 0..seconds {
            world.after(1_000).sample(&[]);
            let others = ["b", "c"].map(|name| peer(name, Role::Distribution));
            world.apply(Event::Peers(
                others.into_iter().chain([launched.clone()]).collect(),
            ));
            world.apply(Event::Tick);
        }

        let record = world.node.availability_record();
        record
            .kept
            .into_iter()
            .find(|(of, _)| *of == mtxfleet_wire::AvailabilitySubject::Node("d".into()))
            .map(|(_, kept)| kept.total())
    };

    let set_status = |launched: &mut Peer, state, server| {
        let load = launched.load.as_mut().expect("set");
        load.state = state;
        load.server = server;
    };
    set_status(&mut launched, NodeState::Active, ServerHealth::Unknown);
    assert_eq!(run(&launched, 30), None, "the node is still booting");

    set_status(&mut launched, NodeState::Active, ServerHealth::Up);
    run(&launched, 60);
    set_status(&mut launched, NodeState::Draining, ServerHealth::Up);
    let (available, watched) = run(&launched, 20).expect("watched");
    assert_eq!(available, watched);

    // The instance is terminated before it reports being drained, and stays silent until gossip
    // forgets it.
    launched.alive = false;
    assert_eq!(run(&launched, 60), Some((available, watched)));
}

#[test]
fn tls_only_server_announces_its_certificate_even_without_cluster_tls() {
    for tls_only_at in [None, Some(8322)] {
        let mut world = World::serving(Role::Ingestion);
        let at = world.after(1_000).now.mono;
        let rtsps = Some(mtxfleet_wire::Rtsps {
            port: 8322,
            fingerprint: "ab".repeat(32),
        });
        let own_file = Arc::new(OwnFile {
            tls_only_at,
            rtsps,
            ..OwnFile::default()
        });
        world.apply(Event::Server(Ok(ServerSample {
            at,
            own_file,
            ..ServerSample::default()
        })));

        let announced = world
            .node
            .member_view()
            .facts
            .and_then(|facts| facts.tls.rtsps);
        assert_eq!(
            announced.map(|rtsps| rtsps.fingerprint),
            tls_only_at.map(|_| "ab".repeat(32))
        );
    }
}

#[test]
fn server_is_not_restarted_because_the_machine_has_lost_its_address() {
    let mut world = World::serving(Role::Ingestion);
    world.apply(Event::Diagnostics(vec![
        problems::kinds::ADDRESS_CHANGED.found("me", ""),
    ]));
    for _ in 0..60 {
        world.after(1_000).sample(&[]);
        world.apply(Event::Checked(event::Checked {
            own: Some(false),
            ..Default::default()
        }));
        assert!(!world.apply(Event::Tick).contains(&Effect::RestartServer));
    }
}
