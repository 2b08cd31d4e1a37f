//! The invariants that must hold in every simulated fault schedule, and the state needed to check
//! them. The checker sees the true state of the simulation, including disks, time and partitions.

use std::collections::BTreeMap;

use mtxfleet_wire::{RunId, Terms, Token};

use super::world::ROLE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// In each epoch (election term), only one agent process acts as orchestrator and is accepted
    /// by agents or by Redis.
    OneActorPerEpochAndRole,
    /// Two nodes never act as orchestrator at the same time, unless the Redis clock jumps or a node
    /// still talks to the old Redis master after a failover.
    OneActingAtATime,
    /// No agent executes a plan from a term older than the newest term ever saved on its disk.
    NoOlderPlanCarriedOut,
    /// No agent executes plans from two different agent processes with the same epoch.
    NoOtherRunOfAnEpochAccepted,
    /// The epochs of the plans that an agent executes never decrease, even across restarts.
    EpochsNeverFallPerAgent,
    /// A node saves an orchestrator's fencing token to disk before it leads with that token or
    /// follows a plan that carries it.
    TokenPersistedBeforeActed,
    /// Every executed plan was made under a lease that Redis granted.
    NoShrinkWithoutLease,
    /// Without Redis, a node grows the cluster only if it reaches a majority in which no node
    /// reaches Redis.
    GrowOnlyNeedsMajority,
    /// Some time after the last fault, one node is the leader and all nodes follow it.
    EventuallyHasLeader,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub what: String,
}

pub type CheckResult = Result<(), Violation>;

#[derive(Debug, Default)]
pub struct Checker {
    /// Whether Redis can detect that it lost data. If it cannot, two agent processes may share an
    /// epoch, and each may be followed by some agents.
    pub epochs_are_unique: bool,
    actors: BTreeMap<u64, RunId>,
    granted: BTreeMap<(u64, RunId), ()>,
    agents: Vec<Agent>,
}

#[derive(Debug, Default, Clone)]
struct Agent {
    obeyed: BTreeMap<u64, RunId>,
    last: u64,
    /// The highest epoch that was ever on the agent's disk.
    held: u64,
}

impl Checker {
    pub fn new(nodes: usize, epochs_are_unique: bool) -> Self {
        Self {
            epochs_are_unique,
            agents: vec![Agent::default(); nodes],
            ..Self::default()
        }
    }

    pub fn granted(&mut self, token: Token) {
        self.granted.insert((token.epoch, token.run), ());
    }

    pub fn on_disk(&mut self, agent: usize, disk: &Terms) {
        let agent = &mut self.agents[agent];
        agent.held = agent
            .held
            .max(disk.for_role(ROLE).map_or(0, |token| token.epoch));
    }

    pub fn acts(&mut self, node: usize, token: Token, disk: &Terms) -> CheckResult {
        require(
            Invariant::TokenPersistedBeforeActed,
            disk.for_role(ROLE) == Some(token),
            || {
                format!(
                    "n{node} acts under {token} with {:?} on disk",
                    disk.for_role(ROLE)
                )
            },
        )?;
        self.is_the_actor(token)
    }

    pub fn redis_took(&mut self, token: Token) -> CheckResult {
        self.is_the_actor(token)
    }

    pub fn obeys(&mut self, number: usize, token: Token, disk: &Terms) -> CheckResult {
        let agent = &mut self.agents[number];
        let first = *agent.obeyed.entry(token.epoch).or_insert(token.run);
        let last = agent.last;
        let held = agent.held;
        agent.last = agent.last.max(token.epoch);
        require(
            Invariant::NoOtherRunOfAnEpochAccepted,
            first == token.run,
            || format!("n{number} obeys {token} after run {first}"),
        )?;
        require(
            Invariant::EpochsNeverFallPerAgent,
            token.epoch >= last,
            || format!("n{number} obeys {token} after epoch {last}"),
        )?;
        require(
            Invariant::NoOlderPlanCarriedOut,
            token.epoch >= held,
            || format!("n{number} obeys {token} and had epoch {held} on disk"),
        )?;
        require(
            Invariant::TokenPersistedBeforeActed,
            disk.for_role(ROLE) == Some(token),
            || {
                format!(
                    "n{number} obeys {token} with {:?} on disk",
                    disk.for_role(ROLE)
                )
            },
        )?;
        require(
            Invariant::NoShrinkWithoutLease,
            self.granted.contains_key(&(token.epoch, token.run)),
            || format!("n{number} obeys {token}, which Redis never gave"),
        )?;
        self.is_the_actor(token)
    }

    fn is_the_actor(&mut self, token: Token) -> CheckResult {
        let first = *self.actors.entry(token.epoch).or_insert(token.run);
        require(
            Invariant::OneActorPerEpochAndRole,
            !self.epochs_are_unique || first == token.run,
            || format!("{token} acts after run {first}"),
        )
    }
}

pub fn require(invariant: Invariant, holds: bool, what: impl FnOnce() -> String) -> CheckResult {
    if holds {
        Ok(())
    } else {
        Err(Violation {
            invariant,
            what: what(),
        })
    }
}
