//! Remembers which publishing cameras the balancers hold. A drain waits until such a camera reaches
//! another node, instead of disconnecting it, and rebalancing can ask the balancer to move it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::rebalance::MOVE_TIMEOUT;
use mtxfleet_wire::{Mono, NodeId, NodeState, Role, StreamName};

use crate::View;

/// A balancer repeats its list twice per second, but a busy one can be late.
const VALID_FOR: Duration = Duration::from_secs(30);
const MAX_BALANCERS: usize = 64;
/// An unanswered request is withdrawn early, so that a balancer's last attempt ends within
/// [`MOVE_TIMEOUT`].
const REQUESTED_FOR: Duration = Duration::from_secs(7);

#[derive(Debug, Default)]
pub struct HeldCameras {
    lists: BTreeMap<String, (Mono, BTreeSet<StreamName>)>,
    leaving: BTreeMap<StreamName, Leaving>,
}

#[derive(Debug)]
struct Leaving {
    to: NodeId,
    since: Mono,
    has_arrived: bool,
    /// Whether its readers have moved, so that the balancer may stop publishing it here.
    is_released: bool,
}

impl HeldCameras {
    pub(crate) fn send(&mut self, since: Mono, stream: StreamName, to: NodeId) {
        self.leaving.insert(
            stream,
            Leaving {
                to,
                since,
                has_arrived: false,
                is_released: false,
            },
        );
    }

    pub(super) fn follow(&mut self, view: View<'_>) {
        self.leaving.retain(|stream, leaving| {
            let next = view
                .fleet
                .get(&leaving.to)
                .filter(|it| it.serves(Role::Ingestion));
            leaving.has_arrived = next.is_some_and(|it| super::delivers(it, stream));
            leaving.is_released &= leaving.has_arrived;
            let is_here = view.server.sampled_at.is_none()
                || view.server.stream(stream).is_some_and(|it| it.ready);
            view.state == NodeState::Active
                && is_here
                && (leaving.has_arrived || view.now.mono.since(leaving.since) < MOVE_TIMEOUT)
        });
    }

    /// Returns the cameras that their next owner delivers, and that are still published here too.
    pub(super) fn arrived(&self) -> impl Iterator<Item = &StreamName> {
        self.leaving
            .iter()
            .filter(|(_, it)| it.has_arrived)
            .map(|(stream, _)| stream)
    }

    pub(super) fn has_arrived(&self, stream: &StreamName) -> bool {
        self.leaving.get(stream).is_some_and(|it| it.has_arrived)
    }

    pub(super) fn release(&mut self, stream: &StreamName) {
        if let Some(leaving) = self.leaving.get_mut(stream) {
            leaving.is_released = true;
        }
    }

    /// Returns the cameras that balancers should publish both here and to the next owner.
    pub(crate) fn requests(&self, now: Mono) -> BTreeMap<StreamName, NodeId> {
        let is_wanted = |it: &Leaving| {
            !it.is_released && (it.has_arrived || now.since(it.since) < REQUESTED_FOR)
        };
        self.leaving
            .iter()
            .filter(|(_, it)| is_wanted(it))
            .map(|(stream, it)| (stream.clone(), it.to.clone()))
            .collect()
    }

    pub fn update(&mut self, now: Mono, balancer: String, cameras: BTreeSet<StreamName>) {
        self.lists
            .retain(|name, (at, _)| *name != balancer && now.since(*at) < VALID_FOR);
        if self.lists.len() < MAX_BALANCERS {
            self.lists.insert(balancer, (now, cameras));
        }
    }

    pub fn contains(&self, now: Mono, stream: &StreamName) -> bool {
        self.lists
            .values()
            .any(|(at, cameras)| now.since(*at) < VALID_FOR && cameras.contains(stream))
    }
}
