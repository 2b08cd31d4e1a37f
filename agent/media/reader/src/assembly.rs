//! Turns RTP packets from legs and frames from recordings into items for the application. This
//! module does no I/O.
//!
//! The stitch merges the live legs, and `Splice` fills the remaining gaps from recordings. This
//! module combines the two, and adds capture times and frame data.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mtxfleet_stitch::{
    AccessUnit, Codec, DiscontinuityKind, LegKey, OWNER_CHANGE_SKIP, Output, Stitch, StitchConfig,
    TrackConfig, TrackId,
};
use mtxfleet_wire::StitchCounters;

use crate::budget::Share;
use crate::capture_time::{self, WallClock};
use crate::clock::wall_now;
use crate::frame::{self, Frame, Item, Track};
use crate::ledger::{Ledger, LedgerEntry};
use crate::leg::LegItem;
use crate::pace::Pace;
use crate::playback;
use crate::resume::{DeliveredFrame, Live, Out, Splice};

/// The tolerance for deciding whether a frame was captured before the worker restarted. It is
/// needed because node clocks differ, and because B-frames carry presentation times.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(500);

/// If a camera's stream is unavailable for longer than this, the camera is assumed to have been
/// switched off, so no frames are counted as missed. Time during which no server responded does not
/// count towards this limit.
const MAX_CRASH_GAP: Duration = Duration::from_secs(30);

/// The maximum number of live frames that are held back while a gap is filled from a recording. The
/// `budget` module also limits their total size.
///
/// Above either limit, the held frames are dropped if the recording also contains them. Otherwise
/// the worker stops reading the recording.
const MAX_HELD_FRAMES: usize = 4096;

/// The shortest gap within one leg that a transparent stream (one that is forwarded to viewers)
/// fills from the recording.
///
/// Shorter gaps come from the camera, so the recording has the same gap. Requesting the recording
/// would only delay the viewers.
const MIN_REPAIRED_GAP: Duration = Duration::from_millis(500);

/// A gap of at most this many packets within one leg is attributed to the camera and is not filled
/// from the recording.
///
/// The gap must also last no longer than one frame interval per lost packet, plus
/// [`REORDERED_FRAMES`] intervals. This rule is needed because at a low frame rate, a few lost
/// packets can span more than [`MIN_REPAIRED_GAP`].
const MAX_CAMERA_GAP_PACKETS: u64 = 16;

/// With B-frames, the timestamps of consecutive frames can be this many frame intervals apart.
const REORDERED_FRAMES: u32 = 5;

/// The number of closed legs whose H.264 or H.265 parameter sets are kept, because frames from
/// those legs may still be queued.
const LEGS_REMEMBERED: usize = 4;

/// The maximum age of a live frame when a slow application reads it. A frame cannot be older,
/// because the server does not buffer more than this.
const MAX_UNREAD_AGE: Duration = Duration::from_secs(120);

