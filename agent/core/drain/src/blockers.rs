//! The reasons why a drain phase has not finished yet. Operators see them in the live drain status
//! and in the drain record.

use mtxfleet_wire::{NodeId, StreamName, WorkerId, counted, counted_as};

// This is not an error type. It derives `thiserror::Error` only to keep each `Display` text next to
// its variant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// The worker has not acknowledged the drain notice.
    #[error("{} has not acknowledged", .worker.describe())]
    Unacknowledged { worker: WorkerId },
    /// The load balancer has not polled again since it received the `drain` state.
    #[error("load balancer {poller} has not confirmed the drain")]
    NotPolled { poller: String },
    /// A new session started too recently to conclude that the load balancers have stopped routing
    /// here.
    #[error("the last new session started only {session_ago_ms} ms ago")]
    NotQuiet { session_ago_ms: u64 },
    /// Load balancers may still route connections here, so a client that is disconnected now could
    /// come back to this node.
    #[error("disconnects are postponed because load balancers may route connections here for \
         another {:.0} s", seconds(*.left_ms))]
    BalancerStillRouting { left_ms: u64 },
    /// The leg has not been told to move, because no other node has started to pull its stream yet.
    #[error("{}", not_warm(.stream, .first_choice.as_ref()))]
    NotWarm {
        stream: StreamName,
        first_choice: Option<NodeId>,
    },
    /// The leg is waiting for the previous batch to finish moving.
    #[error("{} is waiting for the previous batch", connection(.worker, .stream))]
    InNextBatch {
        worker: WorkerId,
        stream: StreamName,
    },
    /// The leg was told to move and is still connected here.
    #[error("{} is moving", connection(.worker, .stream))]
    Moving {
        worker: WorkerId,
        stream: StreamName,
    },
    /// The worker reported that it cannot move. The drain retries and disconnects the leg at the
    /// deadline. `why` comes from the worker and can have any length.
    #[error("{} cannot move: {why:.200}", connection(.worker, .stream))]
    CannotMove {
        worker: WorkerId,
        stream: StreamName,
        why: String,
    },
    /// Readers that have no leg ID cannot be told to move, so they are being disconnected.
    #[error("disconnecting {} that cannot be moved", counted(.left, "RTSP reader"))]
    Readers { left: usize },
    /// Viewers still have time to leave before they are disconnected.
    #[error("{} another {:.1} s to leave", counted_as(.left, "viewer has", "viewers have"), seconds(*.cut_in_ms))]
    ViewersLeaving { left: usize, cut_in_ms: u64 },
    /// Viewers are being disconnected.
    #[error("{} being disconnected", counted_as(.left, "viewer is", "viewers are"))]
    DisconnectingViewers { left: usize },
    /// Some connections are still open although they should have closed.
    #[error("{} still open", counted_as(.left, "connection is", "connections are"))]
    Connections { left: usize },
    /// No other ingestion node has this camera yet.
    #[error("no other ingestion node has {stream} yet")]
    NoNextOwner { stream: StreamName },
    /// The camera's source is tied to this machine.
    #[error("{stream} is pinned to this node; a drain with --force stops it")]
    Pinned { stream: StreamName },
    /// A balancer holds the camera, and no other node delivers it yet.
    #[error("keeping {stream} until another node accepts it from the load balancer")]
    HeldCameraNotAccepted { stream: StreamName },
    /// The camera is sending no data and no other node has it. The drain waits briefly in case the
    /// camera recovers.
    #[error("camera {stream} is sending no data; waiting briefly for it to recover")]
    CameraStalled { stream: StreamName },
    /// The camera's next owner already receives it, but the distribution nodes may not have learned
    /// that through gossip yet.
    #[error("{owner} has only just taken over {stream}")]
    OwnerIsNew { stream: StreamName, owner: NodeId },
    /// The worker was told to open a temporary leg (a bridge) directly to the camera's next owner.
    #[error("{} is moving to {owner}", connection(.worker, .stream))]
    Bridging {
        worker: WorkerId,
        stream: StreamName,
        owner: NodeId,
    },
    /// The worker reads directly from the camera's next owner. It waits there until its
    /// distribution node pulls the stream from that owner.
    #[error("{} is temporarily reading from the next owner", connection(.worker, .stream))]
    Bridged {
        worker: WorkerId,
        stream: StreamName,
    },
    /// The worker reads temporarily from the camera's next owner, and was told to return to a
    /// distribution node.
    #[error("{} is returning to a distribution node", connection(.worker, .stream))]
    Returning {
        worker: WorkerId,
        stream: StreamName,
    },
    /// Another node still pulls the stream from this node.
    #[error("{node} still pulls {stream} from here")]
    StillPulling { stream: StreamName, node: NodeId },
    /// The camera has no readers left on this node, and the drain is waiting for MediaMTX to drop
    /// it.
    #[error("waiting for MediaMTX to release {stream}")]
    Releasing { stream: StreamName },
    /// The camera was disconnected and is not publishing to another node yet.
    #[error("camera {stream} was disconnected {:.1} s ago and has not reconnected to another node yet", seconds(*.for_ms))]
    CameraReconnecting { stream: StreamName, for_ms: u64 },
    /// The worker has not yet reported how many frames it missed after its camera reconnected or
    /// its move was interrupted.
    #[error("{} has not yet reported how many frames of {stream} it missed", reader(.worker))]
    LossReportPending {
        worker: WorkerId,
        stream: StreamName,
    },
    /// The camera publishes to this node and is waiting for its turn to be disconnected.
    #[error("camera {stream} is waiting for its turn to move")]
    CameraQueued { stream: StreamName },
    /// Disconnected cameras did not reconnect to another node, so the drain has stopped
    /// disconnecting cameras for now.
    #[error("{} did not reconnect to another node", counted(.lost, "disconnected camera"))]
    CamerasDoNotReturn { lost: usize },
    /// Some cameras are still on this node although they should have left.
    #[error("{} still here", counted_as(.left, "camera is", "cameras are"))]
    Cameras { left: usize },
    /// Workers may still need to read missed frames from this node's recordings.
    #[error("{} may need this node's recordings for another {:.1} s", counted(.workers, "worker"), seconds(*.left_ms))]
    Recordings { workers: u32, left_ms: u64 },
    /// Recordings that must be archived exist only on this node, so its machine must not be
    /// terminated.
    #[error("{} {}", counted_as(.recordings, "recording is", "recordings are"), not_archived(.why.as_deref()))]
    NotArchived {
        recordings: u32,
        why: Option<String>,
    },
    /// MediaMTX has not listed its sessions since the phase began, or has stopped responding.
    #[error("waiting for MediaMTX to list its sessions")]
    ServerUnresponsive,
}

