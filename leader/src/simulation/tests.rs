//! Tests the simulation's accounting, the clairvoyant lower bound, and how the engine compares with
//! other autoscalers.

use std::time::Duration;

use super::frontier::{Frontier, Point, RESERVES, TARGETS, sweep, with_reserve};
use super::rules::{Fixed, Hpa, Own, TargetTracking};
use super::trace::{MONDAY, STEP};
use super::*;
use crate::distribution_orchestrator;
use crate::engine::{Engine, Metric, Policy};

fn world(lead: u64) -> World {
    let seconds = Duration::from_secs;
    World {
        lead: seconds(lead),
        lag: seconds(5),
        drain: seconds(60),
        per_node: 100.0,
        bandwidth_per_node: 8e8,
        viewing_time: Some(Duration::ZERO),
        min: 2,
        max: 20,
    }
}

fn policy(world: &World) -> Policy {
    let mut policy = distribution_orchestrator::policy();
    policy.metrics.retain(|rule| rule.metric == Metric::Readers);
    policy.cpu_limit = None;
    policy.lead.assumed = world.lead;
    policy.lead.lag = world.lag;
    policy
}

fn own(policy: Policy) -> Own {
    Own::new(Engine::new(policy).expect("good"))
}

#[test]
fn generated_weeks_are_independent_and_span_a_tenfold_range() {
    let two = Trace::weeks(7, 2..=2, 800.0);
    let both = Trace::weeks(7, 1..=2, 800.0);
    assert_eq!(
        both.readers.values[two.readers.values.len()..],
        two.readers.values[..]
    );
    assert_ne!(
        both.readers.values[..two.readers.values.len()],
        two.readers.values[..]
    );
    assert_ne!(Trace::weeks(8, 2..=2, 800.0).readers, two.readers);
    let night = two.readers.values.iter().copied().fold(f64::MAX, f64::min);

    assert!(two.peak() / night > 8.0, "from {night} to {}", two.peak());
}

#[test]
fn a_launched_node_serves_after_the_lead_and_is_paid_from_its_launch() {
    struct Once;
    impl Rule for Once {
        fn decide(&mut self, now: Mono, _: Sample) -> Resize {
            Resize {
                launch: u32::from(now == Mono(STEP)),
                ..Resize::default()
            }
        }
    }

    let trace = Trace::from_readers(vec![250.0; 10]);
    let outcome = run_from(2, &trace, &world(20), &mut Once);
    assert_eq!(outcome.paid, [2, 3, 3, 3, 3, 3, 3, 3, 3, 3]);
    assert_eq!(outcome.serving, [2, 2, 2, 2, 2, 3, 3, 3, 3, 3]);
    assert_eq!(outcome.over_seconds, 25.0);
    assert!((outcome.over_viewer_seconds - 5.0 * 5.0 * 50.0).abs() < 1e-6);
    assert!((outcome.node_hours - 29.0 * 5.0 / 3600.0).abs() < 1e-12);
}

#[test]
fn clairvoyant_is_the_cheapest_without_overload() {
    let trace = Trace::weeks(3, 1..=1, 800.0);
    for lead in [20, 300] {
        let world = world(lead);
        let bound = clairvoyant::run(&trace, &world);
        assert_eq!(bound.over_seconds, 0.0);

        let fixed = run_from(
            world.nodes_for(trace.peak() / world.per_node),
            &trace,
            &world,
            &mut Fixed,
        );
        let generous = run(
            &trace,
            &world,
            &mut own(Policy {
                headroom: 1.0,
                ..policy(&world)
            }),
        );

        for outcome in [&fixed, &generous] {
            assert!(outcome.node_hours > bound.node_hours, "lead {lead}");
        }
        assert_eq!(fixed.over_seconds, 0.0);
    }
}

