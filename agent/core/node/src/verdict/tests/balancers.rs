//! Tests when a load balancer that has stopped polling is reported as a problem, and when it is not.

use super::*;
use crate::effect::BalancerWord;

#[test]
fn a_balancer_that_asks_no_more_is_told_and_so_is_a_node_that_none_asks_beside_others() {
    let mut world = world();
    let asks = |world: &mut World, seconds: u64, fleet: &[Peer]| {
        for _ in 0..seconds {
            world.is_polled(BalancerWord::Ready { weight: 100 });
            pass(world, 1, fleet);
        }
    };
    asks(&mut world, 60, &fleet());
    assert_eq!(told(&verdict(&world)), []);
    pass(&mut world, 17, &fleet());
    assert_eq!(told(&verdict(&world)), [("balancer_silent", vec!["me"])]);
    asks(&mut world, 7, &with("d", |load| load.balancers = Some(0)));
    assert_eq!(told(&verdict(&world)), [("balancer_silent", vec!["d"])]);
}

/// Lets the named balancers poll for `seconds`, then returns the detail text of each reported problem.
fn ask(world: &mut World, seconds: u64, balancers: &[&str]) -> Vec<String> {
    for _ in 0..seconds {
        for name in balancers {
            let who = format!("{name}/distribution_rtsp/me");
            world.apply(Event::BalancerPolled { who, word: BalancerWord::Up { weight: 100 } });
        }
        pass(world, 1, &fleet());
    }
    verdict(world).problems.into_iter().map(|problem| problem.concerns[0].why.clone()).collect()
}

#[test]
fn one_of_two_balancers_that_asks_no_more_is_missed_for_a_while_or_until_it_is_forgotten() {
    let mut world = world();
    let silent = ["no polls from lb-2"];
    assert_eq!(ask(&mut world, 200, &["lb-1", "lb-2"]), [] as [&str; 0]);
    assert_eq!(ask(&mut world, 60, &["lb-1"]), silent);
    assert_eq!(ask(&mut world, 180, &["lb-1"]), [] as [&str; 0], "a balancer is reported for as long as it had been polling");
    ask(&mut world, 200, &["lb-1", "lb-2"]);
    assert_eq!(ask(&mut world, 60, &["lb-1"]), silent);
    world.apply(Event::ForgetOrdered { stream: StreamName::new("lb-2").expect("valid") });
    assert_eq!(ask(&mut world, 10, &["lb-1"]), [] as [&str; 0]);
}

#[test]
fn a_balancer_that_a_later_one_replaced_is_not_missed_unless_both_had_asked_for_long() {
    for (both, missed) in [(120, &[] as &[&str]), (700, &["no polls from lb-1"])] {
        let mut world = world();
        ask(&mut world, 100, &["lb-1"]);
        assert_eq!(ask(&mut world, both, &["lb-1", "lb-2"]), [] as [&str; 0]);
        assert_eq!(ask(&mut world, 30, &["lb-2"]), missed, "after {both} s side by side");
    }
}

#[test]
fn one_connection_to_the_balancers_port_makes_nobody_miss_a_balancer() {
    let mut world = world();
    let nobody_is_asked = with("d", |load| load.balancers = Some(0));
    for _ in 0..3 {
        world.apply(Event::BalancerPolled { who: "10.0.0.9".into(), word: BalancerWord::Up { weight: 100 } });
        pass(&mut world, 20, &nobody_is_asked);
        assert_eq!(told(&verdict(&world)), []);
    }
}
