//! The node report, which is the state that each node publishes about itself through gossip. It is
//! split into these keys:
//!
//! | Key | Updated | Value |
//! |---|---|---|
//! | `facts` | at start | [`NodeFacts`] |
//! | `load` | every second | [`LoadReport`] |
//! | `streams/0` .. `streams/f` | when a stream changes | a list of [`StreamReport`], sharded by the hash of the name |
//! | `drain` | while draining | [`DrainReport`] |
//! | `terms` | when an orchestrator changes | [`crate::TermsReport`] |
//! | `plan` | when an orchestrator's plan changes | a `Plan` from the `leader` crate |
//! | `decisions` | when an orchestrator's decision changes | [`crate::DecisionsReport`] |
//! | `controls` | when a role is paused or resumed | a list of [`crate::Control`] |
//! | `settings` | when the fleet settings change | [`crate::SettingsReport`] |
//!
//! A metric that is `None` is unknown. Never treat it as zero.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{
    Bitrate, DrainId, HealthReport, ImageId, InstanceId, LegId, NodeId, Phase, ProblemReport,
    SCHEMA, StreamName, UnixMillis, WorkerId,
};

/// The maximum size of a gossip value, in bytes. Larger values are rejected before they reach
/// chitchat, which panics above 65,535 bytes.
pub const MAX_GOSSIP_VALUE: usize = 60_000;

/// The number of `streams/` gossip keys across which a node's streams are sharded.
pub const STREAM_SHARDS: u8 = 16;

/// What a node does in the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node receives streams from cameras, which either publish to it or are pulled by it.
    Ingestion,
    /// The node serves streams to viewers and AI workers.
    Distribution,
}

impl Role {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ingestion => "ingestion",
            Self::Distribution => "distribution",
        }
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// Whether a node is in service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node is in service.
    #[default]
    Active,
    /// The node is leaving service. It keeps serving existing connections but gets no new ones.
    Draining,
    /// The node is out of service, because it was drained or other nodes confirmed that it is dead.
    Offline,
}

impl NodeState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Offline => "offline",
        }
    }
}

impl std::fmt::Display for NodeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A node's static properties. Only `tls` can change while the agent runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeFacts {
    /// The version of this format.
    pub schema: u16,
    /// The node's role.
    pub role: Role,
    /// The availability zone or rack. Empty if unknown.
    pub zone: String,
    /// The `host:port` at which other nodes and workers reach this node's RTSP server.
    pub rtsp: String,
    /// The base URL of this node's agent, as `http://host:port`.
    pub http: String,
    /// The node's gossip address, as `ip:port`. New nodes read it from the registry to join the
    /// fleet.
    #[serde(default)]
    pub gossip: String,
    /// The port, on the same host, on which the agent answers load balancer checks. 0 if the agent
    /// does not report it.
    #[serde(default)]
    pub agent_check: u16,
    /// The version of mtxfleet.
    pub version: String,
    /// When the agent started.
    pub started: UnixMillis,
    /// The machine's cloud instance ID. Absent if the machine is not a cloud instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
    /// The image from which the machine was launched, if the cloud reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageId>,
    /// Whether the agent accepts a dedicated credential for requests from other agents. If not,
    /// those requests need a worker's credential.
    #[serde(default)]
    pub knows_agents: bool,
    /// Whether the agent serves MediaMTX's control API for the fleet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_control_api: bool,
    /// Whether the fleet expects this node to return after it has stopped. Autoscaled nodes are not
    /// permanent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// Each `host:port` at which a router forwards WebRTC media to this node. Absent without WebRTC,
    /// and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webrtc_public: Option<Vec<String>>,
    /// The address from which the node's machine connects to others, if that is not the advertised
    /// one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_address: Option<IpAddr>,
    /// The port on which an ingestion node accepts WHIP publishers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub whip_port: Option<u16>,
    /// The instance name of the node's systemd units, `mtxfleet@UNIT` and `mediamtx@UNIT`. If it is
    /// empty, the units are `mtxfleet` and `mediamtx`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub unit: String,
    /// The path of the agent's configuration file. Empty if it is the default path for the node's
    /// systemd units.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub config: String,
    /// The TLS endpoints that the node offers.
    #[serde(default, skip_serializing_if = "NodeTls::is_none")]
    pub tls: NodeTls,
}

