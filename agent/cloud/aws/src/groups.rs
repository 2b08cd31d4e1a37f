//! Implements the calls of [`mtxfleet_leader::cloud`] with one Auto Scaling group per role.
//!
//! This node's own group is the one that launched it. The other role's group is found by the tags
//! [`CLUSTER`] and [`ROLE`].
//!
//! Every instance is protected from the group's scale-in, so that it is terminated only after its
//! node has drained. That protection does not express an operator's wish to keep the instance, so
//! `protected` is not derived from it.

use std::sync::atomic::Ordering;

use aws_sdk_autoscaling::types::{AutoScalingGroup, Filter, Instance as Listed};
use mtxfleet_leader::cloud::{
    CloudCall, CloudError, CloudResponse, Group, Instance, InstanceState,
};
use mtxfleet_wire::{InstanceId, Role};

use crate::aws::Aws;
use crate::errors::Gone;

/// The group tag that holds the fleet's name. The tag `ROLE` holds `ingestion` or `distribution`.
pub const CLUSTER: &str = "mtxfleet:cluster";
pub const ROLE: &str = "mtxfleet:role";

/// The Auto Scaling process that terminates instances of its own choice in order to balance zones.
const REBALANCE: &str = "AZRebalance";

/// The maximum number of instances per SetInstanceProtection call.
const PROTECTION_BATCH_SIZE: usize = 50;

/// An instance's Auto Scaling group and lifecycle state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InGroup {
    pub(crate) group: String,
    /// The lifecycle state as AWS names it. It is a string because AWS may add states.
    pub(crate) state: String,
}

