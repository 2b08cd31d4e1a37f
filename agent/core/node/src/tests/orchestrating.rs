//! Tests a node as orchestrator: its scaling decisions, its plans, and pausing.

mod obeying;

use mtxfleet_leader::election::{LeaseOperation, LeaseResponse};
use mtxfleet_leader::engine::{Lead, Metric, MetricRule, Policy, Rule};
use mtxfleet_leader::plan::Plan;
use mtxfleet_leader::{Orchestrator, distribution_orchestrator};
use mtxfleet_wire::{
    ControlCommand, DecisionEffect, DecisionView, ElectionStatusView, OutcomeView,
};

use super::*;

/// Returns a scaling policy with 10 readers per node that scales out after one second and scales in
/// after three seconds.
fn quick() -> Policy {
    let policy = distribution_orchestrator::policy();
    Policy {
        metrics: vec![MetricRule {
            metric: Metric::Readers,
            per_node: 10.0,
        }],
        lead: Lead {
            gain: 0.0,
            ..policy.lead
        },
        headroom: 0.0,
        spare: 0.0,
        up_window: Duration::from_secs(1),
        down_window: Duration::from_secs(3),
        cpu_limit: None,
        ..policy
    }
}

fn orchestrating(policy: Policy) -> NodeSettings {
    let role = Role::Distribution;
    let mut settings = settings(role);
    settings.leadership.candidate = true;
    settings.orchestrator = Some(Orchestrator::new(role, policy).expect("a good policy"));
    settings
}

/// A [`World`] in which Redis grants every lease and every disk write succeeds.
struct Fleet {
    world: World,
    /// Whether Redis is reachable, for this node and for its peers.
    redis: bool,
    epoch: u64,
    others: Vec<Peer>,
    /// The sessions on the node under test.
    sessions: Vec<SessionSample>,
    /// All effects that the node has returned so far, except Redis lease requests and disk writes
    /// of election terms.
    seen: Vec<Effect>,
}

impl Fleet {
    fn with(settings: NodeSettings, others: Vec<Peer>) -> Self {
        let (world, first) = World::with(settings, None);
        let mut fleet = Self {
            world,
            redis: true,
            epoch: 0,
            others,
            sessions: Vec::new(),
            seen: Vec::new(),
        };
        fleet.settle(first);

        let effects = fleet.world.apply(Event::Registry { reachable: true });
        fleet.settle(effects);
        // A newly started agent makes no decisions until it knows the fleet.
        fleet.advance(6);
        fleet
    }

    /// Creates an elected orchestrator with three peers that have `readers` readers each.
    fn elected(policy: Policy, readers: u32) -> Self {
        let others = ["b", "c", "d"]
            .map(|name| with_readers(name, readers))
            .into();
        let fleet = Self::with(orchestrating(policy), others);
        assert!(fleet.epoch > 0, "elected");
        fleet
    }

    fn settle(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Lease(order) => {
                    if let LeaseOperation::Take { .. } = order.operation {
                        self.epoch += 1;
                    }
                    let answer = match order.operation {
                        _ if !self.redis => LeaseResponse::Unreachable("refused".into()),
                        LeaseOperation::Release { .. } => LeaseResponse::Released,
                        _ => LeaseResponse::Granted {
                            epoch: self.epoch,
                            wait: Duration::ZERO,
                        },
                    };
                    self.apply(Event::LeaseAnswered {
                        role: order.role,
                        number: order.number,
                        answer,
                    });
                }
                Effect::SaveTerms(terms) => self.apply(Event::TermsSaved { terms, done: true }),
                Effect::Admit { ref drain, .. } => {
                    let drain = drain.clone();
                    self.seen.push(effect);
                    self.apply(Event::Admission {
                        drain,
                        answer: Admission::Admitted,
                    });
                }
                other => self.seen.push(other),
            }
        }
    }

    fn apply(&mut self, event: Event) {
        let effects = self.world.apply(event);
        self.settle(effects);
    }

    /// Advances time, with every node reporting once per second.
    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.after(1_000);
            let effects = self.world.sample(&self.sessions);
            self.settle(effects);
            for load in self.others.iter_mut().filter_map(|peer| peer.load.as_mut()) {
                load.sampled.0 += 1_000;
                load.redis = Some(self.redis);
            }
            self.apply(Event::Peers(self.others.clone()));
            self.apply(Event::Tick);
        }
    }

    /// Returns the plans published since the last call.
    fn plans(&mut self) -> Vec<Plan> {
        let plan = |effect: &Effect| {
            if let Effect::Publish(OwnReport::Plan(plan)) = effect {
                Some((**plan).clone())
            } else {
                None
            }
        };
        let plans = self.seen.iter().filter_map(plan).collect();
        self.seen.clear();
        plans
    }

    fn decisions(&self) -> Vec<DecisionView> {
        self.world
            .node
            .decision_views(Role::Distribution)
            .iter()
            .map(|view| (**view).clone())
            .collect()
    }

    fn last(&self) -> DecisionView {
        self.decisions().pop().expect("something was decided")
    }

    fn state(&self) -> NodeState {
        self.world.node.drain.state
    }
}

