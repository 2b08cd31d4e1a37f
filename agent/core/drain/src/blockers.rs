//! Why a phase is not over yet, as typed reasons that are shown live.

use mtxfleet_wire::{NodeId, StreamName, WorkerId};

// No error: `thiserror` is here for `Display`, so that the words stand beside their variant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// The worker has not acknowledged the notice.
    #[error("worker {worker} has not acknowledged")]
    Unacknowledged { worker: WorkerId },
    /// The load balancer has not asked again since it was told.
    #[error("load balancer {poller} has not polled again")]
    NotPolled { poller: String },
    /// A new session came a moment ago.
    #[error("no new session for {session_ago_ms} ms only")]
    NotQuiet { session_ago_ms: u64 },
    /// Load balancers that were told may still send newcomers here, and who is cut now among them.
    #[error("load balancers may send newcomers here for {:.0} s more, and nobody is cut before", seconds(*.left_ms))]
    NewcomersSent { left_ms: u64 },
    /// The leg was not asked to move yet: no node has its stream warm.
    #[error("{}", not_warm(.stream, .first_choice.as_ref()))]
    NotWarm { stream: StreamName, first_choice: Option<NodeId> },
    /// The leg waits until the batch before it has moved.
    #[error("{worker} on {stream} waits for the batch before it")]
    InNextBatch { worker: WorkerId, stream: StreamName },
    /// The leg was asked to move and is still here.
    #[error("{worker} on {stream} is moving")]
    Moving { worker: WorkerId, stream: StreamName },
    /// The worker said that it cannot move; it is asked again, and its leg disconnected at the deadline. `why` is in the
    /// worker's own words, of any length.
    #[error("{worker} on {stream} cannot move: {why:.200}")]
    CannotMove { worker: WorkerId, stream: StreamName, why: String },
    /// Readers without a leg id are being disconnected.
    #[error("{left} reader(s) without a leg id are being disconnected")]
    Readers { left: usize },
    /// Viewers may leave by themselves for a while longer.
    #[error("{left} viewer(s) may leave by themselves for {:.1} s more", seconds(*.cut_in_ms))]
    ViewersLeaving { left: usize, cut_in_ms: u64 },
    /// Viewers are being disconnected.
    #[error("{left} viewer(s) are being disconnected")]
    ViewersCut { left: usize },
    /// Connections that should be gone are still there.
    #[error("{left} connection(s) are still there")]
    Connections { left: usize },
    /// No other ingestion node has this camera yet.
    #[error("no other ingestion node has {stream} yet")]
    NoNextOwner { stream: StreamName },
    /// The camera delivers nothing here, and no other node has it: it may be back in a moment.
    #[error("camera {stream} delivers nothing and is waited for a moment")]
    CameraSilent { stream: StreamName },
    /// The camera's next owner has it, and the distribution nodes may not have heard of it yet.
    #[error("{owner} has {stream} since a moment ago only")]
    OwnerIsNew { stream: StreamName, owner: NodeId },
    /// The worker was asked to open a leg straight to the camera's next owner.
    #[error("{worker} on {stream} is moving to {owner}")]
    Bridging { worker: WorkerId, stream: StreamName, owner: NodeId },
    /// The worker reads at the next owner until its distribution node has the stream from there.
    #[error("{worker} on {stream} reads at the next owner for now")]
    Bridged { worker: WorkerId, stream: StreamName },
    /// The worker was asked to come back to a distribution node.
    #[error("{worker} on {stream} is coming back to a distribution node")]
    Returning { worker: WorkerId, stream: StreamName },
    /// The node still pulls the stream from here.
    #[error("{node} still pulls {stream} from here")]
    PullsHere { stream: StreamName, node: NodeId },
    /// Nobody reads the camera here any more; MediaMTX is to let go of it.
    #[error("MediaMTX is letting go of {stream}")]
    Releasing { stream: StreamName },
    /// The camera is disconnected, and not seen to publish elsewhere yet.
    #[error("camera {stream} was disconnected {:.1} s ago and is not seen elsewhere yet", seconds(*.for_ms))]
    CameraAway { stream: StreamName, for_ms: u64 },
    /// The camera is elsewhere now, or the worker was cut off while it moved; it has not said yet how many frames it lacks.
    #[error("{worker} has not said yet what it lacks of {stream}")]
    CountAwaited { worker: WorkerId, stream: StreamName },
    /// The camera publishes here, and waits for the one before it.
    #[error("camera {stream} waits for the one before it")]
    CameraWaits { stream: StreamName },
    /// Cameras that were disconnected did not come back: no more are, for now.
    #[error("{lost} disconnected camera(s) did not come back at another node")]
    CamerasDoNotReturn { lost: usize },
    /// Cameras that should be gone are still here.
    #[error("{left} camera(s) are still here")]
    Cameras { left: usize },
    /// Workers may still need what was recorded here.
    #[error("{workers} worker(s) may need this node's recordings for {:.1} s more", seconds(*.left_ms))]
    Recordings { workers: u32, left_ms: u64 },
    /// They are to be kept, and lie here only: this machine must not end.
    #[error("{recordings} recording(s) are {}", not_archived(.why.as_deref()))]
    NotArchived { recordings: u32, why: Option<String> },
    /// MediaMTX has not said who is connected since the phase began, or says nothing any more.
    #[error("MediaMTX has not said yet who is connected")]
    ServerSilent,
}

impl Blocker {
    /// No deadline of a drain ends it: only the end of its machine does, where that is known.
    pub(crate) const fn is_lasting(&self) -> bool {
        matches!(self, Self::NotArchived { .. })
    }

    /// In words, without a figure that runs down by itself: what is gossiped is news to all nodes each time it changes.
    pub fn gist(&self) -> String {
        match self {
            Self::NotQuiet { .. } => "new sessions came until just now".to_owned(),
            Self::NewcomersSent { .. } => "load balancers may send newcomers here for a while".to_owned(),
            Self::ViewersLeaving { left, .. } => format!("{left} viewer(s) may leave by themselves for a while"),
            Self::CameraAway { stream, .. } => {
                format!("camera {stream} was disconnected and is not seen elsewhere yet")
            }
            Self::Recordings { workers, .. } => {
                format!("{workers} worker(s) may need this node's recordings for a while")
            }
            other => other.to_string(),
        }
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
        Some(why) => format!("not in the archive, which this machine waits for: {why}"),
        None => "on their way to the archive".to_owned(),
    }
}