impl Blocker {
    /// Whether this blocker keeps the phase running after its deadline. The phase then ends only if
    /// the machine is known to be about to terminate.
    pub(crate) const fn outlasts_deadline(&self) -> bool {
        matches!(self, Self::NotArchived { .. })
    }

    /// Describes the blocker without its running timer. Gossip uses this text, because a text that
    /// kept changing would be sent to all nodes again and again.
    pub fn stable_text(&self) -> String {
        match self {
            Self::NotQuiet { .. } => "new sessions are still arriving".to_owned(),
            Self::BalancerStillRouting { .. } => {
                "load balancers may still route connections here".to_owned()
            }
            Self::ViewersLeaving { left, .. } => {
                format!("waiting for {} to leave", counted(left, "viewer"))
            }
            Self::CameraReconnecting { stream, .. } => {
                format!(
                    "camera {stream} was disconnected and has not reconnected to another node yet"
                )
            }
            Self::Recordings { workers, .. } => {
                format!(
                    "{} may still need this node's recordings",
                    counted(workers, "worker")
                )
            }
            other => other.to_string(),
        }
    }
}

/// Returns the name under which a reader appears in messages. A worker's ID is shown as it is. The
/// ID of a load balancer is not meaningful to operators, so it is described in words.
fn reader(worker: &WorkerId) -> String {
    if worker.balancer().is_some() {
        worker.describe()
    } else {
        worker.to_string()
    }
}

fn connection(worker: &WorkerId, stream: &StreamName) -> String {
    match worker.balancer() {
        Some(balancer) => format!("the stream {stream} of load balancer {balancer}"),
        None => format!("{worker} on {stream}"),
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

fn not_warm(stream: &StreamName, first_choice: Option<&NodeId>) -> String {
    match first_choice {
        Some(node) => format!("{node} has not opened {stream} yet"),
        None => format!("no other node can take {stream}"),
    }
}

fn not_archived(why: Option<&str>) -> String {
    match why {
        Some(why) => format!("not archived yet, so this machine must keep running: {why}"),
        None => "being uploaded to the archive".to_owned(),
    }
}
