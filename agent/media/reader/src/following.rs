//! Reads a stream directly from its owner and follows ownership changes. A node's relay uses this,
//! because its agent learns the owners through gossip and needs no load balancer.

use mtxfleet_wire::{LegId, NodeId};
use tokio::sync::watch;

use crate::target::Target;

/// The ingestion node that receives a stream from its camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
}

/// Tells a stream which owner to read from, and on behalf of which node.
#[derive(Debug, Clone)]
pub struct Follow {
    /// The current owner. While this is `None`, any existing leg keeps running.
    pub owner: watch::Receiver<Option<Owner>>,
    /// The node that is pulling the stream. Its ID is sent in the URL as `?pull=NODE&leg=UUID`.
    /// This tells the owner's agent that the reader is another node, which follows owner changes
    /// without a move command.
    pub node: NodeId,
}

impl Follow {
    pub(crate) fn query(&self, leg: &LegId) -> String {
        format!("pull={}&leg={leg}", self.node)
    }

    /// Returns the stream's current owner as the destination for a new leg, or `None` if the owner
    /// is unknown.
    pub(crate) fn target(&self) -> Option<Target> {
        let owner = self.owner.borrow().clone()?;
        Some(Target::Node {
            node: owner.node,
            rtsp: owner.rtsp,
        })
    }

    /// Waits for the owner to change. Returns `None` if no owner is followed or the sender was
    /// dropped. Cancel-safe.
    pub(crate) async fn changed(follow: &mut Option<Self>) -> Option<()> {
        follow.as_mut()?.owner.changed().await.ok()
    }
}
