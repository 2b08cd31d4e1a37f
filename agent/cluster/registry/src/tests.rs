//! Tests writing a node's records, drain admission, events and reconnection against a real Redis.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_test_support::redis::TestRedis;
use mtxfleet_wire::{
    Bitrate, ClusterName, DrainId, DrainOutcome, DrainRecord, DrainRefusal, EventId, EventKind,
    FleetEvent, LegId, LegRecord, LoadReport, NodeFacts, NodeId, NodeRecord, NodeState,
    RegistryKeys, Role, SCHEMA, ServerHealth, StreamName, StreamRecord, UnixMillis, WorkerId,
    WorkerReport,
};
use redis::aio::MultiplexedConnection;
use tokio::sync::mpsc;

use super::stats::get;
use super::*;

pub(super) const LIMIT: Duration = Duration::from_secs(60);

pub(super) fn cluster() -> ClusterName {
    ClusterName::new("test").expect("name")
}

pub(super) fn keys() -> RegistryKeys {
    RegistryKeys::new(&cluster())
}

pub(super) fn settings(url: String) -> RegistrySettings {
    RegistrySettings {
        cameras: false,
        url,
        ca_file: None,
        cluster: cluster(),
        timeout: Duration::from_secs(30),
        event_log_length: 200,
        wait_replicas: 0,
    }
}

/// Returns settings with a short timeout, for tests in which Redis hangs.
fn short_timeout(url: String) -> RegistrySettings {
    RegistrySettings {
        timeout: Duration::from_secs(1),
        ..settings(url)
    }
}

fn node_id(name: &str) -> NodeId {
    NodeId::new(name).expect("id")
}

fn node(name: &str, state: NodeState, updated: u64) -> NodeRecord {
    NodeRecord {
        schema: SCHEMA,
        node: node_id(name),
        state,
        facts: NodeFacts {
            rtsp: "127.0.0.1:8554".to_owned(),
            http: "http://127.0.0.1:9000".to_owned(),
            gossip: "127.0.0.1:7946".to_owned(),
            version: "0".to_owned(),
            started: UnixMillis(1),
            ..NodeFacts::minimal(Role::Distribution)
        },
        load: LoadReport {
            state,
            server: ServerHealth::Up,
            workers: Some(1),
            viewers: Some(0),
            cpu: Some(0.5),
            capacity: Bitrate(1_000_000),
            redis: Some(true),
            sampled: UnixMillis(updated),
            ..LoadReport::unknown()
        },
        updated: UnixMillis(updated),
    }
}

pub(super) fn stream(name: &str, owner: &str, claim: u64) -> StreamRecord {
    StreamRecord {
        stream: StreamName::new(name).expect("name"),
        owner: node_id(owner),
        url: format!("rtsp://127.0.0.1:8554/{name}"),
        flowing: true,
        bitrate: None,
        // A clock that is wrong by years must not affect ownership.
        since: UnixMillis(9_000_000_000_000 - claim),
        claim,
    }
}

fn leg(id: &str, node: &str) -> LegRecord {
    LegRecord {
        leg: LegId::new(id).expect("id"),
        worker: WorkerId::new("w1").expect("id"),
        stream: StreamName::new("cam1").expect("name"),
        node: node_id(node),
    }
}

pub(super) fn projection(
    name: &str,
    updated: u64,
    streams: Vec<StreamRecord>,
    legs: Vec<LegRecord>,
) -> Projection {
    Projection {
        node: node(name, NodeState::Active, updated),
        streams: streams.into(),
        legs,
        offline: Vec::new(),
    }
}

pub(super) fn event(id: usize) -> FleetEvent {
    FleetEvent {
        schema: SCHEMA,
        id: EventId::new(format!("e{id}")).expect("id"),
        at: UnixMillis(id as u64),
        node: node_id("a"),
        what: EventKind::NodeSuspected,
    }
}

async fn hash(connection: &mut MultiplexedConnection, key: &str) -> BTreeMap<String, String> {
    redis::cmd("HGETALL")
        .arg(key)
        .query_async(connection)
        .await
        .expect("HGETALL")
}

pub(super) async fn names(connection: &mut MultiplexedConnection, key: &str) -> Vec<String> {
    hash(connection, key).await.into_keys().collect()
}

/// Returns the next event that `pick` accepts, skipping all others.
async fn next<T>(
    events: &mut mpsc::Receiver<RegistryEvent>,
    pick: impl Fn(RegistryEvent) -> Option<T>,
) -> T {
    let found = async {
        loop {
            if let Some(found) = pick(events.recv().await.expect("the registry runs")) {
                return found;
            }
        }
    };
    tokio::time::timeout(LIMIT, found)
        .await
        .expect("the event comes in time")
}

