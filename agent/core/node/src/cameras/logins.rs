//! Logins at cameras: a recorder locks its users out after a few wrong passwords, and has many cameras behind one login.
//!
//! - A login that has changed is used from the next connection on. What delivers is left alone.
//! - One that nobody is known to have seen working is tried by this agent before MediaMTX has it (`asking`), with one camera of all
//!   behind it, and in the whole fleet by one node first.
//! - Where the new one is refused, the one before is tried once more.
//! - A recorder may refuse one channel alone, which this user may not see. So a second one is asked at once, but for a device that has
//!   refused another login before.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{CameraFault, Mono, Named, NodeState, StreamName, StreamReport};

use super::asking::{AGAIN_AFTER, AT_ONCE, CameraState};
use super::{Cameras, View};
use crate::effect::{Effect, PullOrders};
use crate::event::PullsReport;
use crate::inventory::{Camera, Inventory};
use crate::outbox::Outbox;

/// The node that tries a login first, and gossip, take no longer.
const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// Devices count the wrong logins of so long.
const COUNTED_FOR: Duration = Duration::from_secs(30 * 60);

/// So many refused logins are told to the others.
const TOLD: usize = 32;

/// What cameras' logins have shown so far.
#[derive(Debug, Default)]
pub(super) struct Logins {
    /// Cameras pulled here that delivered at the last look.
    delivered: BTreeSet<StreamName>,
    /// What each was pulled with when it delivered last.
    proven: BTreeMap<StreamName, Arc<Camera>>,
    /// Cameras whose newer login was refused, by the hash of their entry, and from when on it may be tried again.
    refused: BTreeMap<StreamName, (String, Mono)>,
    /// Logins that were refused here within [`AGAIN_AFTER`].
    lately: BTreeMap<String, Mono>,
    /// Devices that have refused one, since when.
    have_refused: BTreeMap<(Option<String>, u16), Mono>,
    /// MediaMTX was away at the last look: cameras that do not deliver at the next one have not hung up.
    is_blind: bool,
}

impl Logins {
    /// What a camera is to be pulled with.
    pub(super) fn in_force<'a>(&'a self, listed: &'a Arc<Camera>) -> &'a Arc<Camera> {
        let is_refused = || self.refused.get(&listed.name).is_some_and(|(hash, _)| *hash == listed.hash);
        let holds = |proven: &&Arc<Camera>| {
            (self.delivered.contains(&listed.name) || is_refused()) && proven.differs_in_login_alone(listed)
        };
        self.proven.get(&listed.name).filter(holds).unwrap_or(listed)
    }

    /// Whether `other` is to be pulled with the same login as `camera`.
    fn are_alike(&self, inventory: &Inventory, camera: &Camera, other: &StreamName) -> bool {
        inventory.cameras.get(other).is_some_and(|other| self.in_force(other).logs_in_like(camera))
    }

    /// `pulled` are the cameras that MediaMTX has here, and whether they deliver.
    fn look<'a>(&mut self, inventory: &Inventory, pulled: impl Iterator<Item = (&'a Arc<Camera>, bool)>) {
        self.delivered.clear();
        let mut here = BTreeSet::new();
        for (camera, delivers) in pulled {
            here.insert(&camera.name);
            if delivers {
                self.delivered.insert(camera.name.clone());
                self.proven.insert(camera.name.clone(), Arc::clone(camera));
            }
        }
        self.proven.retain(|stream, _| inventory.cameras.contains_key(stream) || inventory.is_unread(stream));
        self.refused.retain(|stream, _| here.contains(stream));
    }

    /// Whether this camera delivered with this login when it last did.
    fn has_worked(&self, camera: &Camera) -> bool {
        self.proven.get(&camera.name).is_some_and(|proven| proven.login == camera.login)
    }

    fn has_changed(&self, camera: &Camera) -> bool {
        self.proven.get(&camera.name).is_some_and(|proven| proven.differs_in_login_alone(camera))
    }

    /// Whatever the inventory said until now may have worked, at whichever node.
    pub(super) fn inventory_changes(&mut self, before: &Inventory, now: &Inventory) {
        for camera in before.cameras.values() {
            if now.cameras.get(&camera.name).is_some_and(|listed| camera.differs_in_login_alone(listed)) {
                self.proven.entry(camera.name.clone()).or_insert_with(|| Arc::clone(camera));
            }
        }
    }

    /// The device refuses this login, or this camera where there is none. From when on the camera may be tried with its other one, where
    /// it has one and does not deliver.
    fn refuse(&mut self, now: Mono, listed: &Camera, login: Option<&String>, pause: Duration) -> Option<Mono> {
        let proven = self.proven.get(&listed.name).filter(|proven| proven.differs_in_login_alone(listed))?;
        let (is_new, is_old) = (listed.login.as_ref() == login, proven.login.as_ref() == login);
        if is_new {
            self.refused.insert(listed.name.clone(), (listed.hash.clone(), now + pause));
        }
        if self.delivered.contains(&listed.name) || !is_new && !is_old {
            return None;
        }
        if is_new {
            return Some(now);
        }
        self.proven.remove(&listed.name);
        Some(self.refused.remove(&listed.name).map_or(now, |(_, from)| now.max(from)))
    }
}

