//! Handles one viewer connection. The proxy forwards the viewer's first requests to a node and returns the node's
//! responses, so authentication works exactly as it does on the node. Once the node accepts a DESCRIBE, the viewer is
//! attached to the stream that all viewers share.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use mtxfleet_fanout::message::parse;
use mtxfleet_fanout::{Joined, Shared, Viewer};
use mtxfleet_rtsp::node::Node;
use mtxfleet_rtsp::{
    AuthFailures, ConnectionGuard, HandoverConnection, HandoverKind, SessionInfo, Sessions, Slot, Socket, Splice,
    Successor, parse_basic_auth, path, request_bytes, unavailable, user_of,
};
use mtxfleet_wire::StreamName;
use rtsp_types::{Message, Method, Request, Response, StatusCode, headers};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use crate::nodes::Nodes;
use crate::upstream::{Access, ViewerGuard, Viewers};

/// A client that is idle for this long during the RTSP handshake is disconnected.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// This is long because a node may wait for a keyframe from the camera before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum lag for a viewer whose URL has a `latest` parameter without a value.
const DEFAULT_MAX_LAG: Duration = Duration::from_secs(2);

/// Query parameters that mark a client as a worker or another node rather than a viewer.
const NON_VIEWER_PARAMS: [&str; 4] = ["worker", "leg", "pull", "warm"];

/// Connection counts since the process started.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// Viewer connections that were attached to a shared stream.
    pub shared: AtomicU64,
    /// Connections that were forwarded to a node: workers, and viewers of streams that cannot be shared.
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

/// A viewer that a node has authorized.
#[derive(Debug, Serialize, Deserialize)]
struct Admitted {
    stream: StreamName,
    access: Access,
    own: SocketAddr,
    latest: Option<Duration>,
    /// The user name of the ticket that the node accepted in place of the viewer's password.
    ticket_user: Option<String>,
}

impl Admitted {
    /// Returns `None` if the client is not a viewer, or uses an authentication scheme other than Basic. Only Basic
    /// credentials can be reused to read the shared stream.
    fn from_request(
        request: &Request<Vec<u8>>,
        target: &Target,
        (own, client): (SocketAddr, SocketAddr),
    ) -> Option<Self> {
        let login = match request.header(&headers::AUTHORIZATION) {
            Some(header) => Some(parse_basic_auth(header.as_str())?),
            None => None,
        };
        let others = target.query.split('&').filter(|pair| pair.split('=').next() != Some("latest"));
        let access = Access { login, query: others.collect::<Vec<_>>().join("&"), client };
        let stream = StreamName::new(target.path.as_str()).ok().filter(|_| target.is_viewer())?;
        Some(Self { stream, access, own, latest: target.latest(), ticket_user: None })
    }
}

/// The node connection that serves a client's handshake, with the response bytes not yet forwarded to the client.
struct NodeLink {
    node: Node,
    link: Socket,
    read: BytesMut,
    _counted: Option<ConnectionGuard>,
}

/// The path and query string of a request.
#[derive(Debug)]
struct Target {
    path: String,
    query: String,
}

impl Target {
    fn of(request: &Request<Vec<u8>>) -> Self {
        let query = request.request_uri().and_then(|url| url.query()).unwrap_or_default();
        Self { path: path(request).to_owned(), query: query.to_owned() }
    }

    fn of_first_line(read: &[u8]) -> Self {
        let url = read.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
        Self { path: String::from_utf8_lossy(url).trim_matches('/').to_owned(), query: String::new() }
    }

    fn pairs(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let pairs = self.query.split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').map_or((pair, None), |(name, value)| (name, Some(value))))
    }

    /// Returns the hash key for choosing a node. This is normally the stream name. For a worker URL that ends in
    /// `&apart`, it includes the query string, so each leg hashes independently.
    fn key(&self) -> String {
        if self.query.ends_with("&apart") { format!("{}?{}", self.path, self.query) } else { self.path.clone() }
    }

    fn is_viewer(&self) -> bool {
        !self.pairs().any(|(name, _)| NON_VIEWER_PARAMS.contains(&name))
    }

    fn latest(&self) -> Option<Duration> {
        let (_, value) = self.pairs().find(|(name, _)| *name == "latest")?;
        let seconds = value.and_then(|value| value.parse().ok());
        Some(seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or(DEFAULT_MAX_LAG))
    }
}

