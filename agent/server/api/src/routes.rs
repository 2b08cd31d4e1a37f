//! What each address answers.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use axum::middleware;
use axum::response::Response;
use axum::{Json, Router};
use mtxfleet_state_dir::availability_file;
use mtxfleet_wire::{
    Control, ControlOrder, DecisionView, DrainOrder, DrainRefusal, DrainView, ForgetOrder, Forgotten, MemberView,
    RecordingsView, ReloadView, Renewal, RenewalOrder, Role, ToldRecords, WorkerReport, WorkersView,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::api::{Login, Routes};
use super::auth::Auth;
use super::budget::json;
use super::error::{ApiError, NotReady, explained};
use super::once::{Answers, OfFile};
use super::page::live::{Live, NewsQuery};
use super::recordings::{self, Recordings};
use super::{EventFeed, HttpRequest, Metrics, ReloadOrder, Snapshot, events, fleet_settings, openapi, orders, page};
use crate::fleet_settings::SettingsHandle;
use crate::workers::WorkerRecords;

pub(super) struct App {
    pub snapshot: watch::Receiver<Arc<Snapshot>>,
    pub requests: mpsc::Sender<HttpRequest>,
    pub reloads: mpsc::Sender<ReloadOrder>,
    pub feed: EventFeed,
    pub metrics: Arc<Metrics>,
    pub auth: Arc<Auth>,
    pub recordings: Recordings,
    pub workers: WorkerRecords,
    pub record: Arc<OfFile>,
    pub answers: Answers,
    pub live: Arc<Live>,
    pub settings: SettingsHandle,
}

impl App {
    pub(super) fn now(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.borrow())
    }
}

pub(super) type AppState = State<Arc<App>>;

pub(super) fn router(app: App) -> Router {
    let api = api().router(&app.auth).fallback(unknown).method_not_allowed_fallback(wrong_method);
    api.layer(middleware::from_fn(explained)).with_state(Arc::new(app))
}

