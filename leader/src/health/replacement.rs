//! Decides which machines of a cluster to replace, and which replacements to postpone.
//!
//! To replace a machine, the orchestrator terminates its instance without decrementing the group,
//! so the group launches another. Repeating the request for an instance that is already gone is
//! harmless.
//!
//! | Situation | Result | Delay |
//! |---|---|---|
//! | a dead member with an instance | [`ReplaceReason::Dead`] | `settle` |
//! | a member that asks for it | [`ReplaceReason::NeedsReplacement`] | `settle`, plus a drain if its server works |
//! | an instance whose agent never joined | [`ReplaceReason::NeverJoined`] | its boot deadline |
//! | an agent whose instance is not in the group | [`Replacements::strays`]: reported only | none |
//! | a member that shares its machine with a live node | no action | |
//! | an instance whose node was protected or kept when it stopped responding | no action | |
//!
//! Architecture invariant: without a complete listing of the group, no instance is replaced or
//! reported as an orphan.
//!
//! No dead node is replaced while the cluster [looks partitioned](looks_partitioned). Instances
//! without an agent count as dead for that check, because gossip eventually forgets unresponsive
//! nodes and a newly started agent never saw them. An orchestrator that reaches no other node
//! assumes that it is the one that is isolated.
//!
//! Replacements are limited to `max_replacements` per `window`, across all terms. Each orchestrator
//! lists its requests in its health report ([`Replacer::recent_requests`]), and every agent of the
//! role [records](Replacer::record_peer_requests) them in case it becomes the leader. The same list
//! tells a node that it is being replaced, so that it can drain first if its server still works.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{HealthFault, InstanceId, Liveness, Mono, NodeId, NodeState, Replaced, Role};

use super::looks_partitioned;
use crate::cloud::{Group, Instance, InstanceState};
use crate::tracking::present_since;
use crate::{AssessedMember, Member, Note};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplaceSettings {
    /// How long a reason for replacement must persist before the orchestrator acts. The default is
    /// 5 s.
    pub settle: Duration,
    /// An instance whose agent has not joined within this time is replaced. The default is 5
    /// minutes.
    pub boot_deadline: Duration,
    /// The maximum number of replacements started within `window`. The default is 3 in 10 minutes.
    pub max_replacements: u32,
    pub window: Duration,
}

impl Default for ReplaceSettings {
    fn default() -> Self {
        Self {
            settle: Duration::from_secs(5),
            boot_deadline: Duration::from_secs(300),
            max_replacements: 3,
            window: Duration::from_secs(600),
        }
    }
}

/// The reason why a machine must be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplaceReason {
    /// The node stopped responding, and another node has confirmed it.
    Dead { node: NodeId },
    /// The node's agent has exhausted its recovery attempts. If `serves` is true, the node is
    /// drained before it is replaced. That is the case if its readers still receive frames, or it
    /// holds recordings that have not been archived.
    NeedsReplacement {
        node: NodeId,
        faults: Vec<HealthFault>,
        serves: bool,
    },
    /// The instance is running, but its agent has not joined the fleet.
    NeverJoined { seconds: u64 },
}

impl ReplaceReason {
    const fn drains_first(&self) -> bool {
        matches!(self, Self::NeedsReplacement { serves: true, .. })
    }
}

impl std::fmt::Display for ReplaceReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Dead { node } => write!(f, "{node} is dead"),
            Self::NeedsReplacement {
                node,
                faults,
                serves,
            } => {
                let faults: Vec<&str> = faults.iter().map(|fault| fault.as_str()).collect();
                let first = if *serves {
                    ", and is drained first"
                } else {
                    ""
                };
                write!(
                    f,
                    "{node} asks to be replaced ({}){first}",
                    faults.join(", ")
                )
            }
            Self::NeverJoined { seconds } => {
                write!(f, "no agent has joined {seconds} s after its launch")
            }
        }
    }
}

