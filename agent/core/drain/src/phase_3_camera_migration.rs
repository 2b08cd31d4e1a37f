//! Phase 3 on an ingestion node: moves the cameras to other nodes with as little loss as possible
//! for their readers.
//!
//! For a **pulled** camera, the next owner opens a second connection to the camera, which has its
//! own RTP sequence numbers and timestamps. Each stream then goes through these steps:
//!
//! ```text
//!  no other owner ---> bridging ----------------> pulls end ---------> returning ---------------> release
//!                      workers open a leg         distribution nodes   workers return to their    MediaMTX here drops
//!                      straight to the owner;     lose their source,   distribution node, which   the path
//!                      their stitch aligns it     and resolve it       pulls from the owner now
//!                      by content                 again
//! ```
//! Workers lose no frames. Other readers on a distribution node are disconnected once, when that
//! node loses its source. A node in relay mode (`distribution.source = "relay"`) avoids this by
//! opening its own leg to the next owner.
//!
//! A **held** camera, whose connection ends at the balancer, is also published to its next owner
//! and moves in the same way. Releasing it means closing its session.
//!
//! Any other **publishing** camera is disconnected and reconnects to another node through the load
//! balancer. One camera goes first, and each successful reconnect allows more to go concurrently.
//! The record shows how many frames each camera did not send. No camera is disconnected while a
//! load balancer may still route it back to this node (see `newcomers`).
//!
//! The deadline restarts whenever a camera moves. When it expires, all remaining clients are
//! disconnected. The exception is a drain started by a scaling plan, which only saves money. Such a
//! drain aborts rather than disconnect cameras that have no other node.

use std::time::Duration;

use mtxfleet_wire::{
    CameraEnd, CameraSource, Candidate, LegEnd, LegNotice, MoveReason, StreamName,
};

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::{Drain, MAX_CANDIDATES};
use crate::observation::{
    IngestionSide, Observation, ObservedCamera, ObservedLeg, Owner, Successor,
};
use crate::phase_3_worker_migration::{
    SpareBandwidth, disconnect_readers, disconnect_readers_after_legs, disconnect_some,
};
use crate::ranking::rank;
use crate::transition::Step;

/// How long this node must have known of a camera's next owner before it makes distribution nodes
/// look up the owner again. This is several times the gossip propagation time.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);
/// How long a distribution node's relay gets to switch to the next owner after that owner appears.
/// After this time the relay is disconnected, and its node looks up the owner again.
const RELAY_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to wait for a disconnected camera to reconnect before disconnecting the next one.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a worker's loss report after its camera has reconnected. The worker may be
/// waiting for a keyframe.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// Each camera that reconnects to another node raises the number of cameras that may be
/// disconnected concurrently by this amount, because it shows that reconnecting works.
const SLOTS_PER_RECONNECT: usize = 3;
/// Most disconnected cameras reconnect to another node within this time.
///
/// A camera that was disconnected more recently is expected to finish soon and let the next camera
/// be disconnected. This node therefore already stops advertising itself as the owner of the
/// cameras that are next in line.
const TYPICAL_RECONNECT_TIME: Duration = Duration::from_secs(2);
/// The maximum number of cameras that reconnect concurrently, which limits the load on the balancer
/// and the other nodes.
const MAX_RECONNECTING: usize = 32;
/// A load balancer that has missed the drain may route a disconnected camera back to this node.
/// This node then records the camera for this long before it disconnects the camera again.
const REDISCONNECT_DELAY: Duration = Duration::from_secs(3);
/// The number of cameras that may fail to reconnect before the drain stops disconnecting cameras
/// until the deadline. If a tenth of the successful reconnects is more, that number applies
/// instead.
///
/// So many failures suggest that the cameras cannot reach the other nodes.
const MAX_MISSING: usize = 3;
/// The drain stops waiting for a pulled camera that has been unreachable for this long. This covers
/// two MediaMTX retries, 5 s apart.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(12);
/// The drain stops waiting for a camera that is connected but has sent no media for this
/// long. No other node can deliver such a camera, so it would never get a next owner. MediaMTX
/// closes an idle connection after the same time, so a working camera cannot pause for longer.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(25);

