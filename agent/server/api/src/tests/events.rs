//! Tests of the events that worker processes receive from `/v1/events`.

use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{DrainNotice, LegNotice, MoveCommand, MoveReason};

use super::*;
use crate::events::wait_until_isolated;

fn leg(worker: &str) -> LegNotice {
    LegNotice {
        leg: LegId::new(format!("leg-of-{worker}")).expect("id"),
        worker: WorkerId::new(worker).expect("id"),
        stream: StreamName::new("cam1").expect("name"),
        candidates: Vec::new(),
        reason: MoveReason::NodeLeaves,
    }
}

fn of_drain(number: usize, what: EventKind) -> FleetEvent {
    FleetEvent {
        what,
        ..event(number)
    }
}

fn notice(number: usize, workers: &[&str]) -> FleetEvent {
    let drain = DrainId::new("drain-1").expect("id");
    let legs = workers.iter().map(|worker| leg(worker)).collect();
    of_drain(
        number,
        EventKind::DrainNotice(DrainNotice {
            drain,
            node: node(),
            deadline: UnixMillis(9),
            legs,
        }),
    )
}

fn order(number: usize, workers: &[&str]) -> FleetEvent {
    let drain = DrainId::new("drain-1").expect("id");
    let legs = workers.iter().map(|worker| leg(worker)).collect();
    of_drain(
        number,
        EventKind::DrainMove(MoveCommand {
            drain,
            node: node(),
            legs,
        }),
    )
}

#[tokio::test]
async fn worker_receives_its_own_legs_and_all_drain_notices() {
    let api = api().await;
    api.feed.publish(&notice(0, &["w1", "w2", "w3"]));
    api.feed.publish(&event(1));
    api.feed.publish(&order(2, &["w3"]));
    api.feed.publish(&order(3, &["w2", "w3"]));
    api.feed.publish(&notice(4, &["w3"]));

    let ask = async |workers: &str| {
        let request = api
            .client
            .get(api.url(&format!("/v1/events?workers={workers}")));
        request
            .header("last-event-id", "of another agent")
            .send()
            .await
            .expect("a response")
    };
    assert_eq!(ids(ask("w1,w2").await, 3).await, ["e0", "e3", "e4"]);
    assert_eq!(ids(ask("w1").await, 2).await, ["e0", "e4"]);

    let names: Vec<String> = (0..=mtxfleet_wire::MAX_WORKER_FILTERS)
        .map(|number| format!("w{number}"))
        .collect();
    for wrong in ["", "w 1", "w1,,w2", &names.join(",")] {
        assert_eq!(ask(wrong).await.status().as_u16(), 400, "{wrong:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn worker_replay_covers_the_last_minute() {
    let feed = EventFeed::default();
    feed.publish(&notice(0, &["w1"]));
    tokio::time::advance(Duration::from_secs(61)).await;
    feed.publish(&notice(1, &["w1"]));

    let listener = Subscription {
        workers: Some([leg("w1").worker].into()),
        ..local_subscription(Replay::Last(256))
    };
    let received = Box::pin(feed.subscribe(listener).expect("a client slot"))
        .skip(1)
        .next()
        .await;
    let received = received.expect("the stream continues").expect("no error");
    assert!(received.starts_with(b"id: e1\n"), "{received:?}");
}

#[tokio::test(start_paused = true)]
async fn isolated_agent_ends_worker_streams() {
    let mut snapshot = full_snapshot();
    let (shown, shows) = watch::channel(Arc::new(snapshot.clone()));
    let ends = async || {
        tokio::time::timeout(Duration::from_secs(60), wait_until_isolated(shows.clone())).await
    };
    assert!(
        ends().await.is_err(),
        "the stream should stay open while the agent is not isolated"
    );

    let problem = kinds::HEARS_NOBODY.found(&snapshot.node.node, "");
    snapshot
        .node
        .load
        .as_mut()
        .expect("the fixture has a load report")
        .findings
        .push(problem);
    shown.send_replace(Arc::new(snapshot));
    assert!(ends().await.is_ok());
}

#[tokio::test]
async fn workers_drain_is_replayed_despite_a_larger_later_drain() {
    let feed = EventFeed::default();
    feed.publish(&notice(0, &["w1"]));
    for number in 1..200 {
        feed.publish(&order(number, &["w2"]));
    }

    let listener = Subscription {
        workers: Some([leg("w1").worker].into()),
        ..local_subscription(Replay::Last(64))
    };
    let received = Box::pin(feed.subscribe(listener).expect("a client slot"))
        .skip(1)
        .next()
        .await;
    let received = received.expect("the stream continues").expect("no error");
    assert!(received.starts_with(b"id: e0\n"), "{received:?}");
}
