//! The Redis keys of the registry and the records stored under them. Agents and workers both use
//! these definitions. `docs/ref/registry.md` documents the same layout for operators.

use serde::{Deserialize, Serialize};

use crate::{
    Bitrate, ClusterName, DrainId, LegId, LoadReport, NodeFacts, NodeId, NodeState, Phase,
    RequestedBy, StitchCounters, StreamName, UnixMillis, WorkerId,
};

/// Builds the names of one cluster's Redis keys and channels. All names share the hash tag
/// `{cluster}`, so that multi-key scripts work on Redis Cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryKeys {
    prefix: String,
}

impl RegistryKeys {
    pub fn new(cluster: &ClusterName) -> Self {
        Self {
            prefix: format!("mtxfleet:{{{cluster}}}"),
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}:{name}", self.prefix)
    }

    /// The key of a table that only orchestrators write, such as `decisions`.
    pub fn table(&self, name: &str) -> String {
        self.key(name)
    }

    /// The key of a string that holds [`crate::SCHEMA`].
    pub fn schema(&self) -> String {
        self.key("schema")
    }

    /// The key of the hash that maps each node ID to its [`NodeRecord`].
    pub fn nodes(&self) -> String {
        self.key("nodes")
    }

    /// The key of the hash that maps each stream name to its [`StreamRecord`].
    pub fn streams(&self) -> String {
        self.key("streams")
    }

    /// The key of the hash that maps the ID of each worker connection to its [`LegRecord`].
    pub fn legs(&self) -> String {
        self.key("legs")
    }

    /// The key of the hash that holds a [`WorkerRecord`] for each pair of worker and stream.
    /// [`worker_field`] builds the field names.
    pub fn workers(&self) -> String {
        self.key("workers")
    }

    /// The key of the hash that holds one worker's saved position in one stream.
    ///
    /// The field `record` is the [`crate::Checkpoint`]. The fields `holder` and `epoch` identify
    /// the worker process that may currently write it, and `written` is the `epoch` that wrote the
    /// record.
    pub fn checkpoint(&self, worker: &WorkerId, stream: &StreamName) -> String {
        self.key(&format!("checkpoint:{}", worker_field(worker, stream)))
    }

    /// The key of a string that records when an agent found that Redis had lost all its data, in
    /// milliseconds since the Unix epoch. If a worker finds no checkpoint, this key tells it that
    /// one may have been lost. The key expires after [`crate::CHECKPOINT_TTL`].
    pub fn emptied(&self) -> String {
        self.key("emptied")
    }

    /// The key of the hash that maps each stream name to a JSON object that describes its camera.
    /// It is read if `cameras.redis` is set, and only the operator writes it.
    pub fn cameras(&self) -> String {
        self.key("cameras")
    }

    /// The key of the hash that maps each draining node's ID to its [`DrainSlot`]. Only the Redis
    /// scripts that let drains start and end write it.
    pub fn drains_in_progress(&self) -> String {
        self.key("drains-under-way")
    }

    /// The key of the capped stream of finished drains. The field `record` of each entry holds a
    /// [`DrainRecord`].
    pub fn drain_records(&self) -> String {
        self.key("drain-records")
    }

    /// The key of the expiring hash that holds the lease of a role's orchestrator.
    ///
    /// Its fields are the `node`, the ID of the agent process (`run`) and the election term
    /// (`epoch`). The key is absent while no node holds the lease. Only the lease script writes it.
    pub fn lease(&self, role: crate::Role) -> String {
        self.key(&format!("lease:{role}"))
    }

    /// The key of the hash that identifies a role's most recently elected orchestrator. The key
    /// never expires, and an orchestrator's writes are checked against it.
    ///
    /// Its fields are the `node`, the ID of the agent process (`run`), the election term (`epoch`),
    /// and the Redis replication ID at the time of the election (`history`).
    pub fn term(&self, role: crate::Role) -> String {
        self.key(&format!("term:{role}"))
    }

