//! `mtxfleet node-relay` is the relay process of a distribution node. The agent normally starts it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_config::{Log, LogFormat};
use mtxfleet_daemon::adapter::cgroup::Cgroup;
use mtxfleet_daemon::adapter::relay_process::{SUBDIRECTORY, USAGE_FILE, executable_id};
use mtxfleet_daemon::process::{init_logging, stop_signal};
use mtxfleet_daemon::stop_order::after_drain;
use mtxfleet_resolver::relay;
use mtxfleet_resolver::relay::Lifetime;
use mtxfleet_sys::clock::Clock;
use tokio::signal::unix::{SignalKind, signal};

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
        mtxfleet_connections::threads::start(None).context("cannot start the media threads")?;

        let lifetime = if self.started_by_agent {
            Lifetime::WhileNeeded
        } else {
            Lifetime::Service
        };
        let dir = self.state_dir.join(SUBDIRECTORY);
        tracing::info!(pid = std::process::id(), "relay started");

        let stop = async {
            match lifetime {
                Lifetime::Service => after_drain(stop, &self.state_dir).await,
                Lifetime::WhileNeeded => stop.await,
            }
        };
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
