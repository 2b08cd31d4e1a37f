//! The cloud: starts and ends machines. One driver for each kind, all behind the same calls. One that has hooks also says what is
//! to become of this machine, and is answered.
//!
//! ```text
//!  event loop -- CloudAsk --> CloudHandle --> a task for each call --> driver --HTTP, or a program--> the cloud
//!             <-- Event -------------------------------------------
//! ```
//! A call has 3 s, one by the operator's own command minutes, while the lease lasts that allows it. None is repeated here: whether to
//! ask again is the node's decision. `docs/ref/cloud.md` says what a driver's other side has to do.

#[cfg(feature = "aws")]
mod aws;
#[cfg(not(feature = "aws"))]
#[path = "no_aws.rs"]
mod aws;
mod driver;
mod exec;
mod local;
pub mod settings;
mod stats;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_agent_check::LoadBalancer;
use mtxfleet_leader::cloud::{CALL_WITHIN, CloudAnswer, CloudAsk, CloudCall, CloudError, Group};
use mtxfleet_leader::lifecycle::{HookAnswer, HookAsk};
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{ClusterName, InstanceId, Role};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use crate::settings::{CloudDriver, Machine};
pub use aws::{secret, send_logs, user_data};
use driver::Driver;
pub use stats::{CloudStats, FIGURES};

/// For a command that lists.
const COMMAND_WITHIN: Duration = Duration::from_secs(60);
/// One that grows the group or ends a machine has so many times as long: a provider's own tools may wait until that is done.
const TIMES_TO_ACT: u32 = 10;
/// The node hears so often that a command is still at it.
const GOES_ON_EVERY: Duration = Duration::from_secs(2);

/// What nobody has read yet.
const EVENTS_WAITING: usize = 64;

/// A listing as both drivers read it: a part of one says so.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    #[serde(default)]
    pub complete: bool,
    #[serde(flatten)]
    pub group: Group,
}

impl Listing {
    fn whole(self, role: Role) -> Result<CloudAnswer, CloudError> {
        if !self.complete {
            let some = self.group.instances.len();
            return Err(CloudError::Incomplete(format!("{some} instance(s), and it does not say that these are all")));
        }
        let mut ids: Vec<_> = self.group.instances.iter().map(|instance| &instance.id).collect();
        ids.sort();
        if let Some(twice) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(CloudError::Incomplete(format!("{} is in it twice", twice[0])));
        }
        if self.group.role != role {
            return Err(CloudError::Failed(format!("it lists the group for {}", self.group.role)));
        }
        Ok(CloudAnswer::Group(self.group))
    }
}

/// What the cloud says of this machine; `None`: it says nothing. Waits until there is an answer, and until the machine is to serve.
///
/// # Errors
/// Where nobody can be asked.
pub async fn this_machine(driver: &CloudDriver, cluster: &ClusterName, role: Role) -> anyhow::Result<Option<Machine>> {
    let CloudDriver::Aws(aws) = driver else { return Ok(None) };
    aws::machine(aws, cluster, role).await.map(Some)
}

/// Who signs for this machine with its own role, and the region that it is in; `None` where it has none.
///
/// # Errors
/// When nobody could be asked for credentials.
#[cfg(feature = "aws")]
pub fn role_of_machine(
    driver: Option<&CloudDriver>,
    cluster: &ClusterName,
    role: Role,
) -> anyhow::Result<Option<(mtxfleet_aws::Aws, String)>> {
    let Some(CloudDriver::Aws(aws)) = driver else { return Ok(None) };
    Ok(Some((aws::aws(aws, cluster, role)?, aws.machine.region.clone())))
}

/// Nobody does without AWS's crates.
///
/// # Errors
/// None.
#[cfg(not(feature = "aws"))]
pub fn role_of_machine<Signer>(
    _: Option<&CloudDriver>,
    _: &ClusterName,
    _: Role,
) -> anyhow::Result<Option<(Signer, String)>> {
    Ok(None)
}

/// Gives calls to the cloud. Nothing here waits.
#[derive(Debug, Clone)]
pub struct CloudHandle {
    driver: Arc<dyn Driver>,
    clock: Clock,
    stats: Arc<CloudStats>,
    events: mpsc::Sender<Event>,
    /// Whether this node is the orchestrator of its role.
    acts: watch::Sender<bool>,
    command_within: Duration,
}

