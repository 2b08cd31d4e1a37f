//! Instances that others are to take the place of: the cloud is told to end them, one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono};

use super::pause_after;
use crate::Note;
use crate::cloud::{CloudError, Group, InstanceState};

/// An instance that was ended is not ended again before.
const END_AGAIN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// With the size that was wanted when each was found out.
    instances: BTreeMap<InstanceId, u32>,
    ended: BTreeMap<InstanceId, Mono>,
    /// Of those to be replaced, the ones that the cloud refused to end.
    kept: BTreeSet<InstanceId>,
    /// Those that the cloud did not end when it was asked, for whatever reason: others have their turn first.
    failed: BTreeMap<InstanceId, Mono>,
    /// A cloud that keeps one instance still launches others: these pauses hold up no growth.
    pause_until: Mono,
    failures: u32,
    problem: Option<Note>,
}

impl Outgoing {
    /// These, and no others; `size` is what is wanted now.
    pub(super) fn set(&mut self, instances: BTreeSet<InstanceId>, size: u32) {
        self.kept.retain(|kept| instances.contains(kept));
        self.failed.retain(|failed, _| instances.contains(failed));
        if instances.is_empty() {
            self.problem = None;
        }
        let size_for = |id: &InstanceId| self.size_for(id).unwrap_or(size);
        self.instances = instances.iter().map(|id| (id.clone(), size_for(id))).collect();
    }

    pub(super) fn contains(&self, instance: &InstanceId) -> bool {
        self.instances.contains_key(instance)
    }

    /// The size that was wanted when this one was found out.
    pub(super) fn size_for(&self, instance: &InstanceId) -> Option<u32> {
        self.instances.get(instance).copied()
    }

    /// One that is to be replaced holds the place of the one that comes after it; nothing comes after one that is kept.
    pub(super) fn places_held(&self, group: &Group) -> u32 {
        let held = |id: &InstanceId| self.contains(id) && !self.kept.contains(id);
        group.present().filter(|instance| held(&instance.id)).count() as u32
    }

    /// What the cloud refused to the last term it may grant to this one.
    pub(super) fn begin_term(&mut self, now: Mono) {
        (self.pause_until, self.failures, self.problem) = (now, 0, None);
        self.kept.clear();
        self.failed.clear();
    }

    pub(super) fn listed(&mut self, group: &Group) {
        self.ended.retain(|id, _| group.instance(id).is_some());
    }

    /// The next one to be ended: not before the last one's end shows in the listing, made at `listed`.
    pub(super) fn due(&self, now: Mono, group: &Group, listed: Mono) -> Option<&InstanceId> {
        if now < self.pause_until || self.ended.values().any(|ended| *ended > listed) {
            return None;
        }
        let due = |id: &&InstanceId| self.ended.get(*id).is_none_or(|at| now.since(*at) > END_AGAIN);
        let there = |id: &&InstanceId| group.instance(id).is_some_and(|i| i.state != InstanceState::Ending);
        self.instances.keys().filter(there).filter(due).min_by_key(|id| self.failed.get(*id))
    }

    /// `error`: why the cloud did not end it. After a time-out it may have done as it was told.
    pub(super) fn answered(&mut self, now: Mono, instance: InstanceId, error: Option<CloudError>) {
        let Some(error) = error else {
            self.kept.remove(&instance);
            self.failed.remove(&instance);
            self.ended.insert(instance, now);
            (self.failures, self.problem) = (0, None);
            return;
        };
        self.pause_until = now + pause_after(&error, self.failures);
        self.failures = self.failures.saturating_add(1);
        if matches!(error, CloudError::Refused(_)) {
            self.kept.insert(instance.clone());
        }
        self.failed.insert(instance.clone(), now);
        self.problem = Some(Note::NotEnded { instance, error });
    }

    /// Why the cloud did not end what it was asked to end last, for people.
    pub(super) const fn problem(&self) -> Option<&Note> {
        self.problem.as_ref()
    }
}
