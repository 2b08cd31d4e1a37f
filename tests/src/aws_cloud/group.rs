//! The model of an Auto Scaling group and the API calls that act on it.
//!
//! `stages` moves each instance through its lifecycle. `sizing` launches and terminates instances
//! to reach the desired capacity.

mod sizing;
mod stages;

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::Mono;

use super::activity::Activity;
use super::cloud::GroupContext;
use super::hooks::{Hook, HookResult};
use super::instance::{Instance, PoolState, Stage};
use super::refusal::{AwsError, refuse};

/// An automatic scaling process of a group, which can be suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    Launch,
    Terminate,
    ReplaceUnhealthy,
    AzRebalance,
}

impl Process {
    pub const ALL: [Self; 4] = [
        Self::Launch,
        Self::Terminate,
        Self::ReplaceUnhealthy,
        Self::AzRebalance,
    ];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Launch => "Launch",
            Self::Terminate => "Terminate",
            Self::ReplaceUnhealthy => "ReplaceUnhealthy",
            Self::AzRebalance => "AZRebalance",
        }
    }
}

/// A pool of pre-initialised instances.
#[derive(Debug, Clone, Copy)]
pub struct WarmPool {
    pub size: usize,
    pub rest: PoolState,
}

/// A replacement in progress. The `old` instance is terminated once the `new` one is in service.
#[derive(Debug, Clone)]
pub struct Swap {
    old: String,
    new: String,
}

#[derive(Debug, Clone)]
pub struct Group {
    pub name: String,
    pub min: u32,
    pub max: u32,
    pub desired: u32,
    pub zones: Vec<String>,
    pub tags: BTreeMap<String, String>,
    pub hooks: Vec<Hook>,
    /// The ARNs of the attached target groups.
    pub target_groups: Vec<String>,
    pub suspended: Vec<Process>,
    /// Whether new instances are protected from scale-in once they are in service.
    pub protects_new_instances: bool,
    pub spot: bool,
    pub capacity_rebalance: bool,
    /// Whether the group keeps an instance whose termination hook was abandoned, instead of
    /// terminating it (`TerminateHookAbandon=retain`).
    pub retains: bool,
    pub warm_pool: Option<WarmPool>,
    pub cooldown: Duration,
    /// If set, launches fail with this message because EC2 has no capacity.
    pub no_capacity: Option<String>,
    pub instances: Vec<Instance>,
    pub activities: Vec<Activity>,
    /// Replacements in progress.
    pub swaps: Vec<Swap>,
    /// After a failed launch, the group does not try again before this time.
    pub not_before: Mono,
    /// The end of the group's current scaling cooldown.
    pub cooldown_until: Mono,
    /// If set, the group is removed once its last instance is gone.
    pub being_deleted: bool,
}

impl Group {
    /// Creates a group with one zone and no suspended processes. It has no instances until the
    /// model next runs.
    #[must_use]
    pub fn new(name: &str, min: u32, max: u32, desired: u32) -> Self {
        Self {
            name: name.to_owned(),
            min,
            max,
            desired,
            zones: vec![format!("{}a", super::REGION)],
            tags: BTreeMap::new(),
            hooks: Vec::new(),
            target_groups: Vec::new(),
            suspended: Vec::new(),
            protects_new_instances: false,
            spot: false,
            capacity_rebalance: false,
            retains: false,
            warm_pool: None,
            cooldown: Duration::ZERO,
            no_capacity: None,
            instances: Vec::new(),
            activities: Vec::new(),
            swaps: Vec::new(),
            not_before: Mono::default(),
            cooldown_until: Mono::default(),
            being_deleted: false,
        }
    }

    #[must_use]
    pub fn arn(&self) -> String {
        let region = super::REGION;
        let account = super::ACCOUNT;
        format!(
            "arn:aws:autoscaling:{region}:{account}:autoScalingGroup:00000000-0000-4000-8000-000000000000:autoScalingGroupName/{}",
            self.name
        )
    }

    #[must_use]
    pub fn instance(&self, id: &str) -> Option<&Instance> {
        self.instances.iter().find(|instance| instance.id == id)
    }

