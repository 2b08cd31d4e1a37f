//! Tests how a draining ingestion node hands over its cameras.

use CameraSource::{Pulled, Pushed};

use super::*;

#[test]
fn workers_bridge_an_owner_change_without_being_disconnected() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(20))
        .worker("cam1", Some("dist-1"), Some(3))
        .worker("cam1", Some("dist-2"), Some(9));
    let record = world.run();
    assert_eq!(world.disconnected, Vec::<String>::new());

    let to_owner = [MoveReason::OwnerChanges; 2];
    assert_eq!(
        world.reasons(),
        [to_owner, [MoveReason::OwnerChanged; 2]].concat()
    );

    let at: Vec<_> = world.workers.iter().map(|worker| worker.at).collect();
    assert_eq!(
        at,
        [Some("dist-1"), Some("dist-2")],
        "each worker is back on its original node"
    );

    let ways: BTreeSet<String> = record
        .legs
        .iter()
        .map(|leg| format!("{:?}", leg.how))
        .collect();
    assert_eq!(
        ways.len(),
        3,
        "one move to the owner and two back to distribution nodes: {ways:?}"
    );
    assert_eq!(record.cameras[0].how, CameraEnd::At(id(OWNER)));
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );
}

#[test]
fn held_camera_is_kept_until_a_slow_next_node_has_it() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pushed, Some(150))
        .worker("cam1", Some("dist-1"), Some(30));
    world
        .cameras
        .values_mut()
        .for_each(|camera| camera.is_held = true);

    let record = world.run();
    assert_eq!(world.disconnected, Vec::<String>::new());
    assert_eq!(
        world.reasons(),
        [MoveReason::OwnerChanges, MoveReason::OwnerChanged]
    );
    assert_eq!(
        (&record.cameras[0].how, record.cameras[0].away_ms),
        (&CameraEnd::At(id(OWNER)), None)
    );
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );
}

#[test]
fn deleted_camera_leaves_the_drain() {
    let mut world = World::new(DrainSettings::default()).camera("cam1", Pulled, None);
    while world.now.as_secs() < 5 {
        world.poll();
    }
    assert_eq!(world.drain.cameras.len(), 1);

    world.cameras.clear();
    world.poll();
    assert!(world.drain.cameras.is_empty());
}

#[test]
fn stalled_held_camera_gets_time_to_recover() {
    for (stall_seconds, is_disconnected) in [(15, false), (40, true)] {
        let mut world = World::new(DrainSettings::default()).camera("cam1", Pushed, None);
        let camera = world.cameras.get_mut("cam1").expect("known");
        (camera.is_held, camera.sending) = (true, false);

        while world.now.as_secs() < stall_seconds {
            world.poll();
        }
        assert_eq!(
            world
                .drain
                .cameras
                .values()
                .any(|it| it.disconnected.is_some()),
            is_disconnected
        );
    }
}

#[test]
fn relays_switch_owners_without_affecting_their_workers() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(20))
        .worker("cam1", Some("dist-1"), Some(3))
        .worker("cam1", Some("dist-2"), Some(3));
    world.relays = Some(Some(100));

    let record = world.run();
    let is_disruptive =
        |action: &&Action| matches!(action, Action::Move(_) | Action::Disconnect { .. });
    assert_eq!(world.log.iter().find(is_disruptive), None);
    assert_eq!(world.disconnected, Vec::<String>::new());
    assert_eq!(record.cameras[0].how, CameraEnd::At(id(OWNER)));
    assert!(
        world.now > POLL_INTERVAL * 120,
        "the drain waited for the relays"
    );
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );
}

#[test]
fn relay_that_does_not_switch_is_disconnected_after_a_timeout() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None);
    world.relays = Some(None);

    let record = world.run();
    assert_eq!(world.disconnected, ["w0"]);
    assert_eq!(record.cameras[0].how, CameraEnd::At(id(OWNER)));
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );
}

#[test]
fn pulls_are_closed_only_after_all_workers_have_moved() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), Some(0))
        .worker("cam1", Some("dist-2"), Some(40));
    world.run();

    let last_order = world
        .log
        .iter()
        .position(|action| matches!(action, Action::Disconnect { .. }))
        .expect("some");
    let before: Vec<_> = world.log[..last_order]
        .iter()
        .filter(|action| matches!(action, Action::Move(_)))
        .collect();
    assert!(!before.is_empty());
    assert_eq!(world.disconnected, Vec::<String>::new());
}

