//! Tests of the API from a client's point of view. They use real sockets, except where a paused
//! clock is needed.

use std::time::Duration;

use futures::StreamExt;
use mtxfleet_config_reader::section;
use mtxfleet_mediamtx::Credentials;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_sys::tls::install_crypto;
use mtxfleet_wire::{
    DrainId, EventId, EventKind, FleetEvent, LegId, NodeFacts, Role, SCHEMA, StitchCounters,
    StreamName, WorkerId, WorkerRecord,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::budget::Budget;
use super::cache::{CachedFile, ResponseCache};
use super::example::{decision, full_snapshot, node, settings_handle};
use super::feed::{Replay, Subscription};
use super::serve::Limits;
use super::*;
use crate::workers::WorkerRecords;

mod authentication;
mod backfill;
mod document;
mod events;
mod page;
mod recordings;
mod slow_clients;
mod through_tls;

const LIMIT: Duration = Duration::from_secs(60);

struct Api {
    server: HttpServer,
    snapshot: watch::Sender<Arc<Snapshot>>,
    requests: mpsc::Receiver<HttpRequest>,
    feed: EventFeed,
    client: reqwest::Client,
}

fn drain_view() -> DrainView {
    DrainView {
        drain: DrainId::new("drain-1").expect("id"),
        node: node(),
        started: UnixMillis(1),
        phase: Some(mtxfleet_wire::Phase::WorkerMigration),
        seconds_in_phase: 1.5,
        seconds_left: 28.5,
        waiting_for: vec!["worker anpr-1 to leave".to_owned()],
        phases: Vec::new(),
        legs: Vec::new(),
        cameras: Vec::new(),
        viewers: 2,
        outlook: None,
        record: None,
    }
}

fn event(number: usize) -> FleetEvent {
    FleetEvent {
        schema: SCHEMA,
        id: EventId::new(format!("e{number}")).expect("id"),
        at: UnixMillis(1),
        node: node(),
        what: EventKind::NodeSuspected,
    }
}

/// Returns a subscription to all events from a local client.
fn local_subscription(replay: Replay) -> Subscription {
    Subscription {
        from: [127, 0, 0, 1].into(),
        replay,
        workers: None,
    }
}

fn no_playback() -> PlaybackSettings {
    let credentials = Credentials {
        user: "fleet".to_owned(),
        password: "secret".to_owned(),
    };
    PlaybackSettings {
        server: None,
        disk: None,
        keeper: Default::default(),
        holders: Default::default(),
        archive: None,
        credentials,
        agent_login: AgentCredentials {
            token: "agent".to_owned(),
            legacy_token: watch::Sender::new(Some("worker".to_owned())),
            certificates: Vec::new(),
        },
        fetched: Arc::default(),
    }
}

fn keys() -> Keys {
    let one = |token: &str| vec![token.to_owned()];
    Keys {
        operators: one("secret"),
        workers: one("worker"),
        agents: one("agent"),
        ..Keys::default()
    }
}

fn tokens() -> HttpSettings {
    let (reloads, _) = mpsc::channel(1);
    let listen = ([127, 0, 0, 1], 0).into();
    let record = PathBuf::from("/nowhere");
    let settings = settings_handle();
    let identity = mtxfleet_tls::Identity::from_seed(&[1; 32]);
    HttpSettings {
        listen,
        identity,
        tls: None,
        keys: keys(),
        playback: no_playback(),
        workers: None,
        record,
        reloads,
        settings,
    }
}

/// Builds an authenticator from the given `[access]` configuration.
fn authenticator(access: &str) -> Arc<mtxfleet_auth::Authenticator> {
    install_crypto();
    let read =
        |root: section::Section<'_>| mtxfleet_auth::settings::access(&root.table("access"), false);
    let access = section::read(access, "agent.toml", read).expect("valid");
    Arc::new(mtxfleet_auth::Authenticator::new(access.as_ref(), Vec::new()).expect("created"))
}

/// Builds the router's state without starting a server.
fn app(
    snapshot: watch::Receiver<Arc<Snapshot>>,
    requests: mpsc::Sender<HttpRequest>,
) -> routes::App {
    let auth = Arc::new(auth::Auth::new(keys()));
    install_crypto();
    let workers = WorkerRecords::new(
        None,
        snapshot.clone(),
        Arc::clone(&auth),
        reqwest::Client::new(),
    );
    let budget = Budget::new(Limits::default().response_budget);
    routes::App {
        mounted: Default::default(),
        balancers: Default::default(),
        snapshot,
        requests,
        reloads: mpsc::channel(1).0,
        feed: EventFeed::default(),
        metrics: Arc::default(),
        workers,
        auth,
        recordings: Arc::new(mtxfleet_recordings::Recordings::new(no_playback())),
        record: Arc::new(CachedFile::new(PathBuf::from("/nowhere"), budget.clone())),
        live: Arc::new(super::page::live::Live::new(
            super::Days::default(),
            budget.clone(),
        )),
        answers: ResponseCache::new(budget.clone()),
        budget,
        settings: crate::example::settings_handle(),
    }
}

async fn api_with(settings: HttpSettings, limits: Limits) -> Api {
    install_crypto();
    let (snapshot, shown) =
        watch::channel(Arc::new(Snapshot::starting("test", &node(), UnixMillis(1))));
    let (commands, requests) = mpsc::channel(4);
    let feed = EventFeed::default();
    let metrics = Arc::new(Metrics::default());
    let server = HttpServer::start_with(settings, shown, commands, feed.clone(), metrics, limits)
        .await
        .expect("listens");
    Api {
        server,
        snapshot,
        requests,
        feed,
        client: reqwest::Client::new(),
    }
}

async fn api() -> Api {
    api_with(tokens(), Limits::default()).await
}

impl Api {
    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.server.address())
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let response = self
            .client
            .get(self.url(path))
            .send()
            .await
            .expect("a response");
        (
            response.status().as_u16(),
            response.text().await.expect("a body"),
        )
    }

    async fn send(
        &self,
        method: reqwest::Method,
        path: &str,
        token: Option<&str>,
        body: &str,
    ) -> (u16, Value) {
        let mut request = self
            .client
            .request(method, self.url(path))
            .body(body.to_owned());
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }

        let response = request.send().await.expect("a response");
        (
            response.status().as_u16(),
            response.json().await.expect("JSON"),
        )
    }
}

