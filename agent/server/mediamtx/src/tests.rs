//! Tests of the API client against a scripted mock server. The submodules test against the real
//! MediaMTX.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex as StdMutex};

use mtxfleet_node::server::sample::SessionState;
use mtxfleet_test_support::real_server::{RealServer, find, free_address, wait_for};
use mtxfleet_wire::StreamName;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

mod real_mediamtx;
mod warming;

fn settings(api: SocketAddr) -> MediaMtxSettings {
    let api = Url::parse(&format!("http://{api}")).unwrap();
    MediaMtxSettings {
        api,
        credentials: None,
        timeout: Duration::from_secs(60),
    }
}

fn credentials() -> Credentials {
    Credentials {
        user: "fleet".to_owned(),
        password: "secret".to_owned(),
    }
}

/// How the mock server reacts to one request.
#[derive(Clone)]
enum Reaction {
    /// Responds with this status line, content type and body.
    Answer(&'static str, &'static str, String),
    /// Responds with this JSON body, then closes the connection without notice.
    AnswerAndClose(&'static str),
    /// Sends less data than `Content-Length` announces.
    Cut,
    Hang,
    /// Responds with an empty list. From then on, the connection delays the configured paths.
    SlowConfiguration(Duration),
    /// Sends an endless body.
    Endless,
}

fn json(body: &str) -> Reaction {
    Reaction::Answer("200 OK", "application/json; charset=utf-8", body.to_owned())
}

fn not_found() -> Reaction {
    Reaction::Answer(
        "404 Not Found",
        "text/plain",
        "404 page not found".to_owned(),
    )
}

const ONLY_RTSP: &str =
    r#"{"rtsp":true,"rtspEncryption":"no","rtmp":false,"hls":false,"webrtc":false,"srt":false}"#;
const EMPTY: &str = r#"{"itemCount":0,"pageCount":0,"items":[]}"#;

/// A mock API server that records requests and plays back queued reactions. Once the queue is
/// empty, all lists are empty and only RTSP is enabled.
struct MockServer {
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    requests: Arc<StdMutex<Vec<String>>>,
    reactions: Arc<StdMutex<VecDeque<Reaction>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MockServer {
    async fn start(reactions: impl IntoIterator<Item = Reaction>) -> Self {
        Self::with_sessions(reactions, Arc::new(StdMutex::new(EMPTY.to_owned()))).await
    }

    /// `sessions` is the list of RTSP sessions.
    async fn with_sessions(
        reactions: impl IntoIterator<Item = Reaction>,
        sessions: Arc<StdMutex<String>>,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::<AtomicUsize>::default();
        let requests = Arc::<StdMutex<Vec<String>>>::default();
        let reactions = Arc::new(StdMutex::new(reactions.into_iter().collect()));
        let task = tokio::spawn({
            let connections = connections.clone();
            let requests = requests.clone();
            let reactions = reactions.clone();
            async move {
                let mut open = tokio::task::JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.fetch_add(1, Ordering::Relaxed);
                    open.spawn(mock_connection(
                        stream,
                        requests.clone(),
                        reactions.clone(),
                        sessions.clone(),
                    ));
                }
            }
        });

        Self {
            address,
            connections,
            requests,
            reactions,
            task,
        }
    }

    fn next(&self, reaction: Reaction) {
        self.reactions.lock().unwrap().push_back(reaction);
    }

    fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }

    fn paths_asked(&self) -> Vec<String> {
        let path = |head: String| {
            head.split(' ')
                .nth(1)
                .unwrap()
                .split('?')
                .next()
                .unwrap()
                .to_owned()
        };
        self.requests().into_iter().map(path).collect()
    }
}

