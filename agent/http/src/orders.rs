//! What changes something, or reports: each needs a credential, has a body that is bounded, and is answered by the event loop.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use mtxfleet_wire::{
    ControlOrder, DrainOrder, DrainRefusal, DrainView, ForgetOrder, MemberView, NodeFacts, NodeId, RenewalOrder,
    StreamReport, ToldRecords, WorkerReport,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::oneshot;

use super::HttpRequest;
use super::error::ApiError;
use super::routes::{App, Shared};

/// Bytes of a request's body, at most.
const BODY: usize = 64 * 1024;

/// For reading a body; a client slower than this gets 408.
const BODY_WITHIN: Duration = Duration::from_secs(10);

/// For an answer of the event loop.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// A report was taken; what came of it is in the drain's record.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Accepted {
    /// Always true.
    accepted: bool,
}

pub(super) async fn drain(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let body = read(body).await?;
    let order: DrainOrder = if body.is_empty() { DrainOrder::default() } else { parse(&body)? };
    let status = if order.dry_run { StatusCode::OK } else { StatusCode::ACCEPTED };
    let view = ask(&app, |answer| HttpRequest::Drain { order, answer }).await?;
    Ok((status, Json(view)).into_response())
}

pub(super) async fn undrain(app: Shared, headers: HeaderMap) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let view = ask(&app, |answer| HttpRequest::Undrain { answer }).await?;
    Ok(Json(view).into_response())
}

pub(super) async fn control(app: Shared, headers: HeaderMap, body: Body, paused: bool) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let order: ControlOrder = parse(&read(body).await?)?;
    let control = answered(&app, |answer| HttpRequest::Control { order, paused, answer }).await?;
    Ok(Json(control).into_response())
}

pub(super) async fn renew(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let order: RenewalOrder = parse(&read(body).await?)?;
    if let Some(why) = cannot_renew(&order, &app.now().fleet.members) {
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }
    let control = answered(&app, |answer| HttpRequest::Renew { order, answer }).await?;
    Ok(Json(control.renewal).into_response())
}

fn cannot_renew(order: &RenewalOrder, members: &[MemberView]) -> Option<String> {
    let role = order.role;
    let of_role = members.iter().filter_map(|member| member.facts.as_ref()).filter(|facts| facts.role == role);
    let launched: Vec<&NodeFacts> = of_role.filter(|facts| facts.instance.is_some()).collect();
    if launched.is_empty() {
        return Some(format!("no cloud has launched a machine of {role}, so none would launch another"));
    }
    let say_none = order.image.is_some() && launched.iter().all(|facts| facts.image.is_none());
    say_none.then(|| format!("no machine of {role} says which image it has, as those on AWS do; leave the image out"))
}

pub(super) async fn protect(app: Shared, headers: HeaderMap, protected: bool) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let node = answered(&app, |answer| HttpRequest::Protect { protected, answer }).await?;
    Ok(Json(node).into_response())
}

pub(super) async fn forget(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let ForgetOrder { stream } = parse(&read(body).await?)?;
    let has_it = |(_, streams): &&(NodeId, Arc<[StreamReport]>)| {
        streams.iter().any(|report| report.owned && report.ready && report.name == stream)
    };
    if let Some((node, _)) = app.now().streams.iter().find(has_it) {
        let text = format!("{stream} is there, at {node}: there is nothing to forget");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    let forgotten = answered(&app, |answer| HttpRequest::Forget { stream, answer }).await?;
    Ok(Json(forgotten).into_response())
}

pub(super) async fn worker_report(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.worker(&headers)?;
    let report: WorkerReport = parse(&read(body).await?)?;
    app.requests.try_send(HttpRequest::WorkerReport(report)).map_err(|_| busy())?;
    Ok((StatusCode::ACCEPTED, Json(Accepted { accepted: true })).into_response())
}

pub(super) async fn worker_records(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.worker(&headers)?;
    // A balancer names all of its streams.
    let told: ToldRecords = parse(&read_up_to(body, 4 * BODY).await?)?;
    app.workers.take(told.records);
    told.balancer.into_iter().for_each(|record| app.workers.take_of_balancer(record));
    Ok((StatusCode::ACCEPTED, Json(Accepted { accepted: true })).into_response())
}

/// The node's answer comes from whoever reads the configuration, not from its event loop.
pub(super) async fn reload(app: Shared, headers: HeaderMap) -> Result<Response, ApiError> {
    app.auth.operator(&headers)?;
    let (answer, answered) = oneshot::channel();
    app.reloads.try_send(answer).map_err(|_| busy())?;
    let none = "no answer within 5 s; the agent's log says what came of it";
    match tokio::time::timeout(ANSWER_WITHIN, answered).await {
        Ok(Ok(Ok(view))) => Ok(Json(view).into_response()),
        Ok(Ok(Err(errors))) => Err(ApiError::new(StatusCode::CONFLICT, errors)),
        Ok(Err(_)) | Err(_) => Err(ApiError::unavailable(none)),
    }
}

async fn ask(
    app: &App,
    request: impl FnOnce(oneshot::Sender<Result<DrainView, DrainRefusal>>) -> HttpRequest,
) -> Result<DrainView, ApiError> {
    answered(app, request).await?.map_err(|refusal| ApiError::refused(&refusal))
}

async fn answered<T>(app: &App, request: impl FnOnce(oneshot::Sender<T>) -> HttpRequest) -> Result<T, ApiError> {
    let (answer, answered) = oneshot::channel();
    app.requests.try_send(request(answer)).map_err(|_| busy())?;
    match tokio::time::timeout(ANSWER_WITHIN, answered).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(ApiError::unavailable("the agent dropped the order; it is stopping")),
        Err(_) => Err(ApiError::unavailable(
            "no answer within 5 s; the order may still be carried out: GET /v1/drain and /v1/orchestrators show whether \
             it was",
        )),
    }
}

pub(super) fn busy() -> ApiError {
    ApiError::unavailable("the agent has too many orders waiting, or is stopping; nothing was done, try again")
}

async fn read(body: Body) -> Result<Bytes, ApiError> {
    read_up_to(body, BODY).await
}

pub(super) async fn read_up_to(body: Body, most: usize) -> Result<Bytes, ApiError> {
    match tokio::time::timeout(BODY_WITHIN, axum::body::to_bytes(body, most)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(_)) => Err(ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is longer than {} KiB, or its connection broke; nothing was done", most >> 10),
        )),
        Err(_) => Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "the body did not come within 10 s")),
    }
}

/// Serde would take a list for an object, its items for the fields in their order: `[]` for an order of which all may be absent.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let wrong =
        |why: String| ApiError::new(StatusCode::BAD_REQUEST, format!("the body is not what is expected: {why}"));
    let mut value: Value = serde_json::from_slice(body).map_err(|error| wrong(error.to_string()))?;
    if !value.is_object() {
        return Err(wrong("expected an object, in braces".to_owned()));
    }
    write_whole(&mut value);
    serde_json::from_value(value).map_err(|error| wrong(error.to_string()))
}

/// `5.0` is a whole number by JSON Schema, as some programs write all of theirs, and none for serde.
fn write_whole(value: &mut Value) {
    /// Beyond, a float has no place for the last digits.
    const EXACT: f64 = (1_u64 << 53) as f64;
    match value {
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().filter(|float| float.fract() == 0.0 && (0.0..=EXACT).contains(float));
            if let Some(whole) = whole {
                *value = Value::from(whole as u64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(write_whole),
        Value::Object(fields) => fields.values_mut().for_each(write_whole),
        _ => {}
    }
}
