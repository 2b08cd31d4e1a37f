//! Decides which cameras from the inventory this node pulls, and when it releases one.
//!
//! ```text
//!  inventory (file) --names--+--> placement (crate leader) --> this node: pull
//!  eligible nodes -----------+                            \--> another node: keep pulling until that node delivers
//! ```
//! Every agent computes the same placement from the same inventory and nodes, and applies its own share. A camera moves
//! **make before break**. The next owner starts pulling while the old owner continues. Once gossip shows the next owner
//! delivering, the old owner withdraws its claim, migrates its workers ([`camera_move`]) and releases the camera.
//!
//! If two nodes disagree, because their inventories differ or gossip is late, a camera may be pulled twice for a while.
//! It is never left without an owner, because no node releases a camera before another delivers it. All nodes use the
//! claims to choose the same one of the two owners. If a camera is placed on a node that does not know it, another node
//! adopts it (`cameras/orphans.rs`).

mod asking;
mod camera_move;
mod crashed;
mod logins;
mod orphans;
mod own_pictures;
pub(super) mod readers;
mod recordings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_drain::CameraMove;
use mtxfleet_leader::placement::Placer;
use mtxfleet_leader::takers::{Fitness, Takers};
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{
    CameraFault, CamerasReport, EventKind, Liveness, Mono, Named, NodeId, NodeState, Phase, Role, StreamName,
};

use super::View;
use super::drain::OwnDrain;
use super::effect::{Effect, PullOrders};
use super::event::PullsReport;
use super::memory::{is_due, is_news, since_when};
use super::outbox::Outbox;
use crate::inventory::{Camera, Inventory};
use asking::Asking;
use crashed::Crashed;
use logins::Logins;
use recordings::RecordingUse;

/// A camera that delivers nothing for this long is reported as unreachable. This covers two connection attempts by
/// MediaMTX, 5 s apart.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(12);

/// A connected camera that sends no data for this long is reported as unreachable. Some cameras send only three frames
/// per minute.
const SENDS_NOTHING_AFTER: Duration = Duration::from_secs(30);

/// The minimum interval between path comparisons while MediaMTX lacks a path. The latest sample may predate the command
/// that added the path.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The maximum number of streams in one event. Longer lists are split across several events.
const NAMED_IN_AN_EVENT: usize = 200;

/// The `[cameras]` configuration keys that this module uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CameraSettings {
    /// How long a new node must be in service before it takes cameras. The default is 5 s.
    pub settle: Duration,
    /// How long the next owner must deliver a camera before the old owner releases it. The default is 3 s.
    pub let_go_after: Duration,
}

/// The result of loading the camera inventory.
#[derive(Debug, Clone, PartialEq)]
pub enum InventoryNews {
    Taken(Arc<Inventory>),
    /// The inventory is invalid. Holds the number of errors and the first error.
    Refused {
        problems: u32,
        first: String,
    },
    /// The inventory is missing or cannot be fetched.
    Unavailable(String),
}

#[derive(Debug, Default)]
pub struct Cameras {
    inventory: Option<Arc<Inventory>>,
    problem: Option<String>,
    /// MediaMTX's paths at the last comparison. `None` before the first comparison.
    paths: Option<Arc<PullsReport>>,
    takers: Takers,
    /// The placer for the inventory that `placed` was computed from.
    placer: Placer,
    placed: BTreeMap<StreamName, NodeId>,
    /// The inventory hash and the nodes that `placed` was computed from.
    placed_of: Option<(String, BTreeSet<NodeId>)>,
    /// Cameras pulled here that are placed on another node, with the time at which that node began to deliver each.
    elsewhere: BTreeMap<StreamName, Mono>,
    /// Cameras that no node delivers because their assigned node does not know them, with the time at which that began.
    orphans: BTreeMap<StreamName, Mono>,
    crashed: Crashed,
    orders: Option<PullOrders>,
    /// Cameras pulled here that deliver nothing, with the time at which each stopped.
    silent: BTreeMap<StreamName, Mono>,
    /// Cameras that are reported as unreachable, with the last reported reason.
    unreachable: BTreeMap<StreamName, Option<CameraFault>>,
    asking: Asking,
    logins: Logins,
    checked: Option<Mono>,
    /// The handover in progress, if cameras are moving to other nodes while this node stays in service.
    pub camera_move: Option<CameraMove>,
    pub recordings: RecordingUse,
    /// Whether any input has changed since the last call to `reconcile`.
    has_news: bool,
}