impl Gate {
    /// Serves a viewer or worker until it disconnects.
    pub(super) async fn serve(&self, mut client: Client) -> io::Result<()> {
        let mut node_link: Option<NodeLink> = None;
        loop {
            let Some((request, length)) = next_request(&mut client, node_link.as_mut()).await? else { return Ok(()) };
            let target = request.as_ref().map_or_else(|| Target::of_first_line(&client.read), Target::of);
            let mut node = match node_link.take() {
                Some(node) => node,
                None => match self.nodes.connect(&target.key(), client.ends.1).await {
                    // RTSP over HTTP uses two connections that must reach the same node. They are not counted, because
                    // the first could push the node over its load limit and divert the second.
                    Ok((link, counted, node)) => {
                        NodeLink { node, link, read: BytesMut::new(), _counted: request.as_ref().and(Some(counted)) }
                    }
                    Err(_) => return client.socket.write_all(&unavailable(&client.read)).await,
                },
            };
            let Some(request) = request.filter(is_options_or_describe) else {
                return self.forward(client, node).await;
            };
            let is_describe = request.method() == Method::Describe;
            let with_ticket = if is_describe { self.nodes.tickets.apply(&node.node, &request).await } else { None };
            let sent = Instant::now();
            node.link
                .write_all(with_ticket.as_ref().map(request_bytes).as_deref().unwrap_or(&client.read[..length]))
                .await?;
            let (status, tracks, answer) = timeout(RESPONSE_TIMEOUT, next_response(&mut node)).await??;
            status.into_iter().for_each(|status| self.logins.record_response(client.ends.1, &request, status));
            if is_describe && status == Some(StatusCode::Ok) {
                client.slot.authenticated();
                let joining = async {
                    let admitted = Admitted::from_request(&request, &target, client.ends)?;
                    self.join(Admitted { ticket_user: with_ticket.as_ref().map(user_of), ..admitted }, sent).await
                };
                let Some((joined, viewer, watching)) = joining.await.filter(|(joined, ..)| joined.tracks() == tracks)
                else {
                    client.read.advance(length);
                    return self.forward(client, node).await;
                };
                drop(node);
                self.totals.shared.fetch_add(1, Relaxed);
                watching
                    .expired
                    .run_until_cancelled(self.shared.serve(joined, viewer, client.socket, client.read))
                    .await;
                return Ok(());
            }
            client.read.advance(length);
            client.socket.write_all(&node.read.split_to(answer)).await?;
            node_link = Some(node);
        }
    }

    /// Takes over a viewer from the previous process and serves it until it disconnects.
    pub(super) async fn take_over(&self, admitted: serde_json::Value, call: HandoverConnection) -> io::Result<()> {
        let (joined, viewer, watching) =
            self.join(serde_json::from_value(admitted)?, Instant::now()).await.ok_or(io::ErrorKind::NotFound)?;
        watching.expired.run_until_cancelled(self.shared.take_over(joined, viewer, call)).await.unwrap_or(Ok(()))
    }

    /// Joins the shared stream. Returns `None` if the stream cannot be shared.
    async fn join(&self, admitted: Admitted, authenticated: Instant) -> Option<(Joined, Viewer, ViewerGuard)> {
        let errand = HandoverKind::Viewer(serde_json::to_value(&admitted).ok()?);
        let Admitted { stream, access, own, latest, ticket_user } = admitted;
        let registration = self.sessions.register(SessionInfo {
            user: ticket_user.or_else(|| access.login.as_ref().map(|(user, _)| user.clone())).unwrap_or_default(),
            address: self.nodes.proxied_address(access.client),
            publishes: false,
            stream: stream.to_string(),
            authenticated,
        });
        let viewer = Viewer { ends: (own, access.client), latest, errand };
        let watching = self.viewers.add(&stream, access).until_revoked(registration);
        let joined = self.shared.join(&stream).await;
        let joined =
            joined.inspect_err(|why| tracing::info!(%stream, %why, "cannot share the stream between viewers")).ok()?;
        Some((joined, viewer, watching))
    }

    async fn forward(&self, client: Client, node: NodeLink) -> io::Result<()> {
        self.totals.passed.fetch_add(1, Relaxed);
        let splice = Splice { client: client.socket, node: node.link, for_node: client.read, for_client: node.read };
        splice.run_in(&client.slot, &self.successor).await
    }
}

