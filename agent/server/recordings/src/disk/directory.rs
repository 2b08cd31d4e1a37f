//! Finds the files of one stream by time or by run, which is a series of files without gaps. Times
//! come from the files' headers, because names may be in any time zone.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use mtxfleet_mp4::segment::Head;
use mtxfleet_node::server::sample::StoredStream;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::UnixMillis;
use tokio::time::Instant;

use super::dating;
use super::names::Names;
use super::watcher::Watcher;
use super::{Name, Selection, concerns_one_file, if_exists, modified, open};

/// The number of files that are searched on each side of a time, which is two hours of 30 s
/// segments. This covers names that are out of order after the clocks were set back.
pub(super) const NEIGHBOR_SEGMENTS: usize = 256;
/// The number of newest segments returned if no time is given, which is one day of 30 s segments.
const MAX_NEWEST_SEGMENTS: usize = 2_880;
/// A directory is listed again after this long, because inotify does not see what other machines
/// change on a network file system.
const MAX_LISTING_AGE: Duration = Duration::from_secs(3_600);
/// The number of files whose size is read to estimate the total.
const SAMPLED_FILES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Directory {
    pub path: PathBuf,
    pub names: Names,
    /// The files whose names have an absurd date. They are not in `names`.
    pub misdated: Names,
    /// Whether the agent chose the names of the recordings, so that any other file is foreign.
    is_managed: bool,
    pub subdirectories: Vec<String>,
    /// The valid headers that have been read.
    pub heads: HashMap<Name, Head>,
    /// The files that may be damaged, with the periods that playback had to skip.
    pub damaged: BTreeMap<Name, Vec<Range<UnixMillis>>>,
    /// The inotify watch, and when it began.
    watch: Option<(i32, Instant)>,
    modified: Option<SystemTime>,
}

impl Directory {
    pub(super) fn new(path: PathBuf, is_managed: bool) -> Self {
        Self {
            path,
            is_managed,
            ..Self::default()
        }
    }

    /// Brings the names up to date. A missing directory is empty.
    pub(super) fn refresh(&mut self, watcher: &Watcher) -> io::Result<()> {
        let modified = if_exists(fs::metadata(&self.path).and_then(|about| about.modified()))?;
        let is_modified = std::mem::replace(&mut self.modified, modified) != modified;
        let watch = self
            .watch
            .filter(|(_, since)| since.elapsed() < MAX_LISTING_AGE);

        match watch.and_then(|(watch, _)| watcher.take(watch)) {
            Some(changes) if !is_modified || !changes.is_empty() => {
                for (name, exists) in changes {
                    self.heads.remove(&name);
                    self.damaged.remove(&name);
                    if let Some(names) = self.list_for(&name, Clock::wall()) {
                        names.set(name, exists);
                    }
                }
                Ok(())
            }
            _ => self.list(watcher),
        }
    }

    fn list_for(&mut self, name: &Name, now: UnixMillis) -> Option<&mut Names> {
        if !self.is_managed || name.is_credible(now) {
            Some(&mut self.names)
        } else {
            name.has_own_form().then_some(&mut self.misdated)
        }
    }

    fn list(&mut self, watcher: &Watcher) -> io::Result<()> {
        let watch = watcher.watch(&self.path);
        self.watch = None;
        self.names = Names::default();
        self.misdated = Names::default();
        self.subdirectories.clear();
        let now = Clock::wall();

        for entry in if_exists(fs::read_dir(&self.path))?.into_iter().flatten() {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.subdirectories.push(name);
            } else if let Some(name) = Name::parse(&name)
                && let Some(names) = self.list_for(&name, now)
            {
                names.push(name);
            }
        }

