//! The state of a drain and its public operations: begin, resume, observe, cancel and report. The
//! phase logic is in the `phase_*` modules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{
    DrainId, DrainOutcome, DrainRecord, DrainReport, DrainView, LegEnd, LegId, Mono, NodeId, Phase,
    PhaseTime, PlanId, RequestedBy, SCHEMA, StreamName, UnixMillis, WorkerReport,
};
use serde::{Deserialize, Serialize};

use crate::action::Action;
use crate::blockers::Blocker;
use crate::cameras::{CameraProgress, LiveCamera};
use crate::leg::LegProgress;
use crate::observation::Observation;
use crate::phase_3_worker_migration::forget_disconnected;
use crate::settings::DrainSettings;
use crate::transition;

/// The maximum number of suggested target nodes per leg in a drain notice, which is as many as a
/// worker tries.
///
/// Listing every node of a large fleet would exceed the message size that workers accept.
pub(crate) const MAX_CANDIDATES: usize = 4;

/// The byte budget for streams and moving legs in the drain's gossip report.
///
/// Gossip accepts 60,000 bytes per value. The rest is reserved for the reasons why the drain is
/// waiting, and for the names of up to 255 nodes that can take over.
const MAX_STREAM_BYTES: usize = 40_000;

/// The byte budget, in the drain's gossip report, for the names of the nodes that can take over
/// streams.
const MAX_NODE_NAME_BYTES: usize = 15_000;

/// MediaMTX counts as unresponsive after this long without a sample. It is polled five times per
/// second during a drain.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);

/// Identifies a drain: the node, the reason and the requester.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainSpec {
    pub drain: DrainId,
    pub node: NodeId,
    pub reason: String,
    pub forced: bool,
    /// Keep the machine running after the drain.
    pub keep: bool,
    /// The drain was requested manually, not by a scaling plan or a node replacement.
    #[serde(rename = "by_hand")]
    pub manual: bool,
    /// The source of a manual drain request, or `None` for an automatic drain. It is copied to
    /// [`DrainRecord::ordered_by`].
    pub ordered_by: Option<RequestedBy>,
    /// The scaling plan that selected this node.
    pub plan: Option<PlanId>,
}

impl DrainSpec {
    /// Marks the drain as requested by an operator, so that no scaling plan can cancel it. If
    /// `machine` is true, the machine also keeps running after the drain.
    pub fn keep(&mut self, machine: bool) {
        self.keep = self.keep || machine;
        self.manual = true;
        self.ordered_by = Some(RequestedBy::Operator);
        self.plan = None;
    }
}

/// One drain of this node, from the request to the final record. The state is saved to disk, and
/// skipped fields are rebuilt after a restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Drain {
    pub(crate) order: DrainSpec,
    pub(crate) settings: DrainSettings,
    pub(crate) started: UnixMillis,
    pub(crate) phase: Phase,
    pub(crate) phases: Vec<PhaseTime>,
    pub(crate) legs: BTreeMap<LegId, LegProgress>,
    /// For each stream, the nodes that can take it over, best first. The order is the one that
    /// workers received in their first notice.
    pub(crate) order_of_nodes: BTreeMap<StreamName, Vec<NodeId>>,
    pub(crate) readers_disconnected: u32,
    pub(crate) viewers_disconnected: u32,
    /// The number of viewers that left without being disconnected.
    pub(crate) viewers_left: u32,
    /// The number of ended legs that were removed from `legs`. They are removed so that a client
    /// that keeps reconnecting cannot grow `legs` without bound.
    pub(crate) legs_more: u32,
    pub(crate) out_of_balancer_seconds: Option<f64>,
    /// Whether this is an ingestion node. Only ingestion nodes have entries in `cameras`.
    pub(crate) ingestion: bool,
    pub(crate) cameras: BTreeMap<StreamName, CameraProgress>,
    /// The time into phase 3 at which a camera last moved. The phase's deadline counts from this
    /// point.
    pub(crate) moved_after: Duration,
    /// The wall-clock time at which the phase began. Used by [`Drain::resume`].
    pub(crate) phase_entered_wall: UnixMillis,
    /// When the machine will be terminated, if known. This is [`Live::terminates_at`] in wall-clock
    /// time, saved so that [`Drain::resume`] can restore it.
    pub(crate) gone_wall: Option<UnixMillis>,
    /// The time until which load balancers may still route new clients here. This is
    /// [`Live::new_clients_until`] in wall-clock time, saved so that [`Drain::resume`] can restore
    /// it.
    #[serde(default)]
    pub(crate) newcomers_until_wall: UnixMillis,
    #[serde(skip)]
    pub(crate) live: Live,
}

