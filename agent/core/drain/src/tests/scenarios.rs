//! Scenario tests for draining a distribution node.
use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{
    CameraSource, DrainOutcome, LegEnd, LegId, LegNotice, MAX_GOSSIP_VALUE, Mono, NodeId, Phase,
    StitchCounters, WorkerReport,
};

use super::world::{Behavior, POLL_INTERVAL, World, candidate, leg};
use crate::cameras::CameraProgress;
use crate::{Action, Archived, DrainSettings, Observation, Reader, Successor};

fn viewers(count: usize) -> Vec<Reader> {
    (0..count)
        .map(|n| Reader {
            session: format!("viewer-{n}"),
            stream: "cam1".into(),
        })
        .collect()
}

fn phases(world: &World) -> Vec<Phase> {
    world
        .log
        .iter()
        .filter_map(|action| {
            if let Action::PhaseEntered(phase) = action {
                Some(*phase)
            } else {
                None
            }
        })
        .collect()
}

#[test]
fn idle_node_completes_all_phases_quickly() {
    let mut world = World::new(DrainSettings::default());
    let record = world.run();
    assert_eq!(phases(&world), Phase::ALL);
    assert_eq!(record.outcome, DrainOutcome::Completed);
    assert!(world.now < Duration::from_secs(3), "took {:?}", world.now);
}

#[test]
fn workers_move_and_are_never_disconnected() {
    let mut world = World::new(DrainSettings::default())
        .with_worker("cam1", Behavior::Moves { after: 3 })
        .with_worker("cam1", Behavior::Moves { after: 9 });
    let record = world.run();
    assert!(
        !world
            .log
            .iter()
            .any(|action| matches!(action, Action::Disconnect { .. }))
    );

    let moved = LegEnd::Moved(NodeId::new("dist-2").ok());
    assert!(
        record
            .legs
            .iter()
            .all(|leg| leg.how == moved && leg.acknowledged && leg.extra_pause_ms == Some(7))
    );
}

#[test]
fn stuck_worker_is_disconnected_at_the_deadline_and_recorded() {
    let mut world = World::new(DrainSettings::default())
        .with_worker("cam1", Behavior::Stays)
        .with_worker("cam1", Behavior::Moves { after: 1 });
    let record = world.run();
    assert_eq!(record.legs[0].how, LegEnd::Disconnected);
    assert_eq!(
        record.legs[1].how,
        LegEnd::Moved(NodeId::new("dist-2").ok())
    );
    assert!(world.now > DrainSettings::default().worker_deadline);
}

#[test]
fn loss_of_a_worker_disconnected_mid_move_is_recorded() {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Behavior::Stays);
    while !world
        .poll()
        .iter()
        .any(|action| matches!(action, Action::Disconnect { .. }))
    {}

    world.poll();
    let leg = leg(0, "cam1");
    // The worker had already lost 7 packets before the drain.
    world.drain.worker_reported(WorkerReport::Moved {
        drain: world.drain.id().clone(),
        worker: leg.worker,
        leg: leg.leg,
        new_leg: LegId::new("new").expect("valid"),
        to: None,
        extra_pause_ms: 900,
        counters: StitchCounters {
            lost_packets: 9,
            ..StitchCounters::default()
        },
    });

    let record = world.run();
    assert_eq!(
        (&record.legs[0].how, record.legs[0].lost_packets),
        (&LegEnd::Disconnected, Some(2))
    );
    assert!(record.phases[4].seconds < 1.0, "{:?}", record.phases[4]);
}

#[test]
fn unresponsive_worker_delays_phase_1_only_until_its_deadline() {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Behavior::Silent);
    let record = world.run();
    let first = &record.phases[0];
    assert!(first.timed_out && first.seconds < 3.5, "{first:?}");
    assert_eq!(first.waiting_for, ["worker worker-0 has not acknowledged"]);
}

#[test]
fn balancer_that_never_polls_times_out_and_is_recorded() {
    let mut world = World::new(DrainSettings::default());
    world.pollers.insert("lb-1".into(), 0);
    let record = world.run();
    let second = &record.phases[1];
    assert!(
        second.timed_out && second.waiting_for[0].contains("lb-1"),
        "{second:?}"
    );
    assert_eq!(record.out_of_balancer_seconds, None);
}

