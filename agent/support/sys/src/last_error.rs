//! What went wrong with somebody outside when he was asked last: for the verdict.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_wire::Finding;
use tokio::time::Instant;

/// Says what a part finds wrong now. Must not wait.
pub type Finder = Box<dyn Fn() -> Vec<Finding> + Send + Sync>;

#[derive(Debug, Default)]
pub struct LastError(Mutex<Option<(Instant, String)>>);

impl LastError {
    /// `why`: `None` when all went well.
    pub fn note(&self, why: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = why.map(|why| (Instant::now(), why));
    }

    /// Why, if that was `within` this time: where nobody asks again, nobody learns whether it is over.
    pub fn lately(&self, within: Duration) -> Option<String> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().filter(|(noted, _)| noted.elapsed() < within).map(|(_, why)| why.clone())
    }
}
