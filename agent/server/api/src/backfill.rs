//! Fetches camera availability history from the longest-running agents, once, at startup.
//!
//! Without this history, an agent started in the afternoon would report every camera that is
//! routinely switched off in the evening as failed.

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
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit for another agent's response. It is several times the size of the availability
/// history of 4,000 streams.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Waits, without a timeout, until other agents are known, then sends their availability records to
/// `learned`.
pub async fn from_others(
    client: reqwest::Client,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    learned: mpsc::Sender<Record>,
) {
    let mut answers = 0;
    for agent in others(snapshots).await {
        let record = read(&client, &agent, ADDRESS)
            .await
            .map_err(anyhow::Error::new);
        match record.and_then(|record| Ok(state_dir::state(&record)?)) {
            Ok(record) => {
                answers += 1;
                if learned.send(record).await.is_err() || answers == MAX_SOURCES {
                    return;
                }
            }
            Err(why) => tracing::debug!(
                agent,
                %why,
                "cannot fetch availability history from this agent"
            ),
        }
    }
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
