//! Starts the HAProxy process, and talks to its runtime API and its master socket.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mtxfleet_proxy::process::check_ports_free;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::live::{self, Server};

/// The timeout for one command. HAProxy responds within a millisecond unless the machine is busy.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum time between attempts to start HAProxy.
const RESTART_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Program {
    binary: PathBuf,
    config: PathBuf,
    stats: PathBuf,
    master: PathBuf,
    /// The HAProxy process, or `None` if this program did not start it or has already logged its
    /// exit.
    child: Option<Child>,
    started: Option<Instant>,
}

/// The state of a running HAProxy.
#[derive(Debug)]
pub struct Running {
    /// The hash that identifies the settings with which HAProxy was started.
    pub description: String,
    /// Whether this HAProxy version positions servers in the consistent hash by a hash of their IDs
    /// (`Haproxy::hashes_ids`).
    pub hashes_ids: bool,
    pub servers: Vec<Server>,
    pid: String,
}

impl Running {
    /// Whether an update has replaced HAProxy's executable or one of its libraries.
    pub fn is_outdated(&self) -> bool {
        let executable = std::fs::read_link(format!("/proc/{}/exe", self.pid));
        let libraries = mtxfleet_sys::program::libraries(&self.pid);
        executable.iter().chain(&libraries).any(|it| !it.exists())
    }
}

impl Program {
    pub fn new(binary: &Path, dir: &Path) -> Self {
        let path = |name: &str| dir.join(name);
        let config = path("haproxy.cfg");
        let stats = path("stats.sock");
        let master = path("master.sock");
        Self {
            binary: binary.to_owned(),
            config,
            stats,
            master,
            child: None,
            started: None,
        }
    }

    /// Returns whether the configured HAProxy binary hashes server IDs for its consistent hash
    /// ([`Running::hashes_ids`]). Returns false if its version cannot be determined.
    pub fn hashes_ids(&self) -> bool {
        hashes_ids(version(&self.build_options()))
    }

    pub fn has_lua(&self) -> bool {
        self.build_options().contains("+LUA")
    }

    fn build_options(&self) -> String {
        let output = std::process::Command::new(&self.binary)
            .arg("-vv")
            .stdin(Stdio::null())
            .output();
        output
            .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
            .unwrap_or_default()
    }

    /// Queries the running HAProxy. Returns `None` if it is not running.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
    pub async fn poll(&self) -> io::Result<Option<Running>> {
        let info = match query(&self.stats, "show info").await {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) =>
            {
                return Ok(None);
            }
            answer => answer?,
        };
        let field = |key: &str| {
            info.lines()
                .find_map(|line| line.strip_prefix(key))
                .unwrap_or_default()
                .trim()
        };
        let servers = live::servers(&query(&self.stats, "show servers state").await?);
        let description = field("description: ").to_owned();
        let hashes_ids = hashes_ids(field("Version: "));

