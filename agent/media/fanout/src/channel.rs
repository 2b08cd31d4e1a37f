//! One stream: frames of the upstream, handed to every reader. Never waits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mtxfleet_ai_client::{Frame, ParameterSets, Track};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::packet::{Numbering, Unit};
use crate::sdp;
use crate::writer::{self, Idle, Outgoing};

/// Frames and answers that wait for one reader. Of 25 pictures and 50 pieces of sound a second: half a minute.
pub(crate) const QUEUE_ITEMS: usize = 2048;

/// Bytes of them. 16 s of 8 Mbit/s.
const QUEUE_BYTES: usize = 16 << 20;

/// What is kept since the last keyframe for readers to come, at most: less than the queue that it goes into. A stream
/// that needs more lets a reader wait for the next keyframe.
const KEPT_ITEMS: usize = 1024;
const KEPT_BYTES: usize = 8 << 20;

/// Between two sender reports of a track to one reader; the first goes before its first packet.
const REPORT_PERIOD: Duration = Duration::from_secs(5);

/// How often it is looked who got nothing. MediaMTX ends a source that sends nothing for 10 s.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(3);

/// How long one reader may hold up a stream that catches up. What comes live meanwhile waits at the server, which keeps a few
/// seconds of it.
const HOLDS_UP: Duration = Duration::from_secs(5);

/// What became of the packets for one reader.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Given to its queue.
    pub packets: AtomicU64,
    /// Not given, since the queue was full or a keyframe was waited for after that; or left out again, since newer ones came.
    pub discarded: AtomicU64,
    /// Bytes in the queue.
    pub queued: AtomicUsize,
}

impl Counters {
    /// Packets given and packets discarded.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.packets.load(Relaxed), self.discarded.load(Relaxed))
    }
}

/// Who reads, and where its packets go.
#[derive(Debug, Clone)]
pub(crate) struct Reader {
    /// The interleaved channels of RTP and RTCP, for each track that was set up.
    pub channels: Vec<Option<(u8, u8)>>,
    pub queue: mpsc::Sender<Outgoing>,
    pub counters: Arc<Counters>,
    pub idle: Arc<Idle>,
    /// It leaves unless video goes on, whatever reports say.
    pub wants_fillers: bool,
}

/// When the frame after this one comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Following {
    Later,
    /// Both go into the readers' queues, and from there out with one call.
    AtOnce,
}

/// The first packet that a reader gets of a track.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FirstPacket {
    pub sequence: u16,
    pub timestamp: u32,
}

#[derive(Debug)]
pub(crate) struct Channel {
    pub tracks: Vec<Track>,
    name: String,
    /// Cancelled when the upstream is over: readers are closed then.
    pub closed: CancellationToken,
    /// The track whose keyframes begin what is kept.
    main: Option<usize>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    sdp: Vec<u8>,
    /// The tracks' parameter sets as they are in it, Annex B.
    parameter_sets: Vec<Bytes>,
    numberings: Vec<Numbering>,
    kept: Kept,
    readers: Vec<Subscriber>,
    /// [`Counters::counts`] of all readers that have left.
    past: (u64, u64),
    next_id: u64,
}

/// Everything since the last keyframe, of all tracks; nothing while none is held.
#[derive(Debug, Default)]
struct Kept {
    units: VecDeque<Arc<Unit>>,
    bytes: usize,
}

#[derive(Debug)]
struct Subscriber {
    id: u64,
    to: Reader,
    tracks: Vec<SubscribedTrack>,
    /// It has lost frames, which are counted, and has not caught up since.
    behind: bool,
    /// It was given nothing since this was last looked at.
    got_nothing: bool,
    /// How long it may still hold the stream up.
    holds_up: Duration,
}

