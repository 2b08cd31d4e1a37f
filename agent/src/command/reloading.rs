//! Reloads the agent's configuration on SIGHUP or on request, and passes the changes to the running components.
//!
//! ```text
//!  SIGHUP, POST /v1/reload --> Config::load --> Config::change_to --+--> live keys: reload hooks and the node
//!                                 | invalid                         +--> other keys: the agent restarts
//!                                 +--> reported as a problem; the old configuration stays
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{Finding, NodeId, ReloadView, UnixMillis};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};

use super::logins::Logins;
use crate::config::{CloudDriver, Config, ConfigErrors, Machine};
use crate::edge::clock::Clock;
use crate::edge::http::ReloadOrder;
use crate::edge::resolver::Resolver;
use crate::node::NodeSettings;
use crate::node::event::Event;
use crate::node::verdict::kinds::{self, Kind};

/// Delay before a restart, so that the reload response reaches the client first.
const TO_ANSWER: Duration = Duration::from_millis(100);

const TRY_AGAIN: Duration = Duration::from_secs(60);

/// A component's reload callback. It receives the whole configuration and must detect the changes that matter to it.
pub(super) type Follower = Box<dyn Fn(&Config) + Send + Sync>;

/// Holds the running configuration and everything that must be notified when it changes.
pub(super) struct Reloading {
    pub path: PathBuf,
    /// The configuration that is in effect.
    pub running: Config,
    pub followers: Vec<Follower>,
    pub logins: Logins,
    pub resolver: Option<Arc<Resolver>>,
    /// The text of the fleet settings, or `None` if this node has not received them yet.
    pub fleets: watch::Receiver<Option<Arc<str>>>,
    /// The fleet-wide keys that this node's own file overrides.
    pub own: watch::Sender<Vec<String>>,
    /// Configuration problems to include in the health summary.
    pub refused: watch::Sender<Vec<Finding>>,
    pub settings: Box<dyn Fn(&Config) -> NodeSettings + Send + Sync>,
    /// Sends events to the node. The capacity is one, so a free slot means that the node has received the previous
    /// event.
    pub node: mpsc::Sender<Event>,
}

impl Reloading {
    /// Handles reloads. Returns when the agent must restart to apply a change.
    pub(super) async fn run(&mut self, mut hangup: Signal, mut orders: mpsc::Receiver<ReloadOrder>) {
        loop {
            let order = tokio::select! {
                Some(()) = hangup.recv() => None,
                Some(order) = orders.recv() => Some(order),
                () = until(self.running.access.as_ref().and_then(|access| access.next_end)) => None,
            };
            let came = self.reload().await.inspect_err(|errors| {
                tracing::error!("the new configuration is invalid; keeping the current one:\n{errors}");
                self.refused.send_replace(vec![kinds::CONFIG_REFUSED.found(&self.running.node.id, place(errors))]);
            });
            let starts_anew = came.as_ref().is_ok_and(|view| !view.starts_anew.is_empty());
            if let Some(order) = order {
                // The client may have disconnected.
                let _ = order.send(came);
            }
            if starts_anew {
                return tokio::time::sleep(TO_ANSWER).await;
            }
        }
    }

    /// # Errors
    /// Fails with every error in the file. The running configuration is then unchanged.
    async fn reload(&mut self) -> Result<ReloadView, String> {
        let fleets = self.fleets.borrow().clone();
        let new = self.read(move |path, machine| Config::load_over(path, machine, fleets.as_deref())).await?;
        let changes = self.running.change_to(&new);
        let starts_anew =
            !changes.at_a_start.is_empty() && changes.can_start_anew() && self.is_safe_to_start(&new).await;
        if !changes.taken.is_empty() {
            self.logins.follow(&changes.config).await.map_err(|error| format!("{}: {error:#}", self.path.display()))?;
            self.running = Config { own: new.own.clone(), ..changes.config };
            self.hand_on().await;
        }
        new.warnings().for_each(|warning| tracing::warn!("{warning}"));
        self.own.send_replace(new.own.keys.clone());
        let (starts_anew, needs_restart) = changes.at_a_start.into_iter().partition::<Vec<_>, _>(|_| starts_anew);
        self.refused.send_replace(told(&self.running.node.id, &new.own.differing, &needs_restart));
        tracing::info!(taken = changes.taken.join(", "), "configuration reloaded");
        starts_anew.iter().for_each(|key| tracing::info!("{key} changed; restarting the agent"));
        needs_restart.iter().for_each(|key| tracing::warn!("{key} changed and requires an agent restart"));
        Ok(ReloadView { node: self.running.node.id.clone(), taken: changes.taken, needs_restart, starts_anew })
    }

    /// Returns true if a restart would interrupt no stream and would load the same configuration. It would load a
    /// different one if the latest fleet settings are not on disk yet.
    async fn is_safe_to_start(&self, new: &Config) -> bool {
        !self.resolver.as_ref().is_some_and(|resolver| resolver.carries_streams())
            && self.read(Config::load_on).await.is_ok_and(|at_a_start| at_a_start.values == new.values)
    }

    /// Loads the configuration on a blocking thread, reusing the instance metadata from startup.
    async fn read(
        &self,
        load: impl FnOnce(&Path, Option<Machine>) -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<Config, String> {
        let (path, machine) = (self.path.clone(), machine_of(&self.running));
        let read = tokio::task::spawn_blocking(move || load(&path, machine)).await;
        read.map_err(|error| error.to_string())?.map_err(|errors| errors.to_string())
    }

    async fn hand_on(&self) {
        let config = &self.running;
        self.followers.iter().for_each(|follow| follow(config));
        if config.access.is_some() && config.mediamtx.rendered.file.is_none() {
            tracing::info!("the agent does not manage mediamtx.yml; if users changed, run `mtxfleet render mediamtx` to \
             update that file");
        }
        if self.node.send(Event::Reloaded(Box::new((self.settings)(config)))).await.is_ok() {
            // Wait until the node has the new settings, so that they apply to any request that follows the reload
            // response.
            let _permit = self.node.reserve().await;
        }
    }
}

/// Sleeps until the next password expires. If that time has passed because the reload failed, sleeps for the retry
/// interval.
async fn until(end: Option<UnixMillis>) {
    let Some(end) = end else { return std::future::pending().await };
    let left = end.since(Clock::wall());
    tokio::time::sleep(if left.is_zero() { TRY_AGAIN } else { left }).await;
}

/// Returns the instance metadata in the configuration, if the driver is AWS.
pub(super) fn machine_of(config: &Config) -> Option<Machine> {
    match &config.cloud.as_ref()?.driver {
        CloudDriver::Aws(aws) => Some(aws.machine.clone()),
        _ => None,
    }
}

/// Returns the problems to report for a valid configuration: overridden fleet settings, and keys that await a restart.
pub(super) fn told(node: &NodeId, own_way: &[String], needs_restart: &[String]) -> Vec<Finding> {
    let named = |kind: &Kind, keys: &[String]| (!keys.is_empty()).then(|| kind.found(node, keys.join(", ")));
    let told = [named(&kinds::SETTINGS_DIFFER, own_way), named(&kinds::RESTART_NEEDED, needs_restart)];
    told.into_iter().flatten().collect()
}

/// Returns the file, line and key of the first error. The message is omitted, because it may quote a secret and the
/// health summary is public.
fn place(errors: &str) -> String {
    let first = errors.lines().next().unwrap_or_default();
    first.splitn(3, ": ").take(2).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests;
