//! Tests how a node follows the plans of another orchestrator.

use mtxfleet_wire::{Control, PlanId, RunId, Token};

use super::*;
use crate::saved::SavedControls;

const RUN: RunId = RunId(99);

/// Builds a plan from the orchestrator `b`.
fn plan(epoch: u64, number: u64, drains: &[&str]) -> Plan {
    let why = mtxfleet_leader::engine::victim::VictimReason::Cheapest {
        to_move: 0,
        has_exceptions: false,
    };
    Plan {
        id: PlanId { epoch, number },
        run: RUN,
        parent: None,
        role: Role::Distribution,
        size: 3,
        drains: drains.iter().map(|name| (id(name), why.clone())).collect(),
        rule: Rule::Load,
        reasons: Vec::new(),
        renews: None,
    }
}

/// Creates a fleet of four in which the node under test follows the plans of `b`.
fn follower() -> Fleet {
    let others = ["b", "c", "d"]
        .map(|name| peer(name, Role::Distribution))
        .into();
    let mut fleet = Fleet::with(settings(Role::Distribution), others);
    // Connect a worker, so that a drain of this node cannot finish.
    fleet.sessions = vec![worker_session("a")];
    fleet
}

impl Fleet {
    fn receive_plan(&mut self, plan: Plan) {
        self.others[0].plan = Some(Arc::new(plan));
        self.advance(1);
    }

    fn admission_requests(&mut self) -> Vec<Option<Token>> {
        let admission_requests = |effect: &Effect| {
            if let Effect::Admit { plan, .. } = effect {
                Some(*plan)
            } else {
                None
            }
        };
        let admission_requests = self.seen.iter().filter_map(admission_requests).collect();
        self.seen.clear();
        admission_requests
    }
}

#[test]
fn plan_cannot_cancel_a_drain_with_an_operator_deadline() {
    for (within_seconds, state) in [(None, NodeState::Active), (Some(600), NodeState::Draining)] {
        let mut fleet = follower();
        fleet.receive_plan(plan(3, 1, &["me"]));
        let order = DrainCommand {
            within_seconds,
            ..DrainCommand::default()
        };
        fleet.world.apply(Event::DrainRequested {
            ticket: TICKET,
            order,
        });
        fleet.receive_plan(plan(3, 2, &[]));
        assert_eq!(fleet.state(), state, "{within_seconds:?}");
    }
}

#[test]
fn a_standby_takes_over_the_drain_that_a_plan_began() {
    let mut fleet = follower();
    fleet.receive_plan(plan(3, 1, &["me"]));
    let order = |fleet: &Fleet| {
        fleet
            .world
            .node
            .drain
            .drain
            .as_ref()
            .map(|it| (it.id().clone(), it.order().keep))
    };
    let (drain, _) = order(&fleet).expect("the node is draining");

    fleet.apply(Event::Standby(true));
    fleet.receive_plan(plan(3, 2, &[]));
    assert_eq!(order(&fleet), Some((drain, true)));
    fleet.apply(Event::Standby(false));
    assert_eq!(fleet.state(), NodeState::Active);
}

#[test]
fn planned_drain_is_not_aborted_on_a_terminating_instance() {
    let role = Role::Ingestion;
    for (by_group, gives_up) in [(true, false), (false, true)] {
        let mut settings = settings(role);
        settings.drain.camera_deadline = Duration::from_secs(5);
        let mut fleet = Fleet::with(
            settings,
            ["b", "c", "d"].map(|name| peer(name, role)).into(),
        );
        fleet.receive_plan(Plan {
            role,
            ..plan(3, 1, &["me"])
        });

        // A termination notice is only advisory if it has no deadline and does not come from the
        // scaling group.
        let notice = mtxfleet_leader::lifecycle::TerminationNotice {
            why: "it has to go".into(),
            by: None,
            by_group,
        };
        fleet.apply(Event::TerminationNotice(Some(notice)));
        fleet.advance(10);
        assert_eq!(
            announced(&fleet.seen).contains(&"drain.cancelled"),
            gives_up
        );
    }
}

#[test]
fn node_drains_once_per_plan_and_returns_when_dropped() {
    let mut fleet = follower();
    fleet.receive_plan(plan(3, 1, &["me"]));
    assert_eq!(
        fleet.admission_requests(),
        [Some(Token { epoch: 3, run: RUN })]
    );
    assert_eq!(fleet.state(), NodeState::Draining);

    fleet.receive_plan(plan(3, 1, &["me"]));
    assert_eq!(
        (fleet.admission_requests(), fleet.state()),
        (vec![], NodeState::Draining),
        "the same plan again"
    );

    fleet.receive_plan(plan(2, 9, &[]));
    assert_eq!(
        fleet.state(),
        NodeState::Draining,
        "a plan of an older term"
    );

    fleet.receive_plan(Plan {
        run: RunId(1),
        ..plan(3, 2, &[])
    });
    assert_eq!(
        fleet.state(),
        NodeState::Draining,
        "a plan of another run of this term"
    );

    fleet.receive_plan(plan(3, 2, &[]));
    assert_eq!(
        fleet.state(),
        NodeState::Active,
        "the plan no longer names the node"
    );
}

