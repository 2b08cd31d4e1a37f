//! Builds the orchestrator status of each role for the HTTP API and the command line.

use std::sync::Arc;

use mtxfleet_leader::election::ElectionStatus;
use mtxfleet_leader::plan::Plan;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{
    DecisionView, ElectionStatusView, NodeId, OrchestratorView, PlanView, PlannedDrain, Role,
};

use super::Sizing;
use crate::View;

/// The number of recent decisions shown for each orchestrator.
const SHOWN: usize = 10;

/// The orchestrator's node ID, and the number of its election term if it has one. `None` if no
/// orchestrator is known.
type Leader = Option<(NodeId, Option<u64>)>;

impl Sizing {
    pub fn orchestrator_view(&self, view: View<'_>, role: Role) -> OrchestratorView {
        let (standing, why, leader) = if role == view.role() {
            self.election_status(view)
        } else {
            (
                ElectionStatusView::Idle,
                String::new(),
                reported_leader(view, role),
            )
        };
        let (leader, epoch) = leader.map_or((None, None), |(node, epoch)| (Some(node), epoch));
        let is_dry = match &leader {
            Some(leader) if *leader == view.settings.id => self.is_dry_run(),
            Some(leader) => {
                let report = view
                    .fleet
                    .get(leader)
                    .and_then(|member| member.peer.decisions.as_ref());
                report.is_some_and(|report| report.dry_run)
            }
            None => false,
        };

        let decisions = self.decision_views(view.fleet, role);
        let shown = &decisions[decisions.len().saturating_sub(SHOWN)..];
        let may_lead = |member: &Member| member.has_role(role) && view.may_be_elected(member);
        OrchestratorView {
            off: leader.is_none() && !view.fleet.everyone().any(may_lead),
            role,
            leader,
            epoch,
            standing,
            why,
            dry_run: is_dry,
            paused: self.controls.paused(role).cloned(),
            renewal: self.controls.renewal(role).cloned(),
            plan: self.plans.for_role(role).map(|plan| plan_view(plan)),
            decisions: shown.iter().map(|view| (**view).clone()).collect(),
        }
    }

    /// Whether `role` is known to have an orchestrator.
    pub fn has_orchestrator(&self, view: View<'_>, role: Role) -> bool {
        let leader = if role == view.role() {
            self.election_status(view).2
        } else {
            reported_leader(view, role)
        };
        leader.is_some()
    }

    fn election_status(&self, view: View<'_>) -> (ElectionStatusView, String, Leader) {
        let me = |epoch| Some((view.settings.id.clone(), epoch));
        let reported = || reported_leader(view, view.role());
        match self.election.status(view.now.mono) {
            ElectionStatus::Acting { token, .. } => (
                ElectionStatusView::Acting,
                String::new(),
                me(Some(token.epoch)),
            ),
            ElectionStatus::GrowOnly { token } => (
                ElectionStatusView::GrowOnly,
                "Redis is unreachable".to_owned(),
                me(token.map(|token| token.epoch)),
            ),
            ElectionStatus::Following {
                leader: Some(leader),
            } => (
                ElectionStatusView::Following,
                String::new(),
                Some((leader.node, Some(leader.token.epoch))),
            ),
            ElectionStatus::Following { leader: None } => (
                ElectionStatusView::Following,
                "no node holds the lease".to_owned(),
                reported(),
            ),
            ElectionStatus::Idle(why) => (ElectionStatusView::Idle, why.to_string(), reported()),
        }
    }

    /// Returns the known scaling decisions for `role`, oldest first: all that this node has logged,
    /// and the latest ones from other nodes.
    pub fn decision_views(&self, fleet: &Fleet, role: Role) -> Vec<Arc<DecisionView>> {
        let others = fleet
            .others()
            .filter_map(|member| member.peer.decisions.as_ref());
        let others = others
            .filter(|report| report.role == role)
            .flat_map(|report| report.decisions.iter().cloned());
        let mine = self.log.views().filter(|view| view.role == role).cloned();
        let mut all: Vec<_> = mine.chain(others.map(Arc::new)).collect();
        all.sort_by_key(|view| (view.last, view.number));
        all
    }
}

/// Returns the orchestrator of `role` according to that role's live nodes.
fn reported_leader(view: View<'_>, role: Role) -> Leader {
    let of_role = |member: &&Member| member.has_role(role) && member.is_alive();
    let leases = view
        .fleet
        .others()
        .filter(of_role)
        .filter_map(|member| member.peer.terms.as_ref()?.lease.as_ref());
    let latest = leases.max_by_key(|lease| lease.token.epoch)?;
    Some((latest.node.clone(), Some(latest.token.epoch)))
}

fn plan_view(plan: &Plan) -> PlanView {
    PlanView {
        id: plan.id,
        size: plan.size,
        drains: plan
            .drains
            .iter()
            .map(|(node, why)| PlannedDrain {
                node: node.clone(),
                why: why.to_string(),
            })
            .collect(),
        rule: plan.rule.to_string(),
        reasons: plan.reasons.iter().map(ToString::to_string).collect(),
    }
}
