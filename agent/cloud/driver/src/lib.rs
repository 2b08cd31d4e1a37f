//! Launches and terminates instances through a cloud driver. All drivers offer the same calls. A
//! driver with lifecycle hooks also reports when this instance is about to be terminated, and
//! answers the hooks.
//!
//! ```text
//!  event loop -- CloudAsk --> CloudHandle --> a task for each call --> driver --HTTP, or a program--> the cloud
//!             <-- Event -------------------------------------------
//! ```
//! A call times out after 3 s. A command of the `exec` driver may take minutes, as long as the
//! orchestrator keeps its lease. Calls are never retried here, because the node decides that.
//! `docs/ref/cloud.md` specifies what each driver expects.

#[cfg(feature = "aws")]
mod aws;
#[cfg(not(feature = "aws"))]
#[path = "no_aws.rs"]
mod aws;
mod driver;
mod exec;
pub mod kubernetes;
mod local;
pub mod settings;
mod stats;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use aws::{secret, send_logs, user_data};
use driver::Driver;
use mtxfleet_leader::cloud::{
    CALL_TIMEOUT, CloudCall, CloudError, CloudRequest, CloudResponse, Group,
};
use mtxfleet_leader::lifecycle::{HookRequest, HookResponse};
use mtxfleet_node::event::Event;
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{ClusterName, InstanceId, Role};
use serde::{Deserialize, Serialize};
pub use stats::{CloudStats, METRICS};
use tokio::sync::{mpsc, watch};

use crate::settings::{CloudDriver, Machine};

/// The timeout of the `exec` driver's list command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The commands that grow the group or terminate an instance get this multiple of the list
/// command's timeout, because a provider's tools may wait for the operation to complete.
const ACTION_TIMEOUT_FACTOR: u32 = 10;
/// How often the node is notified that a command is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The capacity of the event channel.
const EVENT_CAPACITY: usize = 64;

/// A list of a scaling group's instances from the `local` or `exec` driver. It is used only if
/// `complete` is true.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    #[serde(default)]
    pub complete: bool,
    #[serde(flatten)]
    pub group: Group,
}

impl Listing {
    fn validate(self, role: Role) -> Result<CloudResponse, CloudError> {
        if !self.complete {
            let some = self.group.instances.len();
            return Err(CloudError::Incomplete(format!(
                "the listing is not marked as complete (instances listed: {some})"
            )));
        }

        let mut ids: Vec<_> = self
            .group
            .instances
            .iter()
            .map(|instance| &instance.id)
            .collect();
        ids.sort();

        if let Some(twice) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(CloudError::Incomplete(format!(
                "{} is listed twice",
                twice[0]
            )));
        }
        if self.group.role != role {
            return Err(CloudError::Failed(format!(
                "the listing is for the {} group",
                self.group.role
            )));
        }

        Ok(CloudResponse::Group(self.group))
    }
}

/// Returns this instance's metadata, or `None` if the driver has no metadata service. Waits until
/// the service responds and the instance has left any warm pool.
///
/// # Errors
/// Fails if the metadata client cannot be created.
pub async fn this_machine(
    driver: &CloudDriver,
    cluster: &ClusterName,
    role: Role,
) -> anyhow::Result<Option<Machine>> {
    let CloudDriver::Aws(aws) = driver else {
        return Ok(None);
    };
    aws::machine(aws, cluster, role).await.map(Some)
}

/// Returns the signer for this instance's IAM role and its region, or `None` if the driver is not
/// `aws`.
///
/// # Errors
/// Fails if the credentials client cannot be created.
#[cfg(feature = "aws")]
pub fn role_of_machine(
    driver: Option<&CloudDriver>,
    cluster: &ClusterName,
    role: Role,
) -> anyhow::Result<Option<(mtxfleet_aws::Aws, String)>> {
    let Some(CloudDriver::Aws(aws)) = driver else {
        return Ok(None);
    };
    Ok(Some((
        aws::aws(aws, cluster, role)?,
        aws.machine.region.clone(),
    )))
}

/// Returns `None`, because this build has no AWS support.
///
/// # Errors
/// Never fails.
#[cfg(not(feature = "aws"))]
pub fn role_of_machine<Signer>(
    _: Option<&CloudDriver>,
    _: &ClusterName,
    _: Role,
) -> anyhow::Result<Option<(Signer, String)>> {
    Ok(None)
}

/// Starts calls to the cloud without blocking. Results arrive as events.
#[derive(Debug, Clone)]
pub struct CloudHandle {
    driver: Arc<dyn Driver>,
    clock: Clock,
    stats: Arc<CloudStats>,
    events: mpsc::Sender<Event>,
    /// Whether this node is the orchestrator of its role.
    is_orchestrator: watch::Sender<bool>,
    command_timeout: Duration,
}

