//! The route table of the HTTP API, with the documentation of each route and the simpler handlers.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::middleware;
use axum::response::Response;
use axum::{Json, Router};
use mtxfleet_recordings::{ListQuery, PlaybackQuery, Recordings};
use mtxfleet_state_dir::availability_file;
use mtxfleet_wire::{
    Control, ControlCommand, DecisionView, DrainCommand, DrainRefusal, DrainView, ExpireCommand,
    ForgetCommand, Forgotten, MemberView, PendingDeletion, RecordingsView, ReloadView, Renewal,
    RenewalCommand, ReportedRecords, Role, WorkerReport, WorkersView,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::api::{RequiredAuth, Routes};
use super::auth::Auth;
use super::budget::json;
use super::cache::{CachedFile, ResponseCache};
use super::error::{ApiError, NotReady, render_errors};
use super::page::live::{Live, UpdateQuery};
use super::recordings;
use super::{
    EventFeed, HttpRequest, Metrics, ReloadRequest, Snapshot, commands, events, fleet_settings,
    openapi, page,
};
use crate::fleet_settings::SettingsHandle;
use crate::workers::WorkerRecords;

pub(super) struct App {
    pub snapshot: watch::Receiver<Arc<Snapshot>>,
    pub requests: mpsc::Sender<HttpRequest>,
    pub reloads: mpsc::Sender<ReloadRequest>,
    pub feed: EventFeed,
    pub metrics: Arc<Metrics>,
    pub auth: Arc<Auth>,
    pub recordings: Arc<Recordings>,
    pub budget: super::budget::Budget,
    pub workers: WorkerRecords,
    pub balancers: super::balancers::Balancers,
    pub record: Arc<CachedFile>,
    pub answers: ResponseCache,
    pub live: Arc<Live>,
    pub mounted: super::host::Mounted,
    pub settings: SettingsHandle,
}

impl App {
    pub(super) fn now(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.borrow())
    }
}

pub(super) type AppState = State<Arc<App>>;

pub(super) fn router(app: impl Into<Arc<App>>) -> Router {
    let app = app.into();
    let api = api()
        .router(&app.auth)
        .nest("/mtxfleet/cameras", super::camera_pages::router())
        .fallback(unknown)
        .method_not_allowed_fallback(wrong_method);
    api.layer(middleware::from_fn(render_errors))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&app),
            super::host::dispatch,
        ))
        .with_state(app)
}

