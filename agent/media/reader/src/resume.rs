//! The splice: fills gaps in one track with frames from a recording, and then returns to the live
//! frames. It does no I/O.
//!
//! ```text
//!            a gap, no working leg, or a restarted worker
//!   Live ----------------------------------------------------------> Filling
//!    ^   everything passes                                             |  live frames are held
//!    |                                                                 |  a recording is read, starting where it
//!    |     a recorded frame matches a held frame: resume there         |  matches the last delivered frames
//!    '-----------------------------------------------------------------'
//!          or no recording has the missing frames: report the gap
//! ```
//!
//! Frames are matched by content and order (see `alignment`). Clocks are used only to estimate the
//! length of a gap when nothing else can. Recorded timestamps can be a few ticks off, because
//! MediaMTX converts them to nanoseconds and back. `replay` and `playback` do the actual reading.

pub(crate) mod alignment;
mod cursor;
mod frames;
mod joining;
mod steps;

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crate::discontinuity::{Discontinuity, DiscontinuityKind};

use cursor::RecordingCursor;
pub(crate) use frames::{DeliveredFrame, Entry, Live, Need, Out, Recorded};

/// The number of delivered frames remembered for locating the position in a recording.
pub(crate) const TAIL: usize = 64;

/// The maximum number of live frames used for matching and for measuring jitter.
const COMPARED: usize = 256;

/// The number of content hashes that are remembered to detect repeated frames. This usually covers
/// 40 seconds, which is needed because keyframes can be ten seconds apart.
const HASH_HISTORY: usize = 1024;

/// Rounding can make two timestamps of the same frame differ by up to 1/`ROUNDING` of a second.
pub(crate) const ROUNDING: u32 = 1000;

#[derive(Debug)]
enum Waiting<T> {
    Unit(Live<T>),
    Gap(Discontinuity),
}

impl<T> Waiting<T> {
    const fn holds(&self, hash: u64) -> bool {
        matches!(self, Self::Unit(live) if live.hash == hash)
    }
}

/// A recorded frame that has been placed on the output timeline but not delivered yet.
#[derive(Debug)]
struct Located<T> {
    known: DeliveredFrame,
    /// True if frames are missing before this frame.
    missing: bool,
    /// The capture time, by the recording node's clock.
    wall: Duration,
    frame: T,
}

#[derive(Debug)]
struct Filling<T> {
    number: u64,
    /// The discontinuity that the stitch reported when live frames resumed.
    gap: Option<Discontinuity>,
    /// True if the application's decoder has just been created. The frames since the last keyframe
    /// must then be delivered first, marked as decode-only.
    fresh_decoder: bool,
    /// True if the live frames cannot directly follow the last delivered frame.
    ///
    /// This is the case after a worker restart, and after live frames were dropped. It is also the
    /// case if the legs were lost before their frames had caught up with the recorded frames.
    restarted: bool,
    /// True if no frame content matched, so that the recorded frames were placed on the output
    /// timeline by their capture times only.
    by_clock: bool,
    /// The number of recorded frames delivered for this gap.
    frames: u64,
    /// True if the live frames have been aligned with the recording, but are still older than the
    /// last recorded frame that was delivered.
    is_aligned: bool,
    abandoned: bool,
    /// True if a recording is expected to contain both the missing frames and the live frames that
    /// are being held back.
    promised: bool,
    /// The number of recorded frames received when the end of the recording was last reached.
    at_end: Option<u64>,
    /// True if reading has just reached the end of the recording, and the recording had grown since
    /// reading last reached its end. Its last frames are then recent, regardless of their capture
    /// times.
    is_current: bool,
    /// If true, live frames are dropped as they arrive instead of being held back, because the
    /// recording also contains them.
    skips_live: bool,
    /// The losses that the stitch reported among the live frames that were dropped because the
    /// recording also has them.
    skipped: Undecided,
    cursor: Option<RecordingCursor>,
    /// Recorded frames that are not delivered yet, because they may turn out to be the same as
    /// held-back live frames.
    ahead: VecDeque<Located<T>>,
}

