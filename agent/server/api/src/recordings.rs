//! The routes `GET /v1/recordings/{stream}`, `GET /v1/playback/{stream}` and `POST /v1/expire`.
//! `mtxfleet-recordings` does the work.

use axum::body::Body;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use axum::{Extension, Json};
use mtxfleet_recordings::{Error, Fleet, ListQuery, PLAYBACK_USAGE, Playback, PlaybackQuery};
use mtxfleet_wire::{ExpireCommand, PendingDeletion, StreamName};

use crate::budget::json;
use crate::commands::JsonBody;
use crate::error::ApiError;
use crate::routes::AppState;

pub(super) async fn list(
    app: AppState,
    Extension(stream): Extension<StreamName>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| {
        ApiError::bad(
            "invalid query: `here` and `segments` must be true or false, and `ago` a number of \
         seconds",
        )
    })?;
    let view = app.recordings.list(&fleet(&app), &stream, &query).await?;
    app.budget.write(&view).map(json)
}

pub(super) async fn playback(
    app: AppState,
    Extension(stream): Extension<StreamName>,
    query: Result<Query<PlaybackQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|_| ApiError::bad(PLAYBACK_USAGE))?;
    match app.recordings.play(&fleet(&app), &stream, &query).await? {
        Playback::Index(index) => app.budget.write(&index).map(json),
        Playback::Media(media, headers) => Ok((
            [(header::CONTENT_TYPE, "video/mp4")],
            AppendHeaders(headers),
            Body::from_stream(media),
        )
            .into_response()),
    }
}

pub(super) async fn expire(
    app: AppState,
    JsonBody(command): JsonBody<ExpireCommand>,
) -> Result<Json<Option<PendingDeletion>>, ApiError> {
    Ok(Json(app.recordings.keeper().expire(command).await?))
}

fn fleet(app: &AppState) -> Fleet {
    let snapshot = app.now();
    Fleet::new(&snapshot.node.node, &snapshot.fleet.members)
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(text) => Self::bad(text),
            Error::NotFound(text) => Self::not_found(text),
            Error::Failed(text) => Self::new(StatusCode::BAD_GATEWAY, text),
            Error::Busy => Self::unavailable(error.to_string()),
        }
    }
}
