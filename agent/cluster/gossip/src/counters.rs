//! The gossip counters that `/metrics` exposes, and a few flags that the gossip tasks share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use chitchat::ChitchatId;
use tokio::sync::{SetOnce, watch};

use super::rejected_senders::RejectedSenders;

/// The reason why a datagram, or the message in it, was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RejectReason {
    /// Authentication failed. The datagram is forged or corrupt, or its sender has the wrong key.
    Forged,
    /// The datagram belongs to a cluster with a different name.
    OtherCluster,
    /// The datagram's counter was already seen or is too old, or its sender has since restarted.
    Replayed,
    /// The datagram is too short or has an unknown format.
    Truncated,
    /// The datagram is longer than the protocol allows.
    Oversize,
    /// The datagram carries this node's own ID, because of a network loop or two agents with the
    /// same ID.
    OwnName,
    /// The datagram comes from an earlier start (a lower generation) of its sender, and from a
    /// different address. Either two agents share a node ID, or the node has just moved.
    DuplicateId,
    /// The fragments of a message were inconsistent or did not all arrive in time.
    Reassembly,
    /// The datagram is authentic, but this version cannot parse the message.
    Unreadable,
}

impl RejectReason {
    pub const ALL: [Self; 9] = [
        Self::Forged,
        Self::OtherCluster,
        Self::Replayed,
        Self::Truncated,
        Self::Oversize,
        Self::OwnName,
        Self::DuplicateId,
        Self::Reassembly,
        Self::Unreadable,
    ];

    /// Returns the value of the metric's `reason` label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Forged => "forged",
            Self::OtherCluster => "other_cluster",
            Self::Replayed => "replayed",
            Self::Truncated => "truncated",
            Self::Oversize => "oversize",
            Self::OwnName => "own_name",
            Self::DuplicateId => "id_twice",
            Self::Reassembly => "reassembly",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Live counters that the transport shares with its readers.
#[derive(Debug, Default)]
pub struct GossipCounters {
    /// All metrics except the rejection counts, which are in `refused`.
    metrics: Mutex<GossipMetrics>,
    /// The number of handshakes that this node started and completed by sending the peer its
    /// missing values.
    pub(super) handshakes: AtomicU64,
    /// The number of pending gossip handshakes that carry an urgent update. They are never skipped,
    /// although a large fleet skips some routine handshakes.
    pub(super) urgent_handshakes: AtomicU64,
    /// How many routine gossip handshakes to skip for each one that is sent, which saves CPU in a
    /// large fleet. The failure detector updates this on every poll.
    pub(super) handshakes_to_skip: AtomicU64,
    /// Whether this node has published anything other than routine metrics since the last poll.
    pub(super) has_updates: AtomicBool,
    /// The nodes that chitchat considered dead at the last poll.
    pub(super) dead: watch::Sender<Vec<ChitchatId>>,
    /// The dead nodes that this node knows only from its peers. It does not gossip about them.
    pub(super) unseen_dead_nodes: watch::Sender<std::collections::BTreeSet<ChitchatId>>,
    refused: [AtomicU64; RejectReason::ALL.len()],
    pub rejected_senders: RejectedSenders,
    /// Set if peers remember a higher generation (start time) of this agent, which happens if the
    /// clock went backwards. Peers accept this agent only if it restarts with a generation above
    /// this value.
    pub later_start: SetOnce<u64>,
}

impl GossipCounters {
    /// Counts a rejection and returns the new total for that reason.
    pub(super) fn refuse(&self, why: RejectReason) -> u64 {
        self.refused[why as usize].fetch_add(1, Relaxed) + 1
    }

    /// Locks the metrics for an update. Hold the lock only briefly.
    pub(super) fn metrics(&self) -> MutexGuard<'_, GossipMetrics> {
        self.metrics.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn snapshot(&self) -> GossipMetrics {
        let refused = RejectReason::ALL
            .map(|why| (why, self.refused[why as usize].load(Relaxed)))
            .into();
        GossipMetrics {
            refused,
            ..*self.metrics()
        }
    }
}

/// A snapshot of the gossip metrics. All are counters except `streams_not_gossiped`, which is a
/// gauge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GossipMetrics {
    /// All received datagrams, including rejected ones. The byte counts measure UDP payload.
    pub datagrams_in: u64,
    pub bytes_in: u64,
    pub datagrams_out: u64,
    pub bytes_out: u64,
    /// The number of liveness probes and probe responses sent.
    pub probes: u64,
    /// How often this node asked its peers to probe a node that did not respond directly.
    pub indirect_probes: u64,
    /// Datagrams that were decrypted with a key other than this node's first key. Once this stops
    /// growing on every node, the old key can be removed.
    pub opened_with_old_key: u64,
    /// Datagrams that the operating system refused to send, for example because there is no route
    /// to the host.
    pub send_failures: u64,
    pub receive_failures: u64,
    /// Values in peers' reports that could not be parsed. They are treated as absent.
    pub unreadable_values: u64,
    /// This node's values that were not gossiped because they exceed the size limit.
    pub oversize_values: u64,
    /// The number of this node's streams that are currently not fully gossiped, because the gossip
    /// value (shard) that holds them has reached its size limit.
    pub streams_not_gossiped: u64,
    pub seed_lookup_failures: u64,
    /// The number of rejected datagrams for each reason. [`RejectReason::Unreadable`] counts
    /// messages instead.
    pub refused: Vec<(RejectReason, u64)>,
}

impl GossipMetrics {
    pub fn refused(&self, why: RejectReason) -> u64 {
        self.refused[why as usize].1
    }
}
