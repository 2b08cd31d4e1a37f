//! Finds out whether any node has a stream, before a viewer is sent to a distribution node.
//!
//! That node's MediaMTX would hold the viewer for 10 s, whatever its source answers. Gossip is a
//! second late, so the ingestion nodes are asked directly.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use mtxfleet_wire::{NodeId, PRESENCE_PATH, Presence, Role};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::AgentClient;
use crate::node::Node;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_WAIT: Duration = Duration::from_secs(4);

/// Limits the requests that unauthenticated clients can cause at the agents.
static LOOKUPS: Semaphore = Semaphore::const_new(8);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    At(NodeId),
    Nowhere,
    /// The viewer should wait at a distribution node.
    Unknown,
}

/// Waits for as long as a node expects the stream.
pub async fn locate(agents: &AgentClient, nodes: &[Node], stream: &str) -> Location {
    let query = [("stream", stream)];
    let search = async {
        loop {
            let Ok(permit) = timeout(QUEUE_TIMEOUT, LOOKUPS.acquire()).await else {
                return Location::Unknown;
            };
            let mut answers = FuturesUnordered::new();
            for node in nodes {
                if node.role == Role::Ingestion && (node.is_alive || node.is_responding) {
                    let answer = agents.get(node, PRESENCE_PATH, &query, REQUEST_TIMEOUT);
                    answers.push(async move { (node, answer.await.unwrap_or(Presence::Possible)) });
                }
            }

            let mut greatest = None;
            while let Some((node, answer)) = answers.next().await {
                match answer {
                    Presence::Here => return Location::At(node.id.clone()),
                    Presence::Possible => return Location::Unknown,
                    _ => greatest = greatest.max(Some(answer)),
                }
            }
            drop(permit);
            match greatest {
                Some(Presence::Absent) => return Location::Nowhere,
                Some(Presence::Coming) => sleep(POLL_INTERVAL).await,
                _ => return Location::Unknown,
            }
        }
    };
    timeout(MAX_WAIT, search).await.unwrap_or(Location::Unknown)
}
