//! Autoscaling. While this node is the orchestrator of its role, this module decides how many nodes
//! the role needs and which ones to drain.
//!
//! ```text
//!  gather            decide                   plan                publish            carry out
//!  everyone() ------> Orchestrator::steer --> size, drains ---+--> gossip ---------> each node drains itself
//!  launching ------+                                          +--> decision log
//!                                                             +--> cloud: size ----> instances launched or terminated
//! ```
//! The orchestrator only publishes a plan and a target size. It sends no commands to other nodes.

pub mod cloud;
pub mod controls;
pub mod decisions;
pub mod fenced;
mod leaderless;
pub mod leadership;
pub mod plans;
mod renewing;
mod replacing;
mod silent;
mod views;

use std::time::Duration;

use mtxfleet_leader::election::{Election, ElectionStatus, LeaseResponse};
use mtxfleet_leader::engine::{Condition, NodeView, Outcome};
use mtxfleet_leader::health::{looks_partitioned, partitioned};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_leader::termination::WhenDrained;
use mtxfleet_leader::{
    AssessedMember, Evaluation, Member, Note, Orchestrator, OwnReport, PlanMode,
};
use mtxfleet_wire::{
    DecisionEffect, Liveness, Mono, NodeId, NodeState, Role, RunId, Terms, TermsReport, Token,
};

use super::effect::Effect;
use super::outbox::Outbox;
use super::{NodeSettings, View};
use cloud::{Cloud, Permission};
use controls::Controls;
use decisions::{DecisionContext, DecisionLog};
use fenced::FencedWrites;
use plans::Plans;
use renewing::Renewing;

/// The interval between scaling decisions while nothing changes. A changed count of nodes or
/// clients, or the end of a stabilization window, triggers a decision sooner.
const DECISION_INTERVAL: Duration = Duration::from_millis(500);

/// The minimum interval between scaling decisions.
const MIN_DECISION_INTERVAL: Duration = Duration::from_millis(100);

/// No scaling decisions are made for this long after startup, because the agent does not know the
/// whole fleet yet.
///
/// A gossip round takes 200 ms, and an unresponsive node becomes suspect within this time.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// A placeholder fencing token for scaling decisions that are only evaluated and never published as
/// a plan.
const NO_TERM: Token = Token {
    epoch: 0,
    run: RunId(0),
};

#[derive(Debug)]
pub struct Sizing {
    pub election: Election,
    /// The report on the orchestrator election that this node last gossiped.
    reported_terms: Option<TermsReport>,
    pub controls: Controls,
    pub plans: Plans,
    /// The cloud state. If `None`, the fleet does not launch or terminate instances.
    pub cloud: Option<Cloud>,
    /// The scaling engine. `None` if autoscaling is disabled.
    orchestrator: Option<Orchestrator>,
    last: Option<LastDecision>,
    pub log: DecisionLog,
}

/// The time and inputs of this node's last scaling decision, and when the next is due.
#[derive(Debug)]
struct LastDecision {
    at: Mono,
    nodes: Vec<NodeView>,
    next: Mono,
    /// The versions of the scaling inputs when the list of nodes was last built, which may have
    /// been after the last decision. The list is rebuilt only if they change.
    known: InputVersions,
}

/// The versions of a scaling decision's inputs. Most events change none of them, and the list of
/// nodes then does not have to be rebuilt.
#[derive(Debug, Clone, Copy, PartialEq)]
struct InputVersions {
    fleet: u64,
    /// When the local MediaMTX was last polled. A new value means that this node's own load may
    /// have changed.
    sampled_at: Option<Mono>,
    /// The version of the cloud's instance listing. Cloud requests are based only on decisions that
    /// saw the latest listing.
    listing: Option<u64>,
}

impl Sizing {
    /// Creates the autoscaling state, moving the scaling engine and the operator's saved overrides
    /// out of `settings`.
    pub fn new(settings: &mut NodeSettings) -> Self {
        let was_here = settings.leadership.terms != Terms::default();
        Self {
            election: settings
                .leadership
                .election(settings.facts.role, settings.id.clone()),
            reported_terms: None,
            controls: Controls::new(std::mem::take(&mut settings.controls), was_here),
            plans: Plans::default(),
            cloud: settings
                .cloud
                .map(|cloud| Cloud::new(cloud, settings.replace, &settings.facts)),
            orchestrator: settings.orchestrator.take(),
            last: None,
            log: DecisionLog::default(),
        }
    }

