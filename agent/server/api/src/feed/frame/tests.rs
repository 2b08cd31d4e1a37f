//! Tests of how events are encoded for the event feed.

use mtxfleet_wire::{
    Candidate, DrainId, DrainNotice, LegId, MoveCommand, MoveReason, NodeId, SCHEMA, StreamName,
    UnixMillis,
};

use super::*;

const WORKERS: usize = 400;

fn worker(number: usize) -> WorkerId {
    WorkerId::new(format!("anpr-{number:03}")).expect("id")
}

fn leg(number: usize) -> LegNotice {
    let candidate = |node: u32| Candidate {
        node: NodeId::new(format!("dist-{node}")).expect("id"),
        rtsp: format!("10.0.0.{node}:8554"),
        warm: node == 2,
    };
    LegNotice {
        leg: LegId::new(format!("0199aaaa-bbbb-8ccc-dddd-{number:012}")).expect("id"),
        worker: worker(number),
        stream: StreamName::new(format!("cam{}", number % 100)).expect("name"),
        candidates: (2..=5).map(candidate).collect(),
        reason: MoveReason::NodeLeaves,
    }
}

fn event(what: EventKind) -> FleetEvent {
    let (id, node) = (
        EventId::new("dist-1.1760000000000.7").expect("id"),
        NodeId::new("dist-1").expect("id"),
    );
    FleetEvent {
        schema: SCHEMA,
        id,
        at: UnixMillis(1_760_000_000_000),
        node,
        what,
    }
}

fn notice(legs: Vec<LegNotice>) -> FleetEvent {
    let drain = DrainId::new("dist-1.1760000000000").expect("id");
    let node = NodeId::new("dist-1").expect("id");
    event(EventKind::DrainNotice(DrainNotice {
        drain,
        node,
        deadline: UnixMillis(1_760_000_030_000),
        legs,
    }))
}

fn order(legs: Vec<LegNotice>) -> FleetEvent {
    let drain = DrainId::new("dist-1.1760000000000").expect("id");
    let node = NodeId::new("dist-1").expect("id");
    event(EventKind::DrainMove(MoveCommand { drain, node, legs }))
}

/// Parses the event in a frame's `data:` line.
fn read(frame: &Bytes) -> FleetEvent {
    let text = std::str::from_utf8(frame).expect("UTF-8");
    let data = text
        .lines()
        .find_map(|line| line.strip_prefix("data: "))
        .expect("a data line");
    serde_json::from_str(data).expect("an event")
}

#[test]
fn filtering_by_worker_keeps_drain_traffic_small() {
    let moves = (0..224).map(|number| order(vec![leg(number)]));
    let events = std::iter::once(notice((0..224).map(leg).collect())).chain(moves);
    let frames: Vec<Frame> = events.flat_map(|event| Frame::from_event(&event)).collect();
    let all: usize = frames.iter().map(|frame| WORKERS * frame.whole.len()).sum();
    let bytes_for = |number: usize| {
        let own = BTreeSet::from([worker(number)]);
        frames
            .iter()
            .filter_map(|frame| frame.for_workers(&own))
            .map(|bytes| bytes.len())
            .sum::<usize>()
    };

    let own: usize = (0..WORKERS).map(bytes_for).sum();
    assert!(
        all > 75_000_000 && own < 333_000,
        "{own} bytes with filtering, {all} without"
    );
}

#[test]
fn event_with_too_many_legs_is_split() {
    let event = notice((0..3_000).map(leg).collect());
    let frames = Frame::from_event(&event);
    assert!(frames.iter().all(|frame| frame.whole.len() < 1 << 20));
    assert_eq!(
        frames
            .iter()
            .map(|frame| &frame.id)
            .collect::<BTreeSet<_>>()
            .len(),
        8
    );

    let mut legs = Vec::new();
    for frame in &frames {
        legs.append(read(&frame.whole).what.legs_mut().expect("a notice"));
    }

    assert_eq!((&frames[0].id, notice(legs)), (&event.id, event.clone()));
    let own = BTreeSet::from([worker(0), worker(2_999)]);
    let mut own: Vec<FleetEvent> = frames
        .iter()
        .filter_map(|frame| frame.for_workers(&own))
        .map(|it| read(&it))
        .collect();
    let legs = own
        .iter_mut()
        .flat_map(|event| std::mem::take(event.what.legs_mut().expect("a notice")));
    assert_eq!(legs.collect::<Vec<_>>(), [leg(0), leg(2_999)]);
}