pub(super) async fn reachable(events: &mut mpsc::Receiver<RegistryEvent>) -> bool {
    next(events, |event| {
        if let RegistryEvent::Reachable(is) = event {
            Some(is)
        } else {
            None
        }
    })
    .await
}

pub(super) async fn admission(events: &mut mpsc::Receiver<RegistryEvent>) -> Admission {
    next(events, |event| {
        if let RegistryEvent::Admission { answer, .. } = event {
            Some(answer)
        } else {
            None
        }
    })
    .await
}

pub(super) fn request(node: &str, drain: &str, serving: &[&str], minimum: u32) -> AdmitRequest {
    AdmitRequest {
        drain: DrainId::new(drain).expect("id"),
        node: node_id(node),
        role: Role::Distribution,
        serving: serving.iter().map(|name| node_id(name)).collect(),
        minimum,
        plan: None,
    }
}

pub(super) async fn wait_until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let waited = async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(LIMIT, waited).await.is_ok(),
        "timed out after {LIMIT:?} waiting for: {what}"
    );
}

#[tokio::test]
async fn projection_writes_only_changes() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");

    registry.project(projection(
        "a",
        1,
        vec![stream("cam1", "a", 1), stream("cam2", "a", 1)],
        vec![leg("l1", "a")],
    ));
    assert!(registry.flush(LIMIT).await);
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam1", "cam2"]);
    assert_eq!(names(&mut other, &keys().legs()).await, ["l1"]);

    let schema: u16 = redis::cmd("GET")
        .arg(keys().schema())
        .query_async(&mut other)
        .await
        .expect("GET");
    assert_eq!(schema, SCHEMA);

    // Overwrite an unchanged stream from outside. If the marker survives, the stream was not
    // written again.
    redis::cmd("HSET")
        .arg(keys().streams())
        .arg("cam1")
        .arg("mark")
        .exec_async(&mut other)
        .await
        .expect("HSET");
    registry.project(projection(
        "a",
        2,
        vec![stream("cam1", "a", 1), stream("cam3", "a", 1)],
        vec![],
    ));

    assert!(registry.flush(LIMIT).await);
    let streams = hash(&mut other, &keys().streams()).await;
    assert_eq!(streams.keys().collect::<Vec<_>>(), ["cam1", "cam3"]);
    assert_eq!(streams["cam1"], "mark");
    assert!(names(&mut other, &keys().legs()).await.is_empty());

    let record: NodeRecord =
        serde_json::from_str(&hash(&mut other, &keys().nodes()).await["a"]).expect("a node record");
    assert_eq!(record.updated, UnixMillis(2));

    let before = get(&registry.stats().projections);
    registry.project(projection(
        "a",
        2,
        vec![stream("cam1", "a", 1), stream("cam3", "a", 1)],
        vec![],
    ));
    assert!(registry.flush(LIMIT).await);
    assert_eq!(
        get(&registry.stats().projections),
        before,
        "an equal projection was sent again"
    );
}

#[tokio::test]
async fn old_owner_cannot_overwrite_or_remove_a_newer_claim() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, _events_a) = Registry::start(settings(redis.url())).expect("starts");
    let (b, _events_b) = Registry::start(settings(redis.url())).expect("starts");
    a.project(projection(
        "a",
        1,
        vec![
            stream("cam1", "a", 1),
            stream("cam2", "a", 1),
            stream("cam3", "a", 1),
        ],
        vec![leg("l1", "a")],
    ));

    assert!(a.flush(LIMIT).await);
    b.project(projection(
        "b",
        1,
        vec![stream("cam1", "b", 5), stream("cam3", "b", 5)],
        vec![leg("l1", "b")],
    ));
    assert!(b.flush(LIMIT).await);

    // The old owner updates the stream, but the newer claim stays.
    let mut old_claim = stream("cam1", "a", 1);
    old_claim.flowing = false;
    a.project(projection(
        "a",
        2,
        vec![old_claim, stream("cam2", "a", 1), stream("cam3", "a", 1)],
        vec![],
    ));
    assert!(a.flush(LIMIT).await);

    // The old owner then removes all its streams. That includes cam3, because the old owner never
    // learned that cam3 was taken over. Redis deletes only the stream that the old owner still
    // owns.
    a.project(projection("a", 3, vec![], vec![]));
    assert!(a.flush(LIMIT).await);

    let streams = hash(&mut other, &keys().streams()).await;
    assert_eq!(streams.keys().collect::<Vec<_>>(), ["cam1", "cam3"]);
    let left: StreamRecord = serde_json::from_str(&streams["cam1"]).expect("a stream record");
    assert_eq!(left.owner, node_id("b"));
    assert_eq!(names(&mut other, &keys().legs()).await, ["l1"]);
}

