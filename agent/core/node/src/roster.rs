//! Remembers the permanent nodes until an operator forgets them. Gossip drops a node minutes after
//! it has stopped, and does not miss one that was drained for a reboot.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use mtxfleet_leader::{Fleet, Member, Peer};
use mtxfleet_wire::{Mono, NodeId, ProblemReport, Role, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::problems::kinds;
use crate::tracking::present_since;

/// A machine has this long to reboot.
const MISSING_AFTER: Duration = Duration::from_secs(180);
const MAX_NODES: usize = 1_000;
/// Every load report lists the forgotten nodes, for the agents that were down.
const MAX_FORGOTTEN: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedRoster {
    nodes: BTreeMap<NodeId, Known>,
    /// The last start of each forgotten node's agent, oldest entry first.
    forgotten: Vec<(NodeId, UnixMillis)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    gossip: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    primary_address: Option<IpAddr>,
    started: UnixMillis,
}

impl SavedRoster {
    /// The name of the file in the state directory.
    pub const FILE: &str = "roster.json";

    /// Returns where the other nodes were last seen. The configured seeds may all be gone.
    pub fn seeds(&self) -> impl Iterator<Item = String> {
        self.nodes.values().map(|known| known.gossip.clone())
    }

    fn is_forgotten(&self, node: &NodeId, started: UnixMillis) -> bool {
        self.forgotten
            .iter()
            .any(|(name, last)| name == node && started <= *last)
    }

    fn forget(&mut self, node: &NodeId, started: UnixMillis) {
        self.nodes.remove(node);
        self.forgotten.retain(|(name, _)| name != node);
        self.forgotten.push((node.clone(), started));
        self.forgotten
            .drain(..self.forgotten.len().saturating_sub(MAX_FORGOTTEN));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Roster {
    current: SavedRoster,
    saved: SavedRoster,
    absent_since: BTreeMap<NodeId, Mono>,
}

impl Roster {
    pub(crate) fn new(saved: SavedRoster) -> Self {
        Self {
            current: saved.clone(),
            saved,
            absent_since: BTreeMap::new(),
        }
    }

    /// Learns from the new `peers`, and removes the forgotten ones. `fleet` has the previous peers.
    pub(crate) fn update(&mut self, fleet: &Fleet, peers: &mut Vec<Peer>) {
        let reports = peers
            .iter()
            .filter(|peer| peer.alive)
            .filter_map(|peer| peer.load.as_ref());
        for (node, last) in reports.flat_map(|load| &load.forgotten) {
            if self
                .last_start(fleet, node)
                .is_some_and(|started| started <= *last)
            {
                self.current.forget(node, *last);
            }
        }

        // Gossip drops a live node only if that node has announced that it leaves permanently.
        let roster = &mut self.current;
        for member in fleet.others().filter(|it| it.is_alive() && it.has_left()) {
            if peers.iter().all(|peer| peer.node != member.peer.node) {
                roster.nodes.remove(&member.peer.node);
            }
        }

        peers.retain(|peer| {
            let Some(facts) = &peer.facts else {
                return true;
            };
            if !peer.alive {
                return !roster.is_forgotten(&peer.node, facts.started);
            }
            roster.forgotten.retain(|(name, _)| *name != peer.node);
            roster.nodes.remove(&peer.node);
            if facts.permanent && roster.nodes.len() < MAX_NODES {
                roster.nodes.insert(
                    peer.node.clone(),
                    Known {
                        gossip: facts.gossip.clone(),
                        primary_address: facts.primary_address,
                        started: facts.started,
                    },
                );
            }
            true
        });
    }

    /// Returns `None` if the node is unknown or running.
    fn last_start(&self, fleet: &Fleet, node: &NodeId) -> Option<UnixMillis> {
        let member = fleet.get(node);
        let gossiped = member.and_then(|it| Some(it.peer.facts.as_ref()?.started));
        let remembered = self.current.nodes.get(node).map(|known| known.started);
        gossiped
            .max(remembered)
            .filter(|_| !member.is_some_and(Member::is_alive))
    }

    /// Returns the absent nodes of the machine or node `name`.
    pub(crate) fn absent(&self, fleet: &Fleet, name: &str) -> Vec<(NodeId, UnixMillis)> {
        let names = second_nodes(name)
            .into_iter()
            .chain([name.to_owned()])
            .flat_map(NodeId::new);
        names
            .filter_map(|node| self.last_start(fleet, &node).map(|started| (node, started)))
            .collect()
    }

    /// Returns the advertised address, and the primary one if that differs.
    pub(crate) fn addresses_of_absent(
        &self,
        fleet: &Fleet,
        name: &str,
    ) -> Option<(String, Option<IpAddr>)> {
        let absent = self.absent(fleet, name);
        let known = absent
            .iter()
            .find_map(|(node, _)| self.current.nodes.get(node))?;
        let advertised = crate::stable_names::host(&known.gossip).to_owned();
        Some((advertised, known.primary_address))
    }

    pub(crate) fn forget(&mut self, fleet: &Fleet, name: &str) {
        for (node, started) in self.absent(fleet, name) {
            self.current.forget(&node, started);
        }
    }

    pub(crate) fn forgotten(&self) -> BTreeMap<NodeId, UnixMillis> {
        self.current.forgotten.iter().cloned().collect()
    }

    pub(crate) fn take_unsaved(&mut self) -> Option<SavedRoster> {
        (self.saved != self.current).then(|| {
            self.saved.clone_from(&self.current);
            self.current.clone()
        })
    }

    /// Reports each missing machine once, unless it is still reported as dead.
    pub(crate) fn problems(&mut self, now: Mono, fleet: &Fleet) -> Vec<ProblemReport> {
        let is_present = |member: &Member| member.is_alive() && member.peer.facts.is_some();
        let absent = self
            .current
            .nodes
            .keys()
            .filter(|node| !fleet.get(node).is_some_and(is_present));
        self.absent_since = present_since(&self.absent_since, now, absent.cloned());

        let second = Vec::from_iter(
            self.absent_since
                .keys()
                .flat_map(|node| second_nodes(node.as_str())),
        );
        let missing = self.absent_since.iter().filter(|(node, since)| {
            now.since(**since) >= MISSING_AFTER
                && !fleet.get(node).is_some_and(Member::is_missed)
                && !second.contains(&node.to_string())
        });
        missing
            .map(|(node, _)| {
                let host = crate::stable_names::host(&self.current.nodes[node].gossip);
                kinds::MACHINE_MISSING.found(node, format!("last seen at {host}"))
            })
            .collect()
    }
}

/// Returns the names that another node on the same machine can have.
fn second_nodes(first: &str) -> [String; 2] {
    [Role::Ingestion, Role::Distribution].map(|role| format!("{first}-{role}"))
}

#[cfg(test)]
mod tests;
