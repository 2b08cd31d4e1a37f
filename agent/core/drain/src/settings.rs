//! The operator-configurable settings of a drain.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The deadlines and rate limits of a drain. A drain keeps the settings it started with, even
/// across an agent restart. Fields that an older release did not save get their defaults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainSettings {
    /// How long phase 1 waits for workers to acknowledge the drain notice.
    pub notice: Duration,
    /// How long phase 2 waits for the load balancers to stop sending connections to the node.
    pub balancer_deadline: Duration,
    /// Phase 2 treats the balancers as done once no new session has started for this long.
    pub quiet: Duration,
    /// The load balancers that must poll the agent during phase 2, identified by the name that they
    /// send with each poll. If the list is empty, the drain waits for the load balancers that
    /// polled before it began.
    pub expected_pollers: Vec<String>,
    /// Phase 3 disconnects the legs that remain after this long.
    pub worker_deadline: Duration,
    /// The maximum time that a leg waits for another node to open its stream. After that, the leg
    /// is told to move anyway.
    #[serde(rename = "warm_patience")]
    pub warm_timeout: Duration,
    /// The share of the other nodes' spare bandwidth that moving legs may use concurrently, from
    /// 0.0 to 1.0.
    pub batch: f64,
    /// The time that viewers get to leave in phase 4, including `viewer_cut`.
    pub viewer_window: Duration,
    /// The last part of `viewer_window`, over which the remaining viewers are disconnected evenly.
    pub viewer_cut: Duration,
    /// The maximum rate at which readers are disconnected.
    pub disconnects_per_second: f64,
    /// Phase 5 waits this long for the last connection to close.
    pub cleanup_deadline: Duration,
    /// The phase 3 deadline on an ingestion node, used instead of `worker_deadline`. When no camera
    /// has moved for this long, the remaining cameras are dropped.
    pub camera_deadline: Duration,
    /// Phase 5 of an ingestion node waits this long for workers that may still need its recordings.
    pub recording_grace: Duration,
    /// How long the next owner must have received a pulled camera before this node stops pulling
    /// it. Until the next owner receives a keyframe, only this node records the camera. This node's
    /// connection may also lag behind the new one.
    #[serde(rename = "let_go_after")]
    pub release_after: Duration,
    /// The same for a camera that publishes through a balancer. It can be shorter, because the
    /// balancer sends both nodes the same packets, and starts with a keyframe if it has one.
    pub release_held_after: Duration,
}

impl Default for DrainSettings {
    fn default() -> Self {
        Self {
            notice: Duration::from_secs(3),
            balancer_deadline: Duration::from_secs(15),
            quiet: Duration::from_secs(1),
            expected_pollers: Vec::new(),
            worker_deadline: Duration::from_secs(30),
            warm_timeout: Duration::from_secs(5),
            batch: 0.5,
            viewer_window: Duration::from_secs(60),
            viewer_cut: Duration::from_secs(10),
            disconnects_per_second: 20.0,
            cleanup_deadline: Duration::from_secs(10),
            camera_deadline: Duration::from_secs(300),
            recording_grace: Duration::from_secs(30),
            release_after: Duration::from_secs(10),
            release_held_after: Duration::from_secs(3),
        }
    }
}

impl DrainSettings {
    /// Returns `disconnects_per_second`, with a minimum of 0.1.
    pub const fn pace(&self) -> f64 {
        self.disconnects_per_second.max(0.1)
    }

    /// Returns the sum of all phase deadlines. It excludes the extra time that is allowed after a
    /// deadline for disconnecting clients.
    pub fn total(&self, is_ingestion: bool) -> Duration {
        let (third, grace) = match is_ingestion {
            true => (self.camera_deadline, self.recording_grace),
            false => (self.worker_deadline, Duration::ZERO),
        };
        self.notice
            + self.balancer_deadline
            + third
            + self.viewer_window
            + self.cleanup_deadline
            + grace
    }
}
