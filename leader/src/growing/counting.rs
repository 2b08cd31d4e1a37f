//! How many instances there are, are on their way, and are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, NodeId};

use super::{GOAL_HOLDS, Goal, Growing, Listing};
use crate::Note;
use crate::cloud::Group;
use crate::engine::{Condition, NodeView};

/// An instance that has had its time to boot counts for so long more, and until the next listing: it is being replaced, or
/// not, by then.
const JUDGED_WITHIN: Duration = Duration::from_secs(20);

/// A drained node has ended its own instance by then, or it stays.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

impl Growing {
    /// Instances that were asked for and have no node yet, as the engine counts nodes. `known`: the instances of all
    /// members that gossip knows, in whatever state.
    pub fn launching(&self, now: Mono, known: &BTreeSet<InstanceId>) -> Vec<NodeView> {
        let Some(Listing { group, .. }) = &self.listed else { return Vec::new() };
        let without_node = group.present().filter(|i| !known.contains(&i.id) && !self.outgoing.contains(&i.id));
        let booting = without_node.filter(|instance| self.may_boot(now, &instance.id)).map(|i| i.zone.clone());
        let missing = self.pending(now, group) + self.places_held();
        let missing = std::iter::repeat_n(String::new(), missing as usize);
        let view = |(number, zone): (usize, String)| NodeView {
            // A name that no agent has: a node that is not there yet is never told anything.
            node: NodeId::new(format!("launching-{}", number + 1)).expect("letters, a dash and a number are valid"),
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

    /// What has to be desired for the goal, as far as the group may have so many; `None` when that is so already.
    pub(super) fn wanted(&self, now: Mono, group: &Group, goal: &Goal) -> Option<u32> {
        self.uncapped(now, group, goal).map(|desired| desired.min(group.max)).filter(|desired| *desired > group.desired)
    }

    fn uncapped(&self, now: Mono, group: &Group, goal: &Goal) -> Option<u32> {
        let known: BTreeSet<InstanceId> = goal.seats.iter().filter_map(|seat| seat.instance.clone()).collect();
        let counted = goal.seats.iter().filter(|seat| seat.counted).count() + self.launching(now, &known).len();
        let missing = goal.size.saturating_sub(counted as u32);
        if missing > 0 {
            // The end of a drained one takes one off the number, and may have done so since this listing: with it there would be one
            // too many then. Without it there is one too few at worst, until the next.
            let ends = |id: &InstanceId| self.drained.get(id).is_some_and(|since| now.since(*since) < ENDS_WITHIN);
            let staying = group.present().filter(|instance| !ends(&instance.id)).count() as u32;
            return Some(staying + self.pending(now, group) + missing);
        }
        // One that has drained and ended itself may be listed for a while yet.
        let leaves = |id: &InstanceId| {
            goal.seats.iter().any(|seat| seat.instance.as_ref() == Some(id) && !seat.counted && !seat.serves)
        };
        let staying = group.present().filter(|instance| !leaves(&instance.id)).count() as u32;
        // Launched unasked: the load has use for it all, or the number is at its least, below which none could be drained. What
        // a cloud has too much of for a while only (it renews its instances, say) is no reason.
        let adopted = staying > group.desired && (goal.load_wants >= staying || group.desired <= group.min);
        adopted.then_some(staying)
    }

    /// More are wanted than the group may have.
    pub(super) fn at_most(&self, now: Mono, listing: &Listing) -> Option<Note> {
        let wanted = self.uncapped(now, &listing.group, self.goal_on(now, listing)?)?;
        let max = listing.group.max;
        (wanted > max).then_some(Note::GroupAtMost { max, wanted })
    }

    /// What was decided lately, on this listing.
    pub(super) fn goal_on(&self, now: Mono, listing: &Listing) -> Option<&Goal> {
        let holds = |goal: &&Goal| now.since(goal.decided) <= GOAL_HOLDS && goal.listing == Some(listing.number);
        self.goal.as_ref().filter(holds)
    }

    pub(super) fn places_held(&self) -> u32 {
        self.listed.as_ref().map_or(0, |listing| self.outgoing.places_held(&listing.group))
    }

    /// As many as were wanted serve, or come, without any that is to be replaced: where one was ill for long, another was
    /// launched in its stead. `None` before there is a decision on the newest listing.
    pub(super) fn is_made_up_for(&self, now: Mono, listing: &Listing, instance: &InstanceId) -> Option<bool> {
        if self.goal.is_none() {
            // Where nobody decides on a size, none was launched in anybody's stead.
            return Some(false);
        }
        let (group, seats) = (&listing.group, &self.goal_on(now, listing)?.seats);
        let replaced = |id: &InstanceId| self.outgoing.contains(id);
        let serve = seats.iter().filter(|seat| seat.counted && !seat.instance.as_ref().is_some_and(replaced)).count();
        let known: BTreeSet<&InstanceId> = seats.iter().filter_map(|seat| seat.instance.as_ref()).collect();
        let comes = |id: &InstanceId| !known.contains(id) && !replaced(id) && self.may_boot(now, id);
        let come = group.present().filter(|instance| comes(&instance.id)).count();
        let there = (serve + come) as u32 + self.pending(now, group);
        Some(there >= self.outgoing.size_for(instance)? && group.desired > group.min)
    }

    /// Instances that are desired and not even listed yet. A cloud that launches nothing is not waited for for ever.
    fn pending(&self, now: Mono, group: &Group) -> u32 {
        let waits = self.short_since.is_some_and(|since| now.since(since) < self.settings.boot_deadline);
        if waits { group.desired.saturating_sub(group.present().count() as u32) } else { 0 }
    }

    fn may_boot(&self, now: Mono, instance: &InstanceId) -> bool {
        let until = self.settings.boot_deadline + self.settings.poll_every + JUDGED_WITHIN;
        self.launches.age(now, instance).is_some_and(|age| age < until)
    }
}
