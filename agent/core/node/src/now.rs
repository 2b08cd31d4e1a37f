//! The time of an event.

use mtxfleet_wire::{Mono, UnixMillis};

/// The monotonic time and the wall-clock time at which an event arrived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Now {
    pub mono: Mono,
    pub wall: UnixMillis,
}
