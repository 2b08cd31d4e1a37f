//! Routes a connection on the viewer port.
//!
//! The connection's first requests are rebuilt for a node. The node authenticates the client, and
//! any refusal reaches the client unchanged. Once the node has answered DESCRIBE, the viewer is
//! served from the balancer's single copy of the stream, which all viewers share. Workers, and
//! viewers that cannot use the shared copy, are forwarded to a distribution node.
//!
//! The stream's owner authenticates a viewer where it can. A client's own bytes never reach an
//! owner, because the client could then publish through the port for viewers.

mod admitted;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use admitted::{Admitted, is_viewer, node_key};
use bytes::BytesMut;
use mtxfleet_connections::http_tunnel::{Accepted, Tunnels};
use mtxfleet_connections::node::Node;
use mtxfleet_connections::presence::Location;
use mtxfleet_connections::target::Target;
use mtxfleet_connections::{
    Answer, AuthFailures, Authorized, ConnectionGuard, Fallback, HANDSHAKE_TIMEOUT,
    HandoverConnection, Passthrough, SessionInfo, Sessions, Slot, Successor, Unprotected, exchange,
    refusal, unavailable, user_of,
};
use mtxfleet_fanout::{JoinError, Joined, Shared, Viewer};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::read_raw;
use mtxfleet_rtsp::sdp::Description;
use mtxfleet_wire::Role;
use rtsp_types::{Message, Method, Request, StatusCode, headers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use crate::nodes::Nodes;
use crate::upstream::{ViewerGuard, Viewers};

/// A client that sends no complete request for this long during the handshake is disconnected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an owner may take to answer. MediaMTX delays the refusal of wrong credentials by a few
/// seconds.
const OWNER_TIMEOUT: Duration = Duration::from_secs(10);

/// Connection counts since the process started.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// Viewer connections that were served from the balancer's own copy of a stream, which its
    /// viewers share.
    pub shared: AtomicU64,
    /// Connections that were forwarded to a node: workers, and viewers of streams that cannot be
    /// shared.
    pub passed: AtomicU64,
}

#[derive(Debug)]
pub(super) struct Gate {
    pub nodes: Arc<Nodes>,
    pub viewers: Arc<Viewers>,
    pub shared: Shared,
    pub totals: Totals,
    pub successor: Successor,
    pub logins: AuthFailures,
    pub sessions: Sessions,
    pub tunnels: Tunnels,
    pub udp_port: Option<u16>,
    pub unprotected: Arc<Unprotected>,
}

/// A client connection, with the bytes that have been received but not yet processed.
#[derive(Debug)]
pub(super) struct Client {
    pub socket: Socket,
    pub read: BytesMut,
    /// The local and the remote address.
    pub ends: (SocketAddr, SocketAddr),
    pub slot: Slot,
}

/// The connection to the node that authenticates a client.
struct NodeLink {
    node: Node,
    link: Socket,
    /// Bytes from the node that the client has not been sent yet.
    read: BytesMut,
    _counted: ConnectionGuard,
}

impl NodeLink {
    fn is_owner(&self) -> bool {
        self.node.role == Role::Ingestion
    }

    /// Returns `None` if this is an owner that has failed.
    async fn ask(&mut self, request: &Request<Vec<u8>>) -> io::Result<Option<Answer>> {
        let is_owner = self.is_owner();
        let answer = exchange(&mut self.link, &mut self.read, request);
        if !is_owner {
            return answer.await.map(Some);
        }

        Ok(timeout(OWNER_TIMEOUT, answer)
            .await
            .ok()
            .and_then(Result::ok))
    }
}

/// The state that is needed to serve one viewer from the balancer's own copy of a stream, which its
/// viewers share.
struct SharedViewer {
    joined: Joined,
    viewer: Viewer,
    watching: ViewerGuard,
}

/// Where a client is served. Its buffer starts with the first request that has not been answered.
enum Route {
    Shared(Box<SharedViewer>),
    /// The connection is forwarded straight to one node. `fallback` describes a viewer that a drain
    /// would disconnect. It is `None` for a worker, because a worker moves between nodes
    /// automatically.
    Node {
        node: Box<NodeLink>,
        fallback: Option<Fallback>,
    },
}