pub(crate) struct Assembly {
    /// The instant from which all `now` arguments are measured.
    started: Instant,
    tracks: Vec<Track>,
    /// True if frames carry their RTP packets.
    rtp_packets: bool,
    transparent: bool,
    /// How often a node's relay has signalled a gap with [`OWNER_CHANGE_SKIP`]. Those sequence
    /// numbers are not lost packets.
    owner_change_skips: u64,
    stitch: Stitch,
    /// The leg that delivered the latest frame of the `main_track` track, and the time of that
    /// delivery on the stitch's clock.
    latest: Option<(LegKey, Duration)>,
    /// The leg that most recently replaced another leg. A gap before its first frame was not caused
    /// by that replacement.
    last_covered: Option<LegKey>,
    /// The total time for which reading from the legs was paused. It is subtracted from the
    /// stitch's clock, so that the stitch does not mistake a pause for legs that send no data.
    unread: Duration,
    /// The last time that was passed to the stitch. It is kept so that the stitch's clock never
    /// runs backwards.
    stitch_now: Duration,
    clocks: Vec<WallClock<LegKey>>,
    /// The RTP timestamp and capture time of the last frame with a known capture time on the main
    /// track (`main_track`).
    taken: Option<(i64, SystemTime)>,
    /// The parameter sets per track for each open or recently closed leg. They can differ after a
    /// camera reconnects.
    parameters: Vec<(LegKey, Vec<Bytes>)>,
    /// The most recently closed legs, oldest first.
    closed: VecDeque<LegKey>,
    /// The index of the main track, whose gaps are filled from recordings. It is the first video
    /// track, or the first track if there is no video.
    main_track: usize,
    pace: Pace,
    /// Inserts recorded frames into the gaps of the `main_track` track. If a `Splice` method
    /// produces frames, call it only through `Assembly`, which collects those frames.
    pub splice: Splice<Frame>,
    /// True if recordings or checkpoints are in use, so that frames pass through `splice`, which
    /// fills gaps. Otherwise frames are queued directly and need no content hash.
    is_spliced: bool,
    /// The last reported number of unproven handovers. A handover is unproven if the stitch could
    /// not confirm that no frame was lost or repeated.
    unproven: u64,
    /// The number of handovers that had not been confirmed as lossless (`unproven`) when the
    /// current handover or outage began.
    unproven_before: u64,
    /// `unserved` is how long no server has responded during the current outage. `tried` is the
    /// time of the last update to `unserved`.
    unserved: Duration,
    tried: Duration,
    /// The total number of frames missed during outages and not recovered from a recording.
    missed_frames: u64,
    /// The value of `missed_frames` when the current handover or outage began.
    missed_before: u64,
    /// Whether the current handover or outage has had a gap that no counter shows, because neither
    /// sequence numbers nor timestamps measure it.
    has_unmeasured_gap: bool,
    recordings: bool,
    /// Records delivered frames for checkpoints.
    ledger: Option<Arc<Ledger>>,
    /// The Unix time at which the worker resumed from a checkpoint. The worker may have processed
    /// frames older than this before it restarted.
    resumed_at: Option<Duration>,
    /// Items for the application, in order.
    out: VecDeque<Item>,
    /// The total size of the frames in `out`.
    out_bytes: usize,
    /// The memory budget for `out` and for live frames held while a recording is read.
    share: Share,
    /// True if the memory budget is exhausted.
    is_full: bool,
    /// The new legs that are ready to replace the old leg, because the stitch has aligned all their
    /// tracks. The session empties this list.
    pub covered: Vec<LegKey>,
    /// The number of frames delivered on the main track, which is the first video track if there is
    /// one.
    pub watched_frames: u64,
}

impl Assembly {
    pub(crate) fn new(
        started: Instant,
        tracks: Vec<Track>,
        rtp_packets: bool,
        recordings: bool,
        ledger: Option<Arc<Ledger>>,
    ) -> Self {
        let stitch = stitch_for(&tracks, StitchConfig::default());
        let clocks = tracks
            .iter()
            .map(|track| WallClock::new(track.clock_rate))
            .collect();
        let main_track = tracks
            .iter()
            .position(|track| track.media == "video")
            .unwrap_or(0);
        let needed = |track: &Track| ledger.is_some() || recordings && track.codec != Codec::Other;
        let is_spliced = tracks.get(main_track).is_some_and(needed);
        let splice = Splice::new(
            main_track,
            tracks.get(main_track).map_or(1, |track| track.clock_rate),
        );

        Self {
            started,
            tracks,
            rtp_packets,
            transparent: false,
            owner_change_skips: 0,
            stitch,
            latest: None,
            last_covered: None,
            unread: Duration::ZERO,
            stitch_now: Duration::ZERO,
            clocks,
            taken: None,
            parameters: Vec::new(),
            closed: VecDeque::new(),
            main_track,
            pace: Pace::default(),
            splice,
            is_spliced,
            unproven: 0,
            unproven_before: 0,
            unserved: Duration::ZERO,
            tried: Duration::ZERO,
            missed_frames: 0,
            missed_before: 0,
            has_unmeasured_gap: false,
            recordings,
            ledger,
            resumed_at: None,
            out: VecDeque::new(),
            out_bytes: 0,
            share: Share::of_process(),
            is_full: false,
            covered: Vec::new(),
            watched_frames: 0,
        }
    }

