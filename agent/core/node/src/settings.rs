//! What configuration says of this node, as far as the centre has to know it.

use std::path::PathBuf;
use std::time::Duration;

use mediamtx_config::Network;
use mtxfleet_leader::Orchestrator;
use mtxfleet_leader::engine::Metric;
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_wire::{Bitrate, NodeFacts, NodeId};

use super::cameras::CameraSettings;
use super::health::ills::HealthSettings;
use super::server::readers::AnonymousRtsp;
use super::sizing::cloud::CloudSettings;
use super::sizing::controls::SavedControls;
use super::sizing::leadership::LeadershipSettings;
use super::verdict::own::Expected;

#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub id: NodeId,
    pub facts: NodeFacts,
    /// Outbound bits per second it is meant to carry at most.
    pub capacity: Bitrate,
    /// So many cameras or readers are one node's, with orchestrators or without.
    pub full_at: (Metric, f64),
    /// Nodes of this role that must stay in service when one is drained.
    pub minimum: u32,
    pub anonymous_rtsp: AnonymousRtsp,
    /// With less than this on the recordings' disk the node takes nothing new; bytes.
    pub min_disk_free: u64,
    /// Whether a registry is configured; without one a drain is admitted by what gossip says.
    pub has_registry: bool,
    pub drain: mtxfleet_drain::DrainSettings,
    /// MediaMTX is to record, on an ingestion node.
    pub records: bool,
    /// Where this agent reads its recordings; `None`: it asks MediaMTX for them.
    pub recording_dir: Option<PathBuf>,
    /// Recordings are to be in the archive before this machine ends.
    pub archives: bool,
    /// The agent ends when a drain has.
    pub exit_when_drained: bool,
    /// A peer that is silent for so long is dead.
    pub dead_after: Duration,
    pub leadership: LeadershipSettings,
    /// `None`: no inventory is configured, and no camera is pulled.
    pub cameras: Option<CameraSettings>,
    /// With the policy of this node's role; `None`: the fleet only reports and drains.
    pub orchestrator: Option<Orchestrator>,
    /// What was on disk at start.
    pub controls: SavedControls,
    /// `None`: no cloud, the fleet neither grows nor ends machines.
    pub cloud: Option<CloudSettings>,
    /// `host:port` at which the agent itself reaches its RTSP server.
    pub own_rtsp: String,
    pub health: HealthSettings,
    /// For a node that orchestrates a cloud.
    pub replace: ReplaceSettings,
    pub expected: Expected,
    /// Where users of `[access]` may come from, but for the load balancers that it names.
    pub client_networks: Vec<Network>,
}

impl NodeSettings {
    /// The same for a node that ran with `before`: who it is stays.
    #[must_use]
    pub fn after(self, before: &Self) -> Self {
        let (id, facts) = (before.id.clone(), NodeFacts { tls: self.facts.tls.clone(), ..before.facts.clone() });
        let leadership = LeadershipSettings { candidate: self.leadership.candidate, ..before.leadership };
        Self { id, facts, leadership, ..self }
    }
}
