//! The read-only view that each of the node's components has of the shared state. A component that
//! needs to change another returns a value, which `Node::apply` passes on.

use std::time::Duration;

use mtxfleet_drain::Successor;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{Mono, NodeState, Role};

use super::server::Server;
use super::{NodeSettings, Now};

#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub now: Now,
    /// When this agent started.
    pub started: Mono,
    pub settings: &'a NodeSettings,
    /// This node's service state.
    pub state: NodeState,
    pub reaches_registry: bool,
    /// All known nodes. This node's own record was last refreshed during the current or the
    /// previous event.
    pub fleet: &'a Fleet,
    pub server: &'a Server,
}

impl View<'_> {
    pub fn uptime(&self) -> Duration {
        self.now.mono.since(self.started)
    }

    pub fn is_me(&self, member: &Member) -> bool {
        member.peer.node == self.settings.id
    }

    pub const fn role(&self) -> Role {
        self.settings.facts.role
    }

    /// Whether this node has lost contact with all peers although some should be running. The fault
    /// is then probably on this node, so the nodes and streams that it cannot see must not be
    /// reported as missing.
    pub fn is_cut_off(&self) -> bool {
        !self.fleet.has_live_peer() && self.fleet.others().any(|member| !member.has_left())
    }

    /// Returns the free bytes on the recording disk if they are below the configured minimum.
    pub fn too_little_disk(&self) -> Option<u64> {
        self.server
            .machine
            .disk_free
            .filter(|free| *free < self.settings.min_disk_free)
    }

    /// Whether new cameras should go elsewhere because of the disk. If no other node has space
    /// either, live video matters more than recording.
    pub fn others_record_better(&self) -> bool {
        let has_space = |member: &Member| {
            let free = member.peer.load.as_ref().and_then(|load| load.disk_free);
            free.is_none_or(|free| free >= self.settings.min_disk_free)
        };
        self.too_little_disk().is_some() && self.fleet.others_serving(self.role()).any(has_space)
    }

    /// Describes the shortage on the recording disk, if there is one.
    pub fn full_disk(&self) -> Option<String> {
        let gib = |bytes: u64| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30));
        let free = self.too_little_disk()?;
        let directory = self.settings.recording_dir.as_ref()?;
        Some(format!(
            "{} free at {}, {} required",
            gib(free),
            directory.display(),
            gib(self.settings.min_disk_free)
        ))
    }

    /// Whether the member may be elected orchestrator. By default it may if its configuration has a
    /// `[cloud]` section, which may be true for the nodes of only one role.
    pub(crate) fn may_be_elected(&self, member: &Member) -> bool {
        if self.is_me(member) {
            return self.settings.leadership.candidate;
        }
        member
            .peer
            .terms
            .as_ref()
            .is_some_and(|terms| terms.candidate || !terms.cannot_grow)
    }

    /// Returns the nodes of `role` that can take over from this node.
    pub fn candidates(&self, role: Role) -> Vec<Successor> {
        let candidate = |member: &Member| {
            let facts = member.peer.facts.as_ref()?;
            let warm = member
                .peer
                .streams
                .iter()
                .filter(|s| s.ready)
                .map(|s| s.name.clone());
            let node = member.peer.node.clone();
            Some(Successor {
                node,
                rtsp: facts.rtsp.clone(),
                spare: member.spare(),
                warm: warm.collect(),
            })
        };

        self.fleet
            .others_serving(role)
            .filter_map(candidate)
            .collect()
    }
}
