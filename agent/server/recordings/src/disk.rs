//! This node's recording directory, with one subdirectory per stream. All methods block.
//!
//! A month of one camera is 86,400 files. Their names are kept in memory, and only the files near a
//! requested time are opened.

mod camera_times;
mod dating;
mod directory;
mod names;
mod player;
mod spans;
#[cfg(test)]
pub(crate) mod tests;
mod watcher;

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mtxfleet_mp4::segment::{Head, SegmentFile};
use mtxfleet_node::server::sample::StoredStream;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};

use self::directory::Directory;
pub(crate) use self::names::Name;
pub(crate) use self::spans::Listing;
use self::watcher::Watcher;
use crate::lock;

/// The maximum number of cached file headers of all streams. That many take about 20 MB.
const MAX_CACHED_HEADS: usize = 100_000;

/// Selects the files of a stream by time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Selection {
    Near(UnixMillis),
    Between(Range<UnixMillis>),
}

#[derive(Debug)]
pub struct Disk {
    root: PathBuf,
    has_all_streams: bool,
    watcher: Watcher,
    /// Each directory has its own lock, so only requests for the same stream wait for each other.
    directories: Mutex<HashMap<PathBuf, Arc<Mutex<Directory>>>>,
}

impl Disk {
    /// `has_all_streams` states that MediaMTX records nowhere else, which is certain if the agent
    /// writes its configuration.
    pub fn new(root: PathBuf, has_all_streams: bool) -> Self {
        Self {
            root,
            has_all_streams,
            watcher: Watcher::new(),
            directories: Mutex::default(),
        }
    }

