//! Hands cameras over to other nodes while this node stays in service, for example when a new node
//! joins and gets its share of the cameras.
//!
//! This runs only [phase 3 of an ingestion node's drain](crate::phase_3_camera_migration), on an
//! observation that is filtered to the moving cameras. During the change, workers read directly
//! from the next owner over a temporary leg (a bridge), so they lose no frames. The node stays in
//! the load balancer and keeps its other cameras. Nothing is saved to disk. A restarted agent
//! starts the handover again, and workers leave their bridges automatically.
//!
//! A camera stays on this node if its next owner fails. A camera that still has readers at the
//! deadline moves anyway, and the record lists the workers that were disconnected.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{
    CameraEnd, DrainId, DrainReport, HandOverRecord, LegEnd, Mono, NodeId, Phase, StreamName,
    UnixMillis, WorkerId, WorkerReport,
};

use crate::action::Action;
use crate::drain::Drain;
use crate::observation::{IngestionSide, Observation};
use crate::phase_3_camera_migration as phase_3;
use crate::settings::DrainSettings;
use crate::transition;

/// A handover of some of this node's cameras to other nodes, while this node stays in service.
#[derive(Debug, Clone, PartialEq)]
pub struct CameraMove {
    /// The drain state machine that performs the handover. It starts in phase 3 (camera migration)
    /// and never leaves that phase.
    drain: Drain,
    /// When each camera started to move. Each camera has its own deadline.
    moving: BTreeMap<StreamName, Mono>,
    moved: BTreeMap<StreamName, NodeId>,
    kept: BTreeSet<StreamName>,
}

impl CameraMove {
    pub fn begin(
        id: DrainId,
        node: NodeId,
        settings: DrainSettings,
        now: Mono,
        wall: UnixMillis,
    ) -> Self {
        let drain = Drain {
            ingestion: true,
            ..Drain::only_phase_3(id, node, settings, now, wall)
        };
        Self {
            drain,
            moving: BTreeMap::new(),
            moved: BTreeMap::new(),
            kept: BTreeSet::new(),
        }
    }

    pub fn id(&self) -> &DrainId {
        self.drain.id()
    }

    /// The cameras that are currently moving.
    pub fn moving(&self) -> impl Iterator<Item = &StreamName> {
        self.moving.keys()
    }

    /// Adds cameras to the handover. Their deadlines start now. Cameras that are already moving
    /// keep their deadlines.
    pub fn add(&mut self, streams: impl IntoIterator<Item = StreamName>, now: Mono) {
        for stream in streams {
            if let Entry::Vacant(new) = self.moving.entry(stream) {
                self.kept.remove(new.key());
                self.moved.remove(new.key());
                self.drain.cameras.remove(new.key());
                new.insert(now);
            }
        }
    }

    /// Cancels the move of every camera for which `stays` returns true.
    pub fn cancel_where(&mut self, stays: impl Fn(&StreamName) -> bool) {
        let stay: Vec<StreamName> = self
            .moving
            .keys()
            .filter(|stream| stays(stream))
            .cloned()
            .collect();
        for stream in stay {
            self.moving.remove(&stream);
            self.drain.cameras.remove(&stream);
            self.drain.legs.retain(|_, leg| leg.stream != stream);
            self.kept.insert(stream);
        }
    }

    /// Advances the handover as far as the observation allows. Cameras that are not moving are
    /// ignored.
    pub fn observe(&mut self, seen: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        if seen.sampled_at.is_none() {
            return actions;
        }

        let overdue = self.overdue_by(self.drain.settings.camera_deadline, seen.now);
        if let Some(side) = &seen.ingestion {
            // If a camera has passed its deadline and no other node has it, keep it on this node
            // instead of disconnecting its readers.
            self.cancel_where(|stream| {
                overdue.contains(stream) && !side.owners.contains_key(stream) && side.has(stream)
            });
        }

        let seen = filter_cameras(seen, |stream| self.moving.contains_key(stream));
        let late = filter_cameras(&seen, |stream| overdue.contains(stream));
        let in_time = filter_cameras(&seen, |stream| !overdue.contains(stream));
        let Some(side) = &seen.ingestion else {
            return actions;
        };

        self.drain.note_cameras(&seen, side);
        // If the next owner has lost a camera that this node was about to drop (`released`),
        // readers may connect to this node again. Keep the camera here.
        for camera in self
            .drain
            .cameras
            .values_mut()
            .filter(|camera| camera.live.owner_seen.is_none())
        {
            camera.released = false;
        }

        self.drain.note_legs(&seen, &mut actions);
        self.drain.note_readers(&seen);
        let given_up = self.overdue_by(
            transition::deadline(&self.drain, Phase::WorkerMigration),
            seen.now,
        );
        let mut blockers = Vec::new();
        if let Some(side) = &in_time.ingestion {
            blockers.extend(phase_3::hand_over(
                &mut self.drain,
                &in_time,
                side,
                &mut actions,
            ));
        }

        if let (Some(side), false) = (&late.ingestion, overdue.is_empty()) {
            blockers.extend(phase_3::force_hand_over(
                &mut self.drain,
                &late,
                side,
                &mut actions,
            ));
        }

        self.drain.live.blockers = blockers;
        self.remove_finished(side, &given_up);
        actions
    }

