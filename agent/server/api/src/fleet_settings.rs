//! The `/v1/settings` routes. Operators use them to read and change the fleet settings, and agents
//! use them to fetch versions that they lack.

pub mod exchange;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::StatusCode;
use mtxfleet_auth::Authenticator;
use mtxfleet_auth::revocation::Revocations;
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_fleet_settings::{History, Outdated};
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_wire::{SettingsCommand, SettingsVersion, SettingsView, UnauthenticatedClientView};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot, watch};

use super::api::{RequiredAuth, Routes};
use super::commands::{JsonBody, busy, send_and_wait};
use super::error::ApiError;
use super::routes::AppState;

/// The size limit for the settings text. It is enough for several thousand cameras and users.
pub const MAX_TEXT_BYTES: usize = 1 << 20;

/// The size limit for the request body. It is twice the limit for the settings text, because JSON
/// escaping can double the text's size.
const MAX_BODY_BYTES: usize = 2 * MAX_TEXT_BYTES;

/// How long to wait for the reply to a settings change. It is long enough to wait out a stalled
/// disk write and then reload the configuration.
const REPLY_TIMEOUT: Duration = Duration::from_secs(9);

/// A request to change the fleet settings, with the channel for the reply.
pub type SettingsRequest = (
    SettingsCommand,
    oneshot::Sender<Result<SettingsVersion, SettingsRefusal>>,
);

/// The reason why a change was rejected. The settings are unchanged.
#[derive(Debug)]
pub enum SettingsRefusal {
    Outdated(Outdated),
    /// The validation errors, one per line.
    Invalid(String),
}

/// Adds the settings that are declared in a file to a replicated version.
pub trait SettingsOverlay: std::fmt::Debug + Send + Sync {
    fn apply(&self, replicated: &str) -> String;
}

/// The API's access to the fleet settings, for reading and changing them.
#[derive(Debug, Clone)]
pub struct SettingsHandle {
    pub history: watch::Receiver<Arc<History>>,
    pub changes: mpsc::Sender<SettingsRequest>,
    /// The keys of the fleet settings that this node's own configuration file overrides.
    pub own: watch::Receiver<Vec<String>>,
    /// The settings that are declared in this node's `settings.file`, if it has one. They override
    /// the replicated settings.
    pub overlay: Option<Arc<dyn SettingsOverlay>>,
    pub key: ClusterKey,
    /// The client for the local MediaMTX. Together with `authenticator`, it is used to list
    /// connected clients that lack valid credentials.
    pub mediamtx: Arc<MediaMtx>,
    pub authenticator: Arc<Authenticator>,
    pub revocations: Arc<Revocations>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Which")]
struct VersionQuery {
    /// The number or name of a version. Defaults to the latest.
    version: Option<String>,
}

pub(super) fn add_to(api: &mut Routes) {
    api.get("/v1/settings", show)
        .summary("Returns the fleet settings, including passwords.")
        .needs(RequiredAuth::Operator)
        .query::<VersionQuery>()
        .returns::<SettingsView>()
        .fails_with(&[StatusCode::NOT_FOUND]);
    api.post("/v1/settings", change)
        .summary(
            "Changes the fleet settings on all nodes. Fails if they are invalid or were changed \
             in the meantime.",
        )
        .needs(RequiredAuth::Operator)
        .body::<SettingsCommand>()
        .returns::<SettingsVersion>()
        .fails_with(&[StatusCode::CONFLICT, StatusCode::UNPROCESSABLE_ENTITY]);

    api.get("/v1/settings/history", all_versions)
        .summary(
            "Lists the versions of the fleet settings, newest first, with author, time and reason.",
        )
        .needs(RequiredAuth::Operator)
        .returns::<Vec<SettingsVersion>>();
    api.get("/v1/strangers", unauthenticated_clients)
        .summary("The former name of `GET /v1/unauthenticated-clients`.")
        .needs(RequiredAuth::Operator)
        .returns::<Vec<UnauthenticatedClientView>>();
    api.get("/v1/unauthenticated-clients", unauthenticated_clients)
        .summary(
            "Lists the clients connected to this node that would be rejected if they reconnected.",
        )
        .needs(RequiredAuth::Operator)
        .returns::<Vec<UnauthenticatedClientView>>();
    api.post(exchange::ADDRESS, versions)
        .summary(
            "Returns the settings versions that the calling agent lacks, encrypted with the \
             cluster key.",
        )
        .needs(RequiredAuth::Agent)
        .body::<exchange::KnownVersions>()
        .returns_media("application/octet-stream");
}

fn history(app: &AppState) -> Arc<History> {
    Arc::clone(&app.settings.history.borrow())
}

async fn show(
    app: AppState,
    query: Result<Query<VersionQuery>, QueryRejection>,
) -> Result<Json<SettingsView>, ApiError> {
    let Query(VersionQuery { version }) = query.map_err(|_| {
        ApiError::bad("invalid query: the only parameter is `version`, a number or a name")
    })?;
    let history = history(&app);
    let unknown = |name| {
        ApiError::not_found(format!(
            "version {name} does not exist; `mtxfleet settings history` lists all versions"
        ))
    };
    let found = match &version {
        Some(name) => Some(history.find(name).ok_or_else(|| unknown(name))?),
        None => history.newest(),
    };
    let text = found
        .map(|version| version.text.to_string())
        .unwrap_or_default();
    let text = app
        .settings
        .overlay
        .as_ref()
        .map(|overlay| overlay.apply(&text))
        .unwrap_or(text);
    let own = app.settings.own.borrow().clone();

    Ok(Json(SettingsView {
        version: found.map(|version| history.view(version)),
        text,
        own,
    }))
}

async fn change(
    app: AppState,
    JsonBody(order): JsonBody<SettingsCommand, MAX_BODY_BYTES>,
) -> Result<Json<SettingsVersion>, ApiError> {
    let help = "check GET /v1/settings/history to see whether the change took effect";
    match send_and_wait(
        &app.settings.changes,
        |answer| (order, answer),
        REPLY_TIMEOUT,
        help,
    )
    .await?
    {
        Ok(version) => Ok(Json(version)),
        Err(SettingsRefusal::Outdated(why)) => Err(ApiError::conflict(why.to_string())),
        Err(SettingsRefusal::Invalid(why)) => {
            Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, why))
        }
    }
}

async fn all_versions(app: AppState) -> Json<Vec<SettingsVersion>> {
    let history = history(&app);
    Json(
        history
            .versions()
            .map(|version| history.view(version))
            .collect(),
    )
}

async fn unauthenticated_clients(
    app: AppState,
) -> Result<Json<Vec<UnauthenticatedClientView>>, ApiError> {
    let here =
        super::unauthenticated::list(&app.settings.mediamtx, &app.settings.authenticator).await;
    here.map(Json)
        .map_err(|why| ApiError::unavailable(why.to_string()))
}

async fn versions(
    app: AppState,
    JsonBody(known): JsonBody<exchange::KnownVersions, MAX_BODY_BYTES>,
) -> Result<Vec<u8>, ApiError> {
    let history = history(&app);
    let key = app.settings.key;
    let sealed =
        tokio::task::spawn_blocking(move || exchange::encrypt_missing(&history, &known, &key))
            .await;
    sealed
        .map_err(|_| busy())?
        .map_err(|error| ApiError::unavailable(format!("{error:#}")))
}
