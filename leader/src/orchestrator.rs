//! The orchestrator of one role. It turns the state of the fleet into a plan with a target size and
//! the nodes to drain.
//!
//! ```text
//!  collect nodes --> Engine::decide (how many) --> victim::choose (which) --> Plan (desired state)
//! ```
//! The roles differ only in their policies, which are in
//! [`ingestion_orchestrator`](crate::ingestion_orchestrator) and
//! [`distribution_orchestrator`](crate::distribution_orchestrator).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, Role, Token, UnixMillis};

use crate::engine::victim::{self, VictimReason};
use crate::engine::{
    Condition, Decision, Engine, NodeView, Outcome, Policy, PolicyError, Reason, Snapshot,
};
use crate::health::UNHEALTHY_GRACE;
use crate::node_view::{self, AssessedMember};
use crate::plan::{Plan, PlanId};
use crate::plan_checker::{self, PlanInputs};
use crate::renewal::{self, Step};
use crate::tracking::present_since;

/// Whether a scaling decision is applied to the orchestrator's plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlanMode {
    /// The decision is applied to the plan.
    Act,
    /// The decision is not applied. The plan changes only to reflect nodes that have joined or
    /// left.
    Hold,
    /// The decision is only computed, and no plan is made.
    Consider,
}

/// The result of evaluating the cluster once.
#[derive(Debug, Clone, PartialEq)]
pub struct Evaluation {
    pub decision: Decision,
    /// The nodes that the decision would drain, even if it is not applied.
    pub victims: Vec<(NodeId, VictimReason)>,
    /// Whether the cluster should shrink but no node is eligible to be drained.
    pub no_eligible_victim: bool,
    /// The new plan, if it differs from the last one. It is always `None` with `dry_run` or
    /// [`PlanMode::Consider`].
    pub plan: Option<Plan>,
}

/// Combines the scaling engine with the last plan, from which it derives the next plan.
#[derive(Debug, Clone)]
pub struct Orchestrator {
    role: Role,
    engine: Engine,
    last: Option<Plan>,
    /// The nodes whose drain was cancelled but that are not serving yet, each with the time of the
    /// cancellation. They count as launching. Entries expire, because a node keeps draining if an
    /// operator or the cloud has requested a drain in the meantime.
    returning: BTreeMap<NodeId, Mono>,
    /// The nodes that are unhealthy or unresponsive, with the time when each became so.
    unhealthy_since: BTreeMap<NodeId, Mono>,
    /// The time of the last decision.
    decided: Mono,
    /// The nodes that counted towards the cluster's size in the last scaling decision.
    counted: BTreeSet<NodeId>,
}

impl Orchestrator {
    /// Creates the orchestrator of `role` with this scaling policy.
    ///
    /// # Errors
    ///
    /// Returns every validation error in the policy.
    pub fn new(role: Role, policy: Policy) -> Result<Self, Vec<PolicyError>> {
        Ok(Self {
            role,
            engine: Engine::new(policy)?,
            last: None,
            returning: BTreeMap::new(),
            unhealthy_since: BTreeMap::new(),
            decided: Mono::default(),
            counted: BTreeSet::new(),
        })
    }