/// The reason why a replacement is postponed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Postponed {
    /// The limit on replacements per time window has been reached: `lately` were requested, and
    /// `at_most` are allowed.
    #[error("{lately} instances were replaced recently, and the limit is {at_most}")]
    Storm { lately: u32, at_most: u32 },
    /// So many nodes appear dead that the cause may be a network partition.
    #[error("{dead} of {of} nodes appear dead, which suggests a network partition")]
    HalfDead { dead: u32, of: u32 },
    /// This node cannot reach any other node, so it is probably the one that is isolated.
    #[error("no other node is reachable, so this node may be the one that is isolated")]
    Alone,
    /// The cloud protects the instance from termination.
    #[error("the cloud protects it from termination")]
    Protected,
    /// An operator has protected the node.
    #[error("an operator has protected it; run `mtxfleet unprotect` to allow replacement")]
    ProtectedNode,
    /// The node never reported its instance ID.
    #[error("it never reported its instance ID; set node.instance")]
    NoInstance,
    /// The instance appears to have no agent, but it may be the machine of `node`, which does not
    /// report its instance ID.
    #[error(
        "it may be the machine of {node}, which does not report its instance ID; set node.instance"
    )]
    MayBelongTo { node: NodeId },
    /// No complete list of the cloud group's instances is available.
    #[error("no listing of the cloud group is available")]
    NoListing,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replacements {
    /// The instances to replace, each with the reason. An instance stays in this map until it no
    /// longer counts towards the cloud group's size.
    pub replace: BTreeMap<InstanceId, ReplaceReason>,
    /// The postponed replacements, keyed by instance ID, or by node ID if the instance is unknown.
    pub held: BTreeMap<String, (ReplaceReason, Postponed)>,
    /// Live members of the role whose instance is not in the group. They keep running, but the
    /// group does not manage them.
    pub strays: BTreeSet<NodeId>,
}

impl Replacements {
    /// Returns the instances that can be terminated now because they need no drain first.
    pub fn to_terminate(&self) -> BTreeSet<InstanceId> {
        self.replace
            .iter()
            .filter(|(_, reason)| !reason.drains_first())
            .map(|(instance, _)| instance.clone())
            .collect()
    }

    /// Returns notes about the replacements, for the decision log. `leaderless` is set if the
    /// machines belong to a role that has no nodes left, and names that role.
    pub fn notes(&self, leaderless: Option<Role>) -> Vec<Note> {
        let replaced = |(instance, why): (&InstanceId, &ReplaceReason)| Note::Replaced {
            instance: instance.clone(),
            why: why.clone(),
        };
        let held =
            |(name, (why, held)): (&String, &(ReplaceReason, Postponed))| Note::NotReplaced {
                leaderless,
                name: name.clone(),
                why: why.clone(),
                held: held.clone(),
            };
        let stray = |node: &NodeId| Note::Stray { node: node.clone() };
        let replaced = self.replace.iter().map(replaced);

        replaced
            .chain(self.held.iter().map(held))
            .chain(self.strays.iter().map(stray))
            .collect()
    }
}

/// Decides on replacements. It tracks how long each reason has persisted and which replacements
/// were requested recently.
#[derive(Debug)]
pub struct Replacer {
    settings: ReplaceSettings,
    since: BTreeMap<String, Mono>,
    /// The replacements that this node requested, with the time of each request.
    requested: BTreeMap<InstanceId, Mono>,
    /// The instances whose replacement other orchestrators requested, each with the time until
    /// which it counts against the rate limit on replacements.
    requested_by_peers: BTreeMap<InstanceId, Mono>,
    /// The instances that an operator has protected. They are remembered here because a machine can
    /// be powered off for longer than gossip remembers its node.
    kept: BTreeSet<InstanceId>,
    /// Whether to treat every unresponsive node as dead. The caller sets this when it knows that
    /// the network is not partitioned.
    pub trusts_network: bool,
}

impl Replacer {
    pub fn new(settings: ReplaceSettings) -> Self {
        let since = BTreeMap::new();
        let requested = BTreeMap::new();
        let requested_by_peers = BTreeMap::new();
        let kept = BTreeSet::new();
        Self {
            settings,
            since,
            requested,
            requested_by_peers,
            kept,
            trusts_network: false,
        }
    }