impl Cameras {
    /// Whether the camera is placed on a node other than `me` and that node delivers it. This node then does not claim
    /// the camera, even if an old MediaMTX configuration file has brought the path back.
    pub(super) fn is_withdrawn(&self, stream: &StreamName, me: &NodeId, fleet: &Fleet) -> bool {
        let target = self.placed.get(stream).filter(|target| *target != me);
        target.and_then(|target| fleet.get(target)).is_some_and(|member| member.is_alive() && delivers(member, stream))
    }

    /// Returns the cameras pulled here that their next owner already delivers.
    pub(super) fn delivered_elsewhere(&self) -> impl Iterator<Item = &StreamName> {
        let is_here = |stream: &&StreamName| self.paths.as_ref().is_some_and(|paths| paths.ours.contains(*stream));
        self.elsewhere.keys().filter(is_here)
    }

    pub(super) fn is_placed_at(&self, stream: &StreamName, node: &NodeId) -> bool {
        self.placed.get(stream) == Some(node)
    }

    /// Counts the unreachable cameras that are placed on `node`. They count as load, because they need capacity when
    /// they return.
    pub(super) fn awaited(&self, node: &NodeId) -> u32 {
        self.unreachable.keys().filter(|stream| self.is_placed_at(stream, node)).count() as u32
    }

    /// Whether the agent manages this camera's path in MediaMTX, as opposed to the operator.
    pub(super) fn manages(&self, stream: &StreamName) -> bool {
        let ordered = |orders: &PullOrders| orders.tried().any(|tried| tried == stream);
        self.paths.as_ref().is_some_and(|paths| paths.ours.contains(stream))
            || self.orders.as_ref().is_some_and(ordered)
    }

    /// Builds the camera report for gossip.
    pub fn report(&self) -> CamerasReport {
        let none = PullsReport::default();
        let paths = self.paths.as_deref().unwrap_or(&none);
        let unreachable: Named = self.unreachable.keys().collect();
        let (old_logins, refused_logins) = self.told_of_logins();
        let pulled = |orders: &PullOrders| orders.pull.len() + orders.keep.len() + orders.asked.len();
        let why = |stream: &StreamName| Some((stream.clone(), (*self.unreachable.get(stream)?)?));
        CamerasReport {
            inventory: self.inventory.as_ref().map(|inventory| inventory.hash.clone()),
            listed: self.inventory.as_ref().map_or(0, |inventory| inventory.cameras.len() as u32),
            pulled: self.orders.as_ref().map_or(paths.ours.len(), pulled) as u32,
            why: unreachable.first.iter().filter_map(why).collect(),
            unreachable,
            in_the_way: paths.in_the_way.iter().collect(),
            refused: paths.refused.keys().collect(),
            wrong: self.inventory.iter().flat_map(|inventory| &inventory.wrong).collect(),
            old_logins,
            refused_logins,
            problem: self.problem.clone(),
        }
    }

    /// Records that MediaMTX, the peers or the time have changed, so that `reconcile` must run again.
    pub(super) const fn look_again(&mut self) {
        self.has_news = true;
    }

    /// Returns whether `reconcile` must run, and clears the flag.
    pub(super) const fn is_due(&mut self) -> bool {
        std::mem::replace(&mut self.has_news, false)
    }

    /// Whether a camera that has just disconnected may return at any moment.
    pub(super) fn awaits(&self, now: Mono) -> bool {
        self.asking.awaits(now)
    }

