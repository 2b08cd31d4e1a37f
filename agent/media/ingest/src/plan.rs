//! To which nodes a camera is published, and when one is closed. No I/O, no clock.
//!
//! ```text
//!              a node's RECORD                       a newer leg records, and
//!   Opening ------------------> Records (newest: owner) -------------------------> gone
//!      |                           |                   its node closes it, or is open, or reads nothing
//!      | refused, silent           | broken, or reads nothing: another one is opened
//!      v                           v
//!   the next node               the next node
//! ```
//! A node that drains keeps its leg until it closes it: it knows when its readers are led over. A node that closes the newest leg
//! for another camera ends this one, as it would if that had come to the node itself.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_rtsp::node::Node;
use mtxfleet_wire::{Mono, NodeId};

/// A node that does not take a camera for so long is passed over: what it asks for the login may be slow.
pub const OPENS_WITHIN: Duration = Duration::from_secs(5);
/// After it refused a camera, or could not be reached.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
const UNREACHABLE_FOR: Duration = Duration::from_secs(1);
/// A node that closes a connection as the first step of its drain is known to drain by then.
const HEARD_BY_ALL: Duration = Duration::from_secs(1);
/// An older leg at a node that stays in service ends after so long: everybody knows the newer one, and has begun to read there.
const OLDER_FOR: Duration = Duration::from_secs(10);
/// At one that drains, and does not close it.
const DRAINS_FOR: Duration = Duration::from_secs(300);

pub type LegId = u64;

#[derive(Debug, Clone, PartialEq)]
pub enum Order {
    Open(LegId, Node),
    Close(LegId),
    End(EndReason),
}

/// Why a camera is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    #[error("its node has disconnected it")]
    Disconnected,
    #[error("no node takes it any more")]
    Refused,
}

/// Why a node does not have a camera.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("it answers {0}")]
    Refused(u16),
    #[error("it cannot be reached: {0}")]
    Unreachable(String),
}

/// What is found at a node that closed a camera's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// Nobody answers.
    Gone,
    /// Nobody publishes there: it was started anew, or gave the camera up.
    Free,
    /// Another one publishes there, or that is not told.
    Taken,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PlannedLeg {
    id: LegId,
    node: NodeId,
    /// Since when it is opened, or records.
    since: Mono,
    records: bool,
}

#[derive(Debug)]
struct Failure {
    at: Mono,
    avoided_until: Mono,
    is_refusal: bool,
}

/// The legs of one camera.
#[derive(Debug, Default)]
pub struct Plan {
    legs: Vec<PlannedLeg>,
    next: LegId,
    /// Kept until the camera is well somewhere, so that nodes are asked in turn.
    failed: BTreeMap<NodeId, Failure>,
    /// A node that closed the only leg on purpose, as it seems.
    closed_by: Option<(NodeId, Mono)>,
}

impl Plan {
    /// The node that took the camera when it came.
    pub fn new(node: NodeId, now: Mono) -> Self {
        let first = PlannedLeg { id: 0, node, since: now, records: true };
        Self { legs: vec![first], next: 1, ..Self::default() }
    }

    /// The newest leg that records.
    pub fn owner(&self) -> Option<LegId> {
        Some(self.newest()?.id)
    }

    fn newest(&self) -> Option<&PlannedLeg> {
        self.legs.iter().filter(|leg| leg.records).max_by_key(|leg| (leg.since, leg.id))
    }

    /// It is at one node, and on its way to no other.
    pub fn is_settled(&self) -> bool {
        matches!(&self.legs[..], [leg] if leg.records)
    }

    pub fn opened(&mut self, id: LegId, now: Mono) {
        if let Some(leg) = self.legs.iter_mut().find(|leg| leg.id == id) {
            (leg.since, leg.records) = (now, true);
            self.closed_by = None;
        }
    }

