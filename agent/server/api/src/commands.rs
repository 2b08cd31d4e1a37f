//! Handlers for requests that change state or submit reports. Each reads a size-limited JSON body,
//! and most wait for a reply from the event loop.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use mtxfleet_wire::{
    Control, ControlCommand, DrainCommand, DrainView, ForgetCommand, Forgotten, MemberView,
    NodeFacts, NodeId, ReloadView, Renewal, RenewalCommand, ReportedRecords, StreamReport,
    WorkerReport,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::HttpRequest;
use super::error::ApiError;
use super::routes::{App, AppState};

/// The default size limit for request bodies.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// A client that takes longer than this to send the body gets a 408 response.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the event loop to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The report was accepted. Its effect appears in the drain's record.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Accepted {
    /// Always true, because a rejected report gets an error response instead.
    accepted: bool,
}

const ACCEPTED: (StatusCode, Json<Accepted>) =
    (StatusCode::ACCEPTED, Json(Accepted { accepted: true }));

/// An extractor for a JSON request body with a size limit in bytes.
pub(super) struct JsonBody<T, const MAX_BYTES: usize = MAX_BODY_BYTES>(pub T);

impl<T: DeserializeOwned, S: Sync, const MAX_BYTES: usize> FromRequest<S>
    for JsonBody<T, MAX_BYTES>
{
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        parse(&read(request.into_body(), MAX_BYTES).await?).map(Self)
    }
}

pub(super) async fn drain(
    app: AppState,
    body: Body,
) -> Result<(StatusCode, Json<DrainView>), ApiError> {
    let body = read(body, MAX_BODY_BYTES).await?;
    let order: DrainCommand = if body.is_empty() {
        DrainCommand::default()
    } else {
        parse(&body)?
    };
    let status = if order.dry_run {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    let view = send_to_event_loop(&app, |answer| HttpRequest::Drain { order, answer }).await?;

    Ok((status, Json(view.map_err(ApiError::refused)?)))
}

pub(super) async fn undrain(app: AppState) -> Result<Json<DrainView>, ApiError> {
    send_to_event_loop(&app, |answer| HttpRequest::Undrain { answer })
        .await?
        .map(Json)
        .map_err(ApiError::refused)
}

pub(super) async fn control(
    app: AppState,
    JsonBody(order): JsonBody<ControlCommand>,
    paused: bool,
) -> Result<Json<Control>, ApiError> {
    send_to_event_loop(&app, |answer| HttpRequest::Control {
        order,
        paused,
        answer,
    })
    .await
    .map(Json)
}

pub(super) async fn renew(
    app: AppState,
    JsonBody(order): JsonBody<RenewalCommand>,
) -> Result<Json<Option<Renewal>>, ApiError> {
    if let Some(why) = cannot_renew(&order, &app.now().fleet.members) {
        return Err(ApiError::conflict(why));
    }
    Ok(Json(
        send_to_event_loop(&app, |answer| HttpRequest::Renew { order, answer })
            .await?
            .renewal,
    ))
}

fn cannot_renew(order: &RenewalCommand, members: &[MemberView]) -> Option<String> {
    let role = order.role;
    let of_role = members
        .iter()
        .filter_map(|member| member.facts.as_ref())
        .filter(|facts| facts.role == role);
    let launched: Vec<&NodeFacts> = of_role.filter(|facts| facts.instance.is_some()).collect();
    if launched.is_empty() {
        return Some(format!(
            "no {role} machine was launched by a cloud driver, so none can be replaced"
        ));
    }

    let holds = |member: &&MemberView| {
        let is_launched = member.facts.as_ref().is_some_and(|facts| {
            facts.role == role
                && facts.instance.is_some()
                && (order.image.is_none() || facts.image != order.image)
        });
        is_launched
            && member
                .load
                .as_ref()
                .and_then(|load| load.recording.as_ref()?.kept.as_ref())
                .is_some()
    };

    let holders: Vec<&str> = members
        .iter()
        .filter(holds)
        .map(|member| member.node.as_str())
        .collect();
    if !holders.is_empty() && !order.force && order.step == mtxfleet_wire::RenewalStep::Begin {
        return Some(format!(
            "the recordings on {} are not in an archive and would be lost; configure [archive] \
             first, or pass --force",
            holders.join(", ")
        ));
    }

    let image_is_unknown =
        order.image.is_some() && launched.iter().all(|facts| facts.image.is_none());
    image_is_unknown.then(|| {
        format!("no {role} machine reports its image, as machines on AWS do: omit the image")
    })
}

pub(super) async fn protect(app: AppState, protected: bool) -> Result<Json<MemberView>, ApiError> {
    send_to_event_loop(&app, |answer| HttpRequest::Protect { protected, answer })
        .await
        .map(Json)
}

pub(super) async fn forget(
    app: AppState,
    JsonBody(order): JsonBody<ForgetCommand>,
) -> Result<Json<Forgotten>, ApiError> {
    let stream = order.stream;
    let has_it = |(_, streams): &&(NodeId, Arc<[StreamReport]>)| {
        streams
            .iter()
            .any(|report| report.owned && report.ready && report.name == stream)
    };
    if let Some((node, _)) = app.now().streams.iter().find(has_it) {
        return Err(ApiError::conflict(format!(
            "cannot forget {stream}, because it is currently live on {node}"
        )));
    }

    app.balancers.forget(stream.as_str());
    let held_recordings = app.recordings.holders().forget(stream.as_str());
    let mut forgotten =
        send_to_event_loop(&app, |answer| HttpRequest::Forget { stream, answer }).await?;
    forgotten.was_known |= held_recordings;
    Ok(Json(forgotten))
}

pub(super) async fn worker_report(
    app: AppState,
    JsonBody(report): JsonBody<WorkerReport>,
) -> impl IntoResponse {
    app.requests
        .try_send(HttpRequest::WorkerReport(report))
        .map(|()| ACCEPTED)
        .map_err(|_| busy())
}

/// Accepts status records from workers and balancers. The body limit is higher because a balancer
/// lists all of its streams.
pub(super) async fn worker_records(
    app: AppState,
    JsonBody(records): JsonBody<ReportedRecords, { 4 * MAX_BODY_BYTES }>,
) -> impl IntoResponse {
    app.workers.store(records.records);
    records
        .balancer
        .into_iter()
        .for_each(|record| app.workers.store_balancer(record));
    ACCEPTED
}

/// Reloads the configuration. The reply comes from the configuration loader, not the event loop.
pub(super) async fn reload(app: AppState) -> Result<Json<ReloadView>, ApiError> {
    let help = "check the agent's log for the result";
    send_and_wait(&app.reloads, |answer| answer, REPLY_TIMEOUT, help)
        .await?
        .map(Json)
        .map_err(ApiError::conflict)
}

/// Sends a request to the event loop and waits for the reply.
async fn send_to_event_loop<T>(
    app: &App,
    request: impl FnOnce(oneshot::Sender<T>) -> HttpRequest,
) -> Result<T, ApiError> {
    let help = "the command may still be executed, check GET /v1/drain and /v1/orchestrators";
    send_and_wait(&app.requests, request, REPLY_TIMEOUT, help).await
}

/// Sends a request over a channel and waits for the reply. If none arrives, the error includes
/// `help`, which tells the client how to find out the result.
pub(super) async fn send_and_wait<R, T>(
    by: &mpsc::Sender<R>,
    request: impl FnOnce(oneshot::Sender<T>) -> R,
    within: Duration,
    help: &str,
) -> Result<T, ApiError> {
    let (answer, reply) = oneshot::channel();
    by.try_send(request(answer)).map_err(|_| busy())?;
    match tokio::time::timeout(within, reply).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(ApiError::unavailable(format!(
            "no reply because the agent is stopping; {help}"
        ))),
        Err(_) => Err(ApiError::unavailable(format!(
            "no reply within {} s; {help}",
            within.as_secs()
        ))),
    }
}