    pub(super) fn inventory_came(&mut self, news: InventoryNews, out: &mut Outbox) {
        self.look_again();
        match news {
            InventoryNews::Taken(inventory) => {
                let problems = &inventory.problems;
                let left_out = || format!("{} error(s), starting with: {}", problems.errors().len(), problems.first());
                self.problem = (!problems.is_empty()).then(left_out);
                if self.inventory.as_ref().is_none_or(|known| known.hash != inventory.hash) {
                    let (hash, cameras) = (inventory.hash.clone(), inventory.cameras.len() as u32);
                    out.announce(EventKind::InventoryTaken { hash, cameras, wrong: inventory.wrong.iter().collect() });
                }
                self.inventory.iter().for_each(|before| self.logins.inventory_changes(before, &inventory));
                self.inventory = Some(inventory);
            }
            InventoryNews::Refused { problems, first } => {
                self.problem = Some(format!("the inventory was not applied because of {problems} error(s), starting with: {first}"));
                out.announce(EventKind::InventoryRefused { problems, first });
            }
            InventoryNews::Unavailable(why) => {
                if is_news(&mut self.problem, &format!("the inventory was not applied: {why}")) {
                    out.announce(EventKind::InventoryRefused { problems: 0, first: why });
                }
            }
        }
    }

    pub(super) fn paths_compared(&mut self, paths: PullsReport) {
        self.look_again();
        self.paths = Some(Arc::new(paths));
    }

    /// Decides which cameras this node pulls, updates MediaMTX and announces the changes.
    pub(super) fn tend(&mut self, view: View<'_>, drain: &OwnDrain, out: &mut Outbox) {
        let Some(settings) = view.settings.cameras else { return };
        self.place(view, settings);
        self.look_for_orphans(view);
        self.look_for_crashed(view, out);
        let Some(paths) = self.paths.clone() else { return };
        self.look_elsewhere(view, &paths);
        self.lead_readers_over(view, out);
        self.look_for_silent(view, &paths);
        let mut orders = self.pull_orders(view, settings, drain, &paths);
        self.ask_first(view, &mut orders, &paths);
        if self.orders.as_ref() != Some(&orders) {
            self.say_taken(view, &orders, &paths, out);
            self.orders = Some(orders.clone());
            self.checked = Some(view.now.mono);
            out.push(Effect::Pull(orders));
        }
        self.watch_pulls(view, &paths, out);
        self.ask_due(view, &paths, out);
    }

    fn place(&mut self, view: View<'_>, settings: CameraSettings) {
        let takers = self.takers.look(view.now.mono, settings.settle, &fitness(view)).clone();
        let Some(inventory) = &self.inventory else { return };
        let of = (inventory.hash.clone(), takers);
        if self.placed_of.as_ref() != Some(&of) {
            let known = self.placed_of.as_ref().is_some_and(|(hash, _)| *hash == of.0);
            if !known {
                self.placer = Placer::new(inventory.names());
            }
            self.placed = self.placer.place(&of.1);
            self.placed_of = Some(of);
        }
    }

    /// Records which local cameras their next owner already delivers. A released camera stays in the list while the
    /// latest MediaMTX sample still shows it. That sample may predate the release and must not cause a new claim.
    fn look_elsewhere(&mut self, view: View<'_>, paths: &PullsReport) {
        let before = std::mem::take(&mut self.elsewhere);
        let released = before.keys().filter(|stream| !paths.ours.contains(*stream) && view.server.has_path(stream));
        let is_delivered = |stream: &&StreamName| self.is_withdrawn(stream, &view.settings.id, view.fleet);
        let delivered = paths.ours.iter().chain(released).filter(is_delivered);
        self.elsewhere = since_when(&before, view.now.mono, delivered.cloned());
    }

    fn pull_orders(
        &self,
        view: View<'_>,
        settings: CameraSettings,
        drain: &OwnDrain,
        paths: &PullsReport,
    ) -> PullOrders {
        if view.state == NodeState::Offline {
            return PullOrders::default();
        }
        let released: BTreeSet<StreamName> = drain.released().into_iter().collect();
        let Some(inventory) = &self.inventory else {
            return PullOrders { keep: &paths.ours - &released, ..PullOrders::default() };
        };
        let is_here = |stream: &StreamName, single_connection: bool| match self.placed.get(stream) {
            Some(target) if *target == view.settings.id => true,
            _ if self.takes_in(view, stream) => true,
            _ if !single_connection && self.takes_from_crashed(view, stream) => true,
            _ if !paths.ours.contains(stream) || released.contains(stream) => false,
            _ => !self.may_release(view, settings, drain, stream, single_connection),
        };
        let is_pulled = |camera: &&Arc<Camera>| is_here(&camera.name, camera.single_connection);
        // Another node may have a valid entry for this camera, and then takes it over in the usual way.
        let is_kept = |stream: &&StreamName| inventory.is_unread(stream) && is_here(stream, false);
        let pulled = inventory.cameras.values().filter(is_pulled).map(|listed| self.logins.in_force(listed));
        let (asked, pull): (Vec<_>, Vec<_>) = pulled.cloned().partition(|camera| self.asking.holds(&camera.name));
        PullOrders {
            pull,
            asked: asked.into_iter().map(|camera| camera.name.clone()).collect(),
            keep: paths.ours.iter().filter(is_kept).cloned().collect(),
        }
    }