/// One track of one reader.
#[derive(Debug)]
struct SubscribedTrack {
    video: bool,
    wait: Wait,
    report_due: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// For nothing: sound is never waited for, video flows.
    No,
    /// Video, for the keyframe that it begins with, or goes on with after frames that nobody has.
    Begin,
    /// Video, for the keyframe after frames were discarded for this reader; what passes meanwhile is counted too.
    GoOn,
}

impl Channel {
    pub(crate) fn new(stream: &str, tracks: Vec<Track>) -> Self {
        let numbering = |track: &Track| {
            // The low bits of a random UUID are random.
            let random = uuid::Uuid::new_v4().as_u128();
            Numbering::new(random as u32, track.payload_type, (random >> 96) as u16)
        };
        let inner = Inner {
            sdp: sdp::describe(stream, &tracks),
            parameter_sets: tracks.iter().map(|track| track.parameter_sets.clone()).collect(),
            numberings: tracks.iter().map(numbering).collect(),
            kept: Kept::default(),
            readers: Vec::new(),
            past: (0, 0),
            next_id: 0,
        };
        Self {
            name: stream.to_owned(),
            main: tracks.iter().position(is_video),
            tracks,
            closed: CancellationToken::new(),
            inner: Mutex::new(inner),
        }
    }

    pub(crate) fn ssrc(&self, track: usize) -> Option<u32> {
        self.lock().numberings.get(track).map(|numbering| numbering.ssrc)
    }

    /// Lets a reader have packets: first `answer` (which is told where each track starts, as far as that is known), then
    /// everything since the last keyframe, then what comes. `None` when the reader's queue is closed or full.
    pub(crate) fn join(&self, reader: Reader, answer: impl FnOnce(&[Option<FirstPacket>]) -> Vec<u8>) -> Option<u64> {
        let now = Instant::now();
        let inner = &mut *self.lock();
        let id = inner.next_id;
        let taken =
            |video| SubscribedTrack { video, wait: if video { Wait::Begin } else { Wait::No }, report_due: now };
        let mut joined = Subscriber {
            id,
            tracks: self.tracks.iter().map(is_video).map(taken).collect(),
            to: reader,
            behind: false,
            got_nothing: false,
            holds_up: HOLDS_UP,
        };
        let start = |track: usize| {
            let mut kept = inner.kept.units.iter().filter(|unit| unit.track == track);
            let first = kept.find(|unit| unit.keyframe || joined.tracks[track].wait == Wait::No)?;
            Some(FirstPacket { sequence: first.sequence, timestamp: first.timestamp })
        };
        let starts: Vec<_> = (0..self.tracks.len()).map(start).collect();
        joined.to.queue.try_send(Outgoing::Message(answer(&starts))).ok()?;
        inner.kept.units.iter().for_each(|unit| joined.offer(unit, Following::AtOnce, now));
        inner.readers.push(joined);
        inner.next_id += 1;
        Some(id)
    }

    /// Without effect when it is not there.
    pub(crate) fn leave(&self, id: u64) {
        let Inner { readers, past, .. } = &mut *self.lock();
        *past = readers.extract_if(.., |reader| reader.id == id).fold(*past, |sum, reader| reader.added_to(sum));
    }

    /// A reader gets these [`Reader::channels`] from now on, video from the next keyframe.
    pub(crate) fn select(&self, id: u64, channels: &[Option<(u8, u8)>]) {
        if let Some(reader) = self.lock().readers.iter_mut().find(|reader| reader.id == id) {
            reader.to.channels = channels.to_vec();
            reader.tracks.iter_mut().filter(|taken| taken.video).for_each(|taken| taken.wait = Wait::Begin);
        }
    }

    /// With the parameter sets that the camera has now.
    pub(crate) fn sdp(&self) -> Vec<u8> {
        self.lock().sdp.clone()
    }

