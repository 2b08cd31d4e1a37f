//! Tests of the status page's data endpoint.

use mtxfleet_wire::{
    BalancerRecord, Bitrate, HealthView, Leg, Liveness, LoadReport, MemberView, NodeFacts, NodeId,
    Problem, Role, ServerHealth, Severity, StitchCounters, StreamName, StreamReport, Subject,
    UnixMillis, WorkerRecord,
};
use serde_json::Value;

use super::*;

fn id(name: &str) -> NodeId {
    NodeId::new(name).expect("valid")
}

/// Builds a snapshot for the given second. The nodes' metrics change every second.
pub(super) fn fleet(nodes: usize, streams: usize, second: u64) -> Snapshot {
    let at = UnixMillis(1_760_000_000_000 + 1_000 * second);
    let flicker = |size: u64| size + size / 100 * (second * 7 % 11);
    let member = |n: usize| MemberView {
        node: id(&format!("dist-{n}")),
        liveness: Liveness::Alive,
        facts: Some(NodeFacts {
            zone: "a".to_owned(),
            version: "1.0.0".to_owned(),
            started: UnixMillis(1),
            ..NodeFacts::minimal(if n.is_multiple_of(4) {
                Role::Ingestion
            } else {
                Role::Distribution
            })
        }),
        load: Some(LoadReport {
            server: ServerHealth::Up,
            inbound: Some(Bitrate(flicker(400_000_000))),
            outbound: Some(Bitrate(flicker(700_000_000))),
            cpu: Some(0.4 + (second % 3) as f32 / 10.0),
            sampled: at,
            ..LoadReport::unknown()
        }),
        drain: None,
        moves: None,
        cameras: None,
        settings: None,
    };

    let stream = |n: usize, owned: bool| StreamReport {
        name: StreamName::new(format!("site/camera-{n}")).expect("valid"),
        owned,
        pushed: false,
        ready: true,
        flowing: n != 7,
        since: UnixMillis(1),
        continues_from: None,
        claim: 0,
        legs: Vec::new(),
        readers: 1,
        hls: false,
        bitrate: Some(Bitrate(4_000_000)),
    };

    let mut now = Snapshot::starting("test", &id("dist-0"), at);
    now.health = HealthView {
        healthy: true,
        ..now.health
    };
    now.fleet.members = (0..nodes).map(member).collect();
    now.streams = vec![
        (
            id("dist-0"),
            (0..streams).map(|n| stream(n, true)).collect(),
        ),
        (
            id("dist-1"),
            (0..streams).step_by(10).map(|n| stream(n, false)).collect(),
        ),
    ];

    now
}

fn live() -> Arc<Live> {
    Arc::new(Live::new(Days::default(), Budget::new(usize::MAX)))
}

struct Page {
    live: Arc<Live>,
    now: Instant,
    since: String,
    bytes: usize,
}

impl Page {
    fn new() -> Self {
        Self {
            live: live(),
            now: Instant::now(),
            since: String::new(),
            bytes: 0,
        }
    }

    fn ask(&mut self, now: Snapshot, all: bool) -> Value {
        let asked = UpdateQuery {
            since: self.since.clone(),
            all: all.then_some(1),
        };
        self.now += MIN_REBUILD_INTERVAL;

        let Current {
            answer,
            has_changes: has_news,
            ..
        } = self.live.poll(self.now, &Arc::new(now), None, &asked);
        let answer = answer.expect("the budget should have room");
        self.bytes = answer.len();

        let answer: Value = serde_json::from_slice(&answer).expect("JSON");
        let is_empty = keys(&answer).is_empty() && answer["gone"] == serde_json::json!([]);
        assert_eq!(has_news, !is_empty, "{answer}");

        answer["since"]
            .as_str()
            .expect("a version")
            .clone_into(&mut self.since);
        answer
    }
}

fn keys(answer: &Value) -> Vec<&str> {
    answer["lines"]
        .as_object()
        .expect("an object")
        .keys()
        .map(String::as_str)
        .collect()
}

