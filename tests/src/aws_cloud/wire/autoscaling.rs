//! The model's handlers for the Amazon EC2 Auto Scaling API, version 2011-01-01.

use super::parameters::Parameters;
use super::unknown_action;
use super::xml::Xml;
use crate::aws_cloud::cloud::{Cloud, GroupContext};
use crate::aws_cloud::group::{Group, Process, no_managed_instance};
use crate::aws_cloud::hooks::HookResult;
use crate::aws_cloud::instance::{Instance, Stage};
use crate::aws_cloud::refusal::{AwsError, refuse};

impl Cloud {
    pub(super) fn auto_scaling(
        &mut self,
        action: &str,
        params: &Parameters,
        out: &mut Xml,
    ) -> Result<(), AwsError> {
        match action {
            "DescribeAutoScalingGroups" => self.describe_groups(params, out),
            "DescribeAutoScalingInstances" => self.describe_instances(params, out),
            "DescribeLifecycleHooks" => self.describe_hooks(params, out),
            "DescribeScalingActivities" => self.describe_activities(params, out),
            "SetDesiredCapacity" => {
                let desired = params.number("DesiredCapacity")?;
                let honor = params.flag("HonorCooldown")?.unwrap_or(false);
                params.required("DesiredCapacity")?;
                self.group(params, |group, context| {
                    group.set_desired(desired.unwrap_or_default(), honor, context.now)
                })
            }
            "TerminateInstanceInAutoScalingGroup" => self.terminate_instance(params, out),
            "SetInstanceProtection" => {
                let ids = params.list_of("InstanceIds", 50)?;
                let protected = params.required_flag("ProtectedFromScaleIn")?;
                self.group(params, |group, _| group.protect(&ids, protected))
            }
            "SuspendProcesses" => {
                let names = params.list("ScalingProcesses");
                let suspended = Process::ALL
                    .into_iter()
                    .filter(|process| names.iter().any(|name| name == process.as_str()));
                self.group(params, |group, _| {
                    group.suspended.extend(suspended);
                    Ok(())
                })
            }
            "SetInstanceHealth" => {
                let id = params.required("InstanceId")?.to_owned();
                let health = params.required("HealthStatus")?;
                if self.find(&id).is_none() {
                    return refuse(no_managed_instance(&id));
                }
                self.set_healthy(&id, health != "Unhealthy");
                Ok(())
            }
            "CompleteLifecycleAction" => {
                let given = params.required("LifecycleActionResult")?;
                let Some(result) = HookResult::parse(given) else {
                    return refuse(format!(
                        "Lifecycle action result must be CONTINUE or ABANDON, and is {given}."
                    ));
                };
                self.answer_hook(params, Some(result))
            }
            "RecordLifecycleActionHeartbeat" => self.answer_hook(params, None),
            "EnterStandby" => self.set_aside(params, Stage::EnteringStandby),
            "DetachInstances" => self.set_aside(params, Stage::Detaching),
            "ExitStandby" => {
                let ids = params.list_of("InstanceIds", 20)?;
                self.group(params, |group, context| group.exit_standby(&ids, context))
            }
            "DeleteAutoScalingGroup" => {
                let name = params.required("AutoScalingGroupName")?.to_owned();
                let has_instances = self
                    .groups
                    .get(&name)
                    .is_some_and(|group| !group.instances.is_empty());
                if has_instances && params.flag("ForceDelete")? != Some(true) {
                    let message = "You cannot delete an AutoScalingGroup while there are instances or \
                         pending Spot instance request(s) still in the group.";
                    return Err(AwsError::new(400, "ResourceInUse", message));
                }

                self.group(params, |_, _| Ok(()))?;
                self.delete_by_force(&name);
                Ok(())
            }
            _ => unknown_action(action),
        }
    }

