//! The updates that a node publishes about itself through gossip. Other nodes receive them as the
//! fields of a [`crate::Peer`].

use std::sync::Arc;

use mtxfleet_wire::{
    CamerasReport, Control, DecisionsReport, DrainReport, LoadReport, NodeFacts, SettingsReport,
    StreamReport, TermsReport,
};

use crate::plan::Plan;

/// An update to one part of this node's gossiped state. It replaces the previous value, and `None`
/// removes that value.
#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "`Load` is by far the most frequent variant"
)]
pub enum OwnReport {
    /// The node's role and addresses.
    Facts(Box<NodeFacts>),
    /// The node's state and load, which change every second.
    Load(LoadReport),
    /// The full list of the node's streams, sent whenever one of them changes.
    Streams(Arc<[StreamReport]>),
    Drain(Option<DrainReport>),
    /// The progress of a camera handover while the node stays in service. It uses the same format
    /// as a drain.
    Moves(Option<DrainReport>),
    /// The plan that this node made as orchestrator.
    Plan(Box<Plan>),
    /// The orchestrator's plan that requested this node's current drain. It is published under the
    /// same gossip key as `Plan`.
    Obeyed(Option<Arc<Plan>>),
    /// This node's latest decisions as orchestrator.
    Decisions(Box<DecisionsReport>),
    /// The newest operator commands to pause or resume autoscaling.
    Controls(Vec<Control>),
    /// The node's version of the fleet settings.
    Settings(SettingsReport),
    /// The latest orchestrator election terms that the node knows.
    Terms(TermsReport),
    /// The node's active camera inventory and any camera failures.
    Cameras(CamerasReport),
}
