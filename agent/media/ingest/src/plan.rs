//! Decides which nodes a held camera is published to, and when each leg is closed. This is a pure
//! state machine, without I/O or a clock.
//!
//! ```text
//!               RECORD accepted                      a newer leg is recording, and
//!   Opening ------------------> Recording (newest: owner) ----------------------> closed
//!      |                           |                 the node closes this leg, is in service, or is stuck
//!      | rejected or timed out     | failed or stuck
//!      v                           v
//!   try the next node           open a leg to the next node
//! ```
//! A draining node closes its own leg, because only that node knows when its readers have moved. If
//! a node closes the newest leg because another publisher took the path, the camera is
//! disconnected, as it would be with a direct connection.
//!
//! A node above its capacity names a camera and its next owner, and withdraws that request once its
//! readers have moved.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_wire::{Mono, NodeId};

/// How long a node has to accept a camera that has no working node, before the next one is tried.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same limit while another node still receives the camera. It exceeds the time that an agent
/// allows an authentication server.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a node is avoided after it rejected the camera or stopped reading.
const REJECTED_BACKOFF: Duration = Duration::from_secs(10);
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(1);
/// How long the news of a drain may take to reach the balancer. A draining node can close a
/// camera's connection before the balancer knows of the drain.
const DRAIN_PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// How long the connection to a camera's old node stays open after the camera has moved, if that
/// node stays in service. By then, all readers have switched to the new node.
const SUPERSEDED_LEG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the connection to a draining node stays open after the camera has moved away. Normally
/// the draining node closes it sooner.
const DRAINING_LEG_TIMEOUT: Duration = Duration::from_secs(300);

pub type LegId = u64;

#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    Open(LegId, Box<Node>),
    Close(LegId),
    End(EndReason),
}

/// Why a camera is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    #[error("disconnected by its node")]
    Disconnected,
    #[error("rejected by every node")]
    Refused,
}

/// Why a connection that publishes a camera to a node could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("the node rejected the camera: {0}")]
    Refused(String),
    #[error("the node is unreachable: {0}")]
    Unreachable(String),
}

impl From<std::io::Error> for OpenError {
    fn from(error: std::io::Error) -> Self {
        Self::Unreachable(error.to_string())
    }
}

/// The state of the camera's path on a node that has closed the camera's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// The node does not respond.
    Gone,
    /// The path has no publisher, because MediaMTX restarted or dropped the camera.
    Free,
    /// Another publisher has the path, or the node does not reveal its state.
    Taken,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PlannedLeg {
    id: LegId,
    node: NodeId,
    /// When the connection to the node started opening or, once `is_recording` is set, when the
    /// node accepted the camera.
    since: Mono,
    is_recording: bool,
}

#[derive(Debug)]
struct Failure {
    at: Mono,
    avoided_until: Mono,
    is_refusal: bool,
}

/// Tracks the connections that publish one camera to nodes, and decides when to open and close
/// them.
#[derive(Debug, Default)]
pub struct Plan {
    legs: Vec<PlannedLeg>,
    next: LegId,
    /// Recent failures by node. Entries are kept until the camera is published to a healthy node,
    /// so that retries rotate through the nodes.
    failed: BTreeMap<NodeId, Failure>,
    /// The node that appears to have deliberately closed the camera's newest connection, and when
    /// it did so.
    closed_by: Option<(NodeId, Mono)>,
}

impl Plan {
    /// Creates the state for a camera that is published over one connection, to the node that first
    /// accepted it.
    pub fn new(node: NodeId, now: Mono) -> Self {
        let first = PlannedLeg {
            id: 0,
            node,
            since: now,
            is_recording: true,
        };
        Self {
            legs: vec![first],
            next: 1,
            ..Self::default()
        }
    }

    /// Returns the camera's newest connection that a node has accepted for publishing. That node
    /// owns the stream.
    pub fn owner(&self) -> Option<LegId> {
        Some(self.newest()?.id)
    }

    fn newest(&self) -> Option<&PlannedLeg> {
        self.legs
            .iter()
            .filter(|leg| leg.is_recording)
            .max_by_key(|leg| (leg.since, leg.id))
    }

