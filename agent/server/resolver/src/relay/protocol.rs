//! The messages between an agent and a relay process. The agent opens a connection with
//! [`mtxfleet_connections::HandoverKind::GetSettings`], and the relay answers each [`Request`] that
//! follows with its [`Status`].
//!
//! An agent also talks to the relay of an earlier or later release, so these names must not change.
//! A relay ignores a request that it cannot parse.

use std::collections::BTreeMap;
use std::ops::Add;

use mtxfleet_wire::{NodeId, Rtsps, StreamName};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// The first request on a connection to a relay. It carries the node's ID and the credentials
    /// for reading from stream owners.
    Configure {
        node: NodeId,
        user: String,
        password: String,
    },
    Routes(Routes),
    /// Asks the relay to serve the attached connection from MediaMTX. `read` holds the request
    /// bytes that the resolver has already read from it but not answered.
    Serve {
        stream: StreamName,
        read: Vec<u8>,
    },
    /// Tells an outdated relay process to hand its connections to the relay that replaces it, and
    /// to exit when it has none left.
    Retire,
    /// The stream's name has meant another camera for this long.
    End {
        stream: String,
        since: std::time::Duration,
    },
    Status,
}

pub(super) type Routes = BTreeMap<StreamName, Route>;

/// The owner from which a stream is read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    pub node: NodeId,
    pub rtsp: String,
    pub rtsps: Option<Rtsps>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// Identifies the relay's executable.
    pub program: String,
    /// The node for which the relay pulls streams. The first agent that connects sets it.
    pub node: Option<NodeId>,
    /// Whether the relay runs as a service of its own, which the agent does not replace.
    pub is_service: bool,
    pub is_retired: bool,
    /// The number of connections from MediaMTX that the relay is serving. Each carries one stream.
    pub connections: usize,
    pub totals: RelayTotals,
}

/// The stream counters of a relay process, or their sum over several processes. The fields are
/// described in [`mtxfleet_fanout::Totals`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RelayTotals {
    pub streams: usize,
    pub not_opened: u64,
    pub packets: u64,
    pub discarded_packets: u64,
    pub handovers: u64,
    pub unproven_handovers: u64,
    pub lost_packets: u64,
}

impl From<mtxfleet_fanout::Totals> for RelayTotals {
    fn from(totals: mtxfleet_fanout::Totals) -> Self {
        Self {
            streams: totals.streams,
            not_opened: totals.not_opened,
            packets: totals.packets,
            discarded_packets: totals.discarded_packets,
            handovers: totals.handovers,
            unproven_handovers: totals.unproven_handovers,
            lost_packets: totals.lost_packets,
        }
    }
}

impl Add for RelayTotals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            streams: self.streams + other.streams,
            not_opened: self.not_opened + other.not_opened,
            packets: self.packets + other.packets,
            discarded_packets: self.discarded_packets + other.discarded_packets,
            handovers: self.handovers + other.handovers,
            unproven_handovers: self.unproven_handovers + other.unproven_handovers,
            lost_packets: self.lost_packets + other.lost_packets,
        }
    }
}
