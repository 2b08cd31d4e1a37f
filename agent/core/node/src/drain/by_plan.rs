//! Applies the orchestrator's plans to this node.
//!
//! A plan describes the complete desired state. If the plan names this node and the node is in
//! service, it drains. If an earlier plan started a drain and the current plan no longer names the
//! node, it returns to service. Missed, repeated and outdated plans are therefore harmless.
//!
//! A node that does not follow a plan reports why (`LoadReport::declines`), so that the
//! orchestrator can choose another node.

use std::time::Duration;

use mtxfleet_drain::Drain;
use mtxfleet_leader::plan::Plan;
use mtxfleet_wire::{DrainRefusal, Mono, NodeId, PlanId};

use super::DrainRequest;

/// The delay before retrying a drain that was refused for a temporary reason, such as Redis being
/// down or another drain running.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// If the drain that a scaling plan requests keeps being refused for this long, the node declines
/// the plan. The orchestrator then chooses another node.
const GIVE_UP_AFTER: Duration = Duration::from_secs(20);

/// How long the node declines scaling plans that ask it to drain. This gives the orchestrator time
/// to remove the node from its plan.
const DECLINED_FOR: Duration = Duration::from_secs(5 * 60);

/// How long the node declines scaling plans after an aborted drain. This is longer than
/// `DECLINED_FOR`, because the aborted drain took minutes and interrupted some cameras for a
/// minute.
const DECLINED_AFTER_ABORT_FOR: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Default)]
pub struct ByPlan {
    /// The times of the first and the latest refusal of the drain that the orchestrator's scaling
    /// plan requests.
    refused: Option<(Mono, Mono)>,
    declined: Option<Declined>,
    /// The ID of the orchestrator's newest scaling plan for this node's role.
    newest: Option<PlanId>,
    /// The ID of the last scaling plan that this node has handled. That plan and earlier ones can
    /// no longer drain this node.
    done_with: Option<PlanId>,
    /// The version of the last operator command to replace all instances of this node's role.
    renewal: u64,
}

#[derive(Debug)]
struct Declined {
    why: String,
    until: Mono,
}

impl ByPlan {
    /// Returns the drain request that follows from the scaling plan, if any. `drain` is the current
    /// drain. `is_idle` is true if the node is in service and has no pending drain request.
    pub fn request(
        &self,
        now: Mono,
        plan: &Plan,
        me: &NodeId,
        drain: Option<&Drain>,
        is_idle: bool,
    ) -> Option<DrainRequest> {
        match (plan.drains.get(me), drain) {
            (Some(why), None) => {
                let asks_again = self
                    .refused
                    .is_none_or(|(_, last)| now.since(last) >= RETRY_DELAY);
                let is_handled = self.done_with.is_some_and(|done| plan.id <= done);
                let is_open = is_idle && asks_again && !is_handled && self.declined.is_none();
                let reason = format!("plan {}: {why}", plan.id);
                is_open.then(|| DrainRequest::DrainByPlan {
                    plan: plan.id,
                    token: plan.token(),
                    reason,
                })
            }
            (Some(_), Some(_)) => None,
            (None, drain) => {
                let began_it = |ordered: PlanId| ordered < plan.id;
                drain?
                    .order()
                    .plan
                    .is_some_and(began_it)
                    .then_some(DrainRequest::CancelByPlan)
            }
        }
    }

    /// Records that the drain requested by a scaling plan was refused, either by Redis or by this
    /// node's own checks.
    pub fn refused(&mut self, now: Mono, refusal: &DrainRefusal) {
        if let DrainRefusal::PlanSuperseded { .. } = refusal {
            // The scaling plan came from an orchestrator that has since been superseded. The
            // current orchestrator's plan will arrive by gossip and decide whether this node
            // drains.
            self.refused = Some((now, now));
            return;
        }

        let since = self.refused.map_or(now, |(since, _)| since);
        self.refused = Some((since, now));
        let is_temporary = matches!(
            refusal,
            DrainRefusal::NoRegistry | DrainRefusal::BelowMinimum { .. }
        );
        if !is_temporary || now.since(since) >= GIVE_UP_AFTER {
            self.decline(now, &refusal.to_string());
        }
    }

    /// Declines the drains that scaling plans request for `DECLINED_FOR`, and reports `why` to the
    /// orchestrator.
    pub fn decline(&mut self, now: Mono, why: &str) {
        self.decline_for(now, why, DECLINED_FOR);
    }

    /// Declines the drains that scaling plans request for `DECLINED_AFTER_ABORT_FOR`, because a
    /// drain was aborted.
    pub fn give_up(&mut self, now: Mono, why: &str) {
        self.decline_for(now, why, DECLINED_AFTER_ABORT_FOR);
    }

    fn decline_for(&mut self, now: Mono, why: &str, lasts: Duration) {
        tracing::info!(
            "declining autoscaling drains for {} min: {why}",
            lasts.as_secs() / 60
        );
        self.declined = Some(Declined {
            why: why.to_owned(),
            until: now + lasts,
        });
        self.refused = None;
        self.done_with();
    }

    /// Marks the current scaling plan as handled, so that only a newer plan can drain this node.
    pub fn done_with(&mut self) {
        self.done_with = self.done_with.max(self.newest);
    }

    /// Expires old refusals, and ends the period in which this node declines scaling plans when it
    /// is over.
    ///
    /// `plan` is the plan that this node (`me`) follows, which may be older than `newest`.
    /// `renewal` is the version of the last operator command to replace instances. A new such
    /// command ends the period early.
    pub fn pass_time(
        &mut self,
        now: Mono,
        plan: Option<&Plan>,
        newest: Option<PlanId>,
        me: &NodeId,
        renewal: u64,
    ) {
        self.newest = newest;
        let is_ordered = std::mem::replace(&mut self.renewal, renewal) < renewal;
        self.declined
            .take_if(|declined| is_ordered || now >= declined.until);
        if plan.is_some_and(|plan| !plan.drains.contains_key(me)) {
            self.refused = None;
        }
    }

    /// Returns why this node currently declines the drains that the orchestrator's scaling plans
    /// request, or `None` if it accepts them.
    pub fn declines(&self) -> Option<&str> {
        self.declined.as_ref().map(|declined| declined.why.as_str())
    }
}
