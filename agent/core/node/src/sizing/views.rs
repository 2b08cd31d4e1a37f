//! Both orchestrators as this node sees them, for people.

use std::sync::Arc;

use mtxfleet_leader::election::Duty;
use mtxfleet_leader::plan::Plan;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{DecisionView, NodeId, OrchestratorView, PlanView, PlannedDrain, Role, StandingView};

use super::Sizing;
use crate::View;
use crate::verdict::stands;

/// Decisions of each orchestrator that every agent shows.
const SHOWN: usize = 10;

/// A node, and its term where it has one.
type Leader = Option<(NodeId, Option<u64>)>;

impl Sizing {
    pub fn orchestrator_view(&self, view: View<'_>, role: Role) -> OrchestratorView {
        let (standing, why, leader) = if role == view.role() {
            self.own_standing(view)
        } else {
            (StandingView::Idle, String::new(), heard_leader(view, role))
        };
        let (leader, epoch) = leader.map_or((None, None), |(node, epoch)| (Some(node), epoch));
        let is_dry = match &leader {
            Some(leader) if *leader == view.settings.id => self.is_dry(),
            Some(leader) => {
                let report = view.fleet.get(leader).and_then(|member| member.peer.decisions.as_ref());
                report.is_some_and(|report| report.dry_run)
            }
            None => false,
        };
        let decisions = self.decision_views(view.fleet, role);
        let shown = &decisions[decisions.len().saturating_sub(SHOWN)..];
        let may_lead = |member: &Member| member.is_of(role) && stands(view, member);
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
            plan: self.plans.of(role).map(|plan| plan_view(plan)),
            decisions: shown.iter().map(|view| (**view).clone()).collect(),
        }
    }

    /// Whether anybody is known to orchestrate `role`.
    pub fn is_led(&self, view: View<'_>, role: Role) -> bool {
        let leader = if role == view.role() { self.own_standing(view).2 } else { heard_leader(view, role) };
        leader.is_some()
    }

    fn own_standing(&self, view: View<'_>) -> (StandingView, String, Leader) {
        let me = |epoch| Some((view.settings.id.clone(), epoch));
        let heard = || heard_leader(view, view.role());
        match self.election.duty(view.now.mono) {
            Duty::Acting { token, .. } => (StandingView::Acting, String::new(), me(Some(token.epoch))),
            Duty::GrowOnly { token } => {
                (StandingView::GrowOnly, "Redis is away".to_owned(), me(token.map(|token| token.epoch)))
            }
            Duty::Following { leader: Some(leader) } => {
                (StandingView::Following, String::new(), Some((leader.node, Some(leader.token.epoch))))
            }
            Duty::Following { leader: None } => (StandingView::Following, "nobody holds the lease".to_owned(), heard()),
            Duty::Idle(why) => (StandingView::Idle, why.to_string(), heard()),
        }
    }

    /// Decisions of `role` that are known here, the newest last: all that this node made, and the last ones of others.
    pub fn decision_views(&self, fleet: &Fleet, role: Role) -> Vec<Arc<DecisionView>> {
        let others = fleet.others().filter_map(|member| member.peer.decisions.as_ref());
        let others = others.filter(|report| report.role == role).flat_map(|report| report.decisions.iter().cloned());
        let mine = self.log.views().filter(|view| view.role == role).cloned();
        let mut all: Vec<_> = mine.chain(others.map(Arc::new)).collect();
        all.sort_by_key(|view| (view.last, view.number));
        all
    }
}

/// Who holds the lease of `role`, as live nodes of that role say.
fn heard_leader(view: View<'_>, role: Role) -> Leader {
    let of_role = |member: &&Member| member.is_of(role) && member.is_alive();
    let leases = view.fleet.others().filter(of_role).filter_map(|member| member.peer.terms.as_ref()?.lease.as_ref());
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
            .map(|(node, why)| PlannedDrain { node: node.clone(), why: why.to_string() })
            .collect(),
        rule: plan.rule.to_string(),
        reasons: plan.reasons.iter().map(ToString::to_string).collect(),
    }
}