#[tokio::test]
async fn dead_peer_loses_its_streams_and_restores_them_on_return() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, _events_a) = Registry::start(settings(redis.url())).expect("starts");
    let (b, _events_b) = Registry::start(settings(redis.url())).expect("starts");
    b.project(projection(
        "b",
        1,
        vec![stream("cam2", "b", 1)],
        vec![leg("l2", "b")],
    ));

    assert!(b.flush(LIMIT).await);
    let mut with_dead = projection("a", 1, vec![stream("cam1", "a", 1)], vec![leg("l1", "a")]);
    with_dead.offline = vec![node("b", NodeState::Offline, 1)];
    a.project(with_dead);
    assert!(a.flush(LIMIT).await);

    let nodes = hash(&mut other, &keys().nodes()).await;
    assert!(nodes["b"].contains("\"offline\""), "{nodes:?}");
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam1"]);
    assert_eq!(names(&mut other, &keys().legs()).await, ["l1"]);

    // The peer was not really dead. Its next write restores all its records in Redis, although they
    // have not changed.
    b.project(projection(
        "b",
        2,
        vec![stream("cam2", "b", 1)],
        vec![leg("l2", "b")],
    ));
    assert!(b.flush(LIMIT).await);
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam1", "cam2"]);
    assert_eq!(names(&mut other, &keys().legs()).await, ["l1", "l2"]);
}

#[tokio::test]
async fn leftovers_of_an_earlier_run_are_removed_at_start() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (first, _events) = Registry::start(settings(redis.url())).expect("starts");
    first.project(projection(
        "a",
        1,
        vec![stream("cam1", "a", 1)],
        vec![leg("l1", "a")],
    ));
    assert!(first.flush(LIMIT).await);

    drop(first);
    let garbage = redis::cmd("HSET")
        .arg(keys().streams())
        .arg("odd")
        .arg("{half")
        .exec_async(&mut other)
        .await;
    garbage.expect("HSET");

    let (second, _events) = Registry::start(settings(redis.url())).expect("starts");
    second.project(projection("a", 2, vec![stream("cam9", "a", 2)], vec![]));
    assert!(second.flush(LIMIT).await);
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam9", "odd"]);
    assert!(names(&mut other, &keys().legs()).await.is_empty());
    assert!(
        get(&second.stats().records_skipped) > 0,
        "the unreadable entry was not counted"
    );
}

#[tokio::test]
async fn stale_records_are_removed_and_recent_ones_stay() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (seconds, _): (u64, u64) = redis::cmd("TIME")
        .query_async(&mut other)
        .await
        .expect("TIME");
    let now = seconds * 1_000;
    let day = 24 * 3_600 * 1_000;
    let records = [
        node("old", NodeState::Offline, now - day - 2_000),
        node("recent", NodeState::Offline, now - day / 2),
        // This node died while Redis was unreachable, and gossip forgot it before Redis returned.
        node("silent", NodeState::Active, now - 2 * day),
        node("cut-off", NodeState::Active, now - day / 2),
    ];

    for record in records {
        let mut set = redis::cmd("HSET");
        set.arg(keys().nodes())
            .arg(record.node.as_str())
            .arg(serde_json::to_string(&record).expect("JSON"));
        set.exec_async(&mut other).await.expect("HSET");
    }

    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    registry.project(projection("a", now, vec![], vec![]));
    assert!(registry.flush(LIMIT).await);
    assert_eq!(
        names(&mut other, &keys().nodes()).await,
        ["a", "cut-off", "recent"]
    );
}

#[tokio::test]
async fn claim_of_a_stale_node_does_not_block_a_new_owner() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, _events_a) = Registry::start(settings(redis.url())).expect("starts");
    let (b, _events_b) = Registry::start(settings(redis.url())).expect("starts");
    let now = 1_760_000_000_000;
    a.project(projection(
        "a",
        now - 120_000,
        vec![stream("cam1", "a", 9)],
        vec![],
    ));

    assert!(a.flush(LIMIT).await);
    b.project(projection("b", now, vec![stream("cam1", "b", 1)], vec![]));
    assert!(b.flush(LIMIT).await);

    let owner = async |other: &mut MultiplexedConnection| {
        let text = hash(other, &keys().streams())
            .await
            .remove("cam1")
            .expect("there");
        serde_json::from_str::<StreamRecord>(&text)
            .expect("a stream record")
            .owner
    };
    assert_eq!(owner(&mut other).await, node_id("b"));

    // The first node is alive and had only lost its connection to Redis.
    let grown = StreamRecord {
        bitrate: Some(Bitrate(5)),
        ..stream("cam1", "a", 9)
    };
    a.project(projection("a", now, vec![grown], vec![]));
    assert!(a.flush(LIMIT).await);
    assert_eq!(owner(&mut other).await, node_id("a"));
}