impl Aws {
    /// Executes a cloud call on the group of `role`. The caller must enforce the overall timeout.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if an AWS request fails.
    pub async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        match call {
            CloudCall::Describe => self.list(role).await.map(CloudResponse::Group),
            CloudCall::SetDesired { desired } => self.set_desired(role, *desired).await,
            CloudCall::End {
                instance,
                decrement,
            } => {
                if role == Role::Distribution && *instance != self.settings().machine.instance {
                    self.terminated_as_dead().insert(instance.to_string());
                }
                self.end(instance, *decrement).await
            }
        }
    }

    async fn list(&self, role: Role) -> Result<Group, CloudError> {
        let group = self.group(role).await?;
        let name = name_of(&group)?.to_owned();
        if let Some(status) = group.status() {
            return Err(CloudError::Failed(format!(
                "the group {name} is being deleted ({status})"
            )));
        }

        let unprotected = group.instances().iter().filter(|instance| {
            state(instance) == InstanceState::InService
                && instance.protected_from_scale_in() == Some(false)
        });
        let unprotected: Vec<String> = unprotected
            .filter_map(|instance| instance.instance_id().map(str::to_owned))
            .collect();
        if !unprotected.is_empty() {
            let aws = self.clone();
            tokio::spawn(async move { aws.protect(&name, unprotected).await });
        }

        let rebalances = group
            .suspended_processes()
            .iter()
            .all(|process| process.process_name() != Some(REBALANCE));
        if rebalances && !self.0.rebalancing_handled.swap(true, Ordering::Relaxed) {
            let aws = self.clone();
            let name = name_of(&group)?.to_owned();
            tokio::spawn(async move {
                let is_steady = aws.suspend_rebalancing(&name).await;
                aws.0
                    .rebalancing_handled
                    .store(is_steady, Ordering::Relaxed);
            });
        }

        if role == Role::Distribution {
            self.answer_for_dead(&group);
        }
        let number = |what: &str, number: Option<i32>| {
            let number = number.and_then(|number| u32::try_from(number).ok());
            number.ok_or_else(|| CloudError::Incomplete(format!("the group has no {what} size")))
        };
        Ok(Group {
            role,
            desired: number("desired", group.desired_capacity())?,
            min: number("minimum", group.min_size())?,
            max: number("maximum", group.max_size())?,
            instances: group
                .instances()
                .iter()
                .map(read)
                .collect::<Result<_, _>>()?,
            termination_blocker: None,
        })
    }

    /// Raises the Auto Scaling group's desired size. A value that is not above the current size
    /// must come from a delayed request. It is ignored here, because AWS would apply it and shrink
    /// the group.
    async fn set_desired(&self, role: Role, desired: u32) -> Result<CloudResponse, CloudError> {
        let group = self.group(role).await?;
        if group
            .desired_capacity()
            .is_some_and(|present| i64::from(present) >= i64::from(desired))
        {
            return Ok(CloudResponse::Done);
        }

        let wanted = i32::try_from(desired).map_err(|_| {
            CloudError::Refused(format!("a desired size of {desired} is too large"))
        })?;
        let call = self.autoscaling().await?.set_desired_capacity();
        let call = call
            .auto_scaling_group_name(name_of(&group)?)
            .desired_capacity(wanted)
            .honor_cooldown(false);
        let answer = call
            .send()
            .await
            .map_err(|error| self.failed("autoscaling:SetDesiredCapacity", error));

        answer.map(|_| CloudResponse::Done)
    }

    /// Terminates an instance after checking its state. The check is needed because AWS does not
    /// document whether a repeated request would decrement the group's size again.
    async fn end(
        &self,
        instance: &InstanceId,
        decrement: bool,
    ) -> Result<CloudResponse, CloudError> {
        let known = self.in_group(instance).await?;
        let decrement = match known.as_ref().map(|known| known.state.as_str()) {
            // The Auto Scaling group is keeping this instance for inspection and no longer counts
            // it, so its size must not be decremented.
            Some("Terminating:Retained") => false,
            Some(state) if state.starts_with("Terminat") => return Ok(CloudResponse::Done),
            Some(state) if state.starts_with("Detach") => {
                return Err(CloudError::Refused(
                    "the instance is detached from its group and keeps running".to_owned(),
                ));
            }
            Some("Standby" | "EnteringStandby") => {
                return Err(CloudError::Refused(
                    "the instance has been put in standby".to_owned(),
                ));
            }
            Some(_) => decrement,
            // This agent runs on the instance, so the instance still exists. It is unlisted because
            // it belongs to no Auto Scaling group.
            None if *instance == self.settings().machine.instance => {
                return Err(CloudError::Refused(
                    "the instance is not in an Auto Scaling group; terminate it manually"
                        .to_owned(),
                ));
            }
            None => return Ok(CloudResponse::Done),
        };

        self.terminate(instance, decrement).await
    }

    pub(crate) async fn terminate(
        &self,
        instance: &InstanceId,
        decrement: bool,
    ) -> Result<CloudResponse, CloudError> {
        let call = self
            .autoscaling()
            .await?
            .terminate_instance_in_auto_scaling_group();
        let call = call
            .instance_id(instance.as_str())
            .should_decrement_desired_capacity(decrement);
        match call.send().await {
            Ok(_) => Ok(CloudResponse::Done),
            Err(error) if Gone::from_error(&error) == Some(Gone::Instance) => {
                Ok(CloudResponse::Done)
            }
            Err(error) => {
                Err(self.failed("autoscaling:TerminateInstanceInAutoScalingGroup", error))
            }
        }
    }

    /// Enables scale-in protection on instances that entered service without it. Failures are
    /// retried after the next listing.
    async fn protect(&self, group: &str, instances: Vec<String>) {
        for some in instances.chunks(PROTECTION_BATCH_SIZE) {
            let Ok(client) = self.autoscaling().await else {
                return;
            };
            let call = client
                .set_instance_protection()
                .auto_scaling_group_name(group)
                .protected_from_scale_in(true);
            let done = call.set_instance_ids(Some(some.to_vec())).send().await;
            if let Err(error) =
                done.map_err(|error| self.failed("autoscaling:SetInstanceProtection", error))
            {
                tracing::warn!(%error, group, "cannot protect instances from the group's scale-in; will retry");
            }
        }
    }

    /// Suspends the Auto Scaling group's zone rebalancing, which a CloudFormation template cannot
    /// do for a new group.
    ///
    /// Returns false if the request should be retried the next time the group's instances are
    /// listed.
    async fn suspend_rebalancing(&self, group: &str) -> bool {
        let Ok(client) = self.autoscaling().await else {
            return false;
        };
        let call = client
            .suspend_processes()
            .auto_scaling_group_name(group)
            .scaling_processes(REBALANCE);
        let done = call
            .send()
            .await
            .map_err(|error| self.failed("autoscaling:SuspendProcesses", error));
        if let Err(error) = &done {
            tracing::warn!(%error, group, "the group may terminate instances to balance zones; suspend its {REBALANCE} \
                 process");
        }

        matches!(done, Ok(_) | Err(CloudError::Refused(_)))
    }

    /// Returns the name of this node's Auto Scaling group, or `None` if the instance is not in a
    /// group.
    pub(crate) async fn own_group(&self) -> Result<Option<String>, CloudError> {
        let machine = &self.settings().machine;
        if let Some(group) = machine.group.as_ref().or_else(|| self.0.group.get()) {
            return Ok(Some(group.clone()));
        }
        let group = self
            .in_group(&machine.instance)
            .await?
            .map(|known| known.group);
        Ok(group.map(|group| self.0.group.get_or_init(|| group).clone()))
    }

    /// Asks Auto Scaling whether this instance is in a warm pool. Use this while the metadata
    /// service does not report a target state yet.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if the request fails or no group lists the instance.
    pub async fn is_in_warm_pool(&self) -> Result<bool, CloudError> {
        let known = self.in_group(&self.settings().machine.instance).await?;
        let unlisted =
            || CloudError::Incomplete("no Auto Scaling group lists this instance yet".to_owned());
        known
            .map(|known| known.state.starts_with("Warmed:"))
            .ok_or_else(unlisted)
    }

    /// Returns an instance's group and state, or `None` if it is not in a group.
    pub(crate) async fn in_group(
        &self,
        instance: &InstanceId,
    ) -> Result<Option<InGroup>, CloudError> {
        let call = self
            .autoscaling()
            .await?
            .describe_auto_scaling_instances()
            .instance_ids(instance.as_str());
        let answer = call
            .send()
            .await
            .map_err(|error| self.failed("autoscaling:DescribeAutoScalingInstances", error))?;
        let known = answer.auto_scaling_instances().first();
        let text = |text: Option<&str>| text.unwrap_or_default().to_owned();
        Ok(known.map(|known| InGroup {
            group: text(known.auto_scaling_group_name()),
            state: text(known.lifecycle_state()),
        }))
    }

    /// Finds the group of a role. It reads all result pages and fails unless exactly one group
    /// matches.
    pub(crate) async fn group(&self, role: Role) -> Result<AutoScalingGroup, CloudError> {
        let settings = self.settings();
        let client = self.autoscaling().await?;
        let own = if role == settings.role {
            self.own_group().await?
        } else {
            None
        };
        let mut found = Vec::new();
        let mut next = None;
        loop {
            let call = client.describe_auto_scaling_groups().set_next_token(next);
            let call = match &own {
                Some(own) => call.auto_scaling_group_names(own),
                None => call
                    .filters(tag(CLUSTER, settings.cluster.as_str()))
                    .filters(tag(ROLE, role.as_str())),
            };
            let page = call
                .send()
                .await
                .map_err(|error| self.failed("autoscaling:DescribeAutoScalingGroups", error))?;
            next = page
                .next_token()
                .filter(|next| !next.is_empty())
                .map(str::to_owned);
            found.extend(page.auto_scaling_groups.unwrap_or_default());

            if next.is_none() {
                break;
            }
        }

        let sought = match &own {
            Some(own) => format!("is named {own}"),
            None => format!(
                "has the tags {CLUSTER} = {} and {ROLE} = {role}",
                settings.cluster
            ),
        };
        let problem = match found.len() {
            1 => return Ok(found.remove(0)),
            0 => format!("no Auto Scaling group {sought}"),
            many => format!(
                "each of {many} Auto Scaling groups {sought}; keep these tags on only one group"
            ),
        };

        Err(CloudError::Failed(problem))
    }
}

