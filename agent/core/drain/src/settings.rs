//! What an operator can set of a drain.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Deadlines and paces. A drain keeps those it began with, also over a restart of the agent; what an older
/// release did not save has its default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainSettings {
    /// Phase 1 waits this long for acknowledgements.
    pub notice: Duration,
    /// Phase 2 waits this long for the load balancers.
    pub balancer_deadline: Duration,
    /// No new session for this long, once the balancers know: then none will come.
    pub quiet: Duration,
    /// Balancers that must poll, by the text they send; with none named, those that polled before the drain.
    pub expected_pollers: Vec<String>,
    /// Phase 3: legs still here after this are disconnected.
    pub worker_deadline: Duration,
    /// A leg is asked to move once a node has its stream warm, or after this long.
    pub warm_patience: Duration,
    /// Share of the other nodes' spare bandwidth that moving legs may take at once, 0.0 to 1.0.
    pub batch: f64,
    /// Phase 4: how long viewers may take to leave by themselves, the cut included.
    pub viewer_window: Duration,
    /// The last part of that window, in which those left are disconnected, evenly.
    pub viewer_cut: Duration,
    /// Readers are disconnected at this pace at most.
    pub disconnects_per_second: f64,
    /// Phase 5 waits this long for the last connection to go.
    pub cleanup_deadline: Duration,
    /// Phase 3 of an ingestion node, in place of `worker_deadline`: when no camera has moved for so long, those still here are
    /// let go.
    pub camera_deadline: Duration,
    /// Phase 5 of an ingestion node waits this long for workers that may still need its recordings.
    pub recording_grace: Duration,
    /// A pulled camera's next owner has delivered for so long when it goes from here: until a keyframe comes there, it is recorded
    /// only here.
    pub let_go_after: Duration,
}

impl Default for DrainSettings {
    fn default() -> Self {
        Self {
            notice: Duration::from_secs(3),
            balancer_deadline: Duration::from_secs(15),
            quiet: Duration::from_secs(1),
            expected_pollers: Vec::new(),
            worker_deadline: Duration::from_secs(30),
            warm_patience: Duration::from_secs(5),
            batch: 0.5,
            viewer_window: Duration::from_secs(60),
            viewer_cut: Duration::from_secs(10),
            disconnects_per_second: 20.0,
            cleanup_deadline: Duration::from_secs(10),
            camera_deadline: Duration::from_secs(300),
            recording_grace: Duration::from_secs(30),
            let_go_after: Duration::from_secs(3),
        }
    }
}

impl DrainSettings {
    /// `disconnects_per_second`, never zero.
    pub const fn pace(&self) -> f64 {
        self.disconnects_per_second.max(0.1)
    }

    /// The longest a drain can take.
    pub fn total(&self, of_ingestion: bool) -> Duration {
        let (third, grace) = match of_ingestion {
            true => (self.camera_deadline, self.recording_grace),
            false => (self.worker_deadline, Duration::ZERO),
        };
        self.notice + self.balancer_deadline + third + self.viewer_window + self.cleanup_deadline + grace
    }
}
