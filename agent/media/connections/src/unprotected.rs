//! Counts the clients that the balancer connects straight through to one node. A drain of that node
//! disconnects them, so `mtxfleet streams` lists them with the reason.

use mtxfleet_wire::UnprotectedClients;
use serde::{Deserialize, Serialize};

use crate::{ConnectionGuard, Load};

/// Limits on the report of clients that a drain would disconnect: the length of each stream path,
/// and the number of entries. They are needed because clients choose the paths.
const MAX_PATH_CHARS: usize = 256;
const MAX_ENTRIES: usize = 200;

/// A client that the balancer connects straight through to one node, so that a drain disconnects
/// it.
///
/// The field names must not change, because this value is serialized when a new balancer process
/// takes over.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fallback {
    path: String,
    publishes: bool,
    reason: String,
}

impl Fallback {
    /// Describes a client that a drain would disconnect, and why. The client is a camera if
    /// `publishes` is true, and otherwise a viewer.
    pub fn new(path: &str, publishes: bool, reason: &str) -> Self {
        let path = path
            .chars()
            .filter(|c| !c.is_control())
            .take(MAX_PATH_CHARS)
            .collect();
        Self {
            path,
            publishes,
            reason: reason.to_owned(),
        }
    }
}

#[derive(Debug, Default)]
pub struct Unprotected(Load<Fallback>);

impl Unprotected {
    /// Counts a client that a drain would disconnect, until the returned guard is dropped.
    pub fn add(&self, client: Fallback) -> ConnectionGuard {
        self.0.add(client)
    }

    pub fn list(&self) -> Vec<UnprotectedClients> {
        let entry = |(
            Fallback {
                path,
                publishes,
                reason,
            },
            count,
        ): (Fallback, usize)| UnprotectedClients {
            stream: path,
            publishes,
            reason,
            count: count as u32,
        };

        self.0
            .counts()
            .into_iter()
            .take(MAX_ENTRIES)
            .map(entry)
            .collect()
    }
}