#[tokio::test]
async fn agents_share_worker_records_without_redis() {
    let first = api().await;
    let other = api().await;
    let counters = StitchCounters {
        frames: 7,
        ..StitchCounters::default()
    };
    let record = |stream: &str, updated| WorkerRecord {
        worker: WorkerId::new("w1").expect("id"),
        stream: StreamName::new(stream).expect("name"),
        counters,
        legs: 1,
        last_pause_ms: None,
        backlog_ms: None,
        updated: UnixMillis(updated),
    };

    let body = |records: &[WorkerRecord]| serde_json::json!({ "records": records }).to_string();
    let post_records = async |api: &Api, token, records: &[WorkerRecord]| {
        api.send(
            reqwest::Method::POST,
            "/v1/worker-records",
            token,
            &body(records),
        )
        .await
        .0
    };
    assert_eq!(post_records(&first, None, &[record("cam1", 1)]).await, 401);
    assert_eq!(
        post_records(
            &first,
            Some("worker"),
            &[record("cam1", 2), record("cam2", 2)]
        )
        .await,
        202
    );

    // The worker loses its agent and reports to another one.
    assert_eq!(
        post_records(&other, Some("worker"), &[record("cam1", 3)]).await,
        202
    );

    let read = async || -> mtxfleet_wire::WorkersView {
        let (status, body) = other.get("/v1/workers").await;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).expect("a view")
    };
    let mut snapshot = full_snapshot();
    let mut member = snapshot.node.clone();
    member.node = NodeId::new("d2").expect("id");
    member.facts.as_mut().expect("set").http = first.url("");
    snapshot.fleet.members = vec![snapshot.node.clone(), member.clone()];
    other.snapshot.send_replace(Arc::new(snapshot.clone()));

    let view = read().await;
    assert_eq!(
        (view.workers, view.whole),
        (vec![record("cam1", 3), record("cam2", 2)], true)
    );

    // An unresponsive agent may have more records, so the view becomes incomplete.
    member.facts.as_mut().expect("set").http = "http://127.0.0.1:1".to_owned();
    snapshot.fleet.members[1] = member;
    other.snapshot.send_replace(Arc::new(snapshot));

    let refreshed = async {
        loop {
            let view = read().await;
            if !view.whole {
                return view.workers;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let workers = tokio::time::timeout(LIMIT, refreshed)
        .await
        .expect("the cached result should expire");

    assert_eq!(workers, [record("cam1", 3)]);
}

#[tokio::test]
async fn workers_route_returns_503_when_redis_is_down_and_no_agent_has_records() {
    let registry = mtxfleet_registry::RegistrySettings {
        // Nothing listens on this port.
        url: "redis://127.0.0.1:1".to_owned(),
        ca_file: None,
        cluster: mtxfleet_wire::ClusterName::new("test").expect("name"),
        timeout: Duration::from_millis(300),
        event_log_length: 1,
        wait_replicas: 0,
        cameras: false,
    };
    let (registry, _events) = mtxfleet_registry::Registry::start(registry).expect("starts");
    let workers = Some(registry.worker_records());
    let (status, body) = api_with(
        HttpSettings {
            workers,
            ..tokens()
        },
        Limits::default(),
    )
    .await
    .get("/v1/workers")
    .await;

    assert!(
        status == 503 && body.contains("cannot read worker records from Redis"),
        "{status} {body}"
    );
}

/// Replies to one drain or undrain command.
async fn answer(
    requests: &mut mpsc::Receiver<HttpRequest>,
    with: Result<DrainView, DrainRefusal>,
) -> DrainCommand {
    match requests.recv().await.expect("a command") {
        HttpRequest::Drain { order, answer } => {
            answer.send(with).expect("the caller is waiting");
            order
        }
        HttpRequest::Undrain { answer } => {
            answer.send(with).expect("the caller is waiting");
            DrainCommand::default()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn reads_serve_the_latest_snapshot() {
    let api = api().await;
    assert_eq!(api.get("/livez").await, (200, "ok\n".to_owned()));
    let (status, body) = api.get("/readyz").await;
    assert_eq!(status, 503);
    assert!(body.contains("the agent is starting"), "{body}");

    let not_ready = api
        .client
        .get(api.url("/readyz"))
        .timeout(LIMIT)
        .send()
        .await
        .expect("a response");
    assert_eq!(not_ready.headers()["retry-after"], "5");
    assert_eq!(api.get("/v1/drain").await.0, 404);

    let mut snapshot = full_snapshot();
    snapshot.drain = Some(drain_view());
    api.snapshot.send_replace(Arc::new(snapshot.clone()));
    assert_eq!(api.get("/readyz").await.0, 200);

    let read =
        async |path: &str| serde_json::from_str::<Value>(&api.get(path).await.1).expect("JSON");
    assert_eq!(
        read("/v1/node").await,
        serde_json::to_value(&snapshot.node).expect("JSON")
    );
    assert_eq!(
        read("/v1/fleet").await,
        serde_json::to_value(&snapshot.fleet).expect("JSON")
    );
    assert_eq!(
        read("/v1/streams").await,
        serde_json::to_value(snapshot.stream_views()).expect("JSON")
    );
    assert_eq!(
        read("/v1/drain").await,
        serde_json::to_value(drain_view()).expect("JSON")
    );
}

#[tokio::test]
async fn livez_fails_when_the_event_loop_has_stopped() {
    let Api {
        server,
        client,
        requests,
        snapshot: _snapshot,
        ..
    } = api().await;
    drop(requests);

    let response = client
        .get(format!("http://{}/livez", server.address()))
        .send()
        .await
        .expect("a response");
    assert_eq!(response.status().as_u16(), 503);
}

#[tokio::test]
async fn commands_require_the_operator_token() {
    use reqwest::Method;
    let mut without = tokens();
    without.keys = Keys {
        operators: vec![String::new()],
        agents: keys().agents,
        ..Keys::default()
    };

    let open = api_with(without, Limits::default()).await;
    for (method, path) in [
        (Method::POST, "/v1/drain"),
        (Method::DELETE, "/v1/drain"),
        (Method::POST, "/v1/worker-reports"),
    ] {
        for token in [None, Some(""), Some("x")] {
            let (status, body) = open.send(method.clone(), path, token, "{}").await;
            assert_eq!(status, 403);
            let text = body["error"].as_str().expect("text");
            assert!(
                text.contains("Set `worker_token`")
                    || text.contains("Set `token` or `token_file` in the [http]"),
                "{text}"
            );
        }
    }

    let mut api = api().await;
    for token in [
        None,
        Some(""),
        Some("secre"),
        Some("secret2"),
        Some("worker"),
        Some("agent"),
    ] {
        for method in [Method::POST, Method::DELETE] {
            assert_eq!(
                api.send(method, "/v1/drain", token, "").await.0,
                401,
                "{token:?}"
            );
        }
    }

    assert_eq!(
        api.send(Method::POST, "/v1/worker-reports", Some("wrong"), "{}")
            .await
            .0,
        401
    );
    assert!(
        api.requests.try_recv().is_err(),
        "an unauthorized command reached the event loop"
    );
}

#[tokio::test]
async fn pause_and_protect_require_a_token_and_return_the_result() {
    use mtxfleet_wire::Control;
    use reqwest::Method;
    let mut api = api().await;
    let order = r#"{"role":"distribution","why":"load test"}"#;
    for (method, path) in [
        (Method::POST, "/v1/pause"),
        (Method::POST, "/v1/resume"),
        (Method::DELETE, "/v1/protect"),
    ] {
        assert_eq!(
            api.send(method.clone(), path, None, order).await.0,
            401,
            "{path}"
        );
        assert_eq!(
            api.send(method, path, Some("worker"), order).await.0,
            401,
            "{path}"
        );
    }

    let (status, body) = api
        .send(
            Method::POST,
            "/v1/pause",
            Some("secret"),
            r#"{"role":"relay"}"#,
        )
        .await;
    assert!(
        status == 400
            && body["error"]
                .as_str()
                .is_some_and(|text| text.contains("relay")),
        "{body}"
    );

    let taken = async |requests: &mut mpsc::Receiver<HttpRequest>| match requests
        .recv()
        .await
        .expect("a command")
    {
        HttpRequest::Control {
            order,
            paused,
            answer,
        } => {
            let why = order.why.clone();
            let role = order.role;
            let at = UnixMillis(9);
            let control = Control {
                role,
                paused,
                version: 3,
                by: node(),
                why,
                at,
                renewal: None,
            };

            answer.send(control).expect("the caller is waiting");
        }
        HttpRequest::Protect { protected, answer } => {
            assert!(protected);
            answer
                .send(Snapshot::starting("test", &node(), UnixMillis(1)).node)
                .expect("the caller is waiting");
        }
        other => panic!("{other:?}"),
    };

    let url = api.url("/v1/pause");
    let pause = api
        .client
        .post(url)
        .bearer_auth("secret")
        .body(order)
        .send();
    let (response, ()) = tokio::join!(pause, taken(&mut api.requests));
    let control: Control = response
        .expect("a response")
        .json()
        .await
        .expect("a control");

    assert_eq!(
        (control.paused, control.version, control.why.as_str()),
        (true, 3, "load test")
    );

    let url = api.url("/v1/protect");
    let protect = api.client.post(url).bearer_auth("secret").send();
    let (response, ()) = tokio::join!(protect, taken(&mut api.requests));
    assert_eq!(response.expect("a response").status().as_u16(), 200);
}

#[tokio::test]
async fn renewal_with_an_image_requires_machines_that_report_theirs() {
    let api = api().await;
    let order = r#"{"role":"distribution","image":"ami-2"}"#;
    for (instance, why) in [
        (None, "launched by a cloud driver"),
        (Some("i-1"), "omit the image"),
    ] {
        let mut snapshot = full_snapshot();
        let mut machine = snapshot.node.clone();
        let instance = instance.map(|id| mtxfleet_wire::InstanceId::new(id).expect("valid"));
        machine
            .facts
            .as_mut()
            .expect("the fixture has facts")
            .instance = instance;
        snapshot.fleet.members = vec![machine];
        api.snapshot.send_replace(Arc::new(snapshot));

        let (status, body) = api
            .send(reqwest::Method::POST, "/v1/renew", Some("secret"), order)
            .await;
        assert!(
            status == 409
                && body["error"]
                    .as_str()
                    .is_some_and(|text| text.contains(why)),
            "{body}"
        );
    }
}

#[tokio::test]
async fn renewal_that_would_lose_recordings_asks_for_force() {
    let api = api().await;
    let mut snapshot = full_snapshot();
    let mut machine = snapshot.node.clone();
    machine.facts.as_mut().expect("set").instance = mtxfleet_wire::InstanceId::new("i-1").ok();

    let recording = mtxfleet_wire::RecordingReport {
        kept: Some(Default::default()),
        ..Default::default()
    };
    machine.load.as_mut().expect("set").recording = Some(recording.into());
    snapshot.fleet.members = vec![machine];
    api.snapshot.send_replace(Arc::new(snapshot));

    let (status, body) = api
        .send(
            reqwest::Method::POST,
            "/v1/renew",
            Some("secret"),
            r#"{"role":"distribution"}"#,
        )
        .await;
    assert!(
        status == 409
            && body["error"]
                .as_str()
                .is_some_and(|text| text.contains("--force")),
        "{body}"
    );
}

#[tokio::test]
async fn decisions_are_filtered_by_role_and_count() {
    let api = api().await;
    let mut snapshot = Snapshot::starting("test", &node(), UnixMillis(1));
    snapshot.decisions = (1..=4).map(|n| decision(Role::Distribution, n)).collect();
    snapshot.decisions.push(decision(Role::Ingestion, 5));
    api.snapshot.send_replace(Arc::new(snapshot));

    let numbers = async |path: &str| -> Vec<u64> {
        let (status, text) = api.get(path).await;
        assert_eq!(status, 200, "{text}");
        let views: Vec<mtxfleet_wire::DecisionView> =
            serde_json::from_str(&text).expect("decisions");
        views.iter().map(|view| view.number).collect()
    };
    assert_eq!(numbers("/v1/decisions").await, [1, 2, 3, 4, 5]);
    assert_eq!(
        numbers("/v1/decisions?role=distribution&last=2").await,
        [3, 4]
    );
    assert_eq!(numbers("/v1/decisions?role=ingestion&last=2").await, [5]);
    assert_eq!(numbers("/v1/decisions?last=0").await, [] as [u64; 0]);

    for wrong in ["role=relay", "last=-1", "rule=load"] {
        let (status, text) = api.get(&format!("/v1/decisions?{wrong}")).await;
        assert!(
            status == 400 && text.contains("role"),
            "{wrong}: {status} {text}"
        );
    }
}

#[tokio::test]
async fn drain_command_is_accepted_previewed_or_refused() {
    use reqwest::Method;
    let Api {
        server: _server,
        client,
        mut requests,
        snapshot: _snapshot,
        ..
    } = api().await;
    let url = format!("http://{}/v1/drain", _server.address());
    let post = |body: &'static str| {
        client
            .request(Method::POST, &url)
            .bearer_auth("secret")
            .body(body)
            .send()
    };

    let (response, order) = tokio::join!(
        post(r#"{"force":true,"keep":true,"reason":"upgrade"}"#),
        answer(&mut requests, Ok(drain_view()))
    );
    let ordered = DrainCommand {
        force: true,
        keep: true,
        reason: "upgrade".to_owned(),
        ..DrainCommand::default()
    };
    assert_eq!(order, ordered);

    let response = response.expect("a response");
    assert_eq!(response.status().as_u16(), 202);
    assert_eq!(
        response.json::<DrainView>().await.expect("a view"),
        drain_view()
    );

    let refusal = DrainRefusal::BelowMinimum {
        role: Role::Distribution,
        serving: 1,
        minimum: 2,
    };
    let (response, order) = tokio::join!(post(""), answer(&mut requests, Err(refusal.clone())));
    assert_eq!(order, DrainCommand::default());

    let response = response.expect("a response");
    assert_eq!(response.status().as_u16(), 409);
    let body: Value = response.json().await.expect("JSON");
    assert_eq!(body["error"], refusal.to_string());
    assert_eq!(body["refused"], "below_minimum");
    assert_eq!(
        serde_json::from_value::<DrainRefusal>(body).expect("a refusal"),
        refusal
    );

    let (response, order) = tokio::join!(
        post(r#"{"dry_run":true}"#),
        answer(&mut requests, Ok(drain_view()))
    );
    assert!(order.dry_run);
    assert_eq!(
        response.expect("an answer").status().as_u16(),
        200,
        "a dry run should not start a drain"
    );

    let undrain = client
        .request(Method::DELETE, &url)
        .bearer_auth("secret")
        .send();
    let (response, _) = tokio::join!(
        undrain,
        answer(&mut requests, Err(DrainRefusal::NotDraining))
    );
    assert_eq!(response.expect("a response").status().as_u16(), 409);
}

#[tokio::test]
async fn reports_accept_any_valid_token_and_are_counted() {
    use reqwest::Method;
    let mut api = api().await;
    let report = WorkerReport::Acknowledged {
        drain: DrainId::new("d").expect("id"),
        worker: WorkerId::new("w").expect("id"),
        leg: LegId::new("l").expect("id"),
        counters: Some(mtxfleet_wire::StitchCounters {
            frames: 90,
            ..Default::default()
        }),
    };

    // Some clients write integers as floats.
    let body = serde_json::to_string(&report)
        .expect("JSON")
        .replace("90", "90.0");
    for token in ["worker", "secret", "agent"] {
        assert_eq!(
            api.send(Method::POST, "/v1/worker-reports", Some(token), &body)
                .await
                .0,
            202
        );
        let Some(HttpRequest::WorkerReport(came)) = api.requests.recv().await else {
            panic!("no report")
        };
        assert_eq!(came, report);
    }

    assert_eq!(
        api.send(Method::POST, "/v1/drain", Some("worker"), "")
            .await
            .0,
        401
    );

    let (_, metrics_text) = api.get("/metrics").await;
    for (answer, by, door) in [
        ("allowed", "worker", "reports"),
        ("allowed", "operator", "reports"),
        ("refused", "worker", "orders"),
    ] {
        for (name, label) in [
            ("mtxfleet_http_auth_requests_total", "scope"),
            ("mtxfleet_http_logins_total", "door"),
        ] {
            let line = format!("{name}{{{label}=\"{door}\",as=\"{by}\",answer=\"{answer}\"}} 1");
            assert!(
                metrics_text.contains(&line),
                "{line} is not in:\n{metrics_text}"
            );
        }
    }
}

#[tokio::test]
async fn bad_requests_get_a_descriptive_error() {
    use reqwest::Method;
    let mut api = api().await;
    let long = "x".repeat(65 * 1024);
    let cases = [
        (
            Method::POST,
            "/v1/drain",
            r#"{"forec":true}"#,
            400,
            "unknown field `forec`",
        ),
        (
            Method::POST,
            "/v1/drain",
            r#"{"force":"yes"}"#,
            400,
            "expected a boolean",
        ),
        (Method::POST, "/v1/drain", "{", 400, "EOF"),
        (Method::POST, "/v1/drain", long.as_str(), 413, "64 KiB"),
        (Method::POST, "/v1/worker-reports", "[]", 400, "expected"),
        (Method::PUT, "/v1/drain", "", 405, "does not support PUT"),
        (
            Method::DELETE,
            "/v1/node",
            "",
            405,
            "does not support DELETE",
        ),
        (Method::GET, "/v2/node", "", 404, "/v1/node"),
        (Method::GET, "/v1/events?replay=many", "", 400, "replay"),
    ];

    for (method, path, body, wanted, says) in cases {
        let (status, answer) = api.send(method.clone(), path, Some("secret"), body).await;
        assert_eq!(status, wanted, "{method} {path}");
        assert!(
            answer["error"]
                .as_str()
                .is_some_and(|text| text.contains(says)),
            "{method} {path}: {answer}"
        );
    }

    assert!(
        api.requests.try_recv().is_err(),
        "an invalid command reached the event loop"
    );
}

#[tokio::test(start_paused = true)]
async fn unanswered_command_times_out() {
    use hyper::service::Service;
    let (_snapshot, shown) = watch::channel(Arc::new(full_snapshot()));
    let (commands, requests) = mpsc::channel(1);
    let service =
        hyper_util::service::TowerToHyperService::new(routes::router(app(shown, commands)));
    let request = || {
        let request =
            axum::http::Request::post("/v1/drain").header("authorization", "bearer secret");
        request.body(axum::body::Body::empty()).expect("a request")
    };
    let began = tokio::time::Instant::now();
    let response = service.call(request()).await.expect("a response");

    assert_eq!(response.status().as_u16(), 503);
    assert!(began.elapsed() >= Duration::from_secs(5) && began.elapsed() < Duration::from_secs(6));
    // The first command still fills the one-slot queue, so the second is rejected immediately.
    let began = tokio::time::Instant::now();
    assert_eq!(
        service
            .call(request())
            .await
            .expect("a response")
            .status()
            .as_u16(),
        503
    );

    assert!(began.elapsed() < Duration::from_secs(1));
    drop(requests);
}

/// Reads the next `count` events of a server-sent event stream and returns their IDs.
async fn ids(response: reqwest::Response, count: usize) -> Vec<String> {
    let mut text = String::new();
    let mut chunks = response.bytes_stream();
    let read = async {
        while text.matches("\ndata: ").count() < count || !text.ends_with("\n\n") {
            text += std::str::from_utf8(
                &chunks
                    .next()
                    .await
                    .expect("the stream continues")
                    .expect("bytes"),
            )
            .expect("UTF-8");
        }
    };

    tokio::time::timeout(LIMIT, read)
        .await
        .expect("timed out waiting for events");
    text.lines()
        .filter_map(|line| line.strip_prefix("id: "))
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn events_are_streamed_and_missed_ones_replayed() {
    let api = api().await;
    for number in 0..300 {
        api.feed.publish(&event(number));
    }

    let open = |query: &str, last: Option<&'static str>| {
        let request = api.client.get(api.url(&format!("/v1/events{query}")));
        last.into_iter()
            .fold(request, |request, id| request.header("last-event-id", id))
            .send()
    };
    let response = open("?replay=2", None).await.expect("a response");
    assert_eq!(response.headers()["content-type"], "text/event-stream");

    api.feed.publish(&event(300));
    assert_eq!(ids(response, 3).await, ["e298", "e299", "e300"]);
    let response = open("", Some("e297")).await.expect("a response");
    assert_eq!(ids(response, 3).await, ["e298", "e299", "e300"]);

    // If the last seen event is no longer retained or is not given, all retained events are
    // replayed.
    for last in [Some("e1"), None] {
        let all = ids(open("", last).await.expect("a response"), 256).await;
        assert_eq!(
            (all.len(), all[0].as_str(), all[255].as_str()),
            (256, "e45", "e300")
        );
    }
}

#[tokio::test]
async fn event_frame_has_its_name_and_json_payload() {
    let feed = EventFeed::default();
    let mut stream = Box::pin(
        feed.subscribe(local_subscription(Replay::Last(0)))
            .expect("a client slot"),
    );
    feed.publish(&event(7));

    let _opening = stream.next().await;
    let frame = stream
        .next()
        .await
        .expect("the stream continues")
        .expect("no error");
    let text = std::str::from_utf8(&frame).expect("UTF-8");
    let data = text
        .strip_prefix("id: e7\nevent: node.suspected\ndata: ")
        .expect(text)
        .trim_end();
    assert_eq!(
        serde_json::from_str::<FleetEvent>(data).expect("an event"),
        event(7)
    );
}

#[tokio::test(start_paused = true)]
async fn idle_event_stream_gets_keep_alives() {
    let feed = EventFeed::default();
    let mut stream = Box::pin(
        feed.subscribe(local_subscription(Replay::Last(0)))
            .expect("a client slot"),
    );
    let _opening = stream.next().await;
    let began = tokio::time::Instant::now();
    for _ in 0..3 {
        assert_eq!(
            stream
                .next()
                .await
                .expect("the stream continues")
                .expect("no error"),
            ": keep-alive\n\n"
        );
    }

    assert_eq!(began.elapsed().as_secs(), 30);
}

#[tokio::test]
async fn lagging_client_is_dropped_and_excess_clients_are_rejected() {
    let feed = EventFeed::default();
    let mut slow = Box::pin(
        feed.subscribe(local_subscription(Replay::Last(0)))
            .expect("a client slot"),
    );
    for number in 0..300 {
        feed.publish(&event(number));
    }

    let _opening = slow.next().await;
    assert!(
        slow.next().await.is_none(),
        "a client that lags by 300 events should be disconnected"
    );
    assert_eq!(feed.dropped(), 1);

    drop(slow);
    let clients: Vec<_> =
        std::iter::from_fn(|| feed.subscribe(local_subscription(Replay::Last(0))))
            .take(2_000)
            .collect();
    assert_eq!(clients.len(), 1_024);

    drop(clients);
    assert!(
        feed.subscribe(local_subscription(Replay::Last(0)))
            .is_some(),
        "slots of disconnected clients should be reused"
    );
}

/// Reads until the server closes the connection.
async fn until_closed(stream: &mut TcpStream) -> String {
    let mut text = Vec::new();
    let read = tokio::time::timeout(LIMIT, stream.read_to_end(&mut text)).await;
    // A connection reset also counts as closed.
    let _ = read.expect("the server should close the connection");
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test]
async fn connections_are_limited_in_number_and_idle_time() {
    let limits = Limits {
        connections: 2,
        header_timeout: Duration::from_secs(2),
        ..Limits::default()
    };
    let api = api_with(tokens(), limits).await;
    let connect = || TcpStream::connect(api.server.address());
    let mut idle = connect().await.expect("connects");
    let mut slow = connect().await.expect("connects");
    slow.write_all(b"GET /livez HTTP/1.1\r\nHost: x\r\nX-Slow: ")
        .await
        .expect("sent");

    let mut third = connect().await.expect("connects");
    let refused = until_closed(&mut third).await;
    assert!(refused.starts_with("HTTP/1.1 503 "), "{refused}");

    let (head, body) = refused.split_once("\r\n\r\n").expect("a head and a body");
    assert!(
        head.contains(&format!("content-length: {}", body.len())),
        "{refused}"
    );

    serde_json::from_str::<Value>(body).expect("JSON");

    // Neither client ever completes a request, so both are disconnected.
    until_closed(&mut idle).await;
    until_closed(&mut slow).await;
    assert_eq!(api.get("/livez").await.0, 200);

    let (_, metrics_text) = api.get("/metrics").await;
    assert!(
        metrics_text.contains("\nmtxfleet_http_connections_refused_total 1\n"),
        "{metrics_text}"
    );
}

#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    let limits = Limits {
        connections: 1,
        stall: Duration::from_millis(300),
        ..Limits::default()
    };
    let api = api_with(tokens(), limits).await;
    let mut snapshot = full_snapshot();
    let stream = snapshot.streams[0].1[0].clone();
    snapshot.streams = vec![(node(), vec![stream; 200_000].into())];
    api.snapshot.send_replace(Arc::new(snapshot));

    let mut slow = TcpStream::connect(api.server.address())
        .await
        .expect("connects");
    slow.write_all(b"GET /v1/streams HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .expect("sent");

    // The only slot becomes free again, although the client keeps its socket open.
    let free = async {
        while api
            .client
            .get(api.url("/livez"))
            .send()
            .await
            .map_or(true, |r| r.status().as_u16() != 200)
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    tokio::time::timeout(6 * LIMIT, free)
        .await
        .expect("the slow client should lose its slot");
    drop(slow);
}

#[tokio::test]
async fn invalid_http_closes_only_that_connection() {
    let api = api().await;
    for garbage in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc"[..],
        b"DESCRIBE rtsp://x RTSP/1.0\r\n\r\n",
        &[b'A'; 100_000],
    ] {
        let mut stream = TcpStream::connect(api.server.address())
            .await
            .expect("connects");
        let _ = stream.write_all(garbage).await;
        until_closed(&mut stream).await;
    }

    assert_eq!(api.get("/livez").await.0, 200);
}

#[tokio::test]
async fn metrics_use_base_units_and_omit_unknown_values() {
    let api = api().await;
    let (_, starting) = api.get("/metrics").await;
    assert!(
        !starting.contains("mtxfleet_cpu_ratio"),
        "an unknown metric should be omitted: {starting}"
    );

    api.snapshot.send_replace(Arc::new(full_snapshot()));
    let (status, text) = api.get("/metrics").await;
    assert_eq!(status, 200);

    for line in [
        "# TYPE mtxfleet_outbound_bytes_per_second gauge",
        "mtxfleet_outbound_bytes_per_second 10000",
        "mtxfleet_cpu_ratio 0.5",
        "mtxfleet_node_state{state=\"active\"} 0",
        "mtxfleet_node_state{state=\"draining\"} 1",
        "mtxfleet_members{liveness=\"alive\",role=\"distribution\"} 1",
        "mtxfleet_node_info{cluster=\"test\",node=\"d1\",role=\"distribution\",zone=\"a\\\"b\"} 1",
        "mtxfleet_start_time_seconds 1.5",
    ] {
        let sorted = |line: &str| {
            let mut characters: Vec<char> = line.chars().collect();
            characters.sort_unstable();
            characters
        };

        // Labels may come in any order.
        assert!(
            text.lines()
                .any(|have| have == line || sorted(have) == sorted(line)),
            "{line} is not in {text}"
        );
    }
}

#[test]
fn amplification_counts_each_pull_but_not_the_owner() {
    let mut snapshot = full_snapshot();
    let streams = Arc::clone(&snapshot.streams[0].1);
    let puller = snapshot.node.clone();
    let owner = MemberView {
        facts: Some(NodeFacts::minimal(Role::Ingestion)),
        ..puller.clone()
    };
    for (name, member) in [("d2", puller), ("i1", owner)] {
        let node = NodeId::new(name).expect("id");
        snapshot.fleet.members.push(MemberView {
            node: node.clone(),
            ..member
        });
        snapshot.streams.push((node, Arc::clone(&streams)));
    }

    let text = Metrics::default().render(&snapshot);
    assert!(
        text.lines()
            .any(|line| line == "mtxfleet_pull_amplification 2"),
        "{text}"
    );
}

#[tokio::test]
async fn unreadable_availability_history_is_not_reported_as_missing() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let record = temp_dir.path().join("availability.json.zst");
    let settings = HttpSettings {
        record: record.clone(),
        ..tokens()
    };
    let api = api_with(settings, Limits::default()).await;
    assert_eq!(api.get("/v1/availability/record").await.0, 404);

    std::fs::write(&record, "damaged").expect("written");
    let (status, body) = api.get("/v1/availability/record").await;
    assert_eq!(status, 503, "{body}");
}
