//! Shares one event subscription and one status uplink among all streams in a process that use the
//! same fleet settings. Each stream receives only the events that concern it, and the status
//! records of all streams are sent together.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mtxfleet_wire::{
    DrainNotice, EventKind, FleetEvent, LegNotice, MoveCommand, StreamName, WorkerId, WorkerRecord,
};
use tokio::sync::{mpsc, watch};

use crate::config::CheckedConfig;
use crate::leg_change::State;
use crate::uplink::{StatusSource, send_records};
use crate::verification::TargetVerifier;
use crate::{lock, notices};

/// The capacity of the event queues from Redis and from agents.
const QUEUE: usize = 64;

/// How often a shared event subscription (`Feed`) checks whether any stream still uses it.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The active subscriptions to fleet events, keyed by [`CheckedConfig::connection_key`].
static FEEDS: Mutex<Vec<(u64, Weak<Feed>)>> = Mutex::new(Vec::new());

/// A subscription to fleet events that several streams share. It lives as long as the task that
/// receives the events.
#[derive(Debug, Default)]
struct Feed {
    /// The Tokio runtime that runs this subscription's task. Streams on different runtimes do not
    /// share a subscription, because stopping one runtime would stop the events for the others.
    runtime: Option<tokio::runtime::Id>,
    listeners: Mutex<Vec<Listener>>,
    /// The worker IDs of the subscribed streams. Agents use them to filter events.
    workers: watch::Sender<BTreeSet<WorkerId>>,
}

#[derive(Debug)]
struct Listener {
    worker: WorkerId,
    stream: StreamName,
    status_source: StatusSource,
    events: mpsc::Sender<FleetEvent>,
}

/// Subscribes a stream to fleet events and reports its status to the fleet, until the receiver is
/// dropped.
pub(crate) fn join(
    settings: &CheckedConfig,
    http: &reqwest::Client,
    status_source: StatusSource,
) -> mpsc::Receiver<FleetEvent> {
    // The capacity is twice `QUEUE`, so that a full queue of events fits while the stream is still
    // handling the previous batch.
    let (events, receiver) = mpsc::channel(2 * QUEUE);
    let worker = settings.worker.clone();
    let stream = settings.stream.clone();
    let listener = Listener {
        worker,
        stream,
        status_source,
        events,
    };
    let mut feeds = lock(&FEEDS);

    feeds.retain(|(_, feed)| feed.strong_count() > 0);
    let runtime = Some(tokio::runtime::Handle::current().id());
    let mut alike = feeds
        .iter()
        .filter(|(key, _)| *key == settings.connection_key)
        .filter_map(|(_, feed)| feed.upgrade());
    let known = alike.find(|feed| feed.runtime == runtime);
    if let Some(feed) = known {
        feed.add(listener);
        return receiver;
    }

    let feed = Arc::new(Feed {
        runtime,
        ..Feed::default()
    });
    feed.add(listener);
    feeds.push((settings.connection_key, Arc::downgrade(&feed)));
    tokio::spawn(follow(feed, settings.clone(), http.clone()));
    receiver
}