/// Whether the request is part of the handshake in which the node authenticates the client.
fn is_options_or_describe(request: &Request<Vec<u8>>) -> bool {
    matches!(request.method(), Method::Options | Method::Describe)
}

/// Reads the client's next request and returns it with its length in bytes. The request is `None` if the proxy cannot
/// parse it but a node might. Returns `Ok(None)` if the client or the node closes the connection.
async fn next_request(
    client: &mut Client,
    mut node_link: Option<&mut NodeLink>,
) -> io::Result<Option<(Option<Request<Vec<u8>>>, usize)>> {
    loop {
        while matches!(client.read.first(), Some(b'\r' | b'\n')) {
            client.read.advance(1);
        }
        match parse(&client.read) {
            Ok(Some((Message::Request(request), length))) => return Ok(Some((Some(request), length))),
            Ok(None) => {}
            _ if client.read.windows(9).any(|part| part == b" RTSP/1.0") => return Ok(Some((None, 0))),
            // RTSP tunnelled over HTTP or WebSocket.
            _ if client.read.starts_with(b"GET /") || client.read.starts_with(b"POST /") => return Ok(Some((None, 0))),
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "the client did not send an RTSP request")),
        }
        let node_ends = async {
            match &mut node_link {
                Some(node) => node.link.read_buf(&mut node.read).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            read = timeout(HANDSHAKE_TIMEOUT, client.socket.read_buf(&mut client.read)) => if read?? == 0 { return Ok(None) },
            read = node_ends => if read? == 0 { return Ok(None) },
        }
    }
}