#[tokio::test]
async fn concurrent_drains_cannot_go_below_the_minimum() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, mut events_a) = Registry::start(settings(redis.url())).expect("starts");
    let (b, mut events_b) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events_a).await && reachable(&mut events_b).await);

    for round in 0..50 {
        let serving = ["a", "b", "c"];
        a.admit(request("a", &format!("da{round}"), &serving, 2));
        b.admit(request("b", &format!("db{round}"), &serving, 2));
        let answers = [
            admission(&mut events_a).await,
            admission(&mut events_b).await,
        ];
        let admitted = answers
            .iter()
            .filter(|answer| **answer == Admission::Admitted)
            .count();
        assert_eq!(admitted, 1, "round {round}: {answers:?}");

        let refused = DrainRefusal::BelowMinimum {
            role: Role::Distribution,
            serving: 1,
            minimum: 2,
        };
        assert!(
            answers.contains(&Admission::Refused(refused)),
            "round {round}: {answers:?}"
        );

        a.release(node_id("a"));
        b.release(node_id("b"));
        assert!(a.flush(LIMIT).await && b.flush(LIMIT).await);
        assert!(
            names(&mut other, &keys().drains_in_progress())
                .await
                .is_empty()
        );
    }
}

#[tokio::test]
async fn admission_is_idempotent_and_a_crashed_drain_blocks_nothing() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, mut events) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events).await);

    a.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert_eq!(admission(&mut events).await, Admission::Admitted);
    // The same drain asks again after an agent restart, when gossip no longer counts the node as
    // serving.
    a.admit(request("a", "d1", &["b"], 2));
    assert_eq!(admission(&mut events).await, Admission::Admitted);

    // A new drain ID from the same node replaces the first.
    a.admit(request("a", "d2", &["a", "b", "c"], 2));
    assert_eq!(admission(&mut events).await, Admission::Admitted);

    let slots = hash(&mut other, &keys().drains_in_progress()).await;
    let slot: mtxfleet_wire::DrainSlot = serde_json::from_str(&slots["a"]).expect("a drain slot");
    assert_eq!((slot.drain.as_str(), slot.role), ("d2", Role::Distribution));

    // `a` crashed during its drain. It is no longer listed as serving, so it is not subtracted
    // twice.
    let (b, mut events_b) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events_b).await);

    b.admit(request("b", "d3", &["b", "c", "d"], 2));
    assert_eq!(admission(&mut events_b).await, Admission::Admitted);
    // The drain slot of `a` still counts for a caller whose gossip lags, and which therefore lists
    // `a` and `b` as serving.
    let (c, mut events_c) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events_c).await);

    c.admit(request("c", "d4", &["a", "b", "c", "d"], 2));
    let refused = DrainRefusal::BelowMinimum {
        role: Role::Distribution,
        serving: 1,
        minimum: 2,
    };
    assert_eq!(admission(&mut events_c).await, Admission::Refused(refused));

    // Drains of the other role do not count.
    let mut ingestion = request("e", "d5", &["e", "f"], 1);
    ingestion.role = Role::Ingestion;
    c.admit(ingestion);
    assert_eq!(admission(&mut events_c).await, Admission::Admitted);
}

#[tokio::test]
async fn leaked_drain_slot_expires() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (b, mut events) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events).await);

    // `a` is back in service, and its drain slot in Redis is two hours old.
    let long_ago = mtxfleet_sys::clock::Clock::wall().0 - 2 * 3_600_000;
    let slot = serde_json::json!({ "drain": "d1", "role": "distribution", "at": long_ago });
    let mut set = redis::cmd("HSET");
    set.arg(keys().drains_in_progress())
        .arg("a")
        .arg(slot.to_string());
    set.exec_async(&mut other).await.expect("HSET");
    b.admit(request("b", "d2", &["a", "b", "c"], 2));
    assert_eq!(admission(&mut events).await, Admission::Admitted);
    assert_eq!(names(&mut other, &keys().drains_in_progress()).await, ["b"]);
}

#[tokio::test]
async fn slot_is_released_even_if_the_queue_is_full() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (a, mut events) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events).await);

    a.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert_eq!(admission(&mut events).await, Admission::Admitted);
    // No other task runs until this one yields, so the queue fills up.
    for n in 0..2_000 {
        a.announce(&event(n));
    }

    a.release(node_id("a"));
    let freed = async {
        while !names(&mut other, &keys().drains_in_progress())
            .await
            .is_empty()
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LIMIT, freed)
        .await
        .expect("the slot is released");
}

