//! A simulated cloud with one autoscaling group for each role. Tests can inject faults into its API
//! calls and launches.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::cloud::{
    CALL_TIMEOUT, CloudCall, CloudError, CloudRequest, CloudResponse, Instance, InstanceState,
};
use mtxfleet_wire::{InstanceId, Mono, NodeId, Role};

use super::{Millis, NodeSettings, World, millis};
use crate::event::Event;

/// The minimum and maximum time from a launch until the machine's programs start.
const BOOT_TIME: (Millis, Millis) = (12_000, 20_000);
/// The time from a termination request until the machine is gone.
const TERMINATION_TIME: Millis = 1_500;

pub(super) struct Group {
    pub(super) role: Role,
    pub(super) min: u32,
    pub(super) max: u32,
    pub(super) desired: u32,
    pub(super) instances: BTreeMap<InstanceId, LaunchedInstance>,
    pub(super) launched: u32,
    /// The number of accepted calls that set the group's desired size. The next field counts the
    /// successful calls that list its instances.
    pub(super) set_desired_calls: u32,
    pub(super) describe_calls: u32,
    pub(super) faults: Faults,
    /// Whether the group has launched more instances than were requested.
    pub(super) has_overlaunched: bool,
}

/// The faults that are currently injected into a group.
#[derive(Default)]
pub(super) struct Faults {
    /// Calls are randomly throttled, fail, or take effect but time out.
    is_flaky: bool,
    /// Whether calls that list the group's instances fail with an error for an incomplete list.
    pub(super) listing_incomplete: bool,
    pub(super) launches_nothing: bool,
    pub(super) launches_twice: bool,
    /// The number of upcoming cloud calls that fail. After those, the next `calls_to_throttle`
    /// calls are throttled.
    pub(super) calls_to_fail: u32,
    pub(super) calls_to_throttle: u32,
    /// An instance that the cloud refuses to terminate.
    pub(super) refuses_to_terminate: Option<InstanceId>,
    /// The number of upcoming machines that boot without an agent.
    pub(super) agentless_launches: u32,
}

pub(super) struct LaunchedInstance {
    pub(super) node: NodeId,
    pub(super) state: InstanceState,
    at: Millis,
}

impl LaunchedInstance {
    /// Returns whether the instance counts toward the group's size.
    pub(super) fn counts(&self) -> bool {
        self.state != InstanceState::Terminating
    }
}

impl Faults {
    /// Returns the injected error for this call, if any. A call that gets an error has no effect.
    fn refuse(&mut self, call: &CloudCall) -> Option<CloudError> {
        match call {
            CloudCall::Describe if self.listing_incomplete => {
                return Some(CloudError::Incomplete(
                    "the listing is not marked as complete".to_owned(),
                ));
            }
            CloudCall::End { instance, .. }
                if self.refuses_to_terminate.as_ref() == Some(instance) =>
            {
                return Some(CloudError::Refused("it is needed".to_owned()));
            }
            _ => {}
        }

        if self.calls_to_fail > 0 {
            self.calls_to_fail -= 1;
            return Some(CloudError::Failed("injected failure".to_owned()));
        }
        if self.calls_to_throttle > 0 {
            self.calls_to_throttle -= 1;
            return Some(CloudError::Throttled("injected throttling".to_owned()));
        }
        None
    }
}

impl Group {
    fn new(role: Role, min: u32, max: u32, desired: u32) -> Self {
        let instances = BTreeMap::new();
        let faults = Faults::default();
        Self {
            role,
            min,
            max,
            desired,
            instances,
            launched: 0,
            set_desired_calls: 0,
            describe_calls: 0,
            faults,
            has_overlaunched: false,
        }
    }

    pub(super) fn present(&self) -> usize {
        self.instances
            .values()
            .filter(|instance| instance.counts())
            .count()
    }

