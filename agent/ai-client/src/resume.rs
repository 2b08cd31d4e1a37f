//! One track's frames without a seam: what was handed over, what a recording holds, what comes live. Pure.
//!
//! ```text
//!            a gap, or no leg delivers, or a worker that starts again
//!   Live ----------------------------------------------------------> Filling
//!    ^   everything passes                                             |  live frames are held
//!    |                                                                 |  a recording is followed, from the place that
//!    |     a recorded frame is one of those held: they go on there     |  its frames in common with the last ones tell
//!    '-----------------------------------------------------------------'
//!          or nothing records what is missing: the gap is told, to the frame
//! ```
//!
//! Which frames are the same is told by what is in them, and by their order (`alignment`); a clock says how long a hole is
//! where nothing else does. Times of a recording are exact to a few ticks only, since MediaMTX counts them in nanoseconds and
//! back. Whether a recording is *read* is not known here.

pub(crate) mod alignment;
mod frames;
mod joining;
mod steps;
mod take;

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crate::frame::{Discontinuity, DiscontinuityKind};

pub(crate) use frames::{Entry, HandedOver, Live, Need, Out, Recorded};
use take::Take;

/// Frames remembered to find a place by.
pub(crate) const TAIL: usize = 64;

/// Live frames that are compared with recorded ones, and among each other.
const COMPARED: usize = 256;

/// Pictures remembered to tell whether they repeat: 40 seconds, as a rule. Keyframes may be ten apart.
const PICTURES: usize = 1024;

/// Times of one frame are up to this part of a second apart: what rounding leaves.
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

/// A recorded frame with its time, not handed over yet.
#[derive(Debug)]
struct Located<T> {
    known: HandedOver,
    /// Frames are missing before it.
    missing: bool,
    /// By the recording node's clock.
    wall: Duration,
    frame: T,
}

#[derive(Debug)]
struct Filling<T> {
    number: u64,
    /// What the stitch said when live frames came again.
    gap: Option<Discontinuity>,
    /// The decoder knows nothing: frames from a keyframe on go out before the first one.
    fresh_decoder: bool,
    /// Live frames never follow directly: a worker starts again, its legs were behind the recording when they were lost, or some
    /// were skipped.
    restarted: bool,
    /// What was handed over from recordings has times by the clocks.
    by_clock: bool,
    /// Handed over from recordings.
    frames: u64,
    /// The live frames' place is found, and more of them are waited for: the recording is ahead.
    met: bool,
    abandoned: bool,
    /// A recording has what is missing, and the live frames that wait for it as well.
    promised: bool,
    /// The recording has given all that there is so far: so many frames, when that was last said.
    at_end: Option<u64>,
    /// That was just now, and they were more than the time before: the last ones are of now, whatever clocks say.
    is_of_now: bool,
    /// Live frames are dropped as they come.
    skips_live: bool,
    /// What the stitch said of those.
    skipped: Undecided,
    take: Option<Take>,
    /// Recorded frames that may be among the held ones.
    ahead: VecDeque<Located<T>>,
}

/// One video track. See the module's page.
#[derive(Debug)]
pub(crate) struct Splice<T> {
    track: usize,
    clock_rate: f64,
    /// [`ROUNDING`] in ticks.
    rounding: i64,
    tail: VecDeque<HandedOver>,
    /// Contents of the pictures handed over, oldest first.
    pictures: VecDeque<u64>,
    /// What to add to live frames' times.
    shift: i64,
    /// Times of the last live frames, before that is added, and when they came.
    came: VecDeque<(i64, Duration)>,
    /// No leg has delivered since the last one was lost.
    is_without_legs: bool,
    filling: Option<Filling<T>>,
    /// Places where frames were missing, so far.
    fillings: u64,
    held: VecDeque<Waiting<T>>,
    out: VecDeque<Out<T>>,
    /// Frames handed over from recordings, those for decoding only not counted.
    pub replayed: u64,
    /// Of the packets that the stitch said are lost, those whose frames came from a recording.
    pub repaired_packets: u64,
    /// Switches without proof that a recording has proven.
    pub repaired_switches: u64,
    /// Live frames that were dropped, since a recording gives them.
    pub given_before: u64,
}

