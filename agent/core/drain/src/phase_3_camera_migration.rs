//! Phase 3 on an ingestion node: its cameras move, and those who read them lose nothing that can be kept.
//!
//! A **pulled** camera. Its next owner pulls it too, with a numbering of its own, since each connection to a camera has
//! one. Then, for each stream:
//!
//! ```text
//!  no other owner ---> bridging ----------------> pulls end ---------> returning ---------------> let go
//!                      workers open a leg         distribution nodes   workers go back to their   MediaMTX here drops
//!                      straight to the owner;     lose their source,   distribution node, which   the path
//!                      their stitch aligns it     and ask for it       pulls from the owner now
//!                      by content                 anew
//! ```
//! No worker loses a frame. Who else reads the stream at a distribution node is cut once, with its source; unless that node
//! relays (`distribution.source = "relay"`): it opens a leg at the next owner by itself, and nobody who reads there notices.
//!
//! A camera that a balancer **holds** is published to its next owner too, and moves in the same way; to let go is to end its session.
//!
//! Any other **pushed** camera is disconnected, and comes back through the load balancer, elsewhere: first one, then more at a time
//! for each that was seen at its new owner. What it does not send meanwhile is in the record. While a load balancer still sends
//! newcomers here none is disconnected: it could come back to this node (`newcomers`).
//!
//! The deadline counts from the last camera that moved: as long as they go, they are not hurried. Whoever is left then is cut.
//! But a drain that a plan began saves money, and nobody needs the node gone: it is given up rather than that cameras are cut
//! which have nowhere to go.

use std::time::Duration;

use mtxfleet_wire::{CameraEnd, CameraSource, Candidate, LegEnd, LegNotice, MoveReason, StreamName};

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::{CANDIDATES_TOLD, Drain};
use crate::observation::{IngestionSide, Observation, ObservedCamera, ObservedLeg, Owner, Successor};
use crate::phase_3_worker_migration::{SpareBandwidth, disconnect_readers, disconnect_some, readers_go_last};
use crate::ranking::rank;
use crate::transition::Step;

/// So long another owner is known before a distribution node is made to ask where the stream is: what gossip needs to
/// tell all of them, several times over.
const HEARD_BY_ALL: Duration = Duration::from_secs(1);
/// A relay is waited for so long since the next owner was seen: one that has not come there by then asks anew, as others do.
const RELAY_PATIENCE: Duration = Duration::from_secs(45);
/// A disconnected camera is waited for so long before the next one is disconnected.
const CAMERA_PATIENCE: Duration = Duration::from_secs(20);
/// A worker's count of what it did not get is waited for so long after its camera is back: it may wait for a keyframe.
const COUNT_PATIENCE: Duration = Duration::from_secs(15);
/// For each camera that came back elsewhere so many more may be away at the same time: the way there works.
const MORE_FOR_EACH_RETURN: usize = 3;
/// A camera that is back at all is back by then; for those that take longer no others are made ready.
const BACK_SOON: Duration = Duration::from_secs(2);
/// The others' balancer and servers take them in at this pace.
const AWAY_AT_MOST: usize = 32;
/// One that comes back here, since its balancer has not heard yet, is recorded for so long before it is sent away again.
const RETURNS_HERE_FOR: Duration = Duration::from_secs(3);
/// So many that did not come back, or a tenth of those that did, if that is more: something is wrong with where they connect, and no
/// more are sent away early.
const MISSING_AT_MOST: usize = 3;
/// A pulled camera that delivers nothing for so long holds the drain up no more: two attempts of MediaMTX, 5 s apart.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(12);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, side: &IngestionSide, actions: &mut Vec<Action>) -> Step {
    let is_late = drain.without_progress(seen.now) >= drain.settings.camera_deadline;
    let may_stay = drain.order.plan.is_some();
    if is_late && may_stay {
        let without_next_owner: Vec<Blocker> = without_next_owner(drain, side).into_iter().chain(lost(drain)).collect();
        if !without_next_owner.is_empty() {
            return Step::GiveUp(without_next_owner);
        }
    }
    let blockers =
        if is_late { cut_the_rest(drain, seen, side, actions) } else { lead_over(drain, seen, side, actions) };
    let no_more_leave = blockers.iter().any(|blocker| matches!(blocker, Blocker::CamerasDoNotReturn { .. }));
    match lost(drain) {
        Some(lost) if may_stay && (no_more_leave || blockers.is_empty()) => Step::GiveUp(vec![lost]),
        _ => Step::wait_unless_empty(blockers),
    }
}

