//! Moves the clients away before one of the machine's systemd units stops or restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use mtxfleet_daemon::account::CONFIG_DIR;
use mtxfleet_proxy::control_files::{DrainFile, Presence};
use mtxfleet_wire::{DrainCommand, NodeState, Role};
use tokio::time::{Instant, sleep, timeout};

use super::seconds;
use crate::command::api::{Api, POLL_INTERVAL, live_members};
use crate::command::drain::watch;
use crate::command::undrain::undrain_node;

const BALANCER_DIR: &str = "/var/lib/mtxfleet-lb";
/// A balancer that the same command has restarted passes its clients to a new process in this time.
const BALANCER_RESTART_TIME: Duration = Duration::from_secs(2);
const DRAIN_TIME: Duration = Duration::from_secs(30);
/// How long after its time limit a drain may take to report its end.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// The longest wait for another machine's restart.
const TURN_TIME: Duration = Duration::from_secs(30);
/// A node that has returned to service can take clients within this time.
const RETURN_TIME: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Other machines recognise a restart by this text.
const REASON: &str = "MediaMTX is being stopped";

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum Unit {
    Mediamtx,
    #[value(name = "mediamtx@distribution")]
    DistributionMediamtx,
    MtxfleetAddress,
}

impl Unit {
    /// Does nothing if the clients have nowhere to go.
    pub async fn before_stop(self) -> anyhow::Result<()> {
        let Some(marker) = self.marker() else {
            return hand_over_address().await;
        };

        let api = self.agent()?;
        // The agent itself restarts an unhealthy MediaMTX, which must not be delayed.
        let load = api.load().await?;
        if load.state != NodeState::Active || !load.is_healthy() {
            return Ok(());
        }

        // A configuration tool may restart MediaMTX on all machines at once. The last ingestion node
        // then waits until another has returned. If distribution nodes waited too, two machines
        // could wait for each other.
        let started = Instant::now();
        let mut deadline = started;
        while let Err(error) = drain(&api, &marker).await {
            if matches!(self, Self::Mediamtx) && is_another_restarting(&api).await {
                deadline = (Instant::now() + RETURN_TIME).min(started + TURN_TIME);
            }
            if Instant::now() >= deadline {
                eprintln!("The node is not drained: {error:#}");
                break;
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns to service what [`Self::before_stop`] drained, and retries until the node is running.
    pub async fn after_start(self) -> anyhow::Result<()> {
        let Some(marker) = self.marker().filter(|file| file.exists()) else {
            return Ok(());
        };
        let resume = async || {
            let api = self.agent()?;
            if api.load().await?.state != NodeState::Active {
                undrain_node(&api, false).await?;
            }
            anyhow::Ok(())
        };
        while resume().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(std::fs::remove_file(marker)?)
    }

    const fn subdirectory(self) -> &'static str {
        match self {
            Self::DistributionMediamtx => "distribution",
            Self::Mediamtx | Self::MtxfleetAddress => "",
        }
    }

    fn agent(self) -> anyhow::Result<Api> {
        Api::of_config(
            &Path::new(CONFIG_DIR)
                .join(self.subdirectory())
                .join("agent.toml"),
        )
    }

    /// This file exists while the unit's node is drained because the unit has stopped.
    fn marker(self) -> Option<PathBuf> {
        let has_node = !matches!(self, Self::MtxfleetAddress);
        has_node.then(|| {
            Path::new("/var/lib/mtxfleet")
                .join(self.subdirectory())
                .join("mediamtx-stopped")
        })
    }
}

async fn drain(api: &Api, marker: &Path) -> anyhow::Result<()> {
    let command = DrainCommand {
        keep: true,
        reason: REASON.to_owned(),
        within_seconds: Some(seconds(DRAIN_TIME)),
        ..DrainCommand::default()
    };
    let view = api.request_drain(&command).await?;
    let view = view.map_err(|refusal| anyhow!("{refusal}"))?;
    std::fs::write(marker, [])?;
    timeout(DRAIN_TIME + REPORT_TIME, watch(api, view, false)).await?
}

/// Whether [`Unit::before_stop`] has drained the node, so that [`Unit::after_start`] will return it.
pub(super) async fn is_drained_until_start(agent: &Api) -> bool {
    let record = agent.drain().await.ok().flatten().and_then(|it| it.record);
    record.is_some_and(|record| record.reason == REASON)
}

/// Whether another ingestion node is draining, or is drained because its MediaMTX was stopped.
async fn is_another_restarting(api: &Api) -> bool {
    let Ok(fleet) = api.fleet().await else {
        return false;
    };
    for member in live_members(&fleet).filter(|it| it.node != fleet.seen_by) {
        if member
            .facts
            .as_ref()
            .is_some_and(|it| it.role == Role::Ingestion)
            && member
                .load
                .as_ref()
                .is_some_and(|it| it.state != NodeState::Active)
            && let Ok(agent) = api.for_member(&fleet, &member.node)
            && let Ok(Some(view)) = agent.drain().await
            && view.record.is_none_or(|record| record.reason == REASON)
        {
            return true;
        }
    }
    false
}

/// This needs no agent, because `systemctl` may be restarting the agents too.
async fn hand_over_address() -> anyhow::Result<()> {
    let dir = Path::new(BALANCER_DIR);
    if DrainFile::read(dir).is_none() {
        sleep(BALANCER_RESTART_TIME).await;
    }
    if DrainFile::read(dir).is_some() || !Presence::Proxy.is_running(dir) {
        return Ok(());
    }
    let request = DrainFile {
        reason: "keepalived is being stopped".to_owned(),
        within: Some(DRAIN_TIME),
        only_address: true,
        until_restart: false,
    };
    request.write(dir)?;
    let handover = async {
        while DrainFile::read(dir).as_ref() == Some(&request) {
            sleep(POLL_INTERVAL).await;
        }
    };
    Ok(timeout(DRAIN_TIME + REPORT_TIME, handover).await?)
}