#[test]
fn page_gets_a_full_response_and_then_only_changes() {
    let mut page = Page::new();
    let first = page.ask(fleet(2, 3, 0), false);
    let all = [
        "drains",
        "figures/dist-0",
        "figures/dist-1",
        "fleet",
        "health",
        "moves",
        "node/dist-0",
        "node/dist-1",
        "stream/site/camera-0",
        "stream/site/camera-1",
    ];

    assert_eq!(
        keys(&first),
        [&all[..], &["stream/site/camera-2", "streams", "totals"]].concat()
    );
    assert_eq!(
        (
            &first["whole"],
            first["lines"]["stream/site/camera-0"]["at"][0].as_str()
        ),
        (&Value::Bool(true), Some("dist-1"))
    );

    let metrics_update = page.ask(fleet(2, 3, 1), false);
    assert_eq!(
        (keys(&metrics_update), &metrics_update["whole"]),
        (
            vec!["figures/dist-0", "figures/dist-1"],
            &Value::Bool(false)
        )
    );
    assert_eq!(keys(&page.ask(fleet(2, 3, 1), false)), [] as [&str; 0]);

    let mut other = fleet(1, 2, 1);
    other.health.healthy = false;
    let changed = page.ask(other, false);
    assert_eq!(keys(&changed), ["health", "streams", "totals"]);
    assert_eq!(
        changed["gone"],
        serde_json::json!(["figures/dist-1", "node/dist-1", "stream/site/camera-2"])
    );

    // If the client's data version is invalid or predates a restart of the agent, the response
    // contains the full data.
    for since in ["1.1", "nonsense", "99999999999999999999.1"] {
        page.since = since.to_owned();
        assert_eq!(
            page.ask(fleet(2, 3, 3), false)["whole"],
            Value::Bool(true),
            "{since}"
        );
    }
}

#[test]
fn responses_stay_small_with_100_nodes_and_2000_streams() {
    let mut page = Page::new();
    let first = page.ask(fleet(100, 2_000, 0), false);
    assert_eq!(
        keys(&first)
            .iter()
            .filter(|key| key.starts_with("stream/"))
            .count(),
        1,
        "only the unhealthy stream should be sent"
    );
    assert!(page.bytes < 60_000, "{} bytes", page.bytes);

    let mut largest = 0;
    for second in 1..20 {
        page.ask(fleet(100, 2_000, second), false);
        largest = largest.max(page.bytes);
    }

    assert!(largest < 8_000, "{largest} bytes in a second");
    page.since.clear();
    assert_eq!(
        keys(&page.ask(fleet(100, 2_000, 20), true)).len(),
        2_000 + 2 * 100 + 6
    );

    let files = [
        include_str!("../index.html"),
        include_str!("../page.css"),
        include_str!("../page.js"),
    ];
    assert!(
        files.iter().map(|file| file.len()).sum::<usize>() < 75_000,
        "the page and its first response must stay below 150 kB"
    );
}

#[test]
fn worker_is_flagged_only_while_the_health_summary_may_list_it() {
    let mut page = Page::new();
    let mut snapshot = fleet(1, 1, 0);
    let record = WorkerRecord {
        worker: "anpr-1".parse().expect("valid"),
        stream: "site/camera-0".parse().expect("valid"),
        counters: StitchCounters {
            missed_frames: 50,
            ..StitchCounters::default()
        },
        legs: 1,
        last_pause_ms: None,
        backlog_ms: None,
        updated: snapshot.fleet.at,
    };

    let found = FoundWorkers {
        records: vec![record],
        ..FoundWorkers::default()
    };
    page.live.workers.lock().expect("lock").found = Some(Ok(Arc::new(found)));

    let mut ailing = |snapshot: &Snapshot| {
        let lines = page.ask(snapshot.clone(), false)["lines"].take();
        (
            lines["workers"]["ailing"].clone(),
            lines["worker/anpr-1/site/camera-0"]["loses"].clone(),
        )
    };
    assert_eq!(
        ailing(&snapshot),
        (0.into(), Value::Null),
        "past losses alone should not flag a worker"
    );

    for (named, more, expected) in [
        ("anpr-2/site/camera-0", 1, (1.into(), true.into())),
        ("anpr-2/site/camera-0", 0, (0.into(), Value::Null)),
        ("anpr-1/site/camera-0", 0, (1.into(), true.into())),
    ] {
        snapshot.health.problems = vec![Problem {
            problem: "frames_lost".to_owned(),
            severity: Severity::Warning,
            concerns: vec![Subject {
                name: named.to_owned(),
                why: String::new(),
            }],
            more,
            explanation: String::new(),
            remedy: String::new(),
            since: UnixMillis(1),
        }];

        assert_eq!(ailing(&snapshot), expected, "{named} and {more} more");
    }
}

