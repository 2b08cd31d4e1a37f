//! What other agents saw of cameras before this one started: the oldest are asked for their records, once.
//!
//! An agent that was launched in the afternoon would else take each camera that leaves in the evening for one that died.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::health::availability::Record;
use mtxfleet_state::availability_file::ADDRESS;
use mtxfleet_state::state_dir;
use mtxfleet_wire::{Liveness, with_causes};
use tokio::sync::{mpsc, watch};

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
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    learned: mpsc::Sender<Record>,
) {
    if snapshots.wait_for(|seen| !oldest_first(seen).is_empty()).await.is_err() {
        return;
    }
    tokio::time::sleep(HEARD_ALL).await;
    let agents = oldest_first(&snapshots.borrow());
    let mut answers = 0;
    for agent in agents {
        let record = match ask(&client, &agent).await {
            Ok(record) => record,
            Err(why) => {
                tracing::debug!(agent, why, "it says nothing of the cameras before this agent's start");
                continue;
            }
        };
        answers += 1;
        if learned.send(record).await.is_err() || answers == ENOUGH {
            return;
        }
    }
}

/// Where the other agents are that live.
fn oldest_first(seen: &Snapshot) -> Vec<String> {
    let others = seen.fleet.members.iter().filter(|member| member.node != seen.fleet.seen_by);
    let alive = others.filter(|member| member.liveness == Liveness::Alive);
    let mut agents: Vec<_> = alive.filter_map(|member| member.facts.as_ref()).collect();
    agents.sort_by_key(|facts| facts.started);
    agents.into_iter().map(mtxfleet_wire::NodeFacts::agent_url).collect()
}

/// What the status page shows of the last day, as the oldest of the others has it.
pub async fn last_day(client: reqwest::Client, mut snapshots: watch::Receiver<Arc<Snapshot>>, days: Days) {
    if snapshots.wait_for(|seen| !oldest_first(seen).is_empty()).await.is_err() {
        return;
    }
    tokio::time::sleep(HEARD_ALL).await;
    let agents = oldest_first(&snapshots.borrow());
    for agent in agents.iter().take(ENOUGH) {
        if let Ok(page) = read(&client, agent, "/page.json").await {
            return days.learn(&page);
        }
    }
}

async fn ask(client: &reqwest::Client, agent: &str) -> Result<Record, String> {
    let record = read(client, agent, ADDRESS).await?;
    state_dir::state(&record).map_err(|error| error.to_string())
}

async fn read(client: &reqwest::Client, agent: &str, path: &str) -> Result<Vec<u8>, String> {
    let told = |error: reqwest::Error| with_causes(&error);
    let answer = client.get(format!("{}{path}", agent.trim_end_matches('/'))).timeout(WITHIN).send().await;
    let mut answer = answer.and_then(reqwest::Response::error_for_status).map_err(told)?;
    let mut body = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(told)? {
        if body.len() + piece.len() > LONGEST {
            return Err(format!("more than {LONGEST} bytes"));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}