    /// Prepares for a stream that is forwarded to viewers instead of decoded
    /// ([`crate::StreamConfig::transparent`]). Must be called before the first leg is opened.
    pub(crate) fn make_transparent(&mut self) {
        self.transparent = true;
        self.stitch = stitch_for(
            &self.tracks,
            StitchConfig {
                transparent: true,
                ..StitchConfig::default()
            },
        );
    }

    /// The index of the first video track, or 0 if there is no video.
    pub(crate) const fn main_track(&self) -> usize {
        self.main_track
    }

    /// Registers a leg. `described` holds the tracks as this leg's server describes them.
    pub(crate) fn open_leg(&mut self, now: Duration, described: &[Track]) -> LegKey {
        let now = self.stitch_time(now);
        let leg = self.stitch.open_leg(now);
        self.parameters.push((
            leg,
            described
                .iter()
                .map(|track| track.parameter_sets.clone())
                .collect(),
        ));
        leg
    }

    pub(crate) fn push(&mut self, now: Duration, leg: LegKey, item: LegItem) {
        match item {
            LegItem::Report { track, ntp, rtp } => {
                if let Some(clock) = self.clocks.get_mut(track) {
                    clock.report(leg, ntp, rtp);
                }
            }
            LegItem::Rtp { track, packet } => {
                let now = self.stitch_time(now);
                self.stitch.push(now, leg, TrackId(track), packet);
                self.collect();
            }
        }
    }

    pub(crate) fn close_leg(&mut self, now: Duration, leg: LegKey) {
        let now = self.stitch_time(now);
        self.stitch.close_leg(now, leg);
        self.collect();
        self.clocks.iter_mut().for_each(|clock| clock.forget(&leg));

        // Keep the closed leg's parameter sets for now. Its frames may still be queued in the
        // stitch, and recorded frames use the parameter sets of the newest leg.
        self.closed.push_back(leg);
        if self.closed.len() > LEGS_REMEMBERED {
            let oldest = self.closed.pop_front();
            self.parameters.retain(|(of, _)| Some(*of) != oldest);
        }
    }

    pub(crate) fn tick(&mut self, now: Duration) {
        let now = self.stitch_time(now);
        self.stitch.tick(now);
        self.enforce_limits();
        self.collect();
    }

    /// Records that reading from the legs was paused for `time`, so that the stitch does not
    /// conclude that the legs stopped sending data.
    pub(crate) fn not_read_for(&mut self, time: Duration) {
        self.unread += time;
    }

    fn stitch_time(&mut self, now: Duration) -> Duration {
        self.stitch_now = self.stitch_now.max(now.saturating_sub(self.unread));
        self.stitch_now
    }

    /// Removes and returns the next item for the application.
    pub(crate) fn take(&mut self) -> Option<Item> {
        let item = self.out.pop_front()?;
        self.out_bytes -= size(&item);
        Some(item)
    }

    /// Returns an item from [`Assembly::take`] to the front of the queue.
    pub(crate) fn put_back(&mut self, item: Item) {
        self.out_bytes += size(&item);
        self.out.push_front(item);
    }

    /// Returns the number of queued items.
    pub(crate) fn waiting(&self) -> usize {
        self.out.len()
    }

    /// Returns whether the memory budget is exhausted.
    pub(crate) const fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn begin_measuring_pause(&mut self, now: Duration) {
        self.unproven_before = self.unproven;
        self.missed_before = self.missed_frames;
        self.has_unmeasured_gap = false;
        self.unserved = Duration::ZERO;
        self.tried = now;
        self.pace.begin();
    }

