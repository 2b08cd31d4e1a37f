//! The actions that the drain state machine asks its caller to perform.

use mtxfleet_wire::{DrainRecord, LegNotice, Phase};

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
