//! Chooses the one node that may grow its cluster while Redis is unreachable. No other scaling
//! action is taken without Redis.
//!
//! The chosen node has the lowest name among the live, eligible nodes of its role. It must reach a
//! majority of the last known members, and none of those members may reach Redis or see a lease. At
//! most one side of a partition can have a majority. If two nodes on the same side briefly both
//! consider themselves chosen, that is harmless, because they request the same absolute size.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId, NodeState, Role};

use super::Neighbour;

/// The number of lease TTLs for which Redis must be unreachable before a node may grow the cluster
/// without it. Until then, a lease that this node does not know about may still be valid.
const UNREACHABLE_TTLS: u32 = 2;

/// The maximum number of cluster members remembered for the majority check. It is far above any
/// real fleet size, and only prevents unbounded growth from corrupt data.
const MAX_MEMBERS: usize = 10_000;

/// The reason why this node may not grow the cluster while Redis is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrowOnlyBlocker {
    #[error(
        "this agent has not read the registry since it started, so it does not know the size of \
         the fleet"
    )]
    NeverReachedRedis,
    #[error("its view of Redis and of the other nodes may be stale and is being refreshed")]
    NotKnown,
    #[error("Redis was reachable {0:?} ago, so an earlier lease may still be valid")]
    LeaseMayLive(Duration),
    #[error("{0} can still reach Redis")]
    AnotherReachesRedis(NodeId),
    #[error("{0} has priority for adding nodes")]
    NotTheFirst(NodeId),
    #[error("it can reach only {alive} of {known} members, which is not a majority")]
    NoMajority { alive: usize, known: usize },
}

/// Tracks whether Redis and a majority of the other nodes are reachable, to decide whether this
/// node may grow the cluster during a Redis outage.
#[derive(Debug, Default)]
pub(super) struct Quorum {
    /// When Redis last responded.
    reached: Option<Mono>,
    /// The times of the first and the latest failed request since Redis last responded.
    silent: Option<(Mono, Mono)>,
    /// When gossip was last sampled.
    sampled_at: Mono,
    /// The time since which every gossip sample has shown a majority of the members as reachable.
    /// One sample is not enough, because other nodes can still relay old heartbeats of a dead node.
    majority_since: Option<Mono>,
    /// The members that were in service when the registry was last read. An agent that starts
    /// inside a network partition uses this list to see that it lacks a majority.
    registered: Option<BTreeSet<NodeId>>,
    /// The members known when Redis was last reachable, plus those that have joined since. This
    /// node is not included.
    known: BTreeSet<NodeId>,
    alive: usize,
    reaches_redis: Option<NodeId>,
    before_me: Option<NodeId>,
}

impl Quorum {
    pub(super) fn reached(&mut self, now: Mono) {
        self.reached = Some(now);
        self.silent = None;
    }

    pub(super) fn not_reached(&mut self, now: Mono) {
        let since = self.silent.map_or(now, |(since, _)| since);
        self.silent = Some((since, now));
    }

    /// Clears the failure history when this node stops polling Redis, because the history would
    /// become stale.
    pub(super) fn not_asked(&mut self) {
        self.silent = None;
    }

    /// Whether Redis counts as reachable. It does until requests have been failing for one TTL.
    pub(super) fn redis_answers(&self, now: Mono, ttl: Duration) -> bool {
        self.silent.is_none_or(|(since, _)| now.since(since) < ttl)
    }

    /// Records the members that the registry lists as in service.
    pub(super) fn registered(&mut self, me: &NodeId, members: impl Iterator<Item = NodeId>) {
        self.registered = Some(
            members
                .filter(|member| member != me)
                .take(MAX_MEMBERS)
                .collect(),
        );
    }

    pub(super) fn observe(
        &mut self,
        now: Mono,
        ttl: Duration,
        role: Role,
        me: &NodeId,
        neighbours: &[Neighbour<'_>],
    ) {
        // While Redis is reachable, the member list is rebuilt from the registry. Without Redis,
        // unresponsive members stay in the list. Otherwise the minority side of a partition would
        // eventually see itself as a majority.
        let sampled_recently = now.since(self.sampled_at) <= ttl / 4;
        self.sampled_at = now;
        if self.redis_answers(now, ttl) {
            self.known = self.registered.clone().unwrap_or_default();
        }

        self.alive = 0;
        self.reaches_redis = None;
        self.before_me = None;
        for neighbour in neighbours {
            if neighbour.state == Some(NodeState::Offline) {
                self.known.remove(neighbour.node);
                continue;
            }

            if self.known.len() < MAX_MEMBERS && !self.known.contains(neighbour.node) {
                self.known.insert(neighbour.node.clone());
            }
            if !neighbour.alive {
                continue;
            }

            self.alive += 1;
            let sees_a_lease = neighbour.role == Some(role)
                && neighbour.terms.is_some_and(|terms| terms.lease.is_some());
            if self.reaches_redis.is_none() && (neighbour.reaches_redis || sees_a_lease) {
                self.reaches_redis = Some(neighbour.node.clone());
            }

            let can_grow = !neighbour.terms.is_some_and(|terms| terms.cannot_grow);
            let active = neighbour.role == Some(role) && neighbour.state == Some(NodeState::Active);
            if active
                && can_grow
                && neighbour.node < me
                && self
                    .before_me
                    .as_ref()
                    .is_none_or(|first| neighbour.node < first)
            {
                self.before_me = Some(neighbour.node.clone());
            }
        }

        let is_majority = (self.alive + 1) * 2 > self.known.len() + 1;
        self.majority_since = is_majority.then(|| {
            self.majority_since
                .filter(|_| sampled_recently)
                .unwrap_or(now)
        });
    }

    /// Whether the registry lists other members in service and none of them is reachable.
    pub(super) fn is_alone(&self) -> bool {
        self.alive == 0
            && self
                .registered
                .as_ref()
                .is_some_and(|members| !members.is_empty())
    }

    /// Whether the registry has been read since this agent started.
    pub(super) const fn knows_the_fleet(&self) -> bool {
        self.reached.is_some() && self.registered.is_some()
    }

    /// Checks whether this node may grow the cluster without Redis.
    ///
    /// # Errors
    /// Returns the first condition that is not met.
    pub(super) fn may_grow(
        &self,
        now: Mono,
        ttl: Duration,
        lease_lives: bool,
    ) -> Result<(), GrowOnlyBlocker> {
        if !self.knows_the_fleet() {
            return Err(GrowOnlyBlocker::NeverReachedRedis);
        }
        let Some((since, last)) = self.silent else {
            return Err(GrowOnlyBlocker::NotKnown);
        };

        let silent = now.since(since);
        if lease_lives || silent < ttl * UNREACHABLE_TTLS {
            return Err(GrowOnlyBlocker::LeaseMayLive(silent));
        }
        if let Some(other) = &self.reaches_redis {
            return Err(GrowOnlyBlocker::AnotherReachesRedis(other.clone()));
        }
        let Some(majority_since) = self.majority_since else {
            return Err(GrowOnlyBlocker::NoMajority {
                alive: self.alive + 1,
                known: self.known.len() + 1,
            });
        };

        // A process that was paused must take fresh samples before it trusts its earlier
        // observations.
        let asked_just_now = now.since(last) <= ttl / 2 && now.since(self.sampled_at) <= ttl / 4;
        if !asked_just_now || now.since(majority_since) < ttl / 2 {
            return Err(GrowOnlyBlocker::NotKnown);
        }

        match &self.before_me {
            Some(first) => Err(GrowOnlyBlocker::NotTheFirst(first.clone())),
            None => Ok(()),
        }
    }
}
