//! Assigns pulled cameras to ingestion nodes, using rendezvous hashing with bounded loads. The
//! result depends only on the camera names and the eligible nodes, so every agent computes the same
//! assignment without coordination.
//!
//! Each node ranks all cameras by the hash of both names. The ranks are processed from best to
//! worst, and a camera goes to the node that ranks it highest, unless that node has reached its
//! [`bound`]. This is the unique stable matching (Gale and Shapley, 1962). It does not depend on
//! the input order. When a node leaves, another node's camera moves only if a camera from the
//! leaving node displaces it. For bounded loads, see Mirrokni, Thorup and Zadimoghaddam,
//! "Consistent Hashing with Bounded Loads" (2016).
//!
//! **Why ranks instead of raw hashes.** Every node has exactly one first choice, one second choice
//! and so on, whereas its number of high hashes is random. Using ranks halves the variance of the
//! loads. Fewer nodes become full, and full nodes are what cause unnecessary moves.
//!
//! **How many cameras move.** When one of N nodes joins or leaves, 1/N of the cameras must move on
//! average, or 1.25/N if that node is at its bound. The total stays within 1.1/N for up to 10 nodes
//! with at least 5 cameras each, and for up to 50 nodes with at least 20 cameras each. With fewer
//! cameras per node, the slack is only one or two cameras, so many nodes are full and more cameras
//! move (1.2/N for 20 nodes with 8 cameras each). `benches/src/placement.rs` measures this.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{NodeId, StreamName, fnv1a, rendezvous_hash};

/// The target limit on a node's cameras, as a multiple of the mean.
pub const BALANCE: f64 = 1.25;

/// Returns the maximum number of cameras per node. `eligible`, the number of nodes, must be
/// positive.
///
/// The bound is [`BALANCE`] times the mean, and never less than the mean. It is rounded up if its
/// fractional part is at least a quarter. With few cameras, rounding can add up to three quarters
/// of a camera. For example, 8 cameras on 3 nodes have a mean of 2.67 and a bound of 4.
///
/// When the bound rises by one, all displaced cameras return to their preferred nodes at once.
/// Rounding down small fractions keeps that from happening at inventory sizes of 4, 8 or 12 cameras
/// per node.
pub fn bound(cameras: usize, eligible: usize) -> usize {
    let eligible = eligible.max(1);
    // This is floor(5/4 x mean + 3/4) in integer arithmetic, which gives the same result on every
    // machine.
    ((5 * cameras + 3 * eligible) / (4 * eligible)).max(cameras.div_ceil(eligible))
}

/// Returns the node for each camera, or an empty map if no node is eligible. Use a [`Placer`] to
/// place the same inventory repeatedly.
pub fn place<'a>(
    cameras: impl IntoIterator<Item = &'a StreamName>,
    eligible: &BTreeSet<NodeId>,
) -> BTreeMap<StreamName, NodeId> {
    Placer::new(cameras).place(eligible)
}

/// Assigns one set of cameras to nodes, again each time the nodes change. It caches each node's
/// ranking of the cameras, so a ranking is computed only when a node joins.
#[derive(Debug, Clone, Default)]
pub struct Placer {
    /// The camera names, sorted and without duplicates.
    cameras: Vec<StreamName>,
    /// The hash of each camera name.
    keys: Vec<u64>,
    rankings: BTreeMap<NodeId, Preferences>,
}

/// One node's ranking of all cameras, best first.
///
/// Each entry holds the combined hash of the camera and node names, and the camera's index. Both
/// are 4 bytes, to keep memory use low with thousands of cameras and hundreds of nodes.
type Preferences = Vec<(u32, u32)>;

fn ranking(node: &NodeId, cameras: &[u64]) -> Preferences {
    let node = fnv1a(node.as_str().as_bytes());
    // Sort by the upper half of the hash, and break ties by the camera's index.
    let key = |(camera, at): (&u64, u64)| ((!rendezvous_hash(*camera, node) >> 32) << 32) | at;
    let mut hashes: Vec<u64> = cameras.iter().zip(0..).map(key).collect();
    hashes.sort_unstable();
    hashes
        .into_iter()
        .map(|hash| ((hash >> 32) as u32, hash as u32))
        .collect()
}

const UNASSIGNED: u32 = u32::MAX;

impl Placer {
    pub fn new<'a>(cameras: impl IntoIterator<Item = &'a StreamName>) -> Self {
        let names: BTreeSet<&StreamName> = cameras.into_iter().collect();
        let keys = names
            .iter()
            .map(|name| fnv1a(name.as_str().as_bytes()))
            .collect();
        Self {
            cameras: names.into_iter().cloned().collect(),
            keys,
            rankings: BTreeMap::new(),
        }
    }

    /// Returns the node for each camera, or an empty map if no node is eligible.
    pub fn place(&mut self, eligible: &BTreeSet<NodeId>) -> BTreeMap<StreamName, NodeId> {
        if eligible.is_empty() {
            return BTreeMap::new();
        }
        self.rankings.retain(|node, _| eligible.contains(node));

        for node in eligible {
            self.rankings
                .entry(node.clone())
                .or_insert_with(|| ranking(node, &self.keys));
        }

        let nodes: Vec<&NodeId> = eligible.iter().collect();
        let placed = self.match_up(bound(self.cameras.len(), nodes.len()));
        let found =
            |(camera, node): (&StreamName, u32)| (camera.clone(), nodes[node as usize].clone());
        self.cameras.iter().zip(placed).map(found).collect()
    }

    /// Returns each camera's node, as an index into the eligible nodes.
    fn match_up(&self, bound: usize) -> Vec<u32> {
        let mut placed = vec![UNASSIGNED; self.cameras.len()];
        let mut loads = vec![0; self.rankings.len()];
        let mut left = self.cameras.len();

        // The rankings are sorted by node name. `open` keeps only the nodes that still have room.
        let mut open: Vec<(u32, &Preferences)> = (0..).zip(self.rankings.values()).collect();
        for rank in 0..self.cameras.len() {
            if left == 0 {
                break;
            }
            let claims = open.iter().map(|(node, ranking)| (ranking[rank], *node));
            let mut claims: Vec<_> = claims
                .filter(|((_, camera), _)| placed[*camera as usize] == UNASSIGNED)
                .collect();

            // If two nodes give a camera the same rank, the hash decides. Hashes are stored
            // inverted, so the smaller value wins. Equal hashes are decided by node name.
            claims.sort_unstable();
            for ((_, camera), node) in claims {
                if placed[camera as usize] == UNASSIGNED {
                    placed[camera as usize] = node;
                    loads[node as usize] += 1;
                    left -= 1;
                }
            }
            open.retain(|(node, _)| loads[*node as usize] < bound);
        }

        placed
    }
}

/// Counts the cameras whose node differs between `before` and `after`. Cameras that appear in only
/// one map are ignored.
pub fn moved(before: &BTreeMap<StreamName, NodeId>, after: &BTreeMap<StreamName, NodeId>) -> usize {
    before
        .iter()
        .filter(|(camera, node)| after.get(*camera).is_some_and(|now| now != *node))
        .count()
}

#[cfg(test)]
mod tests;
