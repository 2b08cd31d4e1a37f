//! Tests of the recordings routes, with a mock playback server behind the agents.

use std::collections::HashMap;

use axum::Router;
use axum::body::Body;
use axum::extract::Query;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use mtxfleet_wire::RecordingsView;

use super::*;

mod archived;

const MP4: &[u8] = b"some recording";

/// Starts a mock of MediaMTX's playback server. It serves `GET /list` and `GET /get` to the fleet's
/// user only.
async fn playback_server() -> url::Url {
    let authorised = |headers: &HeaderMap| {
        headers
            .get("authorization")
            .is_some_and(|value| value == "Basic ZmxlZXQ6c2VjcmV0")
    };
    let list = move |Query(query): Query<HashMap<String, String>>, headers: HeaderMap| async move {
        match query["path"].as_str() {
            _ if !authorised(&headers) => (StatusCode::UNAUTHORIZED, String::new()),
            "site/cam3" | "half" => (
                StatusCode::OK,
                r#"[{"start":"2026-11-23T15:22:34Z","duration":6}]"#.into(),
            ),
            "site/cam1" => (
                StatusCode::OK,
                r#"[{"start":"2026-11-23T15:22:33.817718012Z","duration":12.5,"url":""}]"#.into(),
            ),
            "broken" => (StatusCode::INTERNAL_SERVER_ERROR, String::new()),
            "odd" => (StatusCode::OK, "<html>".to_owned()),
            "never" => (
                StatusCode::BAD_REQUEST,
                r#"{"error":"lstat /r/never: no such file or directory"}"#.into(),
            ),
            "a~b" => (
                StatusCode::BAD_REQUEST,
                r#"{"error":"invalid path name"}"#.into(),
            ),
            "refused" => (
                StatusCode::BAD_REQUEST,
                r#"{"error":"invalid start"}"#.into(),
            ),
            _ => (StatusCode::NOT_FOUND, String::new()),
        }
    };

    let content = move |Query(query): Query<HashMap<String, String>>, headers: HeaderMap| async move {
        match query["path"].as_str() {
            _ if !authorised(&headers) => (StatusCode::UNAUTHORIZED, Vec::new()),
            "site/cam1"
                if query["start"].replace(".000", "") == "2026-11-23T15:22:34Z"
                    && query["duration"] == "2.5" =>
            {
                (StatusCode::OK, MP4.to_vec())
            }
            "site/cam3" => (
                StatusCode::OK,
                mtxfleet_mp4::fixtures::numbered_frames(&Vec::from_iter(100..250)),
            ),
            "broken" => (StatusCode::INTERNAL_SERVER_ERROR, Vec::new()),
            "never" => (
                StatusCode::BAD_REQUEST,
                br#"{"error":"lstat /r/never: no such file or directory"}"#.to_vec(),
            ),
            "a~b" => (
                StatusCode::BAD_REQUEST,
                br#"{"error":"invalid path name"}"#.to_vec(),
            ),
            // This response never completes, so it keeps its playback slot.
            "long" => {
                return Response::new(Body::from_stream(futures::stream::pending::<
                    std::io::Result<Vec<u8>>,
                >()));
            }
            _ => (StatusCode::NOT_FOUND, Vec::new()),
        }
        .into_response()
    };

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let router = Router::new()
        .route("/list", get(list))
        .route("/get", get(content));
    tokio::spawn(async move { axum::serve(listener, router).await });
    url.parse().expect("a URL")
}

