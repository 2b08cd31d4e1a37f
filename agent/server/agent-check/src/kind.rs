//! What a kind of load balancer has to do. A new one is a module that implements [`LoadBalancer`], and is added to the agent's
//! `balancers` where it is started.

use std::collections::BTreeSet;

use mtxfleet_node::effect::BalancerWord;

/// The node decides; this only brings it there, and never waits. Of each balancer that has the word it tells the node by
/// `Event::BalancerPolled`: a drain waits for that.
pub trait LoadBalancer: std::fmt::Debug + Send + Sync {
    /// Whether newcomers are to be sent here, from now on.
    fn set_word(&self, word: BalancerWord);

    /// Of a node that is ill: whether they are to come all the same, there being no better one.
    fn set_needed(&self, _: Option<bool>) {}

    /// Balancers of these zones have enough nodes beside them.
    fn set_served(&self, _: BTreeSet<String>) {}
}
