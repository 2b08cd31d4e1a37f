//! What an orchestrator makes of the health of its cluster.
//!
//! Each agent finds its own ills and tells them by gossip; each also asks a few others' RTSP ports. Here both come
//! together: [`cut_off`] tells a broken network from a broken server, and [`replacement`] decides which machines are to
//! be replaced, and which not yet.

pub mod replacement;

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{LoadReport, NodeId};

use crate::Member;

/// A node that is ill, or silent, keeps its place in the count, and its cameras, for so long: most are well again by then, or dead.
pub(crate) const DOUBTED_FOR: Duration = Duration::from_secs(15);

/// Half of a cluster looks dead, and more than one node: then it is the detector that is doubted, and not they. A network that is
/// split looks the same from both sides.
pub const fn looks_split(dead: usize, of: usize) -> bool {
    dead >= 2 && dead * 2 >= of
}

/// Live nodes that find nothing wrong with themselves, and those that do not reach their RTSP ports: it is the way between that
/// is broken, and no server.
pub fn cut_off<'a>(members: impl Iterator<Item = &'a Member>) -> BTreeMap<&'a NodeId, Vec<&'a NodeId>> {
    let alive = members.filter(|member| member.is_alive());
    let alive: Vec<(&NodeId, &LoadReport)> =
        alive.filter_map(|member| Some((&member.peer.node, member.peer.load.as_ref()?))).collect();
    let is_well = |id: &NodeId| alive.iter().any(|(node, load)| *node == id && load.is_well());
    let mut found: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (by, load) in &alive {
        let unreachable = load.health.iter().flat_map(|health| &health.unreachable);
        for node in unreachable.filter(|node| is_well(node)) {
            found.entry(node).or_default().push(by);
        }
    }
    found
}
