//! Events that describe changes in the fleet to operators, workers and webhooks.
//!
//! The same JSON is published with Redis pub/sub, appended to the capped event log, streamed from
//! `/v1/events` (SSE) and sent to webhooks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    CameraFault, DrainId, DrainNotice, DrainRecord, EventId, HandOverRecord, HealthReport,
    InstanceId, LegNotice, MoveCommand, NodeId, NodeState, Phase, Problem, Role, StreamList,
    StreamName, UnixMillis,
};

/// The maximum number of worker IDs that a client of `/v1/events` can filter by. The limit ensures
/// that the IDs fit in one request.
pub const MAX_WORKER_FILTERS: usize = 100;

/// An event, with its ID, its time and the node that it concerns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FleetEvent {
    /// The version of this format.
    pub schema: u16,
    /// The unique ID of the event.
    pub id: EventId,
    /// When the event occurred.
    pub at: UnixMillis,
    /// The node that the event concerns. A different node may have reported the event.
    pub node: NodeId,
    #[serde(flatten)]
    pub what: EventKind,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", content = "data")]
pub enum EventKind {
    /// A node was seen for the first time.
    #[serde(rename = "node.joined")]
    NodeJoined { role: Role },
    /// A node entered service, started to drain, or went out of service.
    #[serde(rename = "node.state")]
    NodeStateChanged {
        from: NodeState,
        to: NodeState,
        why: String,
    },
    /// A node stopped responding to gossip. No new connections are sent to it.
    #[serde(rename = "node.suspected")]
    NodeSuspected,
    /// A node's health changed: its agent found different faults, restarted MediaMTX, or asked for
    /// the node to be replaced.
    #[serde(rename = "node.health")]
    NodeHealth(HealthReport),
    /// The node's instance is being terminated without reducing the group's size, so that the cloud
    /// launches a replacement.
    #[serde(rename = "node.replaced")]
    NodeReplaced { instance: InstanceId, why: String },
    /// Announces, in drain phase 1, the worker connections that will have to move. Any that remain
    /// after the notice's `deadline` are disconnected.
    #[serde(rename = "drain.notice")]
    DrainNotice(DrainNotice),
    /// A drain entered a new phase.
    #[serde(rename = "drain.phase")]
    DrainPhase { drain: DrainId, phase: Phase },
    /// Drain phase 3 asks the listed worker connections to move now.
    #[serde(rename = "drain.move")]
    DrainMove(MoveCommand),
    /// A drain was cancelled and the node is back in service. Other agents also send this event
    /// when a fully drained node returns to service.
    #[serde(rename = "drain.cancelled")]
    DrainCancelled { drain: DrainId, why: String },
    /// A drain finished its cleanup phase.
    #[serde(rename = "drain.ended")]
    DrainEnded(Box<DrainRecord>),
    /// The node started pulling these cameras. `from` is their previous owner, if known.
    #[serde(rename = "camera.taken")]
    CamerasTaken {
        streams: Vec<StreamName>,
        from: Option<NodeId>,
    },
    /// The node handed cameras over to other nodes, and their workers have moved. `record` is
    /// absent if a different agent relays the event. This is the last event of the handover.
    #[serde(rename = "camera.handed_over")]
    CamerasHandedOver {
        hand_over: DrainId,
        record: Option<Box<HandOverRecord>>,
    },
    /// Cameras that this node pulls have sent no data for 12 s. The node keeps retrying.
    #[serde(rename = "camera.unreachable")]
    CamerasUnreachable {
        streams: Vec<StreamName>,
        /// The cause for each camera that has been probed. The event is sent again when a cause
        /// becomes known or changes.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        why: BTreeMap<StreamName, CameraFault>,
    },
    /// Cameras that were unreachable are sending data again.
    #[serde(rename = "camera.reachable")]
    CamerasReachable { streams: Vec<StreamName> },
    /// The node loaded a new camera inventory.
    #[serde(rename = "inventory.taken")]
    InventoryTaken {
        hash: String,
        cameras: u32,
        /// Cameras that were skipped because their entries are invalid or duplicated.
        #[serde(default, skip_serializing_if = "StreamList::is_empty")]
        wrong: StreamList,
    },
    /// The node rejected the newest camera inventory and keeps using the previous one.
    #[serde(rename = "inventory.refused")]
    InventoryRefused { problems: u32, first: String },
    /// The health summary has a new problem, or an existing problem affects more nodes, cameras or
    /// other subjects. The event lists only the newly affected subjects. The live node with the
    /// lowest ID sends it.
    #[serde(rename = "problem.found")]
    ProblemFound(Problem),
    /// A problem is resolved for the listed subjects.
    #[serde(rename = "problem.solved")]
    ProblemSolved(Problem),
}

impl EventKind {
    /// Every value that [`EventKind::name`] can return. Event filters choose from this list.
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

    /// Returns the worker connections listed in a drain notice or a move command, or `None` for
    /// other events.
    pub const fn legs_mut(&mut self) -> Option<&mut Vec<LegNotice>> {
        match self {
            Self::DrainNotice(DrainNotice { legs, .. })
            | Self::DrainMove(MoveCommand { legs, .. }) => Some(legs),
            _ => None,
        }
    }

    /// Returns the value of the JSON `type` field, which is also the SSE event name.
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
