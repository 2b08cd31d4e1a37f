//! Tracks each camera of an ingestion node during a drain, and builds the per-camera results for
//! the drain record.

use std::time::Duration;

use mtxfleet_wire::{
    CameraEnd, CameraOutcome, CameraSource, LegEnd, LegId, Mono, Phase, StreamName, UnixMillis,
};
use serde::{Deserialize, Serialize};

use crate::drain::Drain;
use crate::observation::{IngestionSide, ObservedLeg};
use crate::phase_3_camera_migration::SILENT_AFTER;

/// The time that a worker needs to move from the camera's next owner back to a distribution node.
/// That node may have to wait for a keyframe.
const BRIDGE_RETURN_GRACE: Duration = Duration::from_secs(10);

/// The progress of one camera's handover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CameraProgress {
    pub(crate) source: CameraSource,
    pub(crate) end: CameraEnd,
    /// Set when a pulled camera has no readers left on this node, so MediaMTX may drop it.
    #[serde(rename = "let_go")]
    pub(crate) released: bool,
    /// When a publishing camera was disconnected.
    pub(crate) disconnected: Option<UnixMillis>,
    pub(crate) away_ms: Option<u64>,
    /// The longest gap in video, in milliseconds, that any worker reported for this camera.
    /// `frame_interval_us` comes from the same report.
    pub(crate) worker_misses_ms: Option<u64>,
    pub(crate) frame_interval_us: u64,
    #[serde(skip)]
    pub(crate) live: LiveCamera,
}

/// Camera state that is not saved, because a restarted agent rebuilds it from observations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LiveCamera {
    /// The camera publishes through `mtxfleet balancer`, which sends its stream to both this node
    /// and another node. The camera therefore moves without a disconnect, like a pulled camera.
    pub(crate) is_held: bool,
    /// Whether the camera has been in the inventory during this drain.
    was_listed: bool,
    /// When another node was first seen to have the camera.
    pub(crate) owner_seen: Option<Mono>,
    /// When a pulled or held camera stopped sending data.
    pub(crate) silent_since: Option<Mono>,
    /// When this node stopped advertising itself as the owner of a publishing camera's stream.
    pub(crate) withdrawn: Option<Mono>,
    /// When a publishing camera was disconnected: [`CameraProgress::disconnected`] in monotonic
    /// time. After an agent restart, this is the time of the restart.
    pub(crate) disconnected_at: Option<Mono>,
    /// When a publishing camera was last disconnected a second time, because it had reconnected to
    /// this node.
    pub(crate) disconnected_again: Option<Mono>,
    /// When a pulled camera was last seen sending to this node and to no other.
    pub(crate) last_alone: Option<(Mono, UnixMillis)>,
}

impl CameraProgress {
    pub(crate) fn new(source: CameraSource) -> Self {
        Self {
            source,
            end: CameraEnd::Here,
            released: false,
            disconnected: None,
            away_ms: None,
            worker_misses_ms: None,
            frame_interval_us: 0,
            live: LiveCamera::default(),
        }
    }

    /// Whether the camera must be disconnected before another node can receive it.
    pub(crate) fn must_reconnect(&self) -> bool {
        self.source == CameraSource::Pushed && !self.live.is_held
    }

    /// Notes the gap of a pulled camera that left this node before the next one had it.
    fn measure_gap(
        &mut self,
        seen: &crate::Observation,
        here: Option<&crate::ObservedCamera>,
        owner: Option<&crate::Owner>,
    ) {
        if here.is_some_and(|camera| camera.available) {
            let is_alone = owner.is_none() && here.is_some_and(|camera| camera.sending);
            self.live.last_alone = is_alone.then_some((seen.now, seen.wall));
        } else if let Some(owner) = owner
            && let Some((at, wall)) = self.live.last_alone.take()
        {
            // The two nodes' clocks may differ, so the time that this node has waited is the limit.
            self.away_ms = Some(owner.since.since(wall).min(seen.now.since(at)).as_millis() as u64);
        }
    }

