//! Stops the offline video of an `alwaysAvailable` path while its camera publishes to another node.
//! Viewers would otherwise stay on that video, and its recording would hide the camera's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::Document;
use mtxfleet_api::Snapshot;
use mtxfleet_wire::{Liveness, NodeId, StreamReport};
use tokio::sync::watch;
use tokio::time::Instant;

/// The offline video returns once no node has had the camera for this long. A change of the path
/// disconnects its publisher, so this must outlast a reconnection and the agent's first sample.
const RETURN_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Placeholders {
    snapshots: watch::Receiver<Arc<Snapshot>>,
    /// When each path was last known to have a camera, or was first looked at.
    last_camera: BTreeMap<String, Instant>,
}

impl Placeholders {
    pub const fn new(snapshots: watch::Receiver<Arc<Snapshot>>) -> Self {
        Self {
            snapshots,
            last_camera: BTreeMap::new(),
        }
    }

    /// `old` is the current file, which remembers what is stopped if the agent restarts.
    pub(super) fn adapt(&mut self, document: &mut Document, old: &Document) {
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let now = Instant::now();
        let mut known = std::mem::take(&mut self.last_camera);
        let stopped = old.placeholders(false);

        for name in document.placeholders(true) {
            let owners = owners(&snapshot, &name);
            let last_camera = known.remove(&name).filter(|_| owners.is_empty());
            let last_camera = last_camera.unwrap_or(now);
            let is_elsewhere = !owners.is_empty() && !owners.contains(&&snapshot.fleet.seen_by);
            if is_elsewhere || stopped.contains(&name) && now - last_camera < RETURN_DELAY {
                document.stop_placeholder(&name);
            }
            self.last_camera.insert(name, last_camera);
        }
    }
}

/// Returns the nodes that receive the stream from its camera.
fn owners<'a>(snapshot: &'a Snapshot, stream: &str) -> Vec<&'a NodeId> {
    let is_dead = |node: &NodeId| {
        let mut members = snapshot.fleet.members.iter();
        members.any(|member| member.node == *node && member.liveness == Liveness::Dead)
    };
    let is_owned = |report: &StreamReport| report.owned && report.name.as_str() == stream;
    let nodes = snapshot.streams.iter();
    nodes
        .filter(|(node, reports)| reports.iter().any(is_owned) && !is_dead(node))
        .map(|(node, _)| node)
        .collect()
}