impl Cameras {
    pub(crate) fn camera_asked(&mut self, now: Mono, stream: &StreamName, hash: &str, answer: Result<(), CameraFault>) {
        self.look_again();
        let Some(inventory) = self.inventory.clone() else { return };
        let Some(listed) = inventory.cameras.get(stream) else { return };
        let camera = Arc::clone(self.logins.in_force(listed));
        let with_refused = !self.has_worked(&inventory, &camera) || self.asking.is_refused(stream);
        let alike = |other: &&Arc<Camera>| other.name != *stream && self.logins.in_force(other).logs_in_like(&camera);
        let others: Vec<&Arc<Camera>> = inventory.cameras.values().filter(alike).collect();
        let was_forbidden = self.asking.is_forbidden(stream);
        let is_let_in = |other: &&Arc<Camera>| {
            // It may be away with its recorder for a moment.
            let worked = || was_forbidden && self.logins.has_worked(other) && !self.asking.is_refused(&other.name);
            // With a login of before others may deliver for long after it has changed.
            let delivers = || other.logs_in_like(&camera) && (self.logins.delivered.contains(&other.name) || worked());
            self.asking.was_let_in(now, &other.name) || delivers()
        };
        let answer = match answer {
            // Its user may not see this camera.
            Err(CameraFault::Password) if others.iter().any(is_let_in) => Err(CameraFault::Forbidden),
            answer => answer,
        };
        if self.asking.answered(now, stream, hash, answer) && !self.unreachable.contains_key(stream) {
            // MediaMTX gets as long for it as for any other.
            self.silent.remove(stream);
        }
        if camera.hash != hash {
            return;
        }
        let names = others.iter().map(|other| &other.name);
        match answer {
            Ok(()) => {
                self.asking.try_again(now, names, with_refused);
                camera.login.iter().for_each(|login| _ = self.logins.lately.remove(login));
            }
            Err(CameraFault::Password) => {
                let (host, port) = camera.device();
                let has_refused = self.logins.have_refused.insert((host.map(str::to_owned), port), now).is_some();
                // In the whole fleet.
                let is_first = !has_refused && others.iter().all(|other| other.name > *stream);
                self.asking.share_refusal(now, stream, names, is_first);
                camera.login.iter().for_each(|login| _ = self.logins.lately.insert(login.clone(), now));
                self.try_other_logins(now, &inventory, &camera, camera.login.is_none(), AGAIN_AFTER);
            }
            Err(CameraFault::Forbidden) => {
                self.try_other_logins(now, &inventory, &camera, true, AGAIN_AFTER);
            }
            // MediaMTX is not to try a changed login that nobody has seen working.
            Err(fault) if !fault.has_tried_login() && self.logins.has_changed(&camera) => {
                self.asking.ask_again(now, stream);
            }
            Err(_) => {}
        }
    }

