/// What the resolver did since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResolverCounters {
    /// Questions answered with an owner's address.
    pub redirects: u64,
    /// Questions answered with the stream itself.
    pub relayed: u64,
    /// Redirected although streams are relayed: as many as are allowed were.
    pub relay_full: u64,
    /// Questions that had to wait, however they were answered in the end.
    pub held: u64,
    /// Questions that wait now.
    pub holding: u64,
    /// Answered `404`: no owner became known in time, or the name is none a stream can have.
    pub unknown: u64,
    /// Answered `404`: the only owner known was this node itself.
    pub own: u64,
    /// Connections closed at once, as there were too many.
    pub refused_connections: u64,
    /// Answered `503`: too many questions were held.
    pub refused_held: u64,
    /// Answered `400` and closed: no RTSP.
    pub refused_garbage: u64,
    /// Answered `400` and closed: a request longer than allowed.
    pub refused_oversize: u64,
    /// Closed: no whole request in time, or the answer was not taken.
    pub refused_slow: u64,
}
