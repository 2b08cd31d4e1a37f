//! MediaMTX's own file: another MediaMTX tries it, and it is replaced whole.

mod replace;
mod trial;

use std::time::Duration;

pub use replace::{SECRET, keep_beside, replace, replace_anew};
pub use trial::{Refusal, accepts, finds_all, without_addresses};

/// MediaMTX begins to read 10 ms after a change, and is deaf to others for a second (`internal/confwatcher`, v1.20.1). Until it has
/// read, no path may be added by its API: that would be forgotten.
pub const HEARS_AGAIN: Duration = Duration::from_millis(1200);