impl CloudHandle {
    /// # Errors
    /// When the HTTP client cannot be made.
    pub fn new(
        driver: &CloudDriver,
        cluster: &ClusterName,
        role: Role,
        clock: Clock,
    ) -> anyhow::Result<(Self, mpsc::Receiver<Event>)> {
        let (events, receiver) = mpsc::channel(EVENTS_WAITING);
        let driver = driver::start(driver, cluster, role, events.clone())?;
        let acts = watch::channel(false).0;
        let cloud = Self { driver, clock, stats: Arc::default(), events, acts, command_within: COMMAND_WITHIN };
        Ok((cloud, receiver))
    }

    /// There is always an answer, [`Event::CloudAnswered`].
    pub fn ask(&self, ask: CloudAsk) {
        let cloud = self.clone();
        tokio::spawn(async move {
            let (number, call) = (ask.number, ask.call.clone());
            let answer = cloud.call(ask).await;
            cloud.stats.called(&call, &answer);
            match &answer {
                Err(error) => {
                    tracing::warn!(call = name(&call), %error, "the cloud did not do as asked; it is asked again")
                }
                Ok(_) if call != CloudCall::Describe => tracing::info!(?call, "the cloud did as asked"),
                Ok(_) => {}
            }
            // An error means that the agent stops.
            _ = cloud.events.send(Event::CloudAnswered { number, answer }).await;
        });
    }

    /// The answer comes within [`CALL_WITHIN`], as [`Event::HookAnswered`].
    pub fn answer_hook(&self, ask: HookAsk) {
        let Self { driver, events, .. } = self.clone();
        tokio::spawn(async move {
            let number = ask.number;
            let answer = tokio::time::timeout(CALL_WITHIN, driver.answer_hook(ask)).await;
            let answer: Result<HookAnswer, _> = answer.unwrap_or(Err(CloudError::TimedOut));
            if let Err(error) = &answer {
                tracing::warn!(%error, "the group's hook was not answered; it is tried again");
            }
            _ = events.send(Event::HookAnswered { number, answer }).await;
        });
    }

    /// What an orchestrator had ordered ends with its lease.
    pub fn set_acts(&self, acts: bool) {
        self.acts.send_replace(acts);
    }

    /// The cloud's own, if it has one.
    pub fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        self.driver.load_balancer()
    }

    /// Machines whose agents are alive, and answer for themselves, and others that were replaced, for which nobody does.
    pub fn set_heard(&self, live: &BTreeSet<InstanceId>, replaced: &BTreeSet<InstanceId>) {
        self.driver.set_heard(live, replaced);
    }

    pub const fn stats(&self) -> &Arc<CloudStats> {
        &self.stats
    }

    async fn call(&self, ask: CloudAsk) -> Result<CloudAnswer, CloudError> {
        // This process may have been frozen since it was asked.
        if ask.not_after.is_some_and(|limit| self.clock.mono() + CALL_WITHIN > limit) {
            return Err(CloudError::TooLate);
        }
        let CloudAsk { number, role, call, not_after } = ask;
        let within = self.command_within * if call == CloudCall::Describe { 1 } else { TIMES_TO_ACT };
        let called = self.driver.call(role, &call);
        if !self.driver.is_slow() {
            return tokio::time::timeout(CALL_WITHIN, called).await.unwrap_or(Err(CloudError::TimedOut));
        }
        // Dropped, a command is killed with all that it began.
        tokio::select! {
            answer = called => answer,
            why = self.patience_ends(number, within, not_after.is_some()) => {
                Err(CloudError::Failed(format!("it was killed: {why}")))
            }
        }
    }

    /// Tells the node that a command goes on, for as long as it may.
    async fn patience_ends(&self, number: u64, within: Duration, needs_lease: bool) -> String {
        let mut acts = self.acts.subscribe();
        let until = tokio::time::Instant::now() + within;
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(until) => return format!("it took longer than {within:?}"),
                Ok(()) = acts.changed(), if needs_lease => if !*acts.borrow_and_update() {
                    return "the orchestrator that asked for it has lost its lease".to_owned();
                },
                () = tokio::time::sleep(GOES_ON_EVERY) => drop(self.events.send(Event::CloudGoesOn { number }).await),
            }
        }
    }
}

/// What a call is called in logs and metrics.
pub const fn name(call: &CloudCall) -> &'static str {
    match call {
        CloudCall::Describe => "describe",
        CloudCall::SetDesired { .. } => "set_desired",
        CloudCall::End { .. } => "end",
    }
}