#[test]
fn draining_node_gossips_its_plan_until_it_returns() {
    let mut fleet = follower();
    let passed_on = |fleet: &mut Fleet| -> Vec<Option<PlanId>> {
        let effects = std::mem::take(&mut fleet.seen).into_iter();
        let id = |effect| {
            if let Effect::Publish(OwnReport::Obeyed(plan)) = effect {
                Some(plan.map(|plan| plan.id))
            } else {
                None
            }
        };
        effects.filter_map(id).collect()
    };

    fleet.receive_plan(plan(3, 1, &["me"]));
    fleet.advance(2);
    assert_eq!(
        passed_on(&mut fleet),
        [Some(PlanId {
            epoch: 3,
            number: 1
        })]
    );

    fleet.receive_plan(plan(3, 2, &[]));
    fleet.advance(2);
    assert_eq!(passed_on(&mut fleet), [None]);
}

#[test]
fn restarted_orchestrator_continues_its_earlier_drain() {
    let mut others: Vec<Peer> = ["b", "c", "d"].map(|name| with_readers(name, 5)).into();
    others[0].load.as_mut().expect("set").state = NodeState::Draining;
    others[0].plan = Some(Arc::new(plan(0, 7, &["b"])));
    let mut fleet = Fleet::with(orchestrating(quick()), others);
    let first = fleet.plans().remove(0);
    assert_eq!(
        (drained(&first), first.parent),
        (
            vec!["b"],
            Some(PlanId {
                epoch: 0,
                number: 7
            })
        )
    );

    // If the drained node is in service again, the orchestrator does not adopt the old plan.
    let mut others: Vec<Peer> = ["b", "c", "d"].map(|name| with_readers(name, 5)).into();
    others[0].plan = Some(Arc::new(plan(0, 7, &["b"])));
    let mut fleet = Fleet::with(orchestrating(quick()), others);
    assert_eq!(fleet.plans().remove(0).parent, None);
}

#[test]
fn a_plan_of_an_older_term_or_another_run_begins_nothing() {
    let mut fleet = follower();
    fleet.receive_plan(plan(3, 1, &[]));
    fleet.receive_plan(plan(2, 9, &["me"]));
    fleet.receive_plan(Plan {
        run: RunId(1),
        ..plan(3, 9, &["me"])
    });
    assert_eq!(
        (fleet.admission_requests(), fleet.state()),
        (vec![], NodeState::Active)
    );
}

#[test]
fn missed_plans_are_harmless() {
    let mut fleet = follower();
    fleet.receive_plan(plan(3, 1, &["me"]));
    fleet.receive_plan(plan(5, 4, &["me", "c"]));
    assert_eq!(
        (fleet.admission_requests().len(), fleet.state()),
        (1, NodeState::Draining)
    );

    fleet.others[0].plan = None;
    fleet.advance(1);
    assert_eq!(
        fleet.state(),
        NodeState::Draining,
        "the plan stays in effect after its orchestrator has gone"
    );
}

#[test]
fn an_operators_own_drain_is_not_cancelled_by_a_plan_that_does_not_name_it() {
    let mut fleet = follower();
    let effects = fleet.world.request_drain(false);
    fleet.settle(effects);
    fleet.receive_plan(plan(3, 1, &[]));
    assert_eq!(fleet.state(), NodeState::Draining);
}

#[test]
fn plan_does_not_override_an_undrain() {
    let mut fleet = follower();
    fleet.receive_plan(plan(3, 1, &["me"]));
    fleet.apply(Event::UndrainRequested { ticket: TICKET });
    fleet.advance(3);
    fleet.receive_plan(plan(3, 2, &["me", "c"]));
    assert_eq!(fleet.state(), NodeState::Active);
    let load = fleet.world.node.load(fleet.world.now);
    assert!(load.declines.is_some_and(|why| why.contains("operator")));
}

#[test]
fn protected_node_declines_and_reports_it() {
    let mut fleet = follower();
    fleet.apply(Event::ProtectRequested { protected: true });
    assert!(
        fleet.seen.iter().any(
            |effect| matches!(effect, Effect::Publish(OwnReport::Load(load)) if load.protected)
        ),
        "protection is gossiped immediately"
    );

    fleet.receive_plan(plan(3, 1, &["me"]));
    assert_eq!(
        (fleet.admission_requests(), fleet.state()),
        (vec![], NodeState::Active)
    );
    let load = fleet.world.node.load(fleet.world.now);
    assert!(load.protected && load.declines.is_some());
}

#[test]
fn drain_below_minimum_is_retried_then_declined() {
    let mut fleet = follower();
    fleet.others.truncate(2);
    fleet.others[1].load.as_mut().expect("set").state = NodeState::Draining;
    fleet.receive_plan(plan(3, 1, &["me"]));
    fleet.advance(10);
    assert_eq!(
        fleet.world.node.load(fleet.world.now).declines,
        None,
        "the refusal may be temporary"
    );

    fleet.advance(15);
    let why = fleet
        .world
        .node
        .load(fleet.world.now)
        .declines
        .expect("the plan is declined");
    assert!(why.contains("would remain"), "{why}");
    assert_eq!(fleet.state(), NodeState::Active);
}

