//! Persists the [`Availabilities`] record across restarts, in `STATE_DIR/availability.json.zst`.
//!
//! [`Availabilities`]: mtxfleet_node::health::availability::Availabilities

use std::io;
use std::path::{Path, PathBuf};

use mtxfleet_node::health::availability::Record;

use super::state_dir::{self, StateDir};

/// The API path from which other agents fetch this record.
pub const ADDRESS: &str = "/v1/availability/record";

const ZSTD_LEVEL: i32 = 1;

#[derive(Debug)]
pub struct AvailabilityFile {
    pub path: PathBuf,
    writing: Option<tokio::task::JoinHandle<()>>,
}

impl AvailabilityFile {
    pub fn new(dir: &StateDir) -> Self {
        Self {
            path: dir.path.join("availability.json.zst"),
            writing: None,
        }
    }

    /// Loads the record. An unreadable file is logged and renamed, and the record starts empty,
    /// because the agent must be able to start without it.
    pub fn load(&self) -> Option<Record> {
        let read =
            || -> io::Result<Record> { Ok(state_dir::state(&state_dir::content(&self.path)?)?) };
        match read() {
            Ok(record) => Some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let aside = self.path.with_extension("damaged");
                tracing::error!(%error, file = %self.path.display(), aside = %aside.display(),
                    "cannot read the availability record; moving it aside and starting a new one");
                if let Err(error) = std::fs::rename(&self.path, &aside) {
                    tracing::warn!(%error, "cannot move the damaged availability record; it will be overwritten");
                }
                None
            }
        }
    }

    /// Writes the record in the background. Does nothing while an earlier write is still in
    /// progress, for example on a hung disk.
    pub fn save(&mut self, record: Record) {
        if self
            .writing
            .as_ref()
            .is_some_and(|writing| !writing.is_finished())
        {
            return;
        }

        let path = self.path.clone();
        self.writing = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = write(&path, &record) {
                tracing::warn!(%error, "cannot save the availability record; check the free space in node.state_dir");
            }
        }));
    }

    /// Writes the record and waits until it is on disk or `timeout` elapses.
    pub async fn flush(&mut self, record: Record, timeout: std::time::Duration) {
        let write = async {
            if let Some(writing) = self.writing.take() {
                let _ = writing.await;
            }
            self.save(record);
            if let Some(writing) = self.writing.take() {
                let _ = writing.await;
            }
        };
        let _ = tokio::time::timeout(timeout, write).await;
    }
}

fn write(path: &Path, record: &Record) -> io::Result<()> {
    let bytes = zstd::bulk::compress(&serde_json::to_vec(record)?, ZSTD_LEVEL)?;
    super::state_file::write(path, &bytes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mtxfleet_node::health::availability::Availabilities;
    use mtxfleet_wire::{AvailabilitySubject, Mono, UnixMillis};

    use super::*;

    #[tokio::test]
    async fn record_survives_a_restart_and_a_damaged_file_is_moved_aside() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let writer = state_dir::Writer {
            node: "n".parse().expect("valid"),
            instance: None,
        };
        let mut file = AvailabilityFile::new(&StateDir::open(dir.path(), writer).expect("made"));
        assert_eq!(file.load(), None);

        let mut kept = Availabilities::new(None, UnixMillis(0));
        for second in 0..20 {
            let seen = [(AvailabilitySubject::Node("a".into()), true)];
            kept.sample(
                Mono(Duration::from_secs(second)),
                UnixMillis(second * 1_000),
                seen,
            );
        }

        file.flush(kept.record(), Duration::from_secs(10)).await;
        assert_eq!(file.load(), Some(kept.record()));
        for damage in [
            &b"not zstd"[..],
            &zstd::bulk::compress(b"{\"version\":", 1).expect("compressed"),
        ] {
            std::fs::write(dir.path().join("availability.json.zst"), damage).expect("written");
            assert_eq!(file.load(), None);
            assert!(
                !dir.path().join("availability.json.zst").exists(),
                "put aside"
            );
        }

        file.flush(kept.record(), Duration::from_secs(10)).await;
        assert_eq!(file.load(), Some(kept.record()));
    }
}
