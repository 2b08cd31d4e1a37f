//! `mtxfleet node-relay` is the relay process of a distribution node. The agent normally starts it
//! through [`settings`].

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

use super::process::{init_logging, stop_signal};
use crate::adapter::cgroup::Cgroup;
use crate::adapter::clock::Clock;
use crate::adapter::resolver::relay::{self, Launch, Lifetime, RelaySettings};
use crate::config::{Config, Log, LogFormat};

/// The executable of this process, even if the file has been replaced or removed since.
const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// The agent starts this process automatically. Run it yourself only in a container next to the
/// agent's, so that viewers stay connected when the agent's container restarts. Both need the same
/// user, network and state directory.
#[derive(Debug, clap::Args)]
pub struct NodeRelay {
    /// The agent's `node.state_dir`.
    #[arg(long, default_value = "/var/lib/mtxfleet")]
    state_dir: PathBuf,
    /// The log level, as in `log.level`.
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Log in JSON.
    #[arg(long)]
    log_json: bool,
    /// Exit when the agent is down and MediaMTX reads no stream.
    #[arg(long, hide = true)]
    started_by_agent: bool,
}

impl NodeRelay {
    pub async fn run(self) -> anyhow::Result<()> {
        // Handle SIGHUP so that it does not stop the relay. It is meant for the agent, or comes
        // from a terminal that was closed.
        let _hangup = signal(SignalKind::hangup())?;
        let stop = stop_signal()?;

        // Name the process, because `top` would otherwise show it as "exe".
        _ = rustix::thread::set_name(c"mtxfleet-relay");
        let format = if self.log_json {
            LogFormat::Json
        } else {
            LogFormat::Text
        };
        _ = init_logging(&Log {
            level: self.log_level,
            format,
        });
        mtxfleet_rtsp::threads::start(None).context("cannot start the media threads")?;

        let lifetime = if self.started_by_agent {
            Lifetime::WhileNeeded
        } else {
            Lifetime::Service
        };
        let dir = self.state_dir.join(SUBDIRECTORY);
        tracing::info!(pid = std::process::id(), "relay started");

        tokio::select! {
            ended = relay::run(&dir, executable_id(), lifetime) => {
                ended.with_context(|| format!("cannot create the relay's socket in {}", dir.display()))?;
            }
            () = report_usage(&self.state_dir), if lifetime == Lifetime::Service => {}
            () = stop => {}
        }
        tracing::info!(pid = std::process::id(), "relay stopped");
        Ok(())
    }
}

/// The directory of the relays' sockets, within the state directory.
const SUBDIRECTORY: &str = "relay";

/// The file in the state directory through which a relay in its own container reports its CPU and
/// memory usage.
pub(super) const USAGE_FILE: &str = "relay-usage.json";
const USAGE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports this container's usage to the agent, and never returns.
async fn report_usage(state_dir: &Path) {
    let clock = Clock::start();
    let mut cgroup = Cgroup::current();
    loop {
        let usage = cgroup.sample(clock.mono());
        let file = state_dir.join(USAGE_FILE);
        // If the write fails, the agent measures only the other containers.
        _ = tokio::task::spawn_blocking(move || usage.write(&file, Clock::wall())).await;
        tokio::time::sleep(USAGE_INTERVAL).await;
    }
}

fn executable_id() -> String {
    mtxfleet_proxy::process::RtspSettings::executable_id().unwrap_or_default()
}

/// Returns how the agent finds and starts its relay.
pub(super) fn settings(config: &Config) -> RelaySettings {
    let state_dir = config.node.state_dir.clone();
    let log = config.log.clone();
    let launch: Launch = Box::new(move || {
        let mut command = tokio::process::Command::new(OWN_EXECUTABLE);
        command
            .arg0("mtxfleet")
            .args(["node-relay", "--started-by-agent", "--state-dir"])
            .arg(&state_dir);
        command
            .args(["--log-level", &log.level])
            .args((log.format == LogFormat::Json).then_some("--log-json"));

        // In its own process group, the relay does not receive the agent's Ctrl-C.
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        Box::pin(async move {
            match command.status().await {
                Ok(status) => format!("the relay process exited ({status})"),
                Err(error) => format!("cannot run the relay process: {error}"),
            }
        })
    });

    RelaySettings {
        dir: config.node.state_dir.join(SUBDIRECTORY),
        program: executable_id(),
        launch,
    }
}
