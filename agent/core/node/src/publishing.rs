//! Publishes this node's state to gossip, the registry, load balancers, the resolver and disk.
//! State is published when it changes, and the load report about once per second.

mod balancer_states;
pub mod balancers;
mod neighbours;
mod projection;
pub mod ready_tracker;
mod record;
mod views;
mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use balancers::Balancers;
use mtxfleet_leader::{Member, OwnReport};
use mtxfleet_wire::{
    CamerasReport, DrainReport, Liveness, Mono, NodeState, Phase, PlanId, Role, StreamName,
    StreamReport,
};
use neighbours::Neighbours;
pub use neighbours::announce_liveness_changes;
use projection::Records;

use super::View;
use super::cameras::Cameras;
use super::drain::OwnDrain;
use super::effect::{BackendState, Effect, Pace, StreamOwner};
use super::health::Health;
use super::outbox::Outbox;
use super::sizing::Sizing;
use super::tracking::{is_due, update_if_changed};
use crate::saved::Saved;

/// The interval between gossiped load reports. It stays the same while MediaMTX is polled more
/// often, such as during a drain.
const LOAD_INTERVAL: Duration = Duration::from_millis(900);

/// The minimum time between two load reports when the number of clients changes. Such a change is
/// reported before the regular interval, because orchestrators scale on these counts.
const MIN_COUNTS_INTERVAL: Duration = Duration::from_millis(150);

/// If MediaMTX still lists a path this long after the agent removed it, the agent removes the path
/// again.
const REMOVED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Publishing {
    pub balancers: Balancers,
    pub neighbours: Neighbours,
    reported: Published,
}

/// The last published value of each item, used to publish only changes.
#[derive(Debug, Default)]
struct Published {
    tls: mtxfleet_wire::NodeTls,
    load_at: Option<Mono>,
    status: Option<(NodeState, bool, Option<String>)>,
    /// When a pending change in the client counts must be published.
    counts_at: Option<Mono>,
    counts: [Option<u32>; 3],
    streams: Option<Arc<[StreamReport]>>,
    drain: Option<Option<DrainReport>>,
    moves: Option<Option<DrainReport>>,
    plan: Option<Option<PlanId>>,
    state: Option<BackendState>,
    served_zones: BTreeSet<String>,
    /// The value of the fleet state's change counter when `served_zones` was last computed. The
    /// zones are recomputed only if the counter has changed.
    served_at: u64,
    records: Option<Records>,
    owners: Option<Vec<(StreamName, StreamOwner)>>,
    /// The value of the fleet state's change counter when `owners` was last computed. It is used to
    /// skip needless recomputation.
    owners_at: Option<u64>,
    /// The certificate fingerprint that MediaMTX trusted for ingestion nodes when `owners` was last
    /// computed. If it changes, `owners` is recomputed.
    trusts: String,
    warm: Option<Vec<StreamName>>,
    released: Option<Vec<StreamName>>,
    released_at: Option<Mono>,
    cameras: Option<CamerasReport>,
    saved: Option<Option<Saved>>,
    pace: Option<Pace>,
}

/// Whether another ingestion node is handing over its cameras. If so, this node must quickly detect
/// when the cameras arrive here, because their viewers are waiting.
fn cameras_may_come(view: View<'_>) -> bool {
    let hands_over = |member: &Member| {
        member
            .peer
            .drain
            .as_ref()
            .is_some_and(|drain| drain.phase <= Phase::WorkerMigration)
    };
    view.role() == Role::Ingestion
        && view
            .fleet
            .others_alive()
            .any(|member| member.has_role(Role::Ingestion) && hands_over(member))
}

/// The node's components that publishing and problem detection read.
#[derive(Debug, Clone, Copy)]
pub struct Parts<'a> {
    pub drain: &'a OwnDrain,
    pub cameras: &'a Cameras,
    pub rebalancing: &'a crate::rebalancing::Rebalancing,
    pub sizing: &'a Sizing,
    pub health: &'a Health,
}