    /// Records which instances are protected. Call this on every update, even while this node is
    /// not the leader.
    pub fn record_protected<'a>(&mut self, members: impl Iterator<Item = &'a Member>) {
        for member in members {
            let (Some(instance), Some(load)) = (member.instance(), &member.peer.load) else {
                continue;
            };
            if !load.protected {
                self.kept.remove(instance);
            } else if !self.kept.contains(instance) {
                self.kept.insert(instance.clone());
            }
        }
    }

    /// Records the replacements that the role's other orchestrators have reported, including
    /// orchestrators that are now dead. Call this on every update.
    ///
    /// Each replacement counts against the rate limit on replacements until an expiry time, which
    /// is set on this node's clock when the replacement is first reported. Each report is paired
    /// with the time when this node first received it, because a dead node's last report stays in
    /// gossip unchanged and must not be counted again.
    pub fn record_peer_requests<'a>(
        &mut self,
        now: Mono,
        reports: impl IntoIterator<Item = (Mono, &'a [Replaced])>,
    ) {
        self.requested_by_peers.retain(|_, until| *until > now);
        for (received_at, report) in reports {
            for Replaced {
                instance,
                seconds_ago,
            } in report
            {
                let until = received_at
                    + self
                        .settings
                        .window
                        .saturating_sub(Duration::from_secs((*seconds_ago).into()));
                if until > now && !self.requested.contains_key(instance) {
                    self.requested_by_peers
                        .entry(instance.clone())
                        .or_insert(until);
                }
            }
        }
    }

    /// Returns this node's own recent replacement requests, for its health report. Requests from
    /// other nodes are left out, because they would never expire if nodes kept repeating each
    /// other's reports.
    pub fn recent_requests(&self, now: Mono) -> Vec<Replaced> {
        let recent = self
            .requested
            .iter()
            .filter(|(_, requested)| now.since(**requested) < self.settings.window);
        let to_report = |(instance, requested): (&InstanceId, &Mono)| Replaced {
            instance: instance.clone(),
            seconds_ago: u32::try_from(now.since(*requested).as_secs()).unwrap_or(u32::MAX),
        };
        recent.map(to_report).collect()
    }

    /// Decides which instances to replace. `members` is the whole fleet including this node, and
    /// `group` is the newest complete listing, if any.
    pub fn evaluate(
        &mut self,
        now: Mono,
        role: Role,
        members: &[AssessedMember<'_>],
        group: Option<&Group>,
    ) -> Replacements {
        let mut result = Replacements::default();
        let mine: Vec<AssessedMember<'_>> = members
            .iter()
            .copied()
            .filter(|seen| seen.member.has_role(role))
            .collect();
        let mut wanted = Vec::new();
        for seen in &mine {
            if let Some(reason) = replace_reason(seen).filter(|_| !shares_machine(seen, members)) {
                wanted.extend(target(seen, group).map(|target| (target, reason)));
            }
        }

        let mut without_agent = 0;
        let mut without_instance = None;
        if let Some(group) = group {
            let never_joined = self.never_joined(members, group);
            let unidentified = without_known_instance(&mine, group);
            without_agent = never_joined
                .iter()
                .filter(|instance| !self.is_requested(&instance.id))
                .count();

            // Each live node that does not report its instance ID may be running on one of the
            // instances that seem to have no agent. Subtract one instance for each such node.
            without_agent = without_agent.saturating_sub(unidentified.len());
            without_instance = unidentified.first().map(|node| Postponed::MayBelongTo {
                node: (*node).clone(),
            });
            wanted.extend(never_joined.into_iter().map(|instance| {
                let seconds = instance.age.unwrap_or_default().as_secs();
                (
                    Target::Instance(instance.clone()),
                    ReplaceReason::NeverJoined { seconds },
                )
            }));

            result.strays = strays(&mine, group);
        }

        self.settle(now, &mut wanted);
        let is_alone = members
            .iter()
            .filter(|member| member.liveness == Liveness::Alive)
            .count()
            < 2;
        let doubt = match is_alone {
            _ if self.trusts_network => None,
            true => Some(Postponed::Alone),
            false => self.partition_check(&mine, group, without_agent),
        };
        self.requested
            .retain(|_, requested| now.since(*requested) < self.settings.window);
        self.requested_by_peers.retain(|_, until| *until > now);

        // Do not drain a node if the cloud would then refuse to terminate it.
        let termination_blocked = group.is_some_and(|group| group.termination_blocker.is_some());
        let is_kept = |instance: &Instance, why: &ReplaceReason| {
            instance.protected || termination_blocked && why.drains_first()
        };
        for (target, reason) in wanted {
            let name = target.name();
            let cleared = match target {
                Target::Kept(_, why) => Err(why),
                Target::Instance(instance) if is_kept(&instance, &reason) => {
                    Err(Postponed::Protected)
                }
                Target::Instance(Instance { id, .. }) => {
                    let doubted = match reason {
                        ReplaceReason::NeverJoined { .. } => {
                            without_instance.clone().or_else(|| doubt.clone())
                        }
                        // A node that appears dead may only be cut off by a network partition, so
                        // postpone its replacement if one is suspected.
                        ReplaceReason::Dead { .. } => doubt.clone(),
                        // A node that asks for its own replacement is evidently reachable, so a
                        // suspected network partition does not postpone it.
                        ReplaceReason::NeedsReplacement { .. } => None,
                    };
                    doubted.or_else(|| self.rate_limit(&id)).map_or(Ok(id), Err)
                }
            };

            match cleared {
                Ok(instance) => {
                    if !self.is_requested(&instance) {
                        self.requested.insert(instance.clone(), now);
                    }
                    result.replace.insert(instance, reason);
                }
                Err(why) => _ = result.held.insert(name, (reason, why)),
            }
        }

        result
    }

    /// Returns the running instances whose agent has not joined by the boot deadline.
    fn never_joined<'a>(
        &self,
        members: &[AssessedMember<'_>],
        group: &'a Group,
    ) -> Vec<&'a Instance> {
        let has_agent = |instance: &Instance| {
            let runs_on_it = |seen: &AssessedMember<'_>| {
                seen.instance() == Some(&instance.id) || instance.node.as_ref() == Some(seen.node())
            };
            members.iter().any(runs_on_it)
        };
        let late = |instance: &&Instance| {
            instance.state == InstanceState::InService
                && instance
                    .age
                    .is_some_and(|age| age >= self.settings.boot_deadline)
                && !has_agent(instance)
                && !self.kept.contains(&instance.id)
        };

        group.instances.iter().filter(late).collect()
    }

    /// Removes from `wanted` the machines that have not yet needed replacement for the whole
    /// `settle` delay.
    fn settle(&mut self, now: Mono, wanted: &mut Vec<(Target, ReplaceReason)>) {
        self.since = present_since(
            &self.since,
            now,
            wanted.iter().map(|(target, _)| target.name()),
        );
        wanted.retain(|(target, _)| now.since(self.since[&target.name()]) >= self.settings.settle);
    }

    /// Returns a reason to postpone replacements if so many nodes appear dead that a network
    /// partition is likely. `without_agent` counts the instances that have no agent.
    fn partition_check(
        &self,
        mine: &[AssessedMember<'_>],
        group: Option<&Group>,
        without_agent: usize,
    ) -> Option<Postponed> {
        // Exclude nodes that are already being replaced or had left service. Their absence is no
        // evidence of a partition.
        let counts = |seen: &&AssessedMember<'_>| match (seen.instance(), group) {
            _ if seen.member.is_in(NodeState::Offline) => false,
            (Some(instance), Some(group)) => {
                group.present().any(|present| present.id == *instance)
                    && !self.is_requested(instance)
            }
            _ => true,
        };
        let silent = mine
            .iter()
            .filter(counts)
            .filter(|seen| seen.liveness != Liveness::Alive)
            .count();
        let of = mine.iter().filter(counts).count() + without_agent;
        let dead = silent + without_agent;

        looks_partitioned(dead, of).then_some(Postponed::HalfDead {
            dead: dead as u32,
            of: of as u32,
        })
    }

    fn rate_limit(&self, instance: &InstanceId) -> Option<Postponed> {
        let at_most = self.settings.max_replacements;
        let lately = (self.requested.len() + self.requested_by_peers.len()) as u32;
        // The rate limit does not apply to a replacement that has already been requested. This
        // node, or the next orchestrator, repeats that request until the instance is gone.
        (!self.is_requested(instance) && lately >= at_most)
            .then_some(Postponed::Storm { lately, at_most })
    }

    /// Whether any orchestrator has recently requested this instance's replacement.
    fn is_requested(&self, instance: &InstanceId) -> bool {
        self.requested.contains_key(instance) || self.requested_by_peers.contains_key(instance)
    }
}

