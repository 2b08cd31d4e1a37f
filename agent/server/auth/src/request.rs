//! The request with which MediaMTX asks whether to admit a client.

use std::net::IpAddr;

use mediamtx_config::Network;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The request that MediaMTX sends to an HTTP authentication server (see "Authentication" in its
/// documentation). Unknown fields are preserved for forwarding.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuthRequest {
    #[serde(default)]
    pub ip: String,
    #[serde(default)]
    pub user: String,
    #[serde(default)]
    pub password: String,
    #[serde(default)]
    pub token: String,
    pub action: String,
    #[serde(default)]
    pub path: String,
    /// Whether `ip` may be that of a proxy, so that it matches no list of networks.
    #[serde(skip)]
    pub is_proxied: bool,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

impl AuthRequest {
    /// Adds the remaining fields that MediaMTX sends.
    #[must_use]
    pub fn with_details(mut self, protocol: &str, query: &str, user_agent: &str) -> Self {
        let fields = [
            ("protocol", protocol.into()),
            ("id", Value::Null),
            ("query", query.into()),
            ("userAgent", user_agent.into()),
        ];
        self.rest
            .extend(fields.map(|(name, value)| (name.to_owned(), value)));
        self
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        self.ip.parse().ok().filter(|_| !self.is_proxied)
    }

    pub(super) fn is_from(&self, networks: &[Network]) -> bool {
        self.address()
            .is_some_and(|address| networks.iter().any(|network| network.contains(address)))
    }

    pub(super) fn text(&self, field: &str) -> &str {
        self.rest
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    /// Returns a query parameter as MediaMTX reads a token. The parameter must occur once, and the
    /// query must have no semicolon and no invalid escape.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let query = self.text("query");
        let is_escape =
            |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if query.contains(';') || !query.split('%').skip(1).all(is_escape) {
            return None;
        }

        let mut pairs =
            url::form_urlencoded::parse(query.as_bytes()).filter(|(key, _)| key == name);
        let (_, value) = pairs.next()?;
        pairs.next().is_none().then(|| value.into_owned())
    }
}
