//! Elects the orchestrator of a role, using a lease in Redis and numbered terms. This is a pure
//! state machine: it returns lease requests, and the `registry` crate executes them.
//!
//! ```text
//!            take: granted                 term saved (and one TTL elapsed, if Redis lost data)
//!  Follow ----------------> Hold (idle) ------------------------------------------------------> Hold (acting)
//!    ^                        |                                                                   |
//!    |   drained or stopped, disk error, or a later term or another run of this term is seen       |
//!    +------------------------+-------------------------------------------------------------------+
//!         (the lease is released)      the lease expires on this node's clock, or Redis reports it lost
//! ```
//! - A node acts only while its lease is valid on its own monotonic clock. The lease is measured
//!   from *before* the request was sent, minus a margin for clock drift.
//! - Every plan carries a [`Token`]. Nodes follow the highest epoch that they know and, within one
//!   epoch, the run that they saw first. A token takes effect only after it is saved to disk. As a
//!   result, nodes ignore an orchestrator that was paused, partitioned or rolled back.
//! - A lease holder that sees a later term, or another run with its own epoch, releases the lease.
//!   It then requests a new lease with a higher epoch than any it has seen.
//! - Redis can lose data in a failover or restart, which is detected by a change of its replication
//!   ID. Earlier leases then become invalid and the epoch jumps ahead. No node acts for one TTL, so
//!   that a previous holder's lease has expired.
//! - Without Redis there is no leader. The cluster can still grow, as [`grow_only`] describes.

pub mod grow_only;
mod requests;

use std::time::Duration;

use mtxfleet_wire::{LeaseHolder, Mono, NodeId, NodeState, Role, RunId, Terms, TermsReport, Token};

use grow_only::{GrowOnlyBlocker, Quorum};
pub use requests::{LeaseOperation, LeaseRequest, LeaseResponse};

/// A follower requests the lease this long after the lease is due to expire, so that it has also
/// expired in Redis.
const AFTER_EXPIRY: Duration = Duration::from_millis(20);

/// After failing to save the latest election terms to disk, the node waits this long before it
/// retries the write or requests the leader lease.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionSettings {
    /// Whether this node may become the orchestrator. If not, it still tracks election results and
    /// follows the orchestrator's plans.
    pub candidate: bool,
    /// The lifetime of a lease in Redis. The default is 6 s.
    pub ttl: Duration,
}

impl ElectionSettings {
    /// The safety margin for the lease holder's clock running slower than the Redis clock. It is 2
    /// % of the lease, about a hundred times the drift of a quartz clock.
    fn margin(self) -> Duration {
        self.ttl / 50
    }

    /// The interval between renewals. It is 1.5 s for a 6 s lease, so three consecutive renewals
    /// can fail.
    fn renew_interval(self) -> Duration {
        self.ttl / 4
    }

    /// The interval at which a follower requests the lease. A follower also sends a request when
    /// the lease expires. A released lease is taken over within this interval plus the successor's
    /// disk and Redis latency, about one second in total.
    fn poll_interval(self) -> Duration {
        self.ttl / 12
    }

    /// The delay between requests while Redis is not responding.
    fn retry_delay(self) -> Duration {
        self.ttl / 12
    }

    /// How long the node waits for a response from Redis.
    fn response_timeout(self) -> Duration {
        self.ttl / 2
    }
}

impl Default for ElectionSettings {
    fn default() -> Self {
        Self {
            candidate: true,
            ttl: Duration::from_secs(6),
        }
    }
}

/// A node's current status in the election for its role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionStatus {
    /// This node is the orchestrator. Its plans carry this fencing token, which identifies its
    /// election term.
    Acting {
        token: Token,
        /// The time until the lease expires unless it is renewed. Cloud calls must finish within
        /// this time.
        valid_for: Duration,
    },
    /// Redis is unreachable, and this node is the only one that may still grow the cluster. It
    /// publishes no plan, so no node is drained or replaced.
    GrowOnly {
        token: Option<Token>,
    },
    /// Another node is the leader, or there is no leader yet and this node is requesting the lease.
    Following {
        leader: Option<LeaseHolder>,
    },
    Idle(IdleReason),
}

