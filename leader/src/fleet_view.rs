//! One node's view of the fleet. It combines the gossiped state of the other nodes with this node's
//! own record, decides when an unresponsive node is dead, and determines the owner of each stream.
//!
//! ```text
//!          no response to probes            suspected for `dead_after`, and
//!  Alive ------------------------------> Suspect ----------------------> Dead
//!    ^                                      |    another suspects it too  |
//!    +--------------------------------------+-----------------------------+
//!                          it responds again
//! ```
//! The gossip layer suspects a node that has answered neither direct probes nor probes through
//! other nodes. A second node that suspects it has therefore probed it too.
//!
//! An isolated node suspects every other node, but gets no confirmation and so declares none of
//! them dead. A fleet of two nodes has no third node to confirm, so one node's suspicion is enough.
//!
//! A suspected node gets no new connections. Only a dead node is marked `offline` in the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{
    Bitrate, CamerasReport, Control, DecisionsReport, DrainReport, HealthReport, ImageId,
    InstanceId, Liveness, LoadReport, MemberView, Mono, NodeFacts, NodeId, NodeState, Role,
    SettingsReport, StreamName, StreamReport, TermsReport, UnixMillis,
};

use crate::plan::Plan;

/// A load report is stale if its sample time has not changed for this long. Agents sample every
/// second.
pub const STALE_AFTER: Duration = Duration::from_secs(10);

/// The gossiped state of a peer. A field is `None` if the peer has not published it yet or its
/// value cannot be parsed.
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    pub node: NodeId,
    /// Whether the failure detector currently considers the peer alive.
    pub alive: bool,
    pub facts: Option<NodeFacts>,
    pub load: Option<LoadReport>,
    /// The peer's streams. The list is shared with the gossip layer, because copying it on every
    /// poll would dominate CPU usage in a large fleet.
    pub streams: Arc<[StreamReport]>,
    pub drain: Option<DrainReport>,
    /// The cameras that the peer is handing over to other nodes without being drained, and the
    /// connections that still read them.
    pub moves: Option<DrainReport>,
    /// The latest orchestrator election terms that the peer knows.
    pub terms: Option<TermsReport>,
    /// The peer's latest plan, if it is or was an orchestrator.
    pub plan: Option<Arc<Plan>>,
    /// The peer's latest decisions, if it is or was an orchestrator.
    pub decisions: Option<Arc<DecisionsReport>>,
    /// The newest operator commands to pause or resume autoscaling that the peer knows.
    pub controls: Arc<[Control]>,
    /// The state of the peer's pulled cameras, if it is an ingestion node that pulls any.
    pub cameras: Option<CamerasReport>,
    /// The peer's version of the fleet settings, or `None` if its agent does not support them.
    pub settings: Option<SettingsReport>,
}