impl Route {
    fn direct(node: NodeLink, target: &Target, publishes: bool, reason: &'static str) -> Self {
        let fallback = is_viewer(target).then(|| Fallback::new(&target.path, publishes, reason));
        Self::Node {
            node: Box::new(node),
            fallback,
        }
    }
}

impl Gate {
    /// Serves a viewer or a worker until it disconnects. The caller enforces the deadline for the
    /// first handshake.
    pub(super) async fn serve(&self, client: Client) -> io::Result<()> {
        match self.join_tunnel(client).await? {
            Some(client) => self.serve_requests(client).await,
            None => Ok(()),
        }
    }

    /// Joins the two connections of an HTTP tunnel, and returns any other connection unchanged.
    /// Returns `None` for the half that the other one has taken over.
    pub(super) async fn join_tunnel(&self, client: Client) -> io::Result<Option<Client>> {
        Ok(
            match self
                .tunnels
                .accept(client.socket, client.read, client.ends.1.ip())
                .await?
            {
                Accepted::Rtsp(socket, read) | Accepted::OtherHttp(socket, read) => Some(Client {
                    socket,
                    read,
                    ..client
                }),
                Accepted::PostHalf => None,
            },
        )
    }

    /// Serves a viewer that the previous process hands over.
    pub(super) async fn take_over(
        &self,
        admitted: serde_json::Value,
        call: HandoverConnection,
    ) -> io::Result<()> {
        let mut admitted: Admitted = serde_json::from_value(admitted)?;
        admitted.access.grant = admitted
            .renewal
            .take()
            .map(|renewal| self.nodes.tickets.keep(renewal));
        let authenticated = mtxfleet_connections::instant_ago(admitted.age);

        let shared_viewer = self
            .join(admitted, None, authenticated)
            .await
            .map_err(io::Error::other)?;
        let ends = shared_viewer.viewer.ends;
        let serving = self
            .shared
            .take_over(shared_viewer.joined, shared_viewer.viewer, call);
        let released = shared_viewer
            .watching
            .expired
            .run_until_cancelled(serving)
            .await
            .transpose()?
            .flatten();

        drop(shared_viewer.watching);
        let Some((socket, read)) = released else {
            return Ok(());
        };

        self.serve_requests(Client {
            socket,
            read,
            ends,
            slot: Slot::default(),
        })
        .await
    }

    /// Routes and serves the client's requests. The connection is routed again after TEARDOWN, and
    /// when the client asks for another stream.
    pub(super) async fn serve_requests(&self, mut client: Client) -> io::Result<()> {
        loop {
            match timeout(HANDSHAKE_TIMEOUT, self.route(&mut client)).await?? {
                Some(Route::Shared(shared_viewer)) => {
                    self.totals.shared.fetch_add(1, Relaxed);
                    let SharedViewer {
                        joined,
                        viewer,
                        watching,
                    } = *shared_viewer;
                    let serving = self
                        .shared
                        .serve(joined, viewer, client.socket, client.read);
                    let Some(Some(released)) = watching.expired.run_until_cancelled(serving).await
                    else {
                        return Ok(());
                    };

                    (client.socket, client.read) = released;
                }
                Some(Route::Node { node, fallback }) => {
                    return self.forward(client, *node, fallback).await;
                }
                None => return Ok(()),
            }
        }
    }

