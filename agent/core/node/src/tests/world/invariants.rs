//! What must hold in every run, whatever its seed: looked at before each effect is carried out, and after each event.
//!
//! The judge sees the truth: machines, servers, Redis, the cloud. So where nodes may not know yet, it gives them the time that
//! they need to hear.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::cloud::{CloudCall, InstanceState};
use mtxfleet_wire::{EventKind, InstanceId, NodeId, NodeState, StreamName};

use super::{Machine, Millis, World};
use crate::effect::Effect;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// An orderly drain leaves as many nodes in service as there must be.
    EnoughStay,
    /// No leg is cut before its worker was told, and had its time to move.
    LegsHaveTheirTime,
    /// While Redis is away nobody shrinks a cluster, nor replaces a machine.
    NobodyShrinksWithoutRedis,
    /// An instance ends once it is drained, or dead, and not before.
    OnlyTheDrainedEnd,
    /// One that is drained does not stay.
    TheDrainedEnd,
    /// A camera that is there has an owner again soon.
    CamerasHaveOwners,
    /// The group is never asked for more than its most, nor has more.
    GroupsStayWithinTheirMost,
}

/// A node that died so lately may still be counted on.
const DEATH_IS_KNOWN_WITHIN: Millis = 20_000;
/// Who held the lease when Redis went may act until it has run out; with the last calls.
const LEASE_ENDS_WITHIN: Millis = 8_000;
/// Of the deadline of a worker (30 s), as it is seen from the worker: its notice takes a moment.
const TIME_OF_A_WORKER: Millis = 25_000;
/// Who is cut with its camera is told at least so long before.
const TOLD_BEFORE: Millis = 500;
/// A drained node asks for its end until the cloud hears it, with pauses that grow.
const ENDED_WITHIN: Millis = 90_000;
/// Its node is dead after some 7 s, and its cameras come back or are placed anew.
pub(super) const OWNER_WITHIN: Millis = 30_000;
/// All cameras are looked for at all servers so often, and not at each event.
const CAMERAS_EVERY: Millis = 100;

#[derive(Default)]
pub(super) struct Judge {
    /// As each node announced it last.
    states: BTreeMap<NodeId, (NodeState, Millis)>,
    ownerless: BTreeMap<StreamName, Millis>,
    cameras_at: Millis,
    /// Nodes whose drain an operator insists on.
    pub(super) forced: BTreeSet<NodeId>,
    redis_away_since: Option<Millis>,
}

impl World {
    pub(super) fn broken(&self, invariant: Invariant, what: impl std::fmt::Display) -> ! {
        let (seed, tail) = (self.seed, self.record.tail(30));
        panic!("{invariant:?} does not hold at {:.3} s with seed {seed}: {what}\n{tail}", self.now as f64 / 1e3)
    }