impl Peer {
    /// Creates a peer that has published nothing yet, so that only its ID is known.
    pub fn silent(node: NodeId) -> Self {
        Self {
            node,
            alive: false,
            facts: None,
            load: None,
            streams: Arc::default(),
            drain: None,
            moves: None,
            terms: None,
            plan: None,
            decisions: None,
            controls: Arc::default(),
            cameras: None,
            settings: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Member {
    pub peer: Peer,
    pub liveness: Liveness,
    /// Whether this node has ever seen the member alive.
    ever_seen: bool,
    /// True if this node has never seen the member alive, and a live node reports the member as
    /// unresponsive. The member's last report may then be many minutes old, because gossip passes
    /// the reports of dead nodes on to new nodes.
    is_defunct: bool,
    silent_since: Option<Mono>,
    /// Whether this node gossips that it suspects the member, so that other nodes can confirm the
    /// member's death.
    report_as_suspect: bool,
    /// When this node last saw a new load sample from the member. The time is from this node's own
    /// clock, so that the clocks of different machines are never compared.
    pub sampled_at: Mono,
}

impl Member {
    /// Creates a live member whose metrics were sampled at `now`.
    pub const fn alive(peer: Peer, now: Mono) -> Self {
        Self {
            peer,
            liveness: Liveness::Alive,
            ever_seen: true,
            is_defunct: false,
            silent_since: None,
            report_as_suspect: false,
            sampled_at: now,
        }
    }

    /// Whether the member is neither suspected nor dead.
    pub fn is_alive(&self) -> bool {
        self.liveness == Liveness::Alive
    }

    /// Whether the member has this role. Returns false if it has not published its role yet.
    pub fn has_role(&self, role: Role) -> bool {
        self.peer
            .facts
            .as_ref()
            .is_some_and(|facts| facts.role == role)
    }

    /// Returns the member's cloud instance ID, if it has one.
    pub fn instance(&self) -> Option<&InstanceId> {
        self.peer.facts.as_ref()?.instance.as_ref()
    }

    /// Returns the image from which the member's machine was launched, if the cloud reports it.
    pub fn image(&self) -> Option<&ImageId> {
        self.peer.facts.as_ref()?.image.as_ref()
    }

    /// Returns the member's latest health report.
    pub fn health(&self) -> Option<&HealthReport> {
        self.peer.load.as_ref()?.health.as_ref()
    }

    /// Whether the member's latest report has this state.
    pub fn is_in(&self, state: NodeState) -> bool {
        self.peer
            .load
            .as_ref()
            .is_some_and(|load| load.state == state)
    }

    /// Whether the member is dead, or was already unresponsive when this node first learned of it.
    pub fn is_presumed_dead(&self) -> bool {
        self.liveness == Liveness::Dead || self.is_defunct
    }

    /// Whether the member is dead and had neither left service nor announced its shutdown.
    pub fn is_missed(&self) -> bool {
        let was_shutting_down = self
            .peer
            .load
            .as_ref()
            .is_some_and(|load| load.state == NodeState::Draining && load.leaves);
        self.liveness == Liveness::Dead && !self.is_in(NodeState::Offline) && !was_shutting_down
    }

    /// Whether the member has left service. This includes a member that stopped responding during
    /// its drain, because it may have been terminated before it could report completion.
    pub fn has_left(&self) -> bool {
        self.is_in(NodeState::Offline) || self.is_in(NodeState::Draining) && !self.is_alive()
    }

    /// Whether the member is alive, has this role, and reports that it is active and healthy.
    pub fn serves(&self, role: Role) -> bool {
        let in_service = self
            .peer
            .load
            .as_ref()
            .is_some_and(|load| load.state == NodeState::Active && load.is_healthy());
        self.is_alive() && self.has_role(role) && in_service
    }

    /// Returns the member's unused outbound capacity, or `None` if it has not reported its outbound
    /// bitrate.
    pub fn spare(&self) -> Option<Bitrate> {
        let load = self.peer.load.as_ref()?;
        Some(Bitrate(load.capacity.0.saturating_sub(load.outbound?.0)))
    }

    /// Whether the member's metrics are current.
    pub fn is_fresh(&self, now: Mono) -> bool {
        self.ever_seen && self.peer.load.is_some() && now.since(self.sampled_at) < STALE_AFTER
    }

    /// Returns how many milliseconds the member's clock is ahead of this node's clock, or `None` if
    /// its report is stale. Gossip delay causes an error of a few hundred milliseconds.
    pub fn clock_ahead(&self, now: Mono, wall: UnixMillis) -> Option<i64> {
        let load = self
            .peer
            .load
            .as_ref()
            .filter(|load| self.is_fresh(now) && load.sampled.0 > 0)?;
        let received_at = wall
            .0
            .saturating_sub(now.since(self.sampled_at).as_millis() as u64);
        Some(load.sampled.0 as i64 - received_at as i64)
    }

    /// Returns the member's streams. A dead member has none, although its last report stays in
    /// gossip for 15 minutes.
    pub fn streams(&self) -> &[StreamReport] {
        if self.is_presumed_dead() {
            &[]
        } else {
            &self.peer.streams
        }
    }

    pub fn has_ready(&self, stream: &StreamName) -> bool {
        self.peer
            .streams
            .iter()
            .any(|s| s.ready && s.name == *stream)
    }

    pub fn view(&self) -> MemberView {
        MemberView {
            node: self.peer.node.clone(),
            liveness: self.liveness,
            facts: self.peer.facts.clone(),
            load: self.peer.load.clone(),
            drain: self.peer.drain.clone(),
            // A dead node is not handing anything over, whatever its last report says.
            moves: self
                .peer
                .moves
                .clone()
                .filter(|_| self.liveness != Liveness::Dead),
            cameras: self.peer.cameras.clone(),
            settings: self.peer.settings.clone(),
        }
    }
}

/// A change in a member's liveness.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// A member that was alive stopped responding.
    Suspected(NodeId),
    Died(NodeId),
}

/// The minimum time before this node declares a peer dead if it knows that peer only from other
/// nodes' gossip. Either the peer or this node may still be starting.
const NEVER_SEEN_GRACE: Duration = Duration::from_secs(30);

/// Another node's suspicion confirms that a node is dead only if that node's report is at most this
/// old.
///
/// If the report is older, its sender or this node may be partitioned, and the sender's view may
/// have changed. Agents report every second.
const MAX_CONFIRMATION_AGE: Duration = Duration::from_secs(3);

/// A gap of this length between two updates of the fleet view means that this process was stalled
/// (stopped, starved or suspended). Updates normally come at least once a second. After a stall,
/// the process cannot know which members were unresponsive in the meantime.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// After this process has been stalled, every member has this long to respond before it can be
/// declared dead. This exceeds [`MAX_CONFIRMATION_AGE`], because old reports that were queued in
/// the socket during the stall look new.
const STALL_GRACE: Duration = Duration::from_millis(3_500);

/// The rank of a node's claim to own a stream, where greater is better.
///
/// The first field is true if the stream is flowing and the node is alive. The second is true if at
/// least one of those two holds. The third is the claim's generation number, which is higher for a
/// newer claim, and the fourth is the node ID.
type Claim<'a> = (bool, bool, u64, &'a NodeId);

#[derive(Debug, Clone)]
pub struct Fleet {
    others: BTreeMap<NodeId, Member>,
    me: Member,
    dead_after: Duration,
    /// The role that has lost all of its nodes according to the registry, if there is one.
    missed: Option<Role>,
    passed: Mono,
    version: u64,
}

impl Fleet {
    /// Creates a fleet that contains only this node, `me`.
    pub fn new(me: NodeId, dead_after: Duration) -> Self {
        let me = Member::alive(
            Peer {
                alive: true,
                ..Peer::silent(me)
            },
            Mono::default(),
        );
        Self {
            others: BTreeMap::new(),
            me,
            dead_after,
            missed: None,
            passed: Mono::default(),
            version: 0,
        }
    }