async fn mock_connection(
    stream: tokio::net::TcpStream,
    requests: Arc<StdMutex<Vec<String>>>,
    reactions: Arc<StdMutex<VecDeque<Reaction>>>,
    sessions: Arc<StdMutex<String>>,
) {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    let mut configuration_delay = Duration::ZERO;
    loop {
        let mut head = String::new();
        loop {
            match lines.next_line().await {
                Ok(Some(line)) if line.is_empty() => break,
                Ok(Some(line)) => head.push_str(&(line + "\n")),
                _ => return,
            }
        }

        let usual = || match &head {
            head if head.contains("/paths/") => json(EMPTY),
            head if head.contains("/rtspsessions/") => json(&sessions.lock().unwrap()),
            head if head.contains("/config/global/") => json(ONLY_RTSP),
            _ => not_found(),
        };
        let reaction = reactions.lock().unwrap().pop_front().unwrap_or_else(usual);
        if let Reaction::SlowConfiguration(delay) = reaction {
            configuration_delay = delay;
        }
        if head.contains("/config/paths/list") && !configuration_delay.is_zero() {
            tokio::time::sleep(configuration_delay).await;
        }
        requests.lock().unwrap().push(head);

        let (status, kind, body, then_close) = match reaction {
            Reaction::Answer(status, kind, body) => (status, kind, body, false),
            Reaction::AnswerAndClose(body) => ("200 OK", "application/json", body.to_owned(), true),
            Reaction::SlowConfiguration(_) => {
                ("200 OK", "application/json", EMPTY.to_owned(), false)
            }
            Reaction::Hang => return std::future::pending().await,
            Reaction::Cut => {
                let _ = write
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 500\r\n\r\n{\"itemCount\":")
                    .await;
                return;
            }
            Reaction::Endless => {
                let _ = write
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n")
                    .await;
                while write.write_all(&[b' '; 65_536]).await.is_ok() {}
                return;
            }
        };

        let length = body.len();
        let answer = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        if write.write_all(answer.as_bytes()).await.is_err() || then_close {
            return;
        }
    }
}

