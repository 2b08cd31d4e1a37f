//! Tests of the placement of cameras on ingestion nodes.

use proptest::prelude::*;

use super::*;

fn cameras(count: usize, seed: u32) -> Vec<StreamName> {
    (0..count)
        .map(|n| StreamName::new(format!("site{seed}/cam{n}")).expect("valid"))
        .collect()
}

fn nodes(count: usize, seed: u32) -> BTreeSet<NodeId> {
    (0..count)
        .map(|n| NodeId::new(format!("ingest-{seed}-{n}")).expect("valid"))
        .collect()
}

fn loads(placed: &BTreeMap<StreamName, NodeId>) -> BTreeMap<&NodeId, usize> {
    let mut loads = BTreeMap::new();
    for node in placed.values() {
        *loads.entry(node).or_default() += 1;
    }
    loads
}

/// Removes every `step`-th node, one at a time. Returns the total number of cameras that moved, and
/// the total number that the removed nodes had.
///
/// If the two are equal, only the cameras that had to move did so. Adding a node gives the same
/// result.
fn share_moved(cameras: &[StreamName], nodes: &BTreeSet<NodeId>, step: usize) -> (f64, f64) {
    let mut placer = Placer::new(cameras);
    let all = placer.place(nodes);
    let mut moves = 0;
    let mut had = 0;
    for gone in nodes.iter().step_by(step) {
        let left = nodes
            .iter()
            .filter(|other| *other != gone)
            .cloned()
            .collect();
        moves += moved(&all, &placer.place(&left));
        had += loads(&all).get(gone).copied().unwrap_or(0);
    }

    (moves as f64, had as f64)
}

proptest! {
    #[test]
    fn every_camera_is_placed_within_the_bound(
        count in 0_usize..600, node_count in 1_usize..21, seed in any::<u32>(),
    ) {
        let (cameras, nodes) = (cameras(count, seed), nodes(node_count, seed));
        let placed = place(&cameras, &nodes);
        prop_assert_eq!(placed.len(), count);
        prop_assert!(placed.values().all(|node| nodes.contains(node)));
        let max = loads(&placed).into_values().max().unwrap_or(0);
        let mean = count as f64 / node_count as f64;
        prop_assert!(max as f64 <= (BALANCE * mean).ceil(), "{max} with a mean of {mean}");
        prop_assert!(max <= bound(count, node_count));
    }

    #[test]
    fn inventory_order_and_duplicates_do_not_matter(
        count in 1_usize..100, node_count in 1_usize..8, seed in any::<u32>(),
    ) {
        let (cameras, nodes) = (cameras(count, seed), nodes(node_count, seed));
        let backwards = cameras.iter().rev().chain(&cameras);
        prop_assert_eq!(place(&cameras, &nodes), place(backwards, &nodes));
    }
}

proptest! {
    #![proptest_config(crate::cases(40))]

    #[test]
    fn few_cameras_move_when_a_node_joins_or_leaves(
        node_count in 2_usize..11, per_node in 4_usize..60, seed in any::<u32>(),
    ) {
        let (cameras, nodes) = (cameras(node_count * per_node, seed), nodes(node_count, seed));
        let (moves, had) = share_moved(&cameras, &nodes, 1);
        prop_assert!((had - cameras.len() as f64).abs() < 0.5, "every camera is placed");
        // A single fleet can deviate from the mean, so allow three extra moves per node.
        let max = 1.1 * had + 3.0 * node_count as f64;
        prop_assert!(moves <= max, "{moves} moves of {per_node} a node, {node_count} nodes");
    }

    #[test]
    fn cached_rankings_give_the_same_placement(
        node_count in 2_usize..8, count in 1_usize..200, seed in any::<u32>(), gone in 0_usize..8,
    ) {
        let (cameras, nodes) = (cameras(count, seed), nodes(node_count, seed));
        let mut placer = Placer::new(&cameras);
        placer.place(&nodes);
        let left: BTreeSet<NodeId> =
            nodes.iter().enumerate().filter(|(at, _)| *at != gone % node_count).map(|(_, node)| node.clone()).collect();
        prop_assert_eq!(placer.place(&left), place(&cameras, &left));
        prop_assert_eq!(placer.place(&nodes), place(&cameras, &nodes));
    }

    #[test]
    fn adding_a_camera_moves_few_others(node_count in 2_usize..11, per_node in 4_usize..60, seed in any::<u32>()) {
        let nodes = nodes(node_count, seed);
        let before = cameras(node_count * per_node, seed);
        let after: Vec<StreamName> = before.iter().cloned().chain(cameras(1, !seed)).collect();
        let moves = moved(&place(&before, &nodes), &place(&after, &nodes));
        prop_assert!(moves <= 2 * node_count, "{moves} others moved, {node_count} nodes of {per_node}");
    }
}

/// Checks that adding or removing one of N nodes moves at most 1.1/N of the cameras, averaged over
/// fleets and over the node that joins or leaves.
#[test]
fn moves_stay_within_110_percent_of_one_nodes_share() {
    let small = [
        (2, 5),
        (3, 5),
        (5, 5),
        (10, 5),
        (2, 8),
        (3, 8),
        (5, 8),
        (10, 8),
    ];
    let large = [
        (2, 20),
        (5, 20),
        (10, 20),
        (20, 20),
        (50, 20),
        (10, 50),
        (50, 50),
        (10, 200),
        (50, 200),
    ];

    for (node_count, per_node) in small.into_iter().chain(large) {
        // Small inventories are quick to place and need more fleets for a stable mean.
        let fleets = (8_000 / (node_count * per_node)).clamp(2, 100) as u32;
        let runs = (0..fleets).map(|seed| {
            share_moved(
                &cameras(node_count * per_node, seed),
                &nodes(node_count, seed),
                node_count.div_ceil(10),
            )
        });
        let (moves, had) = runs.fold((0.0, 0.0), |(moves, had), run| (moves + run.0, had + run.1));
        let share = moves / had;
        assert!(
            share <= 1.1,
            "{share:.3}/N moved with {node_count} nodes of {per_node} cameras"
        );
    }
}

#[test]
fn adding_a_camera_moves_about_one_other_on_average() {
    let mut moves = 0;
    let mut times = 0;
    for node_count in [3, 10, 20] {
        for per_node in [5, 20, 50] {
            for seed in 0..10 {
                let nodes = nodes(node_count, seed);
                let before = cameras(node_count * per_node, seed);
                let after: Vec<StreamName> =
                    before.iter().cloned().chain(cameras(1, !seed)).collect();
                moves += moved(&place(&before, &nodes), &place(&after, &nodes));
                times += 1;
            }
        }
    }

    assert!(
        moves < 2 * times,
        "{moves} other cameras moved in {times} additions"
    );
}

#[test]
fn no_nodes_place_nothing_and_one_node_takes_all() {
    let cameras = cameras(7, 0);
    assert!(place(&cameras, &BTreeSet::new()).is_empty());
    assert_eq!(place(&cameras, &nodes(1, 0)).len(), 7);
}