    /// Switches to the policy of `new`, or disables autoscaling if it is `None`. An unchanged
    /// policy has no effect.
    pub fn set_orchestrator(&mut self, new: Option<Orchestrator>) {
        match (&mut self.orchestrator, new) {
            (Some(running), Some(new)) if running.policy() == new.policy() => {}
            // The policy was validated when it was loaded.
            (Some(running), Some(new)) => _ = running.set_policy(new.policy().clone()),
            (running, new) => *running = new,
        }
    }

    pub fn is_dry_run(&self) -> bool {
        self.orchestrator
            .as_ref()
            .is_some_and(|orchestrator| orchestrator.policy().dry_run)
    }

    /// Whether the fleet launches instances of this role automatically.
    pub fn grows(&self, role: Role) -> bool {
        self.orchestrator.is_some() && !self.is_dry_run() && self.controls.paused(role).is_none()
    }

    /// Whether this node is currently the orchestrator of its role.
    pub fn is_orchestrator(&self, now: Mono) -> bool {
        matches!(self.election.status(now), ElectionStatus::Acting { .. })
    }

    /// Checks whether the MediaMTX servers of dead members are still running. Called on every tick.
    pub fn probe_dead_members(&mut self, view: View<'_>, out: &mut Outbox) {
        let Some(Cloud { silent, .. }) = &mut self.cloud else {
            return;
        };
        match self.election.status(view.now.mono) {
            ElectionStatus::Acting { .. } | ElectionStatus::GrowOnly { .. } => {
                silent.probe(view.now.mono, view.fleet, out)
            }
            ElectionStatus::Following { .. } | ElectionStatus::Idle(_) => silent.stop(),
        }
    }

    pub fn dead_members_probed(&mut self, seen: &[(NodeId, bool)]) {
        if let Some(Cloud { silent, .. }) = &mut self.cloud {
            seen.iter()
                .for_each(|(node, answers)| silent.probed(node, *answers));
        }
    }

    pub fn lease_answered(
        &mut self,
        view: View<'_>,
        role: Role,
        number: u64,
        answer: LeaseResponse,
    ) {
        match &mut self.cloud {
            _ if role == view.role() => self.election.answered(view.now.mono, number, answer),
            Some(cloud) => {
                cloud
                    .leaderless
                    .lease_answered(number, &answer, &view.settings.leadership)
            }
            None => {}
        }
    }

    pub fn fenced(&mut self, now: Mono, number: Option<u64>, answer: FencedResponse) {
        if let Some((cloud, number)) = self.cloud.as_mut().zip(number) {
            cloud.term_checked(now, number, answer);
        }
    }

    /// Returns when the next scaling decision is due if no event triggers one sooner.
    pub fn next_decision(&self) -> Option<Mono> {
        self.last.as_ref().map(|last| last.next)
    }

    /// Makes a scaling decision if this node is the orchestrator and the inputs have changed or the
    /// interval has passed.
    pub fn decide(&mut self, view: View<'_>, out: &mut Outbox) {
        self.plans.update(view.fleet, &mut self.election);
        let now = view.now;
        let token = match self.election.status(now.mono) {
            ElectionStatus::Acting { token, .. } => Some(token),
            ElectionStatus::GrowOnly { .. } => None,
            ElectionStatus::Following { .. } | ElectionStatus::Idle(_) => {
                self.last = None;
                return;
            }
        };
        let known = self.known(view);
        let is_unchanged = |last: &LastDecision| last.known == known && now.mono < last.next;

        if view.uptime() < SETTLED_AFTER || self.last.as_ref().is_some_and(is_unchanged) {
            return;
        }
        let Some(mut orchestrator) = self.orchestrator.take() else {
            return;
        };

        let renewing = self.renewing(view);
        let nodes = self.gather(view, &orchestrator, &renewing, token.is_some());
        if self.is_due(now.mono, known, &nodes) {
            let pause = self.decide_on(&nodes, view, token, &mut orchestrator, &renewing, out);
            self.last = Some(LastDecision {
                at: now.mono,
                nodes,
                next: now.mono + pause,
                known,
            });
        }
        self.orchestrator = Some(orchestrator);
    }

