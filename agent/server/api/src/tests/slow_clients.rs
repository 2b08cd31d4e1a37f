//! Tests of how much memory slow clients cost the agent.

use axum::Router;
use axum::routing::get;
use mtxfleet_test_support::memory::{alone, peak_memory};

use super::recordings::segment;
use super::*;
use crate::feed::REPLAY_CAPACITY;

const CLIENTS: usize = 24;

/// The size of a test response. It is larger than what the kernel's socket buffers can hold for a
/// client that does not read.
const LARGE_BYTES: usize = 8 << 20;

#[test]
fn slow_clients_share_one_response_body() {
    alone(
        module_path!(),
        "slow_clients_share_one_response_body",
        hold_responses(),
    );
}

#[test]
fn lagging_event_clients_share_the_queued_events() {
    alone(
        module_path!(),
        "lagging_event_clients_share_the_queued_events",
        fall_behind(),
    );
}

#[test]
fn oversized_request_bodies_are_not_buffered() {
    alone(
        module_path!(),
        "oversized_request_bodies_are_not_buffered",
        send_bodies(),
    );
}

async fn hold_responses() {
    let api = api().await;
    let mut snapshot = full_snapshot();
    let long = || "x".repeat(LARGE_BYTES);
    snapshot.health.summary = long();
    snapshot.node.load.as_mut().expect("present").notes = vec![long()];
    snapshot.orchestrators[0].why = long();
    Arc::make_mut(&mut snapshot.availability).lines[0].of =
        mtxfleet_wire::AvailabilitySubject::Stream(long());
    api.snapshot.send_replace(Arc::new(snapshot));

    let before = peak_memory();
    let mut clients = Vec::new();
    for route in ["health", "node", "orchestrators", "availability"]
        .into_iter()
        .cycle()
        .take(CLIENTS)
    {
        let mut client = TcpStream::connect(api.server.address())
            .await
            .expect("connects");
        client
            .write_all(format!("GET /v1/{route} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
            .await
            .expect("sent");

        let mut begins = [0; 12];
        client.read_exact(&mut begins).await.expect("a response");
        assert_eq!(&begins, b"HTTP/1.1 200");
        clients.push(client);
    }

    let taken = peak_memory() - before;
    assert!(
        taken < CLIENTS * LARGE_BYTES / 2,
        "{CLIENTS} clients used {taken} bytes for four responses of {LARGE_BYTES} bytes"
    );
}

/// Starts a mock playback server that lists the given number of recorded time spans.
async fn recorded(spans: usize) -> url::Url {
    let list = format!(
        "[{}]",
        vec![r#"{"start":"2026-11-23T15:22:33Z","duration":1}"#; spans].join(",")
    );
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"))
        .parse()
        .expect("a URL");
    let router = Router::new().route("/list", get(move || std::future::ready(list.clone())));
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

#[tokio::test]
async fn every_large_response_counts_against_the_budget() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let record = temp_dir.path().join("record.json");
    let stream_dir = temp_dir.path().join("cam1");
    std::fs::write(&record, vec![b'x'; 100_000]).expect("written");
    std::fs::create_dir(&stream_dir).expect("created");

    let file = segment(0, 1_000);
    let box_at = |kind: &[u8]| {
        file.windows(4)
            .position(|bytes| bytes == kind)
            .expect("the file has this box")
            - 4
    };

    // Repeat the file's two seconds forty times.
    let begin = box_at(b"moof");
    let end = box_at(b"mfra");
    let long = [&file[..begin], &file[begin..end].repeat(40)].concat();
    std::fs::write(stream_dir.join("1970-01-01_00-16-40-000000.mp4"), long).expect("written");

    let mut settings = HttpSettings { record, ..tokens() };
    settings.playback.disk = Some(Arc::new(mtxfleet_recordings::Disk::new(
        temp_dir.path().to_owned(),
        false,
    )));
    settings.playback.server = Some(recorded(2_000).await);

    let run = "07".repeat(16);
    for (answers, expected) in [(usize::MAX, 200), (1, 503)] {
        let api = api_with(
            settings.clone(),
            Limits {
                response_budget: answers,
                ..Limits::default()
            },
        )
        .await;
        let mut snapshot = full_snapshot();
        snapshot.health.summary = "x".repeat(100_000);
        api.snapshot.send_replace(Arc::new(snapshot));
        assert_eq!(
            api.get("/v1/health").await.0,
            200,
            "a single response may exceed the budget"
        );

        for route in [
            "/page.json",
            "/v1/availability/record",
            "/v1/recordings/cam2?start=1971-01-01T00:00:00Z",
            &format!("/v1/playback/cam1?here=true&run={run}&segment=0&index=true"),
        ] {
            let answer = api
                .client
                .get(api.url(route))
                .bearer_auth("worker")
                .send()
                .await
                .expect("a response");
            let status = answer.status().as_u16();
            let length = answer.bytes().await.expect("a body").len();
            assert_eq!(status, expected, "{route}");
            assert!(
                expected != 200 || length > 64 * 1024,
                "{route}: {length} bytes"
            );
        }
    }
}

async fn send_bodies() {
    let mut api = api().await;
    let endless = vec![b' '; LARGE_BYTES];
    let before = peak_memory();
    for _ in 0..CLIENTS {
        let mut client = TcpStream::connect(api.server.address())
            .await
            .expect("connects");
        let head = "POST /v1/drain HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer secret\r\n\
             Transfer-Encoding: chunked\r\n\r\n";
        client
            .write_all(format!("{head}{:x}\r\n", 2 * LARGE_BYTES).as_bytes())
            .await
            .expect("sent");

        // The server closes the connection before the whole body is written.
        let _ = tokio::time::timeout(3 * LIMIT, client.write_all(&endless))
            .await
            .expect("test timed out");
    }

    let taken = peak_memory() - before;
    assert!(
        taken < CLIENTS * LARGE_BYTES / 8,
        "{CLIENTS} bodies took {taken} bytes"
    );
    assert!(
        api.requests.try_recv().is_err(),
        "an incomplete command reached the event loop"
    );
}

async fn fall_behind() {
    let feed = EventFeed::default();
    let before = peak_memory();
    let what = EventKind::InventoryRefused {
        problems: 1,
        first: "x".repeat(2048),
    };
    let publish = |numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| {
            feed.publish(&FleetEvent {
                what: what.clone(),
                ..event(number)
            })
        });
    };

    publish(0..REPLAY_CAPACITY);
    let mut clients = Vec::new();
    while let Some(client) = feed.subscribe(local_subscription(Replay::Last(REPLAY_CAPACITY))) {
        let mut client = Box::pin(client);
        // The first item is the opening comment.
        assert!(client.next().await.is_some() && client.next().await.is_some());
        clients.push(client);
    }

    publish(REPLAY_CAPACITY..2 * REPLAY_CAPACITY);
    let many = clients.len();
    let taken = peak_memory() - before;
    assert!(
        many == 1024 && taken < many * (20 << 10),
        "{many} clients took {taken} bytes"
    );
}
