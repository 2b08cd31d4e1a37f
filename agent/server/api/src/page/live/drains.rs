//! Remembers recently finished drains and crashes for the status page. Every agent sees in gossip
//! that a drain has ended, and then asks the drained node for the drain's record. If that request
//! fails, the page lists the drain without details.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_node::drain::summary;
use mtxfleet_recordings::fetch;
use mtxfleet_wire::{
    BalancerRecord, DrainOutcome, DrainRecord, DrainView, Liveness, MemberView, NodeId, NodeState,
    UnixMillis,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Snapshot;
use crate::workers::WorkerRecords;

const MAX_DRAINS: usize = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FinishedDrain {
    node: NodeId,
    /// When this agent saw the drain end.
    at: UnixMillis,
    /// False if the drain was cancelled.
    completed: bool,
    /// True if the node was not drained, but stopped responding while it was in service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    crashed: bool,
    details: Option<Details>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Details {
    duration_ms: u64,
    reason: String,
    clients: String,
}

impl FinishedDrain {
    fn describe(&mut self, record: &DrainRecord, balancers: &[BalancerRecord]) {
        // In gossip, a completed drain looks cancelled if the node was undrained within one round.
        self.completed = record.outcome == DrainOutcome::Completed;
        self.details = Some(Details {
            duration_ms: record.ended.since(record.started).as_millis() as u64,
            reason: record.reason.clone(),
            clients: summary::clients(record, balancers),
        });
    }
}

/// The finished drains, newest first. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct FinishedDrains(Arc<Mutex<Vec<FinishedDrain>>>);

impl FinishedDrains {
    /// Watches the snapshots and records each drain that ends, whether or not a status page is
    /// open. Runs until the event loop ends.
    pub async fn record(
        self,
        mut snapshots: watch::Receiver<Arc<Snapshot>>,
        workers: WorkerRecords,
        http: reqwest::Client,
    ) {
        let mut states = BTreeMap::new();
        let mut requests = JoinSet::new();
        while snapshots.changed().await.is_ok() {
            let now = Arc::clone(&snapshots.borrow_and_update());
            while requests.try_join_next().is_some() {}
            for (member, drain) in detect(&mut states, &now) {
                self.add([drain.clone()]);
                if drain.crashed {
                    continue;
                }

                let own = now.drain.clone().filter(|_| member.node == now.node.node);
                let request = member
                    .facts
                    .as_ref()
                    .map(|facts| http.get(format!("{}/v1/drain", facts.agent_url())));
                let drains = self.clone();
                let workers = workers.clone();
                requests.spawn(async move {
                    let record = match own {
                        Some(view) => view.record?,
                        None => fetch_record(request?).await?,
                    };
                    let found = workers.read().await.unwrap_or_default();
                    drains
                        .lock()
                        .iter_mut()
                        .find(|known| **known == drain)?
                        .describe(&record, &found.balancers);
                    Some(())
                });
            }
        }
    }

    /// Imports finished drains from another agent. Only drains that ended before the oldest drain
    /// known to this agent are added.
    pub(super) fn import(&self, others: Vec<FinishedDrain>) {
        let first = self.lock().last().map(|drain| drain.at);
        self.add(
            others
                .into_iter()
                .filter(|drain| first.is_none_or(|first| first.since(drain.at) > REQUEST_TIMEOUT)),
        );
    }

    fn add(&self, drains: impl IntoIterator<Item = FinishedDrain>) {
        let mut known = self.lock();
        known.extend(drains);
        known.sort_by_key(|drain| std::cmp::Reverse(drain.at));
        known.truncate(MAX_DRAINS);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<FinishedDrain>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn fetch_record(request: reqwest::RequestBuilder) -> Option<DrainRecord> {
    let body = fetch(request.timeout(REQUEST_TIMEOUT), MAX_RESPONSE_BYTES)
        .await
        .ok()?;
    serde_json::from_slice::<DrainView>(&body).ok()?.record
}

/// Returns the drains that have ended since the nodes had the given `states`, and updates those
/// states.
fn detect<'a>(
    states: &mut BTreeMap<NodeId, NodeState>,
    now: &'a Snapshot,
) -> Vec<(&'a MemberView, FinishedDrain)> {
    states.retain(|node, _| now.fleet.members.iter().any(|member| member.node == *node));
    let mut ended = Vec::new();
    for member in &now.fleet.members {
        let Some(load) = &member.load else { continue };
        if member.liveness == Liveness::Dead {
            if states
                .remove(&member.node)
                .is_some_and(|state| state != NodeState::Offline)
            {
                ended.push((
                    member,
                    FinishedDrain {
                        node: member.node.clone(),
                        at: now.fleet.at,
                        completed: false,
                        crashed: true,
                        details: None,
                    },
                ));
            }
            continue;
        }

        let completed = match (states.insert(member.node.clone(), load.state), load.state) {
            // A short drain can begin and end between two gossip rounds.
            (Some(NodeState::Active | NodeState::Draining), NodeState::Offline) => true,
            (Some(NodeState::Draining), NodeState::Active) => false,
            _ => continue,
        };
        ended.push((
            member,
            FinishedDrain {
                node: member.node.clone(),
                at: now.fleet.at,
                completed,
                crashed: false,
                details: None,
            },
        ));
    }

    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_that_was_undrained_immediately_is_listed_as_completed() {
        let record = serde_json::json!({
            "schema": 1, "drain": "d1.1", "node": "d1", "reason": "", "forced": false, "outcome": "completed",
            "started": 1, "ended": 2, "phases": [], "legs": [], "readers_disconnected": 0, "viewers_left": 0,
            "viewers_disconnected": 0,
        });
        let record: DrainRecord = serde_json::from_value(record).expect("valid");
        let mut drain = FinishedDrain {
            crashed: false,
            node: record.node.clone(),
            at: record.ended,
            completed: false,
            details: None,
        };

        drain.describe(&record, &[]);
        assert!(drain.completed);
    }

    #[test]
    fn completed_and_cancelled_drains_and_crashes_are_detected() {
        let mut states = BTreeMap::new();
        let mut now = crate::example::full_snapshot();
        now.fleet.members.truncate(1);
        let mut ends = |liveness, state| {
            now.fleet.members[0].liveness = liveness;
            now.fleet.members[0].load.as_mut().expect("a report").state = state;
            detect(&mut states, &now)
                .first()
                .map(|(_, drain)| drain.completed)
        };
        for (liveness, state, expected) in [
            (Liveness::Alive, NodeState::Offline, None),
            (Liveness::Alive, NodeState::Active, None),
            (Liveness::Alive, NodeState::Draining, None),
            (Liveness::Alive, NodeState::Active, Some(false)),
            (Liveness::Dead, NodeState::Offline, Some(false)),
            (Liveness::Dead, NodeState::Offline, None),
            (Liveness::Alive, NodeState::Draining, None),
            (Liveness::Alive, NodeState::Offline, Some(true)),
            (Liveness::Alive, NodeState::Offline, None),
        ] {
            assert_eq!(ends(liveness, state), expected, "{liveness:?}, {state}");
        }
    }
}