        Ok(Some(Running {
            description,
            hashes_ids,
            servers,
            pid: field("Pid: ").to_owned(),
        }))
    }

    /// Starts HAProxy, unless the process started earlier is still running. HAProxy outlives this
    /// program. `binds` are the addresses that it will listen on.
    ///
    /// # Errors
    /// Fails if the binary cannot be run, or with [`io::ErrorKind::AddrInUse`] if another process
    /// listens on one of the addresses.
    pub fn start(&mut self, binds: impl IntoIterator<Item = SocketAddr>) -> io::Result<()> {
        if let Some(child) = &mut self.child {
            let Some(status) = child.try_wait()? else {
                return Ok(());
            };
            if self
                .started
                .is_some_and(|started| started.elapsed() < RESTART_DELAY)
            {
                return Ok(());
            }

            // HAProxy exits successfully when a drain stops it.
            if !status.success() {
                tracing::error!(%status, "HAProxy exited; see its last log lines for the reason");
            }
            self.child = None;
        }

        check_ports_free(binds)?;
        let mut command = Command::new(&self.binary);
        command
            .arg("-W")
            .arg("-S")
            .arg(&self.master)
            .arg("-f")
            .arg(&self.config)
            .stdin(Stdio::null());

        // Use a separate process group, so that Ctrl-C stops only this program.
        command.process_group(0);
        let named = |error: io::Error| {
            let program = self.binary.display();
            io::Error::new(
                error.kind(),
                format!(
                    "cannot start {program}: {error}; install HAProxy, or set its path with \
                     --haproxy"
                ),
            )
        };

        self.child = Some(command.spawn().map_err(named)?);
        self.started = Some(Instant::now());
        tracing::info!(config = %self.config.display(), "started HAProxy");
        Ok(())
    }

    /// Reloads HAProxy. A new worker takes over the listeners, and the old worker keeps its
    /// connections until they close.
    ///
    /// # Errors
    /// Fails if the master process does not respond.
    pub async fn reload(&self) -> io::Result<()> {
        query(&self.master, "reload").await.map(drop)
    }

    /// Sends one command to the runtime API and returns the response.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond.
    pub async fn send(&self, command: &str) -> io::Result<String> {
        query(&self.stats, command)
            .await
            .map(|answer| answer.trim().to_owned())
    }
}

/// Returns the output of `haproxy -v`, starting at the version number.
fn version(text: &str) -> &str {
    text.split_once("version ")
        .map_or("", |(_, version)| version)
}

/// Whether an HAProxy version such as `3.0.11-1+deb13u1` positions servers in its consistent hash
/// by a hash of their IDs.
fn hashes_ids(version: &str) -> bool {
    let mut numbers = version
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse().ok());
    let branch = (numbers.next(), numbers.next());
    let patch = numbers.next().unwrap_or(0);
    let fixed_in = [
        ((Some(3), Some(0)), 13),
        ((Some(3), Some(1)), 10),
        ((Some(3), Some(2)), 7),
    ];
    fixed_in
        .iter()
        .any(|(affected, since)| branch == *affected && patch < *since)
}

async fn query(socket: &Path, command: &str) -> io::Result<String> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{command}\n").as_bytes()).await?;
        // The master socket keeps reading until the write side is closed.
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_hash_ids_are_known() {
        let hash = ["3.0.0", "3.0.11-1+deb13u1", "3.1.9", "3.2.6-1ubuntu1"];
        let do_not = [
            "2.6.12-1+deb12u4",
            "2.8.16",
            "3.0.13",
            "3.2.15",
            "3.3.0",
            "3.4.0",
            "",
        ];
        assert_eq!(hash.map(hashes_ids), [true; 4]);
        assert_eq!(do_not.map(hashes_ids), [false; 7]);
    }

    #[test]
    fn version_is_parsed_from_the_command_output() {
        let output = "HAProxy version 3.0.0-5590ada47 2024/05/29 - https://haproxy.org/\nStatus: \
             long-term supported branch\n";
        assert!(hashes_ids(version(output)));
        assert!(!hashes_ids(version("haproxy: not found")));
    }

    #[tokio::test]
    async fn ctrl_c_in_a_terminal_does_not_reach_haproxy() {
        let mut program = Program::new(Path::new("true"), Path::new("/nowhere"));
        program.start([]).unwrap();
        let pid = program
            .child
            .as_ref()
            .and_then(Child::id)
            .unwrap()
            .to_string();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let (_, state_parent_group) = stat.rsplit_once(") ").unwrap();
        assert_eq!(state_parent_group.split(' ').nth(2), Some(&*pid));
    }

    #[tokio::test]
    async fn exit_is_logged_once_even_if_the_restart_fails() {
        let mut program = Program::new(Path::new("true"), Path::new("/nowhere"));
        program.start([]).unwrap();
        program.child.as_mut().unwrap().wait().await.unwrap();
        // Pretend that the restart delay has passed.
        program.started = None;
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let failed = program.start([other.local_addr().unwrap()]).unwrap_err();
        assert_eq!(failed.kind(), io::ErrorKind::AddrInUse);
        assert!(program.child.is_none());
    }
}
