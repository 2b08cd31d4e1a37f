//! Collects the effects of one event, in the order in which they must be performed. It also assigns
//! IDs to the events that the node announces.

use mtxfleet_wire::{EventId, EventKind, FleetEvent, NodeId, SCHEMA, UnixMillis};

use super::Now;
use super::effect::Effect;

#[derive(Debug)]
pub struct Outbox {
    node: NodeId,
    started: UnixMillis,
    events: u64,
    wall: UnixMillis,
    effects: Vec<Effect>,
}

impl Outbox {
    pub(super) const fn new(node: NodeId, started: UnixMillis) -> Self {
        Self {
            node,
            started,
            events: 0,
            wall: UnixMillis(0),
            effects: Vec::new(),
        }
    }

    /// Starts collecting the effects of a new event. The previous event's effects must have been
    /// taken.
    pub(super) const fn begin(&mut self, now: Now) {
        self.wall = now.wall;
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Adds an effect ahead of all effects collected so far.
    pub fn push_first(&mut self, effect: Effect) {
        self.effects.insert(0, effect);
    }

    /// Announces an event about this node to the fleet and to external subscribers.
    pub fn announce(&mut self, what: EventKind) {
        self.announce_of(self.node.clone(), what);
    }

    pub fn announce_of(&mut self, node: NodeId, what: EventKind) {
        let event = self.event(node, what);
        self.push(Effect::Announce(event));
    }

    /// Repeats an event that `node` announced, for this agent's own subscribers only.
    pub fn echo(&mut self, node: NodeId, what: EventKind) {
        let event = self.event(node, what);
        self.push(Effect::Echo(event));
    }

    /// Builds an event. Its ID consists of the node ID, the start time and a counter, so that no
    /// randomness is needed.
    fn event(&mut self, node: NodeId, what: EventKind) -> FleetEvent {
        self.events += 1;
        let id = EventId::new(format!("{}.{}.{}", self.node, self.started.0, self.events));
        let id = id.expect("a node ID and two numbers joined by dots form a valid event ID");
        FleetEvent {
            schema: SCHEMA,
            id,
            at: self.wall,
            node,
            what,
        }
    }
}

impl Extend<Effect> for Outbox {
    fn extend<T: IntoIterator<Item = Effect>>(&mut self, effects: T) {
        self.effects.extend(effects);
    }
}
