//! Golden scripts and property tests for the scaling engine and the plans that it produces.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, Role, RunId, Token, UnixMillis};
use proptest::prelude::*;

use super::*;
use crate::{
    Evaluation, Orchestrator, PlanMode, distribution_orchestrator, ingestion_orchestrator,
};

const PACE: Duration = Duration::from_secs(5);

/// Returns a policy that scales on readers only and has no forecast, so that expected sizes are
/// easy to compute.
fn plain() -> Policy {
    let mut policy = distribution_orchestrator::policy();
    policy.metrics.retain(|rule| rule.metric == Metric::Readers);
    policy.headroom = 0.0;
    policy.spare = 0.0;
    policy.up_window = Duration::from_secs(10);
    policy.lead.gain = 0.0;
    policy.lead.window = Duration::from_secs(120);
    policy.lead.noise = 2.0;
    policy.cpu_limit = None;
    policy.down_window = Duration::from_secs(60);
    policy
}

fn seen(serving: u32, readers: f64) -> Snapshot {
    Snapshot {
        serving,
        loads: [(
            Metric::Readers,
            Load {
                known: readers,
                ..Load::default()
            },
        )]
        .into(),
        ..Snapshot::default()
    }
}

/// Passes `snapshot` to the engine `times` times and returns the last decision.
fn feed(engine: &mut Engine, from: &mut u32, times: u32, snapshot: &Snapshot) -> Decision {
    let mut decide = || {
        *from += 1;
        engine.decide(Mono(PACE * *from), snapshot)
    };
    let mut last = decide();
    for _ in 1..times {
        last = decide();
    }
    last
}

/// Formats a scaling decision as the text that the tests compare with their expected output.
impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outcome {
            Outcome::Nothing => f.write_str("nothing")?,
            Outcome::Grow { cancel, launch } => {
                write!(f, "grow: {launch} launched, {cancel} cancelled")?
            }
            Outcome::Shrink { drain } => write!(f, "shrink: {drain} drained")?,
        }

        for (at, reason) in self.reasons.iter().enumerate() {
            write!(f, "{} {reason}", if at == 0 { ":" } else { ";" })?;
        }
        Ok(())
    }
}

/// Feeds each snapshot to a new engine the given number of times. Returns one line per snapshot,
/// with the last decision made for it.
fn script(policy: Policy, steps: &[(u32, Snapshot)]) -> String {
    let mut engine = Engine::new(policy).expect("good");
    let mut at = 0;
    let mut out = String::from("\n");
    for (times, snapshot) in steps {
        let decision = feed(&mut engine, &mut at, *times, snapshot);
        writeln!(out, "{:>4} s  {decision}", (PACE * at).as_secs()).expect("text");
    }
    out
}

#[test]
fn nodes_that_were_launched_for_a_crowd_keep_their_viewers_while_it_stays() {
    let mut engine = Engine::new(Policy {
        metrics: plain().metrics,
        cpu_limit: None,
        ..distribution_orchestrator::policy()
    })
    .unwrap();
    let (mut at, mut size) = (0, 2);
    for readers in (30..=280).step_by(10) {
        if let Outcome::Grow { launch, .. } =
            feed(&mut engine, &mut at, 1, &seen(size, readers.into())).outcome
        {
            size += launch;
        }
    }
    assert!(size > 4, "the forecast overshoots");

    let peak = seen(size, 280.0);
    let held = feed(&mut engine, &mut at, 30 * 12, &peak);
    assert!(
        matches!(held.reasons[0], Reason::CrowdStays { .. }),
        "{held}"
    );

    let after = |minutes: u32, seen: &Snapshot| {
        feed(&mut engine.clone(), &mut at.clone(), minutes * 12, seen).outcome
    };
    let shrink = Outcome::Shrink { drain: 1 };
    assert_eq!(after(5, &seen(size, 100.0)), Outcome::Nothing);
    assert_eq!(after(11, &seen(size, 100.0)), shrink);
    assert_eq!(after(91, &peak), shrink);
    assert_eq!(
        after(
            1,
            &Snapshot {
                expendable: 1,
                ..peak
            }
        ),
        shrink
    );
}

#[test]
fn golden_growth_and_shrinking_wait_for_their_windows() {
    let mut launching = seen(3, 450.0);
    launching.launching = 2;
    let mut draining = seen(4, 250.0);
    draining.draining = 1;
    draining.cancellable = 1;

    let mut back = draining.clone();
    back.loads.insert(
        Metric::Readers,
        Load {
            known: 520.0,
            ..Load::default()
        },
    );

    let text = script(
        plain(),
        &[
            (1, seen(3, 250.0)),
            (1, seen(3, 450.0)),
            (2, seen(3, 450.0)),
            (1, launching),
            (1, seen(5, 250.0)),
            (13, seen(5, 250.0)),
            (1, draining),
            (3, back),
        ],
    );

    let golden = "
   5 s  nothing: the current 3 nodes match the load; 250 readers need 3 nodes
  10 s  nothing: waiting 5 s more for the scale-up window; 450 readers need 5 nodes
  20 s  grow: 2 launched, 0 cancelled: 450 readers need 5 nodes
  25 s  nothing: the current 5 nodes match the load; 450 readers need 5 nodes
  30 s  nothing: waiting 35 s more for the scale-down window; 250 readers need 3 nodes
  95 s  shrink: 1 drained: 250 readers need 3 nodes
 100 s  nothing: 1 node is draining; 250 readers need 3 nodes
 115 s  grow: 1 launched, 1 cancelled: 1 drain cancelled because the load rose again; 520 readers need 6 nodes
";
    assert_eq!(text, golden);
}

