//! Lists the authenticated cameras and viewers that the balancer serves itself, so that it can
//! disconnect one whose access is revoked, or all of them in a drain. A connection that is only
//! passed to a node is not listed, because that node disconnects it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mtxfleet_wire::BalancerSession;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The list of authenticated cameras and viewers. It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Sessions(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    next_id: u64,
    needs_check: bool,
    open: BTreeMap<u64, (SessionInfo, CancellationToken)>,
}

/// The user, address, action and stream that a node checked when it accepted a client. They are
/// needed to check later whether that access was revoked.
#[derive(Debug, Clone)]
pub struct SessionInfo {
    /// The user name that was sent to the node. It may be the user name of a ticket, which the
    /// balancer sends in place of the client's password. Empty for an anonymous client.
    pub user: String,
    /// The client's address, if the balancer passes client addresses on to the nodes.
    pub address: Option<SocketAddr>,
    /// The client's address, whether or not the nodes see it.
    pub client: SocketAddr,
    pub query: String,
    pub is_rtmp: bool,
    pub publishes: bool,
    pub stream: String,
    pub authenticated: Instant,
}

/// Keeps a session listed until it is dropped.
#[derive(Debug)]
pub struct Registration {
    sessions: Sessions,
    id: u64,
    /// Cancelled when the session must be disconnected, and when it has ended.
    pub revoked: CancellationToken,
}

impl Sessions {
    pub fn register(&self, info: SessionInfo) -> Registration {
        let mut registry = self.lock();
        let revoked = CancellationToken::new();
        let id = registry.next_id;
        registry.next_id += 1;
        registry.open.insert(id, (info, revoked.clone()));
        Registration {
            sessions: self.clone(),
            id,
            revoked,
        }
    }

    /// Notes that sessions have come from another machine, which may have missed a revocation.
    pub fn request_check(&self) {
        self.lock().needs_check = true;
    }

    pub fn take_check_request(&self) -> bool {
        std::mem::take(&mut self.lock().needs_check)
    }

    pub fn is_empty(&self) -> bool {
        self.lock().open.is_empty()
    }

    /// Returns each open session with the token that disconnects it.
    pub fn list(&self) -> Vec<(BalancerSession, CancellationToken)> {
        let describe = |(info, revoked): &(SessionInfo, CancellationToken)| {
            let session = BalancerSession {
                user: info.user.clone(),
                address: info
                    .address
                    .map(|address| address.ip().to_canonical().to_string())
                    .unwrap_or_default(),
                publishes: info.publishes,
                stream: info.stream.clone(),
                age_ms: info.authenticated.elapsed().as_millis() as u64,
            };
            (session, revoked.clone())
        };

        self.lock()
            .open
            .values()
            .filter(|(_, revoked)| !revoked.is_cancelled())
            .map(describe)
            .collect()
    }

    /// Returns the open sessions, each with the token that disconnects it.
    pub fn details(&self) -> Vec<(SessionInfo, CancellationToken)> {
        self.lock()
            .open
            .values()
            .filter(|(_, revoked)| !revoked.is_cancelled())
            .cloned()
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.sessions.lock().open.remove(&self.id);
        self.revoked.cancel();
    }
}
