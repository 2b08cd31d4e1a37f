//! What an orchestrator writes to the registry: carried out only while its term is the latest.

use mtxfleet_wire::{Role, Token};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencedWrites {
    /// Comes back with the answer. `None`: nobody waits for that.
    pub number: Option<u64>,
    pub role: Role,
    pub token: Token,
    /// As JSON, for the log of decisions. `None`: it is only asked whether the term is the latest.
    pub decision: Option<String>,
}
