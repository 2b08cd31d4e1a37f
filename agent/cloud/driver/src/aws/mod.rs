//! The `aws` driver. It makes its calls through the `mtxfleet-aws` crate, and runs background tasks
//! for the instance's lifecycle and target groups.
//!
//! ```text
//!  start:   machine ------> identity from the metadata service; waits while in a warm pool
//!  running: lifecycle ----> events for termination notices, standby and protection
//!           targets <------ the node's backend state; events when the groups have applied it,
//!                           and while they may still send new connections
//! ```

mod journal;
mod lifecycle;
mod targets;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_aws::{Aws, AwsSettings, Endpoints, Metadata};
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse};
use mtxfleet_leader::lifecycle::{Hook, HookAction, HookRequest, HookResponse};
use mtxfleet_node::event::Event;
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{ClusterName, ImageId, InstanceId, Role};
use targets::{DesiredState, TargetGroups};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::driver::Driver;
use crate::settings::{AwsCloud, Machine};

#[derive(Debug, Clone)]
pub(super) struct AwsDriver {
    aws: Aws,
    target_groups: TargetGroups,
    /// True once the instance's launch lifecycle hook is complete, whether this agent process or an
    /// earlier one completed it.
    launched: watch::Sender<bool>,
    /// While the instance is out of service, the time until which load balancers may still send it
    /// new connections. It is `None` until the target groups have been checked.
    new_connections_until: watch::Receiver<Option<Instant>>,
}

/// How long a command waits for the metadata service.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a newly started agent needs to check its load balancers.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(1);

impl AwsDriver {
    pub(super) fn start(
        config: &AwsCloud,
        cluster: &ClusterName,
        role: Role,
        events: mpsc::Sender<Event>,
    ) -> anyhow::Result<Self> {
        let aws = aws(config, cluster, role)?;
        let (state_sender, state) = watch::channel(DesiredState::default());
        let (launched, is_launched) = watch::channel(false);
        let (until, new_connections_until) = watch::channel(None);
        tokio::spawn(lifecycle::follow(aws.clone(), events.clone()));
        if aws.settings().machine.group.is_none() {
            tokio::spawn(lifecycle::follow_tags(aws.clone(), events.clone()));
        }

        tokio::spawn(targets::follow(
            aws.clone(),
            is_launched,
            state,
            until,
            events,
        ));
        Ok(Self {
            aws,
            target_groups: TargetGroups(state_sender),
            launched,
            new_connections_until,
        })
    }
}

pub(super) fn driver(
    config: &AwsCloud,
    cluster: &ClusterName,
    role: Role,
    events: mpsc::Sender<Event>,
) -> anyhow::Result<Arc<dyn Driver>> {
    Ok(Arc::new(AwsDriver::start(config, cluster, role, events)?))
}

#[async_trait::async_trait]
impl Driver for AwsDriver {
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        self.aws.call(role, call).await
    }

    /// Delays the termination of a drained instance while load balancers may still send it new
    /// connections. Clients that are sent to a terminated instance would wait for a long timeout.
    async fn answer_hook(&self, ask: HookRequest) -> Result<HookResponse, CloudError> {
        if ask.hook == Hook::Terminate {
            self.launched.send_replace(true);
        }
        let until = *self.new_connections_until.borrow();
        let left = until.map_or(FIRST_CHECK_TIME, |until| {
            until.saturating_duration_since(Instant::now())
        });
        if (ask.hook, ask.action) == (Hook::Terminate, HookAction::Continue) && !left.is_zero() {
            let answer = self
                .aws
                .answer_hook(&HookRequest {
                    action: HookAction::Wait,
                    ..ask
                })
                .await;
            let until_then = |wait: Duration| HookResponse::Waits(wait.min(left * 3));
            return answer.map(|answer| {
                if let HookResponse::Waits(all) = answer {
                    until_then(all)
                } else {
                    answer
                }
            });
        }

        let answer = self.aws.answer_hook(&ask).await;
        if ask.hook == Hook::Launch
            && answer == Ok(HookResponse::Over)
            && ask.action != HookAction::Abandon
        {
            self.launched.send_replace(true);
        }
        answer
    }

    fn load_balancer(&self) -> Option<Arc<dyn LoadBalancer>> {
        Some(Arc::new(self.target_groups.clone()))
    }

    fn set_known_instances(&self, live: &BTreeSet<InstanceId>, replaced: &BTreeSet<InstanceId>) {
        self.aws.update_dead_instances(live, replaced);
    }
}

