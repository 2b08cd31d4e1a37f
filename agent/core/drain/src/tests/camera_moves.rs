//! Tests camera handovers from a node that stays in service.

use std::time::Duration;

use mtxfleet_wire::CameraSource::Pulled;
use mtxfleet_wire::{HandOverRecord, MoveReason};
use proptest::prelude::*;

use super::cameras::{NODES, OWNER, World, any_delay, id};
use crate::{Action, DrainSettings};

fn settings() -> DrainSettings {
    DrainSettings {
        camera_deadline: Duration::from_secs(60),
        ..DrainSettings::default()
    }
}

/// Runs the simulation until the handover has finished.
fn run(world: &mut World) -> HandOverRecord {
    let mut begun = false;
    while world.now < Duration::from_secs(400) {
        world.poll();
        let camera_move = world.camera_move.as_ref().expect("a handover exists");
        begun |= !camera_move.is_over();
        if begun && camera_move.is_over() {
            return camera_move.record(world.wall());
        }
    }

    panic!(
        "the handover did not finish: {:#?}",
        world
            .camera_move
            .as_ref()
            .expect("a handover exists")
            .report()
    );
}

#[test]
fn workers_bridge_and_return_while_other_cameras_are_unaffected() {
    let mut world = World::moving_cameras(settings())
        .camera("cam1", Pulled, Some(5))
        .camera("cam2", Pulled, None)
        .worker("cam1", Some("dist-1"), Some(3))
        .worker("cam1", Some("dist-2"), Some(9))
        .worker("cam2", Some("dist-1"), Some(0));
    let record = run(&mut world);
    assert_eq!(world.disconnected, Vec::<String>::new());
    assert_eq!(
        world.reasons(),
        [[MoveReason::OwnerChanges; 2], [MoveReason::OwnerChanged; 2]].concat()
    );

    let at: Vec<_> = world.workers.iter().map(|worker| worker.at).collect();
    assert_eq!(
        at,
        [Some("dist-1"), Some("dist-2"), Some("dist-1")],
        "each worker is back on its original node"
    );
    assert_eq!(record.moved, [(id("cam1"), id(OWNER))].into());
    assert_eq!(
        (record.workers, record.cut.len(), record.kept.len()),
        (2, 0, 0)
    );
    assert!(world.cameras["cam2"].here && !world.cameras["cam1"].here);
}

#[test]
fn stuck_worker_is_disconnected_at_the_deadline_without_delaying_other_cameras() {
    let mut world = World::moving_cameras(settings())
        .camera("cam1", Pulled, Some(0))
        .camera("cam2", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None)
        .worker("cam2", Some("dist-1"), Some(2));
    while world.cameras["cam2"].here {
        world.poll();
        assert!(
            world.now < Duration::from_secs(20),
            "cam2 must not wait for cam1"
        );
    }

    let record = run(&mut world);
    assert_eq!(world.disconnected, ["w0"]);
    assert_eq!(record.cut, [id("w0")].into());
    assert_eq!(record.moved.len(), 2, "the camera moves anyway: {record:?}");
}

#[test]
fn adding_cameras_does_not_extend_an_earlier_deadline() {
    let mut world = World::moving_cameras(settings())
        .camera("cam0", Pulled, Some(0))
        .worker("cam0", Some("dist-1"), None);

    // Every 20 s, another camera is added and moves immediately.
    for n in 1..10_u32 {
        world = world.camera(&format!("cam{n}"), Pulled, Some(n * 100));
    }

    let deadline = world.wall().0 + settings().camera_deadline.as_millis() as u64;
    while world.cameras["cam0"].here {
        world.poll();
        if world.now > Duration::from_secs(1) && world.cameras["cam0"].here {
            let reported = world
                .camera_move
                .as_ref()
                .expect("a handover exists")
                .deadline()
                .0;
            assert!(
                reported.abs_diff(deadline) <= 400,
                "the deadline moved by {} ms",
                reported.abs_diff(deadline)
            );
        }

        assert!(
            world.now < settings().camera_deadline + Duration::from_secs(10),
            "cam0 is still here after its deadline"
        );
    }

    assert_eq!(world.disconnected, ["w0"]);
}

