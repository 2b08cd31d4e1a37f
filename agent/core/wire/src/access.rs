//! Request and response bodies with which a balancer authenticates clients and learns of revoked
//! access.
//!
//! A balancer exchanges a client's password for a ticket, which is a credential that MediaMTX can
//! verify cheaply. The balancer also asks the agents which of its client sessions have had their
//! access revoked.

use serde::{Deserialize, Serialize};

use crate::UnixMillis;

/// Separates the real user name from the tag that identifies the password, in the substitute
/// credentials (a ticket) that a balancer sends to MediaMTX.
const TICKET_SEPARATOR: &str = ".ticket-";

/// Returns the user name for a ticket, the substitute credentials that a balancer sends to
/// MediaMTX. `tag` identifies which of the user's passwords it was issued for.
pub fn ticket_user(name: &str, tag: &str) -> String {
    format!("{name}{TICKET_SEPARATOR}{tag}")
}

/// Splits a session's user name into the real user name and the tag that identifies the password.
/// Only a balancer's substitute credentials (a ticket) have a tag.
pub fn split_ticket_user(user: &str) -> (&str, Option<&str>) {
    user.rsplit_once(TICKET_SEPARATOR)
        .map_or((user, None), |(name, tag)| (name, Some(tag)))
}

/// A user name and a password.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BasicCredentials {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl std::fmt::Debug for BasicCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BasicCredentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The response of `POST /v1/tickets`, with which a balancer exchanges a client's password for
/// credentials that MediaMTX can verify cheaply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TicketView {
    /// The credentials that the balancer sends to this node's MediaMTX in place of the client's. If
    /// absent, it sends the client's own credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<BasicCredentials>,
    /// Whether this node issues and accepts session grants (`POST /v1/grants`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grants: bool,
    /// Whether it also does so for RTMP publishers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rtmp_grants: bool,
}

/// The start of every session grant. A grant is a password with which a balancer reconnects a
/// client that a token or the authentication server has admitted.
pub const GRANT_PREFIX: &str = "mtxfleet-grant.";

/// The query parameter that carries a session grant in a balancer's request for recordings.
pub const GRANT_PARAMETER: &str = "mtxfleet-grant";

/// The query parameter that marks a request that external authentication has already refused, so
/// that the authentication server is not asked twice.
pub const REFUSED_PARAMETER: &str = "mtxfleet-refused";

/// The body of `POST /v1/grants`. It describes a client of a balancer.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GrantRequest {
    /// The client's user name, which may be empty.
    pub user: String,
    /// The client's password, or the grant to renew.
    pub password: String,
    /// True for a publisher, and false for a reader.
    pub publishes: bool,
    /// The name of the stream.
    pub stream: String,
    /// The query of the client's URL.
    pub query: String,
    /// The client's IP address. It is used only if the caller is in `access.balancers`.
    pub address: String,
    /// The client's `User-Agent` header.
    pub user_agent: String,
    /// Whether the client uses RTMP instead of RTSP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rtmp: bool,
}

impl std::fmt::Debug for GrantRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrantRequest")
            .field("stream", &self.stream)
            .finish_non_exhaustive()
    }
}

/// The response of `POST /v1/grants`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GrantView {
    /// The credentials that the balancer sends to MediaMTX in place of the client's. Absent if the
    /// client was refused or is a user in the fleet settings.
    pub grant: Option<BasicCredentials>,
    /// True if external authentication refused the client.
    pub refused: bool,
}

/// A camera or viewer that is connected to a balancer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerSession {
    /// The user name that the node accepted. Empty for an anonymous client.
    pub user: String,
    /// The client's IP address. Empty if the nodes see the balancer's address instead.
    pub address: String,
    /// True for a publisher, and false for a reader.
    pub publishes: bool,
    /// The name of the stream.
    pub stream: String,
    /// Milliseconds since the client authenticated.
    pub age_ms: u64,
}

/// The body of `POST /v1/revocations/check`, with which a balancer asks which of its clients have
/// had their access revoked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SessionCheck {
    /// The balancer's name.
    pub balancer: String,
    /// The sessions to check.
    pub sessions: Vec<BalancerSession>,
}

/// The response of `POST /v1/revocations/check`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SessionCheckResult {
    /// A number that changes whenever this agent's answer about which sessions are revoked might
    /// change. Zero if no access was revoked recently.
    pub revision: u64,
    /// The sessions that the balancer must disconnect, as indices into the `sessions` list of the
    /// request.
    pub revoked: Vec<usize>,
}

/// A session that was disconnected because its access was revoked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndedSession {
    /// When the session was disconnected.
    pub at: UnixMillis,
    /// The user name.
    pub user: String,
    /// The name of the stream.
    pub stream: String,
    /// True for a publisher, and false for a reader.
    pub publishes: bool,
    /// The balancer that held the session. Absent for a session at the node's MediaMTX.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer: Option<String>,
    /// The name of the worker, if the session was a worker's connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
}

/// The response of `GET /v1/revocations`, which lists the sessions that were disconnected because
/// their access was revoked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevocationsView {
    /// The current time on this agent's clock.
    pub at: UnixMillis,
    /// True while the agent may still disconnect more sessions because of the latest change to the
    /// access rules.
    pub in_progress: bool,
    /// The most recently ended sessions, oldest first.
    pub ended: Vec<EndedSession>,
    /// When this agent last noticed that a permission was withdrawn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn: Option<UnixMillis>,
    /// The balancers that have checked their sessions with this agent since that withdrawal took
    /// effect.
    #[serde(default)]
    pub confirmed_by: Vec<String>,
}