/// Whether another live node runs on the same machine.
fn shares_machine(seen: &AssessedMember<'_>, members: &[AssessedMember<'_>]) -> bool {
    let is_there = |other: &AssessedMember<'_>| {
        other.node() != seen.node()
            && other.instance() == seen.instance()
            && other.liveness == Liveness::Alive
    };
    seen.instance().is_some()
        && members
            .iter()
            .any(|other| is_there(other) && !other.member.has_left())
}

/// The machine that needs replacement: either a cloud instance, or a node that cannot be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    Instance(Instance),
    /// A node that cannot be replaced, with the reason.
    Kept(NodeId, Postponed),
}

impl Target {
    fn name(&self) -> String {
        match self {
            Self::Instance(instance) => instance.id.to_string(),
            Self::Kept(node, _) => node.to_string(),
        }
    }
}

/// Finds the member's instance. Returns `None` if the instance is already terminating or gone.
fn target(seen: &AssessedMember<'_>, group: Option<&Group>) -> Option<Target> {
    let node = seen.node();
    let id = seen.instance();
    let kept = |why| Some(Target::Kept(node.clone(), why));
    let Some(group) = group else {
        return kept(Postponed::NoListing);
    };

    let is_its_own = |instance: &&Instance| match id {
        Some(id) => instance.id == *id,
        None => instance.node.as_ref() == Some(node),
    };
    match group.present().find(is_its_own) {
        Some(_) if seen.load().is_some_and(|load| load.protected) => kept(Postponed::ProtectedNode),
        Some(instance) => Some(Target::Instance(instance.clone())),
        None if id.is_none() => kept(Postponed::NoInstance),
        None => None,
    }
}

