//! Runs one instance of the local cloud. It creates the instance's directory and files, starts its
//! programs, and restarts them when they exit.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use mtxfleet_cloud::settings::INSTANCE;
use mtxfleet_wire::{Backoff, InstanceId};
use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::group::Launch;
use super::settings::{GroupSettings, LocalCloudSettings, Program, Step, fill};

/// The timeout of each `prepare` command.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// The initial delay before a program is restarted. It doubles while the program keeps exiting
/// quickly.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// A program that ran for this long started successfully, which resets the restart delay.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// A status update from an instance's task.
#[derive(Debug)]
pub(super) enum Report {
    Runs(InstanceId),
    /// All of the instance's processes have exited. `why` is set if it failed rather than being
    /// stopped.
    Gone {
        instance: InstanceId,
        why: Option<String>,
    },
}

/// Everything that is needed to run one instance.
#[derive(Debug)]
pub(super) struct Plan {
    group: Arc<GroupSettings>,
    launch: Launch,
    dir: PathBuf,
    logs: PathBuf,
    /// The value of each `{name}` placeholder in the group's files and commands.
    placeholders: BTreeMap<String, String>,
}

impl Plan {
    pub(super) fn new(
        settings: &LocalCloudSettings,
        group: Arc<GroupSettings>,
        launch: Launch,
    ) -> Self {
        let dir = settings.dir.join(launch.node.as_str());
        let placeholders = group.placeholders(&launch.instance, &launch.node, launch.slot, &dir);
        Self {
            group,
            launch,
            dir,
            logs: settings.logs(),
            placeholders,
        }
    }

    fn filled(&self, argv: &[String]) -> Vec<String> {
        argv.iter()
            .map(|argument| fill(argument, &self.placeholders))
            .collect()
    }

    fn command(&self, argv: &[String]) -> anyhow::Result<Command> {
        let Some((program, args)) = argv.split_first() else {
            bail!("the command is empty")
        };
        let mut command = Command::new(program);
        command
            .args(args)
            .current_dir(&self.dir)
            .env(INSTANCE, self.launch.instance.as_str());
        command
            .stdin(Stdio::null())
            .process_group(0)
            .kill_on_drop(true);
        die_with_this_process(&mut command);
        Ok(command)
    }

    fn log(&self, program: &str) -> anyhow::Result<std::fs::File> {
        let path = self
            .logs
            .join(format!("{}-{program}.log", self.launch.node));
        let file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(&path);
        file.with_context(|| format!("cannot write {}", path.display()))
    }

    fn spawn(&self, program: &Program) -> anyhow::Result<Child> {
        let log = self.log(&program.name)?;
        let argv = self.filled(&program.command);
        let started = self
            .command(&argv)?
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        started.with_context(|| format!("cannot run {}", argv.join(" ")))
    }

    async fn prepare(&self) -> anyhow::Result<()> {
        // Remove files that an instance of an earlier run left behind.
        _ = std::fs::remove_dir_all(&self.dir);
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;

        for file in &self.group.files {
            write(
                &self.dir.join(&file.name),
                fill(&file.text, &self.placeholders).as_bytes(),
            )?;
        }

        for Step { command, output } in &self.group.prepare {
            let argv = self.filled(command);
            let shown = argv.join(" ");
            // Avoid `output()`, which would capture stderr instead of sending it to the log.
            let started = self
                .command(&argv)?
                .stdout(Stdio::piped())
                .stderr(self.log("prepare")?)
                .spawn();
            let started = started.with_context(|| format!("cannot run {shown}"))?;
            let ran = tokio::time::timeout(PREPARE_TIMEOUT, started.wait_with_output()).await;
            let done =
                ran.with_context(|| format!("{shown}: timed out after {PREPARE_TIMEOUT:?}"))?;
            let done = done.with_context(|| format!("cannot run {shown}"))?;

            if !done.status.success() {
                bail!(
                    "{shown}: {}; see {}-prepare.log",
                    done.status,
                    self.launch.node
                );
            }

            if let Some(name) = output {
                write(&self.dir.join(name), &done.stdout)?;
            }
        }

        Ok(())
    }

    /// Restarts the program whenever it exits. Returns on the first exit if `restart` is off.
    async fn supervise(&self, program: &Program, child: &mut Child) {
        let instance = &self.launch.instance;
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
        loop {
            let since = Instant::now();
            let status = child
                .wait()
                .await
                .map_or_else(|error| error.to_string(), |status| status.to_string());
            tracing::warn!(%instance, program = program.name, %status, "a program exited");

            if !program.restart {
                return;
            }
            if since.elapsed() > STABLE_AFTER {
                backoff.reset();
            }

            *child = loop {
                tokio::time::sleep(backoff.fail()).await;
                match self.spawn(program) {
                    Ok(child) => break child,
                    Err(error) => tracing::warn!(%instance, "{error:#}"),
                }
            };
        }
    }
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    std::fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Runs the instance until `stop` is set, then stops its processes and removes its directory.
pub(super) async fn run(
    plan: Plan,
    mut stop: watch::Receiver<bool>,
    reports: mpsc::Sender<Report>,
) {
    let instance = &plan.launch.instance;
    let programs = &plan.group.programs;
    let mut children = Vec::new();
    let lives = async {
        plan.prepare().await?;
        for program in programs {
            children.push(plan.spawn(program)?);
        }

        _ = reports.send(Report::Runs(instance.clone())).await;
        join_all(
            programs
                .iter()
                .zip(&mut children)
                .map(|(program, child)| plan.supervise(program, child)),
        )
        .await;
        anyhow::Ok(())
    };

    let why = tokio::select! {
        // Handle only errors here. An instance whose programs have all exited normally stays until
        // it is stopped.
        Err(error) = lives => Some(format!("{error:#}")),
        // An error means that the local cloud has shut down.
        _ = stop.wait_for(|stop| *stop) => None,
    };
    join_all(
        children
            .into_iter()
            .map(|child| end(child, plan.group.stop_within)),
    )
    .await;
    _ = std::fs::remove_dir_all(&plan.dir);
    _ = reports
        .send(Report::Gone {
            instance: instance.clone(),
            why,
        })
        .await;
}

/// Sends SIGTERM, waits up to `timeout`, and then sends SIGKILL.
async fn end(mut child: Child, timeout: Duration) {
    signal(&child, Signal::TERM);
    // A stopped process only handles SIGTERM after it is resumed.
    signal(&child, Signal::CONT);
    _ = tokio::time::timeout(timeout, child.wait()).await;
    signal(&child, Signal::KILL);
    _ = child.wait().await;
}

/// Signals the child's process group, to include its own children. Does nothing if the child has
/// been reaped.
fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
        _ = rustix::process::kill_process_group(pid, signal);
    }
}

/// Makes the kernel kill the child when this process exits for any reason. The signal is tied to
/// the forking *thread*, which is the main thread because the runtime is single-threaded.
fn die_with_this_process(command: &mut Command) {
    let parent = rustix::process::getpid();
    #[allow(
        unsafe_code,
        reason = "prctl must be called in the child, between fork and exec"
    )]
    // SAFETY: only async-signal-safe calls (prctl, getppid) between fork and exec, and no
    // allocation.
    unsafe {
        command.pre_exec(move || {
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before the parent-death signal was set up.
            if rustix::process::getppid() == Some(parent) {
                Ok(())
            } else {
                Err(std::io::ErrorKind::BrokenPipe.into())
            }
        });
    }
}
