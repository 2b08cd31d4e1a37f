//! An orchestrator's writes to the registry. They carry a fencing token, and Redis applies them only while that term is
//! the latest.

use mtxfleet_wire::{Role, Token};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencedWrites {
    /// The request number, which is returned with the answer. `None` if the answer is not needed.
    pub number: Option<u64>,
    pub role: Role,
    pub token: Token,
    /// The decision to log, as JSON. If `None`, the request only checks that the term is still the latest.
    pub decision: Option<String>,
}