/// The part of a drain's state that is not saved to disk.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Live {
    /// When the machine will be terminated regardless of the drain's progress, if known.
    pub(crate) terminates_at: Option<Mono>,
    /// Load balancers may route new connections here until this time, although they have received
    /// the `drain` state.
    pub(crate) new_clients_until: Mono,
    pub(crate) begun: Mono,
    pub(crate) phase_entered: Mono,
    /// The time spent in this phase before the agent restarted.
    pub(crate) spent_before: Duration,
    pub(crate) blockers: Vec<Blocker>,
    /// When each session was last asked to close, so that the request is not repeated on every
    /// poll.
    pub(crate) disconnecting: BTreeMap<String, Mono>,
    /// The viewer sessions in the last poll, with their streams.
    pub(crate) viewers_here: BTreeMap<String, String>,
    /// The highest number of connections seen in one poll during this phase. It determines how much
    /// extra time after the phase's deadline is allowed for disconnecting clients.
    pub(crate) peak_connections: usize,
    pub(crate) over: bool,
}

impl Drain {
    /// Starts a drain. Load balancers should stop selecting the node from now on. Phase 1 notifies
    /// the load balancers and the workers. Phase 2 confirms that the load balancers have received
    /// the `drain` state.
    pub fn begin(
        order: DrainSpec,
        settings: DrainSettings,
        now: Mono,
        wall: UnixMillis,
    ) -> (Self, Vec<Action>) {
        let drain = Self {
            order,
            settings,
            started: wall,
            phase: Phase::PreNotification,
            phases: Vec::new(),
            legs: BTreeMap::new(),
            order_of_nodes: BTreeMap::new(),
            readers_disconnected: 0,
            viewers_disconnected: 0,
            viewers_left: 0,
            legs_more: 0,
            out_of_balancer_seconds: None,
            ingestion: false,
            cameras: BTreeMap::new(),
            moved_after: Duration::ZERO,
            phase_entered_wall: wall,
            gone_wall: None,
            newcomers_until_wall: UnixMillis::default(),
            live: Live {
                begun: now,
                phase_entered: now,
                ..Live::default()
            },
        };

        (drain, vec![Action::PhaseEntered(Phase::PreNotification)])
    }

    /// Continues the drain in the same phase after an agent restart. Move commands and
    /// unacknowledged notices are sent again.
    ///
    /// Time spent in the phase before the restart, including the agent's downtime, still counts
    /// towards the phase's timeout. The drain could not progress while the agent was down, so that
    /// time is capped to leave at least half of the timeout.
    pub fn resume(&mut self, now: Mono, wall: UnixMillis) -> Vec<Action> {
        self.live.begun = now;
        self.live.phase_entered = now;
        let most = self.progress() + transition::deadline(self, self.phase) / 2;
        self.live.spent_before = wall.since(self.phase_entered_wall).min(most);
        self.live.terminates_at = self.gone_wall.map(|gone| now + gone.since(wall));
        self.live.new_clients_until = now + self.newcomers_until_wall.since(wall);
        for leg in self.legs.values_mut() {
            leg.asked = false;
        }
        vec![Action::PhaseEntered(self.phase)]
    }

    /// Advances the drain as far as the observation allows.
    pub fn observe(&mut self, seen: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.live.over {
            return actions;
        }

        if let (Some(gone), None) = (self.live.terminates_at, self.gone_wall) {
            let left = u64::try_from(gone.since(seen.now).as_millis()).unwrap_or(u64::MAX);
            self.gone_wall = Some(UnixMillis(seen.wall.0.saturating_add(left)));
        }
        self.note_newcomers(seen);
        if let (Some(side), Some(_)) = (&seen.ingestion, seen.sampled_at) {
            self.note_cameras(seen, side);
        }

        self.note_legs(seen, &mut actions);
        self.note_readers(seen);
        transition::advance(self, seen, &mut actions);
        actions
    }

