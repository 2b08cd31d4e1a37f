//! Detects a distribution node that cannot get any stream, and an ingestion node that the rest of
//! the fleet cannot find.
//!
//! MediaMTX closes a source that sends no data. A distribution node that cannot reach any owner
//! therefore has no streams and looks idle, while its readers get errors. If no data flows some
//! time after the resolver has sent MediaMTX to an owner, the agent reads a few streams itself
//! until one delivers. That distinguishes a real fault from a slow start, or from a reader that
//! disconnected early.

use std::time::Duration;

use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{Mono, NodeState, ProblemReport, Role, ServerHealth, StreamName};

use crate::View;
use crate::problems::kinds::{ADDRESS_CHANGED, OTHER_KEY};
use crate::stable_names::host;

/// How long MediaMTX waits for a source to become ready (`sourceOnDemandStartTimeout`).
const SOURCE_START_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node may be without contact to an ingestion node. This covers startup and brief
/// interruptions.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of streams that a distribution node reads to test whether it can get video.
///
/// They come from as many ingestion nodes as possible, so that one faulty camera or ingestion node
/// does not make this node unhealthy.
const PROBED_STREAMS: usize = 3;

#[derive(Debug, Default)]
pub struct Probing {
    /// When the agent first directed MediaMTX to the ingestion node that has a requested stream.
    /// Reset whenever data flows.
    sent: Option<Mono>,
    /// The streams that this node is reading to test whether it can get any video from the
    /// ingestion nodes.
    pub streams: Vec<StreamName>,
    /// When an ingestion node was last seen alive.
    owner_last_seen: Option<Mono>,
    /// Whether any peer has been seen since this agent started.
    has_seen_peer: bool,
    /// Whether this node has ever seen a node on another machine.
    pub has_seen_other_host: bool,
    pub(super) lacks_address: bool,
    /// The number of peers whose gossip this node cannot decrypt.
    other_keys: usize,
    /// The highest number of peers with a different cluster key seen so far. It is kept because the
    /// current number, `other_keys`, drops when those peers forget this node.
    peak_other_keys: usize,
}

impl Probing {
    pub fn update_peers(&mut self, now: Mono, fleet: &Fleet) {
        self.has_seen_peer |= fleet.has_live_peer();
        if has_live_owner(fleet) {
            self.owner_last_seen = Some(now);
        }
    }

    /// On a distribution node, returns whether new readers can get streams. On an ingestion node,
    /// returns whether the fleet can find its cameras. Returns `None` if the node has just started
    /// and no data flows yet.
    ///
    /// A distribution node that has lost contact with all ingestion nodes cannot serve. A
    /// distribution node that has never seen an ingestion node serves after a delay anyway.
    /// Otherwise clients would be locked out after a power cut.
    ///
    /// An ingestion node serves even when it is alone, unless its cluster key differs from that of
    /// several peers. With only two nodes, it is unknown which key is wrong. The first node of a
    /// fleet has no seeds, and its key is always assumed to be correct.
    pub fn finds_streams(&self, view: View<'_>) -> Option<bool> {
        let now = view.now.mono;
        match self.owner_last_seen {
            _ if self.has_wrong_key(view) => Some(false),
            _ if view.role() == Role::Ingestion => {
                Some(self.has_seen_peer || self.other_keys < 2 || !view.settings.expected.others)
            }
            _ if view.server.flows() || has_live_owner(view.fleet) => Some(true),
            Some(last_seen) => Some(now.since(last_seen) < CONTACT_TIMEOUT),
            None if self.other_keys > 0 => Some(false),
            None => (view.uptime() >= CONTACT_TIMEOUT).then_some(true),
        }
    }

    /// Whether this machine appears to have the wrong cluster key. Contact with a peer on the same
    /// machine does not rule that out, because all nodes on a reinstalled machine share the wrong
    /// key.
    fn has_wrong_key(&self, view: View<'_>) -> bool {
        let serves = view.role() == Role::Distribution && view.server.flows();
        view.settings.expected.elsewhere
            && !self.has_seen_other_host
            && self.peak_other_keys >= 2
            && !serves
    }

    pub fn update_diagnostics(&mut self, reports: &[ProblemReport]) {
        self.lacks_address = reports
            .iter()
            .any(|found| found.problem == ADDRESS_CHANGED.id);
        self.other_keys = reports
            .iter()
            .filter(|found| found.problem == OTHER_KEY.id)
            .count();
        self.peak_other_keys = self.peak_other_keys.max(self.other_keys);
    }

    pub fn sent_to_owner(&mut self, now: Mono) {
        self.sent.get_or_insert(now);
    }

    /// Starts or stops reading a few streams to test whether this node can get video. Called on
    /// every tick. The test continues across a restart of MediaMTX.
    pub fn tick(&mut self, view: View<'_>) {
        let now = view.now.mono;
        self.update_peers(now, view.fleet);
        let mut facts = view
            .fleet
            .others()
            .filter_map(|member| member.peer.facts.as_ref());
        self.has_seen_other_host = self.has_seen_other_host
            || facts.any(|facts| host(&facts.gossip) != host(&view.settings.facts.gossip));

        let is_unseen = matches!(view.server.health, ServerHealth::UnexpectedResponse(_));
        if view.server.flows() || is_unseen || view.state != NodeState::Active {
            (self.sent, self.streams) = Default::default();
        }
        if self
            .sent
            .is_some_and(|sent| now.since(sent) >= SOURCE_START_TIMEOUT)
        {
            self.streams = flowing_at_owners(view.fleet);
            if self.streams.is_empty() {
                self.sent = None;
            }
        }
    }
}

fn has_live_owner(fleet: &Fleet) -> bool {
    fleet
        .others_alive()
        .any(|member| member.has_role(Role::Ingestion))
}

fn flowing_at_owners(fleet: &Fleet) -> Vec<StreamName> {
    let flowing = |member: &Member| {
        let streams = member
            .peer
            .streams
            .iter()
            .filter(|stream| stream.is_delivered());
        streams
            .map(|stream| stream.name.clone())
            .take(PROBED_STREAMS)
            .enumerate()
            .collect::<Vec<_>>()
    };

    // Sort the first stream of every ingestion node before the second stream of any, to spread the
    // probes over the nodes.
    let mut ranked: Vec<(usize, StreamName)> = fleet
        .others_serving(Role::Ingestion)
        .flat_map(flowing)
        .collect();
    ranked.sort();
    ranked
        .into_iter()
        .map(|(_, stream)| stream)
        .take(PROBED_STREAMS)
        .collect()
}
