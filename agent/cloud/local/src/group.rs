//! The state machine of one autoscaling group. It compares actual with desired instances and
//! decides what to launch, without using processes or a clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::cloud::{Group as Listing, Instance, InstanceState};
use mtxfleet_wire::{Backoff, InstanceId, Mono, NodeId};

use super::{CallError, Faults, GroupSettings};

/// The initial delay after a failed launch. It doubles with each consecutive failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// An instance whose processes are to be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Launch {
    pub(super) instance: InstanceId,
    pub(super) node: NodeId,
    /// The index of the instance's slot, which is a set of per-instance values such as addresses.
    pub(super) slot: usize,
}

#[derive(Debug)]
struct Machine {
    launch: Launch,
    launched: Mono,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Stage {
    /// The instance is waiting for the launch delay to pass.
    Waiting {
        until: Mono,
    },
    /// The instance's programs are being started.
    Starting,
    Running,
    Ending,
}

impl Stage {
    const fn seen_as(self) -> InstanceState {
        match self {
            Self::Waiting { .. } | Self::Starting => InstanceState::Launching,
            Self::Running => InstanceState::InService,
            Self::Ending => InstanceState::Terminating,
        }
    }
}

#[derive(Debug)]
pub(super) struct Group {
    pub(super) settings: Arc<GroupSettings>,
    desired: u32,
    /// The time at which each slot was released, or `None` if an instance occupies it. A slot is a
    /// set of per-instance values, such as addresses. The slot that has been free the longest is
    /// used next.
    slots: Vec<Option<Mono>>,
    machines: BTreeMap<InstanceId, Machine>,
    launched: u64,
    failures: u32,
    not_before: Mono,
    full_logged: bool,
}

impl Group {
    pub(super) fn new(settings: &GroupSettings) -> Self {
        Self {
            settings: Arc::new(settings.clone()),
            desired: settings.desired,
            slots: vec![Some(Mono::default()); settings.slots.len()],
            machines: BTreeMap::new(),
            launched: 0,
            failures: 0,
            not_before: Mono::default(),
            full_logged: false,
        }
    }

    /// Launches missing instances, and returns those whose launch delay has passed.
    pub(super) fn tick(&mut self, now: Mono, faults: &Faults) -> Vec<Launch> {
        let mut due = Vec::new();
        for machine in self.machines.values_mut() {
            if let Stage::Waiting { until } = machine.stage
                && until <= now
            {
                machine.stage = Stage::Starting;
                due.push(machine.launch.clone());
            }
        }

        let present = self
            .machines
            .values()
            .filter(|machine| machine.stage != Stage::Ending)
            .count();
        let missing = (self.desired as usize).saturating_sub(present);
        if missing == 0 || faults.launch_nothing || now < self.not_before {
            return due;
        }

        for _ in 0..missing * if faults.launch_twice { 2 } else { 1 } {
            if !self.launch(now) {
                break;
            }
        }
        due
    }

    fn launch(&mut self, now: Mono) -> bool {
        let free = self
            .slots
            .iter()
            .enumerate()
            .filter_map(|(at, since)| Some((since.as_ref()?.0, at)))
            .min();
        let Some((_, slot)) = free else {
            if !std::mem::replace(&mut self.full_logged, true) {
                tracing::warn!(role = %self.settings.role, "no slot is free; further instances are launched when slots are released");
            }
            return false;
        };

        self.full_logged = false;
        self.launched += 1;
        let number = self.launched.to_string();
        let instance = InstanceId::new(format!("i-{}-{number}", self.settings.role));
        let node = NodeId::new(self.settings.node.replace("{n}", &number));

        // The instance ID and the node name are always valid here, because both patterns were
        // checked with a sample number when the settings were read.
        let (Ok(instance), Ok(node)) = (instance, node) else {
            return false;
        };

        self.slots[slot] = None;
        let launch = Launch {
            instance: instance.clone(),
            node,
            slot,
        };
        let stage = Stage::Waiting {
            until: now + self.settings.launch_delay,
        };
        self.machines.insert(
            instance,
            Machine {
                launch,
                launched: now,
                stage,
            },
        );

        true
    }