    /// Relays requests to a node until it is clear where the client is served. Returns `None` if
    /// either side has closed.
    async fn route(&self, client: &mut Client) -> io::Result<Option<Route>> {
        let mut connected: Option<NodeLink> = None;
        let mut may_use_owner = true;
        loop {
            let (request, bytes) = match next_request(client, connected.as_mut()).await {
                Ok(Some(request)) => request,
                Ok(None) => return Ok(None),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    let reason = unparsed_reason(&client.read).ok_or(error)?;
                    let target = Target::of_first_line(&client.read);
                    let node = self.connect(connected, false, &target, client, &[]).await?;
                    return Ok(node.map(|node| Route::direct(node, &target, false, reason)));
                }
                Err(error) => return Err(error),
            };
            if !self.logins.allows(client.ends.1, &request) {
                return client
                    .socket
                    .write_all(&unavailable(&bytes))
                    .await
                    .map(|()| None);
            }

            let target = Target::from_request(&request);
            let admitted = Admitted::new(&request, &target, client.ends);
            let use_owner = may_use_owner
                && admitted.is_ok()
                && matches!(
                    request.method(),
                    Method::Options | Method::Describe | Method::Setup
                );
            let Some(mut node) = self
                .connect(connected.take(), use_owner, &target, client, &bytes)
                .await?
            else {
                return Ok(None);
            };

            // A viewer may start with SETUP. The node authenticates it through an equivalent
            // DESCRIBE.
            let describe = match (request.method(), &admitted) {
                (Method::Describe, _) => Some(request.clone()),
                (Method::Setup, Ok(_)) => Some(describe_for(&request, &target)),
                (Method::Setup, Err(reason)) => {
                    client.unread(bytes);
                    return Ok(Some(Route::direct(node, &target, false, reason)));
                }
                (Method::Announce, _) => {
                    client.unread(bytes);
                    return Ok(Some(Route::direct(
                        node,
                        &target,
                        true,
                        "it publishes to the port for viewers",
                    )));
                }
                _ => None,
            };

            let authorized = match &describe {
                Some(describe) => {
                    self.nodes
                        .tickets
                        .authorize(
                            &node.node,
                            describe,
                            self.nodes.proxied_address(client.ends.1),
                        )
                        .await
                }
                None => Authorized::default(),
            };
            let for_node = authorized
                .request
                .as_ref()
                .or(describe.as_ref())
                .unwrap_or(&request);
            let sent = Instant::now();
            let Some(Answer {
                response,
                bytes: response_bytes,
            }) = node.ask(for_node).await?
            else {
                may_use_owner = false;
                client.unread(bytes);
                continue;
            };

            // Status 404 also shows that the credentials were accepted.
            describe.iter().for_each(|describe| {
                self.logins
                    .record_response(client.ends.1, describe, response.status())
            });

            if node.is_owner()
                && !matches!(response.status(), StatusCode::Ok | StatusCode::Unauthorized)
            {
                if self.nodes.locate(&target.path).await == Location::Nowhere {
                    client
                        .socket
                        .write_all(&refusal("404 Not Found", &bytes))
                        .await?;
                    return client.socket.flush().await.map(|()| None);
                }
                // A distribution node waits for the next owner.
                may_use_owner = false;
                client.unread(bytes);
                continue;
            }

            if describe.is_none() || response.status() != StatusCode::Ok {
                client.socket.write_all(&response_bytes).await?;
                client.socket.flush().await?;
                connected = Some(node);
                continue;
            }

            client.slot.authenticated();
            let reason = match admitted {
                Ok(mut admitted) => {
                    admitted.ticket_user = authorized.request.as_ref().map(user_of);
                    admitted.access.grant = authorized.grant;
                    match self
                        .join(admitted, Some(&Description::parse(response.body())), sent)
                        .await
                    {
                        Ok(shared_viewer) => {
                            client.unread(bytes);
                            return Ok(Some(Route::Shared(Box::new(shared_viewer))));
                        }
                        Err(reason) => reason,
                    }
                }
                Err(reason) => reason,
            };

            if node.is_owner() {
                may_use_owner = false;
                client.unread(bytes);
                continue;
            }

            match request.method() {
                Method::Describe => client.socket.write_all(&response_bytes).await?,
                _ => client.unread(bytes),
            }
            return Ok(Some(Route::direct(node, &target, false, reason)));
        }
    }

    /// Returns the client's existing connection to a node, or opens one. If no node can be reached,
    /// it answers `request` with 503 and returns `None`.
    async fn connect(
        &self,
        existing: Option<NodeLink>,
        use_owner: bool,
        target: &Target,
        client: &mut Client,
        request: &[u8],
    ) -> io::Result<Option<NodeLink>> {
        if let Some(existing) = existing.filter(|link| use_owner || !link.is_owner()) {
            return Ok(Some(existing));
        }

        let owner = if use_owner {
            self.viewers.owners.for_viewer(&target.path).await
        } else {
            None
        };
        match self
            .nodes
            .connect(owner, &node_key(target), client.ends.1)
            .await
        {
            Ok((link, counted, node)) => Ok(Some(NodeLink {
                node,
                link,
                read: BytesMut::new(),
                _counted: counted,
            })),
            Err(_) => client
                .socket
                .write_all(&unavailable(request))
                .await
                .map(|()| None),
        }
    }

    /// Adds a viewer to the balancer's own copy of the stream, which its viewers share. Returns the
    /// reason if this viewer cannot use that copy.
    async fn join(
        &self,
        admitted: Admitted,
        sdp: Option<&Description>,
        authenticated: Instant,
    ) -> Result<SharedViewer, &'static str> {
        let handover = admitted.clone().introduction(authenticated);
        let Admitted {
            stream,
            access,
            own,
            latest,
            ticket_user,
            ..
        } = admitted;
        let registration = self.sessions.register(SessionInfo {
            client: access.client,
            query: access.query.clone(),
            is_rtmp: false,
            user: ticket_user
                .or_else(|| access.login.as_ref().map(|(user, _)| user.clone()))
                .unwrap_or_default(),
            address: self.nodes.proxied_address(access.client),
            publishes: false,
            stream: stream.to_string(),
            authenticated,
        });

        let viewer = Viewer {
            ends: (own, access.client),
            latest,
            handover,
            udp_port: self.udp_port,
        };
        let watching = self
            .viewers
            .add(&stream, access)
            .until_revoked(registration);
        let joined = self.shared.join(&stream, sdp).await.map_err(|error| {
            tracing::warn!(%stream, %error, "cannot share the stream, so a drain will disconnect this viewer");
            match error {
                JoinError::TooMany => "the balancer has reached its limit of open streams",
                JoinError::NotOpened(_) => "the balancer could not open the stream itself; see its log",
                JoinError::TracksDiffer => "the camera's tracks were changing when the viewer connected",
            }
        })?;

        Ok(SharedViewer {
            joined,
            viewer,
            watching,
        })
    }

    async fn forward(
        &self,
        client: Client,
        node: NodeLink,
        fallback: Option<Fallback>,
    ) -> io::Result<()> {
        self.totals.passed.fetch_add(1, Relaxed);
        let passthrough = Passthrough {
            client: client.socket,
            node: node.link,
            for_node: client.read,
            for_client: node.read,
        };
        passthrough
            .run_in(
                &client.slot,
                &self.successor,
                fallback.map(|fallback| (&*self.unprotected, fallback)),
            )
            .await
    }
}