#[test]
fn golden_missing_metrics_prevent_shrinking() {
    let silent = |serving, known, missing| Snapshot {
        loads: [(
            Metric::Readers,
            Load {
                known,
                missing,
                ..Load::default()
            },
        )]
        .into(),
        ..seen(serving, 0.0)
    };

    let text = script(
        plain(),
        &[
            (20, silent(4, 0.0, 4)),
            (20, silent(4, 100.0, 1)),
            (4, silent(4, 450.0, 1)),
            (13, seen(4, 150.0)),
        ],
    );
    let golden = "
 100 s  nothing: not scaling down: 4 nodes do not report their readers; 0 readers need 0 nodes
 200 s  nothing: not scaling down: 1 node does not report its readers; 100 readers need 1 node
 220 s  grow: 1 launched, 0 cancelled: 450 readers need 5 nodes
 285 s  shrink: 1 drained: 150 readers need 2 nodes
";

    assert_eq!(text, golden);
}

#[test]
fn unknown_reason_from_a_newer_version_is_accepted() {
    let read = serde_json::from_str(r#"{"is":"of_a_later_version","nodes":1}"#);
    assert_eq!(read.ok(), Some(Reason::Unknown));
}

#[test]
fn one_missing_sample_does_not_restart_the_window() {
    let blink = Snapshot {
        loads: [(
            Metric::Readers,
            Load {
                known: 100.0,
                missing: 1,
                ..Load::default()
            },
        )]
        .into(),
        ..seen(4, 0.0)
    };

    let text = script(
        plain(),
        &[(6, seen(4, 150.0)), (1, blink), (7, seen(4, 150.0))],
    );
    let golden = "
  30 s  nothing: waiting 35 s more for the scale-down window; 150 readers need 2 nodes
  35 s  nothing: not scaling down: 1 node does not report its readers; 100 readers need 1 node
  70 s  shrink: 1 drained: 150 readers need 2 nodes
";
    assert_eq!(text, golden);
}

#[test]
fn golden_high_cpu_adds_20_percent_and_blocks_shrinking() {
    let policy = Policy {
        cpu_limit: Some(0.8),
        ..plain()
    };
    let with_cpu = |serving, readers, cpu| Snapshot {
        cpu,
        ..seen(serving, readers)
    };
    let mut launched = with_cpu(10, 1000.0, Some(0.9));
    launched.launching = 2;

    let text = script(
        policy,
        &[
            (2, with_cpu(10, 1000.0, Some(0.9))),
            (1, with_cpu(10, 1000.0, Some(0.9))),
            (3, launched),
            (13, with_cpu(10, 850.0, Some(0.75))),
            (13, with_cpu(10, 850.0, None)),
            (13, with_cpu(10, 850.0, Some(0.1))),
        ],
    );
    let golden = "
  10 s  nothing: the current 10 nodes match the load; 1000 readers need 10 nodes
  15 s  grow: 2 launched, 0 cancelled: CPU usage is 90 %, above the limit of 80 %; adding 20 % more nodes; 1000 readers need 10 nodes
  30 s  nothing: waiting 35 s more for the scale-down window; 1000 readers need 10 nodes
  95 s  nothing: CPU usage of the remaining nodes would be 89 %, above the limit of 80 %; 850 readers need 9 nodes
 160 s  nothing: not scaling down: a node does not report its CPU usage; 850 readers need 9 nodes
 225 s  shrink: 1 drained: 850 readers need 9 nodes
";

    assert_eq!(text, golden);
}

#[test]
fn golden_schedule_raises_the_minimum_and_blocks_shrinking() {
    let hour = |hours: u64| UnixMillis(hours * 3_600_000);
    let match_day = Schedule {
        name: "match day".into(),
        // 1 January 1970 was a Thursday.
        cron: "0 18 * * thu".into(),
        time_zone: "UTC".into(),
        lasts: Duration::from_secs(4 * 3_600),
        min: Some(6),
        spare: Some(2.0),
        inhibit_scale_down: true,
        ..Schedule::default()
    };

    let at = |wall, serving, readers| Snapshot {
        wall,
        ..seen(serving, readers)
    };
    let text = script(
        Policy {
            schedules: vec![match_day],
            ..plain()
        },
        &[
            (13, at(hour(17), 3, 250.0)),
            (1, at(hour(18), 3, 250.0)),
            (3, at(hour(18), 6, 450.0)),
            (13, at(hour(21), 9, 450.0)),
            (1, at(hour(22), 9, 450.0)),
        ],
    );

    let golden = "
  65 s  nothing: the current 3 nodes match the load; 250 readers need 3 nodes
  70 s  grow: 3 launched, 0 cancelled: below the minimum of 6; 250 readers need 3 nodes; schedule match day sets 6 to 20 nodes, 2 spare
  85 s  grow: 1 launched, 0 cancelled: 450 readers, after growing by 0.85 per second, need 5 nodes; schedule match day sets 6 to 20 nodes, 2 spare
 150 s  nothing: schedule match day prevents scaling down; 450 readers, after growing by 1.60 per second, need 5 nodes; schedule match day sets 6 to 20 nodes, 2 spare
 155 s  shrink: 1 drained: 450 readers, after growing by 1.46 per second, need 5 nodes
";
    assert_eq!(text, golden);
}

#[test]
fn forecast_covers_growth_within_the_lead_time() {
    let mut policy = plain();
    policy.lead.gain = 1.0;
    let mut engine = Engine::new(policy).expect("good");
    let mut decision = None;
    for at in 0..30_u32 {
        // The load grows by 1 reader per second, so the forecast 92 s ahead adds 92 readers.
        decision = Some(engine.decide(Mono(PACE * at), &seen(3, 50.0 + f64::from(at) * 5.0)));
    }

    let decision = decision.expect("some");
    assert_eq!(
        decision.wanted, 3,
        "195 readers now, 287 when a node would be ready: {decision}"
    );
}

/// Runs the engine twice a second, as an orchestrator does, for `count` seconds. `readers` maps the
/// elapsed seconds to the load.
fn seconds(
    engine: &mut Engine,
    from: u32,
    count: u32,
    readers: impl Fn(f64) -> f64,
) -> Vec<Decision> {
    let half = Duration::from_millis(500);
    (0..count * 2)
        .map(|at| {
            engine.decide(
                Mono(half * (from * 2 + at)),
                &seen(5, readers(f64::from(at) / 2.0)),
            )
        })
        .collect()
}

#[test]
fn reconnecting_readers_do_not_count_as_growth() {
    let mut policy = distribution_orchestrator::policy();
    policy.metrics.retain(|rule| rule.metric == Metric::Readers);
    policy.cpu_limit = None;
    let mut engine = Engine::new(policy).expect("good");
    assert!(engine.policy().lead.gain > 0.0, "the forecast is enabled");

    seconds(&mut engine, 0, 60, |_| 400.0);
    // Half of the readers disconnect and return within 20 s.
    let back = |after: f64| 200.0 + 200.0 * ((after - 8.0) / 12.0).clamp(0.0, 1.0);
    let decisions = seconds(&mut engine, 60, 90, back);
    let most = decisions
        .iter()
        .max_by_key(|decision| decision.wanted)
        .expect("some");
    assert!(most.wanted <= 5, "{most}");
}

#[test]
fn ramp_counts_as_growth_but_a_handover_spike_does_not() {
    let mut policy = distribution_orchestrator::policy();
    policy.metrics.retain(|rule| rule.metric == Metric::Readers);
    policy.cpu_limit = None;
    let wanted = |before: f64, readers: fn(f64) -> f64| {
        let mut engine = Engine::new(policy.clone()).expect("good");
        seconds(&mut engine, 0, 60, |_| before);
        let decisions = seconds(&mut engine, 60, 60, readers);
        decisions.iter().map(|decision| decision.wanted).max()
    };
    let twice = wanted(300.0, |after| {
        if (9.0..12.0).contains(&after) {
            350.0
        } else {
            300.0
        }
    });

    assert_eq!(twice, wanted(350.0, |_| 350.0));
    let ramp = wanted(300.0, |after| 300.0 + 2.0 * after);
    assert!(
        ramp > wanted(420.0, |_| 420.0),
        "growth within the lead time counts"
    );
}

#[test]
fn new_viewers_cancel_a_drain_but_moving_viewers_do_not() {
    let wanted = |newcomers: f64| {
        let mut engine = Engine::new(Policy {
            up_window: Duration::from_secs(2),
            ..plain()
        })
        .expect("good");
        seconds(&mut engine, 0, 60, |_| 300.0);

        let decide = |after: u32| {
            // After 5 s, ten players per second move off the draining node. Each keeps its old
            // session for another 30 s.
            let came = (10 * after.saturating_sub(5)).min(80);
            let left = (10 * after.saturating_sub(35)).min(80);
            let drains = 80.0 - f64::from(left);
            let serve = 220.0 + f64::from(came) + newcomers * f64::from(after);
            let load = Load {
                known: serve + drains,
                draining: drains,
                ..Load::default()
            };
            let seen = Snapshot {
                draining: 1,
                cancellable: 1,
                loads: [(Metric::Readers, load)].into(),
                ..seen(3, 0.0)
            };

            engine.decide(Mono(Duration::from_secs((60 + after).into())), &seen)
        };

        (0..70)
            .map(decide)
            .filter(|decision| decision.outcome != Outcome::Nothing)
            .count()
    };

    assert_eq!(wanted(0.0), 0, "three nodes have room for all 300");
    assert!(wanted(2.0) > 0);
}

#[test]
fn load_added_before_a_drain_is_not_counted_as_moved() {
    let mut engine = Engine::new(plain()).expect("good");
    seconds(&mut engine, 0, 60, |at| 100.0 + 3.0 * at);
    let load = Load {
        known: 300.0,
        draining: 100.0,
        ..Load::default()
    };
    let seen = Snapshot {
        draining: 1,
        cancellable: 1,
        loads: [(Metric::Readers, load)].into(),
        ..seen(2, 0.0)
    };

    assert_eq!(
        engine.decide(Mono(Duration::from_secs(60)), &seen).wanted,
        3,
        "for 300, not 200"
    );
}

#[test]
fn last_load_of_an_unresponsive_node_causes_no_scaling() {
    let mut engine = Engine::new(plain()).expect("good");
    let mut at = 0;
    let doubt = |serving, known| {
        let loads = [(
            Metric::Readers,
            Load {
                known,
                uncertain: 100.0,
                ..Load::default()
            },
        )]
        .into();
        Snapshot {
            recently_unhealthy: 1,
            loads,
            ..seen(serving, 0.0)
        }
    };

    // The unresponsive node's 100 readers have reconnected to other nodes.
    let crash = feed(&mut engine, &mut at, 4, &doubt(3, 500.0));
    assert_eq!(
        (crash.wanted, crash.outcome),
        (4, Outcome::Nothing),
        "{crash}"
    );

    // The readers are still on the unresponsive node.
    let silent = feed(&mut engine, &mut at, 30, &doubt(4, 500.0));
    assert_eq!(silent.outcome, Outcome::Nothing, "{silent}");
}

#[test]
fn brief_cpu_dip_does_not_remove_a_node() {
    let mut engine = Engine::new(Policy {
        cpu_limit: Some(0.8),
        ..plain()
    })
    .expect("good");
    let busy = |cpu| Snapshot {
        cpu: Some(cpu),
        ..seen(5, 100.0)
    };
    let mut at = 0;
    let high = feed(&mut engine, &mut at, 40, &busy(0.66));
    assert!(
        matches!(high.reasons[0], Reason::CpuAfterShrink { .. }),
        "{high}"
    );

    let dip = feed(&mut engine, &mut at, 1, &busy(0.5));
    assert_eq!(dip.outcome, Outcome::Nothing, "{dip}");
    let idle = feed(&mut engine, &mut at, 40, &busy(0.5));
    assert_eq!(idle.outcome, Outcome::Shrink { drain: 1 }, "{idle}");
}

#[test]
fn paused_orchestrator_restarts_its_windows() {
    let mut engine = Engine::new(plain()).expect("good");
    let mut at = 0;
    let before = feed(&mut engine, &mut at, 12, &seen(5, 100.0));
    assert_eq!(before.outcome, Outcome::Nothing);

    at += 6;
    let after = feed(&mut engine, &mut at, 12, &seen(5, 100.0));
    assert_eq!(after.outcome, Outcome::Nothing, "{after}");
    assert_eq!(
        feed(&mut engine, &mut at, 1, &seen(5, 100.0)).outcome,
        Outcome::Shrink { drain: 1 }
    );
}

#[test]
fn invalid_policy_reports_all_errors() {
    let mut policy = plain();
    policy.min = 5;
    policy.max = 4;
    policy.headroom = f64::NAN;
    policy.shrink_step = 0;
    let errors = Engine::new(policy).expect_err("refused");
    let keys: Vec<_> = errors.iter().map(|error| error.key).collect();
    assert_eq!(keys, ["min", "headroom", "shrink_step"]);
}

#[test]
fn negative_spare_applies_to_growing_and_shrinking() {
    let mut engine = Engine::new(Policy {
        spare: -0.5,
        ..plain()
    })
    .expect("good");
    let mut at = 0;
    let grown = feed(&mut engine, &mut at, 13, &seen(3, 340.0));
    assert_eq!(
        (grown.wanted, grown.outcome),
        (3, Outcome::Nothing),
        "a fourth node would be less than half busy: {grown}"
    );

    let shrunk = feed(&mut engine, &mut at, 13, &seen(4, 340.0));
    assert_eq!(
        (shrunk.wanted, shrunk.outcome),
        (3, Outcome::Shrink { drain: 1 }),
        "the fourth node is less than half busy: {shrunk}"
    );
}

/// A simulated node that follows the plans after a delay.
#[derive(Debug, Clone)]
struct Simulated {
    view: NodeView,
    /// The number of steps until the node is ready or has terminated.
    left: u32,
}

fn simulated(number: u32, ready: bool) -> Simulated {
    let condition = if ready {
        Condition::Serving
    } else {
        Condition::Launching
    };
    let view = NodeView {
        node: NodeId::new(format!("node-{number}")).expect("valid"),
        condition,
        silent: false,
        loads: BTreeMap::new(),
        cpu: None,
        zone: ["a", "b"][number as usize % 2].to_owned(),
        version: "1.0.0".to_owned(),
        protected: number % 7 == 3,
        orchestrating: number % 5 == 1,
        outdated: false,
    };

    Simulated { view, left: 4 }
}

#[derive(Debug, Clone)]
enum Turn {
    Load(f64),
    Silent(usize),
    Unhealthy(usize),
    Recover,
    NewEpoch,
    Pass(u32),
}

fn turns() -> impl Strategy<Value = Vec<Turn>> {
    let turn = prop_oneof![
        3 => (0.0..2500.0_f64).prop_map(Turn::Load),
        1 => (0..20_usize).prop_map(Turn::Silent),
        1 => (0..20_usize).prop_map(Turn::Unhealthy),
        2 => Just(Turn::Recover),
        1 => Just(Turn::NewEpoch),
        4 => (1..60_u32).prop_map(Turn::Pass),
    ];
    proptest::collection::vec(turn, 1..40)
}

/// Advances the cluster by one step of its plan, and launches the missing nodes as
/// [`crate::scaler`] would. `next` numbers the new nodes.
fn follow(nodes: &mut Vec<Simulated>, orchestrator: &Orchestrator, next: &mut u32) {
    let Some(plan) = orchestrator.plan() else {
        return;
    };
    let mut coming = 0;
    for node in nodes.iter_mut() {
        let planned = plan.drains.contains_key(&node.view.node);
        match node.view.condition {
            Condition::Launching if node.left == 0 => node.view.condition = Condition::Serving,
            Condition::Launching => node.left -= 1,
            Condition::Serving if planned => {
                node.view.condition = Condition::Draining { cancellable: true };
                node.left = 8;
            }
            Condition::Draining { cancellable: true } if !planned => {
                node.view.condition = Condition::Serving
            }
            Condition::Draining { .. } => {
                node.left = node.left.saturating_sub(1);
                node.view.condition = Condition::Draining {
                    cancellable: node.left > 2,
                };
            }
            Condition::Unhealthy if planned => node.left = node.left.saturating_sub(1),
            _ => {}
        }

        coming += u32::from(!planned && orchestrator.counts(&node.view.node));
    }

    nodes.retain(|node| {
        let over = plan.drains.contains_key(&node.view.node) && node.left == 0;
        !(over
            && matches!(
                node.view.condition,
                Condition::Draining { .. } | Condition::Unhealthy
            ))
    });

    for _ in coming..plan.size.min(100) {
        *next += 1;
        nodes.push(simulated(*next, false));
    }
}

/// Applies the events in `turns` to a simulated cluster that follows its plans, and then applies a
/// steady load. The orchestrator checks the invariants of every plan.
fn play(turns: Vec<Turn>) -> Result<(), TestCaseError> {
    let policy = plain();
    let mut orchestrator = Orchestrator::new(Role::Distribution, policy.clone()).expect("good");
    let mut nodes: Vec<Simulated> = (1..=4).map(|number| simulated(number, true)).collect();
    let mut next = 4;
    let mut load = 200.0;
    let mut silent = BTreeMap::new();
    let mut epoch = 1;
    let mut at = 0_u32;
    for turn in turns {
        let mut passes = 3;
        match turn {
            Turn::Load(readers) => load = readers,
            Turn::Silent(which) => {
                silent.insert(which, ());
            }
            Turn::Unhealthy(which) => {
                let serving = |node: &&mut Simulated| node.view.condition == Condition::Serving;
                if let Some(node) = nodes.get_mut(which).filter(serving) {
                    node.view.condition = Condition::Unhealthy;
                    node.left = 8;
                }
            }
            Turn::Recover => {
                silent.clear();
                for node in nodes
                    .iter_mut()
                    .filter(|node| node.view.condition == Condition::Unhealthy)
                {
                    node.view.condition = Condition::Serving;
                }
            }
            Turn::NewEpoch => {
                epoch += 1;
                let last = orchestrator.plan().cloned();
                orchestrator = Orchestrator::new(Role::Distribution, policy.clone()).expect("good");
                if let Some(plan) = last {
                    orchestrator.adopt(plan);
                }
            }
            Turn::Pass(samples) => passes = samples,
        }

        for _ in 0..passes {
            at += 1;
            let serving = nodes
                .iter()
                .filter(|node| node.view.condition == Condition::Serving)
                .count()
                .max(1);
            for (index, node) in nodes.iter_mut().enumerate() {
                let share = if node.view.condition == Condition::Serving {
                    load / serving as f64
                } else {
                    0.0
                };
                node.view.loads = (!silent.contains_key(&index))
                    .then_some((Metric::Readers, share))
                    .into_iter()
                    .collect();
            }

            let views: Vec<NodeView> = nodes.iter().map(|node| node.view.clone()).collect();
            // In debug builds, `evaluate` checks the invariants of every plan and panics on a
            // violation.
            let evaluation = orchestrator.evaluate(
                Mono(PACE * at),
                UnixMillis(0),
                Token {
                    epoch,
                    run: RunId(1),
                },
                &views,
                None,
                PlanMode::Act,
            );

            prop_assert!(
                !evaluation.decision.reasons.is_empty(),
                "a decision without a reason"
            );
            follow(&mut nodes, &orchestrator, &mut next);
        }
    }

    // Whatever happened before, a steady load must end up with exactly the nodes that it needs.
    silent.clear();
    for _ in 0..400 {
        at += 1;
        for node in &mut nodes {
            if node.view.condition == Condition::Unhealthy {
                node.view.condition = Condition::Serving;
            }
        }

        let serving = nodes
            .iter()
            .filter(|node| node.view.condition == Condition::Serving)
            .count()
            .max(1);
        for node in &mut nodes {
            let share = if node.view.condition == Condition::Serving {
                450.0 / serving as f64
            } else {
                0.0
            };
            node.view.loads = [(Metric::Readers, share)].into();
        }

        let views: Vec<NodeView> = nodes.iter().map(|node| node.view.clone()).collect();
        orchestrator.evaluate(
            Mono(PACE * at),
            UnixMillis(0),
            Token {
                epoch,
                run: RunId(1),
            },
            &views,
            None,
            PlanMode::Act,
        );

        follow(&mut nodes, &orchestrator, &mut next);
    }

    let serving = nodes
        .iter()
        .filter(|node| node.view.condition == Condition::Serving)
        .count();
    let kept = nodes.iter().filter(|node| node.view.protected).count();
    prop_assert!(
        serving == 5.max(kept),
        "{serving} serve 450 readers: {nodes:#?}"
    );
    Ok(())
}

proptest! {
    #![proptest_config(crate::cases(48))]

    #[test]
    fn every_plan_passes_the_checker(turns in turns()) {
        play(turns)?;
    }

    #[test]
    fn decisions_stay_in_range_and_never_shrink_on_missing_metrics(
        samples in proptest::collection::vec((0..25_u32, 0..5_u32, 0..5_u32, 0.0..5e3_f64, 0..2_u32), 1..200),
    ) {
        let policy = plain();
        let mut engine = Engine::new(policy.clone()).expect("good");
        for (at, (serving, launching, draining, known, missing)) in samples.into_iter().enumerate() {
            let snapshot = Snapshot {
                serving, launching, draining, cancellable: draining,
                loads: [(Metric::Readers, Load { known, missing, ..Load::default() })].into(), ..Snapshot::default()
            };
            let decision = engine.decide(Mono(PACE * at as u32), &snapshot);
            let size = snapshot.size();
            match decision.outcome {
                Outcome::Nothing => {}
                Outcome::Grow { cancel, launch } => {
                    prop_assert!(cancel + launch > 0 && size + cancel + launch <= policy.max, "{decision}");
                    prop_assert!(launch == 0 || cancel == draining, "launched before every drain was cancelled");
                }
                Outcome::Shrink { drain } => {
                    prop_assert!(drain > 0 && size - drain >= policy.min && missing == 0, "{decision}");
                }
            }
        }
    }
}

/// Regression cases that the property test found.
#[test]
fn unhealthy_nodes_cause_neither_wrong_drains_nor_unbounded_growth() {
    let story = vec![
        Turn::Unhealthy(2),
        Turn::Load(1480.9),
        Turn::Load(0.0),
        Turn::Pass(45),
        Turn::Unhealthy(5),
    ];
    play(story)
        .expect("the orchestrator's own node is recently unhealthy while the cluster shrinks");

    let high = Turn::Load(2411.2);
    let none = Turn::Load(0.0);
    let story = [
        high,
        none.clone(),
        none,
        Turn::Unhealthy(11),
        Turn::Unhealthy(0),
        Turn::Unhealthy(1),
        Turn::NewEpoch,
        Turn::Unhealthy(2),
    ];

    play(story.into_iter().chain([Turn::NewEpoch]).collect())
        .expect("four nodes are recently unhealthy at the maximum size");
}

#[test]
fn recently_unhealthy_node_prevents_shrinking() {
    let mut engine = Engine::new(plain()).expect("good");
    let mut at = 0;
    let doubted = Snapshot {
        unhealthy: 1,
        recently_unhealthy: 1,
        ..seen(2, 50.0)
    };
    let decision = feed(&mut engine, &mut at, 20, &doubted);
    assert_eq!(
        (decision.outcome, decision.rule),
        (Outcome::Nothing, Rule::Underway),
        "shrinking would drain one of the two healthy nodes: {decision}"
    );
    assert_eq!(
        feed(&mut engine, &mut at, 1, &seen(3, 50.0)).outcome,
        Outcome::Shrink { drain: 1 }
    );
}

#[test]
fn victim_that_becomes_unhealthy_counts_as_draining() {
    let mut orchestrator = Orchestrator::new(Role::Distribution, plain()).expect("good");
    let mut nodes: Vec<NodeView> = (1..=6).map(|number| simulated(number, true).view).collect();
    for node in &mut nodes {
        node.loads = [(Metric::Readers, 20.0)].into();
    }

    let token = Token {
        epoch: 1,
        run: RunId(1),
    };
    let mut steer = |at: u32, nodes: &[NodeView]| {
        orchestrator.evaluate(
            Mono(PACE * at),
            UnixMillis(0),
            token,
            nodes,
            None,
            PlanMode::Act,
        )
    };

    let shrinks =
        |evaluation: &Evaluation| evaluation.decision.outcome == Outcome::Shrink { drain: 1 };
    let (at, evaluation) = (0..20)
        .map(|at| (at, steer(at, &nodes)))
        .find(|(_, evaluation)| shrinks(evaluation))
        .expect("six are too many");
    let victim = nodes
        .iter_mut()
        .find(|node| node.node == evaluation.victims[0].0)
        .expect("one of them");
    victim.condition = Condition::Unhealthy;

    let decision = steer(at + 1, &nodes).decision;
    assert_eq!(
        (decision.inputs.size(), decision.inputs.draining),
        (5, 1),
        "{decision}"
    );
    assert_eq!(decision.outcome, Outcome::Nothing);
}

#[test]
fn default_policies_match_the_design() {
    let ingestion = ingestion_orchestrator::policy();
    let distribution = distribution_orchestrator::policy();
    assert!(ingestion.errors().is_empty() && distribution.errors().is_empty());
    assert_eq!(
        (
            ingestion.min,
            ingestion.max,
            ingestion.down_window.as_secs()
        ),
        (1, 10, 300)
    );
    assert_eq!(
        (
            distribution.min,
            distribution.max,
            distribution.down_window.as_secs()
        ),
        (2, 20, 600)
    );

    assert_eq!((ingestion.shrink_step, distribution.shrink_step), (1, 1));
}

/// Simulates two days with a scheduled event on the first. The orchestrator itself checks every
/// plan against the active schedules.
#[test]
fn every_plan_respects_the_active_schedules() {
    let match_day = Schedule {
        name: "match day".into(),
        // 1 January 1970 was a Thursday.
        cron: "0 18 * * thu".into(),
        time_zone: "UTC".into(),
        lasts: Duration::from_secs(4 * 3_600),
        min: Some(6),
        max: Some(9),
        inhibit_scale_down: true,
        ..Schedule::default()
    };
    let policy = Policy {
        schedules: vec![match_day],
        ..plain()
    };
    let mut orchestrator = Orchestrator::new(Role::Distribution, policy).expect("good");
    let mut nodes: Vec<Simulated> = (1..=4).map(|number| simulated(number, true)).collect();
    let mut next = 4;
    let mut plans = 0;
    let mut sizes = Vec::new();

    for sample in 0..2 * 24 * 720_u32 {
        let hour = f64::from(sample) / 720.0;
        // The load is lowest when the match begins and highest when it ends.
        let load = 500.0 + 480.0 * (hour * 0.8 - 3.41).sin();
        let serving = nodes
            .iter()
            .filter(|node| node.view.condition == Condition::Serving)
            .count()
            .max(1);
        for node in &mut nodes {
            let share = if node.view.condition == Condition::Serving {
                load / serving as f64
            } else {
                0.0
            };
            node.view.loads = [(Metric::Readers, share)].into();
        }

        let views: Vec<NodeView> = nodes.iter().map(|node| node.view.clone()).collect();
        let wall = UnixMillis(u64::from(sample) * 5_000);
        let token = Token {
            epoch: 1,
            run: RunId(1),
        };
        let evaluation = orchestrator.evaluate(
            Mono(PACE * sample),
            wall,
            token,
            &views,
            None,
            PlanMode::Act,
        );

        plans += u32::from(evaluation.plan.is_some());
        follow(&mut nodes, &orchestrator, &mut next);
        sizes.push(serving);
    }

    assert!(plans > 20, "{plans} plans");
    let within = |from: u32, to: u32| &sizes[(from * 720) as usize..(to * 720) as usize];
    assert!(
        within(19, 22)
            .iter()
            .all(|serving| (6..=9).contains(serving)),
        "in the match"
    );
    assert!(
        sizes.iter().any(|serving| *serving < 6) && sizes.iter().any(|serving| *serving > 9),
        "and outside of it"
    );
}

/// The goal is to call the cloud within 1 s after the scale-up window ends. The engine samples
/// twice a second, so it may take at most two samples to decide.
#[test]
fn growth_is_decided_at_the_first_sample_after_the_up_window() {
    let interval = Duration::from_millis(500);
    for (window, at) in [(0, 0), (1_000, 0), (2_000, 0), (2_000, 137), (10_000, 401)] {
        let window = Duration::from_millis(window);
        let mut orchestrator = Orchestrator::new(
            Role::Distribution,
            Policy {
                up_window: window,
                ..plain()
            },
        )
        .expect("a good policy");
        let node = |number: u32, readers: f64| {
            let mut node = simulated(number, false).view;
            node.condition = Condition::Serving;
            node.loads = [(Metric::Readers, readers)].into();
            node
        };
        let calm: Vec<NodeView> = (1..=4).map(|number| node(number, 90.0)).collect();
        let busy: Vec<NodeView> = (1..=4).map(|number| node(number, 130.0)).collect();
        let step = Duration::from_secs(60) + Duration::from_millis(at);
        let token = Token {
            epoch: 1,
            run: RunId(1),
        };
        let grown = (0..400).map(|count| interval * count).find(|now| {
            let seen = if *now < step { &calm } else { &busy };
            let plan = orchestrator
                .evaluate(Mono(*now), UnixMillis(0), token, seen, None, PlanMode::Act)
                .plan;
            plan.is_some_and(|plan| plan.size > 4)
        });

        let late = grown.expect("it grows").saturating_sub(step + window);
        // Allow one interval to notice the load step, and one more if the window ends between two
        // samples.
        assert!(
            late <= 2 * interval,
            "{late:?} after the window of {window:?}"
        );
    }
}

#[test]
fn stale_metrics_keep_the_current_size() {
    let mut engine = Engine::new(plain()).expect("good");
    let mut at = 0;
    let stale = |serving, missing| Snapshot {
        loads: [(
            Metric::Readers,
            Load {
                missing,
                ..Load::default()
            },
        )]
        .into(),
        ..seen(serving, 0.0)
    };

    feed(&mut engine, &mut at, 12, &seen(6, 550.0));
    for missing in [6, 1] {
        let decision = feed(&mut engine, &mut at, 500, &stale(6, missing));
        assert_eq!(
            (decision.outcome, decision.rule),
            (Outcome::Nothing, Rule::Hold),
            "{decision}"
        );
    }

    let known = feed(&mut engine, &mut at, 11, &seen(6, 150.0));
    assert_eq!(
        known.outcome,
        Outcome::Nothing,
        "the down window restarts when all metrics are known again: {known}"
    );
    assert_eq!(
        feed(&mut engine, &mut at, 2, &seen(6, 150.0)).outcome,
        Outcome::Shrink { drain: 1 }
    );
}

#[test]
fn invalid_metric_values_count_as_missing() {
    for value in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -1.0] {
        let mut node = simulated(1, false).view;
        node.condition = Condition::Serving;
        node.loads = [(Metric::Readers, value)].into();
        let seen = Snapshot::from_nodes(&[node], &plain().metrics);
        assert_eq!(
            seen.loads[&Metric::Readers],
            Load {
                missing: 1,
                ..Load::default()
            },
            "{value}"
        );
    }
}

