//! The machine's state, and what can be said to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{
    DrainId, DrainOutcome, DrainRecord, DrainReport, DrainView, LegEnd, LegId, Mono, NodeId, OrderedBy, Phase,
    PhaseTime, PlanId, SCHEMA, StreamName, UnixMillis, WorkerReport,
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

/// Nodes that a worker is told of: as many as it tries. In a large fleet a notice that named all of them for each leg would be
/// larger than a worker takes.
pub(crate) const CANDIDATES_TOLD: usize = 4;

/// Bytes of a report for streams and for legs that move, of the 60,000 that gossip takes: the rest is for the nodes that take over,
/// which may be 255, and for what is waited for.
const TOLD: usize = 40_000;

/// And bytes for the names of those nodes.
const TOLD_OF_NODES: usize = 15_000;

/// MediaMTX is looked at five times a second in a drain.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Who wants which node drained, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub drain: DrainId,
    pub node: NodeId,
    pub reason: String,
    pub forced: bool,
    /// The machine is to stay when drained.
    pub keep: bool,
    /// Somebody ordered it, and neither a plan nor a replacement.
    pub by_hand: bool,
    /// As [`DrainRecord::ordered_by`].
    pub ordered_by: Option<OrderedBy>,
    /// The plan that named the node.
    pub plan: Option<PlanId>,
}

impl Order {
    /// Somebody needs this drain, and perhaps the machine after it. No plan takes it back.
    pub fn keep(&mut self, machine: bool) {
        (self.keep, self.by_hand) = (self.keep || machine, true);
        (self.ordered_by, self.plan) = (Some(OrderedBy::Operator), None);
    }
}

/// One drain of this node, from order to record. Serialised whole; what is skipped is found again after a restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Drain {
    pub(crate) order: Order,
    pub(crate) settings: DrainSettings,
    pub(crate) started: UnixMillis,
    pub(crate) phase: Phase,
    pub(crate) phases: Vec<PhaseTime>,
    pub(crate) legs: BTreeMap<LegId, LegProgress>,
    /// For each stream the nodes that take over, best first, as first told.
    pub(crate) order_of_nodes: BTreeMap<StreamName, Vec<NodeId>>,
    pub(crate) readers_disconnected: u32,
    pub(crate) viewers_disconnected: u32,
    /// Viewers that left by themselves.
    pub(crate) viewers_left: u32,
    /// Legs that have ended and are not in `legs` any more: what a client makes again and again is not kept for ever.
    pub(crate) legs_more: u32,
    pub(crate) out_of_balancer_seconds: Option<f64>,
    /// This is an ingestion node, and these are its cameras.
    pub(crate) ingestion: bool,
    pub(crate) cameras: BTreeMap<StreamName, CameraProgress>,
    /// Spent in the third phase when a camera moved last: its deadline counts from there.
    pub(crate) moved_after: Duration,
    /// Wall time at which the phase was entered, for [`Drain::resume`] only.
    pub(crate) phase_entered_wall: UnixMillis,
    /// [`Live::gone`] in wall time, for [`Drain::resume`] only.
    pub(crate) gone_wall: Option<UnixMillis>,
    /// The same of [`Live::newcomers_until`].
    #[serde(default)]
    pub(crate) newcomers_until_wall: UnixMillis,
    #[serde(skip)]
    pub(crate) live: Live,
}

/// What of a drain is not on disk.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Live {
    /// When its machine is gone, whatever is left on it, where that is known.
    pub(crate) gone: Option<Mono>,
    /// Until then load balancers that were told may send newcomers here.
    pub(crate) newcomers_until: Mono,
    pub(crate) begun: Mono,
    pub(crate) phase_entered: Mono,
    /// Spent in this phase before the agent was restarted.
    pub(crate) spent_before: Duration,
    pub(crate) blockers: Vec<Blocker>,
    /// Sessions that were asked to end, and when, so that none is asked at every look.
    pub(crate) disconnecting: BTreeMap<String, Mono>,
    /// Sessions of viewers at the last look, with their streams.
    pub(crate) viewers_here: BTreeMap<String, String>,
    /// Most legs, readers and viewers at one look in this phase: what the pace of disconnections is worked out from.
    pub(crate) most_here: usize,
    pub(crate) over: bool,
}

