//! Frames as a [`super::Splice`] takes them and gives them, without what is in them.

use std::time::Duration;

use super::alignment::Mark;
use crate::frame::Discontinuity;

/// A frame that was handed over, as far as it is needed to find its place again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HandedOver {
    pub hash: u64,
    pub time: i64,
    /// When it was taken, since 1970, as far as this machine knows: as reported, or when it was read.
    pub wall: Duration,
}

impl HandedOver {
    pub(crate) const fn mark(&self) -> Mark {
        Mark { hash: self.hash, time: self.time }
    }
}

#[derive(Debug)]
pub(crate) struct Live<T> {
    pub hash: u64,
    pub time: i64,
    pub wall: Duration,
    /// When it was read, since 1970. What is reported of a camera whose clock is slow may be seconds earlier than it was taken.
    pub read: Duration,
    /// When it came, on a clock that nobody sets.
    pub received: Duration,
    pub frame: T,
}

/// The next frame of a recording, in the order of the file.
#[derive(Debug)]
pub(crate) struct Recorded<T> {
    pub hash: u64,
    /// Presentation time in ticks of the track's clock, on the recording's own line.
    pub ticks: i64,
    /// Decode time on the same line.
    pub decoded: i64,
    /// Ticks until the next one is decoded. Zero where times say nothing.
    pub lasts: i64,
    pub keyframe: bool,
    /// It lies before the place that the recording is read from.
    pub lead: bool,
    /// By the recording node's clock.
    pub wall: Duration,
    pub frame: T,
}

impl<T> Recorded<T> {
    /// The same with another frame in it.
    pub(crate) fn with<U>(self, frame: U) -> Recorded<U> {
        let Self { hash, ticks, decoded, lasts, keyframe, lead, wall, frame: _ } = self;
        Recorded { hash, ticks, decoded, lasts, keyframe, lead, wall, frame }
    }
}

/// What comes next for the application.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Out<T> {
    Live {
        known: HandedOver,
        frame: T,
    },
    /// `wall` is by the recording node's clock.
    Recorded {
        known: HandedOver,
        wall: Duration,
        decode_only: bool,
        frame: T,
    },
    Gap(Discontinuity),
}

/// What is to be read: what follows the last of these frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Need {
    /// Which of the places where frames are missing.
    pub filling: u64,
    /// The frames handed over last, oldest first; never none.
    pub tail: Vec<HandedOver>,
    /// Pictures of those that have come before: they tell no place.
    pub repeating: Vec<u64>,
    /// A decoder has to be brought to the place first.
    pub fresh_decoder: bool,
    /// Live frames wait for it.
    pub waits: bool,
}

/// How a recording is entered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    /// [`Need::filling`] that it is for.
    pub filling: u64,
    /// What to add to its ticks.
    pub offset: i64,
    /// That is by the clocks, since nothing else told it.
    pub by_clock: bool,
    /// Nothing records what lies between the frame handed over last and its first one.
    pub after_hole: bool,
    /// By how many milliseconds the recording node's clock is ahead of this machine's, for showing times.
    pub clock_ahead: i64,
}