#[tokio::test]
async fn admission_after_its_deadline_has_no_effect() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (seconds, _): (u64, u64) = redis::cmd("TIME")
        .query_async(&mut other)
        .await
        .expect("TIME");
    let admit_request = request("a", "d1", &["a", "b", "c"], 2);
    let late = scripts::admit(
        &mut other,
        &keys(),
        &admit_request,
        seconds * 1_000 - 1,
        false,
    )
    .await
    .expect("an answer");

    assert_eq!(late, scripts::Admitted::Late);
    assert!(
        names(&mut other, &keys().drains_in_progress())
            .await
            .is_empty()
    );

    let in_time = scripts::admit(
        &mut other,
        &keys(),
        &admit_request,
        (seconds + 60) * 1_000,
        false,
    )
    .await
    .expect("an answer");
    assert_eq!(in_time, scripts::Admitted::Yes);
}

#[tokio::test]
async fn flushed_redis_admits_no_concurrent_drain() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let node = async |name: &str| {
        let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
        registry.project(projection(name, 1, vec![], vec![]));
        assert!(registry.flush(LIMIT).await && reachable(&mut events).await);
        (registry, events)
    };
    let (a, mut of_a) = node("a").await;
    let (b, mut of_b) = node("b").await;

    a.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert_eq!(admission(&mut of_a).await, Admission::Admitted);
    redis::cmd("FLUSHALL")
        .exec_async(&mut other)
        .await
        .expect("FLUSHALL");

    // Gossip has not yet reported that the first node is draining.
    b.admit(request("b", "d2", &["a", "b", "c"], 2));
    assert!(matches!(
        admission(&mut of_b).await,
        Admission::Unreachable(_)
    ));

    b.project(projection("b", 2, vec![], vec![]));
    assert!(b.flush(LIMIT).await);
    b.admit(request("b", "d2", &["a", "b", "c"], 2));
    assert!(
        matches!(admission(&mut of_b).await, Admission::Unreachable(_)),
        "still refused after the node's record is rewritten"
    );
}

#[tokio::test]
async fn redis_that_restarts_empty_delays_drains_and_marks_the_loss() {
    let Some(mut redis) = TestRedis::start().await else {
        return;
    };
    let has_marker = async |redis: &TestRedis| -> bool {
        redis::cmd("EXISTS")
            .arg(keys().emptied())
            .query_async(&mut redis.connection().await)
            .await
            .expect("EXISTS")
    };
    let (a, mut of_a) = Registry::start(settings(redis.url())).expect("starts");
    a.project(projection(
        "a",
        mtxfleet_sys::clock::Clock::wall().0,
        vec![],
        vec![],
    ));

    assert!(a.flush(LIMIT).await && reachable(&mut of_a).await);
    assert!(
        !has_marker(&redis).await,
        "a new Redis has not lost any data"
    );

    redis.kill();
    assert!(!reachable(&mut of_a).await);
    redis.restart().await;

    // The first node to connect has never written to Redis, so it cannot detect that Redis has lost
    // its data.
    let (b, _of_b) = Registry::start(settings(redis.url())).expect("starts");
    b.project(projection(
        "b",
        mtxfleet_sys::clock::Clock::wall().0,
        vec![],
        vec![],
    ));
    assert!(b.flush(LIMIT).await);
    assert!(reachable(&mut of_a).await);

    a.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert!(
        matches!(admission(&mut of_a).await, Admission::Unreachable(why) if why.contains("lost its data"))
    );
    assert!(has_marker(&redis).await);
}

#[tokio::test]
async fn active_node_releases_its_old_slot_at_start() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let slot = r#"{"drain":"old","role":"distribution","at":1}"#;
    redis::cmd("HSET")
        .arg(keys().drains_in_progress())
        .arg("a")
        .arg(slot)
        .exec_async(&mut other)
        .await
        .expect("HSET");

    let (draining, _events) = Registry::start(settings(redis.url())).expect("starts");
    let mut resumed = projection("a", 1, vec![], vec![]);
    resumed.node.state = NodeState::Draining;
    draining.project(resumed);
    assert!(draining.flush(LIMIT).await);
    assert_eq!(
        names(&mut other, &keys().drains_in_progress()).await,
        ["a"],
        "a resumed drain keeps its slot"
    );

    drop(draining);
    let (active, _events) = Registry::start(settings(redis.url())).expect("starts");
    active.project(projection("a", 2, vec![], vec![]));
    assert!(active.flush(LIMIT).await);
    assert!(
        names(&mut other, &keys().drains_in_progress())
            .await
            .is_empty()
    );
}

