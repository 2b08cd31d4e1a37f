//! Stores the checkpoint on disk, so that it survives Redis outages. If two instances of a worker
//! write the same file, the one that started later wins, as in Redis.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_wire::{Checkpoint, InvalidCheckpoint, StreamName, WorkerId};
use serde::Serialize;

use crate::clock::wall_now;

/// The maximum journal size in bytes. A checkpoint is about 2 KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Temporary files older than this were left behind by a crash.
const STALE_TEMP_FILE_AGE: Duration = Duration::from_secs(3_600);

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("{}: cannot be {doing}", path.display())]
    Io {
        path: PathBuf,
        doing: &'static str,
        #[source]
        source: std::io::Error,
    },
    #[error("{}: {why}. Remove the file to resume from the checkpoint in Redis, or from the live \
         stream if there is none", path.display())]
    Invalid {
        path: PathBuf,
        #[source]
        why: InvalidCheckpoint,
    },
}

/// The contents of the journal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct JournalRecord {
    /// The epoch (a counter that rises with each claim on the checkpoint) under which the record
    /// was written. It is 0 if Redis has been unreachable since startup.
    pub epoch: u64,
    pub checkpoint: Checkpoint,
}

#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    worker: WorkerId,
    stream: StreamName,
    /// The highest claim epoch that was read from or written to the journal file. The epoch rises
    /// each time a worker instance claims the checkpoint.
    epoch: AtomicU64,
    /// This instance's start time in microseconds since the Unix epoch. If this instance reads a
    /// record with a later start time, the value is raised above that time, so that this instance
    /// still counts as the newer one.
    began: AtomicU64,
}

/// The JSON form of the journal file: the checkpoint record and the start time of the worker
/// instance that wrote it.
#[derive(Serialize)]
struct Written<'a> {
    /// The start time of the instance that wrote the record. Older releases omit it.
    began: u64,
    #[serde(flatten)]
    page: &'a JournalRecord,
}

/// Shortens a file name to fit the 255-byte limit by replacing its end with a hash.
fn short(name: String) -> String {
    use sha2::Digest as _;
    use std::fmt::Write as _;

    const MAX_NAME_BYTES: usize = 250;
    if name.len() <= MAX_NAME_BYTES {
        return name;
    }

    let mut short: String = name.chars().take(100).collect();
    short.push('%');
    for byte in &sha2::Sha256::digest(name.as_bytes())[..16] {
        let _ = write!(short, "{byte:02x}");
    }
    short + ".json"
}