#[test]
fn camera_and_readers_stay_if_the_next_owner_fails() {
    let mut world = World::moving_cameras(settings())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None)
        .worker("cam1", None, None);
    world.poll();

    let camera = world.cameras.get_mut("cam1").expect("the camera exists");
    camera.elsewhere_after = None;
    camera.elsewhere_since = None;
    let record = run(&mut world);
    assert_eq!(world.disconnected, Vec::<String>::new());
    assert_eq!((record.kept, record.moved.len()), (vec![id("cam1")], 0));
    assert!(world.cameras["cam1"].here);
}

#[test]
fn cancelled_move_keeps_the_camera_and_its_readers() {
    let mut world = World::moving_cameras(settings())
        .camera("cam1", Pulled, Some(0))
        .worker("cam1", Some("dist-1"), None);
    world.poll();

    let camera_move = world.camera_move.as_mut().expect("a handover exists");
    assert!(!camera_move.is_over() && !camera_move.is_released(&id("cam1")));
    camera_move.cancel_where(|stream| stream.as_str() == "cam1");
    assert!(camera_move.is_over());
    assert_eq!(
        (camera_move.report().moving.len(), world.disconnected.len()),
        (0, 0)
    );
}

#[test]
fn concurrent_moves_fit_the_next_owners_spare_bandwidth() {
    let mut world = World::moving_cameras(settings());
    // The move may use half of the spare bandwidth, which fits two legs of 2 Mbit/s.
    world.spare = 8_000_000;
    for n in 0..6 {
        let stream = format!("cam{n}");
        world = world
            .camera(&stream, Pulled, Some(0))
            .worker(&stream, Some(NODES[n % 3]), Some(4));
    }

    let mut most = 0;
    while world.workers.iter().any(|worker| worker.at != Some(OWNER))
        && world.now < Duration::from_secs(30)
    {
        world.poll();
        let to_owner = |ordered: &(u32, mtxfleet_wire::LegNotice)| {
            ordered.1.reason == MoveReason::OwnerChanges
        };
        most = most.max(
            world
                .workers
                .iter()
                .filter(|w| w.ordered.as_ref().is_some_and(to_owner))
                .count(),
        );

        if world.cameras.values().all(|camera| !camera.here) {
            break;
        }
    }

    run_to_end(&mut world);
    assert_eq!((most, world.disconnected.len()), (2, 0));
}

fn run_to_end(world: &mut World) {
    while !world
        .camera_move
        .as_ref()
        .is_some_and(crate::CameraMove::is_over)
    {
        world.poll();
        assert!(world.now < Duration::from_secs(100));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// In every scenario, the handover finishes in bounded time, no cooperating worker is
    /// disconnected before the deadline, and no camera is released unless another node has it.
    #[test]
    fn cooperating_workers_never_lose_their_stream(
        cameras in prop::collection::vec(any_delay(), 1..5),
        workers in prop::collection::vec((0..5usize, 0..4usize, any_delay()), 0..8),
        lag in 0..6usize,
    ) {
        let mut world = World::moving_cameras(settings());
        world.lag = lag;
        for (n, after) in cameras.iter().enumerate() {
            world = world.camera(&format!("cam{n}"), Pulled, *after);
        }
        for (camera, node, obeys) in workers {
            let stream = format!("cam{}", camera % cameras.len());
            world = world.worker(&stream, NODES.get(node).copied(), obeys);
        }
        for _ in 0..600 {
            let actions = world.poll();
            let ends = actions.iter().any(|action| matches!(action, Action::Ended(_) | Action::PhaseEntered(_)));
            prop_assert!(!ends, "the node stays in service: {actions:?}");
            if world.now < settings().camera_deadline / 2 {
                for name in &world.disconnected {
                    let worker = world.workers.iter().find(|worker| worker.name == *name).expect("known");
                    prop_assert!(worker.obeys_after.is_none(), "{name} was disconnected");
                }
            }
        }
        prop_assert!(world.camera_move.as_ref().is_some_and(crate::CameraMove::is_over), "after {:?}", world.now);
        for (n, after) in cameras.iter().enumerate() {
            prop_assert_eq!(world.cameras[&format!("cam{n}")].here, after.is_none());
        }
    }
}
