//! Moves the instances of an Auto Scaling group through their lifecycle states.

use std::time::Duration;

use mtxfleet_wire::Mono;

use super::Group;
use crate::aws_cloud::activity::Activity;
use crate::aws_cloud::cloud::{GroupContext, MachineAction};
use crate::aws_cloud::hooks::{HookResult, Transition, Wait};
use crate::aws_cloud::instance::{Instance, Machine, PoolState, Stage};

impl Group {
    /// Applies every state transition that is due. Returns whether anything changed.
    pub(in crate::aws_cloud) fn pass_time(&mut self, context: &mut GroupContext<'_>) -> bool {
        let mut changed = false;
        let ids: Vec<String> = self
            .instances
            .iter()
            .map(|instance| instance.id.clone())
            .collect();
        for id in ids {
            // Look up the index each time, because a step can remove an instance.
            while let Some(at) = self.index_of(&id)
                && self.step(at, context)
            {
                changed = true;
            }
        }

        changed
    }

    fn step(&mut self, at: usize, context: &mut GroupContext<'_>) -> bool {
        let now = context.now;
        let past = |due: Option<Mono>| due.is_some_and(|due| due <= now);
        let instance = &mut self.instances[at];
        if past(instance.notices.interruption) && instance.machine != Machine::Gone {
            self.lose_machine(at, context);
            return true;
        }
        if past(instance.missed_at) {
            // The machine is gone and cannot complete a hook, so skip the hooks.
            self.remove(at, "an instance that is gone", context);
            return true;
        }
        if let Some(wait) = instance
            .waits
            .iter()
            .position(|wait| wait.times_out() <= now)
        {
            match instance.waits.remove(wait).hook.default_result {
                HookResult::Continue => self.proceed(at, context),
                HookResult::Abandon => self.abandon(at, context),
            }
            return true;
        }

        if !past(instance.until) {
            return false;
        }
        instance.until = None;

        match instance.stage {
            Stage::Pending => {
                if instance.machine == Machine::Off {
                    instance.machine = Machine::Running;
                    context.actions.push_back(MachineAction::Start {
                        group: self.name.clone(),
                        instance: instance.id.clone(),
                    });
                }
                self.start_hooks(at, Transition::Launching, Stage::PendingWait, context);
            }
            Stage::Terminating => {
                self.start_hooks(at, Transition::Terminating, Stage::TerminatingWait, context)
            }
            Stage::PendingProceed if instance.warm => {
                let rest = self.warm_pool.map_or(PoolState::Running, |pool| pool.rest);
                self.enter(at, Stage::Resting(rest), context);
            }
            Stage::PendingProceed => self.enter(at, Stage::InService, context),
            Stage::EnteringStandby => self.enter(at, Stage::Standby, context),
            Stage::TerminatingProceed => self.remove(at, "", context),
            Stage::Detaching => {
                // A detached instance keeps running.
                let left = self.instances.remove(at);
                self.activities[left.activity].end("Successful", now);
            }
            _ => return false,
        }

        true
    }

    /// Moves the instance to `stage` and performs that stage's entry actions.
    pub(super) fn enter(&mut self, at: usize, stage: Stage, context: &mut GroupContext<'_>) {
        let now = context.now;
        let pace = context.timings;
        let instance = &mut self.instances[at];
        let served = matches!(instance.stage, Stage::InService);
        instance.stage = stage;
        instance.until = match stage {
            Stage::Pending => Some(now + pace.boot),
            Stage::PendingProceed => {
                if !instance.warm {
                    context
                        .targets
                        .register(&self.target_groups, &instance.id, now);
                }
                Some(now + pace.step)
            }
            Stage::Terminating | Stage::EnteringStandby | Stage::Detaching => {
                let id = &instance.id;
                let gone = context.targets.deregister(
                    &self.target_groups,
                    id,
                    served,
                    now,
                    context.undocumented,
                );
                Some(gone.max(now + pace.step))
            }
            Stage::TerminatingProceed => Some(now + pace.step),
            _ => None,
        };

        match stage {
            Stage::InService => instance.protected = self.protects_new_instances,
            Stage::Resting(PoolState::Stopped | PoolState::Hibernated) => {
                instance.machine = Machine::Off;
                context.actions.push_back(MachineAction::Pause {
                    group: self.name.clone(),
                    instance: instance.id.clone(),
                });
            }
            _ => {}
        }
        self.activities[instance.activity].follow(stage, now);
    }

