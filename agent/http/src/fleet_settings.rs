//! `/v1/settings`: the fleet's settings, for operators; and for other agents what they lack of them.

pub mod exchange;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use mtxfleet_access::Doorman;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_settings::ClusterKey;
use mtxfleet_versions::{History, Outdated};
use mtxfleet_wire::{SettingsOrder, SettingsVersion, SettingsView, StrangerView};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot, watch};

use super::api::{Api, Login, says};
use super::error::ApiError;
use super::orders::{busy, parse, read_up_to};
use super::routes::Shared;
use super::strangers;

/// Bytes of a text: some thousand cameras and users.
pub const LONGEST: usize = 1 << 20;

/// JSON may need two bytes for one of the text.
const BODY: usize = 2 * LONGEST;

/// A disk that hangs is waited for, and then the configuration is read.
const ANSWER_WITHIN: Duration = Duration::from_secs(9);

/// Somebody wants other settings.
pub type SettingsRequest = (SettingsOrder, oneshot::Sender<Result<SettingsVersion, Refusal>>);

/// Nothing has changed.
#[derive(Debug)]
pub enum Refusal {
    Outdated(Outdated),
    /// All that is wrong, one line each.
    Wrong(String),
}

/// What is served of them, and to whom a change goes.
#[derive(Debug, Clone)]
pub struct Desk {
    pub history: watch::Receiver<Arc<History>>,
    pub changes: mpsc::Sender<SettingsRequest>,
    /// Keys in whose place this node's own file says something.
    pub own: watch::Receiver<Vec<String>>,
    pub key: ClusterKey,
    /// Who knows who is connected, and who may be.
    pub mediamtx: Arc<MediaMtx>,
    pub doorman: Arc<Doorman>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Which {
    /// Number or name of a version; the newest without it.
    version: Option<String>,
}

pub(super) fn add_to(api: Api) -> Api {
    api.get(
        "/v1/settings",
        show,
        says("The fleet's settings, with the passwords in them.")
            .needs(Login::Operator)
            .asks::<Which>()
            .gives::<SettingsView>()
            .fails(&[StatusCode::NOT_FOUND]),
    )
    .post(
        "/v1/settings",
        change,
        says("Changes the fleet's settings, on all nodes; refused where they are wrong, or were changed meanwhile.")
            .needs(Login::Operator)
            .takes::<SettingsOrder>()
            .gives::<SettingsVersion>()
            .fails(&[StatusCode::CONFLICT, StatusCode::UNPROCESSABLE_ENTITY]),
    )
    .get(
        "/v1/settings/history",
        async |app: Shared, headers: HeaderMap| {
            app.auth.operator(&headers)?;
            let history = history(&app);
            Ok::<_, ApiError>(Json(history.versions().map(|version| history.view(version)).collect::<Vec<_>>()))
        },
        says("Who changed the fleet's settings, when and why, the newest first.")
            .needs(Login::Operator)
            .gives::<Vec<SettingsVersion>>(),
    )
    .get(
        "/v1/strangers",
        async |app: Shared, headers: HeaderMap| {
            app.auth.operator(&headers)?;
            let settings = &app.settings;
            let here = strangers::here(&settings.mediamtx, &settings.doorman).await;
            here.map(Json).map_err(|why| ApiError::unavailable(&why.to_string()))
        },
        says("Who is connected to this node and has no login that would let it in again.")
            .needs(Login::Operator)
            .gives::<Vec<StrangerView>>(),
    )
    .post(
        exchange::ADDRESS,
        versions,
        says("Versions of the settings that another agent lacks, sealed with the cluster key.")
            .needs(Login::Agent)
            .takes::<exchange::KnownVersions>()
            .gives_other("application/octet-stream"),
    )
}

fn history(app: &Shared) -> Arc<History> {
    Arc::clone(&app.settings.history.borrow())
}

async fn show(
    app: Shared,
    headers: HeaderMap,
    query: Result<Query<Which>, QueryRejection>,
) -> Result<Json<SettingsView>, ApiError> {
    app.auth.operator(&headers)?;
    let Query(Which { version }) =
        query.map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "there is `version`, a number or a name"))?;
    let history = history(&app);
    let found = match &version {
        Some(name) => Some(history.find(name).ok_or_else(|| {
            ApiError::new(
                StatusCode::NOT_FOUND,
                format!("there is no version {name}; GET /v1/settings/history has all"),
            )
        })?),
        None => history.newest(),
    };
    let text = found.map(|version| version.text.to_string()).unwrap_or_default();
    let own = app.settings.own.borrow().clone();
    Ok(Json(SettingsView { version: found.map(|version| history.view(version)), text, own }))
}

async fn change(app: Shared, headers: HeaderMap, body: Body) -> Result<Json<SettingsVersion>, ApiError> {
    app.auth.operator(&headers)?;
    let order: SettingsOrder = parse(&read_up_to(body, BODY).await?)?;
    let (answer, answered) = oneshot::channel();
    app.settings.changes.try_send((order, answer)).map_err(|_| busy())?;
    match tokio::time::timeout(ANSWER_WITHIN, answered).await {
        Ok(Ok(Ok(version))) => Ok(Json(version)),
        Ok(Ok(Err(Refusal::Outdated(why)))) => Err(ApiError::new(StatusCode::CONFLICT, why.to_string())),
        Ok(Ok(Err(Refusal::Wrong(why)))) => Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, why)),
        Ok(Err(_)) | Err(_) => {
            Err(ApiError::unavailable("no answer in time; GET /v1/settings/history says whether it holds"))
        }
    }
}

async fn versions(app: Shared, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    app.auth.agent(&headers)?;
    let known: exchange::KnownVersions = parse(&read_up_to(body, BODY).await?)?;
    let (history, key) = (history(&app), app.settings.key);
    let sealed = tokio::task::spawn_blocking(move || exchange::answer(&history, &known, &key)).await;
    match sealed {
        Ok(Ok(sealed)) => Ok(([(header::CONTENT_TYPE, "application/octet-stream")], sealed).into_response()),
        Ok(Err(error)) => Err(ApiError::unavailable(&format!("{error:#}"))),
        Err(_) => Err(busy()),
    }
}