    /// Returns this node's own record so that it can be updated.
    pub const fn me_mut(&mut self) -> &mut Member {
        &mut self.me
    }

    /// Sets the role (ingestion or distribution) that has lost all of its nodes.
    ///
    /// Declaring a node dead normally needs confirmation from a second node. Here the registry has
    /// granted that role's leader lease to this node, which counts as that confirmation.
    pub const fn set_missing_role(&mut self, role: Option<Role>) {
        self.missed = role;
    }

    /// Replaces all peers with their current gossiped state. Peers that gossip has forgotten are
    /// removed.
    pub fn update(&mut self, now: Mono, peers: Vec<Peer>) -> Vec<Change> {
        self.version += 1;
        self.compensate_for_stall(now);
        let mut before = std::mem::take(&mut self.others);
        let mut changes = Vec::new();
        for peer in peers {
            let old = before.remove(&peer.node);
            // Other nodes can report a peer before this node has contact with it. Such a peer
            // starts as a suspect, without a `Suspected` change.
            let never_seen = (Liveness::Suspect, Some(now));
            let first = if peer.alive {
                (Liveness::Alive, None)
            } else {
                never_seen
            };
            let sampled = |load: &Option<LoadReport>| load.as_ref().map(|load| load.sampled);
            let same_sample = old
                .as_ref()
                .filter(|old| sampled(&old.peer.load) == sampled(&peer.load));
            let sampled_at = same_sample.map_or(now, |old| old.sampled_at);
            let ever_seen = peer.alive || old.as_ref().is_some_and(|old| old.ever_seen);
            let is_defunct = !ever_seen && old.as_ref().is_some_and(|old| old.is_defunct);
            let (was, silent_since) = old.map_or(first, |m| (m.liveness, m.silent_since));
            let (liveness, silent_since) = match (peer.alive, was) {
                (true, _) => (Liveness::Alive, None),
                (false, Liveness::Alive) => {
                    changes.push(Change::Suspected(peer.node.clone()));
                    (Liveness::Suspect, Some(now))
                }
                (false, was) => (was, silent_since),
            };

            let report_as_suspect =
                liveness == Liveness::Dead || (ever_seen && liveness == Liveness::Suspect);
            self.others.insert(
                peer.node.clone(),
                Member {
                    peer,
                    liveness,
                    ever_seen,
                    is_defunct,
                    silent_since,
                    report_as_suspect,
                    sampled_at,
                },
            );
        }

        changes.extend(self.tick(now));
        changes
    }

