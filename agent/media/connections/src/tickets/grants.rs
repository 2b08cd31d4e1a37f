//! Obtains and renews session grants for clients of external authentication.
//!
//! A grant replaces the client's password or token whenever the balancer connects to a node for it.
//! The client can therefore be moved after its token has expired, or while the authentication
//! server is down.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use mtxfleet_wire::GRANT_PARAMETER;
use mtxfleet_wire::{
    BasicCredentials, GRANT_PREFIX, GrantRequest, GrantView, REFUSED_PARAMETER, StreamName,
};
use rtsp_types::{Method, Request, headers};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::{MAX_CONCURRENT_REQUESTS, REQUEST_TIMEOUT, Tickets, basic_header, with_login};
use crate::node::Node;
use crate::parse_basic_auth;

const PATH: &str = "/v1/grants";

/// The timeout for a client's first grant. The agent waits up to 8 s for the authentication server.
const AUTH_TIMEOUT: Duration = Duration::from_secs(9);

/// How long a client without credentials waits to learn whether the node issues grants. Most such
/// clients need none.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_millis(300);

/// How often all grants are renewed. An agent renews a grant for 15 minutes.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(120);

/// A client's grant. It is renewed until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct SessionGrant(Arc<Mutex<GrantRequest>>);

impl SessionGrant {
    /// Returns the request that renews this grant. Its password is the grant itself.
    pub fn renewal(&self) -> GrantRequest {
        lock(&self.0).clone()
    }
}

/// How to present a new client to a node.
#[derive(Debug, Default)]
pub struct Authorized {
    /// The request to send in place of the client's own, if they differ.
    pub request: Option<Request<Vec<u8>>>,
    pub grant: Option<SessionGrant>,
}

#[derive(Debug)]
pub(super) struct Grants {
    open: Mutex<Vec<Weak<Mutex<GrantRequest>>>>,
    /// Limits requests for first grants separately, so that a slow authentication server cannot
    /// delay a move.
    requests: Semaphore,
}

impl Default for Grants {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
            requests: Semaphore::new(2 * MAX_CONCURRENT_REQUESTS),
        }
    }
}