    /// Returns the instances that count toward the desired capacity, which excludes the warm pool.
    pub fn counted(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.counts())
    }

    #[must_use]
    pub fn suspends(&self, process: Process) -> bool {
        self.suspended.contains(&process)
    }

    fn index_of(&self, id: &str) -> Option<usize> {
        self.instances.iter().position(|instance| instance.id == id)
    }

    pub(super) fn set_desired(
        &mut self,
        desired: i64,
        honor_cooldown: bool,
        now: Mono,
    ) -> Result<(), AwsError> {
        let min = i64::from(self.min);
        let max = i64::from(self.max);
        if desired > max {
            return refuse(format!(
                "New SetDesiredCapacity value {desired} is above max value {max} for the \
                 AutoScalingGroup."
            ));
        }
        if desired < min {
            return refuse(format!(
                "New SetDesiredCapacity value {desired} is below min value {min} for the \
                 AutoScalingGroup."
            ));
        }
        if honor_cooldown && now < self.cooldown_until {
            let message = format!(
                "Scaling activity is in progress for group {} and blocks this action",
                self.name
            );
            return Err(AwsError::new(400, "ScalingActivityInProgress", message));
        }

        self.desired = desired as u32;
        Ok(())
    }

    /// Implements `TerminateInstanceInAutoScalingGroup`. Returns the index of the resulting
    /// activity.
    pub(super) fn terminate(
        &mut self,
        id: &str,
        decrement: bool,
        context: &mut GroupContext<'_>,
    ) -> Result<usize, AwsError> {
        let Some(at) = self.index_of(id) else {
            return refuse(no_managed_instance(id));
        };
        let instance = &self.instances[at];
        if instance.warm {
            return refuse(format!(
                "The instance {id} is in the warm pool and cannot be terminated by this call."
            ));
        }

        let counts = instance.counts();
        let stage = instance.stage;
        if decrement
            && (counts
                || context.undocumented.repeated_terminate_decrements && stage.is_terminating())
        {
            if self.desired <= self.min {
                let min = self.min;
                return refuse(format!(
                    "Currently, desiredSize equals minSize ({min}). Terminating instance \
                     without replacement will violate group's min size constraint. Either set \
                     shouldDecrementDesiredCapacity flag to false or lower group's min size."
                ));
            }
            self.desired -= 1;
        }

        if !stage.is_terminating() || stage == Stage::Retained {
            self.begin_termination(at, "a user request", context);
        }
        Ok(self.instances[at].activity)
    }

    /// Implements `SetInstanceProtection`. If any instance is rejected, none is changed.
    pub(super) fn protect(&mut self, ids: &[String], protected: bool) -> Result<(), AwsError> {
        for id in ids {
            let Some(instance) = self.instance(id) else {
                return refuse(self.not_in_group_message(id));
            };
            if !matches!(
                instance.stage,
                Stage::InService | Stage::EnteringStandby | Stage::Standby
            ) {
                return refuse(format!(
                    "The instance {id} is not in InService or EnteringStandby or Standby."
                ));
            }
        }

        for instance in self
            .instances
            .iter_mut()
            .filter(|instance| ids.contains(&instance.id))
        {
            instance.protected = protected;
        }
        Ok(())
    }

    /// Implements `EnterStandby`, or `DetachInstances` if `to` is [`Stage::Detaching`].
    pub(super) fn set_aside(
        &mut self,
        ids: &[String],
        to: Stage,
        decrement: bool,
        context: &mut GroupContext<'_>,
    ) -> Result<(), AwsError> {
        for id in ids {
            match self.instance(id) {
                None => return refuse(self.not_in_group_message(id)),
                Some(instance) if instance.stage != Stage::InService => {
                    return refuse(format!("The instance {id} is not in InService."));
                }
                Some(_) => {}
            }
        }

        let fewer = ids.len() as u32;
        if decrement {
            if self.desired < self.min + fewer {
                let name = &self.name;
                let min = self.min;
                let desired = self.desired;
                return refuse(format!(
                    "AutoScalingGroup {name} has min-size={min}, max-size={}, and \
                     desired-size={desired}. To place into standby {fewer} instance, please \
                     update the AutoScalingGroup sizes appropriately.",
                    self.max
                ));
            }
            self.desired -= fewer;
        }

        for at in ids
            .iter()
            .filter_map(|id| self.index_of(id))
            .collect::<Vec<_>>()
        {
            self.enter(at, to, context);
        }
        Ok(())
    }

    pub(super) fn exit_standby(
        &mut self,
        ids: &[String],
        context: &mut GroupContext<'_>,
    ) -> Result<(), AwsError> {
        for id in ids {
            if self
                .instance(id)
                .is_none_or(|instance| instance.stage != Stage::Standby)
            {
                return refuse(format!("The instance {id} is not in Standby."));
            }
        }

        self.desired += ids.len() as u32;
        for at in ids
            .iter()
            .filter_map(|id| self.index_of(id))
            .collect::<Vec<_>>()
        {
            self.enter(at, Stage::PendingProceed, context);
        }
        Ok(())
    }

    /// Implements `CompleteLifecycleAction` if a result is given, and
    /// `RecordLifecycleActionHeartbeat` otherwise.
    ///
    /// The error is the same whether the lifecycle action has not started yet, is already completed
    /// or is unknown.
    pub(super) fn answer_hook(
        &mut self,
        hook: &str,
        instance: Option<&str>,
        token: Option<&str>,
        result: Option<HookResult>,
        context: &mut GroupContext<'_>,
    ) -> Result<(), AwsError> {
        let now = context.now;
        let by_token = |target: &Instance| {
            target
                .waits
                .iter()
                .any(|wait| Some(wait.token.as_str()) == token)
        };
        let found = match (instance, token) {
            (Some(id), _) => self.index_of(id),
            (None, Some(_)) => self.instances.iter().position(by_token),
            (None, None) => {
                return refuse(
                    "Either LifecycleActionToken or InstanceId must be specified.".to_owned(),
                );
            }
        };

        let unknown = match instance {
            Some(id) => format!("No active Lifecycle Action found with instance ID {id}"),
            None => format!(
                "No active Lifecycle Action found with token {}",
                token.unwrap_or_default()
            ),
        };
        let Some(at) = found else {
            return refuse(unknown);
        };

        let target = &mut self.instances[at];
        if !target.waits.iter().any(|wait| wait.is_open(now)) {
            return refuse(unknown);
        }

        let fits = |name: &str, own: &str| name == hook && token.is_none_or(|token| token == own);
        let Some(wait) = target
            .waits
            .iter()
            .position(|wait| wait.is_open(now) && fits(&wait.hook.name, &wait.token))
        else {
            return refuse(format!("{unknown} and HookName {hook}"));
        };

        match result {
            None => target.waits[wait].heartbeat(now),
            Some(HookResult::Continue) => {
                target.waits.remove(wait);
                self.proceed(at, context);
            }
            Some(HookResult::Abandon) => self.abandon(at, context),
        }
        Ok(())
    }

    fn not_in_group_message(&self, id: &str) -> String {
        format!(
            "The instance {id} is not part of Auto Scaling group {}.",
            self.name
        )
    }
}

pub(super) fn no_managed_instance(id: &str) -> String {
    format!("Instance Id not found - No managed instance found for instance ID: {id}")
}