#[test]
fn camera_without_a_next_owner_blocks_until_the_deadline() {
    let settings = DrainSettings {
        camera_deadline: Duration::from_secs(10),
        ..DrainSettings::default()
    };
    let mut world =
        World::new(settings)
            .camera("cam1", Pulled, None)
            .worker("cam1", Some("dist-1"), Some(0));
    let record = world.run();
    let third = &record.phases[2];
    assert!(
        third.timed_out || world.now > Duration::from_secs(10),
        "{third:?}"
    );
    assert_eq!(world.reasons(), [], "workers have no destination");
    assert_eq!(world.disconnected, ["w0"]);
    assert_eq!(record.legs[0].how, LegEnd::Disconnected);
    assert_eq!(record.cameras[0].how, CameraEnd::Here);
}

/// Polls until the drain reaches phase 3.
fn reach_phase_3(world: &mut World) {
    while world.drain.phase() < Phase::WorkerMigration {
        world.poll();
    }
}

#[test]
fn briefly_unavailable_camera_is_kept_until_another_node_has_it() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, None)
        .worker("cam1", Some("dist-1"), Some(0));
    reach_phase_3(&mut world);

    // MediaMTX or the camera restarts, which takes a few seconds.
    world.cameras.get_mut("cam1").expect("known").available = false;
    for _ in 0..40 {
        world.poll();
        assert!(world.drain.released().is_empty());
    }

    let waits = world.drain.view(Mono(world.now)).waiting_for;
    assert_eq!(
        waits,
        ["camera cam1 is sending no data; waiting briefly for it to recover"]
    );

    world.cameras.get_mut("cam1").expect("known").available = true;
    for _ in 0..40 {
        world.poll();
        assert!(world.cameras["cam1"].here && world.drain.claims(&id("cam1")));
    }

    // The next owner finally gets the camera.
    world
        .cameras
        .get_mut("cam1")
        .expect("known")
        .elsewhere_after = Some(0);

    let record = world.run();
    assert_eq!(
        (world.disconnected.len(), &record.cameras[0].how),
        (0, &CameraEnd::At(id(OWNER)))
    );
}

#[test]
fn dead_camera_does_not_block_the_drain_and_is_released_if_another_node_has_it() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, None)
        .camera("cam2", Pulled, Some(0));
    reach_phase_3(&mut world);

    let begun = world.now;
    for camera in world.cameras.values_mut() {
        camera.available = false;
    }

    world.poll();
    assert_eq!(world.drain.released(), [id::<StreamName>("cam2")]);
    let record = world.run();
    let third = &record.phases[2];
    assert!(
        !third.timed_out && (12.0..14.0).contains(&third.seconds),
        "{third:?}"
    );
    assert!(world.now - begun < Duration::from_secs(60));
    assert!(
        world.cameras["cam1"].here,
        "the path stays because no other node has the camera"
    );
}

#[test]
fn connected_camera_that_sends_nothing_does_not_block_the_drain() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, None)
        .worker("cam1", Some("dist-1"), Some(0));
    reach_phase_3(&mut world);
    world.cameras.get_mut("cam1").expect("known").sending = false;

    let record = world.run();
    let third = &record.phases[2];
    assert!(
        !third.timed_out && (25.0..27.0).contains(&third.seconds),
        "{third:?}"
    );
}

#[test]
fn camera_that_sends_one_frame_every_20_seconds_keeps_the_drain_waiting_for_its_next_owner() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, None)
        .worker("cam1", Some("dist-1"), Some(0));
    reach_phase_3(&mut world);

    while world.now < Duration::from_secs(120) {
        world.cameras.get_mut("cam1").expect("known").sending = world.now.as_secs() % 20 < 5;
        world.poll();
        assert_eq!(world.drain.phase(), Phase::WorkerMigration);
    }

    world
        .cameras
        .get_mut("cam1")
        .expect("known")
        .elsewhere_after = Some(0);

    let record = world.run();
    assert_eq!(
        (world.disconnected.len(), &record.cameras[0].how),
        (0, &CameraEnd::At(id(OWNER)))
    );
}

