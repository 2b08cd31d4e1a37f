//! Types for the fleet settings: the value of the gossip key `settings` and the bodies of
//! `/v1/settings`. Gossip carries only version information, because the settings themselves contain
//! passwords.

use serde::{Deserialize, Serialize};

use crate::{SettingsId, UnixMillis};

/// The state of the fleet settings on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SettingsReport {
    /// The version of the fleet settings that is in effect on the node. Absent if the node has not
    /// received any version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<SettingsId>,
    /// A digest of the versions of the fleet settings that the node knows. Two nodes that know the
    /// same versions have the same digest.
    pub known: u64,
    /// Whether the node rejected the newest version of the fleet settings because it conflicts with
    /// the node's own configuration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Whether the agent has the current fleet settings but has not yet passed their users to
    /// MediaMTX.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unwritten: bool,
    /// Whether the agent has not been able to write the current fleet settings to its disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unsaved: bool,
    /// Whether the node rejects all clients until it has received the fleet settings and applied
    /// them to MediaMTX.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
}

/// One version in the response of `GET /v1/settings/history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsVersion {
    /// The name of the version, such as `14-6bf7dacf`.
    pub version: SettingsId,
    /// The earlier version of the settings on which this change was based.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<SettingsId>,
    /// When the change was made.
    pub at: UnixMillis,
    /// The author of the change.
    pub by: String,
    /// The reason for the change.
    pub why: String,
    /// Whether this version lost a conflict with a concurrent change, and no operator has resolved
    /// the conflict yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
}

/// The response of `GET /v1/settings`, which contains the newest version or the requested one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsView {
    /// The version. Absent if the fleet has no settings yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<SettingsVersion>,
    /// The settings as TOML, with the same keys as `agent.toml`.
    pub text: String,
    /// The keys that are set in the responding node's own configuration. On that node, they
    /// override the fleet settings.
    #[serde(default)]
    pub own: Vec<String>,
}

/// The route at which `mtxfleet require-auth` lists the [`UnauthenticatedClientView`]s of the whole
/// fleet, each after the name of its node or balancer.
pub const UNAUTHENTICATED_PATH: &str = "/v1/control/unauthenticated";

/// A connected client that has no valid credentials and would be rejected if it reconnected.
/// `GET /v1/unauthenticated-clients` lists these clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "StrangerView"))]
pub struct UnauthenticatedClientView {
    /// The name of the stream.
    pub stream: String,
    /// True for a publisher, false for a reader.
    pub publishes: bool,
    /// The protocol that the client uses.
    pub protocol: String,
    /// The client's `host:port`, as seen by MediaMTX.
    pub address: String,
    /// The user name that the client sent. Empty if it sent no credentials.
    pub user: String,
}

/// The body of `POST /v1/settings`, which replaces the fleet settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "SettingsOrder"))]
pub struct SettingsCommand {
    /// The version on which the change is based. Omit it if the fleet had no settings. The change
    /// is rejected if a different version is now in effect.
    #[serde(default)]
    pub from: Option<SettingsId>,
    /// The complete new settings, as TOML.
    pub text: String,
    /// The author of the change, which is recorded in the history.
    #[serde(default)]
    pub by: String,
    /// The reason for the change, which is recorded in the history.
    #[serde(default)]
    pub why: String,
    /// Versions of the settings that lost a conflict with a concurrent change. This change marks
    /// them as resolved, so that they are no longer reported.
    #[serde(default)]
    pub settles: Vec<SettingsId>,
}
