//! Simulated gossip. It stores the latest state that each node has published and delivers that
//! state to the other nodes after a short delay.

use std::collections::BTreeMap;

use mtxfleet_wire::{LoadReport, NodeFacts, NodeId};

use super::{Millis, World};
use crate::event::{Event, Peer};

/// The minimum and maximum time for an update to leave the node that published it.
const PROPAGATION_DELAY: (Millis, Millis) = (20, 200);
/// The length of a gossip round. Updates that arrive within one round are delivered as one event.
const ROUND: Millis = 200;
/// Every node publishes new metrics each second, so updates that only change metrics are batched at
/// this interval.
const METRICS_INTERVAL: Millis = 1_000;
/// The minimum time before peers detect that a node has stopped responding.
const FAILURE_DETECTION_TIME: Millis = 1_200;

#[derive(Default)]
pub(super) struct Gossip {
    /// The latest state that each node has published.
    published: BTreeMap<NodeId, Peer>,
    /// The state of each node that has propagated to the other nodes so far.
    known: BTreeMap<NodeId, Peer>,
    /// Nodes with an update in flight. The value is true if the update changes more than metrics.
    spreading: BTreeMap<NodeId, bool>,
    /// The time of the next scheduled gossip delivery to each node. The next field holds the time
    /// of the previous delivery.
    next_delivery: BTreeMap<NodeId, Millis>,
    last_delivery: BTreeMap<NodeId, Millis>,
}

impl World {
    /// Returns the latest state that the node has published.
    pub(super) fn published(&self, node: &NodeId) -> Option<&Peer> {
        self.gossip.published.get(node)
    }

    pub(super) fn join_gossip(&mut self, node: &NodeId, facts: NodeFacts) {
        let peer = Peer {
            alive: true,
            facts: Some(facts),
            ..Peer::silent(node.clone())
        };
        self.gossip.published.insert(node.clone(), peer);
        self.spread(node, true);
        self.schedule_delivery(node, true);
    }

    /// Changes the node's published state and propagates the change promptly.
    pub(super) fn gossip_update(&mut self, node: &NodeId, what: impl FnOnce(&mut Peer)) {
        if let Some(peer) = self.gossip.published.get_mut(node) {
            what(peer);
            self.spread(node, true);
        }
    }

    /// Changes only metrics in the node's published state. The change is delivered with the next
    /// batch.
    pub(super) fn gossip_metrics(&mut self, node: &NodeId, what: impl FnOnce(&mut Peer)) {
        if let Some(peer) = self.gossip.published.get_mut(node) {
            what(peer);
            self.spread(node, false);
        }
    }

    pub(super) fn gossip_load(&mut self, node: &NodeId, load: LoadReport) {
        let status = |load: &LoadReport| (load.state, load.server.clone());
        let before = self
            .gossip
            .published
            .get(node)
            .and_then(|peer| peer.load.as_ref())
            .map(status);
        match before == Some(status(&load)) {
            true => self.gossip_metrics(node, |peer| peer.load = Some(load)),
            false => self.gossip_update(node, |peer| peer.load = Some(load)),
        }
    }

    /// Marks the node as not alive after the failure detection time, unless its agent is running
    /// again by then.
    pub(super) fn schedule_failure_detection(&mut self, node: &NodeId) {
        let delay = self.draw(
            "silence",
            node.as_str(),
            FAILURE_DETECTION_TIME,
            2 * FAILURE_DETECTION_TIME,
        );
        let node = node.clone();
        self.after(delay, move |world| {
            if world.agent(&node).is_none_or(|agent| agent.is_frozen) {
                world.gossip_update(&node, |peer| peer.alive = false);
            }
        });
    }

    /// Removes a node that has announced its permanent departure from the other nodes' peer lists.
    pub(super) fn leave(&mut self, node: &NodeId) {
        self.gossip.published.remove(node);
        self.spread(node, true);
    }

    fn spread(&mut self, node: &NodeId, is_urgent: bool) {
        let on_its_way = self
            .gossip
            .spreading
            .get_mut(node)
            .map(|known| *known |= is_urgent);
        if on_its_way.is_some() {
            return;
        }

        self.gossip.spreading.insert(node.clone(), is_urgent);
        let delay = self.draw(
            "gossip",
            node.as_str(),
            PROPAGATION_DELAY.0,
            PROPAGATION_DELAY.1,
        );
        let node = node.clone();
        self.after(delay, move |world| {
            let Gossip {
                published: said,
                known,
                spreading,
                ..
            } = &mut world.gossip;
            let is_urgent = spreading.remove(&node).unwrap_or(true);
            match said.get(&node) {
                Some(peer) => known.insert(node.clone(), peer.clone()),
                None => known.remove(&node),
            };

            let others: Vec<NodeId> = world
                .machines
                .keys()
                .filter(|other| **other != node)
                .cloned()
                .collect();
            for other in others {
                world.schedule_delivery(&other, is_urgent);
            }
        });
    }

    fn schedule_delivery(&mut self, node: &NodeId, is_urgent: bool) {
        if self.agent(node).is_none() {
            return;
        }

        // Deliveries happen in rounds, and each node's rounds have their own offset.
        let phase = self.random.between("round", node.as_str(), 0, 0, ROUND - 1);
        let last = self.gossip.last_delivery.get(node).copied().unwrap_or(0);
        let earliest = if is_urgent {
            self.now
        } else {
            self.now.max(last + METRICS_INTERVAL - ROUND)
        };
        let at = earliest + ROUND - (earliest + phase) % ROUND;
        if self
            .gossip
            .next_delivery
            .get(node)
            .is_some_and(|planned| *planned <= at)
        {
            return;
        }

        self.gossip.next_delivery.insert(node.clone(), at);
        let node = node.clone();
        self.after(at - self.now, move |world| {
            // An urgent update may have replaced this delivery with an earlier one.
            if world.gossip.next_delivery.get(&node) != Some(&at) {
                return;
            }
            world.gossip.next_delivery.remove(&node);
            world.gossip.last_delivery.insert(node.clone(), at);
            let others = world.gossip.known.values().filter(|peer| peer.node != node);
            let peers = others.cloned().collect();
            world.deliver(&node, Event::Peers(peers));
        });
    }
}
