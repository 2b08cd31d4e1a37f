//! Adds MediaMTX's response headers, including those that let other sites' pages use a port.

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use crate::server::Shared;

pub(crate) async fn add_headers(State(control): Shared, request: Request, next: Next) -> Response {
    let allowed = &control.config().applications.origins;
    let origin = request.headers().get(header::ORIGIN).cloned();
    let sent = origin
        .as_ref()
        .and_then(|it| it.to_str().ok())
        .unwrap_or_default();

    let preflight = [
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "OPTIONS, GET, POST, PATCH, DELETE",
        ),
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            "Authorization, Content-Type",
        ),
    ];
    let mut response = match *request.method() {
        Method::OPTIONS => (StatusCode::NO_CONTENT, preflight).into_response(),
        _ => next.run(request).await,
    };

    let headers = response.headers_mut();
    let is_json = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|it| it == "application/json");
    let lists = |origin: &str| allowed.iter().any(|it| it == origin);
    for (applies, name, value) in [
        (true, header::SERVER, "mediamtx"),
        (
            is_json,
            header::CONTENT_TYPE,
            "application/json; charset=utf-8",
        ),
        (lists("*"), header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (
            lists(sent),
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            "true",
        ),
        (allowed.iter().any(|it| it != "*"), header::VARY, "Origin"),
    ] {
        if applies {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
    if allowed
        .iter()
        .any(|pattern| mtxfleet_auth::origin::matches(pattern, sent))
        && let Some(origin) = origin
    {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
    response
}
