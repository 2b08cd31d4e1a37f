//! Stores the requests with which a camera started publishing, and replays them to another node.
//! The replay uses a ticket or a session grant, or else the camera's own credentials. The RTMP part
//! is in `rtmp::handshake`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mtxfleet_connections::node::Node;
use mtxfleet_connections::{Answer, ConnectionGuard, SessionGrant, exchange};
use mtxfleet_rtmp::ChunkReader;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::Headers as _;
use mtxfleet_wire::NodeId;
use rtsp_types::{Method, Request, StatusCode, headers};
use tokio::time::{Instant, timeout};

use crate::plan::{OpenError, PathState};
use crate::{Publishing, rtmp};

/// MediaMTX delays its response to wrong credentials by 2 s, so this must be longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The requests with which a camera started publishing to its first node. They are replayed to move
/// the camera to another node.
#[derive(Debug, Clone)]
pub(crate) struct Handshake {
    pub client: SocketAddr,
    /// The user name that the first node accepted. It may be the user name of a ticket, which is a
    /// credential that the balancer obtained in exchange for the camera's password.
    pub user: String,
    pub authenticated: Instant,
    pub path: String,
    pub requests: Requests,
}

#[derive(Debug, Clone)]
pub(crate) enum Requests {
    Rtsp(Box<RtspRequests>),
    /// The bytes that the publisher sent, from the start of the handshake to the end of `publish`,
    /// and the grant that replaces its credentials.
    Rtmp(Vec<u8>, Option<SessionGrant>),
}

#[derive(Debug, Clone)]
pub(crate) struct RtspRequests {
    pub announce: Request<Vec<u8>>,
    /// Replaces the credentials in `announce`, if external authentication admitted the camera.
    pub grant: Option<SessionGrant>,
    /// The SETUP requests, rewritten to ask for the negotiated channels, each with its RTP channel.
    pub setups: Vec<(Request<Vec<u8>>, u8)>,
    pub record: Request<Vec<u8>>,
    /// True if the camera sends SRTP. It would then reject the unencrypted receiver reports of a
    /// node.
    pub is_srtp: bool,
}

/// A connection to a node, with the bytes that have been received but not yet parsed.
#[derive(Debug)]
pub(crate) struct Connection {
    pub node: NodeId,
    pub socket: Socket,
    pub read: BytesMut,
    /// The RTSP session ID that the node assigned.
    pub session: Option<String>,
    /// The reader for the node's messages, if the connection uses RTMP.
    pub chunks: Option<ChunkReader>,
    pub _counted: ConnectionGuard,
}

impl Handshake {
    /// Replays the handshake to `node`. The caller must apply a timeout.
    pub(crate) async fn replay(
        &self,
        publishing: &Publishing,
        node: &Node,
    ) -> Result<Connection, OpenError> {
        match &self.requests {
            Requests::Rtsp(requests) => requests.replay(publishing, node, self.client).await,
            Requests::Rtmp(setup, grant) => {
                rtmp::handshake::replay(publishing, node, self.client, setup, grant.as_ref()).await
            }
        }
    }

    /// Finds out why a node closed the camera's connection, by checking whether the node is still
    /// up and another publisher has the path.
    pub(crate) async fn path_state(&self, publishing: &Publishing, node: &Node) -> PathState {
        match &self.requests {
            Requests::Rtsp(requests) => requests.path_state(publishing, node, self.client).await,
            Requests::Rtmp(setup, _) => {
                rtmp::handshake::path_state(publishing, node, self.client, setup).await
            }
        }
    }

    /// Returns a request that the node answers once it has read all earlier data on the connection.
    pub(crate) fn probe(&self, connection: &Connection) -> Bytes {
        let Requests::Rtsp(requests) = &self.requests else {
            return mtxfleet_rtmp::Message::ping_request().encode();
        };
        let url = requests
            .record
            .request_uri()
            .or(requests.announce.request_uri())
            .map_or("*", |url| url.as_str());
        let session = connection
            .session
            .as_ref()
            .map(|session| format!("Session: {session}\r\n"))
            .unwrap_or_default();

        format!("GET_PARAMETER {url} RTSP/1.0\r\nCSeq: 1\r\n{session}\r\n").into()
    }

    /// Returns the query of an RTSP camera's URL.
    pub(crate) fn query(&self) -> String {
        let Requests::Rtsp(requests) = &self.requests else {
            return String::new();
        };
        requests
            .announce
            .request_uri()
            .and_then(|url| url.query())
            .unwrap_or_default()
            .to_owned()
    }

    pub(crate) fn is_srtp(&self) -> bool {
        matches!(&self.requests, Requests::Rtsp(requests) if requests.is_srtp)
    }
}

impl RtspRequests {
    async fn replay(
        &self,
        publishing: &Publishing,
        node: &Node,
        client: SocketAddr,
    ) -> Result<Connection, OpenError> {
        let mut connection = publishing.connect(node, client).await?;
        let authorized = publishing
            .settings
            .tickets
            .reauthorize(node, &self.announce, self.grant.as_ref())
            .await;
        let requests = [authorized.as_ref().unwrap_or(&self.announce)]
            .into_iter()
            .chain(self.setups.iter().map(|(setup, _)| setup))
            .chain([&self.record]);
        for request in requests {
            let mut request = request.clone();
            request.remove_header(&headers::SESSION);
            if let Some(session) = &connection.session {
                request.insert_header(headers::SESSION, session.clone());
            }

            let answer = connection.call(&request).await?.response;
            if answer.status() != StatusCode::Ok {
                return Err(OpenError::Refused(format!(
                    "status {}",
                    u16::from(answer.status())
                )));
            }
        }

        Ok(connection)
    }

    /// Sends DESCRIBE to learn whether another publisher has the camera's path on `node`. The
    /// camera may lack permission to read, so any response other than 404 counts as yes.
    async fn path_state(
        &self,
        publishing: &Publishing,
        node: &Node,
        client: SocketAddr,
    ) -> PathState {
        let mut describe = self.announce.clone().replace_body(Vec::new());
        describe.set_method(Method::Describe);
        describe.remove_header(&headers::CONTENT_TYPE);
        let asked = async {
            publishing
                .connect(node, client)
                .await?
                .call(&describe)
                .await
        };
        match timeout(RESPONSE_TIMEOUT, asked).await {
            Ok(Ok(answer)) if answer.response.status() == StatusCode::NotFound => PathState::Free,
            Ok(Ok(_)) => PathState::Taken,
            Ok(Err(_)) | Err(_) => PathState::Gone,
        }
    }
}

impl Connection {
    /// Sends a request, and remembers the session ID in the response. The caller must apply a
    /// timeout.
    pub(crate) async fn call(&mut self, request: &Request<Vec<u8>>) -> io::Result<Answer> {
        let answer = exchange(&mut self.socket, &mut self.read, request).await?;
        let named = answer
            .response
            .text(&headers::SESSION)
            .and_then(|session| session.split(';').next());
        self.session = named.map(str::to_owned).or_else(|| self.session.take());
        Ok(answer)
    }
}

/// Whether the request's credentials are also valid on other nodes. A Digest response is tied to
/// one node's challenge (RFC 7616).
pub(crate) fn can_be_replayed(request: &Request<Vec<u8>>) -> bool {
    let login = request.text(&headers::AUTHORIZATION).unwrap_or_default();
    login.is_empty()
        || login
            .get(..6)
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case("basic "))
}