/// Cameras that were disconnected and did not come back at another node.
fn lost(drain: &Drain) -> Option<Blocker> {
    let lost = drain.cameras.values().filter(|camera| camera.end == CameraEnd::NotSeenElsewhere).count();
    (lost > 0).then_some(Blocker::CamerasDoNotReturn { lost })
}

/// Cameras that deliver here and at no other node.
fn without_next_owner(drain: &Drain, side: &IngestionSide) -> Vec<Blocker> {
    let has_owner = |stream| drain.cameras.get(stream).is_some_and(|camera| camera.live.owner_seen.is_some());
    let without_next_owner = side.cameras.iter().filter(|camera| camera.available && !has_owner(&camera.stream));
    without_next_owner.map(|camera| Blocker::NoNextOwner { stream: camera.stream.clone() }).collect()
}

/// Within the deadline.
pub(crate) fn lead_over(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    actions: &mut Vec<Action>,
) -> Vec<Blocker> {
    let legs = drain.legs_in_question(&seen.legs, Some(side));
    let (bridges, readers): (Vec<ObservedLeg>, Vec<ObservedLeg>) =
        legs.into_iter().partition(|leg| drain.is_bridge(&leg.leg));
    let mut blockers = Vec::new();
    let mut orders = Orders::new(drain, seen, side);
    for camera in &side.cameras {
        let readers: Vec<&ObservedLeg> = readers.iter().filter(|leg| leg.stream == camera.stream).collect();
        orders.for_camera(drain, seen, (side.owners.get(&camera.stream), camera), &readers, &mut blockers, actions);
    }
    for bridge in &bridges {
        blockers.push(orders.way_back(drain, side, bridge));
    }
    if !orders.ordered.is_empty() {
        actions.push(Action::Move(orders.ordered));
    }
    if let Some(newcomers) = drain.spares(seen) {
        blockers.push(newcomers);
        return blockers;
    }
    send_away(drain, seen, side, &mut blockers, actions);
    blockers.extend(counts_awaited(drain, seen));
    blockers.extend(readers_go_last(drain, seen, actions));
    blockers
}

/// Orders of one look, and what the nodes that take over can carry beside what is under way.
struct Orders {
    to_owners: SpareBandwidth,
    back: SpareBandwidth,
    ordered: Vec<LegNotice>,
}

impl Orders {
    fn new(drain: &Drain, seen: &Observation, side: &IngestionSide) -> Self {
        Self {
            to_owners: SpareBandwidth::for_batch(drain, &seen.candidates),
            back: SpareBandwidth::for_batch(drain, &side.distribution),
            ordered: Vec::new(),
        }
    }

