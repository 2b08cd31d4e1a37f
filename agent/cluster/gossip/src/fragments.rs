//! Replay protection and message reassembly for received datagrams. Both keep state for each
//! sender.
//!
//! Only authenticated datagrams reach this module. Its limits therefore guard against packet loss
//! and misbehaving members, not against outsiders.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_wire::NodeId;
use tokio::time::Instant;

use super::codec::MAX_MESSAGE;
use super::counters::{GossipCounters, RejectReason};
use super::replay::ReplayWindow;
use super::seal::Opened;

/// The maximum number of senders tracked. The least recently seen sender is evicted, along with its
/// replay window.
const MAX_SENDERS: usize = 4_096;
/// The maximum number of incomplete messages in total. At 25 % loss, a fleet of 30 nodes leaves
/// about 40 per second incomplete.
const MAX_PARTIAL: usize = 256;
const MAX_PARTIAL_PER_SENDER: usize = 16;
/// The maximum total size of incomplete messages, in bytes.
const MAX_PARTIAL_BYTES: usize = 4 * MAX_MESSAGE;
/// A fragment that has not arrived after this long is lost, because all fragments are sent in one
/// burst.
const MAX_AGE: Duration = Duration::from_secs(2);
/// If two agents share a node ID, the one that started earlier is accepted again once the other has
/// sent nothing for this long. Nodes gossip five times a second.
const DUPLICATE_ID_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of fragments per message. Every fragment except the last carries at least 984
/// bytes, which is the case for a 128-character node ID and IPv6.
const MAX_PARTS: u16 = (MAX_MESSAGE / 984 + 1) as u16;

/// A reassembled message. It is still compressed if `raw_length` is not 0.
#[derive(Debug, PartialEq, Eq)]
pub struct Reassembled {
    pub bytes: Vec<u8>,
    pub raw_length: u32,
}

/// The replay and reassembly state of one receiver.
///
/// A receiver that has just started, or has evicted a sender (see [`MAX_SENDERS`]), accepts the
/// first generation and counter that it sees from that sender. A recorded datagram can therefore be
/// replayed to it once.
#[derive(Debug, Default)]
pub struct Senders {
    known: HashMap<NodeId, Origin>,
    /// The incomplete messages, oldest first.
    partial: Vec<Partial>,
}

#[derive(Debug)]
struct Origin {
    generation: u64,
    address: SocketAddr,
    window: ReplayWindow,
    last_seen: Instant,
}

#[derive(Debug)]
struct Partial {
    sender: NodeId,
    generation: u64,
    message: u64,
    raw_length: u32,
    count: u16,
    /// The fragments received so far, by index.
    parts: BTreeMap<u16, Vec<u8>>,
    /// The approximate memory used by the fragments.
    bytes: usize,
    started: Instant,
}

impl Senders {
    /// Processes one decrypted datagram. Returns `Ok(None)` if its message is still missing
    /// fragments. Incomplete messages that are evicted are counted in `counters`.
    ///
    /// # Errors
    /// Returns [`RejectReason::Replayed`] or [`RejectReason::DuplicateId`]. Returns
    /// [`RejectReason::Reassembly`], and drops the message, if the fragment is inconsistent with an
    /// earlier one.
    pub fn take(
        &mut self,
        datagram: &Opened<'_>,
        now: Instant,
        counters: &GossipCounters,
    ) -> Result<Option<Reassembled>, RejectReason> {
        self.refuse_replay(datagram, now)?;
        let part = datagram.part;
        let message = part
            .message()
            .filter(|_| part.count <= MAX_PARTS)
            .ok_or(RejectReason::Reassembly)?;
        if part.count == 1 {
            return Ok(Some(Reassembled {
                bytes: datagram.body.to_vec(),
                raw_length: part.raw_length,
            }));
        }

        while self
            .partial
            .first()
            .is_some_and(|oldest| now.duration_since(oldest.started) > MAX_AGE)
        {
            self.evict(0, counters);
        }

        let at = match self.find(datagram, message) {
            Some(at) => at,
            None => self.begin(datagram, message, now, counters),
        };
        let partial = &mut self.partial[at];
        if (partial.count, partial.raw_length) != (part.count, part.raw_length) {
            self.partial.remove(at);
            return Err(RejectReason::Reassembly);
        }

        partial.parts.insert(part.index, datagram.body.to_vec());
        partial.bytes += datagram.body.len() + size_of::<(u16, Vec<u8>)>();
        if partial.parts.len() == usize::from(part.count) {
            let parts: Vec<Vec<u8>> = self.partial.remove(at).parts.into_values().collect();
            return Ok(Some(Reassembled {
                bytes: parts.concat(),
                raw_length: part.raw_length,
            }));
        }

        while self
            .partial
            .iter()
            .map(|partial| partial.bytes)
            .sum::<usize>()
            > MAX_PARTIAL_BYTES
        {
            self.evict(0, counters);
        }
        Ok(None)
    }

