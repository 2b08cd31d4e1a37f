//! Keeps MediaMTX's and the relay's containers running until the agent has drained the node.
//!
//! When Docker shuts down, it sends SIGTERM to all containers simultaneously. During its drain,
//! the agent therefore locks the directories that it shares with the other containers. They exit
//! only after the lock is released, which the kernel does even if the agent is killed.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

/// How much later than the other containers the agent may receive its signal.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Makes the container that shares `directory` wait until the returned file is closed. Returns
/// `None` if this deployment has no such directory, or if it cannot be locked.
pub(crate) fn announce_drain(directory: &Path) -> Option<File> {
    let lock = File::open(directory).ok()?;
    lock.try_lock().ok()?;
    Some(lock)
}

/// Waits for `signal`, and then for the end of any drain that the agent has announced.
pub async fn after_drain(signal: impl Future<Output = ()>, directory: &Path) {
    signal.await;
    tokio::time::sleep(SIGNAL_DELAY).await;
    if is_draining(directory) {
        tracing::info!("waiting for the agent to drain the node");
    }
    while is_draining(directory) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_draining(directory: &Path) -> bool {
    File::open(directory)
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn container_waits_only_for_an_announced_drain() {
        let directory = tempfile::tempdir().unwrap();
        let began = Instant::now();
        after_drain(async {}, directory.path()).await;
        assert_eq!(began.elapsed(), SIGNAL_DELAY);

        let drain_time = Duration::from_secs(30);
        let late_agent = async {
            sleep(SIGNAL_DELAY / 2).await;
            let _lock = announce_drain(directory.path()).unwrap();
            sleep(drain_time).await;
        };
        let container = async {
            let began = Instant::now();
            after_drain(async {}, directory.path()).await;
            began.elapsed()
        };
        let ((), waited) = tokio::join!(late_agent, container);
        assert!(waited > drain_time, "{waited:?}");
    }
}