#[test]
fn balancer_must_poll_twice() {
    let mut world = World::new(DrainSettings {
        quiet: Duration::ZERO,
        ..DrainSettings::default()
    });
    world.pollers.insert("lb-1".into(), 10);

    let record = world.run();
    assert_eq!(record.phases[1].waiting_for, Vec::<String>::new());
    assert!(
        record.phases[1].seconds > 3.0,
        "the second poll comes after 4 s: {:?}",
        record.phases[1]
    );
    assert_eq!(
        record.out_of_balancer_seconds,
        Some(2.0),
        "the balancer learned of the drain at its first poll"
    );
}

#[test]
fn readers_without_a_leg_are_disconnected_after_the_last_leg_moved() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 20 });
    world.readers = viewers(3);
    let record = world.run();
    assert_eq!(record.readers_disconnected, 3);

    let cut = world
        .log
        .iter()
        .position(|action| matches!(action, Action::Disconnect { .. }))
        .expect("some");
    let ordered = world
        .log
        .iter()
        .position(|action| matches!(action, Action::Move(_)))
        .expect("some");
    assert!(ordered < cut);
    assert_eq!(
        record.legs[0].how,
        LegEnd::Moved(NodeId::new("dist-2").ok())
    );
}

#[test]
fn viewers_are_disconnected_a_few_at_a_time_in_the_last_part_of_the_window() {
    let mut world = World::new(DrainSettings::default());
    world.viewers = viewers(40);
    let mut most_at_once = 0;
    let mut first_cut = None;
    let record = loop {
        let actions = world.poll();
        let cut = actions
            .iter()
            .filter(|action| matches!(action, Action::Disconnect { .. }))
            .count();
        most_at_once = most_at_once.max(cut);
        if cut > 0 {
            first_cut.get_or_insert(world.now);
        }

        if let Some(Action::Ended(record)) = actions
            .into_iter()
            .find(|action| matches!(action, Action::Ended(_)))
        {
            break record;
        }
        assert!(world.now < Duration::from_secs(120));
    };

    assert_eq!((record.viewers_disconnected, record.viewers_left), (40, 0));
    assert!(most_at_once <= 4, "{most_at_once} disconnects in one poll");
    assert!(
        first_cut.expect("some") > Duration::from_secs(48),
        "{first_cut:?}"
    );
}

#[test]
fn thousands_of_viewers_that_leave_in_time_are_not_disconnected() {
    let all = 2_000;
    let leave_within = Duration::from_secs(15);
    let mut world = World::new(DrainSettings::default());
    world.viewers = viewers(all);

    while world.drain.phase() != Phase::ViewerDraining {
        world.poll();
    }
    let since = world.now;
    while !world.viewers.is_empty() {
        world.poll();
        let gone = (world.now - since).div_duration_f64(leave_within);
        world.viewers.truncate((all as f64 * (1.0 - gone)) as usize);
    }

    let record = world.run();
    assert_eq!(
        (record.viewers_disconnected, record.viewers_left as usize),
        (0, all)
    );
}

#[test]
fn excess_viewers_follow_the_rate_limit_unless_termination_comes_first() {
    let machine_lasts = Duration::from_secs(140);
    for is_gone in [false, true] {
        let mut world = World::new(DrainSettings {
            disconnects_per_second: 1.0,
            ..DrainSettings::default()
        });
        world.viewers = viewers(150);
        if is_gone {
            world.drain.limit_time(Mono(Duration::ZERO), machine_lasts);
        }

        let record = world.run();
        assert_eq!(
            (record.viewers_disconnected, record.phases[3].timed_out),
            (150, false),
            "{record:#?}"
        );
        assert_eq!(world.now < machine_lasts, is_gone, "{:?}", world.now);
    }
}

#[test]
fn departing_viewers_are_counted_and_end_the_phase() {
    let mut world = World::new(DrainSettings::default());
    world.viewers = viewers(5);
    for _ in 0..20 {
        world.poll();
    }
    world.viewers.clear();
    let record = world.run();
    assert_eq!((record.viewers_disconnected, record.viewers_left), (0, 5));
    assert!(world.now < Duration::from_secs(10));
}