#[test]
fn the_clairvoyant_pays_lead_and_drain_and_bridges_gaps_shorter_than_both() {
    let mut readers = vec![150.0; 100];
    readers[40..50].fill(250.0);
    readers[55..60].fill(250.0);
    let trace = Trace::from_readers(readers);
    let short = World {
        lead: STEP * 2,
        drain: STEP * 2,
        ..world(0)
    };
    let bridged = World {
        drain: STEP * 3,
        ..short
    };
    let third = |world: &World| {
        clairvoyant::run(&trace, world)
            .paid
            .iter()
            .filter(|paid| **paid == 3)
            .count()
    };

    assert_eq!(
        third(&short),
        15 + 2 * (2 + 2),
        "a gap of 5 steps costs more than a drain and a launch"
    );
    assert_eq!(third(&bridged), 15 + 5 + 2 + 3);
}

/// Checks that the engine is cheaper than the other autoscalers, as `docs/ref/benchmarks.md`
/// states, on one simulated week that was not used for tuning.
///
/// Only every `part`-th setting is tried, and `tolerance` allows for the resulting interpolation
/// error. The `frontier` benchmark covers more seeds, and nodes that start in 20 s.
fn assert_cheaper_than_peers(part: usize, tolerance: f64) {
    let trace = Trace::weeks(6, 4..=4, 800.0);
    let world = world(90);
    let few = |settings: &[f64]| settings.iter().copied().step_by(part).collect::<Vec<f64>>();
    let reserves = few(&RESERVES);
    let targets = few(&TARGETS);
    let own = sweep(("own", "reserve"), &reserves, &trace, &world, |reserve| {
        Box::new(own(with_reserve(&policy(&world), reserve)))
    });
    let hpa = sweep(("hpa", "target"), &targets, &trace, &world, |at| {
        Box::new(Hpa::new(at, world.min, world.max))
    });
    let aws = sweep(("aws", "target"), &targets, &trace, &world, |at| {
        Box::new(TargetTracking::new(at, world.min, world.max))
    });

    for peer in [&hpa, &aws] {
        let compared = own.against(peer);
        let wrong: Vec<&Point> = compared
            .iter()
            .filter(|point| point.cost >= 1.0 + tolerance)
            .collect();
        assert!(wrong.is_empty(), "{}: {wrong:?}", peer.name);
        assert!(compared.len() >= 40 / part, "{}: {compared:?}", peer.name);
    }
}

#[test]
fn engine_is_cheaper_than_other_autoscalers() {
    assert_cheaper_than_peers(8, 0.01);
}

mod soak {
    #[test]
    fn engine_is_cheaper_than_other_autoscalers_at_every_point() {
        super::assert_cheaper_than_peers(1, 0.0);
    }
}

#[test]
fn frontier_interpolates_but_does_not_extrapolate() {
    let point = |setting, cost, over| Point {
        setting,
        cost,
        over,
    };
    let points = vec![
        point(0.0, 1.0, 1e-2),
        point(1.0, 2.0, 1e-4),
        point(2.0, 3.0, 1e-3),
    ];
    let frontier = Frontier {
        name: "x",
        setting: "s",
        points,
    };
    let at = frontier
        .at(1e-3)
        .expect("between the first two points; the third is dominated");

    assert!(
        (at.cost - 1.5).abs() < 1e-9 && (at.setting - 0.5).abs() < 1e-9,
        "{at:?}"
    );
    assert_eq!(frontier.at(1e-5), None);
    assert_eq!(frontier.at(0.5), None);
}

#[test]
fn mean_of_frontiers_requires_identical_settings() {
    let point = |setting, cost, over| Point {
        setting,
        cost,
        over,
    };
    let of = |points| Frontier {
        name: "x",
        setting: "s",
        points,
    };
    let two = [
        of(vec![point(1.0, 1.0, 0.5), point(2.0, 2.0, 0.0)]),
        of(vec![point(1.0, 3.0, 0.0), point(2.0, 4.0, 0.0)]),
    ];

    assert_eq!(
        Frontier::mean(&two),
        Some(of(vec![point(1.0, 2.0, 0.25), point(2.0, 3.0, 0.0)]))
    );
    assert_eq!(
        Frontier::mean(&[two[0].clone(), of(vec![point(1.0, 1.0, 0.5)])]),
        None
    );
    assert_eq!(Frontier::mean(&[]), None);
}

