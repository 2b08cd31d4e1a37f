//! Runs Python programs in a fresh virtual environment that contains only the packages they need.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use super::process::{Process, ProcessSpec};
use super::{CLUSTER, TestCluster, programs};

/// This environment variable holds the path of the built wheel. The `make` targets set it.
pub const WHEEL: &str = "MTXFLEET_WHEEL";

/// The timeout for installing packages. PyAV and numpy are about 60 MB, and installing from git
/// builds the package first. That takes minutes, or longer on a busy machine.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1200);

/// A Python virtual environment.
#[derive(Debug)]
pub struct Python {
    program: PathBuf,
}

impl Python {
    /// Creates a virtual environment in `directory` and installs packages, given as PyPI names or
    /// wheel paths.
    ///
    /// # Errors
    /// Fails if the installation fails. The error includes pip's output.
    pub async fn install(packages: &[&str], directory: &Path) -> Result<Self> {
        let venv = directory.join("venv");
        run(Command::new(programs::find("python3")?)
            .args(["-m", "venv"])
            .arg(&venv))
        .await?;

        let pip = venv.join("bin/pip");
        run(Command::new(pip)
            .args(["install", "--quiet", "--disable-pip-version-check"])
            .args(packages))
        .await?;
        Ok(Self {
            program: venv.join("bin/python"),
        })
    }

    /// Returns the command that runs a script with these arguments.
    #[must_use]
    pub fn spec(&self, name: &str, script: &Path, args: &[&str]) -> ProcessSpec {
        ProcessSpec::new(name, self.program.clone())
            .args([script.display().to_string()])
            .args(args.iter().copied())
    }

    /// Starts a script as a worker of the test cluster. Its output goes to its log file.
    ///
    /// # Errors
    /// Fails if the script cannot be started.
    pub fn worker(
        &self,
        cluster: &TestCluster,
        name: &str,
        script: &Path,
        args: &[&str],
    ) -> Result<Process> {
        let url = format!("rtsp://{}", cluster.balancer.live);
        let agents: Vec<String> = cluster.nodes.iter().map(|node| node.agent.url()).collect();
        let mut spec = self
            .spec(name, script, args)
            .env("MTXFLEET_URL", url)
            .env("MTXFLEET_CLUSTER", CLUSTER)
            .env("MTXFLEET_AGENTS", agents.join(","))
            .env("MTXFLEET_WORKER_TOKEN", cluster.worker_token());
        if let Some(redis) = &cluster.redis {
            spec = spec.env("MTXFLEET_REDIS", redis.url());
        }
        spec.start(&cluster.logs())
    }

    /// Runs Python code to completion and returns its standard output.
    ///
    /// # Errors
    /// Fails if the code fails. The error includes its output.
    pub async fn script(&self, text: &str) -> Result<String> {
        run(Command::new(&self.program).args(["-c", text])).await
    }

    /// Runs an installed program, such as `mypy`, in `directory` and returns its standard output.
    ///
    /// # Errors
    /// Fails if the program fails. The error includes its output.
    pub async fn run(&self, program: &str, args: &[&str], directory: &Path) -> Result<String> {
        run(Command::new(self.program.with_file_name(program))
            .args(args)
            .current_dir(directory))
        .await
    }
}

async fn run(command: &mut Command) -> Result<String> {
    let output = tokio::time::timeout(INSTALL_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{command:?} took too long"))??;
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed:\n{printed}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