#[test]
fn worker_still_moves_after_its_node_misses_a_report() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(20))
        .worker("cam1", Some("dist-1"), None);
    reach_phase_3(&mut world);

    let mut seen = world.observation();
    seen.ingestion.as_mut().expect("set").legs_elsewhere.clear();
    world.drain.observe(&seen);
    while world.workers[0].ordered.is_none() {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }
    assert_eq!(world.drain.report().moving, [world.workers[0].leg.clone()]);
}

#[test]
fn unread_camera_stays_until_the_next_owner_has_recorded_a_keyframe() {
    let settings = DrainSettings {
        release_after: Duration::from_secs(7),
        ..DrainSettings::default()
    };
    let mut world = World::new(settings).camera("cam1", Pulled, None);
    reach_phase_3(&mut world);
    world
        .cameras
        .get_mut("cam1")
        .expect("known")
        .elsewhere_after = Some(0);

    let taken = world.now;
    while world.drain.released().is_empty() {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }
    let held = world.now - taken;
    assert!((7.0..8.0).contains(&held.as_secs_f64()), "{held:?}");
}

#[test]
fn camera_stays_if_the_next_owner_dies_before_the_release_completes() {
    let mut world = World::new(DrainSettings::default()).camera("cam1", Pulled, Some(0));
    while world.drain.released().is_empty() {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }

    let camera = world.cameras.get_mut("cam1").expect("known");
    camera.here = true;
    camera.elsewhere_after = None;
    camera.elsewhere_since = None;
    world.poll();
    assert!(world.drain.released().is_empty());
    assert!(
        world.drain.claims(&id("cam1")),
        "the node claims the stream again"
    );
}

#[test]
fn stuck_worker_is_disconnected_and_gets_the_recording_grace_period() {
    let settings = DrainSettings {
        camera_deadline: Duration::from_secs(10),
        ..DrainSettings::default()
    };
    let mut world = World::new(settings)
        .camera("cam1", Pulled, Some(0))
        .camera("cam2", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None)
        .worker("cam2", Some("dist-1"), Some(2));
    let record = world.run();
    assert_eq!(world.disconnected, ["w0"]);

    let cut: Vec<_> = record
        .legs
        .iter()
        .filter(|leg| leg.how == LegEnd::Disconnected)
        .collect();
    assert_eq!(cut.len(), 1);
    assert_eq!(cut[0].worker.as_str(), "w0");
    assert!(
        record.phases[4].seconds >= 30.0,
        "the recording grace period applies: {:?}",
        record.phases[4]
    );
}

#[test]
fn worker_on_the_draining_node_moves_permanently_to_the_new_owner() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", None, Some(2));
    world.run();
    assert_eq!(world.reasons(), [MoveReason::NodeLeaves]);
    assert_eq!(
        (world.workers[0].at, world.disconnected.len()),
        (Some(OWNER), 0)
    );
}

#[test]
fn publishers_move_after_the_first_reconnects_and_their_gaps_are_recorded() {
    let mut world = World::new(DrainSettings::default());
    for name in ["cam1", "cam2", "cam3"] {
        world = world
            .camera(name, Pushed, Some(7))
            .worker(name, Some("dist-1"), Some(0));
    }

    let mut cuts = Vec::new();
    let record = loop {
        let actions = world.poll();
        for action in &actions {
            if let Action::Disconnect { session } = action {
                cuts.push((session.clone(), world.now));
                let stream = session
                    .strip_prefix("publisher ")
                    .and_then(|rest| rest.strip_suffix(" 0"))
                    .expect("only publishers are disconnected");
                let claimed = world.drain.claims(&id(stream));
                assert!(
                    !claimed,
                    "{stream} is still claimed when it is disconnected"
                );

                let worker = world
                    .workers
                    .iter()
                    .find(|worker| worker.stream == stream)
                    .expect("the stream has a worker")
                    .clone();
                world.drain.worker_reported(WorkerReport::Returned {
                    drain: id("d1"),
                    worker: id(&worker.name),
                    leg: id(&stream.replace("cam", "leg-")),
                    new_leg: worker.leg,
                    missing_ms: 2_000,
                    frame_interval_us: 40_000,
                    counters: StitchCounters::default(),
                });
            }
        }

        if let Some(Action::Ended(record)) =
            actions.into_iter().find(|a| matches!(a, Action::Ended(_)))
        {
            break record;
        }

        assert!(
            world.now < Duration::from_secs(100),
            "{:?}",
            world.drain.view(Mono(world.now)).waiting_for
        );
    };

    assert_eq!(
        (world.most_away, world.too_many_away, cuts.len()),
        (2, false, 3)
    );
    assert_eq!(world.reasons(), []);

    for camera in &record.cameras {
        assert_eq!(camera.how, CameraEnd::At(id(OWNER)));
        // The camera was down for 7 polls of 200 ms. The worker waited another 600 ms for its first
        // frame.
        assert_eq!(
            (camera.away_ms, camera.frames_not_sent, camera.frames_missed),
            (Some(1_400), Some(35), Some(15))
        );
    }

    assert!(
        record.legs.iter().all(|leg| leg.how == LegEnd::CameraLeft),
        "{:?}",
        record.legs
    );
}