#[test]
fn frontiers_are_compared_at_undominated_points() {
    let point = |setting, cost, over| Point {
        setting,
        cost,
        over,
    };
    let own = Frontier {
        name: "x",
        setting: "s",
        points: vec![point(0.0, 1.0, 1e-2), point(1.0, 2.0, 1e-4)],
    };
    let points = vec![
        point(7.0, 3.0, 1e-3),
        point(8.0, 3.5, 2e-3),
        point(9.0, 1.9, 1e-1),
    ];
    let compared = own.against(&Frontier {
        name: "y",
        setting: "t",
        points,
    });

    assert_eq!(
        compared.len(),
        2,
        "7 dominates 8, and 9 is outside the swept range: {compared:?}"
    );
    assert!(
        (compared[0].cost - 0.5).abs() < 1e-9 && compared[0].setting == 7.0,
        "{compared:?}"
    );

    let between = 1.9 + (3.0 - 1.9) / 2.0;
    assert!(
        (compared[1].cost - 1.0 / between).abs() < 1e-9 && compared[1].setting == 0.0,
        "ours: {compared:?}"
    );
}

/// Builds a trace from (readers, bandwidth, CPU) lines that are 400 s apart.
fn with_columns(lines: &[(&str, &str, &str)]) -> Trace {
    let line = |(at, (readers, bandwidth, cpu)): (usize, &(&str, &str, &str))| {
        format!("{},{readers},{bandwidth},{cpu}\n", at * 400)
    };
    Trace::from_csv(&lines.iter().enumerate().map(line).collect::<String>()).expect("good")
}

#[test]
fn autoscalers_shrink_only_while_all_metrics_are_known() {
    let blank = with_columns(&[
        ("600", "1e9", "1"),
        ("", "1e8", "1"),
        ("100", "", "1"),
        ("100", "1e8", ""),
        ("", "", ""),
    ]);
    let known = with_columns(&[
        ("600", "1e9", "1"),
        ("100", "1e8", "1"),
        ("100", "1e8", "1"),
        ("100", "1e8", "1"),
        ("100", "1e8", "1"),
    ]);

    let world = world(90);
    let all = Policy {
        metrics: distribution_orchestrator::policy().metrics,
        cpu_limit: Some(0.8),
        ..policy(&world)
    };
    let rules = || -> [Box<dyn Rule>; 3] {
        [
            Box::new(own(all.clone())),
            Box::new(Hpa::new(0.7, 2, 20)),
            Box::new(TargetTracking::new(0.7, 2, 20)),
        ]
    };

    for (at, mut rule) in rules().into_iter().enumerate() {
        // All autoscalers see every metric of the trace's first line. From the second line on, at
        // least one metric is always missing.
        let from = 400 / 5 + 1;
        let drains = |outcome: &Outcome| {
            outcome.serving[from..]
                .windows(2)
                .any(|two| two[1] < two[0])
        };
        assert!(
            !drains(&run_from(10, &blank, &world, rule.as_mut())),
            "rule {at} shrinks on a blank"
        );
    }

    for (at, mut rule) in rules().into_iter().enumerate() {
        assert!(
            run_from(10, &known, &world, rule.as_mut()).drains > 0,
            "rule {at} never shrinks"
        );
    }
}

#[test]
fn bandwidth_and_cpu_also_drive_scaling() {
    let lines =
        |bandwidth: &'static str, cpu: &'static str| with_columns(&[("100", bandwidth, cpu); 4]);
    let world = world(20);
    let all = Policy {
        metrics: distribution_orchestrator::policy().metrics,
        cpu_limit: Some(0.8),
        spare: 0.0,
        ..policy(&world)
    };
    for (bandwidth, cpu, nodes) in [("1e8", "0.5", 2), ("4e9", "0.5", 5), ("1e8", "3.9", 5)] {
        let trace = lines(bandwidth, cpu);
        let outcome = run_from(2, &trace, &world, &mut own(all.clone()));
        assert_eq!(
            outcome.serving.last(),
            Some(&nodes),
            "{bandwidth} bit/s and {cpu} nodes of CPU"
        );
        assert_eq!(
            outcome.over_seconds > 0.0,
            nodes > 2,
            "load beyond two nodes is over capacity until the cluster grows"
        );
    }
}

