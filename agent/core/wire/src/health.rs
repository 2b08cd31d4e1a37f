//! The results of a node's own health checks, which it gossips, and the availability statistics
//! that `GET /v1/availability` returns.

use serde::{Deserialize, Serialize};

use crate::{InstanceId, NodeId, Role, UnixMillis};

/// A failed health check, as detected by the node's own agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", schemars(rename = "Ill"))]
pub enum HealthFault {
    /// The MediaMTX API does not respond.
    Server,
    /// The MediaMTX API responds incorrectly, for example because the password is wrong or another
    /// program uses the port. Streams may be unaffected.
    Api,
    /// The RTSP port does not respond.
    Rtsp,
    /// Streams are requested from the node, but none of them delivers any data.
    Streams,
    /// The disk that stores recordings is full.
    Disk,
}

impl HealthFault {
    pub const ALL: [Self; 5] = [
        Self::Server,
        Self::Api,
        Self::Rtsp,
        Self::Streams,
        Self::Disk,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Api => "api",
            Self::Rtsp => "rtsp",
            Self::Streams => "streams",
            Self::Disk => "disk",
        }
    }

    /// Whether MediaMTX itself is failing, so that a restart may help. With any other fault,
    /// connected readers still receive frames.
    pub const fn is_server_failure(self) -> bool {
        matches!(self, Self::Server | Self::Rtsp | Self::Streams)
    }
}

impl std::fmt::Display for HealthFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A node's report on its own health, and on failures that it has observed in other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthReport {
    /// The failed health checks. The list is empty if the node is healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "ills")]
    pub faults: Vec<HealthFault>,
    /// How many times the agent has restarted MediaMTX since the node became unhealthy.
    #[serde(default)]
    pub restarts: u32,
    /// The agent has exhausted its recovery attempts, and the node asks to be replaced.
    #[serde(default)]
    #[serde(rename = "hopeless")]
    pub needs_replacement: bool,
    /// MediaMTX has not responded yet and may still be starting. This is set for at most one minute
    /// after the agent starts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// Live nodes whose RTSP port this node could not reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<NodeId>,
    /// The instance replacements that this node recently requested as orchestrator. The next
    /// orchestrator counts them against its own limit on replacements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Replaced>,
    /// Instances that the cloud is terminating on its own initiative. A node reports these while it
    /// is the orchestrator. The nodes on those instances drain in the remaining time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ending: Vec<InstanceId>,
}

/// An instance that the orchestrator asked the cloud to replace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Replaced {
    /// The cloud instance ID.
    pub instance: InstanceId,
    /// How many seconds before this report the replacement was requested. An age is used so that
    /// nodes do not depend on each other's clocks.
    pub seconds_ago: u32,
}

/// The cluster, node or stream that an availability statistic describes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", tag = "kind", content = "name")]
#[cfg_attr(feature = "schema", schemars(rename = "Subject"))]
pub enum AvailabilitySubject {
    /// All nodes of one role, which count as available while at least one is in service.
    Cluster(Role),
    /// One node.
    Node(String),
    /// One stream.
    Stream(String),
}

/// How long a cluster, node or stream was available during the time that it was monitored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Availability {
    /// The time during which the subject was available.
    pub available_seconds: u64,
    /// The time during which the subject was monitored.
    pub watched_seconds: u64,
}

impl Availability {
    /// Returns the available fraction of the monitored time, from 0 to 1, or `None` if nothing was
    /// monitored.
    pub fn ratio(&self) -> Option<f64> {
        (self.watched_seconds > 0)
            .then(|| self.available_seconds as f64 / self.watched_seconds as f64)
    }
}

/// One entry in the response of `GET /v1/availability`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AvailabilityLine {
    #[serde(flatten)]
    pub of: AvailabilitySubject,
    /// The start of the current period of uninterrupted availability. Null if the subject is
    /// unavailable now.
    pub up_since: Option<UnixMillis>,
    /// The availability over the last day.
    pub day: Availability,
    /// The availability over the last week.
    pub week: Availability,
    /// The availability over the last month.
    pub month: Availability,
}

/// The response of `GET /v1/availability`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AvailabilityView {
    /// When the statistics were computed. They are updated once a minute.
    pub at: UnixMillis,
    /// The entries for clusters, then nodes, then streams.
    pub lines: Vec<AvailabilityLine>,
}