/// Reads the node's next response. Returns its status, the number of tracks in its SDP, and its length in bytes.
async fn next_response(node: &mut NodeLink) -> io::Result<(Option<StatusCode>, usize, usize)> {
    loop {
        match parse(&node.read) {
            Ok(Some((Message::Response(answer), length))) => {
                return Ok((Some(answer.status()), tracks(&answer), length));
            }
            Ok(None) => {}
            // Forward an unparsable response unchanged, because the client may understand it.
            _ => return Ok((None, 0, node.read.len())),
        }
        if node.link.read_buf(&mut node.read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn tracks(answer: &Response<Vec<u8>>) -> usize {
    answer.body().split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"m=")).count()
}

#[cfg(test)]
mod tests {
    use mtxfleet_fanout::SharedConfig;
    use tokio::io::DuplexStream;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const REFUSAL: &str = "RTSP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"node\"\r\n\r\n";
    const DESCRIPTION: &str = "RTSP/1.0 200 OK\r\nContent-Length: 22\r\n\r\nm=video 0 RTP/AVP 96\r\n";
    const OTHER: &str = "RTSP/1.0 461 Unsupported Transport\r\n\r\n";

    /// A mock node that requires credentials for DESCRIBE.
    async fn mock_node(mut client: TcpStream) {
        let mut read = Vec::new();
        while client.read_buf(&mut read).await.is_ok_and(|read| read > 0) {
            while let Some(end) = read.windows(4).position(|part| part == b"\r\n\r\n") {
                let request = String::from_utf8(read.drain(..end + 4).collect()).expect("text");
                let answer = match (request.starts_with("DESCRIBE"), request.contains("Authorization: ")) {
                    (true, false) => REFUSAL,
                    (true, true) => DESCRIPTION,
                    _ => OTHER,
                };
                client.write_all(answer.as_bytes()).await.expect("write the response");
            }
        }
    }

    /// Returns a gate that cannot share any stream, and a client connected to it.
    async fn connected() -> (Arc<Gate>, DuplexStream) {
        let node = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = node.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((client, _)) = node.accept().await {
                tokio::spawn(mock_node(client));
            }
        });
        let nodes = Nodes::with_node(at);
        let (upstream, successor) = (Box::new(|_: &StreamName| None), Successor::default());
        let shared = Shared::new(SharedConfig {
            upstream,
            linger: Duration::ZERO,
            max_streams: 1,
            successor: successor.clone(),
        });
        let gate = Gate {
            viewers: Viewers::new(Arc::clone(&nodes)),
            nodes,
            shared,
            totals: Totals::default(),
            successor,
            logins: AuthFailures::default(),
            sessions: Sessions::default(),
        };
        let (gate, (client, socket)) = (Arc::new(gate), tokio::io::duplex(4096));
        let (serving, socket) = (Arc::clone(&gate), Socket::Right(Box::new(socket)));
        tokio::spawn(async move {
            serving.serve(Client { socket, read: BytesMut::new(), ends: (at, at), slot: Slot::default() }).await
        });
        (gate, client)
    }

    async fn ask(client: &mut DuplexStream, request: &str, answer: &str) {
        client.write_all(format!("{request}\r\n\r\n").as_bytes()).await.expect("write the request");
        let mut read = vec![0; answer.len()];
        timeout(HANDSHAKE_TIMEOUT, client.read_exact(&mut read)).await.expect("an answer").expect("read the response");
        assert_eq!(String::from_utf8_lossy(&read), answer);
    }

    #[tokio::test]
    async fn node_authenticates_and_serves_viewers_of_unshared_streams() {
        let (gate, mut client) = connected().await;
        ask(&mut client, "DESCRIBE rtsp://lb/cam1 RTSP/1.0", REFUSAL).await;
        assert_eq!(gate.totals.passed.load(Relaxed), 0, "the viewer should be able to retry");
        ask(&mut client, "DESCRIBE rtsp://lb/cam1 RTSP/1.0\r\nAuthorization: Basic YW5uOnM=", DESCRIPTION).await;
        ask(&mut client, "SETUP rtsp://lb/cam1/trackID=0 RTSP/1.0", OTHER).await;
        assert_eq!((gate.totals.passed.load(Relaxed), gate.totals.shared.load(Relaxed)), (1, 0));
    }

    #[tokio::test]
    async fn repeated_auth_failures_are_reported_until_the_worker_is_accepted() {
        let (gate, mut client) = connected().await;
        let describe = "DESCRIBE rtsp://lb/cam1?worker=anpr&leg=1 RTSP/1.0";
        for _ in 0..4 {
            ask(&mut client, describe, REFUSAL).await;
        }
        assert_eq!(gate.logins.repeated_failures()[0].why, "127.0.0.1 wants to watch it without credentials");
        ask(&mut client, &format!("{describe}\r\nAuthorization: Basic YW5uOnM="), DESCRIPTION).await;
        assert_eq!((gate.totals.passed.load(Relaxed), gate.logins.repeated_failures()), (1, Vec::new()));
    }

    #[tokio::test]
    async fn http_tunnel_connections_are_forwarded_and_not_counted() {
        for half in ["GET", "POST"] {
            let (gate, mut client) = connected().await;
            ask(&mut client, &format!("{half} /cam1 HTTP/1.0\r\nx-sessioncookie: 1"), OTHER).await;
            assert_eq!(gate.nodes.load.of(&gate.nodes.ranked("cam1")[0].rtsp), 0);
        }
    }

    fn target(url: &str) -> Target {
        let request = format!("DESCRIBE {url} RTSP/1.0\r\nCSeq: 1\r\n\r\n");
        match Message::<Vec<u8>>::parse(request.as_bytes()) {
            Ok((Message::Request(request), _)) => Target::of(&request),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn url_distinguishes_viewers_from_workers_and_nodes() {
        for (url, is_viewer) in [
            ("rtsp://lb/cam1", true),
            ("rtsp://lb/cam1?token=worker", true),
            ("rtsp://lb/cam1?worker=a&leg=b", false),
            ("rtsp://lb/cam1?token=x&pull=dist-1", false),
        ] {
            assert_eq!(target(url).is_viewer(), is_viewer, "{url}");
        }
        assert_eq!(target("rtsp://lb:9554/site/cam1/?worker=a&leg=b").key(), "site/cam1");
        assert_eq!(target("rtsp://lb:9554/cam1?worker=a&leg=b&apart").key(), "cam1?worker=a&leg=b&apart");
    }

    #[test]
    fn latest_parameter_sets_the_maximum_lag() {
        let latest = |query: &str| target(&format!("rtsp://lb/cam1?{query}")).latest();
        assert_eq!(
            [latest("a=b"), latest("latest"), latest("a&latest=0.5")],
            [None, Some(DEFAULT_MAX_LAG), Some(Duration::from_millis(500))]
        );
    }

    #[test]
    fn only_basic_credentials_are_parsed() {
        let login = parse_basic_auth("basic YW5uOnM6Yw==").expect("valid Basic credentials");
        assert_eq!((login.0.as_str(), login.1.as_str()), ("ann", "s:c"));
        assert_eq!(parse_basic_auth("Digest username=\"ann\""), None);
    }
}
