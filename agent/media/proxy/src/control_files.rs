//! The files in the balancer's directory through which its processes coordinate. These are
//! `mtxfleet balancer` (the supervisor), the current proxy process, and any retired proxy processes
//! that still have clients.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use mtxfleet_sys::reserved_file;
use serde::{Deserialize, Serialize};

const DRAIN_FILE: &str = "drain.json";
const ANNOUNCEMENT_FILE: &str = "drain-announced";

/// The balancer is out of service for as long as this file exists, also across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainFile {
    pub reason: String,
    /// The time limit for the drain. Each process counts it from the moment at which it reads this
    /// value.
    pub within: Option<Duration>,
    /// Whether the drain lasts only until `mtxfleet balancer` starts again, which then removes the
    /// drain file. Set by `--drain-on-stop`.
    pub until_restart: bool,
    /// Whether only the floating address should leave, and only if connections can follow it. The
    /// proxy then removes the drain file.
    pub only_address: bool,
}

impl DrainFile {
    /// Reads the drain file, or returns `None` if it does not exist. A damaged file still means
    /// that the balancer is drained.
    pub fn read(dir: &Path) -> Option<Self> {
        let path = dir.join(DRAIN_FILE);
        let parse = || serde_json::from_slice(&std::fs::read(&path).ok()?).ok();
        parse().or_else(|| path.exists().then(Self::default))
    }

    /// Sets disk space aside, so that a full disk cannot prevent the next drain.
    pub(crate) fn reserve(dir: &Path) {
        reserved_file::reserve(&dir.join(DRAIN_FILE));
    }

    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        reserved_file::write(&dir.join(DRAIN_FILE), &serde_json::to_vec(self)?)
    }

    /// # Errors
    /// Fails if the file exists and cannot be removed.
    pub fn remove(dir: &Path) -> io::Result<()> {
        match std::fs::remove_file(dir.join(DRAIN_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Whether the balancer's drain was in its first step when a proxy process last recorded it. In
/// that step, the readiness check fails but the ports are still open.
pub(crate) fn is_announcing(dir: &Path) -> bool {
    dir.join(ANNOUNCEMENT_FILE).exists()
}

/// Records whether the balancer's drain is in its first step, with the ports still open.
///
/// Errors are ignored, because they only affect the step in which a new process resumes the drain.
pub(crate) fn set_announcing(dir: &Path, is_announcing: bool) {
    let path = dir.join(ANNOUNCEMENT_FILE);
    _ = if is_announcing {
        std::fs::write(path, [])
    } else {
        std::fs::remove_file(path)
    };
}

/// Contains 1 while the balancer is drained. keepalived watches this file, and releases the
/// floating address without waiting for its health check.
pub const DRAINED_FILE: &str = "drained";

/// Updates [`DRAINED_FILE`]. Errors are ignored, because the health check fails soon afterwards.
pub(crate) fn set_drained(dir: &Path, is_drained: bool) {
    set_flag(&dir.join(DRAINED_FILE), is_drained);
}

/// Contains 1 while the clients of the floating address are on this balancer or are moving to it.
/// keepalived then raises its priority, so that this machine takes or keeps the address.
pub const PREFERRED_FILE: &str = "preferred";

/// Errors are ignored, because the relocation then reports that the address did not arrive.
pub(crate) fn set_preferred(dir: &Path, is_preferred: bool) {
    set_flag(&dir.join(PREFERRED_FILE), is_preferred);
}

fn set_flag(path: &Path, is_set: bool) {
    _ = reserved_file::overwrite(path, if is_set { b"1\n" } else { b"0\n" });
}

const FAULTS_FILE: &str = "faults";
/// The file stays valid while the supervisor restarts, and expires if it has stopped.
const FAULTS_EXPIRE_AFTER: Duration = Duration::from_secs(10);

/// Passes the faults that the supervisor sees to the proxy process, which reports them to the fleet.
/// Errors are ignored, because the next poll writes them again.
pub fn set_faults(dir: &Path, faults: &[String]) {
    let path = dir.join(FAULTS_FILE);
    let new = path.with_extension("new");
    _ = if faults.is_empty() {
        std::fs::remove_file(path)
    } else {
        std::fs::write(&new, faults.join("\n")).and_then(|()| std::fs::rename(new, path))
    };
}

pub(crate) fn faults(dir: &Path) -> Option<Vec<String>> {
    let path = dir.join(FAULTS_FILE);
    let age = path.metadata().ok()?.modified().ok()?.elapsed().ok()?;
    let text = std::fs::read_to_string(path).ok()?;
    (age < FAULTS_EXPIRE_AFTER).then(|| text.lines().map(str::to_owned).collect())
}

/// A kind of balancer process. Each process shows that it is running by holding a shared file lock
/// for its kind. The kernel releases the lock however the process ends.
#[derive(Debug, Clone, Copy)]
pub enum Presence {
    Supervisor,
    Proxy,
    /// A proxy process that a newer process has replaced, but that still has clients.
    RetiredProxy,
}

impl Presence {
    /// Takes the lock that shows that a process of this kind is running. The lock is held until the
    /// returned file is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the lock file cannot be created.
    pub fn announce(self, dir: &Path) -> io::Result<File> {
        let file = self.open(dir)?;
        file.lock_shared()?;
        Ok(file)
    }

    pub fn is_running(self, dir: &Path) -> bool {
        self.open(dir)
            .is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    fn open(self, dir: &Path) -> io::Result<File> {
        let name = match self {
            Self::Supervisor => "supervisor.lock",
            Self::Proxy => "proxy.lock",
            Self::RetiredProxy => "retired.lock",
        };
        File::options()
            .create(true)
            .append(true)
            .read(true)
            .open(dir.join(name))
    }
}
