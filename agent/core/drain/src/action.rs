//! The actions that the drain state machine asks its caller to perform.

use mtxfleet_wire::{
    DrainId, DrainNotice, DrainRecord, EventKind, LegNotice, MoveCommand, NodeId, Phase, UnixMillis,
};

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Notify the workers of these legs that they will have to move.
    Notify(Vec<LegNotice>),
    /// Tell the workers of these legs to move now.
    Move(Vec<LegNotice>),
    /// Close this MediaMTX session.
    Disconnect {
        session: String,
    },
    PhaseEntered(Phase),
    /// The drain was cancelled, and the node returns to service.
    Cancelled(DrainRecord),
    /// The drain aborted for the given reason. The node should refuse the orchestrator's drain
    /// requests for a while.
    Decline(String),
    /// All five phases have finished, and the node is out of service.
    Ended(DrainRecord),
}

impl Action {
    /// Returns the event for the workers, if the action addresses them.
    pub fn into_event(
        self,
        drain: DrainId,
        node: NodeId,
        deadline: UnixMillis,
    ) -> Option<EventKind> {
        match self {
            Self::Notify(legs) => Some(EventKind::DrainNotice(DrainNotice {
                drain,
                node,
                deadline,
                legs,
            })),
            Self::Move(legs) => Some(EventKind::DrainMove(MoveCommand { drain, node, legs })),
            _ => None,
        }
    }
}
