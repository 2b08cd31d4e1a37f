//! Invariants that must hold in every simulation run, for any seed. They are checked before each
//! effect is executed and after each step.
//!
//! The checker sees the true state of the machines, servers, Redis and the cloud. Nodes learn of
//! changes with a delay, so the checks include grace periods.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::cloud::{CloudCall, InstanceState};
use mtxfleet_wire::{EventKind, InstanceId, NodeId, NodeState, StreamName};

use super::{Machine, Millis, World};
use crate::effect::Effect;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// A drain that is not forced leaves at least the minimum number of nodes in service.
    MinimumNodesRemain,
    /// A worker's connection is closed only after the worker has been notified and has had time to
    /// move.
    WorkersHaveTimeToMove,
    /// While Redis is down, no node scales a cluster in or replaces a machine.
    NoScaleInWithoutRedis,
    /// An instance is terminated only if its node is drained, is dead or needs replacement.
    NoPrematureTermination,
    /// The instance of a drained node is eventually terminated.
    DrainedInstancesTerminate,
    /// A camera that loses its ingestion node soon has one again.
    CamerasHaveOwners,
    /// Neither the desired size nor the actual size of a group exceeds its maximum.
    GroupsStayWithinMaximum,
}

/// For this long after a node dies, other nodes may still count it as serving.
const DEATH_IS_KNOWN_WITHIN: Millis = 20_000;
/// After Redis goes down, the leader may act for this long: the rest of its lease plus any calls in
/// flight.
const LEASE_ENDS_WITHIN: Millis = 8_000;
/// The minimum time between a worker's drain notice and the closing of its connection. It is the
/// drain's deadline of 30 s, minus an allowance for delivering the notice.
const MIN_WORKER_NOTICE: Millis = 25_000;
/// The minimum time between a worker's drain notice and the end of its connection, if the
/// connection ends because the camera is disconnected.
const MIN_SOURCE_NOTICE: Millis = 500;
/// The time allowed for a drained node's instance to be terminated. The node retries the cloud call
/// with a growing back-off.
const TERMINATED_WITHIN: Millis = 90_000;
/// The time allowed for a camera to get a new owner. A crashed node is declared dead after about
/// 7 s, and its cameras then reconnect or are reassigned.
pub(super) const OWNER_WITHIN: Millis = 30_000;
/// Camera ownership is checked at this interval instead of after every step, because the check
/// scans every server.
const CAMERA_CHECK_INTERVAL: Millis = 100;

#[derive(Default)]
pub(super) struct InvariantChecker {
    /// The state that each node last announced, and the time of the announcement.
    states: BTreeMap<NodeId, (NodeState, Millis)>,
    ownerless: BTreeMap<StreamName, Millis>,
    cameras_at: Millis,
    /// Nodes whose drain was forced by an operator.
    pub(super) forced: BTreeSet<NodeId>,
    redis_down_since: Option<Millis>,
}

impl World {
    pub(super) fn fail_invariant(&self, invariant: Invariant, what: impl std::fmt::Display) -> ! {
        let seed = self.seed;
        let tail = self.transcript.tail(30);
        panic!(
            "{invariant:?} does not hold at {:.3} s with seed {seed}: {what}\n{tail}",
            self.now as f64 / 1e3
        )
    }

