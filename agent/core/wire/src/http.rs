//! Request and response bodies of the agent's HTTP API, which `docs/ref/http-api.md` documents. The
//! doc comments on these types become the descriptions in the OpenAPI document.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    CameraFault, CameraOutcome, CamerasReport, DrainId, DrainReport, LegNotice, LegOutcome,
    LoadReport, NodeFacts, NodeId, PhaseTime, SettingsReport, StreamName, StreamReport, UnixMillis,
    WorkerRecord,
};

/// How long a client keeps an idle connection to an agent. This must be shorter than
/// [`SERVER_IDLE_TIMEOUT`]. Otherwise a request could race with the agent closing the connection,
/// and the client could not tell whether the request was executed.
pub const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the agent keeps an idle HTTP connection open.
pub const SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const _: () = assert!(CLIENT_IDLE_TIMEOUT.as_secs() < SERVER_IDLE_TIMEOUT.as_secs());

/// The five phases of a drain, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    PreNotification,
    LoadBalancer,
    WorkerMigration,
    ViewerDraining,
    Cleanup,
}

impl Phase {
    pub const ALL: [Self; 5] = [
        Self::PreNotification,
        Self::LoadBalancer,
        Self::WorkerMigration,
        Self::ViewerDraining,
        Self::Cleanup,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::PreNotification => "pre-notification",
            Self::LoadBalancer => "load balancer",
            Self::WorkerMigration => "worker migration",
            Self::ViewerDraining => "viewer draining",
            Self::Cleanup => "cleanup",
        }
    }

    /// Returns the phase's number, from 1 to 5.
    pub fn number(self) -> u8 {
        self as u8 + 1
    }
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

/// The failure detector's assessment of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Liveness {
    /// The node is responding.
    Alive,
    /// The node recently stopped responding. No new connections are sent to it.
    Suspect,
    /// The node has not responded for a long time and is marked `offline`.
    Dead,
}

/// One node in the response of `GET /v1/fleet`. `GET /v1/node` returns the same object for the
/// agent's own node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberView {
    /// The name of the node.
    pub node: NodeId,
    /// Whether the node is responding.
    pub liveness: Liveness,
    /// The node's role, addresses and version. Absent until the node has reported them.
    pub facts: Option<NodeFacts>,
    /// The node's latest load report.
    pub load: Option<LoadReport>,
    /// The drain in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainReport>,
    /// The handover in progress, if the node is moving cameras to other nodes while it stays in
    /// service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<DrainReport>,
    /// The state of the pulled cameras. Present only on ingestion nodes that pull cameras.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cameras: Option<CamerasReport>,
    /// The node's version of the fleet settings. Absent if the agent does not support fleet
    /// settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SettingsReport>,
}

/// The response of `GET /v1/fleet`, which lists every node that the agent knows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FleetView {
    /// The name of the fleet.
    pub cluster: String,
    /// The node whose agent sent this response.
    pub seen_by: NodeId,
    /// When this response was created.
    pub at: UnixMillis,
    /// The nodes.
    pub members: Vec<MemberView>,
}

/// One stream in the response of `GET /v1/streams`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamView {
    #[serde(flatten)]
    pub stream: StreamReport,
    /// The node that has the stream.
    pub node: NodeId,
    /// The cause of the failure, if the camera has sent no data for a while and the agent has
    /// probed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<CameraFault>,
}

/// The response of `GET /v1/workers`, which lists the status that workers report every 3 s.
/// `GET /v1/worker-records` returns the same format, but only for workers that report to this
/// agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WorkersView {
    /// When this response was created.
    pub at: UnixMillis,
    /// The records, sorted by worker and stream. A killed worker stays in the list until its record
    /// expires, but its `updated` time stops advancing.
    pub workers: Vec<WorkerRecord>,
    /// The number of worker records that were omitted to limit the size of the response.
    #[serde(default)]
    pub left_out: usize,
    /// Whether the list of workers is complete. It is incomplete if Redis cannot be read, or if an
    /// agent is not responding or does not accept worker records.
    #[serde(default)]
    pub whole: bool,
    /// The records of load balancers, sorted by name and process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balancers: Vec<BalancerRecord>,
}

/// The RTSP clients that `mtxfleet balancer` serves directly. The balancer reports this record
/// every 2 s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerRecord {
    /// The name of the balancer.
    pub balancer: String,
    /// Identifies the balancer process. A balancer has two processes while a new one takes over
    /// from the old one.
    pub process: u32,
    /// The number of viewers of each stream.
    pub viewers: BTreeMap<StreamName, u32>,
    /// The cameras that publish through the balancer.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<StreamName>"))]
    pub cameras: BTreeSet<StreamName>,
    /// Clients that the nodes repeatedly reject.
    pub refused: Vec<crate::Refusal>,
    /// Clients that are connected straight through to one node, and that a drain of that node will
    /// disconnect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<UnprotectedClients>,
    /// Describes the resource that the balancer has nearly used up, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near_capacity: Option<String>,
    /// When the record was created, according to the balancer's clock.
    pub updated: UnixMillis,
}

