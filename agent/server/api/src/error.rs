//! Errors as problems (RFC 9457), with the fields beside that the API had before: `error`, and those of a refusal.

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

/// Media type of every error's body.
pub(super) const PROBLEM: &str = "application/problem+json";

/// Bytes of a line in which axum says why it refused something by itself.
const OWN_WORDS: usize = 4096;

#[derive(Debug, Clone)]
pub(super) struct ApiError {
    status: StatusCode,
    text: String,
    /// Fields of its own, and where it is said what they are.
    beside: Option<(String, Map<String, Value>)>,
    /// What the client is to show, or when to ask again.
    headers: Vec<(&'static str, &'static str)>,
}

/// The body of every error.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ApiProblem {
    /// What kind it is: where its own fields are described, or `about:blank` where the status says all.
    #[serde(rename = "type")]
    kind: String,
    /// The status in words.
    title: String,
    status: u16,
    /// What is wrong and what to do.
    detail: String,
    /// The address that was asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
    /// As `detail`.
    error: String,
    #[serde(flatten)]
    #[schemars(skip)]
    beside: Map<String, Value>,
}

/// Why the node takes no new sessions.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct NotReady {
    /// Always false.
    pub ready: bool,
    pub reasons: Vec<String>,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), beside: None, headers: Vec::new() }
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

    /// The same may be answered in a moment.
    pub(super) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text).with_header("retry-after", "1")
    }

    /// 409: the refusal itself, with its text beside it.
    pub(super) fn refused(refusal: DrainRefusal) -> Self {
        Self::conflict(refusal.to_string()).with(&refusal)
    }

    /// 503, for as long as something lasts that passes by no means in a second.
    pub(super) fn not_ready(reasons: &[String]) -> Self {
        let fields = NotReady { ready: false, reasons: reasons.to_vec() };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, reasons.join("; ")).with(&fields)
    }

    pub(super) fn with_header(mut self, name: &'static str, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }

    /// `fields` is written as an object.
    fn with<T: Serialize + JsonSchema>(self, fields: &T) -> Self {
        let Ok(Value::Object(map)) = serde_json::to_value(fields) else { return self };
        Self { beside: Some((format!("{ADDRESS}#{SCHEMAS}/{}", T::schema_name()), map)), ..self }
    }

    /// `asked`: the address, where one was understood.
    pub(super) fn body(self, asked: Option<String>) -> Vec<u8> {
        let (kind, beside) = self.beside.unwrap_or_else(|| ("about:blank".to_owned(), Map::new()));
        let problem = ApiProblem {
            kind,
            title: self.status.canonical_reason().unwrap_or_default().to_owned(),
            status: self.status.as_u16(),
            detail: self.text.clone(),
            instance: asked,
            error: self.text,
            beside,
        };
        serde_json::to_vec(&problem).unwrap_or_default()
    }
}

/// Its body follows in [`explained`], where the address is known.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, AppendHeaders(self.headers.clone()), Extension(self)).into_response()
    }
}

/// Every error, whoever made it, gets its body here. No answer is kept by caches.
pub(super) async fn explained(request: Request, next: Next) -> Response {
    let asked = request.uri().path().to_owned();
    let mut response = next.run(request).await;
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let status = response.status();
    if !status.is_client_error() && !status.is_server_error() {
        return response;
    }
    let error = match response.extensions_mut().remove::<ApiError>() {
        Some(error) => error,
        None => {
            let words = axum::body::to_bytes(std::mem::take(response.body_mut()), OWN_WORDS).await.unwrap_or_default();
            let words = String::from_utf8_lossy(&words).into_owned();
            let reason = status.canonical_reason().unwrap_or("it went wrong").to_owned();
            ApiError::new(status, if words.is_empty() { reason } else { words })
        }
    };
    response.headers_mut().remove(header::CONTENT_LENGTH);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
    *response.body_mut() = error.body(Some(asked)).into();
    response
}
