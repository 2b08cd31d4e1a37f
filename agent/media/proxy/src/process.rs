//! Controls the RTSP proxy process from `mtxfleet balancer`. It starts the process, checks that it
//! is running, and replaces it when its settings or the executable change.

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mtxfleet_wire::BalancerUrls;
use mtxfleet_wire::fnv1a;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::control_files::{DrainFile, Presence};
use crate::drain::{DrainSettings, haproxy};
use crate::handover;

/// How long to wait for a new process to come up before starting another.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// The time that the balancer's processes need to exit once it is drained.
const EXIT_TIME: Duration = Duration::from_secs(3);

/// The kind of client that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenerKind {
    Cameras,
    Viewers,
    CamerasAndViewers,
    RtmpCameras,
    RtmpCamerasAndViewers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    pub address: SocketAddr,
    #[serde(rename = "who")]
    pub kind: ListenerKind,
    pub tls: bool,
}

/// Which ports the balancer has, including those of HAProxy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    pub for_cameras: bool,
    pub for_viewers: bool,
    pub in_haproxy: bool,
}

/// The settings of the proxy process, which it reads as JSON from standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RtspSettings {
    /// The balancer's name. It is the prefix of the worker names under which the proxy reads
    /// streams.
    pub name: String,
    pub agents: Vec<String>,
    pub token: Option<String>,
    /// The file with the worker token. The proxy needs it to fetch, from recordings, the frames
    /// lost when a node fails.
    pub worker_token_file: Option<PathBuf>,
    pub binds: Vec<Bind>,
    pub certificate: Option<String>,
    pub send_proxy: bool,
    /// Whether viewers' streams are read from distribution nodes instead of from their owners.
    pub read_from_distribution: bool,
    /// The RTMP port of every ingestion node.
    pub rtmp_port: u16,
    pub distribution_rtmp_port: u16,
    pub urls: BalancerUrls,
    /// Describes each port for clients.
    pub offers: Vec<String>,
    /// The RTP port for RTSP clients that use UDP.
    pub udp_port: Option<u16>,
    pub srt: Option<crate::srt::SrtPorts>,
    pub max_connections: Option<u32>,
    /// The address on which to serve Prometheus metrics.
    pub metrics: Option<SocketAddr>,
    /// The address on which to serve `/readyz` and `/livez`.
    pub health: Option<SocketAddr>,
    pub ports: Ports,
    /// The addresses on which HAProxy listens.
    pub haproxy_binds: Vec<SocketAddr>,
    pub drain: DrainSettings,
    pub relocation: Option<crate::relocation::RelocationSettings>,
    /// The number of media threads. The default is one per core.
    pub threads: Option<NonZeroUsize>,
    /// Identifies the executable, so that an upgrade changes the settings and triggers a handover.
    pub program: String,
}

impl RtspSettings {
    /// Identifies the running executable and its libraries, so that an update of either is noticed.
    /// This works even after the executable has been replaced on disk.
    pub fn executable_id() -> io::Result<String> {
        let file = std::fs::metadata("/proc/self/exe")?;
        let libraries = mtxfleet_sys::program::libraries("self");
        let times = libraries
            .iter()
            .filter_map(|library| Some(library.metadata().ok()?.ctime()));
        Ok(format!(
            "{}-{}-{}",
            file.ino(),
            file.len(),
            times.fold(file.mtime(), i64::wrapping_add)
        ))
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.binds
            .iter()
            .map(|bind| bind.address)
            .chain(self.health)
            .chain(self.relocation.as_ref().map(|relocation| relocation.bind))
    }

    pub(super) fn client_ports(&self) -> Vec<u16> {
        let own = self.binds.iter().map(|bind| &bind.address);
        own.chain(&self.haproxy_binds)
            .map(SocketAddr::port)
            .collect()
    }

    pub(super) fn identity(&self) -> io::Result<String> {
        Ok(format!(
            "{:016x}",
            fnv1a(serde_json::to_string(self)?.as_bytes())
        ))
    }
}

#[derive(Debug)]
pub struct Process {
    program: PathBuf,
    dir: PathBuf,
    settings: RtspSettings,
    child: Option<Child>,
    started: Option<Instant>,
    /// Whether the process has been seen running with these settings.
    has_run: bool,
}