    /// Makes and publishes one scaling decision. Returns how long it stays valid if nothing
    /// changes.
    fn decide_on(
        &mut self,
        nodes: &[NodeView],
        view: View<'_>,
        token: Option<Token>,
        orchestrator: &mut Orchestrator,
        renewing: &Renewing<'_>,
        out: &mut Outbox,
    ) -> Duration {
        let now = view.now;
        if let Some(plan) = self.plans.for_role(view.role()) {
            orchestrator.adopt((**plan).clone());
        }

        let (plan_mode, effect) = self.plan_mode(view, token, orchestrator.policy().dry_run);
        let lead = self.cloud.as_ref().and_then(|cloud| cloud.growing.lead());
        let steered = orchestrator.evaluate(
            now.mono,
            now.wall,
            token.unwrap_or(NO_TERM),
            nodes,
            lead,
            plan_mode,
        );
        if let Some(cloud) = &mut self.cloud {
            let size = size_for_cloud(effect, &steered, orchestrator);
            cloud.set_target(view, size, &steered.decision, orchestrator);
        }

        let pause = steered
            .decision
            .grows_in
            .unwrap_or(DECISION_INTERVAL)
            .clamp(MIN_DECISION_INTERVAL, DECISION_INTERVAL);
        let context = DecisionContext {
            role: view.role(),
            by: &view.settings.id,
            token,
            at: now.wall,
            effect,
            metrics: &orchestrator.policy().metrics,
            notes: self.notes(view, &steered, renewing),
        };

        self.publish(now.mono, &context, steered, out);
        pause
    }

    fn known(&self, view: View<'_>) -> InputVersions {
        let listing = self
            .cloud
            .as_ref()
            .and_then(|cloud| cloud.growing.listing());
        InputVersions {
            fleet: view.fleet.version(),
            sampled_at: view.server.sampled_at,
            listing,
        }
    }

    /// Whether a scaling decision is due. A change in the nodes, their clients or the cloud's list
    /// of instances shortens the interval to its minimum.
    fn is_due(&mut self, now: Mono, known: InputVersions, nodes: &[NodeView]) -> bool {
        let Some(last) = &mut self.last else {
            return true;
        };
        let before = std::mem::replace(&mut last.known, known);
        let counted = |node: &NodeView| (node.condition, node.to_move());
        if before.listing != known.listing
            || !nodes.iter().map(counted).eq(last.nodes.iter().map(counted))
        {
            last.next = last.next.min(last.at + MIN_DECISION_INTERVAL);
        }
        now >= last.next
    }

    fn plan_mode(
        &self,
        view: View<'_>,
        token: Option<Token>,
        is_dry_run: bool,
    ) -> (PlanMode, DecisionEffect) {
        match (token, self.controls.paused(view.role())) {
            _ if is_dry_run => (PlanMode::Consider, DecisionEffect::DryRun),
            (Some(_), Some(_)) => (PlanMode::Hold, DecisionEffect::Paused),
            (None, Some(_)) => (PlanMode::Consider, DecisionEffect::Paused),
            (Some(_), None) => (PlanMode::Act, DecisionEffect::Live),
            (None, None) => (PlanMode::Consider, DecisionEffect::GrowOnly),
        }
    }

    /// Builds the scaling engine's view of this role's nodes. `has_term` is true if this node is
    /// the elected orchestrator and may therefore publish a plan.
    fn gather(
        &self,
        view: View<'_>,
        orchestrator: &Orchestrator,
        renewing: &Renewing<'_>,
        has_term: bool,
    ) -> Vec<NodeView> {
        let now = view.now.mono;
        // Leave out a dead node whose instance no longer exists. It carries no load, and its
        // absence does not suggest a network partition.
        let is_gone = |member: &Member| {
            member.is_presumed_dead()
                && self
                    .cloud
                    .as_ref()
                    .is_some_and(|cloud| cloud.has_removed(now, member))
        };
        let of_role = || {
            view.fleet
                .everyone_of(view.role())
                .filter(|member| !member.is_in(NodeState::Offline) && !is_gone(member))
        };
        let is_split = looks_partitioned(
            of_role().filter(|member| member.is_missed()).count(),
            of_role().count(),
        );
        let cloud = self.cloud.as_ref();
        let mut nodes = orchestrator.nodes(of_role().map(|member| match cloud {
            // In a network partition, the missing nodes may still carry load.
            _ if is_split && member.is_missed() => AssessedMember {
                member,
                liveness: Liveness::Suspect,
                is_fresh: false,
            },
            Some(cloud) => cloud.silent.assess(now, member),
            None => AssessedMember::new(member, now),
        }));

        for node in &mut nodes {
            let launched = cloud.zip(view.fleet.get(&node.node).and_then(Member::instance));
            let is_protected =
                launched.is_some_and(|(cloud, instance)| cloud.growing.protects(instance));
            node.orchestrating = node.node == view.settings.id;

            // Do not drain a node that the cloud would refuse to terminate.
            node.protected |= launched.is_some_and(|(cloud, instance)| cloud.keeps(now, instance));
            node.outdated = renewing.left.contains(&node.node) && !is_protected;

            // Cancelling a drain requires a new scaling plan, which this node may publish only if
            // it is the elected orchestrator.
            if let Condition::Draining { cancellable } = &mut node.condition {
                *cancellable &= has_term;
            }
        }

        nodes.extend(cloud.into_iter().flat_map(|cloud| cloud.launching(view)));
        nodes
    }

