//! HAProxy itself: its process, its runtime API and its master's.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mtxfleet_proxy::process::all_free;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::live::{self, Server};

/// It answers in a millisecond unless the machine is busy.
const TIMEOUT: Duration = Duration::from_secs(2);

/// One that cannot start is started again after this.
const START_AGAIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Program {
    binary: PathBuf,
    config: PathBuf,
    stats: PathBuf,
    master: PathBuf,
    /// `None`: it was started by somebody else, or before this program, or its end was told.
    child: Option<Child>,
    started: Option<Instant>,
}

/// How it runs now.
#[derive(Debug)]
pub struct Running {
    /// Of the settings that it was started with.
    pub description: String,
    /// It places servers by a hash of their ids (`Haproxy::hashes_ids`).
    pub hashes_ids: bool,
    pub servers: Vec<Server>,
}

impl Program {
    pub fn new(binary: &Path, dir: &Path) -> Self {
        let path = |name: &str| dir.join(name);
        let (config, stats, master) = (path("haproxy.cfg"), path("stats.sock"), path("master.sock"));
        Self { binary: binary.to_owned(), config, stats, master, child: None, started: None }
    }

    /// As [`Running::hashes_ids`], of the one that would be started; `false` when it does not say its version.
    pub fn hashes_ids(&self) -> bool {
        let said = std::process::Command::new(&self.binary).arg("-v").stdin(Stdio::null()).output();
        let said = said.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        hashes_ids(version(&said))
    }

    /// `None` when it does not run.
    ///
    /// # Errors
    /// It runs and does not answer.
    pub async fn look(&self) -> io::Result<Option<Running>> {
        let info = match ask(&self.stats, "show info").await {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            answer => answer?,
        };
        let says = |key: &str| info.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim();
        let servers = live::servers(&ask(&self.stats, "show servers state").await?);
        let (description, hashes_ids) = (says("description: ").to_owned(), hashes_ids(says("Version: ")));
        Ok(Some(Running { description, hashes_ids, servers }))
    }

    /// Starts it, unless that was done and it has not ended yet. It outlives this program. `binds`: where it will listen.
    ///
    /// # Errors
    /// When there is no such program, or another one listens there ([`io::ErrorKind::AddrInUse`]).
    pub fn start(&mut self, binds: impl IntoIterator<Item = SocketAddr>) -> io::Result<()> {
        if let Some(child) = &mut self.child {
            let Some(status) = child.try_wait()? else { return Ok(()) };
            if self.started.is_some_and(|started| started.elapsed() < START_AGAIN) {
                return Ok(());
            }
            tracing::error!(%status, "HAProxy has ended; its last lines say why");
            self.child = None;
        }
        all_free(binds)?;
        let mut command = Command::new(&self.binary);
        command.arg("-W").arg("-S").arg(&self.master).arg("-f").arg(&self.config).stdin(Stdio::null());
        // Ctrl-C ends this program alone.
        command.process_group(0);
        let named = |error: io::Error| {
            let program = self.binary.display();
            io::Error::new(
                error.kind(),
                format!("{program} does not start: {error}; install HAProxy, or give --haproxy"),
            )
        };
        self.child = Some(command.spawn().map_err(named)?);
        self.started = Some(Instant::now());
        tracing::info!(config = %self.config.display(), "HAProxy is started");
        Ok(())
    }

    /// Another worker takes over the listeners; the one before keeps its connections until they end.
    ///
    /// # Errors
    /// When the master does not answer.
    pub async fn reload(&self) -> io::Result<()> {
        ask(&self.master, "reload").await.map(drop)
    }

    /// One command for the runtime API, and what it says.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn tell(&self, command: &str) -> io::Result<String> {
        ask(&self.stats, command).await.map(|answer| answer.trim().to_owned())
    }
}

/// What `haproxy -v` says, from the version on.
fn version(said: &str) -> &str {
    said.split_once("version ").map_or("", |(_, version)| version)
}

/// Such as `3.0.11-1+deb13u1`.
fn hashes_ids(version: &str) -> bool {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse().ok());
    let (branch, patch) = ((numbers.next(), numbers.next()), numbers.next().unwrap_or(0));
    let mended = [((Some(3), Some(0)), 13), ((Some(3), Some(1)), 10), ((Some(3), Some(2)), 7)];
    mended.iter().any(|(affected, since)| branch == *affected && patch < *since)
}

async fn ask(socket: &Path, command: &str) -> io::Result<String> {
    let asking = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{command}\n").as_bytes()).await?;
        // The master goes on reading until then.
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    };
    tokio::time::timeout(TIMEOUT, asking).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_hash_ids_are_known() {
        let hash = ["3.0.0", "3.0.11-1+deb13u1", "3.1.9", "3.2.6-1ubuntu1"];
        let do_not = ["2.6.12-1+deb12u4", "2.8.16", "3.0.13", "3.2.15", "3.3.0", "3.4.0", ""];
        assert_eq!(hash.map(hashes_ids), [true; 4]);
        assert_eq!(do_not.map(hashes_ids), [false; 7]);
    }

    #[test]
    fn one_that_is_not_started_yet_says_its_version() {
        let says =
            "HAProxy version 3.0.0-5590ada47 2024/05/29 - https://haproxy.org/\nStatus: long-term supported branch\n";
        assert!(hashes_ids(version(says)));
        assert!(!hashes_ids(version("haproxy: not found")));
    }

    #[tokio::test]
    async fn ctrl_c_in_a_terminal_does_not_reach_haproxy() {
        let mut program = Program::new(Path::new("true"), Path::new("/nowhere"));
        program.start([]).unwrap();
        let pid = program.child.as_ref().and_then(Child::id).unwrap().to_string();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let (_, state_parent_group) = stat.rsplit_once(") ").unwrap();
        assert_eq!(state_parent_group.split(' ').nth(2), Some(&*pid));
    }

    #[tokio::test]
    async fn an_end_is_told_once_though_the_next_start_fails() {
        let mut program = Program::new(Path::new("true"), Path::new("/nowhere"));
        program.start([]).unwrap();
        program.child.as_mut().unwrap().wait().await.unwrap();
        // Long ago.
        program.started = None;
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let failed = program.start([other.local_addr().unwrap()]).unwrap_err();
        assert_eq!(failed.kind(), io::ErrorKind::AddrInUse);
        assert!(program.child.is_none());
    }
}