impl Process {
    pub fn new(program: PathBuf, dir: &Path, settings: RtspSettings) -> Self {
        Self {
            program,
            dir: dir.to_owned(),
            settings,
            child: None,
            started: None,
            has_run: false,
        }
    }

    /// Ensures that a proxy process is running with the current settings.
    ///
    /// The process is needed even if there are no RTSP listen addresses, because it performs
    /// drains. It outlives its parent. Set `has_ports` if HAProxy may still hold the RTSP ports,
    /// which it does until it is reloaded.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started, or with [`io::ErrorKind::AddrInUse`] if another
    /// program listens on one of the addresses.
    pub async fn ensure_running(&mut self, has_ports: bool) -> io::Result<()> {
        let running = handover::running_identity(&self.dir).await?;
        if running.as_deref() == Some(&*self.settings.identity()?) {
            self.has_run = true;
            return Ok(());
        }

        if let Some(status) = self
            .child
            .as_mut()
            .map(Child::try_wait)
            .transpose()?
            .flatten()
        {
            tracing::error!(%status, "the RTSP proxy process exited, see its last log lines for the reason");
            self.child = None;
        }

        if self
            .started
            .is_some_and(|started| started.elapsed() < RESTART_DELAY)
        {
            return Ok(());
        }

        if running.is_none() && !has_ports {
            check_ports_free(self.settings.addresses())?;
        }
        self.start().await
    }

    pub const fn has_run(&self) -> bool {
        self.has_run
    }

    async fn start(&mut self) -> io::Result<()> {
        self.started = Some(Instant::now());
        let mut command = Command::new(&self.program);
        command
            .arg("balancer-rtsp")
            .arg("--dir")
            .arg(&self.dir)
            .stdin(Stdio::piped())
            .process_group(0);

        let mut child = command.spawn()?;
        if let Some(mut input) = child.stdin.take() {
            input
                .write_all(serde_json::to_string(&self.settings)?.as_bytes())
                .await?;
        }

        tracing::info!("started the RTSP proxy process");
        self.child = Some(child);
        Ok(())
    }
}

/// Finishes stopping `mtxfleet balancer`, which must already have released the file lock that shows
/// it as running ([`Presence`]).
///
/// If `drain_within` is set, this drains the balancer and waits for its processes to exit. Returns
/// whether they have exited.
///
/// # Errors
///
/// Fails if the drain cannot be stored in `dir`.
pub async fn finish_stop(dir: &Path, drain_within: Option<Duration>) -> io::Result<bool> {
    let earlier = DrainFile::read(dir);
    if let Some(limit) = drain_within {
        let reason = "the balancer is stopping".to_owned();
        let file = earlier.unwrap_or(DrainFile {
            reason,
            within: None,
            until_restart: true,
            only_address: false,
        });
        DrainFile {
            within: Some(limit - EXIT_TIME.min(limit / 4)),
            ..file
        }
        .write(dir)?;
    } else if earlier.is_none() {
        return Ok(false);
    }

    let exit = async {
        while Presence::Proxy.is_running(dir) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let has_exited = tokio::time::timeout(drain_within.unwrap_or(EXIT_TIME), exit)
        .await
        .is_ok();
    if has_exited {
        // Normally the proxy process has already stopped HAProxy. Terminate HAProxy here in case
        // the proxy process was not running.
        haproxy::terminate(dir).await;
    }

    Ok(has_exited)
}

/// Checks that nothing listens on these addresses.
///
/// HAProxy uses `SO_REUSEPORT` for seamless reloads, so it would silently share a port with an
/// unrelated HAProxy. The unrelated HAProxy would receive half of the clients and would ignore this
/// fleet's drains.
///
/// # Errors
///
/// Fails if one of the addresses is in use.
pub fn check_ports_free(binds: impl IntoIterator<Item = SocketAddr>) -> io::Result<()> {
    let taken = |bind: &SocketAddr| {
        std::net::TcpListener::bind(bind)
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    binds.into_iter().find(taken).map_or(Ok(()), |bind| {
        let why = format!(
            "{bind} is already in use. If it belongs to a `mtxfleet balancer` with a different \
             --dir, stop that balancer or use its --dir. If it belongs to MediaMTX on this \
             machine, choose another port"
        );
        Err(io::Error::new(io::ErrorKind::AddrInUse, why))
    })
}