    /// The next frame of the upstream.
    pub(crate) fn push(&self, frame: &Frame, following: Following) {
        let inner = &mut *self.lock();
        if let Some(sets) = &frame.parameter_sets
            && inner.parameter_sets.get(frame.track).is_some_and(|known| *known != sets.annex_b)
        {
            inner.parameter_sets[frame.track] = sets.annex_b.clone();
            inner.sdp = sdp::describe(&self.name, &self.tracks_with(&inner.parameter_sets));
        }
        if let Some(numbering) = inner.numberings.get_mut(frame.track) {
            let unit = numbering.unit(frame);
            inner.hand_out(unit, following, self.main);
        }
    }

    /// Frames are missing here. What follows them shows something that the camera never saw, and decoders do not say so: video
    /// goes on at the next keyframe, for those who read as for those who join.
    pub(crate) fn gap(&self, track: usize) {
        let inner = &mut *self.lock();
        if self.main == Some(track) {
            inner.kept = Kept::default();
        }
        let taken = inner.readers.iter_mut().map(|reader| &mut reader.tracks[track]);
        taken.filter(|taken| taken.video && taken.wait == Wait::No).for_each(|taken| taken.wait = Wait::Begin);
    }

    /// Keeps readers that got nothing for a while: keyframes may be far apart, and a camera away. To be called every [`LOOK_EVERY`].
    /// `is_alive`: all of them are told so.
    pub(crate) fn keep_alive(&self, is_alive: bool) {
        let inner = &mut *self.lock();
        for reader in &mut inner.readers {
            if !std::mem::replace(&mut reader.got_nothing, true) {
                continue;
            }
            if is_alive {
                reader.keep_alive(&inner.numberings);
            }
            if let Some(track) = self.main.filter(|_| reader.to.wants_fillers)
                && let Some(Some((rtp, _))) = reader.to.channels.get(track)
                && let Some(packet) = inner.numberings[track].filler(self.tracks[track].codec)
            {
                let _ = reader.to.queue.try_send(Outgoing::Filler { rtp: *rtp, track, packet });
            }
        }
    }

    /// Whether the next frame should wait, for this long, until readers have taken some of those before it. Only for frames that
    /// come faster than a camera sends. Who is behind already is not waited for.
    pub(crate) fn should_wait(&self, pause: Duration) -> bool {
        let mut wait = false;
        for reader in &mut self.lock().readers {
            wait |= reader.should_wait(pause);
        }
        wait
    }

    /// Packets given to readers and packets discarded, by reader.
    pub(crate) fn readers(&self) -> Vec<(u64, u64)> {
        self.lock().readers.iter().map(|reader| reader.to.counters.counts()).collect()
    }

    /// The same of all readers that there were, together.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let inner = self.lock();
        inner.readers.iter().fold(inner.past, |sum, reader| reader.added_to(sum))
    }

    /// As they are described to who comes now.
    fn tracks_with(&self, parameter_sets: &[Bytes]) -> Vec<Track> {
        let with = |(track, sets): (&Track, &Bytes)| {
            let sets = ParameterSets { annex_b: sets.clone(), in_frame: true };
            let units: Vec<Bytes> = sets.nal_units().collect();
            let fmtp = if units.is_empty() { track.fmtp.clone() } else { sdp::with_parameter_sets(track, &units) };
            Track { fmtp, ..track.clone() }
        };
        self.tracks.iter().zip(parameter_sets).map(with).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn hand_out(&mut self, unit: Unit, following: Following, main: Option<usize>) {
        let (now, unit) = (unit.came, Arc::new(unit));
        self.readers.iter_mut().for_each(|reader| reader.offer(&unit, following, now));
        self.kept.add(unit, main);
    }
}

impl Kept {
    fn add(&mut self, unit: Arc<Unit>, main: Option<usize>) {
        if unit.keyframe && main == Some(unit.track) {
            *self = Self::default();
        } else if self.units.is_empty() {
            return;
        }
        self.bytes += unit.bytes.len();
        self.units.push_back(unit);
        if self.bytes > KEPT_BYTES || self.units.len() > KEPT_ITEMS {
            *self = Self::default();
        }
    }
}