fn tag(key: &str, value: &str) -> Filter {
    Filter::builder()
        .name(format!("tag:{key}"))
        .values(value)
        .build()
}

fn name_of(group: &AutoScalingGroup) -> Result<&str, CloudError> {
    group
        .auto_scaling_group_name()
        .ok_or_else(|| CloudError::Incomplete("the group has no name".to_owned()))
}

fn read(listed: &Listed) -> Result<Instance, CloudError> {
    let id = InstanceId::new(listed.instance_id().unwrap_or_default());
    Ok(Instance {
        id: id.map_err(|error| CloudError::Incomplete(error.to_string()))?,
        state: state(listed),
        // The instance's age is unknown here, because AWS gives the launch time only in the Auto
        // Scaling group's activity history.
        age: None,
        node: None,
        zone: listed.availability_zone().unwrap_or_default().to_owned(),
        protected: false,
    })
}

/// Converts an AWS lifecycle state. Unknown states count as in service. That is the safe default,
/// because a node starts to drain if its instance is listed as terminating.
fn state(listed: &Listed) -> InstanceState {
    match listed
        .lifecycle_state()
        .map(|state| state.as_str())
        .unwrap_or_default()
    {
        state if state.starts_with("Pending") => InstanceState::Launching,
        state
            if ["Terminat", "Detach", "Standby", "EnteringStandby"]
                .iter()
                .any(|of| state.starts_with(of)) =>
        {
            InstanceState::Terminating
        }
        _ => InstanceState::InService,
    }
}
