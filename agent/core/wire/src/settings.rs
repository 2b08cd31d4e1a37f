//! The fleet's settings: what gossip says of them (key `settings`), and the bodies of `/v1/settings`. The text itself never goes through
//! gossip: it holds passwords.

use serde::{Deserialize, Serialize};

use crate::{SettingsId, UnixMillis};

/// Which settings a node has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SettingsReport {
    /// The version in force; `None`: it has heard of none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<SettingsId>,
    /// The same at two nodes that know the same versions.
    pub known: u64,
    /// The newest version is not in force there: its own configuration does not go with it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Its agent has this version, and its MediaMTX has not got the users of it yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unwritten: bool,
    /// It lets nobody in until it has heard which settings the fleet has, and its MediaMTX has them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
}

/// One version in `GET /v1/settings/history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsVersion {
    pub version: SettingsId,
    /// The one that it was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<SettingsId>,
    pub at: UnixMillis,
    /// Who made it.
    pub by: String,
    pub why: String,
    /// Another one was made beside it, and holds; nobody has said yet what is to come of this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
}

/// `GET /v1/settings`: the newest version, or the one that was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsView {
    /// `None`: the fleet has no settings yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<SettingsVersion>,
    /// TOML, with keys of `agent.toml`.
    pub text: String,
    /// Keys that stand in the own configuration of the node that answers: there these hold, whatever the fleet's settings say.
    #[serde(default)]
    pub own: Vec<String>,
}

/// One who is connected and has no login that would let it in again, in `GET /v1/strangers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StrangerView {
    pub stream: String,
    /// It publishes, and does not watch.
    pub publishes: bool,
    pub protocol: String,
    /// `host:port`, as MediaMTX sees it.
    pub address: String,
    /// The login that it has shown; empty without any.
    pub user: String,
}

/// Body of `POST /v1/settings`: the text that is to hold from now on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SettingsOrder {
    /// The version that it was made from; none where there was none. Where another one holds by now, the change is refused.
    #[serde(default)]
    pub from: Option<SettingsId>,
    pub text: String,
    /// For the history.
    #[serde(default)]
    pub by: String,
    #[serde(default)]
    pub why: String,
    /// Versions that were lost to others, and of which nobody is to be reminded any more.
    #[serde(default)]
    pub settles: Vec<SettingsId>,
}
