//! All nodes: the others as gossip tells of them, with the two verdicts on those that fall silent, and this one as it
//! tells of itself.
//!
//! ```text
//!          it answers nobody                suspected for `dead_after`, and
//!  Alive ------------------------------> Suspect ----------------------> Dead
//!    ^                                      |    another suspects it too  |
//!    +--------------------------------------+-----------------------------+
//!                          it is heard again
//! ```
//! Who is suspected is decided where gossip is: a suspect was asked, here and by all others, and did not answer. So a
//! second node that suspects it has asked it too.
//!
//! A node that was cut off from all others suspects everybody, and finds nobody to agree: it declares nobody dead. (In a
//! fleet of two there is nobody to ask, and one's own word is enough.)
//!
//! A suspect gets nothing new; only a dead node is marked `offline` in the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{
    Bitrate, CamerasReport, Control, DecisionsReport, DrainReport, HealthReport, ImageId, InstanceId, Liveness,
    LoadReport, MemberView, Mono, NodeFacts, NodeId, NodeState, Role, SettingsReport, StreamName, StreamReport,
    TermsReport, UnixMillis,
};

use crate::plan::Plan;

/// A report whose sample is the same for so long says nothing of now. Agents sample every second.
pub const STALE_AFTER: Duration = Duration::from_secs(10);

/// A peer as gossip knows it now. What it has not said yet, or said in a way that cannot be read, is `None`.
#[derive(Debug, Clone, PartialEq)]
pub struct Peer {
    pub node: NodeId,
    /// What the failure detector says now.
    pub alive: bool,
    pub facts: Option<NodeFacts>,
    pub load: Option<LoadReport>,
    /// Shared with gossip: in a large fleet a copy at each look would be most of an agent's work.
    pub streams: Arc<[StreamReport]>,
    pub drain: Option<DrainReport>,
    /// Cameras that it hands over while it stays in service, and the legs that read them.
    pub moves: Option<DrainReport>,
    /// What it knows of the orchestrators' terms.
    pub terms: Option<TermsReport>,
    /// What it wants as an orchestrator, or wanted last.
    pub plan: Option<Arc<Plan>>,
    /// Its last decisions, when it is or was an orchestrator.
    pub decisions: Option<Arc<DecisionsReport>>,
    /// The newest orders to pause or resume that it knows of.
    pub controls: Arc<[Control]>,
    /// On an ingestion node that pulls cameras.
    pub cameras: Option<CamerasReport>,
    /// Which of the fleet's settings it has; `None` from an agent that knows of none.
    pub settings: Option<SettingsReport>,
}

impl Peer {
    /// One of which nothing is known but that it is there.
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
    /// By this node, since it knows of it.
    heard: bool,
    silent_since: Option<Mono>,
    /// So that another one may confirm it.
    is_told: bool,
    /// When its load was last seen to be of another sample. By this node's time, so that no clock is compared.
    pub sampled_at: Mono,
}

impl Member {
    /// One that is heard, with figures of `now`.
    pub const fn heard(peer: Peer, now: Mono) -> Self {
        Self { peer, liveness: Liveness::Alive, heard: true, silent_since: None, is_told: false, sampled_at: now }
    }

    /// Neither suspected nor dead.
    pub fn is_alive(&self) -> bool {
        self.liveness == Liveness::Alive
    }

    /// False also for one that has not said what it is.
    pub fn is_of(&self, role: Role) -> bool {
        self.peer.facts.as_ref().is_some_and(|facts| facts.role == role)
    }

    /// Its machine, where a cloud started it.
    pub fn instance(&self) -> Option<&InstanceId> {
        self.peer.facts.as_ref()?.instance.as_ref()
    }

    /// What its machine was started from, where its cloud says so.
    pub fn image(&self) -> Option<&ImageId> {
        self.peer.facts.as_ref()?.image.as_ref()
    }

    /// As it said last.
    pub fn health(&self) -> Option<&HealthReport> {
        self.peer.load.as_ref()?.health.as_ref()
    }

    /// As it said last.
    pub fn is_in(&self, state: NodeState) -> bool {
        self.peer.load.as_ref().is_some_and(|load| load.state == state)
    }

