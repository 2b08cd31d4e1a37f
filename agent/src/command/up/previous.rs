//! Stops the standalone MediaMTX that the fleet replaces, and starts it again if the fleet does not
//! come up.

mod process;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use self::process::{Process, TCP, UDP, ports};
use super::services::{output, run, systemctl};
use crate::command::api::wait_for;
use crate::command::init::old_server::{Manager, OldServer};

const TIMEOUT: Duration = Duration::from_secs(10);
/// A server that still listens after this time has finished starting.
const START_TIME: Duration = Duration::from_secs(1);

pub(super) struct Previous {
    pub server: OldServer,
    pub process: Process,
    pub is_stopped: bool,
    file: PathBuf,
    tcp_ports: BTreeSet<u16>,
    /// Whether this command has kept the server from starting at boot.
    is_disabled: bool,
}

impl Previous {
    /// Returns `None` if no server listens with `file`.
    pub(super) fn find(file: &Path) -> anyhow::Result<Option<Self>> {
        let Some(mut server) = listening_with(file) else {
            return Ok(None);
        };
        let cgroup = fs::read_to_string(format!("/proc/{}/cgroup", server.pid))?;
        if cgroup == fs::read_to_string("/proc/self/cgroup")? {
            // Stopping this unit or container would stop this command too.
            server.manager = Manager::Shell;
        } else if let Some(unit) = unit_with_main_process(&cgroup, server.pid) {
            server.manager = Manager::Unit(unit);
        }

        Ok(Some(Self {
            process: Process::read(server.pid)?,
            tcp_ports: ports(server.pid, TCP),
            server,
            is_stopped: false,
            is_disabled: false,
            file: file.to_owned(),
        }))
    }

    pub(super) const fn pid(&self) -> u32 {
        self.server.pid
    }

    /// Returns `None` for a container, whose paths mean nothing here.
    pub(super) fn working_dir(&self) -> Option<&Path> {
        (!self.process.has_own_root).then_some(&self.process.directory)
    }

    /// Returns the server's binary, unless another user could have supplied it.
    pub(super) fn trusted_program(&self) -> Option<&Path> {
        let is_trusted = |path: &Path| {
            fs::metadata(path).is_ok_and(|found| [0, geteuid().as_raw()].contains(&found.uid()))
        };
        let program = &self.process.program;
        (!self.process.has_own_root && program.ancestors().all(is_trusted)).then_some(program)
    }

    /// Runs a query about the server's container. Returns `None` if there is no answer.
    pub(super) async fn ask_engine(&self, query: &[&str]) -> Option<String> {
        let Manager::Container { engine, id } = &self.server.manager else {
            return None;
        };
        let arguments = [query, &[id]].concat();
        tokio::time::timeout(TIMEOUT, output(engine, &arguments))
            .await
            .ok()?
            .ok()
    }

    async fn container_setting(&self, name: &str) -> Option<String> {
        self.ask_engine(&[
            "inspect",
            "--format",
            &format!("{{{{.HostConfig.{name}}}}}"),
        ])
        .await
    }

    /// Returns what the operator must know before a container is replaced.
    pub(super) async fn warning(&self) -> String {
        let mut text = String::new();
        if self.process.has_own_root || self.process.has_own_network() {
            text += "The old server runs in a container. Once that stops, other containers can no longer \
                     reach it by name. To keep a Compose project, change the service's image instead of \
                     running this command: see \"Migrate a Compose project\" in the manual \
                     (docs/start/migrate-compose.md).\n";
        }
        if self.process.has_own_root
            && !matches!(self.server.manager, Manager::Unit(_))
            && self.container_setting("AutoRemove").await.as_deref() != Some("false")
        {
            text += "If the fleet does not come up, you must start the container again yourself. It \
                     was started with --rm, or its engine does not answer.\n";
        }
        text
    }

    /// With `is_permanent`, the server does not start at the next boot either.
    pub(super) async fn stop(&mut self, is_permanent: bool) -> anyhow::Result<()> {
        self.is_stopped = true;
        match &self.server.manager {
            Manager::Unit(unit) => {
                self.is_disabled = is_permanent && systemctl(&["is-enabled", unit]).await.is_ok();
                if self.is_disabled {
                    systemctl(&["disable", "--no-reload", unit]).await?;
                }
                systemctl(&["stop", unit]).await?;
            }
            Manager::Container { engine, id } => {
                // No other policy starts a container that was stopped on purpose.
                self.is_disabled = is_permanent
                    && self
                        .container_setting("RestartPolicy.Name")
                        .await
                        .as_deref()
                        == Some("always");
                if self.is_disabled
                    && run(engine, &["update", "--restart", "unless-stopped", id])
                        .await
                        .is_err()
                {
                    self.is_disabled = false;
                    eprintln!(
                        "warning: cannot change the restart policy of container {id}; remove \
                         it before the next boot"
                    );
                }
                run(engine, &["stop", id]).await?;
            }
            Manager::Shell => {
                // MediaMTX completes its recordings on SIGINT.
                self.signal(Signal::INT)?;
                self.finish_stop().await?;
            }
        }

        let has_stopped = async || listening_with(&self.file).is_none().then_some(());
        wait_for(TIMEOUT, has_stopped).await.ok().context(
            "the old server did not stop, or something restarted it; stop it yourself and run \
             this command again",
        )
    }

