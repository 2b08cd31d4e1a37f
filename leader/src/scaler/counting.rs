//! Counts the group's existing, launching and missing instances, and derives the desired size from
//! those counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, NodeId};

use super::{GOAL_TTL, Goal, GroupScaler, Listing};
use crate::Note;
use crate::cloud::Group;
use crate::engine::{Condition, NodeView};

/// How long an instance still counts as launching after its boot deadline, in addition to one poll
/// interval. By then the orchestrator has decided whether to replace the instance.
const REPLACEMENT_DECISION_GRACE: Duration = Duration::from_secs(20);

/// If a drained node has not terminated its instance after this long, the instance is assumed to
/// stay in the group.
const SELF_TERMINATION_TIMEOUT: Duration = Duration::from_secs(30);

impl GroupScaler {
    /// Returns a placeholder node for each requested instance whose agent has not joined yet.
    /// `known` holds the instances of all members in gossip, in any state.
    pub fn launching(&self, now: Mono, known: &BTreeSet<InstanceId>) -> Vec<NodeView> {
        let Some(Listing { group, .. }) = &self.listed else {
            return Vec::new();
        };
        let without_node = group
            .present()
            .filter(|i| !known.contains(&i.id) && !self.outgoing.contains(&i.id));
        let booting = without_node
            .filter(|instance| self.may_boot(now, &instance.id))
            .map(|i| i.zone.clone());
        let missing = self.pending(now, group) + self.reserved_slots();
        let missing = std::iter::repeat_n(String::new(), missing as usize);
        let view = |(number, zone): (usize, String)| NodeView {
            // This placeholder name belongs to no agent. The placeholder is marked as protected, so
            // that no plan chooses it for a drain.
            node: NodeId::new(format!("launching-{}", number + 1))
                .expect("letters, a dash and a number are valid"),
            condition: Condition::Launching,
            silent: false,
            loads: BTreeMap::new(),
            cpu: None,
            zone,
            version: String::new(),
            protected: true,
            orchestrating: false,
            outdated: false,
        };

        booting.chain(missing).enumerate().map(view).collect()
    }

    /// Returns the cloud group's desired size that is needed to reach `goal`, limited to the
    /// group's maximum. Returns `None` if no increase is needed.
    pub(super) fn wanted(&self, now: Mono, group: &Group, goal: &Goal) -> Option<u32> {
        self.uncapped(now, group, goal)
            .map(|desired| desired.min(group.max))
            .filter(|desired| *desired > group.desired)
    }

    fn uncapped(&self, now: Mono, group: &Group, goal: &Goal) -> Option<u32> {
        let known: BTreeSet<InstanceId> = goal
            .members
            .iter()
            .filter_map(|seat| seat.instance.clone())
            .collect();
        let counted = goal.members.iter().filter(|seat| seat.counted).count()
            + self.launching(now, &known).len();
        let missing = goal.size.saturating_sub(counted as u32);
        if missing > 0 {
            // A drained node lowers the group's desired size when it terminates its instance, which
            // may have happened since this listing. Counting that instance could launch one
            // instance too many. Leaving it out launches one too few at worst, and only until the
            // next listing.
            let staying = group
                .present()
                .filter(|instance| !self.may_terminate_itself(now, &instance.id))
                .count() as u32;

            return Some(staying + self.pending(now, group) + missing);
        }

        // A drained instance can stay in the listing for a while after it has terminated itself.
        let leaves = |id: &InstanceId| {
            goal.members
                .iter()
                .any(|seat| seat.instance.as_ref() == Some(id) && !seat.counted && !seat.serves)
        };
        let staying = group
            .present()
            .filter(|instance| !leaves(&instance.id))
            .count() as u32;

        // The group can have more instances than its desired size. Raise the desired size to
        // include them if the load needs all of them. Also do so if the desired size is at the
        // group's minimum, because none of them could be drained otherwise. Any other surplus, such
        // as during an instance refresh, is left alone.
        let adopted =
            staying > group.desired && (goal.load_wants >= staying || group.desired <= group.min);
        adopted.then_some(staying)
    }

    /// Returns a note for the decision log if the target size requires more instances than the
    /// cloud group's maximum.
    pub(super) fn max_size_note(&self, now: Mono, listing: &Listing) -> Option<Note> {
        let wanted = self.uncapped(now, &listing.group, self.goal_on(now, listing)?)?;
        let max = listing.group.max;
        (wanted > max).then_some(Note::GroupAtMax { max, wanted })
    }

    /// Returns the latest target size, if it is recent and was decided from this listing of the
    /// cloud group.
    pub(super) fn goal_on(&self, now: Mono, listing: &Listing) -> Option<&Goal> {
        let is_valid = |goal: &&Goal| {
            now.since(goal.decided) <= GOAL_TTL && goal.listing == Some(listing.number)
        };
        self.goal.as_ref().filter(is_valid)
    }

    pub(super) fn reserved_slots(&self) -> u32 {
        self.listed
            .as_ref()
            .map_or(0, |listing| self.outgoing.reserved_slots(&listing.group))
    }

    /// Whether enough other nodes are serving or launching that `instance` needs no replacement.
    /// This happens if `instance` was unhealthy for so long that another node has already been
    /// launched. Returns `None` until a scaling decision has been made on the newest listing.
    pub(super) fn is_already_replaced(
        &self,
        now: Mono,
        listing: &Listing,
        instance: &InstanceId,
    ) -> Option<bool> {
        if self.goal.is_none() {
            // No target size is set, so the scaler cannot have launched another node in place of
            // this instance.
            return Some(false);
        }

        let group = &listing.group;
        let seats = &self.goal_on(now, listing)?.members;
        let replaced = |id: &InstanceId| self.outgoing.contains(id);
        let serve = seats
            .iter()
            .filter(|seat| seat.counted && !seat.instance.as_ref().is_some_and(replaced))
            .count();
        let known: BTreeSet<&InstanceId> = seats
            .iter()
            .filter_map(|seat| seat.instance.as_ref())
            .collect();
        let comes =
            |id: &InstanceId| !known.contains(id) && !replaced(id) && self.may_boot(now, id);
        let come = group
            .present()
            .filter(|instance| comes(&instance.id))
            .count();
        let there = (serve + come) as u32 + self.pending(now, group);

        Some(there >= self.outgoing.size_for(instance)? && group.desired > group.min)
    }

    /// Returns how many instances the group should have but does not list yet. Returns 0 after the
    /// boot deadline, so that the scaler does not wait forever for a cloud that launches nothing.
    fn pending(&self, now: Mono, group: &Group) -> u32 {
        let waits = self
            .short_since
            .is_some_and(|since| now.since(since) < self.settings.boot_deadline);
        if waits {
            group.desired.saturating_sub(group.present().count() as u32)
        } else {
            0
        }
    }

    fn may_boot(&self, now: Mono, instance: &InstanceId) -> bool {
        let until =
            self.settings.boot_deadline + self.settings.poll_interval + REPLACEMENT_DECISION_GRACE;
        self.launches
            .age(now, instance)
            .is_some_and(|age| age < until)
            && !self.may_terminate_itself(now, instance)
    }

    fn may_terminate_itself(&self, now: Mono, instance: &InstanceId) -> bool {
        self.drained
            .get(instance)
            .is_some_and(|since| now.since(*since) < SELF_TERMINATION_TIMEOUT)
    }
}
