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
