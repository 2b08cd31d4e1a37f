//! The resolver's counters, which the agent exports as metrics.

/// Counts of the resolver's activity since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResolverCounters {
    /// Requests that were redirected to an owner.
    pub redirects: u64,
    /// Requests that were served by the relay.
    pub relayed: u64,
    /// Requests that were redirected because the relay had reached its stream limit.
    pub relay_full: u64,
    /// Requests that had to wait for an owner, whatever their final response.
    pub held: u64,
    /// Requests that are currently waiting for an owner.
    pub holding: u64,
    /// Requests that got a `404` because no owner was found in time or the stream name is invalid.
    pub unknown: u64,
    /// Requests that got a `404` because the only known owner was this node.
    pub own: u64,
    /// Connections that were closed because of the connection limit.
    pub refused_connections: u64,
    /// Requests that got a `503` because too many requests were already waiting for an owner.
    pub refused_held: u64,
    /// Connections that were closed with a `400` because they did not speak RTSP.
    pub refused_garbage: u64,
    /// Connections that were closed with a `400` because the request was too large.
    pub refused_oversize: u64,
    /// Connections that were closed because the request or the response timed out.
    pub refused_slow: u64,
}
