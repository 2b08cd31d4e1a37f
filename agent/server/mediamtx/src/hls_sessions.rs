//! Keeps the poller from listing HLS sessions while a stream starts, because that can deadlock
//! MediaMTX 1.20.1.
//!
//! Its HLS server lists a muxer's sessions under a lock, which a new muxer holds until the path
//! manager has answered. If another path becomes available just then, the path manager waits for the
//! HLS server (`internal/servers/hls/server.go`). A page with many cameras starts such streams
//! together. A stream can still start between two requests, so the risk is only reduced.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_node::server::sample::{PathSample, SessionSample};
use mtxfleet_wire::Mono;

/// An older list is not reused, so that viewers are counted even if streams keep starting.
const MAX_AGE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct HlsSessions {
    /// The last list, and when it was read.
    pub last: Option<(Mono, Vec<SessionSample>)>,
    /// The paths of the last poll, each with whether it had a stream.
    paths: BTreeSet<(String, bool)>,
}

impl HlsSessions {
    /// Returns the last list if one of `paths` is starting, and `None` if a new list must be read.
    pub(super) fn reuse(&mut self, paths: &[PathSample], now: Mono) -> Option<Vec<SessionSample>> {
        let paths = BTreeSet::from_iter(paths.iter().map(|it| (it.name.clone(), it.available)));
        // An idle on-demand path stays listed, so only its availability shows that it starts again.
        let is_starting = !paths.is_subset(&self.paths);
        self.paths = paths;

        let (read_at, sessions) = self.last.as_ref()?;
        (is_starting && now.since(*read_at) < MAX_AGE).then(|| sessions.clone())
    }
}