#[test]
fn planned_drain_is_aborted_if_cameras_cannot_move() {
    let role = Role::Ingestion;
    let mut settings = settings(role);
    settings.drain.camera_deadline = Duration::from_secs(5);
    let mut fleet = Fleet::with(
        settings,
        ["b", "c", "d"].map(|name| peer(name, role)).into(),
    );
    let plan = |number| Plan {
        role,
        ..plan(3, number, &["me"])
    };
    fleet.receive_plan(plan(1));

    assert_eq!(fleet.state(), NodeState::Draining);
    fleet.advance(10);
    assert_eq!(
        fleet.state(),
        NodeState::Active,
        "no other node has the camera"
    );

    let why = fleet
        .world
        .node
        .load(fleet.world.now)
        .declines
        .expect("the plan is declined");
    assert!(why.contains("no other ingestion node has cam1"), "{why}");

    fleet.receive_plan(plan(2));
    fleet.advance(600);
    assert_eq!(
        fleet.state(),
        NodeState::Active,
        "the node keeps declining for a while"
    );
}

fn control(version: u64, by: &str, paused: bool) -> Control {
    let role = Role::Distribution;
    let why = String::new();
    Control {
        role,
        paused,
        version,
        by: id(by),
        why,
        at: UnixMillis(1),
        renewal: None,
    }
}

#[test]
fn newest_pause_control_wins_and_is_gossiped() {
    let saved = SavedControls {
        controls: vec![control(4, "b", true)],
        protected: true,
        ..SavedControls::default()
    };
    let others = vec![peer("b", Role::Distribution)];
    let mut fleet = Fleet::with(
        NodeSettings {
            controls: saved,
            ..settings(Role::Distribution)
        },
        others,
    );

    let paused = |fleet: &Fleet| {
        fleet
            .world
            .node
            .sizing
            .controls
            .paused(Role::Distribution)
            .is_some()
    };
    assert!(
        paused(&fleet) && fleet.world.node.sizing.controls.is_protected(),
        "the controls were restored from disk"
    );
    assert!(
        fleet
            .seen
            .contains(&Effect::Publish(OwnReport::Controls(vec![control(
                4, "b", true
            )])))
    );

    fleet.others[0].controls = [control(3, "c", false)].into();
    fleet.advance(1);
    assert!(paused(&fleet), "an older version is ignored");

    fleet.others[0].controls = [control(4, "c", false)].into();
    fleet.advance(1);
    assert!(
        !paused(&fleet),
        "all agents break a version tie the same way"
    );

    let order = ControlCommand {
        role: Role::Distribution,
        why: "x".repeat(2_000),
    };
    fleet.apply(Event::ControlRequested {
        order,
        paused: true,
    });
    let newest = fleet.world.node.control(Role::Distribution).expect("set");
    assert_eq!((newest.version, newest.why.len()), (5, 500));
}

#[test]
fn decision_report_size_is_bounded() {
    let mut fleet = Fleet::elected(quick(), 5);
    for turn in 0..40_u32 {
        // Changing the fleet size each time gives every decision its own entry.
        let count = 3 + turn as usize % 40;
        fleet.others = (0..count)
            .map(|at| with_readers(&format!("{}{at}", "n".repeat(120)), 5))
            .collect();
        fleet.advance(1);
    }

    let longest = fleet.seen.iter().filter_map(|effect| match effect {
        Effect::Publish(OwnReport::Decisions(report)) => Some((
            report.decisions.len(),
            serde_json::to_string(report).expect("JSON").len(),
        )),
        _ => None,
    });
    let (entries, bytes) = longest.max().expect("reported");
    assert!(
        entries == 10 && bytes < 30_000,
        "{entries} entries, {bytes} bytes"
    );
    assert!(fleet.decisions().len() <= 200);
}

#[test]
fn load_step_is_evaluated_on_arrival_and_at_window_end() {
    let mut fleet = Fleet::elected(quick(), 5);
    fleet.advance(2);
    fleet.plans();

    // Change the load between two ticks, when no other event occurs.
    fleet.world.after(300);
    let begun = fleet.world.now.mono;
    fleet.others[0].load.as_mut().expect("set").workers = Some(60);
    fleet.apply(Event::Peers(fleet.others.clone()));
    assert_eq!(
        fleet.last().rule,
        Rule::Window.to_string(),
        "{:#?}",
        fleet.last()
    );

    while fleet.plans().is_empty() {
        let wake = fleet
            .world
            .node
            .next_wake()
            .expect("the node requests a wake-up");
        assert!(
            wake > fleet.world.now.mono,
            "a wake-up that is not in the future would cause a busy loop"
        );

        fleet.world.now.mono = wake;
        fleet.apply(Event::Tick);
        assert!(
            fleet.world.now.mono.since(begun) < Duration::from_secs(3),
            "{:#?}",
            fleet.last()
        );
    }

    let decided = fleet.world.now.mono.since(begun);
    assert!(
        decided <= Duration::from_millis(1_150),
        "window 1 s, decided after {decided:?}"
    );
}