impl Journal {
    pub(crate) fn open(
        folder: &Path,
        worker: &WorkerId,
        stream: &StreamName,
    ) -> Result<Self, JournalError> {
        // Replace slashes so that they do not create directories. IDs may contain `~` but not `%`,
        // so `%` is unambiguous.
        let name = format!("{worker}%{}.json", stream.as_str().replace('/', "%"));
        let path = folder.join(short(name));
        std::fs::create_dir_all(folder).map_err(|source| JournalError::Io {
            path: folder.to_owned(),
            doing: "created as a directory",
            source,
        })?;

        let began = u64::try_from(wall_now().as_micros()).unwrap_or_default();
        let journal = Self {
            path,
            worker: worker.clone(),
            stream: stream.clone(),
            epoch: 0.into(),
            began: began.into(),
        };
        journal.clean();
        Ok(journal)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Relaxed)
    }

    pub(crate) fn began(&self) -> u64 {
        self.began.load(Relaxed)
    }

    /// If an instance that started later has written this journal, returns its start time.
    pub(crate) fn newer_instance(&self) -> Option<u64> {
        let page: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&self.path).ok()?).ok()?;
        page["began"].as_u64().filter(|began| *began > self.began())
    }

    /// Removes temporary files left behind by a crash. Recent files may belong to a running
    /// instance and are kept.
    fn clean(&self) {
        let (Some(folder), Some(stem)) = (self.path.parent(), self.path.file_stem()) else {
            return;
        };
        let is_ours = |name: &std::ffi::OsStr| {
            let name = name.to_string_lossy();
            let stem = stem.to_string_lossy();
            name.strip_prefix(&*stem)
                .is_some_and(|rest| rest.starts_with('.') && rest.ends_with(".new"))
        };
        let is_old = |entry: &std::fs::DirEntry| {
            let age = entry
                .metadata()
                .and_then(|found| found.modified())
                .map(|at| at.elapsed().unwrap_or_default());
            age.is_ok_and(|age| age > STALE_TEMP_FILE_AGE)
        };

        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            if is_ours(&entry.file_name()) && is_old(&entry) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }

    /// Reads the journal. Returns `None` if the file does not exist.
    pub(crate) fn read(&self) -> Result<Option<JournalRecord>, JournalError> {
        let io = |source| JournalError::Io {
            path: self.path.clone(),
            doing: "read",
            source,
        };
        let invalid = |why| JournalError::Invalid {
            path: self.path.clone(),
            why,
        };
        match std::fs::metadata(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io(error)),
            Ok(found) if found.len() > MAX_FILE_BYTES => {
                return Err(invalid(InvalidCheckpoint::Damaged(format!(
                    "it has {} bytes",
                    found.len()
                ))));
            }
            Ok(_) => {}
        }

        let bytes = std::fs::read(&self.path).map_err(io)?;
        let page: serde_json::Value = serde_json::from_slice(&bytes)
            .map_err(|error| invalid(InvalidCheckpoint::Damaged(error.to_string())))?;
        let epoch = page["epoch"].as_u64();
        let epoch = epoch
            .ok_or_else(|| invalid(InvalidCheckpoint::Damaged("it has no epoch".to_owned())))?;
        let checkpoint =
            Checkpoint::read(&page["checkpoint"].to_string(), &self.worker, &self.stream)
                .map_err(invalid)?;
        self.epoch.fetch_max(epoch, Relaxed);
        self.began.fetch_max(
            page["began"]
                .as_u64()
                .map_or(0, |began| began.saturating_add(1)),
            Relaxed,
        );
        Ok(Some(JournalRecord { epoch, checkpoint }))
    }

    /// Writes the record atomically through a temporary file. If a newer worker instance has
    /// written the journal, writes nothing and returns that instance's start time.
    pub(crate) fn write(&self, page: &JournalRecord) -> Result<Option<u64>, JournalError> {
        if let Some(began) = self.newer_instance() {
            return Ok(Some(began));
        }
        let page = JournalRecord {
            epoch: page.epoch.max(self.epoch()),
            ..page.clone()
        };
        self.epoch.store(page.epoch, Relaxed);

        // Each instance uses its own temporary file.
        let temp_path = self.path.with_extension(format!("{}.new", self.began()));
        let text = serde_json::to_vec(&Written {
            began: self.began(),
            page: &page,
        })
        .unwrap_or_default();
        let written = std::fs::File::create(&temp_path).and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_data()
        });
        let done = written.and_then(|()| std::fs::rename(&temp_path, &self.path));

        done.map_err(|source| JournalError::Io {
            path: self.path.clone(),
            doing: "written",
            source,
        })?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{CHECKPOINT_SCHEMA, CheckpointFrame, UnixMillis};

    use super::*;

    fn journal(folder: &Path) -> Journal {
        let worker = WorkerId::new("w").expect("valid");
        let stream = StreamName::new("site/cam1").expect("valid");
        Journal::open(folder, &worker, &stream).expect("a folder")
    }

    fn page(epoch: u64) -> JournalRecord {
        let checkpoint = Checkpoint {
            schema: CHECKPOINT_SCHEMA,
            worker: WorkerId::new("w").expect("valid"),
            stream: StreamName::new("site/cam1").expect("valid"),
            encoding: "h265".to_owned(),
            clock_rate: 90_000,
            done: 3,
            frames: vec![CheckpointFrame {
                hash: 1,
                time: 2,
                wall_us: 3,
            }],
            updated: UnixMillis(4),
        };

        JournalRecord { epoch, checkpoint }
    }

    #[test]
    fn long_names_get_distinct_files() {
        let folder = tempfile::tempdir().expect("made");
        let worker: WorkerId = "w".repeat(128).parse().expect("valid");
        let stream = |last: &str| {
            ("s".repeat(255) + last)
                .parse::<StreamName>()
                .expect("valid")
        };
        let a = stream("a");
        let b = stream("b");
        let paths = [&a, &b].map(|stream| {
            let journal = Journal::open(folder.path(), &worker, stream).expect("opened");
            assert!(
                journal
                    .read()
                    .expect("a missing file is not an error")
                    .is_none()
            );
            journal.path
        });

        assert_ne!(paths[0], paths[1]);
    }

    #[test]
    fn journal_survives_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(journal(folder.path()).read().expect("readable"), None);
        journal(folder.path()).write(&page(5)).expect("written");
        let next = journal(folder.path());
        assert_eq!(next.read().expect("readable"), Some(page(5)));

        // A record has epoch 0 until Redis is reachable. Writing such a record keeps the epoch that
        // the journal already has.
        next.write(&page(0)).expect("written");
        assert_eq!(
            journal(folder.path()).read().expect("readable"),
            Some(page(5))
        );
    }

    #[test]
    fn newer_instance_takes_over_the_journal() {
        let folder = tempfile::tempdir().expect("a folder");
        let begun = |began: u64| {
            let copy = journal(folder.path());
            copy.began.store(began, Relaxed);
            assert!(copy.read().is_ok());
            copy
        };
        let old = begun(10);
        assert_eq!(old.write(&page(0)).expect("written"), None);

        // The second instance counts as newer even though the clock went back.
        let new = begun(7);
        assert_eq!(
            old.write(&page(0)).expect("written"),
            None,
            "the new instance has not written yet"
        );
        assert_eq!(new.write(&page(0)).expect("written"), None);
        assert_eq!(
            (old.newer_instance(), new.newer_instance()),
            (Some(11), None)
        );
        assert_eq!(old.write(&page(0)).expect("read"), Some(11));
        assert_eq!(
            std::fs::read_dir(folder.path()).expect("a folder").count(),
            1,
            "no temporary files remain"
        );
    }

    #[test]
    fn invalid_journal_error_names_the_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let written = journal(folder.path());
        for text in [
            "",
            "{}",
            "{\"epoch\":1}",
            "{\"epoch\":1,\"checkpoint\":{\"schema\":9}}",
            "\u{0}",
        ] {
            std::fs::write(&written.path, text).expect("written");
            let error = written.read().expect_err(text).to_string();
            assert!(error.contains("w%site%cam1.json"), "{error}");
        }
    }
}