#[test]
fn batch_stays_within_its_share_of_spare_bandwidth() {
    let mut world = World::new(DrainSettings::default());
    // Half of 8 Mbit/s fits two streams of 2 Mbit/s.
    world.candidates = vec![candidate("dist-2", Some(8_000_000), &["cam1"])];
    for _ in 0..6 {
        world = world.with_worker("cam1", Behavior::Moves { after: 2 });
    }

    let record = world.run();
    let largest = world
        .log
        .iter()
        .map(|action| {
            if let Action::Move(legs) = action {
                legs.len()
            } else {
                0
            }
        })
        .max();

    assert_eq!(largest, Some(2));
    assert!(
        record
            .legs
            .iter()
            .all(|leg| leg.how != LegEnd::Disconnected)
    );
}

#[test]
fn a_full_fleet_still_lets_one_leg_move_at_a_time() {
    let mut world = World::new(DrainSettings::default());
    world.candidates = vec![candidate("dist-2", Some(0), &["cam1"])];
    for _ in 0..3 {
        world = world.with_worker("cam1", Behavior::Moves { after: 1 });
    }

    let record = world.run();
    assert!(
        record
            .legs
            .iter()
            .all(|leg| leg.how != LegEnd::Disconnected),
        "{:?}",
        record.legs
    );
}

#[test]
fn legs_wait_for_a_warm_node_only_until_the_timeout() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam9", Behavior::Moves { after: 1 });
    let record = world.run();
    assert!(
        world.now > DrainSettings::default().warm_timeout && world.now < Duration::from_secs(9),
        "{:?}",
        world.now
    );
    assert_ne!(record.legs[0].how, LegEnd::Disconnected);
}

#[test]
fn notice_lists_few_candidates_and_includes_a_warm_one() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 1 });
    let cold: Vec<Successor> = (2..32)
        .map(|n| candidate(&format!("dist-{n}"), Some(1_000_000_000), &[]))
        .collect();
    world.candidates = cold;
    world.poll();

    let notices = |world: &World| -> Vec<LegNotice> {
        let offered = world.log.iter().filter_map(|action| match action {
            Action::Notify(legs) | Action::Move(legs) => Some(legs.clone()),
            _ => None,
        });
        offered.flatten().collect()
    };
    let first = notices(&world).remove(0).candidates;
    assert_eq!(first.len(), 3, "{first:?}");

    // The first ranking of target nodes is preserved, so a node that opens the stream later does
    // not become one of the first three.
    let warm = world
        .candidates
        .iter_mut()
        .find(|c| first.iter().all(|offered| offered.node != c.node))
        .expect("many");
    warm.warm.insert("cam1".parse().expect("valid"));

    let warm = warm.node.clone();
    world.run();
    let moved = notices(&world).pop().expect("ordered").candidates;
    assert_eq!((moved.len(), &moved[0].node), (4, &warm), "{moved:?}");
}

#[test]
fn report_fits_gossip_and_eventually_covers_every_stream() {
    let mut world = World::new(DrainSettings::default());
    for n in 0..2_000 {
        world = world.with_worker(
            &format!("a-site-with-a-long-name/building-{n:04}/entrance"),
            Behavior::Stays,
        );
        world.workers[n].leg.leg = LegId::new(format!("{n:036}")).expect("valid");
    }

    world.poll();
    for (is_moving, source) in [
        (true, None),
        (false, None),
        (false, Some(CameraSource::Pushed)),
    ] {
        let mut drain = world.drain.clone();
        let camera =
            |leg: &crate::LegProgress| Some((leg.stream.clone(), CameraProgress::new(source?)));
        drain.cameras = drain.legs.values().filter_map(camera).collect();
        drain
            .legs
            .values_mut()
            .for_each(|leg| leg.asked = is_moving);

        // Use node names of the maximum length, and more nodes than a report can list.
        let node = |number: usize| NodeId::new(format!("{:0128}", number % 400)).expect("valid");
        let order = |(leg, number): (&crate::LegProgress, _)| {
            (
                leg.stream.clone(),
                [0_usize, 1, 2].map(|n| node(number + n)).into(),
            )
        };
        drain.order_of_nodes = drain.legs.values().zip(0..).map(order).collect();

        let mut reported = BTreeSet::new();
        while reported.len() < 2_000 {
            let report = drain.report();
            let length = serde_json::to_string(&report)
                .expect("the report serializes")
                .len();
            assert!(
                length < MAX_GOSSIP_VALUE && !report.streams.is_empty(),
                "{length} bytes"
            );
            assert_eq!(
                report.moving.len(),
                if is_moving { report.streams.len() } else { 0 },
                "every moving leg has its stream listed"
            );

            for leg in drain
                .legs
                .values_mut()
                .filter(|leg| report.streams.contains_key(&leg.stream))
            {
                leg.end = LegEnd::Moved(None);
            }
            reported.extend(report.streams.into_keys());
        }
    }
}

