//! Finds and counts files by their modification times. That is necessary if MediaMTX has dated them
//! by a camera's clock, which can be wrong by any amount.

use std::io;
use std::ops::Range;

use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};

use super::{Disk, Name, dating, modified};

/// The size of the sample from which files are counted.
const COUNTED_FILES: usize = 1_024;
/// The size of the sample for a stream's summary, which is needed every few seconds.
const SUMMARY_FILES: usize = 16;

impl Disk {
    /// Like [`Self::oldest`], but by modification time, and including the misdated files.
    pub(crate) fn first_written(
        &self,
        stream: &StreamName,
        after: Option<UnixMillis>,
        count: usize,
    ) -> io::Result<Vec<Name>> {
        // A clock that was reset puts any number of new files in front of the oldest ones. Other
        // names are roughly in order, so the search can end after enough of those.
        let mut found = Vec::new();
        let mut in_order = 0;
        let mut names = self.with(stream, |directory| Ok(directory.misdated.all()))?;
        let misdated = names.len();
        names.extend(self.oldest(stream, None, usize::MAX)?);
        for (at, name) in names.into_iter().enumerate() {
            let Ok(metadata) = self.path(stream, &name).symlink_metadata() else {
                continue;
            };
            let written = modified(&metadata);
            if Some(written) > after {
                in_order += usize::from(at >= misdated && !dating::is_backdated(&name, written));
                found.push((written, name));
            }
            if in_order == count {
                break;
            }
        }

        found.sort_unstable();
        Ok(found.into_iter().take(count).map(|it| it.1).collect())
    }

    /// Like [`Self::count`], but by modification time. It is an estimate if there are many files.
    pub(crate) fn count_written(
        &self,
        stream: &StreamName,
        period: Range<UnixMillis>,
    ) -> io::Result<(u64, u64)> {
        let (mut times, total) = self.sample_written(stream, COUNTED_FILES)?;
        let sampled = times.len().max(1);
        times.retain(|time| period.contains(time));
        Ok(((times.len() * total).div_ceil(sampled) as u64, total as u64))
    }

    /// Estimates when the stream's oldest file was written.
    pub(crate) fn earliest_write(&self, stream: &StreamName) -> Option<UnixMillis> {
        let (times, _) = self.sample_written(stream, SUMMARY_FILES).ok()?;
        let now = Clock::wall();
        let times = times.into_iter();
        times.filter(|time| dating::is_credible(*time, now)).min()
    }

    /// Returns the modification times of about `count` evenly spread files, and the number of all
    /// files.
    fn sample_written(
        &self,
        stream: &StreamName,
        count: usize,
    ) -> io::Result<(Vec<UnixMillis>, usize)> {
        let (sample, total) = self.with(stream, |directory| {
            let total = directory.names.len() + directory.misdated.len();
            let step = total.div_ceil(count).max(1);
            let sample: Vec<Name> = [&directory.names, &directory.misdated]
                .into_iter()
                .flat_map(|names| (0..names.len()).step_by(step).map(|at| names.get(at)))
                .collect();
            Ok((sample, total))
        })?;
        let times = sample
            .iter()
            .filter_map(|name| self.path(stream, name).symlink_metadata().ok())
            .map(|metadata| modified(&metadata));
        Ok((times.collect(), total))
    }
}
