//! Notices that a new MediaMTX binary has been installed, and restarts MediaMTX once the node is
//! drained.
//!
//! Until then, the restart counts as a pending setting, so `mtxfleet apply` rolls it out like any
//! other.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::Snapshot;
use mtxfleet_mediamtx::file::{Refusal, accepts};
use mtxfleet_mediamtx::version::Version;
use mtxfleet_mediamtx::{MediaMtx, checks, version};
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::program;
use mtxfleet_wire::{NodeState, UnixMillis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESTART_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Upgrade {
    #[default]
    None,
    Pending,
    /// The new binary cannot run with this node's configuration, for the given reason.
    Unusable(String),
}

#[derive(Debug)]
pub struct UpgradeWatcher {
    pub program: String,
    /// MediaMTX's configuration file.
    pub file: PathBuf,
    pub restart_command: Vec<String>,
    pub mediamtx: Arc<MediaMtx>,
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
}

/// Identifies the contents of the binary by inode, size and modification time.
type FileId = (u64, u64, i64);

impl UpgradeWatcher {
    pub fn start(self) -> watch::Receiver<Upgrade> {
        let (state, receiver) = watch::channel(Upgrade::None);
        tokio::spawn(async move { self.run(&state).await });
        receiver
    }

    async fn run(&self, state: &watch::Sender<Upgrade>) {
        let mut known = self.installed().map(|(id, _)| id);
        let mut installed_at = None;
        let mut has_compared = false;
        let mut next_restart = Instant::now();

        while !state.is_closed() {
            let last_poll = Clock::wall();
            sleep(POLL_INTERVAL).await;
            let Some((id, changed)) = self.installed() else {
                let why = format!("{} is missing or not executable", self.program);
                state.send_replace(Upgrade::Unusable(why));
                continue;
            };
            if known.replace(id) != Some(id) {
                // A symbolic link may have been pointed at an old file.
                installed_at = Some(changed.max(last_poll));
                state.send_replace(Upgrade::None);
            }
            if !has_compared && let Some((running, started)) = self.mediamtx.running_version().await
            {
                has_compared = true;
                // No restart could catch up with a file from the future.
                if changed <= Clock::wall() && self.may_predate_binary(running, started).await {
                    installed_at = installed_at.or(Some(changed));
                }
            }

            let Some(installed) = installed_at else {
                state.send_replace(Upgrade::None);
                continue;
            };
            let Some((_, started)) = self.mediamtx.running_version().await else {
                continue;
            };
            let current = state.borrow().clone();
            match current {
                _ if started >= installed => {
                    installed_at = None;
                    state.send_replace(Upgrade::None);
                }
                Upgrade::None | Upgrade::Unusable(_) => _ = state.send_replace(self.check().await),
                Upgrade::Pending if self.is_drained() && Instant::now() >= next_restart => {
                    tracing::info!("restarting MediaMTX with the new binary");
                    next_restart = Instant::now() + RESTART_RETRY_DELAY;
                    checks::run_restart_command(&self.restart_command).await;
                }
                Upgrade::Pending => {}
            }
        }
    }

    /// Returns the binary's identity and the time at which it was put there.
    fn installed(&self) -> Option<(FileId, UnixMillis)> {
        let file = program::find(&self.program)?.metadata().ok()?;
        let changed = u64::try_from(file.ctime() * 1000 + file.ctime_nsec() / 1_000_000).ok()?;
        Some(((file.ino(), file.len(), file.mtime()), UnixMillis(changed)))
    }

    /// Whether the binary may have been installed between MediaMTX's start and this agent's. A start
    /// time before the boot comes from a wrong clock, so only the versions can show it then.
    async fn may_predate_binary(&self, running: Option<Version>, started: UnixMillis) -> bool {
        let program = self.program.clone();
        sysinfo::System::boot_time().is_ok_and(|boot| started.0 / 1000 >= boot)
            || tokio::task::spawn_blocking(move || version::installed(&program))
                .await
                .is_ok_and(|installed| installed != running)
    }

    async fn check(&self) -> Upgrade {
        let checked = match tokio::fs::read_to_string(&self.file).await {
            Ok(text) => accepts(&self.program, &text).await,
            Err(error) => Err(Refusal::NotValidated(error.to_string())),
        };
        checked.map_or_else(
            |refusal| Upgrade::Unusable(refusal.to_string()),
            |()| Upgrade::Pending,
        )
    }

    fn is_drained(&self) -> bool {
        self.snapshots
            .borrow()
            .node
            .load
            .as_ref()
            .is_some_and(|load| load.state == NodeState::Offline)
    }
}