    /// Applies only replay protection. Probes use this directly because they are never fragmented.
    ///
    /// # Errors
    /// Returns [`RejectReason::Replayed`] or [`RejectReason::DuplicateId`].
    pub fn refuse_replay(
        &mut self,
        datagram: &Opened<'_>,
        now: Instant,
    ) -> Result<(), RejectReason> {
        let sender = &datagram.sender;
        let counter = datagram.part.counter;
        if let Some(known) = self.known.get_mut(&sender.node) {
            if sender.generation < known.generation {
                let is_same = sender.address == known.address;
                // If two agents share an ID and the newer one has stopped, accept the older one
                // again without requiring a restart.
                if is_same || now.duration_since(known.last_seen) < DUPLICATE_ID_TIMEOUT {
                    return Err(if is_same {
                        RejectReason::Replayed
                    } else {
                        RejectReason::DuplicateId
                    });
                }
            }

            if sender.generation != known.generation {
                known.generation = sender.generation;
                known.address = sender.address;
                known.window = ReplayWindow::starting_with(counter);
            } else if !known.window.accept(counter) {
                return Err(RejectReason::Replayed);
            }
            known.last_seen = now;
            return Ok(());
        }

        if self.known.len() >= MAX_SENDERS {
            let oldest = self
                .known
                .iter()
                .min_by_key(|(_, known)| known.last_seen)
                .map(|(node, _)| node.clone());
            if let Some(oldest) = oldest {
                self.known.remove(&oldest);
            }
        }

        let window = ReplayWindow::starting_with(counter);
        let known = Origin {
            generation: sender.generation,
            address: sender.address,
            window,
            last_seen: now,
        };
        self.known.insert(sender.node.clone(), known);
        Ok(())
    }

    fn find(&self, datagram: &Opened<'_>, message: u64) -> Option<usize> {
        self.partial.iter().position(|partial| {
            partial.message == message
                && partial.generation == datagram.sender.generation
                && partial.sender == datagram.sender.node
        })
    }

    fn begin(
        &mut self,
        datagram: &Opened<'_>,
        message: u64,
        now: Instant,
        counters: &GossipCounters,
    ) -> usize {
        let of_sender = |partial: &Partial| partial.sender == datagram.sender.node;
        let evicted =
            if self.partial.iter().filter(|p| of_sender(p)).count() >= MAX_PARTIAL_PER_SENDER {
                self.partial.iter().position(of_sender)
            } else {
                (self.partial.len() >= MAX_PARTIAL).then_some(0)
            };
        if let Some(at) = evicted {
            self.evict(at, counters);
        }

        self.partial.push(Partial {
            sender: datagram.sender.node.clone(),
            generation: datagram.sender.generation,
            message,
            raw_length: datagram.part.raw_length,
            count: datagram.part.count,
            parts: BTreeMap::new(),
            bytes: 0,
            started: now,
        });
        self.partial.len() - 1
    }

    fn evict(&mut self, at: usize, counters: &GossipCounters) {
        self.partial.remove(at);
        counters.refuse(RejectReason::Reassembly);
    }
}

#[cfg(test)]
#[path = "tests/fragments.rs"]
mod tests;
