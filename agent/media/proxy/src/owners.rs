//! Decides whether the balancer can use a stream's owner instead of a distribution node.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_connections::presence::Location;
use mtxfleet_reader::OwnerDirectory;
use mtxfleet_wire::{FleetView, Liveness, MemberView, NodeId, Role, StreamName};
use tokio::time::Instant;

use super::nodes::Nodes;

/// How long a new viewer waits for the agents to name the owner.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Gossip names a new stream's owner within this time.
const GOSSIP_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Owners {
    pub nodes: Arc<Nodes>,
    pub directory: OwnerDirectory,
    /// Whether streams are read from their owners whenever that is possible.
    pub are_preferred: bool,
    /// The owners that the directory does not know yet.
    pub located: Mutex<HashMap<StreamName, (NodeId, Instant)>>,
}

impl Owners {
    /// Returns the stream's owner, unless a connection to it has recently failed.
    pub(super) async fn find(&self, stream: &StreamName) -> Option<Node> {
        let owner = match self.directory.find(stream).await {
            Some(owner) => owner.node,
            None => self.located().get(stream)?.0.clone(),
        };
        self.nodes.reachable(&owner)
    }

    /// Returns the owner if it can authenticate a new viewer. Asking a distribution node would make
    /// that node pull the stream. If the stream does not exist, any ingestion node can say so.
    pub(super) async fn for_viewer(self: &Arc<Self>, path: &str) -> Option<Node> {
        let stream = StreamName::new(path).ok()?;
        let admits = |node: &Node| node.is_responding && self.nodes.admits_viewers(&node.id);
        if self.are_preferred {
            // The lookup is a task, so that a slow answer still reaches the cache.
            let (owners, stream) = (Arc::clone(self), stream.clone());
            let lookup = tokio::spawn(async move { owners.find(&stream).await });
            if let Some(owner) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup)
                .await
                .ok()?
                .ok()?
            {
                return Some(owner).filter(admits);
            }
        }

        match self.nodes.locate(path).await {
            Location::At(owner) if self.are_preferred => {
                self.located()
                    .insert(stream, (owner.clone(), Instant::now()));
                self.nodes.reachable(&owner).filter(admits)
            }
            Location::Nowhere => {
                let nodes = self.nodes.watch().borrow().clone();
                let ingestion = nodes.iter().filter(|node| node.role == Role::Ingestion);
                ingestion
                    .filter_map(|node| self.nodes.reachable(&node.id))
                    .find(admits)
            }
            _ => None,
        }
    }

    fn located(&self) -> MutexGuard<'_, HashMap<StreamName, (NodeId, Instant)>> {
        let mut located = self.located.lock().unwrap_or_else(PoisonError::into_inner);
        located.retain(|_, (_, at)| at.elapsed() < GOSSIP_DELAY);
        located
    }

    #[cfg(test)]
    pub(super) fn unknown(nodes: Arc<Nodes>) -> Arc<Self> {
        mtxfleet_sys::tls::install_crypto();
        let directory = OwnerDirectory::new(Vec::new(), reqwest::Client::new());
        Arc::new(Self {
            nodes,
            directory,
            are_preferred: true,
            located: Mutex::default(),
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