impl Client {
    /// Puts a request back at the front of the buffer.
    pub(super) fn unread(&mut self, mut request: BytesMut) {
        request.extend_from_slice(&self.read);
        self.read = request;
    }
}

/// Reads the client's next request with its bytes. Returns `None` if the client or the node has
/// closed the connection.
async fn next_request(
    client: &mut Client,
    node: Option<&mut NodeLink>,
) -> io::Result<Option<(Request<Vec<u8>>, BytesMut)>> {
    let request = async {
        loop {
            match read_raw(&mut client.socket, &mut client.read).await? {
                Some((Message::Request(request), bytes)) => return Ok(Some((request, bytes))),
                // A client may still send RTCP after TEARDOWN.
                Some(_) => {}
                None => return Ok(None),
            }
        }
    };
    let node_closed = async {
        let Some(node) = node else {
            return std::future::pending().await;
        };
        while node.link.read_buf(&mut node.read).await? > 0 {}
        Ok(None)
    };

    tokio::select! {
        request = timeout(REQUEST_TIMEOUT, request) => request?,
        closed = node_closed => closed,
    }
}

/// Builds the DESCRIBE that a viewer would have sent before this SETUP, with the same `CSeq` and
/// credentials.
fn describe_for(setup: &Request<Vec<u8>>, target: &Target) -> Request<Vec<u8>> {
    let mut describe = setup.clone();
    describe.set_method(Method::Describe);
    describe.set_request_uri(setup.request_uri().cloned().map(|mut url| {
        url.set_path(&format!("/{}", target.path));
        url.set_query(Some(target.query.as_str()).filter(|query| !query.is_empty()));
        url
    }));
    describe.remove_header(&headers::TRANSPORT);
    describe.remove_header(&headers::SESSION);
    describe
}

/// Returns why a request that the balancer cannot parse is forwarded to a node, such as an HTTP
/// tunnel. Returns `None` if a node would not accept it either.
fn unparsed_reason(bytes: &[u8]) -> Option<&'static str> {
    if bytes.starts_with(b"GET /") || bytes.starts_with(b"POST /") {
        return Some("it tunnels RTSP through a WebSocket");
    }
    bytes
        .windows(9)
        .any(|part| part == b" RTSP/1.0")
        .then_some("the balancer cannot parse its requests")
}

#[cfg(test)]
mod tests;
