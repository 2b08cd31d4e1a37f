//! Which machines of a cluster are to be replaced, and why, and which not yet.
//!
//! A machine is replaced by ending its instance without decrement: the cloud's group then launches another. Orders are
//! absolute: an instance that is gone already is ended again without harm.
//!
//! | what | becomes | after |
//! |---|---|---|
//! | a dead member with an instance | [`ReplaceReason::Dead`] | `settle` |
//! | a member that asks for it | [`ReplaceReason::Hopeless`] | `settle`, and once it is drained where its server works |
//! | an instance that no agent speaks for | [`ReplaceReason::NeverJoined`] | its boot deadline |
//! | an agent whose instance is not in the group | [`Replacements::strays`]: said, never ended | at once |
//! | a member whose machine has another node that lives | nothing | |
//! | an instance whose node was protected, or drained to be kept, when it fell silent | nothing | |
//!
//! Architecture invariant: without a complete listing of the group nothing is replaced, and nothing is an orphan.
//!
//! Nobody is replaced while the cluster [looks split](looks_split). Gossip forgets the silent after a while, and who has just
//! started never heard them, so an instance that nobody speaks for is as good as dead here. Who hears nobody at all doubts itself.
//!
//! A storm of replacements is held at `at_most` in `window`, over all terms: each orchestrator says in its health report
//! what it ordered ([`Replacer::ordered_lately`]), and every agent of the role [heeds](Replacer::heed) it, also long before
//! it leads itself. There a node reads, too, that it is to make way: one whose server works is drained before it is ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Ill, InstanceId, Liveness, Mono, NodeId, NodeState, Replaced, Role};

use super::looks_split;
use crate::cloud::{Group, Instance, InstanceState};
use crate::memory::since_when;
use crate::{Assessed, Member, Note};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplaceSettings {
    /// A verdict must stand for so long; 5 s.
    pub settle: Duration,
    /// An instance whose agent has not spoken by then never will; 5 min.
    pub boot_deadline: Duration,
    /// Replacements begun in `window`, at most; 3 in 10 min.
    pub at_most: u32,
    pub window: Duration,
}

impl Default for ReplaceSettings {
    fn default() -> Self {
        Self {
            settle: Duration::from_secs(5),
            boot_deadline: Duration::from_secs(300),
            at_most: 3,
            window: Duration::from_secs(600),
        }
    }
}

/// Why a machine is to be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplaceReason {
    /// Silent, as another node confirms.
    Dead { node: NodeId },
    /// Its agent has tried what it can. `serves`: who reads there still gets frames, or recordings that are to be kept are there
    /// only, so it is drained before it is ended.
    Hopeless { node: NodeId, ills: Vec<Ill>, serves: bool },
    /// It runs, and no agent speaks for it.
    NeverJoined { seconds: u64 },
}

impl ReplaceReason {
    const fn drains_first(&self) -> bool {
        matches!(self, Self::Hopeless { serves: true, .. })
    }
}

impl std::fmt::Display for ReplaceReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Dead { node } => write!(f, "{node} is dead"),
            Self::Hopeless { node, ills, serves } => {
                let ills: Vec<&str> = ills.iter().map(|ill| ill.as_str()).collect();
                let first = if *serves { ", and is drained first" } else { "" };
                write!(f, "{node} asks to be replaced ({}){first}", ills.join(", "))
            }
            Self::NeverJoined { seconds } => write!(f, "no agent speaks for it {seconds} s after its launch"),
        }
    }
}

/// Why one that should be replaced is not, yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Postponed {
    /// Too many were replaced lately.
    #[error("{lately} were replaced lately, {at_most} may be")]
    Storm { lately: u32, at_most: u32 },
    /// So many look dead at once that it may be the network.
    #[error("{dead} of {of} look dead: the network is doubted, not the nodes")]
    HalfDead { dead: u32, of: u32 },
    /// This node hears no other one of the whole fleet: it is the one that is cut off.
    #[error("no other node is heard: this one is doubted, not the others")]
    Alone,
    /// The cloud keeps it.
    #[error("the cloud protects it")]
    Protected,
    /// An operator does.
    #[error("an operator protects it; `mtxfleet unprotect` ends that")]
    ProtectedNode,
    /// It never said which instance it is.
    #[error("it never said which instance it is; set node.instance")]
    NoInstance,
    /// It may be the machine of this node, which does not say which instance it is.
    #[error("it may be the machine of {node}, which does not say which instance it is (node.instance)")]
    MayBelongTo { node: NodeId },
    /// No complete listing of the group is there.
    #[error("the cloud has not listed its group")]
    NoListing,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replacements {
    /// Instances that others are to take the place of, again and again until the group no longer counts them.
    pub replace: BTreeMap<InstanceId, ReplaceReason>,
    /// By instance, or by node where none is known.
    pub held: BTreeMap<String, (ReplaceReason, Postponed)>,
    /// Live members of the role whose instance the group does not list: nobody pays attention to them but they run.
    pub strays: BTreeSet<NodeId>,
}