#[test]
fn reconnects_time_out_and_disconnects_stop_after_three_failures() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pushed, None)
        .camera("cam2", Pushed, Some(2));
    let record = world.run();
    let ends: Vec<_> = record
        .cameras
        .iter()
        .map(|camera| camera.how.clone())
        .collect();
    assert_eq!(
        ends,
        [CameraEnd::NotSeenElsewhere, CameraEnd::At(id(OWNER))]
    );

    let mut world = World::new(DrainSettings::default());
    for n in 0..6 {
        world = world.camera(&format!("cam{n}"), Pushed, None);
    }

    while world.now < Duration::from_secs(200) {
        world.poll();
    }
    assert_eq!(
        world.cameras.values().filter(|camera| camera.here).count(),
        3
    );

    let waits = world.drain.view(Mono(world.now)).waiting_for;
    assert!(
        waits.iter().any(|why| why.contains("did not reconnect")),
        "{waits:?}"
    );

    let here = world.cameras.iter().filter(|(_, camera)| camera.here);
    assert!(
        here.into_iter()
            .all(|(name, _)| world.drain.claims(&id(name))),
        "the node still claims the remaining cameras"
    );
}

#[test]
fn three_failed_reconnects_among_many_do_not_stop_the_drain() {
    let mut world = World::new(DrainSettings::default());
    for n in 0..200 {
        let stays_away = (30..33).contains(&n);
        world = world.camera(&format!("cam{n:03}"), Pushed, (!stays_away).then_some(25));
    }

    let record = world.run();
    let third = &record.phases[2];
    assert!(third.seconds < 120.0 && !third.timed_out, "{third:?}");
    assert_eq!(
        record
            .cameras
            .iter()
            .filter(|camera| camera.how == CameraEnd::NotSeenElsewhere)
            .count(),
        3
    );
}

#[test]
fn deadline_restarts_whenever_a_camera_moves() {
    let settings = DrainSettings {
        camera_deadline: Duration::from_secs(10),
        ..DrainSettings::default()
    };
    let mut world = World::new(settings);
    for n in 0..200 {
        world = world.camera(&format!("cam{n}"), Pushed, Some(15));
    }

    let record = world.run();
    assert_eq!((world.most_away, world.too_many_away), (32, false));
    let third = &record.phases[2];
    assert!(third.seconds > 20.0 && !third.timed_out, "{third:?}");
    assert!(
        record
            .cameras
            .iter()
            .all(|camera| camera.how == CameraEnd::At(id(OWNER)))
    );
}

#[test]
fn hundred_publishers_move_within_twelve_seconds() {
    let mut world = World::new(DrainSettings::default());
    for n in 0..100 {
        world = world.camera(&format!("cam{n:02}"), Pushed, Some(4));
    }

    let record = world.run();
    let third = &record.phases[2];
    assert!(third.seconds < 12.0, "{third:?}");
    assert!(
        record
            .cameras
            .iter()
            .all(|camera| camera.away_ms == Some(800)),
        "each camera is down only for its own reconnect time"
    );
}

