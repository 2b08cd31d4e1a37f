//! Uploads finished recording segments to the archive. A segment counts as finished once it has not been modified for a
//! few seconds. If it grows after all, it is uploaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_ai_client::segment;
use mtxfleet_aws::StorageError;
use mtxfleet_drain::Archived;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_mediamtx::recorded::head;
use mtxfleet_node::effect::Pace;
use mtxfleet_node::event::Event;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::on_disk::{Disk, Recorded};
use super::tidying::Tidying;
use super::{Archive, Segment};

/// A file that has not been modified for this long is finished, since MediaMTX writes several times per second. The
/// disk is scanned at half this interval, or at three times this interval while the storage is failing.
pub(super) const ENDED_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of concurrent uploads. If this many fail in one round and none succeeds, the storage is
/// considered down until the next round.
const AT_A_TIME: usize = 8;

/// The maximum duration of a round, as a multiple of [`ENDED_AFTER`]. Slower uploads continue during later rounds.
const TURN: u32 = 10;

/// The sizes in bytes of a stream's segments, by run and sequence number.
type Sizes = BTreeMap<(String, u64), u64>;

#[derive(Debug)]
struct Uploads {
    archive: Archive,
    disk: Disk,
    pace: watch::Receiver<Pace>,
    /// The segments that the archive already had for each stream, so that a restarted agent does not upload them again.
    there: BTreeMap<StreamName, Sizes>,
    /// The upload tasks, one per stream. Each returns the start time of its round.
    on_way: JoinSet<(Instant, OfStream)>,
    shared: Arc<Shared>,
    /// Files that the storage rejected in the last round. They are tried last, so that they do not block others.
    refused: BTreeSet<PathBuf>,
}

/// The state that all upload tasks share.
#[derive(Debug)]
struct Shared {
    free: Semaphore,
    /// The files that are being uploaded now.
    busy: Mutex<BTreeSet<PathBuf>>,
    turn: Mutex<Turn>,
}

/// The outcome of one round of uploads.
#[derive(Debug, Default)]
struct Turn {
    /// The number of files that the storage accepted.
    taken: usize,
    refused: BTreeSet<PathBuf>,
    /// The first error from the storage. `file_error` is the first error from reading a file.
    by_storage: Option<String>,
    by_file: Option<String>,
}

