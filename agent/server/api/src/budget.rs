//! Limits the memory held by large HTTP responses. A slow client keeps its response alive while
//! newer ones are built, so cached and in-flight responses count against one budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

use super::error::ApiError;

/// Smaller responses do not count against the memory budget, because the connection limit already
/// bounds their total size.
const MIN_COUNTED_BYTES: usize = 64 * 1024;

/// The memory budget for large responses. Clones share the same budget.
#[derive(Debug, Clone)]
pub(super) struct Budget {
    max_bytes: usize,
    used_bytes: Arc<AtomicUsize>,
}

/// A response body that counts against the budget until its last reference is dropped.
struct Counted {
    body: Vec<u8>,
    budget: Budget,
}

impl Budget {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            used_bytes: Arc::default(),
        }
    }

    /// Charges a response body to the budget.
    ///
    /// # Errors
    /// Fails with status 503 if the budget is exhausted.
    pub(super) fn hold(&self, body: Vec<u8>) -> Result<Bytes, ApiError> {
        if body.len() < MIN_COUNTED_BYTES {
            return Ok(body.into());
        }
        let before = self.used_bytes.fetch_add(body.len(), Ordering::Relaxed);
        let held = Counted {
            body,
            budget: self.clone(),
        };

        // A single response may exceed the budget if no other large response is in memory.
        if before > 0 && before + held.body.len() > self.max_bytes {
            return Err(ApiError::unavailable(
                "too much memory is held by responses to slow clients, try again later",
            ));
        }
        Ok(Bytes::from_owner(held))
    }

    /// Serializes a value as JSON and charges it to the budget.
    ///
    /// # Errors
    /// Fails if the budget is exhausted or serialization fails.
    pub(super) fn write(&self, body: &impl Serialize) -> Result<Bytes, ApiError> {
        let unwritten = |error| {
            ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("cannot serialize the response: {error}"),
            )
        };
        self.hold(serde_json::to_vec(body).map_err(unwritten)?)
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.budget
            .used_bytes
            .fetch_sub(self.body.len(), Ordering::Relaxed);
    }
}

pub(super) fn json(body: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_responses_share_one_budget() {
        let budget = Budget::new(8 * MIN_COUNTED_BYTES);
        let ask = |length: usize| budget.hold(vec![0; length]);
        let held: Vec<Bytes> = (0..8)
            .map(|_| ask(MIN_COUNTED_BYTES).expect("the budget should have room"))
            .collect();
        assert!(ask(MIN_COUNTED_BYTES).is_err() && ask(MIN_COUNTED_BYTES - 1).is_ok());

        drop(held);
        assert!(
            ask(16 * MIN_COUNTED_BYTES).is_ok(),
            "the budget should be free again"
        );
    }
}
