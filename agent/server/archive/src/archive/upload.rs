//! Uploads finished recording segments to the archive. A segment counts as finished once it has not
//! been modified for a few seconds. If it grows after all, it is uploaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_aws::StorageError;
use mtxfleet_drain::Archived;
use mtxfleet_mediamtx::recorded::time_in_name;
use mtxfleet_mp4::segment::SegmentFile;
use mtxfleet_node::effect::Pace;
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use super::on_disk::{Disk, Recorded};
use super::{Archive, Segment};

/// A recording file counts as finished once it has not been modified for this long, because
/// MediaMTX writes several times per second.
///
/// The disk is scanned at half this interval, or at three times this interval while the storage is
/// failing.
pub(super) const ENDED_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of concurrent uploads. If this many fail in one round and none succeeds, the
/// storage is considered down until the next round.
const MAX_CONCURRENT_UPLOADS: usize = 8;

/// The maximum duration of a round of uploads, as a multiple of [`ENDED_AFTER`]. Uploads that take
/// longer continue during later rounds.
const ROUND_FACTOR: u32 = 10;

/// The size in bytes of each segment of a stream, keyed by recording ID and segment number.
type Sizes = BTreeMap<(String, u64), u64>;

#[derive(Debug)]
struct Uploads {
    archive: Archive,
    disk: Disk,
    pace: watch::Receiver<Pace>,
    /// The segments that the archive already had for each stream, so that a restarted agent does
    /// not upload them again.
    archived: BTreeMap<StreamName, Sizes>,
    /// The upload tasks, one per stream. Each returns the start time of its round.
    in_flight: JoinSet<(Instant, StreamUpload)>,
    shared: Arc<Shared>,
    /// Files that the storage rejected in the last round. They are tried last, so that they do not
    /// block others.
    refused: BTreeSet<PathBuf>,
}

/// The state that all upload tasks share.
#[derive(Debug)]
struct Shared {
    free: Semaphore,
    /// The files that are being uploaded now.
    busy: Mutex<BTreeSet<PathBuf>>,
    round: Mutex<Round>,
}

/// Lists a file in [`Shared::busy`] until it is dropped, so that the file is tried again even if
/// its upload panics.
struct BusyFile<'a> {
    shared: &'a Shared,
    path: &'a Path,
}

impl<'a> BusyFile<'a> {
    fn new(shared: &'a Shared, path: &'a Path) -> Self {
        lock(&shared.busy).insert(path.to_owned());
        Self { shared, path }
    }
}

impl Drop for BusyFile<'_> {
    fn drop(&mut self) {
        lock(&self.shared.busy).remove(self.path);
    }
}

/// The outcome of one round of uploads.
#[derive(Debug, Default)]
struct Round {
    /// The number of files that the storage accepted.
    taken: usize,
    refused: BTreeSet<PathBuf>,
    /// The first error from the storage. `file_error` is the first error of any other kind.
    storage_error: Option<String>,
    file_error: Option<String>,
}

