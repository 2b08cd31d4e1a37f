//! The orchestrator's assessment of its cluster's health.
//!
//! Each agent gossips the results of its own health checks and probes the RTSP ports of a few other
//! nodes. [`partitioned`] combines the two to distinguish a network failure from a server failure.
//! [`replacement`] decides which machines to replace.

pub mod replacement;

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{LoadReport, NodeId};

use crate::Member;

/// An unhealthy or unresponsive node keeps its cameras and counts towards the cluster's size for
/// this long. Most nodes recover or are declared dead within this time.
pub(crate) const UNHEALTHY_GRACE: Duration = Duration::from_secs(15);

/// Whether at least two nodes, and at least half of the cluster, appear dead. That suggests a
/// network partition, in which each side sees the other as dead. The failure detector is then not
/// trusted.
pub const fn looks_partitioned(dead: usize, of: usize) -> bool {
    dead >= 2 && dead * 2 >= of
}

/// Maps each live, healthy node to the nodes that cannot reach its RTSP port. These cases indicate
/// a network failure and not a server failure.
pub fn partitioned<'a>(
    members: impl Iterator<Item = &'a Member>,
) -> BTreeMap<&'a NodeId, Vec<&'a NodeId>> {
    let alive = members.filter(|member| member.is_alive());
    let alive: Vec<(&NodeId, &LoadReport)> = alive
        .filter_map(|member| Some((&member.peer.node, member.peer.load.as_ref()?)))
        .collect();
    let is_healthy = |id: &NodeId| {
        alive
            .iter()
            .any(|(node, load)| *node == id && load.is_healthy())
    };
    let mut found: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (by, load) in &alive {
        let unreachable = load.health.iter().flat_map(|health| &health.unreachable);
        for node in unreachable.filter(|node| is_healthy(node)) {
            found.entry(node).or_default().push(by);
        }
    }

    found
}