    pub(super) fn runs(&mut self, instance: &InstanceId) {
        if let Some(machine) = self.machines.get_mut(instance)
            && machine.stage == Stage::Starting
        {
            machine.stage = Stage::Running;
            self.failures = 0;
        }
    }

    /// Removes an instance. `why` is the reason if it failed rather than being terminated.
    pub(super) fn gone(&mut self, now: Mono, instance: &InstanceId, why: Option<&str>) {
        let Some(machine) = self.machines.remove(instance) else {
            return;
        };
        self.slots[machine.launch.slot] = Some(now);
        if why.is_some() {
            let pause = Backoff::new(FIRST_PAUSE, MAX_PAUSE).after(self.failures);
            self.failures += 1;
            self.not_before = now + pause;
        }
    }

    /// Sets the desired size. Lowering it terminates nothing, because all instances are protected
    /// from scale-in.
    pub(super) fn set_desired(&mut self, desired: u32) -> Result<(), CallError> {
        let GroupSettings { min, max, .. } = *self.settings;
        if !(min..=max).contains(&desired) {
            return Err(CallError::Refused(format!(
                "{desired} is outside this group's range of {min} to {max}"
            )));
        }
        self.desired = desired;
        Ok(())
    }

    /// Terminates an instance. Returns true if it has processes that must be stopped.
    pub(super) fn end(
        &mut self,
        instance: &InstanceId,
        decrement: bool,
    ) -> Result<bool, CallError> {
        // An instance that is already terminating or does not exist needs no action.
        let machine = self
            .machines
            .get_mut(instance)
            .filter(|machine| machine.stage != Stage::Ending);
        let Some(machine) = machine else {
            return Ok(false);
        };

        if decrement {
            if self.desired <= self.settings.min {
                let why = format!(
                    "cannot lower the desired size of {}, because the group's minimum size is {}",
                    self.desired, self.settings.min
                );
                return Err(CallError::Refused(why));
            }
            self.desired -= 1;
        }

        let has_processes = !matches!(machine.stage, Stage::Waiting { .. });
        machine.stage = Stage::Ending;
        if !has_processes {
            // The instance never started, so its slot (its addresses and other per-instance values)
            // was never used. Record the earliest possible release time, so that this slot is
            // reused first.
            self.gone(Mono::default(), instance, None);
        }
        Ok(has_processes)
    }