impl Round {
    fn is_storage_down(&self) -> bool {
        self.taken == 0 && self.refused.len() >= MAX_CONCURRENT_UPLOADS
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Archive {
    /// Starts uploading, until the receiver is dropped. After each round, an event reports how many
    /// files remain. Only files whose names pass `is_own` count.
    pub fn follow(
        &self,
        dir: PathBuf,
        is_own: fn(&str) -> bool,
        clock: Clock,
        pace: watch::Receiver<Pace>,
    ) -> mpsc::Receiver<Event> {
        let (events, receiver) = mpsc::channel(1);
        let disk = self.disk.get_or_init(|| Disk::new(dir, is_own)).clone();
        tokio::spawn(Uploads::new(self.clone(), disk, pace).run(clock, ENDED_AFTER, events));
        receiver
    }

    /// Returns, for each of these local files, whether the archive has all of it.
    pub async fn has_files(&self, paths: &[PathBuf]) -> Vec<bool> {
        let Some(disk) = self.disk.get() else {
            return vec![false; paths.len()];
        };
        let disk = disk.known().await;
        paths.iter().map(|path| disk.is_saved(path)).collect()
    }

    /// Returns each stream's oldest local file that the archive lacks.
    pub async fn backlog(&self) -> BTreeMap<StreamName, PathBuf> {
        let Some(disk) = self.disk.get() else {
            return BTreeMap::new();
        };
        let files = disk.known().await.files(|file| !file.is_saved);
        files
            .into_iter()
            .rev()
            .map(|file| (file.stream, file.path))
            .collect()
    }

    #[cfg(test)]
    pub(super) fn upload_by(&self, dir: PathBuf, ended_after: Duration) -> mpsc::Receiver<Event> {
        let (events, receiver) = mpsc::channel(1);
        let uploads = Uploads::new(
            self.clone(),
            Disk::new(dir, |_| true),
            watch::channel(Pace::Normal).1,
        );
        tokio::spawn(uploads.run(Clock::start(), ended_after, events));
        receiver
    }
}

impl Uploads {
    fn new(archive: Archive, disk: Disk, pace: watch::Receiver<Pace>) -> Self {
        let (archived, in_flight, refused, busy, round) = Default::default();
        let shared = Arc::new(Shared {
            free: Semaphore::new(MAX_CONCURRENT_UPLOADS),
            busy,
            round,
        });
        Self {
            archive,
            disk,
            pace,
            archived,
            in_flight,
            shared,
            refused,
        }
    }

    async fn run(mut self, clock: Clock, ended_after: Duration, events: mpsc::Sender<Event>) {
        let mut last_error = None;
        loop {
            let scanned_at = clock.mono();
            let Round {
                taken,
                refused,
                storage_error,
                file_error,
            } = self.round(ended_after).await;
            let pause = if taken == 0 && storage_error.is_some() {
                ended_after * 3
            } else {
                ended_after / 2
            };

            self.refused = refused;
            let disk = self.disk.known().await;
            // Count an unreadable directory as one recording that is left to upload. A drain then
            // does not terminate the machine while the directory's contents are unknown.
            let unlisted = disk.unlisted();
            let waiting = || disk.all().filter(|file| !file.is_saved);
            let left = (waiting().count() + unlisted.len()) as u32;
            let oldest = waiting().map(|file| file.written).min();
            let longest_wait = oldest.map_or(Duration::ZERO, |it| Clock::wall().since(it));
            drop(disk);

            let why = storage_error.or(unlisted.into_iter().next()).or(file_error);
            if why.is_some() && why != last_error {
                tracing::warn!(left, why, "some recordings could not be archived; retrying");
            }
            last_error.clone_from(&why);

            if events
                .send(Event::Archived(Archived {
                    sampled_at: scanned_at,
                    left,
                    longest_wait,
                    why,
                }))
                .await
                .is_err()
            {
                return;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn round(&mut self, ended_after: Duration) -> Round {
        // Use the time of the scan, not the current time, to decide whether a file is finished. A
        // round can be long, and MediaMTX may still be writing to a file that was open during the
        // scan.
        let scanned_at = Clock::wall();

        // List every directory during a drain, because the machine may be terminated as soon as no
        // file is left to upload.
        let is_draining = *self.pace.borrow() == Pace::Fast;
        let mut disk = self.disk.scan(scanned_at, is_draining).await;
        for path in disk.take_lost() {
            let path = path.display();
            tracing::error!(%path, "a recording was deleted before it was archived");
        }

        let mut left =
            disk.files(|file| !file.is_saved && scanned_at.since(file.written) >= ended_after);
        drop(disk);
        left.retain(|file| !lock(&self.shared.busy).contains(&file.path));
        left.sort_by_key(|file| self.refused.contains(&file.path));

        let mut of_streams: Vec<(StreamName, Vec<Recorded>)> = Vec::new();
        let mut indexes: BTreeMap<StreamName, usize> = BTreeMap::new();
        for file in left {
            let index = *indexes
                .entry(file.stream.clone())
                .or_insert(of_streams.len());
            if index == of_streams.len() {
                of_streams.push((file.stream.clone(), Vec::new()));
            }
            of_streams[index].1.push(file);
        }

        while let Some(done) = self.in_flight.try_join_next() {
            self.collect(done);
        }

        // Limit the duration of the round. Progress is reported after each round, and uploading a
        // backlog can take several hours.
        let began = Instant::now();
        let until = Instant::now() + ended_after * ROUND_FACTOR;
        let mut pending = of_streams.len();
        for (stream, files) in of_streams {
            let archived = self.archived.remove(&stream);
            let archive = self.archive.clone();
            let disk = self.disk.clone();
            let shared = Arc::clone(&self.shared);
            let of_stream = StreamUpload {
                archive,
                disk,
                shared,
                stream,
                archived,
                last: None,
            };

            self.in_flight
                .spawn(async move { (began, of_stream.upload(files, until).await) });
        }

        while pending > 0
            && let Ok(Some(done)) = tokio::time::timeout_at(until, self.in_flight.join_next()).await
        {
            pending -= usize::from(self.collect(done) == Some(began));
        }

        std::mem::take(&mut lock(&self.shared.round))
    }

    /// Stores the result of an upload task, and returns the start time of its round. A panic
    /// becomes an error of the current round, so that the other streams are still uploaded.
    fn collect(&mut self, done: Result<(Instant, StreamUpload), JoinError>) -> Option<Instant> {
        match done {
            Ok((began, upload)) => {
                if let Some(archived) = upload.archived {
                    self.archived.insert(upload.stream, archived);
                }
                Some(began)
            }
            Err(error) => {
                lock(&self.shared.round)
                    .file_error
                    .get_or_insert_with(|| format!("an upload failed: {error}"));
                None
            }
        }
    }
}

/// Uploads the files of one stream, oldest first.
#[derive(Debug)]
struct StreamUpload {
    archive: Archive,
    disk: Disk,
    shared: Arc<Shared>,
    stream: StreamName,
    archived: Option<Sizes>,
    /// The recording ID and segment number of the previous file, if that file was already in the
    /// archive.
    ///
    /// If the next file has the same size as the next archived segment, it is assumed to be
    /// uploaded too, and is not read.
    last: Option<(String, u64)>,
}

impl StreamUpload {
    /// Uploads the files until the deadline. A file that cannot be read is skipped.
    async fn upload(mut self, files: Vec<Recorded>, until: Instant) -> Self {
        let shared = Arc::clone(&self.shared);
        let mut before = None;
        for file in files {
            // Files can be out of order, because those that the storage rejected earlier are tried
            // last. In that case clear `self.last`, which is used to guess the next file's segment
            // number.
            if before.replace(file.written) > Some(file.written) {
                self.last = None;
            }

            // If an upload has not started by the deadline, leave the file to the next round.
            // Otherwise both rounds would upload it.
            let Ok(_permit) = tokio::time::timeout_at(until, shared.free.acquire()).await else {
                break;
            };
            if Instant::now() >= until || lock(&shared.round).is_storage_down() {
                break;
            }

            let busy = BusyFile::new(&shared, &file.path);
            let put = self.put(&file).await;
            if put.is_ok() {
                self.disk.known().await.note_saved(&file);
            }
            drop(busy);

            let mut round = lock(&shared.round);
            match put {
                Ok(()) => round.taken += 1,
                Err(error)
                    if error
                        .downcast_ref::<StorageError>()
                        .is_some_and(StorageError::is_storage_error) =>
                {
                    round.refused.insert(file.path);
                    round.storage_error.get_or_insert_with(|| error.to_string());
                }
                Err(error) => {
                    round
                        .file_error
                        .get_or_insert_with(|| format!("{}: {error:#}", file.path.display()));
                }
            }
        }

        self
    }

    async fn put(&mut self, Recorded { path, size, .. }: &Recorded) -> anyhow::Result<()> {
        let next = self
            .last
            .take()
            .map(|(run, number)| (run, number.saturating_add(1)));
        if next.as_ref().is_some_and(|next| self.has(next, *size)) {
            self.last = next;
            return Ok(());
        }

        let of = path.clone();
        let size = *size;
        let found = tokio::task::spawn_blocking(move || read_segment(&of, size)).await?;

        // Skip a file without a readable header or frame, because nothing can play it.
        let Some(segment) = found? else { return Ok(()) };
        let key = segment.key(&self.stream);
        if self.archived.is_none() {
            let archived = self
                .archive
                .segments(&self.stream, segment.begin, UnixMillis(u64::MAX))
                .await?;
            self.archived = Some(
                archived
                    .found
                    .into_iter()
                    .map(|of| ((of.run, of.number), of.size))
                    .collect(),
            );
        }

        let own = (segment.run, segment.number);
        if self.has(&own, size) {
            self.last = Some(own);
        } else {
            self.archive.storage.put(&key, path, size).await?;
        }
        Ok(())
    }

    fn has(&self, segment: &(String, u64), size: u64) -> bool {
        self.archived
            .as_ref()
            .is_some_and(|archived| archived.get(segment) == Some(&size))
    }
}

/// Reads a file's segment metadata. Returns `None` if the file is not a segment or has no frames.
fn read_segment(path: &Path, size: u64) -> io::Result<Option<Segment>> {
    let named = path
        .file_name()
        .and_then(|name| time_in_name(name.to_str()?));
    let Some(mut file) = SegmentFile::open(File::open(path)?, named)? else {
        return Ok(None);
    };
    let begin = file.head.start;
    let end = match file.unbroken_end()? {
        Some(end) => end,
        // The archive cannot play frames that follow damage, but it must still keep them.
        None if file.tail()?.end.is_some() => begin,
        None => return Ok(None),
    };

    // Each file of a run needs a unique number. Old files have none, so use their start time.
    let number = if file.head.is_numbered() {
        file.head.number
    } else {
        begin.0
    };
    Ok(Some(Segment {
        begin,
        end,
        run: file.head.run,
        number,
        size,
    }))
}

#[cfg(test)]
mod tests {
    use super::super::tests::archive_at;
    use super::*;

    #[tokio::test]
    async fn upload_that_panics_is_reported_and_releases_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let store = mtxfleet_test_support::storage::Store::default();
        let mut uploads = Uploads::new(
            archive_at(store.start().await),
            Disk::new(folder.path().to_owned(), |_| true),
            watch::channel(Pace::Normal).1,
        );

        let shared = Arc::clone(&uploads.shared);
        let task = uploads.in_flight.spawn(async move {
            let _busy = BusyFile::new(&shared, Path::new("cam1/1.mp4"));
            panic!("a bug")
        });
        // The test's runtime has one thread, so the task runs to its end here.
        tokio::task::yield_now().await;
        assert!(task.is_finished());

        let why = uploads.round(ENDED_AFTER).await.file_error.unwrap();
        assert!(why.contains("a bug"), "{why}");
        assert!(lock(&uploads.shared.busy).is_empty());
    }
}
