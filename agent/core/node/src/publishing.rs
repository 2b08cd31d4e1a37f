//! What the world hears of this node: gossip, registry, load balancers, resolver, disk. Said when it changed, and the load once a
//! second.

pub mod balancers;
mod neighbours;
mod projection;
pub mod ready_heard;
mod record;
mod views;
mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::{Member, OwnReport};
use mtxfleet_wire::{
    CamerasReport, DrainReport, Liveness, Mono, NodeState, Phase, PlanId, Role, StreamName, StreamReport,
};

use super::View;
use super::cameras::Cameras;
use super::drain::{OwnDrain, Saved};
use super::effect::{BalancerWord, Effect, Pace, StreamOwner};
use super::health::Health;
use super::memory::{is_due, is_news};
use super::outbox::Outbox;
use super::sizing::Sizing;
use balancers::Balancers;
use neighbours::Neighbours;
pub use neighbours::say_changes;
use projection::Records;

/// The load is said this often, also while the server is looked at more often.
const LOAD_EVERY: Duration = Duration::from_millis(900);

/// When somebody comes or goes it is said at once, and not more often than this: orchestrators count readers.
const COUNTS_EVERY: Duration = Duration::from_millis(150);

/// A path that MediaMTX lists still, or again, so long after it was to go is looked after once more.
const REMOVED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Publishing {
    pub balancers: Balancers,
    pub neighbours: Neighbours,
    said: Said,
}

/// What was said last, so that only changes are said.
#[derive(Debug, Default)]
struct Said {
    tls: mtxfleet_wire::NodeTls,
    load_at: Option<Mono>,
    standing: Option<(NodeState, bool, Option<String>)>,
    /// Who came or went since then is said at this time, whatever else happens.
    counts_at: Option<Mono>,
    counts: [Option<u32>; 3],
    streams: Option<Arc<[StreamReport]>>,
    drain: Option<Option<DrainReport>>,
    moves: Option<Option<DrainReport>>,
    plan: Option<Option<PlanId>>,
    word: Option<BalancerWord>,
    served_zones: BTreeSet<String>,
    /// The version of the fleet that these are of.
    served_at: u64,
    records: Option<Records>,
    owners: Option<Vec<(StreamName, StreamOwner)>>,
    /// The version of the fleet that these are of.
    owners_at: Option<u64>,
    /// And the certificate that MediaMTX trusted then.
    trusts: String,
    warm: Option<Vec<StreamName>>,
    released: Option<Vec<StreamName>>,
    released_at: Option<Mono>,
    cameras: Option<CamerasReport>,
    saved: Option<Option<Saved>>,
    pace: Option<Pace>,
}

/// Another ingestion node drains: where its cameras come is to be known at once, since all who watch them wait for that.
fn cameras_may_come(view: View<'_>) -> bool {
    let hands_over =
        |member: &Member| member.peer.drain.as_ref().is_some_and(|drain| drain.phase <= Phase::WorkerMigration);
    view.role() == Role::Ingestion
        && view.fleet.others_alive().any(|member| member.is_of(Role::Ingestion) && hands_over(member))
}

/// Parts of the node that the world hears of, and by which the verdict judges.
#[derive(Debug, Clone, Copy)]
pub struct Parts<'a> {
    pub drain: &'a OwnDrain,
    pub cameras: &'a Cameras,
    pub sizing: &'a Sizing,
    pub health: &'a Health,
}

impl Publishing {
    /// When the node has something to say that waits.
    pub(super) const fn wake(&self) -> Option<Mono> {
        self.said.counts_at
    }

    /// At the end of each turn, with this node's record made anew.
    pub(super) fn tell(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        // Persist, then act: whatever this turn decided is on disk before any of it is done.
        let saved = of.drain.saved();
        if is_news(&mut self.said.saved, &saved) {
            out.push_first(Effect::Persist(saved));
        }
        let moves = of.drain.drain.is_some() || of.cameras.camera_move.is_some();
        let is_brisk = moves || of.cameras.awaits(view.now.mono) || cameras_may_come(view);
        let pace = if is_brisk { Pace::Brisk } else { Pace::Calm };
        if is_news(&mut self.said.pace, &pace) {
            out.push(Effect::SetPace(pace));
        }
        if let Some(word) = Balancers::word(view, of.health)
            && is_news(&mut self.said.word, &word)
        {
            out.push(Effect::BalancerWord(word));
        }
        if std::mem::replace(&mut self.said.served_at, view.fleet.version()) != view.fleet.version() {
            let serving = view.fleet.others_serving(view.role());
            let zones =
                zones::served(&view.settings.facts.zone, serving, view.settings.full_at, &self.said.served_zones);
            if zones != self.said.served_zones {
                out.push(Effect::ServedZones(zones.clone()));
                self.said.served_zones = zones;
            }
        }
        self.tell_members(view, of, out);
        self.tell_resolver(view, out);
        self.tell_server(view, of, out);
    }