impl Turn {
    fn is_in_vain(&self) -> bool {
        self.taken == 0 && self.refused.len() >= AT_A_TIME
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Archive {
    /// Starts uploading and cleaning up, until the receiver is dropped. After each round, an event reports how many
    /// files remain. `min_free` is the free space in bytes below which the node accepts no more cameras.
    pub fn follow(
        &self,
        folder: PathBuf,
        mediamtx: Arc<MediaMtx>,
        min_free: u64,
        clock: Clock,
        pace: watch::Receiver<Pace>,
    ) -> mpsc::Receiver<Event> {
        let (events, receiver) = mpsc::channel(1);
        let disk = Disk::new(folder.clone());
        let uploads = Uploads::new(self.clone(), disk.clone(), pace);
        let tidying = Tidying { folder, disk, mediamtx, min_free };
        tokio::spawn(async move {
            tokio::select! {
                () = uploads.run(clock, ENDED_AFTER, events) => {}
                () = tidying.run() => {}
            }
        });
        receiver
    }

    #[cfg(test)]
    pub(super) fn upload_by(&self, folder: PathBuf, ended_after: Duration) -> mpsc::Receiver<Event> {
        let (events, receiver) = mpsc::channel(1);
        let uploads = Uploads::new(self.clone(), Disk::new(folder), watch::channel(Pace::Calm).1);
        tokio::spawn(uploads.run(Clock::start(), ended_after, events));
        receiver
    }
}

impl Uploads {
    fn new(archive: Archive, disk: Disk, pace: watch::Receiver<Pace>) -> Self {
        let (there, on_way, refused, busy, turn) = Default::default();
        let shared = Arc::new(Shared { free: Semaphore::new(AT_A_TIME), busy, turn });
        Self { archive, disk, pace, there, on_way, shared, refused }
    }

    async fn run(mut self, clock: Clock, ended_after: Duration, events: mpsc::Sender<Event>) {
        let mut said = None;
        loop {
            let looked = clock.mono();
            let Turn { taken, refused, by_storage, by_file } = self.turn(ended_after).await;
            let pause = if taken == 0 && by_storage.is_some() { ended_after * 3 } else { ended_after / 2 };
            self.refused = refused;
            let disk = self.disk.known().await;
            // Count an unreadable directory as one pending recording, so that a drain does not terminate the machine
            // while its contents are unknown.
            let unlisted = disk.unlisted();
            let left = (disk.all().filter(|file| !file.is_saved).count() + unlisted.len()) as u32;
            drop(disk);
            let why = by_storage.or(unlisted.into_iter().next()).or(by_file);
            if why.is_some() && why != said {
                tracing::warn!(left, why, "some recordings could not be archived; retrying");
            }
            said.clone_from(&why);
            if events.send(Event::Archived(Archived { looked, left, why })).await.is_err() {
                return;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn turn(&mut self, ended_after: Duration) -> Turn {
        // Judge files by the time of the scan. A round can be long, and a file that was open at the scan may still be
        // open.
        let looked = Clock::wall();
        // Scan fully during a drain, because the machine may be terminated as soon as nothing is left.
        let is_draining = *self.pace.borrow() == Pace::Brisk;
        let mut disk = self.disk.look(looked, is_draining).await;
        for path in disk.take_lost() {
            let path = path.display();
            tracing::error!(%path, "a recording was deleted before it was archived, because the storage was unreachable for too \
             long or the disk was nearly full");
        }
        let mut left = disk.files(|_| true, |file| !file.is_saved && looked.since(file.written) >= ended_after);
        drop(disk);
        left.retain(|file| !lock(&self.shared.busy).contains(&file.path));
        left.sort_by_key(|file| self.refused.contains(&file.path));
        let mut of_streams: Vec<(StreamName, Vec<Recorded>)> = Vec::new();
        let mut places: BTreeMap<StreamName, usize> = BTreeMap::new();
        for file in left {
            let place = *places.entry(file.stream.clone()).or_insert(of_streams.len());
            if place == of_streams.len() {
                of_streams.push((file.stream.clone(), Vec::new()));
            }
            of_streams[place].1.push(file);
        }

        while let Some(done) = self.on_way.try_join_next() {
            let Ok((_, OfStream { stream, there, .. })) = done else { continue };
            self.there.extend(there.map(|there| (stream, there)));
        }
        // Limit the round, so that progress is reported while a backlog of several hours is uploaded.
        let (began, until) = (Instant::now(), Instant::now() + ended_after * TURN);
        let mut under_way = of_streams.len();
        for (stream, files) in of_streams {
            let there = self.there.remove(&stream);
            let (archive, disk, shared) = (self.archive.clone(), self.disk.clone(), Arc::clone(&self.shared));
            let of_stream = OfStream { archive, disk, shared, stream, there, last: None };
            self.on_way.spawn(async move { (began, of_stream.upload(files, until).await) });
        }
        while under_way > 0
            && let Ok(Some(done)) = tokio::time::timeout_at(until, self.on_way.join_next()).await
        {
            let Ok((of_turn, OfStream { stream, there, .. })) = done else { continue };
            under_way -= usize::from(of_turn == began);
            self.there.extend(there.map(|there| (stream, there)));
        }
        std::mem::take(&mut lock(&self.shared.turn))
    }
}

/// Uploads the files of one stream, oldest first.
#[derive(Debug)]
struct OfStream {
    archive: Archive,
    disk: Disk,
    shared: Arc<Shared>,
    stream: StreamName,
    there: Option<Sizes>,
    /// The run and number of the previous file, if it was already archived. The next file is skipped without being read
    /// if its size matches the next archived segment.
    last: Option<(String, u64)>,
}

impl OfStream {
    /// Uploads the files until the deadline. A file that cannot be read is skipped.
    async fn upload(mut self, files: Vec<Recorded>, until: Instant) -> Self {
        let (shared, mut before) = (Arc::clone(&self.shared), None);
        for file in files {
            // A previously rejected file is out of order, so the shortcut through `last` does not apply.
            if before.replace(file.written) > Some(file.written) {
                self.last = None;
            }
            // Leave files that have not started by the deadline to the next round, or both rounds would upload them.
            let Ok(_permit) = tokio::time::timeout_at(until, shared.free.acquire()).await else { break };
            if Instant::now() >= until || lock(&shared.turn).is_in_vain() {
                break;
            }
            lock(&shared.busy).insert(file.path.clone());
            let put = self.put(&file).await;
            if put.is_ok() {
                self.disk.known().await.note_saved(&file);
            }
            lock(&shared.busy).remove(&file.path);
            let mut turn = lock(&shared.turn);
            match put {
                Ok(()) => turn.taken += 1,
                Err(error) if error.downcast_ref::<StorageError>().is_some_and(StorageError::is_of_storage) => {
                    turn.refused.insert(file.path);
                    turn.by_storage.get_or_insert_with(|| error.to_string());
                }
                Err(error) => {
                    turn.by_file.get_or_insert_with(|| format!("{}: {error:#}", file.path.display()));
                }
            }
        }
        self
    }

    async fn put(&mut self, Recorded { path, size, .. }: &Recorded) -> anyhow::Result<()> {
        let next = self.last.take().map(|(run, number)| (run, number.saturating_add(1)));
        if next.as_ref().is_some_and(|next| self.has(next, *size)) {
            self.last = next;
            return Ok(());
        }
        let (of, size) = (path.clone(), *size);
        let found = tokio::task::spawn_blocking(move || described(&of, size)).await?;
        // A file without a valid segment cannot be played, so skip it.
        let Some(segment) = found? else { return Ok(()) };
        let key = segment.key(&self.stream);
        if self.there.is_none() {
            let there = self.archive.segments(&self.stream, segment.begin, UnixMillis(u64::MAX)).await?;
            self.there = Some(there.found.into_iter().map(|of| ((of.run, of.number), of.size)).collect());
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
        self.there.as_ref().is_some_and(|there| there.get(segment) == Some(&size))
    }
}

/// Reads a file's segment metadata. Returns `None` if the file is not a segment or has no frames.
fn described(path: &Path, size: u64) -> io::Result<Option<Segment>> {
    let Some((head, bytes)) = head(path)? else { return Ok(None) };
    match segment::end(&mut File::open(path)?, &bytes) {
        Ok(end) => Ok(Some(Segment { begin: head.start, end, run: head.run, number: head.number, size })),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        Err(error) => Err(error),
    }
}
