//! The process as `mtxfleet balancer` sees it: started, looked at, and succeeded by another where its settings or its program changed.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mtxfleet_wire::fnv1a;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::succession;

/// One that does not come up is started again after this.
const START_AGAIN: Duration = Duration::from_secs(5);

/// Who comes to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Who {
    Cameras,
    Viewers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    pub address: SocketAddr,
    pub who: Who,
    pub tls: bool,
}

/// What the process is given on its standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RtspSettings {
    /// Of this balancer: its streams are read as worker `NAME.STREAM`.
    pub name: String,
    pub agents: Vec<String>,
    pub token: Option<String>,
    /// For recordings, from which frames come that were lost with a node.
    pub worker_token_file: Option<PathBuf>,
    pub binds: Vec<Bind>,
    pub certificate: Option<String>,
    pub send_proxy: bool,
    pub max_connections: Option<u32>,
    /// Where Prometheus finds its figures.
    pub metrics: Option<SocketAddr>,
    /// The program's file, as it was when this was made: another one's process is to take over.
    pub program: String,
}

impl RtspSettings {
    /// What tells this program's file from another, also where it was replaced since.
    pub fn this_program() -> io::Result<String> {
        let file = std::fs::metadata("/proc/self/exe")?;
        Ok(format!("{}-{}-{}", file.ino(), file.len(), file.mtime()))
    }

    pub(super) fn identity(&self) -> io::Result<String> {
        Ok(format!("{:016x}", fnv1a(serde_json::to_string(self)?.as_bytes())))
    }
}

#[derive(Debug)]
pub struct Process {
    program: PathBuf,
    dir: PathBuf,
    settings: RtspSettings,
    child: Option<Child>,
    started: Option<Instant>,
    /// It was seen at work.
    has_run: bool,
}

impl Process {
    pub fn new(program: PathBuf, dir: &Path, settings: RtspSettings) -> Self {
        Self { program, dir: dir.to_owned(), settings, child: None, started: None, has_run: false }
    }

    /// Sees to it that one runs with these settings, or that none takes anybody where there is nothing to listen at. It outlives this
    /// program. `has_ports`: HAProxy has its ports until it was reloaded.
    ///
    /// # Errors
    /// When it cannot be started, or somebody else listens there ([`io::ErrorKind::AddrInUse`]).
    pub async fn tend(&mut self, has_ports: bool) -> io::Result<()> {
        let running = succession::look(&self.dir).await?;
        if self.settings.binds.is_empty() {
            return if running.is_some() { succession::retire(&self.dir).await } else { Ok(()) };
        }
        if running.as_deref() == Some(&*self.settings.identity()?) {
            self.has_run = true;
            return Ok(());
        }
        if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
            tracing::error!(%status, "the process for RTSP has ended; its last lines say why");
            self.child = None;
        }
        if self.started.is_some_and(|started| started.elapsed() < START_AGAIN) {
            return Ok(());
        }
        if running.is_none() && !has_ports {
            all_free(self.settings.binds.iter().map(|bind| bind.address))?;
        }
        self.start().await
    }

    pub const fn has_run(&self) -> bool {
        self.has_run
    }

    async fn start(&mut self) -> io::Result<()> {
        self.started = Some(Instant::now());
        let mut command = Command::new(&self.program);
        command.arg("balancer-rtsp").arg("--dir").arg(&self.dir).stdin(Stdio::piped()).process_group(0);
        let mut child = command.spawn()?;
        if let Some(mut input) = child.stdin.take() {
            input.write_all(serde_json::to_string(&self.settings)?.as_bytes()).await?;
        }
        tracing::info!("a process for RTSP is started");
        self.child = Some(child);
        Ok(())
    }
}

/// HAProxy shares its ports with whatever HAProxy has them, so that a reload refuses nobody. With any other than its own it would get
/// half of the clients, and the other one's know nothing of this fleet's drains.
///
/// # Errors
/// When somebody listens at one of these addresses.
pub fn all_free(binds: impl IntoIterator<Item = SocketAddr>) -> io::Result<()> {
    let taken = |bind: &SocketAddr| {
        std::net::TcpListener::bind(bind).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    binds.into_iter().find(taken).map_or(Ok(()), |bind| {
        let why = format!(
            "{bind} is taken, perhaps by the HAProxy of a `mtxfleet balancer` with another --dir: end that one, or use its --dir; \
             on a node MediaMTX has it: choose another port"
        );
        Err(io::Error::new(io::ErrorKind::AddrInUse, why))
    })
}
