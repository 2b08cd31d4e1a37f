//! The plan, which is an orchestrator's complete desired state for its role.
//!
//! Plans are immutable. Each node compares the newest plan with the actual state, so a missed,
//! repeated or overwritten plan is harmless. Nodes reject plans from an older epoch.

use std::collections::BTreeMap;

pub use mtxfleet_wire::PlanId;
use mtxfleet_wire::{NodeId, Role, RunId, Token};
use serde::{Deserialize, Serialize};

use crate::engine::victim::VictimReason;
use crate::engine::{Reason, Rule};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub id: PlanId,
    /// The agent process that won the election and made this plan. If two processes were elected
    /// with the same epoch (term number), a node follows only the one that it saw first.
    pub run: RunId,
    /// The plan from which this plan was derived, or `None` for a fleet's first plan.
    pub parent: Option<PlanId>,
    pub role: Role,
    /// The desired number of serving and launching nodes. The value is absolute, not an increment.
    pub size: u32,
    /// The nodes to drain, each with the reason why it was chosen. A node that is removed from this
    /// map returns to service if its drain can still be cancelled.
    pub drains: BTreeMap<NodeId, VictimReason>,
    pub rule: Rule,
    pub reasons: Vec<Reason>,
    /// The cluster's size before the current step of a rolling replacement. Each step launches one
    /// extra node so that an old machine can be drained (see [`crate::renewal`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renews: Option<u32>,
}

impl Plan {
    /// Returns the fencing token that nodes check before they accept this plan.
    pub const fn token(&self) -> Token {
        Token {
            epoch: self.id.epoch,
            run: self.run,
        }
    }

    /// Whether both plans have the same desired state, regardless of their authors and reasons.
    pub fn has_same_target(&self, other: &Self) -> bool {
        let same_size = (self.size, self.renews) == (other.size, other.renews);
        self.role == other.role && same_size && self.drains.keys().eq(other.drains.keys())
    }
}