#[tokio::test]
async fn state_is_rewritten_after_redis_restarts_empty() {
    let Some(mut redis) = TestRedis::start().await else {
        return;
    };
    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    let streams = vec![stream("cam1", "a", 1), stream("cam2", "a", 1)];
    registry.project(projection("a", 1, streams, vec![leg("l1", "a")]));
    assert!(reachable(&mut events).await);

    redis.kill();
    registry.announce(&event(1));
    assert!(!reachable(&mut events).await);

    registry.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert!(matches!(
        admission(&mut events).await,
        Admission::Unreachable(_)
    ));

    registry.announce(&event(2));

    redis.restart().await;
    assert!(reachable(&mut events).await);
    assert!(registry.flush(LIMIT).await);

    let mut other = redis.connection().await;
    assert_eq!(names(&mut other, &keys().nodes()).await, ["a"]);
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam1", "cam2"]);
    assert_eq!(names(&mut other, &keys().legs()).await, ["l1"]);

    let logged = log(&mut other, "-").await;
    assert_eq!(
        ids(&logged),
        ["e1", "e2"],
        "events of the outage were not written"
    );
}

#[tokio::test]
async fn state_is_rewritten_after_a_flush() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    registry.project(projection("a", 1, vec![stream("cam1", "a", 1)], vec![]));
    assert!(registry.flush(LIMIT).await);

    redis::cmd("FLUSHALL")
        .exec_async(&mut other)
        .await
        .expect("FLUSHALL");
    registry.project(projection("a", 2, vec![stream("cam1", "a", 1)], vec![]));
    assert!(registry.flush(LIMIT).await);
    assert_eq!(names(&mut other, &keys().streams()).await, ["cam1"]);
    assert_eq!(get(&registry.stats().full_projections), 2);
}

#[tokio::test]
async fn hung_redis_times_out_without_blocking_callers() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let (registry, mut events) = Registry::start(short_timeout(redis.url())).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));

    while !reachable(&mut events).await {}
    redis.freeze();
    let asked = tokio::time::Instant::now();
    registry.admit(request("a", "d1", &["a", "b", "c"], 2));
    assert!(matches!(
        admission(&mut events).await,
        Admission::Unreachable(_)
    ));
    assert!(
        asked.elapsed() < Duration::from_secs(20),
        "the answer took {:?}",
        asked.elapsed()
    );

    registry.project(projection("a", 2, vec![], vec![]));
    assert!(!registry.flush(Duration::from_millis(700)).await);
    // A second request, made while a connection attempt hangs, also gets a timely response.
    let asked = tokio::time::Instant::now();
    registry.admit(request("a", "d2", &["a", "b", "c"], 2));
    assert!(matches!(
        admission(&mut events).await,
        Admission::Unreachable(_)
    ));
    assert!(
        asked.elapsed() < Duration::from_secs(20),
        "the answer took {:?}",
        asked.elapsed()
    );

    redis.thaw();
    // The admission request from before Redis froze is still in Redis's socket buffer. Executing it
    // now must not leave behind a drain slot that no drain uses.
    wait_until("Redis being reachable", async || {
        registry
            .stats()
            .reachable
            .load(std::sync::atomic::Ordering::Relaxed)
    })
    .await;
    assert!(registry.flush(LIMIT).await);

    let mut other = redis.connection().await;
    assert!(
        names(&mut other, &keys().drains_in_progress())
            .await
            .is_empty()
    );

    let record: NodeRecord =
        serde_json::from_str(&hash(&mut other, &keys().nodes()).await["a"]).expect("a node record");
    assert_eq!(record.updated, UnixMillis(2));
}

#[tokio::test]
async fn hung_redis_is_detected_on_an_idle_connection() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let (_registry, mut events) = Registry::start(short_timeout(redis.url())).expect("starts");
    while !reachable(&mut events).await {}
    redis.freeze();
    assert!(!reachable(&mut events).await);
    redis.thaw();
    while !reachable(&mut events).await {}
}

#[tokio::test]
async fn start_does_not_wait_for_redis_and_connects_later() {
    let Some(mut redis) = TestRedis::start().await else {
        return;
    };
    redis.kill();

    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    assert!(!reachable(&mut events).await);

    redis.restart().await;
    assert!(reachable(&mut events).await);
    assert!(
        Registry::start(settings("http://127.0.0.1/".to_owned())).is_err(),
        "no Redis URL"
    );
}

#[tokio::test]
async fn redis_that_rejects_writes_is_unreachable_without_flapping() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;

    // Give the Redis key that lists the nodes the wrong type, so that every write of this node's
    // records fails.
    redis::cmd("SET")
        .arg(keys().nodes())
        .arg("x")
        .exec_async(&mut other)
        .await
        .expect("SET");

    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    wait_until("three failed attempts", async || {
        get(&registry.stats().failures) >= 3
    })
    .await;
    redis::cmd("DEL")
        .arg(keys().nodes())
        .exec_async(&mut other)
        .await
        .expect("DEL");
    assert!(registry.flush(LIMIT).await);

    let mut reported = Vec::new();
    while let Ok(event) = events.try_recv() {
        if let RegistryEvent::Reachable(is) = event {
            reported.push(is);
        }
    }

    assert!(
        reported == [false, true] || reported == [true, false, true],
        "{reported:?}"
    );
}

