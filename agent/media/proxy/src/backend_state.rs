//! Polls each agent's agent-check port for the backend state of its node. The proxy uses the same
//! protocol as HAProxy, so a draining node can tell when this balancer has stopped sending it new
//! clients.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::haproxy::HAS_WEIGHTS;
use mtxfleet_ingest::Publishing;
use mtxfleet_wire::{BalancerState, NodeId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum length of an agent-check response that is read. A normal response is about ten bytes
/// long.
const MAX_RESPONSE_BYTES: u64 = 64;

/// A full node ranks last, but still gets a client that no other node accepts.
const FULL_WEIGHT: f64 = 1e-9;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BackendState {
    /// Whether the node accepts new connections.
    pub is_open: bool,
    /// The node's relative share of new connections. Always greater than 0.
    pub weight: f64,
}

impl BackendState {
    /// Parses an agent-check response. Returns `None` if it contains no state keyword.
    fn parse(answer: &str) -> Option<Self> {
        let mut words = answer.split_ascii_whitespace();
        let is_open = words.clone().find_map(|word| match word {
            "up" | "ready" => Some(true),
            "drain" | "maint" | "down" | "fail" | "stopped" => Some(false),
            _ => None,
        })?;
        let share = words.find_map(|word| word.strip_suffix('%')?.parse().ok());
        Some(Self {
            is_open,
            weight: share.unwrap_or(100.0_f64).max(FULL_WEIGHT),
        })
    }
}

/// Polls all agents concurrently. Agents that do not respond are omitted, so their previous state
/// stays in effect.
pub(super) async fn poll_all(
    balancer: &str,
    own_state: Option<BalancerState>,
    publishing: Option<Arc<Publishing>>,
    agents: impl Iterator<Item = (NodeId, SocketAddr)>,
) -> HashMap<NodeId, BackendState> {
    let state_line = own_state.map(BalancerState::to_line).unwrap_or_default();
    let asking = agents.map(|(node, agent)| {
        let greeting = format!("{balancer}/rtsp/{node}\n{HAS_WEIGHTS}\n{state_line}");
        let publishing = publishing.clone();
        async move {
            let cameras = || publishing.map(|it| it.status().cameras).unwrap_or_default();
            let state = timeout(TIMEOUT, poll_one(agent, &greeting, cameras)).await;
            Some((node, state.ok()?.ok()??))
        }
    });
    asking
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn poll_one(
    agent: SocketAddr,
    greeting: &str,
    cameras: impl FnOnce() -> Vec<String>,
) -> io::Result<Option<BackendState>> {
    let mut stream = TcpStream::connect(agent).await?;
    stream.write_all(greeting.as_bytes()).await?;
    let mut answer = String::new();
    (&mut stream)
        .take(MAX_RESPONSE_BYTES)
        .read_to_string(&mut answer)
        .await?;

    // A draining node must not disconnect the cameras that this balancer moves, and a full node
    // chooses among them. An agent before 0.2.0 has already closed the connection.
    if ["drain", "up 0%"].contains(&answer.trim()) {
        let lines: String = cameras()
            .iter()
            .map(|camera| format!("{camera}\n"))
            .collect();
        _ = stream.write_all(lines.as_bytes()).await;
    }
    Ok(BackendState::parse(&answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed_like_haproxy() {
        let word = |is_open, weight| Some(BackendState { is_open, weight });
        for (answer, understood) in [
            ("ready up 75%\n", word(true, 75.0)),
            ("up 0%\n", word(true, FULL_WEIGHT)),
            ("drain\n", word(false, 100.0)),
            ("", None),
        ] {
            assert_eq!(BackendState::parse(answer), understood, "{answer:?}");
        }
    }
}
