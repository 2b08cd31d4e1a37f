//! Which nodes have recordings, and whose is meant by who names none.

use mtxfleet_wire::{
    Liveness, MemberView, NodeFacts, NodeId, RecordedSpan, RecordingsView, Role, StreamName, UnansweredNode, UnixMillis,
};

use super::{Wanted, rfc3339};
use crate::Snapshot;
use crate::error::ApiError;

/// An ingestion node whose recordings can be asked for.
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

/// Ingestion nodes that died lately: what they recorded is there again when they are.
pub(super) fn dead(snapshot: &Snapshot) -> impl Iterator<Item = UnansweredNode> {
    let dead = others(snapshot).filter(|(member, _)| member.liveness == Liveness::Dead);
    dead.map(|(member, _)| UnansweredNode { node: member.node.clone(), why: "it is dead".to_owned() })
}

/// The ingestion nodes but for this one.
fn others(snapshot: &Snapshot) -> impl Iterator<Item = (&MemberView, &NodeFacts)> {
    let others = snapshot.fleet.members.iter().filter(|member| member.node != snapshot.node.node);
    let facts = others.filter_map(|member| Some((member, member.facts.as_ref()?)));
    facts.filter(|(_, facts)| facts.role == Role::Ingestion)
}

/// Who has it from its camera now.
pub(super) fn owner(snapshot: &Snapshot, stream: &StreamName) -> Option<NodeId> {
    let owns =
        |streams: &[mtxfleet_wire::StreamReport]| streams.iter().any(|report| report.owned && report.name == *stream);
    snapshot.streams.iter().find(|(_, streams)| owns(streams)).map(|(node, _)| node.clone())
}

/// Who has this by the lists of all nodes, and since when: the run, or else the begin and most of what follows, or else what begins
/// soonest.
pub(super) fn holder(listed: &RecordingsView, wanted: &Wanted) -> Option<(NodeId, UnixMillis)> {
    let start = match wanted {
        Wanted::Segment(place) => {
            let of_run = listed.segments.iter().find(|segment| segment.run == place.run);
            return of_run.map(|segment| (segment.node.clone(), segment.start));
        }
        Wanted::Time { start, .. } => rfc3339::parse(start)?,
    };
    let left = listed.spans.iter().filter(|span| span.end() > start);
    let (covering, later): (Vec<&RecordedSpan>, Vec<_>) = left.partition(|span| span.start.0 <= start.0 + 1);
    let longest = covering.into_iter().max_by_key(|span| span.end());
    longest.or_else(|| later.into_iter().min_by_key(|span| span.start)).map(|span| (span.node.clone(), span.start))
}

/// `None` for this node itself.
pub(super) fn source(snapshot: &Snapshot, wanted: &str) -> Result<Option<Peer>, ApiError> {
    if wanted == snapshot.node.node.as_str() {
        return Ok(None);
    }
    let peer = peers(snapshot).into_iter().find(|peer| peer.node.as_str() == wanted);
    let unknown = || ApiError::not_found(format!("{wanted:?} is no ingestion node that is there"));
    peer.map(Some).ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_names_no_node_gets_the_one_that_has_most_of_what_follows() {
        let span = |node: &str, start: u64, seconds: f64| RecordedSpan {
            node: NodeId::new(node).expect("valid"),
            start: UnixMillis(start * 1_000),
            seconds,
        };
        let stream = StreamName::new("cam1").expect("valid");
        // The camera went from `a` to `b` at 100 s, and both had it for a moment.
        let spans = vec![span("a", 10, 92.0), span("b", 99, 50.0), span("c", 400, 5.0)];
        let listed = RecordingsView { stream, spans, segments: Vec::new(), clocks: Vec::new(), unanswered: Vec::new() };
        let expected = [(0, Some(("a", 10))), (50, Some(("a", 10))), (100, Some(("b", 99))), (300, Some(("c", 400)))];
        for (start, whose) in expected.into_iter().chain([(500, None)]) {
            let wanted = Wanted::Time { start: UnixMillis(start * 1_000).to_rfc3339(), duration: 5.0 };
            let found = holder(&listed, &wanted);
            assert_eq!(found.as_ref().map(|(node, since)| (node.as_str(), since.0 / 1_000)), whose, "{start}");
        }
    }
}
