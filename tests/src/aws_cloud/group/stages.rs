//! Moves the instances of an Auto Scaling group through their lifecycle states.

use std::time::Duration;

use mtxfleet_wire::Mono;

use super::Group;
use crate::aws_cloud::activity::Activity;
use crate::aws_cloud::cloud::{Act, Around};
use crate::aws_cloud::hooks::{Transition, Verdict, Wait};
use crate::aws_cloud::instance::{Instance, Machine, Rest, Stage};

impl Group {
    /// Applies every state transition that is due. Returns whether anything changed.
    pub(in crate::aws_cloud) fn pass_time(&mut self, around: &mut Around<'_>) -> bool {
        let mut changed = false;
        let ids: Vec<String> = self.instances.iter().map(|instance| instance.id.clone()).collect();
        for id in ids {
            // Look up the index each time, because a step can remove an instance.
            while let Some(at) = self.at(&id)
                && self.step(at, around)
            {
                changed = true;
            }
        }
        changed
    }

    fn step(&mut self, at: usize, around: &mut Around<'_>) -> bool {
        let now = around.now;
        let past = |due: Option<Mono>| due.is_some_and(|due| due <= now);
        let instance = &mut self.instances[at];
        if past(instance.notices.interruption) && instance.machine != Machine::Gone {
            self.lose_machine(at, around);
            return true;
        }
        if past(instance.missed_at) {
            // The machine is gone and cannot complete a hook, so skip the hooks.
            self.remove(at, "an instance that is gone", around);
            return true;
        }
        if let Some(wait) = instance.waits.iter().position(|wait| wait.times_out() <= now) {
            match instance.waits.remove(wait).hook.default_result {
                Verdict::Continue => self.go_on(at, around),
                Verdict::Abandon => self.abandon(at, around),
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
                    around.acts.push_back(Act::Start { group: self.name.clone(), instance: instance.id.clone() });
                }
                self.hold(at, Transition::Launching, Stage::PendingWait, around);
            }
            Stage::Terminating => self.hold(at, Transition::Terminating, Stage::TerminatingWait, around),
            Stage::PendingProceed if instance.warm => {
                let rest = self.warm_pool.map_or(Rest::Running, |pool| pool.rest);
                self.enter(at, Stage::Resting(rest), around);
            }
            Stage::PendingProceed => self.enter(at, Stage::InService, around),
            Stage::EnteringStandby => self.enter(at, Stage::Standby, around),
            Stage::TerminatingProceed => self.remove(at, "", around),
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
    pub(super) fn enter(&mut self, at: usize, stage: Stage, around: &mut Around<'_>) {
        let (now, pace) = (around.now, around.pace);
        let instance = &mut self.instances[at];
        let served = matches!(instance.stage, Stage::InService);
        instance.stage = stage;
        instance.until = match stage {
            Stage::Pending => Some(now + pace.boot),
            Stage::PendingProceed => {
                if !instance.warm {
                    around.targets.register(&self.target_groups, &instance.id, now);
                }
                Some(now + pace.step)
            }
            Stage::Terminating | Stage::EnteringStandby | Stage::Detaching => {
                let id = &instance.id;
                let gone = around.targets.deregister(&self.target_groups, id, served, now, around.unsettled);
                Some(gone.max(now + pace.step))
            }
            Stage::TerminatingProceed => Some(now + pace.step),
            _ => None,
        };
        match stage {
            Stage::InService => instance.protected = self.protects_newcomers,
            Stage::Resting(Rest::Stopped | Rest::Hibernated) => {
                instance.machine = Machine::Off;
                around.acts.push_back(Act::Pause { group: self.name.clone(), instance: instance.id.clone() });
            }
            _ => {}
        }
        self.activities[instance.activity].follow(stage, now);
    }

    /// Starts the lifecycle hooks for a transition. If there are none, the instance proceeds immediately.
    fn hold(&mut self, at: usize, transition: Transition, stage: Stage, around: &mut Around<'_>) {
        let opens = around.now + around.pace.hook_opens;
        let hooks = self.hooks.iter().filter(|hook| hook.transition == transition);
        self.instances[at].waits = hooks.map(|hook| Wait::new(hook, around.ids.token(), around.now, opens)).collect();
        self.enter(at, stage, around);
        self.go_on(at, around);
    }

    /// Moves the instance to its next stage, unless a hook is still pending.
    pub(super) fn go_on(&mut self, at: usize, around: &mut Around<'_>) {
        if !self.instances[at].waits.is_empty() {
            return;
        }
        match self.instances[at].stage {
            Stage::PendingWait => self.enter(at, Stage::PendingProceed, around),
            Stage::TerminatingWait => self.enter(at, Stage::TerminatingProceed, around),
            _ => {}
        }
    }

    /// Applies an `ABANDON` result, which skips the instance's remaining hooks.
    pub(super) fn abandon(&mut self, at: usize, around: &mut Around<'_>) {
        self.instances[at].waits.clear();
        match self.instances[at].stage {
            Stage::TerminatingWait if self.retains => self.enter(at, Stage::Retained, around),
            Stage::TerminatingWait => self.enter(at, Stage::TerminatingProceed, around),
            _ => {
                let activity = self.instances[at].activity;
                self.activities[activity].end("Cancelled", around.now);
                self.begin_end(at, "an abandoned launch", around);
                if !around.unsettled.abandoned_launches_run_termination_hooks {
                    self.enter(at, Stage::TerminatingProceed, around);
                }
            }
        }
    }

    /// Starts terminating the instance. This works from any stage, including `Retained`.
    pub(super) fn begin_end(&mut self, at: usize, why: &str, around: &mut Around<'_>) {
        self.cools_until = around.now + self.cooldown;
        let description = format!("Terminating EC2 instance: {}", self.instances[at].id);
        let activity = self.begin_activity(
            description,
            format!("instance was taken out of service in response to {why}."),
            around,
        );
        let instance = &mut self.instances[at];
        instance.activity = activity;
        instance.waits.clear();
        self.enter(at, Stage::Terminating, around);
    }

    pub(super) fn begin_activity(&mut self, description: String, cause: String, around: &mut Around<'_>) -> usize {
        self.activities.push(Activity {
            id: around.ids.token(),
            description,
            cause: format!("At {} {cause}", around.wall(around.now)),
            began: around.now,
            ended: None,
            status: "InProgress",
            message: None,
        });
        self.activities.len() - 1
    }

    /// Marks the machine as gone, because EC2 reclaimed it or it shut itself down. The group notices only after a
    /// delay.
    pub(in crate::aws_cloud) fn lose_machine(&mut self, at: usize, around: &mut Around<'_>) {
        let instance = &mut self.instances[at];
        if instance.machine == Machine::Running {
            around.acts.push_back(Act::Stop { group: self.name.clone(), instance: instance.id.clone() });
        }
        instance.machine = Machine::Gone;
        // The group notices immediately if it was already terminating the instance.
        let unnoticed = if instance.stage.ends() { Duration::ZERO } else { around.pace.health_check };
        instance.missed_at = Some(around.now + unnoticed);
        instance.notices.interruption = None;
    }

    fn remove(&mut self, at: usize, unexpected: &str, around: &mut Around<'_>) {
        let Instance { id, machine, activity, stage, .. } = self.instances.remove(at);
        if machine == Machine::Running {
            around.acts.push_back(Act::Stop { group: self.name.clone(), instance: id.clone() });
        }
        around.targets.deregister(&self.target_groups, &id, false, around.now, around.unsettled);
        if stage.ends() {
            self.activities[activity].end("Successful", around.now);
        } else {
            let cause = format!("instance was taken out of service in response to {unexpected}.");
            let activity = self.begin_activity(format!("Terminating EC2 instance: {id}"), cause, around);
            self.activities[activity].end("Successful", around.now);
        }
    }
}
