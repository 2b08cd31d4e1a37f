//! Lists the clients that are connected to MediaMTX with their user names, and the users that
//! MediaMTX would accept.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hyper::Method;
use mtxfleet_node::server::sample::{Protocol, ServerProblem, SessionState};
use mtxfleet_wire::UnixMillis;
use tokio::time::Instant;

use super::client::Client;
use super::listing::{self, PROTOCOLS};
use super::{MediaMtx, disabled, security};

/// How long MediaMTX's list of users is cached. When many clients connect together, MediaMTX's
/// configuration is then read only once.
const USERS_TTL: Duration = Duration::from_secs(1);

/// A session of any protocol. It has no `Debug`, because the query can contain a password or a
/// token.
#[derive(Clone)]
#[expect(
    missing_debug_implementations,
    reason = "the query must not reach a log"
)]
pub struct ClientSession {
    pub protocol: Protocol,
    pub id: String,
    pub created: UnixMillis,
    /// An idle session has authenticated, but is paused or has not started.
    pub state: SessionState,
    pub stream: String,
    pub query: String,
    /// Empty if the client sent no user name.
    pub user: String,
    /// The client's `host:port`.
    pub address: String,
    /// Whether this is an HLS session that presented `hlsCDNSecret` instead of a user's credentials.
    pub is_cdn: bool,
}

impl ClientSession {
    pub fn ip(&self) -> Option<IpAddr> {
        self.address
            .parse::<SocketAddr>()
            .ok()
            .map(|address| address.ip().to_canonical())
    }

    /// Returns the first value of a query parameter.
    pub fn parameter(&self, name: &str) -> Option<String> {
        url::form_urlencoded::parse(self.query.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    }
}

#[derive(Debug, Default)]
pub(super) struct KnownUsers {
    read: Option<Instant>,
    names: HashSet<String>,
    /// The URL of the authentication server that MediaMTX uses instead of a list of users.
    auth_url: Option<String>,
}

impl MediaMtx {
    /// Lists every MediaMTX session that has requested a stream, including sessions that other
    /// nodes opened.
    ///
    /// # Errors
    ///
    /// Fails if the API is unreachable or its response is unexpected, like [`Self::sample`].
    pub async fn clients(&self) -> Result<Vec<ClientSession>, ServerProblem> {
        let list = async |client: &mut Client| {
            let mut all = Vec::new();
            let mut unlisted = Vec::new();
            for protocol in PROTOCOLS {
                match listing::clients(client, protocol).await? {
                    Some(sessions) => all.extend(sessions),
                    None => unlisted.push(protocol),
                }
            }

            disabled::confirm(client, &unlisted).await?;
            all.retain(|session: &ClientSession| !session.stream.is_empty());
            Ok(all)
        };

        self.with_command_client(list).await
    }

    /// Whether the running MediaMTX authenticates clients itself and has a user with this name.
    pub async fn has_user(&self, name: &str) -> bool {
        self.known_users().await.names.contains(name)
    }

    /// Whether MediaMTX currently sends its authentication requests to `url`.
    pub async fn authenticates_at(&self, url: &str) -> bool {
        self.known_users().await.auth_url.as_deref() == Some(url)
    }

    async fn known_users(&self) -> tokio::sync::MutexGuard<'_, KnownUsers> {
        let mut known = self.known_users.lock().await;
        if known.read.is_none_or(|read| read.elapsed() >= USERS_TTL) {
            let config = self
                .request(Method::GET, "/v3/config/global/get".to_owned(), "")
                .await
                .ok()
                .flatten();
            let names = config
                .as_deref()
                .and_then(security::internal_users)
                .unwrap_or_default();
            *known = KnownUsers {
                read: Some(Instant::now()),
                names,
                auth_url: config.as_deref().and_then(security::auth_url),
            };
        }

        known
    }
}
