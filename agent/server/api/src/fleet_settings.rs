//! `/v1/settings`: the fleet's settings, for operators; and for other agents what they lack of them.

pub mod exchange;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::StatusCode;
use mtxfleet_auth::Doorman;
use mtxfleet_auth::revocation::Revocations;
use mtxfleet_config_reader::ClusterKey;
use mtxfleet_fleet_settings::{History, Outdated};
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_wire::{SettingsOrder, SettingsVersion, SettingsView, StrangerView};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot, watch};

use super::api::{Login, Routes};
use super::error::ApiError;
use super::orders::{Order, answered, busy};
use super::routes::AppState;

/// Bytes of a text: some thousand cameras and users.
pub const LONGEST: usize = 1 << 20;

/// JSON may need two bytes for one of the text.
const BODY: usize = 2 * LONGEST;

/// A disk that hangs is waited for, and then the configuration is read.
const ANSWER_WITHIN: Duration = Duration::from_secs(9);

/// Somebody wants other settings.
pub type SettingsRequest = (SettingsOrder, oneshot::Sender<Result<SettingsVersion, SettingsRefusal>>);

/// Nothing has changed.
#[derive(Debug)]
pub enum SettingsRefusal {
    Outdated(Outdated),
    /// All that is wrong, one line each.
    Wrong(String),
}

/// What is served of them, and to whom a change goes.
#[derive(Debug, Clone)]
pub struct SettingsHandle {
    pub history: watch::Receiver<Arc<History>>,
    pub changes: mpsc::Sender<SettingsRequest>,
    /// Keys in whose place this node's own file says something.
    pub own: watch::Receiver<Vec<String>>,
    pub key: ClusterKey,
    /// Who knows who is connected, and who may be.
    pub mediamtx: Arc<MediaMtx>,
    pub doorman: Arc<Doorman>,
    pub revocations: Arc<Revocations>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Which {
    /// Number or name of a version; the newest without it.
    version: Option<String>,
}

pub(super) fn add_to(api: &mut Routes) {
    api.get("/v1/settings", show)
        .says("The fleet's settings, with the passwords in them.")
        .needs(Login::Operator)
        .asks::<Which>()
        .gives::<SettingsView>()
        .fails(&[StatusCode::NOT_FOUND]);
    api.post("/v1/settings", change)
        .says("Changes the fleet's settings, on all nodes; refused where they are wrong, or were changed meanwhile.")
        .needs(Login::Operator)
        .takes::<SettingsOrder>()
        .gives::<SettingsVersion>()
        .fails(&[StatusCode::CONFLICT, StatusCode::UNPROCESSABLE_ENTITY]);
    api.get("/v1/settings/history", all_versions)
        .says("Who changed the fleet's settings, when and why, the newest first.")
        .needs(Login::Operator)
        .gives::<Vec<SettingsVersion>>();
    api.get("/v1/strangers", strangers)
        .says("Who is connected to this node and has no login that would let it in again.")
        .needs(Login::Operator)
        .gives::<Vec<StrangerView>>();
    api.post(exchange::ADDRESS, versions)
        .says("Versions of the settings that another agent lacks, sealed with the cluster key.")
        .needs(Login::Agent)
        .takes::<exchange::KnownVersions>()
        .gives_other("application/octet-stream");
}

fn history(app: &AppState) -> Arc<History> {
    Arc::clone(&app.settings.history.borrow())
}

async fn show(app: AppState, query: Result<Query<Which>, QueryRejection>) -> Result<Json<SettingsView>, ApiError> {
    let Query(Which { version }) = query.map_err(|_| ApiError::bad("there is `version`, a number or a name"))?;
    let history = history(&app);
    let unknown = |name| ApiError::not_found(format!("there is no version {name}; GET /v1/settings/history has all"));
    let found = match &version {
        Some(name) => Some(history.find(name).ok_or_else(|| unknown(name))?),
        None => history.newest(),
    };
    let text = found.map(|version| version.text.to_string()).unwrap_or_default();
    let own = app.settings.own.borrow().clone();
    Ok(Json(SettingsView { version: found.map(|version| history.view(version)), text, own }))
}

async fn change(app: AppState, Order(order): Order<SettingsOrder, BODY>) -> Result<Json<SettingsVersion>, ApiError> {
    let help = "GET /v1/settings/history says whether it holds";
    match answered(&app.settings.changes, |answer| (order, answer), ANSWER_WITHIN, help).await? {
        Ok(version) => Ok(Json(version)),
        Err(SettingsRefusal::Outdated(why)) => Err(ApiError::conflict(why.to_string())),
        Err(SettingsRefusal::Wrong(why)) => Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, why)),
    }
}

async fn all_versions(app: AppState) -> Json<Vec<SettingsVersion>> {
    let history = history(&app);
    Json(history.versions().map(|version| history.view(version)).collect())
}

async fn strangers(app: AppState) -> Result<Json<Vec<StrangerView>>, ApiError> {
    let here = super::strangers::here(&app.settings.mediamtx, &app.settings.doorman).await;
    here.map(Json).map_err(|why| ApiError::unavailable(why.to_string()))
}

async fn versions(app: AppState, Order(known): Order<exchange::KnownVersions, BODY>) -> Result<Vec<u8>, ApiError> {
    let (history, key) = (history(&app), app.settings.key);
    let sealed = tokio::task::spawn_blocking(move || exchange::answer(&history, &known, &key)).await;
    sealed.map_err(|_| busy())?.map_err(|error| ApiError::unavailable(format!("{error:#}")))
}
