//! Tracks senders whose gossip is repeatedly rejected, such as a node with the wrong key or cluster
//! name, or a duplicate node ID. The health summary reports them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_wire::NodeId;
use tokio::time::Instant;

use super::counters::RejectReason;

/// A sender is forgotten after this long without a rejected datagram. Nodes contact their seeds at
/// least every two seconds.
const RETENTION: Duration = Duration::from_secs(10);
/// A sender is reported after this many rejections. Stray datagrams, such as those in flight during
/// a restart, stay below it.
const MIN_REJECTIONS: u32 = 3;
/// The maximum number of senders tracked. It is needed because any host can send from any number of
/// addresses.
const MAX_KNOWN: usize = 64;

/// A sender whose datagrams are repeatedly rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedSender {
    pub why: RejectReason,
    pub address: SocketAddr,
    /// The sender's node ID, if the datagram was authenticated.
    pub node: Option<NodeId>,
}

#[derive(Debug, Default)]
pub struct RejectedSenders(Mutex<BTreeMap<(RejectReason, SocketAddr), Sightings>>);

#[derive(Debug)]
struct Sightings {
    node: Option<NodeId>,
    count: u32,
    last: Instant,
}

impl RejectedSenders {
    pub fn note(
        &self,
        now: Instant,
        why: RejectReason,
        address: SocketAddr,
        node: Option<&NodeId>,
    ) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_KNOWN && !known.contains_key(&(why, address)) {
            known.retain(|_, known| now.duration_since(known.last) < RETENTION);
            if known.len() >= MAX_KNOWN {
                return;
            }
        }

        let new = || Sightings {
            node: node.cloned(),
            count: 0,
            last: now,
        };
        let known = known.entry((why, address)).or_insert_with(new);
        known.count = known.count.saturating_add(1);
        known.last = now;
    }

    /// Returns the senders that are still being rejected.
    pub fn all(&self, now: Instant) -> Vec<RejectedSender> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, known| now.duration_since(known.last) < RETENTION);
        let persistent = known
            .iter()
            .filter(|(_, known)| known.count >= MIN_REJECTIONS);
        persistent
            .map(|((why, address), known)| RejectedSender {
                why: *why,
                address: *address,
                node: known.node.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_senders_are_reported_and_memory_is_bounded() {
        let senders = RejectedSenders::default();
        let start = Instant::now();
        let at = |port| SocketAddr::from(([10, 0, 0, 9], port));
        for port in 0..10_000 {
            senders.note(start, RejectReason::Forged, at(port), None);
        }

        assert_eq!(senders.0.lock().unwrap().len(), MAX_KNOWN);
        assert_eq!(senders.all(start), [], "a single rejection is not reported");
        let later = start + RETENTION;
        for _ in 0..MIN_REJECTIONS {
            senders.note(later, RejectReason::OtherCluster, at(1), None);
        }

        let expected = RejectedSender {
            why: RejectReason::OtherCluster,
            address: at(1),
            node: None,
        };
        assert_eq!(senders.all(later), [expected]);
        assert_eq!(senders.all(later + RETENTION), [], "the sender has expired");
    }
}
