//! Tracks the recording files on this node's disk and whether each has been uploaded.
//!
//! A month of recordings is a million files, but MediaMTX only writes to the newest. A directory is
//! therefore listed again only when its modification time changes, and only files that may still
//! grow are checked.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use mtxfleet_wire::{StreamName, UnixMillis};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The resolution of the file system's clock. Two changes within one tick get the same modification
/// time.
const TICK: Duration = Duration::from_millis(100);

/// A directory that appears unchanged is listed again after this long, because some file systems do
/// not update directory times.
const MAX_LISTING_AGE: Duration = Duration::from_secs(60);

/// MediaMTX may still append to a file that it modified within this time. The newest file counts as
/// open regardless of its age.
const OPEN_FILE_WINDOW: Duration = Duration::from_secs(60);

/// The disk index that the upload tasks share. It is cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Disk(Arc<Mutex<OnDisk>>);

/// The contents of the recording directory at the last scan. Each stream has its own subdirectory.
#[derive(Debug)]
pub(super) struct OnDisk {
    dir: PathBuf,
    /// Whether MediaMTX may have written a file with this name.
    is_own: fn(&str) -> bool,
    dirs: BTreeMap<PathBuf, Directory>,
    /// Files that were deleted before they were uploaded, and have not been reported yet.
    lost: BTreeSet<PathBuf>,
}

#[derive(Debug, Default)]
struct Directory {
    /// The stream whose recordings this directory holds, if its path is a valid stream name.
    stream: Option<StreamName>,
    /// The directory's modification time and when it was listed. `None` forces another listing.
    listed: Option<(UnixMillis, UnixMillis)>,
    dirs: Vec<PathBuf>,
    files: HashMap<OsString, SegmentFile>,
    /// The files that MediaMTX may still write to.
    open: Vec<OsString>,
    /// The error of the last listing, if it failed. The other fields are then stale.
    unlisted: Option<io::Error>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentFile {
    pub(super) written: UnixMillis,
    size: u64,
    /// True if the file has been uploaded at its current size.
    pub(super) is_saved: bool,
}

/// A recording file that MediaMTX wrote.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Recorded {
    /// The modification time. It is the first field so that files sort oldest first, the order in
    /// which MediaMTX deletes them.
    pub(super) written: UnixMillis,
    pub(super) path: PathBuf,
    pub(super) stream: StreamName,
    pub(super) size: u64,
    pub(super) is_saved: bool,
}

impl Disk {
    pub(super) fn new(dir: PathBuf, is_own: fn(&str) -> bool) -> Self {
        let (dirs, lost) = Default::default();
        Self(Arc::new(Mutex::new(OnDisk {
            dir,
            is_own,
            dirs,
            lost,
        })))
    }

    /// Scans the disk. If `full` is set, lists every directory regardless of its modification time.
    pub(super) async fn scan(&self, now: UnixMillis, full: bool) -> OwnedMutexGuard<OnDisk> {
        self.update(move |known| known.scan(now, full)).await
    }

    /// Runs `scan` on a blocking thread. If it panics, the recording directory is marked as
    /// unreadable. Otherwise a drain could conclude from the partial index that every file has been
    /// uploaded.
    async fn update(
        &self,
        scan: impl FnOnce(&mut OnDisk) + Send + 'static,
    ) -> OwnedMutexGuard<OnDisk> {
        let mut known = self.known().await;
        let scanning = tokio::task::spawn_blocking(move || {
            scan(&mut known);
            known
        });

        match scanning.await {
            Ok(known) => known,
            Err(error) => {
                let mut known = self.known().await;
                let path = known.dir.clone();
                let root = known.dirs.entry(path).or_default();
                root.listed = None;
                root.unlisted = Some(io::Error::other(format!("the scan failed: {error}")));
                known
            }
        }
    }

    /// Returns the result of the last scan.
    pub(super) async fn known(&self) -> OwnedMutexGuard<OnDisk> {
        Arc::clone(&self.0).lock_owned().await
    }
}

impl OnDisk {
    fn scan(&mut self, now: UnixMillis, full: bool) {
        let mut before = std::mem::take(&mut self.dirs);
        let mut paths = vec![self.dir.clone()];
        while let Some(path) = paths.pop() {
            if mtxfleet_sys::disk::is_private_to_another(&self.dir, &path) {
                continue;
            }
            let mut dir = before.remove(&path).unwrap_or_else(|| {
                let name = path.strip_prefix(&self.dir).ok().and_then(Path::to_str);
                Directory {
                    stream: name.and_then(|name| StreamName::new(name).ok()),
                    ..Directory::default()
                }
            });
            let lost = dir.scan(&path, now, full, self.is_own);
            self.lost
                .extend(lost.into_iter().map(|name| path.join(name)));
            paths.extend(dir.dirs.iter().cloned());
            self.dirs.insert(path, dir);
        }

        for (path, dir) in before {
            let lost = dir.files.into_iter().filter(|(_, file)| !file.is_saved);
            self.lost.extend(lost.map(|(name, _)| path.join(name)));
        }
    }

    /// Returns the matching files, oldest first.
    pub(super) fn files(&self, is_wanted: impl Fn(&SegmentFile) -> bool) -> Vec<Recorded> {
        let mut found = Vec::new();
        for (path, dir) in &self.dirs {
            let Some(stream) = &dir.stream else {
                continue;
            };
            let wanted = dir.files.iter().filter(|(_, file)| is_wanted(file));
            found.extend(wanted.map(
                |(
                    name,
                    &SegmentFile {
                        written,
                        size,
                        is_saved,
                    },
                )| Recorded {
                    written,
                    path: path.join(name),
                    stream: stream.clone(),
                    size,
                    is_saved,
                },
            ));
        }

        found.sort_unstable();
        found
    }

