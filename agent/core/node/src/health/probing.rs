//! Whether a distribution node gets any stream, while none flows here; and whether anybody finds the cameras of an ingestion node.
//!
//! MediaMTX closes a source that stays silent. So a node that reaches no owner has no stream left to judge it by: it is idle, and
//! looks the least loaded, while its readers get errors. When MediaMTX was sent to an owner and nothing flows a while later, the
//! node therefore reads a few streams itself, until one flows. That tells it from a reader that gave up, and from a slow start.

use std::time::Duration;

use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{Finding, Mono, NodeState, Role, ServerHealth, StreamName};

use crate::View;
use crate::verdict::kinds::OTHER_KEY;
use crate::verdict::own::host;

/// MediaMTX gives a source so long to be ready (`sourceOnDemandStartTimeout`).
const READY_WITHIN: Duration = Duration::from_secs(10);

/// Who has just started may not have heard everybody yet, and who is silent for less may be back in a moment.
const HEARD_WITHIN: Duration = Duration::from_secs(15);

/// Streams tried at once, of as many owners as possible: what ails one camera, or one owner, does not ail this node.
const TRIED: usize = 3;

#[derive(Debug, Default)]
pub struct Probing {
    /// When MediaMTX was first sent to an owner since a stream flowed.
    sent: Option<Mono>,
    /// Read by this node itself now.
    pub streams: Vec<StreamName>,
    /// When an ingestion node was alive last.
    heard_owner: Option<Mono>,
    /// Since this agent started.
    heard_anybody: bool,
    /// It has known a node of another machine.
    pub has_met: bool,
    /// So many others speak to this node, and it cannot open what they say.
    other_keys: usize,
    /// At most so many did: those forget a node that they hear nothing of.
    most_other_keys: usize,
}

impl Probing {
    pub fn hear(&mut self, now: Mono, fleet: &Fleet) {
        self.heard_anybody |= fleet.hears_somebody();
        if hears_owner(fleet) {
            self.heard_owner = Some(now);
        }
    }

    /// Whether newcomers get streams here, or cameras readers, as far as can be told; `None`: nothing flows, and this node has just
    /// started.
    ///
    /// One that has lost all owners is cut off, alone or with its neighbours: they get nothing from it. One that never heard any
    /// serves all the same after a while, or a power cut would leave everybody waiting.
    ///
    /// An ingestion node serves alone, too, unless its key was changed, and not that of several others. (Of two nodes nobody knows
    /// whose is wrong. The first node of a fleet knows no seed: whoever comes to it with another key has the wrong one.)
    pub fn finds_streams(&self, view: View<'_>) -> Option<bool> {
        let now = view.now.mono;
        match self.heard_owner {
            _ if self.has_a_key_of_its_own(view) => Some(false),
            _ if view.role() == Role::Ingestion => {
                Some(self.heard_anybody || self.other_keys < 2 || !view.settings.expected.others)
            }
            _ if view.server.flows() || hears_owner(view.fleet) => Some(true),
            Some(heard) => Some(now.since(heard) < HEARD_WITHIN),
            None if self.other_keys > 0 => Some(false),
            None => (view.uptime() >= HEARD_WITHIN).then_some(true),
        }
    }

    /// A machine that was set up anew has one wrong key for all its nodes, which hear each other.
    fn has_a_key_of_its_own(&self, view: View<'_>) -> bool {
        let serves = view.role() == Role::Distribution && view.server.flows();
        view.settings.expected.elsewhere && !self.has_met && self.most_other_keys >= 2 && !serves
    }

    pub fn see_diagnostics(&mut self, findings: &[Finding]) {
        self.other_keys = findings.iter().filter(|found| found.problem == OTHER_KEY.id).count();
        self.most_other_keys = self.most_other_keys.max(self.other_keys);
    }

    pub fn sent_to_owner(&mut self, now: Mono) {
        self.sent.get_or_insert(now);
    }

    /// With the tick. A server that was just started again is tried on.
    pub fn look(&mut self, view: View<'_>) {
        let now = view.now.mono;
        self.hear(now, view.fleet);
        let mut facts = view.fleet.others().filter_map(|member| member.peer.facts.as_ref());
        self.has_met = self.has_met || facts.any(|facts| host(&facts.gossip) != host(&view.settings.facts.gossip));
        let is_unseen = matches!(view.server.health, ServerHealth::Odd(_));
        if view.server.flows() || is_unseen || view.state != NodeState::Active {
            (self.sent, self.streams) = Default::default();
        }
        if self.sent.is_some_and(|sent| now.since(sent) >= READY_WITHIN) {
            self.streams = flowing_at_owners(view.fleet);
            if self.streams.is_empty() {
                self.sent = None;
            }
        }
    }
}

fn hears_owner(fleet: &Fleet) -> bool {
    fleet.others_alive().any(|member| member.is_of(Role::Ingestion))
}

fn flowing_at_owners(fleet: &Fleet) -> Vec<StreamName> {
    let flowing = |member: &Member| {
        let streams = member.peer.streams.iter().filter(|stream| stream.is_delivered());
        streams.map(|stream| stream.name.clone()).take(TRIED).enumerate().collect::<Vec<_>>()
    };
    // The first of each owner, then the second of each.
    let mut ranked: Vec<(usize, StreamName)> = fleet.others_serving(Role::Ingestion).flat_map(flowing).collect();
    ranked.sort();
    ranked.into_iter().map(|(_, stream)| stream).take(TRIED).collect()
}