    fn launch(&mut self, now: Millis, state: InstanceState) -> (InstanceId, NodeId) {
        self.launched += 1;
        let name = match self.role {
            Role::Ingestion => format!("ing-{}", self.launched),
            Role::Distribution => format!("dist-{}", self.launched),
        };
        let instance = InstanceId::new(format!("i-{name}"));
        let node = NodeId::new(name);
        let instance = instance.expect("valid");
        let node = node.expect("valid");
        self.instances.insert(
            instance.clone(),
            LaunchedInstance {
                node: node.clone(),
                state,
                at: now,
            },
        );

        (instance, node)
    }

    fn listing(&self, now: Millis) -> mtxfleet_leader::cloud::Group {
        let instance = |(id, launched): (&InstanceId, &LaunchedInstance)| Instance {
            id: id.clone(),
            state: launched.state,
            age: Some(Duration::from_millis(now - launched.at)),
            node: Some(launched.node.clone()),
            zone: String::new(),
            protected: false,
        };
        let instances = self.instances.iter().map(instance).collect();
        let Self {
            role,
            desired,
            min,
            max,
            ..
        } = *self;

        mtxfleet_leader::cloud::Group {
            role,
            desired,
            min,
            max,
            instances,
            termination_blocker: None,
        }
    }
}

impl World {
    /// Adds an autoscaling group and boots its initial machines immediately.
    pub(super) fn add_group(&mut self, role: Role, min: u32, max: u32, desired: u32) {
        let mut group = Group::new(role, min, max, desired);
        let first: Vec<_> = (0..desired)
            .map(|_| group.launch(self.now, InstanceState::InService))
            .collect();
        self.groups.insert(role, group);
        for (instance, node) in first {
            self.boot(role, instance, &node);
        }
        self.after(1_000, move |world| world.keep_size(role));
    }

    fn boot(&mut self, role: Role, instance: InstanceId, node: &NodeId) {
        let mut settings = (self.configure)(node.as_str(), role);
        settings.facts.instance = Some(instance);
        self.add_with(settings);
    }

    /// Launches instances until the group has its desired size. Runs once per second.
    fn keep_size(&mut self, role: Role) {
        let now = self.now;
        let Some(group) = self.groups.get_mut(&role) else {
            return;
        };

        let mut missing = (group.desired as usize).saturating_sub(group.present());
        if group.faults.launches_nothing {
            missing = 0;
        } else if group.faults.launches_twice {
            group.has_overlaunched |= missing > 0;
            missing *= 2;
        }

        let launched: Vec<_> = (0..missing)
            .map(|_| group.launch(now, InstanceState::Launching))
            .collect();
        for (instance, node) in launched {
            self.transcript
                .external_event(now, format_args!("the cloud launches {node}"));
            let boots_in = self.draw("boot", node.as_str(), BOOT_TIME.0, BOOT_TIME.1);
            self.after(boots_in, move |world| {
                let Some(group) = world.groups.get_mut(&role) else {
                    return;
                };
                let Some(launched) = group
                    .instances
                    .get_mut(&instance)
                    .filter(|launched| launched.counts())
                else {
                    return;
                };

                launched.state = InstanceState::InService;
                let is_mute = group.faults.agentless_launches > 0;
                group.faults.agentless_launches -= u32::from(is_mute);
                let how = if is_mute {
                    ", and its agent does not speak"
                } else {
                    ""
                };
                world
                    .transcript
                    .external_event(world.now, format_args!("{node} boots{how}"));
                if !is_mute {
                    world.boot(role, instance, &node);
                }
            });
        }

        self.after(1_000, move |world| world.keep_size(role));
    }

