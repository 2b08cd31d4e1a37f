//! An independent check of the invariants that every plan must satisfy.
//!
//! In debug builds, and therefore in all tests, [`Orchestrator`](crate::Orchestrator) passes each
//! plan to this checker. The checker shares no code with the planner, except for the evaluation of
//! schedules.

use std::collections::BTreeSet;

use mtxfleet_wire::{NodeId, UnixMillis, counted};

use crate::engine::schedule::Timetable;
use crate::engine::{Condition, NodeView, Policy};
use crate::orchestrator::PlanMode;
use crate::plan::Plan;

/// An invariant that a plan violates.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Violation {
    #[error("the plan is not newer than its parent")]
    NotLaterThanParent,
    #[error("the plan's parent has a different role")]
    RoleChanged,
    #[error("the plan names the wrong parent")]
    WrongParent,
    #[error("the plan asks for {size} nodes and moves away from the range of {min} to {max}")]
    OutOfRange { size: u32, min: u32, max: u32 },
    #[error("the plan drains {0}, which is not in the cluster")]
    DrainsUnknown(NodeId),
    #[error("the plan drains {0}, which is protected")]
    DrainsProtected(NodeId),
    #[error("the plan drains {} in addition to {old}, which exceeds the step of {step}", counted(.new, "node"))]
    DrainsTooMany { old: usize, new: usize, step: u32 },
    #[error("the plan leaves {} serving, below the minimum of {min}", counted(.left, "node"))]
    BelowMin { left: u32, min: u32 },
    #[error("the plan grows and drains at the same time")]
    GrowsAndDrains,
    #[error("the plan drains a node although {0} does not report its load")]
    DrainsBlindly(NodeId),
    #[error("the plan leaves a load of {after:.1} per node, above the limit of {limit:.1}")]
    Overloads { after: f64, limit: f64 },
    #[error("the plan drains {0} although schedule {1} prevents scaling down")]
    DrainsAgainstSchedule(NodeId, String),
    #[error("the plan drains {0} although the role is paused")]
    DrainsWhileHeld(NodeId),
    #[error("the plan grows from {from} to {to} although the role is paused")]
    GrowsWhileHeld { from: u32, to: u32 },
    #[error("the plan drops the drain of {0}, which can no longer be cancelled")]
    DropsLateDrain(NodeId),
}

/// The inputs from which a plan was made.
#[derive(Debug, Clone, Copy)]
pub struct PlanInputs<'a> {
    pub parent: Option<&'a Plan>,
    /// The role's nodes that are neither dead nor offline, in the condition that they report.
    pub nodes: &'a [NodeView],
    pub policy: &'a Policy,
    /// The wall-clock time, which determines the active schedules.
    pub wall: UnixMillis,
    pub mode: PlanMode,
}

