//! Tests which targets the modelled load balancers route to, and when they close connections.

use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::aws_cloud::targets::{BalancerKind, TargetGroup, TargetGroups};

fn at(seconds: u64) -> Mono {
    Mono(Duration::from_secs(seconds))
}

/// Returns two healthy targets, the first of which started draining at 100 s.
fn draining(kind: BalancerKind) -> TargetGroups {
    let mut group = TargetGroup::new("rtsp", kind, 8554);
    group.register("i-1", None, at(0));
    group.register("i-2", None, at(0));
    let mut groups = TargetGroups::default();
    groups.0.insert("arn".to_owned(), group);
    groups.pass_time(at(100));
    groups
        .0
        .get_mut("arn")
        .expect("it exists")
        .deregister("i-1", None, at(100));
    groups
}

fn receivers(groups: &TargetGroups, now: u64) -> Vec<&str> {
    groups.0["arn"]
        .receivers(at(now))
        .iter()
        .map(|target| target.instance.as_str())
        .collect()
}

#[test]
fn only_an_nlb_routes_to_a_draining_target_for_two_minutes() {
    let nlb = draining(BalancerKind::Network);
    let alb = draining(BalancerKind::Application);
    assert_eq!(receivers(&nlb, 219), ["i-1", "i-2"]);
    assert_eq!(receivers(&nlb, 220), ["i-2"]);
    assert_eq!(receivers(&alb, 100), ["i-2"]);

    // A Network Load Balancer keeps routing to a deregistered target for two minutes, even if the
    // deregistration delay is shorter.
    for kind in [BalancerKind::Network, BalancerKind::Application] {
        let mut short = TargetGroup {
            deregistration_delay: Duration::from_secs(10),
            ..TargetGroup::new("a", kind, 8554)
        };
        ["i-1", "i-2"]
            .iter()
            .for_each(|id| short.register(id, None, at(0)));

        let mut groups = TargetGroups([("arn".to_owned(), short)].into());
        groups.pass_time(at(100));
        groups
            .0
            .get_mut("arn")
            .expect("it exists")
            .deregister("i-1", None, at(100));
        groups.pass_time(at(150));
        assert_eq!(groups.0["arn"].targets.len(), 1);
        assert_eq!(
            receivers(&groups, 150).len(),
            if kind == BalancerKind::Network { 2 } else { 1 }
        );
        assert_eq!(receivers(&groups, 220), ["i-2"]);
    }
}

#[test]
fn nlb_keeps_connections_after_the_delay_unless_the_target_is_unhealthy() {
    let mut nlb = draining(BalancerKind::Network);
    let group = nlb.0.get_mut("arn").expect("it exists");
    assert!(group.keeps_connections("i-1"));

    group.set_health("i-1", false);
    assert!(
        !group.keeps_connections("i-1"),
        "a draining target that turns unhealthy loses its connections"
    );
    assert_eq!(receivers(&nlb, 101), ["i-2"]);

    let group = nlb.0.get_mut("arn").expect("it exists");
    group.cuts_unhealthy = false;
    assert!(group.keeps_connections("i-1"));

    nlb.pass_time(at(400));
    let group = nlb.0.get_mut("arn").expect("it exists");
    assert_eq!(
        (group.targets.len(), group.keeps_connections("i-1")),
        (1, true)
    );
    group.cuts_drained = true;
    assert!(!group.keeps_connections("i-1"));
}

#[test]
fn all_targets_are_used_when_none_is_healthy() {
    let mut nlb = draining(BalancerKind::Network);
    let group = nlb.0.get_mut("arn").expect("it exists");
    group.register("i-3", None, at(101));
    group.set_health("i-2", false);
    assert_eq!(receivers(&nlb, 102), ["i-2", "i-3"]);
}
