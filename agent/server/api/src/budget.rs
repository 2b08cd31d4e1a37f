//! Room for long answers. Who takes one slowly holds it, and by then others hold newer ones: so all that there are, kept for the next
//! who asks or on their way, are counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

use super::error::ApiError;

/// Shorter ones are not counted: there are no more of them than connections.
const LONG: usize = 64 * 1024;

/// Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Budget {
    /// Bytes.
    at_most: usize,
    taken: Arc<AtomicUsize>,
}

/// Counted until the last who takes it is done.
struct Counted {
    answer: Vec<u8>,
    budget: Budget,
}

impl Budget {
    pub(super) fn new(at_most: usize) -> Self {
        Self { at_most, taken: Arc::default() }
    }

    /// # Errors
    /// When others hold too much.
    pub(super) fn hold(&self, answer: Vec<u8>) -> Result<Bytes, ApiError> {
        if answer.len() < LONG {
            return Ok(answer.into());
        }
        let before = self.taken.fetch_add(answer.len(), Ordering::Relaxed);
        let held = Counted { answer, budget: self.clone() };
        // One alone may be as long as it is.
        if before > 0 && before + held.answer.len() > self.at_most {
            return Err(ApiError::unavailable(
                "others take their answers too slowly to make another long one; try again",
            ));
        }
        Ok(Bytes::from_owner(held))
    }

    /// As JSON.
    ///
    /// # Errors
    /// As [`Self::hold`].
    pub(super) fn write(&self, answer: &impl Serialize) -> Result<Bytes, ApiError> {
        let unwritten =
            |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("the answer cannot be written: {error}"));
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
        let held: Vec<Bytes> = (0..8).map(|_| ask(LONG).expect("there is room")).collect();
        assert!(ask(LONG).is_err() && ask(LONG - 1).is_ok());
        drop(held);
        assert!(ask(16 * LONG).is_ok(), "nobody holds any more");
    }
}