#[test]
fn planned_drain_aborts_rather_than_drop_cameras() {
    let planned = |cameras: &[(&str, CameraSource, Delay)]| {
        let settings = DrainSettings {
            camera_deadline: Duration::from_secs(100),
            ..DrainSettings::default()
        };
        let mut world = World::new(settings);
        world.drain.order.plan = Some(PlanId {
            epoch: 1,
            number: 1,
        });

        for (name, source, elsewhere_after) in cameras {
            world =
                world
                    .camera(name, *source, *elsewhere_after)
                    .worker(name, Some("dist-1"), Some(2));
        }

        let record = world.run();
        let why = world.log.iter().find_map(|action| match action {
            Action::Decline(why) => Some(why.clone()),
            _ => None,
        });
        let here = world.cameras.values().filter(|camera| camera.here).count();
        (
            record.outcome,
            here,
            world.disconnected.len(),
            world.now.as_secs(),
            why.unwrap_or_default(),
        )
    };

    let (outcome, here, cut, _, why) =
        planned(&[("cam1", Pulled, Some(0)), ("cam2", Pulled, None)]);
    assert_eq!((outcome, here, cut), (DrainOutcome::Cancelled, 1, 0));
    assert!(
        why.contains("no other ingestion node has cam2 yet"),
        "{why}"
    );

    let never = ["cam1", "cam2", "cam3", "cam4", "cam5"].map(|name| (name, Pushed, None));
    let (outcome, here, _, after, why) = planned(&never);
    assert_eq!((outcome, here), (DrainOutcome::Cancelled, 2));
    assert!(
        why.contains("did not reconnect") && after < 70,
        "an early abort lets the disconnected cameras return sooner: {after} s, {why}"
    );

    let (outcome, _, _, after, why) = planned(&[("cam1", Pushed, None), ("cam2", Pushed, Some(2))]);
    assert_eq!(
        outcome,
        DrainOutcome::Cancelled,
        "one lost camera aborts the drain: {why}"
    );
    assert!(after < 40, "{after} s");

    let mut world = World::new(DrainSettings {
        camera_deadline: Duration::from_secs(40),
        ..DrainSettings::default()
    })
    .camera("cam1", Pushed, None)
    .camera("cam2", Pulled, Some(0))
    .worker("cam2", Some("dist-1"), None);
    world.drain.order.plan = Some(PlanId {
        epoch: 1,
        number: 1,
    });
    assert_eq!(
        (world.run().outcome, world.disconnected.len()),
        (DrainOutcome::Cancelled, 0),
        "an aborted drain disconnects no workers"
    );
}

#[test]
fn failed_move_is_retried() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None);
    while world.workers[0].ordered.is_none() {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }

    let worker = &mut world.workers[0];
    worker.ordered = None;
    worker.obeys_after = Some(2);
    let (worker, leg) = (id(&worker.name), worker.leg.clone());
    world.drain.worker_reported(WorkerReport::Failed {
        drain: id("d1"),
        worker,
        leg,
        why: "refused".into(),
    });
    world.poll();
    assert!(
        world.drain.report().moving.is_empty(),
        "the report no longer lists the failed leg as moving"
    );

    let record = world.run();
    assert_eq!(
        (record.outcome, world.disconnected.len()),
        (DrainOutcome::Completed, 0)
    );
    assert!(world.now < Duration::from_secs(60), "{:?}", world.now);
}

#[test]
fn worker_that_cannot_return_from_the_next_owner_does_not_delay_the_drain() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), Some(2));
    while !world.reasons().contains(&MoveReason::OwnerChanged) {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }

    let worker = &mut world.workers[0];
    worker.ordered = None;
    worker.obeys_after = None;
    let (worker, leg) = (id(&worker.name), worker.leg.clone());
    world.drain.worker_reported(WorkerReport::Failed {
        drain: id("d1"),
        worker,
        leg,
        why: "no video".into(),
    });

    let record = world.run();
    assert_eq!(
        (record.outcome, world.disconnected.len()),
        (DrainOutcome::Completed, 0)
    );
    assert!(
        world.workers[0].at == Some(OWNER) && world.now < Duration::from_secs(60),
        "{:?}",
        world.now
    );
}

