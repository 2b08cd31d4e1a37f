//! Counts the clients that the balancer connects straight through to one node. A drain of that node disconnects them,
//! so `mtxfleet streams` lists them with the reason.

use mtxfleet_wire::UnprotectedClients;

use crate::{ConnectionGuard, Load};

/// Limits on what is reported, because clients choose the paths.
const MAX_PATH_CHARS: usize = 256;
const MAX_ENTRIES: usize = 200;

#[derive(Debug, Default)]
pub struct Unprotected(Load<(String, bool, &'static str)>);

impl Unprotected {
    /// Counts a camera, or a viewer if `publishes` is false, until the result is dropped.
    pub fn add(&self, path: &str, publishes: bool, reason: &'static str) -> ConnectionGuard {
        self.0.add((path.chars().filter(|c| !c.is_control()).take(MAX_PATH_CHARS).collect(), publishes, reason))
    }

    pub fn list(&self) -> Vec<UnprotectedClients> {
        let entry = |((stream, publishes, reason), count): ((String, bool, &str), usize)| UnprotectedClients {
            stream,
            publishes,
            reason: reason.to_owned(),
            count: count as u32,
        };
        self.0.counts().into_iter().take(MAX_ENTRIES).map(entry).collect()
    }
}
