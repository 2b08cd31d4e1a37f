//! Keeps the newest scaling plan of each role, and decides whether this node follows it. A plan
//! stays in effect after the orchestrator that made it has gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use mtxfleet_leader::election::Election;
use mtxfleet_leader::plan::Plan;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{NodeState, Role};

#[derive(Debug, Default)]
pub struct Plans(BTreeMap<Role, Arc<Plan>>);

impl Plans {
    pub fn for_role(&self, role: Role) -> Option<&Arc<Plan>> {
        self.0.get(&role)
    }

    /// Returns the role's newest scaling plan, unless this node knows of a later orchestrator term
    /// than the one that made the plan.
    pub fn obeyed(&self, role: Role, election: &Election) -> Option<&Arc<Plan>> {
        self.for_role(role)
            .filter(|plan| election.accepts(role, plan.token()))
    }

    pub fn make(&mut self, plan: Plan) {
        self.0.insert(plan.role, Arc::new(plan));
    }

    pub fn update(&mut self, fleet: &Fleet, election: &mut Election) {
        for member in fleet.others() {
            let Some(plan) = &member.peer.plan else {
                continue;
            };
            let known = self.for_role(plan.role);
            if known.is_some_and(|known| plan.id <= known.id) {
                continue;
            }

            let is_first = known.is_none();
            election.observe_token(plan.role, plan.token());
            // A plan from a newly elected orchestrator is accepted only once its election term has
            // been saved to disk, a few events later.
            let is_obeyed = election.accepts(plan.role, plan.token());

            // A draining node gossips the scaling plan that started its drain, even if an earlier
            // orchestrator made that plan. Accept such a plan if no other is known, so that a
            // restarted orchestrator can continue from it.
            let is_past = election
                .terms()
                .for_role(plan.role)
                .is_some_and(|token| token.epoch > plan.id.epoch);
            if is_obeyed || is_first && is_past && drains_by(member, plan) {
                self.0.insert(plan.role, Arc::clone(plan));
            }
        }
    }
}

fn drains_by(member: &Member, plan: &Plan) -> bool {
    member.is_in(NodeState::Draining) && plan.drains.contains_key(&member.peer.node)
}