/// Joins recorded and live frames on one video track. See the module documentation.
#[derive(Debug)]
pub(crate) struct Splice<T> {
    track: usize,
    clock_rate: f64,
    /// The largest difference, in ticks, that rounding can cause between two timestamps of the same
    /// frame. It is derived from [`ROUNDING`].
    rounding: i64,
    tail: VecDeque<DeliveredFrame>,
    /// The content hashes of recently delivered frames, oldest first.
    hashes: VecDeque<u64>,
    /// The offset added to the timestamps of live frames.
    shift: i64,
    /// The recent live frames, each as its original timestamp (before `shift` is added) and its
    /// arrival time.
    arrivals: VecDeque<(i64, Duration)>,
    /// True if no live frame has arrived since the last leg was lost.
    is_without_legs: bool,
    filling: Option<Filling<T>>,
    /// The number of gaps so far, used to number each `Filling`.
    fillings: u64,
    held: VecDeque<Waiting<T>>,
    out: VecDeque<Out<T>>,
    /// The number of frames delivered from recordings, excluding decode-only frames.
    pub replayed: u64,
    /// The number of packets that the stitch reported as lost but a recording supplied.
    pub repaired_packets: u64,
    /// The number of switches between legs that the stitch could not confirm as lossless, but that
    /// a recording later showed to be lossless or repaired.
    pub repaired_switches: u64,
    /// The number of live frames dropped because a recording supplied them.
    pub given_before: u64,
}

/// Frames and losses that the stitch has counted during a gap that is still being filled. The
/// counts are not final, because a recording may still supply the lost frames.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Undecided {
    pub frames: u64,
    pub packets: u64,
    pub switches: u64,
}

impl Undecided {
    fn add(&mut self, gap: Discontinuity) {
        self.packets += gap.lost_packets.unwrap_or(0);
        self.switches += u64::from(gap.kind != DiscontinuityKind::Lost);
    }
}

impl<T> Splice<T> {
    pub(crate) fn new(track: usize, clock_rate: u32) -> Self {
        Self {
            track,
            clock_rate: f64::from(clock_rate.max(1)),
            rounding: i64::from(clock_rate / ROUNDING).max(1),
            tail: VecDeque::with_capacity(TAIL),
            hashes: VecDeque::new(),
            shift: 0,
            arrivals: VecDeque::new(),
            is_without_legs: false,
            filling: None,
            fillings: 0,
            held: VecDeque::new(),
            out: VecDeque::new(),
            replayed: 0,
            repaired_packets: 0,
            repaired_switches: 0,
            given_before: 0,
        }
    }

    /// Resumes after `tail`, the frames that the worker delivered before it restarted, oldest
    /// first.
    pub(crate) fn resume(&mut self, tail: impl IntoIterator<Item = DeliveredFrame>) {
        tail.into_iter().for_each(|known| self.remember(known));
        self.begin_filling(|number| {
            // Assume that a recording exists until an agent reports otherwise. The frames that were
            // missed during the restart matter more than the live frames that arrive in the
            // meantime.
            let promised = true;
            Filling {
                fresh_decoder: true,
                restarted: true,
                promised,
                ..Filling::new(number, None)
            }
        });
    }

    pub(crate) fn poll(&mut self) -> Option<Out<T>> {
        self.out.pop_front()
    }

    /// Returns the number of live frames and gaps that are held back while a recording is read.
    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    pub(crate) fn held_frames(&self) -> impl Iterator<Item = &T> {
        self.held.iter().filter_map(|held| {
            if let Waiting::Unit(live) = held {
                Some(&live.frame)
            } else {
                None
            }
        })
    }

    pub(crate) fn undecided(&self) -> Undecided {
        let mut all = self
            .filling
            .as_ref()
            .map(|filling| filling.skipped)
            .unwrap_or_default();
        let first = self.filling.as_ref().and_then(|filling| filling.gap);
        let gaps = self.held.iter().filter_map(|held| {
            if let Waiting::Gap(gap) = held {
                Some(*gap)
            } else {
                None
            }
        });

        first.into_iter().chain(gaps).for_each(|gap| all.add(gap));
        all.frames = self
            .held
            .iter()
            .filter(|held| matches!(held, Waiting::Unit(_)))
            .count() as u64;
        all
    }

    pub(crate) const fn is_filling(&self) -> bool {
        self.filling.is_some()
    }

    /// Returns whether a recording should be read.
    pub(crate) fn wants_recording(&self) -> bool {
        self.filling
            .as_ref()
            .is_some_and(|filling| !filling.abandoned && !filling.is_aligned)
            && !self.tail.is_empty()
    }