/// Starts an ingestion agent and a distribution agent. The distribution agent also knows of one
/// unreachable node and one dead node.
async fn two_agents() -> (Api, Api) {
    let mut with_server = tokens();
    with_server.playback.server = Some(playback_server().await);
    let ingestion = api_with(with_server, Limits::default()).await;
    let without = tokens();

    // This agent has no worker token, so it must authenticate with the agent token.
    without.playback.agent_login.legacy_token.send_replace(None);
    let distribution = api_with(without, Limits::default()).await;
    let mut snapshot = full_snapshot();
    let member = |node: &str, http: String| {
        let mut member = snapshot.node.clone();
        member.node = NodeId::new(node).expect("id");
        let facts = member.facts.as_mut().expect("set");
        facts.role = Role::Ingestion;
        facts.http = http;
        member
    };

    let gone = std::net::TcpListener::bind("127.0.0.1:0")
        .expect("a port")
        .local_addr()
        .expect("bound");
    let mut members = vec![
        member("i1", ingestion.url("")),
        member("i2", format!("http://{gone}")),
    ];
    members.push(MemberView {
        liveness: mtxfleet_wire::Liveness::Dead,
        ..member("i4", ingestion.url(""))
    });
    snapshot.fleet.members = members;
    distribution.snapshot.send_replace(Arc::new(snapshot));

    let mut snapshot = full_snapshot();
    snapshot.node.node = NodeId::new("i1").expect("id");
    ingestion.snapshot.send_replace(Arc::new(snapshot));
    (ingestion, distribution)
}

async fn fetch(api: &Api, path: &str, token: Option<&str>) -> (u16, Vec<u8>) {
    let mut request = api.client.get(api.url(path));
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await.expect("a response");
    (
        response.status().as_u16(),
        response.bytes().await.expect("a body").to_vec(),
    )
}

#[tokio::test]
async fn any_agent_lists_and_plays_recordings_of_ingestion_nodes() {
    let (ingestion, distribution) = two_agents().await;
    let wanted = "/v1/playback/site/cam1?start=2026-11-23T15:22:34Z&duration=2.5&node=i1";
    for api in [&ingestion, &distribution] {
        let (status, body) = fetch(api, "/v1/recordings/site/cam1", Some("worker")).await;
        assert_eq!(status, 200);
        let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
        let [span] = &view.spans[..] else {
            panic!("{view:?}")
        };

        assert_eq!(
            (span.node.as_str(), span.start, span.seconds),
            ("i1", UnixMillis(1_795_447_353_818), 12.5)
        );
        assert_eq!(
            fetch(api, wanted, Some("worker")).await,
            (200, MP4.to_vec())
        );

        // The stream has no current owner, but the node that recorded it is still found.
        let without_node = wanted.trim_end_matches("&node=i1");
        assert_eq!(
            fetch(api, without_node, Some("worker")).await,
            (200, MP4.to_vec())
        );
    }

    let (_, body) = fetch(&distribution, "/v1/recordings/site/cam1", Some("secret")).await;
    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
    let unanswered: Vec<&str> = view
        .unanswered
        .iter()
        .map(|node| node.node.as_str())
        .collect();
    assert_eq!(
        unanswered,
        ["i2", "i4"],
        "unreachable and dead nodes should be listed: {view:?}"
    );
}

#[tokio::test]
async fn frozen_node_does_not_delay_the_list_for_a_worker() {
    let (_ingestion, distribution) = two_agents().await;
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    distribution.snapshot.send_modify(|snapshot| {
        let member = &mut Arc::make_mut(snapshot).fleet.members[1];
        member.liveness = mtxfleet_wire::Liveness::Suspect;
        member.facts.as_mut().expect("set").http =
            format!("http://{}", frozen.local_addr().expect("bound"));
    });

    let began = tokio::time::Instant::now();
    let (_, body) = fetch(
        &distribution,
        "/v1/recordings/site/cam1?ago=5",
        Some("worker"),
    )
    .await;
    assert!(
        began.elapsed() < Duration::from_secs(2),
        "the agent waited for the full timeout"
    );

    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
    assert_eq!(
        (view.spans.len(), view.unanswered[0].node.as_str()),
        (1, "i2"),
        "{view:?}"
    );
}

