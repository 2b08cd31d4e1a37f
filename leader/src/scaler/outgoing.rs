//! Tracks the instances that must be replaced. The scaler asks the cloud to terminate them one at a
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono};

use super::backoff_after;
use crate::Note;
use crate::cloud::{CloudError, Group, InstanceState};

/// The minimum time before termination of the same instance is requested again.
const REPEAT_TERMINATION_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// The instances to replace, each with the desired cluster size at the time when its
    /// replacement was first requested.
    ///
    /// The size is used to determine whether enough other nodes have been launched since, so that
    /// the instance needs no replacement.
    instances: BTreeMap<InstanceId, u32>,
    terminated: BTreeMap<InstanceId, Mono>,
    /// The instances that the cloud refused to terminate.
    refused: BTreeSet<InstanceId>,
    /// The instances whose termination failed for any reason. Other instances are tried first.
    failed: BTreeMap<InstanceId, Mono>,
    /// The end of the termination backoff. It is separate from the backoff for growth, because a
    /// cloud that refuses to terminate one instance can still launch others.
    pause_until: Mono,
    failures: u32,
    problem: Option<Note>,
}

impl Outgoing {
    /// Replaces the set of instances to terminate. `size` is the currently desired cluster size.
    pub(super) fn set(&mut self, instances: BTreeSet<InstanceId>, size: u32) {
        self.refused.retain(|refused| instances.contains(refused));
        self.failed.retain(|failed, _| instances.contains(failed));
        if instances.is_empty() {
            self.problem = None;
        }
        let size_for = |id: &InstanceId| self.size_for(id).unwrap_or(size);
        self.instances = instances
            .iter()
            .map(|id| (id.clone(), size_for(id)))
            .collect();
    }

    pub(super) fn contains(&self, instance: &InstanceId) -> bool {
        self.instances.contains_key(instance)
    }

    /// Returns the desired cluster size at the time when the replacement of this instance was first
    /// requested.
    pub(super) fn size_for(&self, instance: &InstanceId) -> Option<u32> {
        self.instances.get(instance).copied()
    }

    /// Returns the number of instances that will be replaced, each of which reserves a slot in the
    /// group for its replacement. An instance that the cloud refuses to terminate gets no
    /// replacement and is not counted.
    pub(super) fn reserved_slots(&self, group: &Group) -> u32 {
        let held = |id: &InstanceId| self.contains(id) && !self.refused.contains(id);
        group
            .present()
            .filter(|instance| held(&instance.id))
            .count() as u32
    }

    /// Clears earlier termination failures when this node is newly elected as orchestrator, because
    /// the cloud may now accept what it refused before.
    pub(super) fn begin_term(&mut self, now: Mono) {
        self.pause_until = now;
        self.failures = 0;
        self.problem = None;
        self.refused.clear();
        self.failed.clear();
    }

    pub(super) fn listed(&mut self, group: &Group) {
        self.terminated.retain(|id, _| group.instance(id).is_some());
    }

    /// Returns the next instance to terminate. `listed` is when the cloud group was last listed.
    /// Returns `None` until the group has been listed again after the previous termination.
    pub(super) fn due(&self, now: Mono, group: &Group, listed: Mono) -> Option<&InstanceId> {
        if now < self.pause_until
            || self
                .terminated
                .values()
                .any(|terminated| *terminated > listed)
        {
            return None;
        }

        let due = |id: &&InstanceId| {
            self.terminated
                .get(*id)
                .is_none_or(|at| now.since(*at) > REPEAT_TERMINATION_AFTER)
        };
        let there = |id: &&InstanceId| {
            group
                .instance(id)
                .is_some_and(|i| i.state != InstanceState::Terminating)
        };
        self.instances
            .keys()
            .filter(there)
            .filter(due)
            .min_by_key(|id| self.failed.get(*id))
    }

    /// Handles the result of a termination call. After a timeout, the call may still have taken
    /// effect.
    pub(super) fn answered(&mut self, now: Mono, instance: InstanceId, error: Option<CloudError>) {
        let Some(error) = error else {
            self.refused.remove(&instance);
            self.failed.remove(&instance);
            self.terminated.insert(instance, now);
            self.failures = 0;
            self.problem = None;
            return;
        };

        self.pause_until = now + backoff_after(&error, self.failures);
        self.failures = self.failures.saturating_add(1);
        if matches!(error, CloudError::Refused(_)) {
            self.refused.insert(instance.clone());
        }
        self.failed.insert(instance.clone(), now);
        self.problem = Some(Note::NotTerminated { instance, error });
    }

    /// Returns a note that explains why the last termination failed.
    pub(super) const fn problem(&self) -> Option<&Note> {
        self.problem.as_ref()
    }
}
