//! What other agents saw of cameras before this one started: the oldest are asked for their records, once.
//!
//! An agent that was launched in the afternoon would else take each camera that leaves in the evening for one that died.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::health::availability::Record;
use mtxfleet_state_dir::availability_file::ADDRESS;
use mtxfleet_state_dir::state_dir;
use mtxfleet_wire::Liveness;
use tokio::sync::{mpsc, watch};

use super::recordings::fetch;
use super::{Days, Snapshot};

/// Whoever hears one other node hears the rest within moments.
const HEARD_ALL: Duration = Duration::from_secs(3);
/// One of them may have been cut off when it started itself.
const ENOUGH: usize = 3;
const WITHIN: Duration = Duration::from_secs(10);
/// Some times what 4,000 streams take.
const LONGEST: usize = 32 << 20;

/// Waits for others to be heard, however long that takes.
pub async fn from_others(
    client: reqwest::Client,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    learned: mpsc::Sender<Record>,
) {
    let mut answers = 0;
    for agent in others(snapshots).await {
        let record = read(&client, &agent, ADDRESS).await;
        match record.and_then(|record| state_dir::state(&record).map_err(|error| error.to_string())) {
            Ok(record) => {
                answers += 1;
                if learned.send(record).await.is_err() || answers == ENOUGH {
                    return;
                }
            }
            Err(why) => tracing::debug!(agent, why, "it says nothing of the cameras before this agent's start"),
        }
    }
}

/// What the status page shows of the last day, as the oldest of the others has it.
pub async fn last_day(client: reqwest::Client, snapshots: watch::Receiver<Arc<Snapshot>>, days: Days) {
    for agent in others(snapshots).await.iter().take(ENOUGH) {
        if let Ok(page) = read(&client, agent, "/page.json").await {
            return days.learn(&page);
        }
    }
}

/// Once all have been heard; none where the agent ends before.
async fn others(mut snapshots: watch::Receiver<Arc<Snapshot>>) -> Vec<String> {
    if snapshots.wait_for(|seen| !oldest_first(seen).is_empty()).await.is_ok() {
        tokio::time::sleep(HEARD_ALL).await;
    }
    oldest_first(&snapshots.borrow())
}

/// Where the other agents are that live.
fn oldest_first(seen: &Snapshot) -> Vec<String> {
    let others = seen.fleet.members.iter().filter(|member| member.node != seen.fleet.seen_by);
    let alive = others.filter(|member| member.liveness == Liveness::Alive);
    let mut agents: Vec<_> = alive.filter_map(|member| member.facts.as_ref()).collect();
    agents.sort_by_key(|facts| facts.started);
    agents.into_iter().map(mtxfleet_wire::NodeFacts::agent_url).collect()
}

async fn read(client: &reqwest::Client, agent: &str, path: &str) -> Result<Vec<u8>, String> {
    fetch(client.get(format!("{agent}{path}")).timeout(WITHIN), LONGEST).await
}
