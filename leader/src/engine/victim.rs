//! Chooses which nodes to drain when the cluster shrinks, and gives the reason for each choice.
//!
//! Protected nodes are never chosen, and launching nodes and the orchestrator are chosen last. The
//! other nodes are ranked in this order: unhealthy nodes, nodes that an operator wants replaced,
//! nodes with the oldest version, nodes in an over-represented zone, and nodes with the fewest
//! readers or cameras to move.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mtxfleet_wire::NodeId;
use serde::{Deserialize, Serialize};

use super::{Condition, NodeView};

const EXCEPTIONS: &str = ", apart from the orchestrator and protected nodes";

/// The reason why a node was chosen to be drained.
// This is not an error type. `thiserror` only derives `Display`, which keeps each message next to
// its variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum VictimReason {
    #[error("it is unhealthy")]
    Unhealthy,
    #[error("it is due for replacement or runs an older version ({version})")]
    OlderImage { version: String },
    #[error("its zone {zone} has {nodes} nodes, more than its share")]
    CrowdedZone { zone: String, nodes: u32 },
    #[error("it has the fewest readers or cameras to move ({to_move}){}", if *.has_exceptions { EXCEPTIONS } else { "" })]
    Cheapest {
        to_move: u32,
        /// Whether a node in service has fewer, but is protected or is the orchestrator.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_exceptions: bool,
    },
}

/// Chooses up to `count` nodes to drain, best choice first. Returns fewer if not enough nodes are
/// eligible.
pub fn choose(nodes: &[NodeView], count: u32) -> Vec<(NodeId, VictimReason)> {
    let mut left: Vec<&NodeView> = nodes.iter().filter(|node| can_drain(node)).collect();
    let mut chosen = Vec::new();
    for _ in 0..count {
        // Recount the zones on each iteration, because every chosen node makes its zone less
        // crowded.
        let gone: Vec<&NodeId> = chosen.iter().map(|(node, _)| node).collect();
        let zones = zones(nodes.iter().filter(|node| !gone.contains(&&node.node)));
        let newest = left
            .iter()
            .map(|node| parts(&node.version))
            .max()
            .unwrap_or_default();
        let Some(best) = left.iter().copied().min_by_key(|node| {
            // The orchestrator's own node is normally chosen last. If it is marked for replacement
            // (`outdated`), it is chosen after the other outdated nodes, but before any node that
            // is up to date.
            let late =
                node.orchestrating && !node.outdated || node.condition == Condition::Launching;
            let healthy = node.condition != Condition::Unhealthy;
            (
                late,
                healthy,
                (!node.outdated, node.orchestrating),
                parts(&node.version),
                Reverse(excess(&zones, node)),
                node.to_move().unwrap_or(u32::MAX),
                node.node.clone(),
            )
        }) else {
            break;
        };

        let reason = if best.condition == Condition::Unhealthy {
            VictimReason::Unhealthy
        } else if best.outdated || parts(&best.version) < newest {
            VictimReason::OlderImage {
                version: best.version.clone(),
            }
        } else if excess(&zones, best) > 0 {
            let nodes = zones.get(best.zone.as_str()).copied().unwrap_or_default();
            VictimReason::CrowdedZone {
                zone: best.zone.clone(),
                nodes,
            }
        } else {
            // The engine does not shrink while metrics are missing, so this node has reported its
            // load.
            let to_move = best.to_move().unwrap_or(u32::MAX);
            let has_exceptions = nodes.iter().any(|node| {
                node.condition == Condition::Serving
                    && !gone.contains(&&node.node)
                    && node.to_move().is_some_and(|fewer| fewer < to_move)
            });
            VictimReason::Cheapest {
                to_move,
                has_exceptions,
            }
        };

        left.retain(|node| node.node != best.node);
        chosen.push((best.node.clone(), reason));
    }

    chosen
}

/// Counts how many of the next `count` choices in a row are empty, or have to leave anyway.
pub fn count_expendable(nodes: &[NodeView], count: u32) -> u32 {
    choose(nodes, count)
        .iter()
        .filter_map(|(chosen, _)| nodes.iter().find(|node| node.node == *chosen))
        .take_while(|node| {
            node.to_move() == Some(0) || node.outdated || node.condition != Condition::Serving
        })
        .count() as u32
}

/// Whether a node is eligible to be drained.
pub fn can_drain(node: &NodeView) -> bool {
    !node.protected && !matches!(node.condition, Condition::Draining { .. })
}

fn zones<'a>(nodes: impl Iterator<Item = &'a NodeView>) -> BTreeMap<&'a str, u32> {
    let mut zones = BTreeMap::new();
    for node in nodes.filter(|node| {
        !node.zone.is_empty() && !matches!(node.condition, Condition::Draining { .. })
    }) {
        *zones.entry(node.zone.as_str()).or_insert(0) += 1;
    }
    zones
}