    fn require(&self, invariant: Invariant, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.fail_invariant(invariant, what());
        }
    }

    /// Returns the state that the node last announced.
    pub(super) fn state(&self, node: &NodeId) -> NodeState {
        self.checker
            .states
            .get(node)
            .map_or(NodeState::Active, |(state, _)| *state)
    }

    /// Checks an effect against the invariants before the effect is executed.
    pub(super) fn check_effect(&mut self, node: &NodeId, effect: &Effect) {
        match effect {
            Effect::Announce(event) if event.node == *node => {
                if let EventKind::NodeStateChanged { from, to, why } = &event.what {
                    // Only a transition from active starts a new drain. A drained node may drain
                    // again to move clients that arrived later.
                    if (*from, *to) == (NodeState::Active, NodeState::Draining) {
                        self.check_drain(node, why);
                    }
                    self.checker.states.insert(node.clone(), (*to, self.now));
                }
            }
            Effect::Cloud(ask) => match &ask.call {
                CloudCall::Describe => {}
                CloudCall::SetDesired { desired } => {
                    let Some(group) = self.groups.get(&ask.role) else {
                        return;
                    };
                    self.require(
                        Invariant::GroupsStayWithinMaximum,
                        *desired <= group.max,
                        || {
                            format!(
                                "{node} requests {desired} {} instances, but the maximum is {}",
                                ask.role, group.max
                            )
                        },
                    );
                }
                CloudCall::End { instance, .. } => self.check_termination(node, instance),
            },
            _ => {}
        }
    }

    fn is_without_redis(&self) -> bool {
        self.checker
            .redis_down_since
            .is_some_and(|since| self.now - since > LEASE_ENDS_WITHIN)
    }

    fn check_drain(&self, node: &NodeId, why: &str) {
        let Some(machine) = self.machines.get(node) else {
            return;
        };
        let role = machine.settings.facts.role;
        let stays = |(other, machine): &(&NodeId, &Machine)| {
            let is_dead = machine
                .dead_since
                .is_some_and(|since| self.now - since > DEATH_IS_KNOWN_WITHIN);
            *other != node
                && machine.settings.facts.role == role
                && self.state(other) == NodeState::Active
                && !is_dead
        };

        let stay = self.machines.iter().filter(stays).count();
        let minimum = machine.settings.minimum;
        let is_forced = self.checker.forced.contains(node);
        self.require(
            Invariant::MinimumNodesRemain,
            is_forced || stay >= minimum as usize,
            || {
                format!(
                    "{node} drains and leaves {stay} nodes in service, but the minimum is {minimum}"
                )
            },
        );

        self.require(
            Invariant::NoScaleInWithoutRedis,
            !why.starts_with("plan ") || !self.is_without_redis(),
            || format!("{node} drains because of {why}"),
        );
    }

    fn check_termination(&self, by: &NodeId, instance: &InstanceId) {
        let mut groups = self.groups.values();
        let Some(launched) = groups.find_map(|group| group.instances.get(instance)) else {
            return;
        };

        let node = &launched.node;
        let is_drained = self.state(node) == NodeState::Offline;
        let is_dead = self.agent(node).is_none_or(|agent| agent.is_frozen);
        let may = is_drained || by != node && (is_dead || self.needs_replacement(node));
        self.require(Invariant::NoPrematureTermination, may, || {
            format!("{by} terminates {instance}, which is still serving")
        });
        self.require(
            Invariant::NoScaleInWithoutRedis,
            by == node || !self.is_without_redis(),
            || format!("{by} replaces {instance}"),
        );
    }

    fn needs_replacement(&self, node: &NodeId) -> bool {
        let reported = self
            .published(node)
            .and_then(|peer| peer.load.as_ref()?.health.as_ref());
        reported.is_some_and(|health| health.needs_replacement)
    }

    /// Checks that a worker had enough notice before a node disconnected its leg. `notified_at` is
    /// when the worker was notified. `with_source` is true if the leg ended because its source was
    /// disconnected.
    pub(super) fn check_disconnect(
        &self,
        leg: &str,
        notified_at: Option<Millis>,
        with_source: bool,
    ) {
        let time = if with_source {
            MIN_SOURCE_NOTICE
        } else {
            MIN_WORKER_NOTICE
        };
        let had = notified_at.map(|at| self.now - at);
        self.require(
            Invariant::WorkersHaveTimeToMove,
            had.is_some_and(|had| had >= time),
            || match had {
                None => format!("leg {leg} was disconnected without notice to its worker"),
                Some(had) => {
                    format!("leg {leg} was disconnected {had} ms after its worker was notified")
                }
            },
        );
    }

    /// Checks the invariants that depend on overall state. Runs after every step.
    pub(super) fn check_invariants(&mut self) {
        let now = self.now;
        self.checker.redis_down_since = self
            .redis
            .is_down
            .then(|| self.checker.redis_down_since.unwrap_or(now));

        for group in self.groups.values() {
            self.require(
                Invariant::GroupsStayWithinMaximum,
                group.has_overlaunched || group.present() <= group.max as usize,
                || {
                    format!(
                        "there are {} {} machines, but the maximum is {}",
                        group.present(),
                        group.role,
                        group.max
                    )
                },
            );

            for launched in group
                .instances
                .values()
                .filter(|launched| launched.state == InstanceState::InService)
            {
                let drained = self
                    .checker
                    .states
                    .get(&launched.node)
                    .filter(|(state, _)| *state == NodeState::Offline);
                let is_late = drained.is_some_and(|(_, since)| now - since > TERMINATED_WITHIN);
                self.require(Invariant::DrainedInstancesTerminate, !is_late, || {
                    format!("{} was not terminated after draining", launched.node)
                });
            }
        }

        if now >= self.checker.cameras_at + CAMERA_CHECK_INTERVAL {
            self.checker.cameras_at = now;
            self.check_cameras();
        }
    }

    fn check_cameras(&mut self) {
        let now = self.now;
        let mut ownerless = std::mem::take(&mut self.checker.ownerless);
        let delivers = |stream: &StreamName| {
            self.machines
                .values()
                .any(|machine| machine.owns(now, stream))
        };
        ownerless.retain(|stream, _| !delivers(stream));

        for stream in self.cameras.keys().filter(|stream| !delivers(stream)) {
            let since = *ownerless.entry(stream.clone()).or_insert(now);
            self.require(
                Invariant::CamerasHaveOwners,
                now - since <= self.owner_within,
                || format!("{stream} has no owner for {} s", (now - since) / 1_000),
            );
        }
        self.checker.ownerless = ownerless;
    }
}
