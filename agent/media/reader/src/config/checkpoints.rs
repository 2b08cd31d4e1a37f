//! The settings for checkpoints. [`crate::checkpoint`] reads and writes them.

use std::path::PathBuf;
use std::time::Duration;

/// Controls when frames count as processed and how often the checkpoint is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoints {
    /// If true, only [`crate::Frame::done`] marks a frame as processed. Otherwise, requesting the
    /// next item or closing the stream does.
    pub explicit: bool,
    /// Write the checkpoint after this many processed frames. Default: 25.
    pub every_frames: u64,
    /// Also write the checkpoint after this much time, if any frame was processed. Default: 1 s.
    pub every: Duration,
    /// The directory for the journal, which is one small file per worker and stream. With a
    /// journal, a worker can stop or restart during a Redis outage without losing its checkpoint.
    /// Default: none.
    pub journal: Option<PathBuf>,
}

impl Default for Checkpoints {
    fn default() -> Self {
        Self {
            explicit: false,
            every_frames: 25,
            every: Duration::from_secs(1),
            journal: None,
        }
    }
}

impl Checkpoints {
    /// Returns the default settings with `explicit` enabled, so that only [`crate::Frame::done`]
    /// marks a frame as processed.
    #[must_use]
    pub fn explicit() -> Self {
        Self {
            explicit: true,
            ..Self::default()
        }
    }
}
