//! RTSP message framing, SDP parsing and an RTSP client, which the balancer, the relay, the agent
//! and the worker library build on. This crate also contains the connection handling shared by the
//! camera side and the viewer side of the balancer.
//!
//! The main modules are:
//!
//! - Protocol: `message` (framing), `sdp`, `client`, `target` (request URLs) and `http_tunnel`.
//! - Connections to nodes: `node`, `agent_client`, `load` (connection counts), `exchange` (one
//!   request on behalf of a client) and `splice` (forwarding).
//! - TLS: `tls`, `node_tls` and `tunnel`.
//! - Admission and authentication: `admission`, `auth_failures`, `guess_limit`, `tickets` and
//!   `sessions`.
//! - Handing connections to a new process during an upgrade: `successor` and `transfer`.
//! - Media threads: `threads`.

pub mod client;

#[doc(hidden)]
pub mod fuzzing;

pub mod http_tunnel;

pub mod message;

pub mod sdp;

pub mod target;

pub mod node;

mod admission;

mod agent_client;

mod exchange;

mod load;

mod auth_failures;

mod guess_limit;

mod sessions;

mod splice;

mod successor;

mod tickets;

mod keyframe_clock;

mod node_tls;

pub mod threads;

pub mod tls;

pub mod transfer;

pub mod tunnel;

mod unprotected;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

pub use admission::{Admission, ClientKind, HANDSHAKE_TIMEOUT, Slot};
pub use agent_client::AgentClient;
pub use auth_failures::{AuthFailures, parse_basic_auth, user_of};
pub use exchange::{Answer, exchange, request_bytes};
pub use keyframe_clock::KeyframeClock;
pub use load::{ConnectionGuard, Load};
pub use node_tls::TlsSnapshot;
pub use sessions::{Registration, SessionInfo, Sessions};
pub use splice::Splice;
pub use successor::{HandoverConnection, HandoverKind, Successor};
pub use tickets::Tickets;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::either::Either;
pub use unprotected::{Fallback, Unprotected};

/// Returns the 503 response for a client that gets no node or no connection slot. `request` is what
/// the client has sent.
pub fn unavailable(request: &[u8]) -> Vec<u8> {
    let sequence = header_value(request, "cseq").and_then(|value| value.parse::<u32>().ok());
    let header = sequence
        .map(|sequence| format!("CSeq: {sequence}\r\n"))
        .unwrap_or_default();
    format!("RTSP/1.0 503 Service Unavailable\r\n{header}\r\n").into_bytes()
}
/// Finds a header among the complete lines of an RTSP or HTTP request, which need not be complete
/// or valid itself.
fn header_value<'a>(request: &'a [u8], name: &str) -> Option<&'a str> {
    let lines = request
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"));
    let mut headers = lines.filter_map(|line| std::str::from_utf8(line).ok()?.split_once(':'));
    headers
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
}

pub trait Duplex:
    AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin + std::any::Any
{
}
impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin + 'static> Duplex for T {}

/// A plain TCP connection (left) or a TLS connection (right).
pub type Socket = Either<TcpStream, Box<dyn Duplex>>;

/// Returns the file descriptor of a plain TCP connection, which can be passed to another process.
/// Returns `None` for TLS connections, which need [`transfer`].
pub fn plain_fd(socket: &Socket) -> Option<BorrowedFd<'_>> {
    match socket {
        Either::Left(plain) => Some(plain.as_fd()),
        Either::Right(_) => None,
    }
}

/// Wraps the file descriptor of a TCP connection that another process has handed over.
///
/// # Errors
/// Fails if the file descriptor is not a socket.
pub fn adopt(file: OwnedFd) -> io::Result<TcpStream> {
    TcpStream::from_std(file.into())
}

/// Returns the path of the request URL, without the query string or surrounding slashes.
pub fn path(request: &rtsp_types::Request<Vec<u8>>) -> &str {
    request
        .request_uri()
        .map_or("", |url| url.path().trim_matches('/'))
}