fn with_readers(name: &str, readers: u32) -> Peer {
    let mut peer = peer(name, Role::Distribution);
    peer.load.as_mut().expect("set").workers = Some(readers);
    peer
}

fn drained(plan: &Plan) -> Vec<&str> {
    plan.drains.keys().map(NodeId::as_str).collect()
}

#[test]
fn the_elected_node_shrinks_the_cluster_and_records_why() {
    let mut fleet = Fleet::elected(quick(), 5);
    let first = fleet.plans();
    assert_eq!((first[0].size, first[0].drains.len()), (4, 0), "{first:?}");

    fleet.advance(5);
    let recorded = fleet.seen.iter().find_map(|effect| {
        let Effect::WriteFenced(writes) = effect else {
            return None;
        };
        writes
            .decision
            .as_ref()
            .is_some_and(|text| text.contains("\"is\":\"shrink\""))
            .then_some(writes.token)
    });
    assert_eq!(recorded.map(|token| token.epoch), Some(fleet.epoch));

    let plans = fleet.plans();
    // This node has the fewest readers, but the orchestrator is drained last.
    assert_eq!(
        (drained(&plans[0]), plans[0].size),
        (vec!["b"], 3),
        "{plans:?}"
    );
    assert_eq!(plans[0].token().epoch, fleet.epoch);

    let decisions = fleet.decisions();
    let shrink = decisions
        .iter()
        .find(|view| view.outcome == OutcomeView::Shrink { drain: 1 })
        .expect("recorded");
    assert_eq!(
        (shrink.effect, shrink.victims[0].node.as_str()),
        (DecisionEffect::Live, "b")
    );
    assert!(
        decisions
            .iter()
            .any(|view| view.rule == Rule::Window.to_string() && view.count > 2),
        "{decisions:#?}"
    );

    let views = fleet.world.node.orchestrator_views(fleet.world.now);
    assert_eq!(
        (views[1].standing, views[1].leader.as_ref()),
        (ElectionStatusView::Acting, Some(&id("me")))
    );
    assert_eq!(views[1].plan.as_ref().map(|plan| plan.size), Some(3));
}

#[test]
fn load_that_returns_cancels_the_drain_before_anything_is_launched() {
    let mut fleet = Fleet::elected(quick(), 5);
    fleet.advance(5);
    assert_eq!(drained(fleet.plans().last().expect("a plan")), ["b"]);

    for peer in &mut fleet.others {
        peer.load.as_mut().expect("set").workers = Some(13);
    }
    fleet.others[0].load.as_mut().expect("set").state = NodeState::Draining;
    fleet.advance(4);

    let plan = fleet.plans().pop().expect("a new plan is published");
    assert_eq!((drained(&plan).len(), plan.size), (0, 4));
    assert!(fleet.decisions().iter().any(|view| view.outcome
        == OutcomeView::Grow {
            cancel: 1,
            launch: 0
        }));
}

#[test]
fn node_that_keeps_draining_after_cancellation_is_replaced() {
    let mut fleet = Fleet::elected(quick(), 5);
    fleet.advance(5);
    for peer in &mut fleet.others {
        peer.load.as_mut().expect("set").workers = Some(13);
    }

    fleet.others[0].load.as_mut().expect("set").state = NodeState::Draining;
    fleet.advance(25);
    assert_eq!(
        fleet.last().outcome,
        OutcomeView::Grow {
            cancel: 0,
            launch: 1
        }
    );
}

#[test]
fn a_decision_to_grow_is_a_plan_of_that_size() {
    let mut fleet = Fleet::elected(quick(), 18);
    fleet.advance(2);
    let plan = fleet.plans().pop().expect("a plan");
    assert_eq!(plan.size, 6);
}

#[test]
fn without_redis_a_draining_node_is_replaced_by_a_launch() {
    let others = ["x", "y", "z"].map(|name| with_readers(name, 5)).into();
    let mut fleet = Fleet::with(orchestrating(quick()), others);
    fleet.apply(Event::Registered(["x", "y", "z"].map(id).into()));
    fleet.advance(5);
    assert_eq!(drained(fleet.plans().last().expect("a plan")), ["x"]);

    fleet.others[0].load.as_mut().expect("set").state = NodeState::Draining;
    fleet.redis = false;
    fleet.apply(Event::Registry { reachable: false });
    for load in fleet
        .others
        .iter_mut()
        .filter_map(|peer| peer.load.as_mut())
    {
        load.workers = Some(15);
    }

    fleet.advance(30);
    let last = fleet.last();
    assert_eq!(
        (last.effect, last.outcome),
        (
            DecisionEffect::GrowOnly,
            OutcomeView::Grow {
                cancel: 0,
                launch: 2
            }
        )
    );
}