/// What the stitch has counted and a recording may still make up for.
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
            pictures: VecDeque::new(),
            shift: 0,
            came: VecDeque::new(),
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

    /// Goes on after frames that were handed over in an earlier life, oldest first.
    pub(crate) fn resume(&mut self, tail: impl IntoIterator<Item = HandedOver>) {
        tail.into_iter().for_each(|known| self.remember(known));
        self.begin_filling(|number| {
            // Until somebody was asked: what it missed is more than what comes meanwhile.
            let promised = true;
            Filling { fresh_decoder: true, restarted: true, promised, ..Filling::new(number, None) }
        });
    }

    pub(crate) fn poll(&mut self) -> Option<Out<T>> {
        self.out.pop_front()
    }

    /// Live frames that wait.
    pub(crate) fn held(&self) -> usize {
        self.held.len()
    }

    pub(crate) fn held_frames(&self) -> impl Iterator<Item = &T> {
        self.held.iter().filter_map(|held| if let Waiting::Unit(live) = held { Some(&live.frame) } else { None })
    }

    pub(crate) fn undecided(&self) -> Undecided {
        let mut all = self.filling.as_ref().map(|filling| filling.skipped).unwrap_or_default();
        let first = self.filling.as_ref().and_then(|filling| filling.gap);
        let gaps = self.held.iter().filter_map(|held| if let Waiting::Gap(gap) = held { Some(*gap) } else { None });
        first.into_iter().chain(gaps).for_each(|gap| all.add(gap));
        all.frames = self.held.iter().filter(|held| matches!(held, Waiting::Unit(_))).count() as u64;
        all
    }

    pub(crate) const fn is_filling(&self) -> bool {
        self.filling.is_some()
    }

    /// Whether a recording is to be read.
    pub(crate) fn wants_recording(&self) -> bool {
        self.filling.as_ref().is_some_and(|filling| !filling.abandoned && !filling.met) && !self.tail.is_empty()
    }

    /// What is to be read of a recording; `None` when nothing is.
    pub(crate) fn need(&self) -> Option<Need> {
        let filling = self.filling.as_ref().filter(|_| self.wants_recording())?;
        let tail = self.tail.iter().chain(filling.ahead.iter().map(|ahead| &ahead.known)).copied().collect();
        let repeating = repeating(self.pictures.iter().copied());
        let waits = !self.held.is_empty();
        Some(Need { filling: filling.number, tail, repeating, fresh_decoder: filling.fresh_decoder, waits })
    }

    /// No leg delivers.
    pub(crate) fn lost_legs(&mut self) {
        self.is_without_legs = true;
        match self.filling.take_if(|filling| filling.met) {
            // Live frames were on their way to where the recording has got. Now that goes on.
            Some(Filling { gap, frames, skipped, .. }) => {
                self.made_up_for(gap, skipped);
                self.given_before += self.held.len() as u64;
                self.held.clear();
                self.begin_filling(|number| Filling { restarted: true, frames, ..Filling::new(number, None) });
            }
            None if self.filling.is_none() && !self.tail.is_empty() => {
                self.begin_filling(|number| Filling::new(number, None));
            }
            None => {}
        }
    }

    /// After the recording has got further. Where it has come to frames of a leg that is lost by now, it is followed on behind them.
    fn go_on(&mut self) {
        self.join();
        if self.is_without_legs {
            self.lost_legs();
        }
    }

    fn begin_filling(&mut self, new: impl FnOnce(u64) -> Filling<T>) {
        self.fillings += 1;
        self.filling = Some(new(self.fillings));
    }

    /// The stitch says that live frames are missing here.
    pub(crate) fn gap(&mut self, gap: Discontinuity) {
        match &mut self.filling {
            None if self.tail.is_empty() => self.out.push_back(Out::Gap(gap)),
            None => self.begin_filling(|number| Filling::new(number, Some(gap))),
            Some(filling) if filling.skips_live => filling.skipped.add(gap),
            Some(filling) if self.held.is_empty() && filling.gap.is_none() => filling.gap = Some(gap),
            Some(_) => self.held.push_back(Waiting::Gap(gap)),
        }
    }

    /// The next live frame.
    pub(crate) fn live(&mut self, live: Live<T>) {
        self.is_without_legs = false;
        self.came.push_back((live.time, live.received));
        if self.came.len() > COMPARED {
            self.came.pop_front();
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

    /// A recording is there that has what is missing; it may be read later.
    pub(crate) fn promise(&mut self) {
        if let Some(filling) = &mut self.filling {
            filling.promised = true;
        }
    }

    /// Drops the live frames that wait, and those that come until [`Splice::caught_up`]: the recording has them, too. False where
    /// none is known to.
    pub(crate) fn skip_live(&mut self) -> bool {
        let has_them = |filling: &&mut Filling<T>| filling.promised && !filling.met && !filling.abandoned;
        let Some(filling) = self.filling.as_mut().filter(has_them) else { return false };
        (filling.skips_live, filling.restarted) = (true, true);
        filling.gap.take().into_iter().for_each(|gap| filling.skipped.add(gap));
        for held in self.held.drain(..) {
            match held {
                Waiting::Unit(_) => self.given_before += 1,
                Waiting::Gap(gap) => filling.skipped.add(gap),
            }
        }
        true
    }

    /// Live frames wait for the recording, or are dropped until it is near.
    pub(crate) fn waits_for_recording(&self) -> bool {
        !self.held.is_empty() || self.skips_live()
    }

    fn skips_live(&self) -> bool {
        self.filling.as_ref().is_some_and(|filling| filling.skips_live)
    }

    /// Live frames wait for the recording again.
    pub(crate) fn hold_live(&mut self) {
        if let Some(filling) = &mut self.filling {
            (filling.skips_live, filling.promised, filling.is_of_now) = (false, false, false);
        }
    }

    /// The recording has given all that there is so far: live frames are found in it soon, or never.
    pub(crate) fn caught_up(&mut self) {
        self.hold_live();
        let Some(filling) = &mut self.filling else { return };
        let given = filling.frames + filling.ahead.len() as u64;
        filling.is_of_now = filling.at_end.replace(given).is_some_and(|before| before < given);
        if filling.is_of_now {
            self.go_on();
        }
    }

    /// No recording will give what is missing: it is told, and live frames go on.
    pub(crate) fn abandon(&mut self) {
        if let Some(filling) = &mut self.filling {
            (filling.abandoned, filling.skips_live) = (true, false);
            // Equal to live frames, and not proven to be the same.
            filling.ahead.clear();
            self.join();
        }
    }

    /// How far the frames handed over are behind.
    pub(crate) fn backlog(&self, now: Duration) -> Duration {
        match (&self.filling, self.tail.back()) {
            (Some(_), Some(last)) => now.saturating_sub(last.wall),
            _ => Duration::ZERO,
        }
    }

    fn remember(&mut self, known: HandedOver) {
        self.tail.push_back(known);
        if self.tail.len() > TAIL {
            self.tail.pop_front();
        }
        self.pictures.push_back(known.hash);
        if self.pictures.len() > PICTURES {
            self.pictures.pop_front();
        }
    }

    fn give_live(&mut self, live: Live<T>) {
        let time = live.time + self.shift;
        let known = HandedOver { hash: live.hash, time, wall: live.wall };
        self.remember(known);
        self.out.push_back(Out::Live { known, frame: live.frame });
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
            met: false,
            abandoned: false,
            promised: false,
            at_end: None,
            is_of_now: false,
            skips_live: false,
            skipped: Undecided::default(),
            take: None,
            ahead: VecDeque::new(),
        }
    }
}

/// Those that come more than once.
pub(crate) fn repeating(hashes: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut seen = HashSet::new();
    hashes.filter(|hash| !seen.insert(*hash)).collect()
}

/// When the camera's time was 0, in ticks since 1970 with the sign turned: the middle one of what frames say, since some are
/// stamped hours off.
pub(crate) fn zero(frames: impl Iterator<Item = (i64, Duration)>, clock_rate: f64) -> i64 {
    let mut zeros: Vec<i64> = frames.map(|(time, wall)| time - (wall.as_secs_f64() * clock_rate) as i64).collect();
    zeros.sort_unstable();
    zeros.get(zeros.len() / 2).copied().unwrap_or(0)
}

/// The time by a clock that is so many milliseconds ahead.
pub(crate) fn shifted(time: Duration, ahead: i64) -> Duration {
    let apart = Duration::from_millis(ahead.unsigned_abs());
    if ahead < 0 { time.saturating_sub(apart) } else { time + apart }
}

#[cfg(test)]
#[path = "tests/camera.rs"]
pub(crate) mod camera;
#[cfg(test)]
mod tests;