impl NodeFacts {
    /// Returns the URL at which other agents reach this node's agent. It uses HTTPS if the agent
    /// offers TLS.
    pub fn agent_url(&self) -> String {
        let url = self.http.trim_end_matches('/');
        match url
            .strip_prefix("http://")
            .filter(|_| self.tls.agent.is_some())
        {
            Some(address) => format!("https://{address}"),
            None => url.to_owned(),
        }
    }
}

/// The TLS endpoints that a node offers to other machines in the fleet. Certificates are identified
/// by their SHA-256 fingerprint in hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeTls {
    /// The fingerprint of the certificate that the agent presents to TLS clients on its HTTP port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// The endpoint for RTSP over TLS, if MediaMTX has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtsps: Option<Rtsps>,
    /// Whether HLS, WHEP and RTMP are served only over TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub players: bool,
    /// The certificates that the node derived from the cluster key, in PEM format. HAProxy needs
    /// them because it cannot pin a fingerprint.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pem: String,
}

impl NodeTls {
    pub const fn is_none(&self) -> bool {
        self.agent.is_none() && self.rtsps.is_none() && !self.players
    }
}

/// The endpoint on which a node's MediaMTX serves RTSP over TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rtsps {
    /// The RTSPS port, on the same host as the node's `rtsp` address.
    pub port: u16,
    /// The fingerprint of the certificate that MediaMTX presents.
    pub fingerprint: String,
}

/// The result of the agent's latest request to its MediaMTX.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", tag = "is", content = "why")]
pub enum ServerHealth {
    /// The agent has not polled MediaMTX yet.
    #[default]
    Unknown,
    /// MediaMTX responded normally.
    Up,
    /// The connection failed or the request timed out.
    #[serde(rename = "away")]
    Unreachable(String),
    /// MediaMTX sent an unexpected response, such as 401, 404, HTML or truncated JSON. The text has
    /// the details.
    #[serde(rename = "odd")]
    UnexpectedResponse(String),
}