/// Returns how many more nodes this node's zone has than it would if nodes were spread evenly over
/// the zones. The even share is rounded up.
fn excess(zones: &BTreeMap<&str, u32>, node: &NodeView) -> u32 {
    let total: u32 = zones.values().sum();
    let share = total.div_ceil(u32::try_from(zones.len()).unwrap_or(u32::MAX).max(1));
    zones
        .get(node.zone.as_str())
        .map_or(0, |nodes| nodes.saturating_sub(share))
}

/// Splits a version into its numbers, so that 0.10 sorts after 0.9.
fn parts(version: &str) -> Vec<u64> {
    version
        .split(|c: char| !c.is_ascii_digit())
        .filter_map(|part| part.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Metric;

    fn node(name: &str, version: &str, zone: &str, to_move: u32) -> NodeView {
        NodeView {
            node: NodeId::new(name).expect("valid"),
            condition: Condition::Serving,
            silent: false,
            loads: [(Metric::Readers, f64::from(to_move))].into(),
            cpu: None,
            zone: zone.into(),
            version: version.into(),
            protected: false,
            orchestrating: false,
            outdated: false,
        }
    }

    fn order(nodes: &[NodeView]) -> Vec<String> {
        choose(nodes, 9)
            .into_iter()
            .map(|(node, reason)| format!("{node}: {reason}"))
            .collect()
    }

    #[test]
    fn victims_are_chosen_in_the_documented_order() {
        let mut nodes = vec![
            node("cheap", "0.10.0", "a", 1),
            node("dear", "0.10.0", "a", 50),
            node("crowded", "0.10.0", "b", 60),
            node("crowded-2", "0.10.0", "b", 70),
            node("crowded-3", "0.10.0", "b", 80),
            node("old", "0.9.0", "a", 90),
            node("sick", "0.10.0", "c", 5),
            node("leader", "0.8.0", "c", 0),
            node("kept", "0.8.0", "c", 0),
            node("leaving", "0.8.0", "c", 0),
        ];

        nodes[6].condition = Condition::Unhealthy;
        nodes[7].orchestrating = true;
        nodes[8].protected = true;
        nodes[9].condition = Condition::Draining { cancellable: true };

        let order = order(&nodes);
        assert_eq!(order[0], "sick: it is unhealthy");
        assert_eq!(
            order[1],
            "old: it is due for replacement or runs an older version (0.9.0)"
        );
        assert_eq!(
            order[2],
            "cheap: it has the fewest readers or cameras to move (1), apart from the orchestrator \
             and protected nodes"
        );
        assert!(order[7].starts_with("leader"), "{order:?}");
        assert_eq!(
            order.len(),
            8,
            "protected and draining nodes are never chosen: {order:?}"
        );
    }

    #[test]
    fn reason_names_no_exception_if_no_remaining_node_has_fewer_clients() {
        let order = order(&[node("a", "1", "a", 1), node("b", "1", "a", 2)]);
        assert_eq!(
            order[1],
            "b: it has the fewest readers or cameras to move (2)"
        );
    }

    #[test]
    fn outdated_orchestrator_drains_after_old_nodes_and_before_new_ones() {
        let mut nodes = [
            node("leader", "1", "a", 0),
            node("old", "1", "a", 9),
            node("new", "1", "a", 0),
        ];
        nodes[0].orchestrating = true;
        nodes[0].outdated = true;
        nodes[1].outdated = true;

        let order: Vec<String> = choose(&nodes, 3)
            .into_iter()
            .map(|(node, _)| node.to_string())
            .collect();
        assert_eq!(order, ["old", "leader", "new"]);
    }

    #[test]
    fn node_with_unknown_load_is_not_the_cheapest() {
        let mut nodes = [node("mute", "1", "a", 0), node("busy", "1", "a", 90)];
        nodes[0].loads.clear();
        assert_eq!(choose(&nodes, 1)[0].0.as_str(), "busy");
    }

    #[test]
    fn zone_balance_takes_priority_over_cost() {
        let nodes = [
            node("a1", "1", "a", 1),
            node("b1", "1", "b", 50),
            node("b2", "1", "b", 60),
            node("b3", "1", "b", 70),
        ];
        let chosen = choose(&nodes, 2);
        assert_eq!(chosen[0].0.as_str(), "b1", "{chosen:?}");
        assert_eq!(
            chosen[0].1,
            VictimReason::CrowdedZone {
                zone: "b".into(),
                nodes: 3
            }
        );

        assert_eq!(chosen[1].0.as_str(), "a1", "{chosen:?}");
    }
}
