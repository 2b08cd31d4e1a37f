//! The model's handlers for the Amazon EC2 Auto Scaling API, version 2011-01-01.

use super::parameters::Parameters;
use super::unknown_action;
use super::xml::Xml;
use crate::aws_cloud::cloud::{Around, Cloud};
use crate::aws_cloud::group::{Group, Process, no_managed_instance};
use crate::aws_cloud::hooks::Verdict;
use crate::aws_cloud::instance::{Instance, Stage};
use crate::aws_cloud::refusal::{Refusal, refuse};

impl Cloud {
    pub(super) fn auto_scaling(&mut self, action: &str, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        match action {
            "DescribeAutoScalingGroups" => self.describe_groups(asked, out),
            "DescribeAutoScalingInstances" => self.describe_instances(asked, out),
            "DescribeLifecycleHooks" => self.describe_hooks(asked, out),
            "DescribeScalingActivities" => self.describe_activities(asked, out),
            "SetDesiredCapacity" => {
                let desired = asked.number("DesiredCapacity")?;
                let honor = asked.flag("HonorCooldown")?.unwrap_or(false);
                asked.required("DesiredCapacity")?;
                self.group(asked, |group, around| group.set_desired(desired.unwrap_or_default(), honor, around.now))
            }
            "TerminateInstanceInAutoScalingGroup" => self.end_instance(asked, out),
            "SetInstanceProtection" => {
                let (ids, protected) =
                    (asked.list_of("InstanceIds", 50)?, asked.required_flag("ProtectedFromScaleIn")?);
                self.group(asked, |group, _| group.protect(&ids, protected))
            }
            "SuspendProcesses" => {
                let names = asked.list("ScalingProcesses");
                let suspended =
                    Process::ALL.into_iter().filter(|process| names.iter().any(|name| name == process.as_str()));
                self.group(asked, |group, _| {
                    group.suspended.extend(suspended);
                    Ok(())
                })
            }
            "SetInstanceHealth" => {
                let (id, health) = (asked.required("InstanceId")?.to_owned(), asked.required("HealthStatus")?);
                if self.find(&id).is_none() {
                    return refuse(no_managed_instance(&id));
                }
                self.set_healthy(&id, health != "Unhealthy");
                Ok(())
            }
            "CompleteLifecycleAction" => {
                let given = asked.required("LifecycleActionResult")?;
                let Some(verdict) = Verdict::parse(given) else {
                    return refuse(format!("Lifecycle action result must be CONTINUE or ABANDON, and is {given}."));
                };
                self.answer_hook(asked, Some(verdict))
            }
            "RecordLifecycleActionHeartbeat" => self.answer_hook(asked, None),
            "EnterStandby" => self.set_aside(asked, Stage::EnteringStandby),
            "DetachInstances" => self.set_aside(asked, Stage::Detaching),
            "ExitStandby" => {
                let ids = asked.list_of("InstanceIds", 20)?;
                self.group(asked, |group, around| group.exit_standby(&ids, around))
            }
            "DeleteAutoScalingGroup" => {
                let name = asked.required("AutoScalingGroupName")?.to_owned();
                let has_instances = self.groups.get(&name).is_some_and(|group| !group.instances.is_empty());
                if has_instances && asked.flag("ForceDelete")? != Some(true) {
                    let message = "You cannot delete an AutoScalingGroup while there are instances or pending Spot instance \
                                   request(s) still in the group.";
                    return Err(Refusal::new(400, "ResourceInUse", message));
                }
                self.group(asked, |_, _| Ok(()))?;
                self.delete_by_force(&name);
                Ok(())
            }
            _ => unknown_action(action),
        }
    }

