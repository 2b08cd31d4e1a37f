//! The pages that a balancer shows at the root of its HLS and WebRTC ports: a grid of the cameras,
//! and a page for each.
//!
//! These routes are private to `cameras.js`, so they are not part of the API's document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, RawQuery};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use mtxfleet_node::inventory::path_name;
use mtxfleet_recordings::{ListQuery, PlaybackQuery};
use mtxfleet_wire::StreamName;
use serde_json::json;

use crate::auth::visitor::Visitor;
use crate::error::ApiError;
use crate::recordings;
use crate::routes::{App, AppState};

/// Forbids inline and external scripts. hls.js needs `blob:` for its worker and its media.
const POLICY: &str = "default-src 'self'; img-src data:; media-src 'self' blob:; worker-src blob:; base-uri \
     'none'; form-action 'self'";

pub(super) fn router() -> Router<Arc<App>> {
    let file = |media_type: &'static str, text: &'static str| {
        get((
            [
                (header::CONTENT_TYPE, media_type),
                (header::CACHE_CONTROL, "no-cache"),
            ],
            text,
        ))
    };
    Router::new()
        .route("/index.html", get(page))
        .route(
            "/cameras.css",
            file(
                "text/css; charset=utf-8",
                include_str!("camera_pages/cameras.css"),
            ),
        )
        .route(
            "/cameras.js",
            file(
                "text/javascript; charset=utf-8",
                include_str!("camera_pages/cameras.js"),
            ),
        )
        .route(
            "/recordings.js",
            file(
                "text/javascript; charset=utf-8",
                include_str!("camera_pages/recordings.js"),
            ),
        )
        .route("/list", get(list))
        .route("/recordings/{*stream}", get(recorded))
        .route("/clip/{*stream}", get(clip))
}

/// The page has no secrets, but it asks for the password so that the browser sends it with every
/// later request.
async fn page(
    app: AppState,
    visitor: Visitor,
    RawQuery(query): RawQuery,
) -> Result<impl IntoResponse, ApiError> {
    if query.as_deref() == Some("sign-in") && !visitor.has_credentials() {
        return Err(Visitor::challenge());
    }
    cameras(&app, &visitor).await?;

    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, include_str!("camera_pages/index.html")))
}

async fn list(app: AppState, visitor: Visitor) -> Result<impl IntoResponse, ApiError> {
    let list = json!({ "user": visitor.name(), "ports": visitor.ports, "cameras": cameras(&app, &visitor).await? });
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(list)))
}

/// Returns the cameras that the visitor may watch, and whether each is live.
async fn cameras(app: &AppState, visitor: &Visitor) -> Result<BTreeMap<String, bool>, ApiError> {
    let mut all = BTreeMap::<String, bool>::new();
    for view in app.now().streams_with_silent(true) {
        if view.stream.owned || view.stream.ready {
            *all.entry(view.stream.name.to_string()).or_default() |= view.stream.ready;
        }
    }

    let names: Vec<String> = all.keys().cloned().collect();
    Ok(visitor
        .watchable(&names)
        .await?
        .iter()
        .filter_map(|name| all.remove_entry(name))
        .collect())
}

async fn recorded(
    app: AppState,
    visitor: Visitor,
    Path(stream): Path<String>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    recordings::list(app, playable(&visitor, &stream).await?, query).await
}

async fn clip(
    app: AppState,
    visitor: Visitor,
    Path(stream): Path<String>,
    query: Result<Query<PlaybackQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    recordings::playback(app, playable(&visitor, &stream).await?, query).await
}

async fn playable(visitor: &Visitor, stream: &str) -> Result<Extension<StreamName>, ApiError> {
    let stream = path_name(stream).map_err(ApiError::bad)?;
    visitor.may_play(&stream).await?;
    Ok(Extension(stream))
}