pub(super) fn busy() -> ApiError {
    ApiError::unavailable(
        "the agent has too many pending commands or is stopping. Nothing was changed, try again",
    )
}

async fn read(body: Body, max_bytes: usize) -> Result<Bytes, ApiError> {
    match tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, max_bytes)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) => Err(ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "the request body exceeds {} KiB or the connection broke. Nothing was changed",
                max_bytes >> 10
            ),
        )),
        Err(_) => Err(ApiError::new(
            StatusCode::REQUEST_TIMEOUT,
            "the request body was not received within 10 s",
        )),
    }
}

/// Parses a JSON object. Arrays are rejected explicitly, because serde would accept one as a
/// struct, so that `[]` would pass for a command whose fields are all optional.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let wrong = |why: String| ApiError::bad(format!("invalid request body: {why}"));
    let mut value: Value =
        serde_json::from_slice(body).map_err(|error| wrong(error.to_string()))?;
    if !value.is_object() {
        return Err(wrong("expected a JSON object".to_owned()));
    }
    normalize_integers(&mut value);
    serde_json::from_value(value).map_err(|error| wrong(error.to_string()))
}

/// Converts whole floats such as `5.0` to integers. JSON Schema treats them as integers and some
/// clients send them, but serde rejects them.
fn normalize_integers(value: &mut Value) {
    /// Above this value, an `f64` cannot represent every integer.
    const EXACT: f64 = (1_u64 << 53) as f64;
    match value {
        Value::Number(number) if number.is_f64() => {
            let whole = number
                .as_f64()
                .filter(|float| float.fract() == 0.0 && (0.0..=EXACT).contains(float));
            if let Some(whole) = whole {
                *value = Value::from(whole as u64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_integers),
        Value::Object(fields) => fields.values_mut().for_each(normalize_integers),
        _ => {}
    }
}
