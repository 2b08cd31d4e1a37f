//! The last 24 hours of each cluster for the status page: load, serving nodes and scaling
//! decisions. Every agent records this from gossip. A newly started agent copies the earlier
//! history from the longest-running agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_wire::{
    DecisionEffect, DecisionView, Liveness, LoadReport, NodeState, OutcomeView, Role, UnixMillis,
    counted,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::interval;

use super::drains::FinishedDrains;
use crate::Snapshot;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The length of one time slot in the status page's 24-hour history, in milliseconds.
const STEP: u64 = 5 * 60 * 1_000;
const DAY: u64 = 24 * 60 * 60 * 1_000;

/// The maximum number of scaling decisions kept. If a cluster scales more often, the node counts in
/// the time slots still show the changes.
const MAX_DECISIONS: usize = 200;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Day {
    step: u64,
    /// For each time slot: its start, the number of serving nodes, the peak number of readers or
    /// cameras, and the peak number of nodes needed (if the cluster is autoscaled).
    slots: Vec<(u64, u32, u64, Option<f32>)>,
    /// For each decision: its time, whether it added capacity, and its description.
    decided: Vec<(u64, bool, String)>,
}

impl Default for Day {
    fn default() -> Self {
        Self {
            step: STEP,
            slots: Vec::new(),
            decided: Vec::new(),
        }
    }
}

/// The 24-hour load history of the ingestion and distribution clusters. Clones share the same
/// state.
#[derive(Debug, Clone, Default)]
pub struct Days {
    roles: Arc<Mutex<BTreeMap<Role, Day>>>,
    pub(crate) drains: FinishedDrains,
}

impl Days {
    /// Samples the snapshot periodically until the future is dropped.
    pub async fn record(self, snapshots: watch::Receiver<Arc<Snapshot>>) {
        let mut every = interval(SAMPLE_INTERVAL);
        loop {
            every.tick().await;
            let now = Arc::clone(&snapshots.borrow());
            sample(&mut self.lock(), &now);
        }
    }