#[tokio::test]
async fn session_that_a_regular_poll_found_idle_is_soon_seen_reading() {
    let list = |state: &str| {
        let item = format!(r#"{{"id":"a","state":"{state}","outboundBytes":0}}"#);
        format!(r#"{{"itemCount":1,"pageCount":1,"items":[{item}]}}"#)
    };
    let sessions = Arc::new(StdMutex::new(list("idle")));
    let server = MockServer::with_sessions([], Arc::clone(&sessions)).await;
    let mediamtx = Arc::new(MediaMtx::new(settings(server.address)).unwrap());
    let (_pace, paces) = watch::channel(mtxfleet_node::effect::Pace::Normal);
    let (samples, mut seen) = tokio::sync::mpsc::channel(1);
    let every = Duration::from_secs(3);
    let polling = poll_server(mediamtx, Clock::start(), every, || true, paces, samples);
    tokio::spawn(polling);

    let idle = seen.recv().await.unwrap().unwrap();
    *sessions.lock().unwrap() = list("read");
    let reading = seen.recv().await.unwrap().unwrap();
    assert_eq!(idle.sessions[0].state, SessionState::Idle);
    assert_eq!(reading.sessions[0].state, SessionState::Read);
    assert!(reading.at.since(idle.at) < every - Duration::from_millis(100));
}

async fn problem_of(reaction: Reaction) -> ServerProblem {
    let server = MockServer::start([reaction]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let problem = mediamtx
        .sample(&Clock::start())
        .await
        .expect_err("the sample should fail");

    // The problem clears once the server responds normally again.
    mediamtx
        .sample(&Clock::start())
        .await
        .expect("the next sample should succeed");
    problem
}

fn text(problem: ServerProblem) -> String {
    problem.to_string()
}

#[tokio::test]
async fn refused_connection_is_reported_as_unreachable() {
    let mediamtx = MediaMtx::new(settings(free_address())).unwrap();
    let problem = mediamtx.sample(&Clock::start()).await.unwrap_err();
    assert!(
        matches!(&problem, ServerProblem::Unreachable(why) if why.contains("refused") && why.contains("api: yes")),
        "{problem}"
    );
}

#[tokio::test]
async fn hung_request_times_out_and_its_connection_is_not_reused() {
    let server = MockServer::start([Reaction::Hang]).await;
    let mut settings = settings(server.address);
    settings.timeout = Duration::from_secs(3);
    settings.credentials = Some(credentials());

    let mediamtx = MediaMtx::new(settings).unwrap();
    let problem = mediamtx.sample(&Clock::start()).await.unwrap_err();
    assert!(
        matches!(&problem, ServerProblem::Unreachable(why) if why.contains("mediamtx.password")),
        "{problem}"
    );
    mediamtx.sample(&Clock::start()).await.unwrap();
    assert_eq!(server.connections.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn truncated_response_is_reported_as_unreachable() {
    assert!(matches!(
        problem_of(Reaction::Cut).await,
        ServerProblem::Unreachable(_)
    ));
}

#[tokio::test]
async fn unauthorized_error_names_the_keys_to_set() {
    let unauthorized = Reaction::Answer(
        "401 Unauthorized",
        "application/json",
        r#"{"status":"error"}"#.to_owned(),
    );
    let why = text(problem_of(unauthorized).await);
    assert!(
        why.contains("401") && why.contains("mediamtx.user") && why.contains("action: api"),
        "{why}"
    );
}

#[tokio::test]
async fn timeout_after_unauthorized_is_still_reported_as_unauthorized() {
    let refusal = || {
        Reaction::Answer(
            "401 Unauthorized",
            "application/json",
            r#"{"status":"error"}"#.to_owned(),
        )
    };
    let server = MockServer::start([refusal(), Reaction::Hang, refusal(), Reaction::Hang]).await;
    let settings = MediaMtxSettings {
        timeout: Duration::from_secs(3),
        ..settings(server.address)
    };
    let mediamtx = MediaMtx::new(settings).unwrap();
    let clock = Clock::start();

    for _ in 0..4 {
        let problem = mediamtx.sample(&clock).await.unwrap_err();
        assert!(
            matches!(&problem, ServerProblem::UnexpectedResponse(why) if why.contains("401")),
            "{problem}"
        );
    }

    mediamtx.sample(&clock).await.unwrap();
    server.next(Reaction::Hang);
    let problem = mediamtx.sample(&clock).await.unwrap_err();
    assert!(
        matches!(&problem, ServerProblem::Unreachable(_)),
        "a timeout after a good response means unreachable: {problem}"
    );
}

#[tokio::test]
async fn publisher_is_disconnected_by_closing_its_path() {
    let ok = || json(r#"{"status":"ok"}"#);
    let failed =
        |body: &str| Reaction::Answer("400 Bad Request", "application/json", body.to_owned());
    let configured = || json(r#"{"name":"cam1","rtspRangeStart":"now"}"#);
    let cam1 = StreamName::new("cam1").unwrap();
    for (reactions, asked) in [
        (
            vec![not_found(), ok(), failed("busy"), ok()],
            "get add delete delete",
        ),
        (vec![configured(), ok(), ok()], "get patch patch"),
        // If the path cannot be changed, the session is kicked.
        (vec![configured(), not_found(), ok()], "get patch kick"),
    ] {
        let server = MockServer::start(reactions).await;
        let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
        mediamtx
            .disconnect_publisher(&cam1, Protocol::Rtsp, "s1")
            .await
            .unwrap();

        let verbs = server
            .paths_asked()
            .into_iter()
            .map(|path| path.rsplit('/').nth(1).unwrap().to_owned());
        assert_eq!(verbs.collect::<Vec<_>>().join(" "), asked);
    }
}

#[tokio::test]
async fn unexpected_responses_are_described() {
    let html = Reaction::Answer(
        "200 OK",
        "text/html; charset=utf-8",
        "<html>hello</html>".to_owned(),
    );
    for (reaction, expected) in [
        (not_found(), "404 for /v3/paths/list"),
        (html, "a web page"),
        (
            Reaction::Answer("200 OK", "text/plain", "<html>".to_owned()),
            "invalid JSON",
        ),
        (
            Reaction::Answer(
                "500 Internal Server Error",
                "text/plain",
                "on\nfire".to_owned(),
            ),
            "on fire",
        ),
        (
            json(r#"{"itemCount":1,"pageCount":1,"items":[{"name":"ca"#),
            "truncated JSON",
        ),
        (json(""), "truncated JSON"),
        (
            json(r#"{"itemCount":1,"pageCount":1,"items":[{"name":7}]}"#),
            "unexpected format",
        ),
        (
            json(r#"{"itemCount":9999999,"pageCount":1000,"items":[]}"#),
            "9999999 paths",
        ),
    ] {
        let problem = problem_of(reaction).await;
        assert!(
            matches!(&problem, ServerProblem::UnexpectedResponse(why) if why.contains(expected)),
            "{problem}"
        );
    }
}

#[tokio::test]
async fn endless_response_is_rejected_at_the_size_limit() {
    let why = text(problem_of(Reaction::Endless).await);
    assert!(why.contains("exceeds 16 MiB"), "{why}");
}

fn page(items: std::ops::Range<usize>, item_count: usize) -> Reaction {
    let path =
        |n| format!(r#"{{"name":"cam{n}","available":true,"inboundBytes":1,"outboundBytes":1}}"#);
    let items = items.map(path).collect::<Vec<_>>().join(",");
    json(&format!(
        r#"{{"itemCount":{item_count},"pageCount":2,"items":[{items}]}}"#
    ))
}

#[tokio::test]
async fn server_with_many_paths_gets_time_to_report_its_configuration() {
    let timeout = Duration::from_secs(3);
    let slow = Reaction::SlowConfiguration(timeout + Duration::from_secs(1));
    let server = MockServer::start([page(0..500, 1000), page(500..1000, 1000), slow.clone()]).await;
    let mediamtx = MediaMtx::new(MediaMtxSettings {
        timeout,
        ..settings(server.address)
    })
    .unwrap();
    let clock = Clock::start();

    assert_eq!(mediamtx.sample(&clock).await.unwrap().paths.len(), 1000);
    server.next(slow);
    assert!(mediamtx.configured().await.unwrap().is_empty());

    // A server that hangs is still noticed after the short timeout.
    server.next(Reaction::Hang);
    let problem = mediamtx.sample(&clock).await.unwrap_err();
    assert!(problem.to_string().ends_with("within 3s"), "{problem}");
}

#[tokio::test]
async fn all_pages_of_a_list_are_read() {
    let server = MockServer::start([page(0..3, 5), page(3..5, 5)]).await;
    let sample = MediaMtx::new(settings(server.address))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert_eq!(
        sample
            .paths
            .iter()
            .map(|p| p.name.as_str())
            .collect::<Vec<_>>(),
        ["cam0", "cam1", "cam2", "cam3", "cam4"]
    );
}

#[tokio::test]
async fn list_that_changes_between_pages_is_reread() {
    // An item is removed between pages, so the next item would be skipped.
    let server =
        MockServer::start([page(0..3, 5), page(4..5, 4), page(0..2, 4), page(2..4, 4)]).await;
    let sample = MediaMtx::new(settings(server.address))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert_eq!(sample.paths.len(), 4);

    // An item is inserted between pages, so one item would appear twice.
    let server =
        MockServer::start([page(0..3, 5), page(2..4, 5), page(0..3, 5), page(3..5, 5)]).await;
    let sample = MediaMtx::new(settings(server.address))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert_eq!(sample.paths.len(), 5);
}

#[tokio::test]
async fn failed_page_fails_the_whole_list() {
    let server = MockServer::start([
        page(0..3, 5),
        Reaction::Answer("500 Internal Server Error", "", String::new()),
    ])
    .await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    assert!(matches!(
        mediamtx.sample(&Clock::start()).await,
        Err(ServerProblem::UnexpectedResponse(_))
    ));

    let never_whole = [page(0..3, 5), page(3..4, 5)].into_iter().cycle().take(6);
    let server = MockServer::start(never_whole).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let why = text(mediamtx.sample(&Clock::start()).await.unwrap_err());
    assert!(why.contains("inconsistent"), "{why}");
}

#[tokio::test]
async fn samples_reuse_one_connection_and_skip_disabled_protocols() {
    let server = MockServer::start([]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let clock = Clock::start();
    mediamtx.sample(&clock).await.unwrap();

    let lists = std::iter::once("paths")
        .chain(PROTOCOLS.map(listing::list))
        .filter(|list| *list != "hlssessions")
        .map(|list| format!("/v3/{list}/list"));
    let once = [
        "/v3/config/global/get",
        "/v3/config/global/get",
        "/v3/info",
        "/v3/config/paths/list",
    ]
    .map(str::to_owned);
    assert_eq!(server.paths_asked(), lists.chain(once).collect::<Vec<_>>());

    for _ in 0..3 {
        mediamtx.sample(&clock).await.unwrap();
    }
    assert_eq!(
        server.paths_asked(),
        ["/v3/paths/list", "/v3/rtspsessions/list"].repeat(3)
    );
    assert_eq!(server.connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn missing_info_endpoint_means_an_old_version() {
    let server = MockServer::start([]).await;
    let sample = MediaMtx::new(settings(server.address))
        .unwrap()
        .sample(&Clock::start())
        .await
        .unwrap();
    assert_eq!(sample.own_file.version, "v1.15.1 or older");
}

#[tokio::test]
async fn local_time_is_detected_from_a_path_and_remembered() {
    let came = |time: &str| {
        let path = format!(
            r#"{{"name":"a","available":true,"availableTime":"{time}","inboundBytes":1,"outboundBytes":1}}"#
        );
        json(&format!(
            r#"{{"itemCount":1,"pageCount":1,"items":[{path}]}}"#
        ))
    };
    for (time, is_local) in [
        ("2026-07-01T12:00:00+01:00", true),
        ("2026-01-31T12:00:00Z", false),
    ] {
        let server = MockServer::start([came(time)]).await;
        let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
        let mut poller = mediamtx.poller.lock().await;
        for second in [0, 10] {
            let seen = mediamtx
                .poll(&mut poller, Mono(Duration::from_secs(second)))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                seen.own_file.has_local_time,
                is_local,
                "{time}, {} path(s)",
                seen.paths.len()
            );
        }
    }
}

/// MediaMTX reloads a changed file without restarting, so the agent must poll for configuration
/// changes.
#[tokio::test]
async fn configuration_is_polled_less_often_with_many_paths() {
    let configured = |names: std::ops::Range<usize>| {
        let path = |n| format!(r#"{{"name":"cam{n}","source":"publisher"}}"#);
        let count = names.len();
        let items = names.map(path).collect::<Vec<_>>().join(",");
        json(&format!(
            r#"{{"itemCount":{count},"pageCount":1,"items":[{items}]}}"#
        ))
    };
    let server = MockServer::start([]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let mut poller = mediamtx.poller.lock().await;
    let mut takes_publishers = async |second: u64| {
        let seen = mediamtx
            .poll(&mut poller, Mono(Duration::from_secs(second)))
            .await
            .unwrap()
            .unwrap();
        seen.own_file
            .accepts
            .as_ref()
            .is_some_and(|takes| takes.publishers)
    };

    assert!(!takes_publishers(0).await);
    let [paths, sessions] = [(); 2].map(|()| json(EMPTY));
    for reaction in [
        paths,
        sessions,
        not_found(),
        not_found(),
        configured(0..1_000),
    ] {
        server.next(reaction);
    }

    assert!(takes_publishers(5).await);
    assert!(
        takes_publishers(59).await,
        "the configuration should still be cached"
    );
    assert!(!takes_publishers(60).await);
}

#[tokio::test]
async fn all_lists_are_requested_again_after_a_restart() {
    let server = MockServer::start([]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let clock = Clock::start();
    mediamtx.sample(&clock).await.unwrap();
    server.next(json(EMPTY));
    server.next(Reaction::AnswerAndClose(EMPTY));
    mediamtx.sample(&clock).await.unwrap();
    server.requests();

    // Sample twice, because the close may be noticed before or during the next sample.
    mediamtx.sample(&clock).await.unwrap();
    mediamtx.sample(&clock).await.unwrap();
    assert!(
        server
            .paths_asked()
            .contains(&"/v3/webrtcsessions/list".to_owned())
    );
    assert_eq!(server.connections.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn count_check_does_not_hide_a_restart_from_the_next_sample() {
    let server = MockServer::start([]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let clock = Clock::start();
    mediamtx.sample(&clock).await.unwrap();
    server.next(json(EMPTY));
    server.next(Reaction::AnswerAndClose(EMPTY));
    mediamtx.sample(&clock).await.unwrap();
    mediamtx.session_count_changed(&clock).await;
    assert_eq!(server.connections.load(Ordering::Relaxed), 2);

    server.requests();
    mediamtx.sample(&clock).await.unwrap();
    assert!(
        server
            .paths_asked()
            .contains(&"/v3/webrtcsessions/list".to_owned()),
        "WebRTC may be enabled after the restart"
    );
}

#[tokio::test]
async fn hls_sessions_are_listed_only_if_some_exist_and_no_stream_starts() {
    let server = MockServer::start([]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    let list = |item: &str| {
        json(&format!(
            r#"{{"itemCount":1,"pageCount":1,"items":[{item}]}}"#
        ))
    };
    let has_listed = || {
        let asked = server.paths_asked();
        asked.contains(&"/v3/hlssessions/list".to_owned())
    };

    // The path, its availability, the type of its reader, the time of the poll, and whether the poll
    // may list the sessions.
    let start = Clock::start().mono();
    for (name, available, reader, seconds, is_listed) in [
        ("gate", true, "hlsSession", 0, true),
        ("yard", false, "hlsSession", 1, false),
        ("yard", false, "hlsSession", 2, true),
        ("roof", false, "hlsSession", 3, false),
        ("door", false, "hlsSession", 5, true),
        ("door", true, "hlsSession", 6, false),
        ("door", true, "hlsSession", 7, true),
        ("door", false, "hlsSession", 8, true),
        ("door", true, "rtspSession", 12, false),
        ("door", true, "rtspSession", 16, false),
        ("door", true, "hlsSession", 17, false),
        ("door", true, "hlsSession", 18, true),
    ] {
        server.next(list(&format!(
            r#"{{"name":"{name}","available":{available},"readers":[{{"type":"{reader}"}}],
                "inboundBytes":0,"outboundBytes":0}}"#
        )));
        if is_listed {
            server.next(list(r#"{"id":"a","path":"gate","outboundBytes":1}"#));
        }
        for _ in 1..PROTOCOLS.len() {
            server.next(json(EMPTY));
        }
        let at = start + Duration::from_secs(seconds);
        let sample = mediamtx.poller.lock().await.read_lists(at).await.unwrap();
        assert_eq!(has_listed(), is_listed, "after {seconds} s");
        let has_session = !(12..18).contains(&seconds);
        assert_eq!(
            !sample.sessions.is_empty(),
            has_session,
            "after {seconds} s"
        );
    }

    mediamtx.session_count_changed(&Clock::start()).await;
    assert!(!has_listed());
}

#[tokio::test]
async fn credentials_are_sent_with_every_request_and_never_logged() {
    let server = MockServer::start([]).await;
    let settings = MediaMtxSettings {
        credentials: Some(credentials()),
        ..settings(server.address)
    };
    assert!(!format!("{settings:?}").contains("secret"));

    let mediamtx = MediaMtx::new(settings).unwrap();
    assert!(!format!("{mediamtx:?}").contains(&credentials().basic()));
    mediamtx.sample(&Clock::start()).await.unwrap();
    let requests = server.requests();

    // One of the other requests confirms that the unlisted protocols are disabled. No path has
    // an HLS reader, so that list is not requested.
    assert_eq!(requests.len(), 4 + PROTOCOLS.len());
    // The expected value was generated with `printf fleet:secret | base64`, and then lowercased.
    assert!(requests.iter().all(|head| {
        head.to_lowercase()
            .contains("authorization: basic zmxlzxq6c2vjcmv0")
    }));
}

#[tokio::test]
async fn session_is_kicked_through_its_protocols_endpoint() {
    let server = MockServer::start([json(r#"{"status":"ok"}"#), not_found()]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    mediamtx
        .disconnect(Protocol::Rtsp, "99a5feed-e9db")
        .await
        .unwrap();
    mediamtx
        .disconnect(Protocol::WebRtc, "gone")
        .await
        .expect("a missing session is not an error");

    let requests = server.requests();
    assert!(
        requests[0].starts_with("POST /v3/rtspsessions/kick/99a5feed-e9db HTTP/1.1\n"),
        "{}",
        requests[0]
    );
    assert!(
        requests[1].starts_with("POST /v3/webrtcsessions/kick/gone HTTP/1.1\n"),
        "{}",
        requests[1]
    );

    server.next(Reaction::Answer(
        "500 Internal Server Error",
        "text/plain",
        "terminated".to_owned(),
    ));

    let why = text(mediamtx.disconnect(Protocol::Hls, "a").await.unwrap_err());
    assert!(why.contains("terminated"), "{why}");
    for id in ["", "../paths", "a?b", "a b"] {
        assert!(
            mediamtx.disconnect(Protocol::Rtsp, id).await.is_err(),
            "{id:?}"
        );
    }
    assert_eq!(server.requests().len(), 1);
}

#[test]
fn invalid_api_url_is_rejected_with_a_hint() {
    let refused = |url: &str| {
        MediaMtx::new(MediaMtxSettings {
            api: Url::parse(url).unwrap(),
            credentials: None,
            timeout: Duration::ZERO,
        })
        .expect_err(url)
        .to_string()
    };
    assert!(refused("https://127.0.0.1:9997").contains("only plain http"));
    assert!(refused("http://u:p@127.0.0.1:9997").contains("mediamtx.user"));
}

#[tokio::test]
async fn missing_session_list_is_an_error_unless_the_protocol_is_disabled() {
    let rtsp_list_is_gone = vec![json(EMPTY), not_found()];
    let others = PROTOCOLS.len() - 1;
    let configuration_is_gone = [vec![json(EMPTY); 2], vec![not_found(); others]].concat();
    for (reactions, list) in [
        (rtsp_list_is_gone, "/v3/rtspsessions/list"),
        (configuration_is_gone, "/v3/rtspssessions/"),
    ] {
        let server = MockServer::start(reactions).await;
        let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
        let clock = Clock::start();
        let error = mediamtx
            .sample(&clock)
            .await
            .expect_err("the sessions are unknown")
            .to_string();
        assert!(error.contains(list), "{error}");
        mediamtx.sample(&clock).await.expect("the list is back");
    }
}

#[tokio::test]
async fn clients_are_unknown_while_their_list_is_missing() {
    let server = MockServer::start([not_found()]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    assert!(
        mediamtx.clients().await.is_err(),
        "a revocation would report that no session is left"
    );
    assert!(
        mediamtx
            .clients()
            .await
            .is_ok_and(|clients| clients.is_empty())
    );
}

#[tokio::test]
async fn reload_ends_when_the_global_settings_change() {
    let server = MockServer::start([json("{}"), json("{}")]).await;
    let mediamtx = MediaMtx::new(settings(server.address)).unwrap();
    mediamtx.reload_with(|| Ok(())).await.unwrap();
    assert!(
        server.requests().len() <= 3,
        "the third response differs from the first"
    );
}