    /// Waits until the process has closed its ports. It may then wait for its hooks for any time.
    /// One that hangs is killed, because the signal would otherwise end it after a rollback.
    async fn finish_stop(&self) -> anyhow::Result<()> {
        let has_closed = async || (!is_listening(self.pid())).then_some(());
        if wait_for(TIMEOUT, has_closed).await.is_err() {
            self.signal(Signal::KILL)?;
            wait_for(TIMEOUT, has_closed)
                .await
                .context("the old server hangs")?;
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_raw(self.pid().cast_signed()).context("invalid process ID")?;
        kill_process(pid, signal).context("cannot stop the old server")
    }

    /// Undoes [`Self::stop`], even an interrupted one, and describes the result.
    pub(super) async fn resume(&self) -> String {
        let started = self.start().await;
        let mut text = match self.check_listening().await {
            Ok(()) => "The old server is running again, and listens on its ports.".to_owned(),
            Err(error) => format!(
                "The old server is NOT running, so start it yourself: {:#}",
                started.err().unwrap_or(error)
            ),
        };
        if let Err(error) = self.enable().await {
            text += &format!("\nIt may not start at the next boot: {error:#}");
        }
        text
    }

    async fn start(&self) -> anyhow::Result<()> {
        match &self.server.manager {
            Manager::Unit(unit) => systemctl(&["start", unit]).await,
            Manager::Container { engine, id } => {
                // A container that is still stopping would count as started.
                _ = run(engine, &["stop", id]).await;
                run(engine, &["start", id]).await
            }
            Manager::Shell => {
                self.finish_stop().await?;
                listening_with(&self.file).map_or_else(|| self.process.start_again(), |_| Ok(()))
            }
        }
    }

    async fn enable(&self) -> anyhow::Result<()> {
        match &self.server.manager {
            Manager::Unit(unit) if self.is_disabled => systemctl(&["enable", unit]).await,
            Manager::Container { engine, id } if self.is_disabled => {
                run(engine, &["update", "--restart", "always", id]).await
            }
            _ => Ok(()),
        }
    }

    async fn check_listening(&self) -> anyhow::Result<()> {
        let has_all_ports = |pid: &u32| ports(*pid, TCP).is_superset(&self.tcp_ports);
        let find = async || Some(listening_with(&self.file)?.pid).filter(has_all_ports);
        let pid = wait_for(TIMEOUT, find).await.ok();
        tokio::time::sleep(START_TIME).await;
        ensure!(
            pid.is_some() && pid == find().await,
            "it has exited, or has not opened all of its ports"
        );
        Ok(())
    }
}

fn listening_with(file: &Path) -> Option<OldServer> {
    OldServer::running_with(file)
        .into_iter()
        .find(|server| is_listening(server.pid))
}

fn is_listening(pid: u32) -> bool {
    [TCP, UDP]
        .into_iter()
        .any(|protocol| !ports(pid, protocol).is_empty())
}

fn unit_with_main_process(cgroup: &str, pid: u32) -> Option<String> {
    let unit = cgroup
        .lines()
        .find_map(|line| line.rsplit('/').next()?.strip_suffix(".service"))?;
    let shown = Command::new("systemctl")
        .args(["show", "--property=MainPID", "--value", unit])
        .output()
        .ok()?;
    (shown.stdout.trim_ascii() == pid.to_string().as_bytes()).then(|| unit.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rollback_restores_the_restart_policy_of_a_container() {
        let engine = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/mock-engine.sh");
        let file = tempfile::NamedTempFile::new().unwrap();
        let policy = || fs::read_to_string(&file).unwrap();
        for (before, stopped) in [
            ("always", "unless-stopped"),
            ("no", "no"),
            ("on-failure", "on-failure"),
        ] {
            fs::write(&file, before).unwrap();
            let id = file.path().display().to_string();
            let mut previous = Previous {
                server: OldServer {
                    pid: 0,
                    manager: Manager::Container { engine, id },
                    file: PathBuf::new(),
                    recordings: None,
                },
                process: Process::read(std::process::id()).unwrap(),
                is_stopped: false,
                file: file.path().to_owned(),
                tcp_ports: BTreeSet::new(),
                is_disabled: false,
            };
            previous.stop(true).await.unwrap();
            assert_eq!(policy(), stopped);

            match before {
                "always" => assert!(previous.resume().await.contains("NOT running")),
                _ => previous.enable().await.unwrap(),
            }
            assert_eq!(policy(), before);
        }
    }
}
