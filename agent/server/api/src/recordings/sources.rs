//! Finds the nodes that may have recordings of a stream.

use mtxfleet_wire::{Liveness, MemberView, NodeFacts, NodeId, Role, StreamName, UnansweredNode};

use crate::Snapshot;
use crate::error::ApiError;

/// Another ingestion node that can be queried for recordings.
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) http: String,
    pub(super) knows_agents: bool,
    pub(super) is_suspect: bool,
}

pub(super) fn peers(snapshot: &Snapshot) -> Vec<Peer> {
    let alive = others(snapshot).filter(|(member, _)| member.liveness != Liveness::Dead);
    let peer = |(member, facts): (&MemberView, &NodeFacts)| Peer {
        node: member.node.clone(),
        http: facts.agent_url(),
        knows_agents: facts.knows_agents,
        is_suspect: member.liveness == Liveness::Suspect,
    };
    alive.map(peer).collect()
}

/// Returns the ingestion nodes that are dead. Their recordings become available again if they come
/// back.
pub(super) fn dead(snapshot: &Snapshot) -> impl Iterator<Item = UnansweredNode> {
    let dead = others(snapshot).filter(|(member, _)| member.liveness == Liveness::Dead);
    dead.map(|(member, _)| UnansweredNode {
        node: member.node.clone(),
        why: "the node is down".to_owned(),
    })
}

/// Returns all ingestion nodes except this one.
fn others(snapshot: &Snapshot) -> impl Iterator<Item = (&MemberView, &NodeFacts)> {
    let others = snapshot
        .fleet
        .members
        .iter()
        .filter(|member| member.node != snapshot.node.node);
    let facts = others.filter_map(|member| Some((member, member.facts.as_ref()?)));
    facts.filter(|(_, facts)| facts.role == Role::Ingestion)
}

/// Returns the node that currently receives the stream from its camera.
pub(super) fn owner(snapshot: &Snapshot, stream: &StreamName) -> Option<NodeId> {
    let owns = |streams: &[mtxfleet_wire::StreamReport]| {
        streams
            .iter()
            .any(|report| report.owned && report.name == *stream)
    };
    snapshot
        .streams
        .iter()
        .find(|(_, streams)| owns(streams))
        .map(|(node, _)| node.clone())
}

/// Looks up the node named `wanted`. Returns `None` if it is this node.
pub(super) fn source(snapshot: &Snapshot, wanted: &str) -> Result<Option<Peer>, ApiError> {
    if wanted == snapshot.node.node.as_str() {
        return Ok(None);
    }
    let peer = peers(snapshot)
        .into_iter()
        .find(|peer| peer.node.as_str() == wanted);
    let unknown = || ApiError::not_found(format!("{wanted:?} is not a live ingestion node"));
    peer.map(Some).ok_or_else(unknown)
}
