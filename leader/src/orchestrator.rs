//! The orchestrator of one role: from the fleet to a plan that names nodes.
//!
//! ```text
//!  nodes: gather --> Engine::decide: how many --> victim: which --> plan: the whole wish
//! ```
//! What is particular to a role is its policy, in [`ingestion_orchestrator`](crate::ingestion_orchestrator) and
//! [`distribution_orchestrator`](crate::distribution_orchestrator).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, Role, Token, UnixMillis};

use crate::engine::victim::{self, VictimReason};
use crate::engine::{Condition, Decision, Engine, NodeView, Outcome, Policy, PolicyError, Reason, Snapshot};
use crate::health::DOUBTED_FOR;
use crate::memory::since_when;
use crate::node_view::{self, Assessed};
use crate::plan::{Plan, PlanId};
use crate::plan_checker::{self, Given};
use crate::renewal::{self, Step};

/// What may become of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manner {
    /// It becomes a plan.
    Act,
    /// The plan goes on as it is, whatever was decided; it follows only who is there.
    Hold,
    /// No plan is made.
    Consider,
}

/// What one look at the cluster led to.
#[derive(Debug, Clone, PartialEq)]
pub struct Steered {
    pub decision: Decision,
    /// Whom the decision would drain, also where it is not acted on.
    pub victims: Vec<(NodeId, VictimReason)>,
    /// Somebody is to go, and nobody may.
    pub none_may_go: bool,
    /// Set when the wish differs from the last plan's; never under `dry_run`, nor when it was only considered.
    pub plan: Option<Plan>,
}

/// The engine with the last plan, from which the next one is made.
#[derive(Debug, Clone)]
pub struct Orchestrator {
    role: Role,
    engine: Engine,
    last: Option<Plan>,
    /// Nodes whose drain was cancelled and that do not serve yet: they are on their way, as if launched. Since when: one
    /// that an operator or its cloud wants gone by now drains on.
    returning: BTreeMap<NodeId, Mono>,
    /// Nodes that are ill or silent, and since when.
    ill_since: BTreeMap<NodeId, Mono>,
    /// When it was decided last.
    decided: Mono,
    /// Nodes that the size which was decided on last counts.
    counted: BTreeSet<NodeId>,
}

impl Orchestrator {
    /// # Errors
    /// All that is wrong with the policy.
    pub fn new(role: Role, policy: Policy) -> Result<Self, Vec<PolicyError>> {
        Ok(Self {
            role,
            engine: Engine::new(policy)?,
            last: None,
            returning: BTreeMap::new(),
            ill_since: BTreeMap::new(),
            decided: Mono::default(),
            counted: BTreeSet::new(),
        })
    }

