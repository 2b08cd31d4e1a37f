//! The RTSP protocol: message framing, SDP and a client, over TCP or TLS. The balancer, the relay,
//! the agent and the worker library build on it.

pub mod client;
pub mod message;
pub mod sdp;
mod socket;
pub mod task;
pub mod tls;
pub mod tunnel;

pub use socket::{Duplex, Socket};

/// Returns the path of the request URL, without the query string or surrounding slashes.
pub fn path(request: &rtsp_types::Request<Vec<u8>>) -> &str {
    request
        .request_uri()
        .map_or("", |url| url.path().trim_matches('/'))
}
