//! Tests node crashes and worker restarts on a whole fleet. Frames that were recorded must not be
//! lost, and frames that no node recorded must be reported as a gap.

pub mod crashes;

#[path = "."]
mod soak {
    mod faulty_recordings;
    mod owners;
    mod restarts;
}

use std::time::Duration;

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::worker_process::WorkerProcess;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the real MediaMTX, or reports a skip if it is unavailable.
pub async fn real(what: &str) -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    match found.expect("MEDIAMTX_BIN works, when it is set") {
        Ok(server) => Some(server),
        Err(reasons) => {
            notes::skipped(&format!("{what}, on MediaMTX itself"), &reasons.join("; "));
            None
        }
    }
}

pub fn mock_binary() -> ServerBinary {
    server_binary::find_mock().expect("built")
}

/// Returns the real MediaMTX if it is available, and otherwise the mock server.
pub async fn either() -> ServerBinary {
    tokio::task::spawn_blocking(server_binary::find)
        .await
        .expect("no panic")
        .expect("it is available")
}

/// Waits until the worker has received `count` more frames.
pub async fn more(worker: &WorkerProcess, count: usize) -> Result<()> {
    let wanted = worker.frames()? + count;
    wait_for(
        format!("{count} more frames"),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let have = worker.frames()?;
            ensure!(
                have >= wanted,
                "{have} of {wanted}; last lines of its log:\n{}",
                worker.process.log_tail()
            );
            Ok(())
        },
    )
    .await
}