    /// Its cluster as the engine counts it; nodes of the other role are passed over.
    pub fn nodes<'a>(&self, fleet: impl IntoIterator<Item = Assessed<'a>>) -> Vec<NodeView> {
        let metrics = &self.policy().metrics;
        fleet.into_iter().filter_map(|seen| node_view::node(self.role, seen, metrics)).collect()
    }

    /// Goes on from a predecessor's plan, so that its drains are known as ordered. Older ones than the last, and those of
    /// the other role, change nothing.
    pub fn adopt(&mut self, plan: Plan) {
        if plan.role == self.role && self.last.as_ref().is_none_or(|last| plan.id > last.id) {
            self.last = Some(plan);
        }
    }

    pub const fn policy(&self) -> &Policy {
        self.engine.policy()
    }

    /// Decides by another one from now on. The plan holds, and all windows begin anew.
    ///
    /// # Errors
    /// All that is wrong with the policy; the one before goes on.
    pub fn set_policy(&mut self, policy: Policy) -> Result<(), Vec<PolicyError>> {
        self.engine = Engine::new(policy)?;
        Ok(())
    }

    /// The plan that holds now.
    pub const fn plan(&self) -> Option<&Plan> {
        self.last.as_ref()
    }

    /// Decides on `nodes`, all of this role that are not gone. `wall` is for schedules alone; `token` is that of the lease
    /// held now; `lead` as measured.
    ///
    /// # Panics
    /// In a debug build, on a plan that [`plan_checker`] finds fault with.
    pub fn steer(
        &mut self,
        now: Mono,
        wall: UnixMillis,
        token: Token,
        nodes: &[NodeView],
        lead: Option<Duration>,
        manner: Manner,
    ) -> Steered {
        let parent = cfg!(debug_assertions).then(|| self.last.clone());
        let steered = self.decide_and_plan(now, wall, token, nodes, lead, manner);
        if let Some((parent, plan)) = parent.zip(steered.plan.as_ref()) {
            let given = Given { parent: parent.as_ref(), nodes, policy: self.policy(), wall, manner };
            let problems = plan_checker::check(plan, given);
            assert!(problems.is_empty(), "{problems:?} in {plan:?}\nfrom {nodes:#?}\nafter {parent:?}");
        }
        let counted = nodes.iter().filter(|node| self.is_counted(&self.as_ordered(node)));
        self.counted = counted.map(|node| node.node.clone()).collect();
        steered
    }

    /// Whether the size that was decided on last counts this node: it serves, launches or is in doubt, and is not to go.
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
        manner: Manner,
    ) -> Steered {
        let still = |id: &NodeId| {
            let back = |node: &NodeView| node.condition == Condition::Draining { cancellable: true };
            nodes.iter().any(|node| node.node == *id && back(node))
        };
        self.returning.retain(|node, since| still(node) && now.since(*since) < DOUBTED_FOR);
        self.doubt(now, nodes);
        let mut drains = self.drains_left(nodes);
        // Nobody moves from a node before it says itself that it drains: what comes until then is new.
        let loads = Snapshot::of(nodes, &self.policy().metrics).loads;
        let nodes: Vec<NodeView> = nodes.iter().map(|node| self.as_ordered(node)).collect();
        let doubted = nodes.iter().filter(|node| self.is_doubted(node)).count() as u32;
        let seen = Snapshot { wall, lead, doubted, loads, ..Snapshot::of(&nodes, &self.policy().metrics) };
        let mut decision = self.engine.decide(now, &seen);
        let from = self.last.as_ref().and_then(|last| last.renews);
        if matches!(decision.outcome, Outcome::Shrink { .. }) && renewal::waits(&nodes, &decision, from) {
            decision.outcome = Outcome::Nothing;
        }
        let mut victims = match decision.outcome {
            Outcome::Shrink { drain } => victim::choose(&nodes, drain),
            Outcome::Nothing | Outcome::Grow { .. } => Vec::new(),
        };
        let none_may_go = matches!(decision.outcome, Outcome::Shrink { .. }) && victims.is_empty();
        if none_may_go {
            decision.reasons.insert(0, Reason::NoVictim);
            decision.outcome = Outcome::Nothing;
        }
        if self.policy().dry_run || manner == Manner::Consider {
            return Steered { decision, victims, none_may_go, plan: None };
        }
        let outcome = if manner == Manner::Hold { Outcome::Nothing } else { decision.outcome };
        let mut renews = None;
        let size = match outcome {
            Outcome::Nothing => match self.renew(wall, &nodes, &decision, manner) {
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
                for node in to_put_back(&nodes, cancel) {
                    drains.remove(&node);
                    self.returning.insert(node, now);
                }
                seen.size() + cancel + launch
            }
            Outcome::Shrink { .. } => {
                // One that has been ill for long was not counted in.
                let named = |node: &&NodeView| victims.iter().any(|(victim, _)| *victim == node.node);
                let fewer = nodes.iter().filter(named).filter(|node| self.is_counted(node)).count() as u32;
                drains.extend(victims.iter().cloned());
                seen.size() - fewer
            }
        };
        let plan = self.next(token, size, renews, drains, &decision);
        Steered { decision, victims, none_may_go, plan }
    }

    /// While nothing else is to change, and no schedule lets nothing shrink.
    fn renew(&self, wall: UnixMillis, nodes: &[NodeView], decision: &Decision, manner: Manner) -> Option<Step> {
        let rules = self.engine.in_force(wall);
        let may = manner == Manner::Act && rules.inhibited_by.is_none();
        may.then(|| renewal::step(nodes, decision, self.last.as_ref()?.renews, rules.max)).flatten()
    }

    fn is_counted(&self, node: &NodeView) -> bool {
        matches!(node.condition, Condition::Serving | Condition::Launching) || self.is_doubted(node)
    }

    /// Notes since when who is ill, or silent.
    fn doubt(&mut self, now: Mono, nodes: &[NodeView]) {
        let ill = nodes.iter().filter(|node| node.condition == Condition::Unhealthy).map(|node| node.node.clone());
        self.ill_since = since_when(&self.ill_since, now, ill);
        self.decided = now;
    }

    /// Ill or silent, and not for so long that another is needed: most are back, or dead, before one is launched.
    fn is_doubted(&self, node: &NodeView) -> bool {
        let briefly = |since: &Mono| self.decided.since(*since) < DOUBTED_FOR;
        node.condition == Condition::Unhealthy && self.ill_since.get(&node.node).is_none_or(briefly)
    }

    /// A node that was told to drain is draining, also before it says so, and where it is ill; one that drains by another's
    /// order stays so.
    fn as_ordered(&self, node: &NodeView) -> NodeView {
        let ordered = self.is_to_go(node);
        let condition = match node.condition {
            Condition::Draining { .. } if self.returning.contains_key(&node.node) => Condition::Launching,
            Condition::Serving if ordered => Condition::Draining { cancellable: true },
            Condition::Unhealthy if ordered => Condition::Draining { cancellable: false },
            Condition::Draining { cancellable } => Condition::Draining { cancellable: cancellable && ordered },
            other => other,
        };
        NodeView { condition, ..node.clone() }
    }

    /// The last plan drains it, unless it serves and is protected since.
    fn is_to_go(&self, node: &NodeView) -> bool {
        let is_kept = node.protected && node.condition == Condition::Serving;
        !is_kept && self.last.as_ref().is_some_and(|last| last.drains.contains_key(&node.node))
    }

    /// Of the last plan's drains, those that go on.
    fn drains_left(&self, nodes: &[NodeView]) -> BTreeMap<NodeId, VictimReason> {
        let last = self.last.iter().flat_map(|last| &last.drains);
        let goes = |id: &NodeId| nodes.iter().any(|node| node.node == *id && self.is_to_go(node));
        last.filter(|(node, _)| goes(node)).map(|(node, reason)| (node.clone(), reason.clone())).collect()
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
            id: PlanId { epoch: token.epoch, number },
            run: token.run,
            parent: self.last.as_ref().map(|last| last.id),
            role: self.role,
            size,
            drains,
            rule: decision.rule,
            reasons: decision.reasons.clone(),
            renews,
        };
        // A term that has ended speaks no more: its plan would be refused everywhere.
        let newer = self
            .last
            .as_ref()
            .is_none_or(|last| plan.id > last.id && (token.epoch > last.id.epoch || !plan.wants_the_same(last)));
        newer.then(|| self.last.insert(plan).clone())
    }
}

/// Of the drains that can be cancelled, those with the most left to move.
fn to_put_back(nodes: &[NodeView], count: u32) -> Vec<NodeId> {
    let mut drains: Vec<_> =
        nodes.iter().filter(|node| node.condition == Condition::Draining { cancellable: true }).collect();
    drains.sort_by(|a, b| (b.to_move(), &a.node).cmp(&(a.to_move(), &b.node)));
    drains.into_iter().take(count as usize).map(|node| node.node.clone()).collect()
}
