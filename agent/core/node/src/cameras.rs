//! Cameras that the fleet connects to: which of them this node pulls, and when it lets go of one.
//!
//! ```text
//!  inventory (edge) --names--+--> placement (crate leader) --> mine: pull
//!  takers: nodes in service -+                            \--> another's: pull on until that node delivers
//! ```
//! Every agent computes the same placement from the same inventory and the same nodes, and carries out its own part. A
//! camera moves **make before break**: its next owner pulls it beside the old one, which goes on until gossip shows the
//! next one delivering; from then on it claims the camera no longer, leads its workers over ([`camera_move`]), and lets go.
//!
//! Where two nodes do not agree (inventories that differ, gossip that is late), a camera may be pulled twice for a while,
//! never not at all: nobody lets go before another delivers. Which of the two is read is decided by their claims alike
//! everywhere, so nobody fights. A camera whose node does not know of it is taken in by one that does (`cameras/orphans.rs`).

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

/// A camera that delivers nothing for so long is said to be unreachable: two attempts of MediaMTX, 5 s apart.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(12);

/// The same where it is connected: some cameras send three pictures a minute.
const SENDS_NOTHING_AFTER: Duration = Duration::from_secs(30);

/// MediaMTX is compared again so often at most while it lacks a path: a look at it may be older than the last order.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Streams that one event names; more of them make more events.
const NAMED_IN_AN_EVENT: usize = 200;

/// `[cameras]` of the configuration, as far as it is decided here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CameraSettings {
    /// A node that comes takes cameras once it has been in service for so long; 5 s.
    pub settle: Duration,
    /// The next owner has delivered for so long when the old one lets go; 3 s.
    pub let_go_after: Duration,
}

/// What the inventory's edge says.
#[derive(Debug, Clone, PartialEq)]
pub enum InventoryNews {
    Taken(Arc<Inventory>),
    /// It is there, and wrong: how many errors, and the first.
    Refused {
        problems: u32,
        first: String,
    },
    /// It is not there, or cannot be asked for.
    Unavailable(String),
}

#[derive(Debug, Default)]
pub struct Cameras {
    inventory: Option<Arc<Inventory>>,
    problem: Option<String>,
    /// Paths in MediaMTX, as last compared; `None` before the first time.
    paths: Option<Arc<PullsReport>>,
    takers: Takers,
    /// Of the inventory that `placed` was made of.
    placer: Placer,
    placed: BTreeMap<StreamName, NodeId>,
    /// Of which inventory and which nodes `placed` was made.
    placed_of: Option<(String, BTreeSet<NodeId>)>,
    /// Cameras of ours that another node is to have, and since when it delivers them.
    elsewhere: BTreeMap<StreamName, Mono>,
    /// Cameras that are placed at a node that does not know of them, and that nobody delivers; since when.
    orphans: BTreeMap<StreamName, Mono>,
    crashed: Crashed,
    orders: Option<PullOrders>,
    /// Cameras pulled here that deliver nothing, and since when.
    silent: BTreeMap<StreamName, Mono>,
    /// Those that do so for long, with the reason as it was said last.
    unreachable: BTreeMap<StreamName, Option<CameraFault>>,
    asking: Asking,
    logins: Logins,
    checked: Option<Mono>,
    /// Cameras that change hands while this node stays in service.
    pub camera_move: Option<CameraMove>,
    pub recordings: RecordingUse,
    /// Something was seen since they were tended last.
    has_news: bool,
}

impl Cameras {
    /// Whether another node than `me` is to have it, and delivers it: then it is not claimed here, also where it is back with an
    /// old file of MediaMTX.
    pub(super) fn is_withdrawn(&self, stream: &StreamName, me: &NodeId, fleet: &Fleet) -> bool {
        let target = self.placed.get(stream).filter(|target| *target != me);
        target.and_then(|target| fleet.get(target)).is_some_and(|member| member.is_alive() && delivers(member, stream))
    }

    /// Cameras pulled here that another node is to have and delivers.
    pub(super) fn delivered_elsewhere(&self) -> impl Iterator<Item = &StreamName> {
        let is_here = |stream: &&StreamName| self.paths.as_ref().is_some_and(|paths| paths.ours.contains(*stream));
        self.elsewhere.keys().filter(is_here)
    }

    pub(super) fn is_placed_at(&self, stream: &StreamName, node: &NodeId) -> bool {
        self.placed.get(stream) == Some(node)
    }

    /// Cameras that `node`, this one, is to have, and that do not answer: they will be back, and want their place then.
    pub(super) fn awaited(&self, node: &NodeId) -> u32 {
        self.unreachable.keys().filter(|stream| self.is_placed_at(stream, node)).count() as u32
    }

    /// Whether this camera's path is ours to add and delete.
    pub(super) fn manages(&self, stream: &StreamName) -> bool {
        let ordered = |orders: &PullOrders| orders.tried().any(|tried| tried == stream);
        self.paths.as_ref().is_some_and(|paths| paths.ours.contains(stream))
            || self.orders.as_ref().is_some_and(ordered)
    }

    /// For gossip.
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

    /// The server, the others or the time are not as they were.
    pub(super) const fn look_again(&mut self) {
        self.has_news = true;
    }

    /// False then, until there is news.
    pub(super) const fn is_due(&mut self) -> bool {
        std::mem::replace(&mut self.has_news, false)
    }

    /// Whether one may be back at any moment.
    pub(super) fn awaits(&self, now: Mono) -> bool {
        self.asking.awaits(now)
    }