/// The reason why a node takes no part in the election, so that it is neither the leader nor a
/// follower.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdleReason {
    #[error("the orchestrator is disabled in this node's configuration")]
    NotACandidate,
    #[error("the node is {0}")]
    NotInService(NodeState),
    #[error("this node holds the lease but has not saved its term to disk yet")]
    Saving,
    #[error(
        "this node holds the lease and is waiting {left:?} for an earlier lease, which Redis \
         may have lost, to expire"
    )]
    WaitingOut { left: Duration },
    #[error("Redis is unreachable, and this node may not add nodes: {0}")]
    NoRedis(GrowOnlyBlocker),
}

/// The gossiped state of another node that is relevant to the election.
#[derive(Debug, Clone, Copy)]
pub struct Neighbour<'a> {
    pub node: &'a NodeId,
    /// Whether the node is responding, meaning that it is neither suspected nor dead.
    pub alive: bool,
    pub role: Option<Role>,
    pub state: Option<NodeState>,
    pub reaches_redis: bool,
    pub terms: Option<&'a TermsReport>,
}

impl<'a> From<&'a crate::Member> for Neighbour<'a> {
    fn from(member: &'a crate::Member) -> Self {
        let peer = &member.peer;
        Self {
            node: &peer.node,
            alive: member.liveness == mtxfleet_wire::Liveness::Alive,
            role: peer.facts.as_ref().map(|facts| facts.role),
            state: peer.load.as_ref().map(|load| load.state),
            reaches_redis: peer
                .load
                .as_ref()
                .is_some_and(|load| load.redis == Some(true)),
            terms: peer.terms.as_ref(),
        }
    }
}

/// One node's state in the leader election for its role. It also tracks the latest election term of
/// both roles, in order to reject plans from former leaders.
#[derive(Debug)]
pub struct Election {
    role: Role,
    node: NodeId,
    run: RunId,
    settings: ElectionSettings,
    state: NodeState,

    /// The highest fencing tokens that this node has seen. `saving` holds the tokens that are being
    /// written to disk, and `persisted` holds those already written.
    observed: Terms,
    saving: Terms,
    persisted: Terms,
    retry_save_at: Mono,

    holding: Option<Holding>,
    /// Another node's lease as Redis last reported it, and its expiry time.
    seen: Option<(LeaseHolder, Mono)>,
    /// Whether the node that Redis last reported as the lease holder (`seen`) has confirmed through
    /// gossip that it holds the lease.
    holder_confirmed: bool,
    pending: Option<LeaseRequest>,
    requested_at: Mono,
    next_request: Mono,
    /// The epochs (election term numbers) of the leases that this node must still ask Redis to
    /// release.
    releases: Vec<u64>,
    numbers: u64,
    quorum: Quorum,
}

#[derive(Debug)]
struct Holding {
    token: Token,
    valid_until: Mono,
    acts_from: Mono,
}

impl Election {
    /// Creates the election state. `persisted` holds each role's latest fencing token, as read from
    /// disk at startup.
    pub fn new(
        role: Role,
        node: NodeId,
        run: RunId,
        settings: ElectionSettings,
        persisted: Terms,
    ) -> Self {
        Self {
            role,
            node,
            run,
            settings,
            state: NodeState::Active,
            observed: persisted,
            saving: persisted,
            persisted,
            retry_save_at: Mono::default(),
            holding: None,
            seen: None,
            holder_confirmed: false,
            pending: None,
            requested_at: Mono::default(),
            next_request: Mono::default(),
            releases: Vec::new(),
            numbers: 0,
            quorum: Quorum::default(),
        }
    }