    /// Dead, and not known to have left service before.
    pub fn is_missed(&self) -> bool {
        self.liveness == Liveness::Dead && !self.is_in(NodeState::Offline)
    }

    /// Left service before it fell silent, or was ended in its drain, before it could say that it is done.
    pub fn has_left(&self) -> bool {
        self.is_in(NodeState::Offline) || self.is_in(NodeState::Draining) && !self.is_alive()
    }

    /// In service, and its MediaMTX answers, as far as it said.
    pub fn serves(&self, role: Role) -> bool {
        let in_service = self.peer.load.as_ref().is_some_and(|load| load.state == NodeState::Active && load.is_well());
        self.is_alive() && self.is_of(role) && in_service
    }

    /// Outbound bits per second it can take on; `None` when it did not say what it carries.
    pub fn spare(&self) -> Option<Bitrate> {
        let load = self.peer.load.as_ref()?;
        Some(Bitrate(load.capacity.0.saturating_sub(load.outbound?.0)))
    }

    /// Whether its figures are of now.
    pub fn is_fresh(&self, now: Mono) -> bool {
        self.peer.load.is_some() && now.since(self.sampled_at) < STALE_AFTER
    }

    /// By how many milliseconds its clock is ahead of this node's, some hundred for the way of its report apart; `None` where it
    /// has said nothing new for long.
    pub fn clock_ahead(&self, now: Mono, wall: UnixMillis) -> Option<i64> {
        let load = self.peer.load.as_ref().filter(|load| self.is_fresh(now) && load.sampled.0 > 0)?;
        let heard = wall.0.saturating_sub(now.since(self.sampled_at).as_millis() as u64);
        Some(load.sampled.0 as i64 - heard as i64)
    }

    /// Its streams and their legs; none of a dead node, whose last report stays in gossip for a quarter of an hour.
    pub fn streams(&self) -> &[StreamReport] {
        if self.liveness == Liveness::Dead { &[] } else { &self.peer.streams }
    }

    pub fn has_ready(&self, stream: &StreamName) -> bool {
        self.peer.streams.iter().any(|s| s.ready && s.name == *stream)
    }

    pub fn view(&self) -> MemberView {
        MemberView {
            node: self.peer.node.clone(),
            liveness: self.liveness,
            facts: self.peer.facts.clone(),
            load: self.peer.load.clone(),
            drain: self.peer.drain.clone(),
            // The dead hand nothing over, whatever they said last.
            moves: self.peer.moves.clone().filter(|_| self.liveness != Liveness::Dead),
            cameras: self.peer.cameras.clone(),
            settings: self.peer.settings.clone(),
        }
    }
}

/// What a look at gossip changed.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// It was heard, and fell silent.
    Suspected(NodeId),
    Died(NodeId),
}

/// A node that others tell of and that was never heard here may be starting, or this one may be: it is given so long.
const UNHEARD_FOR: Duration = Duration::from_secs(30);

/// A report that came so long ago confirms nothing: its node may be cut off, or this one, and say another thing by now.
/// Agents report every second.
const CONFIRMS_FOR: Duration = Duration::from_secs(3);

/// Time is passed at least once a second. Where so much of it passed at once, this node was held up (stopped, starved, or
/// its machine slept), and who was silent meanwhile it cannot tell.
const HELD_UP: Duration = Duration::from_secs(2);
/// Everybody has so long to be heard by a node that was held up. Longer than a report confirms anything: those that waited
/// in this node's socket meanwhile seem to be new, and are not.
const HEARD_AGAIN: Duration = Duration::from_millis(3_500);

/// A claim of ownership, the better the greater: its bytes grow, its node is not suspected, its generation, whose.
type Claim<'a> = (bool, bool, u64, &'a NodeId);

#[derive(Debug, Clone)]
pub struct Fleet {
    others: BTreeMap<NodeId, Member>,
    me: Member,
    dead_after: Duration,
    /// The registry misses all nodes of this role.
    missed: Option<Role>,
    passed: Mono,
    version: u64,
}

