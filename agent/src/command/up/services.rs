//! Runs a machine's processes as the package's systemd units.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::layout::Layout;
use super::plan::Plan;
use super::previous::Previous;
use super::{DEFAULT_DRAIN_TIME, Part, Supervisor, balancer_file};
use crate::command::init::host::{has_address, has_units};
use crate::command::init::old_server::{KEPT_UNIT, Manager, UNIT_DIR};

const SHUTDOWN_UNIT: &str = "mtxfleet-drain-at-shutdown";
/// `TimeoutStopSec` of that unit.
const MAX_SHUTDOWN_DRAIN: Duration = Duration::from_secs(30 * 60);
const PRESET_DIR: &str = "/etc/systemd/system-preset";
const SERVER_UNITS: [&str; 2] = ["mediamtx", "mediamtx@distribution"];
const ADDRESS_UNITS: [&str; 2] = ["mtxfleet-address", "mtxfleet-socket-mover"];
/// The time that a balancer gets to close its connections.
const CLOSING_TIME: Duration = Duration::from_secs(1);

pub(super) fn are_available() -> bool {
    has_units() && Path::new("/run/systemd/system").exists() && rustix::process::geteuid().is_root()
}

/// Fails if the units or their state belong to something that `mtxfleet up` does not replace.
pub(super) async fn check_unused(
    layout: &Layout,
    previous: Option<&Previous>,
) -> anyhow::Result<()> {
    let is_replaced = previous
        .is_some_and(|previous| previous.server.manager == Manager::Unit("mediamtx".to_owned()));
    ensure!(
        is_replaced || systemctl(&["is-active", "mediamtx"]).await.is_err(),
        "the service mediamtx is running; to replace it, run `mtxfleet up FILE` with the file \
         that it uses"
    );

    for file in [
        balancer_file::path(layout),
        layout.state.join("settings.json"),
    ] {
        ensure!(
            !file.exists(),
            "{} belongs to an earlier setup; remove it first, or run `apt purge mtxfleet` and \
             install the package again",
            file.display()
        );
    }
    Ok(())
}

/// Fails if the server that was migrated from `file` runs again in place of the fleet.
pub(super) async fn check_not_rolled_back(file: &Path) -> anyhow::Result<()> {
    ensure!(
        !matches!(Previous::find(file), Ok(Some(_)))
            || systemctl(&["is-active", "mtxfleet-lb"]).await.is_ok(),
        "the old server is running again, so nothing was changed; to replace it, run \
         `mtxfleet up {}`",
        file.display()
    );
    Ok(())
}

/// Debian starts its own HAProxy at installation, with a file that serves nothing.
pub(super) async fn disable_unused_haproxy() {
    let is_unchanged = output("dpkg", &["--verify", "haproxy"])
        .await
        .is_ok_and(|changed| !changed.contains(" /etc/"));
    let has_own_unit = ["service", "service.d"]
        .iter()
        .any(|suffix| Path::new(&format!("{UNIT_DIR}/haproxy.{suffix}")).exists());
    let has_more_files = Path::new("/etc/haproxy/conf.d").exists();
    if is_unchanged && !has_own_unit && !has_more_files {
        _ = systemctl(&["disable", "--now", "haproxy"]).await;
    }
}

pub(super) struct Services {
    drain_within: Option<Duration>,
    started: Vec<&'static str>,
    has_renamed_unit: bool,
    /// Whether any MediaMTX that runs is ours. An agent starts its own if it finds none.
    owns_servers: bool,
}

impl Services {
    pub(super) const fn new(drain_within: Option<Duration>) -> Self {
        Self {
            drain_within,
            started: Vec::new(),
            has_renamed_unit: false,
            owns_servers: false,
        }
    }

    async fn prepare(&self, plan: &Plan) -> anyhow::Result<()> {
        let directory = Path::new(UNIT_DIR).join(format!("{SHUTDOWN_UNIT}.service.d"));
        let file = directory.join("mtxfleet-up.conf");
        if self.drain_within > Some(MAX_SHUTDOWN_DRAIN) {
            eprintln!(
                "warning: systemd ends the drain at shutdown after 30 minutes, so --drain-within is limited to that"
            );
        }
        // `up --if-moved` runs in a sandbox that cannot write these files.
        if self.drain_within.is_some() || !file.exists() {
            let limit = self
                .drain_within
                .unwrap_or(DEFAULT_DRAIN_TIME)
                .min(MAX_SHUTDOWN_DRAIN);
            fs::create_dir_all(&directory)?;
            fs::write(
                file,
                format!("[Service]\nEnvironment=DRAIN_WITHIN={}s\n", limit.as_secs()),
            )?;

            // The package's preset disables this unit, and `systemctl preset-all` would apply that.
            fs::create_dir_all(PRESET_DIR)?;
            fs::write(
                Path::new(PRESET_DIR).join("40-mtxfleet-up.preset"),
                format!("enable {SHUTDOWN_UNIT}.service\n"),
            )?;
        }

        // The unit of MediaMTX can create directories only below /var/lib/mediamtx.
        if let Some(directory) = plan
            .previous
            .as_ref()
            .and_then(|previous| previous.server.recording_dir(&plan.layout.recordings))
            .filter(|directory| !directory.exists())
        {
            run(
                "install",
                &[
                    "-d",
                    "-o",
                    "mediamtx",
                    "-g",
                    "mediamtx",
                    "-m",
                    "750",
                    &directory.to_string_lossy(),
                ],
            )
            .await?;
        }
        systemctl(&["daemon-reload"]).await
    }
}

