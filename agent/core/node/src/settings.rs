//! The configuration that the node's state machine needs. The agent builds it from its
//! configuration file and the fleet settings.

use std::path::PathBuf;
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_leader::Orchestrator;
use mtxfleet_leader::engine::Metric;
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_wire::{Bitrate, NodeFacts, NodeId};

use super::cameras::CameraSettings;
use super::health::faults::HealthSettings;
use super::problems::own::Expected;
use super::server::readers::AnonymousRtsp;
use super::sizing::cloud::CloudSettings;
use super::sizing::controls::SavedControls;
use super::sizing::leadership::LeadershipSettings;

#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub id: NodeId,
    pub facts: NodeFacts,
    /// The maximum outbound bit rate that the node should carry.
    pub capacity: Bitrate,
    /// The number of cameras or readers at which a node is full. This applies with or without
    /// autoscaling.
    pub full_at: (Metric, f64),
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
    pub supervisor: crate::problems::Supervisor,
    /// The networks that users in `[access]` are restricted to, excluding the load balancers listed
    /// in that section.
    pub client_networks: Vec<Network>,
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
