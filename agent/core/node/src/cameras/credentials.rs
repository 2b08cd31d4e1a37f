//! Tracks which camera credentials work, to avoid account lockouts. A network video recorder serves
//! many cameras with one set of credentials, and locks the account after a few wrong passwords.
//!
//! - Changed credentials apply from the next connection. A camera that is delivering is not
//!   interrupted.
//! - The agent probes unverified credentials (`probes`) before MediaMTX gets them. One node probes
//!   first, with one camera.
//! - If new credentials are rejected, the previous ones are tried once more.
//! - A recorder may deny access to a single channel, so a second channel is probed immediately
//!   after a rejection. That is skipped if the device has recently rejected other credentials.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{CameraFault, Mono, NodeState, StreamList, StreamName, StreamReport};

use super::probes::{CameraState, INITIAL_BACKOFF, MAX_CONCURRENT_REMOVALS};
use super::{Cameras, View};
use crate::effect::{DesiredPulls, Effect};
use crate::event::PullsReport;
use crate::inventory::{Camera, Inventory};
use crate::outbox::Outbox;

/// How long a node waits for another node to test a camera's credentials and gossip the result.
/// Only one node tests first, to avoid an account lockout.
const PEER_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The period over which cameras and video recorders are assumed to count failed authentications
/// towards an account lockout.
const LOCKOUT_WINDOW: Duration = Duration::from_secs(30 * 60);

/// The maximum number of rejected credentials that this node gossips.
const MAX_REPORTED_REJECTIONS: usize = 32;

/// What is known so far about which camera credentials work.
#[derive(Debug, Default)]
pub(super) struct CredentialTracker {
    /// The cameras pulled here that were delivering in the latest sample.
    delivered: BTreeSet<StreamName>,
    /// For each camera, the inventory entry (including credentials) with which it last sent video.
    proven: BTreeMap<StreamName, Arc<Camera>>,
    /// The cameras that rejected their new credentials, each with the hash of the rejected
    /// inventory entry and the earliest time to retry that entry.
    refused: BTreeMap<StreamName, (String, Mono)>,
    /// The credentials that a camera rejected on this node within the last [`INITIAL_BACKOFF`],
    /// each with the time of the rejection.
    recently_rejected: BTreeMap<String, Mono>,
    /// Devices (host and port) that have rejected credentials, with the time of the last rejection.
    rejecting_devices: BTreeMap<(Option<String>, u16), Mono>,
    /// Whether the last MediaMTX sample failed. If so, cameras that do not deliver in the next
    /// sample are not treated as having just disconnected.
    last_sample_failed: bool,
}

impl CredentialTracker {
    /// Returns the inventory entry to pull the camera with.
    ///
    /// If only the credentials have changed, the previous entry stays in effect while the camera
    /// sends video with it, or while the camera rejects the new credentials.
    pub(super) fn effective<'a>(&'a self, listed: &'a Arc<Camera>) -> &'a Arc<Camera> {
        let is_refused = || {
            self.refused
                .get(&listed.name)
                .is_some_and(|(hash, _)| *hash == listed.hash)
        };
        let holds = |proven: &&Arc<Camera>| {
            (self.delivered.contains(&listed.name) || is_refused())
                && proven.differs_only_in_credentials(listed)
        };
        self.proven
            .get(&listed.name)
            .filter(holds)
            .unwrap_or(listed)
    }

    /// Whether `other` is pulled with the same credentials as `camera`.
    fn share_credentials(
        &self,
        inventory: &Inventory,
        camera: &Camera,
        other: &StreamName,
    ) -> bool {
        inventory
            .cameras
            .get(other)
            .is_some_and(|other| self.effective(other).shares_credentials(camera))
    }