impl Fleet {
    /// `me`: this node.
    pub fn new(me: NodeId, dead_after: Duration) -> Self {
        let me = Member::heard(Peer { alive: true, ..Peer::silent(me) }, Mono::default());
        Self { others: BTreeMap::new(), me, dead_after, missed: None, passed: Mono::default(), version: 0 }
    }

    /// For this node to say what is new of itself.
    pub const fn me_mut(&mut self) -> &mut Member {
        &mut self.me
    }

    /// The registry's word on a role counts as that of another node: it gave this one the lease that nodes of the role would hold.
    pub const fn miss(&mut self, role: Option<Role>) {
        self.missed = role;
    }

    /// Takes all peers as gossip knows them now. One that gossip has forgotten is forgotten here too.
    pub fn update(&mut self, now: Mono, peers: Vec<Peer>) -> Vec<Change> {
        self.version += 1;
        self.forgive_what_was_missed(now);
        let mut before = std::mem::take(&mut self.others);
        let mut changes = Vec::new();
        for peer in peers {
            let old = before.remove(&peer.node);
            // Others tell of a node before it is heard itself: until then it is a suspect, and fell silent for nobody.
            let unheard = (Liveness::Suspect, Some(now));
            let first = if peer.alive { (Liveness::Alive, None) } else { unheard };
            let sampled = |load: &Option<LoadReport>| load.as_ref().map(|load| load.sampled);
            let same_sample = old.as_ref().filter(|old| sampled(&old.peer.load) == sampled(&peer.load));
            let sampled_at = same_sample.map_or(now, |old| old.sampled_at);
            let heard = peer.alive || old.as_ref().is_some_and(|old| old.heard);
            let (was, silent_since) = old.map_or(first, |m| (m.liveness, m.silent_since));
            let (liveness, silent_since) = match (peer.alive, was) {
                (true, _) => (Liveness::Alive, None),
                (false, Liveness::Alive) => {
                    changes.push(Change::Suspected(peer.node.clone()));
                    (Liveness::Suspect, Some(now))
                }
                (false, was) => (was, silent_since),
            };
            let is_told = liveness == Liveness::Dead || (heard && liveness == Liveness::Suspect);
            self.others.insert(peer.node.clone(), Member { peer, liveness, heard, silent_since, is_told, sampled_at });
        }
        changes.extend(self.pass_time(now));
        changes
    }

    /// Suspects that were silent for long, as another node confirms, are dead.
    pub fn pass_time(&mut self, now: Mono) -> Vec<Change> {
        self.forgive_what_was_missed(now);
        let nobody_to_ask = self.others.len() < 2;
        let suspected_by_others: BTreeSet<NodeId> = self
            .others_alive()
            .filter(|member| now.since(member.sampled_at) < CONFIRMS_FOR)
            .filter_map(|member| member.peer.load.as_ref())
            .flat_map(|load| load.suspects.iter().cloned())
            .collect();
        let mut changes = Vec::new();
        for (node, member) in &mut self.others {
            let silent_for = member.silent_since.map(|since| now.since(since)).unwrap_or_default();
            let patience = if member.heard { self.dead_after } else { self.dead_after.max(UNHEARD_FOR) };
            member.is_told |= member.liveness == Liveness::Suspect && silent_for >= patience;
            let is_missed = self.missed.is_some_and(|role| member.is_of(role));
            let is_confirmed = nobody_to_ask || is_missed || suspected_by_others.contains(node);
            if member.liveness == Liveness::Suspect && silent_for >= patience && is_confirmed {
                member.liveness = Liveness::Dead;
                changes.push(Change::Died(member.peer.node.clone()));
            }
        }
        self.version += u64::from(!changes.is_empty());
        changes
    }

    /// Nodes that are not heard now. Of one that was never heard here there is nothing to tell for a while: it may be on its
    /// way. For good it must not go untold: where all that had heard it have started anew, nobody else confirms its death.
    pub fn silent(&self) -> impl Iterator<Item = &NodeId> {
        self.others.values().filter(|member| member.is_told).map(|member| &member.peer.node)
    }

