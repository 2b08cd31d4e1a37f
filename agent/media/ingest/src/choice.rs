//! Chooses the ingestion node for a camera. Every balancer picks the same node for a given path,
//! unless that node is overloaded. This module does no I/O.

use std::cmp::Reverse;

use mtxfleet_connections::node::Node;
use mtxfleet_wire::{NodeId, Role, rendezvous_score};

/// The bounded-load factor. Once a node has this multiple of its fair share of cameras, a new
/// camera goes to the next node in its rendezvous hash order.
const MAX_LOAD_FACTOR: f64 = 1.25;

/// Returns the nodes that accept new cameras in order of preference, using rendezvous hashing with
/// bounded loads.
pub fn ranked(nodes: &[Node], path: &str, load: impl Fn(&NodeId) -> usize) -> Vec<Node> {
    let mut open: Vec<&Node> = nodes
        .iter()
        .filter(|node| node.role == Role::Ingestion && node.is_open)
        .collect();
    let all: usize = open.iter().map(|node| load(&node.id)).sum();
    let weights: f64 = open.iter().map(|node| node.weight).sum();
    let is_full = |node: &Node| {
        load(&node.id) as f64 * weights >= (all + 1) as f64 * node.weight * MAX_LOAD_FACTOR
    };

    // The score is positive, so its bit pattern sorts in numeric order.
    let score =
        |node: &Node| Reverse(rendezvous_score(path, node.id.as_str(), node.weight).to_bits());
    open.sort_by_cached_key(|node| (!node.is_alive, is_full(node), score(node)));
    open.into_iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::publishing::tests::example_node;

    fn nodes(count: usize) -> Vec<Node> {
        (0..count)
            .map(|number| example_node(number, ([127, 0, 0, 1], 1).into()))
            .collect()
    }

    #[test]
    fn low_weight_nodes_in_other_zones_get_few_cameras() {
        let mut nodes = nodes(6);
        let mut load = BTreeMap::<NodeId, usize>::new();
        nodes[2..].iter_mut().for_each(|node| node.weight = 1.0);
        for camera in 0..300 {
            let best = ranked(&nodes, &format!("cam{camera}"), |node| {
                load.get(node).copied().unwrap_or_default()
            });
            *load.entry(best[0].id.clone()).or_default() += 1;
        }
        assert!(load[&nodes[0].id] + load[&nodes[1].id] >= 290, "{load:?}");
    }

    #[test]
    fn placement_is_deterministic_and_balanced() {
        let mut load: BTreeMap<NodeId, usize> = BTreeMap::new();
        for camera in 0..400 {
            let path = format!("cam{camera}");
            let best = ranked(&nodes(4), &path, |node| {
                load.get(node).copied().unwrap_or_default()
            })
            .swap_remove(0);
            *load.entry(best.id).or_default() += 1;
        }

        assert!(
            load.len() == 4 && load.values().all(|count| (75..=126).contains(count)),
            "{load:?}"
        );

        let place = |nodes: &[Node]| ranked(nodes, "site/gate", |_| 1).swap_remove(0).id;
        let mut four = nodes(4);
        let here = place(&nodes(4));
        four.reverse();
        assert_eq!(
            place(&four),
            here,
            "the order of the node list should not matter"
        );
    }

    #[test]
    fn closed_and_distribution_nodes_are_excluded_and_dead_nodes_rank_last() {
        let mut nodes = nodes(4);
        nodes[3].role = Role::Distribution;
        nodes[0].is_open = false;
        nodes[1].is_alive = false;
        let ranked = ranked(&nodes, "cam1", |_| 0);
        assert_eq!(ranked, [nodes[2].clone(), nodes[1].clone()]);
    }
}