    fn outcome(&self, stream: &StreamName) -> CameraOutcome {
        let frames = |ms: u64| (ms * 1000).checked_div(self.frame_interval_us);
        // Split the worker's gap in two. The camera sent nothing while it was disconnected, so only
        // the rest of the gap counts as missed frames.
        let not_sent = self
            .worker_misses_ms
            .and_then(|ms| frames(ms.min(self.away_ms?)));
        let missed = self
            .worker_misses_ms
            .and_then(|ms| frames(ms.saturating_sub(self.away_ms?)));
        CameraOutcome {
            stream: stream.clone(),
            source: self.source,
            how: self.end.clone(),
            away_ms: self.away_ms,
            frames_not_sent: not_sent,
            frames_missed: missed,
        }
    }
}

impl Drain {
    /// The streams that MediaMTX on this node must drop, even if they are configured.
    pub fn released(&self) -> Vec<StreamName> {
        self.cameras
            .iter()
            .filter(|(_, camera)| camera.released)
            .map(|(stream, _)| stream.clone())
            .collect()
    }

    /// Whether MediaMTX may drop the camera's stream, because no worker reads it from this node any
    /// longer.
    pub fn is_released(&self, stream: &StreamName) -> bool {
        self.cameras
            .get(stream)
            .is_some_and(|camera| camera.released)
    }

    /// Whether this node still advertises itself as the stream's owner.
    ///
    /// It stops doing so when another node has the stream, or shortly before it disconnects the
    /// camera. Distribution nodes then stop resolving the stream to this node.
    pub fn claims(&self, stream: &StreamName) -> bool {
        let withdrawn = |camera: &CameraProgress| {
            camera.live.owner_seen.is_some()
                || camera.live.withdrawn.is_some()
                || camera.released
                || camera.disconnected.is_some()
        };
        !self.cameras.get(stream).is_some_and(withdrawn)
    }

    /// All cameras that this drain tracks.
    pub fn cameras(&self) -> impl Iterator<Item = &StreamName> {
        self.cameras.keys()
    }

    pub(crate) fn camera_outcomes(&self) -> Vec<CameraOutcome> {
        self.cameras
            .iter()
            .map(|(stream, camera)| camera.outcome(stream))
            .collect()
    }

    /// Counts the legs that were disconnected. Their workers may have missed frames that only this
    /// node recorded.
    pub(crate) fn disconnected_workers(&self) -> u32 {
        self.legs
            .values()
            .filter(|leg| leg.end == LegEnd::Disconnected)
            .count() as u32
    }

    /// Returns the time since the current phase last made progress. This is the time that counts
    /// against the phase's deadline.
    pub(crate) fn without_progress(&self, now: Mono) -> Duration {
        self.spent_in_phase(now).saturating_sub(self.progress())
    }

