//! Stores agent state as JSON files in `STATE_DIR`. Only the agent's account can read them, because
//! a camera's URL may contain a password.
//!
//! - `drain.json`: the drain in progress
//! - `terms.json`: the known election terms
//! - `controls.json`: pauses and this node's protection
//! - `paths.json`: the settings of paths that the agent deleted
//! - `balancers.json`: the load balancers that have seen this node in service
//! - `generation`: the gossip generation of the last start
//!
//! Each file has its own writer thread, which preserves the order of writes. A hung disk blocks the
//! event loop only once, for [`SAVE_TIMEOUT`]. A failed write is retried until it succeeds or a
//! newer one replaces it.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use mtxfleet_wire::UnixMillis;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::state_dir::{self, StateDir};

/// The longest that the event loop waits for a write. Writing and syncing a few kilobytes takes
/// milliseconds, and a slow disk must not make a drain miss its deadlines.
pub const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A file that either contains a `T` or does not exist.
#[derive(Debug)]
pub struct StateFile<T> {
    path: PathBuf,
    writer: mpsc::Sender<Job<T>>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// True while the writer is stuck on a write that has already timed out.
    behind: AtomicBool,
    /// True while the file lacks the newest state.
    unsaved: AtomicBool,
}

#[derive(Debug)]
struct Job<T> {
    saved: Option<T>,
    done: oneshot::Sender<io::Result<()>>,
}

/// The reason why saved state cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(
        "cannot use the state directory {dir}; create it and make it writable by the agent, or \
         change node.state_dir"
    )]
    Directory { dir: PathBuf, source: io::Error },
    #[error("cannot read {path}; the agent starts without this state")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is damaged; the agent starts without this state")]
    Damaged {
        path: PathBuf,
        source: serde_json::Error,
    },
}

impl<T: Serialize + DeserializeOwned + Send + 'static> StateFile<T> {
    /// Opens the state file `name` in `dir` and starts its writer thread.
    ///
    /// # Errors
    ///
    /// Returns [`StateError::Directory`] if the writer thread cannot be spawned.
    pub fn open(dir: &StateDir, name: &str) -> Result<Self, StateError> {
        let failed = |source| StateError::Directory {
            dir: dir.path.clone(),
            source,
        };
        let path = dir.path.join(name);
        let (writer, jobs) = mpsc::channel();
        let progress = Arc::<Progress>::default();
        let to = path.clone();
        let shared = Arc::clone(&progress);
        let thread = std::thread::Builder::new().name("state file".to_owned());
        thread
            .spawn(move || write_all(&to, &jobs, &shared))
            .map_err(failed)?;
        Ok(Self {
            path,
            writer,
            progress,
        })
    }

    /// Reads the saved state. Returns `None` if the file does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`StateError::Read`] or [`StateError::Damaged`]. The file is left in place for
    /// inspection.
    pub fn load(&self) -> Result<Option<T>, StateError> {
        let content = match std::fs::read(&self.path) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => {
                return Err(StateError::Read {
                    path: self.path.clone(),
                    source,
                });
            }
        };
        let damaged = |source| StateError::Damaged {
            path: self.path.clone(),
            source,
        };

        state_dir::state(&content).map(Some).map_err(damaged)
    }

    /// Writes the state atomically and syncs it to disk. `None` removes the file.
    ///
    /// # Errors
    /// Returns the file system's error, or `TimedOut` after [`SAVE_TIMEOUT`]. The file then keeps
    /// its old contents, and the writer keeps retrying.
    pub async fn save(&self, saved: Option<T>) -> io::Result<()> {
        let ended = || io::Error::other("the state file's writer thread has stopped");
        let late = || io::Error::new(io::ErrorKind::TimedOut, "the write to disk timed out");
        let (done, written) = oneshot::channel();
        self.progress.unsaved.store(true, Ordering::Relaxed);
        self.writer.send(Job { saved, done }).map_err(|_| ended())?;

        if self.progress.behind.load(Ordering::Relaxed) {
            return Err(late());
        }
        match tokio::time::timeout(SAVE_TIMEOUT, written).await {
            Ok(result) => result.map_err(|_| ended())?,
            Err(_) => {
                self.progress.behind.store(true, Ordering::Relaxed);
                Err(late())
            }
        }
    }

    /// Whether the last [`Self::save`] has not reached the disk yet.
    #[must_use]
    pub fn is_unsaved(&self) -> bool {
        self.progress.unsaved.load(Ordering::Relaxed)
    }
}

/// The environment variable that passes the gossip generation to an agent that [restarts
/// itself](restart_process). The generation is a number that must grow with every start.
const LAST_START: &str = "MTXFLEET_LAST_START";

/// Re-executes this program in the current process, and returns only on failure. The new agent uses
/// a gossip generation (start number) greater than `last`.
pub fn restart_process(last: u64) -> io::Error {
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_else(|| "mtxfleet".into());
    std::process::Command::new(program)
        .args(arguments)
        .env(LAST_START, last.to_string())
        .exec()
}

/// Returns the gossip generation for this start of the agent, and saves it in
/// `STATE_DIR/generation`.
///
/// The generation is `now`, or one more than the last generation if the clock was set back. It must
/// increase, because peers reject a generation that is older than one they have seen.
pub fn next_generation(dir: &StateDir, now: UnixMillis) -> UnixMillis {
    let path = dir.path.join("generation");
    let on_disk = std::fs::read(&path)
        .ok()
        .and_then(|content| state_dir::state::<u64>(&content).ok());
    let last = on_disk.max(
        std::env::var(LAST_START)
            .ok()
            .and_then(|last| last.parse().ok()),
    );
    let next = last.map_or(now.0, |last| now.0.max(last.saturating_add(1)));
    if next != now.0 {
        tracing::warn!(
            last,
            now = now.0,
            "the system clock was set back since the last start; check it"
        );
    }

    if let Err(error) = write(&path, next.to_string().as_bytes()) {
        tracing::warn!(%error, "cannot save the gossip generation");
    }
    UnixMillis(next)
}