    fn for_camera(
        &mut self,
        drain: &mut Drain,
        seen: &Observation,
        (owner, camera): (Option<&Owner>, &ObservedCamera),
        readers: &[&ObservedLeg],
        blockers: &mut Vec<Blocker>,
        actions: &mut Vec<Action>,
    ) {
        let stream = &camera.stream;
        let Some(progress) = drain.cameras.get_mut(stream).filter(|camera| !camera.is_cut_first()) else { return };
        let silent_since = (!camera.available).then(|| progress.live.silent_since.unwrap_or(seen.now));
        progress.live.silent_since = silent_since;
        // Taken back where its owner went before MediaMTX has let go: nobody else delivers it.
        progress.released &= progress.live.owner_seen.is_some();
        // Nobody reads it here, or nobody can while another has it.
        if progress.released || (progress.live.owner_seen.is_some() && !camera.available && !progress.live.is_held) {
            progress.released = true;
            blockers.push(Blocker::Releasing { stream: stream.clone() });
            return;
        }
        if let Some(since) = silent_since {
            // It may be back in a moment, and then there is nobody else to have it from. One that stays away is no
            // reason to wait, and none to let go of it.
            if seen.now.since(since) < UNREACHABLE_AFTER {
                blockers.push(Blocker::CameraSilent { stream: stream.clone() });
            }
            return;
        }
        let (Some(owner), Some(since)) = (owner, progress.live.owner_seen) else {
            blockers.push(Blocker::NoNextOwner { stream: stream.clone() });
            return;
        };
        if !readers.is_empty() {
            blockers.extend(readers.iter().map(|leg| self.bridge(drain, leg, owner)));
            return;
        }
        if seen.now.since(since) < HEARD_BY_ALL {
            blockers.push(Blocker::OwnerIsNew { stream: stream.clone(), owner: owner.node.clone() });
            return;
        }
        let pulls = |pull: &crate::Pull| Blocker::PullsHere { stream: stream.clone(), node: pull.node.clone() };
        blockers.extend(camera.pulls.iter().map(pulls));
        let patience = seen.now.since(since) < RELAY_PATIENCE;
        let to_cut = camera.pulls.iter().filter(|pull| !(pull.moves && patience));
        disconnect_some(drain, seen.now, to_cut.map(|pull| pull.session.clone()), actions);
        let others = seen.readers.iter().filter(|reader| reader.stream == stream.as_str()).count();
        if !camera.pulls.is_empty() || others > 0 {
            return;
        }
        if seen.now.since(since) < drain.settings.let_go_after {
            blockers.push(Blocker::OwnerIsNew { stream: stream.clone(), owner: owner.node.clone() });
            return;
        }
        match drain.cameras.get_mut(stream) {
            Some(progress) if !progress.live.is_held => progress.released = true,
            _ => _ = disconnect_some(drain, seen.now, camera.session.iter().cloned(), actions),
        }
        blockers.push(Blocker::Releasing { stream: stream.clone() });
    }

    /// Sends a leg to the next owner, when there is room; says what it waits for.
    fn bridge(&mut self, drain: &mut Drain, leg: &ObservedLeg, owner: &Owner) -> Blocker {
        let (worker, stream) = (leg.worker.clone(), leg.stream.clone());
        let Some(progress) = drain.legs.get_mut(&leg.leg) else { return Blocker::InNextBatch { worker, stream } };
        if let Some(why) = progress.failed.clone() {
            return Blocker::CannotMove { worker, stream, why };
        }
        if !progress.asked {
            if !self.to_owners.carries(leg) {
                return Blocker::InNextBatch { worker, stream };
            }
            (progress.asked, progress.asked_once) = (true, true);
            // Who reads here moves there for good; who reads elsewhere only bridges.
            let reason = if leg.at.is_some() { MoveReason::OwnerChanges } else { MoveReason::NodeLeaves };
            let candidate = Candidate { node: owner.node.clone(), rtsp: owner.rtsp.clone(), warm: true };
            drain.order_of_nodes.insert(stream.clone(), vec![owner.node.clone()]);
            self.ordered.push(notice(leg, vec![candidate], reason));
        }
        self.to_owners.take(leg);
        Blocker::Bridging { worker, stream, owner: owner.node.clone() }
    }

    /// Sends a worker that bridged back to a distribution node, once none of these has the stream from here.
    fn way_back(&mut self, drain: &mut Drain, side: &IngestionSide, leg: &ObservedLeg) -> Blocker {
        let (worker, stream) = (leg.worker.clone(), leg.stream.clone());
        let still_pulled = side.cameras.iter().any(|camera| camera.stream == stream && !camera.pulls.is_empty());
        let still_read = drain
            .legs
            .values()
            .any(|known| known.stream == stream && !known.bridge && known.at.is_some() && known.end == LegEnd::Here);
        let home = drain.legs.values().find_map(|known| {
            let same = known.worker == worker && known.stream == stream && !known.bridge;
            known.at.clone().filter(|_| same)
        });
        let Some(progress) = drain.legs.get_mut(&leg.leg) else { return Blocker::Bridged { worker, stream } };
        if let Some(why) = progress.failed.clone() {
            return Blocker::CannotMove { worker, stream, why };
        }
        if !progress.asked {
            let mut nodes: Vec<&Successor> = rank(&stream, &side.distribution);
            // Where the load balancer sends the stream's readers.
            nodes.sort_by_key(|node| Some(&node.node) != home.as_ref());
            if still_pulled || still_read || nodes.is_empty() || !self.back.carries(leg) {
                return Blocker::Bridged { worker, stream };
            }
            (progress.asked, progress.asked_once) = (true, true);
            drain.order_of_nodes.insert(stream.clone(), nodes.iter().map(|node| node.node.clone()).collect());
            let told = nodes.iter().take(CANDIDATES_TOLD).map(|node| node.told(&stream));
            self.ordered.push(notice(leg, told.collect(), MoveReason::OwnerChanged));
        }
        self.back.take(leg);
        Blocker::Returning { worker, stream }
    }
}

