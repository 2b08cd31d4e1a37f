//! Decides whether this node's retention is the fleet's. A node that was off or is isolated may have
//! missed a change, so it waits for every node that it knew.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{FleetView, Liveness, MemberView, Mono, NodeId, NodeState};

/// The wait has a limit, because some sites must delete video by law.
const MAX_CONFIRMATION_WAIT: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub struct Confirmation {
    /// The other nodes at the last time when the retention was confirmed.
    peers: BTreeSet<NodeId>,
    doubted_since: Option<Mono>,
    was_isolated: bool,
}

impl Confirmation {
    /// The name of the file in the state directory that holds [`Self::peers`].
    pub const FILE: &str = "peers.json";

    pub const fn new(peers: BTreeSet<NodeId>, now: Mono) -> Self {
        Self {
            peers,
            doubted_since: Some(now),
            was_isolated: false,
        }
    }

    pub const fn peers(&self) -> &BTreeSet<NodeId> {
        &self.peers
    }

    /// Returns whether recordings may expire.
    pub fn update(&mut self, fleet: &FleetView, now: Mono) -> bool {
        let find = |node: &NodeId| fleet.members.iter().find(|member| member.node == *node);
        let Some(own) = find(&fleet.seen_by) else {
            return false;
        };
        let is_alive = |member: &&MemberView| member.liveness == Liveness::Alive;

        let mut remote = fleet
            .members
            .iter()
            .filter(|member| !has_left(member) && host(member) != host(own))
            .peekable();
        let is_isolated = remote.peek().is_some() && !remote.any(|member| is_alive(&member));
        if !std::mem::replace(&mut self.was_isolated, is_isolated) && is_isolated {
            self.doubted_since.get_or_insert(now);
        }

        self.doubted_since.take_if(|since| {
            let agrees = own.settings.as_ref().is_some_and(|own| {
                let mut others = fleet.members.iter().filter(is_alive);
                !own.waits
                    && !own.unwritten
                    && !own.refused
                    && others.all(|other| {
                        other
                            .settings
                            .as_ref()
                            .is_some_and(|it| it.version == own.version)
                    })
            });
            let has_all = self
                .peers
                .iter()
                .all(|peer| find(peer).is_some_and(|it| is_alive(&it)));
            (agrees && has_all) || now.since(*since) >= MAX_CONFIRMATION_WAIT
        });

        if self.doubted_since.is_none() {
            self.peers.retain(|peer| find(peer).is_some());
        }
        for member in fleet.members.iter().filter(is_alive) {
            if !self.peers.contains(&member.node) {
                self.peers.insert(member.node.clone());
            }
        }
        self.doubted_since.is_none()
    }
}

fn has_left(member: &MemberView) -> bool {
    member
        .load
        .as_ref()
        .is_some_and(|load| load.state == NodeState::Offline)
}

fn host(member: &MemberView) -> Option<&str> {
    Some(member.facts.as_ref()?.gossip.rsplit_once(':')?.0)
}
