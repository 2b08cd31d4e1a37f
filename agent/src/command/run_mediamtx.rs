//! `mtxfleet run-mediamtx` is the first process of MediaMTX's container. It does what systemd does
//! on a machine, and communicates with the agent through files in its working directory, which both
//! containers mount.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_daemon::adapter::cgroup::Cgroup;
use mtxfleet_daemon::process::{init_default_logging, stop_signal};
use mtxfleet_daemon::stop_order::after_drain;
use mtxfleet_sys::clock::Clock;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::{prepare_recordings, stop_cleaner};

/// The agent creates this file to request a restart (`mediamtx.restart_command`).
const RESTART_FILE: &str = "restart";
/// The container's CPU and memory usage, for the agent (`node.mediamtx_usage_file`).
const USAGE_FILE: &str = "usage.json";

const CONFIG_POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A MediaMTX that hangs does not react to SIGTERM, so it is killed after this time.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct RunMediamtx {
    /// MediaMTX's configuration file. MediaMTX starts when the agent has written it.
    file: PathBuf,
    /// The MediaMTX executable.
    #[arg(long, default_value = "mediamtx")]
    program: PathBuf,
}

impl RunMediamtx {
    pub async fn run(self) -> anyhow::Result<()> {
        init_default_logging();
        prepare_recordings::restrict_new_files();
        let directory = Path::new(".");
        self.supervise(directory, after_drain(stop_signal()?, directory))
            .await
    }

    /// Runs MediaMTX until `stop` completes. Fails if MediaMTX exits, so that the container runtime
    /// reports and restarts it.
    async fn supervise(
        &self,
        directory: &Path,
        stop: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let mut stop = pin!(stop);
        // The file is read-only in this container, so the agent must also correct an old one.
        if let Err(error) = stop_cleaner::check(&self.file) {
            let why = format!("{error:#}");
            tracing::info!(
                why,
                "waiting for the agent to write {}",
                self.file.display()
            );
        }

        while stop_cleaner::check(&self.file).is_err() {
            tokio::select! {
                () = &mut stop => return Ok(()),
                () = tokio::time::sleep(CONFIG_POLL_INTERVAL) => {}
            }
        }

        if let Err(error) = prepare_recordings::prepare(&self.file) {
            tracing::warn!("{error:#}");
        }

        let take_restart_request = || std::fs::remove_file(directory.join(RESTART_FILE)).is_ok();
        take_restart_request();
        let clock = Clock::start();
        let mut cgroup = Cgroup::current();
        let mut mediamtx = self.spawn()?;
        loop {
            // A full disk fails this write. The agent then reports the usage as unknown.
            _ = cgroup
                .sample(clock.mono())
                .write(&directory.join(USAGE_FILE), Clock::wall());

            tokio::select! {
                () = &mut stop => return terminate(&mut mediamtx).await,
                status = mediamtx.wait() => bail!("MediaMTX exited unexpectedly ({})", status?),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }

            if take_restart_request() {
                tracing::warn!("restarting MediaMTX at the agent's request");
                terminate(&mut mediamtx).await?;
                mediamtx = self.spawn()?;
            }
        }
    }

    fn spawn(&self) -> anyhow::Result<Child> {
        // MediaMTX names recording files by its local time.
        let spawned = Command::new(&self.program)
            .arg(&self.file)
            .env("TZ", "UTC")
            .kill_on_drop(true)
            .spawn();
        spawned.with_context(|| format!("cannot start {}", self.program.display()))
    }
}

pub(super) async fn terminate(child: &mut Child) -> anyhow::Result<()> {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        kill_process(pid, Signal::TERM)?;
    }
    if tokio::time::timeout(STOP_TIMEOUT, child.wait())
        .await
        .is_err()
    {
        child.kill().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mtxfleet_test_support::real_server::wait_for;

    use super::*;

    /// Uses `sh` in place of MediaMTX, so that the configuration file is a script.
    fn runner(directory: &Path) -> RunMediamtx {
        RunMediamtx {
            file: directory.join("mediamtx.yml"),
            program: "sh".into(),
        }
    }

    #[tokio::test]
    async fn mediamtx_starts_with_its_file_and_restarts_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let runner = runner(directory.path());
        let pids = || std::fs::read_to_string(path.join("pids")).unwrap_or_default();
        let agent = async {
            tokio::time::sleep(2 * CONFIG_POLL_INTERVAL).await;
            std::fs::write(
                &runner.file,
                format!("echo $$ >>{}/pids; exec sleep 100", path.display()),
            )
            .unwrap();
            wait_for("the first start", async || pids().lines().count() == 1).await;
            std::fs::write(path.join(RESTART_FILE), "").unwrap();
            wait_for("the restart", async || pids().lines().count() == 2).await;
        };

        runner.supervise(path, agent).await.unwrap();
        assert!(
            pids()
                .lines()
                .all(|pid| !Path::new("/proc").join(pid).exists())
        );
        assert!(path.join(USAGE_FILE).exists());
    }

    #[tokio::test(start_paused = true)]
    async fn mediamtx_does_not_start_until_an_old_file_is_corrected() {
        let directory = tempfile::tempdir().unwrap();
        let runner = RunMediamtx {
            program: "/no/such/program".into(),
            ..runner(directory.path())
        };
        let released = include_str!("../../../tests/data/released/recordings/distribution.yml");
        std::fs::write(&runner.file, released).unwrap();
        let run = || runner.supervise(directory.path(), tokio::time::sleep(STOP_TIMEOUT));

        run().await.expect("it should not try to start the program");
        stop_cleaner::correct(&runner.file).unwrap();
        assert_eq!(
            run().await.unwrap_err().to_string(),
            "cannot start /no/such/program"
        );
    }

    #[tokio::test]
    async fn exit_of_mediamtx_fails_the_container() {
        let directory = tempfile::tempdir().unwrap();
        let runner = runner(directory.path());
        std::fs::write(&runner.file, "exit 3").unwrap();
        let error = runner
            .supervise(directory.path(), std::future::pending())
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "MediaMTX exited unexpectedly (exit status: 3)"
        );
    }
}
