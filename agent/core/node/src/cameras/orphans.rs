//! Adopts orphaned cameras. A camera is orphaned if its assigned node does not have it in its
//! inventory, usually because that inventory is outdated. A node that does have the camera in its
//! inventory pulls it, and later returns it through a normal handover.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{NodeId, StreamName, rendezvous_score};

use super::Cameras;
use crate::View;
use crate::tracking::present_since;

/// How long to wait before pulling a camera that its assigned node does not have in its inventory.
/// This leaves time to copy a new inventory file to all nodes.
const ADOPT_AFTER: Duration = Duration::from_secs(15);

impl Cameras {
    /// Records the cameras that no node delivers because their assigned node has a different
    /// inventory.
    pub(super) fn detect_orphans(&mut self, view: View<'_>) {
        let before = std::mem::take(&mut self.orphans);
        let (Some(inventory), Some((_, eligible_nodes))) =
            (&self.inventory, &self.placement_inputs)
        else {
            return;
        };

        let others = || {
            eligible_nodes
                .iter()
                .filter(|eligible| **eligible != view.settings.id)
                .filter_map(|id| view.fleet.get(id))
        };
        if others().all(|member| self.has_our_inventory(member)) {
            return;
        }

        // Count only the streams of nodes that are eligible to take cameras. A camera on a draining
        // node still needs a next owner.
        let alive = others().filter(|member| member.is_alive());
        let streams = alive.flat_map(|member| member.peer.streams.iter());
        let delivered: BTreeSet<&StreamName> = streams
            .filter(|stream| stream.owned && stream.ready)
            .map(|stream| &stream.name)
            .collect();
        let is_orphan = |stream: &&StreamName| {
            let target = self
                .placed
                .get(*stream)
                .and_then(|target| view.fleet.get(target));
            let is_unknown = |member: &Member| {
                !self.has_our_inventory(member) && !reports_unreachable(member, stream)
            };
            !delivered.contains(*stream) && target.is_some_and(is_unknown)
        };

        self.orphans = present_since(
            &before,
            view.now.mono,
            inventory.cameras.keys().filter(is_orphan).cloned(),
        );
    }

    /// Whether this node should pull a camera that its assigned node does not have in its
    /// inventory.
    ///
    /// Rendezvous hashing makes all nodes that share this inventory choose the same node.
    pub(super) fn adopts(&self, view: View<'_>, stream: &StreamName) -> bool {
        if self
            .orphans
            .get(stream)
            .is_none_or(|since| view.now.mono.since(*since) < ADOPT_AFTER)
        {
            return false;
        }
        let Some((_, eligible_nodes)) = &self.placement_inputs else {
            return false;
        };

        let knows = |eligible: &&NodeId| {
            view.fleet
                .get(eligible)
                .is_some_and(|member| self.has_our_inventory(member))
        };
        let score = |eligible: &&NodeId| rendezvous_score(stream.as_str(), eligible.as_str(), 1.0);
        eligible_nodes
            .iter()
            .filter(knows)
            .max_by(|a, b| score(a).total_cmp(&score(b)))
            == Some(&view.settings.id)
    }

    pub(super) fn has_our_inventory(&self, member: &Member) -> bool {
        let ours = self.inventory.as_ref().map(|inventory| &inventory.hash);
        ours.is_some()
            && member
                .peer
                .cameras
                .as_ref()
                .and_then(|report| report.inventory.as_ref())
                == ours
    }
}

/// Whether `member` reports this camera as unreachable. If its list is truncated, any camera may be
/// on it.
fn reports_unreachable(member: &Member, stream: &StreamName) -> bool {
    member
        .peer
        .cameras
        .as_ref()
        .is_some_and(|report| report.unreachable.may_contain(stream))
}
