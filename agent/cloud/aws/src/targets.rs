//! Registers and deregisters this instance in the target groups of Network and Application Load
//! Balancers. It uses the target groups attached to the Auto Scaling group and those in the
//! configuration.

use aws_sdk_elasticloadbalancingv2::types::{
    TargetDescription, TargetHealthReasonEnum, TargetHealthStateEnum as Health, TargetTypeEnum,
};
use mtxfleet_leader::cloud::CloudError;

use crate::aws::Aws;

/// The default port of the agent's HTTP API. A target group on this port carries no video and its
/// clients simply retry, so a drain need not wait out its deregistration delay.
const AGENTS_PORT: i32 = 8780;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetGroup {
    pub name: String,
    arn: String,
    /// Whether the targets are IP addresses instead of instance IDs.
    by_address: bool,
    /// Whether the target group carries streams through a Network Load Balancer. Such a load
    /// balancer keeps sending new connections to an instance for a while after it is deregistered.
    pub lags: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Registration {
    /// The instance gets new connections, now or once it is healthy.
    Registered,
    /// The instance has been deregistered, and existing connections may continue for a while.
    Draining,
    Absent,
}

impl Aws {
    /// Returns the target groups that this instance belongs in.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if a request fails.
    pub async fn target_groups(&self) -> Result<Vec<TargetGroup>, CloudError> {
        let settings = self.settings();
        let mut arns = settings.target_groups.clone();
        if self.own_group().await?.is_some() {
            arns.extend(
                self.group(settings.role)
                    .await?
                    .target_group_arns()
                    .iter()
                    .cloned(),
            );
        }

        arns.sort();
        arns.dedup();
        if arns.is_empty() {
            return Ok(Vec::new());
        }

        let call = self
            .elb()
            .await?
            .describe_target_groups()
            .set_target_group_arns(Some(arns));
        let answer = call.send().await;
        let answer = answer
            .map_err(|error| self.failed("elasticloadbalancing:DescribeTargetGroups", error))?;
        let groups = answer.target_groups().iter().map(|group| TargetGroup {
            name: group.target_group_name().unwrap_or_default().to_owned(),
            arn: group.target_group_arn().unwrap_or_default().to_owned(),
            by_address: group.target_type() == Some(&TargetTypeEnum::Ip),
            lags: group.port() != Some(AGENTS_PORT)
                && !group
                    .protocol()
                    .is_some_and(|protocol| protocol.as_str().starts_with("HTTP")),
        });

        Ok(groups.collect())
    }

    /// Returns this instance's registration state in `group`.
    ///
    /// # Errors
    /// Returns a [`CloudError`] if the request fails.
    pub async fn registration(&self, group: &TargetGroup) -> Result<Registration, CloudError> {
        let call = self
            .elb()
            .await?
            .describe_target_health()
            .target_group_arn(&group.arn)
            .targets(self.target(group));
        let answer = match call.send().await {
            Ok(answer) => answer,
            Err(error)
                if error
                    .as_service_error()
                    .is_some_and(|error| error.is_invalid_target_exception()) =>
            {
                return Ok(Registration::Absent);
            }
            Err(error) => {
                return Err(self.failed("elasticloadbalancing:DescribeTargetHealth", error));
            }
        };

        let health = answer
            .target_health_descriptions()
            .first()
            .and_then(|target| target.target_health());
        let reason = health.and_then(|health| health.reason());
        Ok(match health.and_then(|health| health.state()) {
            Some(Health::Draining | Health::UnhealthyDraining) => Registration::Draining,
            None => Registration::Absent,
            // A registered target is also `unused` if no load balancer uses its group.
            Some(Health::Unused) if reason == Some(&TargetHealthReasonEnum::NotRegistered) => {
                Registration::Absent
            }
            Some(_) => Registration::Registered,
        })
    }

    /// # Errors
    /// Returns a [`CloudError`] if the request fails.
    pub async fn register(&self, group: &TargetGroup) -> Result<(), CloudError> {
        let call = self
            .elb()
            .await?
            .register_targets()
            .target_group_arn(&group.arn)
            .targets(self.target(group));
        let done = call
            .send()
            .await
            .map_err(|error| self.failed("elasticloadbalancing:RegisterTargets", error));
        done.map(|_| ())
    }

    /// # Errors
    /// Returns a [`CloudError`] if the request fails.
    pub async fn deregister(&self, group: &TargetGroup) -> Result<(), CloudError> {
        let call = self
            .elb()
            .await?
            .deregister_targets()
            .target_group_arn(&group.arn)
            .targets(self.target(group));
        let done = call
            .send()
            .await
            .map_err(|error| self.failed("elasticloadbalancing:DeregisterTargets", error));
        done.map(|_| ())
    }

    /// Describes this instance as a target on the group's default port.
    fn target(&self, group: &TargetGroup) -> TargetDescription {
        let machine = &self.settings().machine;
        let id = if group.by_address {
            machine.address.as_str()
        } else {
            machine.instance.as_str()
        };
        TargetDescription::builder().id(id).build()
    }
}