/// Returns every invariant that `plan` violates.
pub fn check(plan: &Plan, inputs: PlanInputs<'_>) -> Vec<Violation> {
    let PlanInputs { parent, nodes, .. } = inputs;
    let mut problems = Vec::new();
    // Apply the active schedules to the policy's range. An invalid policy never produces a plan, so
    // errors can be ignored.
    let mut policy = inputs.policy.clone();
    let mut inhibited_by = None;
    if let Ok(timetable) = Timetable::new(inputs.policy) {
        let limits = timetable.effective_limits(inputs.policy, inputs.wall);
        policy.min = limits.min;
        policy.max = limits.max;
        inhibited_by = limits.inhibited_by;
    }
    if plan.parent != parent.map(|parent| parent.id) {
        problems.push(Violation::WrongParent);
    }
    if let Some(parent) = parent {
        if plan.id <= parent.id {
            problems.push(Violation::NotLaterThanParent);
        }
        if plan.role != parent.role {
            problems.push(Violation::RoleChanged);
        }
    }

    let already_planned =
        |node: &NodeId| parent.is_some_and(|parent| parent.drains.contains_key(node));
    let new: BTreeSet<&NodeId> = plan
        .drains
        .keys()
        .filter(|node| !already_planned(node))
        .collect();
    let find = |wanted: &NodeId| nodes.iter().find(|node| node.node == *wanted);

    for node in plan.drains.keys() {
        match find(node) {
            None => problems.push(Violation::DrainsUnknown(node.clone())),
            Some(view) if view.protected && new.contains(node) => {
                problems.push(Violation::DrainsProtected(node.clone()));
            }
            Some(_) => {}
        }
    }

    for view in nodes {
        let late = view.condition == Condition::Draining { cancellable: false };
        if late && already_planned(&view.node) && !plan.drains.contains_key(&view.node) {
            problems.push(Violation::DropsLateDrain(view.node.clone()));
        }
    }

    size(plan, inputs, &policy, &mut problems);
    if !new.is_empty() {
        shrinking(plan, &new, nodes, &policy, &mut problems);
    }

    for node in new {
        if inputs.mode == PlanMode::Hold {
            problems.push(Violation::DrainsWhileHeld(node.clone()));
        }
        if let Some(schedule) = &inhibited_by {
            problems.push(Violation::DrainsAgainstSchedule(
                node.clone(),
                schedule.clone(),
            ));
        }
    }
    problems
}

/// Whether a node is serving or launching, and is not planned to drain.
fn counts(view: &NodeView, drains: impl Fn(&NodeId) -> bool) -> bool {
    matches!(view.condition, Condition::Serving | Condition::Launching) && !drains(&view.node)
}

fn size(plan: &Plan, inputs: PlanInputs<'_>, policy: &Policy, problems: &mut Vec<Violation>) {
    let already_planned = |node: &NodeId| {
        inputs
            .parent
            .is_some_and(|parent| parent.drains.contains_key(node))
    };
    let present = inputs
        .nodes
        .iter()
        .filter(|view| counts(view, already_planned))
        .count() as u32;

    // While the orchestrator is paused, the plan's size may stay below the minimum, but it must not
    // fall any further.
    let held = inputs.mode == PlanMode::Hold;
    let too_small = plan.size < policy.min
        && if held {
            plan.size < present
        } else {
            plan.size <= present
        };

    // Unhealthy nodes may count towards the size during their grace period.
    let unhealthy =
        |view: &&NodeView| view.condition == Condition::Unhealthy && !already_planned(&view.node);

    // During a rolling replacement, the plan may exceed the maximum by one node until an old
    // machine has drained.
    let max_size = policy.max + u32::from(plan.renews.is_some());
    let too_large = plan.size > max_size
        && plan.size > present + inputs.nodes.iter().filter(unhealthy).count() as u32;
    let node_count = inputs.nodes.len() as u32;
    if held && plan.size > node_count {
        problems.push(Violation::GrowsWhileHeld {
            from: node_count,
            to: plan.size,
        });
    }
    if too_small || too_large {
        problems.push(Violation::OutOfRange {
            size: plan.size,
            min: policy.min,
            max: policy.max,
        });
    }
}

