//! Scans the recordings on this node's disk. The node uses the result to know which recordings
//! would be lost with its machine, and whether the disk is large enough for the configured
//! retention.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use mtxfleet_node::server::sample::StoredStream;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(300);

/// The pause after a scan, as a multiple of the scan's duration. Scans can be slow, because a month
/// of recordings is a million files.
const PAUSE_FACTOR: u32 = 200;

/// The number of files per stream whose size is read. The stream's total size is estimated from
/// this sample.
const SAMPLED_FILES: usize = 16;

/// The recordings of each stream. `None` if the directory cannot be read.
pub type Stored = Option<BTreeMap<StreamName, StoredStream>>;

/// Scans `directory` until the receiver is dropped.
pub async fn watch(directory: PathBuf, results: mpsc::Sender<Stored>) {
    loop {
        let started = Instant::now();
        let directory = directory.clone();
        let (done, scanned) = oneshot::channel();

        // Use a plain thread instead of `spawn_blocking`. A network file system can block forever,
        // and a blocked `spawn_blocking` task would keep the agent from exiting.
        std::thread::spawn(move || done.send(scan(&directory).ok()));
        if results.send(scanned.await.ok().flatten()).await.is_err() {
            return;
        }
        tokio::time::sleep((started.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL))
            .await;
    }
}

fn scan(root: &Path) -> io::Result<BTreeMap<StreamName, StoredStream>> {
    let mut streams = BTreeMap::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        let name = directory.strip_prefix(root).ok().and_then(Path::to_str);
        let stream = name.and_then(|name| StreamName::new(name).ok());
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries,
            // Skip two harmless cases: a directory that MediaMTX has just removed because it was
            // empty, and an unreadable directory that belongs to no stream, such as `lost+found`.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    || stream.is_none() && directory != root =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };

        let mut files = Vec::new();
        for entry in entries.flatten() {
            let name = entry.file_name();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            } else if Path::new(&name)
                .extension()
                .is_some_and(|extension| extension == "mp4" || extension == "ts")
            {
                files.push(name);
            }
        }

        files.sort_unstable();
        let step = files.len().div_ceil(SAMPLED_FILES).max(1);
        let sampled = files
            .iter()
            .rev()
            .skip(1)
            .step_by(step)
            .chain(files.first())
            .chain(files.last());
        let sampled: Vec<_> = sampled
            .filter_map(|name| fs::metadata(directory.join(name)).ok())
            .collect();
        let written = || {
            let times = sampled
                .iter()
                .filter_map(|file| file.modified().ok()?.duration_since(UNIX_EPOCH).ok());
            times.map(|time| UnixMillis(time.as_millis() as u64))
        };

        if let (Some(stream), Some(oldest), Some(newest)) =
            (stream, written().min(), written().max())
        {
            let bytes = sampled.iter().map(fs::Metadata::len).sum::<u64>() / sampled.len() as u64
                * files.len() as u64;
            streams.insert(
                stream,
                StoredStream {
                    bytes,
                    oldest,
                    newest,
                },
            );
        }
    }

    Ok(streams)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_found_with_their_size_and_period() {
        let root = tempfile::tempdir().expect("a directory");
        for directory in ["site/gate", "empty"] {
            fs::create_dir_all(root.path().join(directory)).expect("created");
        }

        for number in 100..200 {
            let file = fs::File::create(root.path().join(format!("site/gate/{number}.mp4")))
                .expect("created");
            file.set_len(1_000).expect("extended");
            file.set_modified(UNIX_EPOCH + Duration::from_secs(number))
                .expect("dated");
        }

        let gate = StoredStream {
            bytes: 100_000,
            oldest: UnixMillis(100_000),
            newest: UnixMillis(199_000),
        };
        assert_eq!(
            scan(root.path()).expect("readable"),
            [(StreamName::new("site/gate").expect("valid"), gate)].into()
        );
        assert!(
            scan(&root.path().join("not-created-yet"))
                .expect("a missing directory is empty")
                .is_empty()
        );
    }
}
