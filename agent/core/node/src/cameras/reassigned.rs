//! Keeps the exceptions that rebalancing and failed takeovers have made to the placement of pulled cameras.
//!
//! Every ingestion node gossips all of them, so they survive the restart of an agent. An exception
//! ends when its node leaves service.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::rebalance::MOVE_TIMEOUT;
use mtxfleet_wire::{Liveness, Mono, NodeId, Reassignment, Role, StreamName};

use super::delivers;
use crate::View;
use crate::inventory::Inventory;

/// No exception is added beyond half of this size, because the report must fit into a gossip value.
const MAX_BYTES: usize = 32_000;

#[derive(Debug, Default)]
pub struct Reassigned {
    pub(super) known: BTreeMap<StreamName, Reassignment>,
    /// The exceptions that the current placement includes.
    pub(super) applied: BTreeMap<StreamName, NodeId>,
    /// The cameras that this node has sent to a node that does not deliver them yet.
    sent: BTreeMap<StreamName, Mono>,
}

/// An agent of an earlier release would keep pulling the cameras that hashing gives it.
pub(super) fn is_understood(view: View<'_>) -> bool {
    let members = view
        .fleet
        .everyone_of(Role::Ingestion)
        .filter(|it| it.liveness != Liveness::Dead);
    members
        .filter_map(|it| it.peer.load.as_ref())
        .all(|load| load.rebalancing.is_some())
}

impl Reassigned {
    pub(crate) fn send(&mut self, now: Mono, stream: StreamName, to: NodeId) {
        self.sent.insert(stream.clone(), now);
        self.assign(stream, to);
    }

    pub(super) fn assign(&mut self, stream: StreamName, node: NodeId) {
        let version = self
            .known
            .get(&stream)
            .map_or(0, |old| old.version.saturating_add(1));
        self.known.insert(stream, Reassignment { version, node });
    }

    pub(super) fn has_space(&self) -> bool {
        self.known
            .iter()
            .map(|(stream, it)| bytes(stream, it))
            .sum::<usize>()
            < MAX_BYTES / 2
    }

    /// Merges the other nodes' exceptions. Returns whether the placement must be computed again.
    pub(super) fn update(
        &mut self,
        view: View<'_>,
        inventory: &Inventory,
        eligible: &BTreeSet<NodeId>,
    ) -> bool {
        let reports = view
            .fleet
            .others_alive()
            .filter_map(|it| it.peer.cameras.as_ref());
        for (stream, theirs) in reports.flat_map(|report| &report.reassigned) {
            if self.known.get(stream) < Some(theirs) {
                self.known.insert(stream.clone(), theirs.clone());
            }
        }
        self.take_back_failed(view);

        let is_understood = is_understood(view);
        let mut size = 0;
        self.known.retain(|stream, it| {
            size += bytes(stream, it);
            is_understood
                && size <= MAX_BYTES
                && eligible.contains(&it.node)
                && inventory.cameras.contains_key(stream)
        });
        let applied = self
            .known
            .iter()
            .map(|(stream, it)| (stream.clone(), it.node.clone()));
        std::mem::replace(&mut self.applied, applied.collect()) != self.applied
    }

    /// The next owner may be unable to reach the camera, or the camera may refuse a second connection.
    fn take_back_failed(&mut self, view: View<'_>) {
        for (stream, sent) in std::mem::take(&mut self.sent) {
            let next = self
                .known
                .get(&stream)
                .and_then(|it| view.fleet.get(&it.node));
            match next.filter(|next| !delivers(next, &stream)) {
                Some(_) if view.now.mono.since(sent) >= MOVE_TIMEOUT => {
                    self.assign(stream, view.settings.id.clone())
                }
                Some(_) => _ = self.sent.insert(stream, sent),
                None => {}
            }
        }
    }
}

/// Estimates the size of an exception as JSON.
fn bytes(stream: &StreamName, exception: &Reassignment) -> usize {
    stream.as_str().len() + exception.node.as_str().len() + 30
}
