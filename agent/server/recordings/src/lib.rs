//! Lists, plays and expires recordings. The files that MediaMTX writes are the only source of
//! truth, and the index of them exists only in memory.
//!
//! ```text
//!  client --> any agent --+--> agent of each ingestion node --> segment files
//!                         +--> archive
//! ```
//!
//! | Job | Modules |
//! |---|---|
//! | This node's files | `disk`, `segments` (for workers), `playback_server` (if the agent cannot read them) |
//! | The whole fleet | `fleet`, `listing`, `archived`, `holders` (nodes and disks that are gone) |
//! | One MP4 from several sources | [`timeline`], `clips` |
//! | Deciding what may be deleted | `retention` |
//! | Deleting files and reporting problems | `keeper` |

mod archived;
mod clips;
mod disk;
mod fleet;
mod holders;
mod keeper;
pub mod lead_in;
mod listing;
mod playback;
mod playback_server;
mod query;
mod retention;
mod segments;
pub mod timeline;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::Credentials;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::StreamName;
use tokio::sync::Semaphore;
use url::Url;

pub use disk::Disk;
pub use fleet::{FetchError, Fleet, fetch};
pub use holders::Holders;
pub use keeper::{DiskState, Keeper, KeeperHandle};
pub use playback::Playback;
pub use query::{ListQuery, PLAYBACK_USAGE, PlaybackQuery};
pub use retention::confirmation::Confirmation;
pub use retention::store::prepare_directory;

/// The maximum number of concurrent playback responses per agent. Most are waiting for a worker to
/// read, and cost only a connection.
pub const MAX_CONCURRENT_PLAYBACKS: usize = 128;

/// The timeout for a list request, and for the response headers of a playback request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for fetching one node's list of recordings on behalf of a worker. The worker waits
/// only 5 s in total, so a slow node must not hold back the lists of the other nodes.
const WORKER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum gap between two chunks of a response body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The sources of recordings.
#[derive(Debug, Clone)]
pub struct PlaybackSettings {
    /// MediaMTX's playback server on this node; `None` on a distribution node.
    pub server: Option<Url>,
    /// The directory to which MediaMTX records. `None` if it is unknown or recording is off.
    pub disk: Option<Arc<Disk>>,
    pub holders: Holders,
    pub keeper: KeeperHandle,
    /// The object storage that keeps recordings beyond a node's lifetime, if configured.
    pub archive: Option<Archive>,
    /// The fleet's internal user, for the playback server.
    pub credentials: Credentials,
    /// The credentials for requests to other agents.
    pub agent_login: AgentCredentials,
    /// Counts the responses currently being served from this node's own recordings.
    pub fetched: Arc<AtomicU32>,
}

/// Fragmented MP4. An error means that the rest is missing.
pub type Media = BoxStream<'static, io::Result<Bytes>>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The recording is known not to exist.
    #[error("{0}")]
    NotFound(String),
    /// The recording may exist, but its source failed.
    #[error("{0}")]
    Failed(String),
    #[error("too many concurrent playback requests, try again later")]
    Busy,
}

impl Error {
    fn not_recorded(stream: &StreamName) -> Self {
        Self::NotFound(format!(
            "no matching recording of {stream} was found: GET /v1/recordings/{stream} lists the \
             available ones"
        ))
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Failed(format!("cannot read the recording: {error}"))
    }
}

#[derive(Debug)]
pub struct Recordings {
    settings: PlaybackSettings,
    http: reqwest::Client,
    playback_slots: Arc<Semaphore>,
    seams: clips::Seams,
}

impl Recordings {
    pub fn new(settings: PlaybackSettings) -> Self {
        // Building the client fails only without a TLS provider, and `main` installs one.
        let http = settings
            .agent_login
            .client()
            .connect_timeout(RESPONSE_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .build();
        Self {
            settings,
            http: http.unwrap_or_default(),
            playback_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_PLAYBACKS)),
            seams: clips::Seams::default(),
        }
    }

    pub const fn keeper(&self) -> &KeeperHandle {
        &self.settings.keeper
    }

    pub const fn holders(&self) -> &Holders {
        &self.settings.holders
    }
}

fn lock<T>(shared: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Runs file operations outside the agent's only runtime thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
