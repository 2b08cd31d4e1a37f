//! Reloads the agent's configuration on SIGHUP or on request, and passes the changes to the running
//! components.
//!
//! ```text
//!  SIGHUP, POST /v1/reload --> Config::load --> Config::change_to --+--> live keys: reload hooks and the node
//!                                 | invalid                         +--> other keys: the agent restarts
//!                                 +--> reported as a problem; the old configuration stays
//! ```

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::ReloadRequest;
use mtxfleet_config::{CloudDriver, Config, ConfigErrors, Machine};
use mtxfleet_node::NodeSettings;
use mtxfleet_node::event::Event;
use mtxfleet_node::problems::kinds;
use mtxfleet_node::problems::kinds::Kind;
use mtxfleet_resolver::Resolver;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{NodeId, ProblemReport, ReloadView, UnixMillis};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

use super::auth::AuthService;

/// Delay before a restart, so that the reload response reaches the client first.
pub const RESTART_DELAY: Duration = Duration::from_millis(100);

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A component's reload callback. It receives the whole configuration and must detect the changes
/// that matter to it.
pub type ReloadHook = Box<dyn Fn(&Config) + Send + Sync>;

/// Holds the running configuration and everything that must be notified when it changes.
pub struct Reloader {
    pub path: PathBuf,
    /// The configuration that is in effect.
    pub running: Config,
    pub reload_hooks: Vec<ReloadHook>,
    pub auth: AuthService,
    pub resolver: Option<Arc<Resolver>>,
    /// The text of the fleet settings, or `None` if this node has not received them yet.
    pub fleet_settings: watch::Receiver<Option<Arc<str>>>,
    /// The fleet-wide keys that this node's own file overrides.
    pub own: watch::Sender<Vec<String>>,
    /// Configuration problems to include in the health summary.
    pub refused: watch::Sender<Vec<ProblemReport>>,
    pub settings: Box<dyn Fn(&Config) -> NodeSettings + Send + Sync>,
    /// Sends events to the node. The capacity is one, so a free slot means that the node has
    /// received the previous event.
    pub node: mpsc::Sender<Event>,
}

impl Reloader {
    /// Handles reloads. Returns when the agent must restart to apply a change.
    pub async fn run(&mut self, mut hangup: Signal, mut requests: mpsc::Receiver<ReloadRequest>) {
        loop {
            let request = tokio::select! {
                Some(()) = hangup.recv() => None,
                Some(request) = requests.recv() => Some(request),
                () = sleep_until_expiry(self.running.access.as_ref().and_then(|access| access.next_expiry)) => None,
            };
            let result = self.reload().await.inspect_err(|errors| {
                tracing::error!(
                    "the new configuration is invalid; keeping the current one:\n{errors}"
                );
                self.refused.send_replace(vec![
                    kinds::CONFIG_REFUSED.found(&self.running.node.id, error_location(errors)),
                ]);
            });

            let restarts = result
                .as_ref()
                .is_ok_and(|view| !view.triggers_restart.is_empty());
            if let Some(request) = request {
                // The client may have disconnected.
                let _ = request.send(result);
            }

            if restarts {
                return tokio::time::sleep(RESTART_DELAY).await;
            }
        }
    }

    /// Loads the configuration again and applies the changes that need no restart.
    ///
    /// # Errors
    ///
    /// Fails with every error in the file. The running configuration is then unchanged.
    pub async fn reload(&mut self) -> Result<ReloadView, String> {
        let fleet_settings = self.fleet_settings.borrow().clone();
        let new = self
            .read(move |path, machine| {
                Config::load_with_settings(path, machine, fleet_settings.as_deref())
            })
            .await?;
        if let (Some(old), Some(new)) = (
            &self.running.mediamtx.recording_dir,
            &new.mediamtx.recording_dir,
        ) && old != new
            && loses_write_access(old, new)
        {
            return Err(format!(
                "{}: mediamtx.recording_dir: MediaMTX cannot write to {}; give that directory the \
                 owner and mode of {}",
                self.path.display(),
                new.display(),
                old.display()
            ));
        }
        let changes = self.running.change_to(&new);
        let restarts = !changes.pending_restart.is_empty()
            && changes.can_self_restart()
            && self.is_safe_to_start(&new).await;
        if !changes.applied.is_empty() {
            self.auth
                .reconfigure(&changes.config)
                .await
                .map_err(|error| format!("{}: {error:#}", self.path.display()))?;
            self.running = Config {
                own: new.own.clone(),
                ..changes.config
            };
            self.notify_components().await;
        }

        new.warnings()
            .for_each(|warning| tracing::warn!("{warning}"));
        self.own.send_replace(new.own.keys.clone());
        let (restarts, needs_restart) = changes
            .pending_restart
            .into_iter()
            .partition::<Vec<_>, _>(|_| restarts);
        self.refused.send_replace(config_problems(
            &self.running.node.id,
            &new.own.differing,
            &needs_restart,
        ));
        tracing::info!(
            applied = changes.applied.join(", "),
            "configuration reloaded"
        );
        restarts
            .iter()
            .for_each(|key| tracing::info!("{key} changed; restarting the agent"));
        needs_restart
            .iter()
            .for_each(|key| tracing::warn!("{key} changed and requires an agent restart"));
        Ok(ReloadView {
            node: self.running.node.id.clone(),
            applied: changes.applied,
            needs_restart,
            triggers_restart: restarts,
        })
    }

