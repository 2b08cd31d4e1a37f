//! Remembers recent events and drains in order to ignore duplicates. The same event can arrive
//! through pub/sub, the event log and SSE, possibly with different IDs.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use mtxfleet_wire::{DrainId, EventId, LegId, NodeId};

/// The number of event IDs that are remembered to detect duplicates. After a reconnect, a few
/// hundred events are read from the event log at a time.
const EVENTS: usize = 4096;
const LEGS: usize = 512;
const DRAINS: usize = 64;

/// A node stops counting as draining after this long, in case the end of its drain was missed.
const DRAINING_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Notice,
    Move,
}

/// A set of bounded size that evicts its oldest item first.
#[derive(Debug)]
struct Recent<T> {
    order: VecDeque<T>,
    known: HashSet<T>,
    capacity: usize,
}

impl<T: Clone + Eq + Hash> Recent<T> {
    fn new(capacity: usize) -> Self {
        Self {
            order: VecDeque::new(),
            known: HashSet::new(),
            capacity,
        }
    }

    /// Inserts an item. Returns false if it was already present.
    fn insert(&mut self, item: T) -> bool {
        if !self.known.insert(item.clone()) {
            return false;
        }
        self.order.push_back(item);
        if self.order.len() > self.capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
        true
    }

    fn remove(&mut self, item: &T) {
        if self.known.remove(item) {
            self.order.retain(|kept| kept != item);
        }
    }
}

#[derive(Debug)]
struct Draining {
    drain: DrainId,
    node: NodeId,
    since: Duration,
}

#[derive(Debug)]
pub(super) struct Memory {
    events: Recent<EventId>,
    legs: Recent<(DrainId, LegId, Kind)>,
    over: Recent<DrainId>,
    draining: VecDeque<Draining>,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            events: Recent::new(EVENTS),
            legs: Recent::new(LEGS),
            over: Recent::new(DRAINS),
            draining: VecDeque::new(),
        }
    }
}

impl Memory {
    pub(super) fn first_time(&mut self, event: &EventId) -> bool {
        self.events.insert(event.clone())
    }

    pub(super) fn first_of(&mut self, drain: &DrainId, leg: &LegId, kind: Kind) -> bool {
        self.legs.insert((drain.clone(), leg.clone(), kind))
    }

    pub(super) fn forget(&mut self, drain: &DrainId, leg: &LegId, kind: Kind) {
        self.legs.remove(&(drain.clone(), leg.clone(), kind));
    }

    pub(super) fn draining(&mut self, now: Duration, drain: &DrainId, node: &NodeId) {
        if self.draining.iter().any(|known| known.drain == *drain) {
            return;
        }
        self.draining.push_back(Draining {
            drain: drain.clone(),
            node: node.clone(),
            since: now,
        });
        if self.draining.len() > DRAINS {
            self.draining.pop_front();
        }
    }

    /// Returns the nodes that are draining and so must not be move targets.
    pub(super) fn draining_nodes(&self, now: Duration) -> BTreeSet<NodeId> {
        let fresh = |known: &&Draining| now.saturating_sub(known.since) < DRAINING_FOR;
        self.draining
            .iter()
            .filter(fresh)
            .map(|known| known.node.clone())
            .collect()
    }

    /// Records that a drain has ended or was cancelled, so that its late events are ignored.
    pub(super) fn over(&mut self, drain: &DrainId) {
        self.over.insert(drain.clone());
        self.draining.retain(|known| known.drain != *drain);
    }

    /// Records that a node is back in service.
    pub(super) fn back(&mut self, node: &NodeId) {
        self.draining.retain(|known| known.node != *node);
    }

    pub(super) fn is_over(&self, drain: &DrainId) -> bool {
        self.over.known.contains(drain)
    }
}
