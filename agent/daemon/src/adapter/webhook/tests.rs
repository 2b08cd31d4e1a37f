//! Tests webhook delivery against a mock receiver on loopback.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use mtxfleet_config::Secret;
use mtxfleet_wire::{EventId, EventKind, NodeId, NodeState, Role, SCHEMA, UnixMillis};
use tokio::net::TcpListener;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The secret from the examples in the documentation of the Standard Webhooks libraries.
const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

#[derive(Debug)]
struct Received {
    headers: HeaderMap,
    body: Bytes,
}

/// A mock receiver. It returns the given responses in order and then 204, and records each request.
struct Receiver {
    url: String,
    received: mpsc::UnboundedReceiver<Received>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn receiver(answers: Vec<Response>) -> Receiver {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let url = format!(
        "http://{}/hook/secret",
        listener.local_addr().expect("address")
    );
    let (report, received) = mpsc::unbounded_channel();
    let answers = Arc::new(std::sync::Mutex::new(answers.into_iter()));
    let handler =
        async |State((report, answers)): State<Shared>, headers: HeaderMap, body: Bytes| {
            let _ = report.send(Received { headers, body });
            let next = answers.lock().expect("lock").next();
            next.unwrap_or_else(|| StatusCode::NO_CONTENT.into_response())
        };
    let router = Router::new()
        .fallback(handler)
        .with_state((report, answers));
    let task = tokio::spawn(async move { axum::serve(listener, router).await.expect("serves") });

    Receiver {
        url,
        received,
        task,
    }
}

type Shared = (
    mpsc::UnboundedSender<Received>,
    Arc<std::sync::Mutex<std::vec::IntoIter<Response>>>,
);

impl Receiver {
    async fn next(&mut self) -> Received {
        tokio::time::timeout(TIMEOUT, self.received.recv())
            .await
            .expect("in time")
            .expect("the receiver runs")
    }
}

fn settings(url: &str, events: &[&str]) -> WebhookSettings {
    let events = events.iter().map(|name| (*name).to_owned()).collect();
    WebhookSettings {
        url: url.parse().expect("a URL"),
        secret: Secret::new(SECRET),
        events,
    }
}

fn started(hooks: &[WebhookSettings], retries: Retries) -> Webhooks {
    let webhooks = Webhooks {
        retries,
        ..Webhooks::default()
    };
    webhooks.follow(hooks);
    webhooks
}

fn quick() -> Retries {
    let attempt = Duration::from_secs(10);
    Retries {
        attempt,
        pauses: vec![Duration::from_millis(20); 2],
        max_delay: Duration::from_millis(400),
    }
}

fn event(id: &str, what: EventKind) -> FleetEvent {
    let (id, node) = (
        EventId::new(id).expect("id"),
        NodeId::new("d1").expect("id"),
    );
    FleetEvent {
        schema: SCHEMA,
        id,
        at: UnixMillis(1),
        node,
        what,
    }
}

fn status(code: u16) -> Response {
    StatusCode::from_u16(code)
        .expect("a status")
        .into_response()
}

#[test]
fn signature_matches_the_published_example() {
    let key = STANDARD.decode(&SECRET["whsec_".len()..]).expect("base64");
    let signed = signature(
        &key,
        "msg_p5jXN8AQM9LWM0D4loKWxJek",
        1_614_265_330,
        br#"{"test": 2432232314}"#,
    );
    assert_eq!(signed, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
}

#[tokio::test]
async fn events_are_signed_and_filtered() {
    let mut receiver = receiver(Vec::new()).await;
    let mut other = self::receiver(Vec::new()).await;
    let hooks = [
        settings(&receiver.url, &["node.state", "drain.*"]),
        settings(&other.url, &[]),
    ];
    let webhooks = started(&hooks, Retries::default());
    webhooks.send(&event("e1", EventKind::NodeSuspected));

    let changed = EventKind::NodeStateChanged {
        from: NodeState::Active,
        to: NodeState::Draining,
        why: "order".to_owned(),
    };
    let sent = event("e2", changed);
    webhooks.send(&sent);
    assert!(webhooks.flush(TIMEOUT).await);

    let got = receiver.next().await;
    let header = |name: &str| got.headers[name].to_str().expect("text").to_owned();
    assert_eq!(header("webhook-id"), "e2");
    assert_eq!(header("content-type"), "application/json");
    assert_eq!(
        serde_json::from_slice::<FleetEvent>(&got.body).expect("an event"),
        sent
    );

    let timestamp: u64 = header("webhook-timestamp").parse().expect("seconds");
    assert!(Clock::wall().0 / 1_000 - timestamp < 60);
    let key = STANDARD.decode(&SECRET["whsec_".len()..]).expect("base64");
    assert_eq!(
        header("webhook-signature"),
        signature(&key, "e2", timestamp, &got.body)
    );
    assert!(
        receiver.received.try_recv().is_err(),
        "the hook received an event that it did not subscribe to"
    );
    assert_eq!(other.next().await.headers["webhook-id"], "e1");
    assert_eq!(other.next().await.headers["webhook-id"], "e2");
}

#[tokio::test]
async fn failed_event_is_retried_in_order_with_the_same_id() {
    let mut receiver = receiver(vec![status(500), status(302)]).await;
    let webhooks = started(&[settings(&receiver.url, &[])], quick());
    webhooks.send(&event("e1", EventKind::NodeSuspected));
    webhooks.send(&event(
        "e2",
        EventKind::NodeJoined {
            role: Role::Ingestion,
        },
    ));
    assert!(webhooks.flush(TIMEOUT).await);

    for id in ["e1", "e1", "e1", "e2"] {
        assert_eq!(receiver.next().await.headers["webhook-id"], id);
    }
    let (_, hook) = &webhooks.hooks()[0];
    assert_eq!(
        (
            hook.delivered.load(Relaxed),
            hook.failed.load(Relaxed),
            hook.dropped.load(Relaxed)
        ),
        (2, 2, 0)
    );
}

#[tokio::test]
async fn event_is_dropped_after_its_retries_and_the_next_is_sent() {
    let mut receiver = receiver(vec![status(500), status(404), status(500)]).await;
    let webhooks = started(&[settings(&receiver.url, &[])], quick());
    webhooks.send(&event("e1", EventKind::NodeSuspected));
    webhooks.send(&event("e2", EventKind::NodeSuspected));
    assert!(webhooks.flush(TIMEOUT).await);

    for id in ["e1", "e1", "e1", "e2"] {
        assert_eq!(receiver.next().await.headers["webhook-id"], id);
    }
    let (_, hook) = &webhooks.hooks()[0];
    assert_eq!(
        (hook.delivered.load(Relaxed), hook.dropped.load(Relaxed)),
        (1, 1)
    );
}

#[tokio::test]
async fn status_410_disables_the_hook() {
    let mut receiver = receiver(vec![status(410)]).await;
    let webhooks = started(&[settings(&receiver.url, &[])], quick());
    for id in ["e1", "e2"] {
        webhooks.send(&event(id, EventKind::NodeSuspected));
    }

    assert!(webhooks.flush(TIMEOUT).await);
    webhooks.send(&event("e3", EventKind::NodeSuspected));
    assert!(webhooks.flush(TIMEOUT).await);
    assert_eq!(receiver.next().await.headers["webhook-id"], "e1");
    assert!(receiver.received.try_recv().is_err());
    assert_eq!(webhooks.hooks()[0].1.dropped.load(Relaxed), 3);
    assert_eq!(webhooks.hooks()[0].1.waiting.load(Relaxed), 0);
}

#[tokio::test]
async fn failing_receiver_is_reported_until_it_recovers() {
    let receiver = receiver(vec![
        status(500),
        status(500),
        status(500),
        status(204),
        status(410),
    ])
    .await;
    let retries = Retries {
        max_delay: Duration::from_secs(60),
        ..quick()
    };
    let webhooks = started(&[settings(&receiver.url, &[])], retries);
    let finder = webhooks.finder(NodeId::new("d1").expect("id"));
    let mut found = Vec::new();

    for _ in 0..3 {
        webhooks.send(&event("e1", EventKind::NodeSuspected));
        assert!(webhooks.flush(TIMEOUT).await);
        found.push(
            finder()
                .into_iter()
                .map(|found| found.subject.why)
                .collect::<String>(),
        );
    }

    let gone = "127.0.0.1#1: the receiver returned 410 Gone, so no more events are sent";
    assert_eq!(
        found,
        [
            "127.0.0.1#1: the receiver returned 500 Internal Server Error",
            "",
            gone
        ]
    );
}

#[tokio::test]
async fn recovered_receiver_gets_the_last_event_and_clears_the_problem() {
    let receiver = receiver(vec![status(500), status(500), status(500), status(204)]).await;
    let webhooks = started(&[settings(&receiver.url, &[])], quick());
    let finder = webhooks.finder(NodeId::new("d1").expect("id"));
    webhooks.send(&event("e1", EventKind::NodeSuspected));
    assert!(webhooks.flush(TIMEOUT).await);

    let problem_cleared = async {
        while !finder().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, problem_cleared)
        .await
        .expect("the event is delivered");
}

#[tokio::test]
async fn retry_after_is_honoured_up_to_a_limit() {
    let later = (StatusCode::SERVICE_UNAVAILABLE, [("retry-after", "86400")]).into_response();
    let mut receiver = receiver(vec![later]).await;
    let webhooks = started(&[settings(&receiver.url, &[])], quick());
    let began = tokio::time::Instant::now();
    webhooks.send(&event("e1", EventKind::NodeSuspected));
    assert!(webhooks.flush(TIMEOUT).await);
    assert!(
        began.elapsed() >= Duration::from_millis(400),
        "{:?}",
        began.elapsed()
    );
    receiver.next().await;
    receiver.next().await;
}

#[tokio::test]
async fn hanging_receiver_blocks_neither_the_sender_nor_other_hooks() {
    // This listener accepts connections but never responds.
    let hanging = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let hanging_url = format!("http://{}/", hanging.local_addr().expect("address"));
    let mut receiver = receiver(Vec::new()).await;
    let hooks = [
        settings(&hanging_url, &[]),
        settings(&receiver.url, &["node.joined"]),
    ];
    let webhooks = started(&hooks, Retries::default());
    for _ in 0..QUEUE_CAPACITY + 10 {
        webhooks.send(&event("e1", EventKind::NodeSuspected));
    }

    webhooks.send(&event(
        "e2",
        EventKind::NodeJoined {
            role: Role::Ingestion,
        },
    ));
    assert_eq!(receiver.next().await.headers["webhook-id"], "e2");

    let (_, hook) = &webhooks.hooks()[0];
    // One event may already have left the queue.
    assert!(
        (9..=11).contains(&hook.dropped.load(Relaxed)),
        "{} dropped",
        hook.dropped.load(Relaxed)
    );
    assert!(!webhooks.flush(Duration::from_millis(50)).await);
    drop(hanging);
}

#[tokio::test]
async fn reload_keeps_queues_of_unchanged_hooks_and_stops_removed_ones() {
    let mut stays = receiver(vec![status(500)]).await;
    let mut goes = receiver(Vec::new()).await;
    let mut comes = receiver(Vec::new()).await;
    let webhooks = started(
        &[settings(&stays.url, &[]), settings(&goes.url, &[])],
        quick(),
    );
    webhooks.send(&event("e1", EventKind::NodeSuspected));
    webhooks.follow(&[settings(&stays.url, &[]), settings(&comes.url, &[])]);
    webhooks.send(&event("e2", EventKind::NodeSuspected));

    for id in ["e1", "e1", "e2"] {
        assert_eq!(stays.next().await.headers["webhook-id"], id);
    }
    assert_eq!(comes.next().await.headers["webhook-id"], "e2");
    assert_eq!(goes.next().await.headers["webhook-id"], "e1");
    assert!(webhooks.flush(TIMEOUT).await && goes.received.try_recv().is_err());
}

#[test]
fn filter_names_match_the_event_types() {
    let known = |kind: EventKind| EventKind::NAMES.contains(&kind.name());
    assert!(
        known(EventKind::NodeSuspected)
            && known(EventKind::NodeJoined {
                role: Role::Ingestion
            })
    );

    // The reference page lists exactly these event types.
    let page = include_str!("../../../../../docs/ref/http-api.md");
    let on_page: Vec<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once('`'))
        .filter(|(name, _)| {
            ["node.", "drain.", "camera.", "inventory.", "problem."]
                .iter()
                .any(|family| name.starts_with(family))
        })
        .map(|(name, _)| name)
        .collect();

    assert_eq!(on_page, EventKind::NAMES);
}
