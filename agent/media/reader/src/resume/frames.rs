//! The inputs and outputs of a [`super::Splice`], which fills gaps in live video from a recording.
//! They are generic over the frame data, which `Splice` never reads.

use std::time::Duration;

use super::alignment::FrameSignature;
use crate::discontinuity::Discontinuity;

/// The properties of a delivered frame that are needed to find it in a recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeliveredFrame {
    pub hash: u64,
    pub time: i64,
    /// The capture time since the Unix epoch. If no plausible time was reported, this is the time
    /// at which the frame was read.
    pub wall: Duration,
}

impl DeliveredFrame {
    pub(crate) const fn mark(&self) -> FrameSignature {
        FrameSignature {
            hash: self.hash,
            time: self.time,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Live<T> {
    pub hash: u64,
    pub time: i64,
    pub wall: Duration,
    /// The time at which the frame was read, since the Unix epoch. With a slow camera clock, `wall`
    /// can be seconds too early.
    pub read: Duration,
    /// The arrival time on a monotonic clock.
    pub received: Duration,
    pub frame: T,
}

/// A frame from a recording. Frames arrive in file order.
#[derive(Debug)]
pub(crate) struct Recorded<T> {
    pub hash: u64,
    /// The presentation time in track ticks, on the recording's timeline.
    pub ticks: i64,
    /// The decode time on the same timeline.
    pub decoded: i64,
    /// The number of ticks until the next frame is decoded, or zero if the timestamps are
    /// meaningless.
    pub lasts: i64,
    pub keyframe: bool,
    /// True if the frame was already delivered before the gap, and is only read again because the
    /// download starts slightly earlier.
    pub lead: bool,
    /// The capture time, by the recording node's clock.
    pub wall: Duration,
    pub frame: T,
}

impl<T> Recorded<T> {
    /// Replaces the frame data and keeps the metadata.
    pub(crate) fn with<U>(self, frame: U) -> Recorded<U> {
        let Self {
            hash,
            ticks,
            decoded,
            lasts,
            keyframe,
            lead,
            wall,
            frame: _,
        } = self;
        Recorded {
            hash,
            ticks,
            decoded,
            lasts,
            keyframe,
            lead,
            wall,
            frame,
        }
    }
}

/// A live frame, recorded frame or gap that `Splice` emits for the application.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Out<T> {
    Live {
        known: DeliveredFrame,
        frame: T,
    },
    /// A frame from a recording. `wall` uses the recording node's clock.
    Recorded {
        known: DeliveredFrame,
        wall: Duration,
        decode_only: bool,
        frame: T,
    },
    Gap(Discontinuity),
}

/// A request for the recorded frames that follow the last frame in `tail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Need {
    /// The sequence number of the gap that this request is meant to fill.
    pub filling: u64,
    /// The most recently delivered frames, oldest first. Never empty.
    pub tail: Vec<DeliveredFrame>,
    /// The content hashes that occurred in more than one frame, and so cannot identify a position
    /// in a recording.
    pub repeating: Vec<u64>,
    /// True if reading must start at a keyframe to initialize the decoder.
    pub fresh_decoder: bool,
    /// True if live frames are being held back until the recording has filled the gap.
    pub waits: bool,
}

/// Describes how a recording joins the delivered frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The number of the gap that this recording fills, copied from [`Need::filling`].
    pub filling: u64,
    /// The offset to add to the recording's timestamps.
    pub offset: i64,
    /// True if the offset was estimated from clocks because no frames matched.
    pub by_clock: bool,
    /// True if no recording covers the time between the last delivered frame and this recording's
    /// first frame.
    pub after_hole: bool,
    /// How many milliseconds the recording node's clock is ahead of this machine's. Used to convert
    /// capture times.
    pub clock_ahead: i64,
}