/// Returns the nodes that may run on one of the group's instances, but whose instance neither they
/// nor the cloud report.
fn without_known_instance<'a>(mine: &[AssessedMember<'a>], group: &Group) -> Vec<&'a NodeId> {
    let is_unidentified = |seen: &&AssessedMember<'_>| {
        let is_listed = group
            .instances
            .iter()
            .any(|instance| instance.node.as_ref() == Some(seen.node()));
        seen.liveness != Liveness::Dead && seen.instance().is_none() && !is_listed
    };
    mine.iter()
        .filter(is_unidentified)
        .map(AssessedMember::node)
        .collect()
}

/// Returns the reason to replace a member, if there is one. A drained node terminates its own
/// instance and is not replaced, unless it has asked to be replaced. That request remains valid
/// after the node dies.
fn replace_reason(seen: &AssessedMember<'_>) -> Option<ReplaceReason> {
    let drained = seen.member.is_in(NodeState::Offline);
    let requesting = seen
        .member
        .health()
        .filter(|health| health.needs_replacement);
    let node = seen.node().clone();
    match seen.liveness {
        Liveness::Dead if !drained || requesting.is_some() => Some(ReplaceReason::Dead { node }),
        // Do not replace a live node that holds recordings which must be kept. Its likely fault is
        // a full disk, and replacing the instance would discard those recordings. The node does not
        // count as serving, so another node is launched alongside it.
        Liveness::Alive
            if seen
                .load()
                .and_then(|load| load.recording.as_ref()?.kept.as_ref())
                .is_some() =>
        {
            None
        }
        Liveness::Alive => {
            let faults = requesting?.faults.clone();
            let has_recordings = seen.load().is_some_and(|load| load.unarchived > 0);
            let serves = !drained
                && (has_recordings || !faults.iter().copied().any(HealthFault::is_server_failure));
            Some(ReplaceReason::NeedsReplacement {
                node,
                faults,
                serves,
            })
        }
        _ => None,
    }
}

fn strays(mine: &[AssessedMember<'_>], group: &Group) -> BTreeSet<NodeId> {
    let is_stray = |seen: &&AssessedMember<'_>| {
        let is_unlisted = |instance: &InstanceId| group.instance(instance).is_none();
        seen.liveness == Liveness::Alive && seen.instance().is_some_and(is_unlisted)
    };
    mine.iter()
        .filter(is_stray)
        .map(|seen| seen.node().clone())
        .collect()
}

#[cfg(test)]
#[path = "replacement_tests.rs"]
mod tests;