    /// By gossip.
    fn tell_members(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let me = &view.fleet.me().peer;
        // First: who hears of a stream is not to read it in clear for a moment.
        if let Some(facts) = me.facts.as_ref().filter(|facts| facts.tls != self.said.tls) {
            self.said.tls.clone_from(&facts.tls);
            out.push(Effect::Publish(OwnReport::Facts(Box::new(facts.clone()))));
        }
        if is_news(&mut self.said.drain, &me.drain) {
            out.push(Effect::Publish(OwnReport::Drain(me.drain.clone())));
        }
        // An orchestrator that was started again, and that nobody could follow meanwhile, would else know of no drain, and put
        // this node back.
        let obeyed = of.sizing.plans.obeyed(view.role(), &of.sizing.election);
        let plan = obeyed.filter(|_| of.drain.is_by_plan());
        if self.said.plan.replace(plan.map(|plan| plan.id)).flatten() != plan.map(|plan| plan.id) {
            out.push(Effect::Publish(OwnReport::Obeyed(plan.cloned())));
        }
        // Before the streams: whoever hears of a stream's new reader has heard then how many there are.
        self.tell_load(view, of, out);
        if is_news(&mut self.said.moves, &me.moves) {
            out.push(Effect::Publish(OwnReport::Moves(me.moves.clone())));
        }
        let said = self.said.streams.replace(Arc::clone(&me.streams));
        if said.is_none_or(|said| !Arc::ptr_eq(&said, &me.streams)) {
            out.push(Effect::Publish(OwnReport::Streams(Arc::clone(&me.streams))));
        }
        if let Some(cameras) = &me.cameras
            && is_news(&mut self.said.cameras, cameras)
        {
            out.push(Effect::Publish(OwnReport::Cameras(cameras.clone())));
        }
    }

    fn tell_load(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let (now, said) = (view.now.mono, &mut self.said);
        let Some(load) = &view.fleet.me().peer.load else { return };
        // What an orchestrator is about to act on is said at once.
        let standing = (load.state, load.protected, load.declines.clone());
        let since = said.load_at.map(|said| now.since(said));
        let due = since.is_none_or(|since| since >= LOAD_EVERY) || said.standing.as_ref() != Some(&standing);
        let counts_due = since.is_none_or(|since| since >= COUNTS_EVERY);
        said.counts_at = said.load_at.filter(|_| !due && !counts_due).map(|said| said + COUNTS_EVERY);
        let counts = [load.cameras, load.workers, load.viewers];
        if said.counts_at.is_some() || !due && counts == said.counts {
            return;
        }
        said.counts = counts;
        // The pace of all the rest is that of the last time it was due.
        if due {
            (said.load_at, said.standing) = (Some(now), Some(standing));
            // Whoever orchestrates, and the first live node where nobody does (or has not heard yet that one does).
            let speaks = of.sizing.acts(now) || view.fleet.speaks_for_the_dead();
            let projection = projection::make(view, &mut said.records, speaks);
            out.push(Effect::Project(Box::new(projection)));
        }
        out.push(Effect::Publish(OwnReport::Load(load.clone())));
    }

    fn tell_resolver(&mut self, view: View<'_>, out: &mut Outbox) {
        // Only gossip tells who owns what, and most events bring none.
        let (version, trusts) = (view.fleet.version(), &view.server.own_file.trusts);
        if self.said.owners_at.replace(version) == Some(version) && self.said.trusts == *trusts {
            return;
        }
        self.said.trusts.clone_from(trusts);
        let owner = |(stream, Member { peer, liveness, .. }): (&StreamName, &Member)| {
            let facts = peer.facts.as_ref()?;
            // Without `cluster.tls`, a TLS-only node announces its certificate for balancers. MediaMTX still pulls from it directly.
            let rtsps = facts.tls.rtsps.clone().filter(|_| facts.tls.agent.is_some());
            let (node, rtsp) = (peer.node.clone(), facts.rtsp.clone());
            let tls = peer.load.as_ref().is_some_and(|load| load.rtsp_tls);
            let is_trusted = rtsps.as_ref().is_some_and(|rtsps| rtsps.fingerprint == *trusts);
            let dead = *liveness == Liveness::Dead;
            Some((stream.clone(), StreamOwner { node, rtsp, tls, rtsps, is_trusted, dead }))
        };
        let owners = view.fleet.last_owners().into_iter().filter_map(owner).collect();
        if is_news(&mut self.said.owners, &owners) {
            out.push(Effect::Owners(owners));
        }
    }

    /// What MediaMTX here is to have open, and what it must not have.
    fn tell_server(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let warm = neighbours::wanted_warm(view, &of.health.probing.streams);
        if is_news(&mut self.said.warm, &warm) {
            out.push(Effect::KeepWarm(warm));
        }
        // Cameras of the inventory are let go of by whoever added them.
        let mut released = of.drain.released();
        released.retain(|stream| !of.cameras.manages(stream));
        let now = view.now.mono;
        let is_listed = view.server.looked.is_some() && released.iter().any(|stream| view.server.has_path(stream));
        if is_news(&mut self.said.released, &released) {
            self.said.released_at = Some(now);
            out.push(Effect::RemovePaths(released));
        } else if is_listed && is_due(&mut self.said.released_at, now, REMOVED_WITHIN) {
            out.push(Effect::CheckRemovedPaths);
        }
    }
}
