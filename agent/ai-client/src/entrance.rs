//! How legs come into the fleet where there is no load balancer before it: for one that serves streams itself.

use futures::future::BoxFuture;

use crate::config::Credentials;

/// Says for each new leg where it connects, and as whom.
pub trait Entrance: std::fmt::Debug + Send + Sync {
    /// `node` is the address that an order names; without one any node will do, and `apart` another than the stream's others read from.
    ///
    /// # Errors
    /// When no node can be reached.
    fn pass<'a>(&'a self, node: Option<&'a str>, apart: bool) -> BoxFuture<'a, std::io::Result<Pass>>;

    /// The server did not take it.
    fn refused(&self, _pass: &Pass) {}

    /// For whom recordings are read, and where that one is.
    fn viewer(&self) -> Option<(Pass, std::net::IpAddr)> {
        None
    }
}

/// For one leg.
#[derive(Debug, Clone)]
pub struct Pass {
    /// `host:port`.
    pub rtsp: String,
    /// That is a tunnel, which takes one connection: the server behind it has been reached.
    pub is_tunnel: bool,
    pub login: Option<Credentials>,
    /// What stands in the URL behind worker and leg, such as a token; empty or not.
    pub query: String,
}
