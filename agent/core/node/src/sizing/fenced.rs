//! An orchestrator's writes to Redis. Each carries a fencing token, and Redis applies the write
//! only if no later orchestrator has been elected.

use mtxfleet_wire::{Role, Token};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencedWrites {
    /// The request number, which is returned with the answer. `None` if the answer is not needed.
    pub number: Option<u64>,
    pub role: Role,
    pub token: Token,
    /// The scaling decision to log, as JSON. If `None`, the request only checks that no later
    /// orchestrator has been elected.
    pub decision: Option<String>,
}
