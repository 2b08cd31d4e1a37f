//! The places to which a leg can connect.

use mtxfleet_wire::NodeId;

/// How a worker connects to another node during a drain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Via {
    /// Connect directly to the nodes that the drain suggests. The configured URL (usually the load
    /// balancer) is used only if all of them fail.
    #[default]
    Direct,
    /// Always connect through the configured URL, which no longer routes to the draining node. Use
    /// this if the worker can reach only the load balancer.
    StableUrl,
}

/// Where one leg connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Node {
        node: NodeId,
        /// The `host:port` of the node's RTSP server.
        rtsp: String,
    },
    StableUrl,
    /// The load balancer's URL, with a request that it choose a different node than for the
    /// stream's other readers.
    Apart,
}

impl Target {
    /// Returns the target node, or `None` if the load balancer chooses it.
    pub(crate) const fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Node { node, .. } => Some(node),
            Self::StableUrl | Self::Apart => None,
        }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node { node, rtsp } => write!(f, "{node} ({rtsp})"),
            Self::StableUrl => f.write_str("stable URL"),
            Self::Apart => f.write_str("stable URL, apart"),
        }
    }
}