/// Declares all routes.
pub(super) fn api() -> Routes {
    let mut api = Routes::default();
    api.get("/livez", livez)
        .summary("Checks that the agent is running.")
        .details(
            "Returns `ok` while the process and its event loop are running, regardless of \
             Redis, MediaMTX or other nodes. Restart the agent only if this check fails.",
        )
        .returns_media("text/plain");
    api.get("/readyz", readyz)
        .summary("Checks that the node accepts new sessions.")
        .returns::<Ready>()
        .error_fields::<NotReady>(StatusCode::SERVICE_UNAVAILABLE);
    api.get("/metrics", metrics)
        .summary("Returns metrics in the Prometheus text format.")
        .returns_media("text/plain");
    api.get_from_snapshot("/v1/health", |now| now.health.clone())
        .summary("Returns the health of the fleet, with a remedy for each problem.")
        .details(
            "The status is always 200, even if there are problems. `well` is false for the \
             first few seconds after the agent starts, until it has discovered the other nodes.",
        );
    api.get_from_snapshot("/v1/node", |now| now.node.clone())
        .summary("Returns this node.");
    api.get_from_snapshot("/v1/fleet", |now| now.fleet.clone())
        .summary("Lists all nodes.");
    api.get_from_snapshot("/v1/streams", Snapshot::stream_views)
        .summary("Lists all streams on all nodes.");
    api.get("/v1/workers", workers)
        .summary("Lists the status records of AI workers and balancers.")
        .details(
            "The records are gathered from all agents and Redis at most once per second, and \
             the 2,000 most recent are returned. Once this agent has seen a worker's record \
             change, `updated` is corrected to the agent's clock. Returns 503 if Redis cannot be \
             read and no agent knows of any worker.",
        )
        .returns::<WorkersView>();

    api.get_from_snapshot("/v1/availability", |now| Arc::clone(&now.availability))
        .summary("Returns the availability of clusters, nodes and streams.");
    api.get(availability_file::ADDRESS, record)
        .summary("Returns this agent's stored availability history, for newly started agents.")
        .details(
            "The history is at most one minute old, and its format may change between releases. \
             A starting agent fetches it from the three longest-running agents to learn the \
             hours at which each camera is usually online.",
        )
        .returns::<serde_json::Value>()
        .fails_with(&[StatusCode::NOT_FOUND]);
    api.get("/v1/events", events::events)
        .summary("Streams server-sent events. Each `data` field is a FleetEvent.")
        .details(
            "The response stays open. A new client first receives the last 256 events, so that it misses none when it \
             connects late or reconnects. Discard duplicates by `id`. An idle stream carries a comment every 10 s. A client \
             that lags by 256 events is disconnected. An event with more than 400 legs is split into several.\n\n\
             With `workers`, the stream contains only these events:\n\n\
             - `drain.notice` with those workers' legs, even if there are none, so that no worker moves to a draining node\n\
             - `drain.move`, if it has legs of those workers\n\
             - `drain.ended`, without legs and cameras\n\
             - `drain.cancelled`, `camera.handed_over` and `node.state`, in full\n\n\
             An agent that has had no contact with any other node for 10 s closes such a stream, because it cannot know \
             about drains. The client should then connect to another agent.",
        )
        .query::<events::EventsQuery>()
        .header("Last-Event-ID", "The ID of the last event received. The events after it are replayed first.")
        .returns_media("text/event-stream");

    api.get("/v1/drain", drain_view)
        .summary("Returns the current drain, or else the most recent one.")
        .returns::<DrainView>()
        .fails_with(&[StatusCode::NOT_FOUND]);
    api.post("/v1/drain", commands::drain)
        .summary("Starts or previews a drain of this node.")
        .details(
            "Returns 202 once the drain has been admitted. With `dry_run`, returns 200 with a \
             preview in `outlook`. A preview does not consult Redis, which may still reject the \
             drain because of a concurrent one.",
        )
        .needs(RequiredAuth::Operator)
        .optional_body::<DrainCommand>()
        .returns::<DrainView>()
        .returns_with_status::<DrainView>(StatusCode::ACCEPTED)
        .error_fields::<DrainRefusal>(StatusCode::CONFLICT);

    api.delete("/v1/drain", commands::undrain)
        .summary("Cancels the drain, or returns a drained node to service.")
        .needs(RequiredAuth::Operator)
        .returns::<DrainView>()
        .error_fields::<DrainRefusal>(StatusCode::CONFLICT);
    api.get_from_snapshot("/v1/orchestrators", |now| now.orchestrators.clone())
        .summary("Returns each role's orchestrator, plan and recent decisions.");
    api.get("/v1/decisions", decisions)
        .summary("Lists scaling decisions with their inputs and reasons, oldest first.")
        .details("The orchestrator keeps the last 200 decisions. Other agents know the last ten.")
        .query::<DecisionsQuery>()
        .returns::<Vec<DecisionView>>();
    api.post("/v1/pause", |app, order| {
        commands::control(app, order, true)
    })
    .summary("Pauses autoscaling for a role.")
    .details(
        "The orchestrator still records its decisions, but does not launch machines or \
             start or cancel drains. Drains in progress continue. Any agent accepts this \
             command. It spreads by gossip, and every agent stores it.",
    )
    .needs(RequiredAuth::Operator)
    .body::<ControlCommand>()
    .returns::<Control>();

    api.post("/v1/resume", |app, order| {
        commands::control(app, order, false)
    })
    .summary("Resumes autoscaling for a role.")
    .needs(RequiredAuth::Operator)
    .body::<ControlCommand>()
    .returns::<Control>();
    api.post("/v1/renew", commands::renew)
        .summary("Replaces all machines of a role, one at a time.")
        .details(
            "Only `begin` accepts `image`. With `image`, a machine is due for replacement while \
             its `facts.image` in `/v1/fleet` is in `old_images`, the other images in use when \
             the renewal started. Without `image`, it is due while its `load.joined_after` is \
             less than `since`. Returns 409 if no machine was launched by a cloud driver, or \
             none reports its image.",
        )
        .needs(RequiredAuth::Operator)
        .body::<RenewalCommand>()
        .returns::<Option<Renewal>>()
        .fails_with(&[StatusCode::CONFLICT]);

    api.post("/v1/protect", |app| commands::protect(app, true))
        .summary("Protects this node from being drained by autoscaling.")
        .details(
            "The orchestrator does not replace a protected node either. If a plan has already \
             drained the node, its instance is not terminated. An operator can still drain it.",
        )
        .needs(RequiredAuth::Operator)
        .returns::<MemberView>();
    api.delete("/v1/protect", |app| commands::protect(app, false))
        .summary("Removes this node's protection from autoscaling.")
        .needs(RequiredAuth::Operator)
        .returns::<MemberView>();
    api.post("/v1/expire", recordings::expire)
        .summary("Ends the grace period of shortened retentions on this node.")
        .details(
            "The node then deletes the recordings that exceed their current retention. Returns \
             an estimate of those, or `null` if there are none. `mtxfleet expire` sends this to all \
             nodes.",
        )
        .needs(RequiredAuth::Operator)
        .body::<ExpireCommand>()
        .returns::<Option<PendingDeletion>>()
        .fails_with(&[StatusCode::BAD_GATEWAY]);
    api.post("/v1/forget", commands::forget)
        .summary(
            "Stops this agent from reporting a decommissioned camera or load balancer as missing.",
        )
        .details(
            "Each agent tracks missing cameras independently, so send this to all of them, as \
             `mtxfleet forget` does. An agent that is down learns it from the others when it \
             starts. Returns 409 while the camera is online.",
        )
        .needs(RequiredAuth::Operator)
        .body::<ForgetCommand>()
        .returns::<Forgotten>()
        .fails_with(&[StatusCode::CONFLICT]);

    api.post("/v1/reload", commands::reload)
        .summary(
            "Reloads this node's configuration and applies the keys that can change at runtime.",
        )
        .details("If the file is invalid, returns 409 with all of its errors and changes nothing.")
        .needs(RequiredAuth::Operator)
        .returns::<ReloadView>()
        .fails_with(&[StatusCode::CONFLICT]);
    api.post("/v1/worker-reports", commands::worker_report)
        .summary("Accepts a worker's report on the drain of any node.")
        .needs(RequiredAuth::Worker)
        .body::<WorkerReport>()
        .returns_with_status::<commands::Accepted>(StatusCode::ACCEPTED);
    api.get("/v1/worker-records", worker_records)
        .summary("Lists the status records that workers have sent to this agent.")
        .returns::<WorkersView>();
    api.post("/v1/worker-records", commands::worker_records)
        .summary("Accepts status records from balancers, and from workers that cannot reach Redis.")
        .details(
            "Workers send a record every 3 s. An agent keeps up to 5,000 records, each for one \
             minute.",
        )
        .needs(RequiredAuth::Worker)
        .body::<ReportedRecords>()
        .returns_with_status::<commands::Accepted>(StatusCode::ACCEPTED);

    api.get("/v1/recordings/{*stream}", recordings::list)
        .summary("Lists the recordings of a stream and the nodes that have them.")
        .details(
            "Every live ingestion node is queried, even if it is out of service, because former \
             owners keep their recordings. Without a time range, each node lists its newest \
             2,880 segments. Without `start`, the archive lists its last 30 days, with `archive` \
             as the `node`. If the archive's list is truncated, `unanswered` gives the `start` \
             for the next request.",
        )
        .needs(RequiredAuth::Reader)
        .query::<ListQuery>()
        .returns::<RecordingsView>();

    api.get("/v1/playback/{*stream}", recordings::playback)
        .summary("Returns a recording as fragmented MP4, or the frame index of a segment.")
        .details(
            "Playback starts at the last keyframe at or before `start` and covers what MediaMTX has written \
             so far, which lags by 200 ms. Without `node`, the recordings of all nodes and the archive are \
             joined, with every frame once. With `node`, playback ends where recording was restarted. Returns 404 if \
             nothing was recorded in that time, and 502 if a source that may have it cannot be asked.\n\nThe header `mtxfleet-gaps` lists the parts that were not recorded, as \
             comma-separated `START/END` times, and ends with `...` if there are more than 60. `mtxfleet-unanswered` \
             lists the nodes whose recordings could not be considered. `mtxfleet-start` is the time at which the \
             recording starts within the range. If a source fails or the codec changes within the range, the response \
             is aborted.\n\nEach \
             agent serves up to 128 playback requests at once and returns 503 beyond that. Request one \
             minute at a time so that other clients get their turn. The response ends if its source sends \
             no data for 10 s.",
        )
        .needs(RequiredAuth::Reader)
        .query::<PlaybackQuery>()
        .returns_media("video/mp4")
        .returns::<serde_json::Value>()
        .fails_with(&[StatusCode::NOT_FOUND, StatusCode::BAD_GATEWAY]);

    api.get(openapi::ADDRESS, document)
        .summary("Returns the OpenAPI document.")
        .returns::<serde_json::Value>();
    api.get("/page.json", page_updates)
        .summary("Returns updates for the status page, in a private format.")
        .query::<UpdateQuery>()
        .returns::<serde_json::Value>();
    fleet_settings::add_to(&mut api);
    super::access::add_to(&mut api);
    super::balancers::add_to(&mut api);
    page::add_to(&mut api);
    api
}

