//! Tests of the peer state that is derived from chitchat's view of the cluster.

use std::net::SocketAddr;

use chitchat::{ChitchatConfig, DeletionStatus, FailureDetectorConfig, VersionedValue};
use tokio::sync::watch;

use super::super::detector::POLL_INTERVAL;
use super::*;

const ME: &str = "me";

fn id(node: &str, generation: u64) -> ChitchatId {
    ChitchatId::new(node, generation, SocketAddr::from(([127, 0, 0, 1], 7946)))
}

fn chitchat() -> Chitchat {
    let config = ChitchatConfig {
        chitchat_id: id(ME, 10),
        cluster_id: "fleet".into(),
        gossip_interval: Duration::from_millis(200),
        listen_addr: ([127, 0, 0, 1], 0).into(),
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(900),
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    Chitchat::with_chitchat_id_and_seeds(config, watch::channel(Default::default()).1, Vec::new())
}

fn view() -> View {
    View::new(
        NodeId::new(ME).unwrap(),
        10,
        Duration::from_millis(200),
        1,
        Arc::default(),
    )
}

/// Injects a peer's state as if it had arrived by gossip. The values get consecutive versions
/// starting at `version`.
fn inject(chitchat: &mut Chitchat, from: &ChitchatId, version: u64, values: &[(&str, &str)]) {
    let versions = version..;
    let values = values.iter().zip(versions).map(|((key, value), version)| {
        let value = VersionedValue {
            value: (*value).to_owned(),
            version,
            status: DeletionStatus::Set,
        };
        ((*key).to_owned(), value)
    });
    let values: Vec<_> = values.collect();
    let last = version + values.len() as u64 - 1;
    chitchat.reset_node_state_if_update(from, values.into_iter(), last, 0);
}

const FACTS_A: &str =
    r#"{"schema":1,"role":"ingestion","zone":"a","rtsp":"r","http":"h","version":"v","started":1}"#;
const LOAD_1: &str =
    r#"{"state":"active","server":{"is":"up"},"cameras":1,"capacity":1,"redis":true,"sampled":1}"#;
const LOAD_2: &str =
    r#"{"state":"active","server":{"is":"up"},"cameras":2,"capacity":1,"redis":true,"sampled":2}"#;
const LOAD_3: &str = r#"{"state":"draining","server":{"is":"up"},"cameras":2,"capacity":1,"redis":true,"sampled":3}"#;

#[test]
fn state_changes_are_significant_and_metric_changes_are_not() {
    let mut chitchat = chitchat();
    let mut view = view();
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::None, "alone");

    let n1 = id("n1", 1);
    inject(&mut chitchat, &n1, 1, &[(FACTS, FACTS_A), (LOAD, LOAD_1)]);
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::Significant);
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::None);

    inject(&mut chitchat, &n1, 3, &[(FACTS, FACTS_A), (LOAD, LOAD_2)]);
    assert_eq!(
        view.peers()[0].load.as_ref().and_then(|load| load.cameras),
        Some(1),
        "not polled yet"
    );

    // The `FACTS` value has a new version, so it counts as changed although its content is the
    // same.
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::Significant);

    let mut only_load = |load: &str, version| {
        let state = chitchat.node_states().get(&n1).unwrap();
        let facts = state.get_versioned(FACTS).unwrap().clone();
        let load = VersionedValue {
            value: load.to_owned(),
            version,
            status: DeletionStatus::Set,
        };
        let values = [(FACTS.to_owned(), facts), (LOAD.to_owned(), load)];
        chitchat.reset_node_state_if_update(&n1, values.into_iter(), version, 0);
        view.poll(&chitchat, POLL_INTERVAL)
    };

    assert_eq!(only_load(LOAD_1, 5), Change::Metrics);
    assert_eq!(only_load(LOAD_3, 6), Change::Significant);
    // Repeating the same version changes nothing.
    assert_eq!(only_load(LOAD_3, 6), Change::None);
    assert_eq!(
        view.peers()[0].load.as_ref().map(|load| load.sampled.0),
        Some(3)
    );
}