fn notice(leg: &ObservedLeg, candidates: Vec<Candidate>, reason: MoveReason) -> LegNotice {
    let (worker, stream) = (leg.worker.clone(), leg.stream.clone());
    LegNotice { leg: leg.leg.clone(), worker, stream, candidates, reason }
}

/// Cameras that publish here: one, and more at a time as they come back elsewhere.
fn send_away(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    blockers: &mut Vec<Blocker>,
    actions: &mut Vec<Action>,
) {
    note_returns(drain, seen, side);
    let (mut away, mut on_their_way, mut returned, mut missing) = (0, 0, 0, 0);
    let (mut again, mut waiting) = (Vec::new(), Vec::new());
    for (stream, camera) in drain.cameras.iter_mut().filter(|(_, camera)| camera.is_cut_first()) {
        let session = publishes_here(side, stream);
        if camera.disconnected.is_none() {
            waiting.extend(session.map(|session| (stream.clone(), session)));
            continue;
        }
        let gone_for = seen.now.since(*camera.live.disconnected_at.get_or_insert(seen.now));
        match session {
            None if camera.away_ms.is_some() => returned += 1,
            None if gone_for >= CAMERA_PATIENCE => {
                camera.end = CameraEnd::NotSeenElsewhere;
                missing += 1;
            }
            // It came back here, or has not gone yet. The others do not wait for one that does so for long.
            session => {
                away += usize::from(gone_for < CAMERA_PATIENCE);
                on_their_way += usize::from(gone_for < BACK_SOON);
                let is_new = session.as_ref().is_some_and(|session| !drain.live.disconnecting.contains_key(session));
                let last = camera.live.sent_again.or(camera.live.disconnected_at);
                if !is_new || last.is_some_and(|last| seen.now.since(last) >= RETURNS_HERE_FOR) {
                    camera.live.sent_again = if is_new { Some(seen.now) } else { camera.live.sent_again };
                    again.extend(session);
                }
                blockers.push(Blocker::CameraAway { stream: stream.clone(), for_ms: gone_for.as_millis() as u64 });
            }
        }
    }
    disconnect_some(drain, seen.now, again.into_iter(), actions);
    if missing >= MISSING_AT_MOST.max(returned / 10) && !waiting.is_empty() {
        blockers.push(Blocker::CamerasDoNotReturn { lost: missing });
        // They stay for now, and are to be found here.
        let staying = drain.cameras.values_mut().filter(|camera| camera.disconnected.is_none());
        staying.for_each(|camera| camera.live.withdrawn = None);
        return;
    }
    let at_once = |returned: usize| (1 + MORE_FOR_EACH_RETURN * returned).min(AWAY_AT_MOST);
    let (mut slots, next) = (at_once(returned).saturating_sub(away), at_once(returned + on_their_way));
    for (place, (stream, session)) in waiting.into_iter().enumerate() {
        let Some(camera) = drain.cameras.get_mut(&stream) else { continue };
        // The claim goes before the camera does: else distribution nodes would be sent here once more, in vain.
        camera.live.withdrawn = (place < next).then(|| camera.live.withdrawn.unwrap_or(seen.now));
        if slots > 0 && camera.live.withdrawn.is_some_and(|since| seen.now.since(since) >= HEARD_BY_ALL) {
            let asked = actions.len();
            disconnect_some(drain, seen.now, std::iter::once(session), actions);
            if let Some(camera) = drain.cameras.get_mut(&stream).filter(|_| actions.len() > asked) {
                (camera.disconnected, camera.live.disconnected_at) = (Some(seen.wall), Some(seen.now));
                slots -= 1;
                blockers.push(Blocker::CameraAway { stream, for_ms: 0 });
                continue;
            }
        }
        blockers.push(Blocker::CameraWaits { stream });
    }
}

