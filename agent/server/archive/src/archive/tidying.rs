//! Recordings that lie here and in the archive. Without an archive MediaMTX deletes its files after some minutes. With one it keeps them
//! for as long as the storage may be away, and the agent has those deleted that are there.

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

const LOOK_EVERY: Duration = Duration::from_secs(30);

/// With less than so many times [`Tidying::min_free`] the oldest files go in any case: a storage that is away must not take live video
/// with it.
const TIMES_MIN_FREE: u64 = 2;

#[derive(Debug)]
pub(super) struct Tidying {
    pub(super) folder: PathBuf,
    pub(super) disk: Disk,
    pub(super) mediamtx: Arc<MediaMtx>,
    /// With less the node takes no more cameras; bytes.
    pub(super) min_free: u64,
}

impl Tidying {
    pub(super) async fn run(self) {
        let usual = Recording::default().delete_after;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.turn(Clock::wall(), usual).await;
        }
    }

    /// What MediaMTX does not say, or do, is for the next turn.
    pub(super) async fn turn(&self, now: UnixMillis, keep: Duration) {
        // A network file system whose server is gone does not answer, and the agent has one thread.
        let folder = self.folder.clone();
        let free = tokio::task::spawn_blocking(move || free_space(&folder)).await.unwrap_or_default();
        let mut short = self.min_free.saturating_mul(TIMES_MIN_FREE).saturating_sub(free.unwrap_or(u64::MAX));
        let is_due = |written: UnixMillis, is_saved: bool, short: u64| {
            let age = now.since(written);
            is_saved && age >= keep || short > 0 && age >= ENDED_AFTER
        };
        if !self.disk.look(now, false).await.all().any(|file| is_due(file.written, file.is_saved, short)) {
            return;
        }
        let Ok(deletable) = self.mediamtx.deletable().await else { return };
        let disk = self.disk.known().await;
        let mut files = disk.files(|stream| deletable.has(stream), |file| is_due(file.written, file.is_saved, short));
        drop(disk);
        // Those that nobody else has go last, and only where there is no room.
        files.sort_by_key(|file| !file.is_saved);
        for file in files {
            let name = file.path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if is_due(file.written, file.is_saved, short)
                && self.mediamtx.delete_recorded(&file.stream, name).await.is_ok()
            {
                short = short.saturating_sub(file.size);
            }
        }
    }
}
