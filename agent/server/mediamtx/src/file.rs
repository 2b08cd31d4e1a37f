//! Manages MediaMTX's configuration file. A new file is first validated by a second MediaMTX
//! process, and then installed atomically.

mod cameras;
mod cleaner;
mod replace;
mod validate;

use std::time::Duration;

pub use cameras::remove_pulled_cameras;
pub use cleaner::{has_unwanted_cleaner, stop_unwanted_cleaner};
pub use replace::{SECRET_MODE, back_up, replace, replace_and_reload};
pub use validate::{Refusal, accepts, check_resources, redact_urls};

/// How long to wait after changing the file. MediaMTX starts reading 10 ms after a change and
/// ignores further changes for one second (`internal/confwatcher`, v1.20.1). A path added through
/// the API before the reload would be lost.
pub const RELOAD_COOLDOWN: Duration = Duration::from_millis(1200);