    /// Declares a suspected node dead once it has been unresponsive for long enough and another
    /// node suspects it too.
    pub fn tick(&mut self, now: Mono) -> Vec<Change> {
        self.compensate_for_stall(now);
        let nobody_to_ask = self.others.len() < 2;
        let suspected_by_others: BTreeSet<NodeId> = self
            .others_alive()
            .filter(|member| now.since(member.sampled_at) < MAX_CONFIRMATION_AGE)
            .filter_map(|member| member.peer.load.as_ref())
            .flat_map(|load| load.suspects.iter().cloned())
            .collect();
        let defunct_before = self.others().filter(|member| member.is_defunct).count();
        let mut changes = Vec::new();
        for (node, member) in &mut self.others {
            let silent_for = member
                .silent_since
                .map(|since| now.since(since))
                .unwrap_or_default();
            member.is_defunct |= !member.ever_seen && suspected_by_others.contains(node);

            let timeout = if member.ever_seen || member.is_defunct {
                self.dead_after
            } else {
                self.dead_after.max(NEVER_SEEN_GRACE)
            };
            member.report_as_suspect |=
                member.liveness == Liveness::Suspect && silent_for >= timeout;

            let is_missed = self.missed.is_some_and(|role| member.has_role(role));
            let is_confirmed = nobody_to_ask || is_missed || suspected_by_others.contains(node);
            if member.liveness == Liveness::Suspect && silent_for >= timeout && is_confirmed {
                member.liveness = Liveness::Dead;
                changes.push(Change::Died(member.peer.node.clone()));
            }
        }

        let defunct = self.others().filter(|member| member.is_defunct).count();
        self.version += u64::from(!changes.is_empty() || defunct != defunct_before);
        changes
    }

    /// Returns the nodes that this node reports as suspected.
    ///
    /// A peer that this node has never seen alive is left out at first, because it may still be
    /// starting. It must be reported eventually. Otherwise its death could never be confirmed once
    /// all nodes that had seen it have restarted.
    pub fn suspects(&self) -> impl Iterator<Item = &NodeId> {
        self.others
            .values()
            .filter(|member| member.report_as_suspect)
            .map(|member| &member.peer.node)
    }

    /// Excludes the time during which this process was stalled from each member's unresponsive
    /// time.
    fn compensate_for_stall(&mut self, now: Mono) {
        let missed = now.since(self.passed);
        self.passed = self.passed.max(now);
        if missed < STALL_THRESHOLD {
            return;
        }

        let max_silence = self.dead_after.saturating_sub(STALL_GRACE);
        for since in self
            .others
            .values_mut()
            .filter_map(|member| member.silent_since.as_mut())
        {
            *since = (*since + missed).max(Mono(now.0.saturating_sub(max_silence)));
        }
    }