pub(crate) fn step(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    actions: &mut Vec<Action>,
) -> Step {
    let is_late = drain.without_progress(seen.now) >= drain.settings.camera_deadline;
    let may_stay = drain.order.plan.is_some();
    if is_late && may_stay {
        let without_next_owner: Vec<Blocker> = without_next_owner(drain, side)
            .into_iter()
            .chain(lost(drain))
            .collect();
        if !without_next_owner.is_empty() {
            return Step::GiveUp(without_next_owner);
        }
    }

    let blockers = if is_late {
        force_hand_over(drain, seen, side, actions)
    } else {
        hand_over(drain, seen, side, actions)
    };
    let disconnects_stopped = blockers
        .iter()
        .any(|blocker| matches!(blocker, Blocker::CamerasDoNotReturn { .. }));
    match lost(drain) {
        Some(lost) if may_stay && (disconnects_stopped || blockers.is_empty()) => {
            Step::GiveUp(vec![lost])
        }
        _ => Step::wait_unless_empty(blockers),
    }
}

/// Returns a blocker if any disconnected cameras failed to reconnect to another node.
fn lost(drain: &Drain) -> Option<Blocker> {
    let lost = drain
        .cameras
        .values()
        .filter(|camera| camera.end == CameraEnd::NotSeenElsewhere)
        .count();
    (lost > 0).then_some(Blocker::CamerasDoNotReturn { lost })
}

/// Returns a blocker for each camera that is available only on this node.
fn without_next_owner(drain: &Drain, side: &IngestionSide) -> Vec<Blocker> {
    let has_owner = |stream| {
        drain
            .cameras
            .get(stream)
            .is_some_and(|camera| camera.live.owner_seen.is_some())
    };
    let without_next_owner = side
        .cameras
        .iter()
        .filter(|camera| camera.available && !has_owner(&camera.stream));
    without_next_owner
        .map(|camera| Blocker::NoNextOwner {
            stream: camera.stream.clone(),
        })
        .collect()
}

/// Performs one step of moving cameras and their readers to other nodes without loss. After the
/// deadline, `force_hand_over` is used instead.
pub(crate) fn hand_over(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    actions: &mut Vec<Action>,
) -> Vec<Blocker> {
    let legs = drain.affected_legs(&seen.legs, Some(side));
    let (bridges, readers): (Vec<ObservedLeg>, Vec<ObservedLeg>) =
        legs.into_iter().partition(|leg| drain.is_bridge(&leg.leg));
    let mut blockers = Vec::new();
    let mut batch = MoveBatch::new(drain, seen, side);
    for camera in &side.cameras {
        let readers: Vec<&ObservedLeg> = readers
            .iter()
            .filter(|leg| leg.stream == camera.stream)
            .collect();
        batch.for_camera(
            drain,
            seen,
            (side.owners.get(&camera.stream), camera),
            &readers,
            &mut blockers,
            actions,
        );
    }

    for bridge in &bridges {
        blockers.push(batch.return_from_bridge(drain, side, bridge));
    }
    if !batch.notices.is_empty() {
        actions.push(Action::Move(batch.notices));
    }

    if let Some(newcomers) = drain.disconnect_blocker(seen) {
        blockers.push(newcomers);
        return blockers;
    }

    disconnect_publishers(drain, seen, side, &mut blockers, actions);
    blockers.extend(released_early(drain, seen, side));
    blockers.extend(pending_loss_reports(drain, seen));
    blockers.extend(disconnect_readers_after_legs(drain, seen, actions));
    blockers
}

/// Collects the move commands for one poll and tracks how much bandwidth the destination nodes have
/// left.
struct MoveBatch {
    to_owners: SpareBandwidth,
    back: SpareBandwidth,
    notices: Vec<LegNotice>,
}

