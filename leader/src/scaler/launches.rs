//! Measures how long launches take, from the launch time that the cloud reports until the node is
//! in service. The scaling engine uses the result as its lead time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono};

use super::MemberStatus;
use crate::cloud::Group;

/// The time that a node takes to launch is estimated as the median of this many launches, so that
/// one slow launch does not distort it.
const LAUNCH_HISTORY: usize = 5;

/// The milestones of one launch, each measured from its start. A milestone is `None` until it is
/// reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchTimes {
    pub instance: InstanceId,
    /// When the agent joined the fleet.
    pub joined: Option<Duration>,
    /// When MediaMTX responded and the node entered service.
    pub serving: Option<Duration>,
    pub first_reader: Option<Duration>,
}

#[derive(Debug)]
struct Launch {
    began: Mono,
    /// Whether the cloud reported the instance's age.
    age_reported: bool,
    /// Whether the instance was first seen before it started serving. Only then can the moment when
    /// it entered service be measured. `None` before the first sample.
    watched: Option<bool>,
    times: LaunchTimes,
}

#[derive(Debug, Default)]
pub(super) struct Launches {
    known: BTreeMap<InstanceId, Launch>,
    leads: VecDeque<Duration>,
    updates: Vec<LaunchTimes>,
}

impl Launches {
    /// Starts tracking new instances and forgets instances that are no longer listed.
    pub(super) fn listed(&mut self, now: Mono, group: &Group, boot_deadline: Duration) {
        self.known.retain(|id, _| group.instance(id).is_some());
        for instance in &group.instances {
            // If the cloud reports no age, measure from the first listing.
            let age = instance.age.unwrap_or_default();
            // Do not measure the launch time of an old instance. It may have served for days, even
            // if it is not serving now or has not been seen in gossip yet.
            let is_new = age <= now.0 && age < boot_deadline;
            let times = LaunchTimes {
                instance: instance.id.clone(),
                joined: None,
                serving: None,
                first_reader: None,
            };
            let new = Launch {
                began: Mono(now.0.saturating_sub(age)),
                age_reported: false,
                watched: (!is_new).then_some(false),
                times,
            };

            self.known
                .entry(instance.id.clone())
                .or_insert(new)
                .age_reported |= instance.age.is_some();
        }
    }

    pub(super) fn sample(&mut self, now: Mono, members: &[MemberStatus]) {
        self.updates
            .retain(|old| self.known.contains_key(&old.instance));
        for (id, launch) in &mut self.known {
            let member = members
                .iter()
                .find(|member| member.instance.as_ref() == Some(id));
            let serves = member.is_some_and(|member| member.serves);
            if !*launch.watched.get_or_insert(!serves) {
                continue;
            }

            let since = now.since(launch.began);
            let before = launch.times.clone();
            if member.is_some() {
                launch.times.joined.get_or_insert(since);
            }
            if serves && launch.times.serving.is_none() {
                launch.times.serving = Some(since);
                if launch.age_reported {
                    self.leads.push_back(since);
                    if self.leads.len() > LAUNCH_HISTORY {
                        self.leads.pop_front();
                    }
                }
            }

            if member.is_some_and(|member| member.serves && member.has_readers) {
                launch.times.first_reader.get_or_insert(since);
            }
            if launch.times != before {
                self.updates.retain(|old| old.instance != *id);
                self.updates.push(launch.times.clone());
            }
        }
    }

    pub(super) fn take_updates(&mut self) -> Vec<LaunchTimes> {
        std::mem::take(&mut self.updates)
    }

    pub(super) fn lead(&self) -> Option<Duration> {
        let mut leads: Vec<Duration> = self.leads.iter().copied().collect();
        leads.sort();
        leads.get(leads.len() / 2).copied()
    }

    /// Returns the time since the instance was launched, or `None` if it is not listed.
    pub(super) fn age(&self, now: Mono, instance: &InstanceId) -> Option<Duration> {
        self.known
            .get(instance)
            .map(|launch| now.since(launch.began))
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::Role;

    use super::*;
    use crate::cloud::{Instance, InstanceState};

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn old_node_that_is_briefly_down_is_not_measured_as_a_launch() {
        let id = InstanceId::new("i-1").expect("valid");
        let lead = |age: Duration, serves: &[bool]| {
            let state = InstanceState::InService;
            let protected = false;
            let instance = Instance {
                id: id.clone(),
                state,
                age: Some(age),
                node: None,
                zone: String::new(),
                protected,
            };
            let instances = vec![instance];
            let keeps = None;
            let group = Group {
                role: Role::Distribution,
                desired: 1,
                min: 1,
                max: 9,
                instances,
                termination_blocker: keeps,
            };

            let mut launches = Launches::default();
            let mut now = Mono(MINUTE * 2_000);
            launches.listed(now, &group, MINUTE * 10);
            for serves in serves.iter().copied() {
                let member = MemberStatus {
                    instance: Some(id.clone()),
                    counted: true,
                    serves,
                    has_readers: true,
                    is_drained: false,
                };
                launches.sample(now, &[member]);
                now = now + MINUTE;
            }

            launches.lead()
        };

        assert_eq!(
            lead(MINUTE * 1_500, &[true, false, true]),
            None,
            "down after the first sample"
        );
        assert_eq!(
            lead(MINUTE * 1_500, &[false, true]),
            None,
            "down at the first sample"
        );
        assert_eq!(
            lead(MINUTE * 3_000, &[false, true]),
            None,
            "older than this agent"
        );
        assert_eq!(lead(MINUTE, &[false, true]), Some(MINUTE * 2));
    }
}