impl CloudHandle {
    /// # Errors
    /// Fails if the HTTP client cannot be created.
    pub fn new(
        driver: &CloudDriver,
        cluster: &ClusterName,
        role: Role,
        clock: Clock,
    ) -> anyhow::Result<(Self, mpsc::Receiver<Event>)> {
        let (events, receiver) = mpsc::channel(EVENT_CAPACITY);
        let driver = driver::start(driver, cluster, role, events.clone())?;
        let is_orchestrator = watch::channel(false).0;
        let cloud = Self {
            driver,
            clock,
            stats: Arc::default(),
            events,
            is_orchestrator,
            command_timeout: COMMAND_TIMEOUT,
        };
        Ok((cloud, receiver))
    }

    /// Starts a call. It always results in one [`Event::CloudAnswered`].
    pub fn ask(&self, ask: CloudRequest) {
        let cloud = self.clone();
        tokio::spawn(async move {
            let number = ask.number;
            let call = ask.call.clone();
            let answer = cloud.call(ask).await;
            cloud.stats.called(&call, &answer);

            match &answer {
                Err(error) => {
                    tracing::warn!(call = name(&call), %error, "cloud call failed; retrying")
                }
                Ok(_) if call != CloudCall::Describe => {
                    tracing::info!(?call, "cloud call succeeded")
                }
                Ok(_) => {}
            }

            // Sending fails only when the agent is shutting down.
            _ = cloud
                .events
                .send(Event::CloudAnswered { number, answer })
                .await;
        });
    }

    /// Answers a lifecycle hook. The result arrives within [`CALL_TIMEOUT`] as
    /// [`Event::HookAnswered`].
    pub fn answer_hook(&self, ask: HookRequest) {
        let Self { driver, events, .. } = self.clone();
        tokio::spawn(async move {
            let number = ask.number;
            let answer = tokio::time::timeout(CALL_TIMEOUT, driver.answer_hook(ask)).await;
            let answer: Result<HookResponse, _> = answer.unwrap_or(Err(CloudError::TimedOut));
            if let Err(error) = &answer {
                tracing::warn!(%error, "cannot answer the group's lifecycle hook; retrying");
            }
            _ = events.send(Event::HookAnswered { number, answer }).await;
        });
    }

    /// Sets whether this node is the orchestrator. When the node loses the orchestrator's lease,
    /// running commands that require the lease are killed.
    pub fn set_orchestrator(&self, is_orchestrator: bool) {
        self.is_orchestrator.send_replace(is_orchestrator);
    }

    /// Returns the cloud's own load balancer, if the driver has one.
    pub fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        self.driver.load_balancer()
    }

    /// Tells the driver who completes which lifecycle hooks. The instances in `live` have running
    /// agents that complete their own hooks. The instances in `replaced` were replaced and have no
    /// agent to do that.
    pub fn set_known_instances(
        &self,
        live: &BTreeSet<InstanceId>,
        replaced: &BTreeSet<InstanceId>,
    ) {
        self.driver.set_known_instances(live, replaced);
    }

    pub const fn stats(&self) -> &Arc<CloudStats> {
        &self.stats
    }

    async fn call(&self, ask: CloudRequest) -> Result<CloudResponse, CloudError> {
        // Check again that the orchestrator's lease will outlast the call, because this process may
        // have been paused since the call was requested.
        if ask
            .not_after
            .is_some_and(|limit| self.clock.mono() + CALL_TIMEOUT > limit)
        {
            return Err(CloudError::TooLate);
        }

        let CloudRequest {
            number,
            role,
            call,
            not_after,
        } = ask;
        let timeout = self.command_timeout
            * if call == CloudCall::Describe {
                1
            } else {
                ACTION_TIMEOUT_FACTOR
            };
        let called = self.driver.call(role, &call);

        if !self.driver.is_slow() {
            return tokio::time::timeout(CALL_TIMEOUT, called)
                .await
                .unwrap_or(Err(CloudError::TimedOut));
        }

        // Dropping the call kills the command and all of its child processes.
        tokio::select! {
            answer = called => answer,
            why = self.supervise(number, timeout, not_after.is_some()) => {
                Err(CloudError::Failed(format!("the command was killed: {why}")))
            }
        }
    }

    /// Tells the node periodically that a command is still running, until the command times out or
    /// the orchestrator's lease is lost. Returns which of the two happened.
    async fn supervise(&self, number: u64, timeout: Duration, needs_lease: bool) -> String {
        let mut is_orchestrator = self.is_orchestrator.subscribe();
        let until = tokio::time::Instant::now() + timeout;
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(until) => return format!("it took longer than {timeout:?}"),
                Ok(()) = is_orchestrator.changed(), if needs_lease => if !*is_orchestrator.borrow_and_update() {
                    return "the orchestrator that started it lost its lease".to_owned();
                },
                () = tokio::time::sleep(PROGRESS_INTERVAL) => drop(self.events.send(Event::CloudCallPending { number }).await),
            }
        }
    }
}

/// Returns the name of a call for logs and metrics.
pub const fn name(call: &CloudCall) -> &'static str {
    match call {
        CloudCall::Describe => "describe",
        CloudCall::SetDesired { .. } => "set_desired",
        CloudCall::End { .. } => "end",
    }
}