    /// Returns the cameras that have been moving for at least `deadline`.
    fn overdue_by(&self, deadline: Duration, now: Mono) -> BTreeSet<StreamName> {
        let overdue_by = self
            .moving
            .iter()
            .filter(|(_, since)| now.since(**since) >= deadline);
        overdue_by.map(|(stream, _)| stream.clone()).collect()
    }

    /// Removes the cameras whose handover is finished. Such a camera has left this node, and its
    /// workers' temporary legs to the next owner (bridges) have ended or timed out.
    fn remove_finished(&mut self, side: &IngestionSide, given_up: &BTreeSet<StreamName>) {
        let bridges = |stream: &StreamName| {
            self.drain
                .legs
                .values()
                .any(|leg| leg.bridge && leg.end == LegEnd::Here && leg.stream == *stream)
        };
        let over = |stream: &&StreamName| {
            !side.has(stream) && (given_up.contains(*stream) || !bridges(stream))
        };
        let over: Vec<StreamName> = self.moving.keys().filter(over).cloned().collect();
        for stream in over {
            self.moving.remove(&stream);
            if let Some(CameraEnd::At(owner)) =
                self.drain.cameras.get(&stream).map(|camera| &camera.end)
            {
                self.moved.insert(stream, owner.clone());
            }
        }
    }

    pub fn is_over(&self) -> bool {
        self.moving.is_empty()
    }

    /// Whether MediaMTX may drop the camera, because no worker reads it from this node any longer.
    pub fn is_released(&self, stream: &StreamName) -> bool {
        self.moving.contains_key(stream) && self.drain.is_released(stream)
    }

    /// Records a worker's report that it acknowledged the handover, moved or failed to move. See
    /// [`Drain::worker_reported`].
    pub fn worker_reported(&mut self, report: WorkerReport) {
        self.drain.worker_reported(report);
    }

    /// The time at which the remaining readers of the longest-moving camera are disconnected.
    pub fn deadline(&self) -> UnixMillis {
        let first = self
            .moving
            .values()
            .min()
            .copied()
            .unwrap_or(self.drain.live.begun);
        let added = first.since(self.drain.live.begun) + self.drain.settings.camera_deadline;
        UnixMillis(self.drain.started.0 + added.as_millis() as u64)
    }

    /// Builds the report that is published through gossip.
    pub fn report(&self) -> DrainReport {
        DrainReport {
            deadline: self.deadline(),
            ..self.drain.report()
        }
    }

    pub fn record(&self, wall: UnixMillis) -> HandOverRecord {
        let led = |leg: &&crate::LegProgress| !leg.bridge && leg.asked_once;
        let cut = self
            .drain
            .legs
            .values()
            .filter(|leg| leg.end == LegEnd::Disconnected);
        let workers: BTreeSet<(&WorkerId, &StreamName)> = self
            .drain
            .legs
            .values()
            .filter(led)
            .map(|leg| (&leg.worker, &leg.stream))
            .collect();

        HandOverRecord {
            moved: self.moved.clone(),
            kept: self.kept.iter().cloned().collect(),
            workers: workers.len() as u32,
            cut: cut.map(|leg| leg.worker.clone()).collect(),
            seconds: wall.since(self.drain.started).as_secs_f64(),
        }
    }
}

/// Returns a copy of the observation that covers only the wanted cameras.
fn filter_cameras(seen: &Observation, wanted: impl Fn(&StreamName) -> bool) -> Observation {
    let mut seen = seen.clone();
    seen.legs.retain(|leg| wanted(&leg.stream));
    seen.readers.retain(|reader| {
        StreamName::new(reader.stream.as_str()).is_ok_and(|stream| wanted(&stream))
    });
    seen.viewers.clear();
    if let Some(side) = &mut seen.ingestion {
        side.cameras.retain(|camera| wanted(&camera.stream));
        side.legs_elsewhere.retain(|leg| wanted(&leg.stream));
        side.legs_at_owners.retain(|leg| wanted(&leg.stream));
        side.owners.retain(|stream, _| wanted(stream));
    }

    seen
}