    /// Returns how long after the start of the current phase its deadline starts to count.
    ///
    /// This is zero except in phase 3, where the deadline counts from the last camera move or from
    /// when disconnects are allowed, whichever is later.
    pub(crate) fn progress(&self) -> Duration {
        if self.phase == Phase::WorkerMigration {
            self.moved_after.max(self.disconnect_delay())
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn is_bridge(&self, leg: &LegId) -> bool {
        self.legs.get(leg).is_some_and(|known| known.bridge)
    }

    /// Returns the extra time after the deadline for workers that still read directly from a
    /// camera's next owner. Only this drain can tell them to return to a distribution node.
    pub(crate) fn grace_for_bridges(&self) -> Duration {
        let bridges = self
            .legs
            .values()
            .any(|leg| leg.bridge && leg.end == LegEnd::Here);
        if bridges {
            BRIDGE_RETURN_GRACE
        } else {
            Duration::ZERO
        }
    }

    /// Returns the legs that this drain affects. These are the legs on this node, the legs on nodes
    /// that pull from this node, and workers' temporary legs (bridges) on a camera's next owner.
    pub(crate) fn affected_legs(
        &self,
        here: &[ObservedLeg],
        side: Option<&IngestionSide>,
    ) -> Vec<ObservedLeg> {
        let mut legs = here.to_vec();
        let Some(side) = side else { return legs };
        legs.extend(side.legs_elsewhere.iter().cloned());
        let bridges = side.legs_at_owners.iter().filter(|leg| {
            let left_for_it = self.legs.iter().any(|(id, known)| {
                !known.bridge
                    && known.asked_once
                    && known.at.is_some()
                    && *id != leg.leg
                    && same_reader(known, leg)
            });
            self.legs
                .get(&leg.leg)
                .map_or(left_for_it, |known| known.bridge)
        });

        legs.extend(bridges.cloned());
        legs
    }

    /// Updates the tracked cameras, including whether another node has each of them.
    pub(crate) fn note_cameras(&mut self, seen: &crate::Observation, side: &IngestionSide) {
        let now = seen.now;
        let has_nowhere_to_go = self.order.forced && seen.candidates.is_empty();
        self.ingestion = true;
        for seen in &side.cameras {
            let new = || CameraProgress::new(seen.source);
            self.cameras
                .entry(seen.stream.clone())
                .or_insert_with(new)
                .source = seen.source;
        }

        // A deleted camera does not return, and its readers have not moved.
        self.cameras.retain(|stream, camera| {
            let is_listed = side.listed.contains(stream);
            camera.live.was_listed |= is_listed;
            let is_deleted = camera.live.was_listed
                && !is_listed
                && !side.has(stream)
                && camera.end == CameraEnd::Here;
            if is_deleted {
                self.legs.retain(|_, leg| leg.stream != *stream);
            }
            !is_deleted
        });

        let mut has_moved = false;
        for (stream, camera) in &mut self.cameras {
            let owner = side.owners.get(stream);
            let observed = side.cameras.iter().find(|camera| camera.stream == *stream);
            let here = observed.is_some();
            if let Some(observed) = observed {
                // A stalled camera sends its backlog when it recovers, and only this node's readers
                // are waiting for those frames.
                let may_recover = camera
                    .live
                    .silent_since
                    .is_none_or(|since| now.since(since) < SILENT_AFTER);
                let is_expected_elsewhere =
                    observed.is_held && (observed.sending || may_recover) && !has_nowhere_to_go;
                // A balancer before 0.2.0 does not name its cameras, but only a balancer can
                // publish to two nodes. If the drain has disconnected the camera, it has come back
                // here, and the other node's claim is stale.
                camera.live.is_held = camera.source == CameraSource::Pushed
                    && (is_expected_elsewhere || owner.is_some())
                    && camera.disconnected.is_none();
                camera.live.withdrawn.take_if(|_| camera.live.is_held);
            }
            if camera.source == CameraSource::Pulled {
                camera.measure_gap(seen, observed, owner);
            }

            let is_elsewhere = owner.is_some() && !(here && camera.must_reconnect());
            camera.live.owner_seen = is_elsewhere.then(|| camera.live.owner_seen.unwrap_or(now));
            if let (Some(owner), false) = (owner, here) {
                has_moved |= !matches!(camera.end, CameraEnd::At(_));
                camera.end = CameraEnd::At(owner.node.clone());
            }
        }

        // A camera that moves restarts the phase's deadline, but only if the deadline has not
        // passed yet.
        let in_time = self.without_progress(now) < self.settings.camera_deadline;
        if has_moved && in_time && self.phase == Phase::WorkerMigration {
            self.moved_after = self.spent_in_phase(now);
        }
    }
}

fn same_reader(known: &crate::LegProgress, leg: &ObservedLeg) -> bool {
    known.worker == leg.worker && known.stream == leg.stream
}
