//! Types with which adapters report problems for the health summary, such as the last error from an
//! external service.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mtxfleet_wire::ProblemReport;
use tokio::time::Instant;

/// Returns the problems that a component currently has. It must not block.
pub type Finder = Box<dyn Fn() -> Vec<ProblemReport> + Send + Sync>;

/// The error of the most recent call to an external service, if that call failed.
#[derive(Debug, Default)]
pub struct LastError(Mutex<Option<(Instant, String)>>);

impl LastError {
    /// Records the outcome of a call. `None` means success.
    pub fn note(&self, why: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
            why.map(|why| (Instant::now(), why));
    }

    /// Returns the error if it is newer than `max_age`. An older error is ignored, because without
    /// further calls it is unknown whether the service has recovered.
    pub fn recent(&self, max_age: Duration) -> Option<String> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref()
            .filter(|(noted, _)| noted.elapsed() < max_age)
            .map(|(_, why)| why.clone())
    }
}