/// All there is.
pub(super) fn api() -> Routes {
    let mut api = Routes::default();
    api.get("/livez", livez)
        .says("Whether the agent works.")
        .details(
            "`ok` while the process and its event loop run, whatever becomes of Redis, MediaMTX or other \
             nodes. Restart the agent when it fails, and for nothing else.",
        )
        .gives_other("text/plain");
    api.get("/readyz", readyz)
        .says("Whether the node can take new sessions.")
        .gives::<Ready>()
        .refuses::<NotReady>(StatusCode::SERVICE_UNAVAILABLE);
    api.get("/metrics", metrics).says("Figures, in Prometheus's text format.").gives_other("text/plain");
    api.shows("/v1/health", |now| now.health.clone())
        .says("Whether all is well with the fleet, and if not, what helps.")
        .details(
            "Always 200, whatever is wrong. In its first seconds an agent is not `well`, since it has not \
             heard everybody.",
        );
    api.shows("/v1/node", |now| now.node.clone()).says("This node.");
    api.shows("/v1/fleet", |now| now.fleet.clone()).says("All nodes.");
    api.shows("/v1/streams", Snapshot::stream_views).says("All streams on all nodes.");
    api.get("/v1/workers", workers)
        .says("What AI workers and balancers say of themselves.")
        .details(
            "Gathered from all agents and Redis, once a second at most, however many ask: the 2,000 that \
             wrote last. `updated` is by this agent's clock from its second look on. 503 when Redis cannot be \
             read, and no agent knows of any worker.",
        )
        .gives::<WorkersView>();
    api.shows("/v1/availability", |now| Arc::clone(&now.availability))
        .says("How available clusters, nodes and streams were.");
    api.get(availability_file::ADDRESS, record)
        .says("All that this agent keeps of it on its disk, for agents that have just started.")
        .details(
            "A minute old at most; its form may change with a release. An agent that starts asks the three \
             oldest others for it, and so knows at which hours a camera is usually there.",
        )
        .gives::<serde_json::Value>()
        .fails(&[StatusCode::NOT_FOUND]);
    api.get("/v1/events", events::events)
        .says("Events as they happen, as server-sent events; `data` is a FleetEvent.")
        .details(
            "It never ends. A new client is first told the last 256 events again, so that one that comes \
             late, or comes back, misses none: drop repeats by `id`. A comment comes every 10 s when there is \
             nothing else. A client 256 events behind is dropped, and a notice or order for more than 400 \
             legs comes in several events.\n\n\
             With `workers` come `drain.notice` with their legs, also when they have none there, since nobody \
             moves to a node that drains; `drain.move` where it has any; `drain.ended` without legs and \
             cameras; `drain.cancelled`, `camera.handed_over` and `node.state` whole; and no others. An agent \
             that has heard no other node for 10 s ends such an answer, since it cannot know who drains: ask \
             another one.",
        )
        .asks::<events::EventsQuery>()
        .header("Last-Event-ID", "The id of the last event that came: those after it are told first.")
        .gives_other("text/event-stream");
    api.get("/v1/drain", drain_view)
        .says("The drain under way, or the last one.")
        .gives::<DrainView>()
        .fails(&[StatusCode::NOT_FOUND]);
    api.post("/v1/drain", orders::drain)
        .says("Begins a drain of this node, or only says what it would do.")
        .details(
            "202 once it has been admitted, 200 with an `outlook` for a `dry_run`. Redis is not asked for \
             that, and may yet refuse a drain beside another.",
        )
        .needs(Login::Operator)
        .may_take::<DrainOrder>()
        .gives::<DrainView>()
        .gives_as::<DrainView>(StatusCode::ACCEPTED)
        .refuses::<DrainRefusal>(StatusCode::CONFLICT);
    api.delete("/v1/drain", orders::undrain)
        .says("Cancels the drain, or brings the drained node back.")
        .needs(Login::Operator)
        .gives::<DrainView>()
        .refuses::<DrainRefusal>(StatusCode::CONFLICT);
    api.shows("/v1/orchestrators", |now| now.orchestrators.clone())
        .says("Who decides for each role, the plans, the last decisions.");
    api.get("/v1/decisions", decisions)
        .says("Decisions with their inputs and reasons, the newest last.")
        .details("The orchestrator itself has the last 200, other agents the last ten.")
        .asks::<DecisionsQuery>()
        .gives::<Vec<DecisionView>>();
    api.post("/v1/pause", |app, order| orders::control(app, order, true))
        .says("Lets a role's orchestrator decide and do nothing.")
        .details(
            "It decides and records, begins and cancels no drain and launches nothing; drains under way go \
             on. Any agent takes the order, which gossip passes on and every agent keeps.",
        )
        .needs(Login::Operator)
        .takes::<ControlOrder>()
        .gives::<Control>();
    api.post("/v1/resume", |app, order| orders::control(app, order, false))
        .says("Lets a role's orchestrator act again.")
        .needs(Login::Operator)
        .takes::<ControlOrder>()
        .gives::<Control>();
    api.post("/v1/renew", orders::renew)
        .says("Replaces all machines of a role, one at a time.")
        .details(
            "With `image`, which only `begin` takes, a machine is left to be replaced while its `facts.image` \
             in `/v1/fleet` is among `old_images`: the others that there were when it was ordered. Without, \
             while its `load.joined_after` is below `since`. 409 where no cloud launched any machine, or none \
             says its image.",
        )
        .needs(Login::Operator)
        .takes::<RenewalOrder>()
        .gives::<Option<Renewal>>()
        .fails(&[StatusCode::CONFLICT]);
    api.post("/v1/protect", |app| orders::protect(app, true))
        .says("Keeps this node: no plan drains it.")
        .details(
            "No orchestrator replaces it either, and drained by a plan it keeps its instance. An operator can \
             still drain it.",
        )
        .needs(Login::Operator)
        .gives::<MemberView>();
    api.delete("/v1/protect", |app| orders::protect(app, false))
        .says("Lets plans drain this node again.")
        .needs(Login::Operator)
        .gives::<MemberView>();
    api.post("/v1/forget", orders::forget)
        .says("Has this agent miss a camera, or a load balancer, no more that was removed for good.")
        .details(
            "Each agent judges by itself which cameras are missing, so ask all of them, as `mtxfleet forget` \
             does; one that is down hears it from the others when it starts. 409 while the camera is there.",
        )
        .needs(Login::Operator)
        .takes::<ForgetOrder>()
        .gives::<Forgotten>()
        .fails(&[StatusCode::CONFLICT]);
    api.post("/v1/reload", orders::reload)
        .says("Reads this node's configuration again, and takes what can change while the agent runs.")
        .details("409 with every error of the file when it is wrong; then nothing has changed.")
        .needs(Login::Operator)
        .gives::<ReloadView>()
        .fails(&[StatusCode::CONFLICT]);
    api.post("/v1/worker-reports", orders::worker_report)
        .says("Takes what a worker reports on a drain, for whichever node it concerns.")
        .needs(Login::Worker)
        .takes::<WorkerReport>()
        .gives_as::<orders::Accepted>(StatusCode::ACCEPTED);
    api.get("/v1/worker-records", worker_records)
        .says("What AI workers told this agent of themselves.")
        .gives::<WorkersView>();
    api.post("/v1/worker-records", orders::worker_records)
        .says("Takes what balancers, and workers that reach no Redis, say of themselves.")
        .details("Every 3 s. An agent keeps 5,000 records for a minute.")
        .needs(Login::Worker)
        .takes::<ToldRecords>()
        .gives_as::<orders::Accepted>(StatusCode::ACCEPTED);
    api.get("/v1/recordings/{*stream}", recordings::list)
        .says("What recordings of a stream there are, and where.")
        .details(
            "Every ingestion node that is there is asked, in service or not, since whoever had a stream \
             before keeps its recording. Without a time nodes list their newest 2,880 segments; without \
             `start` the archive, whose `node` is `archive`, tells of its last 30 days. Where a list would be \
             too long, `unanswered` names the archive and the `start` to go on with.",
        )
        .needs(Login::Reader)
        .asks::<recordings::ListQuery>()
        .gives::<RecordingsView>();
    api.get("/v1/playback/{*stream}", recordings::playback)
        .says("A recording, as fragmented MP4; or what frames a file of it has.")
        .details(
            "As MediaMTX writes it, from the keyframe at or before `start`, as far as it was written: the \
             last 200 ms come late. The archive's ends where recording began anew: ask again for what \
             follows. 404 when nothing is recorded there and then. 128 answers at a time for each agent, and \
             503 over that: ask for a minute at a time, so that all get their turn. A piece that does not \
             come within 10 s ends the answer.",
        )
        .needs(Login::Reader)
        .asks::<recordings::PlaybackQuery>()
        .gives_other("video/mp4")
        .gives::<serde_json::Value>()
        .fails(&[StatusCode::NOT_FOUND, StatusCode::BAD_GATEWAY]);
    api.get(openapi::ADDRESS, document).says("This document.").gives::<serde_json::Value>();
    api.get("/page.json", page_news)
        .says("What has changed on the status page; its form is the page's own.")
        .asks::<NewsQuery>()
        .gives::<serde_json::Value>();
    fleet_settings::add_to(&mut api);
    super::access::add_to(&mut api);
    page::add_to(&mut api);
    api
}

