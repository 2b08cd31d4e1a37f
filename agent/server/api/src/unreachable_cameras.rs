//! Adds pulled cameras that send no data to the stream list, with their node and the reason. They
//! would otherwise be missing from the list.

use std::collections::BTreeMap;

use mtxfleet_wire::{
    FleetView, Liveness, NodeId, StreamName, StreamReport, StreamView, UnixMillis,
};

/// Adds the unreachable cameras that nodes report to `streams`. MediaMTX itself lists a path
/// without a source only while a reader waits for it.
///
/// If `owned` is true, the node that tries to pull a camera is marked as its owner. It must be
/// false in responses to API clients, because they would assume that the node has the stream.
pub(super) fn merge_into(
    mut streams: Vec<StreamView>,
    fleet: &FleetView,
    owned: bool,
) -> Vec<StreamView> {
    let living = fleet
        .members
        .iter()
        .filter(|member| member.liveness != Liveness::Dead);
    let reports = living.filter_map(|member| Some((&member.node, member.cameras.as_ref()?)));
    let mut unreachable: BTreeMap<(NodeId, StreamName), _> = reports
        .flat_map(|(node, report)| {
            report
                .unreachable
                .first
                .iter()
                .map(move |name| ((node.clone(), name.clone()), report.why.get(name).copied()))
        })
        .collect();

    if unreachable.is_empty() {
        return streams;
    }
    for view in &mut streams {
        view.why = unreachable
            .remove(&(view.node.clone(), view.stream.name.clone()))
            .flatten();
    }

    streams.extend(
        unreachable
            .into_iter()
            .map(|((node, name), why)| StreamView {
                stream: empty_report(name, owned),
                node,
                why,
            }),
    );
    streams
}

fn empty_report(name: StreamName, owned: bool) -> StreamReport {
    StreamReport {
        name,
        owned,
        pushed: false,
        ready: false,
        flowing: false,
        since: UnixMillis::default(),
        continues_from: None,
        claim: 0,
        legs: Vec::new(),
        readers: 0,
        hls: false,
        bitrate: None,
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{CameraFault, CamerasReport, MemberView};

    use super::*;

    #[test]
    fn unreachable_camera_is_listed_once_with_its_reason() {
        let [node, gate, yard] = ["i1", "gate", "yard"];
        let node = NodeId::new(node).expect("valid");
        let gate = StreamName::new(gate).expect("valid");
        let yard = StreamName::new(yard).expect("valid");
        let cameras = CamerasReport {
            unreachable: [&gate, &yard].into_iter().collect(),
            why: [(gate.clone(), CameraFault::Password)].into(),
            ..CamerasReport::default()
        };
        let member = MemberView {
            node: node.clone(),
            liveness: Liveness::Alive,
            facts: None,
            load: None,
            drain: None,
            moves: None,
            cameras: Some(cameras),
            settings: None,
        };

        let fleet = FleetView {
            cluster: "test".to_owned(),
            seen_by: node.clone(),
            at: UnixMillis(1),
            members: vec![member],
        };
        let waited_for = StreamReport {
            readers: 2,
            ..empty_report(gate, true)
        };
        let listed = StreamView {
            stream: waited_for,
            node,
            why: None,
        };
        let shown: Vec<_> = merge_into(vec![listed], &fleet, false)
            .into_iter()
            .map(|view| {
                (
                    view.stream.name,
                    view.stream.owned,
                    view.stream.readers,
                    view.why,
                )
            })
            .collect();

        let gate = StreamName::new("gate").expect("valid");
        assert_eq!(
            shown,
            [
                (gate, true, 2, Some(CameraFault::Password)),
                (yard, false, 0, None)
            ]
        );
    }
}