impl Replacements {
    /// Instances to end now: of those to be replaced, the ones that serve nobody.
    pub fn to_end(&self) -> BTreeSet<InstanceId> {
        self.replace.iter().filter(|(_, reason)| !reason.drains_first()).map(|(instance, _)| instance.clone()).collect()
    }

    /// For the decision log; `leaderless`: of a role that has no node left.
    pub fn notes(&self, leaderless: Option<Role>) -> Vec<Note> {
        let replaced = |(instance, why): (&InstanceId, &ReplaceReason)| Note::Replaced {
            instance: instance.clone(),
            why: why.clone(),
        };
        let held = |(name, (why, held)): (&String, &(ReplaceReason, Postponed))| Note::NotReplaced {
            leaderless,
            name: name.clone(),
            why: why.clone(),
            held: held.clone(),
        };
        let stray = |node: &NodeId| Note::Stray { node: node.clone() };
        let replaced = self.replace.iter().map(replaced);
        replaced.chain(self.held.iter().map(held)).chain(self.strays.iter().map(stray)).collect()
    }
}

/// Remembers since when, and what was ordered lately.
#[derive(Debug)]
pub struct Replacer {
    settings: ReplaceSettings,
    since: BTreeMap<String, Mono>,
    /// Orders of this node, and when.
    ordered: BTreeMap<InstanceId, Mono>,
    /// Orders of its predecessors, and until when they count.
    heeded: BTreeMap<InstanceId, Mono>,
    /// Machines that an operator wants to keep: they may be off for longer than gossip remembers their nodes.
    kept: BTreeSet<InstanceId>,
    /// Whoever is silent is dead: whoever asks knows that it is not the network.
    pub trusts_network: bool,
}

impl Replacer {
    pub fn new(settings: ReplaceSettings) -> Self {
        let (since, ordered, heeded, kept) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        Self { settings, since, ordered, heeded, kept, trusts_network: false }
    }

