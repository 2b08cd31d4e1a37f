//! Limits the memory held by large HTTP responses. A slow client keeps its response alive while newer ones are built,
//! so cached and in-flight responses count against one budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

use super::error::ApiError;

/// Smaller responses are exempt, because the connection limit already bounds them.
const LONG: usize = 64 * 1024;

/// The memory budget for large responses. Clones share the same budget.
#[derive(Debug, Clone)]
pub(super) struct Budget {
    at_most: usize,
    taken: Arc<AtomicUsize>,
}

/// A response body that counts against the budget until its last reference is dropped.
struct Counted {
    answer: Vec<u8>,
    budget: Budget,
}

impl Budget {
    pub(super) fn new(at_most: usize) -> Self {
        Self { at_most, taken: Arc::default() }
    }

    /// Charges a response body to the budget.
    ///
    /// # Errors
    /// Fails with status 503 if the budget is exhausted.
    pub(super) fn hold(&self, answer: Vec<u8>) -> Result<Bytes, ApiError> {
        if answer.len() < LONG {
            return Ok(answer.into());
        }
        let before = self.taken.fetch_add(answer.len(), Ordering::Relaxed);
        let held = Counted { answer, budget: self.clone() };
        // A single response may exceed the budget if no other is held.
        if before > 0 && before + held.answer.len() > self.at_most {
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
    pub(super) fn write(&self, answer: &impl Serialize) -> Result<Bytes, ApiError> {
        let unwritten =
            |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot serialize the response: {error}"));
        self.hold(serde_json::to_vec(answer).map_err(unwritten)?)
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.answer
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.budget.taken.fetch_sub(self.answer.len(), Ordering::Relaxed);
    }
}

pub(super) fn json(answer: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], answer).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_answers_that_clients_hold_are_bounded_together() {
        let budget = Budget::new(8 * LONG);
        let ask = |length: usize| budget.hold(vec![0; length]);
        let held: Vec<Bytes> = (0..8).map(|_| ask(LONG).expect("the budget should have room")).collect();
        assert!(ask(LONG).is_err() && ask(LONG - 1).is_ok());
        drop(held);
        assert!(ask(16 * LONG).is_ok(), "the budget should be free again");
    }
}
