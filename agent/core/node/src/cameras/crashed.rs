//! Takes over the cameras of a node that has probably crashed: gossip suspects it, and its RTSP
//! port does not respond.
//!
//! This is several seconds faster than waiting until the node is declared dead, and a second
//! connection is harmless for most cameras. If the node returns, it gets its cameras back through a
//! normal handover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::placement::place;
use mtxfleet_wire::{Liveness, Mono, NodeId, StreamName};

use super::Cameras;
use crate::View;
use crate::effect::{CheckList, Effect};
use crate::outbox::Outbox;
use crate::tracking::{is_due, update_if_changed};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A port that has not answered within this time counts as silent until it does. A machine that has
/// left the network sends no refusal.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(super) struct Crashed {
    suspects: BTreeMap<NodeId, Suspect>,
    /// The inputs from which the camera assignment `placed` was computed: the inventory hash, and
    /// the eligible nodes without the crashed ones.
    placement_inputs: Option<(String, BTreeSet<NodeId>)>,
    placed: BTreeMap<StreamName, NodeId>,
}

#[derive(Debug, Default)]
struct Suspect {
    asked: Option<Mono>,
    is_silent: bool,
    has_result: bool,
}

impl Cameras {
    /// Probes the RTSP ports of nodes that gossip suspects, and reassigns the cameras without the
    /// nodes that do not respond.
    pub(super) fn detect_crashed_nodes(&mut self, view: View<'_>, out: &mut Outbox) {
        let Self {
            crashed,
            placement_inputs: Some((hash, eligible_nodes)),
            inventory: Some(inventory),
            ..
        } = self
        else {
            return;
        };

        let suspects: BTreeMap<&NodeId, &String> = eligible_nodes
            .iter()
            .filter_map(|eligible| view.fleet.get(eligible))
            // If this node has lost contact with all peers, the fault is probably its own.
            .filter(|member| member.liveness == Liveness::Suspect && !view.is_cut_off())
            .filter_map(|member| Some((&member.peer.node, &member.peer.facts.as_ref()?.rtsp)))
            .collect();
        crashed
            .suspects
            .retain(|node, _| suspects.contains_key(node));

        let mut ask = Vec::new();
        for (node, rtsp) in suspects {
            let suspect = crashed.suspects.entry(node.clone()).or_default();
            suspect.is_silent |= !suspect.has_result
                && suspect
                    .asked
                    .is_some_and(|asked| view.now.mono.since(asked) >= FIRST_ANSWER_TIMEOUT);
            if is_due(&mut suspect.asked, view.now.mono, PROBE_INTERVAL) {
                ask.push((node.clone(), rtsp.clone()));
            }
        }

        if !ask.is_empty() {
            out.push(Effect::Check(CheckList {
                silent: ask,
                ..CheckList::default()
            }));
        }

        let left: BTreeSet<NodeId> = eligible_nodes
            .iter()
            .filter(|eligible| !crashed.has(eligible))
            .cloned()
            .collect();
        if left.len() == eligible_nodes.len() {
            (crashed.placement_inputs, crashed.placed) = Default::default();
            return;
        }

        let of = (hash.clone(), left);
        if update_if_changed(&mut crashed.placement_inputs, &of) {
            crashed.placed = place(inventory.names(), &of.1);
        }
    }

    pub fn silent_checked(&mut self, seen: &[(NodeId, bool)]) {
        self.mark_dirty();
        for (node, answers) in seen {
            if let Some(suspect) = self.crashed.suspects.get_mut(node) {
                suspect.is_silent = !answers;
                suspect.has_result = true;
            }
        }
    }

    /// Whether this node takes the camera over because its assigned node has crashed.
    pub(super) fn takes_from_crashed(&self, view: View<'_>, stream: &StreamName) -> bool {
        self.placed
            .get(stream)
            .is_some_and(|target| self.crashed.has(target))
            && self.crashed.placed.get(stream) == Some(&view.settings.id)
    }
}

impl Crashed {
    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    fn has(&self, node: &NodeId) -> bool {
        self.suspects
            .get(node)
            .is_some_and(|suspect| suspect.is_silent)
    }
}