    /// Returns this node's current status in the election.
    pub fn status(&self, now: Mono) -> ElectionStatus {
        if !self.settings.candidate {
            return ElectionStatus::Idle(IdleReason::NotACandidate);
        }
        if self.state != NodeState::Active {
            return ElectionStatus::Idle(IdleReason::NotInService(self.state));
        }
        if let Some(holding) = self
            .holding
            .as_ref()
            .filter(|holding| now < holding.valid_until)
        {
            let token = holding.token;
            if !self.persisted.accepts(self.role, token) {
                return ElectionStatus::Idle(IdleReason::Saving);
            }
            if now < holding.acts_from {
                return ElectionStatus::Idle(IdleReason::WaitingOut {
                    left: holding.acts_from.since(now),
                });
            }

            return ElectionStatus::Acting {
                token,
                valid_for: holding.valid_until.since(now),
            };
        }

        if self.quorum.redis_answers(now, self.settings.ttl) {
            return ElectionStatus::Following {
                leader: self.leader(now).cloned(),
            };
        }

        match self
            .quorum
            .may_grow(now, self.settings.ttl, self.leader(now).is_some())
        {
            Ok(()) => ElectionStatus::GrowOnly {
                token: self.persisted.for_role(self.role),
            },
            Err(not) => ElectionStatus::Idle(IdleReason::NoRedis(not)),
        }
    }

    /// Whether to execute a plan that carries this fencing token.
    ///
    /// The token must have the highest known epoch (election term number) and be saved on disk. It
    /// must also come from the first agent process (`RunId`) that this node saw with that epoch.
    pub fn accepts(&self, role: Role, token: Token) -> bool {
        self.observed.accepts(role, token) && self.persisted.accepts(role, token)
    }

    /// Returns the highest fencing token that this node has seen for each role.
    pub const fn terms(&self) -> Terms {
        self.observed
    }

    /// Returns the report that this node publishes through gossip.
    pub fn report(&self, now: Mono) -> TermsReport {
        let held = self
            .holding
            .as_ref()
            .filter(|holding| now < holding.valid_until);
        let own = held.map(|holding| LeaseHolder {
            node: self.node.clone(),
            token: holding.token,
        });
        let cannot_grow = !self.settings.candidate || !self.quorum.knows_the_fleet();
        let lease = own.or_else(|| self.leader(now).cloned());
        TermsReport {
            known: self.persisted,
            lease,
            cannot_grow,
            candidate: self.settings.candidate,
        }
    }

    /// Advances the time and updates the node's state. Returns the requests to send to Redis, in
    /// order. The caller must pass exactly one response for each request to [`Election::answered`].
    #[must_use]
    pub fn tick(&mut self, now: Mono, state: NodeState) -> Vec<LeaseRequest> {
        self.state = state;
        if self
            .holding
            .as_ref()
            .is_some_and(|holding| now >= holding.valid_until)
        {
            self.holding = None;
        }

        let eligible = self.settings.candidate && state == NodeState::Active;
        if !eligible {
            self.step_down();
            self.quorum.not_asked();
        }

        let mut requests: Vec<LeaseRequest> = Vec::new();
        for epoch in std::mem::take(&mut self.releases) {
            requests.push(self.request(LeaseOperation::Release { epoch }));
        }

        if self.pending.is_some()
            && now.since(self.requested_at) >= self.settings.response_timeout()
        {
            self.pending = None;
            self.quorum.not_reached(now);
        }
        if eligible && self.pending.is_none() && now >= self.next_request() {
            let floor = self
                .observed
                .for_role(self.role)
                .map_or(0, |token| token.epoch);
            let ask = match &self.holding {
                Some(holding) => LeaseOperation::Renew {
                    epoch: holding.token.epoch,
                },
                None => LeaseOperation::Take { floor },
            };
            let request = self.request(ask);
            self.pending = Some(request.clone());
            self.requested_at = now;
            self.next_request = now + self.settings.renew_interval();
            requests.push(request);
        }

        requests
    }

    /// Returns the latest time at which [`Election::tick`] must be called again.
    pub fn wake(&self) -> Option<Mono> {
        if !self.settings.candidate || self.state != NodeState::Active {
            return None;
        }
        let expiry = self.holding.as_ref().map(|holding| holding.valid_until);
        let ask = match self.pending {
            Some(_) => self.requested_at + self.settings.response_timeout(),
            None => self.next_request(),
        };
        Some(expiry.map_or(ask, |expiry| expiry.min(ask)))
    }

