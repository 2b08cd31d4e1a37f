//! The failure detector's probe messages. They share the gossip socket and encryption. Each probe
//! is a single datagram with a fragment count of 0, which gossip messages never use.

use mtxfleet_wire::NodeId;
use serde::{Deserialize, Serialize};

use super::seal::Sender;

/// A random value that matches a probe response to its request, so that a replayed response is not
/// taken as a sign of life.
pub type Nonce = u64;

/// Identifies one agent process by its node ID and its generation, which changes with each restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRun {
    pub node: NodeId,
    pub generation: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// Asks `node` to confirm that it is alive.
    Ping { nonce: Nonce, node: NodeId },
    /// The response to a ping.
    Pong { nonce: Nonce },
    /// Asks the receiver to ping `about`, which is not responding to the sender, and to report a
    /// response.
    #[serde(rename = "doubt")]
    PingRequest { nonce: Nonce, about: NodeRun },
    /// The response to a ping request. It reports that `node` responded to the sender.
    #[serde(rename = "vouch")]
    IndirectAck { nonce: Nonce, node: NodeId },
    /// Reports that `about` responded neither to the sender nor to the peers that the sender asked
    /// to probe it.
    Silent { about: NodeRun },
}

/// A received probe and its sender.
#[derive(Debug, Clone)]
pub struct Received {
    pub from: Sender,
    pub probe: Probe,
}