#[tokio::test]
async fn events_are_published_and_logged_and_the_log_is_capped() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let client = redis::Client::open(redis.url()).expect("url");
    let mut listener = client.get_async_pubsub().await.expect("pub/sub");
    listener
        .subscribe(keys().events())
        .await
        .expect("subscribed");

    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    assert!(reachable(&mut events).await);
    registry.announce(&event(0));
    let received = {
        use futures::StreamExt;
        tokio::time::timeout(LIMIT, listener.on_message().next())
            .await
            .expect("in time")
            .expect("a message")
    };
    let received: FleetEvent =
        serde_json::from_str(&received.get_payload::<String>().expect("text")).expect("an event");

    assert_eq!(received, event(0));

    for id in 1..1_000 {
        registry.announce(&event(id));
    }
    assert!(registry.flush(LIMIT).await);

    let mut other = redis.connection().await;
    let logged = log(&mut other, "-").await;
    assert!(
        (200..=400).contains(&logged.len()),
        "{} entries of about 200",
        logged.len()
    );
    assert_eq!(ids(&logged).last().map(String::as_str), Some("e999"));

    // A subscriber that was disconnected resumes from the last entry that it saw.
    let (seen, _) = &logged[logged.len() - 4];
    assert_eq!(
        ids(&log(&mut other, &format!("({seen}")).await),
        ["e997", "e998", "e999"]
    );
    assert_eq!(get(&registry.stats().events_dropped), 0);
}

#[tokio::test]
async fn old_and_excess_events_are_dropped_during_an_outage() {
    let Some(mut redis) = TestRedis::start().await else {
        return;
    };
    let mut keeps_all = settings(redis.url());
    keeps_all.event_log_length = 5_000;

    let (registry, mut events) = Registry::start(keeps_all).expect("starts");
    assert!(reachable(&mut events).await);
    redis.kill();
    assert!(!reachable(&mut events).await);

    registry.announce(&event(0));
    // Let the task queue the event. It then waits for Redis.
    assert!(!registry.flush(Duration::from_millis(50)).await);

    tokio::time::pause();
    tokio::time::advance(MAX_EVENT_AGE + Duration::from_secs(1)).await;
    tokio::time::resume();
    for id in 1..=1_500 {
        registry.announce(&event(id));
        if id % 100 == 0 {
            tokio::task::yield_now().await;
        }
    }

    redis.restart().await;
    assert!(registry.flush(LIMIT).await);
    let mut other = redis.connection().await;
    let logged = ids(&log(&mut other, "-").await);
    assert_eq!(
        (logged.len(), logged[0].as_str(), logged[999].as_str()),
        (1_000, "e501", "e1500")
    );
    assert_eq!(get(&registry.stats().events_dropped), 501);
}

#[tokio::test]
async fn a_thousand_streams_are_written_in_one_call_within_the_time_limit() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    let streams: Vec<StreamRecord> = (0..1_000)
        .map(|n| stream(&format!("site/cam{n}"), "a", 1))
        .collect();
    let legs: Vec<LegRecord> = (0..2_000).map(|n| leg(&format!("l{n}"), "a")).collect();
    registry.project(projection("a", 1, streams, legs));
    assert!(registry.flush(LIMIT).await);
    assert_eq!(names(&mut other, &keys().streams()).await.len(), 1_000);
    assert_eq!(names(&mut other, &keys().legs()).await.len(), 2_000);
    assert_eq!(
        (
            get(&registry.stats().projections),
            get(&registry.stats().failures)
        ),
        (1, 0)
    );

    registry.project(projection("a", 2, vec![], vec![]));
    assert!(registry.flush(LIMIT).await);
    assert!(names(&mut other, &keys().streams()).await.is_empty());
}