    /// Records which inventory entries have working credentials. `pulled` lists the cameras on this
    /// node and whether each is sending video.
    fn update<'a>(
        &mut self,
        inventory: &Inventory,
        pulled: impl Iterator<Item = (&'a Arc<Camera>, bool)>,
    ) {
        self.delivered.clear();
        let mut here = BTreeSet::new();
        for (camera, delivers) in pulled {
            here.insert(&camera.name);
            if delivers {
                self.delivered.insert(camera.name.clone());
                self.proven.insert(camera.name.clone(), Arc::clone(camera));
            }
        }

        self.proven.retain(|stream, _| {
            inventory.cameras.contains_key(stream) || inventory.is_unreadable(stream)
        });
        self.refused.retain(|stream, _| here.contains(stream));
    }

    /// Whether the camera used these credentials when it last delivered.
    fn has_worked(&self, camera: &Camera) -> bool {
        self.proven
            .get(&camera.name)
            .is_some_and(|proven| proven.credentials_hash == camera.credentials_hash)
    }

    fn has_changed(&self, camera: &Camera) -> bool {
        self.proven
            .get(&camera.name)
            .is_some_and(|proven| proven.differs_only_in_credentials(camera))
    }

    /// Remembers the previous credentials of each changed inventory entry as a fallback, because
    /// they may have worked on some node.
    pub(super) fn inventory_changes(&mut self, before: &Inventory, now: &Inventory) {
        for camera in before.cameras.values() {
            if now
                .cameras
                .get(&camera.name)
                .is_some_and(|listed| camera.differs_only_in_credentials(listed))
            {
                self.proven
                    .entry(camera.name.clone())
                    .or_insert_with(|| Arc::clone(camera));
            }
        }
    }

    /// Records that a camera rejected credentials. `login` identifies them, and is `None` if the
    /// rejection applies only to this camera.
    ///
    /// If the camera is sending no video and has a second set of credentials (old or new), returns
    /// the earliest time to try that set.
    fn refuse(
        &mut self,
        now: Mono,
        listed: &Camera,
        login: Option<&String>,
        pause: Duration,
    ) -> Option<Mono> {
        let proven = self
            .proven
            .get(&listed.name)
            .filter(|proven| proven.differs_only_in_credentials(listed))?;
        let is_new = listed.credentials_hash.as_ref() == login;
        let is_old = proven.credentials_hash.as_ref() == login;
        if is_new {
            self.refused
                .insert(listed.name.clone(), (listed.hash.clone(), now + pause));
        }

        if self.delivered.contains(&listed.name) || !is_new && !is_old {
            return None;
        }
        if is_new {
            return Some(now);
        }

        self.proven.remove(&listed.name);
        Some(
            self.refused
                .remove(&listed.name)
                .map_or(now, |(_, from)| now.max(from)),
        )
    }
}

