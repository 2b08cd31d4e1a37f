//! The directory in which each relay process has a Unix socket, `ID.sock`. The symlink `current`
//! points to the socket of the relay that takes over the connections of retired ones.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;

const SOCKET_SUFFIX: &str = ".sock";

#[derive(Debug)]
pub(super) struct Directory(File);

impl Directory {
    /// Creates the directory if necessary. It is private, because a relay receives the fleet's
    /// credentials.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => File::open(path).map(Self),
        }
    }

    /// Returns a short path to a file in this directory, through `/proc/self/fd`. The real path
    /// could exceed the 107-byte limit for Unix sockets.
    fn path(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.0.as_raw_fd()).into()
    }

    pub(super) fn socket(&self, id: &str) -> PathBuf {
        self.path(&format!("{id}{SOCKET_SUFFIX}"))
    }

    pub(super) fn current(&self) -> PathBuf {
        self.path("current")
    }

    /// Creates the listening Unix socket of the relay `id`.
    ///
    /// The socket gets its final name only once it is listening, so any socket that refuses
    /// connections can be removed as stale.
    pub(super) fn listen(&self, id: &str) -> io::Result<UnixListener> {
        let new = self.path(&format!("{id}.new"));
        let listener = UnixListener::bind(&new)?;
        std::fs::rename(new, self.socket(id)).map(|()| listener)
    }

    /// Deletes the socket file of the relay `id`. Returns true if the file no longer exists.
    pub(super) fn remove(&self, id: &str) -> bool {
        std::fs::remove_file(self.socket(id))
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Returns the IDs of all sockets.
    pub(super) fn list(&self) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(self.path(""))?
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        Ok(names
            .filter_map(|name| name.strip_suffix(SOCKET_SUFFIX).map(str::to_owned))
            .collect())
    }

    pub(super) fn set_current(&self, id: &str) -> io::Result<()> {
        let new = self.path("current.new");
        _ = std::fs::remove_file(&new);
        symlink(format!("{id}{SOCKET_SUFFIX}"), &new)?;
        std::fs::rename(new, self.current())
    }
}