    /// Returns true if the agent can restart safely. That is the case if no stream passes through
    /// the agent, and a restart would load the same configuration as `new`. A restart would load a
    /// different one if the latest fleet settings are not on disk yet.
    async fn is_safe_to_start(&self, new: &Config) -> bool {
        !self
            .resolver
            .as_ref()
            .is_some_and(|resolver| resolver.carries_streams())
            && self
                .read(Config::load_with_machine)
                .await
                .is_ok_and(|on_startup| on_startup.values == new.values)
    }

    /// Loads the configuration on a blocking thread, reusing the instance metadata from startup.
    async fn read(
        &self,
        load: impl FnOnce(&Path, Option<Machine>) -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<Config, String> {
        let path = self.path.clone();
        let machine = machine_of(&self.running);
        let read = tokio::task::spawn_blocking(move || load(&path, machine)).await;
        read.map_err(|error| error.to_string())?
            .map_err(|errors| errors.to_string())
    }

    async fn notify_components(&self) {
        let config = &self.running;
        self.reload_hooks.iter().for_each(|follow| follow(config));
        if config.access.is_some() && config.mediamtx.rendered.file.is_none() {
            tracing::info!(
                "the agent does not manage mediamtx.yml; if users changed, run `mtxfleet render \
                 mediamtx` to update that file"
            );
        }
        if self
            .node
            .send(Event::Reloaded(Box::new((self.settings)(config))))
            .await
            .is_ok()
        {
            // Wait until the node has the new settings, so that they apply to any request that
            // follows the reload response.
            let _permit = self.node.reserve().await;
        }
    }
}

/// Whether the owner of `old` cannot create files in `new`. The agent cannot try it, because
/// MediaMTX has another account. Any group that may write is assumed to include MediaMTX.
fn loses_write_access(old: &Path, new: &Path) -> bool {
    let existing = new.ancestors().find_map(|it| it.metadata().ok());
    old.metadata()
        .ok()
        .zip(existing)
        .is_some_and(|(old, new)| old.uid() != 0 && new.uid() == 0 && new.mode() & 0o022 == 0)
}

/// Sleeps until the next password expires. If that time has passed because the reload failed,
/// sleeps for the retry interval.
async fn sleep_until_expiry(end: Option<UnixMillis>) {
    let Some(end) = end else {
        return std::future::pending().await;
    };
    let left = end.since(Clock::wall());
    tokio::time::sleep(if left.is_zero() { RETRY_INTERVAL } else { left }).await;
}

/// Returns the instance metadata in the configuration, if the driver is AWS.
pub fn machine_of(config: &Config) -> Option<Machine> {
    match &config.cloud.as_ref()?.driver {
        CloudDriver::Aws(aws) => Some(aws.machine.clone()),
        _ => None,
    }
}

/// Returns the problems to report for a valid configuration: overridden fleet settings, and keys
/// that await a restart.
pub fn config_problems(
    node: &NodeId,
    overridden: &[String],
    needs_restart: &[String],
) -> Vec<ProblemReport> {
    let named = |kind: &Kind, keys: &[String]| {
        (!keys.is_empty()).then(|| kind.found(node, keys.join(", ")))
    };
    let problems = [
        named(&kinds::SETTINGS_DIFFER, overridden),
        named(&kinds::RESTART_NEEDED, needs_restart),
    ];
    problems.into_iter().flatten().collect()
}

/// Returns the file, line and key of the first error. The message is omitted, because it may quote
/// a secret and the health summary is public.
fn error_location(errors: &str) -> String {
    let first = errors.lines().next().unwrap_or_default();
    first.splitn(3, ": ").take(2).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recordings_cannot_move_to_a_directory_that_only_root_may_change() {
        let old = tempfile::tempdir().unwrap();
        let old = old.path();
        if old.metadata().unwrap().uid() == 0 {
            assert!(!loses_write_access(old, Path::new("/usr")));
            std::os::unix::fs::chown(old, Some(1), None).unwrap();
        }
        assert!(loses_write_access(old, Path::new("/usr")));
        assert!(loses_write_access(old, Path::new("/usr/not/created")));
        assert!(!loses_write_access(old, &old.join("new")));
    }
}