    /// Imports earlier history from another agent's `/page.json`. Data in an incompatible format is
    /// ignored.
    pub fn import(&self, page: &[u8]) {
        #[derive(Deserialize)]
        struct Page {
            lines: BTreeMap<String, serde_json::Value>,
        }

        let Ok(mut page) = serde_json::from_slice::<Page>(page) else {
            return;
        };
        self.drains.import(
            page.lines
                .remove("drains")
                .and_then(|all| serde_json::from_value(all).ok())
                .unwrap_or_default(),
        );

        for role in [Role::Ingestion, Role::Distribution] {
            let day = page
                .lines
                .remove(&format!("day/{role}"))
                .and_then(|day| serde_json::from_value(day).ok());
            day.into_iter()
                .for_each(|day| self.lock().entry(role).or_default().import(day));
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Role, Day>> {
        self.roles.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds the current state to the history.
fn sample(days: &mut BTreeMap<Role, Day>, now: &Snapshot) {
    for role in [Role::Ingestion, Role::Distribution] {
        let of_role = now
            .fleet
            .members
            .iter()
            .filter(|member| member.facts.as_ref().is_some_and(|of| of.role == role));
        let alive = of_role.filter(|member| member.liveness == Liveness::Alive);
        let loads: Vec<&LoadReport> = alive.filter_map(|member| member.load.as_ref()).collect();
        if loads.is_empty() && !days.contains_key(&role) {
            continue;
        }

        let serving = loads
            .iter()
            .filter(|load| load.state == NodeState::Active && load.is_healthy())
            .count() as u32;
        let carried = carried(role, now);
        let decisions = now
            .orchestrators
            .iter()
            .filter(|view| view.role == role)
            .flat_map(|view| &view.decisions);
        let day = days.entry(role).or_default();
        let needed = decisions
            .clone()
            .max_by_key(|decision| decision.last)
            .and_then(|last| needed(last, now.fleet.at));

        day.note(now.fleet.at, serving, carried, needed);
        decisions.for_each(|decision| day.decide(decision));
    }
}

/// Counts the cameras for the ingestion role, or the connections of viewers and workers for the
/// distribution role. Adding up the nodes' own totals would count a camera or worker twice while it
/// moves between two nodes.
fn carried(role: Role, now: &Snapshot) -> u64 {
    let streams = now.streams.iter().flat_map(|(_, streams)| streams.iter());
    match role {
        Role::Ingestion => {
            let cameras = streams
                .filter(|stream| stream.owned && stream.ready)
                .map(|stream| &stream.name);
            cameras.collect::<BTreeSet<_>>().len() as u64
        }
        Role::Distribution => {
            let served = streams.filter(|stream| !stream.owned);
            let workers = served.clone().flat_map(|stream| {
                stream
                    .legs
                    .iter()
                    .map(move |leg| (&leg.worker, &stream.name))
            });
            served.map(|stream| u64::from(stream.readers)).sum::<u64>()
                + workers.collect::<BTreeSet<_>>().len() as u64
        }
    }
}

/// Returns the number of nodes that the load required at the last scaling decision. Returns `None`
/// if that decision is older than one time slot (`STEP`).
fn needed(last: &DecisionView, now: UnixMillis) -> Option<f32> {
    let is_of_now = now.since(last.last).as_millis() < u128::from(STEP);
    let nodes = last
        .inputs
        .loads
        .iter()
        .filter(|load| load.per_node > 0.0)
        .map(|load| load.known / load.per_node);

    // Round to one decimal place, so that the value rarely changes.
    nodes
        .reduce(f64::max)
        .filter(|_| is_of_now)
        .map(|nodes| ((nodes * 10.0).round() / 10.0) as f32)
}

impl Day {
    fn note(&mut self, now: UnixMillis, serving: u32, carried: u64, needed: Option<f32>) {
        let from = now.0 / STEP * STEP;
        match self.slots.last_mut().filter(|slot| slot.0 >= from) {
            Some((_, nodes, peak, need)) => {
                // Store the latest number of serving nodes. If the slot had fewer nodes than
                // needed, keep the lower number, so that the shortage stays visible.
                let was_short = need.is_some_and(|need| need > *nodes as f32);
                *nodes = if was_short {
                    serving.min(*nodes)
                } else {
                    serving
                };
                *peak = carried.max(*peak);
                *need = (*need).into_iter().chain(needed).reduce(f32::max);
            }
            None => self.slots.push((from, serving, carried, needed)),
        }

        self.slots.retain(|slot| slot.0 + DAY >= from);
        self.decided.retain(|decided| decided.0 + DAY >= from);
    }

    fn decide(&mut self, decision: &DecisionView) {
        let (grows, what) = match decision.outcome {
            OutcomeView::Nothing => return,
            OutcomeView::Grow { launch, cancel: 0 } => {
                (true, format!("launched {}", counted(launch, "node")))
            }
            OutcomeView::Grow { launch: 0, cancel } => (
                true,
                format!("returned {} to service", counted(cancel, "node")),
            ),
            OutcomeView::Grow { launch, cancel } => (
                true,
                format!(
                    "launched {} and returned {cancel} to service",
                    counted(launch, "node")
                ),
            ),
            OutcomeView::Shrink { drain } => (false, format!("drained {}", counted(drain, "node"))),
        };

        let at = decision.first.0;
        if decision.effect != DecisionEffect::Live
            || self.decided.iter().any(|(known, ..)| *known == at)
        {
            return;
        }

        let why = decision
            .reasons
            .first()
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        self.decided.push((at, grows, what + &why));
        self.decided.sort_by_key(|(at, ..)| *at);
        let older = self.decided.len().saturating_sub(MAX_DECISIONS);
        self.decided.drain(..older);
    }

    /// Imports the part of another agent's history that precedes this agent's.
    fn import(&mut self, other: Self) {
        let first = self.slots.first().map_or(u64::MAX, |slot| slot.0);
        if other.step == STEP {
            self.slots
                .splice(0..0, other.slots.into_iter().filter(|slot| slot.0 < first));
            self.decided
                .extend(other.decided.into_iter().filter(|(at, ..)| *at < first));
            // This agent may already know the most recent decisions from gossip.
            self.decided.sort_by_key(|(at, ..)| *at);
            self.decided.dedup_by_key(|(at, ..)| *at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(from: u64, samples: &[(u32, u64, Option<f32>)]) -> Day {
        let mut day = Day::default();
        for (number, (serving, carried, needed)) in samples.iter().enumerate() {
            day.note(
                UnixMillis(from + number as u64 * STEP / 2),
                *serving,
                *carried,
                *needed,
            );
        }
        day
    }

    #[test]
    fn slot_forgets_the_start_of_the_fleet_but_not_a_shortage() {
        assert_eq!(
            day(0, &[(0, 0, None), (2, 13, None)]).slots,
            [(0, 2, 13, None)]
        );
        assert_eq!(
            day(0, &[(1, 9, Some(1.5)), (2, 9, Some(1.5))]).slots,
            [(0, 1, 9, Some(1.5))]
        );
    }

    #[test]
    fn camera_that_is_moving_between_nodes_counts_once() {
        let mut now = super::super::tests::fleet(2, 13, 0);
        now.streams
            .push((now.node.node.clone(), now.streams[0].1[..8].into()));
        assert_eq!(carried(Role::Ingestion, &now), 13);
    }

    #[test]
    fn slot_keeps_peak_load_for_a_day() {
        let noted = day(0, &[(3, 50, None), (2, 80, Some(1.5)), (3, 70, Some(1.2))]);
        assert_eq!(
            noted.slots,
            [(0, 2, 80, Some(1.5)), (STEP, 3, 70, Some(1.2))]
        );

        let mut noted = noted;
        noted.note(UnixMillis(STEP + DAY + 1), 3, 60, None);
        assert_eq!(
            noted.slots.iter().map(|slot| slot.0).collect::<Vec<_>>(),
            [STEP, STEP + DAY]
        );
    }

    #[test]
    fn new_agent_imports_earlier_history() {
        let mut late = day(3 * STEP, &[(3, 50, None)]);
        let early = day(0, &[(1, 1, None); 8]);
        late.import(early);
        assert_eq!(
            late.slots.iter().map(|slot| slot.1).collect::<Vec<_>>(),
            [1, 1, 1, 3]
        );
    }

    #[test]
    fn imported_decisions_are_deduplicated() {
        let mut late = day(3 * STEP, &[(3, 50, None)]);
        let mut early = day(0, &[(1, 1, None); 8]);
        let shrinks = |at: u64| DecisionView {
            first: UnixMillis(at),
            outcome: OutcomeView::Shrink { drain: 1 },
            ..(*crate::example::decision(Role::Distribution, 1)).clone()
        };
        [1, 2]
            .map(shrinks)
            .iter()
            .for_each(|decision| early.decide(decision));

        // Gossip carries the most recent decisions regardless of their age.
        late.decide(&shrinks(2));
        late.import(early);
        assert_eq!(
            late.decided.iter().map(|(at, ..)| *at).collect::<Vec<_>>(),
            [1, 2]
        );
    }
}
