//! Questions about who is there, beside gossip and through the same socket: sealed like everything else, each in one
//! datagram of its own kind (a message of no parts, which gossip itself never sends).

use mtxfleet_wire::NodeId;
use serde::{Deserialize, Serialize};

use super::seal::Sender;

/// Ties an answer to its question, so that a recorded answer proves nothing.
pub type Nonce = u64;

/// Which start of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub node: NodeId,
    pub generation: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// Are you `node`, and there?
    Ping { nonce: Nonce, node: NodeId },
    /// The answer to a ping.
    Pong { nonce: Nonce },
    /// `about` does not answer me: ask it, and tell me if it answers you.
    Doubt { nonce: Nonce, about: Subject },
    /// The answer to a doubt: it answered here.
    Vouch { nonce: Nonce, node: NodeId },
    /// `about` answered neither me nor those whom I asked.
    Silent { about: Subject },
}

/// A question or answer, and who sent it.
#[derive(Debug, Clone)]
pub struct Received {
    pub from: Sender,
    pub probe: Probe,
}
