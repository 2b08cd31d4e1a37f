//! Where a machine's files are: in the package's directories, or all in one directory.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mtxfleet_daemon::account::CONFIG_DIR;
use mtxfleet_wire::Role;

/// `mtxfleet up` holds a lock on this file while it runs.
const LOCK_FILE: &str = "up.lock";
const LOCK_ATTEMPTS: u32 = 40;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The link in the default directory through which commands find a fleet that runs elsewhere.
const RUNNING_LINK: &str = "running";
/// The image lets any user create this directory, because a container's user may have no home.
const CONTAINER_DIRECTORY: &str = "/mtxfleet/machine";
/// The path of a Unix socket has at most 107 bytes, and the directory contains several.
const MAX_DIRECTORY_BYTES: usize = 72;

#[derive(Debug, Clone)]
pub(super) struct Layout {
    pub has_services: bool,
    /// Whether this is the main process of a container that stands for a MediaMTX.
    pub is_container: bool,
    pub config: PathBuf,
    pub state: PathBuf,
    pub balancer_config: PathBuf,
    pub balancer_state: PathBuf,
    pub recordings: PathBuf,
    /// Where a downloaded MediaMTX goes.
    pub programs: PathBuf,
}

impl Layout {
    pub(super) fn packaged() -> Self {
        Self {
            has_services: true,
            is_container: false,
            config: CONFIG_DIR.into(),
            state: "/var/lib/mtxfleet".into(),
            balancer_config: "/etc/mtxfleet-lb".into(),
            balancer_state: "/var/lib/mtxfleet-lb".into(),
            recordings: crate::command::init::RECORDING_DIR.into(),
            programs: "/usr/local/bin".into(),
        }
    }

    pub(super) fn in_directory(given: Option<&Path>, is_container: bool) -> anyhow::Result<Self> {
        let root = given
            .map(Path::to_owned)
            .or(is_container.then(|| CONTAINER_DIRECTORY.into()))
            .or_else(default_directory)
            .context("HOME is not set; pass --directory")?;
        let root = std::path::absolute(root)?;
        let shown = root.display().to_string();
        ensure!(
            shown.len() <= MAX_DIRECTORY_BYTES
                && !shown.contains([' ', '#', '"', '\'', '\\', '$', '%']),
            "cannot use {shown}; pass a --directory of up to {MAX_DIRECTORY_BYTES} characters, \
             without spaces, quotes or any of #$%"
        );
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&root)
            .with_context(|| format!("cannot create {shown}; choose another --directory"))?;

        Ok(Self {
            has_services: false,
            is_container,
            state: root.join("state"),
            balancer_config: root.clone(),
            balancer_state: root.join("balancer"),
            recordings: root.join("recordings"),
            programs: root.join("bin"),
            config: root,
        })
    }

    pub(super) fn node(&self, role: Role) -> PathBuf {
        match role {
            Role::Ingestion => self.config.clone(),
            Role::Distribution => self.config.join(role.as_str()),
        }
    }

    pub(super) fn agent_toml(&self, role: Role) -> PathBuf {
        self.node(role).join("agent.toml")
    }

    /// The agent creates this file to have its MediaMTX restarted in the foreground.
    pub(super) fn restart_request(&self, role: Role) -> PathBuf {
        self.node(role).join("mediamtx.restart")
    }

    /// Returns `None` if another `mtxfleet up` uses these files.
    pub(super) async fn lock(&self) -> anyhow::Result<Option<File>> {
        let path = if self.has_services {
            "/run/mtxfleet-up.lock".into()
        } else {
            self.config.join(LOCK_FILE)
        };
        let file =
            File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        // Other commands hold a shared lock for a moment, to find out whether the fleet runs.
        for _ in 0..LOCK_ATTEMPTS {
            match file.try_lock() {
                Ok(()) => return Ok(Some(file)),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_RETRY_DELAY).await,
                Err(TryLockError::Error(error)) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Makes this user's commands find the fleet, unless they already find another one. Without a
    /// home directory, they need `--agent`.
    pub(super) fn announce(&self) {
        if let (None, Some(default)) = (running_directory(), default_directory()) {
            _ = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&default);
            _ = fs::remove_file(default.join(RUNNING_LINK));
            _ = std::os::unix::fs::symlink(&self.config, default.join(RUNNING_LINK));
        }
    }
}

fn default_directory() -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(".local/state/mtxfleet"))
}

/// Returns the directory of a fleet that this user runs in the foreground.
pub(crate) fn running_directory() -> Option<PathBuf> {
    let linked =
        default_directory().and_then(|default| fs::read_link(default.join(RUNNING_LINK)).ok());
    linked
        .into_iter()
        .chain([CONTAINER_DIRECTORY.into()])
        .find(|directory| {
            File::open(directory.join(LOCK_FILE))
                .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_that_looks_for_the_fleet_does_not_keep_it_from_starting() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout {
            has_services: false,
            config: directory.path().to_owned(),
            ..Layout::packaged()
        };
        let probe = File::create(layout.config.join(LOCK_FILE)).unwrap();
        probe.lock_shared().unwrap();
        // This task runs only once the first attempt has failed.
        tokio::spawn(async move { probe.unlock().unwrap() });

        let first = layout.lock().await.unwrap();
        assert!(first.is_some() && layout.lock().await.unwrap().is_none());
    }
}