    /// Whether this node may now release a camera that is placed on another node.
    fn may_release(
        &self,
        view: View<'_>,
        settings: CameraSettings,
        drain: &OwnDrain,
        stream: &StreamName,
        single_connection: bool,
    ) -> bool {
        // The camera has no next owner, because there is no inventory or no eligible node.
        let Some(target) = self.placed.get(stream) else { return false };
        // If the camera rejects the next owner's credentials and delivers nothing here, release it. Otherwise the local
        // MediaMTX would retry its credentials forever.
        let refuses = |member: &Member| {
            let why = member.peer.cameras.as_ref().and_then(|cameras| cameras.why.get(stream));
            let is_refused = why.is_some_and(|why| why.is_about_login()) && self.has_our_inventory(member);
            is_refused && self.unreachable.contains_key(stream)
        };
        // During a drain, the camera's readers must be notified first.
        let may_go = drain.drain.as_ref().is_none_or(|drain| drain.phase() >= Phase::WorkerMigration);
        let goes_first =
            |member: &Member| may_go && (single_connection || refuses(member)) && self.would_pull(member, stream);
        // Readers need some time to reach a next owner that has only just started to deliver.
        let has_delivered = |since: &Mono| view.now.mono.since(*since) >= settings.let_go_after;
        view.fleet.get(target).is_some_and(goes_first)
            || self.elsewhere.get(stream).is_some_and(has_delivered) && self.are_readers_gone(view, drain, stream)
    }

    /// Whether all readers that can be migrated have stopped reading this stream here.
    fn are_readers_gone(&self, view: View<'_>, drain: &OwnDrain, stream: &StreamName) -> bool {
        match (&drain.drain, &self.camera_move) {
            (Some(drain), _) => drain.is_released(stream),
            (None, Some(under_way)) if under_way.moving().any(|moving| moving == stream) => {
                under_way.is_released(stream)
            }
            // A path that does not exist has no readers.
            (None, _) => view.server.looked.is_some() && !view.server.has_path(stream),
        }
    }

    /// Whether `member` is alive and will try to pull this camera. That is assumed if it has the same inventory as this
    /// node, or reports the camera as unreachable.
    fn would_pull(&self, member: &Member, stream: &StreamName) -> bool {
        let tries = |report: &CamerasReport| report.unreachable.first.contains(stream);
        member.is_alive() && (self.has_our_inventory(member) || member.peer.cameras.as_ref().is_some_and(tries))
    }

    /// Announces the cameras that this node has started to pull, grouped by their previous owner.
    fn say_taken(&self, view: View<'_>, orders: &PullOrders, paths: &PullsReport, out: &mut Outbox) {
        let before: BTreeSet<StreamName> = match &self.orders {
            Some(orders) => orders.tried().chain(&orders.keep).cloned().collect(),
            None => paths.ours.clone(),
        };
        let mut taken: BTreeMap<Option<NodeId>, Vec<StreamName>> = BTreeMap::new();
        for stream in orders.tried().filter(|stream| !before.contains(*stream)) {
            let had_it = |member: &&Member| member.peer.streams.iter().any(|s| s.owned && s.name == *stream);
            let from = view.fleet.others().find(had_it).map(|member| member.peer.node.clone());
            taken.entry(from).or_default().push(stream.clone());
        }
        for (from, streams) in taken {
            for streams in streams.chunks(NAMED_IN_AN_EVENT) {
                out.announce(EventKind::CamerasTaken { streams: streams.to_vec(), from: from.clone() });
            }
        }
    }