    /// Records a worker's report that it acknowledged, moved or failed to move. Reports for another
    /// drain or an unknown leg are ignored.
    pub fn worker_reported(&mut self, report: WorkerReport) {
        if *report.drain() != self.order.drain {
            return;
        }
        let Some(leg) = self.legs.get_mut(report.leg()) else {
            return;
        };

        leg.acknowledged = true;
        match report {
            // Keep the loss counters from the first acknowledgement as the baseline, because a
            // repeated acknowledgement may arrive after the move.
            WorkerReport::Acknowledged { counters, .. } => {
                leg.lost_before = leg
                    .lost_before
                    .or(counters.map(|counters| counters.lost_packets));
                leg.unproven_before = leg
                    .unproven_before
                    .or(counters.map(|counters| counters.unproven_handovers));
                leg.missed_before = leg
                    .missed_before
                    .or(counters.map(|counters| counters.missed_frames));
            }
            WorkerReport::Returned {
                missing_ms,
                frame_interval_us,
                counters,
                ..
            } => {
                leg.counters = Some(counters);
                let most = |camera: &&mut CameraProgress| {
                    camera
                        .worker_misses_ms
                        .is_none_or(|known| known < missing_ms)
                };
                if let Some(camera) = self.cameras.get_mut(&leg.stream).filter(most) {
                    camera.worker_misses_ms = Some(missing_ms);
                    camera.frame_interval_us = frame_interval_us;
                }
            }
            WorkerReport::Moved {
                to,
                extra_pause_ms,
                counters,
                ..
            } => {
                leg.moved_to = to;
                leg.counters = Some(counters);
                leg.extra_pause_ms = Some(extra_pause_ms);
                if let LegEnd::Moved(known) = &mut leg.end {
                    *known = leg.moved_to.clone();
                }
            }
            // The worker failed to return from its temporary leg to the camera's next owner (a
            // bridge). That leg does not depend on this node, so stop waiting for it. The return
            // can fail because some cameras deliver no video through a distribution node. The
            // worker tries again automatically when the drain ends.
            WorkerReport::Failed { .. } if leg.bridge => leg.bridge = false,
            WorkerReport::Failed { why, .. } => leg.failed = Some(why),
        }
    }

    /// Cancels the drain, which returns the node to service.
    ///
    /// # Errors
    /// Returns the current phase if it is too late to cancel. The drain is then unchanged.
    pub fn cancel(&mut self, now: Mono, wall: UnixMillis) -> Result<Vec<Action>, Phase> {
        if self.live.over || !transition::can_be_cancelled(self.phase) {
            return Err(self.phase);
        }
        let waiting_for = self.live.blockers.iter().map(ToString::to_string).collect();
        transition::record_phase(self, self.spent_in_phase(now), false, waiting_for);
        self.live.over = true;
        Ok(vec![Action::Cancelled(
            self.record(wall, DrainOutcome::Cancelled),
        )])
    }

    pub fn id(&self) -> &DrainId {
        &self.order.drain
    }

    pub const fn order(&self) -> &DrainSpec {
        &self.order
    }

    /// Marks the drain as requested by an operator, regardless of what started it. If `machine` is
    /// true, the machine also keeps running after the drain.
    pub fn keep(&mut self, machine: bool) {
        self.order.keep(machine);
    }

    /// Marks the drain as required by the cloud provider, so that no scaling plan can cancel it and
    /// it never aborts. If `keep` is true, the machine keeps running after the drain, unless an
    /// operator has already decided what happens to it.
    pub const fn leave_to_cloud(&mut self, keep: bool) {
        self.order.keep |= keep && !self.order.manual;
        self.order.plan = None;
    }

    pub const fn started(&self) -> UnixMillis {
        self.started
    }

    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// The phases that have finished.
    pub fn phases(&self) -> &[PhaseTime] {
        &self.phases
    }

    /// The latest time at which the last phase ends, assuming that no more cameras move.
    pub fn deadline(&self) -> UnixMillis {
        let longest = self.settings.total(self.ingestion) + self.moved_after;
        self.end_after_newcomers(UnixMillis(self.started.0 + longest.as_millis() as u64))
    }

