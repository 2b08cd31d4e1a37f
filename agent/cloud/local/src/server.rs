//! The HTTP API of the local cloud. Agents call it through the `local` driver, and it also works
//! with curl.

use std::net::SocketAddr;

use anyhow::Context as _;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use mtxfleet_cloud::Listing;
use mtxfleet_leader::cloud::{CloudCall, Group};
use mtxfleet_wire::{InstanceId, Role};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};

use super::{CallError, Faults, Request};

#[derive(Debug, Clone)]
struct Api {
    requests: mpsc::Sender<Request>,
    faults: watch::Sender<Faults>,
}

/// Serves the API in a background task until the process exits.
pub(super) async fn start(
    listen: SocketAddr,
    requests: mpsc::Sender<Request>,
    faults: watch::Sender<Faults>,
) -> anyhow::Result<SocketAddr> {
    let listener = tokio::net::TcpListener::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}; choose another address in listen"))?;
    let address = listener.local_addr()?;
    let routes = Router::new()
        .route("/v1/groups/{role}", get(describe))
        .route("/v1/groups/{role}/desired", put(set_desired))
        .route("/v1/groups/{role}/end", post(end))
        .route("/v1/faults", get(show_faults).put(set_faults))
        .with_state(Api { requests, faults });
    tokio::spawn(async move { axum::serve(listener, routes).await });
    Ok(address)
}

async fn describe(api: State<Api>, Path(role): Path<Role>) -> Response {
    api.answer(role, CloudCall::Describe).await
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Desired {
    desired: u32,
}

async fn set_desired(
    api: State<Api>,
    Path(role): Path<Role>,
    Json(body): Json<Desired>,
) -> Response {
    api.answer(
        role,
        CloudCall::SetDesired {
            desired: body.desired,
        },
    )
    .await
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct End {
    instance: InstanceId,
    decrement: bool,
}

async fn end(api: State<Api>, Path(role): Path<Role>, Json(body): Json<End>) -> Response {
    api.answer(
        role,
        CloudCall::End {
            instance: body.instance,
            decrement: body.decrement,
        },
    )
    .await
}

async fn show_faults(api: State<Api>) -> Json<Faults> {
    Json(api.faults.borrow().clone())
}

async fn set_faults(api: State<Api>, Json(faults): Json<Faults>) -> Json<Faults> {
    tracing::warn!(?faults, "injecting faults");
    api.faults.send_replace(faults.clone());
    Json(faults)
}

impl Api {
    async fn call(&self, role: Role, call: CloudCall) -> Result<Option<Group>, CallError> {
        let mut injected = Ok(());
        self.faults
            .send_modify(|faults| injected = faults.next_failure());
        injected?;
        let (answer, answered) = oneshot::channel();
        // If sending fails, the reply channel is dropped and the next line reports the shutdown.
        _ = self.requests.send(Request { role, call, answer }).await;
        answered.await.unwrap_or(Err(CallError::Ending))
    }

    async fn answer(&self, role: Role, call: CloudCall) -> Response {
        let answer = self.call(role, call).await;
        let faults = self.faults.borrow().clone();
        tokio::time::sleep(faults.delay()).await;
        let error = |status: StatusCode, error: &str| {
            (status, Json(json!({ "error": error }))).into_response()
        };
        match answer {
            Ok(None) => Json(json!({})).into_response(),
            Ok(Some(mut group)) => {
                if faults.half_list {
                    group.instances.truncate(group.instances.len() / 2);
                }
                Json(Listing {
                    complete: !faults.half_list,
                    group,
                })
                .into_response()
            }
            Err(CallError::Unknown(why)) => error(StatusCode::NOT_FOUND, &why),
            Err(CallError::Refused(why)) => error(StatusCode::CONFLICT, &why),
            Err(CallError::Throttled) => error(
                StatusCode::TOO_MANY_REQUESTS,
                "too many calls (injected fault)",
            ),
            Err(CallError::Failed) => error(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the call failed (injected fault)",
            ),
            Err(CallError::Ending) => error(
                StatusCode::SERVICE_UNAVAILABLE,
                "the local cloud is shutting down",
            ),
        }
    }
}