/// It is the same as long as the agent runs.
async fn document() -> Response {
    static TEXT: LazyLock<Bytes> = LazyLock::new(|| openapi::document().to_string().into());
    json(TEXT.clone())
}

/// The node takes new sessions.
#[derive(Debug, Serialize, JsonSchema)]
struct Ready {
    /// Always true.
    ready: bool,
}

/// For the status page.
async fn page_news(app: AppState, query: Result<Query<NewsQuery>, QueryRejection>) -> Result<Response, ApiError> {
    let Query(asked) =
        query.map_err(|_| ApiError::bad("there are `since`, which the last answer gave, and `all`, which is 1"))?;
    app.live.answer(app.snapshot.clone(), Some(&app.workers), &asked).await.map(json)
}

/// This process works: its HTTP answers and its event loop runs.
async fn livez(app: AppState) -> Result<&'static str, ApiError> {
    if app.requests.is_closed() {
        return Err(ApiError::unavailable("the agent's event loop has ended; restart the agent"));
    }
    Ok("ok\n")
}

/// This node can take new sessions.
async fn readyz(app: AppState) -> Result<Json<Ready>, ApiError> {
    app.now().ready.as_ref().map_err(|reasons| ApiError::not_ready(reasons))?;
    Ok(Json(Ready { ready: true }))
}

async fn metrics(app: AppState) -> Result<Response, ApiError> {
    app.answers.figures(&app.now(), |now| app.metrics.render(now))
}

async fn drain_view(app: AppState) -> Result<Response, ApiError> {
    let now = app.now();
    if now.drain.is_none() {
        let text = "this node is in no drain, and remembers none; POST /v1/drain begins one";
        return Err(ApiError::not_found(text));
    }
    app.answers.json("/v1/drain", &now, |now| now.drain.clone())
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DecisionsQuery {
    /// Of both without it.
    role: Option<Role>,
    /// How many, all that are known without it.
    last: Option<usize>,
}

async fn decisions(app: AppState, query: Result<Query<DecisionsQuery>, QueryRejection>) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad("there are `role`, which is ingestion or distribution, and `last`, how many to show")
    })?;
    let now = app.now();
    let of_role: Vec<_> = now.decisions.iter().filter(|view| query.role.is_none_or(|role| view.role == role)).collect();
    match query.last.filter(|last| *last < of_role.len()) {
        Some(last) => app.answers.budget.write(&&of_role[of_role.len() - last..]).map(json),
        None => app.answers.json(query.role.map_or("/v1/decisions", Role::as_str), &now, |_| of_role),
    }
}

async fn record(app: AppState) -> Result<Response, ApiError> {
    let file = Arc::clone(&app.record);
    let read = tokio::task::spawn_blocking(move || file.content()).await;
    let Ok(Ok(record)) = read else {
        return Err(ApiError::not_found("this agent has written none yet; it does so every minute"));
    };
    record.map(json)
}

async fn worker_records(app: AppState) -> Result<Response, ApiError> {
    app.answers.json("/v1/worker-records", &app.now(), |_| app.workers.here())
}

async fn workers(app: AppState) -> Result<Response, ApiError> {
    let found = app.workers.read().await.map_err(|why| {
        ApiError::unavailable(format!("workers' figures are in Redis, which cannot be read now: {why}"))
    })?;
    app.answers.workers(&found)
}

async fn unknown(request: Request) -> ApiError {
    static THERE: LazyLock<String> = LazyLock::new(|| {
        let mut there: Vec<&str> = api().operations.iter().map(|operation| operation.path).collect();
        there.dedup();
        there.join(", ")
    });
    ApiError::not_found(format!("there is no {}; there are {}", request.uri().path(), *THERE))
}

async fn wrong_method(request: Request) -> ApiError {
    let text =
        format!("{} does not take {}; the header `Allow` says what it takes", request.uri().path(), request.method());
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, text)
}