    /// Detects paths that MediaMTX lost in a restart, and announces cameras that become unreachable or reachable.
    fn watch_pulls(&mut self, view: View<'_>, paths: &PullsReport, out: &mut Outbox) {
        let (Some(orders), Some(_)) = (&self.orders, view.server.looked) else { return };
        // MediaMTX marks a path as available once the camera answers DESCRIBE, so also check for received bytes.
        let is_available = |stream: &StreamName| {
            view.server.path(stream.as_str()).is_some_and(|path| path.available && path.inbound_bytes > 0)
        };
        let is_connected = |stream: &StreamName| view.server.path(stream.as_str()).is_some_and(|path| path.available);
        let pulled = || orders.pull.iter().map(|camera| &camera.name).filter(|stream| paths.ours.contains(*stream));
        let lacks = pulled().any(|stream| !view.server.has_path(stream));
        if lacks && is_due(&mut self.checked, view.now.mono, CHECK_EVERY) {
            out.push(Effect::CheckPulls);
        }
        let away = |stream: &&StreamName| !is_available(stream);
        // The path may be missing only because the agent has just probed the camera and is adding it back.
        let is_known = |stream: &&StreamName| paths.ours.contains(*stream) || self.silent.contains_key(*stream);
        let pulled = orders.pull.iter().map(|camera| &camera.name).filter(away).filter(is_known);
        self.silent = since_when(&self.silent, view.now.mono, pulled.chain(orders.asked.iter().filter(away)).cloned());
        let over = |(stream, since): (&StreamName, &Mono)| {
            let longest = if is_connected(stream) { SENDS_NOTHING_AFTER } else { UNREACHABLE_AFTER };
            let is_over = view.now.mono.since(*since) >= longest;
            let said = || self.unreachable.get(stream).copied().flatten();
            let asked = self.asking.why(view.now.mono, stream).or_else(said);
            let why = asked.or_else(|| is_connected(stream).then_some(CameraFault::SendsNothing));
            is_over.then(|| (stream.clone(), why))
        };
        let unreachable: BTreeMap<StreamName, Option<CameraFault>> = self.silent.iter().filter_map(over).collect();
        let is_unsaid = |(stream, why): &(&StreamName, &Option<CameraFault>)| {
            self.unreachable.get(*stream).is_none_or(|said| why.is_some() && said != *why)
        };
        let came: Vec<(&StreamName, &Option<CameraFault>)> = unreachable.iter().filter(is_unsaid).collect();
        for streams in came.chunks(NAMED_IN_AN_EVENT) {
            let why = streams.iter().filter_map(|(stream, why)| Some(((*stream).clone(), (**why)?)));
            let names = streams.iter().map(|(stream, _)| (*stream).clone());
            out.announce(EventKind::CamerasUnreachable { streams: names.collect(), why: why.collect() });
        }
        let is_back = |stream: &&StreamName| !unreachable.contains_key(*stream) && is_available(stream);
        let went: Vec<StreamName> = self.unreachable.keys().filter(is_back).cloned().collect();
        self.unreachable = unreachable;
        for streams in went.chunks(NAMED_IN_AN_EVENT) {
            out.announce(EventKind::CamerasReachable { streams: streams.to_vec() });
        }
    }
}

/// Rates every ingestion node that is not dead on whether it can take cameras.
fn fitness(view: View<'_>) -> BTreeMap<NodeId, Fitness> {
    let there = |member: &&Member| member.is_of(Role::Ingestion) && member.liveness != Liveness::Dead;
    let fitness = |member: &Member| {
        let has_inventory = member.peer.cameras.as_ref().is_some_and(|cameras| cameras.inventory.is_some());
        match &member.peer.load {
            _ if !member.is_alive() => Fitness::InDoubt,
            None => Fitness::InDoubt,
            Some(load) if load.state != NodeState::Active => Fitness::Out,
            // The node's agent has just restarted, and its MediaMTX is still pulling.
            Some(_) if !has_inventory => Fitness::InDoubt,
            Some(load) if load.is_well() => Fitness::Fit,
            Some(_) => Fitness::InDoubt,
        }
    };
    view.fleet.everyone().filter(there).map(|member| (member.peer.node.clone(), fitness(member))).collect()
}

fn delivers(member: &Member, stream: &StreamName) -> bool {
    member.peer.streams.iter().any(|report| report.name == *stream && report.is_delivered())
}

#[cfg(test)]
mod tests;
