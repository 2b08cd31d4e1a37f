//! Launches and terminates instances so that an Auto Scaling group reaches its desired capacity.

use std::time::Duration;

use mtxfleet_wire::Mono;

use super::{Group, Process, Swap};
use crate::aws_cloud::cloud::{GroupContext, MachineAction};
use crate::aws_cloud::instance::{Instance, Machine, Notices, Stage};

/// Delay before retrying a launch that failed for lack of capacity.
const RETRY: Duration = Duration::from_secs(20);

impl Group {
    /// Launches or terminates instances to match the desired capacity. Returns whether it started
    /// any activity.
    pub(in crate::aws_cloud) fn size(&mut self, context: &mut GroupContext<'_>) -> bool {
        if self.being_deleted {
            return false;
        }
        let before = self.activities.len();
        self.finish_swaps(context);

        let coming: Vec<String> = self.swaps.iter().map(|swap| swap.new.clone()).collect();
        let present = self
            .counted()
            .filter(|instance| !coming.contains(&instance.id))
            .count();
        let desired = self.desired as usize;
        for _ in present..desired {
            if self
                .launch(
                    "a difference between desired and actual capacity",
                    None,
                    context,
                )
                .is_none()
            {
                break;
            }
        }

        for _ in desired..present {
            let Some(at) = self.next_to_terminate(true) else {
                break;
            };
            if self.suspends(Process::Terminate) {
                break;
            }

            self.begin_termination(
                at,
                "a difference between desired and actual capacity",
                context,
            );
        }

        if present == desired && self.swaps.is_empty() {
            self.balance_zones(context);
        }
        self.fill_warm_pool(context);
        self.register_again(context);
        self.activities.len() != before
    }

    /// Chooses the instance to terminate: the oldest in the zone with the most instances. If
    /// `protected` is true, instances with scale-in protection are skipped.
    fn next_to_terminate(&self, protected: bool) -> Option<usize> {
        let in_zone = |zone: &str| self.counted().filter(|other| other.zone == zone).count();
        let all = self.instances.iter().enumerate();
        let may_go =
            all.filter(|(_, instance)| instance.counts() && !(protected && instance.protected));
        may_go
            .max_by_key(|(_, it)| (in_zone(&it.zone), std::cmp::Reverse(it.launched)))
            .map(|(at, _)| at)
    }

    /// Launches an instance, from the warm pool if one is waiting there, and returns its ID.
    fn launch(
        &mut self,
        why: &str,
        zone: Option<&str>,
        context: &mut GroupContext<'_>,
    ) -> Option<String> {
        if self.suspends(Process::Launch) || context.now < self.not_before {
            return None;
        }
        let cause = format!("an instance was started in response to {why}.");
        if let Some(why_not) = self.no_capacity.clone() {
            let activity =
                self.begin_activity("Launching a new EC2 instance".to_owned(), cause, context);
            self.activities[activity].message = Some(why_not);
            self.activities[activity].end("Failed", context.now);
            self.not_before = context.now + RETRY;
            return None;
        }

        self.cooldown_until = context.now + self.cooldown;
        if let Some(at) = self
            .instances
            .iter()
            .position(|it| matches!(it.stage, Stage::Resting(_)))
        {
            let id = self.instances[at].id.clone();
            let activity = self.begin_activity(
                format!("Launching a new EC2 instance from warm pool: {id}"),
                cause,
                context,
            );
            let instance = &mut self.instances[at];
            instance.warm = false;
            instance.activity = activity;
            self.enter(at, Stage::Pending, context);
            return Some(id);
        }

        Some(self.start(false, cause, zone, context))
    }

    fn start(
        &mut self,
        warm: bool,
        cause: String,
        zone: Option<&str>,
        context: &mut GroupContext<'_>,
    ) -> String {
        let id = context.ids.instance();
        let activity = self.begin_activity(
            format!("Launching a new EC2 instance: {id}"),
            cause,
            context,
        );
        let in_zone = |zone: &&String| self.counted().filter(|other| other.zone == **zone).count();
        let zone = zone
            .map(str::to_owned)
            .or_else(|| self.zones.iter().min_by_key(in_zone).cloned());
        self.instances.push(Instance {
            id: id.clone(),
            zone: zone.unwrap_or_default(),
            stage: Stage::Pending,
            warm,
            until: None,
            waits: Vec::new(),
            protected: false,
            healthy: true,
            machine: Machine::Off,
            missed_at: None,
            notices: Notices::default(),
            launched: context.now,
            activity,
        });

        self.enter(self.instances.len() - 1, Stage::Pending, context);
        context.actions.push_back(MachineAction::Launched {
            group: self.name.clone(),
            instance: id.clone(),
        });
        id
    }