#[test]
fn lowered_maximum_that_suffices_is_not_reported_as_too_low() {
    let mut engine = Engine::new(Policy { max: 4, ..plain() }).expect("good");
    let decision = feed(&mut engine, &mut 0, 13, &seen(6, 150.0)).to_string();
    assert!(decision.contains("above the maximum of 4"), "{decision}");
    assert!(!decision.contains("raise max"), "{decision}");
}

#[test]
fn maximum_size_is_never_said_to_match_a_higher_load() {
    let mut engine = Engine::new(Policy { max: 4, ..plain() }).expect("good");
    let mut at = 0;
    feed(&mut engine, &mut at, 5, &seen(4, 350.0));
    let first = feed(&mut engine, &mut at, 1, &seen(4, 550.0));
    assert!(
        matches!(first.reasons[0], Reason::UpWindow { .. }),
        "{first}"
    );
    let later = feed(&mut engine, &mut at, 3, &seen(4, 550.0));
    assert_eq!(later.reasons[0], Reason::AtMax { max: 4, wanted: 6 });
}

#[test]
fn lowered_maximum_applies_even_under_high_load() {
    let mut engine = Engine::new(Policy { max: 4, ..plain() }).expect("good");
    let mut at = 0;
    feed(&mut engine, &mut at, 12, &seen(6, 550.0));
    for serving in [6, 5] {
        let decision = feed(&mut engine, &mut at, 1, &seen(serving, 550.0));
        assert_eq!(decision.outcome, Outcome::Shrink { drain: 1 }, "{decision}");
        assert_eq!(decision.reasons[0], Reason::AtMax { max: 4, wanted: 6 });
    }

    assert_eq!(
        feed(&mut engine, &mut at, 3, &seen(4, 550.0)).outcome,
        Outcome::Nothing
    );
}

#[test]
fn min_above_max_is_rejected() {
    let policy = Policy {
        min: 5,
        max: 4,
        ..plain()
    };
    let errors = Engine::new(policy).expect_err("the range is invalid");
    assert_eq!(errors.len(), 1);
    assert_eq!(errors[0].key, "min");
    assert!(
        errors[0].to_string().contains("greater than max (4)"),
        "{}",
        errors[0]
    );
}