    /// Returns the explanations to log with a scaling decision, in addition to the scaling engine's
    /// own reasons.
    fn notes(&self, view: View<'_>, steered: &Evaluation, renewing: &Renewing<'_>) -> Vec<Note> {
        let of_cloud = self
            .cloud
            .iter()
            .flat_map(|cloud| cloud.notes(view, steered));
        of_cloud
            .chain(unreachable_nodes(view))
            .chain(renewing.notes())
            .collect()
    }

    fn publish(
        &mut self,
        now: Mono,
        context: &DecisionContext<'_>,
        steered: Evaluation,
        out: &mut Outbox,
    ) {
        let news = self.log.record(context, &steered);
        if let Some(decision) = news {
            decisions::log(decision);
        }
        if let Some((news, token)) = news.zip(context.token)
            && let Ok(decision) = serde_json::to_string(news)
        {
            // Log the decision in Redis. If that write fails, the decision is still available in
            // gossip and in memory.
            let number = None;
            let role = context.role;
            out.push(Effect::WriteFenced(FencedWrites {
                number,
                role,
                token,
                decision: Some(decision),
            }));
        }

        if let Some(report) = self.log.report(now, context) {
            out.push(Effect::Publish(OwnReport::Decisions(Box::new(report))));
        }
        if let Some(plan) = steered.plan {
            self.plans.make(plan.clone());
            out.push(Effect::Publish(OwnReport::Plan(Box::new(plan))));
        }
    }

    /// Advances the orchestrator election and issues cloud requests. Call this after advancing the
    /// node's own drain.
    pub fn execute(&mut self, view: View<'_>, when_drained: WhenDrained, out: &mut Outbox) {
        self.elect(view.now.mono, view.state, out);
        // Do not terminate the instance yet if the node has just started. It does not know yet
        // whether another node shares its instance.
        let stays = self.is_dry_run() || view.uptime() < SETTLED_AFTER;
        let may = Permission {
            duty: self.election.status(view.now.mono),
            is_dry: self.is_dry_run(),
            terms: self.election.terms(),
            when_drained: if stays {
                WhenDrained::Keep
            } else {
                when_drained
            },
        };

        if let Some(cloud) = &mut self.cloud {
            cloud.issue_requests(view, &may, |role| self.controls.paused(role).is_some(), out);
        }
    }
}

/// Returns the target number of serving and launching nodes. This is an absolute size, not an
/// increment. Returns `None` if the decision is only logged.
fn size_for_cloud(
    effect: DecisionEffect,
    steered: &Evaluation,
    orchestrator: &Orchestrator,
) -> Option<u32> {
    match effect {
        DecisionEffect::DryRun | DecisionEffect::Paused => None,
        DecisionEffect::Live => orchestrator.plan().map(|plan| plan.size),
        DecisionEffect::GrowOnly => {
            let more = if let Outcome::Grow { launch, .. } = steered.decision.outcome {
                launch
            } else {
                0
            };
            Some(steered.decision.inputs.size() + more)
        }
    }
}

/// Returns a note for each healthy node of this role that other nodes cannot reach. A drained node
/// is left out, because its MediaMTX may stop before its agent does.
fn unreachable_nodes(view: View<'_>) -> Vec<Note> {
    let cut_off = partitioned(view.fleet.everyone()).into_iter();
    let of_role = cut_off.filter(|(node, _)| {
        view.fleet
            .get(node)
            .is_some_and(|member| member.has_role(view.role()) && !member.is_in(NodeState::Offline))
    });
    of_role
        .map(|(node, by)| Note::Partitioned {
            node: node.clone(),
            by: by.len() as u32,
            first: by[0].clone(),
        })
        .collect()
}