impl Drain {
    /// Begins. The node is out of the load balancers' choice from this moment: phase 1 announces it to them together
    /// with the workers, phase 2 sees that they heard.
    pub fn begin(order: Order, settings: DrainSettings, now: Mono, wall: UnixMillis) -> (Self, Vec<Action>) {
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
            live: Live { begun: now, phase_entered: now, ..Live::default() },
        };
        (drain, vec![Action::PhaseEntered(Phase::PreNotification)])
    }

    /// Goes on after a restart of the agent, in the phase it was in. Time since then counts, up to half of the phase's
    /// deadline: the phase gets a fair rest of it, since nothing could go on meanwhile. Notices that were not acknowledged
    /// and orders are said again.
    pub fn resume(&mut self, now: Mono, wall: UnixMillis) -> Vec<Action> {
        self.live.begun = now;
        self.live.phase_entered = now;
        let most = self.progress() + transition::deadline(self, self.phase) / 2;
        self.live.spent_before = wall.since(self.phase_entered_wall).min(most);
        self.live.gone = self.gone_wall.map(|gone| now + gone.since(wall));
        self.live.newcomers_until = now + self.newcomers_until_wall.since(wall);
        for leg in self.legs.values_mut() {
            leg.asked = false;
        }
        vec![Action::PhaseEntered(self.phase)]
    }

    /// Goes on as far as it can with what is seen now.
    pub fn observe(&mut self, seen: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.live.over {
            return actions;
        }
        if let (Some(gone), None) = (self.live.gone, self.gone_wall) {
            let left = u64::try_from(gone.since(seen.now).as_millis()).unwrap_or(u64::MAX);
            self.gone_wall = Some(UnixMillis(seen.wall.0.saturating_add(left)));
        }
        self.note_newcomers(seen);
        if let (Some(side), Some(_)) = (&seen.ingestion, seen.looked) {
            self.note_cameras(seen.now, side);
        }
        self.note_legs(seen, &mut actions);
        self.note_readers(seen);
        transition::advance(self, seen, &mut actions);
        actions
    }

    /// A worker acknowledged, moved, or could not. Reports on another drain or an unknown leg change nothing.
    pub fn worker_reported(&mut self, report: WorkerReport) {
        if *report.drain() != self.order.drain {
            return;
        }
        let Some(leg) = self.legs.get_mut(report.leg()) else { return };
        leg.acknowledged = true;
        match report {
            // What comes again comes perhaps after the move.
            WorkerReport::Acknowledged { counters, .. } => {
                leg.lost_before = leg.lost_before.or(counters.map(|counters| counters.lost_packets));
                leg.missed_before = leg.missed_before.or(counters.map(|counters| counters.missed_frames));
            }
            WorkerReport::Returned { missing_ms, frame_interval_us, counters, .. } => {
                leg.counters = Some(counters);
                let most =
                    |camera: &&mut CameraProgress| camera.worker_misses_ms.is_none_or(|known| known < missing_ms);
                if let Some(camera) = self.cameras.get_mut(&leg.stream).filter(most) {
                    (camera.worker_misses_ms, camera.frame_interval_us) = (Some(missing_ms), frame_interval_us);
                }
            }
            WorkerReport::Moved { to, extra_pause_ms, counters, .. } => {
                leg.moved_to = to;
                leg.counters = Some(counters);
                leg.extra_pause_ms = Some(extra_pause_ms);
                if let LegEnd::Moved(known) = &mut leg.end {
                    *known = leg.moved_to.clone();
                }
            }
            WorkerReport::Failed { why, .. } => leg.failed = Some(why),
        }
    }

    /// Cancels; the node goes back into service.
    ///
    /// # Errors
    /// `Err(phase)` when it is too late; the drain then goes on unchanged.
    pub fn cancel(&mut self, now: Mono, wall: UnixMillis) -> Result<Vec<Action>, Phase> {
        if self.live.over || !transition::can_be_cancelled(self.phase) {
            return Err(self.phase);
        }
        let waiting_for = self.live.blockers.iter().map(ToString::to_string).collect();
        transition::note(self, self.spent_in_phase(now), false, waiting_for);
        self.live.over = true;
        Ok(vec![Action::Cancelled(self.record(wall, DrainOutcome::Cancelled))])
    }

    pub fn id(&self) -> &DrainId {
        &self.order.drain
    }

    pub const fn order(&self) -> &Order {
        &self.order
    }

    /// Somebody needs it, whoever began it.
    pub fn keep(&mut self, machine: bool) {
        self.order.keep(machine);
    }

    /// The cloud needs it: no plan takes it back, and it does not give itself up. `keep`: the machine stays, unless an operator
    /// has said what becomes of it.
    pub const fn leave_to_cloud(&mut self, keep: bool) {
        self.order.keep |= keep && !self.order.by_hand;
        self.order.plan = None;
    }

    pub const fn started(&self) -> UnixMillis {
        self.started
    }

    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// Those that are over.
    pub fn phases(&self) -> &[PhaseTime] {
        &self.phases
    }

    /// When the last phase ends at the latest, if no more cameras move.
    pub fn deadline(&self) -> UnixMillis {
        let longest = self.settings.total(self.ingestion) + self.moved_after;
        self.end_after_newcomers(UnixMillis(self.started.0 + longest.as_millis() as u64))
    }

    /// Legs that are asked to move now, and streams that legs read, as many as gossip takes. Who moves must know where to; of the
    /// others those come first whose cameras go first. The rest is told as these go.
    fn told(&self, publishes: impl Fn(&StreamName) -> bool) -> (Vec<LegId>, BTreeSet<&StreamName>) {
        let here = self.legs.iter().filter(|(_, leg)| leg.end == LegEnd::Here);
        let mut legs: Vec<(bool, &StreamName, &LegId)> =
            here.map(|(id, leg)| (!leg.asked || leg.failed.is_some(), &leg.stream, id)).collect();
        legs.sort_unstable();
        let (mut moving, mut streams, mut bytes_left) = (Vec::new(), BTreeSet::new(), TOLD);
        for (stays, stream, id) in legs {
            // In JSON: `"ID",` and `"STREAM":[254,253,252],`, and `"STREAM",` once more where its camera publishes.
            let of_leg = if stays { 0 } else { id.as_str().len() + 3 };
            let names = 1 + usize::from(publishes(stream));
            let of_stream = if streams.contains(stream) { 0 } else { names * (stream.as_str().len() + 3) + 14 };
            let Some(left) = bytes_left.checked_sub(of_leg + of_stream) else { continue };
            bytes_left = left;
            streams.insert(stream);
            if !stays {
                moving.push(id.clone());
            }
        }
        (moving, streams)
    }

    /// What goes into gossip.
    pub fn report(&self) -> DrainReport {
        let publishes = |stream: &StreamName| self.cameras.get(stream).is_some_and(CameraProgress::is_cut_first);
        let (moving, streams) = self.told(publishes);
        let (mut nodes, mut bytes_left): (Vec<NodeId>, _) = (Vec::new(), TOLD_OF_NODES);
        // A worker of a stream whose nodes have no room goes to one of those told, or through the load balancer.
        let mut index = |node: &NodeId| -> Option<u8> {
            if let Some(at) = nodes.iter().position(|known| known == node) {
                return u8::try_from(at).ok();
            }
            let at = u8::try_from(nodes.len()).ok()?;
            bytes_left = bytes_left.checked_sub(node.as_str().len() + 3)?;
            nodes.push(node.clone());
            Some(at)
        };
        // Three choices are enough for a worker, and keep the report small.
        let streams = streams.into_iter().map(|stream| {
            let order = self.order_of_nodes.get(stream).map(Vec::as_slice).unwrap_or_default();
            (stream.clone(), order.iter().take(3).filter_map(&mut index).collect())
        });
        let streams: BTreeMap<StreamName, Vec<u8>> = streams.collect();
        let pushed = streams.keys().filter(|stream| publishes(stream)).cloned().collect();
        let waits = self.live.blockers.iter().map(Blocker::gist);
        DrainReport {
            id: self.order.drain.clone(),
            phase: self.phase,
            started: self.started,
            deadline: self.deadline(),
            moving,
            waiting_for: waits.take(DrainReport::WAITS_SAID).collect(),
            waiting_more: self.live.blockers.len().saturating_sub(DrainReport::WAITS_SAID) as u32,
            streams,
            nodes,
            pushed,
        }
    }

    /// What is shown live.
    pub fn view(&self, now: Mono) -> DrainView {
        let (spent, longest) = (self.spent_in_phase(now), transition::deadline(self, self.phase) + self.progress());
        DrainView {
            phase: Some(self.phase),
            seconds_in_phase: spent.as_secs_f64(),
            seconds_left: longest.saturating_sub(spent).as_secs_f64(),
            waiting_for: self.live.blockers.iter().map(ToString::to_string).collect(),
            phases: self.phases.clone(),
            legs: self.leg_outcomes(),
            cameras: self.camera_outcomes(),
            viewers: self.live.viewers_here.len() as u32,
            ..DrainView::in_no_phase(self.order.drain.clone(), self.order.node.clone(), self.started)
        }
    }

    /// Whether MediaMTX was looked at in this phase: an older look may miss who came since.
    pub(crate) fn has_looked(&self, seen: &Observation) -> bool {
        seen.looked.is_some_and(|looked| looked >= self.live.phase_entered)
    }

    /// What there is to say while a phase waits for its first look at MediaMTX: as a rule that comes at once.
    pub(crate) fn silence(&self, now: Mono) -> Vec<Blocker> {
        let is_silent = now.since(self.live.phase_entered) >= SILENT_AFTER;
        is_silent.then_some(Blocker::ServerSilent).into_iter().collect()
    }

    pub(crate) fn spent_in_phase(&self, now: Mono) -> Duration {
        now.since(self.live.phase_entered) + self.live.spent_before
    }

    /// The pace of disconnections may need longer than the deadline leaves: never all at once. Of all that were here in
    /// this phase, not of those left: else the time would run out twice as fast as they go.
    pub(crate) fn grace_for_disconnects(&self) -> Duration {
        Duration::from_secs_f64(self.live.most_here as f64 / self.settings.pace() + 2.0)
    }

    /// What a restarted agent needs of it: equal as long as nothing has to be written to disk again.
    #[must_use]
    pub fn lasting(&self) -> Self {
        let mut lasting = Self { live: Live::default(), ..self.clone() };
        lasting.cameras.values_mut().for_each(|camera| camera.live = LiveCamera::default());
        lasting
    }

    pub(crate) fn note_readers(&mut self, seen: &Observation) {
        if seen.looked.is_some() {
            let viewers = seen.viewers.iter().map(|viewer| (viewer.session.clone(), viewer.stream.clone()));
            let here = std::mem::replace(&mut self.live.viewers_here, viewers.collect());
            let left = here.iter().filter(|(viewer, _)| !self.live.viewers_here.contains_key(*viewer));
            let left = left.filter(|(viewer, _)| !self.live.disconnecting.contains_key(*viewer));
            // Of a camera that was sent on MediaMTX disconnects them.
            let (cut, left): (Vec<_>, Vec<_>) = left.partition(|(_, stream)| self.has_sent_on(stream));
            self.viewers_disconnected += cut.len() as u32;
            self.viewers_left += left.len() as u32;
            forget_disconnected(self, seen);
            let theirs: usize = seen.cameras().map(|camera| 1 + camera.pulls.len()).sum();
            self.live.most_here =
                self.live.most_here.max(seen.legs.len() + seen.readers.len() + seen.viewers.len() + theirs);
        }
    }

    fn has_sent_on(&self, stream: &str) -> bool {
        let camera = stream.parse().ok().and_then(|stream: StreamName| self.cameras.get(&stream));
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
            by_hand: self.order.by_hand,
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