    /// Returns the engine's view of this role's nodes. Nodes of the other role are skipped.
    pub fn nodes<'a>(&self, fleet: impl IntoIterator<Item = AssessedMember<'a>>) -> Vec<NodeView> {
        node_view::nodes(self.role, fleet, &self.policy().metrics)
    }

    /// Continues from a previous orchestrator's plan, so that its drains are recognized as planned.
    /// Plans that are older than the current one or belong to the other role are ignored.
    pub fn adopt(&mut self, plan: Plan) {
        if plan.role == self.role && self.last.as_ref().is_none_or(|last| plan.id > last.id) {
            self.last = Some(plan);
        }
    }

    pub const fn policy(&self) -> &Policy {
        self.engine.policy()
    }

    /// Switches to a new scaling policy. The current plan stays in effect, and the scale-up and
    /// scale-down windows restart.
    ///
    /// # Errors
    ///
    /// Returns every validation error in the policy. The previous policy then stays in effect.
    pub fn set_policy(&mut self, policy: Policy) -> Result<(), Vec<PolicyError>> {
        self.engine = Engine::new(policy)?;
        Ok(())
    }

    /// Returns the plan that is in effect.
    pub const fn plan(&self) -> Option<&Plan> {
        self.last.as_ref()
    }

    /// Makes a decision and updates the plan. `nodes` holds the role's nodes that are neither dead
    /// nor offline. `wall` is used only for schedules, `token` belongs to the current lease, and
    /// `lead` is the measured launch time.
    ///
    /// # Panics
    /// In debug builds, panics if [`plan_checker`] rejects the new plan.
    pub fn evaluate(
        &mut self,
        now: Mono,
        wall: UnixMillis,
        token: Token,
        nodes: &[NodeView],
        lead: Option<Duration>,
        mode: PlanMode,
    ) -> Evaluation {
        let parent = cfg!(debug_assertions).then(|| self.last.clone());
        let evaluation = self.decide_and_plan(now, wall, token, nodes, lead, mode);
        if let Some((parent, plan)) = parent.zip(evaluation.plan.as_ref()) {
            let given = PlanInputs {
                parent: parent.as_ref(),
                nodes,
                policy: self.policy(),
                wall,
                mode,
            };
            let problems = plan_checker::check(plan, given);
            assert!(
                problems.is_empty(),
                "{problems:?} in {plan:?}\nfrom {nodes:#?}\nafter {parent:?}"
            );
        }

        let counted = nodes
            .iter()
            .filter(|node| self.is_counted(&self.as_planned(node)));
        self.counted = counted.map(|node| node.node.clone()).collect();
        evaluation
    }

    /// Whether the node counted towards the cluster's size in the last decision. A node counts if
    /// it is serving, launching or only recently unhealthy, and no drain is planned for it.
    pub fn counts(&self, node: &NodeId) -> bool {
        self.counted.contains(node)
    }

    fn decide_and_plan(
        &mut self,
        now: Mono,
        wall: UnixMillis,
        token: Token,
        nodes: &[NodeView],
        lead: Option<Duration>,
        mode: PlanMode,
    ) -> Evaluation {
        let still = |id: &NodeId| {
            let back =
                |node: &NodeView| node.condition == Condition::Draining { cancellable: true };
            nodes.iter().any(|node| node.node == *id && back(node))
        };
        self.returning
            .retain(|node, since| still(node) && now.since(*since) < UNHEALTHY_GRACE);
        self.track_unhealthy(now, nodes);

        let mut drains = self.drains_left(nodes);
        // Compute the load from the states that the nodes report, not from their planned states.
        // Readers leave a node only after it reports that it is draining. Load that appears on
        // other nodes before then is therefore new, not moved.
        let loads = Snapshot::from_nodes(nodes, &self.policy().metrics).loads;
        let nodes: Vec<NodeView> = nodes.iter().map(|node| self.as_planned(node)).collect();
        let recently_unhealthy = nodes
            .iter()
            .filter(|node| self.is_recently_unhealthy(node))
            .count() as u32;
        let seen = Snapshot {
            wall,
            lead,
            recently_unhealthy,
            expendable: victim::count_expendable(&nodes, self.policy().shrink_step),
            loads,
            ..Snapshot::from_nodes(&nodes, &self.policy().metrics)
        };

        let mut decision = self.engine.decide(now, &seen);
        let from = self.last.as_ref().and_then(|last| last.renews);
        if matches!(decision.outcome, Outcome::Shrink { .. })
            && renewal::keeps_extra_node(&nodes, &decision, from)
        {
            decision.outcome = Outcome::Nothing;
        }

        let mut victims = match decision.outcome {
            Outcome::Shrink { drain } => victim::choose(&nodes, drain),
            Outcome::Nothing | Outcome::Grow { .. } => Vec::new(),
        };
        let no_eligible_victim =
            matches!(decision.outcome, Outcome::Shrink { .. }) && victims.is_empty();
        if no_eligible_victim {
            decision.reasons.insert(0, Reason::NoVictim);
            decision.outcome = Outcome::Nothing;
        }

        if self.policy().dry_run || mode == PlanMode::Consider {
            return Evaluation {
                decision,
                victims,
                no_eligible_victim,
                plan: None,
            };
        }

        let outcome = if mode == PlanMode::Hold {
            Outcome::Nothing
        } else {
            decision.outcome
        };
        let mut renews = None;
        let size = match outcome {
            Outcome::Nothing => match self.renew(wall, &nodes, &decision, mode) {
                None => seen.size(),
                Some(Step::Launch { from, size }) => {
                    renews = Some(from);
                    size
                }
                Some(Step::Drain { node, why }) => {
                    drains.insert(node.clone(), why.clone());
                    victims.push((node, why));
                    seen.size() - 1
                }
            },
            Outcome::Grow { cancel, launch } => {
                for node in drains_to_cancel(&nodes, cancel) {
                    drains.remove(&node);
                    self.returning.insert(node, now);
                }
                seen.size() + cancel + launch
            }
            Outcome::Shrink { .. } => {
                // A node that has been unhealthy for a long time no longer counts towards the
                // cluster's size, so draining it does not reduce the size.
                let named =
                    |node: &&NodeView| victims.iter().any(|(victim, _)| *victim == node.node);
                let fewer = nodes
                    .iter()
                    .filter(named)
                    .filter(|node| self.is_counted(node))
                    .count() as u32;
                drains.extend(victims.iter().cloned());
                seen.size() - fewer
            }
        };

        let plan = self.next(token, size, renews, drains, &decision);
        Evaluation {
            decision,
            victims,
            no_eligible_victim,
            plan,
        }
    }

    /// Returns the next step of a rolling replacement of machines (a renewal). It is called only
    /// when the cluster's size is not changing, and returns no step while a schedule blocks scaling
    /// down.
    fn renew(
        &self,
        wall: UnixMillis,
        nodes: &[NodeView],
        decision: &Decision,
        mode: PlanMode,
    ) -> Option<Step> {
        let rules = self.engine.effective_limits(wall);
        let may = mode == PlanMode::Act && rules.inhibited_by.is_none();
        may.then(|| renewal::step(nodes, decision, self.last.as_ref()?.renews, rules.max))
            .flatten()
    }

    fn is_counted(&self, node: &NodeView) -> bool {
        matches!(node.condition, Condition::Serving | Condition::Launching)
            || self.is_recently_unhealthy(node)
    }

    /// Records since when each node has been unhealthy or unresponsive.
    fn track_unhealthy(&mut self, now: Mono, nodes: &[NodeView]) {
        let unhealthy = nodes
            .iter()
            .filter(|node| node.condition == Condition::Unhealthy)
            .map(|node| node.node.clone());
        self.unhealthy_since = present_since(&self.unhealthy_since, now, unhealthy);
        self.decided = now;
    }

    /// Whether the node is unhealthy but still within its grace period. Most nodes recover or are
    /// declared dead before a substitute is needed.
    fn is_recently_unhealthy(&self, node: &NodeView) -> bool {
        let briefly = |since: &Mono| self.decided.since(*since) < UNHEALTHY_GRACE;
        node.condition == Condition::Unhealthy
            && self.unhealthy_since.get(&node.node).is_none_or(briefly)
    }

    /// Adjusts a node's condition to match the plan. A node that the plan drains counts as
    /// draining, even if it is unhealthy or has not reported the drain yet. A drain that the plan
    /// did not request cannot be cancelled.
    fn as_planned(&self, node: &NodeView) -> NodeView {
        let planned = self.is_planned_to_drain(node);
        let condition = match node.condition {
            Condition::Draining { .. } if self.returning.contains_key(&node.node) => {
                Condition::Launching
            }
            Condition::Serving if planned => Condition::Draining { cancellable: true },
            Condition::Unhealthy if planned => Condition::Draining { cancellable: false },
            Condition::Draining { cancellable } => Condition::Draining {
                cancellable: cancellable && planned,
            },
            other => other,
        };

        NodeView {
            condition,
            ..node.clone()
        }
    }

    /// Whether the last plan drains this node. The drain is dropped if the node is still serving
    /// and has since been protected.
    fn is_planned_to_drain(&self, node: &NodeView) -> bool {
        let is_kept = node.protected && node.condition == Condition::Serving;
        !is_kept
            && self
                .last
                .as_ref()
                .is_some_and(|last| last.drains.contains_key(&node.node))
    }

    /// Returns the drains from the last plan that still apply.
    fn drains_left(&self, nodes: &[NodeView]) -> BTreeMap<NodeId, VictimReason> {
        let last = self.last.iter().flat_map(|last| &last.drains);
        let goes = |id: &NodeId| {
            nodes
                .iter()
                .any(|node| node.node == *id && self.is_planned_to_drain(node))
        };
        last.filter(|(node, _)| goes(node))
            .map(|(node, reason)| (node.clone(), reason.clone()))
            .collect()
    }

    fn next(
        &mut self,
        token: Token,
        size: u32,
        renews: Option<u32>,
        drains: BTreeMap<NodeId, VictimReason>,
        decision: &Decision,
    ) -> Option<Plan> {
        let number = match &self.last {
            Some(last) if last.id.epoch == token.epoch => last.id.number + 1,
            _ => 1,
        };
        let plan = Plan {
            id: PlanId {
                epoch: token.epoch,
                number,
            },
            run: token.run,
            parent: self.last.as_ref().map(|last| last.id),
            role: self.role,
            size,
            drains,
            rule: decision.rule,
            reasons: decision.reasons.clone(),
            renews,
        };

        // Do not publish a plan if a later orchestrator has already made one, because every node
        // would reject it.
        let newer = self.last.as_ref().is_none_or(|last| {
            plan.id > last.id && (token.epoch > last.id.epoch || !plan.has_same_target(last))
        });
        newer.then(|| self.last.insert(plan).clone())
    }
}

/// Chooses which drains to cancel. It prefers the nodes with the most readers or cameras left to
/// move.
fn drains_to_cancel(nodes: &[NodeView], count: u32) -> Vec<NodeId> {
    let mut drains: Vec<_> = nodes
        .iter()
        .filter(|node| node.condition == Condition::Draining { cancellable: true })
        .collect();
    drains.sort_by(|a, b| (b.to_move(), &a.node).cmp(&(a.to_move(), &b.node)));
    drains
        .into_iter()
        .take(count as usize)
        .map(|node| node.node.clone())
        .collect()
}