    /// The name of the pub/sub channel that carries [`crate::FleetEvent`]s.
    pub fn events(&self) -> String {
        self.key("events")
    }

    /// The key of the capped stream from which subscribers read the events that they missed. The
    /// field `event` of each entry holds a [`crate::FleetEvent`].
    pub fn event_log(&self) -> String {
        self.key("event-log")
    }

    /// The key of the capped stream of worker reports. The field `report` of each entry holds a
    /// [`crate::WorkerReport`].
    pub fn worker_reports(&self) -> String {
        self.key("worker-reports")
    }
}

/// Returns `WORKER/STREAM`, the field of [`RegistryKeys::workers`] that holds a worker's record for
/// one stream.
pub fn worker_field(worker: &WorkerId, stream: &StreamName) -> String {
    format!("{worker}/{stream}")
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeRecord {
    pub schema: u16,
    pub node: NodeId,
    pub state: NodeState,
    pub facts: NodeFacts,
    pub load: LoadReport,
    pub updated: UnixMillis,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamRecord {
    pub stream: StreamName,
    pub owner: NodeId,
    /// The stream's URL on its owner, as `rtsp://host:port/path`.
    pub url: String,
    pub flowing: bool,
    pub bitrate: Option<Bitrate>,
    pub since: UnixMillis,
    /// A number that increases each time a node starts to receive the stream from its camera (see
    /// [`crate::StreamReport::claim`]).
    ///
    /// If two nodes receive the stream, the record with the higher number is kept.
    #[serde(default)]
    pub claim: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LegRecord {
    pub leg: LegId,
    pub worker: WorkerId,
    pub stream: StreamName,
    pub node: NodeId,
}

/// A worker's status for one stream, as reported by the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WorkerRecord {
    /// The name of the worker.
    pub worker: WorkerId,
    /// The name of the stream.
    pub stream: StreamName,
    /// The worker's frame and handover counters.
    pub counters: StitchCounters,
    /// The number of RTSP connections that are delivering data.
    #[serde(default)]
    pub legs: usize,
    /// The longest gap between two frames during the last handover, minus the frame interval, in
    /// milliseconds. Absent before the first handover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_pause_ms: Option<u64>,
    /// How far the worker lags behind the camera, in milliseconds. Present only while the worker
    /// reads a recording or its application cannot keep up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_ms: Option<u64>,
    /// When the record was last updated.
    pub updated: UnixMillis,
}

/// A drain that Redis has allowed to start and that is still in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainSlot {
    pub drain: DrainId,
    pub role: crate::Role,
    pub at: UnixMillis,
}

/// How a drain ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DrainOutcome {
    Completed,
    Cancelled,
}

/// The time that a drain spent in one phase.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PhaseTime {
    /// The phase.
    pub phase: Phase,
    /// The duration of the phase.
    pub seconds: f64,
    /// Whether the phase reached its deadline while still waiting for the items in `waiting_for`.
    pub timed_out: bool,
    /// What the phase was still waiting for when it timed out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
}

/// What happened to one worker connection during a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LegOutcome {
    /// The ID of the worker's connection.
    pub leg: LegId,
    /// The name of the worker.
    pub worker: WorkerId,
    /// The name of the stream.
    pub stream: StreamName,
    /// Whether the worker acknowledged the drain notice.
    pub acknowledged: bool,
    /// How the connection ended.
    pub how: LegEnd,
    /// The counters that the worker reported. Null if it reported none.
    pub counters: Option<StitchCounters>,
    /// The number of RTP packets that the worker lost between the drain notice and the end of its
    /// move. Absent if the worker did not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_packets: Option<u64>,
    /// The number of frames that the worker missed between the drain notice and the end of its move
    /// because it had no connection. Frames that were recovered from a recording are excluded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed_frames: Option<u64>,
    /// True if the worker could not match the two connections, so that frames may be missing or
    /// repeated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unproven: bool,
    /// The longest gap between two frames during the move, minus the frame interval, in
    /// milliseconds.
    pub extra_pause_ms: Option<u64>,
}