    fn require(&self, invariant: Invariant, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.broken(invariant, what());
        }
    }

    /// As it announced it last.
    pub(super) fn state(&self, node: &NodeId) -> NodeState {
        self.judge.states.get(node).map_or(NodeState::Active, |(state, _)| *state)
    }

    /// Before it is carried out.
    pub(super) fn judge_effect(&mut self, node: &NodeId, effect: &Effect) {
        match effect {
            Effect::Announce(event) if event.node == *node => {
                if let EventKind::NodeStateChanged { from, to, why } = &event.what {
                    // One that is drained already leads over who came later.
                    if (*from, *to) == (NodeState::Active, NodeState::Draining) {
                        self.judge_drain(node, why);
                    }
                    self.judge.states.insert(node.clone(), (*to, self.now));
                }
            }
            Effect::Cloud(ask) => match &ask.call {
                CloudCall::Describe => {}
                CloudCall::SetDesired { desired } => {
                    let Some(group) = self.groups.get(&ask.role) else { return };
                    self.require(Invariant::GroupsStayWithinTheirMost, *desired <= group.max, || {
                        format!("{node} asks for {desired} of {}, where {} are the most", ask.role, group.max)
                    });
                }
                CloudCall::End { instance, .. } => self.judge_end(node, instance),
            },
            _ => {}
        }
    }

    fn is_without_redis(&self) -> bool {
        self.judge.redis_away_since.is_some_and(|since| self.now - since > LEASE_ENDS_WITHIN)
    }

    fn judge_drain(&self, node: &NodeId, why: &str) {
        let Some(machine) = self.machines.get(node) else { return };
        let role = machine.settings.facts.role;
        let stays = |(other, machine): &(&NodeId, &Machine)| {
            let is_dead = machine.dead_since.is_some_and(|since| self.now - since > DEATH_IS_KNOWN_WITHIN);
            *other != node && machine.settings.facts.role == role && self.state(other) == NodeState::Active && !is_dead
        };
        let (stay, minimum) = (self.machines.iter().filter(stays).count(), machine.settings.minimum);
        let is_forced = self.judge.forced.contains(node);
        self.require(Invariant::EnoughStay, is_forced || stay >= minimum as usize, || {
            format!("{node} drains and leaves {stay} in service, where {minimum} must be")
        });
        self.require(
            Invariant::NobodyShrinksWithoutRedis,
            !why.starts_with("plan ") || !self.is_without_redis(),
            || format!("{node} drains by a {why}"),
        );
    }

    fn judge_end(&self, by: &NodeId, instance: &InstanceId) {
        let mut groups = self.groups.values();
        let Some(launched) = groups.find_map(|group| group.instances.get(instance)) else { return };
        let node = &launched.node;
        let is_drained = self.state(node) == NodeState::Offline;
        let is_dead = self.agent(node).is_none_or(|agent| agent.is_frozen);
        let may = is_drained || by != node && (is_dead || self.is_hopeless(node));
        self.require(Invariant::OnlyTheDrainedEnd, may, || format!("{by} ends {instance}, which serves"));
        self.require(Invariant::NobodyShrinksWithoutRedis, by == node || !self.is_without_redis(), || {
            format!("{by} replaces {instance}")
        });
    }

    fn is_hopeless(&self, node: &NodeId) -> bool {
        let said = self.said(node).and_then(|peer| peer.load.as_ref()?.health.as_ref());
        said.is_some_and(|health| health.hopeless)
    }

    /// A leg that its worker did not leave is gone, by the will of a node. `told`: since when its worker knows; `with`: it went
    /// with its source, and not by itself.
    pub(super) fn judge_cut(&self, leg: &str, told: Option<Millis>, with_source: bool) {
        let time = if with_source { TOLD_BEFORE } else { TIME_OF_A_WORKER };
        let had = told.map(|told| self.now - told);
        self.require(Invariant::LegsHaveTheirTime, had.is_some_and(|had| had >= time), || match had {
            None => format!("leg {leg} is cut, and its worker was told nothing"),
            Some(had) => format!("leg {leg} is cut {had} ms after its worker was told"),
        });
    }

    /// After each event.
    pub(super) fn judge_all(&mut self) {
        let now = self.now;
        self.judge.redis_away_since = self.redis.is_away.then(|| self.judge.redis_away_since.unwrap_or(now));
        for group in self.groups.values() {
            self.require(
                Invariant::GroupsStayWithinTheirMost,
                group.is_over || group.present() <= group.max as usize,
                || format!("{} machines of {}, where {} are the most", group.present(), group.role, group.max),
            );
            for launched in group.instances.values().filter(|launched| launched.state == InstanceState::InService) {
                let drained = self.judge.states.get(&launched.node).filter(|(state, _)| *state == NodeState::Offline);
                let is_late = drained.is_some_and(|(_, since)| now - since > ENDED_WITHIN);
                self.require(Invariant::TheDrainedEnd, !is_late, || format!("{} is drained and stays", launched.node));
            }
        }
        if now >= self.judge.cameras_at + CAMERAS_EVERY {
            self.judge.cameras_at = now;
            self.judge_cameras();
        }
    }

    fn judge_cameras(&mut self) {
        let now = self.now;
        let mut ownerless = std::mem::take(&mut self.judge.ownerless);
        let delivers = |stream: &StreamName| self.machines.values().any(|machine| machine.owns(now, stream));
        ownerless.retain(|stream, _| !delivers(stream));
        for stream in self.cameras.keys().filter(|stream| !delivers(stream)) {
            let since = *ownerless.entry(stream.clone()).or_insert(now);
            self.require(Invariant::CamerasHaveOwners, now - since <= self.owner_within, || {
                format!("{stream} has no owner for {} s", (now - since) / 1_000)
            });
        }
        self.judge.ownerless = ownerless;
    }
}
