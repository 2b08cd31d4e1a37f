//! Ranks the nodes that can take over a stream and its legs.

use std::collections::BTreeMap;

use mtxfleet_wire::{NodeId, StreamName, rendezvous_score};

use crate::observation::Successor;

/// Ranks the candidate nodes for a stream, best first.
///
/// Nodes that have the stream open come first. Ties are broken by rendezvous hashing, weighted by
/// spare bandwidth. All legs of a stream get the same ranking, so only one node has to pull the
/// stream from its owner. Different streams spread across the nodes.
pub fn rank<'a>(stream: &StreamName, candidates: &'a [Successor]) -> Vec<&'a Successor> {
    let score = |c: &Successor| rendezvous_score(stream.as_str(), c.node.as_str(), weight(c));
    let mut ranked: Vec<&Successor> = candidates.iter().collect();
    ranked.sort_by(|a, b| {
        let warm = b.warm.contains(stream).cmp(&a.warm.contains(stream));
        warm.then_with(|| score(b).total_cmp(&score(a)))
    });
    ranked
}

/// The node's spare bandwidth in Mbit/s, at least 1. A node that reports no value counts as average
/// rather than idle.
fn weight(candidate: &Successor) -> f64 {
    const UNKNOWN: f64 = 100.0;
    candidate
        .spare
        .map_or(UNKNOWN, |spare| spare.0 as f64 / 1e6)
        .max(1.0)
}

/// Ranks the candidates while preserving the stream's earlier ranking, so that a change in load
/// does not redirect a stream that a node has already opened. Nodes that have left are removed, and
/// new nodes are appended.
pub(crate) fn keep_order<'a>(
    kept: &mut BTreeMap<StreamName, Vec<NodeId>>,
    stream: &StreamName,
    candidates: &'a [Successor],
) -> Vec<&'a Successor> {
    let ranked = rank(stream, candidates);
    let order = kept.entry(stream.clone()).or_default();
    order.retain(|node| ranked.iter().any(|c| c.node == *node));
    for candidate in &ranked {
        if !order.contains(&candidate.node) {
            order.push(candidate.node.clone());
        }
    }

    order
        .iter()
        .filter_map(|node| candidates.iter().find(|c| c.node == *node))
        .collect()
}
