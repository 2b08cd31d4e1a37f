//! The newest plan of each role, and whether this node carries its part of it out. A plan is kept also when who made it is
//! gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use mtxfleet_leader::election::Election;
use mtxfleet_leader::plan::Plan;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{NodeState, Role};

#[derive(Debug, Default)]
pub struct Plans(BTreeMap<Role, Arc<Plan>>);

impl Plans {
    pub fn of(&self, role: Role) -> Option<&Arc<Plan>> {
        self.0.get(&role)
    }

    /// None when a later term than its own has been heard of.
    pub fn obeyed(&self, role: Role, election: &Election) -> Option<&Arc<Plan>> {
        self.of(role).filter(|plan| election.accepts(role, plan.token()))
    }

    pub fn make(&mut self, plan: Plan) {
        self.0.insert(plan.role, Arc::new(plan));
    }

    pub fn hear(&mut self, fleet: &Fleet, election: &mut Election) {
        for member in fleet.others() {
            let Some(plan) = &member.peer.plan else { continue };
            let known = self.of(plan.role);
            if known.is_some_and(|known| plan.id <= known.id) {
                continue;
            }
            let is_first = known.is_none();
            election.hear_token(plan.role, plan.token());
            // One of a new term is obeyed once that term is on disk, some turns later.
            let is_obeyed = election.accepts(plan.role, plan.token());
            // Of a term that is over, passed on by a node that drains by it: who was started again, and leads by now, goes on
            // from there.
            let is_past = election.terms().of(plan.role).is_some_and(|token| token.epoch > plan.id.epoch);
            if is_obeyed || is_first && is_past && drains_by(member, plan) {
                self.0.insert(plan.role, Arc::clone(plan));
            }
        }
    }
}

fn drains_by(member: &Member, plan: &Plan) -> bool {
    member.is_in(NodeState::Draining) && plan.drains.contains_key(&member.peer.node)
}