/// Serves the OpenAPI document. It is built once, because it never changes while the agent runs.
async fn document() -> Response {
    static TEXT: LazyLock<Bytes> = LazyLock::new(|| openapi::document().to_string().into());
    json(TEXT.clone())
}

/// The node accepts new sessions.
#[derive(Debug, Serialize, JsonSchema)]
struct Ready {
    /// Always true, because a node that is not ready sends an error response instead.
    ready: bool,
}

async fn page_updates(
    app: AppState,
    query: Result<Query<UpdateQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(params) = query.map_err(|_| {
        ApiError::bad(
            "invalid query: the parameters are `since`, from the previous response, and `all=1`",
        )
    })?;
    app.live.set_balancers(app.balancers.list());
    app.live
        .answer(app.snapshot.clone(), Some(&app.workers), &params)
        .await
        .map(json)
}

/// The liveness probe. It succeeds while the HTTP server and the event loop are running.
async fn livez(app: AppState) -> Result<&'static str, ApiError> {
    if app.requests.is_closed() {
        return Err(ApiError::unavailable(
            "the agent's event loop has stopped: restart the agent",
        ));
    }
    Ok("ok\n")
}

/// The readiness probe. It succeeds if this node accepts new sessions.
async fn readyz(app: AppState) -> Result<Json<Ready>, ApiError> {
    app.now()
        .ready
        .as_ref()
        .map_err(|reasons| ApiError::not_ready(reasons))?;
    Ok(Json(Ready { ready: true }))
}