/// The writer thread. It runs until the [`StateFile`] is dropped.
fn write_all<T: Serialize>(path: &Path, jobs: &mpsc::Receiver<Job<T>>, progress: &Progress) {
    let mut unwritten: Option<Option<T>> = None;
    loop {
        let job = match unwritten {
            Some(_) => jobs.recv_timeout(RETRY_INTERVAL),
            None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match job {
            Ok(job) => {
                // If writes queued up while the disk hung, only the newest one matters. The callers
                // of the older writes have already timed out.
                let job = jobs.try_iter().last().unwrap_or(job);
                let result = put(path, job.saved.as_ref());
                unwritten = result.is_err().then_some(job.saved);
                progress.unsaved.store(result.is_err(), Ordering::Relaxed);
                progress.behind.store(false, Ordering::Relaxed);
                let _ = job.done.send(result);
            }
            Err(RecvTimeoutError::Timeout) => {
                unwritten = unwritten.filter(|saved| put(path, saved.as_ref()).is_err());
                progress
                    .unsaved
                    .store(unwritten.is_some(), Ordering::Relaxed);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn put<T: Serialize>(path: &Path, saved: Option<&T>) -> io::Result<()> {
    match saved {
        Some(saved) => write(path, &serde_json::to_vec(saved)?),
        None => match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        },
    }
}

pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;

    // Sync the directory, so that the rename is durable.
    path.parent()
        .map_or(Ok(()), |dir| std::fs::File::open(dir)?.sync_all())
}

#[cfg(test)]
mod tests {
    use mtxfleet_node::saved::Saved;

    use super::*;

    fn state_dir(path: &Path) -> StateDir {
        let writer = state_dir::Writer {
            node: mtxfleet_wire::NodeId::new("n").expect("valid"),
            instance: None,
        };
        StateDir::open(path, writer).expect("made")
    }

    fn open(path: &Path) -> StateFile<Saved> {
        StateFile::open(&state_dir(path), "drain.json").expect("made")
    }

    fn a_drain() -> Saved {
        let order = mtxfleet_drain::DrainSpec {
            drain: mtxfleet_wire::DrainId::new("d").expect("valid"),
            node: mtxfleet_wire::NodeId::new("n").expect("valid"),
            reason: String::new(),
            forced: false,
            keep: false,
            manual: true,
            ordered_by: None,
            plan: None,
        };
        let (drain, _) = mtxfleet_drain::Drain::begin(
            order,
            mtxfleet_drain::DrainSettings::default(),
            mtxfleet_wire::Mono::default(),
            UnixMillis(5),
        );

        Saved::Draining(Box::new(drain))
    }

    #[tokio::test]
    async fn hung_disk_blocks_only_the_first_save() {
        let dir = tempfile::tempdir().expect("temporary directory");
        // Opening a FIFO for writing blocks until it has a reader, which simulates a hung disk.
        let made = std::process::Command::new("mkfifo")
            .arg(dir.path().join("drain.new"))
            .status();
        assert!(made.expect("mkfifo").success());

        let file = open(dir.path());
        let began = tokio::time::Instant::now();
        let first = file.save(Some(a_drain())).await.expect_err("it hangs");
        assert_eq!(first.kind(), io::ErrorKind::TimedOut);

        for _ in 0..50 {
            assert!(file.save(Some(a_drain())).await.is_err());
        }
        assert!(
            began.elapsed() < SAVE_TIMEOUT * 10,
            "waited {:?}",
            began.elapsed()
        );
    }

    #[tokio::test]
    async fn failed_write_is_retried() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = open(dir.path());
        let in_the_way = dir.path().join("drain.new");
        std::fs::create_dir(&in_the_way).expect("made");
        file.save(Some(a_drain()))
            .await
            .expect_err("a directory blocks the temporary file");
        assert!(file.is_unsaved());
        std::fs::remove_dir(&in_the_way).expect("removed");

        let written = async {
            while file.is_unsaved() || file.load().expect("readable").is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(RETRY_INTERVAL * 10, written)
            .await
            .expect("tried again");
    }

    #[tokio::test]
    async fn generation_increases_when_the_clock_is_set_back() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let start = |now| next_generation(&state_dir(dir.path()), UnixMillis(now)).0;
        assert_eq!(
            [
                start(1_000),
                start(2_000),
                start(500),
                start(500),
                start(3_000)
            ],
            [1_000, 2_000, 2_001, 2_002, 3_000]
        );
    }

    #[tokio::test]
    async fn saved_state_loads_and_a_damaged_file_is_an_error() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = open(&dir.path().join("new"));
        assert!(
            file.load()
                .expect("a missing file is not an error")
                .is_none()
        );

        let saved = a_drain();
        file.save(Some(saved.clone())).await.expect("saved");
        assert_eq!(file.load().expect("readable"), Some(saved));

        std::fs::write(dir.path().join("new/drain.json"), b"{\"draining\":{").expect("written");
        assert!(matches!(file.load(), Err(StateError::Damaged { .. })));
        file.save(None).await.expect("removed");
        file.save(None)
            .await
            .expect("removing a missing file is not an error");
        assert!(file.load().expect("no file").is_none());
    }
}
