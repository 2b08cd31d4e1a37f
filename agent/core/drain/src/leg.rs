//! A worker's connection in a drain.

use std::time::Duration;

use mtxfleet_wire::{LegEnd, Mono, NodeId, StitchCounters, StreamName, WorkerId};
use serde::{Deserialize, Serialize};

/// A worker that could not move is ordered once more so long after it said so.
const ASKED_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How far a worker's leg has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegProgress {
    pub worker: WorkerId,
    pub stream: StreamName,
    /// Where it reads; `None`: here.
    pub at: Option<NodeId>,
    /// It reads at its camera's next owner until it can go back to a distribution node.
    pub bridge: bool,
    pub acknowledged: bool,
    /// Its notice went out since this agent started: one that was killed may have recorded the leg and told nobody.
    #[serde(skip)]
    pub told: bool,
    /// It was ordered to move, since this agent started.
    pub asked: bool,
    /// It was ordered to move.
    pub asked_once: bool,
    /// Where its worker says it went; known before it is seen to be gone.
    pub moved_to: Option<NodeId>,
    pub end: LegEnd,
    pub counters: Option<StitchCounters>,
    /// Packets that its worker had lost before the drain, and frames that it had missed.
    pub lost_before: Option<u64>,
    pub missed_before: Option<u64>,
    pub extra_pause_ms: Option<u64>,
    /// Why it could not move, as its worker says; it is asked again after a while.
    pub failed: Option<String>,
    #[serde(skip)]
    pub failed_since: Option<Mono>,
}

impl LegProgress {
    /// Where it was to go may have been away for a moment.
    pub(crate) fn ask_again(&mut self, now: Mono) {
        if self.failed.is_some() && now.since(*self.failed_since.get_or_insert(now)) >= ASKED_AGAIN_AFTER {
            (self.asked, self.failed, self.failed_since) = (false, None, None);
        }
    }
}