impl Cameras {
    pub(crate) fn camera_probed(
        &mut self,
        now: Mono,
        stream: &StreamName,
        hash: &str,
        answer: Result<(), CameraFault>,
    ) {
        self.mark_dirty();
        let Some(inventory) = self.inventory.clone() else {
            return;
        };
        let Some(listed) = inventory.cameras.get(stream) else {
            return;
        };

        let camera = Arc::clone(self.credentials.effective(listed));
        // Look for other cameras with the same credentials only when necessary, because the search
        // is slow. A camera that is merely down reveals nothing about whether the credentials work.
        let with_refused = answer.is_ok()
            && (!self.has_worked(&inventory, &camera) || self.probes.is_refused(stream));
        let concerns_others = matches!(answer, Ok(()) | Err(CameraFault::Password));
        let same_credentials = |other: &&Arc<Camera>| {
            other.name != *stream
                && self
                    .credentials
                    .effective(other)
                    .shares_credentials(&camera)
        };

        let others: Vec<&Arc<Camera>> = inventory
            .cameras
            .values()
            .take_while(|_| concerns_others)
            .filter(same_credentials)
            .collect();
        let was_forbidden = self.probes.is_forbidden(stream);
        let is_authenticated = |other: &&Arc<Camera>| {
            // The other camera may be down briefly while its video recorder restarts, so also
            // accept that the credentials worked for it earlier.
            let worked = || {
                was_forbidden
                    && self.credentials.has_worked(other)
                    && !self.probes.is_refused(&other.name)
            };

            // A camera can keep sending video on an old connection long after its credentials
            // changed. It shows that the probed credentials work only if it is pulled with those
            // credentials.
            let delivers = || {
                other.shares_credentials(&camera)
                    && (self.credentials.delivered.contains(&other.name) || worked())
            };
            self.probes.just_authenticated(now, &other.name) || delivers()
        };

        let answer = match answer {
            // The credentials work for other cameras, so the account lacks permission for this
            // camera only.
            Err(CameraFault::Password) if others.iter().any(is_authenticated) => {
                Err(CameraFault::Forbidden)
            }
            answer => answer,
        };
        // Give MediaMTX the full timeout before the camera is reported as unreachable. Do so only
        // once, because a camera can answer every probe and still send no video.
        if self.probes.answered(now, stream, hash, answer)
            && !self.unreachable.contains_key(stream)
            && let Some(since) = self.silent.get_mut(stream)
            && self.answered.insert(stream.clone())
        {
            *since = now;
        }

        if camera.hash != hash {
            return;
        }
        let names = others.iter().map(|other| &other.name);
        match answer {
            Ok(()) => {
                self.probes.try_again(now, names, with_refused);
                camera
                    .credentials_hash
                    .iter()
                    .for_each(|login| _ = self.credentials.recently_rejected.remove(login));
            }
            Err(CameraFault::Password) => {
                let (host, port) = camera.device();
                let has_refused = self
                    .credentials
                    .rejecting_devices
                    .insert((host.map(str::to_owned), port), now)
                    .is_some();

                // Whether this is the first camera in the whole fleet to try these credentials.
                let is_first = !has_refused && others.iter().all(|other| other.name > *stream);
                self.probes.share_refusal(now, stream, names, is_first);
                camera.credentials_hash.iter().for_each(|login| {
                    _ = self
                        .credentials
                        .recently_rejected
                        .insert(login.clone(), now)
                });
                self.try_other_credentials(
                    now,
                    &inventory,
                    &camera,
                    camera.credentials_hash.is_none(),
                    INITIAL_BACKOFF,
                );
            }
            Err(CameraFault::Forbidden) => {
                self.try_other_credentials(now, &inventory, &camera, true, INITIAL_BACKOFF);
            }
            // MediaMTX must not use changed credentials that are unverified.
            Err(fault)
                if !fault.reached_authentication() && self.credentials.has_changed(&camera) =>
            {
                self.probes.probe_again(now, stream);
            }
            Err(_) => {}
        }
    }