    /// Sets whether this node may lead. A node that is no longer a candidate releases its lease on
    /// the next [`Election::tick`].
    pub const fn set_candidate(&mut self, candidate: bool) {
        self.settings.candidate = candidate;
    }

    /// Releases the lease because the node is about to stop. No further leases are requested.
    #[must_use]
    pub fn stop(&mut self, now: Mono) -> Vec<LeaseRequest> {
        self.settings.candidate = false;
        self.tick(now, self.state)
    }

    /// Handles the response to request `number`, or the failure to reach Redis. A late response
    /// never grants leadership.
    pub fn answered(&mut self, now: Mono, number: u64, answer: LeaseResponse) {
        match answer {
            LeaseResponse::Unreachable(_) => self.quorum.not_reached(now),
            _ => self.quorum.reached(now),
        }

        let Some(request) = self.pending.take_if(|asked| asked.number == number) else {
            // This response belongs to a request that this node has abandoned. If Redis granted a
            // lease, release it unused. Also record the lease's epoch (term number), so that the
            // next request gets a higher one.
            if let LeaseResponse::Granted { epoch, .. } = answer
                && self
                    .holding
                    .as_ref()
                    .is_none_or(|holding| holding.token.epoch != epoch)
            {
                self.observed.observe(self.role, self.token(epoch));
                self.releases.push(epoch);
            }

            return;
        };

        self.next_request = now + self.settings.retry_delay();
        match (request.operation, answer) {
            (LeaseOperation::Take { .. }, LeaseResponse::Granted { epoch, wait }) => {
                self.on_granted(now, epoch, wait)
            }
            (LeaseOperation::Renew { .. }, LeaseResponse::Granted { .. }) => {
                let valid_until = self.valid_until();
                if let Some(holding) = &mut self.holding {
                    holding.valid_until = valid_until;
                }
                self.next_request = self.requested_at + self.settings.renew_interval();
            }
            (_, LeaseResponse::Held { by, left }) => {
                self.observed.observe(self.role, by.token);
                self.holding = None;
                let ends = now + left;
                if self.seen.as_ref().is_none_or(|(seen, _)| *seen != by) {
                    self.holder_confirmed = false;
                }
                self.seen = Some((by, ends));
                self.next_request = (now + self.settings.poll_interval()).min(ends + AFTER_EXPIRY);
            }
            (_, LeaseResponse::Lost) => {
                self.holding = None;
                self.next_request = now;
            }
            // The lease did not reach enough Redis replicas, so it is released below. Never reuse
            // its epoch (term number), or that release could arrive late and end a later lease with
            // the same epoch.
            (LeaseOperation::Take { .. }, LeaseResponse::NotReplicated { epoch }) => {
                self.observed.observe(self.role, self.token(epoch));
                self.releases.push(epoch);
            }
            _ => {}
        }
    }