impl Publishing {
    /// Returns when a postponed load report with changed client counts is due, if there is one.
    pub(super) const fn next_wake(&self) -> Option<Mono> {
        self.reported.counts_at
    }

    /// Publishes everything that has changed. Called at the end of each event, after this node's
    /// record has been refreshed.
    pub(super) fn publish(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        // Persist first, so that every decision is on disk before it takes effect.
        let saved = of.drain.saved();
        if update_if_changed(&mut self.reported.saved, &saved) {
            out.push_first(Effect::Persist(saved));
        }

        let moves = of.drain.drain.is_some() || of.cameras.camera_move.is_some();
        let is_fast =
            moves || of.cameras.expects_reconnect(view.now.mono) || cameras_may_come(view);
        let pace = if is_fast { Pace::Fast } else { Pace::Normal };
        if update_if_changed(&mut self.reported.pace, &pace) {
            out.push(Effect::SetPace(pace));
        }
        if let Some(state) = Balancers::backend_state(view, of.health, of.rebalancing.admission)
            && update_if_changed(&mut self.reported.state, &state)
        {
            out.push(Effect::BackendState(state));
        }
        if std::mem::replace(&mut self.reported.served_at, view.fleet.version())
            != view.fleet.version()
        {
            let serving = view.fleet.others_serving(view.role());
            let zones = zones::served(
                &view.settings.facts.zone,
                serving,
                view.settings.full_at,
                &self.reported.served_zones,
            );
            if zones != self.reported.served_zones {
                out.push(Effect::ServedZones(zones.clone()));
                self.reported.served_zones = zones;
            }
        }

        self.publish_gossip(view, of, out);
        self.publish_owners(view, out);
        self.publish_paths(view, of, out);
    }

    /// Publishes changed reports by gossip.
    fn publish_gossip(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let me = &view.fleet.me().peer;
        // Publish the node's TLS support before its streams. Otherwise a peer could learn of a
        // stream first and read it unencrypted.
        if let Some(facts) = me
            .facts
            .as_ref()
            .filter(|facts| facts.tls != self.reported.tls)
        {
            self.reported.tls.clone_from(&facts.tls);
            out.push(Effect::Publish(OwnReport::Facts(Box::new(facts.clone()))));
        }
        if update_if_changed(&mut self.reported.drain, &me.drain) {
            out.push(Effect::Publish(OwnReport::Drain(me.drain.clone())));
        }

        // Gossip the scaling plan that started this drain. If the orchestrator restarts and no
        // other node has taken over, it learns the plan from here. Otherwise it would cancel the
        // drain.
        let obeyed = of.sizing.plans.obeyed(view.role(), &of.sizing.election);
        let plan = obeyed.filter(|_| of.drain.is_by_plan());
        if self
            .reported
            .plan
            .replace(plan.map(|plan| plan.id))
            .flatten()
            != plan.map(|plan| plan.id)
        {
            out.push(Effect::Publish(OwnReport::Obeyed(plan.cloned())));
        }

        // Publish the load before the streams, so that a peer that sees a new reader already has
        // the new count.
        self.publish_load(view, of, out);
        if update_if_changed(&mut self.reported.moves, &me.moves) {
            out.push(Effect::Publish(OwnReport::Moves(me.moves.clone())));
        }

        let reported = self.reported.streams.replace(Arc::clone(&me.streams));
        if reported.is_none_or(|reported| !Arc::ptr_eq(&reported, &me.streams)) {
            out.push(Effect::Publish(OwnReport::Streams(Arc::clone(&me.streams))));
        }
        if let Some(cameras) = &me.cameras
            && update_if_changed(&mut self.reported.cameras, cameras)
        {
            out.push(Effect::Publish(OwnReport::Cameras(cameras.clone())));
        }
    }