    pub(super) fn inventory_came(&mut self, news: InventoryNews, out: &mut Outbox) {
        self.look_again();
        match news {
            InventoryNews::Taken(inventory) => {
                let problems = &inventory.problems;
                let left_out = || format!("{} error(s), the first: {}", problems.errors().len(), problems.first());
                self.problem = (!problems.is_empty()).then(left_out);
                if self.inventory.as_ref().is_none_or(|known| known.hash != inventory.hash) {
                    let (hash, cameras) = (inventory.hash.clone(), inventory.cameras.len() as u32);
                    out.announce(EventKind::InventoryTaken { hash, cameras, wrong: inventory.wrong.iter().collect() });
                }
                self.inventory.iter().for_each(|before| self.logins.inventory_changes(before, &inventory));
                self.inventory = Some(inventory);
            }
            InventoryNews::Refused { problems, first } => {
                self.problem = Some(format!("it is not in force: {problems} error(s), the first: {first}"));
                out.announce(EventKind::InventoryRefused { problems, first });
            }
            InventoryNews::Unavailable(why) => {
                if is_news(&mut self.problem, &format!("it is not in force: {why}")) {
                    out.announce(EventKind::InventoryRefused { problems: 0, first: why });
                }
            }
        }
    }

    pub(super) fn paths_compared(&mut self, paths: PullsReport) {
        self.look_again();
        self.paths = Some(Arc::new(paths));
    }

    /// Decides what is pulled here, and says what became of it.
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

    /// Notes which of our cameras are delivered by the node that is to have them. One that was let go of stays noted for
    /// as long as it is in the last look at MediaMTX, which may be older than that: it is not claimed once more.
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
        // It may have a good entry on another node, which then takes it over like any other.
        let is_kept = |stream: &&StreamName| inventory.is_unread(stream) && is_here(stream, false);
        let pulled = inventory.cameras.values().filter(is_pulled).map(|listed| self.logins.in_force(listed));
        let (asked, pull): (Vec<_>, Vec<_>) = pulled.cloned().partition(|camera| self.asking.holds(&camera.name));
        PullOrders {
            pull,
            asked: asked.into_iter().map(|camera| camera.name.clone()).collect(),
            keep: paths.ours.iter().filter(is_kept).cloned().collect(),
        }
    }

    /// Whether a camera of ours that another node is to have may go from here now.
    fn may_release(
        &self,
        view: View<'_>,
        settings: CameraSettings,
        drain: &OwnDrain,
        stream: &StreamName,
        single_connection: bool,
    ) -> bool {
        // There is no inventory, or nobody takes cameras: nobody is to have it.
        let Some(target) = self.placed.get(stream) else { return false };
        // MediaMTX here would try its login for ever.
        let refuses = |member: &Member| {
            let why = member.peer.cameras.as_ref().and_then(|cameras| cameras.why.get(stream));
            let is_refused = why.is_some_and(|why| why.is_about_login()) && self.has_our_inventory(member);
            is_refused && self.unreachable.contains_key(stream)
        };
        // Its readers are told first.
        let may_go = drain.drain.as_ref().is_none_or(|drain| drain.phase() >= Phase::WorkerMigration);
        let goes_first =
            |member: &Member| may_go && (single_connection || refuses(member)) && self.would_pull(member, stream);
        // While its next owner is new, readers are on their way there.
        let has_delivered = |since: &Mono| view.now.mono.since(*since) >= settings.let_go_after;
        view.fleet.get(target).is_some_and(goes_first)
            || self.elsewhere.get(stream).is_some_and(has_delivered) && self.are_readers_gone(view, drain, stream)
    }

    /// Whether nobody who can be told reads it here any more.
    fn are_readers_gone(&self, view: View<'_>, drain: &OwnDrain, stream: &StreamName) -> bool {
        match (&drain.drain, &self.camera_move) {
            (Some(drain), _) => drain.is_released(stream),
            (None, Some(under_way)) if under_way.moving().any(|moving| moving == stream) => {
                under_way.is_released(stream)
            }
            // Nobody reads what is not there.
            (None, _) => view.server.looked.is_some() && !view.server.has_path(stream),
        }
    }

    /// Whether a live node that is to have a camera of ours connects to it, as far as can be told: by an inventory like ours,
    /// or since it says that it tries in vain.
    fn would_pull(&self, member: &Member, stream: &StreamName) -> bool {
        let tries = |report: &CamerasReport| report.unreachable.first.contains(stream);
        member.is_alive() && (self.has_our_inventory(member) || member.peer.cameras.as_ref().is_some_and(tries))
    }

    /// What is pulled here and was not before, by who had it.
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

    /// After a restart MediaMTX has none of our paths; a camera that is away is named.
    fn watch_pulls(&mut self, view: View<'_>, paths: &PullsReport, out: &mut Outbox) {
        let (Some(orders), Some(_)) = (&self.orders, view.server.looked) else { return };
        // MediaMTX calls a path available as soon as the camera has described it.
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
        // Its path may be on its way back from the agent, which has asked it.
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

/// Of all ingestion nodes that may be back in a moment.
fn fitness(view: View<'_>) -> BTreeMap<NodeId, Fitness> {
    let there = |member: &&Member| member.is_of(Role::Ingestion) && member.liveness != Liveness::Dead;
    let fitness = |member: &Member| {
        let has_inventory = member.peer.cameras.as_ref().is_some_and(|cameras| cameras.inventory.is_some());
        match &member.peer.load {
            _ if !member.is_alive() => Fitness::InDoubt,
            None => Fitness::InDoubt,
            Some(load) if load.state != NodeState::Active => Fitness::Out,
            // Its agent has just been started again, and MediaMTX beside it pulls on.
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