#[test]
fn without_candidates_workers_stay_until_the_deadline() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 1 });
    world.candidates.clear();
    let record = world.run();
    assert!(
        !world
            .log
            .iter()
            .any(|action| matches!(action, Action::Move(_)))
    );
    assert_eq!(record.legs[0].how, LegEnd::Disconnected);
    assert!(record.phases[2].seconds >= 30.0);
}

#[test]
fn worker_that_connects_mid_drain_is_notified_and_moves() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 10 });
    for _ in 0..8 {
        world.poll();
    }

    world = world.with_worker("cam1", Behavior::Moves { after: 1 });
    let record = world.run();
    assert_eq!(record.legs.len(), 2);
    assert!(
        record
            .legs
            .iter()
            .all(|leg| leg.acknowledged && leg.how != LegEnd::Disconnected)
    );
}

#[test]
fn unresponsive_server_is_not_treated_as_empty() {
    let settings = DrainSettings::default();
    let deadlines = settings.total(false) - settings.balancer_deadline;
    let mut world = World::new(settings).with_worker("cam1", Behavior::Stays);
    world.server_up = false;

    let record = world.run();
    assert!(
        world.now > deadlines - Duration::from_secs(5),
        "took only {:?}",
        world.now
    );
    assert!(
        record.phases.iter().filter(|phase| phase.timed_out).count() >= 4,
        "{:?}",
        record.phases
    );
}

#[test]
fn cancelled_drain_produces_a_record_and_no_further_actions() {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Behavior::Stays);
    world.poll();
    let actions = world
        .drain
        .cancel(Mono(world.now), world.wall())
        .expect("the drain can still be cancelled");
    assert!(
        matches!(&actions[..], [Action::Cancelled(record)] if record.outcome == DrainOutcome::Cancelled)
    );
    assert_eq!(world.poll(), []);
    assert!(
        world.drain.cancel(Mono(world.now), world.wall()).is_err(),
        "a drain cannot be cancelled twice"
    );
}

#[test]
fn cleanup_cannot_be_cancelled() {
    let mut world = World::new(DrainSettings::default());
    // An unresponsive server makes each phase last until its deadline.
    world.server_up = false;
    while world.drain.phase() != Phase::Cleanup {
        world.poll();
    }

    assert_eq!(
        world.drain.cancel(Mono(world.now), world.wall()),
        Err(Phase::Cleanup)
    );
    world.run();
}

#[test]
fn restart_in_any_phase_does_not_change_the_outcome() {
    for poll in 0..40 {
        let mut world = World::new(DrainSettings {
            viewer_window: Duration::from_secs(4),
            ..DrainSettings::default()
        })
        .with_worker("cam1", Behavior::Moves { after: 4 });
        world.pollers.insert("lb-1".into(), 3);
        world.viewers = viewers(2);

        for _ in 0..poll {
            world.poll();
            if world
                .log
                .iter()
                .any(|action| matches!(action, Action::Ended(_)))
            {
                return;
            }
        }

        world.restart_agent(Duration::from_millis(700));
        let record = world.run();
        assert_eq!(
            record.legs[0].how,
            LegEnd::Moved(NodeId::new("dist-2").ok()),
            "killed at poll {poll}"
        );
        assert_eq!(
            record
                .phases
                .iter()
                .map(|phase| phase.phase)
                .collect::<Vec<_>>(),
            Phase::ALL,
            "killed at poll {poll}"
        );
    }
}

