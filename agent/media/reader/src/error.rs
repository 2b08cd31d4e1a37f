//! The errors that applications see.

use std::time::Duration;

use mtxfleet_wire::{InvalidCheckpoint, StreamName, WorkerId};

use crate::journal::JournalError;
use crate::leg_error::LegError;

/// The reason why a stream could not be opened or has ended. After an error,
/// [`crate::Stream::next`] returns `None`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid. No tasks were started.
    #[error("the stream's configuration is not valid:\n{0}")]
    Config(String),
    /// The HTTP client could not be created. No tasks were started.
    #[error("cannot create the HTTP client")]
    Http(#[source] reqwest::Error),
    #[error("the stream cannot be opened: {why}")]
    NotOpened { after: Duration, why: String },
    #[error(
        "the stream has been unavailable for {after:.1?}, longer than `give_up_after`. Last \
         error: {why}"
    )]
    Gone { after: Duration, why: String },
    /// The camera's tracks or codecs changed. Recreate your decoders and open the stream again.
    #[error("the camera's tracks have changed, so open the stream again ({0})")]
    TracksChanged(String),
    /// The checkpoint cannot be used, or another instance has taken it over. The stream did not
    /// open or has ended.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("the stream's task ended unexpectedly; this is a bug")]
    Task,
}

impl Error {
    pub(crate) fn open_refused(after: Duration, error: &LegError) -> Self {
        let why =
            format!("{error}; check the user and password, and that they may read this stream");
        Self::NotOpened { after, why }
    }

    pub(crate) fn open_timed_out(after: Duration, last_error: &str) -> Self {
        let why = format!(
            "it did not open in {after:.1?}; check that the camera is publishing and the stable \
             URL is correct. Last error: {last_error}"
        );
        Self::NotOpened { after, why }
    }
}

/// A checkpoint failure that prevents a stream from opening or ends it.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(
        "checkpoint {place} cannot be used: {why}. Nothing was changed. Repair it, or remove it \
         to start from the live stream"
    )]
    Invalid {
        place: String,
        #[source]
        why: InvalidCheckpoint,
    },
    #[error("the journal cannot be used")]
    Journal(#[from] JournalError),
    /// Another instance with the same worker name has claimed the checkpoint, so this instance can
    /// no longer write it.
    #[error(
        "another instance of worker {worker} has taken over {stream} (epoch {epoch}, this \
         instance had {own}); stopping"
    )]
    Superseded {
        worker: WorkerId,
        stream: StreamName,
        epoch: u64,
        own: u64,
    },
}