        self.names.sort();
        self.misdated.sort();
        self.heads
            .retain(|name, _| self.names.position(name).is_some());
        self.damaged
            .retain(|name, _| self.names.position(name).is_some());
        self.watch = watch.map(|watch| (watch, Instant::now()));
        Ok(())
    }

    /// Returns a file's header, or `None` if it is damaged or not written yet.
    pub(super) fn head(&mut self, at: usize) -> io::Result<Option<Head>> {
        let name = self.names.get(at);
        if let Some(head) = self.heads.get(&name) {
            return Ok(Some(head.clone()));
        }
        let head = match open(&self.path.join(name.to_string()), &name) {
            Err(error) if concerns_one_file(&error) => None,
            file => file?.map(|file| file.head),
        };
        match &head {
            Some(head) => _ = self.heads.insert(name, head.clone()),
            None => _ = self.damaged.entry(name).or_default(),
        }
        Ok(head)
    }

    /// Iterates over the files at these positions that have a header.
    pub(super) fn readable(
        &mut self,
        positions: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = io::Result<(usize, Head)>> {
        positions.filter_map(|at| {
            self.head(at)
                .map(|head| head.map(|head| (at, head)))
                .transpose()
        })
    }

    /// Returns the position after the last file that started at or before `time`.
    pub(super) fn started_by(&mut self, time: UnixMillis) -> io::Result<usize> {
        let mut from = 0;
        let mut to = self.names.len();
        while from < to {
            let middle = from.midpoint(to);
            match self.readable(middle..to).next().transpose()? {
                Some((at, head)) if head.start <= time => from = at + 1,
                _ => to = middle,
            }
        }
        Ok(from)
    }

    /// Returns the positions of all files that may have frames in the period, and of a few others.
    pub(super) fn around(&mut self, period: &Range<UnixMillis>) -> io::Result<Range<usize>> {
        // A file starts with its earliest track, so the one before it may have later video.
        let first = self.started_by(period.start)?.saturating_sub(2);
        let last = self.started_by(period.end)?.max(first);
        let count = self.names.len();
        let end = self
            .readable(last..count)
            .next()
            .transpose()?
            .map_or(count, |(at, _)| at + 1);

        // Names sort by time unless the time zone's offset has changed nearby.
        let wide = first.saturating_sub(NEIGHBOR_SEGMENTS)..count.min(end + NEIGHBOR_SEGMENTS);
        let mut offsets = Vec::new();
        for at in [
            wide.start,
            first,
            first + 1,
            end.saturating_sub(1),
            wide.end.saturating_sub(1),
        ]
        .into_iter()
        .filter(|at| *at < count)
        {
            let named = self.names.get(at).as_utc();
            offsets.extend(
                self.head(at)?
                    .zip(named)
                    .map(|(head, named)| i128::from(named.0) - i128::from(head.start.0)),
            );
        }
        let is_sorted = offsets.array_windows().all(|[a, b]| a.abs_diff(*b) < 1_000);
        Ok(if is_sorted { first..end } else { wide })
    }

    pub(super) fn segments(&mut self, selection: Selection) -> io::Result<Vec<Head>> {
        let count = self.names.len();
        let mut found: Vec<(usize, Head)> = Vec::new();
        match &selection {
            Selection::Near(time) => {
                let at = self.started_by(*time)?;
                for file in self.readable((0..at).rev()).take(NEIGHBOR_SEGMENTS) {
                    found.push(file?);
                }
                for file in self.readable(at..count).take(NEIGHBOR_SEGMENTS) {
                    found.push(file?);
                }
            }
            Selection::Between(period) => {
                let limit = if period.start.0 == 0 {
                    MAX_NEWEST_SEGMENTS
                } else {
                    count
                };
                let positions = self.around(period)?;
                found = self
                    .readable(positions.rev())
                    .take(limit)
                    .collect::<io::Result<_>>()?;
            }
        }

        let mut found: Vec<Head> = found
            .into_iter()
            .map(|(_, head)| head)
            .filter(Head::is_numbered)
            .collect();
        found.sort_by_key(|head| (head.start, head.number));
        if let Selection::Between(period) = selection {
            found.retain(|head| head.start <= period.end);
            // The last file that started before the period may extend into it.
            found.drain(
                ..found
                    .partition_point(|head| head.start <= period.start)
                    .saturating_sub(1),
            );
        }
        Ok(found)
    }

    /// Searches around the wanted file if it was listed before, and otherwise the newest files.
    pub(super) fn of_run(&mut self, run: &str, number: u64) -> io::Result<Vec<(Name, Head)>> {
        let count = self.names.len();
        let known = self
            .heads
            .iter()
            .find(|(_, head)| head.number == number && head.run == run);
        let near = match known.and_then(|(name, _)| self.names.position(name)) {
            Some(at) => at.saturating_sub(NEIGHBOR_SEGMENTS)..count.min(at + NEIGHBOR_SEGMENTS),
            None => count.saturating_sub(MAX_NEWEST_SEGMENTS)..count,
        };

        let mut found: Vec<(usize, Head)> = self.readable(near).collect::<io::Result<_>>()?;
        found.retain(|(_, head)| head.run == run && head.number >= number);
        found.sort_by_key(|(_, head)| head.number);
        Ok(found
            .into_iter()
            .map(|(at, head)| (self.names.get(at), head))
            .collect())
    }

    /// Estimates the size and the period from a sample of the files.
    pub(super) fn summary(&mut self) -> io::Result<Option<StoredStream>> {
        let count = self.names.len();
        let sampled = (0..count)
            .rev()
            .step_by(count.div_ceil(SAMPLED_FILES).max(1));
        let sampled: Vec<fs::Metadata> = sampled
            .filter_map(|at| fs::metadata(self.path.join(self.names.get(at).to_string())).ok())
            .collect();
        let now = Clock::wall();
        let credible = |time| {
            if dating::is_credible(time, now) {
                time
            } else {
                now
            }
        };
        let written = || sampled.iter().map(modified).map(credible);
        let Some((first_written, newest)) = written().min().zip(written().max()) else {
            return Ok(self.misdated_summary(now));
        };

        let first = self
            .readable(0..count.min(SAMPLED_FILES))
            .next()
            .transpose()?;
        Ok(Some(StoredStream {
            bytes: sampled.iter().map(fs::Metadata::len).sum::<u64>() / sampled.len() as u64
                * count as u64,
            oldest: first.map_or(first_written, |(_, head)| head.start),
            newest,
            held_for: None,
        }))
    }

    /// A camera whose clock has always been wrong has only misdated files, which must expire too.
    fn misdated_summary(&self, now: UnixMillis) -> Option<StoredStream> {
        let count = self.misdated.len();
        let first = (0..count.min(SAMPLED_FILES))
            .map(|at| self.misdated.get(at))
            .find_map(|name| dating::date(&self.path.join(name.to_string()), &name, now))?;
        Some(StoredStream {
            bytes: first.bytes * count as u64,
            oldest: first.recorded?.start,
            newest: now,
            held_for: None,
        })
    }
}
