//! Replaces a client's password with a ticket before a request goes to a node. A ticket is a
//! credential that MediaMTX can verify without the slow Argon2 hash.
//!
//! The node's agent verifies the password once, caches the result and returns the ticket. MediaMTX
//! still decides whether the path, action and address are allowed.
//!
//! The client's own credentials are sent whenever there is no ticket. That happens if the balancer
//! has no worker token, or if the agent is down, runs an earlier release or does not know the user.

mod grants;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_wire::{BasicCredentials, NodeId, TicketView};
use rtsp_types::{Request, headers};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout};

use crate::node::{Encryption, Node};
use crate::{AgentClient, parse_basic_auth};
pub use grants::{Authorized, SessionGrant};

/// How long the balancer caches a ticket (a substitute credential). The time can be short, because
/// it only lets simultaneous connections share one request.
///
/// The agent has the long-lived cache.
const CACHE_TTL: Duration = Duration::from_secs(2);
const MAX_CACHED: usize = 1024;

/// The timeout for requesting a ticket (a substitute credential) from an agent. It includes the
/// wait for one of the `MAX_CONCURRENT_REQUESTS` slots.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of concurrent requests to exchange a password for a ticket.
///
/// Without this limit, a flood of wrong passwords could use up all connections to the agents' HTTP
/// API.
const MAX_CONCURRENT_REQUESTS: usize = 16;

type Lookup = Arc<OnceCell<Option<TicketView>>>;

#[derive(Debug)]
pub struct Tickets {
    pub agents: AgentClient,
    requests: Semaphore,
    grants: grants::Grants,
    recent: Mutex<HashMap<(NodeId, BasicCredentials), (Instant, Lookup)>>,
}

impl Default for Tickets {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Tickets {
    pub fn new(worker_token_file: Option<PathBuf>) -> Self {
        let requests = Semaphore::new(MAX_CONCURRENT_REQUESTS);
        Self {
            agents: AgentClient::new(worker_token_file),
            requests,
            recent: Mutex::default(),
            grants: grants::Grants::default(),
        }
    }

    /// Returns the user name and password to send to `node` for a client that presented `login`.
    pub async fn credentials(&self, node: &Node, login: (String, String)) -> (String, String) {
        let own = BasicCredentials {
            user: login.0,
            password: login.1,
        };

        let BasicCredentials { user, password } = self.ask(node, &own).await.ticket.unwrap_or(own);
        (user, password)
    }

    /// Returns what the node's agent offers in place of `own`. An agent that cannot be asked offers
    /// nothing.
    async fn ask(&self, node: &Node, own: &BasicCredentials) -> TicketView {
        // If the node's RTSP connection is encrypted, do not send the password to its agent
        // unencrypted.
        let agent_is_plain = node
            .agent
            .as_ref()
            .is_none_or(|(_, encryption)| *encryption == Encryption::Plain);
        if !node.is_responding
            || !self.agents.has_token()
            || agent_is_plain && node.encryption != Encryption::Plain
        {
            return TicketView::default();
        }

        self.lookup(node, own)
            .get_or_init(|| self.request(node, own))
            .await
            .clone()
            .unwrap_or_default()
    }

    /// Returns a copy of the request in which a ticket (a substitute credential) replaces the
    /// client's password. Returns `None` if the request must be sent unchanged.
    pub async fn apply(&self, node: &Node, request: &Request<Vec<u8>>) -> Option<Request<Vec<u8>>> {
        let own = parse_basic_auth(request.header(&headers::AUTHORIZATION)?.as_str())?;
        let (user, password) =
            Some(self.credentials(node, own.clone()).await).filter(|sent| *sent != own)?;
        Some(with_login(request, &BasicCredentials { user, password }))
    }

    fn lookup(&self, node: &Node, own: &BasicCredentials) -> Lookup {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|_, (began, _)| began.elapsed() < CACHE_TTL);
        if recent.len() >= MAX_CACHED {
            return Lookup::default();
        }

