//! Manages MediaMTX's configuration file. A new file is first validated by a second MediaMTX process, and then
//! installed atomically.

mod replace;
mod trial;

use std::time::Duration;

pub use replace::{SECRET, keep_beside, replace, replace_anew};
pub use trial::{Refusal, accepts, finds_all, without_addresses};

/// How long to wait after changing the file. MediaMTX starts reading 10 ms after a change and ignores further changes
/// for one second (`internal/confwatcher`, v1.20.1). A path added through the API before the reload would be lost.
pub const HEARS_AGAIN: Duration = Duration::from_millis(1200);