    /// Updates the election with the current gossiped state of all other nodes.
    pub fn observe(&mut self, now: Mono, neighbours: &[Neighbour<'_>]) {
        for neighbour in neighbours {
            for role in [Role::Ingestion, Role::Distribution] {
                if let Some(token) = neighbour.terms.and_then(|terms| terms.known.for_role(role)) {
                    self.observe_token(role, token);
                }
            }
        }
        self.detect_release(now, neighbours);
        self.quorum
            .observe(now, self.settings.ttl, self.role, &self.node, neighbours);
    }

    /// Records the members that the registry lists as in service.
    pub fn registered(&mut self, members: impl Iterator<Item = NodeId>) {
        self.quorum.registered(&self.node, members);
    }

    /// Records an orchestrator's fencing token that was seen in a plan or in gossip. Plans with
    /// that token are not accepted until it has been saved to disk.
    pub fn observe_token(&mut self, role: Role, token: Token) {
        self.observed.observe(role, token);
        let supersedes = |holding: &Holding| {
            token.epoch > holding.token.epoch
                || (token.epoch == holding.token.epoch && token.run != holding.token.run)
        };
        if role == self.role && self.holding.as_ref().is_some_and(supersedes) {
            self.step_down();
        }
    }

    /// Returns the latest fencing tokens if they must be written to disk now. Report the result of
    /// the write with [`Election::saved`].
    #[must_use]
    pub fn to_save(&mut self, now: Mono) -> Option<Terms> {
        if self.observed == self.saving || now < self.retry_save_at {
            return None;
        }
        self.saving = self.observed;
        Some(self.saving)
    }

    /// Handles the result of writing `terms` to disk. `done` is true if the write succeeded.
    pub fn saved(&mut self, now: Mono, terms: Terms, done: bool) {
        if done {
            self.persisted = terms;
            return;
        }

        // A node must not lead with a fencing token that it could not save. Leave the lease to a
        // node whose disk works.
        self.saving = self.persisted;
        self.retry_save_at = now + DISK_RETRY_DELAY;
        if self.holding.is_some() {
            self.step_down();
            self.next_request = now + DISK_RETRY_DELAY;
        }
    }

    /// Returns when to send the next lease request.
    ///
    /// An isolated node that became the leader would mistake itself for the whole cluster and
    /// launch more nodes. If the registry lists other nodes and none of them is reachable, this
    /// node therefore waits an extra half TTL after the lease expires. Any other node can take the
    /// lease first.
    fn next_request(&self) -> Mono {
        match &self.seen {
            Some((_, ends)) if self.holding.is_none() && self.quorum.is_alone() => {
                self.next_request.max(*ends + self.settings.ttl / 2)
            }
            _ => self.next_request,
        }
    }

    fn on_granted(&mut self, now: Mono, epoch: u64, wait: Duration) {
        let token = self.token(epoch);
        let valid_until = self.valid_until();
        // Release the lease unused if a later election term was seen while the request was in
        // flight, or if the response arrived after the lease had expired.
        if !self.observed.observe(self.role, token) || now >= valid_until {
            self.releases.push(epoch);
            return;
        }

        self.holding = Some(Holding {
            token,
            valid_until,
            acts_from: now + wait,
        });
        self.seen = None;
        self.next_request = self.requested_at + self.settings.renew_interval();
    }

    /// Releases the lease and abandons any pending request.
    fn step_down(&mut self) {
        self.pending = None;
        if let Some(holding) = self.holding.take() {
            self.releases.push(holding.token.epoch);
            self.next_request = Mono::default();
        }
    }

    /// Detects from gossip that the holder has released its lease, so that this node can request it
    /// immediately.
    fn detect_release(&mut self, now: Mono, neighbours: &[Neighbour<'_>]) {
        let Some((holder, _)) = &self.seen else {
            return;
        };
        let report = neighbours
            .iter()
            .find(|neighbour| *neighbour.node == holder.node)
            .and_then(|holder| holder.terms);
        let confirms = report
            .and_then(|report| report.lease.as_ref())
            .is_some_and(|lease| lease == holder);
        if self.holder_confirmed && !confirms {
            self.seen = None;
            self.next_request = now;
        }

        self.holder_confirmed = confirms;
    }

    fn leader(&self, now: Mono) -> Option<&LeaseHolder> {
        self.seen
            .as_ref()
            .filter(|(_, until)| now < *until)
            .map(|(holder, _)| holder)
    }

    fn valid_until(&self) -> Mono {
        self.requested_at + (self.settings.ttl - self.settings.margin())
    }

    const fn token(&self, epoch: u64) -> Token {
        Token {
            epoch,
            run: self.run,
        }
    }

    fn request(&mut self, ask: LeaseOperation) -> LeaseRequest {
        self.numbers += 1;
        let ttl = self.settings.ttl;
        LeaseRequest {
            number: self.numbers,
            role: self.role,
            node: self.node.clone(),
            run: self.run,
            ttl,
            operation: ask,
        }
    }
}

#[cfg(test)]
mod tests;
