//! How a camera began to publish, so that it can be done again at another node, with its own login.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_fanout::message::{Headers as _, parse};
use mtxfleet_rtsp::node::Node;
use mtxfleet_rtsp::{Counted, Socket, request_bytes};
use mtxfleet_wire::NodeId;
use rtsp_types::{Message, Method, Request, Response, StatusCode, headers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use crate::Publishing;
use crate::plan::{OpenError, PathState};

/// MediaMTX answers a wrong login after 2 s.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// The requests that a node accepted.
#[derive(Debug, Clone)]
pub(crate) struct Handshake {
    pub client: SocketAddr,
    /// The user name that the first node accepted, which may be that of a ticket.
    pub user: String,
    pub authenticated: Instant,
    pub announce: Request<Vec<u8>>,
    /// With the channels that were agreed upon, and that of the RTP packets apart.
    pub setups: Vec<(Request<Vec<u8>>, u8)>,
    pub record: Request<Vec<u8>>,
}

/// A connection to a node, and what was read of it and belongs to nobody yet.
#[derive(Debug)]
pub(crate) struct Connection {
    pub node: NodeId,
    pub socket: Socket,
    pub read: BytesMut,
    /// As the node named it.
    pub session: Option<String>,
    pub _counted: Counted,
}

impl Handshake {
    /// What the camera records to.
    pub(crate) fn url(&self) -> &str {
        self.record.request_uri().or(self.announce.request_uri()).map_or("*", |url| url.as_str())
    }

    /// Publishes at another node. Not bounded in time.
    pub(crate) async fn repeat(&self, publishing: &Publishing, node: &Node) -> Result<Connection, OpenError> {
        let away = |error: io::Error| OpenError::Unreachable(error.to_string());
        let mut connection = publishing.connect(node, self.client).await.map_err(away)?;
        let with_ticket = publishing.settings.tickets.apply(node, &self.announce).await;
        let requests = [with_ticket.as_ref().unwrap_or(&self.announce)]
            .into_iter()
            .chain(self.setups.iter().map(|(setup, _)| setup))
            .chain([&self.record]);
        for (number, request) in requests.enumerate() {
            let mut request = request.clone();
            request.insert_header(headers::CSEQ, (number + 1).to_string());
            request.remove_header(&headers::SESSION);
            if let Some(session) = &connection.session {
                request.insert_header(headers::SESSION, session.clone());
            }
            let answer = connection.call(&request).await.map_err(away)?;
            if answer.status() != StatusCode::Ok {
                return Err(OpenError::Refused(answer.status().into()));
            }
        }
        Ok(connection)
    }

    /// What is at a node that has closed the camera's connection. Who may publish may not be told who else does.
    pub(crate) async fn path_state(&self, publishing: &Publishing, node: &Node) -> PathState {
        let mut describe = self.announce.clone().replace_body(Vec::new());
        describe.set_method(Method::Describe);
        describe.remove_header(&headers::CONTENT_TYPE);
        let asked = async { publishing.connect(node, self.client).await?.call(&describe).await };
        match timeout(ANSWERS_WITHIN, asked).await {
            Ok(Ok(answer)) if answer.status() == StatusCode::NotFound => PathState::Free,
            Ok(Ok(_)) => PathState::Taken,
            Ok(Err(_)) | Err(_) => PathState::Gone,
        }
    }
}

impl Connection {
    async fn call(&mut self, request: &Request<Vec<u8>>) -> io::Result<Response<Vec<u8>>> {
        self.socket.write_all(&request_bytes(request)).await?;
        loop {
            let (message, _) = next(&mut self.socket, &mut self.read).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            if let Message::Response(answer) = message {
                self.note_session(&answer);
                return Ok(answer);
            }
        }
    }

    pub(crate) fn note_session(&mut self, answer: &Response<Vec<u8>>) {
        let named = answer.text(&headers::SESSION).and_then(|session| session.split(';').next());
        self.session = named.map(str::to_owned).or_else(|| self.session.take());
    }
}

/// The next message of a connection, and its bytes; `None` at its end. May be dropped and called again without loss.
pub(crate) async fn next(
    from: &mut (impl tokio::io::AsyncRead + Unpin),
    read: &mut BytesMut,
) -> io::Result<Option<(Message<Vec<u8>>, BytesMut)>> {
    loop {
        if let Some((message, length)) = parse(read)? {
            return Ok(Some((message, read.split_to(length))));
        }
        read.reserve(16 * 1024);
        if from.read_buf(read).await? == 0 {
            return Ok(None);
        }
    }
}

/// Whether the login goes for other nodes, too: an answer to one node's challenge does not (RFC 7616).
pub(crate) fn can_be_repeated(request: &Request<Vec<u8>>) -> bool {
    let login = request.text(&headers::AUTHORIZATION).unwrap_or_default();
    login.is_empty() || login.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case("basic "))
}
