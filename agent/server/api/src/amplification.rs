//! The pull amplification metric, which measures how many distribution nodes pull the same stream.
//! Load balancers keep it low by sending all readers of a stream to the same node.

use std::collections::BTreeSet;

use mtxfleet_sys::metrics;
use mtxfleet_wire::{NodeId, Role};

use super::Snapshot;
use super::metrics::Sample;

metrics! {
    METRICS;
    gauge AMPLIFICATION = "mtxfleet_pull_amplification",
        "Streams pulled by all distribution nodes, divided by the number of distinct streams \
         pulled. The minimum is 1. Higher values mean that ingestion nodes send the same stream \
         several times.";
}

/// Returns `None` if no stream is being pulled. All agents report the same value, apart from gossip
/// delay.
pub(super) fn sample(snapshot: &Snapshot) -> Option<Sample> {
    let distributes = |node: &NodeId| {
        let member = snapshot
            .fleet
            .members
            .iter()
            .find(|member| member.node == *node);
        member
            .and_then(|member| member.facts.as_ref())
            .is_some_and(|facts| facts.role == Role::Distribution)
    };
    let nodes = snapshot
        .streams
        .iter()
        .filter(|(node, _)| distributes(node));
    let pulled: Vec<_> = nodes
        .flat_map(|(_, streams)| &**streams)
        .filter(|stream| stream.ready)
        .collect();
    let different: BTreeSet<_> = pulled.iter().map(|stream| &stream.name).collect();

    (!pulled.is_empty()).then(|| AMPLIFICATION.sample(pulled.len() as f64 / different.len() as f64))
}
