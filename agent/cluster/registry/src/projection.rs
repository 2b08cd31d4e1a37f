//! What changed between the projection that Redis holds and the one it should hold. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use mtxfleet_node::effect::Projection;
use mtxfleet_wire::{LegRecord, NodeRecord, StreamRecord};

/// What Redis took last; records by their names.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The projection that Redis holds.
    pub held: Option<Arc<Projection>>,
    /// The node record, as written; empty before the first.
    pub node: String,
    streams: HashMap<String, StreamRecord>,
    /// The list that `streams` is the whole of, so that the same one is not compared each second.
    all_of: Option<Arc<[StreamRecord]>>,
    legs: HashMap<String, LegRecord>,
    offline: HashMap<String, NodeRecord>,
}

/// What to send. Borrows from the projection.
pub(super) struct Delta<'a> {
    pub node: String,
    pub streams: Changes<'a, StreamRecord>,
    pub legs: Changes<'a, LegRecord>,
    /// Nobody removes these records.
    pub offline: Changes<'a, NodeRecord>,
}

/// Of records of one kind.
pub(super) struct Changes<'a, R> {
    pub set: Vec<(&'a str, &'a R)>,
    pub remove: Vec<String>,
}

impl Written {
    /// `None` when Redis holds it already.
    pub(super) fn delta<'a>(&self, wanted: &'a Projection) -> Option<Delta<'a>> {
        let node = json(&wanted.node);
        let streams = match &self.all_of {
            Some(streams) if Arc::ptr_eq(streams, &wanted.streams) => Changes { set: Vec::new(), remove: Vec::new() },
            _ => Changes::between(&self.streams, &wanted.streams, |record| record.stream.as_str()),
        };
        let legs = Changes::between(&self.legs, &wanted.legs, |record| record.leg.as_str());
        let offline = Changes::between(&self.offline, &wanted.offline, |record| record.node.as_str());
        let is_held = node == self.node && streams.is_empty() && legs.is_empty() && offline.set.is_empty();
        (!is_held).then_some(Delta { node, streams, legs, offline })
    }

    /// Redis took the `delta` of `wanted`, all but the streams in `kept_by_others`, which will be offered again.
    pub(super) fn took(&mut self, wanted: &Arc<Projection>, delta: Delta<'_>, kept_by_others: &[String]) {
        (self.held, self.node) = (Some(Arc::clone(wanted)), delta.node);
        delta.streams.apply(&mut self.streams);
        kept_by_others.iter().for_each(|name| _ = self.streams.remove(name));
        self.all_of = kept_by_others.is_empty().then(|| Arc::clone(&wanted.streams));
        delta.legs.apply(&mut self.legs);
        delta.offline.apply(&mut self.offline);
    }
}

impl<'a, R: Clone + PartialEq> Changes<'a, R> {
    fn between(old: &HashMap<String, R>, new: &'a [R], name: fn(&R) -> &str) -> Self {
        let wanted: HashSet<&str> = new.iter().map(name).collect();
        let named = new.iter().map(|record| (name(record), record));
        Self {
            set: named.filter(|(name, record)| old.get(*name) != Some(*record)).collect(),
            remove: old.keys().filter(|name| !wanted.contains(name.as_str())).cloned().collect(),
        }
    }

    fn is_empty(&self) -> bool {
        self.set.is_empty() && self.remove.is_empty()
    }

    fn apply(self, old: &mut HashMap<String, R>) {
        self.remove.iter().for_each(|name| _ = old.remove(name));
        old.extend(self.set.into_iter().map(|(name, record)| (name.to_owned(), record.clone())));
    }
}

pub(super) fn json(record: &impl serde::Serialize) -> String {
    serde_json::to_string(record)
        .expect("records have names for keys, and a figure that is no number is written as null")
}