    /// Selects as many moving legs and streams as fit into a gossip report. Moving legs come first,
    /// because their workers need a destination. The other streams follow in the order in which
    /// their cameras move. Entries that do not fit are reported once earlier ones are gone.
    fn select_for_report(
        &self,
        publishes: impl Fn(&StreamName) -> bool,
    ) -> (Vec<LegId>, BTreeSet<&StreamName>) {
        let here = self.legs.iter().filter(|(_, leg)| leg.end == LegEnd::Here);
        let mut legs: Vec<(bool, &StreamName, &LegId)> = here
            .map(|(id, leg)| (!leg.asked || leg.failed.is_some(), &leg.stream, id))
            .collect();
        legs.sort_unstable();

        let mut moving = Vec::new();
        let mut streams = BTreeSet::new();
        let mut bytes_left = MAX_STREAM_BYTES;
        for (stays, stream, id) in legs {
            // Estimate the bytes that this entry adds to the JSON report: `"ID",` for the leg,
            // `"STREAM":[254,253,252],` for the stream, and another `"STREAM",` for a publishing
            // camera.
            let of_leg = if stays { 0 } else { id.as_str().len() + 3 };
            let names = 1 + usize::from(publishes(stream));
            let of_stream = if streams.contains(stream) {
                0
            } else {
                names * (stream.as_str().len() + 3) + 14
            };
            let Some(left) = bytes_left.checked_sub(of_leg + of_stream) else {
                continue;
            };

            bytes_left = left;
            streams.insert(stream);
            if !stays {
                moving.push(id.clone());
            }
        }

        (moving, streams)
    }

    /// Starts the state machine of a move during which the node stays in service.
    pub(crate) fn only_phase_3(
        id: DrainId,
        node: NodeId,
        settings: DrainSettings,
        now: Mono,
        wall: UnixMillis,
    ) -> Self {
        let (reason, forced, keep, manual, ordered_by, plan) = Default::default();
        let order = DrainSpec {
            drain: id,
            node,
            reason,
            forced,
            keep,
            manual,
            ordered_by,
            plan,
        };

        Self {
            phase: Phase::WorkerMigration,
            ..Self::begin(order, settings, now, wall).0
        }
    }

    /// Builds the report that is published through gossip.
    pub fn report(&self) -> DrainReport {
        let publishes = |stream: &StreamName| {
            self.cameras
                .get(stream)
                .is_some_and(CameraProgress::must_reconnect)
        };
        let (moving, streams) = self.select_for_report(publishes);
        let mut nodes: Vec<NodeId> = Vec::new();
        let mut bytes_left = MAX_NODE_NAME_BYTES;

        // If the names of a stream's successor nodes do not fit in the report, its workers use
        // another listed node or the load balancer.
        let mut index = |node: &NodeId| -> Option<u8> {
            if let Some(at) = nodes.iter().position(|known| known == node) {
                return u8::try_from(at).ok();
            }
            let at = u8::try_from(nodes.len()).ok()?;
            bytes_left = bytes_left.checked_sub(node.as_str().len() + 3)?;
            nodes.push(node.clone());
            Some(at)
        };

        // List three target nodes per stream. That is enough for a worker, and keeps the report
        // small.
        let streams = streams.into_iter().map(|stream| {
            let order = self
                .order_of_nodes
                .get(stream)
                .map(Vec::as_slice)
                .unwrap_or_default();
            (
                stream.clone(),
                order.iter().take(3).filter_map(&mut index).collect(),
            )
        });

        let streams: BTreeMap<StreamName, Vec<u8>> = streams.collect();
        let pushed = streams
            .keys()
            .filter(|stream| publishes(stream))
            .cloned()
            .collect();
        let waits = self.live.blockers.iter().map(Blocker::stable_text);
        DrainReport {
            id: self.order.drain.clone(),
            phase: self.phase,
            started: self.started,
            deadline: self.deadline(),
            moving,
            waiting_for: waits.take(DrainReport::MAX_WAITING_FOR).collect(),
            waiting_more: self
                .live
                .blockers
                .len()
                .saturating_sub(DrainReport::MAX_WAITING_FOR) as u32,
            streams,
            nodes,
            pushed,
        }
    }

    /// Builds the live status that operators see.
    pub fn view(&self, now: Mono) -> DrainView {
        let spent = self.spent_in_phase(now);
        let longest = transition::deadline(self, self.phase) + self.progress();
        DrainView {
            phase: Some(self.phase),
            seconds_in_phase: spent.as_secs_f64(),
            seconds_left: longest.saturating_sub(spent).as_secs_f64(),
            waiting_for: self.live.blockers.iter().map(ToString::to_string).collect(),
            phases: self.phases.clone(),
            legs: self.leg_outcomes(),
            cameras: self.camera_outcomes(),
            viewers: self.live.viewers_here.len() as u32,
            ..DrainView::inactive(
                self.order.drain.clone(),
                self.order.node.clone(),
                self.started,
            )
        }
    }

