//! The status that a stream publishes to the application, to its metrics and to the fleet.

use std::time::Duration;

use mtxfleet_wire::{LegId, StitchCounters};

use crate::lag::Lag;
use crate::leg_change::State;

/// A snapshot of a stream's state and counters.
#[derive(Debug, Clone, PartialEq)]
pub struct Status {
    pub state: State,
    /// The leg that is delivering frames, or `None` if there is none.
    pub leg: Option<LegId>,
    /// The number of legs that are delivering frames. Normally 2 with `redundancy = 2`.
    pub legs: usize,
    pub counters: StitchCounters,
    /// `Some` while frames come from a recording.
    pub replay: Option<ReplayStatus>,
    /// The longest pause between two frames in the last handover, minus the frame interval. This
    /// covers both planned moves and lost legs. `None` before the first handover.
    pub last_pause: Option<Duration>,
}

impl Status {
    /// Returns the status of a stream that has not delivered anything yet.
    #[must_use]
    pub fn opening() -> Self {
        let counters = StitchCounters::default();
        Self {
            state: State::Opening,
            leg: None,
            legs: 0,
            counters,
            replay: None,
            last_pause: None,
        }
    }
}

/// The progress of a worker that is catching up from a recording.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ReplayStatus {
    /// How far the last delivered frame is behind the camera, in steps of 100 ms.
    pub backlog: Duration,
    /// The average seconds of recording delivered per second. The worker is catching up if this is
    /// above 1. `None` for the first 200 ms.
    pub rate: Option<f64>,
}

/// Returns how far the worker is behind its camera for any reason, or `None` if it is keeping up.
pub(crate) fn backlog(status: &Status, lag: &Lag) -> Option<Duration> {
    let behind = Some(lag.behind).filter(|behind| !behind.is_zero());
    status.replay.map(|replay| replay.backlog).max(behind)
}