    fn group<T>(
        &mut self,
        params: &Parameters,
        change: impl FnOnce(&mut Group, &mut GroupContext<'_>) -> Result<T, AwsError>,
    ) -> Result<T, AwsError> {
        let name = params.required("AutoScalingGroupName")?;
        let found = self.in_group(name, change);
        found.unwrap_or_else(|| {
            refuse(format!(
                "AutoScalingGroup name not found - AutoScalingGroup {name} not found"
            ))
        })
    }

    fn answer_hook(
        &mut self,
        params: &Parameters,
        result: Option<HookResult>,
    ) -> Result<(), AwsError> {
        let hook = params.required("LifecycleHookName")?;
        let instance = params.optional("InstanceId");
        let token = params.optional("LifecycleActionToken");
        self.group(params, |group, context| {
            group.answer_hook(hook, instance, token, result, context)
        })
    }

    fn set_aside(&mut self, params: &Parameters, to: Stage) -> Result<(), AwsError> {
        let ids = params.list_of("InstanceIds", 20)?;
        let decrement = params.required_flag("ShouldDecrementDesiredCapacity")?;
        self.group(params, |group, context| {
            group.set_aside(&ids, to, decrement, context)
        })
    }

    fn terminate_instance(&mut self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let id = params.required("InstanceId")?;
        let decrement = params.required_flag("ShouldDecrementDesiredCapacity")?;
        let Some(name) = self.find(id).map(|(group, _)| group.name.clone()) else {
            return refuse(no_managed_instance(id));
        };

        let ended = self.in_group(&name, |group, context| {
            group.terminate(id, decrement, context)
        });
        let activity = ended.unwrap_or_else(|| refuse(no_managed_instance(id)))?;
        out.inside("Activity", |out| {
            self.activity(&self.groups[&name], activity, out)
        });
        Ok(())
    }

    fn describe_groups(&self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let names = params.list("AutoScalingGroupNames");
        let filters = params.structures("Filters", "Name");
        let passes = |group: &&Group| {
            let named = names.is_empty() || names.contains(&group.name);
            let fits = filters.iter().all(|filter| {
                let name = filter.text("Name").unwrap_or_default();
                let values = filter.list("Values");
                match (name, name.strip_prefix("tag:")) {
                    (_, Some(key)) => group
                        .tags
                        .get(key)
                        .is_some_and(|value| values.contains(value)),
                    ("tag-key", _) => group.tags.keys().any(|key| values.contains(key)),
                    ("tag-value", _) => group.tags.values().any(|value| values.contains(value)),
                    _ => false,
                }
            });

            named && fits
        };

        let groups: Vec<&Group> = self.listed().values().filter(passes).collect();
        let (page, next) = params.page(&groups, 50)?;
        out.members("AutoScalingGroups", page, |out, group| {
            self.describe_group(group, out)
        })
        .maybe("NextToken", next);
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
            .members(
                "Instances",
                group.instances.iter().filter(|instance| !instance.warm),
                |out, instance| {
                    describe_instance(
                        instance,
                        if instance.healthy {
                            "Healthy"
                        } else {
                            "Unhealthy"
                        },
                        out,
                    );
                },
            )
            .field(
                "CreatedTime",
                self.wall(mtxfleet_wire::Mono::default()).to_rfc3339(),
            )
            .members("SuspendedProcesses", &group.suspended, |out, process| {
                out.field("ProcessName", process.as_str())
                    .field("SuspensionReason", "User suspended");
            })
            .maybe(
                "Status",
                group.being_deleted.then_some("Delete in progress"),
            )
            .members("Tags", &group.tags, |out, (key, value)| {
                out.field("ResourceId", &group.name)
                    .field("ResourceType", "auto-scaling-group")
                    .field("Key", key)
                    .field("Value", value)
                    .field("PropagateAtLaunch", true);
            })
            .texts("TerminationPolicies", ["Default"])
            .field(
                "NewInstancesProtectedFromScaleIn",
                group.protects_new_instances,
            )
            .field("CapacityRebalance", group.capacity_rebalance);
    }

    /// Implements `DescribeAutoScalingInstances`. Unlike `DescribeAutoScalingGroups`, this call
    /// includes warm pool instances.
    fn describe_instances(&self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let ids = params.list_of("InstanceIds", 50)?;
        let all = self
            .listed()
            .values()
            .flat_map(|group| group.instances.iter().map(move |it| (group, it)));
        let found: Vec<(&Group, &Instance)> = all
            .filter(|(_, it)| ids.is_empty() || ids.contains(&it.id))
            .collect();
        let (page, next) = params.page(&found, 50)?;
        out.members("AutoScalingInstances", page, |out, (group, instance)| {
            out.field("AutoScalingGroupName", &group.name);
            // AWS reports health in uppercase here, but not in `DescribeAutoScalingGroups`.
            describe_instance(
                instance,
                if instance.healthy {
                    "HEALTHY"
                } else {
                    "UNHEALTHY"
                },
                out,
            );
        })
        .maybe("NextToken", next);

        Ok(())
    }

    fn describe_hooks(&mut self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let names = params.list("LifecycleHookNames");
        let (name, hooks) = self.group(params, |group, _| {
            Ok((group.name.clone(), group.hooks.clone()))
        })?;
        let wanted = hooks
            .iter()
            .filter(|hook| names.is_empty() || names.contains(&hook.name));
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

    /// Implements `DescribeScalingActivities`, which lists the newest activities first.
    fn describe_activities(&self, params: &Parameters, out: &mut Xml) -> Result<(), AwsError> {
        let name = params.optional("AutoScalingGroupName");
        let groups = self
            .groups
            .values()
            .filter(|group| name.is_none_or(|name| name == group.name));
        let all = groups.flat_map(|group| {
            (0..group.activities.len())
                .rev()
                .map(move |number| (group, number))
        });
        let all: Vec<(&Group, usize)> = all.collect();
        let (page, next) = params.page(&all, 100)?;

        out.members("Activities", page, |out, (group, number)| {
            self.activity(group, *number, out)
        })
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
            .maybe(
                "EndTime",
                activity.ended.map(|ended| self.wall(ended).to_rfc3339()),
            )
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
