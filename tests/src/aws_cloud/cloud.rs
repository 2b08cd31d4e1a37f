//! The state of one simulated AWS account: its Auto Scaling groups, its target groups and a
//! simulated clock. This module does no I/O and reads no real clock.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mtxfleet_leader::random::Random;
use mtxfleet_wire::{Mono, UnixMillis};

use super::calls::Call;
use super::credentials::{Credentials, Keys};
use super::faults::Faults;
use super::group::Group;
use super::instance::{Instance, Machine};
use super::metadata::Metadata;
use super::targets::{TargetGroup, TargetGroups};

/// Durations of the simulated AWS operations.
#[derive(Debug, Clone, Copy)]
pub struct Timings {
    /// Time from an instance's launch until its machine is running.
    pub boot: Duration,
    /// Duration of each stage of an instance's lifecycle that waits for neither the machine nor a
    /// lifecycle hook.
    pub step: Duration,
    /// Delay between an instance being listed in a `:Wait` state and AWS accepting lifecycle calls
    /// for it.
    pub hook_delay: Duration,
    /// Time until a group notices that a machine is gone.
    pub health_check: Duration,
    /// Time between a spot interruption notice and the termination.
    pub notice: Duration,
    /// Lifetime of instance credentials.
    pub credentials_lifetime: Duration,
}

impl Default for Timings {
    /// Approximates the timings of the real AWS.
    fn default() -> Self {
        Self {
            boot: Duration::from_secs(20),
            step: Duration::from_secs(1),
            hook_delay: Duration::from_secs(3),
            health_check: Duration::from_secs(60),
            notice: Duration::from_secs(120),
            credentials_lifetime: Duration::from_secs(6 * 3600),
        }
    }
}

impl Timings {
    /// Returns short timings for tests with real agents. The spot interruption notice keeps its
    /// real length.
    #[must_use]
    pub fn quick() -> Self {
        Self {
            boot: Duration::from_millis(100),
            step: Duration::from_millis(100),
            hook_delay: Duration::from_millis(500),
            health_check: Duration::from_secs(2),
            ..Self::default()
        }
    }
}

/// AWS behaviour that neither the documentation nor any recorded session specifies. The agent must
/// work with either value of each field.
#[derive(Debug, Clone, Copy, Default)]
pub struct UndocumentedBehavior {
    /// Whether terminating the same instance again, with the option to decrement, lowers the
    /// group's desired capacity a second time.
    pub repeated_terminate_decrements: bool,
    /// Whether rebalancing between availability zones spares instances that are protected from
    /// scale-in.
    pub zone_balance_respects_protection: bool,
    /// Whether an instance leaves the `Terminating` state sooner if it has already deregistered
    /// itself from its target groups. If so, the state ends when that deregistration completes.
    pub self_deregistration_shortens_termination: bool,
    /// Whether the Auto Scaling group registers an in-service instance again after it was
    /// deregistered from its target groups.
    pub group_registers_again: bool,
    /// Whether lifecycle hooks run when an Auto Scaling group is force-deleted.
    pub forced_deletion_runs_hooks: bool,
    /// Whether termination hooks run for an instance whose launch was abandoned.
    pub abandoned_launches_run_termination_hooks: bool,
}

/// An action that the test harness must perform on the processes that represent a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MachineAction {
    /// The instance was created. Its machine starts later.
    Launched { group: String, instance: String },
    /// The machine boots.
    Start { group: String, instance: String },
    /// The machine is powered off and keeps its disk.
    Pause { group: String, instance: String },
    /// The machine is terminated permanently.
    Stop { group: String, instance: String },
}

/// Generates instance IDs and tokens deterministically from a seed.
#[derive(Debug, Clone)]
pub(super) struct Ids(Random);

impl Ids {
    pub(super) fn instance(&mut self) -> String {
        format!("i-0{:016x}", self.0.next())
    }

    /// Returns a new UUID.
    pub(super) fn token(&mut self) -> String {
        let high = self.0.next();
        let low = self.0.next();
        uuid::Builder::from_random_bytes(((u128::from(high) << 64) | u128::from(low)).to_be_bytes())
            .into_uuid()
            .to_string()
    }
}

/// The parts of the account that a group needs while it changes its own state.
pub(super) struct GroupContext<'a> {
    pub(super) now: Mono,
    pub(super) epoch: UnixMillis,
    pub(super) timings: &'a Timings,
    pub(super) undocumented: &'a UndocumentedBehavior,
    pub(super) targets: &'a mut TargetGroups,
    pub(super) ids: &'a mut Ids,
    pub(super) actions: &'a mut VecDeque<MachineAction>,
}