    /// Switches the cameras that use rejected credentials to their other set, and returns those
    /// cameras. After a credentials change, each camera has an old and a new set.
    ///
    /// If `alone` is set, only the camera `refused` is switched. The rejected credentials are not
    /// retried for `pause`.
    fn try_other_credentials<'a>(
        &mut self,
        now: Mono,
        inventory: &'a Inventory,
        refused: &Camera,
        alone: bool,
        pause: Duration,
    ) -> BTreeSet<&'a StreamName> {
        let is_meant = |listed: &&Arc<Camera>| !alone || listed.name == refused.name;
        let other = |listed: &'a Arc<Camera>| {
            Some((
                listed,
                self.credentials
                    .refuse(now, listed, refused.credentials_hash.as_ref(), pause)?,
            ))
        };
        let others: Vec<(&Arc<Camera>, Mono)> = inventory
            .cameras
            .values()
            .filter(is_meant)
            .filter_map(other)
            .collect();
        let silent: Vec<_> = others
            .into_iter()
            .filter(|(listed, _)| self.probes.forget(&listed.name))
            .collect();

        for (listed, from) in &silent {
            let camera = self.credentials.effective(listed);
            let like =
                |other: &StreamName| self.credentials.share_credentials(inventory, camera, other);
            self.probes.begin(
                *from,
                u32::from(*from > now),
                &listed.name,
                &camera.hash,
                like,
            );
        }

        silent.into_iter().map(|(listed, _)| &listed.name).collect()
    }

    /// Whether these credentials have worked for this camera or for another one.
    fn has_worked(&self, inventory: &Inventory, camera: &Camera) -> bool {
        self.credentials.has_worked(camera)
            || camera
                .credentials_hash
                .as_ref()
                .is_some_and(|login| self.accepted_credentials(inventory).contains(login))
    }

    pub(super) fn update_probes(&mut self, view: View<'_>, paths: &PullsReport) {
        self.credentials
            .recently_rejected
            .retain(|_, at| view.now.mono.since(*at) < INITIAL_BACKOFF);
        self.credentials
            .rejecting_devices
            .retain(|_, at| view.now.mono.since(*at) < LOCKOUT_WINDOW);

        let (Some(inventory), Some(orders)) = (&self.inventory, &self.desired_pulls) else {
            return;
        };
        if view.state == NodeState::Offline {
            return self.probes.forget_all();
        }

        // Without a sample, it is unknown which cameras deliver.
        let Some(sampled_at) = view.server.sampled_at else {
            self.credentials.last_sample_failed = true;
            return;
        };

        let is_available =
            |stream: &StreamName| view.server.path(stream.as_str()).map(|path| path.available);
        let before = if std::mem::take(&mut self.credentials.last_sample_failed) {
            BTreeSet::new()
        } else {
            self.credentials.delivered.clone()
        };
        let pulled = orders
            .pull
            .iter()
            .map(|camera| (camera, is_available(&camera.name) == Some(true)));
        let asked = orders
            .probing
            .iter()
            .filter_map(|stream| Some((inventory.cameras.get(stream)?, false)));

        self.credentials.update(inventory, pulled.chain(asked));
        let credentials = &self.credentials;
        let seen = orders
            .tried()
            .filter_map(|stream| inventory.cameras.get(stream))
            .map(|listed| {
                let stream = &listed.name;
                let hash = credentials.effective(listed).hash.as_str();
                let stays =
                    self.is_placed_at(stream, &view.settings.id) || self.adopts(view, stream);
                CameraState {
                    stream,
                    hash,
                    available: is_available(stream),
                    stays,
                }
            });

        let seen: Vec<CameraState<'_>> = seen.collect();
        self.probes.update(
            view.now.mono,
            sampled_at,
            seen.into_iter(),
            |stream| before.contains(stream),
            &paths.ours,
        );
    }

    /// Whether this node would still pull the camera after probing it.
    fn stays(&self, view: View<'_>, stream: &StreamName) -> bool {
        self.is_placed_at(stream, &view.settings.id)
            || self.adopts(view, stream)
            || self.takes_from_crashed(view, stream)
    }

    /// Removes cameras with unverified credentials from the paths to pull, and schedules a probe
    /// for them. Cameras that are delivering are not interrupted.
    pub(super) fn withhold_unverified(
        &mut self,
        view: View<'_>,
        orders: &mut DesiredPulls,
        paths: &PullsReport,
    ) {
        let Some(inventory) = self.inventory.clone() else {
            return;
        };
        let like = |camera: &Camera, other: &StreamName| {
            self.credentials
                .share_credentials(&inventory, camera, other)
        };
        let is_alone = |camera: &Camera| {
            !inventory
                .cameras
                .values()
                .any(|other| other.name != camera.name && other.shares_credentials(camera))
        };
        let works = OnceCell::new();
        let is_authenticated = |camera: &Camera| {
            let works = works.get_or_init(|| self.accepted_credentials(&inventory));
            camera
                .credentials_hash
                .as_ref()
                .is_some_and(|login| works.contains(login))
        };

        let leaving = self
            .probes
            .held()
            .filter(|stream| paths.ours.contains(*stream))
            .count();
        let mut asked: Vec<Arc<Camera>> = Vec::new();
        for camera in std::mem::take(&mut orders.pull) {
            let before = self.last_pulled(&camera.name);
            let is_available = view
                .server
                .path(camera.name.as_str())
                .is_none_or(|path| path.available);

            // The path was added before this agent started, so only MediaMTX knows which
            // credentials it uses.
            let has_old_credentials = before.is_none() && has_old_credentials(paths, &camera);
            if has_old_credentials && is_available {
                orders.keep.insert(camera.name.clone());
                continue;
            }

            // A camera that accepts only one connection is not probed, because it may refuse
            // MediaMTX's connection right after the probe.
            if camera.credentials_hash.is_none()
                || self.is_known(view, &camera, paths)
                || is_authenticated(&camera)
                || camera.single_connection && is_alone(&camera)
            {
                orders.pull.push(camera);
                continue;
            }

            let is_tried = || {
                self.probes.held().any(|other| like(&camera, other))
                    || asked.iter().any(|other| camera.shares_credentials(other))
            };
            let stays = self.stays(view, &camera.name);
            let waits = !stays || leaving + asked.len() >= MAX_CONCURRENT_REMOVALS || is_tried();
            match before {
                Some(before) if waits && (stays || is_available) => {
                    orders.pull.push(Arc::clone(before))
                }
                None if waits && has_old_credentials => _ = orders.keep.insert(camera.name.clone()),
                _ if stays => asked.push(camera),
                // The camera is moving to another node, so leave it to that node to test the new
                // credentials.
                Some(_) => {}
                None => orders.pull.push(camera),
            }
        }

        for camera in asked {
            self.probes
                .begin(view.now.mono, 0, &camera.name, &camera.hash, |other| {
                    like(&camera, other)
                });
            orders.probing.insert(camera.name.clone());
        }
    }

    /// Whether MediaMTX on any node has already been given this camera with these credentials.
    fn is_known(&self, view: View<'_>, camera: &Camera, paths: &PullsReport) -> bool {
        if let Some(before) = self.last_pulled(&camera.name) {
            return before.hash == camera.hash || before.shares_credentials(camera);
        }
        let has_it = |member: &Member| {
            let owns = || {
                member
                    .peer
                    .streams
                    .iter()
                    .any(|stream| stream.owned && stream.name == camera.name)
            };
            !peer_has_old_credentials(member, &camera.name)
                && self.has_our_inventory(member)
                && owns()
        };

        self.probes.knows(&camera.name)
            || paths.ours.contains(&camera.name) && !has_old_credentials(paths, camera)
            || view.fleet.others().any(has_it)
    }

    /// Returns the entry that was last sent to MediaMTX for this camera. The list is sorted by
    /// name.
    fn last_pulled(&self, stream: &StreamName) -> Option<&Arc<Camera>> {
        let pull = &self.desired_pulls.as_ref()?.pull;
        pull.get(
            pull.binary_search_by(|camera| camera.name.cmp(stream))
                .ok()?,
        )
    }

    /// Returns the credentials that any camera or video recorder has accepted from this node.
    fn accepted_credentials<'a>(&'a self, inventory: &'a Inventory) -> BTreeSet<&'a String> {
        let delivers = self
            .credentials
            .delivered
            .iter()
            .filter_map(|stream| self.credentials.proven.get(stream));
        let answers = self
            .probes
            .authenticated()
            .filter_map(|stream| inventory.cameras.get(stream));
        let answers = answers.map(|listed| self.credentials.effective(listed));
        delivers
            .chain(answers)
            .filter_map(|camera| camera.credentials_hash.as_ref())
            .collect()
    }

    /// Returns the credentials with which cameras are delivering on other nodes.
    fn credentials_working_elsewhere<'a>(
        &self,
        view: View<'a>,
        inventory: &'a Inventory,
    ) -> BTreeSet<&'a String> {
        let members = view
            .fleet
            .others_alive()
            .filter(|member| self.has_our_inventory(member));
        let streams = members.flat_map(|member| {
            let delivers = move |stream: &&StreamReport| {
                stream.owned && stream.flowing && !peer_has_old_credentials(member, &stream.name)
            };
            member.peer.streams.iter().filter(delivers)
        });
        streams
            .filter_map(|stream| {
                inventory
                    .cameras
                    .get(&stream.name)?
                    .credentials_hash
                    .as_ref()
            })
            .collect()
    }

    pub(super) fn start_due_probes(
        &mut self,
        view: View<'_>,
        paths: &PullsReport,
        out: &mut Outbox,
    ) {
        let now = view.now.mono;
        let due = self.probes.due(now);
        let Some(inventory) = self.inventory.clone().filter(|_| !due.is_empty()) else {
            return;
        };

        let elsewhere = self.credentials_working_elsewhere(view, &inventory);
        self.apply_peer_rejections(view, &inventory, due, &elsewhere);
        let credentials = &self.credentials;
        let placed = &self.placed;
        let camera =
            |stream: &StreamName| Some(credentials.effective(inventory.cameras.get(stream)?));
        let credentials_of = |stream: &StreamName| camera(stream)?.credentials_hash.as_deref();

        // For each set of credentials, find the first camera in the inventory that uses them. The
        // node that has this camera probes the credentials before the other nodes do.
        let mut firsts: BTreeMap<&String, &StreamName> = BTreeMap::new();
        for listed in inventory.cameras.values() {
            listed
                .credentials_hash
                .iter()
                .for_each(|login| _ = firsts.entry(login).or_insert(&listed.name));
        }

        let is_first = |login: &String| {
            let node = firsts.get(login).and_then(|first| placed.get(*first));
            let is_other =
                |member: &Member| member.peer.node != view.settings.id && member.is_alive();
            !node
                .and_then(|node| view.fleet.get(node))
                .is_some_and(is_other)
        };
        let may_probe = |stream: &StreamName, waited: Duration| {
            let Some(camera) = camera(stream) else {
                return true;
            };
            let Some(login) = &camera.credentials_hash else {
                return true;
            };
            credentials.has_worked(camera)
                || waited >= PEER_PROBE_TIMEOUT
                || elsewhere.contains(login)
                || is_first(login)
        };

        let due = self
            .probes
            .take_due(now, &paths.ours, credentials_of, may_probe);
        let ask = |(stream, after)| {
            Some(Effect::ProbeCamera {
                camera: Arc::clone(camera(&stream)?),
                after,
            })
        };
        out.extend(due.into_iter().filter_map(ask));
    }

    /// Postpones probes of credentials that another node reports as rejected. Credentials that work
    /// somewhere are exempt, because the rejection then applied to a single camera.
    fn apply_peer_rejections(
        &mut self,
        view: View<'_>,
        inventory: &Inventory,
        due: Vec<StreamName>,
        elsewhere: &BTreeSet<&String>,
    ) {
        let alive = view.fleet.others_alive();
        let refused = alive
            .filter_map(|member| member.peer.cameras.as_ref())
            .flat_map(|cameras| &cameras.refused_logins);
        let mut refused: BTreeSet<&String> =
            refused.filter(|login| !elsewhere.contains(login)).collect();
        if refused.is_empty() {
            return;
        }

        let works: BTreeSet<String> = self
            .accepted_credentials(inventory)
            .into_iter()
            .cloned()
            .collect();
        refused.retain(|login| !works.contains(*login));

        let seconds: BTreeSet<&StreamName> = refused
            .iter()
            .filter_map(|login| self.second_camera_to_probe(inventory, login))
            .collect();
        let mut have_other: BTreeMap<String, BTreeSet<&StreamName>> = BTreeMap::new();
        for stream in due {
            let Some(listed) = inventory.cameras.get(&stream) else {
                continue;
            };
            let camera = Arc::clone(self.credentials.effective(listed));
            let Some(login) = camera
                .credentials_hash
                .as_ref()
                .filter(|login| refused.contains(login))
            else {
                continue;
            };
            if self.credentials.has_worked(&camera)
                || seconds.contains(&stream) && !self.probes.has_answered(&stream)
            {
                continue;
            }

            if !have_other.contains_key(login) {
                let names = self.try_other_credentials(
                    view.now.mono,
                    inventory,
                    &camera,
                    false,
                    Duration::ZERO,
                );
                have_other.insert(login.clone(), names);
            }
            if !have_other
                .get(login)
                .is_some_and(|names| names.contains(&stream))
            {
                self.probes.record_peer_rejection(view.now.mono, &stream);
            }
        }
    }

    /// Returns the camera on which this node still tests the credentials `login` once, after
    /// another node has reported them as rejected.
    ///
    /// That test is needed only if the other node has no second camera with the same credentials.
    fn second_camera_to_probe<'a>(
        &self,
        inventory: &'a Inventory,
        login: &String,
    ) -> Option<&'a StreamName> {
        let mut same_credentials = inventory
            .cameras
            .values()
            .filter(|listed| listed.credentials_hash.as_ref() == Some(login));
        let first = self.placed.get(&same_credentials.next()?.name)?;
        let others: Vec<&StreamName> = same_credentials.map(|listed| &listed.name).collect();
        others.last().copied().filter(|_| {
            !others
                .iter()
                .any(|other| self.placed.get(*other) == Some(first))
        })
    }

    /// Returns two lists for gossip: the cameras that still send video with outdated credentials,
    /// and the credentials that cameras rejected on this node.
    pub(super) fn credentials_report(&self) -> (StreamList, BTreeSet<String>) {
        let Some(inventory) = &self.inventory else {
            return Default::default();
        };
        let listed = |stream: &StreamName| inventory.cameras.get(stream);
        let is_old = |listed: &&Arc<Camera>| self.credentials.effective(listed).hash != listed.hash;
        let old = self
            .credentials
            .delivered
            .iter()
            .filter_map(listed)
            .filter(is_old);
        let kept = self
            .desired_pulls
            .iter()
            .flat_map(|orders| &orders.keep)
            .filter_map(listed);
        let old: BTreeSet<&StreamName> = old.chain(kept).map(|listed| &listed.name).collect();
        let refused = self
            .probes
            .refused_here()
            .filter_map(listed)
            .map(|listed| self.credentials.effective(listed));
        let refused = refused
            .filter_map(|camera| camera.credentials_hash.as_ref())
            .chain(self.credentials.recently_rejected.keys());
        let mut refused: BTreeSet<&String> = refused.collect();

        if !refused.is_empty() {
            let works = self.accepted_credentials(inventory);
            refused.retain(|login| !works.contains(login));
        }
        (
            old.into_iter().collect(),
            refused
                .into_iter()
                .take(MAX_REPORTED_REJECTIONS)
                .cloned()
                .collect(),
        )
    }
}

fn peer_has_old_credentials(member: &Member, stream: &StreamName) -> bool {
    member
        .peer
        .cameras
        .as_ref()
        .is_some_and(|cameras| cameras.old_logins.may_contain(stream))
}

/// Whether MediaMTX's path for this camera differs from the inventory only in its credentials.
fn has_old_credentials(paths: &PullsReport, camera: &Camera) -> bool {
    let is_old =
        |(hash, rest): &(String, String)| *hash != camera.hash && *rest == camera.settings_hash;
    paths.ours.contains(&camera.name) && paths.hashes.get(&camera.name).is_some_and(is_old)
}
