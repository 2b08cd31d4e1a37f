//! Errors and pages in the form in which MediaMTX sends them.

use std::collections::HashMap;
use std::fmt::Display;

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

pub(crate) type Reply = Result<Value, Error>;

#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub status: StatusCode,
    pub text: String,
}

impl Error {
    pub(crate) fn new(status: StatusCode, text: impl Display) -> Self {
        Self {
            status,
            text: format!("{text:#}"),
        }
    }

    pub(crate) fn bad(text: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(crate) fn not_found(text: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    pub(crate) fn unavailable(text: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// For a valid request that a fleet cannot honour. It is not a 400, which applications take to
    /// mean that a path exists.
    pub(crate) fn unsupported(text: impl Display) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, text)
    }

    pub(crate) fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "authentication error")
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"mediamtx\"")]);
        (
            self.status,
            challenge,
            Json(json!({ "status": "error", "error": self.text })),
        )
            .into_response()
    }
}

pub(crate) fn ok() -> Value {
    json!({ "status": "ok" })
}

/// Returns a field that is a text, or an empty text.
pub(crate) fn text<'a>(item: &'a Value, key: &str) -> &'a str {
    item[key].as_str().unwrap_or_default()
}

/// Returns the elements of an array, or none.
pub(crate) fn elements(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value {
        items
    } else {
        Vec::new()
    }
}

pub(crate) struct Query(HashMap<String, String>);

impl Query {
    pub(crate) fn parse(query: Option<&str>) -> Self {
        // The first value of a repeated key counts, as in MediaMTX.
        let mut values = HashMap::new();
        let pairs = url::form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        for (key, value) in pairs.into_owned() {
            values.entry(key).or_insert(value);
        }
        Self(values)
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the requested page of a list. Only the items on that page are rendered.
    pub(crate) fn page<T>(&self, items: Vec<T>, render: impl FnMut(T) -> Value) -> Reply {
        let number = |key: &str, default: usize| {
            self.get(key)
                .map_or(Ok(default), str::parse)
                .map_err(|_| Error::bad(format!("invalid {key}")))
        };
        let size = Some(number("itemsPerPage", 100)?)
            .filter(|size| *size > 0)
            .ok_or_else(|| Error::bad("invalid items per page"))?;
        let first = number("page", 0)?.saturating_mul(size);

        let mut page = json!({ "itemCount": items.len(), "pageCount": items.len().div_ceil(size) });
        page["items"] = items
            .into_iter()
            .skip(first)
            .take(size)
            .map(render)
            .collect();
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_value_of_a_repeated_key_counts() {
        let query = Query::parse(Some("path=lobby&path=vault"));
        assert_eq!(query.get("path"), Some("lobby"));
    }
}