#[test]
fn all_remaining_clients_are_disconnected_at_the_rate_limit() {
    let mut world = World::new(DrainSettings {
        disconnects_per_second: 5.0,
        ..DrainSettings::default()
    });
    world.readers = viewers(10);

    for _ in 0..50 {
        world = world.with_worker("cam1", Behavior::Stays);
    }
    let record = world.run();
    let third = &record.phases[2];
    assert!(
        !third.timed_out,
        "the phase is extended by the 12 s that this rate needs: {third:?}"
    );
    assert!(
        record
            .legs
            .iter()
            .all(|leg| leg.how == LegEnd::Disconnected)
    );
}

#[test]
fn rate_below_one_per_second_is_respected() {
    let settings = DrainSettings {
        disconnects_per_second: 0.5,
        worker_deadline: Duration::ZERO,
        ..DrainSettings::default()
    };
    let mut world = World::new(settings);
    world.readers = viewers(4);

    let mut cuts = Vec::new();
    while cuts.len() < 4 {
        let disconnects = world
            .poll()
            .iter()
            .filter(|action| matches!(action, Action::Disconnect { .. }))
            .count();
        cuts.extend(vec![world.now; disconnects]);
    }

    assert!(
        cuts.windows(2)
            .all(|pair| pair[1] - pair[0] >= Duration::from_secs(2)),
        "{cuts:?}"
    );
}

#[test]
fn failed_move_is_shown_and_retried_without_delaying_others() {
    let mut world = World::new(DrainSettings::default())
        .with_worker("cam1", Behavior::Stays)
        .with_worker("cam1", Behavior::Moves { after: 1 });

    // The spare bandwidth allows one leg at a time.
    world.candidates = vec![candidate("dist-2", Some(1), &["cam1"])];
    let ordered = |actions: &[Action]| {
        actions
            .iter()
            .any(|action| matches!(action, Action::Move(_)))
    };
    while !ordered(&world.poll()) {}

    let leg = world.workers[0].leg.clone();
    world
        .drain
        .worker_reported(mtxfleet_wire::WorkerReport::Failed {
            drain: world.drain.id().clone(),
            worker: leg.worker,
            leg: leg.leg,
            why: "no free decoder".into(),
        });
    assert!(ordered(&world.poll()), "the next leg is told to move");

    let waiting_for = world.drain.view(Mono(world.now)).waiting_for;
    assert!(
        waiting_for.contains(&"worker-0 on cam1 cannot move: no free decoder".to_owned()),
        "{waiting_for:?}"
    );

    world.restart_agent(Duration::from_secs(1));
    let record = world.run();
    let orders = world.log.iter().filter_map(|action| {
        if let Action::Move(legs) = action {
            Some(legs)
        } else {
            None
        }
    });
    assert_eq!(
        orders
            .flatten()
            .filter(|notice| notice.leg.as_str() == "leg-0")
            .count(),
        2
    );

    assert_eq!(record.legs[0].how, LegEnd::Disconnected);
}

#[test]
fn unacknowledged_notice_is_resent_after_a_restart() {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Behavior::Silent);
    let notifies = |actions: &[Action]| {
        actions
            .iter()
            .any(|action| matches!(action, Action::Notify(_)))
    };
    assert!(notifies(&world.poll()));
    assert!(
        !notifies(&world.poll()),
        "the notice is sent only once per agent run"
    );
    world.restart_agent(Duration::from_secs(1));

    assert!(notifies(&world.poll()));
}

#[test]
fn transient_changes_do_not_alter_the_persistent_state() {
    let mut world = World::new(DrainSettings::default());
    world.viewers = viewers(3);
    while world.drain.phase() != Phase::ViewerDraining {
        world.poll();
    }

    world.poll();
    let before = world.drain.persistent_state();
    world.poll();
    assert_ne!(
        world.drain.view(Mono(world.now)).waiting_for,
        Vec::<String>::new()
    );
    assert_eq!(world.drain.persistent_state(), before);
}

