//! Chooses the credentials and the node with which a shared stream is read. The proxy reuses the
//! credentials of one of the stream's viewers, each of which a node has already accepted. A session
//! grant replaces them if the viewer has one. If a node rejects them, the proxy tries another
//! viewer's. If rejections continue, the affected viewers are disconnected and must authenticate
//! again.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use mtxfleet_connections::{Registration, SessionGrant, node};
use mtxfleet_reader::{Connector, Credentials, LegCredentials, NodeConnection, Owner};
use mtxfleet_wire::{BasicCredentials, GRANT_PARAMETER, StreamName};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::owners::Owners;

/// If a stream reconnects to the fleet within this time of its previous connection, that is treated
/// as a retry after a failure.
const RETRY_WINDOW: Duration = Duration::from_secs(15);

/// How long nodes must keep rejecting the credentials with which a stream is read before its
/// viewers are disconnected.
///
/// This lets viewers survive a short outage of the authentication server.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The credentials, query string and address with which a viewer was authorized.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Access {
    /// The user name and password.
    pub login: Option<(String, String)>,
    pub query: String,
    pub client: SocketAddr,
    /// Replaces the login and the query, if external authentication admitted the viewer.
    #[serde(skip)]
    pub grant: Option<SessionGrant>,
}

impl Access {
    /// Returns an ID that is equal for viewers with the same credentials and query.
    fn id(&self) -> u64 {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        HASHER.hash_one((&self.login, &self.query))
    }

    fn leg_credentials(&self) -> LegCredentials {
        let login = self
            .login
            .clone()
            .map(|(user, password)| Credentials { user, password });
        // With one of these parameters, a drain would overlook the connection that all viewers share.
        let query = self
            .query
            .split('&')
            .filter(|pair| !pair.starts_with("pull=") && !pair.starts_with("warm="));
        LegCredentials {
            id: self.id(),
            login,
            query: Vec::from_iter(query).join("&"),
        }
    }
}

/// Omits the credentials and the query string, to keep them out of logs.
impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access")
            .field("client", &self.client)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Viewer {
    id: u64,
    access: Access,
    /// A cached hash of the viewer's credentials and query ([`Access::id`]), which is equal for
    /// viewers that use the same ones.
    access_id: u64,
    was_refused: bool,
    expired: CancellationToken,
}

#[derive(Debug, Default)]
struct Stream {
    /// The stream's viewers. The last one's credentials are used when the balancer next connects to
    /// a node for this stream.
    viewers: Vec<Viewer>,
    /// The node to which the balancer last connected for this stream, and when.
    last: Option<(SocketAddr, Instant)>,
    /// When nodes first and most recently rejected the credentials for this stream, in the current
    /// series of rejections.
    refused: Option<(Instant, Instant)>,
}

/// The viewers of each shared stream.
#[derive(Debug)]
pub(super) struct Viewers {
    pub owners: Arc<Owners>,
    streams: Mutex<HashMap<StreamName, Stream>>,
}

/// Keeps a viewer registered until this guard is dropped.
#[derive(Debug)]
pub(super) struct ViewerGuard {
    viewers: Arc<Viewers>,
    stream: StreamName,
    id: u64,
    /// Cancelled when the viewer must be disconnected so that it authenticates again.
    pub expired: CancellationToken,
    registration: Option<Registration>,
}

impl ViewerGuard {
    /// Ties the viewer to its entry in the list of authenticated sessions, so that the viewer is
    /// also disconnected when its access is revoked.
    pub(super) fn until_revoked(mut self, registration: Registration) -> Self {
        self.expired = registration.revoked.clone();
        let mut streams = self.viewers.lock();
        let viewers = streams
            .get_mut(&self.stream)
            .into_iter()
            .flat_map(|stream| &mut stream.viewers);
        viewers
            .filter(|viewer| viewer.id == self.id)
            .for_each(|viewer| viewer.expired = self.expired.clone());
        drop(streams);
        self.registration = Some(registration);
        self
    }
}