/// How long each camera was away that publishes at another node by now.
fn note_returns(drain: &mut Drain, seen: &Observation, side: &IngestionSide) {
    for (stream, owner) in &side.owners {
        let here = publishes_here(side, stream).is_some();
        if let Some(camera) = drain.cameras.get_mut(stream)
            && camera.source == CameraSource::Pushed
            && camera.away_ms.is_none()
            && let (Some(gone), Some(gone_at), false) = (camera.disconnected, camera.live.disconnected_at, here)
        {
            // By the new owner's clock, which may differ; at most what this node waited.
            let waited = seen.now.since(gone_at).as_millis() as u64;
            let by_owner = owner.since.0.checked_sub(gone.0).unwrap_or(waited);
            camera.away_ms = Some(by_owner.min(waited));
        }
    }
}

/// Workers whose camera is back, and who have not said yet what they did not get.
fn counts_awaited(drain: &Drain, seen: &Observation) -> Vec<Blocker> {
    let awaited = drain.legs.values().filter(|leg| {
        let camera = drain.cameras.get(&leg.stream).and_then(|camera| camera.live.owner_seen);
        let lately = camera.is_some_and(|back| seen.now.since(back) < COUNT_PATIENCE);
        leg.end == LegEnd::CameraLeft && leg.acknowledged && leg.counters.is_none() && lately
    });
    awaited.map(|leg| Blocker::CountAwaited { worker: leg.worker.clone(), stream: leg.stream.clone() }).collect()
}

/// The session of a camera that publishes here.
fn publishes_here(side: &IngestionSide, stream: &StreamName) -> Option<String> {
    let here = |camera: &&ObservedCamera| camera.source == CameraSource::Pushed && camera.stream == *stream;
    side.cameras.iter().find(here)?.session.clone()
}

/// After it.
pub(crate) fn cut_the_rest(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    actions: &mut Vec<Action>,
) -> Vec<Blocker> {
    for leg in seen.legs.iter().chain(&side.legs_elsewhere) {
        if let Some(progress) = drain.legs.get_mut(&leg.leg) {
            progress.end = LegEnd::Disconnected;
        }
    }
    let pulls = side.cameras.iter().flat_map(|camera| &camera.pulls).map(|pull| pull.session.clone());
    disconnect_some(drain, seen.now, seen.legs.iter().map(|leg| leg.session.clone()).chain(pulls), actions);
    for camera in &side.cameras {
        let Some(progress) = drain.cameras.get_mut(&camera.stream) else { continue };
        match (camera.source, &camera.session) {
            (CameraSource::Pulled, _) => progress.released = camera.pulls.is_empty(),
            (CameraSource::Pushed, Some(session)) => {
                progress.disconnected.get_or_insert(seen.wall);
                disconnect_some(drain, seen.now, std::iter::once(session.clone()), actions);
            }
            (CameraSource::Pushed, None) => {}
        }
    }
    disconnect_readers(drain, seen, actions);
    let mut orders = Orders::new(drain, seen, side);
    let mut blockers: Vec<Blocker> = Vec::new();
    for leg in drain.legs_in_question(&[], Some(side)) {
        if drain.is_bridge(&leg.leg) {
            blockers.push(orders.way_back(drain, side, &leg));
        }
    }
    if !orders.ordered.is_empty() {
        actions.push(Action::Move(orders.ordered));
    }
    let connections = seen.legs.len() + seen.readers.len();
    if connections > 0 {
        blockers.push(Blocker::Connections { left: connections });
    }
    if !side.cameras.is_empty() {
        blockers.push(Blocker::Cameras { left: side.cameras.len() });
    }
    blockers
}
