//! The item that reports missing frames to the application.

use std::time::Duration;

pub use mtxfleet_stitch::DiscontinuityKind;

/// A point in the stream where frames are or may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Discontinuity {
    /// The index in [`crate::Stream::tracks`] of the track that has the gap.
    pub track: usize,
    /// [`crate::Frame::rtp_time`] of the last frame before the gap.
    pub after: Option<i64>,
    /// [`crate::Frame::rtp_time`] of the first frame after the gap.
    pub before: i64,
    /// The number of missing packets, or `None` if the sequence numbers do not reveal it.
    pub lost_packets: Option<u64>,
    pub kind: DiscontinuityKind,
}

impl Discontinuity {
    /// Returns the time between the frames on either side of the gap, or `None` if no frame
    /// preceded it. Pass the `clock_rate` of the gap's [`crate::Track`].
    #[must_use]
    pub fn lasted(&self, clock_rate: u32) -> Option<Duration> {
        let ticks = u64::try_from(self.before.checked_sub(self.after?)?).unwrap_or(0);
        Some(Duration::from_secs_f64(
            ticks as f64 / f64::from(clock_rate.max(1)),
        ))
    }
}

impl From<mtxfleet_stitch::Discontinuity> for Discontinuity {
    fn from(found: mtxfleet_stitch::Discontinuity) -> Self {
        let mtxfleet_stitch::Discontinuity {
            track,
            after,
            before,
            lost_packets,
            kind,
        } = found;
        Self {
            track: track.0,
            after,
            before,
            lost_packets,
            kind,
        }
    }
}
