//! What gossip has sent, received and refused, for `/metrics`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use chitchat::ChitchatId;
use tokio::sync::{SetOnce, watch};

use super::strangers::Strangers;

/// Why a datagram, or the message in it, was not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Refusal {
    /// Not sealed with a key of this cluster: forged, damaged, or from a node with the wrong key.
    Forged,
    /// Of another cluster, by its name.
    OtherCluster,
    /// Its counter was seen before or is too old, or a newer start of its sender is known.
    Replayed,
    /// Shorter than any datagram of ours, or not of our format.
    Truncated,
    /// Longer than any datagram of ours.
    Oversize,
    /// In this node's own name: a loop, or two agents with one node id.
    OwnName,
    /// From an older start of its sender at another address: two agents with one node id, or it has just moved.
    IdTwice,
    /// Parts of a long message whose other parts did not come in time, or that do not fit together.
    Reassembly,
    /// Authentic, but not a message that this version reads.
    Unreadable,
}

impl Refusal {
    pub const ALL: [Self; 9] = [
        Self::Forged,
        Self::OtherCluster,
        Self::Replayed,
        Self::Truncated,
        Self::Oversize,
        Self::OwnName,
        Self::IdTwice,
        Self::Reassembly,
        Self::Unreadable,
    ];

    /// The `reason` label of the metric.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Forged => "forged",
            Self::OtherCluster => "other_cluster",
            Self::Replayed => "replayed",
            Self::Truncated => "truncated",
            Self::Oversize => "oversize",
            Self::OwnName => "own_name",
            Self::IdTwice => "id_twice",
            Self::Reassembly => "reassembly",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Live counters, shared by the transport and whoever reads them.
#[derive(Debug, Default)]
pub struct GossipCounters {
    /// But for what was refused.
    figures: Mutex<GossipFigures>,
    /// Handshakes that this node began and ended by sending the other what it lacked.
    pub(super) handshakes: AtomicU64,
    /// Handshakes that are to begin whatever the size of the fleet, since their news cannot wait.
    pub(super) to_tell: AtomicU64,
    /// As the pace of the last look says.
    pub(super) left_out: AtomicU64,
    /// This node has set more than figures since the last look.
    pub(super) has_news: AtomicBool,
    /// Whom chitchat took for dead at the last look.
    pub(super) dead: watch::Sender<Vec<ChitchatId>>,
    refused: [AtomicU64; Refusal::ALL.len()],
    pub strangers: Strangers,
    /// Generation of an earlier run of this agent that was later by its clock: the others hear this one only as a later one still.
    pub later_start: SetOnce<u64>,
}

impl GossipCounters {
    /// How many of them there are now.
    pub(super) fn refuse(&self, why: Refusal) -> u64 {
        self.refused[why as usize].fetch_add(1, Relaxed) + 1
    }

    /// To count in. Nobody holds it for longer than that.
    pub(super) fn figures(&self) -> MutexGuard<'_, GossipFigures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn snapshot(&self) -> GossipFigures {
        let refused = Refusal::ALL.map(|why| (why, self.refused[why as usize].load(Relaxed))).into();
        GossipFigures { refused, ..*self.figures() }
    }
}

/// The counters at one moment. All of them only grow, except `streams_not_gossiped`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GossipFigures {
    /// Everything that arrived, refused ones included. Bytes are UDP payload.
    pub datagrams_in: u64,
    pub bytes_in: u64,
    pub datagrams_out: u64,
    pub bytes_out: u64,
    /// Questions and answers sent beside gossip, about whether a node lives.
    pub probes: u64,
    /// Times that this node asked all others about one that did not answer it.
    pub doubts: u64,
    /// Datagrams that opened with another key than the one this node seals with. When this no longer grows on any node,
    /// the old key can be taken away.
    pub opened_with_old_key: u64,
    /// Datagrams that the operating system would not send, such as to a host without a route.
    pub send_failures: u64,
    pub receive_failures: u64,
    /// Values in a peer's report that could not be parsed; they count as not said.
    pub unreadable_values: u64,
    /// Values of our own that were not gossiped since they are too long.
    pub oversize_values: u64,
    /// Streams of our own that are not gossiped now since their part of the report is full.
    pub streams_not_gossiped: u64,
    pub seed_lookup_failures: u64,
    /// Datagrams (messages for [`Refusal::Unreadable`]) that were refused, by reason.
    pub refused: Vec<(Refusal, u64)>,
}

impl GossipFigures {
    pub fn refused(&self, why: Refusal) -> u64 {
        self.refused[why as usize].1
    }
}