    /// Describes what to read from a recording, or returns `None` if nothing is needed.
    pub(crate) fn need(&self) -> Option<Need> {
        let filling = self.filling.as_ref().filter(|_| self.wants_recording())?;
        let tail = self
            .tail
            .iter()
            .chain(filling.ahead.iter().map(|ahead| &ahead.known))
            .copied()
            .collect();
        let repeating = repeating(self.hashes.iter().copied());
        let waits = !self.held.is_empty();
        Some(Need {
            filling: filling.number,
            tail,
            repeating,
            fresh_decoder: filling.fresh_decoder,
            waits,
        })
    }

    /// Records that no leg is delivering frames.
    pub(crate) fn lost_legs(&mut self) {
        self.is_without_legs = true;
        match self.filling.take_if(|filling| filling.is_aligned) {
            // The live frames were still catching up with the recording, so go back to reading the
            // recording.
            Some(Filling {
                gap,
                frames,
                skipped,
                ..
            }) => {
                self.count_repaired(gap, skipped);
                self.given_before += self.held.len() as u64;
                self.held.clear();
                self.begin_filling(|number| Filling {
                    restarted: true,
                    frames,
                    ..Filling::new(number, None)
                });
            }
            None if self.filling.is_none() && !self.tail.is_empty() => {
                self.begin_filling(|number| Filling::new(number, None));
            }
            None => {}
        }
    }

    /// Called after more recorded frames have arrived. If the recording has reached the held-back
    /// frames of a leg that has since been lost, reading of the recording continues after those
    /// frames.
    fn advance(&mut self) {
        self.join();
        if self.is_without_legs {
            self.lost_legs();
        }
    }

    fn begin_filling(&mut self, new: impl FnOnce(u64) -> Filling<T>) {
        self.fillings += 1;
        self.filling = Some(new(self.fillings));
    }

    /// Handles a discontinuity that the stitch reported in the live frames.
    pub(crate) fn gap(&mut self, gap: Discontinuity) {
        match &mut self.filling {
            None if self.tail.is_empty() => self.out.push_back(Out::Gap(gap)),
            None => self.begin_filling(|number| Filling::new(number, Some(gap))),
            Some(filling) if filling.skips_live => filling.skipped.add(gap),
            Some(filling) if self.held.is_empty() && filling.gap.is_none() => {
                filling.gap = Some(gap)
            }
            Some(_) => self.held.push_back(Waiting::Gap(gap)),
        }
    }

    /// Adds the next live frame.
    pub(crate) fn live(&mut self, live: Live<T>) {
        self.is_without_legs = false;
        self.arrivals.push_back((live.time, live.received));
        if self.arrivals.len() > COMPARED {
            self.arrivals.pop_front();
        }

        if self.filling.is_none() {
            return self.give_live(live);
        }
        if self.skips_live() {
            self.given_before += 1;
            return;
        }
        self.held.push_back(Waiting::Unit(live));
        self.join();
    }

    /// Records that a recording has the missing frames, even if it cannot be read yet.
    pub(crate) fn promise(&mut self) {
        if let Some(filling) = &mut self.filling {
            filling.promised = true;
        }
    }

    /// Drops the held-back live frames, because the recording also contains them. Further live
    /// frames are dropped until [`Splice::caught_up`] is called.
    ///
    /// Returns false and drops nothing if no recording is known to contain them.
    pub(crate) fn skip_live(&mut self) -> bool {
        let has_them = |filling: &&mut Filling<T>| {
            filling.promised && !filling.is_aligned && !filling.abandoned
        };
        let Some(filling) = self.filling.as_mut().filter(has_them) else {
            return false;
        };

        filling.skips_live = true;
        filling.restarted = true;
        filling
            .gap
            .take()
            .into_iter()
            .for_each(|gap| filling.skipped.add(gap));

        for held in self.held.drain(..) {
            match held {
                Waiting::Unit(_) => self.given_before += 1,
                Waiting::Gap(gap) => filling.skipped.add(gap),
            }
        }
        true
    }

    /// Returns true while the recording is read instead of live frames, which are either buffered
    /// or dropped.
    pub(crate) fn waits_for_recording(&self) -> bool {
        !self.held.is_empty() || self.skips_live()
    }