    /// Cameras that had this login, or were to have it, and have another; or this one `alone`. The refused login is not tried again for so
    /// long.
    fn try_other_logins<'a>(
        &mut self,
        now: Mono,
        inventory: &'a Inventory,
        refused: &Camera,
        alone: bool,
        pause: Duration,
    ) -> BTreeSet<&'a StreamName> {
        let is_meant = |listed: &&Arc<Camera>| !alone || listed.name == refused.name;
        let other =
            |listed: &'a Arc<Camera>| Some((listed, self.logins.refuse(now, listed, refused.login.as_ref(), pause)?));
        let others: Vec<(&Arc<Camera>, Mono)> = inventory.cameras.values().filter(is_meant).filter_map(other).collect();
        let silent: Vec<_> = others.into_iter().filter(|(listed, _)| self.asking.forget(&listed.name)).collect();
        for (listed, from) in &silent {
            let camera = self.logins.in_force(listed);
            let like = |other: &StreamName| self.logins.are_alike(inventory, camera, other);
            self.asking.begin(*from, u32::from(*from > now), &listed.name, &camera.hash, like);
        }
        silent.into_iter().map(|(listed, _)| &listed.name).collect()
    }

    /// Whether this camera has delivered with this login, or another one has.
    fn has_worked(&self, inventory: &Inventory, camera: &Camera) -> bool {
        self.logins.has_worked(camera)
            || camera.login.as_ref().is_some_and(|login| self.let_in(inventory).contains(login))
    }

    pub(super) fn look_for_silent(&mut self, view: View<'_>, paths: &PullsReport) {
        self.logins.lately.retain(|_, at| view.now.mono.since(*at) < AGAIN_AFTER);
        self.logins.have_refused.retain(|_, at| view.now.mono.since(*at) < COUNTED_FOR);
        let (Some(inventory), Some(orders)) = (&self.inventory, &self.orders) else { return };
        if view.state == NodeState::Offline {
            return self.asking.forget_all();
        }
        // Nobody knows what it gets.
        let Some(looked) = view.server.looked else {
            self.logins.is_blind = true;
            return;
        };
        let is_available = |stream: &StreamName| view.server.path(stream.as_str()).map(|path| path.available);
        let before =
            if std::mem::take(&mut self.logins.is_blind) { BTreeSet::new() } else { self.logins.delivered.clone() };
        let pulled = orders.pull.iter().map(|camera| (camera, is_available(&camera.name) == Some(true)));
        let asked = orders.asked.iter().filter_map(|stream| Some((inventory.cameras.get(stream)?, false)));
        self.logins.look(inventory, pulled.chain(asked));
        let logins = &self.logins;
        let seen = orders.tried().filter_map(|stream| inventory.cameras.get(stream)).map(|listed| {
            let (stream, hash) = (&listed.name, logins.in_force(listed).hash.as_str());
            let stays = self.is_placed_at(stream, &view.settings.id) || self.takes_in(view, stream);
            CameraState { stream, hash, available: is_available(stream), stays }
        });
        let seen: Vec<CameraState<'_>> = seen.collect();
        self.asking.look(view.now.mono, looked, seen.into_iter(), |stream| before.contains(stream), &paths.ours);
    }

    /// Whether a camera would be taken back here after it was asked.
    fn stays(&self, view: View<'_>, stream: &StreamName) -> bool {
        self.is_placed_at(stream, &view.settings.id)
            || self.takes_in(view, stream)
            || self.takes_from_crashed(view, stream)
    }

    /// Takes cameras out of the orders whose login this agent tries first. What delivers stays as it is.
    pub(super) fn ask_first(&mut self, view: View<'_>, orders: &mut PullOrders, paths: &PullsReport) {
        let Some(inventory) = self.inventory.clone() else { return };
        let like = |camera: &Camera, other: &StreamName| self.logins.are_alike(&inventory, camera, other);
        let is_alone = |camera: &Camera| {
            !inventory.cameras.values().any(|other| other.name != camera.name && other.logs_in_like(camera))
        };
        let works = OnceCell::new();
        let is_let_in = |camera: &Camera| {
            let works = works.get_or_init(|| self.let_in(&inventory));
            camera.login.as_ref().is_some_and(|login| works.contains(login))
        };
        let leaving = self.asking.held().filter(|stream| paths.ours.contains(*stream)).count();
        let mut asked: Vec<Arc<Camera>> = Vec::new();
        for camera in std::mem::take(&mut orders.pull) {
            let before = self.ordered(&camera.name);
            let is_available = view.server.path(camera.name.as_str()).is_none_or(|path| path.available);
            // MediaMTX has it since before this agent was started, and nobody else knows that login.
            let has_old_login = before.is_none() && has_old_login(paths, &camera);
            if has_old_login && is_available {
                orders.keep.insert(camera.name.clone());
                continue;
            }
            // One that serves a single connection may not be ready for MediaMTX's right after.
            if camera.login.is_none()
                || self.is_known(view, &camera, paths)
                || is_let_in(&camera)
                || camera.single_connection && is_alone(&camera)
            {
                orders.pull.push(camera);
                continue;
            }
            let is_tried = self.asking.held().any(|other| like(&camera, other))
                || asked.iter().any(|other| camera.logs_in_like(other));
            let stays = self.stays(view, &camera.name);
            let waits = !stays || is_tried || leaving + asked.len() >= AT_ONCE;
            match before {
                Some(before) if waits && (stays || is_available) => orders.pull.push(Arc::clone(before)),
                None if waits && has_old_login => _ = orders.keep.insert(camera.name.clone()),
                _ if stays => asked.push(camera),
                // Its next owner tries that.
                Some(_) => {}
                None => orders.pull.push(camera),
            }
        }
        for camera in asked {
            self.asking.begin(view.now.mono, 0, &camera.name, &camera.hash, |other| like(&camera, other));
            orders.asked.insert(camera.name.clone());
        }
    }

    /// Whether MediaMTX, here or elsewhere, has got this camera with this login.
    fn is_known(&self, view: View<'_>, camera: &Camera, paths: &PullsReport) -> bool {
        if let Some(before) = self.ordered(&camera.name) {
            return before.hash == camera.hash || before.logs_in_like(camera);
        }
        let has_it = |member: &Member| {
            let owns = || member.peer.streams.iter().any(|stream| stream.owned && stream.name == camera.name);
            !has_old_login_there(member, &camera.name) && self.has_our_inventory(member) && owns()
        };
        self.asking.knows(&camera.name)
            || paths.ours.contains(&camera.name) && !has_old_login(paths, camera)
            || view.fleet.others().any(has_it)
    }

    /// What MediaMTX was last to have of this camera. Both are in order of names.
    fn ordered(&self, stream: &StreamName) -> Option<&Arc<Camera>> {
        let pull = &self.orders.as_ref()?.pull;
        pull.get(pull.binary_search_by(|camera| camera.name.cmp(stream)).ok()?)
    }

    /// Logins that devices have taken from this node, for whichever of their cameras.
    fn let_in<'a>(&'a self, inventory: &'a Inventory) -> BTreeSet<&'a String> {
        let delivers = self.logins.delivered.iter().filter_map(|stream| self.logins.proven.get(stream));
        let answers = self.asking.let_in().filter_map(|stream| inventory.cameras.get(stream));
        let answers = answers.map(|listed| self.logins.in_force(listed));
        delivers.chain(answers).filter_map(|camera| camera.login.as_ref()).collect()
    }

    /// Logins with which cameras deliver at other nodes.
    fn work_elsewhere<'a>(&self, view: View<'a>, inventory: &'a Inventory) -> BTreeSet<&'a String> {
        let members = view.fleet.others_alive().filter(|member| self.has_our_inventory(member));
        let streams = members.flat_map(|member| {
            let delivers = move |stream: &&StreamReport| {
                stream.owned && stream.flowing && !has_old_login_there(member, &stream.name)
            };
            member.peer.streams.iter().filter(delivers)
        });
        streams.filter_map(|stream| inventory.cameras.get(&stream.name)?.login.as_ref()).collect()
    }

    pub(super) fn ask_due(&mut self, view: View<'_>, paths: &PullsReport, out: &mut Outbox) {
        let now = view.now.mono;
        let due = self.asking.due(now);
        let Some(inventory) = self.inventory.clone().filter(|_| !due.is_empty()) else { return };
        let elsewhere = self.work_elsewhere(view, &inventory);
        self.heed_refusals(view, &inventory, due, &elsewhere);
        let (logins, placed) = (&self.logins, &self.placed);
        let camera = |stream: &StreamName| Some(logins.in_force(inventory.cameras.get(stream)?));
        let log_in_alike =
            |a: &StreamName, b: &StreamName| camera(a).zip(camera(b)).is_some_and(|(a, b)| a.logs_in_like(b));
        // The node that has the first camera behind a login tries it first.
        let mut firsts: BTreeMap<&String, &StreamName> = BTreeMap::new();
        for listed in inventory.cameras.values() {
            listed.login.iter().for_each(|login| _ = firsts.entry(login).or_insert(&listed.name));
        }
        let is_first = |login: &String| {
            let node = firsts.get(login).and_then(|first| placed.get(*first));
            let is_other = |member: &Member| member.peer.node != view.settings.id && member.is_alive();
            !node.and_then(|node| view.fleet.get(node)).is_some_and(is_other)
        };
        let may_ask = |stream: &StreamName, waited: Duration| {
            let Some(camera) = camera(stream) else { return true };
            let Some(login) = &camera.login else { return true };
            logins.has_worked(camera) || waited >= HEARD_WITHIN || elsewhere.contains(login) || is_first(login)
        };
        let due = self.asking.take_due(now, &paths.ours, log_in_alike, may_ask);
        let ask = |(stream, after)| Some(Effect::AskCamera { camera: Arc::clone(camera(&stream)?), after });
        out.extend(due.into_iter().filter_map(ask));
    }

    /// What another node's device has refused is not tried here, unless it works somewhere: then that was about one of its cameras.
    fn heed_refusals(
        &mut self,
        view: View<'_>,
        inventory: &Inventory,
        due: Vec<StreamName>,
        elsewhere: &BTreeSet<&String>,
    ) {
        let alive = view.fleet.others_alive();
        let refused =
            alive.filter_map(|member| member.peer.cameras.as_ref()).flat_map(|cameras| &cameras.refused_logins);
        let mut refused: BTreeSet<&String> = refused.filter(|login| !elsewhere.contains(login)).collect();
        if refused.is_empty() {
            return;
        }
        let works: BTreeSet<String> = self.let_in(inventory).into_iter().cloned().collect();
        refused.retain(|login| !works.contains(*login));
        let seconds: BTreeSet<&StreamName> = refused.iter().filter_map(|login| self.second(inventory, login)).collect();
        let mut have_other: BTreeMap<String, BTreeSet<&StreamName>> = BTreeMap::new();
        for stream in due {
            let Some(listed) = inventory.cameras.get(&stream) else { continue };
            let camera = Arc::clone(self.logins.in_force(listed));
            let Some(login) = camera.login.as_ref().filter(|login| refused.contains(login)) else { continue };
            if self.logins.has_worked(&camera) || seconds.contains(&stream) && !self.asking.has_answered(&stream) {
                continue;
            }
            if !have_other.contains_key(login) {
                let names = self.try_other_logins(view.now.mono, inventory, &camera, false, Duration::ZERO);
                have_other.insert(login.clone(), names);
            }
            if !have_other.get(login).is_some_and(|names| names.contains(&stream)) {
                self.asking.hear_refusal(view.now.mono, &stream);
            }
        }
    }

    /// The camera that is asked all the same, once, where the node that asked the first one behind a login has no other behind it.
    fn second<'a>(&self, inventory: &'a Inventory, login: &String) -> Option<&'a StreamName> {
        let mut alike = inventory.cameras.values().filter(|listed| listed.login.as_ref() == Some(login));
        let first = self.placed.get(&alike.next()?.name)?;
        let others: Vec<&StreamName> = alike.map(|listed| &listed.name).collect();
        others.last().copied().filter(|_| !others.iter().any(|other| self.placed.get(*other) == Some(first)))
    }

    /// Cameras that deliver with an older login, and the logins that were refused here.
    pub(super) fn told_of_logins(&self) -> (Named, BTreeSet<String>) {
        let Some(inventory) = &self.inventory else { return Default::default() };
        let listed = |stream: &StreamName| inventory.cameras.get(stream);
        let is_old = |listed: &&Arc<Camera>| self.logins.in_force(listed).hash != listed.hash;
        let old = self.logins.delivered.iter().filter_map(listed).filter(is_old);
        let kept = self.orders.iter().flat_map(|orders| &orders.keep).filter_map(listed);
        let old: BTreeSet<&StreamName> = old.chain(kept).map(|listed| &listed.name).collect();
        let refused = self.asking.refused_here().filter_map(listed).map(|listed| self.logins.in_force(listed));
        let refused = refused.filter_map(|camera| camera.login.as_ref()).chain(self.logins.lately.keys());
        let mut refused: BTreeSet<&String> = refused.collect();
        if !refused.is_empty() {
            let works = self.let_in(inventory);
            refused.retain(|login| !works.contains(login));
        }
        (old.into_iter().collect(), refused.into_iter().take(TOLD).cloned().collect())
    }
}

fn has_old_login_there(member: &Member, stream: &StreamName) -> bool {
    member.peer.cameras.as_ref().is_some_and(|cameras| cameras.old_logins.may_hold(stream))
}

/// Whether MediaMTX has this camera with another login than it is to have, and nothing else has changed.
fn has_old_login(paths: &PullsReport, camera: &Camera) -> bool {
    let is_old = |(hash, rest): &(String, String)| *hash != camera.hash && *rest == camera.rest;
    paths.ours.contains(&camera.name) && paths.hashes.get(&camera.name).is_some_and(is_old)
}
