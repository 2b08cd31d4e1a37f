//! The connection handling that the camera side and the viewer side of the balancer share.
//!
//! | Job | Modules |
//! |---|---|
//! | Reading a client's requests | `target`, `http_tunnel`, `udp` |
//! | Admission and authentication | `admission`, `auth_failures`, `guess_limit`, `tickets`, `sessions` |
//! | Connections to nodes | `node`, `node_tls`, `agent_client`, `load`, `exchange`, `passthrough`, `presence` |
//! | Handing connections over | `successor`, `departure`, `handover_connection`, `transfer` |
//! | Media threads | `threads` |

mod admission;
mod agent_client;
mod auth_failures;
pub mod departure;
mod exchange;
#[doc(hidden)]
pub mod fuzzing;
mod guess_limit;
mod handover_connection;
pub mod http_tunnel;
mod keyframe_clock;
mod load;
pub mod node;
mod node_tls;
mod passthrough;
pub mod presence;
mod sessions;
mod successor;
pub mod target;
pub mod threads;
mod tickets;
pub mod transfer;
pub mod udp;
mod unprotected;

use std::io;
use std::os::fd::OwnedFd;

pub use admission::{Admission, ClientKind, HANDSHAKE_TIMEOUT, Slot};
pub use agent_client::AgentClient;
pub use auth_failures::{AuthFailures, parse_basic_auth, user_of};
pub use exchange::{Answer, exchange, request_bytes};
pub use handover_connection::HandoverConnection;
pub use keyframe_clock::KeyframeClock;
pub use load::{ConnectionGuard, Load};
pub use node_tls::TlsSnapshot;
pub use passthrough::Passthrough;
pub use sessions::{Registration, SessionInfo, Sessions};
pub use successor::{HandoverKind, Introduction, Successor};
pub use tickets::{Authorized, SessionGrant, Tickets};
use tokio::net::TcpStream;
pub use unprotected::{Fallback, Unprotected};

/// Returns the 503 response for a client that gets no node or no connection slot. `request` is what
/// the client has sent.
pub fn unavailable(request: &[u8]) -> Vec<u8> {
    refusal("503 Service Unavailable", request)
}

pub fn refusal(status: &str, request: &[u8]) -> Vec<u8> {
    let sequence = header_value(request, "cseq").and_then(|value| value.parse::<u32>().ok());
    let header = sequence
        .map(|sequence| format!("CSeq: {sequence}\r\n"))
        .unwrap_or_default();
    format!("RTSP/1.0 {status}\r\n{header}\r\n").into_bytes()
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

/// Wraps the file descriptor of a TCP connection that another process has handed over.
///
/// # Errors
/// Fails if the file descriptor is not a socket.
pub fn adopt(file: OwnedFd) -> io::Result<TcpStream> {
    TcpStream::from_std(file.into())
}

/// Converts an age that another process has sent. An unknown age counts as zero.
pub fn instant_ago(age: Option<std::time::Duration>) -> tokio::time::Instant {
    let now = tokio::time::Instant::now();
    age.and_then(|age| now.checked_sub(age)).unwrap_or(now)
}
