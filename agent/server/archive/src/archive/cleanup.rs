//! Deletes local recordings once they are archived.
//!
//! Without an archive, MediaMTX deletes its files after a few minutes. With an archive, MediaMTX
//! keeps them long enough to outlast a storage outage, and this task deletes the uploaded files
//! earlier.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mediamtx_config::Recording;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::disk::free_space;
use mtxfleet_wire::UnixMillis;

use super::on_disk::Disk;
use super::upload::ENDED_AFTER;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);

/// If the free disk space falls below this multiple of [`Cleanup::min_free`], the oldest files are
/// deleted even if they have not been uploaded. A storage outage must not fill the disk and stop
/// live video.
const LOW_SPACE_FACTOR: u64 = 2;

#[derive(Debug)]
pub(super) struct Cleanup {
    pub(super) dir: PathBuf,
    pub(super) disk: Disk,
    pub(super) mediamtx: Arc<MediaMtx>,
    /// The free space in bytes below which the node accepts no more cameras.
    pub(super) min_free: u64,
}

impl Cleanup {
    pub(super) async fn run(self) {
        let usual = Recording::default().delete_after;
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            self.run_once(Clock::wall(), usual).await;
        }
    }

    /// Runs one cleanup pass. If a MediaMTX call fails, the next pass retries it.
    pub(super) async fn run_once(&self, now: UnixMillis, keep: Duration) {
        // Use a blocking thread, because a hung network file system would otherwise block the
        // agent's only runtime thread.
        let dir = self.dir.clone();
        let free = tokio::task::spawn_blocking(move || free_space(&dir))
            .await
            .unwrap_or_default();
        let mut short = self
            .min_free
            .saturating_mul(LOW_SPACE_FACTOR)
            .saturating_sub(free.unwrap_or(u64::MAX));
        let is_due = |written: UnixMillis, is_saved: bool, short: u64| {
            let age = now.since(written);
            is_saved && age >= keep || short > 0 && age >= ENDED_AFTER
        };

        if !self
            .disk
            .scan(now, false)
            .await
            .all()
            .any(|file| is_due(file.written, file.is_saved, short))
        {
            return;
        }
        let Ok(deletable) = self.mediamtx.deletable().await else {
            return;
        };

        let disk = self.disk.known().await;
        let mut files = disk.files(
            |stream| deletable.has(stream),
            |file| is_due(file.written, file.is_saved, short),
        );
        drop(disk);

        // Files that have not been uploaded are deleted last, and only if space is short.
        files.sort_by_key(|file| !file.is_saved);
        for file in files {
            let name = file
                .path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            if is_due(file.written, file.is_saved, short)
                && self
                    .mediamtx
                    .delete_recorded(&file.stream, name)
                    .await
                    .is_ok()
            {
                short = short.saturating_sub(file.size);
            }
        }
    }
}