    fn group<T>(
        &mut self,
        asked: &Parameters,
        change: impl FnOnce(&mut Group, &mut Around<'_>) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let name = asked.required("AutoScalingGroupName")?;
        let found = self.in_group(name, change);
        found.unwrap_or_else(|| refuse(format!("AutoScalingGroup name not found - AutoScalingGroup {name} not found")))
    }

    fn answer_hook(&mut self, asked: &Parameters, verdict: Option<Verdict>) -> Result<(), Refusal> {
        let hook = asked.required("LifecycleHookName")?;
        let (instance, token) = (asked.optional("InstanceId"), asked.optional("LifecycleActionToken"));
        self.group(asked, |group, around| group.answer_hook(hook, instance, token, verdict, around))
    }

    fn set_aside(&mut self, asked: &Parameters, to: Stage) -> Result<(), Refusal> {
        let ids = asked.list_of("InstanceIds", 20)?;
        let decrement = asked.required_flag("ShouldDecrementDesiredCapacity")?;
        self.group(asked, |group, around| group.set_aside(&ids, to, decrement, around))
    }

    fn end_instance(&mut self, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        let id = asked.required("InstanceId")?;
        let decrement = asked.required_flag("ShouldDecrementDesiredCapacity")?;
        let Some(name) = self.find(id).map(|(group, _)| group.name.clone()) else {
            return refuse(no_managed_instance(id));
        };
        let ended = self.in_group(&name, |group, around| group.end(id, decrement, around));
        let activity = ended.unwrap_or_else(|| refuse(no_managed_instance(id)))?;
        out.inside("Activity", |out| self.activity(&self.groups[&name], activity, out));
        Ok(())
    }

    fn describe_groups(&self, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        let names = asked.list("AutoScalingGroupNames");
        let filters = asked.structures("Filters", "Name");
        let passes = |group: &&Group| {
            let named = names.is_empty() || names.contains(&group.name);
            let fits = filters.iter().all(|filter| {
                let (name, values) = (filter.text("Name").unwrap_or_default(), filter.list("Values"));
                match (name, name.strip_prefix("tag:")) {
                    (_, Some(key)) => group.tags.get(key).is_some_and(|value| values.contains(value)),
                    ("tag-key", _) => group.tags.keys().any(|key| values.contains(key)),
                    ("tag-value", _) => group.tags.values().any(|value| values.contains(value)),
                    _ => false,
                }
            });
            named && fits
        };
        let groups: Vec<&Group> = self.listed().values().filter(passes).collect();
        let (page, next) = asked.page(&groups, 50)?;
        out.members("AutoScalingGroups", page, |out, group| self.describe_group(group, out)).maybe("NextToken", next);
        Ok(())
    }

    fn describe_group(&self, group: &Group, out: &mut Xml) {
        out.field("AutoScalingGroupName", &group.name)
            .field("AutoScalingGroupARN", group.arn())
            .field("MinSize", group.min)
            .field("MaxSize", group.max)
            .field("DesiredCapacity", group.desired)
            .field("DefaultCooldown", group.cooldown.as_secs())
            .texts("AvailabilityZones", &group.zones)
            .texts("LoadBalancerNames", [""; 0])
            .texts("TargetGroupARNs", &group.target_groups)
            .field("HealthCheckType", "EC2")
            .field("HealthCheckGracePeriod", 300)
            .members("Instances", group.instances.iter().filter(|instance| !instance.warm), |out, instance| {
                describe_instance(instance, if instance.healthy { "Healthy" } else { "Unhealthy" }, out);
            })
            .field("CreatedTime", self.wall(mtxfleet_wire::Mono::default()).to_rfc3339())
            .members("SuspendedProcesses", &group.suspended, |out, process| {
                out.field("ProcessName", process.as_str()).field("SuspensionReason", "User suspended");
            })
            .maybe("Status", group.being_deleted.then_some("Delete in progress"))
            .members("Tags", &group.tags, |out, (key, value)| {
                out.field("ResourceId", &group.name)
                    .field("ResourceType", "auto-scaling-group")
                    .field("Key", key)
                    .field("Value", value)
                    .field("PropagateAtLaunch", true);
            })
            .texts("TerminationPolicies", ["Default"])
            .field("NewInstancesProtectedFromScaleIn", group.protects_newcomers)
            .field("CapacityRebalance", group.capacity_rebalance);
    }

    /// Unlike `DescribeAutoScalingGroups`, this call includes warm pool instances.
    fn describe_instances(&self, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        let ids = asked.list_of("InstanceIds", 50)?;
        let all = self.listed().values().flat_map(|group| group.instances.iter().map(move |it| (group, it)));
        let found: Vec<(&Group, &Instance)> = all.filter(|(_, it)| ids.is_empty() || ids.contains(&it.id)).collect();
        let (page, next) = asked.page(&found, 50)?;
        out.members("AutoScalingInstances", page, |out, (group, instance)| {
            out.field("AutoScalingGroupName", &group.name);
            // AWS reports health in uppercase here, but not in `DescribeAutoScalingGroups`.
            describe_instance(instance, if instance.healthy { "HEALTHY" } else { "UNHEALTHY" }, out);
        })
        .maybe("NextToken", next);
        Ok(())
    }

    fn describe_hooks(&mut self, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        let names = asked.list("LifecycleHookNames");
        let (name, hooks) = self.group(asked, |group, _| Ok((group.name.clone(), group.hooks.clone())))?;
        let wanted = hooks.iter().filter(|hook| names.is_empty() || names.contains(&hook.name));
        out.members("LifecycleHooks", wanted, |out, hook| {
            out.field("LifecycleHookName", &hook.name)
                .field("AutoScalingGroupName", &name)
                .field("LifecycleTransition", hook.transition.as_str())
                .field("HeartbeatTimeout", hook.heartbeat_timeout.as_secs())
                .field("GlobalTimeout", hook.global_timeout())
                .field("DefaultResult", hook.default_result.as_str());
        });
        Ok(())
    }

    /// Lists the newest activities first.
    fn describe_activities(&self, asked: &Parameters, out: &mut Xml) -> Result<(), Refusal> {
        let name = asked.optional("AutoScalingGroupName");
        let groups = self.groups.values().filter(|group| name.is_none_or(|name| name == group.name));
        let all = groups.flat_map(|group| (0..group.activities.len()).rev().map(move |number| (group, number)));
        let all: Vec<(&Group, usize)> = all.collect();
        let (page, next) = asked.page(&all, 100)?;
        out.members("Activities", page, |out, (group, number)| self.activity(group, *number, out))
            .maybe("NextToken", next);
        Ok(())
    }

    fn activity(&self, group: &Group, number: usize, out: &mut Xml) {
        let activity = &group.activities[number];
        out.field("ActivityId", &activity.id)
            .field("AutoScalingGroupName", &group.name)
            .field("Description", &activity.description)
            .field("Cause", &activity.cause)
            .field("StartTime", self.wall(activity.began).to_rfc3339())
            .maybe("EndTime", activity.ended.map(|ended| self.wall(ended).to_rfc3339()))
            .field("StatusCode", activity.status)
            .maybe("StatusMessage", activity.message.as_ref())
            .field("Progress", activity.progress())
            .field("Details", "{}");
    }
}

fn describe_instance(instance: &Instance, health: &str, out: &mut Xml) {
    out.field("InstanceId", &instance.id)
        .field("InstanceType", "c7g.xlarge")
        .field("AvailabilityZone", &instance.zone)
        .field("LifecycleState", instance.lifecycle_state())
        .field("HealthStatus", health)
        .field("ProtectedFromScaleIn", instance.protected);
}
