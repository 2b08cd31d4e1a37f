//! Converts a fleet member into the [`NodeView`] that the scaling engine uses. This is where
//! gossiped state is classified as serving, launching, draining or unhealthy.

use std::collections::BTreeSet;

use mtxfleet_wire::{
    InstanceId, Liveness, LoadReport, Mono, NodeId, NodeState, Phase, Role, ServerHealth,
};

use crate::engine::{Condition, Metric, MetricRule, NodeView};
use crate::fleet_view::Member;

/// A member together with the orchestrator's assessment of it, which can override the liveness from
/// gossip.
#[derive(Debug, Clone, Copy)]
pub struct AssessedMember<'a> {
    pub member: &'a Member,
    pub liveness: Liveness,
    /// Whether the member's metrics are current. Stale metrics are treated as unknown.
    pub is_fresh: bool,
}

impl<'a> AssessedMember<'a> {
    /// Assesses a member from gossip alone. `now` determines whether its metrics are current.
    pub fn new(member: &'a Member, now: Mono) -> Self {
        Self {
            member,
            liveness: member.liveness,
            is_fresh: member.is_fresh(now),
        }
    }

    pub const fn node(&self) -> &'a NodeId {
        &self.member.peer.node
    }

    pub const fn load(&self) -> Option<&'a LoadReport> {
        self.member.peer.load.as_ref()
    }

    pub fn instance(&self) -> Option<&'a InstanceId> {
        self.member.instance()
    }
}

/// Returns the role's main metric (cameras or readers) and one node's capacity for it. The capacity
/// comes from `rules`, or from the role's default policy.
pub fn node_capacity(role: Role, rules: &[MetricRule]) -> (Metric, f64) {
    let (usual, metric) = match role {
        Role::Ingestion => (crate::ingestion_orchestrator::policy(), Metric::Cameras),
        Role::Distribution => (crate::distribution_orchestrator::policy(), Metric::Readers),
    };
    let rule = rules
        .iter()
        .chain(&usual.metrics)
        .find(|rule| rule.metric == metric);
    (metric, rule.map_or(f64::INFINITY, |rule| rule.per_node))
}

/// Returns the engine's view of a role's nodes, in which each camera counts once. Two nodes report
/// a moving camera until its next keyframe, which can take longer than the scale-up window.
pub(crate) fn nodes<'a>(
    role: Role,
    fleet: impl IntoIterator<Item = AssessedMember<'a>>,
    metrics: &[MetricRule],
) -> Vec<NodeView> {
    let mut counted = BTreeSet::new();
    let mut views = Vec::new();
    for seen in fleet {
        let Some(mut view) = node(role, seen, metrics) else {
            continue;
        };
        // The engine already discounts the load of draining and silent nodes.
        if view.condition == Condition::Serving
            && let Some(cameras) = view.loads.get_mut(&Metric::Cameras)
        {
            for stream in seen.member.peer.streams.iter() {
                if stream.owned && stream.ready && !counted.insert(&stream.name) {
                    *cameras = (*cameras - 1.0).max(0.0);
                }
            }
        }
        views.push(view);
    }
    views
}

/// Returns the engine's view of a member, or `None` if it is dead, is offline or has the other
/// role. A member without a load report counts as launching. The caller must set the flags that
/// gossip does not carry: `orchestrating`, `outdated` and cloud protection.
pub(crate) fn node(
    role: Role,
    seen: AssessedMember<'_>,
    metrics: &[MetricRule],
) -> Option<NodeView> {
    let peer = &seen.member.peer;
    let facts = peer.facts.as_ref().filter(|facts| facts.role == role)?;
    let load = seen.load();
    let fresh_load = load.filter(|_| seen.is_fresh);
    if seen.liveness == Liveness::Dead || seen.member.is_in(NodeState::Offline) {
        return None;
    }

    let condition = match load {
        Some(load) if load.state == NodeState::Draining => {
            // A drain can be cancelled only on a live node, because an unresponsive node would not
            // receive the cancellation.
            let is_alive = seen.liveness == Liveness::Alive;
            let cancellable = is_alive
                && peer
                    .drain
                    .as_ref()
                    .is_none_or(|drain| drain.phase != Phase::Cleanup);
            Condition::Draining { cancellable }
        }
        _ if seen.liveness == Liveness::Suspect => Condition::Unhealthy,
        None => Condition::Launching,
        Some(load) => match load.server {
            _ if load.has_faults() => Condition::Unhealthy,
            ServerHealth::Unknown => Condition::Launching,
            ServerHealth::Up => Condition::Serving,
            // The agent started before MediaMTX, which is still starting.
            _ if load.health.as_ref().is_some_and(|health| health.starting) => Condition::Launching,
            ServerHealth::Unreachable(_) | ServerHealth::UnexpectedResponse(_) => {
                Condition::Unhealthy
            }
        },
    };

    let load_values = |load: &LoadReport| {
        metrics
            .iter()
            .filter_map(|rule| Some((rule.metric, rule.metric.value_in(load)?)))
            .collect()
    };
    Some(NodeView {
        node: peer.node.clone(),
        condition,
        silent: seen.liveness != Liveness::Alive,
        loads: fresh_load.map(load_values).unwrap_or_default(),
        cpu: fresh_load.and_then(|load| load.cpu).map(f64::from),
        zone: facts.zone.clone(),
        version: facts.version.clone(),
        protected: load.is_some_and(|load| load.protected || load.declines.is_some()),
        orchestrating: false,
        outdated: false,
    })
}

