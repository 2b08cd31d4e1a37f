//! The ports of the control API and the playback server, and who may use them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use axum::{Json, Router};
use mtxfleet_api::host::Host;
use mtxfleet_wire::{CLIENT_LIST_PATH, PRESENCE_PATH, UNAUTHENTICATED_PATH};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpListener;

use crate::reply::{Error, Query};
use crate::{Control, hooks, origins, peers, playback, presence};

pub(crate) type Shared = State<Arc<Control>>;
type Answer = Result<Json<Value>, Error>;

/// Parsed JSON can take a hundred times the memory of its text. A path with every key has 4 KiB.
const MAX_BODY_BYTES: usize = 64 << 10;
/// The total size of the bodies that are being processed. Further requests wait.
pub(crate) const MAX_PARSED_BYTES: usize = 8 * MAX_BODY_BYTES;
/// An agent forwards an application's change together with the name of its path.
const MAX_CALL_BYTES: usize = 4 * MAX_BODY_BYTES;
const MAX_CLIENT_LIST_BYTES: usize = 4 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(250);

pub(crate) fn start(control: &Arc<Control>) {
    let on_agent = Router::new()
        .route(peers::PATH, post(from_agent))
        .route(CLIENT_LIST_PATH, post(from_balancer))
        .route(PRESENCE_PATH, get(presence::answer))
        .route(UNAUTHENTICATED_PATH, get(unauthenticated))
        .route(hooks::STREAM_PATH, get(hooks::of_stream))
        .route(hooks::CLIENTS_PATH, get(hooks::of_clients))
        .fallback(|control, request| api(control, request, false));
    control
        .parts
        .host
        .mount(on_agent.with_state(Arc::clone(control)));

    let applications = &control.config().applications;
    for (address, router) in [
        (
            applications.api_listen,
            Router::new().fallback(|control, request| api(control, request, true)),
        ),
        (
            applications.metrics_listen,
            Router::new().route("/metrics", get(metrics)),
        ),
        (
            applications.playback_listen,
            Router::new()
                .route("/list", get(playback::list))
                .route("/get", get(playback::get)),
        ),
    ] {
        let Some(address) = address else { continue };
        let router = router
            .layer(from_fn_with_state(
                Arc::clone(control),
                origins::add_headers,
            ))
            .with_state(Arc::clone(control));
        let host = control.parts.host.clone();
        tokio::spawn(async move { host.serve(bind(address).await, router).await });
    }
}

/// Waits for the port, which the server that this fleet replaces may still have.
async fn bind(address: SocketAddr) -> TcpListener {
    let mut is_reported = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut is_reported, true) => {
                tracing::warn!(%address, %error, "cannot listen for applications, will retry")
            }
            Err(_) => tokio::time::sleep(BIND_RETRY_DELAY).await,
        }
    }
}

async fn api(State(control): Shared, request: Request, may_be_anonymous: bool) -> Answer {
    let (head, body) = request.into_parts();
    let applications = &control.config().applications;
    let anonymous = if may_be_anonymous {
        &applications.anonymous_api[..]
    } else {
        &[]
    };
    admit(&control, &head, anonymous).await?;

    let body = read(body, MAX_BODY_BYTES).await?;
    let _share = control
        .bodies
        .acquire_many(body.len() as u32)
        .await
        .map_err(Error::unavailable)?;
    control.v3(&head, &body).await.map(Json)
}

async fn metrics(State(control): Shared, head: Parts) -> Result<String, Error> {
    admit(
        &control,
        &head,
        &control.config().applications.anonymous_metrics,
    )
    .await?;
    control.metrics(Query::parse(head.uri.query())).await
}

async fn unauthenticated(State(control): Shared, head: Parts) -> Answer {
    admit(&control, &head, &[]).await?;
    control.unauthenticated().await.map(Json)
}

async fn admit(
    control: &Control,
    head: &Parts,
    anonymous: &[mediamtx_config::Network],
) -> Result<(), Error> {
    let is_trusted = Host::client_address(head)
        .is_some_and(|address| anonymous.iter().any(|network| network.contains(address)));
    let is_allowed = is_trusted
        || control
            .parts
            .host
            .allows_api(&control.config().applications.api_access, head)
            .await;
    is_allowed.then_some(()).ok_or_else(Error::unauthorized)
}

async fn from_agent(State(control): Shared, head: Parts, body: Body) -> Answer {
    if !control.parts.host.is_agent(&head) {
        return Err(Error::unauthorized());
    }
    control
        .answer(parse(body, MAX_CALL_BYTES).await?)
        .await
        .map(Json)
}

async fn from_balancer(State(control): Shared, head: Parts, body: Body) -> Answer {
    if !control.parts.host.is_worker(&head) {
        return Err(Error::unauthorized());
    }
    Ok(Json(
        control
            .balancers
            .update(parse(body, MAX_CLIENT_LIST_BYTES).await?)
            .into(),
    ))
}

async fn parse<T: DeserializeOwned>(body: Body, max_bytes: usize) -> Result<T, Error> {
    serde_json::from_slice(&read(body, max_bytes).await?).map_err(Error::bad)
}

async fn read(body: Body, max_bytes: usize) -> Result<Bytes, Error> {
    tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, max_bytes))
        .await
        .map_err(Error::bad)?
        .map_err(|_| {
            Error::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!(
                    "the request body exceeds {} KiB, or the connection broke",
                    max_bytes >> 10
                ),
            )
        })
}