#[test]
fn balancer_connections_are_shown_as_viewers_and_not_as_workers() {
    let mut page = Page::new();
    let mut snapshot = fleet(2, 1, 0);
    let mut served = StreamReport {
        readers: 0,
        ..snapshot.streams[1].1[0].clone()
    };
    let readers = [
        "lb-1-77~balancer.site~camera-0",
        "lb-1-76.site~camera-0",
        "plates",
    ];
    let leg = |worker: &str| Leg {
        worker: worker.parse().expect("valid"),
        leg: "a".parse().expect("valid"),
    };

    served.legs = readers.map(leg).into();
    let record = |leg: &Leg| WorkerRecord {
        worker: leg.worker.clone(),
        stream: served.name.clone(),
        counters: StitchCounters::default(),
        legs: 1,
        last_pause_ms: None,
        backlog_ms: None,
        updated: snapshot.fleet.at,
    };
    let viewers = [(served.name.clone(), 5)].into();
    let cameras = Default::default();
    let refused = Vec::new();
    let balancer = BalancerRecord {
        near_capacity: None,
        balancer: "lb-1".to_owned(),
        process: 77,
        viewers,
        cameras,
        refused,
        unprotected: Vec::new(),
        updated: UnixMillis(1),
    };

    let records = served.legs.iter().map(record).collect();
    let found = FoundWorkers {
        records,
        balancers: vec![balancer],
        ..FoundWorkers::default()
    };
    page.live.workers.lock().expect("lock").found = Some(Ok(Arc::new(found)));
    snapshot.streams[1].1 = [served].into();

    let answer = page.ask(snapshot, false);
    let listed: Vec<&str> = keys(&answer)
        .into_iter()
        .filter(|key| key.starts_with("worker/"))
        .collect();
    assert_eq!(listed, ["worker/plates/site/camera-0"]);

    // One more viewer reads from the owner directly.
    assert_eq!(
        answer["lines"]["totals"],
        serde_json::json!({ "viewers": 6, "workers": 1 })
    );
}

#[test]
fn client_that_missed_too_many_removals_gets_a_full_response() {
    let mut page = Page::new();
    page.ask(fleet(1, 1, 0), false);
    let long_ago = page.since.clone();

    // The agent remembers `MAX_TOMBSTONES` removed items, which is enough for two rounds of 4,000
    // removals. After three rounds, the client gets a full response.
    for (times, whole) in [(2, false), (1, true)] {
        for _ in 0..times {
            page.ask(fleet(1, 4_001, 0), false);
            page.ask(fleet(1, 1, 0), false);
        }
        page.since.clone_from(&long_ago);
        assert_eq!(page.ask(fleet(1, 1, 0), false)["whole"], Value::Bool(whole));
    }
}

#[test]
fn response_cache_is_bounded() {
    let mut page = Page::new();
    let now = Arc::new(fleet(1, 1, 40));
    (0..40).for_each(|second| _ = page.ask(fleet(1, 1, second), false));
    let run = page.live.run;
    for version in 0..40 {
        let asked = UpdateQuery {
            since: format!("{run}.{version}"),
            all: None,
        };
        page.live
            .poll(page.now + MIN_REBUILD_INTERVAL, &now, None, &asked)
            .answer
            .expect("the budget should have room");
    }

    assert!(page.live.state.lock().expect("lock").answers.len() <= MAX_CACHED_RESPONSES);
}

#[tokio::test(start_paused = true)]
async fn long_poll_waits_for_changes_or_times_out() {
    let live = live();
    let (snapshot, shown) = watch::channel(Arc::new(fleet(1, 1, 0)));
    let ask = async |since: &str| {
        let asked = UpdateQuery {
            since: since.to_owned(),
            all: None,
        };
        let before = Instant::now();
        let answer = live
            .answer(shown.clone(), None, &asked)
            .await
            .expect("the budget should have room");
        let answer: Value = serde_json::from_slice(&answer).expect("JSON");
        (answer, before.elapsed())
    };

    let (first, waited) = ask("").await;
    assert_eq!(waited, Duration::ZERO);
    let since = first["since"].as_str().expect("a version");
    let (nothing, waited) = ask(since).await;
    assert!(
        keys(&nothing).is_empty() && waited >= LONG_POLL_TIMEOUT,
        "{nothing} after {waited:?}"
    );

    let happens = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        // First publish a snapshot with no visible change, then one with a changed metric.
        snapshot.send_replace(Arc::new(fleet(1, 1, 0)));
        tokio::time::sleep(Duration::from_millis(1)).await;
        snapshot.send_replace(Arc::new(fleet(1, 1, 1)));
    };
    let ((news, waited), ()) = tokio::join!(ask(since), happens);
    assert_eq!(keys(&news), ["figures/dist-0"]);
    assert!(
        (Duration::from_secs(1) + MIN_REBUILD_INTERVAL..Duration::from_secs(2)).contains(&waited),
        "{waited:?}"
    );
}
