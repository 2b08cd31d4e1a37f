//! What nodes report about their capacity, and about the load that they hand to other nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, StreamName, UnixMillis};

/// Something of which a node has a limited amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Cameras on an ingestion node, or viewers and workers on a distribution node.
    Clients,
    /// Received bits per second.
    Inbound,
    /// Sent bits per second.
    Outbound,
    /// The fraction of all cores that is in use.
    Cpu,
}

impl Resource {
    pub const ALL: [Self; 4] = [Self::Clients, Self::Inbound, Self::Outbound, Self::Cpu];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
            Self::Cpu => "cpu",
        }
    }
}

/// The number of clients, the inbound and outbound bits per second, and the fraction of the CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Amounts(pub [f64; 4]);

impl Amounts {
    pub fn add_scaled(&mut self, other: Self, factor: f64) {
        for resource in Resource::ALL {
            self[resource] += other[resource] * factor;
        }
    }
}

impl std::ops::Index<Resource> for Amounts {
    type Output = f64;

    fn index(&self, resource: Resource) -> &f64 {
        &self.0[resource as usize]
    }
}

impl std::ops::IndexMut<Resource> for Amounts {
    fn index_mut(&mut self, resource: Resource) -> &mut f64 {
        &mut self.0[resource as usize]
    }
}

/// A node's part in rebalancing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RebalancingReport {
    /// What the node can carry. 0 means no limit.
    pub capacity: Amounts,
    /// The publishing cameras that balancers should move, each with its next owner.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub leaving: BTreeMap<StreamName, NodeId>,
    /// The last few times in the past hour that the node has handed over load, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<Rebalanced>,
}

/// A series of moves that a node has started because it was above its capacity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rebalanced {
    /// When the last move started.
    pub at: UnixMillis,
    /// The number of cameras, workers and players that were asked to move.
    pub clients: u32,
    /// The nodes that had room for them.
    pub to: BTreeSet<NodeId>,
    /// The load before the first move, such as `150 of 50 cameras`.
    pub why: String,
}

impl std::fmt::Display for Rebalanced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let to = Vec::from_iter(self.to.iter().map(NodeId::as_str)).join(", ");
        write!(
            f,
            "had {}, and asked {} to move to {to}",
            self.why,
            crate::counted(self.clients, "client")
        )
    }
}

/// The node that pulls a camera instead of the one that hashing would choose.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reassignment {
    /// The higher version wins.
    pub version: u64,
    /// The node that should pull the camera.
    pub node: NodeId,
}