    /// Returns the nodes to which the camera is published, or is about to be.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.legs.iter().map(|leg| &leg.node)
    }

    /// Whether the camera is not moving, meaning that it has exactly one connection to a node and
    /// the node has accepted it.
    pub fn is_settled(&self) -> bool {
        matches!(&self.legs[..], [leg] if leg.is_recording)
    }

    pub fn opened(&mut self, id: LegId, now: Mono) {
        if let Some(leg) = self.legs.iter_mut().find(|leg| leg.id == id) {
            leg.since = now;
            leg.is_recording = true;
            self.closed_by = None;
        }
    }

    pub fn failed(&mut self, id: LegId, why: &OpenError, now: Mono) {
        if let Some(leg) = self.remove(id) {
            let is_refusal = matches!(why, OpenError::Refused(_));
            self.avoid(
                leg.node,
                now,
                if is_refusal {
                    REJECTED_BACKOFF
                } else {
                    UNREACHABLE_BACKOFF
                },
                is_refusal,
            );
        }
    }

    fn avoid(&mut self, node: NodeId, at: Mono, time: Duration, is_refusal: bool) {
        self.failed.insert(
            node,
            Failure {
                at,
                avoided_until: at + time,
                is_refusal,
            },
        );
    }

    /// Records that a connection to a node has closed. `found` says whether that node is down or
    /// another publisher has taken the path.
    pub fn closed(&mut self, id: LegId, found: PathState, now: Mono) {
        let is_owner = self.owner() == Some(id);
        let Some(leg) = self.remove(id) else { return };
        match found {
            PathState::Gone => self.avoid(leg.node, now, UNREACHABLE_BACKOFF, false),
            PathState::Taken if is_owner => self.closed_by = Some((leg.node, now)),
            PathState::Free | PathState::Taken => {}
        }
    }

    fn remove(&mut self, id: LegId) -> Option<PlannedLeg> {
        let at = self.legs.iter().position(|leg| leg.id == id)?;
        Some(self.legs.remove(at))
    }

    /// Returns the commands to execute now, such as opening or closing a connection to a node.
    ///
    /// `ranked` returns the nodes that accept new cameras, in order of preference. `is_stuck`
    /// reports whether a connection's node has stopped reading.
    pub fn step(
        &mut self,
        now: Mono,
        path: &str,
        nodes: &[Node],
        ranked: impl FnOnce() -> Vec<Node>,
        is_stuck: impl Fn(LegId) -> bool,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        let is_open = |id: &NodeId| nodes.iter().any(|node| node.is_open && node.id == *id);
        let next_owner = |id: &NodeId| nodes.iter().find(|node| node.id == *id)?.leaving.get(path);
        let owner = self.newest().cloned();
        if let Some(owner) = &owner {
            let is_over = |leg: &mut PlannedLeg| {
                let older_for = if is_open(&leg.node) && next_owner(&leg.node).is_none() {
                    SUPERSEDED_LEG_TIMEOUT
                } else {
                    DRAINING_LEG_TIMEOUT
                };
                leg.is_recording
                    && leg.id != owner.id
                    && (is_stuck(leg.id) || now.since(owner.since) >= older_for)
            };
            for older in self.legs.extract_if(.., is_over).collect::<Vec<_>>() {
                commands.push(Command::Close(older.id));
                if is_stuck(older.id) {
                    self.avoid(older.node, now, REJECTED_BACKOFF, false);
                }
            }
        }

        if let Some((node, since)) = &self.closed_by {
            if is_open(node) {
                if now.since(*since) >= DRAIN_PROPAGATION_DELAY {
                    commands.push(Command::End(EndReason::Disconnected));
                }
                return commands;
            }
            self.closed_by = None;
        }

        let is_healthy = owner
            .as_ref()
            .is_some_and(|owner| is_open(&owner.node) && !is_stuck(owner.id));
        if is_healthy {
            self.failed.retain(|_, failure| failure.avoided_until > now);
        }

        let requested = owner.as_ref().and_then(|owner| next_owner(&owner.node));
        if is_healthy && requested.is_none() || self.legs.iter().any(|leg| !leg.is_recording) {
            return commands;
        }
        let ranked = ranked();
        let failure = |node: &Node| self.failed.get(&node.id);
        let refuses = |node: &Node| failure(node).is_some_and(|failure| failure.is_refusal);
        if owner.is_none() && !ranked.is_empty() && ranked.iter().all(refuses) {
            commands.push(Command::End(EndReason::Refused));
            return commands;
        }

        let has_leg = |node: &Node| self.legs.iter().any(|leg| leg.node == node.id);
        let is_avoided =
            |node: &Node| failure(node).is_some_and(|failure| failure.avoided_until > now);

        // A draining node soon disconnects the camera, and without a node the camera loses frames.
        // In both cases, a node that stopped reading earlier is better than none.
        let is_urgent = !owner.is_some_and(|owner| is_open(&owner.node));
        let is_last_resort = |node: &Node| {
            failure(node).is_some_and(|failure| {
                is_urgent && !failure.is_refusal && now.since(failure.at) >= UNREACHABLE_BACKOFF
            })
        };
        let candidates = ranked
            .into_iter()
            .filter(|node| !is_healthy || requested == Some(&node.id))
            .filter(|node| (!is_avoided(node) || is_last_resort(node)) && !has_leg(node));
        if let Some(node) = candidates
            .min_by_key(|node| (is_avoided(node), failure(node).map(|failure| failure.at)))
        {
            let id = self.next;
            self.next += 1;
            self.legs.push(PlannedLeg {
                id,
                node: node.id.clone(),
                since: now,
                is_recording: false,
            });
            commands.push(Command::Open(id, Box::new(node)));
        }

        commands
    }
}

#[cfg(test)]
mod tests;
