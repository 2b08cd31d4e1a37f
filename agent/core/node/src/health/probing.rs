//! Detects a distribution node that cannot get any stream, and an ingestion node that the rest of the fleet cannot
//! find.
//!
//! MediaMTX closes a source that sends no data. A node that cannot reach any owner therefore has no streams and looks
//! idle, while its readers get errors. If no data flows some time after MediaMTX was directed to an owner, the node
//! reads a few streams itself until one delivers. That distinguishes a real fault from a slow start or a reader that
//! gave up.

use std::time::Duration;

use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{Finding, Mono, NodeState, Role, ServerHealth, StreamName};

use crate::View;
use crate::verdict::kinds::OTHER_KEY;
use crate::verdict::own::host;

/// How long MediaMTX waits for a source to become ready (`sourceOnDemandStartTimeout`).
const READY_WITHIN: Duration = Duration::from_secs(10);

/// How long a node may be without contact to an ingestion node. This covers startup and brief interruptions.
const HEARD_WITHIN: Duration = Duration::from_secs(15);

/// The number of streams probed together. They come from as many owners as possible, so that one faulty camera or owner
/// does not make this node unhealthy.
const TRIED: usize = 3;

#[derive(Debug, Default)]
pub struct Probing {
    /// When MediaMTX was first directed to an owner since data last flowed.
    sent: Option<Mono>,
    /// The streams that this node is reading as probes.
    pub streams: Vec<StreamName>,
    /// When an ingestion node was last seen alive.
    heard_owner: Option<Mono>,
    /// Whether any peer has been seen since this agent started.
    heard_anybody: bool,
    /// Whether this node has ever seen a node on another machine.
    pub has_met: bool,
    /// The number of peers whose gossip this node cannot decrypt.
    other_keys: usize,
    /// The highest value of `other_keys` so far. The current value drops because those peers eventually forget this
    /// node.
    most_other_keys: usize,
}

impl Probing {
    pub fn hear(&mut self, now: Mono, fleet: &Fleet) {
        self.heard_anybody |= fleet.hears_somebody();
        if hears_owner(fleet) {
            self.heard_owner = Some(now);
        }
    }

    /// Whether new readers can get streams here or, on an ingestion node, whether the fleet can find its cameras.
    /// Returns `None` if the node has just started and no data flows yet.
    ///
    /// A distribution node that has lost contact with all owners cannot serve. One that has never seen an owner serves
    /// after a delay anyway, or clients would be locked out after a power cut.
    ///
    /// An ingestion node serves even when alone, unless its cluster key differs from that of several peers. With only
    /// two nodes it is unknown whose key is wrong. The first node of a fleet has no seeds, and its key is always taken
    /// to be right.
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

    /// Whether this machine appears to have the wrong cluster key. On a reinstalled machine, all nodes share the wrong
    /// key and still see each other.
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

    /// Starts or stops probing. Called on every tick. Probing continues across a restart of MediaMTX.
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
    // Sort the first stream of every owner before the second stream of any.
    let mut ranked: Vec<(usize, StreamName)> = fleet.others_serving(Role::Ingestion).flat_map(flowing).collect();
    ranked.sort();
    ranked.into_iter().map(|(_, stream)| stream).take(TRIED).collect()
}