fn shrinking(
    plan: &Plan,
    new: &BTreeSet<&NodeId>,
    nodes: &[NodeView],
    policy: &Policy,
    problems: &mut Vec<Violation>,
) {
    let leaving = |node: &NodeId| plan.drains.contains_key(node);
    let stay: Vec<_> = nodes.iter().filter(|view| counts(view, leaving)).collect();
    let left = stay.len() as u32;
    if left < policy.min {
        problems.push(Violation::BelowMin {
            left,
            min: policy.min,
        });
    }
    if plan.size > left {
        problems.push(Violation::GrowsAndDrains);
    }

    let draining = |view: &&NodeView| matches!(view.condition, Condition::Draining { .. });
    let old = nodes
        .iter()
        .filter(|view| draining(view) || (leaving(&view.node) && !new.contains(&view.node)))
        .count();
    if old + new.len() > policy.shrink_step as usize {
        problems.push(Violation::DrainsTooMany {
            old,
            new: new.len(),
            step: policy.shrink_step,
        });
    }

    if nodes.len() as u32 > policy.max {
        return;
    }
    for rule in &policy.metrics {
        let mut sum = 0.0;
        for view in nodes
            .iter()
            .filter(|view| view.condition != Condition::Launching)
        {
            match view.loads.get(&rule.metric) {
                Some(load) => sum += load,
                None => problems.push(Violation::DrainsBlindly(view.node.clone())),
            }
        }

        let serving = stay
            .iter()
            .filter(|view| view.condition == Condition::Serving)
            .count();
        let after = sum / serving.max(1) as f64;
        let limit = rule.per_node / (1.0 + policy.headroom.min(0.0));
        if after > limit * (1.0 + 1e-9) {
            problems.push(Violation::Overloads { after, limit });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use mtxfleet_wire::Role;

    use super::*;
    use crate::distribution_orchestrator;
    use crate::engine::victim::VictimReason;
    use crate::engine::{Metric, Rule, Schedule};
    use crate::plan::PlanId;

    fn policy() -> Policy {
        let mut policy = distribution_orchestrator::policy();
        policy.metrics.retain(|rule| rule.metric == Metric::Readers);
        policy
    }

    fn id(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    fn nodes(readers: f64) -> Vec<NodeView> {
        let node = |name| NodeView {
            node: id(name),
            condition: Condition::Serving,
            silent: false,
            loads: [(Metric::Readers, readers)].into(),
            cpu: None,
            zone: String::new(),
            version: "1".into(),
            protected: false,
            orchestrating: false,
            outdated: false,
        };

        ["a", "b", "c", "d"].map(node).into()
    }

    fn inputs<'a>(nodes: &'a [NodeView], policy: &'a Policy) -> PlanInputs<'a> {
        PlanInputs {
            parent: None,
            nodes,
            policy,
            wall: UnixMillis(0),
            mode: PlanMode::Act,
        }
    }

    fn plan(drains: &[&str], size: u32) -> Plan {
        let drain = |name: &&str| (id(name), VictimReason::Unhealthy);
        Plan {
            id: PlanId {
                epoch: 2,
                number: 1,
            },
            run: mtxfleet_wire::RunId(1),
            parent: None,
            role: Role::Distribution,
            size,
            drains: drains.iter().map(drain).collect::<BTreeMap<_, _>>(),
            rule: Rule::Load,
            reasons: vec![],
            renews: None,
        }
    }

    #[test]
    fn each_invalid_plan_reports_its_violation() {
        let policy = policy();
        let all = |plan: &Plan, nodes: &[NodeView]| check(plan, inputs(nodes, &policy));
        assert_eq!(all(&plan(&["d"], 3), &nodes(70.0)), []);
        assert_eq!(all(&plan(&[], 9), &nodes(70.0)), []);

        let after = Violation::Overloads {
            after: 80.0 * 4.0 / 3.0,
            limit: 100.0,
        };
        assert_eq!(all(&plan(&["d"], 3), &nodes(80.0)), [after]);
        assert_eq!(
            all(&plan(&["d"], 5), &nodes(70.0)),
            [Violation::GrowsAndDrains]
        );

        let too_many = Violation::DrainsTooMany {
            old: 0,
            new: 2,
            step: 1,
        };
        assert_eq!(all(&plan(&["c", "d"], 2), &nodes(10.0)), [too_many]);

        let out = Violation::OutOfRange {
            size: 21,
            min: 2,
            max: 20,
        };
        assert_eq!(all(&plan(&[], 21), &nodes(70.0)), [out]);
        assert!(all(&plan(&["e"], 3), &nodes(70.0)).contains(&Violation::DrainsUnknown(id("e"))));
        assert!(
            all(&plan(&["b", "c", "d"], 1), &nodes(1.0))
                .contains(&Violation::BelowMin { left: 1, min: 2 })
        );

        let mut changed = nodes(70.0);
        changed[3].protected = true;
        changed[0].loads.clear();
        let problems = all(&plan(&["d"], 3), &changed);
        assert_eq!(
            problems,
            [
                Violation::DrainsProtected(id("d")),
                Violation::DrainsBlindly(id("a"))
            ]
        );
    }

    #[test]
    fn a_plan_must_follow_its_parent() {
        let parent = Plan {
            id: PlanId {
                epoch: 2,
                number: 5,
            },
            ..plan(&["d"], 3)
        };
        let mut child = Plan {
            role: Role::Ingestion,
            ..plan(&[], 3)
        };
        let mut late = nodes(10.0);

        late[3].condition = Condition::Draining { cancellable: false };
        let policy = policy();
        let problems = check(
            &child,
            PlanInputs {
                parent: Some(&parent),
                ..inputs(&late, &policy)
            },
        );
        let wanted = [
            Violation::WrongParent,
            Violation::NotLaterThanParent,
            Violation::RoleChanged,
            Violation::DropsLateDrain(id("d")),
        ];

        assert_eq!(problems, wanted);
        child = Plan {
            id: PlanId {
                epoch: 3,
                number: 1,
            },
            parent: Some(parent.id),
            role: Role::Distribution,
            ..parent.clone()
        };
        assert_eq!(
            check(
                &child,
                PlanInputs {
                    parent: Some(&parent),
                    ..inputs(&late, &policy)
                }
            ),
            []
        );
    }

    #[test]
    fn active_schedules_determine_the_range() {
        let match_day = Schedule {
            name: "match day".into(),
            // 1 January 1970 was a Thursday.
            cron: "0 18 * * thu".into(),
            time_zone: "UTC".into(),
            lasts: Duration::from_secs(4 * 3_600),
            min: Some(4),
            max: Some(6),
            inhibit_scale_down: true,
            ..Schedule::default()
        };
        let policy = Policy {
            schedules: vec![match_day],
            ..policy()
        };
        let hour = |hours: u64| UnixMillis(hours * 3_600_000);
        let nodes = nodes(10.0);
        let at = |wall, plan: &Plan| {
            check(
                plan,
                PlanInputs {
                    wall,
                    ..inputs(&nodes, &policy)
                },
            )
        };

        let smaller = plan(&["d"], 3);
        let against = Violation::DrainsAgainstSchedule(id("d"), "match day".into());
        let out = Violation::OutOfRange {
            size: 3,
            min: 4,
            max: 6,
        };
        assert_eq!(
            at(hour(19), &smaller),
            [out, Violation::BelowMin { left: 3, min: 4 }, against]
        );
        assert_eq!(at(hour(23), &smaller), []);

        let larger = plan(&[], 9);
        assert_eq!(
            at(hour(19), &larger),
            [Violation::OutOfRange {
                size: 9,
                min: 4,
                max: 6
            }]
        );
        assert_eq!(at(hour(23), &larger), []);
    }

    #[test]
    fn paused_plan_may_neither_drain_nor_grow() {
        let policy = policy();
        let one = nodes(10.0);
        let few = &one[..1];
        let held = |plan: &Plan, nodes: &[NodeView]| {
            check(
                plan,
                PlanInputs {
                    mode: PlanMode::Hold,
                    ..inputs(nodes, &policy)
                },
            )
        };

        assert_eq!(
            held(&plan(&[], 1), few),
            [],
            "staying below the minimum is allowed"
        );

        let drains = Violation::DrainsWhileHeld(id("d"));
        assert_eq!(held(&plan(&["d"], 3), &nodes(10.0)), [drains]);
        let grows = Violation::GrowsWhileHeld { from: 1, to: 2 };
        assert_eq!(held(&plan(&[], 2), few), [grows]);
    }
}