#[test]
fn unresponsive_server_is_not_treated_as_quiet() {
    let mut world = World::new(DrainSettings::default());
    while world.drain.phase() == Phase::PreNotification {
        world.poll();
    }

    world.server_up = false;
    let record = world.run();
    assert!(record.phases[1].timed_out, "{:?}", record.phases[1]);
    assert_eq!(
        record.phases[1].waiting_for,
        ["waiting for MediaMTX to list its sessions"]
    );
}

#[test]
fn phase_change_between_polls_does_not_report_mediamtx_as_unresponsive() {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 1 });
    let mut blockers = Vec::new();
    let mut is_running = true;
    while is_running {
        let mut actions = world.poll();
        let sampled_at = Some(Mono(world.now));
        world.now += POLL_INTERVAL / 2;
        let more = world.drain.observe(&Observation {
            sampled_at,
            ..world.observation()
        });
        more.iter().for_each(|action| world.apply(action));
        blockers.extend(world.drain.view(Mono(world.now)).waiting_for);
        actions.extend(more);
        is_running = !actions
            .iter()
            .any(|action| matches!(action, Action::Ended(_)));
    }

    assert!(
        !blockers.is_empty()
            && !blockers
                .iter()
                .any(|line| line.starts_with("waiting for MediaMTX to list")),
        "{blockers:?}"
    );
}

#[test]
fn constantly_reconnecting_clients_do_not_fill_memory_or_disk() {
    let settings = DrainSettings {
        worker_deadline: Duration::from_secs(3_600),
        ..DrainSettings::default()
    };
    let mut world = World::new(settings).with_worker("cam1", Behavior::Stays);
    let polls = 3_000;
    for n in 0..polls {
        // One leg stays connected. Another leg, a reader and a viewer get a new ID on every poll.
        world.workers.truncate(1);
        world.workers.push(super::world::Worker {
            leg: leg(n + 1, "cam1"),
            behavior: Behavior::Silent,
            ordered_for: None,
        });
        world.readers = vec![Reader {
            session: format!("reader-{n}"),
            stream: "cam1".into(),
        }];
        world.viewers = vec![Reader {
            session: format!("viewer-{n}"),
            stream: "cam1".into(),
        }];
        world.poll();
    }

    // Readers are disconnected once the legs are gone.
    world.workers.clear();
    for n in polls..polls + 500 {
        world.readers = vec![Reader {
            session: format!("reader-{n}"),
            stream: "cam1".into(),
        }];
        world.poll();
    }

    let saved = serde_json::to_string(&world.drain.persistent_state())
        .expect("the drain serializes")
        .len();
    assert!(saved < 1_000_000, "{saved} bytes");
    assert!(
        !world.drain.live.disconnecting.is_empty() && world.drain.live.disconnecting.len() < 50,
        "{} sessions",
        world.drain.live.disconnecting.len()
    );

    let record = world
        .drain
        .record(world.wall(), mtxfleet_wire::DrainOutcome::Completed);
    assert_eq!(
        record.legs.len() + record.legs_more as usize,
        polls + 1,
        "every leg is counted"
    );
    assert!(
        record
            .legs
            .iter()
            .any(|leg| leg.worker.as_str() == "worker-0"),
        "the worker that acknowledged is listed"
    );

    assert_eq!(record.viewers_left as usize, polls - 1);
}

#[test]
fn stuck_sessions_do_not_starve_other_disconnects() {
    let settings = DrainSettings {
        disconnects_per_second: 2.0,
        ..DrainSettings::default()
    };
    let mut world = World::new(settings);

    // These sessions ignore disconnects. The session after them must still get its turn.
    let stuck: Vec<Reader> = (0..10)
        .map(|n| Reader {
            session: format!("stuck-{n}"),
            stream: "cam1".into(),
        })
        .collect();
    let last = Reader {
        session: "last".into(),
        stream: "cam1".into(),
    };
    let asked = |world: &World| {
        world
            .log
            .iter()
            .any(|action| matches!(action, Action::Disconnect { session } if session == "last"))
    };

    while !asked(&world) {
        world.readers = stuck.iter().cloned().chain([last.clone()]).collect();
        world.poll();
        assert!(
            world.now < Duration::from_secs(25),
            "the last session was never disconnected"
        );
    }
}