/// How a worker connection ended during a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LegEnd {
    /// The worker is still connected. This occurs only while the drain is in progress or if it was
    /// cancelled.
    Here,
    /// The worker left voluntarily. The value is its new node, if the worker reported it.
    Moved(Option<NodeId>),
    /// The node disconnected the worker at the deadline. The worker reconnects through its
    /// configured URL.
    Disconnected,
    /// The camera was moved to another ingestion node, and the worker's connection ended with the
    /// camera's connection.
    CameraLeft,
}

/// How an ingestion node receives a camera's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CameraSource {
    /// The node connects to the camera.
    Pulled,
    /// The camera connects to the node.
    Pushed,
}

/// What happened to one camera during the drain of an ingestion node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CameraOutcome {
    /// The name of the stream.
    pub stream: StreamName,
    /// Whether the camera is pulled or publishes.
    pub source: CameraSource,
    /// Where the camera is now.
    pub how: CameraEnd,
    /// For a pushed camera, the time from its disconnection until another node received its stream,
    /// in milliseconds.
    #[serde(default)]
    pub away_ms: Option<u64>,
    /// For a pushed camera, the number of frames that it did not send while disconnected. This is
    /// estimated from the frame interval that its workers reported.
    #[serde(default)]
    pub frames_not_sent: Option<u64>,
    /// For a pushed camera, the number of further frames that workers reported missing. The camera
    /// sent these frames to its new owner before the workers reconnected.
    #[serde(default)]
    pub frames_missed: Option<u64>,
}

/// Where a camera is after a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CameraEnd {
    /// The camera is still on the draining node. This occurs only while the drain is in progress or
    /// if it was cancelled.
    Here,
    /// The camera moved to the given node.
    At(NodeId),
    /// The camera was disconnected and did not appear on another node in time.
    NotSeenElsewhere,
}

/// The result of a drain. It is stored in Redis and printed by `mtxfleet drain --wait`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainRecord {
    /// The version of this format.
    pub schema: u16,
    /// The ID of the drain.
    pub drain: DrainId,
    /// The name of the node.
    pub node: NodeId,
    /// The reason that was given for the drain.
    pub reason: String,
    /// Whether the drain was requested with `force`.
    pub forced: bool,
    /// Whether the machine was to keep running after the drain.
    #[serde(default)]
    pub keep: bool,
    /// Whether the drain was requested manually, and not by a scaling plan or a replacement.
    #[serde(default)]
    pub by_hand: bool,
    /// The source of a manual request. Absent for automatic drains, and if the source is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordered_by: Option<RequestedBy>,
    /// Whether the drain completed or was cancelled.
    pub outcome: DrainOutcome,
    /// When the drain started.
    pub started: UnixMillis,
    /// When the drain ended.
    pub ended: UnixMillis,
    /// The duration of each phase.
    pub phases: Vec<PhaseTime>,
    /// What happened to each worker connection.
    pub legs: Vec<LegOutcome>,
    /// The number of finished worker connections that the `legs` list omits because it is full. A
    /// client that reconnects constantly can fill that list.
    #[serde(default, skip_serializing_if = "crate::is_zero")]
    pub legs_more: u32,
    /// The number of RTSP readers that were disconnected without notice because they do not use the
    /// client library.
    pub readers_disconnected: u32,
    /// The number of viewers that left voluntarily.
    pub viewers_left: u32,
    /// The number of viewers that the node disconnected.
    pub viewers_disconnected: u32,
    /// What happened to each camera. Present only for ingestion nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cameras: Vec<CameraOutcome>,
    /// The number of seconds from the drain request, or from a later restart of the agent, until
    /// every load balancer had received `drain`. Null if no load balancer polls the node, or if
    /// some did not poll again.
    pub out_of_balancer_seconds: Option<f64>,
}
