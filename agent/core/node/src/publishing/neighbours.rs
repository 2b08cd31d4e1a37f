//! Reacts to other nodes' drains: opens their streams in advance and notifies their workers.
//!
//! Every agent turns a peer's gossiped drain report into the same notices that the draining node
//! publishes through Redis, and sends them on its own event stream. A worker that is subscribed to
//! any live agent therefore learns of every drain, even while Redis is down.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_leader::fleet_view::Change;
use mtxfleet_leader::{Member, Peer};
use mtxfleet_wire::{
    Candidate, DrainId, DrainNotice, DrainReport, EventKind, LegId, LegNotice, Liveness,
    MoveCommand, MoveReason, NodeId, NodeState, Role, StreamName, StreamReport,
};

use crate::View;
use crate::outbox::Outbox;

/// Tracks which notices about each peer's drain or camera handover this agent has already forwarded
/// to its subscribed workers.
#[derive(Debug, Default)]
pub struct Neighbours {
    drains: BTreeMap<NodeId, Forwarded>,
    camera_moves: BTreeMap<NodeId, Forwarded>,
}

#[derive(Debug)]
struct Forwarded {
    drain: DrainId,
    noticed: BTreeSet<LegId>,
    ordered: BTreeSet<LegId>,
}

impl Forwarded {
    /// Returns `known`, the record of notices already forwarded, if it belongs to the drain in
    /// `report`. Otherwise returns an empty record.
    fn for_drain(report: &DrainReport, known: Option<Self>) -> Self {
        let new = || Self {
            drain: report.id.clone(),
            noticed: BTreeSet::new(),
            ordered: BTreeSet::new(),
        };
        known
            .filter(|known| known.drain == report.id)
            .unwrap_or_else(new)
    }

    /// Sends this agent's subscribers the drain notices and move commands of the peer `node` that
    /// they have not been sent yet.
    fn forward(
        &mut self,
        report: &DrainReport,
        legs: Vec<LegNotice>,
        node: &NodeId,
        out: &mut Outbox,
    ) {
        // Skip worker connections that read temporarily from a camera's next ingestion node and now
        // have to move back. Their workers have already been notified.
        let news = legs
            .iter()
            .filter(|leg| leg.reason != MoveReason::OwnerChanged);
        let fresh: Vec<LegNotice> = news
            .filter(|leg| self.noticed.insert(leg.leg.clone()))
            .cloned()
            .collect();

        // Forget worker connections that are no longer moving, so that the command to retry a
        // failed move is forwarded again.
        self.ordered.retain(|leg| report.moving.contains(leg));
        let moving = legs
            .into_iter()
            .filter(|leg| report.moving.contains(&leg.leg));
        let moving: Vec<LegNotice> = moving
            .filter(|leg| self.ordered.insert(leg.leg.clone()))
            .collect();
        if !fresh.is_empty() {
            let drain = report.id.clone();
            let deadline = report.deadline;
            let notice = DrainNotice {
                drain,
                node: node.clone(),
                deadline,
                legs: fresh,
            };
            out.echo(node.clone(), EventKind::DrainNotice(notice));
        }

        if !moving.is_empty() {
            let order = MoveCommand {
                drain: report.id.clone(),
                node: node.clone(),
                legs: moving,
            };
            out.echo(node.clone(), EventKind::DrainMove(order));
        }
    }
}

impl Neighbours {
    /// Forwards all peers' drain events to this agent's subscribers.
    pub fn forward_all(&mut self, view: View<'_>, out: &mut Outbox) {
        self.forward_cancellations(view, out);
        self.forward_drains(view, out);
        self.forward_camera_moves(view, out);
    }

    fn forward_drains(&mut self, view: View<'_>, out: &mut Outbox) {
        let alive = view
            .fleet
            .others()
            .filter(|member| member.liveness != Liveness::Dead);
        for Peer { node, drain, .. } in alive.map(|member| &member.peer) {
            let Some(report) = drain else { continue };
            let mut forwarded = Forwarded::for_drain(report, self.drains.remove(node));
            forwarded.forward(report, legs_of(view, node, report), node, out);
            self.drains.insert(node.clone(), forwarded);
        }
    }

    /// Forwards the events of camera handovers by nodes that stay in service. A handover ends when
    /// its report disappears or its node dies.
    fn forward_camera_moves(&mut self, view: View<'_>, out: &mut Outbox) {
        let alive = view
            .fleet
            .others()
            .filter(|member| member.liveness != Liveness::Dead);
        let mut before = std::mem::take(&mut self.camera_moves);
        for Peer { node, moves, .. } in alive.map(|member| &member.peer) {
            let Some(report) = moves else { continue };
            let known = before.remove(node);
            if let Some(other) = known.as_ref().filter(|known| known.drain != report.id) {
                out.echo(
                    node.clone(),
                    EventKind::CamerasHandedOver {
                        hand_over: other.drain.clone(),
                        record: None,
                    },
                );
            }

            let mut legs = legs_of(view, node, report);
            // The node's other cameras are not moving.
            legs.retain(|leg| report.streams.contains_key(&leg.stream));
            let mut forwarded = Forwarded::for_drain(report, known);
            forwarded.forward(report, legs, node, out);
            self.camera_moves.insert(node.clone(), forwarded);
        }

        for (node, forwarded) in before {
            out.echo(
                node.clone(),
                EventKind::CamerasHandedOver {
                    hand_over: forwarded.drain,
                    record: None,
                },
            );
        }
    }

