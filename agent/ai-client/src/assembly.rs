//! From packets of legs, and frames of recordings, to items for the application: the stitch and the splice, with wall
//! times and the bytes of frames. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use mtxfleet_stitch::{AccessUnit, Codec, LegKey, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};
use mtxfleet_wire::StitchCounters;

use crate::budget::Share;
use crate::clock::wall_now;
use crate::frame::{self, Frame, Item, Track};
use crate::ledger::{Ledger, LedgerEntry};
use crate::leg::LegItem;
use crate::pace::Pace;
use crate::playback;
use crate::resume::{HandedOver, Live, Out, Splice};
use crate::wall::{self, WallClock};

/// A frame of before this life can have a later time than its beginning: by another node's clock, and by the order of
/// B-frames, whose time is that of their showing.
const CLOCKS_APART: Duration = Duration::from_millis(500);

/// A camera that was away for longer was off: there were no frames to miss. Time in which no server was there to say so does not count.
const LONGEST_CRASH: Duration = Duration::from_secs(30);

/// Frames that may wait for a recording, and no more bytes than `budget` allows. Beyond, they are skipped where it has them, and else
/// go on without it.
const MOST_HELD: usize = 4096;

/// Closed legs whose parameter sets are kept.
const LEGS_REMEMBERED: usize = 4;

/// An application that is behind reads frames this late at most: its server keeps no more.
const LONGEST_UNREAD: Duration = Duration::from_secs(120);

