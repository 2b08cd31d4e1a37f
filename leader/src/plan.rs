//! What an orchestrator wants, as data: the whole of it, always.
//!
//! A plan is never changed once made. Whoever carries it out compares it with what is there, so one that is missed,
//! repeated or overwritten does no harm; one of an older epoch is refused.

use std::collections::BTreeMap;

pub use mtxfleet_wire::PlanId;
use mtxfleet_wire::{NodeId, Role, RunId, Token};
use serde::{Deserialize, Serialize};

use crate::engine::victim::VictimReason;
use crate::engine::{Reason, Rule};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub id: PlanId,
    /// The run that got the term: of one epoch, the run that was heard first is obeyed, and no other.
    pub run: RunId,
    /// The plan it was made from; `None` for the first of a fleet.
    pub parent: Option<PlanId>,
    pub role: Role,
    /// Nodes that are to serve or to launch: a number to reach, never one to add.
    pub size: u32,
    /// Nodes that are to be taken out of service, with the reason why these. One that is no longer here goes back into
    /// service where its drain can still be cancelled.
    pub drains: BTreeMap<NodeId, VictimReason>,
    pub rule: Rule,
    pub reasons: Vec<Reason>,
    /// One more than this many are to serve, so that one of the old machines can go ([`crate::renewal`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renews: Option<u32>,
}

impl Plan {
    /// What this plan is judged by.
    pub const fn token(&self) -> Token {
        Token { epoch: self.id.epoch, run: self.run }
    }

    /// Whether both want the same, whoever made them and why.
    pub fn wants_the_same(&self, other: &Self) -> bool {
        let same_size = (self.size, self.renews) == (other.size, other.renews);
        self.role == other.role && same_size && self.drains.keys().eq(other.drains.keys())
    }
}