    /// Launches a replacement for `old`, which is terminated once the replacement is in service.
    pub(in crate::aws_cloud) fn swap(
        &mut self,
        old: &str,
        why: &str,
        zone: Option<&str>,
        context: &mut GroupContext<'_>,
    ) {
        if self.swaps.iter().any(|swap| swap.old == old) {
            return;
        }
        if let Some(new) = self.launch(why, zone, context) {
            self.swaps.push(Swap {
                old: old.to_owned(),
                new,
            });
        }
    }

    fn finish_swaps(&mut self, context: &mut GroupContext<'_>) {
        let stage = |group: &Self, id: &str| {
            group
                .instance(id)
                .filter(|it| it.counts())
                .map(|it| it.stage)
        };
        for swap in std::mem::take(&mut self.swaps) {
            match (stage(self, &swap.old), stage(self, &swap.new)) {
                (Some(_), Some(Stage::InService)) => {
                    if let Some(at) = self.index_of(&swap.old) {
                        self.begin_termination(at, "a replacement that is in service", context);
                    }
                }
                (Some(_), Some(_)) => self.swaps.push(swap),
                // Either the old instance or its replacement is gone, so the remaining one now
                // counts as an ordinary member of the group.
                _ => {}
            }
        }
    }

    /// Moves one instance from the fullest zone to the emptiest. The group, not an API caller,
    /// chooses which instance is terminated.
    fn balance_zones(&mut self, context: &mut GroupContext<'_>) {
        let count = |zone: &String| self.counted().filter(|it| it.zone == *zone).count();
        let most = self.zones.iter().max_by_key(|zone| count(zone));
        let fewest = self.zones.iter().min_by_key(|zone| count(zone));
        let (Some(most), Some(fewest)) = (most, fewest) else {
            return;
        };

        let in_service = self
            .counted()
            .all(|instance| instance.stage == Stage::InService);
        if self.suspends(Process::AzRebalance) || !in_service || count(most) < count(fewest) + 2 {
            return;
        }

        let fewest = fewest.clone();
        let respects = context.undocumented.zone_balance_respects_protection;
        if let Some(at) = self.next_to_terminate(respects) {
            let old = self.instances[at].id.clone();
            self.swap(
                &old,
                "an unbalanced distribution over availability zones",
                Some(&fewest),
                context,
            );
        }
    }

    /// Terminates one instance that is unhealthy or has host maintenance scheduled. Returns whether
    /// there was one.
    pub(in crate::aws_cloud) fn replace_unhealthy(
        &mut self,
        context: &mut GroupContext<'_>,
    ) -> bool {
        let fails = |it: &Instance| {
            it.counts()
                && it.missed_at.is_none()
                && (!it.healthy || it.notices.maintenance.is_some())
        };
        let Some(at) = self
            .instances
            .iter()
            .position(fails)
            .filter(|_| !self.suspends(Process::ReplaceUnhealthy))
        else {
            return false;
        };

        self.begin_termination(at, "a health check", context);
        true
    }

    pub(in crate::aws_cloud) fn terminate_all(&mut self, context: &mut GroupContext<'_>) {
        for at in 0..self.instances.len() {
            if !self.instances[at].stage.is_terminating() {
                self.begin_termination(at, "the deletion of its group", context);
            }
        }
    }

    pub(in crate::aws_cloud) fn next_due(&self, now: Mono) -> Option<Mono> {
        let retry =
            Some(self.not_before).filter(|_| self.counted().count() < self.desired as usize);
        self.instances
            .iter()
            .filter_map(Instance::next_due)
            .chain(retry)
            .filter(|due| *due > now)
            .min()
    }

    fn fill_warm_pool(&mut self, context: &mut GroupContext<'_>) {
        let Some(pool) = self.warm_pool else { return };
        let there = self
            .instances
            .iter()
            .filter(|instance| instance.warm && !instance.stage.is_terminating())
            .count();
        for _ in there..pool.size {
            if self.suspends(Process::Launch) || self.no_capacity.is_some() {
                return;
            }
            self.start(
                true,
                "an instance was started for the warm pool.".to_owned(),
                None,
                context,
            );
        }
    }

    fn register_again(&mut self, context: &mut GroupContext<'_>) {
        if !context.undocumented.group_registers_again {
            return;
        }
        for instance in self
            .instances
            .iter()
            .filter(|instance| !instance.warm && instance.stage == Stage::InService)
        {
            if !context
                .targets
                .all_contain(&self.target_groups, &instance.id)
            {
                context
                    .targets
                    .register(&self.target_groups, &instance.id, context.now);
            }
        }
    }
}
