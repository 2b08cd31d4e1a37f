//! Runs a machine's processes as children of `mtxfleet up`, and restarts any that exit.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use mtxfleet_sys::program;
use tokio::process::{Child, Command};

use super::layout::Layout;
use super::plan::Plan;
use super::{Part, ROLES, Supervisor, balancer_file, floating};
use crate::command::run_mediamtx::terminate;
use crate::command::{prepare_recordings, stop_cleaner};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A log that grows beyond this size is moved to `NAME.old`.
const MAX_LOG_BYTES: u64 = 16 << 20;
const QUOTED_LOG_LINES: usize = 5;

pub(super) struct Foreground {
    layout: Layout,
    logs: PathBuf,
    /// Leads the children's process group, which keeps Ctrl-C from reaching them before the drain.
    /// It terminates the group when its input closes, even if `mtxfleet up` is killed.
    guard: Child,
    processes: Vec<Process>,
}

struct Process {
    name: String,
    command: Command,
    child: Child,
    log: PathBuf,
    server: Option<ServerFiles>,
}

/// The files of a MediaMTX process.
struct ServerFiles {
    config: PathBuf,
    restart_request: PathBuf,
}

impl Foreground {
    pub(super) fn new(layout: &Layout) -> anyhow::Result<Self> {
        let logs = layout.config.join("logs");
        prepare_recordings::restrict_new_files();
        fs::create_dir_all(&logs)?;
        fs::set_permissions(&logs, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        let guard = Command::new("/bin/sh")
            .args(["-c", "read -r _; kill 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        layout.announce();
        Ok(Self {
            layout: layout.clone(),
            logs,
            guard,
            processes: Vec::new(),
        })
    }

    fn spawn(
        &mut self,
        name: String,
        mut command: Command,
        server: Option<ServerFiles>,
    ) -> anyhow::Result<()> {
        let log = self.logs.join(format!("{name}.log"));
        let output = File::options().create(true).append(true).open(&log)?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .current_dir(&self.layout.config);
        command.process_group(self.guard.id().unwrap_or_default().cast_signed());

        // MediaMTX names recordings by its local time, and its variables would override the
        // generated file.
        command.env("TZ", "UTC").env_remove("NOTIFY_SOCKET");
        for (variable, _) in
            std::env::vars_os().filter(|(name, _)| overrides_file(&name.to_string_lossy()))
        {
            command.env_remove(variable);
        }

        let child = launch(&mut command, server.as_ref())
            .with_context(|| format!("cannot start {name}"))?;
        self.processes.push(Process {
            name,
            command,
            child,
            log,
            server,
        });
        Ok(())
    }

    /// Keeps the processes running. It returns only if a process cannot be controlled.
    pub(super) async fn supervise(&mut self) -> anyhow::Result<()> {
        // The agents start first, and ask for a restart if their servers follow too slowly. Those
        // servers are ready by now, and may have clients.
        for role in ROLES {
            _ = fs::remove_file(self.layout.restart_request(role));
        }

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.layout.announce();
            for process in &mut self.processes {
                process.keep_running().await?;
                rotate(&process.log);
            }
        }
    }
}

impl Process {
    async fn keep_running(&mut self) -> anyhow::Result<()> {
        if self
            .server
            .as_ref()
            .is_some_and(|files| fs::remove_file(&files.restart_request).is_ok())
        {
            terminate(&mut self.child).await?;
        } else if let Some(status) = self.child.try_wait()? {
            eprintln!(
                "{} exited ({status}) and is restarted; see {}",
                self.name,
                self.log.display()
            );
        } else {
            return Ok(());
        }

        match launch(&mut self.command, self.server.as_ref()) {
            Ok(child) => self.child = child,
            Err(error) => eprintln!("cannot start {}: {error}", self.name),
        }
        Ok(())
    }
}

impl Supervisor for Foreground {
    async fn start(&mut self, part: Part, plan: &Plan) -> anyhow::Result<()> {
        let layout = &plan.layout;
        let mtxfleet = std::env::current_exe()?;
        let mover_socket = layout.config.join("mover.sock");

        match part {
            Part::Agents => ROLES.into_iter().try_for_each(|role| {
                // Correct an old file now, while no agent writes to it and no server reads it.
                let file = layout.node(role).join("mediamtx.yml");
                if file.exists() {
                    stop_cleaner::correct(&file)?;
                    if let Err(error) = prepare_recordings::prepare(&file) {
                        eprintln!("warning: {error:#}");
                    }
                }

                let mut command = Command::new(&mtxfleet);
                command
                    .args(["agent", "--config"])
                    .arg(layout.agent_toml(role));
                self.spawn(format!("agent-{role}"), command, None)
            }),
            Part::Servers => ROLES.into_iter().try_for_each(|role| {
                let mut command = Command::new(&plan.mediamtx);
                let files = ServerFiles {
                    config: layout.node(role).join("mediamtx.yml"),
                    restart_request: layout.restart_request(role),
                };
                command.arg(&files.config);
                self.spawn(format!("mediamtx-{role}"), command, Some(files))
            }),
            Part::Balancer => {
                let mut command = without_net_admin(&mtxfleet, plan);
                command
                    .arg("balancer")
                    .args(balancer_file::arguments(layout)?)
                    .args(["--drain-on-stop", "3s"]);
                command
                    .arg("--dir")
                    .arg(&layout.balancer_state)
                    .arg("--haproxy")
                    .arg(&plan.haproxy);
                command
                    .arg("--worker-token-file")
                    .arg(layout.config.join("worker.token"));
                command.arg("--socket-mover").arg(&mover_socket);
                self.spawn("balancer".to_owned(), command, None)
            }
            Part::Keepalived => {
                let mut mover = Command::new(&mtxfleet);
                mover
                    .args(["socket-mover", "--directory"])
                    .arg(&layout.config)
                    .arg("--socket")
                    .arg(&mover_socket);
                self.spawn("socket-mover".to_owned(), mover, None)?;

                let mut command = Command::new(
                    program::find("keepalived").context("keepalived is not installed")?,
                );
                command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
                for (option, file) in [
                    ("--use-file", floating::CONFIG_FILE),
                    ("--pid", "keepalived.pid"),
                    ("--vrrp_pid", "vrrp.pid"),
                ] {
                    command.arg(option).arg(layout.balancer_config.join(file));
                }
                self.spawn("keepalived".to_owned(), command, None)
            }
        }
    }

    fn check(&mut self) -> anyhow::Result<()> {
        for process in &mut self.processes {
            if let Some(status) = process.child.try_wait()? {
                let log = String::from_utf8_lossy(&fs::read(&process.log)?).into_owned();
                let lines: Vec<&str> = log.lines().collect();
                bail!(
                    "{} exited ({status}):\n  {}",
                    process.name,
                    lines[lines.len().saturating_sub(QUOTED_LOG_LINES)..].join("\n  ")
                );
            }
        }
        Ok(())
    }

    async fn stop(&mut self) {
        join_all(
            self.processes
                .iter_mut()
                .map(|process| terminate(&mut process.child)),
        )
        .await;
    }

    fn logs(&self) -> String {
        format!("The logs are in {}.", self.logs.display())
    }
}

fn launch(command: &mut Command, server: Option<&ServerFiles>) -> std::io::Result<Child> {
    if let Some(files) = server {
        stop_cleaner::forget_cameras(&files.config);
    }
    command.spawn()
}

/// Whether an environment variable must be hidden from MediaMTX. It also accepts the legacy prefix
/// `RTSP_`, but hooks may need variables such as `RTSP_PASSWORD`.
fn overrides_file(variable: &str) -> bool {
    variable.starts_with("MTX_") || mtxfleet_import::mediamtx::environment::is_setting(variable)
}

/// The process appends to the file, so it continues at the start after the file is truncated.
fn rotate(log: &Path) {
    if fs::metadata(log).is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        _ = fs::copy(log, log.with_extension("old"));
        _ = File::create(log);
    }
}

/// A floating address needs root, but the process that parses clients' input must not control the
/// network.
fn without_net_admin(program: &Path, plan: &Plan) -> Command {
    if plan.machine.address.is_none() {
        return Command::new(program);
    }

    let mut command = Command::new("setpriv");
    command
        .args([
            "--inh-caps=-net_admin,-net_raw",
            "--bounding-set=-net_admin,-net_raw",
        ])
        .arg(program);
    command
}