impl Subscriber {
    fn added_to(&self, sum: (u64, u64)) -> (u64, u64) {
        let (packets, discarded) = self.to.counters.counts();
        (sum.0 + packets, sum.1 + discarded)
    }

    fn keep_alive(&self, numberings: &[Numbering]) {
        let set_up = self.to.channels.iter().zip(numberings).find_map(|(channels, of)| Some(((*channels)?.1, of)));
        let Some((rtcp, numbering)) = set_up else { return };
        // Where there is no room it has enough to read.
        let _ = self.to.queue.try_send(Outgoing::Message(writer::interleaved(rtcp, &numbering.sign_of_life())));
    }

    fn should_wait(&mut self, pause: Duration) -> bool {
        let queued = self.to.counters.queued.load(Relaxed);
        if queued == 0 {
            self.holds_up = HOLDS_UP;
        }
        let waits = self.is_half_full() && !self.behind && !self.to.queue.is_closed() && !self.holds_up.is_zero();
        if waits {
            self.holds_up = self.holds_up.saturating_sub(pause);
        }
        waits
    }

    fn is_half_full(&self) -> bool {
        self.to.counters.queued.load(Relaxed) > QUEUE_BYTES / 2
            || self.to.queue.capacity() < self.to.queue.max_capacity() / 2
    }

    /// All of a frame or nothing: after a frame that had no room, decoding needs a keyframe.
    fn offer(&mut self, unit: &Arc<Unit>, following: Following, now: Instant) {
        let Reader { channels, queue, counters, idle, .. } = &self.to;
        let Some((rtp, rtcp)) = channels.get(unit.track).copied().flatten() else { return };
        let taken = &mut self.tracks[unit.track];
        match taken.wait {
            Wait::Begin if !unit.keyframe => return,
            Wait::GoOn if !unit.keyframe => return self.discard(unit),
            _ => {}
        }
        let report = unit.report.is_some() && now >= taken.report_due;
        // Counted first: it is taken off again as soon as the unit is written.
        let queued = counters.queued.fetch_add(unit.bytes.len(), Relaxed);
        let outgoing = Outgoing::Unit { rtp, rtcp, unit: Arc::clone(unit), report, video: taken.video };
        let is_given = match following {
            _ if queued > 0 && queued + unit.bytes.len() > QUEUE_BYTES => false,
            Following::Later => idle.write(outgoing, queue, &counters.queued),
            Following::AtOnce => queue.try_send(outgoing).is_ok(),
        };
        if !is_given {
            counters.queued.fetch_sub(unit.bytes.len(), Relaxed);
            return self.discard(unit);
        }
        counters.packets.fetch_add(unit.packets, Relaxed);
        if report {
            taken.report_due = now + REPORT_PERIOD;
        }
        taken.wait = Wait::No;
        self.got_nothing = false;
        // One that is slow for good gets some frames now and then: that is no news each time.
        if self.behind && self.tracks.iter().all(|taken| taken.wait != Wait::GoOn) && !self.is_half_full() {
            self.behind = false;
            let discarded = self.to.counters.discarded.load(Relaxed);
            tracing::info!(reader = self.id, discarded, "a reader that was behind has caught up");
        }
    }

    /// Sound goes on with the next packet that has room, video at a keyframe.
    fn discard(&mut self, unit: &Unit) {
        self.to.counters.discarded.fetch_add(unit.packets, Relaxed);
        if self.tracks[unit.track].video {
            self.tracks[unit.track].wait = Wait::GoOn;
        }
        if !std::mem::replace(&mut self.behind, true) && !self.to.queue.is_closed() {
            tracing::warn!(reader = self.id, "a reader takes its packets too slowly: frames are discarded for it");
        }
    }
}

fn is_video(track: &Track) -> bool {
    track.media == "video"
}

#[cfg(test)]
pub(crate) mod tests;
