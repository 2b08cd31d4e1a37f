//! Finds the segment files of a recording, by time or by recording run (a series of segments
//! without gaps). A month of one camera is 86,400 files, so this module opens only files near the
//! requested position, caches their headers, and lists a directory only if it may have changed.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use mtxfleet_mediamtx::recorded::head;
use mtxfleet_mp4::segment::Head;
use mtxfleet_wire::UnixMillis;
use tokio::time::Instant;

/// The maximum number of segment file headers that are cached across all recording directories.
/// That many take about 20 MB.
const MAX_CACHED_HEADS: usize = 100_000;

/// The number of segments returned before and after a requested time, which is two hours of 30 s
/// segments. File names use local time, so this margin also covers names that are out of order
/// after the clocks were set back.
const NEIGHBOR_SEGMENTS: usize = 256;

/// The number of newest segments returned if no time is given, which is one day of 30 s segments.
const MAX_NEWEST_SEGMENTS: usize = 2_880;

/// The assumed resolution of a directory's modification time. Two changes within this time may get
/// the same modification time, because file system clocks may tick as rarely as 100 times per
/// second.
const MTIME_GRANULARITY: Duration = Duration::from_millis(100);

/// An apparently unchanged directory is listed again after this time, because some file systems do
/// not update directory modification times.
const LISTING_TTL: Duration = Duration::from_secs(5);

/// Selects segments of a stream by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    Near(UnixMillis),
    Between(UnixMillis, UnixMillis),
}

/// The cache of all recording directories. Each has its own lock, so only requests for the same
/// directory wait for each other.
#[derive(Debug, Default)]
pub(super) struct Directories(Mutex<HashMap<PathBuf, CachedDirectory>>);

#[derive(Debug, Default)]
struct CachedDirectory {
    directory: Arc<Mutex<Directory>>,
    heads: usize,
}

#[derive(Debug, Default)]
struct Directory {
    /// The headers of the files that have been read and still exist, by file name.
    heads: HashMap<OsString, Head>,
    /// The directory's modification time, and when that value was first observed.
    changed: Option<(SystemTime, Instant)>,
    /// The recording ID and number of each segment that is known to have no successor in its
    /// recording. The list is valid only while the directory is unchanged.
    last: Vec<(String, u64)>,
}

/// The files of a directory, sorted by name. This is chronological order, except for the repeated
/// hour when clocks are set back.
struct Files<'a> {
    names: Vec<OsString>,
    heads: &'a mut HashMap<OsString, Head>,
    /// Reads a file's header. It returns `None` for a corrupt or newly created file, and that
    /// result is not cached.
    read: &'a mut dyn FnMut(&OsStr) -> Option<Head>,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Directories {
    /// Returns the selected segments, sorted by start time.
    pub(super) fn segments(&self, path: &Path, selection: Selection) -> Vec<Head> {
        self.with_directory(path, |directory| {
            directory
                .files(path, &mut |name| read(path, name))
                .segments(selection)
        })
    }

    pub(super) fn segment(&self, path: &Path, run: &str, number: u64) -> Option<PathBuf> {
        let known = self
            .with_directory(path, |directory| directory.known(run, number))
            .map(|(name, _)| path.join(name));
        let first = || {
            self.of_run(path, run, number)
                .into_iter()
                .next()
                .filter(|(_, head)| head.number == number)
        };
        known.or_else(|| first().map(|(path, _)| path))
    }

    /// Returns the segments of the continuous recording with the ID `run`, in order from segment
    /// `number`. The result includes at least the next existing segment.
    pub(super) fn of_run(&self, path: &Path, run: &str, number: u64) -> Vec<(PathBuf, Head)> {
        let read = &mut |name: &OsStr| read(path, name);
        let found = self.with_directory(path, |directory| {
            directory.of_run(path, (run, number), Instant::now(), read)
        });
        found
            .into_iter()
            .map(|(name, head)| (path.join(name), head))
            .collect()
    }

    fn with_directory<T>(
        &self,
        path: &Path,
        with_directory: impl FnOnce(&mut Directory) -> T,
    ) -> T {
        let directory = Arc::clone(&lock(&self.0).entry(path.to_owned()).or_default().directory);
        let (found, heads) = {
            let mut directory = lock(&directory);
            (with_directory(&mut directory), directory.heads.len())
        };
        let mut all = lock(&self.0);
        if let Some(known) = all.get_mut(path) {
            known.heads = heads;
        }
        if heads == 0 {
            all.remove(path);
        }
        if all.values().map(|known| known.heads).sum::<usize>() > MAX_CACHED_HEADS {
            all.retain(|other, known| other == path && known.heads <= MAX_CACHED_HEADS);
        }

        found
    }
}

fn read(directory: &Path, name: &OsStr) -> Option<Head> {
    let path = directory.join(name);
    ignore_unreadable(head(&path), &path)
        .flatten()
        .map(|(head, _)| head)
}

/// Treats a file that cannot be read as missing, and logs one warning if the cause is permissions.
fn ignore_unreadable<T>(read: io::Result<T>, path: &Path) -> Option<T> {
    static WARNED: Once = Once::new();
    if read
        .as_ref()
        .is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    {
        WARNED.call_once(|| {
            let path = path.display();
            tracing::warn!(%path, "the agent's user has no permission to read recordings, so workers can locate \
                 frames only by time");
        });
    }
    read.ok()
}

