//! Reads the agent's configuration again, on SIGHUP and when somebody asks, and hands on what may change while the agent runs.
//!
//! ```text
//!  SIGHUP, POST /v1/reload --> Config::load --> Config::change_to --+--> every part that follows, and the node
//!                                 | wrong                           +--> what none takes: the agent starts anew
//!                                 +--> the verdict; all goes on as before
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

/// Whoever ordered a reload gets the answer before the agent starts anew.
const TO_ANSWER: Duration = Duration::from_millis(100);

const TRY_AGAIN: Duration = Duration::from_secs(60);

/// A part's way to take another configuration. It is told every one, and sees for itself what has changed.
pub(super) type Follower = Box<dyn Fn(&Config) + Send + Sync>;

/// Everybody who hears of another configuration.
pub(super) struct Reloading {
    pub path: PathBuf,
    /// What is in force.
    pub running: Config,
    pub followers: Vec<Follower>,
    pub logins: Logins,
    pub resolver: Option<Arc<Resolver>>,
    /// The fleet's settings; `None`: not known.
    pub fleets: watch::Receiver<Option<Arc<str>>>,
    /// Keys of the fleet's settings that stand in this file.
    pub own: watch::Sender<Vec<String>>,
    /// For the verdict.
    pub refused: watch::Sender<Vec<Finding>>,
    pub settings: Box<dyn Fn(&Config) -> NodeSettings + Send + Sync>,
    /// Holds one, so that there is room again when the node has taken it.
    pub node: mpsc::Sender<Event>,
}

impl Reloading {
    /// Ends when the agent is to start anew.
    pub(super) async fn run(&mut self, mut hangup: Signal, mut orders: mpsc::Receiver<ReloadOrder>) {
        loop {
            let order = tokio::select! {
                Some(()) = hangup.recv() => None,
                Some(order) = orders.recv() => Some(order),
                () = until(self.running.access.as_ref().and_then(|access| access.next_end)) => None,
            };
            let came = self.reload().await.inspect_err(|errors| {
                tracing::error!("the configuration is refused, and all goes on as before:\n{errors}");
                self.refused.send_replace(vec![kinds::CONFIG_REFUSED.found(&self.running.node.id, place(errors))]);
            });
            let starts_anew = came.as_ref().is_ok_and(|view| !view.starts_anew.is_empty());
            if let Some(order) = order {
                // Who asked may have gone.
                let _ = order.send(came);
            }
            if starts_anew {
                return tokio::time::sleep(TO_ANSWER).await;
            }
        }
    }

    /// # Errors
    /// All that is wrong with the file. Nothing has changed then.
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
        tracing::info!(taken = changes.taken.join(", "), "configuration read again");
        starts_anew.iter().for_each(|key| tracing::info!("{key} has changed: the agent starts anew"));
        needs_restart.iter().for_each(|key| tracing::warn!("{key} has changed, and needs a restart of the agent"));
        Ok(ReloadView { node: self.running.node.id.clone(), taken: changes.taken, needs_restart, starts_anew })
    }

    /// It cuts nobody off, and a start reads the same: with settings of the fleet that are not on disk it would not.
    async fn is_safe_to_start(&self, new: &Config) -> bool {
        !self.resolver.as_ref().is_some_and(|resolver| resolver.carries_streams())
            && self.read(Config::load_on).await.is_ok_and(|at_a_start| at_a_start.values == new.values)
    }

    /// What the cloud said of this machine at the start is still so.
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
            tracing::info!("MediaMTX has its users from mediamtx.yml: after a change of them, render that file, too");
        }
        if self.node.send(Event::Reloaded(Box::new((self.settings)(config)))).await.is_ok() {
            // Whoever is answered now and orders something gets it by the new settings.
            let _permit = self.node.reserve().await;
        }
    }
}

/// A password ends then. Where the configuration was refused at that moment, it is tried again.
async fn until(end: Option<UnixMillis>) {
    let Some(end) = end else { return std::future::pending().await };
    let left = end.since(Clock::wall());
    tokio::time::sleep(if left.is_zero() { TRY_AGAIN } else { left }).await;
}

/// What the cloud said of this machine, where it did.
pub(super) fn machine_of(config: &Config) -> Option<Machine> {
    match &config.cloud.as_ref()?.driver {
        CloudDriver::Aws(aws) => Some(aws.machine.clone()),
        _ => None,
    }
}

/// What there is to say of a configuration that is good.
pub(super) fn told(node: &NodeId, own_way: &[String], needs_restart: &[String]) -> Vec<Finding> {
    let named = |kind: &Kind, keys: &[String]| (!keys.is_empty()).then(|| kind.found(node, keys.join(", ")));
    let told = [named(&kinds::SETTINGS_DIFFER, own_way), named(&kinds::RESTART_NEEDED, needs_restart)];
    told.into_iter().flatten().collect()
}

/// File, line and key of the first error. Everybody reads the verdict, and the rest may repeat a secret.
fn place(errors: &str) -> String {
    let first = errors.lines().next().unwrap_or_default();
    first.splitn(3, ": ").take(2).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests;
