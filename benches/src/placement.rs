//! Measures camera placement: how many cameras move on average when one of N ingestion nodes joins
//! or leaves, and the load of the fullest node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crate::measurement::Measurement;
use mtxfleet_leader::placement::{BALANCE, Placer, bound, moved, place};
use mtxfleet_wire::{NodeId, StreamName, rendezvous_score};

/// The number of fleets, with different names, over which each result is averaged.
const FLEETS: usize = 10;

/// The maximum number of nodes whose removal is measured in each fleet, one at a time. Measuring
/// every node of a large fleet would be slow.
const GONE: usize = 12;

pub fn run() {
    for nodes in [2, 3, 5, 10, 20, 50] {
        for per_node in [5, 8, 20, 50, 200] {
            measure(nodes, per_node);
        }
    }

    let (cameras, nodes) = fleet(0, 10, 1_000);
    let began = Instant::now();
    let placed = place(&cameras, &nodes);
    let took = began.elapsed().as_secs_f64() * 1e3;
    Measurement::new(
        format!("placing {} cameras on {} nodes", placed.len(), nodes.len()),
        took,
        "ms",
        "no goal",
    )
    .print();
}

fn fleet(number: usize, nodes: usize, per_node: usize) -> (Vec<StreamName>, BTreeSet<NodeId>) {
    let camera = |n| StreamName::new(format!("site{number}/cam{n}")).expect("valid");
    let node = |n| NodeId::new(format!("ingest-{number}-{n}")).expect("valid");
    (
        (0..nodes * per_node).map(camera).collect(),
        (0..nodes).map(node).collect(),
    )
}

fn measure(nodes: usize, per_node: usize) {
    let mut moves = 0;
    let mut moves_unbounded = 0;
    let mut most = 0;
    let mut most_unbounded = 0;
    let mut had = 0;
    let mut had_unbounded = 0;
    let mut worst = 0;
    for number in 0..FLEETS {
        let (cameras, ids) = fleet(number, nodes, per_node);
        let mut placer = Placer::new(&cameras);
        let all = placer.place(&ids);
        let unbounded = by_hash_alone(&cameras, &ids);
        most = most.max(largest(&all));
        most_unbounded = most_unbounded.max(largest(&unbounded));

        let its = |placed: &BTreeMap<StreamName, NodeId>, node| {
            placed.values().filter(|at| *at == node).count()
        };
        for gone in ids.iter().step_by(nodes.div_ceil(GONE)) {
            let left: BTreeSet<NodeId> = ids.iter().filter(|node| *node != gone).cloned().collect();
            let here = moved(&all, &placer.place(&left));
            moves += here;
            worst = worst.max(here);
            had += its(&all, gone);
            moves_unbounded += moved(&unbounded, &by_hash_alone(&cameras, &left));
            had_unbounded += its(&unbounded, gone);
        }
    }

    // Divide by the number of cameras that the removed nodes actually had. That number is 1/N of
    // all cameras on average, but it varies in a sample.
    let share = |moves: usize, had: usize| moves as f64 / had as f64;
    let mean = |most: usize| most as f64 / per_node as f64;
    let of = format!("{nodes} nodes of {per_node} cameras");
    let peer = "rendezvous hashing without a bound";
    Measurement::new(
        format!("cameras moved when one comes or goes, {of}"),
        share(moves, had),
        "times 1/N",
        "1.1",
    )
    .with_baseline(peer, share(moves_unbounded, had_unbounded))
    .print();

    let worst = worst as f64 / per_node as f64;
    let what = format!("cameras moved, the worst of all those that came or went, {of}");
    let least = bound(nodes * per_node, nodes) as f64 / per_node as f64;
    Measurement::new(
        what,
        worst,
        "times 1/N",
        format!("none; what the fullest node may have: {least}"),
    )
    .print();

    let goal = format!(
        "{BALANCE}, rounded up to a camera: {}",
        bound(nodes * per_node, nodes) as f64 / per_node as f64
    );
    Measurement::new(
        format!("largest node, {of}"),
        mean(most),
        "times the mean",
        goal,
    )
    .with_baseline(peer, mean(most_unbounded))
    .print();
}

fn largest(placed: &BTreeMap<StreamName, NodeId>) -> usize {
    let mut loads: BTreeMap<&NodeId, usize> = BTreeMap::new();
    placed
        .values()
        .for_each(|node| *loads.entry(node).or_default() += 1);
    loads.into_values().max().unwrap_or(0)
}

fn by_hash_alone(cameras: &[StreamName], nodes: &BTreeSet<NodeId>) -> BTreeMap<StreamName, NodeId> {
    let score =
        |camera: &StreamName, node: &NodeId| rendezvous_score(camera.as_str(), node.as_str(), 1.0);
    let best = |camera: &StreamName| {
        nodes
            .iter()
            .max_by(|a, b| score(camera, a).total_cmp(&score(camera, b)))
    };
    cameras
        .iter()
        .filter_map(|camera| Some((camera.clone(), best(camera)?.clone())))
        .collect()
}
