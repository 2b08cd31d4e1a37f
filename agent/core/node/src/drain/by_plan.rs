//! What plans want of this node, and how it stands to them.
//!
//! A plan is the whole wish, so it is compared with what is: named and in service, the node is to drain; in a drain that a plan
//! began and named no more, it is to go back into service. A plan that was missed, comes twice or is overwritten does no harm,
//! and one that is older than what was obeyed already changes nothing.
//!
//! What this node does not carry out it says, with the reason (`LoadReport::declines`), so that the orchestrator drops
//! it and chooses another.

use std::time::Duration;

use mtxfleet_drain::Drain;
use mtxfleet_leader::plan::Plan;
use mtxfleet_wire::{DrainRefusal, Mono, NodeId, PlanId};

use super::Wish;

/// A drain that was refused for a reason that passes (Redis away, another drain first) is asked for again after this.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Refused so long, it is declined: the orchestrator then chooses another node.
const GIVE_UP_AFTER: Duration = Duration::from_secs(20);

/// What is declined stays so for this long; by then the plan has dropped this node.
const DECLINED_FOR: Duration = Duration::from_secs(5 * 60);

/// A drain that had to give itself up was tried for minutes, and some cameras were away for one: it is left alone for longer.
const GIVEN_UP_FOR: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Default)]
pub struct ByPlan {
    /// Since when, and when last, the drain that is wanted now was refused.
    refused: Option<(Mono, Mono)>,
    declined: Option<Declined>,
    /// The newest plan of this node's role.
    newest: Option<PlanId>,
    /// Plans up to this one have had their word on this node.
    done_with: Option<PlanId>,
    /// The last order to replace machines.
    renewal: u64,
}

#[derive(Debug)]
struct Declined {
    why: String,
    until: Mono,
}

impl ByPlan {
    /// `drain`: the one under way. `is_idle`: in service, with no order that waits.
    pub fn wish(&self, now: Mono, plan: &Plan, me: &NodeId, drain: Option<&Drain>, is_idle: bool) -> Option<Wish> {
        match (plan.drains.get(me), drain) {
            (Some(why), None) => {
                let asks_again = self.refused.is_none_or(|(_, last)| now.since(last) >= ASK_AGAIN);
                let has_had_its_word = self.done_with.is_some_and(|done| plan.id <= done);
                let is_open = is_idle && asks_again && !has_had_its_word && self.declined.is_none();
                let reason = format!("plan {}: {why}", plan.id);
                is_open.then(|| Wish::DrainByPlan { plan: plan.id, token: plan.token(), reason })
            }
            (Some(_), Some(_)) => None,
            (None, drain) => {
                let began_it = |ordered: PlanId| ordered < plan.id;
                drain?.order().plan.is_some_and(began_it).then_some(Wish::StayByPlan)
            }
        }
    }

    /// The registry, or this node's own rules, refused what was wanted.
    pub fn refused(&mut self, now: Mono, refusal: &DrainRefusal) {
        if let DrainRefusal::PlanSuperseded { .. } = refusal {
            // The plan of that term comes by gossip, and says what it wants of this node.
            self.refused = Some((now, now));
            return;
        }
        let since = self.refused.map_or(now, |(since, _)| since);
        self.refused = Some((since, now));
        let passes = matches!(refusal, DrainRefusal::NoRegistry | DrainRefusal::BelowMinimum { .. });
        if !passes || now.since(since) >= GIVE_UP_AFTER {
            self.decline(now, &refusal.to_string());
        }
    }

    /// No plan drains this node for a while, and the orchestrator hears why.
    pub fn decline(&mut self, now: Mono, why: &str) {
        self.decline_for(now, why, DECLINED_FOR);
    }

    /// The drain gave itself up.
    pub fn give_up(&mut self, now: Mono, why: &str) {
        self.decline_for(now, why, GIVEN_UP_FOR);
    }

    fn decline_for(&mut self, now: Mono, why: &str, lasts: Duration) {
        tracing::info!("no plan drains this node for {} min: {why}", lasts.as_secs() / 60);
        self.declined = Some(Declined { why: why.to_owned(), until: now + lasts });
        self.refused = None;
        self.done_with();
    }

    /// The plan that holds has had its word on this node; only a newer one can name it again.
    pub fn done_with(&mut self) {
        self.done_with = self.done_with.max(self.newest);
    }

    /// `plan`: the one that this node, `me`, obeys now; `newest` may be another. `renewal`: the last order to replace machines,
    /// which asks anew.
    pub fn pass_time(&mut self, now: Mono, plan: Option<&Plan>, newest: Option<PlanId>, me: &NodeId, renewal: u64) {
        self.newest = newest;
        let is_ordered = std::mem::replace(&mut self.renewal, renewal) < renewal;
        self.declined.take_if(|declined| is_ordered || now >= declined.until);
        if plan.is_some_and(|plan| !plan.drains.contains_key(me)) {
            self.refused = None;
        }
    }

    /// Why no plan drains this node now.
    pub fn declines(&self) -> Option<&str> {
        self.declined.as_ref().map(|declined| declined.why.as_str())
    }
}