/// A node's state and load, which it gossips every second.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LoadReport {
    /// Whether the node is in service.
    pub state: NodeState,
    /// Whether MediaMTX is responding.
    pub server: ServerHealth,
    /// The version of MediaMTX, such as `v1.20.1`. Empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mediamtx_version: String,
    /// On an ingestion node, the number of cameras whose streams are ready here, plus the cameras
    /// that it tries to pull but that are not responding.
    pub cameras: Option<u32>,
    /// The number of AI workers that read from this node. A worker with several connections counts
    /// once.
    pub workers: Option<u32>,
    /// The number of viewer connections. A load balancer has one for each stream, however many
    /// viewers share it.
    pub viewers: Option<u32>,
    /// Web players that have just reconnected to this node and should no longer be counted on their
    /// previous node.
    ///
    /// Each entry holds a hash of the player's name and the sequence number of its new session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arrived: Vec<(u32, u32)>,
    /// The inbound bitrate. A camera that another node has taken over is excluded, as it is from
    /// `cameras`, because that node also reports it.
    pub inbound: Option<Bitrate>,
    /// The outbound bitrate.
    pub outbound: Option<Bitrate>,
    /// The number of packets that MediaMTX discarded because a reader was too slow, since the agent
    /// started.
    #[serde(default)]
    pub discarded_packets: u64,
    /// Whether MediaMTX lets any client publish without credentials. Absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anybody_publishes: Option<bool>,
    /// Whether viewers need credentials, although any client may publish.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restricts_viewers: bool,
    /// Whether MediaMTX serves RTSP only over TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rtsp_tls: bool,
    /// The CPU utilization across all cores, from 0.0 to 1.0.
    pub cpu: Option<f32>,
    /// The fraction of memory in use, from 0.0 to 1.0.
    pub memory: Option<f32>,
    /// The free space on the recordings disk, in bytes.
    pub disk_free: Option<u64>,
    /// The node's configured outbound capacity, in bits per second.
    pub capacity: Bitrate,
    /// The node's capacities and its moves. Absent in releases that do not rebalance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalancing: Option<Box<crate::RebalancingReport>>,
    /// The nodes that this node currently suspects of having failed. A node is declared dead only
    /// if a second node also suspects it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<NodeId>,
    /// The last few nodes that an operator has forgotten, each with the last start of its agent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forgotten: BTreeMap<NodeId, UnixMillis>,
    /// The results of the node's own health checks. Absent if the agent does not run them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthReport>,
    /// Whether the agent can reach Redis. Absent if Redis is not configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis: Option<bool>,
    /// Whether an operator has protected the node, so that no scaling plan drains it.
    #[serde(default)]
    pub protected: bool,
    /// The reason why the node would currently refuse to be drained by autoscaling. Absent if it
    /// would accept the drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declines: Option<String>,
    /// The version of the last `mtxfleet renew` request for this role when this machine joined the
    /// fleet. It shows whether the machine is older than a later request.
    #[serde(default)]
    pub joined_after: u64,
    /// Whether the cloud is reclaiming the machine with enough notice to launch a replacement
    /// first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaves: bool,
    /// The number of recordings that must be kept and exist only on this node.
    #[serde(default)]
    pub unarchived: u32,
    /// How long the node keeps recordings, and which of them exist only on this node. Distribution
    /// nodes omit it, as do nodes that ignore the `[recording]` settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recording: Option<Box<crate::RecordingReport>>,
    /// A keyed hash of the settings in `mediamtx.own_settings` that all nodes of a role should
    /// share. Empty if there are none, and absent if the agent does not write `mediamtx.yml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_settings: Option<String>,
    /// A keyed hash of the access rules in this node's `mediamtx.yml`. Absent unless the agent has
    /// written the current rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<String>,
    /// Human-readable warnings about MediaMTX settings that are unsuitable for a fleet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The number of MediaMTX settings that cannot be applied while clients are connected.
    /// `mtxfleet apply` drains the node to apply them.
    #[serde(default)]
    pub waiting_settings: u32,
    /// Problems that only this node can detect, up to a limit of 50.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<ProblemReport>,
    /// The number of load balancer backends that currently poll the node's agent-check. Absent if
    /// the agent does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancers: Option<u32>,
    /// The addresses from which load balancers poll. The list may be absent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balancers_at: Vec<IpAddr>,
    /// The base URL for watching a stream in a browser through a load balancer, such as
    /// `https://live.example:9888/`. Append the stream name. Empty if no load balancer has reported
    /// a URL to this node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub watch: String,
    /// When the agent last sampled MediaMTX. While MediaMTX is not responding, this is the time of
    /// the report.
    pub sampled: UnixMillis,
}

/// The state of one stream on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamReport {
    /// The name of the stream.
    pub name: StreamName,
    /// True on the ingestion node that receives the stream from its camera.
    pub owned: bool,
    /// Whether the camera publishes to this node, as opposed to being pulled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pushed: bool,
    /// Whether MediaMTX has the stream open, so that a new reader does not have to wait for a
    /// keyframe.
    pub ready: bool,
    /// Whether the stream is currently receiving data.
    pub flowing: bool,
    /// When the stream became ready, according to its node's clock. It is used only to display the
    /// stream's age.
    pub since: UnixMillis,
    /// When the stream became ready on an earlier owner, if it has moved here without an
    /// interruption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continues_from: Option<UnixMillis>,
    /// A number that decides ownership if two nodes receive the stream from its camera. The higher
    /// number wins. 0 if this node does not own the stream.
    ///
    /// It is one higher than any such number that the node had seen when the stream became ready.
    #[serde(default)]
    pub claim: u64,
    /// The worker connections that read the stream from this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub legs: Vec<Leg>,
    /// The number of readers on this node that are neither workers nor other nodes of the fleet.
    pub readers: u32,
    /// Whether any reader plays the stream over HLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hls: bool,
    /// The stream's bitrate, in bits per second. To limit gossip traffic, it is updated only when
    /// it changes by more than 20 %.
    pub bitrate: Option<Bitrate>,
}