#[test]
fn reader_count_is_significant_and_bitrate_is_not() {
    let mut chitchat = chitchat();
    let mut view = view();
    let mut version = 0;
    let mut publish = |bitrate: u64, readers: u32| {
        let rest = r#""name":"cam1","owned":true,"ready":true,"flowing":true,"since":1"#;
        version += 1;
        let streams = format!(r#"[{{{rest},"readers":{readers},"bitrate":{bitrate}}}]"#);
        inject(
            &mut chitchat,
            &id("n1", 1),
            version,
            &[(STREAMS[0], &streams)],
        );
        (
            view.poll(&chitchat, POLL_INTERVAL),
            view.peers()[0].streams[0].bitrate.map(|rate| rate.0),
        )
    };

    assert_eq!(publish(1_000, 1), (Change::Significant, Some(1_000)));
    assert_eq!(publish(2_000, 1), (Change::Metrics, Some(2_000)));
    assert_eq!(publish(2_000, 2), (Change::Significant, Some(2_000)));
}

#[test]
fn newest_generation_wins_and_own_runs_are_not_peers() {
    let mut chitchat = chitchat();
    let mut view = view();
    inject(&mut chitchat, &id("n1", 7), 1, &[(LOAD, LOAD_2)]);
    inject(
        &mut chitchat,
        &id("n1", 3),
        1,
        &[(LOAD, LOAD_1), (FACTS, FACTS_A)],
    );
    inject(&mut chitchat, &id(ME, 4), 1, &[(LOAD, LOAD_1)]);
    view.poll(&chitchat, POLL_INTERVAL);

    let peers = view.peers();
    assert_eq!(peers.len(), 1);
    assert_eq!(
        peers[0].load.as_ref().and_then(|load| load.cameras),
        Some(2)
    );
    assert_eq!(
        peers[0].facts, None,
        "values from an older generation are not merged in"
    );
}

#[test]
fn higher_own_generation_is_reported_and_a_duplicate_id_is_logged() {
    let mut chitchat = chitchat();
    let counters = Arc::new(GossipCounters::default());
    let mut view = View::new(
        NodeId::new(ME).unwrap(),
        10,
        Duration::from_millis(200),
        1,
        Arc::clone(&counters),
    );
    inject(&mut chitchat, &id(ME, 4), 1, &[(LOAD, LOAD_1)]);
    inject(&mut chitchat, &id(ME, 11), 1, &[(LOAD, LOAD_1)]);

    let mut poll = |chitchat: &Chitchat, times: u64| {
        (0..times).for_each(|_| _ = view.poll(chitchat, POLL_INTERVAL));
        (counters.later_start.get().copied(), view.warned_of_clock)
    };
    assert_eq!(
        poll(&chitchat, RUN_ENDED_POLLS),
        (None, false),
        "the other run may still be alive"
    );
    assert_eq!(poll(&chitchat, 1), (Some(11), false));

    let twin = ChitchatId::new(ME, 12, SocketAddr::from(([127, 0, 0, 2], 7946)));
    inject(&mut chitchat, &twin, 1, &[(LOAD, LOAD_1)]);
    assert_eq!(poll(&chitchat, RUN_ENDED_POLLS * 2), (Some(11), true));
}

#[test]
fn a_node_that_left_is_not_among_the_peers() {
    let mut chitchat = chitchat();
    let mut view = view();
    inject(&mut chitchat, &id("n1", 1), 1, &[(LOAD, LOAD_1)]);
    view.poll(&chitchat, POLL_INTERVAL);
    assert_eq!(view.peers().len(), 1);

    inject(
        &mut chitchat,
        &id("n1", 1),
        2,
        &[(LOAD, LOAD_1), (LEFT, "")],
    );
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::Significant);
    assert_eq!(view.peers(), []);

    // The node reappears when it restarts.
    inject(&mut chitchat, &id("n1", 2), 1, &[(LOAD, LOAD_1)]);
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::Significant);
    assert_eq!(view.peers().len(), 1);
}

#[test]
fn invalid_node_ids_are_skipped() {
    let mut chitchat = chitchat();
    let mut view = view();
    inject(&mut chitchat, &id("no such name", 1), 1, &[(LOAD, LOAD_1)]);
    inject(&mut chitchat, &id("", 1), 1, &[(LOAD, LOAD_1)]);
    assert_eq!(view.poll(&chitchat, POLL_INTERVAL), Change::None);
    assert_eq!(view.peers(), []);
}

#[test]
fn unparsable_value_is_absent_and_counted() {
    let mut chitchat = chitchat();
    let counters = Arc::new(GossipCounters::default());
    let mut view = View::new(
        NodeId::new(ME).unwrap(),
        10,
        Duration::from_millis(200),
        1,
        Arc::clone(&counters),
    );

    // An unknown field from a newer version must not make the value unreadable.
    let newer = FACTS_A.replace("\"version\"", "\"rack\":7,\"version\"");
    let values = [
        (FACTS, &*newer),
        (LOAD, "{\"half\":"),
        (DRAIN, "[1,2]"),
        ("someday", "a key not known here"),
    ];
    inject(&mut chitchat, &id("n1", 1), 1, &values);
    view.poll(&chitchat, POLL_INTERVAL);

    let peer = &view.peers()[0];
    assert_eq!(peer.facts.as_ref().map(|facts| &*facts.zone), Some("a"));
    assert_eq!((&peer.load, &peer.drain), (&None, &None));
    assert_eq!(counters.snapshot().unreadable_values, 2);
}