    /// What passed while this node was held up is nobody's silence.
    fn forgive_what_was_missed(&mut self, now: Mono) {
        let missed = now.since(self.passed);
        self.passed = self.passed.max(now);
        if missed < HELD_UP {
            return;
        }
        let silent_for_at_most = self.dead_after.saturating_sub(HEARD_AGAIN);
        for since in self.others.values_mut().filter_map(|member| member.silent_since.as_mut()) {
            *since = (*since + missed).max(Mono(now.0.saturating_sub(silent_for_at_most)));
        }
    }

    /// Another one whenever something about a member may have changed.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// All nodes but this one, in order of their ids.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.others.values()
    }

    /// All nodes, this one among them, in order of their ids.
    pub fn everyone(&self) -> impl Iterator<Item = &Member> {
        let me = &self.me.peer.node;
        let before = self.others.range::<NodeId, _>((Bound::Unbounded, Bound::Excluded(me)));
        let after = self.others.range::<NodeId, _>((Bound::Excluded(me), Bound::Unbounded));
        before.map(|(_, member)| member).chain([&self.me]).chain(after.map(|(_, member)| member))
    }

    /// Those of [`Fleet::others`] that are heard.
    pub fn others_alive(&self) -> impl Iterator<Item = &Member> {
        self.others().filter(|member| member.is_alive())
    }

    /// Those of [`Fleet::everyone`] that are heard, as this node always is.
    pub fn everyone_alive(&self) -> impl Iterator<Item = &Member> {
        self.everyone().filter(|member| member.is_alive())
    }

    /// Those of [`Fleet::everyone`] that have this role, alive or not.
    pub fn everyone_of(&self, role: Role) -> impl Iterator<Item = &Member> {
        self.everyone().filter(move |member| member.is_of(role))
    }

    pub fn hears_somebody(&self) -> bool {
        self.others_alive().next().is_some()
    }

    pub const fn me(&self) -> &Member {
        &self.me
    }

    /// Anybody, this node too.
    pub fn get(&self, node: &NodeId) -> Option<&Member> {
        if *node == self.me.peer.node { Some(&self.me) } else { self.others.get(node) }
    }

    /// Those that could take over from this node, were it of this role; in order of their ids.
    pub fn others_serving(&self, role: Role) -> impl Iterator<Item = &Member> {
        self.others().filter(move |m| m.serves(role))
    }

    /// The first node in the order that lives speaks for the dead: whether that is this one.
    pub fn speaks_for_the_dead(&self) -> bool {
        !self.others_alive().any(|m| m.peer.node < self.me.peer.node)
    }

    /// Where each stream is to be had, never here: one claim each, the best.
    ///
    /// A claim whose bytes are growing wins, then that of the highest generation; clocks are never compared. What grew at a node that is
    /// suspected counts no more than what has just come to another one.
    pub fn owners(&self) -> BTreeMap<&StreamName, &Member> {
        self.best_claims(|member| member.liveness != Liveness::Dead)
    }

    /// The same with those that dead nodes had last and nobody else has: it may be that only the agent there is away.
    pub fn last_owners(&self) -> BTreeMap<&StreamName, &Member> {
        let mut owners = self.best_claims(|member| member.liveness == Liveness::Dead);
        owners.extend(self.owners());
        owners
    }

    fn best_claims(&self, counts: impl Fn(&Member) -> bool) -> BTreeMap<&StreamName, &Member> {
        let mut best: BTreeMap<&StreamName, (Claim<'_>, &Member)> = BTreeMap::new();
        let may_own = |member: &&Member| member.is_of(Role::Ingestion) && !member.is_in(NodeState::Offline);
        for member in self.others().filter(may_own).filter(|member| counts(member)) {
            for stream in member.peer.streams.iter().filter(|s| s.owned && s.ready) {
                let (flows, lives) = (stream.flowing, member.is_alive());
                let rank = (flows && lives, flows || lives, stream.claim, &member.peer.node);
                if best.get(&stream.name).is_none_or(|(known, _)| rank > *known) {
                    best.insert(&stream.name, (rank, member));
                }
            }
        }
        best.into_iter().map(|(name, (_, member))| (name, member)).collect()
    }
}

#[cfg(test)]
mod tests;