    /// Starts the lifecycle hooks for a transition. If there are none, the instance proceeds
    /// immediately.
    fn start_hooks(
        &mut self,
        at: usize,
        transition: Transition,
        stage: Stage,
        context: &mut GroupContext<'_>,
    ) {
        let opens = context.now + context.timings.hook_delay;
        let hooks = self
            .hooks
            .iter()
            .filter(|hook| hook.transition == transition);
        self.instances[at].waits = hooks
            .map(|hook| Wait::new(hook, context.ids.token(), context.now, opens))
            .collect();
        self.enter(at, stage, context);
        self.proceed(at, context);
    }

    /// Moves the instance to its next stage, unless a hook is still pending.
    pub(super) fn proceed(&mut self, at: usize, context: &mut GroupContext<'_>) {
        if !self.instances[at].waits.is_empty() {
            return;
        }
        match self.instances[at].stage {
            Stage::PendingWait => self.enter(at, Stage::PendingProceed, context),
            Stage::TerminatingWait => self.enter(at, Stage::TerminatingProceed, context),
            _ => {}
        }
    }

    /// Applies an `ABANDON` result, which skips the instance's remaining hooks.
    pub(super) fn abandon(&mut self, at: usize, context: &mut GroupContext<'_>) {
        self.instances[at].waits.clear();
        match self.instances[at].stage {
            Stage::TerminatingWait if self.retains => self.enter(at, Stage::Retained, context),
            Stage::TerminatingWait => self.enter(at, Stage::TerminatingProceed, context),
            _ => {
                let activity = self.instances[at].activity;
                self.activities[activity].end("Cancelled", context.now);
                self.begin_termination(at, "an abandoned launch", context);
                if !context
                    .undocumented
                    .abandoned_launches_run_termination_hooks
                {
                    self.enter(at, Stage::TerminatingProceed, context);
                }
            }
        }
    }

    /// Starts terminating the instance. This works from any stage, including `Retained`, in which
    /// the group keeps an instance after an abandoned termination hook.
    pub(super) fn begin_termination(
        &mut self,
        at: usize,
        why: &str,
        context: &mut GroupContext<'_>,
    ) {
        self.cooldown_until = context.now + self.cooldown;
        let description = format!("Terminating EC2 instance: {}", self.instances[at].id);
        let activity = self.begin_activity(
            description,
            format!("instance was taken out of service in response to {why}."),
            context,
        );
        let instance = &mut self.instances[at];
        instance.activity = activity;
        instance.waits.clear();
        self.enter(at, Stage::Terminating, context);
    }

    pub(super) fn begin_activity(
        &mut self,
        description: String,
        cause: String,
        context: &mut GroupContext<'_>,
    ) -> usize {
        self.activities.push(Activity {
            id: context.ids.token(),
            description,
            cause: format!("At {} {cause}", context.wall(context.now)),
            began: context.now,
            ended: None,
            status: "InProgress",
            message: None,
        });
        self.activities.len() - 1
    }

    /// Marks the machine as gone, because EC2 reclaimed it or it shut itself down. The group
    /// notices only after a delay.
    pub(in crate::aws_cloud) fn lose_machine(&mut self, at: usize, context: &mut GroupContext<'_>) {
        let instance = &mut self.instances[at];
        if instance.machine == Machine::Running {
            context.actions.push_back(MachineAction::Stop {
                group: self.name.clone(),
                instance: instance.id.clone(),
            });
        }

        instance.machine = Machine::Gone;
        // The group notices immediately if it was already terminating the instance.
        let unnoticed = if instance.stage.is_terminating() {
            Duration::ZERO
        } else {
            context.timings.health_check
        };
        instance.missed_at = Some(context.now + unnoticed);
        instance.notices.interruption = None;
    }

    fn remove(&mut self, at: usize, unexpected: &str, context: &mut GroupContext<'_>) {
        let Instance {
            id,
            machine,
            activity,
            stage,
            ..
        } = self.instances.remove(at);
        if machine == Machine::Running {
            context.actions.push_back(MachineAction::Stop {
                group: self.name.clone(),
                instance: id.clone(),
            });
        }

        context.targets.deregister(
            &self.target_groups,
            &id,
            false,
            context.now,
            context.undocumented,
        );
        if stage.is_terminating() {
            self.activities[activity].end("Successful", context.now);
        } else {
            let cause = format!("instance was taken out of service in response to {unexpected}.");
            let activity =
                self.begin_activity(format!("Terminating EC2 instance: {id}"), cause, context);
            self.activities[activity].end("Successful", context.now);
        }
    }
}
