//! Disconnects the balancer's cameras and viewers whose access was revoked.
//!
//! The balancer does not know the fleet's users, so it asks the agents in turn. Each agent reports
//! a revision number that changes when access is revoked, and the balancer sends its session list
//! only after that number has changed. It never sends a password.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_connections::{AgentClient, Sessions};
use mtxfleet_fanout::OpenUpstream;
use mtxfleet_wire::{BalancerSession, NodeId, SessionCheck, SessionCheckResult};
use tokio::sync::watch;

const CHECK_PATH: &str = "/v1/revocations/check";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of agents that one check for revoked access tries. More than one may be
/// needed, because an agent may be down or run an earlier release.
const MAX_AGENTS_PER_POLL: usize = 4;

/// The maximum size of the session list in one request. The agent accepts 256 KiB, so this leaves
/// room for JSON escapes.
const MAX_REQUEST_BYTES: usize = 40 * 1024;

/// Approximate size of a session in JSON, without its names.
const SESSION_OVERHEAD_BYTES: usize = 100;

/// The name that agents reserve for the fleet's own connections.
const FLEET_USER: &str = "fleet";

type Upstreams = Box<dyn Fn() -> Vec<OpenUpstream> + Send + Sync>;

pub(super) struct RevocationPoller {
    balancer: String,
    sessions: Sessions,
    upstreams: Upstreams,
    agents: AgentClient,
    /// Each agent's revocation counter when it last checked all sessions. The counter changes when
    /// access is revoked, and the sessions are then checked again.
    revisions: HashMap<NodeId, u64>,
}

impl RevocationPoller {
    pub(super) fn new(
        balancer: &str,
        sessions: Sessions,
        upstreams: Upstreams,
        agents: AgentClient,
    ) -> Self {
        Self {
            balancer: balancer.to_owned(),
            sessions,
            upstreams,
            agents,
            revisions: HashMap::new(),
        }
    }

    /// Polls the agents for revoked sessions until the process exits.
    pub(super) async fn run(mut self, nodes: watch::Receiver<Arc<Vec<Node>>>) {
        let mut turn = 0_usize;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            let nodes = Arc::clone(&nodes.borrow());
            self.revisions
                .retain(|id, _| nodes.iter().any(|node| node.id == *id));
            if self.sessions.take_check_request() {
                self.revisions.clear();
            }

            let responding: Vec<&Node> = nodes.iter().filter(|node| node.is_responding).collect();
            let candidates = if responding.is_empty() {
                nodes.iter().collect()
            } else {
                responding
            };
            for _ in 0..candidates.len().min(MAX_AGENTS_PER_POLL) {
                turn = turn.wrapping_add(1);
                let node = candidates[turn % candidates.len()];
                match self.poll(node).await {
                    Ok(()) => break,
                    Err(error) => {
                        tracing::debug!(node = %node.id, %error, "cannot ask for revoked sessions")
                    }
                }
            }
        }
    }

    async fn poll(&mut self, node: &Node) -> io::Result<()> {
        let SessionCheckResult { revision, .. } = self
            .agents
            .get(node, CHECK_PATH, &(), REQUEST_TIMEOUT)
            .await?;
        if revision == self.revisions.get(&node.id).copied().unwrap_or_default() {
            return Ok(());
        }

        let mut remaining = self.sessions.list();
        // An upstream outlives its viewers, and would give a deleted camera's frames to the next one.
        remaining.extend((self.upstreams)().into_iter().map(|upstream| {
            let session = BalancerSession {
                user: FLEET_USER.to_owned(),
                address: String::new(),
                publishes: false,
                stream: upstream.stream.to_string(),
                age_ms: upstream.age.as_millis() as u64,
            };
            (session, upstream.close)
        }));
        if remaining.is_empty() {
            // The agent records every check as a confirmation, which commands wait for.
            self.check(node, &[]).await?;
        }

        while !remaining.is_empty() {
            let mut bytes = 0;
            let fitting = remaining.iter().take_while(|(session, _)| {
                bytes += SESSION_OVERHEAD_BYTES + session.user.len() + session.stream.len();
                bytes <= MAX_REQUEST_BYTES
            });
            let count = fitting.count().max(1);
            let (sessions, tokens): (Vec<_>, Vec<_>) = remaining.drain(..count).unzip();
            for index in self.check(node, &sessions).await? {
                if let Some((session, token)) = sessions.get(index).zip(tokens.get(index)) {
                    tracing::info!(
                        user = session.user,
                        stream = session.stream,
                        "disconnecting a client whose access was revoked"
                    );
                    token.cancel();
                }
            }
        }

        self.revisions.insert(node.id.clone(), revision);
        Ok(())
    }

    /// Returns the indices of the revoked sessions.
    async fn check(&self, node: &Node, sessions: &[BalancerSession]) -> io::Result<Vec<usize>> {
        let body = SessionCheck {
            balancer: self.balancer.clone(),
            sessions: sessions.to_vec(),
        };
        if let Ok(SessionCheckResult { revoked, .. }) = self
            .agents
            .post(node, CHECK_PATH, &body, REQUEST_TIMEOUT)
            .await
        {
            return Ok(revoked);
        }

        // Revocation must work even without a valid worker token. Without one, each session is
        // checked with its own unauthenticated request.
        let mut revoked = Vec::new();
        for (index, session) in sessions.iter().enumerate() {
            let result: SessionCheckResult = self
                .agents
                .get(node, CHECK_PATH, session, REQUEST_TIMEOUT)
                .await?;
            revoked.extend(result.revoked.first().map(|_| index));
        }
        Ok(revoked)
    }
}