async fn follow(feed: Arc<Feed>, settings: CheckedConfig, http: reqwest::Client) {
    let (from_redis, mut by_redis) = mpsc::channel(QUEUE);
    let (from_agents, mut by_agent) = mpsc::channel(QUEUE);
    let mut verifier = TargetVerifier::new(&settings, &http);
    let ordering = async {
        while let Some(event) = by_redis.recv().await {
            feed.verify_and_dispatch(event, &mut verifier).await;
        }
    };
    let passing_on = async {
        while let Some(event) = by_agent.recv().await {
            feed.dispatch(&event);
        }
    };

    // Run these futures concurrently, because checking the target nodes of a move command with an
    // agent can be slow.
    let working = futures::future::join4(
        notices::run(
            &settings,
            &http,
            feed.workers.subscribe(),
            from_redis,
            from_agents,
        ),
        send_records(settings.clone(), http.clone(), || feed.records()),
        ordering,
        passing_on,
    );

    let needed = async {
        while !feed.is_unused() {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = working => {}
        () = needed => {}
    }
}

impl Feed {
    fn add(&self, listener: Listener) {
        let worker = listener.worker.clone();
        lock(&self.listeners).push(listener);
        self.workers
            .send_if_modified(|workers| workers.insert(worker));
    }

    fn dispatch(&self, event: &FleetEvent) {
        for listener in &*lock(&self.listeners) {
            if let Some(event) = event_for(event, &listener.worker, &listener.stream) {
                // A listener with a full queue is stuck and misses the event.
                let _ = listener.events.try_send(event);
            }
        }
    }

    /// Dispatches an event from Redis. A move command is dispatched only after its target nodes
    /// have been verified with an agent. A drain notice is dispatched immediately and starts that
    /// verification, so that the result is ready when the move command arrives.
    async fn verify_and_dispatch(&self, mut event: FleetEvent, verifier: &mut TargetVerifier) {
        match &mut event.what {
            EventKind::DrainNotice(notice) => {
                let ours = self.ours(std::mem::take(&mut notice.legs));
                notice.legs.clone_from(&ours);
                self.dispatch(&event);
                verifier.refresh(&ours).await;
            }
            EventKind::DrainMove(order) => {
                order.legs = self.ours(std::mem::take(&mut order.legs));
                verifier.check(&mut order.legs).await;
                self.dispatch(&event);
            }
            _ => self.dispatch(&event),
        }
    }

    fn ours(&self, mut legs: Vec<LegNotice>) -> Vec<LegNotice> {
        let listeners = lock(&self.listeners);
        legs.retain(|leg| {
            listeners
                .iter()
                .any(|one| one.worker == leg.worker && one.stream == leg.stream)
        });
        legs
    }

    /// Returns the current status record of each open stream.
    fn records(&self) -> Vec<WorkerRecord> {
        let listeners = lock(&self.listeners);
        // Skip closed streams, which have already deleted their status records.
        let open = listeners
            .iter()
            .filter(|listener| listener.status_source.status.borrow().state != State::Closed);
        open.map(|listener| {
            listener
                .status_source
                .record(&listener.worker, &listener.stream)
        })
        .collect()
    }

    /// Removes closed listeners and returns whether none are left. It holds the same lock as
    /// `join`, so no stream can join a subscription that is ending.
    fn is_unused(&self) -> bool {
        let mut feeds = lock(&FEEDS);
        let mut listeners = lock(&self.listeners);
        listeners.retain(|listener| !listener.events.is_closed());

        // Do not resubscribe just because a worker has left. Receiving extra events for that worker
        // is harmless.
        self.workers.send_if_modified(|workers| {
            workers.retain(|worker| listeners.iter().any(|listener| listener.worker == *worker));
            false
        });
        if listeners.is_empty() {
            feeds.retain(|(_, feed)| !std::ptr::eq(feed.as_ptr(), self));
        }
        listeners.is_empty()
    }
}

/// Returns the event with only the legs of this worker and stream, or `None` if the event is
/// irrelevant to workers.
fn event_for(event: &FleetEvent, worker: &WorkerId, stream: &StreamName) -> Option<FleetEvent> {
    let ours = |legs: &[LegNotice]| -> Vec<LegNotice> {
        legs.iter()
            .filter(|leg| leg.worker == *worker && leg.stream == *stream)
            .cloned()
            .collect()
    };
    let what = match &event.what {
        // Forward the notice even if it names none of this stream's legs, so that the stream avoids
        // the draining node.
        EventKind::DrainNotice(notice) => EventKind::DrainNotice(DrainNotice {
            drain: notice.drain.clone(),
            node: notice.node.clone(),
            deadline: notice.deadline,
            legs: ours(&notice.legs),
        }),
        EventKind::DrainMove(order) => EventKind::DrainMove(MoveCommand {
            drain: order.drain.clone(),
            node: order.node.clone(),
            legs: ours(&order.legs),
        }),
        EventKind::DrainCancelled { .. }
        | EventKind::DrainEnded(_)
        | EventKind::CamerasHandedOver { .. }
        | EventKind::NodeStateChanged { .. } => event.what.clone(),
        _ => return None,
    };

    Some(FleetEvent {
        schema: event.schema,
        id: event.id.clone(),
        at: event.at,
        node: event.node.clone(),
        what,
    })
}

#[cfg(test)]
mod tests {
    use axum::extract::RawQuery;
    use axum::http::HeaderMap;
    use futures::StreamExt as _;
    use mtxfleet_wire::{DrainId, EventId, LegId, NodeId, ReportedRecords, SCHEMA, UnixMillis};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::{Lag, Status, StreamConfig};

    fn status_source() -> StatusSource {
        StatusSource {
            status: watch::channel(Status::opening()).1,
            lag: watch::channel(Lag::default()).1,
        }
    }

    fn notice(legs: &[(&str, &str)]) -> FleetEvent {
        let leg = |(worker, stream): &(&str, &str)| LegNotice {
            leg: LegId::new(format!("{worker}-{stream}")).expect("valid"),
            worker: WorkerId::new(*worker).expect("valid"),
            stream: StreamName::new(*stream).expect("valid"),
            candidates: Vec::new(),
            reason: mtxfleet_wire::MoveReason::default(),
        };
        let node = NodeId::new("d1").expect("valid");
        let what = EventKind::DrainNotice(DrainNotice {
            drain: DrainId::new("drain").expect("valid"),
            node: node.clone(),
            deadline: UnixMillis(1),
            legs: legs.iter().map(leg).collect(),
        });

        FleetEvent {
            schema: SCHEMA,
            id: EventId::new("e1").expect("valid"),
            at: UnixMillis(1),
            node,
            what,
        }
    }

    fn legs(event: &FleetEvent) -> Vec<&str> {
        let EventKind::DrainNotice(notice) = &event.what else {
            panic!("{event:?}")
        };
        notice.legs.iter().map(|leg| leg.leg.as_str()).collect()
    }

    /// Uses a mock agent that sends one drain notice to each client and counts the clients.
    #[tokio::test]
    async fn streams_share_one_connection_and_receive_their_own_legs() {
        let agent = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", agent.local_addr().expect("bound"));
        let (came, mut clients) = mpsc::unbounded_channel();
        let (trigger, receiver) = tokio::sync::watch::channel(false);
        let names: Vec<String> = (0..100).map(|number| format!("cam{number}")).collect();
        let all: Vec<(&str, &str)> = names.iter().map(|name| ("w", name.as_str())).collect();
        let event = serde_json::to_string(&notice(&all)).expect("JSON");
        tokio::spawn(async move {
            while let Ok((mut client, _)) = agent.accept().await {
                let came = came.clone();
                let mut receiver = receiver.clone();
                let event = event.clone();
                tokio::spawn(async move {
                    let mut asked = [0; 1024];
                    let _ = client.read(&mut asked).await;
                    if !asked.starts_with(b"GET /v1/events") {
                        return;
                    }

                    let head =
                        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n: hello\n\n";
                    let _ = client.write_all(head.as_bytes()).await;
                    let _ = came.send(());
                    let _ = receiver.wait_for(|receiver| *receiver).await;
                    let _ = client
                        .write_all(format!("id: e1\ndata: {event}\n\n").as_bytes())
                        .await;
                    // Keep the connection open until the client closes it.
                    let _ = client.read(&mut asked).await;
                });
            }
        });

        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::new();
        let mut streams = Vec::new();
        let mut key = 0;
        for name in &names {
            let config = StreamConfig {
                agents: vec![url.clone()],
                ..StreamConfig::new(name, "w", "rtsp://127.0.0.1", "lab")
            };
            let settings = CheckedConfig::try_from(config).expect("valid");
            key = settings.connection_key;
            streams.push(join(&settings, &http, status_source()));
        }

        clients.recv().await.expect("one comes");
        trigger.send_replace(true);
        for (name, receiver) in names.iter().zip(&mut streams) {
            let event = tokio::time::timeout(Duration::from_secs(20), receiver.recv())
                .await
                .expect("in time")
                .expect("an event");
            assert_eq!(legs(&event), [format!("w-{name}")]);
        }

        assert!(clients.try_recv().is_err(), "only one client connected");
        drop(streams);
        let ended = async {
            while lock(&FEEDS)
                .iter()
                .any(|(of, feed)| *of == key && feed.strong_count() > 0)
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), ended)
            .await
            .expect("the connection ends with the last stream");
    }

    #[tokio::test]
    async fn subscription_resumes_for_a_new_worker_and_restarts_after_a_failure() {
        let (replace_agent, replaced) = tokio::sync::watch::channel(false);
        let (sender, mut asked) = mpsc::unbounded_channel();
        let event = serde_json::to_string(&notice(&[("w1", "cam1")])).expect("JSON");
        let events = move |RawQuery(query): RawQuery, headers: HeaderMap| {
            let last = headers
                .get("last-event-id")
                .map(|id| id.to_str().expect("text").to_owned());
            let _ = sender.send((query.expect("one"), last));
            let first = futures::stream::iter([Ok::<_, std::io::Error>(format!(
                "id: e1\ndata: {event}\n\n"
            ))]);
            let mut replaced = replaced.clone();
            let end = async move { drop(replaced.changed().await) };
            std::future::ready(axum::body::Body::from_stream(
                first.chain(futures::stream::pending()).take_until(end),
            ))
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let app = axum::Router::new().route("/v1/events", axum::routing::get(events));
        tokio::spawn(async { axum::serve(listener, app).await });

        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::new();
        let open = |worker: &str| {
            let agents = vec![url.clone()];
            let config = StreamConfig {
                agents,
                ..StreamConfig::new("cam1", worker, "rtsp://127.0.0.1", "lab")
            };
            join(
                &CheckedConfig::try_from(config).expect("valid"),
                &http,
                status_source(),
            )
        };

        let within = Duration::from_secs(20);
        let mut first = open("w1");
        tokio::time::timeout(within, first.recv())
            .await
            .expect("in time")
            .expect("an event");

        let _second = open("w2");
        let mut ask = async || {
            tokio::time::timeout(within, asked.recv())
                .await
                .expect("in time")
                .expect("asked")
        };
        assert_eq!(ask().await, ("replay=64&workers=w1".to_owned(), None));
        assert_eq!(
            ask().await,
            ("replay=64&workers=w1,w2".to_owned(), Some("e1".to_owned()))
        );
        replace_agent.send_replace(true);
        assert_eq!(ask().await, ("replay=64&workers=w1,w2".to_owned(), None));
    }

    #[tokio::test]
    async fn records_are_batched_to_an_agent_without_redis() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let take =
            move |axum::Json(ReportedRecords { records, .. }): axum::Json<ReportedRecords>| {
                let _ = sender.send(
                    records
                        .into_iter()
                        .map(|record| record.stream.to_string())
                        .collect::<Vec<_>>(),
                );
                std::future::ready(())
            };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let app = axum::Router::new().route("/v1/worker-records", axum::routing::post(take));

        tokio::spawn(async { axum::serve(listener, app).await });
        let (closed, status) = watch::channel(Status {
            state: State::Closed,
            ..Status::opening()
        });
        let listener = |(name, status_source): (String, StatusSource)| Listener {
            worker: "w".parse().expect("valid"),
            stream: name.parse().expect("valid"),
            status_source,
            events: mpsc::channel(1).0,
        };
        let open = (0..100).map(|number| (format!("cam{number}"), status_source()));
        let gone = (
            "gone".to_owned(),
            StatusSource {
                status,
                ..status_source()
            },
        );

        let feed = Feed::default();
        open.chain([gone])
            .map(listener)
            .for_each(|listener| feed.add(listener));

        let _ = rustls::crypto::ring::default_provider().install_default();
        // The first agent is unreachable.
        let agents = vec!["http://127.0.0.1:1".to_owned(), url];
        let config = StreamConfig {
            agents,
            ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1", "lab")
        };
        let settings = CheckedConfig::try_from(config).expect("valid");
        let both = async {
            [
                receiver.recv().await.expect("first batch"),
                receiver.recv().await.expect("second batch"),
            ]
            .concat()
        };

        let streams = tokio::select! {
            () = send_records(settings, reqwest::Client::new(), || feed.records()) => unreachable!("it never ends"),
            streams = tokio::time::timeout(Duration::from_secs(20), both) => streams.expect("in time"),
        };
        assert_eq!(
            streams,
            (0..100)
                .map(|number| format!("cam{number}"))
                .collect::<Vec<_>>()
        );
        drop(closed);
    }

    #[test]
    fn drain_notice_reaches_streams_without_affected_legs() {
        let event = notice(&[("w", "cam1"), ("w", "cam2"), ("v", "cam1")]);
        let filtered = |worker: &str, stream: &str| {
            let worker = WorkerId::new(worker).expect("valid");
            let stream = StreamName::new(stream).expect("valid");
            event_for(&event, &worker, &stream).expect("a relevant event")
        };
        assert_eq!(legs(&filtered("w", "cam1")), ["w-cam1"]);
        assert!(legs(&filtered("v", "cam2")).is_empty());

        let other = FleetEvent {
            what: EventKind::NodeSuspected,
            ..event.clone()
        };
        assert!(
            event_for(
                &other,
                &WorkerId::new("w").expect("valid"),
                &StreamName::new("cam1").expect("valid")
            )
            .is_none()
        );
    }
}