#[test]
fn a_dry_run_records_what_it_would_do_and_does_nothing() {
    let mut fleet = Fleet::elected(
        Policy {
            dry_run: true,
            ..quick()
        },
        5,
    );
    fleet.advance(8);
    assert_eq!(fleet.plans(), []);

    let last = fleet.last();
    assert_eq!(
        (last.effect, last.outcome),
        (DecisionEffect::DryRun, OutcomeView::Shrink { drain: 1 })
    );
    assert!(
        last.count > 3 && last.victims.len() == 1,
        "repeated decisions share one entry: {last:#?}"
    );
    assert!(fleet.world.node.orchestrator_views(fleet.world.now)[1].dry_run);
}

#[test]
fn a_pause_holds_the_plan_until_the_role_is_resumed() {
    let mut fleet = Fleet::elected(quick(), 5);
    let order = || ControlCommand {
        role: Role::Distribution,
        why: "load test".into(),
    };
    fleet.apply(Event::ControlRequested {
        order: order(),
        paused: true,
    });
    assert!(
        fleet
            .seen
            .iter()
            .any(|effect| matches!(effect, Effect::PersistControls(_)))
    );

    fleet.plans();
    fleet.advance(8);
    assert_eq!(fleet.plans(), []);
    assert_eq!(
        (fleet.last().effect, fleet.last().outcome),
        (DecisionEffect::Paused, OutcomeView::Shrink { drain: 1 })
    );

    fleet.apply(Event::ControlRequested {
        order: order(),
        paused: false,
    });
    fleet.advance(2);
    assert_eq!(drained(&fleet.plans()[0]), ["b"]);
}

#[test]
fn stale_reports_prevent_scale_in() {
    let mut fleet = Fleet::elected(
        Policy {
            down_window: Duration::from_secs(30),
            ..quick()
        },
        5,
    );
    for _ in 0..60 {
        fleet.world.after(1_000);
        let effects = fleet.world.sample(&[]);
        fleet.settle(effects);
        // Gossip continues, but the reports' timestamps do not advance.
        fleet.apply(Event::Peers(fleet.others.clone()));
    }

    let last = fleet.last();
    assert_eq!(
        (last.rule.as_str(), last.outcome),
        ("hold", OutcomeView::Nothing)
    );
    assert_eq!(last.inputs.loads[0].missing, 3);
    assert!(fleet.plans().iter().all(|plan| plan.drains.is_empty()));
}

#[test]
fn when_half_of_the_cluster_looks_dead_nothing_shrinks() {
    let mut fleet = Fleet::elected(
        Policy {
            min: 1,
            down_window: Duration::from_secs(30),
            ..quick()
        },
        9,
    );
    for at in [0, 1] {
        fleet.others[at].alive = false;
        let silent = fleet.others[at].node.clone();
        fleet.others[2]
            .load
            .as_mut()
            .expect("set")
            .suspects
            .push(silent);
    }

    // Half of the cluster appears dead. A drained node counts towards neither the dead half nor the
    // live half.
    let mut drained = peer("e", Role::Distribution);
    drained.load.as_mut().expect("set").state = NodeState::Offline;
    fleet.others.push(drained);
    fleet.plans();
    fleet.advance(60);
    assert!(fleet.plans().iter().all(|plan| plan.drains.is_empty()));

    let last = fleet.last();
    assert_eq!(
        (
            last.rule.as_str(),
            last.inputs.unhealthy,
            last.inputs.serving
        ),
        ("hold", 2, 2),
        "{last:#?}"
    );
}

#[test]
fn dead_node_of_two_triggers_a_launch() {
    let mut fleet = Fleet::with(orchestrating(quick()), vec![with_readers("b", 5)]);
    fleet.others[0].alive = false;
    fleet.advance(10);
    let last = fleet.last();
    assert_eq!(
        (last.inputs.serving, last.inputs.unhealthy),
        (1, 0),
        "{last:#?}"
    );
    assert_eq!(
        last.outcome,
        OutcomeView::Grow {
            cancel: 0,
            launch: 1
        }
    );
}

#[test]
fn a_fleet_that_does_not_orchestrate_asks_for_no_lease_and_decides_nothing() {
    let others = ["b", "c", "d"].map(|name| with_readers(name, 5)).into();
    let mut fleet = Fleet::with(settings(Role::Distribution), others);
    fleet.advance(20);
    assert_eq!(
        (fleet.epoch, fleet.plans(), fleet.decisions()),
        (0, vec![], vec![])
    );
}
