//! Tracks senders whose gossip is repeatedly rejected, such as a node with the wrong key or cluster name, or a
//! duplicate node ID. The health summary reports them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_wire::NodeId;
use tokio::time::Instant;

use super::counters::Refusal;

/// A sender is forgotten after this long without a rejected datagram. Nodes contact their seeds at least every two
/// seconds.
const HEARD_WITHIN: Duration = Duration::from_secs(10);
/// A sender is reported after this many rejections. Stray datagrams, such as those in flight during a restart, stay
/// below it.
const ENOUGH: u32 = 3;
/// The maximum number of senders tracked. It is needed because any host can send from any number of addresses.
const MAX_KNOWN: usize = 64;

/// A sender whose datagrams are repeatedly rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stranger {
    pub why: Refusal,
    pub address: SocketAddr,
    /// The sender's node ID, if the datagram was authenticated.
    pub node: Option<NodeId>,
}

#[derive(Debug, Default)]
pub struct Strangers(Mutex<BTreeMap<(Refusal, SocketAddr), Sightings>>);

#[derive(Debug)]
struct Sightings {
    node: Option<NodeId>,
    count: u32,
    last: Instant,
}

impl Strangers {
    pub fn note(&self, now: Instant, why: Refusal, address: SocketAddr, node: Option<&NodeId>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_KNOWN && !known.contains_key(&(why, address)) {
            known.retain(|_, known| now.duration_since(known.last) < HEARD_WITHIN);
            if known.len() >= MAX_KNOWN {
                return;
            }
        }
        let new = || Sightings { node: node.cloned(), count: 0, last: now };
        let known = known.entry((why, address)).or_insert_with(new);
        (known.count, known.last) = (known.count.saturating_add(1), now);
    }

    /// Returns the senders that are still being rejected.
    pub fn all(&self, now: Instant) -> Vec<Stranger> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, known| now.duration_since(known.last) < HEARD_WITHIN);
        let go_on = known.iter().filter(|(_, known)| known.count >= ENOUGH);
        go_on
            .map(|((why, address), known)| Stranger { why: *why, address: *address, node: known.node.clone() })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_goes_on_is_told_and_ever_new_addresses_take_no_memory() {
        let (strangers, start) = (Strangers::default(), Instant::now());
        let at = |port| SocketAddr::from(([10, 0, 0, 9], port));
        for port in 0..10_000 {
            strangers.note(start, Refusal::Forged, at(port), None);
        }
        assert_eq!(strangers.0.lock().unwrap().len(), MAX_KNOWN);
        assert_eq!(strangers.all(start), [], "a single rejection is not reported");
        let later = start + HEARD_WITHIN;
        for _ in 0..ENOUGH {
            strangers.note(later, Refusal::OtherCluster, at(1), None);
        }
        let told = Stranger { why: Refusal::OtherCluster, address: at(1), node: None };
        assert_eq!(strangers.all(later), [told]);
        assert_eq!(strangers.all(later + HEARD_WITHIN), [], "the sender has expired");
    }
}
