//! How well this node is, what is tried against it, and how available everybody was.

pub mod availability;
pub mod ills;
mod probing;

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{
    EventKind, HealthReport, Ill, InstanceId, Mono, NodeState, Replaced, Role, ServerHealth, StreamName, Subject,
};

use super::View;
use super::effect::{CheckList, Effect, PeerToCheck};
use super::event::Checked;
use super::outbox::Outbox;
use availability::Availabilities;
use ills::{Ills, Signs};
use probing::Probing;

/// A node that has just started knows nobody yet: what it does not see is not missing.
const SETTLED_AFTER: Duration = Duration::from_secs(15);

/// What an orchestrator has the others hear of their machines.
#[derive(Debug, Default)]
pub struct OthersMachines {
    /// To be replaced by its order.
    pub replaced: Vec<Replaced>,
    /// Ended by the cloud itself.
    pub ending: Vec<InstanceId>,
}

#[derive(Debug, Default)]
pub struct Health {
    ills: Ills,
    /// As it is told to the others.
    pub report: HealthReport,
    pub probing: Probing,
    pub availability: Availabilities,
}

impl Health {
    pub fn new(now: Mono) -> Self {
        Self { ills: Ills::new(now), ..Self::default() }
    }

    /// With the tick: once a second, ten times in a drain. `machines`: what this node says of others' as an orchestrator.
    pub fn look(&mut self, view: View<'_>, machines: OthersMachines, out: &mut Outbox) {
        self.probing.look(view);
        let now = view.now.mono;
        // Started again it would serve at the old port: a new one waits until nobody is connected.
        let keeps_its_port = view.server.waits_for("rtspAddress") && self.ills.ills(now) == [Ill::Rtsp];
        let in_service = view.state == NodeState::Active && !keeps_its_port;
        if self.ills.see(now, self.signs(view), in_service, view.settings.health) {
            out.push(Effect::RestartServer);
        }
        self.ills.keep_peers(|peer| view.fleet.get(peer).is_some_and(Member::is_alive));
        let OthersMachines { replaced, ending } = machines;
        let report = HealthReport { replaced, ending, ..self.ills.report(now) };
        let before = std::mem::replace(&mut self.report, report);
        let told = |report: &HealthReport| (report.ills.clone(), report.restarts, report.hopeless);
        if told(&before) != told(&self.report) && (!before.ills.is_empty() || !self.report.ills.is_empty()) {
            out.announce(EventKind::NodeHealth(self.report.clone()));
        }
        self.check(view, out);
        self.watch_availability(view, out);
    }

    pub fn checked(&mut self, now: Mono, seen: &Checked) {
        if let Some(own) = seen.own {
            self.ills.checked(now, own);
        }
        for (peer, answers) in &seen.peers {
            self.ills.checked_peer(peer.clone(), *answers);
        }
    }

    /// Ills that keep balancers from sending anything here, beside those that they are told of in other ways.
    pub fn delivers_nothing(&self) -> bool {
        self.report.ills.iter().any(|ill| matches!(ill, Ill::Rtsp | Ill::Streams))
    }

    /// Who reads here still gets frames, whatever else is wrong.
    pub fn serves(&self) -> bool {
        !self.report.ills.iter().copied().any(Ill::is_of_server)
    }

    fn signs(&self, view: View<'_>) -> Signs {
        let server = match view.server.health {
            ServerHealth::Unknown => None,
            ServerHealth::Up | ServerHealth::Odd(_) => Some(true),
            ServerHealth::Away(_) => Some(false),
        };
        let odd = matches!(view.server.health, ServerHealth::Odd(_));
        let disk = view.server.machine.disk_free.map(|free| free >= view.settings.min_disk_free);
        Signs { server, odd, streams: self.streams_deliver(view), disk }
    }

    /// Whether what this node has, or tries to get, delivers. `None` where nothing can be said: no streams, or streams that
    /// deliver nothing at their owner either, which is not this node's doing. One camera alone that is still is no proof.
    fn streams_deliver(&self, view: View<'_>) -> Option<bool> {
        if view.server.flows() {
            return Some(true);
        }
        let streams = view.server.streams.iter();
        match view.role() {
            Role::Ingestion => (streams.filter(|stream| stream.owned && stream.ready).count() >= 2).then_some(false),
            Role::Distribution => {
                let read = streams.filter(|stream| stream.ready && (stream.readers > 0 || !stream.legs.is_empty()));
                let flows_elsewhere = |name: &StreamName| {
                    let mut everywhere = view.fleet.others().flat_map(Member::streams);
                    everywhere.any(|stream| stream.owned && stream.flowing && stream.name == *name)
                };
                let stands_still = read.map(|stream| &stream.name).any(flows_elsewhere);
                (stands_still || !self.probing.streams.is_empty()).then_some(false)
            }
        }
    }

    fn check(&mut self, view: View<'_>, out: &mut Outbox) {
        let now = view.now.mono;
        let own = self.ills.check_is_due(now).then(|| view.server.rtsp_at(&view.settings.own_rtsp));
        let peer = |member: &Member| {
            let facts = member.peer.facts.as_ref().filter(|_| member.is_alive())?;
            Some(PeerToCheck { node: member.peer.node.clone(), rtsp: facts.rtsp.clone(), http: facts.http.clone() })
        };
        let peers = if own.is_some() { view.fleet.others().filter_map(peer).collect() } else { Vec::new() };
        let mut peers = self.ills.sample(now, peers);
        let again = self.ills.ask_again(now).into_iter().filter(|node| peers.iter().all(|peer| peer.node != *node));
        let again: Vec<PeerToCheck> = again.filter_map(|node| peer(view.fleet.get(&node)?)).collect();
        peers.extend(again);
        if own.is_some() || !peers.is_empty() {
            out.push(Effect::Check(CheckList { own, peers, silent: Vec::new() }));
        }
    }

    fn watch_availability(&mut self, view: View<'_>, out: &mut Outbox) {
        let now = view.now;
        if view.uptime() < SETTLED_AFTER || !self.availability.is_due(now.mono) || view.is_cut_off() {
            return;
        }
        // Of the others nobody knows whether they find streams.
        let finds_streams = |member: &Member| !view.is_me(member) || self.probing.finds_streams(view) != Some(false);
        let serves = |role| view.fleet.everyone().any(|member| member.serves(role) && finds_streams(member));
        // Both clusters, whether or not anybody is in them.
        let mut seen =
            [Role::Ingestion, Role::Distribution].map(|role| (Subject::Cluster(role), serves(role))).to_vec();
        let mut streams: BTreeMap<&StreamName, bool> = BTreeMap::new();
        for member in view.fleet.everyone() {
            let is_alive = member.is_alive();
            if let Some(load) = member.peer.load.as_ref().filter(|_| !member.has_left()) {
                let up = is_alive && load.is_well();
                seen.push((Subject::Node(member.peer.node.to_string()), up));
            }
            for stream in member.peer.streams.iter().filter(|stream| is_alive && stream.owned) {
                *streams.entry(&stream.name).or_default() |= stream.ready && stream.flowing;
            }
        }
        seen.extend(streams.into_iter().map(|(name, flows)| (Subject::Stream(name.to_string()), flows)));
        if self.availability.look(now.mono, now.wall, seen) {
            out.push(Effect::KeepAvailability);
        }
        let alive = view.fleet.everyone_alive();
        let owned = alive.flat_map(|member| member.peer.streams.iter()).filter(|stream| stream.owned && stream.flowing);
        self.availability.note_sources(owned.map(|stream| (&stream.name, stream.pushed)));
    }
}