impl Tickets {
    /// Prepares a new client's DESCRIBE or ANNOUNCE for `node`. `address` is the client's address,
    /// if the balancer forwards client addresses.
    pub async fn authorize(
        &self,
        node: &Node,
        request: &Request<Vec<u8>>,
        address: Option<SocketAddr>,
    ) -> Authorized {
        let Some(client) = describe_client(request, address) else {
            return Authorized {
                request: self.apply(node, request).await,
                grant: None,
            };
        };

        let own = BasicCredentials {
            user: client.user.clone(),
            password: client.password.clone(),
        };
        let is_anonymous = own == BasicCredentials::default() && client.query.is_empty();
        let limit = if is_anonymous {
            ANONYMOUS_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        let offer = timeout(limit, self.ask(node, &own))
            .await
            .unwrap_or_default();
        if !offer.grants {
            return Authorized {
                request: offer.ticket.map(|ticket| with_login(request, &ticket)),
                grant: None,
            };
        }

        let view = self
            .request_grant(node, &client, &self.grants.requests, AUTH_TIMEOUT)
            .await
            .unwrap_or_default();
        match view.grant {
            Some(login) => Authorized {
                request: Some(with_login(request, &login)),
                grant: Some(self.keep(GrantRequest {
                    password: login.password,
                    query: String::new(),
                    ..client
                })),
            },
            None => Authorized {
                request: view.refused.then(|| mark_refused(request)),
                grant: None,
            },
        }
    }

    /// Authenticates an RTMP publisher. Returns the query parameter that gives the result to
    /// `node`, or `None` if the node must authenticate the publisher itself.
    pub async fn authorize_rtmp(
        &self,
        node: &Node,
        client: GrantRequest,
    ) -> Option<(String, Option<SessionGrant>)> {
        StreamName::new(client.stream.as_str()).ok()?;
        if client.password.starts_with(GRANT_PREFIX)
            || !self
                .ask(node, &BasicCredentials::default())
                .await
                .rtmp_grants
        {
            return None;
        }

        let view = self
            .request_grant(node, &client, &self.grants.requests, AUTH_TIMEOUT)
            .await?;
        let Some(BasicCredentials { password, .. }) = view.grant else {
            return view.refused.then(|| (REFUSED_PARAMETER.to_owned(), None));
        };
        Some((
            format!("{GRANT_PARAMETER}={password}"),
            Some(self.keep(GrantRequest {
                password,
                query: String::new(),
                ..client
            })),
        ))
    }

    /// Returns the query parameter with which `node` accepts an RTMP publisher that moves there.
    pub async fn renew_rtmp(&self, node: &Node, grant: &SessionGrant) -> Option<String> {
        if !self
            .ask(node, &BasicCredentials::default())
            .await
            .rtmp_grants
        {
            return None;
        }
        Some(format!(
            "{GRANT_PARAMETER}={}",
            self.renew(node, grant).await?.password
        ))
    }

    /// Prepares the request of a client that moves to `node`. Returns `None` if it must be sent
    /// unchanged.
    pub async fn reauthorize(
        &self,
        node: &Node,
        request: &Request<Vec<u8>>,
        grant: Option<&SessionGrant>,
    ) -> Option<Request<Vec<u8>>> {
        if let Some(grant) = grant
            && let Some(login) = self.renew(node, grant).await
        {
            return Some(with_login(request, &login));
        }

        self.apply(node, request).await
    }

    /// Starts to renew the grant in `renewal` regularly.
    pub fn keep(&self, renewal: GrantRequest) -> SessionGrant {
        let grant = Arc::new(Mutex::new(renewal));
        let mut open = lock(&self.grants.open);
        open.retain(|grant| grant.strong_count() > 0);
        open.push(Arc::downgrade(&grant));
        SessionGrant(grant)
    }

    /// Returns credentials that `node` accepts now, or `None` if it needs the client's own.
    pub async fn renew(&self, node: &Node, grant: &SessionGrant) -> Option<BasicCredentials> {
        if !self.ask(node, &BasicCredentials::default()).await.grants {
            return None;
        }

        let login = self
            .request_grant(node, &grant.renewal(), &self.requests, REQUEST_TIMEOUT)
            .await?
            .grant?;
        lock(&grant.0).password.clone_from(&login.password);
        Some(login)
    }

    /// Renews the grants of all connected clients until the process exits.
    pub async fn renew_forever(self: Arc<Self>, nodes: watch::Receiver<Arc<Vec<Node>>>) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let nodes = nodes.borrow().to_vec();
            self.renew_all(nodes).await;
        }
    }

    pub(super) async fn renew_all(&self, mut nodes: Vec<Node>) {
        let open = lock(&self.grants.open).clone();
        for grant in open {
            let Some(grant) = grant.upgrade().map(SessionGrant) else {
                continue;
            };

            // A node that fails goes to the end of the list, so that it does not delay every grant.
            for _ in 0..nodes.len() {
                if self.renew(&nodes[0], &grant).await.is_some() {
                    break;
                }
                nodes.rotate_left(1);
            }
        }
    }

    async fn request_grant(
        &self,
        node: &Node,
        client: &GrantRequest,
        slots: &Semaphore,
        limit: Duration,
    ) -> Option<GrantView> {
        let _slot = timeout(REQUEST_TIMEOUT, slots.acquire()).await.ok()?.ok()?;
        let view = self.agents.post(node, PATH, client, limit).await;
        view.inspect_err(
            |error| tracing::info!(node = %node.id, %error, "cannot get a session grant"),
        )
        .ok()
    }
}

/// Returns `None` for a request that MediaMTX might read differently. The node then authenticates
/// the request itself.
fn describe_client(
    request: &Request<Vec<u8>>,
    address: Option<SocketAddr>,
) -> Option<GrantRequest> {
    let url = request.request_uri()?;
    let stream = StreamName::new(url.path().strip_prefix('/')?).ok()?;
    if url.path().contains('%') || url.as_str().ends_with('/') || url.fragment().is_some() {
        return None;
    }

    let mut login = BasicCredentials::default();
    if let Some(header) = request.header(&headers::AUTHORIZATION) {
        (login.user, login.password) = parse_basic_auth(header.as_str())?;
        // A client must not be able to renew a grant with the balancer's worker token.
        if header.as_str() != basic_header(&login)
            || login.password.contains(':')
            || login.password.starts_with(GRANT_PREFIX)
        {
            return None;
        }
    }

    Some(GrantRequest {
        user: login.user,
        password: login.password,
        publishes: request.method() == Method::Announce,
        is_rtmp: false,
        stream: stream.to_string(),
        query: url.query().unwrap_or_default().to_owned(),
        address: address
            .map(|address| address.ip().to_string())
            .unwrap_or_default(),
        user_agent: request
            .header(&headers::USER_AGENT)
            .map(ToString::to_string)
            .unwrap_or_default(),
    })
}

/// A refused request still goes to the node, so that the client gets MediaMTX's own challenge or
/// delay.
fn mark_refused(request: &Request<Vec<u8>>) -> Request<Vec<u8>> {
    let mut marked = request.clone();
    marked.set_request_uri(request.request_uri().cloned().map(|mut url| {
        url.query_pairs_mut().append_key_only(REFUSED_PARAMETER);
        url
    }));
    marked
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
