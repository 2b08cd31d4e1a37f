//! Holds the legs that are playing and polls them for packets.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use mtxfleet_stitch::LegKey;
use mtxfleet_wire::LegId;

use crate::leg::{Leg, LegItem};
use crate::leg_error::LegError;

/// A playing leg and its state in the session.
pub(crate) struct Running {
    pub id: LegId,
    pub key: LegKey,
    pub leg: Leg,
    /// The time of the last packet or sender report, or the opening time if nothing has arrived.
    pub last_seen: Duration,
    /// True once a media packet has arrived.
    pub flowing: bool,
    /// When the first packet of the main track arrived. The main track is the first video track, if
    /// there is one.
    pub first_video: Option<Duration>,
    /// When the latest packet of the main (first video) track arrived, or when the leg was opened
    /// if none has arrived.
    pub last_video: Duration,
    /// When the latest probe was sent.
    pub probed: Duration,
    /// When the latest probe that the node has answered was sent.
    pub answered: Duration,
}

/// An owner disconnects a camera after 25 s without data, so a longer silence has another cause.
const MAX_CAMERA_STALL: Duration = Duration::from_secs(30);

impl Running {
    /// Probes the node of a silent leg, and returns whether it has shown no sign of life for `limit`.
    /// A node that answers has not failed. Its camera has stalled, and will send its backlog.
    pub(crate) fn is_dead(&mut self, now: Duration, limit: Duration) -> bool {
        if now >= self.last_seen.max(self.probed) + limit / 4 {
            let previous = std::mem::replace(&mut self.probed, now);
            if self.leg.probe() {
                self.answered = previous;
            }
        }
        now.saturating_sub(self.last_seen.max(self.answered)) >= limit
            || now.saturating_sub(self.last_seen) >= limit.max(MAX_CAMERA_STALL)
    }
}

/// Returns the next item from any leg, with the leg's index. An item of `None` means that the leg
/// has ended. Cancel-safe.
///
/// The newest leg is polled first, because it has to catch up during a handover.
pub(crate) async fn next_item(legs: &mut [Running]) -> (usize, Option<Result<LegItem, LegError>>) {
    poll_fn(|context| {
        for (index, running) in legs.iter_mut().enumerate().rev() {
            if let Poll::Ready(item) = running.leg.poll_item(context) {
                return Poll::Ready((index, item));
            }
        }
        Poll::Pending
    })
    .await
}