    /// Announces that a peer's drain was cancelled, so that workers may use that peer again.
    ///
    /// This waits until the peer's drain report is gone and the peer is also back in service. The
    /// report and the state are separate gossip keys, so the report may disappear first.
    fn forward_cancellations(&mut self, view: View<'_>, out: &mut Outbox) {
        self.drains.retain(|node, forwarded| {
            let Some(Member { peer, .. }) = view.fleet.get(node) else {
                return false;
            };
            let state = peer.load.as_ref().map(|load| load.state);
            if peer.drain.is_none() && state == Some(NodeState::Active) {
                let why = "the node is in service".to_owned();
                out.echo(
                    node.clone(),
                    EventKind::DrainCancelled {
                        drain: forwarded.drain.clone(),
                        why,
                    },
                );
            }

            peer.drain.is_some() || matches!(state, Some(NodeState::Draining | NodeState::Offline))
        });
    }
}

/// Returns the streams that this node should keep open even without readers.
///
/// These are the `probed` streams, which it reads as a health check, and the streams for which a
/// draining node has chosen this node as the preferred destination for its readers.
pub fn wanted_warm(view: View<'_>, probed: &[StreamName]) -> Vec<StreamName> {
    if view.state != NodeState::Active {
        return Vec::new();
    }

    // A node that died during its drain no longer hands anything over.
    let alive = view
        .fleet
        .others()
        .filter(|member| member.liveness != Liveness::Dead);
    let reports = alive.flat_map(|member| member.peer.drain.iter().chain(&member.peer.moves));
    let mine = reports.flat_map(|report| {
        let first = |order: &Vec<u8>| {
            order
                .first()
                .and_then(|index| report.nodes.get(usize::from(*index)))
        };
        let is_mine = move |order| first(order) == Some(&view.settings.id);
        report
            .streams
            .iter()
            .filter(move |(_, order)| is_mine(order))
            .map(|(stream, _)| stream.clone())
    });

    let mine: BTreeSet<StreamName> = mine.chain(probed.iter().cloned()).collect();
    mine.into_iter().collect()
}

/// Announces that peers have become suspect or dead. Only one node does this, so that each change
/// is announced once.
pub fn announce_liveness_changes(view: View<'_>, changes: Vec<Change>, out: &mut Outbox) {
    if !view.fleet.is_first_live_node() {
        return;
    }
    for change in changes {
        match change {
            Change::Suspected(node) => out.announce_of(node, EventKind::NodeSuspected),
            Change::Died(node) => {
                let load = view
                    .fleet
                    .get(&node)
                    .and_then(|member| member.peer.load.as_ref());
                let from = load.map_or(NodeState::Active, |load| load.state);
                if from != NodeState::Offline {
                    let why = "the node stopped responding".to_owned();
                    out.announce_of(
                        node,
                        EventKind::NodeStateChanged {
                            from,
                            to: NodeState::Offline,
                            why,
                        },
                    );
                }
            }
        }
    }
}

/// Returns the worker connections that a drain affects: those on the draining node and, for an
/// ingestion node, those that read its streams on other nodes.
fn legs_of(view: View<'_>, node: &NodeId, report: &DrainReport) -> Vec<LegNotice> {
    let Some(member) = view.fleet.get(node) else {
        return Vec::new();
    };
    let leaves = |stream: &StreamName| match report.pushed.contains(stream) {
        true => MoveReason::CameraLeaves,
        false => MoveReason::NodeLeaves,
    };
    let mut legs = notices(view, member.peer.streams.iter(), report, leaves);
    if !member.has_role(Role::Ingestion) {
        return legs;
    }

    for other in view
        .fleet
        .everyone()
        .filter(|other| other.peer.node != *node)
    {
        let Some(facts) = &other.peer.facts else {
            continue;
        };
        let named = other
            .peer
            .streams
            .iter()
            .filter(|stream| report.streams.contains_key(&stream.name));
        legs.extend(notices(view, named, report, |stream| match facts.role {
            Role::Ingestion => MoveReason::OwnerChanged,
            Role::Distribution if report.pushed.contains(stream) => MoveReason::CameraLeaves,
            Role::Distribution => MoveReason::OwnerChanges,
        }));
    }

    legs
}

fn notices<'a>(
    view: View<'_>,
    streams: impl Iterator<Item = &'a StreamReport>,
    report: &DrainReport,
    reason: impl Fn(&StreamName) -> MoveReason,
) -> Vec<LegNotice> {
    let legs = streams.flat_map(|stream| stream.legs.iter().map(move |leg| (leg, &stream.name)));
    let notice = |(leg, stream): (&mtxfleet_wire::Leg, &StreamName)| LegNotice {
        leg: leg.leg.clone(),
        worker: leg.worker.clone(),
        stream: stream.clone(),
        candidates: candidates_in(view, report, stream),
        reason: reason(stream),
    };
    legs.map(notice).collect()
}

fn candidates_in(view: View<'_>, report: &DrainReport, stream: &StreamName) -> Vec<Candidate> {
    let order = report
        .streams
        .get(stream)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let nodes = order
        .iter()
        .filter_map(|index| report.nodes.get(usize::from(*index)));
    let candidate = |node: &NodeId| {
        let member = view.fleet.get(node)?;
        let rtsp = member.peer.facts.as_ref()?.rtsp.clone();
        Some(Candidate {
            node: node.clone(),
            rtsp,
            warm: member.has_ready(stream),
        })
    };

    let mut candidates: Vec<Candidate> = nodes.filter_map(candidate).collect();
    candidates.sort_by_key(|candidate| !candidate.warm);
    candidates
}