#[tokio::test]
async fn drain_record_is_stored_with_its_event() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let (registry, _events) = Registry::start(settings(redis.url())).expect("starts");
    let record = DrainRecord {
        schema: SCHEMA,
        drain: DrainId::new("d1").expect("id"),
        node: node_id("a"),
        reason: "upgrade".to_owned(),
        forced: false,
        keep: false,
        by_hand: true,
        ordered_by: None,
        outcome: DrainOutcome::Completed,
        started: UnixMillis(1),
        ended: UnixMillis(2),
        phases: Vec::new(),
        legs: Vec::new(),
        readers_disconnected: 0,
        legs_more: 0,
        viewers_left: 0,
        viewers_disconnected: 0,
        cameras: Vec::new(),
        out_of_balancer_seconds: Some(0.7),
    };

    let mut ended = event(1);
    ended.what = EventKind::DrainEnded(Box::new(record.clone()));
    registry.announce(&ended);
    assert!(registry.flush(LIMIT).await);

    let mut other = redis.connection().await;
    let reply: redis::streams::StreamRangeReply = redis::cmd("XRANGE")
        .arg(keys().drain_records())
        .arg("-")
        .arg("+")
        .query_async(&mut other)
        .await
        .expect("");
    let text: String = reply.ids[0].get("record").expect("field");
    assert_eq!(
        serde_json::from_str::<DrainRecord>(&text).expect("a record"),
        record
    );
    assert_eq!(ids(&log(&mut other, "-").await), ["e1"]);
}

#[tokio::test]
async fn worker_reports_arrive_once_across_reconnects() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let report = |leg: usize| WorkerReport::Acknowledged {
        drain: DrainId::new("d1").expect("id"),
        worker: WorkerId::new("w1").expect("id"),
        leg: LegId::new(format!("l{leg}")).expect("id"),
        counters: None,
    };
    let mut add = redis::cmd("XADD");
    add.arg(keys().worker_reports()).arg("*").arg("report");

    let send = async |connection: &mut MultiplexedConnection, text: String| {
        add.clone()
            .arg(text)
            .exec_async(connection)
            .await
            .expect("XADD");
    };

    // This report is sent before the agent starts, as happens when an agent restarts during a
    // drain.
    send(&mut other, serde_json::to_string(&report(0)).expect("JSON")).await;
    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    let pick = |event| {
        if let RegistryEvent::WorkerReport(report) = event {
            Some(report)
        } else {
            None
        }
    };
    assert_eq!(next(&mut events, pick).await, report(0));

    send(&mut other, "{half".to_owned()).await;
    for number in 1..20 {
        send(
            &mut other,
            serde_json::to_string(&report(number)).expect("JSON"),
        )
        .await;
        if number % 5 == 0 {
            let kill = redis::cmd("CLIENT")
                .arg("KILL")
                .arg("TYPE")
                .arg("normal")
                .exec_async(&mut other)
                .await;
            kill.expect("CLIENT KILL");
        }
    }

    for number in 1..20 {
        assert_eq!(next(&mut events, pick).await, report(number));
    }
    assert_eq!(get(&registry.stats().records_skipped), 1);
}

#[tokio::test]
async fn seeds_exclude_offline_nodes_and_newer_schemas() {
    let Some(redis) = TestRedis::start().await else {
        return;
    };
    let mut other = redis.connection().await;
    let mut newer = node("d", NodeState::Active, 1);
    newer.schema = SCHEMA + 1;

    let records = [
        node("b", NodeState::Active, 1),
        node("c", NodeState::Offline, 1),
        newer,
    ];
    for record in records {
        let text = serde_json::to_string(&record).expect("JSON");
        let mut set = redis::cmd("HSET");
        set.arg(keys().nodes()).arg(record.node.as_str()).arg(text);
        set.exec_async(&mut other).await.expect("HSET");
    }

    let (registry, mut events) = Registry::start(settings(redis.url())).expect("starts");
    registry.project(projection("a", 1, vec![], vec![]));
    let seeds = next(&mut events, |event| {
        if let RegistryEvent::Seeds(seeds) = event {
            Some(seeds)
        } else {
            None
        }
    });
    let seeds = seeds.await;
    assert_eq!(
        seeds
            .iter()
            .map(|seed| seed.node.as_str())
            .collect::<Vec<_>>(),
        ["b"]
    );

    assert_eq!(seeds[0].gossip, "127.0.0.1:7946");
    assert_eq!(get(&registry.stats().records_skipped), 1);
}

async fn log(connection: &mut MultiplexedConnection, from: &str) -> Vec<(String, FleetEvent)> {
    let reply: redis::streams::StreamRangeReply = redis::cmd("XRANGE")
        .arg(keys().event_log())
        .arg(from)
        .arg("+")
        .query_async(connection)
        .await
        .expect("XRANGE");
    let entry = |entry: redis::streams::StreamId| {
        let text: String = entry.get("event").expect("field `event`");
        (entry.id, serde_json::from_str(&text).expect("an event"))
    };
    reply.ids.into_iter().map(entry).collect()
}

fn ids(logged: &[(String, FleetEvent)]) -> Vec<String> {
    logged
        .iter()
        .map(|(_, event)| event.id.as_str().to_owned())
        .collect()
}