    fn skips_live(&self) -> bool {
        self.filling
            .as_ref()
            .is_some_and(|filling| filling.skips_live)
    }

    /// Stops dropping live frames. They are buffered again until the recording has filled the gap.
    pub(crate) fn hold_live(&mut self) {
        if let Some(filling) = &mut self.filling {
            filling.skips_live = false;
            filling.promised = false;
            filling.is_current = false;
        }
    }

    /// Notes that the end of the recording was reached. From now on, the held-back live frames
    /// either match the recorded frames soon or never will.
    pub(crate) fn caught_up(&mut self) {
        self.hold_live();
        let Some(filling) = &mut self.filling else {
            return;
        };

        let given = filling.frames + filling.ahead.len() as u64;
        filling.is_current = filling
            .at_end
            .replace(given)
            .is_some_and(|before| before < given);
        if filling.is_current {
            self.advance();
        }
    }

    /// Stops waiting for a recording. The gap is reported and live frames continue.
    pub(crate) fn abandon(&mut self) {
        if let Some(filling) = &mut self.filling {
            filling.abandoned = true;
            filling.skips_live = false;
            // Discard the recorded frames that have not been delivered. They have the same content
            // as some live frames, but could not be confirmed to be the same frames.
            filling.ahead.clear();
            self.join();
        }
    }

    /// Returns the age of the last delivered frame while a gap is being filled, and otherwise zero.
    pub(crate) fn backlog(&self, now: Duration) -> Duration {
        match (&self.filling, self.tail.back()) {
            (Some(_), Some(last)) => now.saturating_sub(last.wall),
            _ => Duration::ZERO,
        }
    }

    /// Returns how far apart, in ticks, two timestamps of the same frame can be. Some cameras stamp
    /// frames for each connection separately.
    fn timestamp_tolerance(&self) -> u64 {
        self.rounding.max(steps::shortest(&self.tail) / 4) as u64
    }

    fn remember(&mut self, known: DeliveredFrame) {
        self.tail.push_back(known);
        if self.tail.len() > TAIL {
            self.tail.pop_front();
        }
        self.hashes.push_back(known.hash);
        if self.hashes.len() > HASH_HISTORY {
            self.hashes.pop_front();
        }
    }

    fn give_live(&mut self, live: Live<T>) {
        let time = live.time + self.shift;
        let known = DeliveredFrame {
            hash: live.hash,
            time,
            wall: live.wall,
        };
        self.remember(known);
        self.out.push_back(Out::Live {
            known,
            frame: live.frame,
        });
    }
}

impl<T> Filling<T> {
    fn new(number: u64, gap: Option<Discontinuity>) -> Self {
        Self {
            number,
            gap,
            fresh_decoder: false,
            restarted: false,
            by_clock: false,
            frames: 0,
            is_aligned: false,
            abandoned: false,
            promised: false,
            at_end: None,
            is_current: false,
            skips_live: false,
            skipped: Undecided::default(),
            cursor: None,
            ahead: VecDeque::new(),
        }
    }
}

/// Returns the hashes that occur more than once.
pub(crate) fn repeating(hashes: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut seen = HashSet::new();
    hashes.filter(|hash| !seen.insert(*hash)).collect()
}

/// Returns the offset in ticks from Unix time to the frames' timestamps. It uses the median,
/// because some timestamps are hours off.
pub(crate) fn timestamp_offset(
    frames: impl Iterator<Item = (i64, Duration)>,
    clock_rate: f64,
) -> i64 {
    let mut zeros: Vec<i64> = frames
        .map(|(time, wall)| time - (wall.as_secs_f64() * clock_rate) as i64)
        .collect();
    zeros.sort_unstable();
    zeros.get(zeros.len() / 2).copied().unwrap_or(0)
}

/// Adds `ahead` milliseconds, which may be negative, to `time`.
pub(crate) fn shifted(time: Duration, ahead: i64) -> Duration {
    let apart = Duration::from_millis(ahead.unsigned_abs());
    if ahead < 0 {
        time.saturating_sub(apart)
    } else {
        time + apart
    }
}

#[cfg(test)]
#[path = "tests/camera.rs"]
pub(crate) mod camera;
#[cfg(test)]
mod tests;
