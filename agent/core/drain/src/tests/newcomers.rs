//! Tests drains behind a load balancer that keeps routing new connections to the node for two
//! minutes.

use std::time::Duration;

use mtxfleet_wire::{CameraSource, DrainRecord, Mono};

use super::cameras;
use super::world::{Behavior, World};
use crate::{Action, DrainSettings, Reader};

const SECOND: Duration = Duration::from_secs(1);
const ROUTING_DELAY: Duration = Duration::from_secs(120);

fn clients(kind: &str, count: usize) -> Vec<Reader> {
    (0..count)
        .map(|n| Reader {
            session: format!("{kind}-{n}"),
            stream: "cam1".into(),
        })
        .collect()
}

fn world() -> World {
    let mut world =
        World::new(DrainSettings::default()).with_worker("cam1", Behavior::Moves { after: 1 });
    world.new_clients_until = Some(Mono(ROUTING_DELAY));
    world
}

/// Runs the drain. Returns when the worker moved, when each session was disconnected, and the
/// record.
fn run(
    world: &mut World,
    mut restarts_at: Option<Duration>,
) -> (Duration, Vec<Duration>, DrainRecord) {
    let mut moved = None;
    let mut cuts = Vec::new();
    loop {
        if restarts_at.take_if(|at| *at <= world.now).is_some() {
            world.restart_agent(SECOND);
            // The restarted agent has not yet asked its cloud provider how long load balancers will
            // keep sending new clients.
            world.new_clients_until = None;
        }

        let actions = world.poll();
        if world.workers.is_empty() {
            moved.get_or_insert(world.now);
        }

        for action in actions {
            match action {
                Action::Disconnect { .. } => cuts.push(world.now),
                Action::Ended(record) => {
                    return (moved.expect("the worker has moved"), cuts, record);
                }
                _ => {}
            }
        }

        assert!(
            world.now < ROUTING_DELAY * 3,
            "{:?}",
            world.drain.view(Mono(world.now))
        );
    }
}

#[test]
fn workers_move_immediately_and_other_clients_wait_until_routing_stops() {
    for restarts_at in [None, Some(50 * SECOND)] {
        let mut world = world();
        world.readers = clients("reader", 3);
        world.viewers = clients("viewer", 3);
        let (moved, cuts, record) = run(&mut world, restarts_at);
        assert!(moved < 10 * SECOND, "{moved:?}");
        assert!(cuts.len() == 6 && cuts[0] >= ROUTING_DELAY, "{cuts:?}");
        assert!(
            record.phases.iter().all(|phase| !phase.timed_out),
            "{record:#?}"
        );
    }
}

#[test]
fn spot_instance_disconnects_viewers_late_and_skips_the_wait_when_empty() {
    let mut spot = world();
    spot.drain.limit_time(Mono::default(), ROUTING_DELAY);
    spot.viewers = clients("viewer", 3);
    let (moved, cuts, _) = run(&mut spot, None);
    assert!(moved < 10 * SECOND, "{moved:?}");
    assert!(
        cuts.len() == 3 && cuts[0] >= 90 * SECOND && spot.now < 115 * SECOND,
        "{cuts:?}, over at {:?}",
        spot.now
    );

    // Disconnects start just as late when there are more viewers than the configured rate can
    // handle in time.
    let mut many = world();
    many.drain.settings.disconnects_per_second = 1.0;
    many.drain.limit_time(Mono::default(), 140 * SECOND);
    many.viewers = clients("viewer", 100);

    let (_, cuts, _) = run(&mut many, None);
    assert!(
        cuts.len() == 100 && cuts[0] >= 110 * SECOND && many.now < 135 * SECOND,
        "{cuts:?}, over at {:?}",
        many.now
    );

    let mut empty = world();
    empty.drain.limit_time(Mono::default(), ROUTING_DELAY);
    run(&mut empty, None);
    assert!(empty.now < 15 * SECOND, "{:?}", empty.now);
}

#[test]
fn pulled_camera_moves_immediately_and_publisher_waits_until_routing_stops() {
    let world = cameras::World::new(DrainSettings::default()).camera(
        "pulled",
        CameraSource::Pulled,
        Some(5),
    );
    let mut world = world.camera("pushed", CameraSource::Pushed, Some(5));
    world.new_clients_until = Some(Mono(ROUTING_DELAY));

    let mut cuts = Vec::new();
    loop {
        let actions = world.poll();
        let cut = |action: &Action| {
            if let Action::Disconnect { session } = action {
                Some(session.clone())
            } else {
                None
            }
        };
        cuts.extend(
            actions
                .iter()
                .filter_map(cut)
                .map(|session| (session, world.now)),
        );

        if actions
            .iter()
            .any(|action| matches!(action, Action::Ended(_)))
        {
            break;
        }

        assert!(
            !world.cameras["pulled"].here || world.now < 17 * SECOND,
            "{:?}",
            world.now
        );
        assert!(
            world.now < ROUTING_DELAY * 2,
            "{:?}",
            world.drain.view(Mono(world.now))
        );
    }

    assert!(
        matches!(&cuts[..], [(session, at)] if session == "publisher pushed 0" && *at >= ROUTING_DELAY),
        "{cuts:?}"
    );
}