pub(crate) struct Assembly {
    /// Zero of every `now` given here.
    started: Instant,
    tracks: Vec<Track>,
    /// Frames carry their RTP packets.
    rtp_packets: bool,
    stitch: Stitch,
    /// How long nothing was read. For the stitch, which draws conclusions from silence, that time did not pass.
    unread: Duration,
    /// The stitch's clock never runs backwards.
    stitch_now: Duration,
    clocks: Vec<WallClock<LegKey>>,
    /// Of the watched track, when the last frame whose time is known was taken, by its RTP time.
    taken: Option<(i64, SystemTime)>,
    /// Of each leg that is open, or among `closed`, the parameter sets of each track: a camera that comes back may have others.
    parameters: Vec<(LegKey, Vec<Bytes>)>,
    /// The legs that were closed last, oldest first.
    closed: VecDeque<LegKey>,
    /// The first video track, or the first track where there is none.
    watched: usize,
    pace: Pace,
    /// Of the watched track. Whatever makes it give frames goes through the assembly, which fetches them.
    pub splice: Splice<Frame>,
    /// There are recordings or checkpoints. Without, frames go past the splice, which stays empty, and need no hash.
    is_spliced: bool,
    /// Handovers without proof, as last told.
    unproven: u64,
    /// The same when the present handover began, or a leg was lost.
    unproven_before: u64,
    /// Since then: how long no server answered that could have had the stream, and up to when that is known.
    unserved: Duration,
    tried: Duration,
    /// Frames that passed meanwhile, where no recording gave them back.
    missed_frames: u64,
    recordings: bool,
    /// Where frames are noted for checkpoints.
    ledger: Option<Arc<Ledger>>,
    /// Frames taken before this, since 1970, were there before this life of the worker.
    born: Option<Duration>,
    /// Items for the application, in order.
    out: VecDeque<Item>,
    /// Bytes of the frames among them.
    out_bytes: usize,
    /// For these, and for live frames that wait for a recording.
    share: Share,
    /// It holds as much as it may.
    is_full: bool,
    /// Legs that the stitch has covered since these were last taken.
    pub covered: Vec<LegKey>,
    /// Frames of the watched track so far.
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
        let of_stitch = |track: &Track| TrackConfig { codec: track.codec, clock_rate: track.clock_rate };
        let stitch = Stitch::new(tracks.iter().map(of_stitch).collect(), StitchConfig::default());
        let clocks = tracks.iter().map(|track| WallClock::new(track.clock_rate)).collect();
        let watched = tracks.iter().position(|track| track.media == "video").unwrap_or(0);
        let needed = |track: &Track| ledger.is_some() || recordings && track.codec != Codec::Other;
        let is_spliced = tracks.get(watched).is_some_and(needed);
        let splice = Splice::new(watched, tracks.get(watched).map_or(1, |track| track.clock_rate));
        Self {
            started,
            tracks,
            rtp_packets,
            stitch,
            unread: Duration::ZERO,
            stitch_now: Duration::ZERO,
            clocks,
            taken: None,
            parameters: Vec::new(),
            closed: VecDeque::new(),
            watched,
            pace: Pace::default(),
            splice,
            is_spliced,
            unproven: 0,
            unproven_before: 0,
            unserved: Duration::ZERO,
            tried: Duration::ZERO,
            missed_frames: 0,
            recordings,
            ledger,
            born: None,
            out: VecDeque::new(),
            out_bytes: 0,
            share: Share::of_process(),
            is_full: false,
            covered: Vec::new(),
            watched_frames: 0,
        }
    }

    pub(crate) fn tracks(&self) -> &[Track] {
        &self.tracks
    }

    /// `described` are the stream's tracks as this leg's server has them.
    pub(crate) fn open_leg(&mut self, now: Duration, described: &[Track]) -> LegKey {
        let now = self.stitch_time(now);
        let leg = self.stitch.open_leg(now);
        self.parameters.push((leg, described.iter().map(|track| track.parameter_sets.clone()).collect()));
        leg
    }

    pub(crate) fn push(&mut self, now: Duration, leg: LegKey, item: LegItem) {
        match item {
            LegItem::Report { track, ntp, rtp } => {
                if let Some(clock) = self.clocks.get_mut(track) {
                    clock.report(leg, ntp, rtp);
                }
            }
            LegItem::Rtp { track, sequence, timestamp, marker, payload } => {
                let now = self.stitch_time(now);
                self.stitch.push(now, leg, TrackId(track), RtpPacket { sequence, timestamp, marker, payload });
                self.collect();
            }
        }
    }

    pub(crate) fn close_leg(&mut self, now: Duration, leg: LegKey) {
        let now = self.stitch_time(now);
        self.stitch.close_leg(now, leg);
        self.collect();
        self.clocks.iter_mut().for_each(|clock| clock.forget(&leg));
        // What a closed leg brought may still wait in the stitch, and recordings want the last one's.
        self.closed.push_back(leg);
        if self.closed.len() > LEGS_REMEMBERED {
            let oldest = self.closed.pop_front();
            self.parameters.retain(|(of, _)| Some(*of) != oldest);
        }
    }

    pub(crate) fn tick(&mut self, now: Duration) {
        let now = self.stitch_time(now);
        self.stitch.tick(now);
        self.weigh();
        self.collect();
    }

    /// No leg was read for so long, up to now: they were not silent, nobody listened.
    pub(crate) fn not_read_for(&mut self, time: Duration) {
        self.unread += time;
    }

    fn stitch_time(&mut self, now: Duration) -> Duration {
        self.stitch_now = self.stitch_now.max(now.saturating_sub(self.unread));
        self.stitch_now
    }

    /// The next item for the application.
    pub(crate) fn take(&mut self) -> Option<Item> {
        let item = self.out.pop_front()?;
        self.out_bytes -= size(&item);
        Some(item)
    }

    /// Takes back what [`Assembly::take`] gave.
    pub(crate) fn put_back(&mut self, item: Item) {
        self.out_bytes += size(&item);
        self.out.push_front(item);
    }

    /// Items that wait.
    pub(crate) fn waiting(&self) -> usize {
        self.out.len()
    }

    /// No more may wait.
    pub(crate) const fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn begin_measuring_pause(&mut self, now: Duration) {
        self.unproven_before = self.unproven;
        (self.unserved, self.tried) = (Duration::ZERO, now);
        self.pace.begin();
    }

    /// No leg came of what was tried until now. `may_be_off`: perhaps since nobody publishes the stream.
    pub(crate) fn tried_in_vain(&mut self, now: Duration, may_be_off: bool) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.tried, now));
        if !may_be_off {
            self.unserved += passed;
        }
    }

    pub(crate) fn extra_pause(&mut self) -> Duration {
        self.pace.end()
    }

    /// Usual time between two pictures; zero before the second one.
    pub(crate) fn interval(&self) -> Duration {
        self.pace.usual()
    }

    /// Media time that no frame shows since the measuring began, and the frame interval before.
    pub(crate) fn missing(&self) -> (Duration, Duration) {
        self.pace.missing()
    }

    /// Counts what a handover without proof has cost, by the frames' own times: no packet number tells it, since each connection
    /// to a camera has numbers of its own.
    pub(crate) fn count_missed(&mut self) {
        let (missing, interval) = self.missing();
        let frames = missing.as_micros().checked_div(interval.as_micros()).unwrap_or(0);
        if self.unproven > self.unproven_before && missing <= LONGEST_CRASH + self.unserved {
            self.missed_frames += frames as u64;
        }
    }

    fn watched_rate(&self) -> u32 {
        self.tracks.get(self.watched).map_or(1, |track| track.clock_rate.max(1))
    }

    /// A frame of the watched track is handed over.
    fn show(&mut self, time: i64) {
        let clock = i128::from(self.watched_rate());
        self.watched_frames += 1;
        self.pace.shows((i128::from(time) * 1_000_000 / clock) as i64);
        self.pace.frame(self.started.elapsed());
    }

    /// None ever falls: a gap counts as a loss once no recording fills it, and a frame once it goes out.
    pub(crate) fn counters(&self) -> StitchCounters {
        let counted = self.stitch.counters();
        let Splice { replayed, given_before, repaired_packets, .. } = self.splice;
        let undecided = self.splice.undecided();
        StitchCounters {
            frames: (counted.frames + replayed).saturating_sub(given_before + undecided.frames),
            handovers: counted.handovers,
            unproven_handovers: self.unproven,
            lost_packets: counted.lost_packets.saturating_sub(repaired_packets + undecided.packets),
            duplicates_dropped: counted.duplicates_dropped,
            replayed,
            missed_frames: self.missed_frames,
        }
    }

    /// A switch is undecided a little before the stitch counts it, so the figure is kept.
    fn note_unproven(&mut self) {
        let made_up_for = self.splice.repaired_switches + self.splice.undecided().switches;
        let counted = self.stitch.counters().unproven_handovers;
        self.unproven = self.unproven.max(counted.saturating_sub(made_up_for));
    }

    fn collect(&mut self) {
        while let Some(output) = self.stitch.poll() {
            match output {
                Output::Unit(unit) => self.unit(&unit),
                Output::Discontinuity(gap) if self.is_spliced && gap.track.0 == self.watched => {
                    self.splice.gap(gap.into())
                }
                Output::Discontinuity(gap) => self.out.push_back(Item::Discontinuity(gap.into())),
                Output::Covered { leg, lossless } => {
                    tracing::debug!(?leg, lossless, "a leg has taken over");
                    self.covered.push(leg);
                }
            }
        }
        self.give();
    }

    fn unit(&mut self, unit: &AccessUnit) {
        let index = unit.track.0;
        let (Some(track), Some(clock)) = (self.tracks.get(index), self.clocks.get_mut(index)) else { return };
        let mut none = Bytes::new();
        let sets = self.parameters.iter_mut().find(|(leg, _)| *leg == unit.leg);
        let sets = sets.and_then(|(_, sets)| sets.get_mut(index)).unwrap_or(&mut none);
        let own = unit.packets.first().map_or(0, |packet| packet.timestamp);
        let (data, parameter_sets) = frame::data(&unit.packets, unit.keyframe, track.codec, sets, self.rtp_packets);
        let wall = clock.of_frame(unit.leg, own, unit.rtp_time);
        let later = wall.is_none().then(|| Box::new(clock.later(unit.rtp_time)));
        let mut frame = Frame {
            wall,
            parameter_sets,
            replayed: self.may_be_known(wall_now),
            packets: self.rtp_packets.then(|| unit.packets.clone()),
            later,
            ..Frame::new(index, track.codec, unit.rtp_time, unit.keyframe, data)
        };
        frame.received = frame.received.min(self.started + unit.received + self.unread);
        if index != self.watched {
            return self.out(frame);
        }
        if !self.is_spliced {
            self.show(unit.rtp_time);
            return self.out(frame);
        }
        let (hash, read) = (unit.content_hash(track.codec), wall_now());
        let (time, wall) = (unit.rtp_time, taken(frame.wall, read));
        self.splice.live(Live { hash, time, wall, read, received: unit.received, frame });
        self.weigh();
    }

    /// Keeps what waits within bounds.
    fn weigh(&mut self) {
        let held: usize = self.splice.held_frames().map(|frame| frame.data.len()).sum();
        self.is_full = !self.share.hold(self.out_bytes + held);
        // What waits for the application goes as that takes it.
        let is_too_much = self.is_full && held >= self.out_bytes;
        if !self.is_spliced || !is_too_much && self.splice.held() <= MOST_HELD {
            return;
        }
        if self.splice.skip_live() {
            tracing::debug!("too many live frames wait for the recording, which has them, too: they are skipped");
        } else {
            tracing::warn!("too many live frames wait for the recording; they go on without it");
            self.splice.abandon();
        }
    }

    fn out(&mut self, frame: Frame) {
        self.out_bytes += frame.data.len();
        self.out.push_back(Item::Frame(frame));
    }

    /// Whether an earlier life may have had a frame of this time.
    fn may_be_known(&self, wall: impl FnOnce() -> Duration) -> bool {
        self.born.is_some_and(|born| wall() < born + CLOCKS_APART)
    }

    /// What the splice has for the application.
    fn give(&mut self) {
        self.note_unproven();
        while let Some(out) = self.splice.poll() {
            let frame = match out {
                Out::Live { known, frame } => {
                    // What was read before says it of a camera that has only now been opened again.
                    let wall = frame.wall.or_else(|| wall::at(self.taken?, known.time, self.watched_rate()));
                    Frame { rtp_time: known.time, wall, entry: self.note(known), ..frame }
                }
                Out::Recorded { known, wall, decode_only, frame } => Frame {
                    rtp_time: known.time,
                    wall: UNIX_EPOCH.checked_add(wall),
                    decode_only,
                    replayed: self.may_be_known(|| known.wall),
                    entry: if decode_only { None } else { self.note(known) },
                    ..frame
                },
                Out::Gap(gap) => {
                    self.out.push_back(Item::Discontinuity(gap));
                    continue;
                }
            };
            if !frame.decode_only {
                self.show(frame.rtp_time);
            }
            self.taken = frame.wall.map(|wall| (frame.rtp_time, wall)).or(self.taken);
            self.out(frame);
        }
    }

    fn note(&self, known: HandedOver) -> Option<LedgerEntry> {
        self.ledger.as_ref().map(|ledger| ledger.note(known))
    }

    /// For the recording's reader; `None` when there is nothing to be had.
    pub(crate) fn wanted(&self) -> Option<playback::Wanted> {
        let track = self.tracks.get(self.watched).filter(|track| self.recordings && track.codec != Codec::Other)?;
        let (codec, clock_rate) = (track.codec, track.clock_rate);
        Some(playback::Wanted { codec, clock_rate, cut: self.rtp_packets, in_vain: false })
    }

    /// Goes on after these frames, of an earlier life: a recording gives what came since, and live frames wait for it.
    pub(crate) fn resume(&mut self, tail: Vec<HandedOver>) {
        self.taken = tail.last().and_then(|last| Some((last.time, UNIX_EPOCH.checked_add(last.wall)?)));
        self.splice.resume(tail);
        self.born = Some(wall_now());
    }

    /// The next frame of the recording.
    pub(crate) fn recorded(&mut self, mut unit: playback::Unit) {
        let Some(track) = self.tracks.get(self.watched) else { return };
        let (packets, keyframe) = (std::mem::take(&mut unit.frame), unit.keyframe);
        // A recording has its parameter sets in it; where not, those that the camera has now are the best guess.
        let mut sets = self.parameters.last().and_then(|(_, sets)| sets.get(self.watched)).cloned().unwrap_or_default();
        let (data, parameter_sets) = frame::data(&packets, keyframe, track.codec, &mut sets, self.rtp_packets);
        let packets = self.rtp_packets.then(|| Arc::new(packets));
        let frame = Frame::new(self.watched, track.codec, 0, keyframe, data);
        self.splice.recorded(unit.with(Frame { parameter_sets, recorded: true, packets, ..frame }));
        self.give();
    }

    /// The recording has given all that there is so far: live frames follow soon.
    pub(crate) fn caught_up(&mut self) {
        self.splice.caught_up();
        self.give();
    }

    /// The recording will not give what is missing.
    pub(crate) fn abandon(&mut self) {
        self.splice.abandon();
        self.give();
    }

    /// How far the application is behind the camera, while frames come from a recording.
    pub(crate) fn backlog(&self) -> Duration {
        self.splice.backlog(wall_now())
    }
}

/// When a live frame was taken. What was reported is believed as far as it explains why the frame is read only now; a clock
/// may be wrong by any time.
fn taken(reported: Option<SystemTime>, now: Duration) -> Duration {
    let reported = reported.and_then(|wall| wall.duration_since(UNIX_EPOCH).ok());
    reported.filter(|wall| *wall <= now && now - *wall <= LONGEST_UNREAD).unwrap_or(now)
}

fn size(item: &Item) -> usize {
    match item {
        Item::Frame(frame) => frame.data.len(),
        Item::Discontinuity(_) => 0,
    }
}

#[cfg(test)]
mod tests;