    /// Returns a test for the names of the files that MediaMTX may have written here.
    pub fn name_test(&self) -> fn(&str) -> bool {
        if self.has_all_streams {
            |name| Name::parse(name).is_some_and(|name| name.has_own_form())
        } else {
            |_| true
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn path(&self, stream: &StreamName, name: &Name) -> PathBuf {
        self.root.join(stream.as_str()).join(name.to_string())
    }

    /// Returns false if the stream's directory is a mount of its own.
    pub(crate) fn is_on_main_disk(&self, stream: &StreamName) -> bool {
        let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
        device(&self.root.join(stream.as_str())) == device(&self.root)
    }

    /// Whether this directory has all of the node's recordings of the stream.
    pub(crate) fn is_responsible_for(&self, stream: &StreamName) -> io::Result<bool> {
        self.with(stream, |directory| {
            Ok(self.has_all_streams || directory.names.len() > 0)
        })
    }

    /// Returns the selected files, sorted by start time.
    pub(crate) fn segments(
        &self,
        stream: &StreamName,
        selection: Selection,
    ) -> io::Result<Vec<Head>> {
        self.with(stream, |directory| directory.segments(selection))
    }

    /// Returns files of one run in order, from `number` onwards. They include at least the next one
    /// that exists.
    pub(crate) fn of_run(
        &self,
        stream: &StreamName,
        run: &str,
        number: u64,
    ) -> io::Result<Vec<(PathBuf, Head)>> {
        let found = self.with(stream, |directory| directory.of_run(run, number))?;
        Ok(found
            .into_iter()
            .map(|(name, head)| (self.path(stream, &name), head))
            .collect())
    }

    /// Returns up to `count` of the oldest files that started after `after`.
    pub(crate) fn oldest(
        &self,
        stream: &StreamName,
        after: Option<UnixMillis>,
        count: usize,
    ) -> io::Result<Vec<Name>> {
        self.with(stream, |directory| {
            let first = after.map_or(Ok(0), |time| directory.started_by(time))?;
            Ok((first..directory.names.len())
                .map(|at| directory.names.get(at))
                .filter(Name::has_own_form)
                .take(count)
                .collect())
        })
    }

    /// Returns up to `count` files whose names have an absurd date, in the order of their writing.
    pub(crate) fn misdated(&self, stream: &StreamName, count: usize) -> io::Result<Vec<Name>> {
        let mut names: Vec<Name> = self.with(stream, |directory| {
            Ok((0..directory.misdated.len().min(count))
                .map(|at| directory.misdated.get(at))
                .collect())
        })?;
        names.sort_by_cached_key(|name| {
            self.path(stream, name)
                .symlink_metadata()
                .ok()
                .map(|it| modified(&it))
        });
        Ok(names)
    }

    pub(crate) fn date(&self, stream: &StreamName, name: &Name, now: UnixMillis) -> dating::Dated {
        dating::date(&self.path(stream, name), name, now).unwrap_or_default()
    }

    /// Returns the number of files that started in the period, and the number of all files.
    pub(crate) fn count(
        &self,
        stream: &StreamName,
        period: Range<UnixMillis>,
    ) -> io::Result<(u64, u64)> {
        self.with(stream, |directory| {
            let within = directory
                .started_by(period.end)?
                .saturating_sub(directory.started_by(period.start)?);
            Ok((within as u64, directory.names.len() as u64))
        })
    }

    /// Returns the end of the newest frame and when it was written, unless the last files have no
    /// frames.
    pub(crate) fn newest(
        &self,
        stream: &StreamName,
    ) -> io::Result<Option<(UnixMillis, UnixMillis)>> {
        let now = Clock::wall();
        let mut last: Vec<Name> = self.with(stream, |directory| {
            // A camera's clock may be ahead now, or may have left files with future times.
            Ok([directory.names.len(), directory.started_by(now)?]
                .into_iter()
                .flat_map(|end| (0..end).rev().take(2))
                .map(|at| directory.names.get(at))
                .collect())
        })?;
        last.sort_by_cached_key(|name| {
            let written = self
                .path(stream, name)
                .metadata()
                .ok()
                .map(|it| modified(&it));
            std::cmp::Reverse(written.filter(|time| dating::is_credible(*time, now)))
        });
        for name in last {
            let path = self.path(stream, &name);
            if let Some(mut file) = open(&path, &name)?
                && let Some(end) = file.tail()?.end
            {
                return Ok(Some((end, modified(&path.metadata()?))));
            }
        }
        Ok(None)
    }

    /// Whether the files of a period have video, or audio if the camera sends no video. MediaMTX
    /// records the audio alone until it receives a keyframe, or if it cannot record the video's codec.
    pub(crate) fn has_frames(
        &self,
        stream: &StreamName,
        period: &Range<UnixMillis>,
        sends_video: impl FnOnce() -> bool,
    ) -> io::Result<bool> {
        let names: Vec<Name> = self.with(stream, |directory| {
            let positions = directory.around(period)?;
            Ok(positions.map(|at| directory.names.get(at)).collect())
        })?;
        for name in names.iter().rev() {
            if let Some(mut file) = open(&self.path(stream, name), name)?
                && file.tail()?.end > Some(period.start)
                && file.has_frame_since(period.start)?
            {
                return Ok(file.has_video_track() || !sends_video());
            }
        }
        Ok(false)
    }

    /// Summarizes the recordings of each stream.
    pub(crate) fn stored(&self) -> io::Result<BTreeMap<StreamName, StoredStream>> {
        let mut streams = BTreeMap::new();
        let mut pending =
            self.with_path(self.root.clone(), |root| Ok(root.subdirectories.clone()))?;
        while let Some(name) = pending.pop() {
            // Other directories, such as `lost+found`, need not be readable.
            let Ok(stream) = StreamName::new(name) else {
                continue;
            };
            let summary = self.with(&stream, |directory| {
                pending.extend(
                    directory
                        .subdirectories
                        .iter()
                        .map(|child| format!("{stream}/{child}")),
                );
                directory.summary()
            });
            if summary.is_ok()
                || !mtxfleet_sys::disk::is_private_to_another(
                    &self.root,
                    &self.root.join(stream.as_str()),
                )
            {
                streams.extend(summary?.map(|summary| (stream, summary)));
            }
        }

        self.trim_cache(&streams);
        Ok(streams)
    }

    /// Drops the directories that no longer exist, and the headers that exceed the limit.
    fn trim_cache(&self, streams: &BTreeMap<StreamName, StoredStream>) {
        let mut heads = 0;
        lock(&self.directories).retain(|path, directory| {
            let Ok(mut directory) = directory.try_lock() else {
                return true;
            };
            if heads + directory.heads.len() > MAX_CACHED_HEADS {
                directory.heads = HashMap::new();
            }
            heads += directory.heads.len();

            let stream = path
                .strip_prefix(&self.root)
                .ok()
                .and_then(Path::to_str)
                .and_then(|name| StreamName::new(name).ok());
            stream.is_none_or(|stream| streams.contains_key(&stream))
        });
    }

    fn with<T>(
        &self,
        stream: &StreamName,
        read: impl FnOnce(&mut Directory) -> io::Result<T>,
    ) -> io::Result<T> {
        self.with_path(self.root.join(stream.as_str()), read)
    }

    fn with_path<T>(
        &self,
        path: PathBuf,
        read: impl FnOnce(&mut Directory) -> io::Result<T>,
    ) -> io::Result<T> {
        let directory = Arc::clone(
            lock(&self.directories)
                .entry(path.clone())
                .or_insert_with(|| {
                    Arc::new(Mutex::new(Directory::new(path, self.has_all_streams)))
                }),
        );
        let mut directory = lock(&directory);
        let result = directory
            .refresh(&self.watcher)
            .and_then(|()| read(&mut directory));
        result.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("{}: {error}", directory.path.display()),
            )
        })
    }
}

/// Opens a segment file. Returns `None` if it has no valid header that fits its name.
pub(crate) fn open(path: &Path, name: &Name) -> io::Result<Option<SegmentFile<File>>> {
    let file = SegmentFile::open(File::open(path)?, name.as_utc())?;
    Ok(file.filter(|file| name.fits(file.head.start)))
}

/// Whether an error says something about one file. The others, such as a lack of permissions or
/// file descriptors, must not make a recording look absent.
fn concerns_one_file(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::IO | Errno::UCLEAN | Errno::BADMSG)
    )
}

/// Maps "not found" to `None`, because files expire at any time.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn modified(metadata: &std::fs::Metadata) -> UnixMillis {
    let time = metadata
        .modified()
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    UnixMillis(time.unwrap_or_default().as_millis() as u64)
}
