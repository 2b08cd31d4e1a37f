//! Events: what happened in the fleet, for people, workers and webhooks.
//!
//! The same JSON goes out by Redis pub/sub, into the capped event log, over `/v1/events` (SSE) and by webhook.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    CameraFault, DrainId, DrainNotice, DrainRecord, EventId, HandOverRecord, HealthReport, InstanceId, LegNotice,
    MoveOrder, Named, NodeId, NodeState, Phase, Problem, Role, StreamName, UnixMillis,
};

/// Workers that a client of `/v1/events` may name, to hear of their legs alone: so many names have room in a request.
pub const MOST_NAMED: usize = 100;

/// One event with where and when it came from.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FleetEvent {
    pub schema: u16,
    pub id: EventId,
    pub at: UnixMillis,
    /// The node it is about, which need not be the one that says it.
    pub node: NodeId,
    #[serde(flatten)]
    pub what: EventKind,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", content = "data")]
pub enum EventKind {
    /// A node is seen for the first time.
    #[serde(rename = "node.joined")]
    NodeJoined { role: Role },
    #[serde(rename = "node.state")]
    NodeStateChanged { from: NodeState, to: NodeState, why: String },
    /// A node went silent; nothing new is sent there.
    #[serde(rename = "node.suspected")]
    NodeSuspected,
    /// Its agent finds other ills than before, or started its server again, or can do no more.
    #[serde(rename = "node.health")]
    NodeHealth(HealthReport),
    /// Its instance is ended without decrement, so that the cloud starts another.
    #[serde(rename = "node.replaced")]
    NodeReplaced { instance: InstanceId, why: String },
    /// Phase 1: these legs will have to move. Whoever is left after `deadline` is disconnected.
    #[serde(rename = "drain.notice")]
    DrainNotice(DrainNotice),
    /// A phase began.
    #[serde(rename = "drain.phase")]
    DrainPhase { drain: DrainId, phase: Phase },
    /// Phase 3: these legs are to move now.
    #[serde(rename = "drain.move")]
    DrainMove(MoveOrder),
    /// The node is put back. Other agents say it also of one that was drained before.
    #[serde(rename = "drain.cancelled")]
    DrainCancelled { drain: DrainId, why: String },
    /// After cleanup.
    #[serde(rename = "drain.ended")]
    DrainEnded(Box<DrainRecord>),
    /// This node pulls these cameras from now on; `from` had them before, as far as it was heard of.
    #[serde(rename = "camera.taken")]
    CamerasTaken { streams: Vec<StreamName>, from: Option<NodeId> },
    /// Cameras of this node are another's now, and their workers were led over. `record` is `None` where another agent passes
    /// it on. After it nobody is told anything more of this hand-over.
    #[serde(rename = "camera.handed_over")]
    CamerasHandedOver { hand_over: DrainId, record: Option<Box<HandOverRecord>> },
    /// Cameras that are pulled here have delivered nothing for 12 s. They are tried on.
    #[serde(rename = "camera.unreachable")]
    CamerasUnreachable {
        streams: Vec<StreamName>,
        /// Of those that were asked. Said again when it becomes known, or changes.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        why: BTreeMap<StreamName, CameraFault>,
    },
    /// They deliver.
    #[serde(rename = "camera.reachable")]
    CamerasReachable { streams: Vec<StreamName> },
    /// Another inventory is in force on this node.
    #[serde(rename = "inventory.taken")]
    InventoryTaken {
        hash: String,
        cameras: u32,
        /// Left out, since their entries are wrong or stand twice.
        #[serde(default, skip_serializing_if = "Named::is_empty")]
        wrong: Named,
    },
    /// The newest inventory is not in force on this node; the one before it stays.
    #[serde(rename = "inventory.refused")]
    InventoryRefused { problems: u32, first: String },
    /// The verdict has a new problem, or an old one concerns others, too: these. The first node that lives says it.
    #[serde(rename = "problem.found")]
    ProblemFound(Problem),
    /// A problem is over for these.
    #[serde(rename = "problem.solved")]
    ProblemSolved(Problem),
}

impl EventKind {
    /// All that [`EventKind::name`] can give, as filters choose from them.
    pub const NAMES: [&'static str; 18] = [
        "node.joined",
        "node.state",
        "node.suspected",
        "node.health",
        "node.replaced",
        "drain.notice",
        "drain.phase",
        "drain.move",
        "drain.cancelled",
        "drain.ended",
        "camera.taken",
        "camera.handed_over",
        "camera.unreachable",
        "camera.reachable",
        "inventory.taken",
        "inventory.refused",
        "problem.found",
        "problem.solved",
    ];

    /// Of a notice, or an order.
    pub const fn legs_mut(&mut self) -> Option<&mut Vec<LegNotice>> {
        match self {
            Self::DrainNotice(DrainNotice { legs, .. }) | Self::DrainMove(MoveOrder { legs, .. }) => Some(legs),
            _ => None,
        }
    }

    /// The name in the JSON's `type`, and the SSE event name.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::NodeJoined { .. } => "node.joined",
            Self::NodeStateChanged { .. } => "node.state",
            Self::NodeSuspected => "node.suspected",
            Self::NodeHealth(_) => "node.health",
            Self::NodeReplaced { .. } => "node.replaced",
            Self::DrainNotice(_) => "drain.notice",
            Self::DrainPhase { .. } => "drain.phase",
            Self::DrainMove(_) => "drain.move",
            Self::DrainCancelled { .. } => "drain.cancelled",
            Self::DrainEnded(_) => "drain.ended",
            Self::CamerasTaken { .. } => "camera.taken",
            Self::CamerasHandedOver { .. } => "camera.handed_over",
            Self::CamerasUnreachable { .. } => "camera.unreachable",
            Self::CamerasReachable { .. } => "camera.reachable",
            Self::InventoryTaken { .. } => "inventory.taken",
            Self::InventoryRefused { .. } => "inventory.refused",
            Self::ProblemFound(_) => "problem.found",
            Self::ProblemSolved(_) => "problem.solved",
        }
    }
}
