//! Computes which of this node's records in Redis (its projection) have changed, so that only
//! changes are written. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use mtxfleet_node::effect::Projection;
use mtxfleet_wire::{LegRecord, NodeRecord, StreamRecord};

/// The records that Redis last accepted, keyed by name.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The complete set of this node's records that Redis last accepted, or `None` if there is
    /// none.
    pub held: Option<Arc<Projection>>,
    /// The node record as last written, or an empty string before the first write.
    pub node: String,
    streams: HashMap<String, StreamRecord>,
    /// The list of stream records from which `streams` was built, if Redis accepted every stream in
    /// it. Keeping it avoids comparing an unchanged list every second.
    streams_source: Option<Arc<[StreamRecord]>>,
    legs: HashMap<String, LegRecord>,
    offline: HashMap<String, NodeRecord>,
}

/// The differences between this node's current records and those that Redis holds. The entries
/// borrow from the current records.
pub(super) struct Delta<'a> {
    pub node: String,
    pub streams: Changes<'a, StreamRecord>,
    pub legs: Changes<'a, LegRecord>,
    /// Changes to the records that mark dead peers as offline. Such a record is not deleted from
    /// Redis when this node stops listing the peer.
    pub offline: Changes<'a, NodeRecord>,
}

/// The changes to one kind of record.
pub(super) struct Changes<'a, R> {
    pub set: Vec<(&'a str, &'a R)>,
    pub remove: Vec<String>,
}

impl Written {
    /// Returns the changes needed to reach `wanted`, or `None` if Redis already holds it.
    pub(super) fn delta<'a>(&self, wanted: &'a Projection) -> Option<Delta<'a>> {
        let node = json(&wanted.node);
        let streams = match &self.streams_source {
            Some(streams) if Arc::ptr_eq(streams, &wanted.streams) => Changes {
                set: Vec::new(),
                remove: Vec::new(),
            },
            _ => Changes::between(&self.streams, &wanted.streams, |record| {
                record.stream.as_str()
            }),
        };
        let legs = Changes::between(&self.legs, &wanted.legs, |record| record.leg.as_str());
        let offline = Changes::between(&self.offline, &wanted.offline, |record| {
            record.node.as_str()
        });
        let is_held =
            node == self.node && streams.is_empty() && legs.is_empty() && offline.set.is_empty();

        (!is_held).then_some(Delta {
            node,
            streams,
            legs,
            offline,
        })
    }

    /// Records that Redis accepted `delta`.
    ///
    /// Redis did not write the streams in `kept_by_others`, because other nodes became their owners
    /// more recently. Those streams will be sent again.
    pub(super) fn commit(
        &mut self,
        wanted: &Arc<Projection>,
        delta: Delta<'_>,
        kept_by_others: &[String],
    ) {
        self.held = Some(Arc::clone(wanted));
        self.node = delta.node;
        delta.streams.apply(&mut self.streams);
        kept_by_others
            .iter()
            .for_each(|name| _ = self.streams.remove(name));
        self.streams_source = kept_by_others
            .is_empty()
            .then(|| Arc::clone(&wanted.streams));
        delta.legs.apply(&mut self.legs);
        delta.offline.apply(&mut self.offline);
    }
}

impl<'a, R: Clone + PartialEq> Changes<'a, R> {
    fn between(old: &HashMap<String, R>, new: &'a [R], name: fn(&R) -> &str) -> Self {
        let wanted: HashSet<&str> = new.iter().map(name).collect();
        let named = new.iter().map(|record| (name(record), record));
        Self {
            set: named
                .filter(|(name, record)| old.get(*name) != Some(*record))
                .collect(),
            remove: old
                .keys()
                .filter(|name| !wanted.contains(name.as_str()))
                .cloned()
                .collect(),
        }
    }

    fn is_empty(&self) -> bool {
        self.set.is_empty() && self.remove.is_empty()
    }

    fn apply(self, old: &mut HashMap<String, R>) {
        self.remove.iter().for_each(|name| _ = old.remove(name));
        old.extend(
            self.set
                .into_iter()
                .map(|(name, record)| (name.to_owned(), record.clone())),
        );
    }
}

pub(super) fn json(record: &impl serde::Serialize) -> String {
    serde_json::to_string(record)
        .expect("records have string keys, and non-finite numbers serialize as null")
}
