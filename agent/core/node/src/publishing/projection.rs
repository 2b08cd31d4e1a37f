//! Builds the records that this node writes to the registry: its own node, streams and legs, and
//! any dead peers that it reports for.

use std::sync::Arc;

use mtxfleet_leader::Member;
use mtxfleet_wire::{
    LegRecord, Liveness, LoadReport, NodeRecord, NodeState, SCHEMA, StreamRecord, StreamReport,
    UnixMillis,
};

use crate::View;
use crate::effect::Projection;

/// The cached registry records of the streams that this node owns.
#[derive(Debug)]
pub struct Records {
    of: Arc<[StreamReport]>,
    in_service: bool,
    records: Arc<[StreamRecord]>,
}

/// Builds the records that this node writes to Redis about itself, its streams and its worker
/// connections. If `reports_dead` is set, dead peers get records too.
pub fn make(view: View<'_>, reported: &mut Option<Records>, reports_dead: bool) -> Projection {
    let me = &view.settings.id;
    let legs = view.server.readers.legs.iter().map(|leg| LegRecord {
        leg: leg.leg.clone(),
        worker: leg.worker.clone(),
        stream: leg.stream.clone(),
        node: me.clone(),
    });
    let dead = view
        .fleet
        .others()
        .filter(|member| reports_dead && member.liveness == Liveness::Dead);
    Projection {
        // This cannot fail. Only a peer that has not gossiped yet can lack `facts` or `load`.
        node: record(view.fleet.me(), view.now.wall)
            .expect("this node's own record has facts and load"),
        streams: streams(view, reported),
        legs: legs.collect(),
        offline: dead.filter_map(offline_record).collect(),
    }
}

fn record(member: &Member, updated: UnixMillis) -> Option<NodeRecord> {
    let facts = member.peer.facts.clone()?;
    let load = member.peer.load.clone()?;
    Some(NodeRecord {
        schema: SCHEMA,
        node: member.peer.node.clone(),
        state: load.state,
        facts,
        load,
        updated,
    })
}

/// Builds a dead peer's record. Its timestamp is fixed, so that the record is written only once.
fn offline_record(member: &Member) -> Option<NodeRecord> {
    let record = record(member, member.peer.load.as_ref()?.sampled)?;
    let load = LoadReport {
        state: NodeState::Offline,
        ..record.load
    };
    Some(NodeRecord {
        state: NodeState::Offline,
        load,
        ..record
    })
}

/// Returns the records of the owned streams, rebuilding them only after a change.
fn streams(view: View<'_>, reported: &mut Option<Records>) -> Arc<[StreamRecord]> {
    // A drained node must not be listed as an owner, even if its MediaMTX still has the stream.
    let in_service = view.state != NodeState::Offline;
    let of = &view.server.streams;
    if let Some(reported) = reported
        .as_ref()
        .filter(|reported| reported.in_service == in_service && Arc::ptr_eq(&reported.of, of))
    {
        return Arc::clone(&reported.records);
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
    let records: Arc<[StreamRecord]> = of
        .iter()
        .filter(|stream| in_service && stream.owned && stream.ready)
        .map(record)
        .collect();

    *reported = Some(Records {
        of: Arc::clone(of),
        in_service,
        records: Arc::clone(&records),
    });
    records
}
