//! Remembers the rise in readers for which nodes were last launched ahead of need.
//!
//! The forecast cannot know when a rise ends, so it launches too many nodes. They receive viewers,
//! and a drain disconnects every viewer that cannot move. Removing them after the usual scale-down
//! window would interrupt the very event for which they were launched.

use std::time::Duration;

use mtxfleet_wire::Mono;

use super::{Metric, Reason};

/// Readers that stay for longer are the usual load, which should not pay for surplus nodes.
const MAX_STAY: Duration = Duration::from_secs(2 * 3_600);

#[derive(Debug, Clone, Copy)]
pub(super) struct Crowd {
    /// The number of readers at the launch.
    readers: f64,
    launched: Mono,
    /// When there were last at least as many readers.
    seen: Mono,
}

impl Crowd {
    /// Returns `None` unless `reason` is a forecast of more readers.
    pub(super) fn from_launch(now: Mono, reason: &Reason) -> Option<Self> {
        match *reason {
            Reason::LoadWants {
                metric: Metric::Readers,
                load,
                growth_per_s,
                ..
            } if growth_per_s > 0.0 => Some(Self {
                readers: load,
                launched: now,
                seen: now,
            }),
            _ => None,
        }
    }

    /// Follows the number of readers. A dip that is shorter than `window` does not count.
    pub(super) fn has_ended(&mut self, now: Mono, readers: f64, window: Duration) -> bool {
        if readers >= self.readers {
            self.seen = now;
        }
        now.since(self.seen) > window || now.since(self.launched) >= MAX_STAY
    }

    pub(super) fn reason(&self, now: Mono) -> Reason {
        Reason::CrowdStays {
            readers: self.readers,
            remaining: MAX_STAY.saturating_sub(now.since(self.launched)),
        }
    }
}
