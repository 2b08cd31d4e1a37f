//! Cameras of a node that has most likely crashed: gossip suspects it, and its RTSP port is silent too. The others take them
//! then, and not some seconds later, when it counts as dead: a second connection does most cameras no harm. Where the node is
//! back after all, it gets them back as any camera that another node is to have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::placement::place;
use mtxfleet_wire::{Liveness, Mono, NodeId, StreamName};

use super::Cameras;
use crate::View;
use crate::effect::{CheckList, Effect};
use crate::memory::{is_due, is_news};
use crate::outbox::Outbox;

const ASK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Crashed {
    suspects: BTreeMap<NodeId, Suspect>,
    /// Without the silent ones of them: for which inventory and which takers this was worked out, and where each camera goes.
    placed_of: Option<(String, BTreeSet<NodeId>)>,
    placed: BTreeMap<StreamName, NodeId>,
}

#[derive(Debug, Default)]
struct Suspect {
    asked: Option<Mono>,
    is_silent: bool,
}

impl Cameras {
    /// Asks those that are suspected for a sign of life, and places their cameras without them.
    pub(super) fn look_for_crashed(&mut self, view: View<'_>, out: &mut Outbox) {
        let Self { crashed, placed_of: Some((hash, takers)), inventory: Some(inventory), .. } = self else { return };
        let suspects: BTreeMap<&NodeId, &String> = takers
            .iter()
            .filter_map(|taker| view.fleet.get(taker))
            // Who hears nobody is away itself.
            .filter(|member| member.liveness == Liveness::Suspect && !view.is_cut_off())
            .filter_map(|member| Some((&member.peer.node, &member.peer.facts.as_ref()?.rtsp)))
            .collect();
        crashed.suspects.retain(|node, _| suspects.contains_key(node));
        let mut ask = Vec::new();
        for (node, rtsp) in suspects {
            if is_due(&mut crashed.suspects.entry(node.clone()).or_default().asked, view.now.mono, ASK_EVERY) {
                ask.push((node.clone(), rtsp.clone()));
            }
        }
        if !ask.is_empty() {
            out.push(Effect::Check(CheckList { silent: ask, ..CheckList::default() }));
        }
        let left: BTreeSet<NodeId> = takers.iter().filter(|taker| !crashed.has(taker)).cloned().collect();
        if left.len() == takers.len() {
            (crashed.placed_of, crashed.placed) = Default::default();
            return;
        }
        let of = (hash.clone(), left);
        if is_news(&mut crashed.placed_of, &of) {
            crashed.placed = place(inventory.names(), &of.1);
        }
    }

    pub fn silent_checked(&mut self, seen: &[(NodeId, bool)]) {
        self.look_again();
        for (node, answers) in seen {
            if let Some(suspect) = self.crashed.suspects.get_mut(node) {
                suspect.is_silent = !answers;
            }
        }
    }

    /// Whether the node that is to have this camera has crashed, and this one takes it.
    pub(super) fn takes_from_crashed(&self, view: View<'_>, stream: &StreamName) -> bool {
        self.placed.get(stream).is_some_and(|target| self.crashed.has(target))
            && self.crashed.placed.get(stream) == Some(&view.settings.id)
    }
}

impl Crashed {
    fn has(&self, node: &NodeId) -> bool {
        self.suspects.get(node).is_some_and(|suspect| suspect.is_silent)
    }
}
