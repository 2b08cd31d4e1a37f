//! Decides whether the balancer can use a stream's owner instead of a distribution node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_reader::OwnerDirectory;
use mtxfleet_wire::{FleetView, Liveness, MemberView, NodeId, Role, StreamName};

use super::nodes::Nodes;

/// How long a new viewer waits for the agents to name the owner.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Owners {
    pub nodes: Arc<Nodes>,
    pub directory: OwnerDirectory,
    /// Whether streams are read from their owners whenever that is possible.
    pub are_preferred: bool,
}

impl Owners {
    /// Returns the stream's owner, unless a connection to it has recently failed.
    pub(super) async fn find(&self, stream: &StreamName) -> Option<Node> {
        self.nodes
            .reachable(&self.directory.find(stream).await?.node)
    }

    /// Returns the owner if it can authenticate a new viewer. Asking a distribution node would make
    /// that node pull the stream.
    pub(super) async fn for_viewer(self: &Arc<Self>, path: &str) -> Option<Node> {
        let stream = StreamName::new(path).ok().filter(|_| self.are_preferred)?;
        // The lookup is a task, so that a slow answer still reaches the cache.
        let owners = Arc::clone(self);
        let lookup = tokio::spawn(async move { owners.find(&stream).await });
        let owner = tokio::time::timeout(LOOKUP_TIMEOUT, lookup)
            .await
            .ok()?
            .ok()??;
        (owner.is_responding && self.nodes.admits_viewers(&owner.id)).then_some(owner)
    }

    #[cfg(test)]
    pub(super) fn unknown(nodes: Arc<Nodes>) -> Arc<Self> {
        mtxfleet_sys::tls::install_crypto();
        let directory = OwnerDirectory::new(Vec::new(), reqwest::Client::new());
        Arc::new(Self {
            nodes,
            directory,
            are_preferred: true,
        })
    }
}

/// Returns the nodes that have the same access rules as the distribution nodes. Operators who
/// configure each node separately may have left the ingestion nodes open.
pub(super) fn with_viewer_rules(fleet: &FleetView) -> BTreeSet<NodeId> {
    let hash = |member: &MemberView| member.load.as_ref()?.access.clone();
    let distributes = |member: &&MemberView| {
        member
            .facts
            .as_ref()
            .is_some_and(|facts| facts.role == Role::Distribution)
    };
    let mut distribution: Vec<_> = fleet.members.iter().filter(distributes).collect();
    if distribution
        .iter()
        .any(|member| member.liveness == Liveness::Alive)
    {
        distribution.retain(|member| member.liveness == Liveness::Alive);
    }

    let wanted: BTreeSet<_> = distribution.into_iter().map(hash).collect();
    let agrees = |member: &&MemberView| hash(member).is_some() && wanted.iter().eq([&hash(member)]);
    fleet
        .members
        .iter()
        .filter(agrees)
        .map(|member| member.node.clone())
        .collect()
}