pub(super) fn aws(config: &AwsCloud, cluster: &ClusterName, role: Role) -> anyhow::Result<Aws> {
    let AwsCloud {
        metadata_url,
        autoscaling_url,
        elb_url,
        target_groups,
        machine,
    } = config.clone();
    let endpoints = Endpoints {
        metadata: metadata_url,
        autoscaling: autoscaling_url,
        elb: elb_url,
        others: None,
    }
    .resolve()?;

    let metadata = Metadata::new(&endpoints)?;
    let Machine {
        instance,
        region,
        zone,
        address,
        group,
        ..
    } = machine;
    let settings = AwsSettings {
        endpoints,
        cluster: cluster.clone(),
        role,
        machine: mtxfleet_aws::Machine {
            instance,
            region,
            zone,
            address,
            group,
        },
        target_groups,
        wall: Clock::wall,
    };

    Ok(Aws::new(settings, metadata))
}

/// Returns this instance's user data, or `None` if it has none.
///
/// # Errors
/// Fails if the metadata service is unreachable.
pub async fn user_data() -> anyhow::Result<Option<String>> {
    let metadata = Metadata::new(&Endpoints::default().resolve()?)?;
    Ok(lifecycle::retry_for(METADATA_TIMEOUT, async || metadata.get("user-data").await).await?)
}

/// Reads a secret from AWS Secrets Manager with this instance's IAM role.
///
/// # Errors
/// Fails if access is denied or AWS is unreachable.
pub async fn secret(id: &str) -> anyhow::Result<String> {
    Ok(this_machine().await?.secret(id).await?)
}

/// Streams this machine's journal to a CloudWatch Logs group.
///
/// # Errors
/// Returns only when reading the journal or sending fails permanently.
pub async fn send_logs(group: &str, cursor: Option<&Path>) -> anyhow::Result<()> {
    journal::send(&this_machine().await?, group, cursor).await
}

/// Creates a client from instance metadata alone, for commands that have no configuration.
async fn this_machine() -> anyhow::Result<Aws> {
    let endpoints = Endpoints::default().resolve()?;
    let metadata = Metadata::new(&endpoints)?;
    let machine = lifecycle::retry_for(METADATA_TIMEOUT, async || {
        mtxfleet_aws::Machine::fetch(&metadata).await
    })
    .await?;
    let cluster = "none".parse()?;
    let role = Role::Distribution;
    let target_groups = Vec::new();
    let settings = AwsSettings {
        endpoints,
        cluster,
        role,
        machine,
        target_groups,
        wall: Clock::wall,
    };

    Ok(Aws::new(settings, metadata))
}

/// Returns this instance's metadata. Waits until the instance has left any warm pool.
pub(super) async fn machine(
    config: &AwsCloud,
    cluster: &ClusterName,
    role: Role,
) -> anyhow::Result<Machine> {
    let bootstrap = aws(config, cluster, role)?;
    let asked =
        lifecycle::retry_forever(async || mtxfleet_aws::Machine::fetch(bootstrap.metadata()).await)
            .await;
    let mtxfleet_aws::Machine {
        instance,
        region,
        zone,
        address,
        group,
    } = asked;
    let get = async |path: &'static str| {
        lifecycle::retry_forever(async || bootstrap.metadata().get(path).await).await
    };
    let image = get("meta-data/ami-id")
        .await
        .and_then(|image| ImageId::new(image.trim()).ok());
    let mut machine = Machine {
        instance,
        region,
        zone,
        address,
        public: None,
        group,
        image,
    };

    tracing::info!(instance = %machine.instance, zone = machine.zone, group = machine.group, "running on an AWS instance");
    lifecycle::leave_warm_pool(&aws(
        &AwsCloud {
            machine: machine.clone(),
            ..config.clone()
        },
        cluster,
        role,
    )?)
    .await;

    // Read the public address last, because it changes when an instance wakes from hibernation in
    // the pool.
    machine.public = get("meta-data/public-ipv4")
        .await
        .map(|address| address.trim().to_owned());
    Ok(machine)
}

#[cfg(test)]
mod tests;