    /// Takes note of which machines are to be kept. To be called all the time, as [`Replacer::heed`].
    pub fn note_kept<'a>(&mut self, members: impl Iterator<Item = &'a Member>) {
        for member in members {
            let (Some(instance), Some(load)) = (member.instance(), &member.peer.load) else { continue };
            if !load.protected {
                self.kept.remove(instance);
            } else if !self.kept.contains(instance) {
                self.kept.insert(instance.clone());
            }
        }
    }

    /// Takes note of what other orchestrators of the role say that they ordered, the dead ones' last words among them. To be
    /// called all the time: what is heard first decides until when it counts, on the clock of this node alone.
    ///
    /// Each report comes with the time at which it was new here: last words stay in gossip as they are, and must not count anew.
    pub fn heed<'a>(&mut self, now: Mono, reports: impl IntoIterator<Item = (Mono, &'a [Replaced])>) {
        self.heeded.retain(|_, until| *until > now);
        for (heard, report) in reports {
            for Replaced { instance, seconds_ago } in report {
                let until = heard + self.settings.window.saturating_sub(Duration::from_secs((*seconds_ago).into()));
                if until > now && !self.ordered.contains_key(instance) {
                    self.heeded.entry(instance.clone()).or_insert(until);
                }
            }
        }
    }

    /// What this node ordered itself, for its report. What it heeded is not said again, or it would never be forgotten.
    pub fn ordered_lately(&self, now: Mono) -> Vec<Replaced> {
        let recent = self.ordered.iter().filter(|(_, ordered)| now.since(**ordered) < self.settings.window);
        let say = |(instance, ordered): (&InstanceId, &Mono)| Replaced {
            instance: instance.clone(),
            seconds_ago: u32::try_from(now.since(*ordered).as_secs()).unwrap_or(u32::MAX),
        };
        recent.map(say).collect()
    }

    /// `members` are all of the fleet, this node among them; `group` is the newest complete listing, if there is one.
    pub fn judge(&mut self, now: Mono, role: Role, members: &[Assessed<'_>], group: Option<&Group>) -> Replacements {
        let mut verdict = Replacements::default();
        let mine: Vec<Assessed<'_>> = members.iter().copied().filter(|seen| seen.member.is_of(role)).collect();
        let mut wanted = Vec::new();
        for seen in &mine {
            if let Some(reason) = ails(seen).filter(|_| !has_neighbour(seen, members)) {
                wanted.extend(target(seen, group).map(|target| (target, reason)));
            }
        }
        let (mut unheard, mut without_instance) = (0, None);
        if let Some(group) = group {
            let never_joined = self.never_joined(members, group);
            let unsaid = without_known_instance(&mine, group);
            unheard = never_joined.iter().filter(|instance| !self.is_ordered(&instance.id)).count();
            // As many of these are machines of nodes that are heard.
            unheard = unheard.saturating_sub(unsaid.len());
            without_instance = unsaid.first().map(|node| Postponed::MayBelongTo { node: (*node).clone() });
            wanted.extend(never_joined.into_iter().map(|instance| {
                let seconds = instance.age.unwrap_or_default().as_secs();
                (Target::Instance(instance.clone()), ReplaceReason::NeverJoined { seconds })
            }));
            verdict.strays = strays(&mine, group);
        }
        self.settle(now, &mut wanted);
        let is_alone = members.iter().filter(|member| member.liveness == Liveness::Alive).count() < 2;
        let doubt = match is_alone {
            _ if self.trusts_network => None,
            true => Some(Postponed::Alone),
            false => self.doubt(&mine, group, unheard),
        };
        self.ordered.retain(|_, ordered| now.since(*ordered) < self.settings.window);
        self.heeded.retain(|_, until| *until > now);
        // Nobody is drained whom the cloud would not end then.
        let ends_none = group.is_some_and(|group| group.keeps.is_some());
        let is_kept = |instance: &Instance, why: &ReplaceReason| instance.protected || ends_none && why.drains_first();
        for (target, reason) in wanted {
            let name = target.name();
            let cleared = match target {
                Target::Kept(_, why) => Err(why),
                Target::Instance(instance) if is_kept(&instance, &reason) => Err(Postponed::Protected),
                Target::Instance(Instance { id, .. }) => {
                    let doubted = match reason {
                        ReplaceReason::NeverJoined { .. } => without_instance.clone().or_else(|| doubt.clone()),
                        // Who is not heard may be cut off.
                        ReplaceReason::Dead { .. } => doubt.clone(),
                        // One that speaks for itself is not.
                        ReplaceReason::Hopeless { .. } => None,
                    };
                    doubted.or_else(|| self.storm(&id)).map_or(Ok(id), Err)
                }
            };
            match cleared {
                Ok(instance) => {
                    if !self.is_ordered(&instance) {
                        self.ordered.insert(instance.clone(), now);
                    }
                    verdict.replace.insert(instance, reason);
                }
                Err(why) => _ = verdict.held.insert(name, (reason, why)),
            }
        }
        verdict
    }

    /// Those that had their time.
    fn never_joined<'a>(&self, members: &[Assessed<'_>], group: &'a Group) -> Vec<&'a Instance> {
        let spoken_for = |instance: &Instance| {
            let speaks = |seen: &Assessed<'_>| {
                seen.instance() == Some(&instance.id) || instance.node.as_ref() == Some(seen.node())
            };
            members.iter().any(speaks)
        };
        let late = |instance: &&Instance| {
            instance.state == InstanceState::InService
                && instance.age.is_some_and(|age| age >= self.settings.boot_deadline)
                && !spoken_for(instance)
                && !self.kept.contains(&instance.id)
        };
        group.instances.iter().filter(late).collect()
    }

    /// Keeps those that were wanted for long enough.
    fn settle(&mut self, now: Mono, wanted: &mut Vec<(Target, ReplaceReason)>) {
        self.since = since_when(&self.since, now, wanted.iter().map(|(target, _)| target.name()));
        wanted.retain(|(target, _)| now.since(self.since[&target.name()]) >= self.settings.settle);
    }

    /// `unheard`: instances that nobody speaks for.
    fn doubt(&self, mine: &[Assessed<'_>], group: Option<&Group>, unheard: usize) -> Option<Postponed> {
        // One that was replaced already is dead beyond doubt, and says nothing about the others; nor does one that left before.
        let counts = |seen: &&Assessed<'_>| match (seen.instance(), group) {
            _ if seen.member.is_in(NodeState::Offline) => false,
            (Some(instance), Some(group)) => {
                group.present().any(|present| present.id == *instance) && !self.is_ordered(instance)
            }
            _ => true,
        };
        let silent = mine.iter().filter(counts).filter(|seen| seen.liveness != Liveness::Alive).count();
        let (of, dead) = (mine.iter().filter(counts).count() + unheard, silent + unheard);
        looks_split(dead, of).then_some(Postponed::HalfDead { dead: dead as u32, of: of as u32 })
    }

    fn storm(&self, instance: &InstanceId) -> Option<Postponed> {
        let at_most = self.settings.at_most;
        let lately = (self.ordered.len() + self.heeded.len()) as u32;
        // Those that were ordered already are ordered again until they are gone, also by a successor.
        (!self.is_ordered(instance) && lately >= at_most).then_some(Postponed::Storm { lately, at_most })
    }

    /// By whichever orchestrator.
    fn is_ordered(&self, instance: &InstanceId) -> bool {
        self.ordered.contains_key(instance) || self.heeded.contains_key(instance)
    }
}

