//! The configuration that the node's state machine needs. The agent builds it from its
//! configuration file and the fleet settings.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_leader::Orchestrator;
use mtxfleet_leader::engine::Metric;
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_leader::scaler::GrowthSettings as CloudSettings;
use mtxfleet_wire::{Bitrate, NodeFacts, NodeId, RunId, Terms};

use super::health::faults::HealthSettings;
use crate::problems::supervisor::Supervisor;
use crate::saved::SavedControls;
use crate::server::sample::AnonymousAccess;

#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub id: NodeId,
    pub facts: NodeFacts,
    /// The maximum outbound bit rate that the node should carry.
    pub capacity: Bitrate,
    /// The number of cameras or readers at which a node is full. This applies with or without
    /// autoscaling.
    pub full_at: (Metric, f64),
    /// The load above which the node hands clients to other nodes.
    pub capacities: mtxfleet_wire::Amounts,
    pub rebalances: bool,
    /// The number of nodes of this role that must stay in service during a drain.
    pub minimum: u32,
    pub anonymous_rtsp: AnonymousRtsp,
    /// The minimum free bytes on the recording disk. Below this, the node takes no new connections.
    pub min_disk_free: u64,
    /// Whether Redis is configured. Without Redis, the node uses gossip to check that enough other
    /// nodes remain in service before it drains.
    pub has_registry: bool,
    pub drain: mtxfleet_drain::DrainSettings,
    /// Whether MediaMTX should record. This applies only to ingestion nodes.
    pub records: bool,
    /// The directory from which this agent reads recordings. If `None`, it fetches them from
    /// MediaMTX.
    pub recording_dir: Option<PathBuf>,
    /// Whether recordings must be uploaded to the archive before the instance is terminated.
    pub archives: bool,
    /// The name of the volume with the recordings, if it outlives this node.
    pub recording_volume: Option<String>,
    /// Whether `[recording]` sets a retention for any camera.
    pub has_retention: bool,
    /// Whether the agent exits when a drain completes.
    pub exit_when_drained: bool,
    /// A peer that is silent for this long is considered dead.
    pub dead_after: Duration,
    pub leadership: LeadershipSettings,
    /// The settings for pulled cameras. `None` if no inventory is configured.
    pub cameras: Option<CameraSettings>,
    /// The orchestrator with the scaling policy of this node's role. `None` disables autoscaling.
    pub orchestrator: Option<Orchestrator>,
    /// The operator's autoscaling overrides, such as a paused role or a protected node, as loaded
    /// from disk at startup.
    pub controls: SavedControls,
    /// The cloud settings. If `None`, the fleet does not launch or terminate instances.
    pub cloud: Option<CloudSettings>,
    /// The `host:port` at which the agent reaches the local RTSP server.
    pub own_rtsp: String,
    pub health: HealthSettings,
    /// The rules for replacing failed instances, used while this node is the orchestrator.
    pub replace: ReplaceSettings,
    pub expected: Expected,
    pub supervisor: Supervisor,
    /// The networks that users and external authentication are restricted to, excluding the load
    /// balancers in `access.balancers`.
    pub client_networks: Vec<Network>,
    /// The paths in the fleet settings.
    pub paths: Arc<mtxfleet_paths::Paths>,
}

impl NodeSettings {
    /// Returns these reloaded settings with the node's identity taken from `before`, because a
    /// reload cannot change that.
    #[must_use]
    pub fn with_identity_of(self, before: &Self) -> Self {
        let id = before.id.clone();
        let facts = NodeFacts {
            tls: self.facts.tls.clone(),
            ..before.facts.clone()
        };
        let leadership = LeadershipSettings {
            candidate: self.leadership.candidate,
            ..before.leadership
        };
        Self {
            id,
            facts,
            leadership,
            ..self
        }
    }
}

/// The `[cameras]` configuration keys that this module uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CameraSettings {
    /// How long a new node must be in service before it takes cameras. The default is 5 s.
    pub settle: Duration,
}

/// What this node's configuration implies about its environment. Deviations are reported as
/// problems.
#[derive(Debug, Clone, Copy)]
pub struct Expected {
    /// The address at which a distribution node's MediaMTX must request streams.
    pub resolver: SocketAddr,
    /// Whether the node has gossip seeds other than itself.
    pub others: bool,
    /// Whether any of the seeds is on another machine.
    pub elsewhere: bool,
    /// What the `[access]` settings allow a client to do without credentials. `None` if the
    /// configuration has no such section.
    pub open: Option<AnonymousAccess>,
    /// Whether the agent writes MediaMTX's configuration file.
    pub writes_file: bool,
    /// Whether the cluster key is being rotated, so that two keys are in use.
    pub two_keys: bool,
}

/// How to classify an RTSP reader that does not use our client library, and so has no leg ID in its
/// URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnonymousRtsp {
    /// Count the RTSP reader as a worker, on the assumption that viewers use WebRTC or HLS.
    Worker,
    Viewer,
}

#[derive(Debug, Clone, Copy)]
pub struct LeadershipSettings {
    /// A random ID that identifies this agent process. It changes on every start.
    pub run: RunId,
    /// The latest known orchestrator election term of each role, as loaded from disk at startup.
    pub terms: Terms,
    /// Whether this node may become the orchestrator of its role.
    pub candidate: bool,
    /// How long the orchestrator's lease in Redis lasts unless it is renewed. The default is 6 s.
    pub lease_ttl: Duration,
}