impl Directory {
    fn files<'a>(
        &'a mut self,
        path: &Path,
        read: &'a mut dyn FnMut(&OsStr) -> Option<Head>,
    ) -> Files<'a> {
        let entries = ignore_unreadable(fs::read_dir(path), path)
            .into_iter()
            .flatten()
            .flatten();
        let entries = entries.map(|entry| entry.file_name());
        let names = entries.filter(|name| {
            Path::new(name)
                .extension()
                .is_some_and(|extension| extension == "mp4")
        });
        Files::new(names.collect(), &mut self.heads, read)
    }

    fn known(&self, run: &str, number: u64) -> Option<(OsString, Head)> {
        let found = self
            .heads
            .iter()
            .find(|(_, head)| head.number == number && head.run == run);
        found.map(|(name, head)| (name.clone(), head.clone()))
    }

    fn of_run(
        &mut self,
        path: &Path,
        (run, number): (&str, u64),
        now: Instant,
        read: &mut dyn FnMut(&OsStr) -> Option<Head>,
    ) -> Vec<(OsString, Head)> {
        let own = self.known(run, number);
        let next = number.checked_add(1).and_then(|next| self.known(run, next));
        let changed = fs::metadata(path).and_then(|about| about.modified()).ok();
        let is_unchanged = self.changed.is_some_and(|(last, since)| {
            Some(last) == changed && now.saturating_duration_since(since) < LISTING_TTL
        });
        let is_last = || {
            self.last
                .iter()
                .any(|(of, last)| of == run && *last == number)
        };
        if is_unchanged && own.is_some() && (next.is_some() || is_last()) {
            return own.into_iter().chain(next).collect();
        }

        if !is_unchanged {
            self.changed = changed.map(|changed| (changed, now));
            self.last.clear();
        }

        let own = own.map(|(name, _)| name);
        let mut found = self.files(path, read).of_run(own, run, number);
        found.sort_by_key(|(_, head)| head.number);

        // Once the timestamp granularity has passed, any new file will change the directory's
        // modification time.
        let is_certain = self
            .changed
            .is_some_and(|(_, since)| now.saturating_duration_since(since) >= MTIME_GRANULARITY);
        if let ([(_, only)], true) = (&found[..], is_certain)
            && only.number == number
        {
            self.last.push((run.to_owned(), number));
        }
        found
    }
}

impl<'a> Files<'a> {
    fn new(
        mut names: Vec<OsString>,
        heads: &'a mut HashMap<OsString, Head>,
        read: &'a mut dyn FnMut(&OsStr) -> Option<Head>,
    ) -> Self {
        names.sort_unstable();
        heads.retain(|name, _| names.binary_search(name).is_ok());
        Self { names, heads, read }
    }

    fn head(&mut self, at: usize) -> Option<&Head> {
        let name = self.names.get(at)?;
        if !self.heads.contains_key(name) {
            let head = (self.read)(name)?;
            self.heads.insert(name.clone(), head);
        }
        self.heads.get(name)
    }

    /// Returns the number of files that started at or before `time`.
    fn started_by(&mut self, time: UnixMillis) -> usize {
        let mut from = 0;
        let mut to = self.names.len();
        while from < to {
            let middle = from.midpoint(to);
            // If the file in the middle is corrupt, use the next readable file for this step of the
            // binary search.
            let probe = (middle..to).find_map(|at| Some((at, self.head(at)?.start)));
            match probe {
                Some((at, start)) if start <= time => from = at + 1,
                _ => to = middle,
            }
        }

        from
    }

    fn segments(&mut self, selection: Selection) -> Vec<Head> {
        let mut found = Vec::new();
        match selection {
            Selection::Near(time) => {
                let index = self.started_by(time);
                let end = self.names.len();
                found.extend(
                    (0..index)
                        .rev()
                        .filter_map(|at| self.head(at).cloned())
                        .take(NEIGHBOR_SEGMENTS),
                );
                found.extend(
                    (index..end)
                        .filter_map(|at| self.head(at).cloned())
                        .take(NEIGHBOR_SEGMENTS),
                );
            }
            Selection::Between(from, to) => {
                let mut before = 0;
                for at in (0..self.started_by(to)).rev() {
                    let Some(head) = self.head(at).cloned() else {
                        continue;
                    };
                    before += usize::from(head.start <= from);
                    found.push(head);
                    if before > NEIGHBOR_SEGMENTS
                        || from.0 == 0 && found.len() == MAX_NEWEST_SEGMENTS
                    {
                        break;
                    }
                }
            }
        }

        found.sort_by_key(|head| (head.start, head.number));
        if let Selection::Between(from, _) = selection {
            // Keep the last segment that started before `from`, because it may extend past `from`.
            let started_by = found.partition_point(|head| head.start <= from);
            found.drain(..started_by.saturating_sub(1));
        }
        found
    }

    /// Returns the segments of the continuous recording with the ID `run`, from `number` onwards.
    ///
    /// If the file name `own` is given, the search covers the files around it. Otherwise it covers
    /// the newest files.
    fn of_run(&mut self, own: Option<OsString>, run: &str, number: u64) -> Vec<(OsString, Head)> {
        let all = self.names.len();
        let near = match own {
            Some(name) => {
                let index = self
                    .names
                    .binary_search(&name)
                    .unwrap_or_else(|index| index);
                index.saturating_sub(NEIGHBOR_SEGMENTS)..(index + NEIGHBOR_SEGMENTS).min(all)
            }
            None => all.saturating_sub(MAX_NEWEST_SEGMENTS)..all,
        };
        let found = near.filter_map(|at| {
            let head = self
                .head(at)
                .filter(|head| head.run == run && head.number >= number)
                .cloned()?;
            Some((self.names[at].clone(), head))
        });

        found.collect()
    }
}

#[cfg(test)]
mod tests;
