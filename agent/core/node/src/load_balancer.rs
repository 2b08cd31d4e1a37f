//! The interface between the node and a kind of load balancer. To add a kind, implement
//! [`LoadBalancer`] and add it to `balancers` where the agent starts its components.

use std::collections::BTreeSet;

use crate::effect::BackendState;

/// Passes the node's decisions to a load balancer without blocking. An implementation must send
/// `Event::BalancerPolled` for each balancer that has received the state, because drains wait for
/// that event.
pub trait LoadBalancer: std::fmt::Debug + Send + Sync {
    /// Sets whether the load balancer should send new connections to this node.
    fn set_state(&self, state: BackendState);

    /// Sets whether this node should receive connections although it is unhealthy, because no
    /// healthy node is left.
    fn set_needed(&self, _: Option<bool>) {}

    /// Sets the zones that have enough nodes of their own. Load balancers in those zones should
    /// prefer their local nodes.
    fn set_served(&self, _: BTreeSet<String>) {}

    /// Sets the web players that should change to another node.
    fn move_players(&self, _: BTreeSet<u32>) {}
}
