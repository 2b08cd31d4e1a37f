//! What each part sees of the rest. It changes none of it: what it wants of another is a value that `apply` hands over.

use std::time::Duration;

use mtxfleet_drain::Successor;
use mtxfleet_leader::{Fleet, Member};
use mtxfleet_wire::{Mono, NodeState, Role};

use super::server::Server;
use super::{NodeSettings, Now};

#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub now: Now,
    /// Of this agent.
    pub started: Mono,
    pub settings: &'a NodeSettings,
    /// Of this node.
    pub state: NodeState,
    pub reaches_registry: bool,
    /// This node's record among the others is of the last time that it was made anew, in this turn or the last.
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

    /// Hears none of several others, of which some should be there: it is this node that is away, and what it does not see is not
    /// missing.
    pub fn is_cut_off(&self) -> bool {
        !self.fleet.hears_somebody() && self.fleet.others().any(|member| !member.has_left())
    }

    /// Bytes free on the recordings' disk, when they are too few for anything new.
    pub fn too_little_disk(&self) -> Option<u64> {
        self.server.machine.disk_free.filter(|free| *free < self.settings.min_disk_free)
    }

    /// The same in words.
    pub fn full_disk(&self) -> Option<String> {
        let gib = |bytes: u64| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30));
        let (free, folder) = (self.too_little_disk()?, self.settings.recording_dir.as_ref()?);
        Some(format!("{} free at {}, {} wanted", gib(free), folder.display(), gib(self.settings.min_disk_free)))
    }

    /// Nodes of a role that can take over from this one.
    pub fn candidates(&self, role: Role) -> Vec<Successor> {
        let candidate = |member: &Member| {
            let facts = member.peer.facts.as_ref()?;
            let warm = member.peer.streams.iter().filter(|s| s.ready).map(|s| s.name.clone());
            let node = member.peer.node.clone();
            Some(Successor { node, rtsp: facts.rtsp.clone(), spare: member.spare(), warm: warm.collect() })
        };
        self.fleet.others_serving(role).filter_map(candidate).collect()
    }
}