/// Returns the result of an archive check at time `at` that found `left` recordings not yet
/// uploaded.
fn archived(at: Duration, left: u32) -> Option<Archived> {
    Some(Archived {
        sampled_at: Mono(at),
        left,
        why: (left > 0).then(|| "403".to_owned()),
        ..Archived::default()
    })
}

#[test]
fn drain_waits_past_all_deadlines_until_recordings_are_archived() {
    let mut world = World::new(DrainSettings::default());
    world.archived = archived(Duration::ZERO, 0);
    // A termination scheduled in two weeks must not make the drain abandon recordings now.
    world
        .drain
        .limit_time(Mono(Duration::ZERO), Duration::from_secs(14 * 24 * 3600));

    let hour = Duration::from_secs(3600);
    while world.now < hour {
        assert!(
            !world
                .poll()
                .iter()
                .any(|action| matches!(action, Action::Ended(_))),
            "after {:?}",
            world.now
        );

        world.archived = archived(
            if world.now < hour / 2 {
                Duration::ZERO
            } else {
                world.now
            },
            2,
        );
    }

    let waits = world.drain.view(Mono(world.now)).waiting_for;
    assert_eq!(
        waits,
        ["2 recordings are not archived yet, so this machine must keep running: 403"]
    );

    world.restart_agent(Duration::from_secs(1));
    world.archived = archived(hour, 0);
    assert!(
        !world
            .poll()
            .iter()
            .any(|action| matches!(action, Action::Ended(_))),
        "an archive check from before the restart does not count"
    );

    world.archived = archived(world.now, 0);
    let ended = world.poll().into_iter().find_map(|action| {
        if let Action::Ended(record) = action {
            Some(record)
        } else {
            None
        }
    });
    let record = ended.expect("the drain ends once all recordings are archived");
    assert_eq!(
        (record.outcome, record.phases[4].timed_out),
        (DrainOutcome::Completed, false)
    );
}

#[test]
fn terminated_machine_records_its_unarchived_recordings() {
    for restarts in [false, true] {
        let mut world = World::new(DrainSettings::default());
        world.archived = archived(Duration::ZERO, 3);
        world
            .drain
            .limit_time(Mono(Duration::ZERO), Duration::from_secs(60));
        if restarts {
            world.poll();
            world.restart_agent(Duration::from_secs(1));
        }

        let record = world.run();
        let ended = world.now.as_secs_f64();
        assert!(
            (54.0..56.0).contains(&ended),
            "the drain should end as late as possible: {ended} of 60 s"
        );
        assert!(
            record.phases[4].timed_out && record.phases[4].waiting_for[0].contains("3 recordings"),
            "{record:#?}"
        );
    }
}

#[test]
fn cleanup_waits_for_the_late_report_of_a_balancer() {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Behavior::Stays);
    world.workers[0].leg.worker = "m1-7~balancer.cam1".parse().expect("valid");
    while !world
        .poll()
        .iter()
        .any(|action| matches!(action, Action::Move(_)))
    {}
    let leg = world.workers.remove(0).leg;
    for _ in 0..12 {
        assert!(
            !world
                .poll()
                .iter()
                .any(|action| matches!(action, Action::Ended(_)))
        );
    }
    world.drain.worker_reported(WorkerReport::Moved {
        drain: world.drain.id().clone(),
        worker: leg.worker,
        leg: leg.leg,
        new_leg: LegId::new("new").expect("valid"),
        to: None,
        extra_pause_ms: 0,
        counters: StitchCounters::default(),
    });
    assert_eq!(world.run().legs[0].lost_packets, Some(0));
}

#[test]
fn balancer_leg_that_ends_before_its_notice_is_not_part_of_the_drain() {
    let mut world = World::new(DrainSettings::default())
        .with_worker("cam1", Behavior::Silent)
        .with_worker("cam2", Behavior::Moves { after: 1 });
    world.workers[0].leg.worker = "m1-7~balancer.cam1".parse().expect("valid");
    world.poll();
    world.workers.remove(0);

    let legs = world.run().legs;
    assert_eq!(
        Vec::from_iter(legs.iter().map(|leg| leg.stream.as_str())),
        ["cam2"]
    );
}
