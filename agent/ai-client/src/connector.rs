//! Lets the caller choose the node for each leg. The balancer uses this, because it has no other load balancer in front
//! of the nodes.

use futures::future::BoxFuture;

use crate::config::Credentials;

/// Chooses the address and credentials for each new leg.
pub trait Connector: std::fmt::Debug + Send + Sync {
    /// Returns the route for a new leg. `node` is the address from a move command, or `None` for any node. If `apart`
    /// is set, the node should differ from the one that the stream's other readers use.
    ///
    /// # Errors
    /// Fails if no node can be reached.
    fn route<'a>(&'a self, node: Option<&'a str>, apart: bool) -> BoxFuture<'a, std::io::Result<Route>>;

    /// Called when the server rejects the route's credentials.
    fn refused(&self, _pass: &Route) {}

    /// Returns the route and IP address of the viewer on whose behalf recordings are read.
    fn viewer(&self) -> Option<(Route, std::net::IpAddr)> {
        None
    }
}

/// The address and credentials for one leg.
#[derive(Debug, Clone)]
pub struct Route {
    /// The RTSP address as `host:port`.
    pub rtsp: String,
    /// True if `rtsp` is a local tunnel that accepts only one connection. The server behind it is already connected.
    pub is_tunnel: bool,
    pub login: Option<Credentials>,
    /// Extra query parameters, such as a token, to append after the worker and leg IDs. May be empty.
    pub query: String,
}
