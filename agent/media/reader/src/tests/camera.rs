//! Simulated cameras with the quirks of real ones. They produce frames in decode order.

use std::time::Duration;

use mtxfleet_leader::random::Random;

use super::alignment::FrameSignature;

/// Ticks of the camera's clock in a second.
pub(crate) const RATE: i64 = 90_000;

/// Frames between two keyframes.
pub(crate) const GOP: usize = 25;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Quirks {
    /// The actual frame rate. `stamped` is the frame rate that the timestamps imply.
    pub sent: f64,
    pub stamped: f64,
    /// Frames are buffered for this long and then sent in one burst.
    pub burst: Duration,
    /// Every nth frame has a timestamp that is three hours off.
    pub odd_every: Option<usize>,
    /// The content repeats after this many frames.
    pub loops: usize,
    pub b_frames: bool,
}

pub(crate) const PLAIN: Quirks = Quirks {
    sent: 25.0,
    stamped: 25.0,
    burst: Duration::ZERO,
    odd_every: None,
    loops: usize::MAX,
    b_frames: false,
};

/// One camera for each known quirk.
pub(crate) const ALL: [(&str, Quirks); 8] = [
    ("plain", PLAIN),
    (
        "16 % slow",
        Quirks {
            sent: 21.0,
            ..PLAIN
        },
    ),
    (
        "25 % fast",
        Quirks {
            sent: 31.25,
            ..PLAIN
        },
    ),
    (
        "bursts",
        Quirks {
            burst: Duration::from_secs(5),
            ..PLAIN
        },
    ),
    (
        "odd stamps",
        Quirks {
            odd_every: Some(50),
            ..PLAIN
        },
    ),
    (
        "a still scene",
        Quirks {
            loops: 2 * GOP,
            ..PLAIN
        },
    ),
    (
        "B-frames",
        Quirks {
            b_frames: true,
            ..PLAIN
        },
    ),
    (
        "all quirks combined",
        Quirks {
            sent: 21.0,
            odd_every: Some(50),
            b_frames: true,
            ..PLAIN
        },
    ),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shot {
    pub number: usize,
    pub hash: u64,
    /// The unwrapped RTP timestamp.
    pub time: i64,
    pub keyframe: bool,
    /// The send time, relative to the camera's start.
    pub sent: Duration,
}

impl Shot {
    pub(crate) const fn mark(&self) -> FrameSignature {
        FrameSignature {
            hash: self.hash,
            time: self.time,
        }
    }
}

impl Quirks {
    pub(crate) fn shot(&self, number: usize) -> Shot {
        let content = number % self.loops;
        let due = Duration::from_secs_f64(number as f64 / self.sent);
        let sent = match self.burst.as_millis() {
            0 => due,
            burst => Duration::from_millis(((due.as_millis() / burst + 1) * burst) as u64),
        };

        // In each group of three, the frame displayed last is sent first: I P b b P b b.
        let shown = match (self.b_frames, number % GOP) {
            (false, _) | (true, 0) => number,
            (true, at) if at % 3 == 1 && at + 2 < GOP => number + 2,
            (true, at) if at % 3 != 1 => number - 1,
            _ => number,
        };
        let odd = self
            .odd_every
            .is_some_and(|every| number % every == every - 1);
        let time = (shown as f64 / self.stamped * RATE as f64).round() as i64
            + if odd { 3 * 3600 * RATE } else { 0 };

        Shot {
            number,
            hash: Random::new(content as u64).next(),
            time,
            keyframe: number.is_multiple_of(GOP),
            sent,
        }
    }

    pub(crate) fn shots(&self, range: std::ops::Range<usize>) -> Vec<Shot> {
        range.map(|number| self.shot(number)).collect()
    }
}