async fn metrics(app: AppState) -> Result<Response, ApiError> {
    app.answers
        .metrics(&app.now(), |now| app.metrics.render(now))
}

async fn drain_view(app: AppState) -> Result<Response, ApiError> {
    let now = app.now();
    if now.drain.is_none() {
        let text = "this node has no current or previous drain: POST /v1/drain starts one";
        return Err(ApiError::not_found(text));
    }
    app.answers.json("/v1/drain", &now, |now| now.drain.clone())
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DecisionsQuery {
    /// Lists only the scaling decisions for this role. By default, both roles are included.
    role: Option<Role>,
    /// The number of most recent decisions to return. By default, all known ones are returned.
    last: Option<usize>,
}

async fn decisions(
    app: AppState,
    query: Result<Query<DecisionsQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad(
            "invalid query: `role` must be ingestion or distribution, and `last` a number",
        )
    })?;
    let now = app.now();
    let of_role: Vec<_> = now
        .decisions
        .iter()
        .filter(|view| query.role.is_none_or(|role| view.role == role))
        .collect();
    match query.last.filter(|last| *last < of_role.len()) {
        Some(last) => app
            .answers
            .budget
            .write(&&of_role[of_role.len() - last..])
            .map(json),
        None => app.answers.json(
            query.role.map_or("/v1/decisions", Role::as_str),
            &now,
            |_| of_role,
        ),
    }
}

async fn record(app: AppState) -> Result<Response, ApiError> {
    let file = Arc::clone(&app.record);
    let read = tokio::task::spawn_blocking(move || file.content()).await;
    match read.unwrap_or_else(|error| Err(error.into())) {
        Ok(record) => record.map(json),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(ApiError::not_found(
            "this agent has not saved its availability history yet, which it does once a minute",
        )),
        Err(error) => Err(ApiError::unavailable(format!(
            "cannot read the availability history: {error}"
        ))),
    }
}

async fn worker_records(app: AppState) -> Result<Response, ApiError> {
    app.answers
        .json("/v1/worker-records", &app.now(), |_| app.workers.here())
}

async fn workers(app: AppState) -> Result<Response, ApiError> {
    let found = app.workers.read().await.map_err(|why| {
        ApiError::unavailable(format!("cannot read worker records from Redis: {why}"))
    })?;
    app.answers.workers(&found)
}

async fn unknown(request: Request) -> ApiError {
    static KNOWN_PATHS: LazyLock<String> = LazyLock::new(|| {
        let mut paths: Vec<&str> = api()
            .operations
            .iter()
            .map(|operation| operation.path)
            .collect();
        paths.dedup();
        paths.join(", ")
    });
    ApiError::not_found(format!(
        "{} does not exist. The available paths are {}",
        request.uri().path(),
        *KNOWN_PATHS
    ))
}

async fn wrong_method(request: Request) -> ApiError {
    let text = format!(
        "{} does not support {}: the `Allow` header lists the supported methods",
        request.uri().path(),
        request.method()
    );
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, text)
}
