//! What a drain knows of an ingestion node's cameras, and what it says of them.

use std::time::Duration;

use mtxfleet_wire::{CameraEnd, CameraOutcome, CameraSource, LegEnd, LegId, Mono, Phase, StreamName, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::drain::Drain;
use crate::observation::{IngestionSide, ObservedLeg};

/// What a worker needs to go back to a distribution node, which may wait for a keyframe.
const BRIDGES_GO_BACK: Duration = Duration::from_secs(10);

/// How far a camera has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CameraProgress {
    pub(crate) source: CameraSource,
    pub(crate) end: CameraEnd,
    /// Pulled: nobody reads it here any more, and MediaMTX may let go of it.
    #[serde(rename = "let_go")]
    pub(crate) released: bool,
    /// Pushed: when it was disconnected.
    pub(crate) disconnected: Option<UnixMillis>,
    pub(crate) away_ms: Option<u64>,
    /// What the worker lacks that lacks most, and the time between two of its frames.
    pub(crate) worker_misses_ms: Option<u64>,
    pub(crate) frame_interval_us: u64,
    #[serde(skip)]
    pub(crate) live: LiveCamera,
}

/// What a restarted agent finds again by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LiveCamera {
    /// Pushed: it is here and at another node too, as `mtxfleet balancer` publishes it. So it moves as a pulled one does.
    pub(crate) is_held: bool,
    /// Since when another node has it.
    pub(crate) owner_seen: Option<Mono>,
    /// Pulled: since when it delivers nothing.
    pub(crate) silent_since: Option<Mono>,
    /// Pushed: since when this node does not claim it any more.
    pub(crate) withdrawn: Option<Mono>,
    /// Pushed: as [`CameraProgress::disconnected`]; after a restart of the agent, the restart.
    pub(crate) disconnected_at: Option<Mono>,
    /// Pushed: when it was last sent away that had come back here.
    pub(crate) sent_again: Option<Mono>,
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

    /// It has to be disconnected before another node can have it.
    pub(crate) fn is_cut_first(&self) -> bool {
        self.source == CameraSource::Pushed && !self.live.is_held
    }

    fn outcome(&self, stream: &StreamName) -> CameraOutcome {
        let frames = |ms: u64| (ms * 1000).checked_div(self.frame_interval_us);
        // What is missing is at first what the camera did not send.
        let not_sent = self.worker_misses_ms.and_then(|ms| frames(ms.min(self.away_ms?)));
        let missed = self.worker_misses_ms.and_then(|ms| frames(ms.saturating_sub(self.away_ms?)));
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
    /// Streams that MediaMTX here must not have any more, though they may be configured.
    pub fn released(&self) -> Vec<StreamName> {
        self.cameras.iter().filter(|(_, camera)| camera.released).map(|(stream, _)| stream.clone()).collect()
    }

    /// Whether MediaMTX here may let go of a camera's stream: nobody who can be told reads it here.
    pub fn is_released(&self, stream: &StreamName) -> bool {
        self.cameras.get(stream).is_some_and(|camera| camera.released)
    }

    /// Whether this node still claims the stream as its own: not once another has it, nor from a moment before its
    /// camera is disconnected. So the resolvers of the distribution nodes send nobody here any more.
    pub fn claims(&self, stream: &StreamName) -> bool {
        let withdrawn = |camera: &CameraProgress| {
            camera.live.owner_seen.is_some()
                || camera.live.withdrawn.is_some()
                || camera.released
                || camera.disconnected.is_some()
        };
        !self.cameras.get(stream).is_some_and(withdrawn)
    }

    /// Every camera that this drain is about.
    pub fn cameras(&self) -> impl Iterator<Item = &StreamName> {
        self.cameras.keys()
    }

    pub(crate) fn camera_outcomes(&self) -> Vec<CameraOutcome> {
        self.cameras.iter().map(|(stream, camera)| camera.outcome(stream)).collect()
    }

    /// Workers that may miss what is only recorded here: those that had to be disconnected.
    pub(crate) fn cut_workers(&self) -> u32 {
        self.legs.values().filter(|leg| leg.end == LegEnd::Disconnected).count() as u32
    }

    /// What counts against the phase's deadline.
    pub(crate) fn without_progress(&self, now: Mono) -> Duration {
        self.spent_in_phase(now).saturating_sub(self.progress())
    }

    /// How far into this phase its deadline begins to count.
    pub(crate) fn progress(&self) -> Duration {
        if self.phase == Phase::WorkerMigration { self.moved_after.max(self.spared()) } else { Duration::ZERO }
    }

    pub(crate) fn is_bridge(&self, leg: &LegId) -> bool {
        self.legs.get(leg).is_some_and(|known| known.bridge)
    }

    /// Workers that still bridge go back after the deadline too: nobody else would tell them.
    pub(crate) fn grace_for_bridges(&self) -> Duration {
        let bridges = self.legs.values().any(|leg| leg.bridge && leg.end == LegEnd::Here);
        if bridges { BRIDGES_GO_BACK } else { Duration::ZERO }
    }

    /// The legs that this drain is about, wherever they read: here, at nodes that pull from here, and those of workers
    /// that bridge the change of their camera's owner.
    pub(crate) fn legs_in_question(&self, here: &[ObservedLeg], side: Option<&IngestionSide>) -> Vec<ObservedLeg> {
        let mut legs = here.to_vec();
        let Some(side) = side else { return legs };
        legs.extend(side.legs_elsewhere.iter().cloned());
        let bridges = side.legs_at_owners.iter().filter(|leg| {
            let left_for_it = self.legs.iter().any(|(id, known)| {
                !known.bridge && known.asked_once && known.at.is_some() && *id != leg.leg && same_reader(known, leg)
            });
            self.legs.get(&leg.leg).map_or(left_for_it, |known| known.bridge)
        });
        legs.extend(bridges.cloned());
        legs
    }

    /// Takes note of the cameras, and of whether others have them.
    pub(crate) fn note_cameras(&mut self, now: Mono, side: &IngestionSide) {
        self.ingestion = true;
        for seen in &side.cameras {
            let new = || CameraProgress::new(seen.source);
            self.cameras.entry(seen.stream.clone()).or_insert_with(new).source = seen.source;
        }
        let mut has_moved = false;
        for (stream, camera) in &mut self.cameras {
            let owner = side.owners.get(stream);
            let here = side.has(stream);
            if here {
                // What is said of one that was disconnected, and is here again, is old.
                camera.live.is_held =
                    camera.source == CameraSource::Pushed && owner.is_some() && camera.disconnected.is_none();
            }
            let is_elsewhere = owner.is_some() && !(here && camera.is_cut_first());
            camera.live.owner_seen = is_elsewhere.then(|| camera.live.owner_seen.unwrap_or(now));
            if let (Some(owner), false) = (owner, here) {
                has_moved |= !matches!(camera.end, CameraEnd::At(_));
                camera.end = CameraEnd::At(owner.node.clone());
            }
        }
        // Those that are cut after the deadline do not put it off.
        let in_time = self.without_progress(now) < self.settings.camera_deadline;
        if has_moved && in_time && self.phase == Phase::WorkerMigration {
            self.moved_after = self.spent_in_phase(now);
        }
    }
}

fn same_reader(known: &crate::LegProgress, leg: &ObservedLeg) -> bool {
    known.worker == leg.worker && known.stream == leg.stream
}
