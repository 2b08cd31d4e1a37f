//! Error responses in the problem details format (RFC 9457). For compatibility with older clients,
//! the body also has an `error` field and, for a rejected drain, the fields of the refusal.

use axum::Extension;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{AppendHeaders, IntoResponse, Response};
use mtxfleet_wire::DrainRefusal;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};

use super::openapi::{ADDRESS, SCHEMAS};

/// The media type of every error body.
pub(super) const PROBLEM: &str = "application/problem+json";

/// The size limit for the plain-text error bodies that axum generates itself.
const MAX_REJECTION_BYTES: usize = 4096;

#[derive(Debug, Clone)]
pub(super) struct ApiError {
    status: StatusCode,
    text: String,
    /// The URI of the schema that describes this error's extra fields, and the fields themselves.
    extra: Option<(String, Map<String, Value>)>,
    /// Extra response headers, such as `WWW-Authenticate` or `Retry-After`.
    headers: Vec<(&'static str, &'static str)>,
}

/// The body of every error response (RFC 9457).
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ApiProblem {
    /// The URI of the schema that describes the extra fields, or `about:blank` if there are none.
    #[serde(rename = "type")]
    kind: String,
    /// The reason phrase of the HTTP status.
    title: String,
    status: u16,
    /// What went wrong and how to fix it.
    detail: String,
    /// The path of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
    /// The same text as `detail`.
    error: String,
    #[serde(flatten)]
    #[schemars(skip)]
    extra: Map<String, Value>,
}

/// The reasons why the node does not accept new sessions.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct NotReady {
    /// Always false, because this body is sent only when the node is not ready.
    pub ready: bool,
    /// Human-readable reasons.
    pub reasons: Vec<String>,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
            extra: None,
            headers: Vec::new(),
        }
    }

    pub(super) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(super) fn unauthorised(text: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, text).with_header("www-authenticate", "Bearer")
    }

    pub(super) fn forbidden(text: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    pub(super) fn not_found(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    pub(super) fn conflict(text: String) -> Self {
        Self::new(StatusCode::CONFLICT, text)
    }

    /// A 503 response for a transient condition, with `Retry-After`.
    pub(super) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text).with_header("retry-after", "1")
    }

    /// Returns a 409 response for a rejected drain request. The body includes the fields of
    /// `refusal`.
    pub(super) fn refused(refusal: DrainRefusal) -> Self {
        Self::conflict(refusal.to_string()).with(&refusal)
    }

    /// Returns a 503 response that lists why the node is not ready. Its `Retry-After` is longer
    /// than for other 503 responses, because a start or a drain takes a while.
    pub(super) fn not_ready(reasons: &[String]) -> Self {
        let fields = NotReady {
            ready: false,
            reasons: reasons.to_vec(),
        };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, reasons.join("; "))
            .with_header("retry-after", "5")
            .with(&fields)
    }

    pub(super) fn with_header(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Adds extra fields to the body. `fields` must serialize as a JSON object.
    fn with<T: Serialize + JsonSchema>(self, fields: &T) -> Self {
        let Ok(Value::Object(map)) = serde_json::to_value(fields) else {
            return self;
        };
        Self {
            extra: Some((format!("{ADDRESS}#{SCHEMAS}/{}", T::schema_name()), map)),
            ..self
        }
    }

    /// Serializes the error. `path` is the request path, if the request could be parsed.
    pub(super) fn body(self, path: Option<String>) -> Vec<u8> {
        let (kind, extra) = self
            .extra
            .unwrap_or_else(|| ("about:blank".to_owned(), Map::new()));
        let problem = ApiProblem {
            kind,
            title: self
                .status
                .canonical_reason()
                .unwrap_or_default()
                .to_owned(),
            status: self.status.as_u16(),
            detail: self.text.clone(),
            instance: path,
            error: self.text,
            extra,
        };

        serde_json::to_vec(&problem).unwrap_or_default()
    }
}

/// Writes only the error's text. The response body is built later by [`render_errors`], because it
/// needs the request path.
impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (
            self.status,
            AppendHeaders(self.headers.clone()),
            Extension(self),
        )
            .into_response()
    }
}

/// Middleware that gives every error response a problem details body, including errors generated by
/// axum. It also disables caching for all responses.
pub(super) async fn render_errors(request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));

    let status = response.status();
    if !status.is_client_error() && !status.is_server_error() {
        return response;
    }

    let error = match response.extensions_mut().remove::<ApiError>() {
        Some(error) => error,
        None => {
            let message =
                axum::body::to_bytes(std::mem::take(response.body_mut()), MAX_REJECTION_BYTES)
                    .await
                    .unwrap_or_default();
            let message = String::from_utf8_lossy(&message).into_owned();
            let reason = status
                .canonical_reason()
                .unwrap_or("unknown error")
                .to_owned();
            ApiError::new(status, if message.is_empty() { reason } else { message })
        }
    };

    response.headers_mut().remove(header::CONTENT_LENGTH);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
    *response.body_mut() = error.body(Some(path)).into();
    response
}