impl GroupContext<'_> {
    pub(super) fn wall(&self, at: Mono) -> String {
        wall(self.epoch, at).to_rfc3339()
    }
}

fn wall(epoch: UnixMillis, at: Mono) -> UnixMillis {
    UnixMillis(epoch.0 + at.0.as_millis() as u64)
}

#[derive(Debug)]
pub struct Cloud {
    now: Mono,
    epoch: UnixMillis,
    pub timings: Timings,
    pub undocumented: UndocumentedBehavior,
    pub faults: Faults,
    pub groups: BTreeMap<String, Group>,
    pub targets: TargetGroups,
    /// Every Auto Scaling and Elastic Load Balancing call, in the order received.
    pub calls: Vec<Call>,
    pub metadata: Metadata,
    pub(super) keys: Keys,
    pub(super) ids: Ids,
    actions: VecDeque<MachineAction>,
    /// Earlier snapshots of the groups, which `Describe` calls return when they are set to lag.
    snapshots: VecDeque<(Mono, BTreeMap<String, Group>)>,
}

impl Cloud {
    /// Creates an empty account. `epoch` is the wall-clock time at which the simulation starts.
    #[must_use]
    pub fn new(seed: u64, epoch: UnixMillis) -> Self {
        Self {
            now: Mono::default(),
            epoch,
            timings: Timings::default(),
            undocumented: UndocumentedBehavior::default(),
            faults: Faults::new(Random::for_purpose(seed, 1)),
            groups: BTreeMap::new(),
            targets: TargetGroups::default(),
            calls: Vec::new(),
            metadata: Metadata::default(),
            keys: Keys::default(),
            ids: Ids(Random::for_purpose(seed, 2)),
            actions: VecDeque::new(),
            snapshots: VecDeque::new(),
        }
    }

    #[must_use]
    pub const fn now(&self) -> Mono {
        self.now
    }

    #[must_use]
    pub fn wall(&self, at: Mono) -> UnixMillis {
        wall(self.epoch, at)
    }

    /// Adds a group and immediately launches its desired capacity.
    pub fn create_group(&mut self, group: Group) {
        self.groups.insert(group.name.clone(), group);
        self.settle();
    }

    /// Adds a target group and returns its ARN.
    pub fn create_target_group(&mut self, group: TargetGroup) -> String {
        let arn = group.arn.clone();
        self.targets.0.insert(arn.clone(), group);
        arn
    }