impl Metric {
    /// Reads this metric from a load report. Returns `None` if the metric, or any part of its sum,
    /// is unknown.
    pub fn value_in(self, load: &LoadReport) -> Option<f64> {
        match self {
            Self::Cameras => load.cameras.map(f64::from),
            Self::Readers => Some(f64::from(load.viewers?) + f64::from(load.workers?)),
            Self::Inbound => load.inbound.map(|rate| rate.0 as f64),
            Self::Outbound => load.outbound.map(|rate| rate.0 as f64),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mtxfleet_wire::{HealthFault, HealthReport, RunId, Token, UnixMillis};

    use super::*;
    use crate::engine::{Outcome, Policy, Reason};
    use crate::fixtures;
    use crate::{
        Evaluation, Orchestrator, PlanMode, distribution_orchestrator, ingestion_orchestrator,
    };

    const TOKEN: Token = Token {
        epoch: 1,
        run: RunId(1),
    };

    fn orchestrator(role: Role, policy: Policy) -> Orchestrator {
        Orchestrator::new(role, policy).expect("valid policy")
    }

    /// Assesses all members as having current metrics.
    fn seen(fleet: &[Member]) -> impl Iterator<Item = AssessedMember<'_>> {
        fleet
            .iter()
            .map(|member| AssessedMember::new(member, Mono::default()))
    }

    fn evaluate(orchestrator: &mut Orchestrator, at: u64, fleet: &[Member]) -> Evaluation {
        let nodes = orchestrator.nodes(seen(fleet));
        orchestrator.evaluate(
            Mono(Duration::from_secs(at)),
            UnixMillis(0),
            TOKEN,
            &nodes,
            None,
            PlanMode::Act,
        )
    }

    fn member(name: &str, role: Role, readers: Option<u32>) -> Member {
        let mut member = fixtures::member(name, role);
        let load = member.peer.load.as_mut().expect("set");
        load.cameras = readers;
        load.workers = readers;
        load.viewers = readers;
        (load.cpu, load.inbound) = (Some(0.1), load.outbound);
        member
    }

    #[test]
    fn moving_camera_counts_once() {
        let fleet = [("i1", ["gate", "yard"]), ("i2", ["door", "gate"])].map(|(node, streams)| {
            let mut member = member(node, Role::Ingestion, Some(2));
            member.peer.streams = streams.map(|name| {
                let report = serde_json::json!({
                    "name": name, "owned": true, "ready": true, "flowing": node == "i1", "since": 0, "readers": 0,
                });
                serde_json::from_value(report).expect("valid")
            }).into();
            member
        });

        let mut ingestion = orchestrator(Role::Ingestion, ingestion_orchestrator::policy());
        let seen = evaluate(&mut ingestion, 0, &fleet).decision.inputs;
        assert_eq!(seen.loads[&Metric::Cameras].known, 3.0);
    }

    #[test]
    fn orchestrator_counts_only_its_role_by_condition() {
        let mut fleet: Vec<Member> = ["d1", "d2", "d3", "d4", "d5", "d6"]
            .map(|name| member(name, Role::Distribution, Some(10)))
            .into();
        fleet.push(member("i1", Role::Ingestion, Some(40)));
        fleet[1].peer.load.as_mut().expect("set").state = NodeState::Draining;
        fleet[2].liveness = Liveness::Suspect;
        fleet[3].liveness = Liveness::Dead;
        fleet[4].peer.load = None;
        fleet[5].peer.load.as_mut().expect("set").server =
            ServerHealth::Unreachable("refused".into());

        let mut distribution =
            orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let seen = evaluate(&mut distribution, 0, &fleet).decision.inputs;
        assert_eq!(
            (seen.serving, seen.draining, seen.unhealthy, seen.launching),
            (1, 1, 2, 1)
        );
        assert_eq!(
            seen.cancellable, 0,
            "the orchestrator cannot cancel a drain that no plan requested"
        );
        assert_eq!(
            (
                seen.loads[&Metric::Readers].known,
                seen.loads[&Metric::Readers].missing
            ),
            (80.0, 0)
        );

        let mut ingestion = orchestrator(Role::Ingestion, ingestion_orchestrator::policy());
        let seen = evaluate(&mut ingestion, 0, &fleet).decision.inputs;
        assert_eq!(
            (seen.serving, seen.loads[&Metric::Cameras].known),
            (1, 40.0)
        );
    }

    #[test]
    fn drain_of_an_unresponsive_node_cannot_be_cancelled() {
        let orchestrator = orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let mut drains = member("d1", Role::Distribution, Some(10));
        drains.peer.load.as_mut().expect("set").state = NodeState::Draining;
        for (liveness, cancellable) in [(Liveness::Alive, true), (Liveness::Suspect, false)] {
            drains.liveness = liveness;
            let nodes = orchestrator.nodes(seen(std::slice::from_ref(&drains)));
            assert_eq!(
                nodes[0].condition,
                Condition::Draining { cancellable },
                "{liveness:?}"
            );
        }
    }

    #[test]
    fn unhealthy_node_is_substituted_only_after_the_grace_period() {
        let policy = Policy {
            min: 2,
            cpu_limit: None,
            ..distribution_orchestrator::policy()
        };
        let mut orchestrator = orchestrator(Role::Distribution, policy);
        let mut fleet: Vec<Member> = ["d1", "d2"]
            .map(|name| member(name, Role::Distribution, Some(5)))
            .into();
        let mut outcome =
            |at: u64, fleet: &[Member]| evaluate(&mut orchestrator, at, fleet).decision.outcome;
        assert_eq!(outcome(0, &fleet), Outcome::Nothing);

        fleet[1].liveness = Liveness::Suspect;
        assert_eq!(
            outcome(1, &fleet),
            Outcome::Nothing,
            "the node may recover shortly"
        );

        fleet[1].liveness = Liveness::Alive;
        assert_eq!(outcome(2, &fleet), Outcome::Nothing);
        fleet[1].peer.load.as_mut().expect("set").server =
            ServerHealth::Unreachable("refused".into());
        assert!(
            (3..18).all(|at| outcome(at, &fleet) == Outcome::Nothing),
            "MediaMTX may be restarting"
        );
        assert_eq!(
            outcome(18, &fleet),
            Outcome::Grow {
                cancel: 0,
                launch: 1
            }
        );

        fleet[1].liveness = Liveness::Dead;
        assert_eq!(
            outcome(19, &fleet),
            Outcome::Grow {
                cancel: 0,
                launch: 1
            },
            "dead nodes get no grace period"
        );
    }

    #[test]
    fn node_whose_server_is_starting_counts_as_launching() {
        let policy = Policy {
            min: 2,
            cpu_limit: None,
            ..distribution_orchestrator::policy()
        };
        let mut orchestrator = orchestrator(Role::Distribution, policy);
        let mut fleet: Vec<Member> = ["d1", "d2"]
            .map(|name| member(name, Role::Distribution, Some(5)))
            .into();
        let load = fleet[1].peer.load.as_mut().expect("set");
        load.server = ServerHealth::Unreachable("refused".into());
        load.health = Some(HealthReport {
            starting: true,
            ..HealthReport::default()
        });

        let mut outcome =
            |at: u64, fleet: &[Member]| evaluate(&mut orchestrator, at, fleet).decision.outcome;
        assert!(
            (0..100).all(|at| outcome(at, &fleet) == Outcome::Nothing),
            "no second node is launched"
        );

        let health = HealthReport {
            faults: vec![HealthFault::Server],
            ..HealthReport::default()
        };
        fleet[1].peer.load.as_mut().expect("set").health = Some(health);
        assert!(
            (100..115).all(|at| outcome(at, &fleet) == Outcome::Nothing),
            "MediaMTX may be restarting"
        );
        assert_eq!(
            outcome(115, &fleet),
            Outcome::Grow {
                cancel: 0,
                launch: 1
            }
        );
    }

    #[test]
    fn cluster_shrinks_only_when_all_readers_are_known() {
        let mut orchestrator =
            orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let mut fleet: Vec<Member> = ["d1", "d2", "d3"]
            .map(|name| member(name, Role::Distribution, Some(5)))
            .into();
        let mut outcome = |fleet: &[Member], from: u64| {
            let sample = |at: u64| evaluate(&mut orchestrator, from + at * 5, fleet);
            (0..=130)
                .map(sample)
                .find(|evaluation| evaluation.decision.outcome != Outcome::Nothing)
        };
        fleet[2].peer.load.as_mut().expect("set").viewers = None;

        assert_eq!(outcome(&fleet, 0), None);
        fleet[2].peer.load.as_mut().expect("set").viewers = Some(4);
        let evaluation = outcome(&fleet, 660).expect("a decision after ten minutes of low load");
        assert_eq!(evaluation.decision.outcome, Outcome::Shrink { drain: 1 });

        let plan = evaluation.plan.expect("a new plan");
        assert_eq!((plan.size, plan.drains.len()), (2, 1));
        assert!(
            plan.drains.keys().all(|node| node.as_str() == "d3"),
            "d3 has the fewest readers to move: {plan:?}"
        );
    }

    #[test]
    fn dry_run_decides_but_makes_no_plan() {
        let policy = crate::engine::Policy {
            dry_run: true,
            ..distribution_orchestrator::policy()
        };
        let mut orchestrator = orchestrator(Role::Distribution, policy);
        let evaluation = evaluate(
            &mut orchestrator,
            0,
            &[member("d1", Role::Distribution, Some(5))],
        );
        assert_eq!(
            evaluation.decision.outcome,
            Outcome::Grow {
                cancel: 0,
                launch: 1
            }
        );

        assert_eq!(evaluation.decision.reasons[0], Reason::BelowMin { min: 2 });
        assert_eq!(evaluation.plan, None);
    }

    #[test]
    fn stale_metrics_are_unknown() {
        let orchestrator = orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let member = member("d1", Role::Distribution, Some(5));
        let nodes = orchestrator.nodes([AssessedMember {
            is_fresh: false,
            ..AssessedMember::new(&member, Mono::default())
        }]);
        assert_eq!(
            (nodes[0].condition, nodes[0].cpu),
            (Condition::Serving, None)
        );
        assert!(nodes[0].loads.is_empty(), "{nodes:?}");
    }

    #[test]
    fn declined_drain_moves_to_another_node() {
        let mut orchestrator =
            orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let mut fleet: Vec<Member> = ["d1", "d2", "d3"]
            .map(|name| member(name, Role::Distribution, Some(5)))
            .into();
        let plans = |orchestrator: &mut Orchestrator, fleet: &[Member], from: u64| {
            (from..from + 700)
                .step_by(5)
                .filter_map(|at| evaluate(orchestrator, at, fleet).plan)
                .last()
        };
        let named = |plan: &crate::plan::Plan| {
            plan.drains
                .keys()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        let first =
            plans(&mut orchestrator, &fleet, 0).expect("a plan after ten minutes of low load");

        assert_eq!(named(&first), ["d1"]);
        fleet[0].peer.load.as_mut().expect("set").declines = Some("an operator put it back".into());
        let second = plans(&mut orchestrator, &fleet, 700).expect("a new plan");
        assert_eq!(named(&second), ["d2"]);
    }

    #[test]
    fn paused_role_decides_but_its_plan_only_tracks_membership() {
        let mut orchestrator =
            orchestrator(Role::Distribution, distribution_orchestrator::policy());
        let mut fleet: Vec<Member> = ["d1", "d2", "d3"]
            .map(|name| member(name, Role::Distribution, Some(5)))
            .into();
        let mut hold = |fleet: &[Member], at: u64| {
            let nodes = orchestrator.nodes(seen(fleet));
            orchestrator.evaluate(
                Mono(Duration::from_secs(at)),
                UnixMillis(0),
                TOKEN,
                &nodes,
                None,
                PlanMode::Hold,
            )
        };

        let mut evaluation = hold(&fleet, 0);
        assert_eq!(evaluation.plan.expect("the first plan").size, 3);
        for at in (5..700).step_by(5) {
            evaluation = hold(&fleet, at);
            assert_eq!(evaluation.plan, None);
        }

        assert_eq!(evaluation.decision.outcome, Outcome::Shrink { drain: 1 });
        assert_eq!(
            evaluation.victims.len(),
            1,
            "the node that would have been drained"
        );

        fleet[2].liveness = Liveness::Dead;
        let plan = hold(&fleet, 705).plan.expect("a plan with one node fewer");
        assert_eq!((plan.size, plan.drains.len()), (2, 0));
    }
}