        Arc::clone(
            &recent
                .entry((node.id.clone(), own.clone()))
                .or_insert_with(|| (Instant::now(), Lookup::default()))
                .1,
        )
    }

    async fn request(&self, node: &Node, own: &BasicCredentials) -> Option<TicketView> {
        let request = async {
            let _permit = self.requests.acquire().await.ok()?;
            let view = self
                .agents
                .post::<TicketView>(node, "/v1/tickets", own, REQUEST_TIMEOUT)
                .await;
            view.inspect_err(
                |error| tracing::debug!(node = %node.id, %error, "cannot get a ticket"),
            )
            .ok()
        };

        timeout(REQUEST_TIMEOUT, request).await.ok()?
    }
}

fn basic_header(BasicCredentials { user, password }: &BasicCredentials) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

fn with_login(request: &Request<Vec<u8>>, login: &BasicCredentials) -> Request<Vec<u8>> {
    let mut request = request.clone();
    request.insert_header(headers::AUTHORIZATION, basic_header(login));
    request
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use mtxfleet_wire::Role;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns a node whose agent gives the same response to every request, and the number of
    /// requests.
    async fn node(status: u16, body: &'static str) -> (Node, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let requests = Arc::<AtomicUsize>::default();
        let address = listener.local_addr().unwrap();
        let counter = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.ends_with(b"}") && socket.read_buf(&mut request).await.unwrap() > 0 {
                }
                counter.fetch_add(1, Relaxed);
                _ = socket
                    .write_all(format!("HTTP/1.0 {status} \r\n\r\n{body}").as_bytes())
                    .await;
            }
        });

        let node = Node {
            id: NodeId::new(format!("dist-{status}")).unwrap(),
            role: Role::Distribution,
            rtsp: address,
            encryption: Encryption::Plain,
            is_open: true,
            is_alive: true,
            is_responding: true,
            leaving: [].into(),
            weight: 100.0,
            agent: Some((address, Encryption::Plain)),
            rtmp: None,
        };

        (node, requests)
    }

    #[tokio::test]
    async fn concurrent_connections_share_a_ticket_and_other_nodes_get_the_password() {
        let token = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&token, "worker-token\n").unwrap();
        let tickets = Tickets::new(Some(token.path().to_owned()));
        let own = ("anna".to_owned(), "s3cret".to_owned());
        let (current, requests) =
            node(200, r#"{"ticket":{"user":"anna.ticket-1","password":"t"}}"#).await;
        let (first, second) = tokio::join!(
            tickets.credentials(&current, own.clone()),
            tickets.credentials(&current, own.clone())
        );
        assert_eq!(
            (&*first.0, &*second.1, requests.load(Relaxed)),
            ("anna.ticket-1", "t", 1)
        );

        let (earlier_release, _) = node(404, "{}").await;
        assert_eq!(
            tickets.credentials(&earlier_release, own.clone()).await,
            own
        );

        let tls_only = Node {
            encryption: Encryption::AnyCertificate,
            ..current
        };
        assert_eq!(tickets.credentials(&tls_only, own.clone()).await, own);
    }

    #[tokio::test]
    async fn grants_are_renewed_past_older_nodes_until_the_session_ends() {
        let token = tempfile::NamedTempFile::new().unwrap();
        let tickets = Tickets::new(Some(token.path().to_owned()));
        let (older, _) = node(404, "{}").await;
        let (current, requests) = node(
            200,
            r#"{"grants":true,"refused":false,"grant":{"user":"","password":"new"}}"#,
        )
        .await;
        let grant = tickets.keep(mtxfleet_wire::GrantRequest::default());

        assert_eq!(tickets.renew(&older, &grant).await, None);
        tickets.renew_all(vec![older, current.clone()]).await;
        assert_eq!(grant.renewal().password, "new");

        drop(grant);
        let before = requests.load(Relaxed);
        tickets.renew_all(vec![current]).await;
        assert_eq!(requests.load(Relaxed), before);
    }
}
