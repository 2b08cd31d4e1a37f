//! Determines when a file was recorded. Its name, its header and its modification time can each be
//! wrong, so the latest credible one counts if they disagree.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use mtxfleet_mp4::segment::SegmentFile;
use mtxfleet_wire::UnixMillis;

use super::{Name, modified};

/// The start of 2010. An earlier time comes from a clock that was never set.
const EARLIEST: UnixMillis = UnixMillis(1_262_304_000_000);
/// The clock of a file server may be ahead by this much.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3_600);
/// MediaMTX rejects segments of more than a day, and ends one at the next keyframe.
const MAX_SEGMENT: Duration = Duration::from_secs(25 * 3_600);

#[derive(Debug, Default)]
pub(crate) struct Dated {
    /// `None` if the file is gone or unreadable, or if the fleet did not write it.
    pub recorded: Option<Range<UnixMillis>>,
    /// Whether the files with later names were recorded later.
    pub is_in_order: bool,
    pub bytes: u64,
    /// The modification time, if it is credible.
    written: Option<UnixMillis>,
}

impl Dated {
    /// Moves the period to the time of writing, because a camera's clock can be wrong by any amount.
    /// `is_in_order` then refers to the order of writing.
    pub(crate) fn correct_camera_time(&mut self, now: UnixMillis) {
        let (Some(recorded), Some(written)) = (&mut self.recorded, self.written) else {
            self.is_in_order = false;
            return;
        };

        // An end in the future proves that the camera's clock is ahead. Otherwise, use the later of
        // the two times, because the modification time may come from a file server's slow clock.
        let end = if recorded.end > now {
            written
        } else {
            recorded.end.max(written)
        };
        let length = recorded.end.0.saturating_sub(recorded.start.0);
        self.is_in_order = end.since(written) <= CLOCK_TOLERANCE;
        *recorded = UnixMillis(written.0.saturating_sub(length))..end;
    }
}

/// Whether a file was written later than its name can explain in any time zone.
pub(super) fn is_backdated(name: &Name, written: UnixMillis) -> bool {
    name.as_utc()
        .is_some_and(|named| written.since(named) > 2 * MAX_SEGMENT)
}

pub(super) fn is_credible(time: UnixMillis, now: UnixMillis) -> bool {
    time >= EARLIEST && time.since(now) <= CLOCK_TOLERANCE
}

pub(super) fn date(path: &Path, name: &Name, now: UnixMillis) -> Option<Dated> {
    let named = name.as_utc().filter(|_| name.has_own_form())?;
    let metadata = path.symlink_metadata().ok()?;
    let written = Some(modified(&metadata)).filter(|time| is_credible(*time, now));
    let mut file = match File::open(path).and_then(|file| SegmentFile::open(file, Some(named))) {
        Err(error) if super::concerns_one_file(&error) => None,
        file => file.ok()?,
    };

    let (recorded, is_in_order) = match &mut file {
        // Copying a file resets its modification time, so that counts only in the other cases.
        Some(file) if name.is_credible(now) && name.fits(file.head.start) => {
            let start = file.head.start;
            let end = file.tail().ok().and_then(|tail| tail.end);
            let end = end.filter(|end| end.since(start) <= MAX_SEGMENT);
            (
                start..end.or(written).unwrap_or(start).max(start),
                end.is_some(),
            )
        }
        _ if name.is_credible(now) => {
            let latest = written.max(file.map(|file| file.head.start));
            (named..latest.unwrap_or(named).max(named), false)
        }
        // MediaMTX wrote this with the time of a camera whose clock is wrong.
        Some(file) if file.head.is_numbered() && name.fits(file.head.start) => {
            let (start, end) = (file.head.start, file.tail().ok().and_then(|tail| tail.end));
            let length = end.unwrap_or(start).since(start).min(MAX_SEGMENT);
            let start = written?.0.saturating_sub(length.as_millis() as u64);
            (UnixMillis(start)..written?, true)
        }
        _ => return None,
    };
    Some(Dated {
        recorded: Some(recorded),
        is_in_order,
        bytes: metadata.len(),
        written,
    })
}
