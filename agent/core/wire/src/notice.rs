//! The messages that a draining node exchanges with the workers that read from it.
//!
//! ```text
//! node   --- DrainNotice (drain, deadline, legs, ranked nodes) --->  worker     phase 1
//! node   <-- WorkerReport::Acknowledged (drain, leg) --------------  worker
//! node   --- MoveCommand (drain, legs of this batch) ------------->  worker     phase 3
//!            the worker opens a leg on the next node, overlaps, closes the old one
//! node   <-- WorkerReport::Moved (drain, leg, new leg, counters) --  worker
//! ```
//! An ingestion node uses the same messages for legs that read its cameras through distribution
//! nodes. Those legs move twice, first with [`MoveReason::OwnerChanges`] and then with
//! [`MoveReason::OwnerChanged`].
//!
//! Notices are sent as [`crate::FleetEvent`]s. Workers send their reports to the Redis stream
//! [`crate::RegistryKeys::worker_reports`], or to any agent with `POST /v1/worker-reports` if Redis
//! is unreachable.

use serde::{Deserialize, Serialize};

use crate::{DrainId, LegId, NodeId, StreamName, UnixMillis, WorkerId};

/// A node that a worker can move to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Candidate {
    /// The name of the node.
    pub node: NodeId,
    /// The `host:port` of the node's RTSP server.
    pub rtsp: String,
    /// Whether the node already has the stream open, so that a new reader does not have to wait for
    /// a keyframe.
    pub warm: bool,
}

/// The reason why a worker connection must move. The reason determines where the connection can
/// move to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum MoveReason {
    /// The node that the worker reads from is being drained.
    #[default]
    NodeLeaves,
    /// The camera is moving to another ingestion node, which restarts the packet numbering.
    ///
    /// The worker must connect directly to that node, because other nodes may still receive the
    /// stream from the old one. It uses this temporary connection (a *bridge*) until it is asked to
    /// move back.
    OwnerChanges,
    /// The distribution nodes now receive the stream from the camera's new ingestion node. The
    /// worker, which read directly from that node, should move back to one of them.
    OwnerChanged,
    /// The camera publishes to the draining node and is about to be disconnected so that it
    /// reconnects to another node.
    ///
    /// The worker has no node to move to yet. Its connection ends with the camera's connection, and
    /// it reconnects automatically.
    CameraLeaves,
}

/// A worker connection that will have to move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LegNotice {
    /// The ID of the worker's connection.
    pub leg: LegId,
    /// The name of the worker.
    pub worker: WorkerId,
    /// The name of the stream.
    pub stream: StreamName,
    /// Healthy nodes to move to, best first.
    pub candidates: Vec<Candidate>,
    /// Why the connection must move.
    #[serde(default)]
    pub reason: MoveReason,
}

/// Announces that a node is going out of service. It is sent in drain phase 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainNotice {
    /// The ID of the drain.
    pub drain: DrainId,
    /// The draining node.
    pub node: NodeId,
    /// The time at which the node disconnects the remaining workers.
    pub deadline: UnixMillis,
    /// The worker connections that will have to move.
    pub legs: Vec<LegNotice>,
}

/// Asks workers to move the listed connections now. It is sent in drain phase 3.
///
/// The nodes to move to are listed again, because more nodes may have opened the stream since the
/// drain notice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "MoveOrder"))]
pub struct MoveCommand {
    /// The ID of the drain.
    pub drain: DrainId,
    /// The draining node.
    pub node: NodeId,
    /// The worker connections that must move now.
    pub legs: Vec<LegNotice>,
}

/// A worker's frame and handover counters for one stream, since the worker started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StitchCounters {
    /// The number of access units delivered to the application.
    pub frames: u64,
    /// The number of times that the worker has switched to another connection.
    pub handovers: u64,
    /// The number of switches to another connection in which the worker could not match the packets
    /// of the two connections, so that frames may be missing.
    pub unproven_handovers: u64,
    /// The number of RTP packets known to be lost.
    pub lost_packets: u64,
    /// The number of access units from a second connection that were dropped because they had
    /// already been delivered.
    pub duplicates_dropped: u64,
    /// The number of access units that were read from a recording.
    #[serde(default)]
    pub replayed: u64,
    /// The number of frames that were missed while no connection delivered data, for example after
    /// a crash, and were not recovered from a recording. This is an estimate based on timestamps.
    #[serde(default)]
    pub missed_frames: u64,
}

/// A progress report from a worker to the draining node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "report", rename_all = "snake_case")]
pub enum WorkerReport {
    /// The worker has received the drain notice.
    Acknowledged {
        drain: DrainId,
        worker: WorkerId,
        leg: LegId,
        /// The worker's counters before the move. They separate losses caused by the move from
        /// earlier losses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        counters: Option<StitchCounters>,
    },
    /// The worker closed the old connection. No frames are missing up to the first frame of the new
    /// connection.
    Moved {
        drain: DrainId,
        worker: WorkerId,
        leg: LegId,
        new_leg: LegId,
        /// The node that the worker moved to. Null if the worker connected through the fleet's
        /// load-balanced URL and does not know the node.
        to: Option<NodeId>,
        /// The longest gap between two frames during the handover, minus the frame interval, in
        /// milliseconds.
        extra_pause_ms: u64,
        counters: StitchCounters,
    },
    /// The worker receives frames again after the drain disconnected its camera to make the camera
    /// reconnect to another node.
    Returned {
        drain: DrainId,
        worker: WorkerId,
        leg: LegId,
        new_leg: LegId,
        /// The duration of the missing video in milliseconds, based on frame timestamps. Video
        /// recovered from a recording does not count.
        missing_ms: u64,
        /// The frame interval before the interruption, in microseconds, or 0 if it is unknown.
        frame_interval_us: u64,
        counters: StitchCounters,
    },
    /// The worker could not move, for the reason given in `why`. It stays connected until the node
    /// disconnects it.
    Failed {
        drain: DrainId,
        worker: WorkerId,
        leg: LegId,
        why: String,
    },
}

impl WorkerReport {
    pub const fn drain(&self) -> &DrainId {
        match self {
            Self::Acknowledged { drain, .. }
            | Self::Moved { drain, .. }
            | Self::Returned { drain, .. }
            | Self::Failed { drain, .. } => drain,
        }
    }

    pub const fn leg(&self) -> &LegId {
        match self {
            Self::Acknowledged { leg, .. }
            | Self::Moved { leg, .. }
            | Self::Returned { leg, .. }
            | Self::Failed { leg, .. } => leg,
        }
    }
}