/// Cameras or viewers of one stream that a balancer cannot protect from a drain, all for the same
/// reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnprotectedClients {
    /// The path that the clients requested. It may be empty, and need not be a valid stream name.
    pub stream: String,
    /// True for cameras and false for viewers.
    pub publishes: bool,
    /// Why the balancer cannot move these clients.
    pub reason: String,
    /// The number of clients.
    pub count: u32,
}

/// The number of viewers and cameras that each balancer serves, for one stream or for all streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BalancerClients<'a> {
    /// The number of viewers, keyed by balancer name.
    pub viewers: BTreeMap<&'a str, u32>,
    pub cameras: BTreeMap<&'a str, u32>,
}

impl<'a> BalancerClients<'a> {
    /// Counts the clients of `stream`, or of all streams if it is `None`. Balancers that do not
    /// serve the given stream are omitted.
    pub fn new(records: &'a [BalancerRecord], stream: Option<&StreamName>) -> Self {
        let mut through = Self::default();
        for BalancerRecord {
            balancer,
            viewers,
            cameras,
            ..
        } in records
        {
            let (viewers, cameras) = match stream {
                Some(stream) => (
                    viewers.get(stream).copied(),
                    cameras.contains(stream).then_some(1),
                ),
                None => (
                    Some(
                        viewers
                            .values()
                            .fold(0, |sum, count| count.saturating_add(sum)),
                    ),
                    Some(cameras.len() as u32),
                ),
            };

            for (sums, count) in [
                (&mut through.viewers, viewers),
                (&mut through.cameras, cameras),
            ] {
                if let Some(count) = count {
                    sums.entry(balancer)
                        .and_modify(|sum| *sum = sum.saturating_add(count))
                        .or_insert(count);
                }
            }
        }

        through
    }
}

/// Formats the clients of a single stream.
impl std::fmt::Display for BalancerClients<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cameras = self
            .cameras
            .keys()
            .map(|balancer| format!("camera via {balancer}"));
        let viewers = self
            .viewers
            .iter()
            .map(|(balancer, count)| format!("{} via {balancer}", crate::counted(count, "viewer")));
        f.pad(&cameras.chain(viewers).collect::<Vec<_>>().join(", "))
    }
}

/// The body of `POST /v1/worker-records`. A program without access to Redis uses it to report the
/// status of all streams that it reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "ToldRecords"))]
pub struct ReportedRecords {
    /// One record for each stream that the sender reads.
    pub records: Vec<WorkerRecord>,
    /// Present if the sender is `mtxfleet balancer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer: Option<BalancerRecord>,
}

/// The body of `POST /v1/drain`. All fields are optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "DrainOrder"))]
pub struct DrainCommand {
    /// Start the drain even if too few nodes would remain in service or Redis is unreachable.
    pub force: bool,
    /// Keep the machine running after the drain, until the node is undrained. By default, a drained
    /// cloud instance terminates itself. This option also applies to a drain that is already in
    /// progress.
    pub keep: bool,
    /// Free text that is stored in the drain's record.
    pub reason: String,
    /// Report what the drain would do without starting it. Agents that do not support this field
    /// reject the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The number of seconds until the machine shuts down. The drain's timeouts are shortened to
    /// fit, even if the drain is already in progress. Agents that do not support this field reject
    /// the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within_seconds: Option<u32>,
    /// Who requested the drain. It is stored in the drain's record so that the requester can
    /// recognize its own drains. Agents that do not support this field reject the request.
    #[serde(skip_serializing_if = "RequestedBy::is_operator")]
    pub ordered_by: RequestedBy,
}

/// The source of a manual drain request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", schemars(rename = "OrderedBy"))]
pub enum RequestedBy {
    /// `mtxfleet drain`, or the operator's own program.
    #[default]
    Operator,
    /// `mtxfleet apply`, which returns the node to service afterwards.
    Apply,
}

impl RequestedBy {
    pub const fn is_operator(&self) -> bool {
        matches!(self, Self::Operator)
    }
}

impl DrainCommand {
    pub fn within(&self) -> Option<Duration> {
        self.within_seconds
            .map(|seconds| Duration::from_secs(seconds.into()))
    }
}