/// A node of the other role lives on the same machine.
fn has_neighbour(seen: &Assessed<'_>, members: &[Assessed<'_>]) -> bool {
    let is_there = |other: &Assessed<'_>| {
        other.node() != seen.node() && other.instance() == seen.instance() && other.liveness == Liveness::Alive
    };
    seen.instance().is_some() && members.iter().any(|other| is_there(other) && !other.member.has_left())
}

/// What is to be ended.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    Instance(Instance),
    /// Nothing: why it stays.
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

/// `None`: its instance is gone, or on its way out: the group has seen to it.
fn target(seen: &Assessed<'_>, group: Option<&Group>) -> Option<Target> {
    let (node, id) = (seen.node(), seen.instance());
    let kept = |why| Some(Target::Kept(node.clone(), why));
    let Some(group) = group else { return kept(Postponed::NoListing) };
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

/// Nodes that live on an instance of the group, perhaps, and neither they nor the cloud say on which.
fn without_known_instance<'a>(mine: &[Assessed<'a>], group: &Group) -> Vec<&'a NodeId> {
    let is_unsaid = |seen: &&Assessed<'_>| {
        let is_listed = group.instances.iter().any(|instance| instance.node.as_ref() == Some(seen.node()));
        seen.liveness != Liveness::Dead && seen.instance().is_none() && !is_listed
    };
    mine.iter().filter(is_unsaid).map(Assessed::node).collect()
}

/// A node that is offline was drained, and ends itself, unless it asks to be replaced: that stands after its death.
fn ails(seen: &Assessed<'_>) -> Option<ReplaceReason> {
    let drained = seen.member.is_in(NodeState::Offline);
    let hopeless = seen.member.health().filter(|health| health.hopeless);
    let node = seen.node().clone();
    match seen.liveness {
        Liveness::Dead if !drained || hopeless.is_some() => Some(ReplaceReason::Dead { node }),
        Liveness::Alive => {
            let ills = hopeless?.ills.clone();
            let has_recordings = seen.load().is_some_and(|load| load.unarchived > 0);
            let serves = !drained && (has_recordings || !ills.iter().copied().any(Ill::is_of_server));
            Some(ReplaceReason::Hopeless { node, ills, serves })
        }
        _ => None,
    }
}

fn strays(mine: &[Assessed<'_>], group: &Group) -> BTreeSet<NodeId> {
    let is_stray = |seen: &&Assessed<'_>| {
        let is_unlisted = |instance: &InstanceId| group.instance(instance).is_none();
        seen.liveness == Liveness::Alive && seen.instance().is_some_and(is_unlisted)
    };
    mine.iter().filter(is_stray).map(|seen| seen.node().clone()).collect()
}

#[cfg(test)]
#[path = "replacement_tests.rs"]
mod tests;
