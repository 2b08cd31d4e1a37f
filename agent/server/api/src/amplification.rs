//! How often the distribution nodes pull the same stream: what load balancers are there to keep low.

use std::collections::BTreeSet;

use mtxfleet_sys::figures;
use mtxfleet_wire::{NodeId, Role};

use super::Snapshot;
use super::metrics::Sample;

figures! {
    FIGURES;
    gauge AMPLIFICATION = "mtxfleet_pull_amplification",
        "Of the whole fleet: streams that distribution nodes pull, over the different ones among them. 1 is the \
         fewest possible; more is bandwidth of ingestion nodes for the same streams.";
}

/// `None` while none is pulled. Every agent says the same, but for what gossip has yet to tell it.
pub(super) fn sample(snapshot: &Snapshot) -> Option<Sample> {
    let distributes = |node: &NodeId| {
        let member = snapshot.fleet.members.iter().find(|member| member.node == *node);
        member.and_then(|member| member.facts.as_ref()).is_some_and(|facts| facts.role == Role::Distribution)
    };
    let nodes = snapshot.streams.iter().filter(|(node, _)| distributes(node));
    let pulled: Vec<_> = nodes.flat_map(|(_, streams)| &**streams).filter(|stream| stream.ready).collect();
    let different: BTreeSet<_> = pulled.iter().map(|stream| &stream.name).collect();
    (!pulled.is_empty()).then(|| AMPLIFICATION.sample(pulled.len() as f64 / different.len() as f64))
}
