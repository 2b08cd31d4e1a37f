//! Cameras with the habits that people's have, for tests. Frames in decode order, as they are sent.

use std::time::Duration;

use mtxfleet_leader::random::Random;

use super::alignment::Mark;

/// Ticks of the camera's clock in a second.
pub(crate) const RATE: i64 = 90_000;

/// Frames between two keyframes.
pub(crate) const GOP: usize = 25;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Habits {
    /// Frames that it sends in a second, and those that it stamps for one.
    pub sent: f64,
    pub stamped: f64,
    /// Held back for so long, then sent at once.
    pub burst: Duration,
    /// One frame of so many is stamped three hours off.
    pub odd_every: Option<usize>,
    /// Pictures repeat after so many.
    pub loops: usize,
    pub b_frames: bool,
}

pub(crate) const PLAIN: Habits =
    Habits { sent: 25.0, stamped: 25.0, burst: Duration::ZERO, odd_every: None, loops: usize::MAX, b_frames: false };

/// Everything that cameras are known to do.
pub(crate) const ALL: [(&str, Habits); 8] = [
    ("plain", PLAIN),
    ("16 % slow", Habits { sent: 21.0, ..PLAIN }),
    ("25 % fast", Habits { sent: 31.25, ..PLAIN }),
    ("bursts", Habits { burst: Duration::from_secs(5), ..PLAIN }),
    ("odd stamps", Habits { odd_every: Some(50), ..PLAIN }),
    ("a still scene", Habits { loops: 2 * GOP, ..PLAIN }),
    ("B-frames", Habits { b_frames: true, ..PLAIN }),
    ("all at once", Habits { sent: 21.0, odd_every: Some(50), b_frames: true, ..PLAIN }),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shot {
    pub number: usize,
    pub hash: u64,
    /// As it is stamped, without wrap.
    pub time: i64,
    pub keyframe: bool,
    /// Since the camera began.
    pub sent: Duration,
}

impl Shot {
    pub(crate) const fn mark(&self) -> Mark {
        Mark { hash: self.hash, time: self.time }
    }
}

impl Habits {
    pub(crate) fn shot(&self, number: usize) -> Shot {
        let content = number % self.loops;
        let due = Duration::from_secs_f64(number as f64 / self.sent);
        let sent = match self.burst.as_millis() {
            0 => due,
            burst => Duration::from_millis(((due.as_millis() / burst + 1) * burst) as u64),
        };
        // Of three frames the last one is shown first: I P b b P b b.
        let shown = match (self.b_frames, number % GOP) {
            (false, _) | (true, 0) => number,
            (true, at) if at % 3 == 1 && at + 2 < GOP => number + 2,
            (true, at) if at % 3 != 1 => number - 1,
            _ => number,
        };
        let odd = self.odd_every.is_some_and(|every| number % every == every - 1);
        let time = (shown as f64 / self.stamped * RATE as f64).round() as i64 + if odd { 3 * 3600 * RATE } else { 0 };
        Shot { number, hash: Random::new(content as u64).next(), time, keyframe: number.is_multiple_of(GOP), sent }
    }

    pub(crate) fn shots(&self, range: std::ops::Range<usize>) -> Vec<Shot> {
        range.map(|number| self.shot(number)).collect()
    }
}