#[test]
fn cancelled_drain_releases_no_more_cameras() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(0))
        .camera("cam2", Pulled, None)
        .worker("cam1", Some("dist-1"), Some(2));
    while world.drain.released().is_empty() {
        world.poll();
        assert!(world.now < Duration::from_secs(60));
    }

    let actions = world
        .drain
        .cancel(Mono(world.now), world.wall())
        .expect("the drain can still be cancelled");
    let Some(Action::Cancelled(record)) = actions.into_iter().next() else {
        panic!("not cancelled")
    };

    let cam2 = record
        .cameras
        .iter()
        .find(|camera| camera.stream.as_str() == "cam2")
        .expect("named");
    assert_eq!(cam2.how, CameraEnd::Here);
    assert_eq!(world.disconnected, Vec::<String>::new());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// In every scenario, the drain finishes in bounded time. Before the deadline, no cooperating
    /// worker is disconnected, concurrent reconnects stay within their limit, and no pulled camera
    /// is released before its next owner has it.
    #[test]
    fn cooperating_workers_never_lose_their_stream(
        cameras in prop::collection::vec((any::<bool>(), any_delay()), 1..5),
        workers in prop::collection::vec((0..5usize, 0..4usize, any_delay()), 0..8),
        kills in prop::collection::btree_set(0..200u32, 0..4),
        lag in 0..6usize,
    ) {
        let settings = DrainSettings { camera_deadline: Duration::from_secs(120), ..DrainSettings::default() };
        let mut world = World::new(settings.clone());
        world.lag = lag;
        for (n, (pushed, after)) in cameras.iter().enumerate() {
            world = world.camera(&format!("cam{n}"), if *pushed { Pushed } else { Pulled }, *after);
        }
        for (camera, node, obeys) in workers {
            let stream = format!("cam{}", camera % cameras.len());
            world = world.worker(&stream, NODES.get(node).copied(), obeys);
        }
        let mut third_since = None;
        let record = loop {
            if kills.contains(&world.polls) {
                world.restart_agent();
            }
            let actions = world.poll();
            if actions.iter().any(|action| matches!(action, Action::PhaseEntered(Phase::WorkerMigration))) {
                third_since = Some(world.now);
            }
            let in_time = third_since.is_none_or(|since| world.now - since < settings.camera_deadline / 2);
            if in_time {
                for name in &world.disconnected {
                    let worker = world.workers.iter().find(|worker| worker.name == *name).expect("known");
                    prop_assert!(worker.obeys_after.is_none(), "{name} was disconnected: {:?}", world.log);
                }
                prop_assert!(!world.too_many_away, "{} cameras were reconnecting concurrently", world.most_away);
            }
            if let Some(Action::Ended(record)) = actions.into_iter().find(|a| matches!(a, Action::Ended(_))) {
                break record;
            }
            prop_assert!(world.now < Duration::from_secs(400), "{:?}", world.drain.view(Mono(world.now)).waiting_for);
        };
        prop_assert_eq!(record.cameras.len(), cameras.len());
        let names: BTreeSet<WorkerId> = record.legs.iter().map(|leg| leg.worker.clone()).collect();
        prop_assert_eq!(names.len(), world.workers.len(), "each worker is in the record");
        prop_assert!(record.legs.iter().all(|leg| leg.how != LegEnd::Here), "{:?}", record.legs);
        let _: DrainId = record.drain;
    }
}

#[test]
fn camera_that_reconnects_to_this_node_does_not_delay_others() {
    let mut world = World::new(DrainSettings::default()).camera("by-srt", Pushed, None);
    world
        .cameras
        .values_mut()
        .for_each(|camera| camera.comes_back_here = true);

    for name in ["cam1", "cam2", "cam3", "cam4"] {
        world = world.camera(name, Pushed, Some(5));
    }
    while world.now < Duration::from_secs(60) {
        world.poll();
    }

    let here: Vec<&String> = world
        .cameras
        .iter()
        .filter(|(_, camera)| camera.here)
        .map(|(name, _)| name)
        .collect();
    assert_eq!(here, ["by-srt"]);
    assert!(
        (10..=20).contains(&world.cameras["by-srt"].returns),
        "the camera is recorded between disconnects"
    );
}

#[test]
fn viewers_dropped_with_their_camera_count_as_disconnected() {
    let mut world = World::new(DrainSettings::default())
        .camera("cam1", Pulled, Some(5))
        .camera("cam2", Pushed, Some(5));
    world.is_watched = true;
    let record = world.run();
    assert_eq!((record.viewers_disconnected, record.viewers_left), (2, 0));
}
