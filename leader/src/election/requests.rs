//! The lease requests that the election sends to Redis, and their responses. `lease.lua` in the
//! `registry` crate implements the Redis side.

use std::time::Duration;

use mtxfleet_wire::{LeaseHolder, NodeId, Role, RunId};

/// One lease request, which Redis executes atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The request number. It is returned with the response, so that late responses can be
    /// recognized.
    pub number: u64,
    pub role: Role,
    pub node: NodeId,
    pub run: RunId,
    pub ttl: Duration,
    pub operation: LeaseOperation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseOperation {
    /// Acquires the lease if it is free or invalid. The new lease gets an epoch (election term
    /// number) above `floor`.
    ///
    /// If this agent process already holds such a lease because an earlier response was lost, that
    /// lease is returned.
    Take { floor: u64 },
    /// Extends the lease by one TTL, if this agent process holds it with this epoch (election term
    /// number).
    Renew { epoch: u64 },
    /// Releases the lease, if this agent process holds it with this epoch (election term number).
    Release { epoch: u64 },
}

impl LeaseOperation {
    pub const fn is_release(self) -> bool {
        matches!(self, Self::Release { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseResponse {
    /// Redis granted the lease in response to `Take`, or extended it in response to `Renew`.
    Granted {
        epoch: u64,
        /// How long the new lease holder must wait before acting. After a recent failover, restart
        /// or flush, Redis may have lost a lease that another node still relies on. This is always
        /// zero for `Renew`.
        wait: Duration,
    },
    /// A `Take` failed because another node holds the lease, which expires within `left`.
    Held { by: LeaseHolder, left: Duration },
    /// A `Renew` failed because the lease has expired, belongs to another node, or predates a Redis
    /// failover.
    Lost,
    /// The response to `Release`. This agent process no longer holds the lease.
    Released,
    /// The lease was granted but did not reach the required number of replicas. The holder must not
    /// act on a new lease, and must not assume that a renewal extended an existing one.
    NotReplicated { epoch: u64 },
    /// Redis did not respond in time. The request may or may not have been executed.
    Unreachable(String),
}