impl Supervisor for Services {
    async fn start(&mut self, part: Part, plan: &Plan) -> anyhow::Result<()> {
        let units: &[&str] = match part {
            Part::Agents => {
                self.prepare(plan).await?;
                self.owns_servers = plan.is_new && plan.previous.is_none();
                if plan.former_address.is_some() {
                    systemctl(&["stop", "mediamtx", "mediamtx@distribution"]).await?;
                }
                if plan.changes_page() || !plan.new_seeds.is_empty() {
                    systemctl(&["try-restart", "mtxfleet"]).await?;
                }
                &["mtxfleet", "mtxfleet@distribution"]
            }
            Part::Servers => {
                // The operator's unit has the same name as the packaged one, and hides it.
                if (plan.is_new || plan.previous.is_some())
                    && Path::new(&format!("{UNIT_DIR}/mediamtx.service")).exists()
                {
                    systemctl(&["disable", "--no-reload", "mediamtx"]).await?;
                    self.has_renamed_unit = true;
                    rename_unit("mediamtx", KEPT_UNIT).await?;
                }
                &SERVER_UNITS
            }
            Part::Balancer => {
                if let Some(former) = plan.former_floating {
                    give_up(former).await?;
                }
                &["mtxfleet-lb", SHUTDOWN_UNIT]
            }
            Part::Keepalived => {
                // A reload applies a new file and leaves the address in place.
                systemctl(&["try-reload-or-restart", "mtxfleet-address"]).await?;
                &ADDRESS_UNITS
            }
        };
        self.started.extend(units);
        systemctl(&[&["enable", "--no-reload"], units].concat()).await?;

        // The balancer may have new options. Restarting it disconnects no client.
        if part == Part::Balancer {
            systemctl(&["restart", units[0]]).await?;
        }
        let verb = if plan.former_address.is_some() && part != Part::Balancer {
            "restart"
        } else {
            "start"
        };
        systemctl(&[&[verb], units].concat()).await
    }

    /// systemd restarts a process that exits, so a failure shows as a timeout.
    fn check(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    async fn stop(&mut self) {
        for unit in self
            .started
            .iter()
            .rev()
            .chain(&["mtxfleet-doorman", "mtxfleet-doorman@distribution"])
        {
            _ = systemctl(&["disable", "--no-reload", unit]).await;
            _ = systemctl(&["stop", unit]).await;
            // The balancer's and the agents' child processes outlive a normal stop.
            _ = systemctl(&["kill", "--signal=KILL", unit]).await;
        }
        // Before it stopped, an agent may have requested a restart of its MediaMTX.
        if self.owns_servers || self.started.contains(&SERVER_UNITS[0]) {
            _ = systemctl(&["stop", "mediamtx-restart"]).await;
            _ = systemctl(&[&["stop"], &SERVER_UNITS[..]].concat()).await;
        }
        if self.has_renamed_unit
            && let Err(error) = rename_unit(KEPT_UNIT, "mediamtx").await
        {
            eprintln!("mtxfleet: cannot restore the old unit: {error:#}");
        }
    }

    async fn revert(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let verb: &[&str] = match super::floating_address(&plan.layout.config)? {
            Some(_) if plan.former_floating.is_some() => &["restart"],
            Some(_) => &["try-reload-or-restart"],
            None => &["disable", "--now"],
        };
        systemctl(&[verb, &ADDRESS_UNITS].concat()).await?;
        if plan.former_address.is_some() {
            systemctl(&["stop", "mediamtx", "mediamtx@distribution"]).await?;
        }
        let restarted = systemctl(&[
            "restart",
            "mtxfleet",
            "mtxfleet@distribution",
            "mtxfleet-lb",
        ])
        .await;
        _ = super::wait_until(self, async || super::are_configured(plan)).await;
        systemctl(&["start", "mediamtx", "mediamtx@distribution"])
            .await
            .and(restarted)
    }

    fn logs(&self) -> String {
        "For the logs, run: journalctl --since -5min --unit 'mtxfleet*' --unit 'mediamtx*'"
            .to_owned()
    }
}

/// Stops using a floating address. Its connections are closed first, because their clients would
/// hang once it is gone.
async fn give_up(address: IpAddr) -> anyhow::Result<()> {
    if has_address(address) {
        _ = systemctl(&["kill", "mtxfleet-lb"]).await;
        tokio::time::sleep(CLOSING_TIME).await;
    }
    systemctl(&[&["stop"], &ADDRESS_UNITS[..]].concat()).await
}

async fn rename_unit(from: &str, to: &str) -> anyhow::Result<()> {
    for suffix in ["service", "service.d"] {
        let [from, to] = [from, to].map(|unit| format!("{UNIT_DIR}/{unit}.{suffix}"));
        if Path::new(&from).exists() {
            fs::rename(&from, &to).with_context(|| format!("cannot rename {from} to {to}"))?;
        }
    }
    systemctl(&["daemon-reload"]).await
}

pub(super) async fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    run("systemctl", arguments).await
}

/// Runs a program, and fails with its error output.
pub(super) async fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    output(program, arguments).await.map(drop)
}

/// Like [`run`], but returns what the program printed.
pub(super) async fn output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .await
        .with_context(|| format!("cannot run {program}"))?;
    ensure!(
        output.status.success(),
        "`{program} {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
