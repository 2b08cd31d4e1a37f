//! Tests when a load balancer that has stopped polling is reported as a problem, and when it is
//! not.

use mtxfleet_wire::BalancerState;

use super::*;
use crate::effect::BackendState;

#[test]
fn stopped_balancer_and_unpolled_node_are_reported() {
    let mut world = world();
    let poll_for = |world: &mut World, seconds: u64, fleet: &[Peer]| {
        for _ in 0..seconds {
            world.is_polled(BackendState::Ready { weight: 100 });
            advance(world, 1, fleet);
        }
    };
    poll_for(&mut world, 60, &fleet());
    assert_eq!(reported(&health(&world)), []);

    advance(&mut world, 17, &fleet());
    assert_eq!(reported(&health(&world)), [("balancer_silent", vec!["me"])]);
    poll_for(
        &mut world,
        7,
        &fleet_with("d", |load| load.balancers = Some(0)),
    );
    assert_eq!(reported(&health(&world)), [("balancer_silent", vec!["d"])]);
}

/// Lets the named balancers poll for `seconds`, then returns the detail text of each reported
/// problem.
fn poll_from(world: &mut World, seconds: u64, balancers: &[&str]) -> Vec<String> {
    for _ in 0..seconds {
        for name in balancers {
            let poller = format!("{name}/distribution_rtsp/me");
            world.apply(Event::BalancerPolled {
                poller,
                state: BackendState::Up { weight: 100 },
            });
        }
        advance(world, 1, &fleet());
    }

    health(world)
        .problems
        .into_iter()
        .map(|problem| problem.concerns[0].why.clone())
        .collect()
}

#[test]
fn stopped_balancer_is_reported_until_it_expires_or_is_forgotten() {
    let mut world = world();
    let silent = ["no polls from lb-2"];
    assert_eq!(
        poll_from(&mut world, 200, &["lb-1", "lb-2"]),
        [] as [&str; 0]
    );
    assert_eq!(poll_from(&mut world, 60, &["lb-1"]), silent);
    assert_eq!(
        poll_from(&mut world, 180, &["lb-1"]),
        [] as [&str; 0],
        "a balancer is reported for as long as it had been polling"
    );

    poll_from(&mut world, 200, &["lb-1", "lb-2"]);
    assert_eq!(poll_from(&mut world, 60, &["lb-1"]), silent);
    world.apply(Event::ForgetRequested {
        stream: StreamName::new("lb-2").expect("valid"),
    });
    assert_eq!(poll_from(&mut world, 10, &["lb-1"]), [] as [&str; 0]);
}

#[test]
fn replaced_balancer_is_reported_only_after_a_long_overlap() {
    for (both, missed) in [(120, &[] as &[&str]), (700, &["no polls from lb-1"])] {
        let mut world = world();
        poll_from(&mut world, 100, &["lb-1"]);
        assert_eq!(
            poll_from(&mut world, both, &["lb-1", "lb-2"]),
            [] as [&str; 0]
        );
        assert_eq!(
            poll_from(&mut world, 30, &["lb-2"]),
            missed,
            "after {both} s side by side"
        );
    }
}

#[test]
fn stray_connection_does_not_count_as_a_balancer() {
    let mut world = world();
    let unpolled_fleet = fleet_with("d", |load| load.balancers = Some(0));
    for _ in 0..3 {
        world.apply(Event::BalancerPolled {
            poller: "10.0.0.9".into(),
            state: BackendState::Up { weight: 100 },
        });
        advance(&mut world, 20, &unpolled_fleet);
        assert_eq!(reported(&health(&world)), []);
    }
}

#[test]
fn dead_balancer_is_reported_once_within_15_seconds_and_a_drained_one_never() {
    for (seconds, state, expected) in [
        (
            5,
            BalancerState::Serving,
            vec![("balancer_down", vec!["lb-2"])],
        ),
        (
            200,
            BalancerState::Serving,
            vec![("balancer_down", vec!["lb-2"])],
        ),
        (200, BalancerState::Drained, vec![]),
    ] {
        let mut world = world();
        for _ in 0..seconds {
            world.apply(Event::BalancerReported {
                poller: "lb-2/rtsp/me".into(),
                state,
            });
            poll_from(&mut world, 1, &["lb-1", "lb-2"]);
        }

        for silent_for in [12, 30] {
            poll_from(&mut world, silent_for, &["lb-1"]);
            assert_eq!(
                reported(&health(&world)),
                expected,
                "{state} for {seconds} s"
            );
        }
    }
}