    /// Returns a counter that changes whenever any member may have changed.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Returns all nodes except this one, sorted by ID.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.others.values()
    }

    /// Returns all nodes including this one, sorted by ID.
    pub fn everyone(&self) -> impl Iterator<Item = &Member> {
        let me = &self.me.peer.node;
        let before = self
            .others
            .range::<NodeId, _>((Bound::Unbounded, Bound::Excluded(me)));
        let after = self
            .others
            .range::<NodeId, _>((Bound::Excluded(me), Bound::Unbounded));
        before
            .map(|(_, member)| member)
            .chain([&self.me])
            .chain(after.map(|(_, member)| member))
    }

    /// Returns the live nodes, excluding this one.
    pub fn others_alive(&self) -> impl Iterator<Item = &Member> {
        self.others().filter(|member| member.is_alive())
    }

    /// Returns the live nodes, including this one.
    pub fn everyone_alive(&self) -> impl Iterator<Item = &Member> {
        self.everyone().filter(|member| member.is_alive())
    }

    /// Returns all nodes with this role, including this node and nodes that are not alive.
    pub fn everyone_of(&self, role: Role) -> impl Iterator<Item = &Member> {
        self.everyone().filter(move |member| member.has_role(role))
    }

    pub fn has_live_peer(&self) -> bool {
        self.others_alive().next().is_some()
    }

    pub const fn me(&self) -> &Member {
        &self.me
    }

    /// Looks up a member, which may be this node.
    pub fn get(&self, node: &NodeId) -> Option<&Member> {
        if *node == self.me.peer.node {
            Some(&self.me)
        } else {
            self.others.get(node)
        }
    }

    /// Returns the other nodes with this role that are in service and could take over connections,
    /// sorted by ID.
    pub fn others_serving(&self, role: Role) -> impl Iterator<Item = &Member> {
        self.others().filter(move |m| m.serves(role))
    }

    /// Whether this node has the lowest ID among the live nodes. That node reports on behalf of
    /// dead nodes.
    pub fn is_first_live_node(&self) -> bool {
        !self.others_alive().any(|m| m.peer.node < self.me.peer.node)
    }

    /// Returns the owner of each stream, considering only other nodes.
    ///
    /// If several nodes claim a stream, a node on which the stream is flowing wins, and then the
    /// claim with the highest generation. Clocks are never compared. A stream that was flowing on a
    /// suspected node ranks the same as one that has just become ready on a live node.
    pub fn owners(&self) -> BTreeMap<&StreamName, &Member> {
        self.best_claims(|member| !member.is_presumed_dead())
    }

    /// Returns the owner of each stream, as [`Fleet::owners`] does, but falls back to a dead node
    /// if no live node owns the stream. That node's MediaMTX may outlive its agent.
    pub fn last_owners(&self) -> BTreeMap<&StreamName, &Member> {
        let mut owners = self.best_claims(Member::is_presumed_dead);
        owners.extend(self.owners());
        owners
    }

    fn best_claims(&self, counts: impl Fn(&Member) -> bool) -> BTreeMap<&StreamName, &Member> {
        let mut best: BTreeMap<&StreamName, (Claim<'_>, &Member)> = BTreeMap::new();
        let may_own = |member: &&Member| {
            member.has_role(Role::Ingestion) && !member.is_in(NodeState::Offline)
        };
        for member in self
            .others()
            .filter(may_own)
            .filter(|member| counts(member))
        {
            for stream in member.peer.streams.iter().filter(|s| s.owned && s.ready) {
                let flows = stream.flowing;
                let lives = member.is_alive();
                let rank = (
                    flows && lives,
                    flows || lives,
                    stream.claim,
                    &member.peer.node,
                );
                if best
                    .get(&stream.name)
                    .is_none_or(|(known, _)| rank > *known)
                {
                    best.insert(&stream.name, (rank, member));
                }
            }
        }

        best.into_iter()
            .map(|(name, (_, member))| (name, member))
            .collect()
    }
}

#[cfg(test)]
mod tests;
