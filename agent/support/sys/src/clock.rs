//! The only place where the agent reads a clock.
#![expect(
    clippy::disallowed_methods,
    reason = "this module is the agent's only source of time"
)]

use std::time::{Instant, SystemTime};

use mtxfleet_wire::{Mono, UnixMillis};

/// A monotonic clock that counts from its creation.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    started: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
        }
    }

    pub fn mono(&self) -> Mono {
        Mono(self.started.elapsed())
    }

    /// Returns the wall-clock time, or 0 if the system clock is before 1970.
    pub fn wall() -> UnixMillis {
        let since_epoch = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        UnixMillis(since_epoch.as_millis() as u64)
    }
}
