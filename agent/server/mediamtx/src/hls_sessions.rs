//! Keeps the poller from listing HLS sessions while a stream starts, because that can deadlock
//! MediaMTX 1.20.1.
//!
//! Its HLS server lists a muxer's sessions under a lock, which a new muxer holds until the path
//! manager has answered. If another path becomes available just then, the path manager waits for the
//! HLS server (`internal/servers/hls/server.go`). A page with many cameras starts such streams
//! together. A stream can still start between two requests, so the risk is only reduced.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_node::server::sample::{PathSample, SessionSample};
use mtxfleet_wire::Mono;

/// An older list is not reused, so that viewers are counted even if streams keep starting.
const MAX_AGE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct HlsSessions {
    /// The last list, and when it was read.
    pub last: Option<(Mono, Vec<SessionSample>)>,
    /// The [`stage`] of each path in the last poll.
    stages: BTreeMap<String, u8>,
}

impl HlsSessions {
    /// Returns the sessions if `paths` have none, and the last list if one of them is starting.
    /// Returns `None` if a new list must be read.
    pub(super) fn reuse(&mut self, paths: &[PathSample], now: Mono) -> Option<Vec<SessionSample>> {
        let stages = BTreeMap::from_iter(paths.iter().map(|it| (it.name.clone(), stage(it))));
        let is_starting = stages
            .iter()
            .any(|(name, stage)| self.stages.get(name).is_none_or(|before| before < stage));
        self.stages = stages;

        if !paths.iter().any(|path| path.has_hls_readers) {
            self.last = Some((now, Vec::new()));
            return Some(Vec::new());
        }
        let (read_at, sessions) = self.last.as_ref()?;
        (is_starting && now.since(*read_at) < MAX_AGE).then(|| sessions.clone())
    }
}

/// Returns how far a path has started. It first gets a stream, and then a muxer for its first HLS
/// reader. An idle on-demand path stays listed, so its name alone does not show a start.
fn stage(path: &PathSample) -> u8 {
    u8::from(path.available) + u8::from(path.has_hls_readers)
}