#[test]
fn ingestion_policy_keeps_a_camera_week_within_capacity() {
    let world = World {
        per_node: 50.0,
        min: 1,
        max: 10,
        ..world(90)
    };
    let trace = Trace::cameras(1, 1..=1, 300.0);
    assert!(trace.peak() > 290.0 && trace.readers.values[0] == 180.0);

    let mut policy = crate::ingestion_orchestrator::policy();
    policy.metrics.retain(|rule| rule.metric == Metric::Cameras);
    policy.cpu_limit = None;
    let outcome = run(&trace, &world, &mut own(policy.clone()));
    assert_eq!(outcome.over_seconds, 0.0);

    let idle = run(
        &trace,
        &world,
        &mut own(Policy {
            dry_run: true,
            ..policy
        }),
    );
    assert_eq!((idle.launches, idle.drains), (0, 0));
    assert!(
        idle.over_seconds > 0.0,
        "a dry run decides and does nothing"
    );
}

#[test]
fn chart_can_be_drawn_for_any_trace() {
    for trace in [
        Trace::weeks(1, 1..=1, 50.0),
        Trace::from_readers(vec![0.0, 0.0]),
    ] {
        let world = world(90);
        let rows = vec![
            (
                "own".to_owned(),
                run(&trace, &world, &mut own(policy(&world))),
            ),
            (
                "fixed <&>".to_owned(),
                run_from(2, &trace, &world, &mut Fixed),
            ),
            ("clairvoyant".to_owned(), clairvoyant::run(&trace, &world)),
        ];

        let what = "a <test>";
        let unit = "readers";
        let comparison = Comparison {
            trace: &trace,
            world: &world,
            rows: &rows,
            frontiers: &[],
            what,
            unit,
        };
        let svg = chart::draw(&comparison);
        assert!(
            svg.starts_with("<svg")
                && svg.ends_with("</svg>\n")
                && !svg.contains("NaN")
                && !svg.contains("inf")
        );
        assert!(svg.contains("fixed &lt;&amp;&gt;"));
    }
}

#[test]
fn chart_shows_clock_hours_and_the_load_unit() {
    // The trace covers 36 hours from 17:00, and the peak is on the second day.
    let mut cameras = vec![1.0; 36 * 720];
    cameras[20 * 720] = 9.0;
    let trace = Trace {
        start: UnixMillis(MONDAY.0 + 17 * 3_600_000),
        ..Trace::from_readers(cameras)
    };
    let world = world(90);
    let rows: Vec<_> = ["own", "fixed", "clairvoyant"]
        .into_iter()
        .map(|name| (name.to_owned(), run_from(2, &trace, &world, &mut Fixed)))
        .collect();
    let what = "a test";
    let unit = "cameras";
    let svg = chart::draw(&Comparison {
        trace: &trace,
        world: &world,
        rows: &rows,
        frontiers: &[],
        what,
        unit,
    });

    let hours: Vec<&str> = svg
        .split('>')
        .filter_map(|part| part.strip_suffix(":00</text"))
        .collect();
    assert_eq!(hours, ["00", "04", "08", "12", "16", "20", "00"]);
    assert!(
        svg.contains("cameras per node") && !svg.contains("readers"),
        "{svg}"
    );
}

#[test]
fn new_nodes_relieve_a_full_one_only_as_its_clients_move_or_leave() {
    let seconds_until_relieved = |viewing_time| {
        let world = World {
            viewing_time,
            per_node: 50.0,
            ..world(90)
        };
        let mut overload = super::spread::Overload::default();
        let mut advance = |serving| overload.advance(&world, 2.9, serving, Duration::from_secs(1));
        advance(1);
        (1..1_000).find(|_| advance(4) == 0.0)
    };
    assert_eq!(seconds_until_relieved(None), Some(29));
    assert_eq!(
        seconds_until_relieved(Some(Duration::from_secs(600))),
        Some(639)
    );
}
