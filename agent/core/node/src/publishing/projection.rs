//! What the registry is to have of this node, and of the dead that it speaks for.

use std::sync::Arc;

use mtxfleet_leader::Member;
use mtxfleet_wire::{
    LegRecord, Liveness, LoadReport, NodeRecord, NodeState, SCHEMA, StreamRecord, StreamReport, UnixMillis,
};

use crate::View;
use crate::effect::Projection;

/// Streams owned here, as they were told last.
#[derive(Debug)]
pub struct Records {
    of: Arc<[StreamReport]>,
    in_service: bool,
    records: Arc<[StreamRecord]>,
}

/// `speaks`: for the dead.
pub fn make(view: View<'_>, said: &mut Option<Records>, speaks: bool) -> Projection {
    let me = &view.settings.id;
    let legs = view.server.readers.legs.iter().map(|leg| LegRecord {
        leg: leg.leg.clone(),
        worker: leg.worker.clone(),
        stream: leg.stream.clone(),
        node: me.clone(),
    });
    let dead = view.fleet.others().filter(|member| speaks && member.liveness == Liveness::Dead);
    Projection {
        // A record without facts or load is of a peer that said nothing; this node has both.
        node: record(view.fleet.me(), view.now.wall).expect("a node knows itself"),
        streams: streams(view, said),
        legs: legs.collect(),
        offline: dead.filter_map(record_of_the_dead).collect(),
    }
}

fn record(member: &Member, updated: UnixMillis) -> Option<NodeRecord> {
    let (facts, load) = (member.peer.facts.clone()?, member.peer.load.clone()?);
    Some(NodeRecord { schema: SCHEMA, node: member.peer.node.clone(), state: load.state, facts, load, updated })
}

/// As it stays, so that it is written once.
fn record_of_the_dead(member: &Member) -> Option<NodeRecord> {
    let record = record(member, member.peer.load.as_ref()?.sampled)?;
    let load = LoadReport { state: NodeState::Offline, ..record.load };
    Some(NodeRecord { state: NodeState::Offline, load, ..record })
}

/// Made anew only when one of them has changed.
fn streams(view: View<'_>, said: &mut Option<Records>) -> Arc<[StreamRecord]> {
    // Nobody pulls from a node that is out of service, whatever its MediaMTX still has.
    let (in_service, of) = (view.state != NodeState::Offline, &view.server.streams);
    if let Some(said) = said.as_ref().filter(|said| said.in_service == in_service && Arc::ptr_eq(&said.of, of)) {
        return Arc::clone(&said.records);
    }
    let record = |stream: &StreamReport| StreamRecord {
        stream: stream.name.clone(),
        owner: view.settings.id.clone(),
        url: format!("rtsp://{}/{}", view.settings.facts.rtsp, stream.name),
        flowing: stream.flowing,
        bitrate: stream.bitrate,
        since: stream.since,
        claim: stream.claim,
    };
    let records: Arc<[StreamRecord]> =
        of.iter().filter(|stream| in_service && stream.owned && stream.ready).map(record).collect();
    *said = Some(Records { of: Arc::clone(of), in_service, records: Arc::clone(&records) });
    records
}