    fn publish_load(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let now = view.now.mono;
        let reported = &mut self.reported;
        let Some(load) = &view.fleet.me().peer.load else {
            return;
        };

        // Changes that an orchestrator acts on are published immediately.
        let status = (load.state, load.protected, load.declines.clone());
        let since = reported.load_at.map(|reported| now.since(reported));
        let due = since.is_none_or(|since| since >= LOAD_INTERVAL)
            || reported.status.as_ref() != Some(&status);
        let counts_due = since.is_none_or(|since| since >= MIN_COUNTS_INTERVAL);
        reported.counts_at = reported
            .load_at
            .filter(|_| !due && !counts_due)
            .map(|reported| reported + MIN_COUNTS_INTERVAL);

        let counts = [load.cameras, load.workers, load.viewers];
        if reported.counts_at.is_some() || !due && counts == reported.counts {
            return;
        }

        reported.counts = counts;
        // A report sent early for changed counts does not reset the regular interval.
        if due {
            reported.load_at = Some(now);
            reported.status = Some(status);
            // The orchestrator reports dead nodes. So does the live node with the lowest ID, in
            // case there is no orchestrator.
            let reports_dead = of.sizing.is_orchestrator(now) || view.fleet.is_first_live_node();
            let projection = projection::make(view, &mut reported.records, reports_dead);
            out.push(Effect::Project(Box::new(projection)));
        }
        out.push(Effect::Publish(OwnReport::Load(load.clone())));
    }

    fn publish_owners(&mut self, view: View<'_>, out: &mut Outbox) {
        // Which node owns a stream changes only through gossip, so most events need no
        // recomputation.
        let version = view.fleet.version();
        let trusts = &view.server.own_file.trusts;
        if self.reported.owners_at.replace(version) == Some(version)
            && self.reported.trusts == *trusts
        {
            return;
        }

        self.reported.trusts.clone_from(trusts);
        let owner = |(stream, Member { peer, liveness, .. }): (&StreamName, &Member)| {
            let facts = peer.facts.as_ref()?;
            // Without `cluster.tls`, a TLS-only node announces its RTSPS endpoint only for the
            // balancers. Ignore that endpoint here, so that MediaMTX still pulls from the node's
            // `rtsp` address directly.
            let rtsps = facts
                .tls
                .rtsps
                .clone()
                .filter(|_| facts.tls.agent.is_some());
            let node = peer.node.clone();
            let rtsp = facts.rtsp.clone();
            let tls = peer.load.as_ref().is_some_and(|load| load.rtsp_tls);
            let is_trusted = rtsps
                .as_ref()
                .is_some_and(|rtsps| rtsps.fingerprint == *trusts);
            let dead = *liveness == Liveness::Dead;

            Some((
                stream.clone(),
                StreamOwner {
                    node,
                    rtsp,
                    tls,
                    rtsps,
                    is_trusted,
                    dead,
                },
            ))
        };

        let owners = view
            .fleet
            .last_owners()
            .into_iter()
            .filter_map(owner)
            .collect();
        if update_if_changed(&mut self.reported.owners, &owners) {
            out.push(Effect::Owners(owners));
        }
    }

    /// Publishes which streams the local MediaMTX must keep open even without readers, and which
    /// paths it must remove.
    fn publish_paths(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let warm = neighbours::wanted_warm(view, &of.health.probing.streams);
        if update_if_changed(&mut self.reported.warm, &warm) {
            out.push(Effect::KeepWarm(warm));
        }

        // Paths from the inventory are removed by the `cameras` module instead.
        let mut released = of.drain.released();
        released.retain(|stream| !of.cameras.manages(stream));
        let now = view.now.mono;
        let is_listed = view.server.sampled_at.is_some()
            && released.iter().any(|stream| view.server.has_path(stream));
        if update_if_changed(&mut self.reported.released, &released) {
            self.reported.released_at = Some(now);
            out.push(Effect::RemovePaths(released));
        } else if is_listed && is_due(&mut self.reported.released_at, now, REMOVED_WITHIN) {
            out.push(Effect::CheckRemovedPaths);
        }
    }
}