    pub(super) fn ask_cloud(&mut self, node: &NodeId, ask: CloudRequest) {
        let CloudRequest {
            number,
            role,
            call,
            not_after,
        } = ask;
        let Some(time) = self
            .agent(node)
            .map(|agent| agent.time(self.now, self.wall()).mono)
        else {
            return;
        };

        let is_late = |limit: Mono| time + CALL_TIMEOUT > limit;
        if not_after.is_some_and(is_late) {
            return self.deliver_after(
                1,
                node,
                Event::CloudAnswered {
                    number,
                    answer: Err(CloudError::TooLate),
                },
            );
        }

        let delay = self.draw("cloud", node.as_str(), 50, 400);
        let node = node.clone();
        self.after(delay, move |world| {
            let is_flaky = world
                .groups
                .get(&role)
                .is_some_and(|group| group.faults.is_flaky);
            let failure = if is_flaky {
                world.draw("trouble", node.as_str(), 0, 4)
            } else {
                4
            };
            let (delay, answer) = match failure {
                0 => (5, Err(CloudError::Throttled("rate exceeded".to_owned()))),
                1 => (5, Err(CloudError::Failed("503".to_owned()))),
                // The call takes effect, but the caller only sees a timeout.
                2 => {
                    _ = world.call(role, &call);
                    (millis(CALL_TIMEOUT) - delay, Err(CloudError::TimedOut))
                }
                _ => (5, world.call(role, &call)),
            };

            world.deliver_after(delay, &node, Event::CloudAnswered { number, answer });
        });
    }

    fn call(&mut self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        let now = self.now;
        let Some(group) = self.groups.get_mut(&role) else {
            return Err(CloudError::Failed("no such group".to_owned()));
        };
        if let Some(refusal) = group.faults.refuse(call) {
            return Err(refusal);
        }

        match call {
            CloudCall::Describe => {
                group.describe_calls += 1;
                return Ok(CloudResponse::Group(group.listing(now)));
            }
            CloudCall::SetDesired { desired } if !(group.min..=group.max).contains(desired) => {
                return Err(CloudError::Refused(format!(
                    "{desired} is not from {} to {}",
                    group.min, group.max
                )));
            }
            CloudCall::SetDesired { desired } => {
                group.desired = *desired;
                group.set_desired_calls += 1;
                self.transcript
                    .external_event(now, format_args!("the cloud keeps {desired} of {role}"));
            }
            CloudCall::End {
                instance,
                decrement,
            } => {
                let Some(launched) = group.instances.get_mut(instance) else {
                    return Ok(CloudResponse::Done);
                };
                if launched.state == InstanceState::Terminating {
                    return Ok(CloudResponse::Done);
                }
                if *decrement && group.desired <= group.min {
                    return Err(CloudError::Refused(format!(
                        "{} is the least of this group",
                        group.min
                    )));
                }

                group.desired -= u32::from(*decrement);
                launched.state = InstanceState::Terminating;
                let node = launched.node.clone();
                let instance = instance.clone();
                self.transcript
                    .external_event(now, format_args!("the cloud ends {node}"));
                self.after(TERMINATION_TIME, move |world| {
                    world.remove_machine(&node);
                    if let Some(group) = world.groups.get_mut(&role) {
                        group.instances.remove(&instance);
                    }
                });
            }
        }

        Ok(CloudResponse::Done)
    }

    pub(super) fn faults(&mut self, role: Role) -> &mut Faults {
        &mut self.groups.get_mut(&role).expect("a group").faults
    }

    pub(super) fn set_cloud_flaky(&mut self, role: Role, is_flaky: bool) {
        let what = if is_flaky {
            "the cloud has its troubles"
        } else {
            "the cloud is well again"
        };
        self.transcript.external_event(self.now, what);
        if let Some(group) = self.groups.get_mut(&role) {
            group.faults.is_flaky = is_flaky;
        }
    }

    /// Returns the settings for a node whose orchestrator may use the simulated cloud.
    pub(super) fn cloud_settings(name: &str, role: Role) -> NodeSettings {
        let mut settings = Self::settings(name, role);
        let poll_every = Duration::from_secs(2);
        let boot_deadline = Duration::from_secs(60);
        settings.cloud = Some(crate::sizing::cloud::CloudSettings {
            poll_interval: poll_every,
            boot_deadline,
        });
        settings.replace.boot_deadline = boot_deadline;
        settings.exit_when_drained = true;
        settings
    }
}
