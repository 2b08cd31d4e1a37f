//! What one turn wants done, in the order in which it is to be done.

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
        Self { node, started, events: 0, wall: UnixMillis(0), effects: Vec::new() }
    }

    /// A turn begins; the last one's effects were taken.
    pub(super) const fn begin(&mut self, now: Now) {
        self.wall = now.wall;
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// Before all else of this turn.
    pub fn push_first(&mut self, effect: Effect) {
        self.effects.insert(0, effect);
    }

    /// To the whole fleet, and outside.
    pub fn announce(&mut self, what: EventKind) {
        self.announce_of(self.node.clone(), what);
    }

    pub fn announce_of(&mut self, node: NodeId, what: EventKind) {
        let event = self.event(node, what);
        self.push(Effect::Announce(event));
    }

    /// To those who listen to this agent: what `node` announced itself.
    pub fn echo(&mut self, node: NodeId, what: EventKind) {
        let event = self.event(node, what);
        self.push(Effect::Echo(event));
    }

    /// Ids are made of the node, its start and a count, so that no randomness is needed.
    fn event(&mut self, node: NodeId, what: EventKind) -> FleetEvent {
        self.events += 1;
        let id = EventId::new(format!("{}.{}.{}", self.node, self.started.0, self.events));
        let id = id.expect("a node id, two numbers and two dots are a valid event id");
        FleetEvent { schema: SCHEMA, id, at: self.wall, node, what }
    }
}

impl Extend<Effect> for Outbox {
    fn extend<T: IntoIterator<Item = Effect>>(&mut self, effects: T) {
        self.effects.extend(effects);
    }
}