impl MoveBatch {
    fn new(drain: &Drain, seen: &Observation, side: &IngestionSide) -> Self {
        Self {
            to_owners: SpareBandwidth::for_batch(drain, &seen.candidates),
            back: SpareBandwidth::for_batch(drain, &side.distribution),
            notices: Vec::new(),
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
        let Some(progress) = drain
            .cameras
            .get_mut(stream)
            .filter(|camera| !camera.must_reconnect())
        else {
            return;
        };

        if camera.is_pinned && camera.available && owner.is_none() {
            let stream = stream.clone();
            progress.released = drain.order.forced;
            progress.live.last_alone = None;
            return blockers.push(if progress.released {
                Blocker::Releasing { stream }
            } else {
                Blocker::Pinned { stream }
            });
        }

        let is_silent =
            !camera.available || (!camera.sending && progress.live.owner_seen.is_none());
        let silent_since = is_silent.then(|| progress.live.silent_since.unwrap_or(seen.now));
        progress.live.silent_since = silent_since;

        // If the next owner disappeared before MediaMTX dropped the camera's path, no other node
        // has the stream. Keep the camera here.
        progress.released &= progress.live.owner_seen.is_some();

        // Let MediaMTX drop the camera if it has no readers here, or if it is unavailable here
        // while another node has it.
        if progress.released
            || (progress.live.owner_seen.is_some() && !camera.available && !progress.live.is_held)
        {
            progress.released = true;
            blockers.push(Blocker::Releasing {
                stream: stream.clone(),
            });
            return;
        }
        if let Some(since) = silent_since {
            // Wait briefly, because the camera may recover and no other node has it. If the camera
            // stays down, it stops blocking the drain, but this node keeps its path.
            let timeout = if camera.available {
                SILENT_AFTER
            } else {
                UNREACHABLE_AFTER
            };
            if seen.now.since(since) < timeout {
                blockers.push(Blocker::CameraStalled {
                    stream: stream.clone(),
                });
            }

            return;
        }

        let (Some(owner), Some(since)) = (owner, progress.live.owner_seen) else {
            let stream = stream.clone();
            blockers.push(if progress.live.is_held {
                Blocker::HeldCameraNotAccepted { stream }
            } else {
                Blocker::NoNextOwner { stream }
            });
            return;
        };
        if !readers.is_empty() {
            blockers.extend(readers.iter().map(|leg| self.bridge(drain, leg, owner)));
            return;
        }
        if seen.now.since(since) < GOSSIP_DELAY {
            blockers.push(Blocker::OwnerIsNew {
                stream: stream.clone(),
                owner: owner.node.clone(),
            });
            return;
        }

        let pulls = |pull: &crate::Pull| Blocker::StillPulling {
            stream: stream.clone(),
            node: pull.node.clone(),
        };
        blockers.extend(camera.pulls.iter().map(pulls));

        let relay_has_time = seen.now.since(since) < RELAY_TIMEOUT;
        let to_cut = camera
            .pulls
            .iter()
            .filter(|pull| !(pull.moves && relay_has_time));
        disconnect_some(
            drain,
            seen.now,
            to_cut.map(|pull| pull.session.clone()),
            actions,
        );

        let others = seen
            .readers
            .iter()
            .filter(|reader| reader.stream == stream.as_str())
            .count();
        if !camera.pulls.is_empty() || others > 0 {
            return;
        }
        let overlap = match camera.source {
            CameraSource::Pulled => drain.settings.release_after,
            CameraSource::Pushed => drain.settings.release_held_after,
        };
        if seen.now.since(since) < overlap {
            blockers.push(Blocker::OwnerIsNew {
                stream: stream.clone(),
                owner: owner.node.clone(),
            });
            return;
        }

        match drain.cameras.get_mut(stream) {
            Some(progress) if !progress.live.is_held => progress.released = true,
            _ => _ = disconnect_some(drain, seen.now, camera.session.iter().cloned(), actions),
        }

        blockers.push(Blocker::Releasing {
            stream: stream.clone(),
        });
    }

    /// Tells a leg to move to the camera's next owner, if that node has enough spare bandwidth.
    /// Returns the blocker that describes what the leg is waiting for.
    fn bridge(&mut self, drain: &mut Drain, leg: &ObservedLeg, owner: &Owner) -> Blocker {
        let worker = leg.worker.clone();
        let stream = leg.stream.clone();
        let Some(progress) = drain.legs.get_mut(&leg.leg) else {
            return Blocker::InNextBatch { worker, stream };
        };
        if let Some(why) = progress.failed.clone() {
            return Blocker::CannotMove {
                worker,
                stream,
                why,
            };
        }

        if !progress.asked {
            if !self.to_owners.fits(leg) {
                return Blocker::InNextBatch { worker, stream };
            }
            progress.asked = true;
            progress.asked_once = true;

            // A leg on this node moves permanently. A leg on a distribution node moves to the next
            // owner only for the duration of the owner change.
            let reason = if leg.at.is_some() {
                MoveReason::OwnerChanges
            } else {
                MoveReason::NodeLeaves
            };
            let candidate = Candidate {
                node: owner.node.clone(),
                rtsp: owner.rtsp.clone(),
                warm: true,
            };

            drain
                .order_of_nodes
                .insert(stream.clone(), vec![owner.node.clone()]);
            self.notices.push(notice(leg, vec![candidate], reason));
        }

        self.to_owners.take(leg);
        Blocker::Bridging {
            worker,
            stream,
            owner: owner.node.clone(),
        }
    }

    /// Tells a worker that reads directly from the next owner to return to a distribution node.
    /// This waits until no distribution node pulls the stream from this node.
    fn return_from_bridge(
        &mut self,
        drain: &mut Drain,
        side: &IngestionSide,
        leg: &ObservedLeg,
    ) -> Blocker {
        let worker = leg.worker.clone();
        let stream = leg.stream.clone();
        let still_pulled = side
            .cameras
            .iter()
            .any(|camera| camera.stream == stream && !camera.pulls.is_empty());
        let still_read = drain.legs.values().any(|known| {
            known.stream == stream
                && !known.bridge
                && known.at.is_some()
                && known.end == LegEnd::Here
        });
        let home = drain.legs.values().find_map(|known| {
            let same = known.worker == worker && known.stream == stream && !known.bridge;
            known.at.clone().filter(|_| same)
        });

        let Some(progress) = drain.legs.get_mut(&leg.leg) else {
            return Blocker::Bridged { worker, stream };
        };
        if !progress.asked {
            let mut nodes: Vec<&Successor> = rank(&stream, &side.distribution);
            // Prefer the worker's original node, which is where the load balancer sends this
            // stream's readers.
            nodes.sort_by_key(|node| Some(&node.node) != home.as_ref());

            if still_pulled || still_read || nodes.is_empty() || !self.back.fits(leg) {
                return Blocker::Bridged { worker, stream };
            }
            progress.asked = true;
            progress.asked_once = true;
            drain.order_of_nodes.insert(
                stream.clone(),
                nodes.iter().map(|node| node.node.clone()).collect(),
            );

            let offered = nodes
                .iter()
                .take(MAX_CANDIDATES)
                .map(|node| node.to_candidate(&stream));
            self.notices
                .push(notice(leg, offered.collect(), MoveReason::OwnerChanged));
        }

        self.back.take(leg);
        Blocker::Returning { worker, stream }
    }
}

fn notice(leg: &ObservedLeg, candidates: Vec<Candidate>, reason: MoveReason) -> LegNotice {
    let worker = leg.worker.clone();
    let stream = leg.stream.clone();
    LegNotice {
        leg: leg.leg.clone(),
        worker,
        stream,
        candidates,
        reason,
    }
}

/// Disconnects publishing cameras: one at first, then more concurrently as they reconnect to other
/// nodes.
fn disconnect_publishers(
    drain: &mut Drain,
    seen: &Observation,
    side: &IngestionSide,
    blockers: &mut Vec<Blocker>,
    actions: &mut Vec<Action>,
) {
    note_returns(drain, seen, side);
    let mut away = 0;
    let mut due_soon = 0;
    let mut returned = 0;
    let mut missing = 0;
    let mut again = Vec::new();
    let mut waiting = Vec::new();
    for (stream, camera) in drain
        .cameras
        .iter_mut()
        .filter(|(_, camera)| camera.must_reconnect())
    {
        let session = publisher_session(side, stream);
        if camera.disconnected.is_none() {
            waiting.extend(session.map(|session| (stream.clone(), session)));
            continue;
        }

        let gone_for = seen
            .now
            .since(*camera.live.disconnected_at.get_or_insert(seen.now));
        match session {
            None if camera.away_ms.is_some() => returned += 1,
            None if gone_for >= RECONNECT_TIMEOUT => {
                camera.end = CameraEnd::NotSeenElsewhere;
                missing += 1;
            }
            // The camera is still reconnecting, has come back to this node, or has not left yet.
            // After `RECONNECT_TIMEOUT`, it no longer delays the disconnection of other cameras.
            session => {
                away += usize::from(gone_for < RECONNECT_TIMEOUT);
                due_soon += usize::from(gone_for < TYPICAL_RECONNECT_TIME);
                let is_new = session
                    .as_ref()
                    .is_some_and(|session| !drain.live.disconnecting.contains_key(session));
                let last = camera
                    .live
                    .disconnected_again
                    .or(camera.live.disconnected_at);
                if !is_new || last.is_some_and(|last| seen.now.since(last) >= REDISCONNECT_DELAY) {
                    camera.live.disconnected_again = if is_new {
                        Some(seen.now)
                    } else {
                        camera.live.disconnected_again
                    };
                    again.extend(session);
                }

                blockers.push(Blocker::CameraReconnecting {
                    stream: stream.clone(),
                    for_ms: gone_for.as_millis() as u64,
                });
            }
        }
    }

    disconnect_some(drain, seen.now, again.into_iter(), actions);
    if missing >= MAX_MISSING.max(returned / 10) && !waiting.is_empty() {
        blockers.push(Blocker::CamerasDoNotReturn { lost: missing });
        // The remaining cameras stay for now, so advertise this node as their owner again.
        let staying = drain
            .cameras
            .values_mut()
            .filter(|camera| camera.disconnected.is_none());
        staying.for_each(|camera| camera.live.withdrawn = None);
        return;
    }

    let concurrency = |returned: usize| (1 + SLOTS_PER_RECONNECT * returned).min(MAX_RECONNECTING);
    let mut slots = concurrency(returned).saturating_sub(away);
    let next = concurrency(returned + due_soon);
    for (place, (stream, session)) in waiting.into_iter().enumerate() {
        let Some(camera) = drain.cameras.get_mut(&stream) else {
            continue;
        };

        // Stop advertising this node as the stream's owner before disconnecting the camera.
        // Otherwise distribution nodes would reconnect to this node and fail.
        camera.live.withdrawn = (place < next).then(|| camera.live.withdrawn.unwrap_or(seen.now));
        if slots > 0
            && camera
                .live
                .withdrawn
                .is_some_and(|since| seen.now.since(since) >= GOSSIP_DELAY)
        {
            let asked = actions.len();
            disconnect_some(drain, seen.now, std::iter::once(session), actions);
            if let Some(camera) = drain
                .cameras
                .get_mut(&stream)
                .filter(|_| actions.len() > asked)
            {
                camera.disconnected = Some(seen.wall);
                camera.live.disconnected_at = Some(seen.now);
                slots -= 1;
                blockers.push(Blocker::CameraReconnecting { stream, for_ms: 0 });
                continue;
            }
        }

        blockers.push(Blocker::CameraQueued { stream });
    }
}

/// Waits for the pulled cameras that had to leave before the next node could connect, so that their
/// gaps can be reported.
fn released_early(
    drain: &Drain,
    seen: &Observation,
    side: &IngestionSide,
) -> impl Iterator<Item = Blocker> {
    drain
        .cameras
        .iter()
        .filter(|(stream, _)| !side.has(stream))
        .filter_map(|(stream, camera)| {
            let away = seen.now.since(camera.live.last_alone?.0);
            (away < RECONNECT_TIMEOUT).then(|| Blocker::CameraReconnecting {
                stream: stream.clone(),
                for_ms: away.as_millis() as u64,
            })
        })
}

/// Records the downtime of each camera that now publishes to another node.
fn note_returns(drain: &mut Drain, seen: &Observation, side: &IngestionSide) {
    for (stream, owner) in &side.owners {
        let here = publisher_session(side, stream).is_some();
        if let Some(camera) = drain.cameras.get_mut(stream)
            && camera.source == CameraSource::Pushed
            && camera.away_ms.is_none()
            && let (Some(gone), Some(gone_at), false) =
                (camera.disconnected, camera.live.disconnected_at, here)
        {
            // Compute the downtime from the time at which the new owner got the stream. The two
            // nodes' clocks may differ, so cap the result at the time that this node has waited.
            let waited = seen.now.since(gone_at).as_millis() as u64;
            let by_owner = owner.since.0.checked_sub(gone.0).unwrap_or(waited);
            camera.away_ms = Some(by_owner.min(waited));
        }
    }
}

/// Returns a blocker for each worker whose camera has reconnected but which has not yet reported
/// its missed frames.
fn pending_loss_reports(drain: &Drain, seen: &Observation) -> Vec<Blocker> {
    let awaited = drain.legs.values().filter(|leg| {
        let camera = drain
            .cameras
            .get(&leg.stream)
            .and_then(|camera| camera.live.owner_seen);
        let lately = camera.is_some_and(|back| seen.now.since(back) < LOSS_REPORT_TIMEOUT);
        leg.end == LegEnd::CameraLeft && leg.acknowledged && leg.counters.is_none() && lately
    });
    awaited
        .map(|leg| Blocker::LossReportPending {
            worker: leg.worker.clone(),
            stream: leg.stream.clone(),
        })
        .collect()
}

/// Returns the session ID of a camera that publishes to this node.
fn publisher_session(side: &IngestionSide, stream: &StreamName) -> Option<String> {
    let here = |camera: &&ObservedCamera| {
        camera.source == CameraSource::Pushed && camera.stream == *stream
    };
    side.cameras.iter().find(here)?.session.clone()
}

/// Disconnects the remaining readers and cameras after the deadline. Workers that read directly
/// from a next owner are still told to return to a distribution node.
pub(crate) fn force_hand_over(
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

    let pulls = side
        .cameras
        .iter()
        .flat_map(|camera| &camera.pulls)
        .map(|pull| pull.session.clone());
    disconnect_some(
        drain,
        seen.now,
        seen.legs.iter().map(|leg| leg.session.clone()).chain(pulls),
        actions,
    );

    for camera in &side.cameras {
        let Some(progress) = drain.cameras.get_mut(&camera.stream) else {
            continue;
        };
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
    let mut batch = MoveBatch::new(drain, seen, side);
    let mut blockers: Vec<Blocker> = Vec::new();
    for leg in drain.affected_legs(&[], Some(side)) {
        if drain.is_bridge(&leg.leg) {
            blockers.push(batch.return_from_bridge(drain, side, &leg));
        }
    }

    if !batch.notices.is_empty() {
        actions.push(Action::Move(batch.notices));
    }
    let connections = seen.legs.len() + seen.readers.len();
    if connections > 0 {
        blockers.push(Blocker::Connections { left: connections });
    }
    if !side.cameras.is_empty() {
        blockers.push(Blocker::Cameras {
            left: side.cameras.len(),
        });
    }

    blockers
}