    pub(super) fn listing(&self, now: Mono) -> Listing {
        let instance = |machine: &Machine| Instance {
            id: machine.launch.instance.clone(),
            state: machine.stage.seen_as(),
            age: Some(now.since(machine.launched)),
            node: Some(machine.launch.node.clone()),
            zone: String::new(),
            protected: false,
        };
        let mut instances: Vec<Instance> = self.machines.values().map(instance).collect();
        instances.sort_by_key(|instance| std::cmp::Reverse(instance.age));

        let GroupSettings { role, min, max, .. } = *self.settings;
        Listing {
            role,
            desired: self.desired,
            min,
            max,
            instances,
            termination_blocker: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(min: u32, max: u32, slots: usize) -> Group {
        let text = format!(
            "listen = \"127.0.0.1:0\"\ndir = \"d\"\n[[group]]\nrole = \"distribution\"\nmin = {min}\nmax = {max}\nlaunch_delay = \"5s\"\n\
             [[group.program]]\nname = \"p\"\ncommand = [\"true\"]\n{}",
            "[[group.slot]]\n".repeat(slots)
        );
        Group::new(
            &super::super::LocalCloudSettings::parse(&text, std::path::Path::new("c.toml"))
                .expect("valid")
                .groups[0],
        )
    }

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    fn starts(due: &[Launch]) -> Vec<(&str, usize)> {
        due.iter()
            .map(|launch| (launch.instance.as_str(), launch.slot))
            .collect()
    }

    /// Advances time to `until`, letting every launch succeed.
    fn settle(group: &mut Group, until: u64, faults: &Faults) {
        for second in 0..=until {
            for launch in group.tick(at(second), faults) {
                group.runs(&launch.instance);
            }
        }
    }

    fn states(group: &Group) -> Vec<InstanceState> {
        group
            .listing(at(1_000))
            .instances
            .iter()
            .map(|instance| instance.state)
            .collect()
    }

    #[test]
    fn missing_instances_are_launched_after_the_delay() {
        let mut group = group(2, 4, 6);
        assert_eq!(group.tick(at(1), &Faults::default()), []);
        assert_eq!(states(&group), [InstanceState::Launching; 2]);
        assert_eq!(
            starts(&group.tick(at(6), &Faults::default())),
            [("i-distribution-1", 0), ("i-distribution-2", 1)]
        );
        assert_eq!(group.tick(at(7), &Faults::default()), []);

        group.runs(&InstanceId::new("i-distribution-1").expect("valid"));
        let listing = group.listing(at(8));
        assert_eq!(listing.instances[0].age, Some(Duration::from_secs(7)));
        assert_eq!(
            listing
                .present()
                .filter(|i| i.state == InstanceState::InService)
                .count(),
            1
        );

        group.set_desired(4).expect("in range");
        group.set_desired(4).expect("the same again");
        settle(&mut group, 30, &Faults::default());
        assert_eq!(states(&group).len(), 4);
        assert!(matches!(group.set_desired(5), Err(CallError::Refused(_))));
    }

    #[test]
    fn termination_is_explicit_idempotent_and_respects_the_minimum() {
        let mut group = group(1, 4, 4);
        group.set_desired(3).expect("in range");
        settle(&mut group, 10, &Faults::default());
        group.set_desired(2).expect("in range");
        settle(&mut group, 20, &Faults::default());
        assert_eq!(states(&group), [InstanceState::InService; 3]);

        group.set_desired(3).expect("in range");
        let first = InstanceId::new("i-distribution-1").expect("valid");
        assert_eq!(group.end(&first, true), Ok(true));
        assert_eq!(
            group.end(&first, true),
            Ok(false),
            "terminating is idempotent"
        );
        assert_eq!(group.listing(at(20)).desired, 2);

        group.gone(at(21), &first, None);
        assert_eq!(group.end(&first, true), Ok(false), "also when it is gone");
        settle(&mut group, 40, &Faults::default());
        assert_eq!(states(&group).len(), 2, "no replacement was launched");

        let second = InstanceId::new("i-distribution-2").expect("valid");
        assert_eq!(group.end(&second, false), Ok(true));
        group.gone(at(41), &second, None);
        settle(&mut group, 60, &Faults::default());
        assert_eq!(states(&group).len(), 2, "a replacement was launched");

        let third = InstanceId::new("i-distribution-3").expect("valid");
        assert!(group.end(&third, true).is_ok());
        group.gone(at(61), &third, None);
        let last = group.listing(at(62)).instances[0].id.clone();
        assert!(
            matches!(group.end(&last, true), Err(CallError::Refused(why)) if why.contains("minimum size"))
        );
    }

    #[test]
    fn slots_are_exclusive_and_failed_launches_back_off() {
        let mut group = group(2, 3, 3);
        group.set_desired(3).expect("in range");
        settle(&mut group, 10, &Faults::default());
        let first = InstanceId::new("i-distribution-1").expect("valid");
        assert!(group.end(&first, false).is_ok());

        settle(&mut group, 20, &Faults::default());
        assert_eq!(
            states(&group).len(),
            3,
            "a terminating instance still occupies its slot"
        );

        group.gone(at(20), &first, None);
        group.tick(at(20), &Faults::default());
        assert_eq!(
            starts(&group.tick(at(25), &Faults::default())),
            [("i-distribution-4", 0)]
        );

        let fourth = InstanceId::new("i-distribution-4").expect("valid");
        group.gone(at(25), &fourth, Some("no such program"));
        group.tick(at(25), &Faults::default());
        assert_eq!(states(&group).len(), 2, "the retry is delayed");

        group.tick(at(26), &Faults::default());
        assert_eq!(
            starts(&group.tick(at(31), &Faults::default())),
            [("i-distribution-5", 0)]
        );
    }

    #[test]
    fn injected_faults_launch_nothing_or_twice() {
        let mut group = group(2, 6, 9);
        settle(
            &mut group,
            10,
            &Faults {
                launch_nothing: true,
                ..Faults::default()
            },
        );
        assert_eq!(states(&group).len(), 0);

        settle(
            &mut group,
            10,
            &Faults {
                launch_twice: true,
                ..Faults::default()
            },
        );
        assert_eq!(states(&group).len(), 4);
    }
}