impl StreamReport {
    /// Returns the time since which the stream has been live, on any node.
    pub fn live_since(&self) -> UnixMillis {
        self.continues_from.unwrap_or(self.since)
    }

    /// Whether the node owns the stream and is receiving data from the camera.
    pub const fn is_delivered(&self) -> bool {
        self.owned && self.ready && self.flowing
    }
}

/// One connection from a worker to a node, as seen by that node's agent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Leg {
    /// The name of the worker.
    pub worker: WorkerId,
    /// The ID of the worker's connection.
    pub leg: LegId,
}

/// The progress of a drain, which the draining node gossips. Every agent derives the same drain
/// notice from it for its own event stream, so workers learn of the drain even if Redis is
/// unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainReport {
    /// The ID of the drain.
    pub id: DrainId,
    /// The current phase.
    pub phase: Phase,
    /// When the drain started.
    pub started: UnixMillis,
    /// The latest time at which the drain will end.
    pub deadline: UnixMillis,
    /// The nodes that take over the draining node's streams. The indices in `streams` refer to this
    /// list.
    pub nodes: Vec<NodeId>,
    /// For each stream that workers read from this node, the nodes that they can move to, as
    /// indices into `nodes`, best first.
    ///
    /// The first of those nodes opens the stream in advance. An ingestion node also lists streams
    /// that workers read through other nodes.
    pub streams: BTreeMap<StreamName, Vec<u8>>,
    /// The current batch of worker connections that have been asked to move.
    pub moving: Vec<LegId>,
    /// The drained streams whose cameras publish to this node, as opposed to being pulled. Used
    /// only on ingestion nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pushed: Vec<StreamName>,
    /// Human-readable descriptions of what the phase is waiting for, up to a limit of 5. They
    /// appear on every agent's status page. `GET /v1/drain` on the draining node returns the full
    /// list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
    /// The number of things that the drain is waiting for but that did not fit into the
    /// `waiting_for` list.
    #[serde(default)]
    pub waiting_more: u32,
}

impl DrainReport {
    /// The maximum number of entries in `waiting_for`, the list of things that a drain is waiting
    /// for. A longer list is hard to read, and every change to it is gossiped.
    pub const MAX_WAITING_FOR: usize = 5;
}

/// Returns the number of the `streams/` key that holds a stream. It is the FNV-1a hash of the name,
/// modulo [`STREAM_SHARDS`].
pub fn stream_shard(name: &StreamName) -> u8 {
    (crate::rendezvous::fnv1a(name.as_str().as_bytes()) % u64::from(STREAM_SHARDS)) as u8
}

impl NodeFacts {
    /// Creates the static properties of a node with this role. All other fields have placeholder
    /// values.
    pub const fn minimal(role: Role) -> Self {
        Self {
            schema: SCHEMA,
            role,
            zone: String::new(),
            rtsp: String::new(),
            http: String::new(),
            gossip: String::new(),
            agent_check: 0,
            version: String::new(),
            started: UnixMillis(0),
            instance: None,
            image: None,
            knows_agents: true,
            has_control_api: false,
            permanent: false,
            webrtc_public: None,
            primary_address: None,
            whip_port: None,
            tls: NodeTls {
                agent: None,
                rtsps: None,
                players: false,
                pem: String::new(),
            },
            unit: String::new(),
            config: String::new(),
        }
    }
}

impl LoadReport {
    /// Creates the report of an active node whose load is unknown.
    pub fn unknown() -> Self {
        Self::default()
    }

    /// Whether the node has a failed health check. Such a node may look idle, but must not be
    /// chosen as the least loaded.
    pub fn has_faults(&self) -> bool {
        self.health
            .as_ref()
            .is_some_and(|health| !health.faults.is_empty())
    }

    /// Whether MediaMTX responds and all health checks pass.
    pub fn is_healthy(&self) -> bool {
        self.server == ServerHealth::Up && !self.has_faults()
    }
}