    pub fn failed(&mut self, id: LegId, why: &OpenError, now: Mono) {
        if let Some(leg) = self.remove(id) {
            let is_refusal = matches!(why, OpenError::Refused(_));
            self.avoid(leg.node, now, if is_refusal { AVOIDED_FOR } else { UNREACHABLE_FOR }, is_refusal);
        }
    }

    fn avoid(&mut self, node: NodeId, at: Mono, time: Duration, is_refusal: bool) {
        self.failed.insert(node, Failure { at, avoided_until: at + time, is_refusal });
    }

    /// A leg's connection is over.
    pub fn closed(&mut self, id: LegId, found: PathState, now: Mono) {
        let is_owner = self.owner() == Some(id);
        let Some(leg) = self.remove(id) else { return };
        match found {
            PathState::Gone => self.avoid(leg.node, now, UNREACHABLE_FOR, false),
            PathState::Taken if is_owner => self.closed_by = Some((leg.node, now)),
            PathState::Free | PathState::Taken => {}
        }
    }

    fn remove(&mut self, id: LegId) -> Option<PlannedLeg> {
        let at = self.legs.iter().position(|leg| leg.id == id)?;
        Some(self.legs.remove(at))
    }

    /// What is to be done now. `ranked` gives the nodes that take new cameras, the best first; `is_stuck` tells of a leg whose node
    /// reads nothing.
    pub fn step(
        &mut self,
        now: Mono,
        nodes: &[Node],
        ranked: impl FnOnce() -> Vec<Node>,
        is_stuck: impl Fn(LegId) -> bool,
    ) -> Vec<Order> {
        let mut orders = Vec::new();
        let is_open = |id: &NodeId| nodes.iter().any(|node| node.is_open && node.id == *id);
        let owner = self.newest().cloned();
        if let Some(owner) = &owner {
            let is_over = |leg: &mut PlannedLeg| {
                let older_for = if is_open(&leg.node) { OLDER_FOR } else { DRAINS_FOR };
                leg.records && leg.id != owner.id && (is_stuck(leg.id) || now.since(owner.since) >= older_for)
            };
            for older in self.legs.extract_if(.., is_over).collect::<Vec<_>>() {
                orders.push(Order::Close(older.id));
                if is_stuck(older.id) {
                    self.avoid(older.node, now, AVOIDED_FOR, false);
                }
            }
        }
        if let Some((node, since)) = &self.closed_by {
            if is_open(node) {
                if now.since(*since) >= HEARD_BY_ALL {
                    orders.push(Order::End(EndReason::Disconnected));
                }
                return orders;
            }
            self.closed_by = None;
        }
        let is_well = owner.as_ref().is_some_and(|owner| is_open(&owner.node) && !is_stuck(owner.id));
        if is_well {
            self.failed.retain(|_, failure| failure.avoided_until > now);
        }
        if is_well || self.legs.iter().any(|leg| !leg.records) {
            return orders;
        }
        let ranked = ranked();
        let failure = |node: &Node| self.failed.get(&node.id);
        let refuses = |node: &Node| failure(node).is_some_and(|failure| failure.is_refusal);
        if owner.is_none() && !ranked.is_empty() && ranked.iter().all(refuses) {
            orders.push(Order::End(EndReason::Refused));
            return orders;
        }
        let has_leg = |node: &Node| self.legs.iter().any(|leg| leg.node == node.id);
        let is_avoided = |node: &Node| failure(node).is_some_and(|failure| failure.avoided_until > now);
        let may_be_asked = ranked.into_iter().filter(|node| !is_avoided(node) && !has_leg(node));
        if let Some(node) = may_be_asked.min_by_key(|node| failure(node).map(|failure| failure.at)) {
            let id = self.next;
            self.next += 1;
            self.legs.push(PlannedLeg { id, node: node.id.clone(), since: now, records: false });
            orders.push(Order::Open(id, node));
        }
        orders
    }
}

#[cfg(test)]
mod tests;