#[tokio::test]
async fn recordings_require_a_token() {
    let (ingestion, distribution) = two_agents().await;
    for api in [&ingestion, &distribution] {
        for path in [
            "/v1/recordings/site/cam1",
            "/v1/playback/site/cam1?start=2026-11-23T15:22:34Z&duration=2.5",
        ] {
            for token in [None, Some("wrong")] {
                assert_eq!(
                    fetch(api, path, token).await.0,
                    401,
                    "{path} with {token:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn worker_token_is_sent_only_to_older_agents() {
    let (_ingestion, distribution) = two_agents().await;
    let mut before = tokens();
    before.keys.agents.clear();
    before.playback.server = Some(playback_server().await);

    let before = api_with(before, Limits::default()).await;
    // This agent has a worker token. Its only peer is an agent of an older release, which does not
    // accept the token that agents use with each other.
    let seen = api_with(tokens(), Limits::default()).await;
    for (knows_agents, spans) in [(false, 1), (true, 0)] {
        let mut snapshot = (**distribution.snapshot.borrow()).clone();
        snapshot.fleet.members.truncate(1);
        let facts = snapshot.fleet.members[0].facts.as_mut().expect("set");
        facts.http = before.url("");
        facts.knows_agents = knows_agents;
        seen.snapshot.send_replace(Arc::new(snapshot));
        let (_, body) = fetch(&seen, "/v1/recordings/site/cam1", Some("worker")).await;
        let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
        assert_eq!(view.spans.len(), spans, "{view:?}");
    }
}

#[tokio::test]
async fn user_plays_permitted_streams_and_browser_is_challenged() {
    let hashed = mtxfleet_auth::password::hash("anna's").expect("hashed");
    let anna = format!(
        "[[access.user]]\nname = \"anna\"\npassword = \"{hashed}\"\nrecordings = [\"site/*\"]\n"
    );
    let mut settings = tokens();
    settings.keys.authenticator = Some(authenticator(&anna));
    settings.playback.server = Some(playback_server().await);

    let api = api_with(settings, Limits::default()).await;
    let ask = async |path: &str, password: &str| {
        api.client
            .get(api.url(path))
            .basic_auth("anna", Some(password))
            .send()
            .await
            .expect("a response")
    };
    assert_eq!(
        ask("/v1/recordings/site/cam1", "anna's")
            .await
            .status()
            .as_u16(),
        200
    );

    assert_eq!(
        ask("/v1/recordings/other", "anna's")
            .await
            .status()
            .as_u16(),
        401
    );

    // Send a raw request, because an HTTP client would normalize the `..` away.
    let mut raw = TcpStream::connect(api.server.address())
        .await
        .expect("connects");
    let login = "Authorization: Basic YW5uYTphbm5hJ3M=";
    let request = format!(
        "GET /v1/recordings/site/%2e%2e/other HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
         {login}\r\n\r\n"
    );
    raw.write_all(request.as_bytes()).await.expect("sent");

    let mut answer = String::new();
    tokio::time::timeout(LIMIT, raw.read_to_string(&mut answer))
        .await
        .expect("test timed out")
        .expect("a response");
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");

    let refused = ask("/v1/recordings/site/cam1", "wrong").await;
    let offered: Vec<&[u8]> = refused
        .headers()
        .get_all("www-authenticate")
        .iter()
        .map(AsRef::as_ref)
        .collect();
    assert_eq!(
        (refused.status().as_u16(), &offered[..]),
        (401, &[&b"Bearer"[..], b"Basic realm=\"mtxfleet\""][..])
    );
}

#[tokio::test]
async fn invalid_or_missing_recordings_return_the_right_status() {
    let (ingestion, distribution) = two_agents().await;
    let time = "start=2026-11-23T15:22:34Z";
    for (path, status) in [
        ("/v1/recordings/site/cam2".to_owned(), 200),
        ("/v1/recordings/sp%20ace".to_owned(), 400),
        ("/v1/recordings/site/cam1?start=yesterday".to_owned(), 400),
        (
            format!("/v1/playback/site/cam2?{time}&duration=2&node=i1"),
            404,
        ),
        (format!("/v1/playback/never?{time}&duration=2&node=i1"), 404),
        (format!("/v1/playback/a~b?{time}&duration=2&node=i1"), 404),
        (
            format!("/v1/playback/broken?{time}&duration=2&node=i1"),
            502,
        ),
        (
            format!("/v1/playback/site/cam1?{time}&duration=0&node=i1"),
            400,
        ),
        (
            format!("/v1/playback/site/cam1?{time}&duration=NaN&node=i1"),
            400,
        ),
        (
            format!("/v1/playback/site/cam1?{time}&duration=9999&node=i1"),
            400,
        ),
        (
            "/v1/playback/site/cam1?start=x&duration=2&node=i1".to_owned(),
            400,
        ),
        ("/v1/playback/site/cam1".to_owned(), 400),
    ] {
        for api in [&ingestion, &distribution] {
            let (found, body) = fetch(api, &path, Some("worker")).await;
            assert_eq!(found, status, "{path}: {}", String::from_utf8_lossy(&body));
        }
    }

    for (path, status) in [
        (
            format!("/v1/playback/site/cam1?{time}&duration=2&node=i2"),
            502,
        ),
        (
            format!("/v1/playback/site/cam1?{time}&duration=2&node=i3"),
            404,
        ),
        (format!("/v1/playback/site/cam1?{time}&duration=2"), 502),
        (format!("/v1/playback/site/cam2?{time}&duration=2.5"), 502),
        (
            format!("/v1/playback/site/cam1?{time}&duration=2&here=true"),
            404,
        ),
    ] {
        assert_eq!(
            fetch(&distribution, &path, Some("worker")).await.0,
            status,
            "{path}"
        );
    }

    let (_, body) = fetch(&ingestion, "/v1/recordings/never", Some("worker")).await;
    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
    assert_eq!(
        (view.spans.len(), view.unanswered.len()),
        (0, 0),
        "a stream that was never recorded is not an error: {view:?}"
    );

    for stream in ["broken", "odd", "refused"] {
        let (_, body) = fetch(
            &ingestion,
            &format!("/v1/recordings/{stream}"),
            Some("worker"),
        )
        .await;
        let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
        assert_eq!(
            (view.spans.len(), view.unanswered.len()),
            (0, 1),
            "a failed list must not look like an empty one: {view:?}"
        );
    }
}

#[tokio::test]
async fn playback_over_the_limit_gets_503_with_retry_after() {
    let (ingestion, distribution) = two_agents().await;
    let wanted = "/v1/playback/long?start=2026-11-23T15:22:34Z&duration=2&node=i1";
    let ask = async |api: &Api| {
        api.client
            .get(api.url(wanted))
            .bearer_auth("worker")
            .send()
            .await
            .expect("a response")
    };

    // Open them concurrently, because each is aborted after 10 s without data.
    let in_flight = (0..mtxfleet_recordings::MAX_CONCURRENT_PLAYBACKS).map(|_| ask(&ingestion));
    let in_flight = futures::future::join_all(in_flight).await;
    for api in [&ingestion, &distribution] {
        let answer = ask(api).await;
        let again = answer
            .headers()
            .get("retry-after")
            .and_then(|seconds| seconds.to_str().ok());
        assert_eq!((answer.status().as_u16(), again), (503, Some("1")));
    }
    assert!(in_flight.iter().all(|answer| answer.status() == 200));
}

/// Builds a segment file in MediaMTX's format, with two fragments of 25 frames each.
pub(super) fn segment(number: u64, begin: i64) -> Vec<u8> {
    use mtxfleet_mp4::fixtures::{TWO_SECONDS, as_segment};
    as_segment(TWO_SECONDS, 7, number, 0, begin * 1_000_000_000)
}

#[tokio::test]
async fn segments_are_read_in_order_despite_misleading_names_and_corrupt_files() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let stream_dir = temp_dir.path().join("site/cam1");
    std::fs::create_dir_all(&stream_dir).expect("create a temporary directory");
    let files = [
        // When clocks are set back, a later file gets an earlier name.
        ("1970-01-01_02-59-30-000000.mp4", segment(0, 1_000)),
        (
            "1970-01-01_02-00-00-000000.mp4",
            segment(1, 1_002)[..6_500].to_vec(),
        ),
        ("1970-01-01_02-00-01-000000.mp4", Vec::new()),
        ("1970-01-01_02-00-02-000000.mp4", vec![0; 5_000]),
        ("1970-01-01_02-00-03-000000.mp4", segment(3, 1_006)),
    ];

    for (name, bytes) in &files {
        std::fs::write(stream_dir.join(name), bytes).expect("a file");
    }
    let settings = tokens();
    let playback = PlaybackSettings {
        disk: Some(Arc::new(mtxfleet_recordings::Disk::new(
            temp_dir.path().to_owned(),
            false,
        ))),
        ..settings.playback.clone()
    };
    let api = api_with(
        HttpSettings {
            playback,
            ..settings
        },
        Limits::default(),
    )
    .await;

    let (_, body) = fetch(&api, "/v1/recordings/site/cam1", Some("worker")).await;
    let view: RecordingsView = serde_json::from_slice(&body).expect("a view");
    let numbers: Vec<u64> = view.segments.iter().map(|segment| segment.number).collect();
    assert_eq!(
        (numbers, view.unanswered.len()),
        (vec![0, 1, 3], 0),
        "{view:?}"
    );

    // A time range selects the segments that may overlap it. With `ago`, which workers send, the
    // absolute time is ignored.
    let start = "start=1970-01-01T00:16:45Z";
    for (query, expected) in [
        (start, &[1, 3][..]),
        (&format!("{start}&ago=60"), &[0, 1, 3]),
    ] {
        let (_, body) = fetch(
            &api,
            &format!("/v1/recordings/site/cam1?{query}"),
            Some("worker"),
        )
        .await;
        let some: RecordingsView = serde_json::from_slice(&body).expect("a view");
        let numbers: Vec<u64> = some.segments.iter().map(|segment| segment.number).collect();
        assert_eq!((&numbers[..], some.clocks.len()), (expected, 1), "{some:?}");
        assert!(some.clocks[0].now.0 > 1_700_000_000_000, "{some:?}");
    }

    let run = &view.segments[0].run;
    let read = async |number: u64, from: usize| {
        let path =
            format!("/v1/playback/site/cam1?here=true&run={run}&segment={number}&from={from}");
        fetch(&api, &path, Some("worker")).await
    };
    let (status, first) = read(0, 0).await;
    assert_eq!(status, 200);
    assert!(
        files[0].1.starts_with(&first) && first.len() > files[0].1.len() / 2,
        "the data should extend to the last complete fragment"
    );

    // Reading past the end returns the next non-empty segment, with its own initialization data.
    let (_, next) = read(0, first.len()).await;
    let whole = next.len();
    assert!(
        whole > 0 && (files[1].1.starts_with(&next) || files[4].1.starts_with(&next)),
        "{whole} bytes"
    );
    assert_eq!(read(9, 0).await.0, 404);

    let index = format!("/v1/playback/site/cam1?here=true&run={run}&segment=3&index=true");
    let (_, body) = fetch(&api, &index, Some("worker")).await;
    let index: mtxfleet_mp4::segment::Index = serde_json::from_slice(&body).expect("an index");
    assert_eq!(index.frames.len(), 50);

    for path in [
        "/v1/playback/site/../site/cam1?run=x&segment=0",
        "/v1/recordings/..",
    ] {
        assert_ne!(fetch(&api, path, Some("worker")).await.0, 500, "{path}");
    }
}
