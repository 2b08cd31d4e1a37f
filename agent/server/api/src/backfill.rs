//! Fetches camera availability history from the longest-running agents, at startup and after a
//! partition.
//!
//! Without this history, an agent started in the afternoon would report every camera that is
//! routinely switched off in the evening as failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::health::availability::Record;
use mtxfleet_recordings::{FetchError, fetch};
use mtxfleet_state_dir::availability_file::ADDRESS;
use mtxfleet_state_dir::state_dir;
use mtxfleet_wire::Liveness;
use tokio::sync::{mpsc, watch};

use super::{Days, Snapshot};

/// How long to wait after discovering the first other node. Gossip delivers the remaining nodes
/// within this time.
const DISCOVERY_DELAY: Duration = Duration::from_secs(3);
/// The number of agents from which to fetch camera availability history. One is not enough, because
/// it may have been partitioned when it started.
const MAX_SOURCES: usize = 3;
/// Limits the requests in a new fleet, where no agent has saved a history yet.
const MAX_CANDIDATES: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit for another agent's response. It is several times the size of the availability
/// history of 4,000 streams.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Sends the availability record of each of the longest-running agents to `learned`, until that is
/// closed. An agent is asked until it answers, and again after contact with it was lost, because a
/// camera may have stopped in the meantime.
pub async fn from_others(
    client: reqwest::Client,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    learned: mpsc::Sender<Record>,
) {
    let mut answered = BTreeSet::new();
    while !learned.is_closed() {
        tokio::time::sleep(DISCOVERY_DELAY).await;
        let alive = oldest_first(&snapshots.borrow());
        answered.retain(|agent| alive.contains(agent));

        let mut sources = 0;
        for agent in alive.into_iter().take(MAX_CANDIDATES) {
            if sources == MAX_SOURCES {
                break;
            }
            if answered.contains(&agent) {
                sources += 1;
                continue;
            }
            match read_record(&client, &agent).await {
                Ok(record) => {
                    if learned.send(record).await.is_err() {
                        return;
                    }
                    answered.insert(agent);
                    sources += 1;
                }
                Err(why) => tracing::debug!(
                    agent,
                    %why,
                    "cannot fetch availability history from this agent"
                ),
            }
        }
    }
}

async fn read_record(client: &reqwest::Client, agent: &str) -> anyhow::Result<Record> {
    Ok(state_dir::state(&read(client, agent, ADDRESS).await?)?)
}

/// Fetches the status page's 24-hour history from the longest-running agent that responds.
pub async fn last_day(
    client: reqwest::Client,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    days: Days,
) {
    for agent in others(snapshots).await.iter().take(MAX_SOURCES) {
        if let Ok(page) = read(&client, agent, "/page.json").await {
            return days.import(&page);
        }
    }
}

/// Waits until the other agents have been discovered and returns their URLs. Returns an empty list
/// if this agent stops first.
async fn others(mut snapshots: watch::Receiver<Arc<Snapshot>>) -> Vec<String> {
    if snapshots
        .wait_for(|seen| !oldest_first(seen).is_empty())
        .await
        .is_ok()
    {
        tokio::time::sleep(DISCOVERY_DELAY).await;
    }
    oldest_first(&snapshots.borrow())
}

/// Returns the URLs of the other live agents, longest-running first.
fn oldest_first(seen: &Snapshot) -> Vec<String> {
    let others = seen
        .fleet
        .members
        .iter()
        .filter(|member| member.node != seen.fleet.seen_by);
    let alive = others.filter(|member| member.liveness == Liveness::Alive);
    let mut agents: Vec<_> = alive.filter_map(|member| member.facts.as_ref()).collect();
    agents.sort_by_key(|facts| facts.started);
    agents
        .into_iter()
        .map(mtxfleet_wire::NodeFacts::agent_url)
        .collect()
}

async fn read(client: &reqwest::Client, agent: &str, path: &str) -> Result<Vec<u8>, FetchError> {
    fetch(
        client
            .get(format!("{agent}{path}"))
            .timeout(REQUEST_TIMEOUT),
        MAX_RESPONSE_BYTES,
    )
    .await
}