    /// Records a failed attempt to open a leg. `may_be_off` is true if the failure suggests that
    /// the stream is not published.
    pub(crate) fn record_failed_attempt(&mut self, now: Duration, may_be_off: bool) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.tried, now));
        if !may_be_off {
            self.unserved += passed;
        }
    }

    pub(crate) fn extra_pause(&mut self) -> Duration {
        self.pace.end()
    }

    /// Returns the typical frame interval, or zero before the second frame.
    pub(crate) fn interval(&self) -> Duration {
        self.pace.usual()
    }

    /// Returns how much media time is missing from the output since the current handover or outage
    /// began. The second value is the frame interval from before it began.
    pub(crate) fn missing(&self) -> (Duration, Duration) {
        self.pace.missing()
    }

    /// Estimates from frame timestamps how many frames were lost in a handover whose legs the
    /// stitch could not align. Sequence numbers cannot be used, because each connection to a camera
    /// numbers its packets independently.
    pub(crate) fn count_missed(&mut self) {
        let (missing, interval) = self.missing();
        let frames = missing
            .as_micros()
            .checked_div(interval.as_micros())
            .unwrap_or(0);
        if self.unproven > self.unproven_before && missing <= MAX_CRASH_GAP + self.unserved {
            // `report_gap` may already have counted some of these frames.
            self.missed_frames = self.missed_frames.max(self.missed_before + frames as u64);
        }
        self.unserved = Duration::ZERO;
    }

    /// Tells the application about a gap. If no sequence numbers measure the gap, as after a crash
    /// of the node that pulled the camera, this estimates the missed frames from its length.
    fn report_gap(&mut self, gap: frame::Discontinuity) {
        let missed = self.missed_frames;
        if gap.kind == DiscontinuityKind::Lost
            && gap.lost_packets.is_none()
            && let Some(lasted) = gap.lasted(self.watched_rate())
            && lasted <= MAX_CRASH_GAP + self.unserved
            && !self.interval().is_zero()
        {
            let intervals = lasted.div_duration_f64(self.interval()).round() as u64;
            self.missed_frames += intervals.saturating_sub(1);
        }
        self.has_unmeasured_gap |= gap.lost_packets.is_none() && self.missed_frames == missed;
        self.out.push_back(Item::Discontinuity(gap));
    }

    fn watched_rate(&self) -> u32 {
        self.tracks
            .get(self.main_track)
            .map_or(1, |track| track.clock_rate.max(1))
    }

    /// Updates the frame count and the frame timing statistics after a frame of the main track was
    /// delivered.
    fn record_delivery(&mut self, time: i64) {
        let clock = i128::from(self.watched_rate());
        self.watched_frames += 1;
        self.pace
            .record_media_time((i128::from(time) * 1_000_000 / clock) as i64);
        self.pace.frame(self.started.elapsed());
    }

    /// Returns the counters, which never decrease. A gap counts as lost only when no recording can
    /// fill it, and a frame counts only when it is delivered.
    pub(crate) fn counters(&self) -> StitchCounters {
        let counted = self.stitch.counters();
        let Splice {
            replayed,
            given_before,
            repaired_packets,
            ..
        } = self.splice;
        let undecided = self.splice.undecided();
        StitchCounters {
            frames: (counted.frames + replayed).saturating_sub(given_before + undecided.frames),
            handovers: counted.handovers,
            unproven_handovers: self.unproven,
            lost_packets: counted.lost_packets.saturating_sub(
                repaired_packets + undecided.packets + self.owner_change_skips * OWNER_CHANGE_SKIP,
            ),
            duplicates_dropped: counted.duplicates_dropped,
            replayed,
            missed_frames: self.missed_frames,
        }
    }

    /// Whether a gap is missing from the counters, because a recording may still fill it.
    pub(crate) fn has_open_gap(&self) -> bool {
        let undecided = self.splice.undecided();
        undecided.switches > 0 || undecided.packets > 0
    }

    /// Returns the counters for a drain, which keeps them as final. A move therefore counts as
    /// unproven if its gap is still open or could not be measured.
    pub(crate) fn counters_after_move(&self) -> StitchCounters {
        let mut counters = self.counters();
        if self.unproven == self.unproven_before {
            counters.unproven_handovers +=
                u64::from(self.has_open_gap() || self.has_unmeasured_gap);
        }
        counters
    }

    /// Updates the count of handovers that were not confirmed as lossless, and never lowers it.
    ///
    /// The count excludes handovers that a recording may still repair. `splice` registers such a
    /// handover slightly before the stitch counts it, so the computed value can briefly drop.
    fn note_unproven(&mut self) {
        let made_up_for = self.splice.repaired_switches + self.splice.undecided().switches;
        let counted = self.stitch.counters().unproven_handovers;
        self.unproven = self.unproven.max(counted.saturating_sub(made_up_for));
    }

    fn collect(&mut self) {
        // The stitch emits a gap directly before the frame that follows it. Keep the gap until that
        // frame arrives.
        let mut pending = None;
        while let Some(output) = self.stitch.poll() {
            match output {
                Output::Discontinuity(gap) => pending = Some(gap),
                Output::Unit(unit) => {
                    let mut unreported_gap = 0;
                    match pending.take() {
                        Some(gap)
                            if gap.track.0 == self.main_track
                                && gap.lost_packets == Some(OWNER_CHANGE_SKIP) =>
                        {
                            self.owner_change_skips += 1;
                            let gap = mtxfleet_stitch::Discontinuity {
                                lost_packets: None,
                                ..gap
                            }
                            .into();
                            if self.is_spliced {
                                self.splice.gap(gap);
                            } else {
                                self.report_gap(gap);
                            }
                        }
                        Some(gap) if self.is_camera_gap(&gap, unit.leg) => {
                            unreported_gap = gap.lost_packets.unwrap_or(0);
                        }
                        Some(gap) if self.is_spliced && gap.track.0 == self.main_track => {
                            self.splice.gap(gap.into())
                        }
                        Some(gap) => self.out.push_back(Item::Discontinuity(gap.into())),
                        None => {}
                    }

                    self.unit(&unit, unreported_gap);
                }
                Output::Covered { leg, lossless } => {
                    tracing::debug!(?leg, lossless, "a leg has taken over");
                    self.last_covered = Some(leg);
                    self.covered.push(leg);
                }
            }
        }

        self.drain_splice();
    }

    /// Returns whether this gap in a stream that is forwarded to viewers comes from the camera, so
    /// that a recording could not fill it.
    ///
    /// See [`MIN_REPAIRED_GAP`]. The frame after the gap comes from `next_leg`.
    fn is_camera_gap(&self, gap: &mtxfleet_stitch::Discontinuity, next_leg: LegKey) -> bool {
        let Some((leg, at)) = self.latest else {
            return false;
        };
        if !self.transparent
            || gap.track.0 != self.main_track
            || gap.kind != DiscontinuityKind::Lost
        {
            return false;
        }

        let lasted = frame::Discontinuity::from(*gap)
            .lasted(self.watched_rate())
            .unwrap_or_default();
        if let Some(lost @ ..=MAX_CAMERA_GAP_PACKETS) = gap.lost_packets
            && (leg == next_leg || self.last_covered == Some(next_leg))
            && (self.interval().is_zero()
                || lasted <= self.interval() * (lost as u32 + REORDERED_FRAMES))
        {
            return true;
        }

        let is_short = |lasted: Duration| lasted < MIN_REPAIRED_GAP || lasted < 3 * self.interval();
        // A gap can be attributed to the camera only if the same leg is still delivering. If that
        // leg has been closed or has stalled, another leg is taking over, and every gap should be
        // filled.
        !self.closed.contains(&leg) && is_short(self.stitch_now - at) && is_short(lasted)
    }

    fn unit(&mut self, unit: &AccessUnit, unreported_gap: u64) {
        let index = unit.track.0;
        let (Some(track), Some(clock)) = (self.tracks.get(index), self.clocks.get_mut(index))
        else {
            return;
        };

        let mut none = Bytes::new();
        let sets = self.parameters.iter_mut().find(|(leg, _)| *leg == unit.leg);
        let sets = sets
            .and_then(|(_, sets)| sets.get_mut(index))
            .unwrap_or(&mut none);
        let own = unit.packets.first().map_or(0, |packet| packet.timestamp);
        let (data, parameter_sets) = frame::data(
            &unit.packets,
            unit.keyframe,
            track.codec,
            sets,
            self.rtp_packets,
        );

        let wall = clock.of_frame(unit.leg, own, unit.rtp_time);
        let later = wall.is_none().then(|| Box::new(clock.later(unit.rtp_time)));
        let mut frame = Frame {
            wall,
            parameter_sets,
            replayed: self.may_be_known(wall_now),
            packets: self.rtp_packets.then(|| unit.packets.clone()),
            leg: Some(unit.leg),
            later,
            unreported_gap,
            ..Frame::new(index, track.codec, unit.rtp_time, unit.keyframe, data)
        };

        frame.received = frame
            .received
            .min(self.started + unit.received + self.unread);
        if index != self.main_track {
            return self.out(frame);
        }

        self.latest = Some((unit.leg, self.stitch_now));
        if !self.is_spliced {
            self.record_delivery(unit.rtp_time);
            return self.out(frame);
        }

        let hash = unit.content_hash(track.codec);
        let read = wall_now();
        let time = unit.rtp_time;
        let wall = taken(frame.wall, read);
        self.splice.live(Live {
            hash,
            time,
            wall,
            read,
            received: unit.received,
            frame,
        });

        self.enforce_limits();
    }

    /// Enforces the size limits on the application's queue and on the live frames that are held
    /// back while a recording is read.
    fn enforce_limits(&mut self) {
        let held: usize = self
            .splice
            .held_frames()
            .map(|frame| frame.data.len())
            .sum();
        self.is_full = !self.share.hold(self.out_bytes + held);

        // Frames in the application's queue are freed as the application reads them. A full budget
        // therefore counts only if the held-back live frames use at least as much memory as that
        // queue.
        let is_too_much = self.is_full && held >= self.out_bytes;
        if !self.is_spliced || !is_too_much && self.splice.held() <= MAX_HELD_FRAMES {
            return;
        }

        if self.splice.skip_live() {
            tracing::debug!(
                "too many live frames are waiting for the recording; skipping them because the \
                 recording has them"
            );
        } else {
            tracing::warn!(
                "too many live frames are waiting for the recording; continuing without the \
                 recording"
            );
            self.splice.abandon();
        }
    }

    fn out(&mut self, frame: Frame) {
        self.out_bytes += frame.data.len();
        self.out.push_back(Item::Frame(frame));
    }

    /// Returns whether the worker may have processed a frame with this capture time before it
    /// restarted.
    fn may_be_known(&self, wall: impl FnOnce() -> Duration) -> bool {
        self.resumed_at
            .is_some_and(|resumed_at| wall() < resumed_at + CLOCK_TOLERANCE)
    }

    /// Moves all frames and gap reports that are ready from `splice`, which merges live and
    /// recorded frames, to the application's queue.
    fn drain_splice(&mut self) {
        self.note_unproven();
        while let Some(out) = self.splice.poll() {
            let frame = match out {
                Out::Live { known, frame } => {
                    // A newly opened leg has no sender report yet, so extrapolate the capture time
                    // from an earlier frame.
                    let wall = frame
                        .wall
                        .or_else(|| capture_time::at(self.taken?, known.time, self.watched_rate()));
                    Frame {
                        rtp_time: known.time,
                        wall,
                        entry: self.note(known),
                        ..frame
                    }
                }
                Out::Recorded {
                    known,
                    wall,
                    decode_only,
                    frame,
                } => Frame {
                    rtp_time: known.time,
                    wall: UNIX_EPOCH.checked_add(wall),
                    decode_only,
                    replayed: self.may_be_known(|| known.wall),
                    entry: if decode_only { None } else { self.note(known) },
                    ..frame
                },
                Out::Gap(gap) => {
                    self.report_gap(gap);
                    continue;
                }
            };

            if !frame.decode_only {
                self.record_delivery(frame.rtp_time);
            }
            self.taken = frame.wall.map(|wall| (frame.rtp_time, wall)).or(self.taken);
            self.out(frame);
        }
    }

    fn note(&self, known: DeliveredFrame) -> Option<LedgerEntry> {
        self.ledger.as_ref().map(|ledger| ledger.note(known))
    }

    /// Returns the track to request from recordings, or `None` if recordings cannot be used.
    pub(crate) fn wanted(&self) -> Option<playback::Wanted> {
        let track = self
            .tracks
            .get(self.main_track)
            .filter(|track| self.recordings && track.codec != Codec::Other)?;
        let codec = track.codec;
        let clock_rate = track.clock_rate;
        Some(playback::Wanted {
            codec,
            clock_rate,
            cut: self.rtp_packets,
            found_none_before: false,
        })
    }

    /// Resumes after `tail`, the last frames that the worker processed before it restarted. Live
    /// frames are held back until the recording has filled the gap.
    pub(crate) fn resume(&mut self, tail: Vec<DeliveredFrame>) {
        self.taken = tail
            .last()
            .and_then(|last| Some((last.time, UNIX_EPOCH.checked_add(last.wall)?)));
        self.splice.resume(tail);
        self.resumed_at = Some(wall_now());
    }

    /// Adds the next frame from the recording.
    pub(crate) fn recorded(&mut self, mut unit: playback::Unit) {
        let Some(track) = self.tracks.get(self.main_track) else {
            return;
        };
        let packets = std::mem::take(&mut unit.frame);
        let keyframe = unit.keyframe;

        // Recordings normally contain parameter sets. If not, the camera's current ones are the
        // best guess.
        let mut sets = self
            .parameters
            .last()
            .and_then(|(_, sets)| sets.get(self.main_track))
            .cloned()
            .unwrap_or_default();
        let (data, parameter_sets) =
            frame::data(&packets, keyframe, track.codec, &mut sets, self.rtp_packets);
        let packets = self.rtp_packets.then(|| Arc::new(packets));
        let frame = Frame::new(self.main_track, track.codec, 0, keyframe, data);

        self.splice.recorded(unit.with(Frame {
            parameter_sets,
            recorded: true,
            packets,
            ..frame
        }));
        self.drain_splice();
    }

    /// Reports that the recording has no more frames for now, so live frames will follow soon.
    pub(crate) fn caught_up(&mut self) {
        self.splice.caught_up();
        self.drain_splice();
    }

    /// Stops waiting for the recording to fill the gap.
    pub(crate) fn abandon(&mut self) {
        self.splice.abandon();
        self.drain_splice();
    }

    /// Returns how far the application is behind the camera while frames come from a recording.
    pub(crate) fn backlog(&self) -> Duration {
        self.splice.backlog(wall_now())
    }
}

fn stitch_for(tracks: &[Track], config: StitchConfig) -> Stitch {
    Stitch::new(
        tracks
            .iter()
            .map(|track| TrackConfig {
                codec: track.codec,
                clock_rate: track.clock_rate,
            })
            .collect(),
        config,
    )
}

/// Returns the capture time of a live frame. The reported time is used only if it is plausible,
/// because a camera's clock can be arbitrarily wrong.
fn taken(reported: Option<SystemTime>, now: Duration) -> Duration {
    let reported = reported.and_then(|wall| wall.duration_since(UNIX_EPOCH).ok());
    reported
        .filter(|wall| *wall <= now && now - *wall <= MAX_UNREAD_AGE)
        .unwrap_or(now)
}

fn size(item: &Item) -> usize {
    match item {
        Item::Frame(frame) => frame.data.len(),
        Item::Discontinuity(_) => 0,
    }
}

#[cfg(test)]
mod tests;
