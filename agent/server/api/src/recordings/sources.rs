//! Finds the nodes that may have recordings of a stream, and chooses one for a request that does not name a node.

use mtxfleet_wire::{
    Liveness, MemberView, NodeFacts, NodeId, RecordedSpan, RecordingsView, Role, StreamName, UnansweredNode, UnixMillis,
};

use super::{PlaybackRange, rfc3339};
use crate::Snapshot;
use crate::error::ApiError;

/// Another ingestion node that can be queried for recordings.
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) http: String,
    pub(super) knows_agents: bool,
}

pub(super) fn peers(snapshot: &Snapshot) -> Vec<Peer> {
    let alive = others(snapshot).filter(|(member, _)| member.liveness != Liveness::Dead);
    let peer = |(member, facts): (&MemberView, &NodeFacts)| Peer {
        node: member.node.clone(),
        http: facts.agent_url(),
        knows_agents: facts.knows_agents,
    };
    alive.map(peer).collect()
}

/// Returns the ingestion nodes that are dead. Their recordings become available again if they come back.
pub(super) fn dead(snapshot: &Snapshot) -> impl Iterator<Item = UnansweredNode> {
    let dead = others(snapshot).filter(|(member, _)| member.liveness == Liveness::Dead);
    dead.map(|(member, _)| UnansweredNode { node: member.node.clone(), why: "the node is down".to_owned() })
}

/// Returns all ingestion nodes except this one.
fn others(snapshot: &Snapshot) -> impl Iterator<Item = (&MemberView, &NodeFacts)> {
    let others = snapshot.fleet.members.iter().filter(|member| member.node != snapshot.node.node);
    let facts = others.filter_map(|member| Some((member, member.facts.as_ref()?)));
    facts.filter(|(_, facts)| facts.role == Role::Ingestion)
}

/// Returns the node that currently receives the stream from its camera.
pub(super) fn owner(snapshot: &Snapshot, stream: &StreamName) -> Option<NodeId> {
    let owns =
        |streams: &[mtxfleet_wire::StreamReport]| streams.iter().any(|report| report.owned && report.name == *stream);
    snapshot.streams.iter().find(|(_, streams)| owns(streams)).map(|(node, _)| node.clone())
}

/// Chooses the node that has the requested range, and returns it with the start of its recording. For a segment, this
/// is the node with that run. For a time, it is the node whose span covers the start and lasts longest, or else the one
/// whose span starts soonest afterwards.
pub(super) fn holder(listed: &RecordingsView, wanted: &PlaybackRange) -> Option<(NodeId, UnixMillis)> {
    let start = match wanted {
        PlaybackRange::Segment(position) => {
            let of_run = listed.segments.iter().find(|segment| segment.run == position.run);
            return of_run.map(|segment| (segment.node.clone(), segment.start));
        }
        PlaybackRange::Time { start, .. } => rfc3339::parse(start)?,
    };
    let left = listed.spans.iter().filter(|span| span.end() > start);
    let (covering, later): (Vec<&RecordedSpan>, Vec<_>) = left.partition(|span| span.start.0 <= start.0 + 1);
    let longest = covering.into_iter().max_by_key(|span| span.end());
    longest.or_else(|| later.into_iter().min_by_key(|span| span.start)).map(|span| (span.node.clone(), span.start))
}

/// Looks up the node named `wanted`. Returns `None` if it is this node.
pub(super) fn source(snapshot: &Snapshot, wanted: &str) -> Result<Option<Peer>, ApiError> {
    if wanted == snapshot.node.node.as_str() {
        return Ok(None);
    }
    let peer = peers(snapshot).into_iter().find(|peer| peer.node.as_str() == wanted);
    let unknown = || ApiError::not_found(format!("{wanted:?} is not a live ingestion node"));
    peer.map(Some).ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_node_is_the_one_with_the_longest_covering_span() {
        let span = |node: &str, start: u64, seconds: f64| RecordedSpan {
            node: NodeId::new(node).expect("valid"),
            start: UnixMillis(start * 1_000),
            seconds,
        };
        let stream = StreamName::new("cam1").expect("valid");
        // The camera moved from `a` to `b` at 100 s, and both recorded it briefly.
        let spans = vec![span("a", 10, 92.0), span("b", 99, 50.0), span("c", 400, 5.0)];
        let listed = RecordingsView { stream, spans, segments: Vec::new(), clocks: Vec::new(), unanswered: Vec::new() };
        let expected = [(0, Some(("a", 10))), (50, Some(("a", 10))), (100, Some(("b", 99))), (300, Some(("c", 400)))];
        for (start, expected_node) in expected.into_iter().chain([(500, None)]) {
            let wanted = PlaybackRange::Time { start: UnixMillis(start * 1_000).to_rfc3339(), duration: 5.0 };
            let found = holder(&listed, &wanted);
            assert_eq!(found.as_ref().map(|(node, since)| (node.as_str(), since.0 / 1_000)), expected_node, "{start}");
        }
    }
}