    /// Advances the clock, processing each event at the time that it is due.
    pub fn advance(&mut self, by: Duration) {
        let until = self.now + by;
        self.settle();
        while let Some(due) = self.next_due().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            self.settle();
        }
        self.now = until;
        self.settle();
    }

    /// Removes and returns the pending machine actions, oldest first.
    pub fn take_actions(&mut self) -> Vec<MachineAction> {
        self.actions.drain(..).collect()
    }

    /// Returns the instance with this ID and its group.
    #[must_use]
    pub fn find(&self, id: &str) -> Option<(&Group, &Instance)> {
        self.groups
            .values()
            .find_map(|group| Some((group, group.instance(id)?)))
    }

    fn find_mut(&mut self, id: &str) -> Option<&mut Instance> {
        self.groups
            .values_mut()
            .flat_map(|group| &mut group.instances)
            .find(|instance| instance.id == id)
    }

    /// Issues a rebalance recommendation for a spot instance. A group with capacity rebalancing
    /// launches a replacement.
    pub fn recommend_rebalance(&mut self, id: &str) {
        let now = self.now;
        let Some(instance) = self.find_mut(id) else {
            return;
        };

        instance.notices.rebalance.get_or_insert(now);
        let name = self
            .find(id)
            .filter(|(group, _)| group.capacity_rebalance)
            .map(|(group, _)| group.name.clone());
        if let Some(name) = name {
            self.in_group(&name, |group, context| {
                group.swap(id, "a rebalance recommendation", None, context)
            });
        }
    }

    /// Interrupts a spot instance. EC2 terminates it after the notice period, regardless of its
    /// group and hooks.
    pub fn interrupt(&mut self, id: &str) {
        let takes = self.now + self.timings.notice;
        if let Some(instance) = self.find_mut(id) {
            instance.notices.interruption = Some(takes);
        }
        self.recommend_rebalance(id);
    }

    /// Schedules maintenance of the instance's host to begin after `within`.
    pub fn plan_maintenance(&mut self, id: &str, within: Duration) {
        let begins = self.now + within;
        if let Some(instance) = self.find_mut(id) {
            instance.notices.maintenance = Some(begins);
        }
    }

    /// Simulates a machine that shuts itself down or whose host fails.
    pub fn lose(&mut self, id: &str) {
        let Some(name) = self.find(id).map(|(group, _)| group.name.clone()) else {
            return;
        };
        self.in_group(&name, |group, context| {
            if let Some(at) = group
                .instances
                .iter()
                .position(|instance| instance.id == id)
            {
                group.lose_machine(at, context);
            }
        });
    }

    /// Sets the instance's health, as a health check or `SetInstanceHealth` would. The group
    /// replaces unhealthy instances.
    pub fn set_healthy(&mut self, id: &str, healthy: bool) {
        if let Some(instance) = self.find_mut(id) {
            instance.healthy = healthy;
        }
        self.settle();
    }

    /// Implements `DeleteAutoScalingGroup` with `ForceDelete`.
    pub fn delete_by_force(&mut self, name: &str) {
        self.in_group(name, |group, context| {
            group.being_deleted = true;
            group.min = 0;
            group.desired = 0;
            if !context.undocumented.forced_deletion_runs_hooks {
                group.hooks.clear();
            }
            group.terminate_all(context);
        });
    }

    /// Processes every event that is due at the current time.
    pub(super) fn settle(&mut self) {
        self.targets.pass_time(self.now);
        let names: Vec<String> = self.groups.keys().cloned().collect();
        for name in names {
            // Repeat until nothing changes, because each pass must count the instances that the
            // previous pass launched.
            while self.in_group(&name, |group, context| {
                let stepped = group.pass_time(context);
                group.replace_unhealthy(context) | group.size(context) | stepped
            }) == Some(true)
            {}
        }

        self.groups
            .retain(|_, group| !(group.being_deleted && group.instances.is_empty()));
        self.take_snapshot();
    }

    pub(super) fn in_group<T>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Group, &mut GroupContext<'_>) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(name)?;
        let mut context = GroupContext {
            now: self.now,
            epoch: self.epoch,
            timings: &self.timings,
            undocumented: &self.undocumented,
            targets: &mut self.targets,
            ids: &mut self.ids,
            actions: &mut self.actions,
        };
        Some(change(group, &mut context))
    }

    fn next_due(&self) -> Option<Mono> {
        let groups = self
            .groups
            .values()
            .filter_map(|group| group.next_due(self.now));
        groups
            .chain(self.targets.next_due())
            .filter(|due| *due > self.now)
            .min()
    }

    /// Returns the groups as `Describe` calls report them. If the `lists_lag` fault is set, this is
    /// an earlier snapshot, which simulates eventual consistency.
    #[must_use]
    pub fn listed(&self) -> &BTreeMap<String, Group> {
        let shown = |(at, _): &&(Mono, _)| *at + self.faults.lists_lag <= self.now;
        let past = self
            .snapshots
            .iter()
            .rev()
            .find(shown)
            .or_else(|| self.snapshots.front());
        past.filter(|_| !self.faults.lists_lag.is_zero())
            .map_or(&self.groups, |(_, groups)| groups)
    }

    fn take_snapshot(&mut self) {
        if self.faults.lists_lag.is_zero() {
            self.snapshots.clear();
            return;
        }

        self.snapshots.push_back((self.now, self.groups.clone()));
        while self
            .snapshots
            .get(1)
            .is_some_and(|(at, _)| *at + self.faults.lists_lag <= self.now)
        {
            self.snapshots.pop_front();
        }
    }

    /// Returns the credentials that the instance's metadata service serves. They rotate five
    /// minutes before they expire.
    pub(super) fn credentials_of(&mut self, instance: &str) -> Credentials {
        self.keys.current(
            instance,
            self.now,
            self.timings.credentials_lifetime,
            &mut self.ids,
        )
    }

    /// Returns whether the instance's machine is running. Its metadata service responds only then.
    #[must_use]
    pub fn runs(&self, id: &str) -> bool {
        self.find(id)
            .is_some_and(|(_, instance)| instance.machine == Machine::Running)
    }
}
