//! `mtxfleet local-cloud` emulates one autoscaling group per role, with processes on this machine
//! as instances.
//!
//! ```text
//!  agents, curl --HTTP--> server --> Cloud (one task) --> Group: actual and desired instances
//!                                      |  ^
//!                          start, stop v  | running, exited
//!                                    one task per instance: its directory and its programs
//! ```
//! It runs as a separate process, so that it outlives a killed orchestrator as a real cloud would.
//! A group launches missing instances after a launch delay. Every instance is protected from
//! scale-in, so lowering the desired size terminates nothing. Terminating an instance with a
//! decrement lowers the desired size, and is refused at the minimum. Faults can be injected for
//! testing. See `docs/operate/local-cloud.md` for a walkthrough.

mod faults;
mod group;
mod instance;
mod server;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_leader::cloud::{CloudCall, Group as Listing};
use mtxfleet_wire::{InstanceId, Role};
use tokio::sync::{mpsc, oneshot, watch};

pub use faults::Faults;
use group::Group;
use instance::{Plan, Report};
#[doc(hidden)]
pub use settings::fill;
pub use settings::{GroupSettings, LocalCloudSettings, SettingsError};

use mtxfleet_sys::clock::Clock;

/// How often to check for launches that are due.
const TICK: Duration = Duration::from_millis(50);

/// Extra time for all instances to stop at shutdown, in addition to their own `stop_within`.
const STOP_SLACK: Duration = Duration::from_secs(2);

/// Why a call was not carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    Unknown(String),
    Refused(String),
    Throttled,
    Failed,
    /// The local cloud is shutting down.
    Ending,
}

/// A call from the HTTP server to the task that owns the groups.
#[derive(Debug)]
struct Request {
    role: Role,
    call: CloudCall,
    answer: oneshot::Sender<Result<Option<Listing>, CallError>>,
}

/// Runs until `stop` completes, then stops every instance and waits for them.
///
/// # Errors
/// Fails if the address is in use or the log directory cannot be created.
pub async fn run(
    settings: LocalCloudSettings,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let clock = Clock::start();
    let logs = settings.logs();
    std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let (requests_in, mut requests) = mpsc::channel(64);
    let (reports_in, mut reports) = mpsc::channel(64);
    let faults = watch::Sender::new(Faults::default());
    let address = server::start(settings.listen, requests_in, faults.clone()).await?;
    tracing::info!("the local cloud is listening on http://{address}");

    let longest = settings
        .groups
        .iter()
        .map(|group| group.stop_within)
        .max()
        .unwrap_or_default();
    let mut cloud = Cloud {
        groups: settings
            .groups
            .iter()
            .map(|group| (group.role, Group::new(group)))
            .collect(),
        settings,
        clock,
        faults: faults.subscribe(),
        stops: BTreeMap::new(),
        reports: reports_in,
    };

    let mut tick = tokio::time::interval(TICK);
    let mut stop = std::pin::pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => break,
            // The client may have disconnected.
            Some(Request { role, call, answer }) = requests.recv() => drop(answer.send(cloud.call(role, call))),
            Some(report) = reports.recv() => cloud.on_report(report),
            _ = tick.tick() => {}
        }
        cloud.tick();
    }

    tracing::info!(instances = cloud.stops.len(), "stopping all instances");
    for stop in cloud.stops.values() {
        stop.send_replace(true);
    }

    let ended = async {
        while !cloud.stops.is_empty() {
            let Some(report) = reports.recv().await else {
                return;
            };
            cloud.on_report(report);
        }
    };

    // Any remaining processes are killed when this process exits.
    _ = tokio::time::timeout(longest + STOP_SLACK, ended).await;
    Ok(())
}

struct Cloud {
    settings: LocalCloudSettings,
    clock: Clock,
    groups: BTreeMap<Role, Group>,
    faults: watch::Receiver<Faults>,
    /// The stop signal of each instance that has a task.
    stops: BTreeMap<InstanceId, watch::Sender<bool>>,
    reports: mpsc::Sender<Report>,
}

impl Cloud {
    fn tick(&mut self) {
        for group in self.groups.values_mut() {
            for launch in group.tick(self.clock.mono(), &self.faults.borrow()) {
                tracing::info!(instance = %launch.instance, node = %launch.node, "starting");
                let (stop, stopped) = watch::channel(false);
                self.stops.insert(launch.instance.clone(), stop);
                let plan = Plan::new(&self.settings, Arc::clone(&group.settings), launch);
                tokio::spawn(instance::run(plan, stopped, self.reports.clone()));
            }
        }
    }

    fn on_report(&mut self, report: Report) {
        let now = self.clock.mono();
        match report {
            Report::Runs(instance) => self
                .groups
                .values_mut()
                .for_each(|group| group.runs(&instance)),
            Report::Gone { instance, why } => {
                match &why {
                    Some(why) => tracing::warn!(%instance, %why, "instance failed"),
                    None => tracing::info!(%instance, "instance terminated"),
                }
                self.stops.remove(&instance);
                self.groups
                    .values_mut()
                    .for_each(|group| group.gone(now, &instance, why.as_deref()));
            }
        }
    }

    fn call(&mut self, role: Role, call: CloudCall) -> Result<Option<Listing>, CallError> {
        let now = self.clock.mono();
        let faults = self.faults.borrow();
        let known: Vec<&str> = self.groups.keys().map(|role| role.as_str()).collect();
        let unknown = CallError::Unknown(format!(
            "there is no group for {role}; configured groups: {}",
            known.join(", ")
        ));
        let group = self.groups.get_mut(&role).ok_or(unknown)?;
        match call {
            CloudCall::Describe => return Ok(Some(group.listing(now))),
            CloudCall::SetDesired { .. } if faults.fail_desired => return Err(CallError::Failed),
            CloudCall::SetDesired { desired } => {
                tracing::info!(%role, desired, "setting the desired size");
                group.set_desired(desired)?;
            }
            CloudCall::End {
                instance,
                decrement,
            } => {
                if let Some(why) = faults.termination_refusal(&instance) {
                    return Err(CallError::Refused(why.clone()));
                }
                if group.end(&instance, decrement)?
                    && let Some(stop) = self.stops.get(&instance)
                {
                    tracing::info!(%instance, "terminating");
                    stop.send_replace(true);
                }
            }
        }

        Ok(None)
    }
}
