//! The state of one leg, which is a worker's connection to a stream, during a drain.

use std::time::Duration;

use mtxfleet_wire::{LegEnd, Mono, NodeId, StitchCounters, StreamName, WorkerId};
use serde::{Deserialize, Serialize};

/// A worker that reported a failed move is told to move again after this delay.
const MOVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The progress of one leg's move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegProgress {
    pub worker: WorkerId,
    pub stream: StreamName,
    /// The node that the leg is connected to, or `None` for this node.
    pub at: Option<NodeId>,
    /// True if the leg is a bridge: it reads directly from the camera's next owner until the worker
    /// can return to a distribution node.
    pub bridge: bool,
    pub acknowledged: bool,
    /// Whether this leg's worker has been sent the drain notice since the agent started. This is
    /// not saved, because an agent may be killed between saving a leg and notifying its worker.
    #[serde(skip)]
    pub notified: bool,
    /// The leg has been told to move since the agent started.
    pub asked: bool,
    /// The leg has been told to move at least once during this drain.
    pub asked_once: bool,
    /// The destination that the worker reported. It can be known before the old session disappears.
    pub moved_to: Option<NodeId>,
    pub end: LegEnd,
    pub counters: Option<StitchCounters>,
    /// `lost_before` is the number of packets that the worker had already lost before the drain.
    /// `missed_before` is the number of frames that it had already missed.
    pub lost_before: Option<u64>,
    pub missed_before: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unproven_before: Option<u64>,
    pub extra_pause_ms: Option<u64>,
    /// The worker's reason for a failed move. The move is retried after a delay.
    pub failed: Option<String>,
    #[serde(skip)]
    pub failed_since: Option<Mono>,
}

impl LegProgress {
    /// Allows a failed move to be retried after a delay, because the destination may have been down
    /// only briefly.
    pub(crate) fn retry_if_due(&mut self, now: Mono) {
        if self.failed.is_some()
            && now.since(*self.failed_since.get_or_insert(now)) >= MOVE_RETRY_DELAY
        {
            self.asked = false;
            self.failed = None;
            self.failed_since = None;
        }
    }
}
