//! Stops the standalone MediaMTX that the fleet replaces, and starts it again if the fleet does not
//! come up.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::services::{run, systemctl};
use crate::command::api::wait_for;
use crate::command::init::old_server::{Manager, OldServer};

const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A server that still runs after this time has loaded its file and bound its ports.
const START_TIME: Duration = Duration::from_secs(1);

pub(super) struct Previous {
    pub server: OldServer,
    pub is_stopped: bool,
    pub environment: Vec<(String, String)>,
    file: PathBuf,
    program: PathBuf,
    arguments: Vec<OsString>,
    directory: PathBuf,
    process: fs::Metadata,
    was_enabled: bool,
}

impl Previous {
    /// Returns `None` if no server runs with `file`.
    pub(super) fn find(file: &Path) -> anyhow::Result<Option<Self>> {
        let Some(mut server) = OldServer::running_with(file) else {
            return Ok(None);
        };
        let process = PathBuf::from(format!("/proc/{}", server.pid));
        let list = |name: &str| {
            anyhow::Ok(
                fs::read(process.join(name))?
                    .split(|byte| *byte == 0)
                    .filter(|part| !part.is_empty())
                    .map(|part| OsStr::from_bytes(part).to_owned())
                    .collect::<Vec<_>>(),
            )
        };
        let variable = |entry: &OsString| {
            entry
                .to_str()?
                .split_once('=')
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };

        let cgroup = fs::read_to_string(process.join("cgroup"))?;
        if cgroup == fs::read_to_string("/proc/self/cgroup")? {
            // Stopping this unit or container would stop this command too.
            server.manager = Manager::Shell;
        } else if let Some(unit) = unit_with_main_process(&cgroup, server.pid) {
            server.manager = Manager::Unit(unit);
        }

        let program = fs::read_link(process.join("exe"))?;
        Ok(Some(Self {
            server,
            is_stopped: false,
            was_enabled: false,
            file: file.to_owned(),
            program: program
                .to_string_lossy()
                .trim_end_matches(" (deleted)")
                .into(),
            arguments: list("cmdline")?.into_iter().skip(1).collect(),
            environment: list("environ")?.iter().filter_map(variable).collect(),
            directory: fs::read_link(process.join("cwd"))?,
            process: fs::metadata(&process)?,
        }))
    }

    pub(super) const fn pid(&self) -> u32 {
        self.server.pid
    }

    /// Returns `None` for a container, whose paths mean nothing here.
    pub(super) fn working_dir(&self) -> Option<&Path> {
        (!matches!(self.server.manager, Manager::Container(_))).then_some(&self.directory)
    }

    /// Returns the server's binary, unless another user could have supplied it.
    pub(super) fn trusted_program(&self) -> Option<&Path> {
        let is_trusted = |path: &Path| {
            fs::metadata(path).is_ok_and(|found| [0, geteuid().as_raw()].contains(&found.uid()))
        };
        (self.working_dir().is_some() && self.program.ancestors().all(is_trusted))
            .then_some(&self.program)
    }

    /// With `is_permanent`, the server does not start at the next boot either.
    pub(super) async fn stop(&mut self, is_permanent: bool) -> anyhow::Result<()> {
        self.is_stopped = true;
        match &self.server.manager {
            Manager::Unit(unit) => {
                self.was_enabled = is_permanent && systemctl(&["is-enabled", unit]).await.is_ok();
                if self.was_enabled {
                    systemctl(&["disable", "--no-reload", unit]).await?;
                }
                systemctl(&["stop", unit]).await?;
            }
            Manager::Container(id) => {
                if is_permanent {
                    run("docker", &["update", "--restart", "unless-stopped", id]).await?;
                }
                run("docker", &["stop", id]).await?;
            }
            // MediaMTX completes its recordings on SIGINT.
            Manager::Shell => kill_process(
                Pid::from_raw(self.pid().cast_signed()).context("invalid process ID")?,
                Signal::INT,
            )?,
        }

        let has_stopped = async || OldServer::running_with(&self.file).is_none().then_some(());
        wait_for(STOP_TIMEOUT, has_stopped).await.ok().context(
            "the old server did not stop, or something restarted it; stop it yourself and run \
             this command again",
        )
    }

    pub(super) async fn resume(&self) -> anyhow::Result<()> {
        match &self.server.manager {
            Manager::Unit(unit) if self.was_enabled => {
                systemctl(&["enable", "--now", unit]).await?
            }
            Manager::Unit(unit) => systemctl(&["start", unit]).await?,
            Manager::Container(id) => run("docker", &["start", id]).await?,
            Manager::Shell if OldServer::running_with(&self.file).is_some() => {}
            Manager::Shell => {
                let mut command = Command::new(&self.program);
                command
                    .args(&self.arguments)
                    .env_clear()
                    .envs(self.environment.clone())
                    .current_dir(&self.directory);
                if self.process.uid() != geteuid().as_raw() {
                    command.uid(self.process.uid()).gid(self.process.gid());
                }
                command
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .process_group(0)
                    .spawn()?;
            }
        }

        tokio::time::sleep(START_TIME).await;
        ensure!(
            OldServer::running_with(&self.file).is_some(),
            "it exited; start it yourself to see why"
        );
        Ok(())
    }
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