/// The reason why a request to start or cancel a drain was rejected. This is the body of a 409
/// response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "refused", rename_all = "snake_case")]
pub enum DrainRefusal {
    /// A drain is already in progress. `drain` is its ID.
    #[error("this node is already draining (drain {drain})")]
    AlreadyDraining { drain: DrainId },
    /// The node has already been drained.
    #[error("this node is already out of service; run `mtxfleet undrain` to return it to service")]
    AlreadyOffline,
    /// Too few nodes of this role would remain in service.
    #[error(
        "{} would remain in service, but cluster.min_{role} is {minimum}; add a node, lower \
         that setting with `mtxfleet settings edit`, or use --force",
        crate::counted(serving, &format!("{role} node"))
    )]
    BelowMinimum {
        role: crate::Role,
        serving: u32,
        minimum: u32,
    },
    /// Redis is unreachable, so concurrent drains cannot be checked against the minimum number of
    /// nodes.
    #[error(
        "Redis is unreachable, so concurrent drains could leave too few nodes; wait for Redis, \
         or use --force"
    )]
    NoRegistry,
    /// A scaling plan requested the drain, but a new orchestrator election has superseded that
    /// plan. HTTP requests never get this error.
    #[error(
        "the plan that requested this drain is from term {epoch}, which has been superseded; \
         waiting for the next plan"
    )]
    PlanSuperseded { epoch: u64 },
    /// There is no drain to cancel.
    #[error("this node is not draining")]
    NotDraining,
    /// The drain has reached the cleanup phase and can no longer be cancelled.
    #[error(
        "the drain is in cleanup and cannot be cancelled; run `mtxfleet undrain` after it has \
         finished"
    )]
    TooLate,
    /// The cloud is terminating the node's instance or has put it in standby.
    #[error(
        "the cloud is terminating this instance or has put it in standby; the node returns to \
         service automatically when it leaves standby"
    )]
    #[serde(rename = "instance_ends")]
    InstanceTerminating,
}

/// The response of `POST /v1/reload`, which describes the result of reloading a node's
/// configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReloadView {
    /// The name of the node.
    pub node: NodeId,
    /// Changed keys that have taken effect, such as `drain.notice`.
    #[serde(rename = "taken")]
    pub applied: Vec<String>,
    /// Changed keys that take effect only after you restart the agent.
    pub needs_restart: Vec<String>,
    /// Changed keys for which the agent is about to restart itself.
    #[serde(default)]
    #[serde(rename = "starts_anew")]
    pub triggers_restart: Vec<String>,
}

/// The body of `POST /v1/forget`, which stops reporting a decommissioned camera or load balancer as
/// missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "ForgetOrder"))]
pub struct ForgetCommand {
    /// The name of the camera's stream or of the load balancer.
    pub stream: StreamName,
}

/// The response of `POST /v1/forget`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Forgotten {
    /// The node whose agent sent this response.
    pub node: NodeId,
    /// Whether the agent knew the camera or load balancer.
    pub was_known: bool,
    /// The last address of the node, if a node was forgotten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The address from which the node's machine connected to others, if that was not `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_address: Option<IpAddr>,
}

/// The response of `GET /v1/drain`, which describes the drain in progress or the most recent drain.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainView {
    /// The ID of the drain.
    pub drain: DrainId,
    /// The name of the node.
    pub node: NodeId,
    /// When the drain started.
    pub started: UnixMillis,
    /// The current phase. Null if the drain has ended.
    pub phase: Option<Phase>,
    /// The number of seconds since the current phase began.
    pub seconds_in_phase: f64,
    /// The number of seconds until the current phase times out.
    pub seconds_left: f64,
    /// Human-readable descriptions of what the current phase is waiting for.
    pub waiting_for: Vec<String>,
    /// The completed phases.
    pub phases: Vec<PhaseTime>,
    /// The state of each worker connection.
    pub legs: Vec<LegOutcome>,
    /// The state of each camera. Present only on ingestion nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cameras: Vec<CameraOutcome>,
    /// The number of viewers that are still connected.
    pub viewers: u32,
    /// The preview of the drain. Present only in the response to a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlook: Option<DrainPreview>,
    /// The result of the drain. Null until the drain has ended.
    pub record: Option<crate::DrainRecord>,
}

/// What a drain would do if it started now. A request with `dry_run` returns this preview.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "DrainOutlook"))]
pub struct DrainPreview {
    /// The worker connections that would move, with the nodes that they could move to. A connection
    /// with no such node waits until another ingestion node has its camera.
    pub legs: Vec<LegNotice>,
    /// The number of RTSP readers that do not use the client library. They cannot be notified, and
    /// are disconnected after the workers have moved.
    pub readers: u32,
    /// The number of readers on other nodes that watch this ingestion node's cameras. They are
    /// disconnected once, when the cameras change owner.
    #[serde(default)]
    pub readers_elsewhere: u32,
    /// The streams that would stop, because their source is tied to this machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned: Vec<StreamName>,
    /// The pulled cameras that would have a gap, because they accept only one connection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub single_connection: Vec<StreamName>,
    /// How long viewers have to leave before they are disconnected, in seconds.
    pub viewer_window: f64,
}

impl DrainView {
    /// Creates the view of a drain that has not started or has already ended.
    pub const fn inactive(drain: DrainId, node: NodeId, started: UnixMillis) -> Self {
        Self {
            drain,
            node,
            started,
            phase: None,
            seconds_in_phase: 0.0,
            seconds_left: 0.0,
            waiting_for: Vec::new(),
            phases: Vec::new(),
            legs: Vec::new(),
            cameras: Vec::new(),
            viewers: 0,
            outlook: None,
            record: None,
        }
    }
}