    /// Whether MediaMTX has been polled during this phase. An older sample may lack clients that
    /// have connected since.
    pub(crate) fn has_fresh_sample(&self, seen: &Observation) -> bool {
        seen.sampled_at
            .is_some_and(|sampled_at| sampled_at >= self.live.phase_entered)
    }

    /// Returns the reasons for waiting to show while a phase has no MediaMTX sample yet.
    ///
    /// The list is empty until `UNRESPONSIVE_AFTER` has passed, because the sample usually arrives
    /// immediately.
    pub(crate) fn sample_blockers(&self, now: Mono) -> Vec<Blocker> {
        let is_silent = now.since(self.live.phase_entered) >= UNRESPONSIVE_AFTER;
        is_silent
            .then_some(Blocker::ServerUnresponsive)
            .into_iter()
            .collect()
    }

    pub(crate) fn spent_in_phase(&self, now: Mono) -> Duration {
        now.since(self.live.phase_entered) + self.live.spent_before
    }

    /// Returns the extra time after the deadline for disconnecting clients at the configured rate.
    ///
    /// It is based on the peak connection count. If it were based on the remaining connections, it
    /// would shrink as clients are disconnected, and would end when only half of them were gone.
    pub(crate) fn grace_for_disconnects(&self) -> Duration {
        Duration::from_secs_f64(self.live.peak_connections as f64 / self.settings.pace() + 2.0)
    }

    /// Returns the state that a restarted agent needs. The result changes only when the drain has
    /// to be saved again.
    #[must_use]
    pub fn persistent_state(&self) -> Self {
        let mut persistent_state = Self {
            live: Live::default(),
            ..self.clone()
        };
        persistent_state
            .cameras
            .values_mut()
            .for_each(|camera| camera.live = LiveCamera::default());
        persistent_state
    }

    pub(crate) fn note_readers(&mut self, seen: &Observation) {
        if seen.sampled_at.is_some() {
            let viewers = seen
                .viewers
                .iter()
                .map(|viewer| (viewer.session.clone(), viewer.stream.clone()));
            let here = std::mem::replace(&mut self.live.viewers_here, viewers.collect());
            let left = here
                .iter()
                .filter(|(viewer, _)| !self.live.viewers_here.contains_key(*viewer));
            let left = left.filter(|(viewer, _)| !self.live.disconnecting.contains_key(*viewer));

            // MediaMTX disconnects the viewers of a camera that was handed over, so count those
            // viewers as disconnected and not as having left.
            let (cut, left): (Vec<_>, Vec<_>) =
                left.partition(|(_, stream)| self.has_handed_over(stream));
            self.viewers_disconnected += cut.len() as u32;
            self.viewers_left += left.len() as u32;
            forget_disconnected(self, seen);

            let theirs: usize = seen.cameras().map(|camera| 1 + camera.pulls.len()).sum();
            self.live.peak_connections = self
                .live
                .peak_connections
                .max(seen.legs.len() + seen.readers.len() + seen.viewers.len() + theirs);
        }
    }

    fn has_handed_over(&self, stream: &str) -> bool {
        let camera = stream
            .parse()
            .ok()
            .and_then(|stream: StreamName| self.cameras.get(&stream));
        camera.is_some_and(|camera| camera.released || camera.disconnected.is_some())
    }

    pub(crate) fn record(&self, wall: UnixMillis, outcome: DrainOutcome) -> DrainRecord {
        DrainRecord {
            schema: SCHEMA,
            drain: self.order.drain.clone(),
            node: self.order.node.clone(),
            reason: self.order.reason.clone(),
            forced: self.order.forced,
            keep: self.order.keep,
            by_hand: self.order.manual,
            ordered_by: self.order.ordered_by,
            outcome,
            started: self.started,
            ended: wall,
            phases: self.phases.clone(),
            legs: self.leg_outcomes(),
            legs_more: self.legs_more,
            readers_disconnected: self.readers_disconnected,
            viewers_left: self.viewers_left,
            viewers_disconnected: self.viewers_disconnected,
            cameras: self.camera_outcomes(),
            out_of_balancer_seconds: self.out_of_balancer_seconds,
        }
    }
}