impl Viewers {
    pub(super) fn new(owners: Arc<Owners>) -> Arc<Self> {
        Arc::new(Self {
            owners,
            streams: Mutex::default(),
        })
    }

    pub(super) fn add(self: &Arc<Self>, stream: &StreamName, access: Access) -> ViewerGuard {
        let expired = CancellationToken::new();
        let mut streams = self.lock();
        let viewers = &mut streams.entry(stream.clone()).or_default().viewers;
        let id = viewers
            .iter()
            .map(|viewer| viewer.id + 1)
            .max()
            .unwrap_or_default();
        viewers.push(Viewer {
            id,
            access_id: access.id(),
            access,
            was_refused: false,
            expired: expired.clone(),
        });

        ViewerGuard {
            viewers: Arc::clone(self),
            stream: stream.clone(),
            id,
            expired,
            registration: None,
        }
    }

    /// Returns the connector with which the balancer reads `stream` from a node, using the
    /// credentials of one of its viewers.
    pub(super) fn connector(self: &Arc<Self>, stream: &StreamName) -> Arc<dyn Connector> {
        Arc::new(Upstream {
            viewers: Arc::clone(self),
            stream: stream.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<StreamName, Stream>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ViewerGuard {
    fn drop(&mut self) {
        let mut streams = self.viewers.lock();
        let Some(stream) = streams.get_mut(&self.stream) else {
            return;
        };
        stream.viewers.retain(|viewer| viewer.id != self.id);
        if stream.viewers.is_empty() {
            streams.remove(&self.stream);
        }
    }
}

#[derive(Debug)]
struct Upstream {
    viewers: Arc<Viewers>,
    stream: StreamName,
}

impl Upstream {
    async fn prepare_leg(
        &self,
        requested: Option<&str>,
        apart: bool,
    ) -> io::Result<NodeConnection> {
        let nodes = &self.viewers.owners.nodes;
        let (node, access) = {
            let mut streams = self.viewers.lock();
            let viewed_stream = streams
                .get_mut(&self.stream)
                .and_then(|stream| Some((stream.viewers.last()?.access.clone(), stream)));
            let (access, stream) =
                viewed_stream.ok_or_else(|| io::Error::other("the stream has no viewers left"))?;
            let node = match requested {
                Some(node) => {
                    stream.last = node.parse().ok().map(|node| (node, Instant::now()));
                    node.to_owned()
                }
                None => self.choose(stream, apart)?.to_string(),
            };

            (node, access)
        };

        // When a drain names the node to move to, it gives the address that the node advertises,
        // which may be a host name.
        let address = match node.parse() {
            Ok(address) => address,
            Err(_) => tokio::net::lookup_host(&node)
                .await?
                .next()
                .ok_or(io::ErrorKind::NotFound)?,
        };
        let mut leg_credentials = access.leg_credentials();
        if let Some(BasicCredentials { user, password }) =
            nodes.renew_at(address, access.grant.as_ref()).await
        {
            leg_credentials.login = Some(Credentials { user, password });
            leg_credentials.query.clear();
        } else if let Some(login) = access.login {
            let (user, password) = nodes.credentials_at(Some(address), login).await;
            leg_credentials.login = Some(Credentials { user, password });
        }
        if let Some(proof) = nodes.tickets.agents.proof() {
            let query = &mut leg_credentials.query;
            query.extend([if query.is_empty() { "" } else { "&" }, proof]);
        }

        let socket = node::open(
            address,
            &nodes.encryption_of(Some(address))?,
            nodes.proxied_address(access.client),
        )
        .await;
        Ok(NodeConnection {
            socket: socket.inspect_err(|error| nodes.mark_failed(address, error.kind()))?,
            address: node,
            leg_credentials,
        })
    }

    fn choose(&self, stream: &mut Stream, apart: bool) -> io::Result<SocketAddr> {
        let avoided = stream
            .last
            .filter(|(_, at)| apart || at.elapsed() < RETRY_WINDOW)
            .map(|(node, _)| node);
        let order = self.viewers.owners.nodes.ranked(self.stream.as_str());
        let best = order
            .iter()
            .find(|node| node.is_open && Some(node.rtsp) != avoided)
            .or_else(|| order.first());
        let node = best
            .ok_or_else(|| io::Error::other("no distribution node is known"))?
            .rtsp;

        stream.last = Some((node, Instant::now()));
        Ok(node)
    }
}

impl Connector for Upstream {
    fn connect<'a>(
        &'a self,
        node: Option<&'a str>,
        apart: bool,
    ) -> BoxFuture<'a, io::Result<NodeConnection>> {
        self.prepare_leg(node, apart).boxed()
    }

    fn owner(&self) -> BoxFuture<'_, Option<Owner>> {
        Box::pin(async {
            let node = self.viewers.owners.find(&self.stream).await?;
            Some(Owner {
                node: node.id,
                rtsp: node.rtsp.to_string(),
            })
        })
    }

    fn expects_new_owner(&self) -> bool {
        self.viewers
            .owners
            .nodes
            .owners_change
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    fn prefers_owner(&self) -> bool {
        self.viewers.owners.are_preferred
    }

    fn viewer(&self) -> Option<(LegCredentials, IpAddr)> {
        let access = self
            .viewers
            .lock()
            .get(&self.stream)?
            .viewers
            .last()?
            .access
            .clone();
        let mut credentials = access.leg_credentials();
        // The viewer's own credentials stay in place for agents of earlier releases.
        if let Some(grant) = &access.grant {
            credentials.query += &format!("&{GRANT_PARAMETER}={}", grant.renewal().password);
        }

        Some((credentials, access.client.ip()))
    }

    /// Whether no current viewer uses these credentials, and a viewer has others to try. A node
    /// disconnects a reader whose user is revoked, so the balancer should read with a current
    /// viewer's credentials.
    ///
    /// If nodes have refused all of those, for example because their tokens have expired, the
    /// working leg is kept. MediaMTX also lets a viewer stay after its token has expired.
    fn is_outdated(&self, leg_credentials: &LegCredentials) -> bool {
        self.viewers
            .lock()
            .get(&self.stream)
            .is_some_and(|Stream { viewers, .. }| {
                viewers
                    .iter()
                    .all(|viewer| viewer.access_id != leg_credentials.id)
                    && viewers.iter().any(|viewer| !viewer.was_refused)
            })
    }

    fn refused(&self, leg_credentials: &LegCredentials) {
        let mut streams = self.viewers.lock();
        let Some(stream) = streams.get_mut(&self.stream) else {
            return;
        };

        let uses_rejected_credentials = |viewer: &Viewer| viewer.access_id == leg_credentials.id;
        stream
            .viewers
            .iter_mut()
            .for_each(|viewer| viewer.was_refused |= uses_rejected_credentials(viewer));

        // Move the rejected viewers to the front, so that their credentials are tried last.
        stream
            .viewers
            .sort_by_key(|viewer| !uses_rejected_credentials(viewer));

        let since = stream
            .refused
            .filter(|(_, last)| last.elapsed() < RETRY_WINDOW)
            .map_or_else(Instant::now, |(since, _)| since);
        stream.refused = Some((since, Instant::now()));
        if since.elapsed() >= REJECTION_GRACE_PERIOD {
            tracing::warn!(stream = %self.stream, "nodes keep rejecting viewers' credentials, disconnecting those viewers so that \
                 they authenticate again");
            stream
                .viewers
                .iter()
                .filter(|viewer| viewer.was_refused)
                .for_each(|viewer| viewer.expired.cancel());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::Nodes;

    #[tokio::test(start_paused = true)]
    async fn leg_of_a_departed_viewer_is_kept_if_the_remaining_tokens_have_expired() {
        let at: SocketAddr = ([127, 0, 0, 1], 1).into();
        let viewers = Viewers::new(Owners::unknown(Nodes::with_node(at)));
        let stream = StreamName::new("cam1").expect("a name");
        let add = |query: &str| {
            viewers.add(
                &stream,
                Access {
                    grant: None,
                    login: None,
                    query: query.to_owned(),
                    client: at,
                },
            )
        };

        let first = add("jwt=first");
        let connector = viewers.connector(&stream);
        let (of_leg, _) = connector.viewer().expect("a viewer");
        let _second = add("jwt=second");
        drop(first);
        assert!(connector.is_outdated(&of_leg));
        connector.refused(&connector.viewer().expect("a viewer").0);
        assert!(!connector.is_outdated(&of_leg));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_credentials_rotate_and_viewers_expire_after_the_grace_period() {
        let at: SocketAddr = ([127, 0, 0, 1], 1).into();
        let viewers = Viewers::new(Owners::unknown(Nodes::with_node(at)));
        let stream = StreamName::new("cam1").expect("a name");
        let login = |user: &str| Some((user.to_owned(), "secret".to_owned()));
        let add = |user| {
            viewers.add(
                &stream,
                Access {
                    grant: None,
                    login: login(user),
                    query: String::new(),
                    client: at,
                },
            )
        };

        let watching = ["ann", "bob"].map(add);
        let connector = viewers.connector(&stream);
        for (number, user) in ["bob", "ann"].into_iter().cycle().take(13).enumerate() {
            assert!(
                !watching.iter().any(|viewer| viewer.expired.is_cancelled()),
                "{number}"
            );
            let (leg_credentials, _) = connector.viewer().expect("a viewer");
            assert_eq!(
                leg_credentials.login.as_ref().map(|login| &*login.user),
                Some(user)
            );
            connector.refused(&leg_credentials);
            tokio::time::advance(Duration::from_secs(5)).await;
        }

        assert!(watching.iter().all(|viewer| viewer.expired.is_cancelled()));
    }

    #[tokio::test(start_paused = true)]
    async fn valid_viewer_stays_connected_when_other_tokens_expire() {
        let at: SocketAddr = ([127, 0, 0, 1], 1).into();
        let viewers = Viewers::new(Owners::unknown(Nodes::with_node(at)));
        let stream = StreamName::new("cam1").expect("a name");
        let add = |token| {
            viewers.add(
                &stream,
                Access {
                    grant: None,
                    login: None,
                    query: format!("token={token}"),
                    client: at,
                },
            )
        };

        let good = add(0);
        let expired = Vec::from_iter((1..=25).map(add));
        let connector = viewers.connector(&stream);
        for _ in &expired {
            connector.refused(&connector.viewer().expect("a viewer").0);
            tokio::time::advance(Duration::from_secs(3)).await;
        }

        assert!(
            expired.iter().all(|viewer| viewer.expired.is_cancelled())
                && !good.expired.is_cancelled()
        );
    }

    #[tokio::test]
    async fn leg_is_outdated_when_no_remaining_viewer_has_its_credentials() {
        let node = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let at = node.local_addr().expect("bound");
        let viewers = Viewers::new(Owners::unknown(Nodes::with_node(at)));
        let stream = StreamName::new("cam1").expect("a name");
        let add = |token| {
            viewers.add(
                &stream,
                Access {
                    grant: None,
                    login: None,
                    query: format!("token={token}"),
                    client: at,
                },
            )
        };

        let [_other, first, second] = [1, 2, 2].map(add);
        let connector = viewers.connector(&stream);
        let NodeConnection {
            leg_credentials, ..
        } = connector
            .connect(None, false)
            .await
            .expect("the node listens");
        drop(second);
        assert!(!connector.is_outdated(&leg_credentials));
        drop(first);
        assert!(connector.is_outdated(&leg_credentials));
    }
}
