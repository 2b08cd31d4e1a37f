//! Polls for a condition with a timeout, and reports the last observed state on failure.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The default timeout, for things that normally take moments. It is long because the machine may
/// be busy, and only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `check` until it returns `Ok` or `timeout` has passed.
///
/// # Errors
/// Fails on timeout. The error names `what` and includes the last `Err` from `check`.
pub async fn wait_for<T, E: Display>(
    what: impl Display,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    let mut last: Option<E> = None;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match tokio::time::timeout(left, check()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(seen)) => last = Some(seen),
            Err(_) => {}
        }

        if Instant::now() >= deadline {
            match last {
                Some(seen) => bail!("waited {timeout:?} for {what}; last seen: {seen:#}"),
                None => bail!("waited {timeout:?} for {what}; no check finished in that time"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
