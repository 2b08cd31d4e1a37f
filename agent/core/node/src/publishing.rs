//! Publishes this node's state to gossip, the registry, load balancers, the resolver and disk. State is published when
//! it changes, and the load report about once per second.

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

/// The interval between load reports. It also applies while MediaMTX is sampled more often.
const LOAD_EVERY: Duration = Duration::from_millis(900);

/// The minimum delay before a changed client count is reported. Counts are reported early because orchestrators scale
/// on them.
const COUNTS_EVERY: Duration = Duration::from_millis(150);

/// A removed path that MediaMTX still lists after this long is removed again.
const REMOVED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Publishing {
    pub balancers: Balancers,
    pub neighbours: Neighbours,
    said: Said,
}

/// The last published value of each item, used to publish only changes.
#[derive(Debug, Default)]
struct Said {
    tls: mtxfleet_wire::NodeTls,
    load_at: Option<Mono>,
    standing: Option<(NodeState, bool, Option<String>)>,
    /// When a pending change in the client counts must be published.
    counts_at: Option<Mono>,
    counts: [Option<u32>; 3],
    streams: Option<Arc<[StreamReport]>>,
    drain: Option<Option<DrainReport>>,
    moves: Option<Option<DrainReport>>,
    plan: Option<Option<PlanId>>,
    word: Option<BalancerWord>,
    served_zones: BTreeSet<String>,
    /// The fleet version that `served_zones` was computed from.
    served_at: u64,
    records: Option<Records>,
    owners: Option<Vec<(StreamName, StreamOwner)>>,
    /// The fleet version that `owners` was computed from.
    owners_at: Option<u64>,
    /// The certificate fingerprint that MediaMTX trusted when `owners` was computed.
    trusts: String,
    warm: Option<Vec<StreamName>>,
    released: Option<Vec<StreamName>>,
    released_at: Option<Mono>,
    cameras: Option<CamerasReport>,
    saved: Option<Option<Saved>>,
    pace: Option<Pace>,
}

/// Whether another ingestion node is handing over its cameras. Their arrival here must be detected quickly, because
/// their viewers are waiting.
fn cameras_may_come(view: View<'_>) -> bool {
    let hands_over =
        |member: &Member| member.peer.drain.as_ref().is_some_and(|drain| drain.phase <= Phase::WorkerMigration);
    view.role() == Role::Ingestion
        && view.fleet.others_alive().any(|member| member.is_of(Role::Ingestion) && hands_over(member))
}

/// The node's components that publishing and problem detection read.
#[derive(Debug, Clone, Copy)]
pub struct Parts<'a> {
    pub drain: &'a OwnDrain,
    pub cameras: &'a Cameras,
    pub sizing: &'a Sizing,
    pub health: &'a Health,
}

impl Publishing {
    /// When a delayed report is due, if there is one.
    pub(super) const fn wake(&self) -> Option<Mono> {
        self.said.counts_at
    }

    /// Publishes everything that has changed. Called at the end of each event, after this node's record has been
    /// refreshed.
    pub(super) fn tell(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        // Persist first, so that every decision is on disk before it takes effect.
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

    /// Publishes changed reports by gossip.
    fn tell_members(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let me = &view.fleet.me().peer;
        // Publish TLS support first, so that a peer never learns of a stream and reads it unencrypted.
        if let Some(facts) = me.facts.as_ref().filter(|facts| facts.tls != self.said.tls) {
            self.said.tls.clone_from(&facts.tls);
            out.push(Effect::Publish(OwnReport::Facts(Box::new(facts.clone()))));
        }
        if is_news(&mut self.said.drain, &me.drain) {
            out.push(Effect::Publish(OwnReport::Drain(me.drain.clone())));
        }
        // Gossip the plan that started this drain. Otherwise an orchestrator that restarted without a successor would
        // not know the plan, and would cancel the drain.
        let obeyed = of.sizing.plans.obeyed(view.role(), &of.sizing.election);
        let plan = obeyed.filter(|_| of.drain.is_by_plan());
        if self.said.plan.replace(plan.map(|plan| plan.id)).flatten() != plan.map(|plan| plan.id) {
            out.push(Effect::Publish(OwnReport::Obeyed(plan.cloned())));
        }
        // Publish the load before the streams, so that a peer that sees a new reader already has the new count.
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
        // Changes that an orchestrator acts on are published immediately.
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
        // A report sent early for changed counts does not reset the regular interval.
        if due {
            (said.load_at, said.standing) = (Some(now), Some(standing));
            // The orchestrator reports dead nodes. So does the live node with the lowest ID, in case there is no
            // orchestrator.
            let speaks = of.sizing.acts(now) || view.fleet.speaks_for_the_dead();
            let projection = projection::make(view, &mut said.records, speaks);
            out.push(Effect::Project(Box::new(projection)));
        }
        out.push(Effect::Publish(OwnReport::Load(load.clone())));
    }

    fn tell_resolver(&mut self, view: View<'_>, out: &mut Outbox) {
        // Ownership changes only through gossip, so most events need no recomputation.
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

    /// Publishes which streams the local MediaMTX must keep open and which paths it must remove.
    fn tell_server(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let warm = neighbours::wanted_warm(view, &of.health.probing.streams);
        if is_news(&mut self.said.warm, &warm) {
            out.push(Effect::KeepWarm(warm));
        }
        // Paths from the inventory are removed by the `cameras` module instead.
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