    pub(super) fn is_saved(&self, path: &Path) -> bool {
        let file = || self.dirs.get(path.parent()?)?.files.get(path.file_name()?);
        file().is_some_and(|file| file.is_saved)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &SegmentFile> {
        self.dirs.values().flat_map(|dir| dir.files.values())
    }

    /// Returns an error message for each recording directory that cannot be listed. Other
    /// directories, such as `lost+found`, are ignored.
    pub(super) fn unlisted(&self) -> Vec<String> {
        let ours = self
            .dirs
            .iter()
            .filter(|(path, dir)| dir.stream.is_some() || **path == self.dir);
        ours.filter_map(|(path, dir)| {
            Some(format!("{}: {}", path.display(), dir.unlisted.as_ref()?))
        })
        .collect()
    }

    /// Marks a file as uploaded, unless it has grown in the meantime.
    pub(super) fn note_saved(&mut self, file: &Recorded) {
        self.lost.remove(&file.path);
        let dir = file.path.parent().and_then(|dir| self.dirs.get_mut(dir));
        let known = dir
            .zip(file.path.file_name())
            .and_then(|(dir, name)| dir.files.get_mut(name));
        if let Some(known) = known.filter(|known| known.size == file.size) {
            known.is_saved = true;
        }
    }

    pub(super) fn take_lost(&mut self) -> BTreeSet<PathBuf> {
        std::mem::take(&mut self.lost)
    }
}

impl Directory {
    /// Updates this directory's state. Returns the names of files that disappeared before they were
    /// uploaded.
    fn scan(
        &mut self,
        path: &Path,
        now: UnixMillis,
        full: bool,
        is_own: fn(&str) -> bool,
    ) -> Vec<OsString> {
        let changed = fs::metadata(path).ok().map(|metadata| modified(&metadata));
        let is_unchanged = |(last, since): (UnixMillis, UnixMillis)| {
            Some(last) == changed && since <= now && now.since(since) < MAX_LISTING_AGE
        };
        let lost = if !full && self.listed.is_some_and(is_unchanged) {
            Vec::new()
        } else {
            let entries = entries(path);
            let settled = changed.filter(|changed| entries.is_ok() && now.since(*changed) >= TICK);
            self.listed = settled.map(|changed| (changed, now));
            let lost = entries
                .as_ref()
                .map(|entries| self.update_entries(entries, is_own))
                .unwrap_or_default();
            self.unlisted = entries.err();
            lost
        };

        self.refresh_open_files(path, now);
        lost
    }

    fn update_entries(&mut self, entries: &[DirEntry], is_own: fn(&str) -> bool) -> Vec<OsString> {
        let mut names = HashSet::new();
        self.dirs.clear();
        for entry in entries {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.dirs.push(entry.path());
                continue;
            }
            let name = entry.file_name();
            if self.stream.is_some()
                && Path::new(&name).extension().is_some_and(|it| it == "mp4")
                && is_own(&name.to_string_lossy())
            {
                names.insert(name);
            }
        }

        let gone = self.files.extract_if(|name, _| !names.contains(name));
        let lost = gone
            .filter(|(_, file)| !file.is_saved)
            .map(|(name, _)| name)
            .collect();
        self.open.retain(|name| self.files.contains_key(name));
        self.open.extend(
            names
                .into_iter()
                .filter(|name| !self.files.contains_key(name)),
        );
        lost
    }

    /// Checks the open files individually, because appending to a file does not change its
    /// directory's modification time.
    fn refresh_open_files(&mut self, path: &Path, now: UnixMillis) {
        for name in &self.open {
            // A deleted file is detected by the next listing.
            let Ok(metadata) = fs::symlink_metadata(path.join(name)) else {
                continue;
            };

            let written = modified(&metadata);
            let size = metadata.len();
            let is_saved = self
                .files
                .get(name)
                .is_some_and(|known| known.is_saved && known.size == size);
            self.files.insert(
                name.clone(),
                SegmentFile {
                    written,
                    size,
                    is_saved,
                },
            );
        }

        let written = |name: &OsString| self.files.get(name).map(|file| file.written);
        let newest = self.open.iter().max_by_key(|name| written(name)).cloned();
        self.open.retain(|name| {
            newest.as_ref() == Some(name)
                || written(name).is_none_or(|written| now.since(written) < OPEN_FILE_WINDOW)
        });
    }
}

/// Lists a directory. A missing directory is empty, because MediaMTX creates it with the first
/// recording and removes it with the last.
fn entries(path: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(path).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries,
    }
}

fn modified(metadata: &Metadata) -> UnixMillis {
    let since = metadata
        .modified()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    UnixMillis(since.unwrap_or_default().as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use mtxfleet_sys::clock::Clock;

    use super::*;

    #[tokio::test]
    async fn scan_that_panics_is_not_an_empty_disk() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("cam1")).unwrap();
        fs::write(folder.path().join("cam1/1.mp4"), [0]).unwrap();
        let disk = Disk::new(folder.path().to_owned(), |_| true);

        let unlisted = disk.update(|_| panic!("a bug")).await.unlisted();
        assert_eq!(unlisted.len(), 1);
        assert!(unlisted[0].contains("a bug"), "{unlisted:?}");

        let known = disk.scan(Clock::wall(), false).await;
        assert_eq!(known.unlisted(), Vec::<String>::new());
        assert_eq!(known.all().count(), 1);
    }
}
