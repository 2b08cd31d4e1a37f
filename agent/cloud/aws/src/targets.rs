//! This machine's place in target groups of network and application load balancers: those that are attached to its Auto Scaling
//! group, and those that the configuration names.

use aws_sdk_elasticloadbalancingv2::types::{
    TargetDescription, TargetHealthReasonEnum, TargetHealthStateEnum as Health, TargetTypeEnum,
};
use mtxfleet_leader::cloud::CloudError;

use crate::aws::Aws;

/// Of an agent's HTTP API, by default. Whoever asks there holds no stream, and asks again.
const AGENTS_PORT: i32 = 8780;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetGroup {
    pub name: String,
    arn: String,
    /// Its targets are addresses, and not instances.
    by_address: bool,
    /// Of a network load balancer, which sends newcomers to streams for a while after it was told not to.
    pub lags: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Registration {
    /// Newcomers may be sent here, now or once it is found healthy.
    Registered,
    /// It was taken out; whoever is connected may stay for a while.
    Draining,
    Absent,
}

impl Aws {
    /// # Errors
    /// [`CloudError`].
    pub async fn target_groups(&self) -> Result<Vec<TargetGroup>, CloudError> {
        let settings = self.settings();
        let mut arns = settings.target_groups.clone();
        if self.own_group().await?.is_some() {
            arns.extend(self.group(settings.role).await?.target_group_arns().iter().cloned());
        }
        arns.sort();
        arns.dedup();
        if arns.is_empty() {
            return Ok(Vec::new());
        }
        let call = self.elb().await?.describe_target_groups().set_target_group_arns(Some(arns));
        let answer = call.send().await;
        let answer = answer.map_err(|error| self.failed("elasticloadbalancing:DescribeTargetGroups", error))?;
        let groups = answer.target_groups().iter().map(|group| TargetGroup {
            name: group.target_group_name().unwrap_or_default().to_owned(),
            arn: group.target_group_arn().unwrap_or_default().to_owned(),
            by_address: group.target_type() == Some(&TargetTypeEnum::Ip),
            lags: group.port() != Some(AGENTS_PORT)
                && !group.protocol().is_some_and(|protocol| protocol.as_str().starts_with("HTTP")),
        });
        Ok(groups.collect())
    }

    /// # Errors
    /// [`CloudError`].
    pub async fn place(&self, group: &TargetGroup) -> Result<Registration, CloudError> {
        let call = self.elb().await?.describe_target_health().target_group_arn(&group.arn).targets(self.target(group));
        let answer = match call.send().await {
            Ok(answer) => answer,
            Err(error) => match self.failed("elasticloadbalancing:DescribeTargetHealth", error) {
                CloudError::Failed(why) if why.contains("InvalidTarget") => return Ok(Registration::Absent),
                error => return Err(error),
            },
        };
        let health = answer.target_health_descriptions().first().and_then(|target| target.target_health());
        let reason = health.and_then(|health| health.reason());
        Ok(match health.and_then(|health| health.state()) {
            Some(Health::Draining | Health::UnhealthyDraining) => Registration::Draining,
            None => Registration::Absent,
            // `unused` is also one that is there while no balancer uses its group.
            Some(Health::Unused) if reason == Some(&TargetHealthReasonEnum::NotRegistered) => Registration::Absent,
            Some(_) => Registration::Registered,
        })
    }

    /// # Errors
    /// [`CloudError`].
    pub async fn register(&self, group: &TargetGroup) -> Result<(), CloudError> {
        let call = self.elb().await?.register_targets().target_group_arn(&group.arn).targets(self.target(group));
        let done = call.send().await.map_err(|error| self.failed("elasticloadbalancing:RegisterTargets", error));
        done.map(|_| ())
    }

    /// # Errors
    /// [`CloudError`].
    pub async fn deregister(&self, group: &TargetGroup) -> Result<(), CloudError> {
        let call = self.elb().await?.deregister_targets().target_group_arn(&group.arn).targets(self.target(group));
        let done = call.send().await.map_err(|error| self.failed("elasticloadbalancing:DeregisterTargets", error));
        done.map(|_| ())
    }

    /// On the group's own port.
    fn target(&self, group: &TargetGroup) -> TargetDescription {
        let machine = &self.settings().machine;
        let id = if group.by_address { machine.address.as_str() } else { machine.instance.as_str() };
        TargetDescription::builder().id(id).build()
    }
}
