//! Tests drains behind a load balancer that keeps routing new connections to the node for two minutes.

use std::time::Duration;

use mtxfleet_wire::{CameraSource, DrainRecord, Mono};

use super::cameras;
use super::world::{Conduct, World};
use crate::{Action, DrainSettings, Reader};

const SECOND: Duration = Duration::from_secs(1);
const SENT_FOR: Duration = Duration::from_secs(120);

fn people(kind: &str, count: usize) -> Vec<Reader> {
    (0..count).map(|n| Reader { session: format!("{kind}-{n}"), stream: "cam1".into() }).collect()
}

fn world() -> World {
    let mut world = World::new(DrainSettings::default()).with_worker("cam1", Conduct::Moves { after: 1 });
    world.newcomers_until = Some(Mono(SENT_FOR));
    world
}

/// Runs the drain. Returns when the worker moved, when each session was disconnected, and the record.
fn run(world: &mut World, mut restarts_at: Option<Duration>) -> (Duration, Vec<Duration>, DrainRecord) {
    let (mut moved, mut cuts) = (None, Vec::new());
    loop {
        if restarts_at.take_if(|at| *at <= world.now).is_some() {
            world.restart_agent(SECOND);
            // The restarted agent has not queried its cloud provider yet.
            world.newcomers_until = None;
        }
        let actions = world.look();
        if world.workers.is_empty() {
            moved.get_or_insert(world.now);
        }
        for action in actions {
            match action {
                Action::Disconnect { .. } => cuts.push(world.now),
                Action::Ended(record) => return (moved.expect("the worker has moved"), cuts, record),
                _ => {}
            }
        }
        assert!(world.now < SENT_FOR * 3, "{:?}", world.drain.view(Mono(world.now)));
    }
}

#[test]
fn workers_move_at_once_and_people_are_cut_once_nobody_sends_them_back() {
    for restarts_at in [None, Some(50 * SECOND)] {
        let mut world = world();
        (world.readers, world.viewers) = (people("reader", 3), people("viewer", 3));
        let (moved, cuts, record) = run(&mut world, restarts_at);
        assert!(moved < 10 * SECOND, "{moved:?}");
        assert!(cuts.len() == 6 && cuts[0] >= SENT_FOR, "{cuts:?}");
        assert!(record.phases.iter().all(|phase| !phase.timed_out), "{record:#?}");
    }
}

#[test]
fn of_a_spot_machine_viewers_are_cut_as_late_as_it_lasts_and_nobody_waits_for_nobody() {
    let mut spot = world();
    spot.drain.hurry(Mono::default(), SENT_FOR);
    spot.viewers = people("viewer", 3);
    let (moved, cuts, _) = run(&mut spot, None);
    assert!(moved < 10 * SECOND, "{moved:?}");
    assert!(cuts.len() == 3 && cuts[0] >= 90 * SECOND && spot.now < 115 * SECOND, "{cuts:?}, over at {:?}", spot.now);

    // Disconnects start just as late when there are more viewers than the configured rate can handle in time.
    let mut many = world();
    many.drain.settings.disconnects_per_second = 1.0;
    many.drain.hurry(Mono::default(), 140 * SECOND);
    many.viewers = people("viewer", 100);
    let (_, cuts, _) = run(&mut many, None);
    assert!(
        cuts.len() == 100 && cuts[0] >= 110 * SECOND && many.now < 135 * SECOND,
        "{cuts:?}, over at {:?}",
        many.now
    );

    let mut empty = world();
    empty.drain.hurry(Mono::default(), SENT_FOR);
    run(&mut empty, None);
    assert!(empty.now < 15 * SECOND, "{:?}", empty.now);
}

#[test]
fn a_pulled_camera_changes_hands_at_once_and_one_that_publishes_is_cut_after_it() {
    let world = cameras::World::new(DrainSettings::default()).camera("pulled", CameraSource::Pulled, Some(5));
    let mut world = world.camera("pushed", CameraSource::Pushed, Some(5));
    world.newcomers_until = Some(Mono(SENT_FOR));
    let mut cuts = Vec::new();
    loop {
        let actions = world.look();
        let cut =
            |action: &Action| if let Action::Disconnect { session } = action { Some(session.clone()) } else { None };
        cuts.extend(actions.iter().filter_map(cut).map(|session| (session, world.now)));
        if actions.iter().any(|action| matches!(action, Action::Ended(_))) {
            break;
        }
        assert!(!world.cameras["pulled"].here || world.now < 10 * SECOND, "{:?}", world.now);
        assert!(world.now < SENT_FOR * 2, "{:?}", world.drain.view(Mono(world.now)));
    }
    assert!(matches!(&cuts[..], [(session, at)] if session == "publisher pushed 0" && *at >= SENT_FOR), "{cuts:?}");
}
