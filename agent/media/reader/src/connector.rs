//! Lets a program that serves streams itself, such as the balancer, open the connections that the
//! library uses for legs.

use futures::future::BoxFuture;
use mtxfleet_rtsp::Socket;

/// User name and password for RTSP.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user name. If empty, the user name from the URL is used.
    pub user: String,
    /// The password, or a JSON Web Token, which works with any user name.
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// Chooses the node and the credentials for each new leg, and connects to that node.
pub trait Connector: std::fmt::Debug + Send + Sync {
    /// Connects to `node`, given as `host:port`, or to any suitable node if `node` is `None`. If
    /// `apart` is true, the chosen node must differ from the node that currently delivers the
    /// stream.
    ///
    /// # Errors
    ///
    /// Fails if no node can be reached.
    fn connect<'a>(
        &'a self,
        node: Option<&'a str>,
        apart: bool,
    ) -> BoxFuture<'a, std::io::Result<NodeConnection>>;

    /// Returns the stream's owner, unless it is unknown or cannot be reached.
    fn owner(&self) -> BoxFuture<'_, Option<crate::Owner>> {
        Box::pin(std::future::ready(None))
    }

    /// Whether the stream is read from its owner whenever that is possible. Otherwise it is read
    /// there only while no distribution node delivers it.
    fn prefers_owner(&self) -> bool {
        false
    }

    /// Whether the stream may get a new owner although its node is not draining. The owner is then
    /// looked up continuously.
    fn expects_new_owner(&self) -> bool {
        false
    }

    /// Reports that a node rejected these credentials.
    fn refused(&self, _credentials: &LegCredentials) {}

    /// Whether a leg that uses these credentials should be replaced, because they may soon be
    /// revoked.
    fn is_outdated(&self, _credentials: &LegCredentials) -> bool {
        false
    }

    /// Returns the credentials and address of a viewer of this stream. Recordings are read on that
    /// viewer's behalf.
    fn viewer(&self) -> Option<(LegCredentials, std::net::IpAddr)> {
        None
    }
}

/// An open connection to a node, on which nothing has been sent yet.
#[derive(Debug)]
pub struct NodeConnection {
    pub socket: Socket,
    /// The node's `host:port`.
    pub address: String,
    pub leg_credentials: LegCredentials,
}

/// The credentials for one leg.
#[derive(Debug, Clone, Default)]
pub struct LegCredentials {
    /// Lets the [`Connector`] recognize whose credentials these are.
    pub id: u64,
    pub login: Option<Credentials>,
    /// Query parameters to append to the URL, such as a token. May be empty.
    pub query: String,
}
