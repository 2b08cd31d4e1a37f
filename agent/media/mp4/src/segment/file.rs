//! Random access to one segment file. The cost of finding a time or the end does not depend on the
//! file's length, and reading continues after a damaged part.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;
use mp4_atom::{Atom as _, Moof};
use mtxfleet_wire::UnixMillis;

use super::{Head, MAX_FRAME_DURATION, MAX_HEAD_BYTES, end_of, whole};
use crate::boxes::{MAX_BOX_BYTES, track_samples};
use crate::demux::{Demuxer, Init, MediaSample, NANOS};
use crate::fmp4::Segment;

/// The prefix of the run ID of a file that has none. The rest of that ID is a hash of the tracks.
pub const UNNUMBERED: char = '~';
/// The bytes that follow the size at the start of every fragment.
const FRAGMENT_MARK: &[u8] = b"moof\0\0\0\x10mfhd";
/// The size of the first read. Most headers fit into it.
const SHORT_HEAD_BYTES: u64 = 4 << 10;
/// The number of bytes that are searched for a fragment at a time.
const SEARCH_BYTES: u64 = 16 << 10;

#[derive(Debug)]
pub struct SegmentFile<R> {
    file: R,
    length: u64,
    pub head: Head,
    pub(super) init: Init,
    /// The file's start in nanoseconds since the Unix epoch.
    pub(super) wall: i128,
    /// The file's start in nanoseconds on the timeline that all files of its run share.
    pub(super) in_run: i128,
    /// The offset from which the next fragment is read.
    position: u64,
    /// The periods from each damaged part that reading has skipped to the next keyframe.
    pub skipped: Vec<std::ops::Range<UnixMillis>>,
}

/// How a file ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tail {
    /// The end of the last readable frame, or `None` if there is no frame.
    pub end: Option<UnixMillis>,
    /// Whether the last readable fragment ends where the file does.
    pub is_whole: bool,
}

struct Fragment {
    begin: u64,
    end: u64,
    samples: Vec<MediaSample>,
}

impl<R: Read + Seek> SegmentFile<R> {
    /// Reads the header, and returns `None` if it is missing or damaged. `named` is the time in the
    /// file's name, which counts only if the header has none.
    pub fn open(mut file: R, named: Option<UnixMillis>) -> io::Result<Option<Self>> {
        let length = file.seek(SeekFrom::End(0))?;
        let mut bytes = read_at(&mut file, 0, SHORT_HEAD_BYTES)?;
        let Some(head_length) = end_of(&bytes, b"moov").filter(|end| *end <= MAX_HEAD_BYTES) else {
            return Ok(None);
        };
        if head_length > bytes.len() {
            bytes = read_at(&mut file, 0, head_length as u64)?;
        }
        bytes.truncate(head_length);

        let mut demuxer = Demuxer::default();
        let Some(init) = demuxer
            .push(&bytes)
            .ok()
            .and_then(|_| demuxer.init().cloned())
        else {
            return Ok(None);
        };
        let Some(segment) = init.segment.clone().or_else(|| unnumbered(&init, named?)) else {
            return Ok(None);
        };

        let head = Head {
            run: segment.run,
            number: segment.number,
            start: millis(segment.ntp.into()),
            length: head_length as u64,
        };
        Ok(Some(Self {
            file,
            length,
            position: head.length,
            head,
            init,
            wall: segment.ntp.into(),
            in_run: segment.dts.into(),
            skipped: Vec::new(),
        }))
    }

    /// Returns the milliseconds by which the clock was ahead of the run's own timeline. If two
    /// files of a run differ in this, the clock has jumped and no frame is missing.
    pub const fn clock_offset(&self) -> i128 {
        (self.wall - self.in_run) / 1_000_000
    }

    /// Finds the last readable frame, searching backwards from the end of the file.
    pub fn tail(&mut self) -> io::Result<Tail> {
        let last = self.last_before(self.length)?;
        Ok(Tail {
            end: last.as_ref().and_then(|last| self.end_of(last)),
            is_whole: last.is_some_and(|last| last.end == self.length),
        })
    }

    /// Returns the end of the frames before the first break in the chain of fragments. A reader that
    /// cannot seek gets no further.
    pub fn unbroken_end(&mut self) -> io::Result<Option<UnixMillis>> {
        let unbroken = whole(&mut self.file, self.head.length)?;
        let last = self.last_before(unbroken)?;
        Ok(last.and_then(|last| self.end_of(&last)))
    }

    pub fn has_video_track(&self) -> bool {
        self.init.has_video()
    }

    /// Whether the file has a video frame from about `time` on. Without a video track, the first
    /// track counts.
    pub fn has_frame_since(&mut self, time: UnixMillis) -> io::Result<bool> {
        let mut from = self.offset_before(i128::from(time.0) * 1_000_000)?;
        while let Some(fragment) = self.first_in(from, self.length)? {
            if fragment.samples.iter().any(|it| it.track == self.init.main) {
                return Ok(true);
            }
            from = fragment.end;
        }
        Ok(false)
    }

    /// Moves to a fragment from which the frame at `time` can be decoded.
    pub fn seek(&mut self, time: UnixMillis) -> io::Result<()> {
        let wanted = i128::from(time.0) * 1_000_000;
        let mut lead = 2 * NANOS;
        loop {
            self.position = self.offset_before(wanted - lead)?;
            if self.position == self.head.length || self.keyframe(self.position, wanted)?.is_some()
            {
                return Ok(());
            }
            lead *= 4;
        }
    }

    /// Returns the samples of the next readable fragment.
    pub(super) fn next_fragment(&mut self) -> io::Result<Option<Vec<MediaSample>>> {
        let Some(fragment) = self.first_in(self.position, self.length)? else {
            return Ok(None);
        };
        if fragment.begin > self.position {
            let before = self.last_before(self.position)?;
            let from = before
                .and_then(|before| self.end_of(&before))
                .unwrap_or(self.head.start);
            let to = match self.keyframe(fragment.begin, i128::MAX)? {
                Some(keyframe) => millis(keyframe),
                None => self.tail()?.end.unwrap_or(from),
            };
            self.skipped.push(from..to.max(from));
        }
        self.position = fragment.end;
        Ok(Some(fragment.samples))
    }

    pub(super) fn wall_of(&self, sample: &MediaSample) -> i128 {
        self.wall + self.init.tracks[sample.track].nanos(sample.dts)
    }

    fn start_of(&self, fragment: &Fragment) -> Option<i128> {
        fragment
            .samples
            .iter()
            .map(|sample| self.wall_of(sample))
            .min()
    }

    fn end_of(&self, fragment: &Fragment) -> Option<UnixMillis> {
        let end =
            |sample: &MediaSample| self.wall + self.init.tracks[sample.track].nanos(sample.end());
        fragment.samples.iter().map(end).max().map(millis)
    }

    /// Bisects the file for a fragment that starts shortly before `wall`.
    fn offset_before(&mut self, wall: i128) -> io::Result<u64> {
        let mut low = self.head.length;
        let mut high = self.length;
        while wall > self.wall && high.saturating_sub(low) > SEARCH_BYTES {
            let middle = low.midpoint(high);
            match self.first_in(middle, high)? {
                Some(found) if self.start_of(&found).is_some_and(|start| start <= wall) => {
                    low = found.begin
                }
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// Returns the time of the first keyframe from this offset, unless it is later than `until`.
    fn keyframe(&mut self, mut from: u64, until: i128) -> io::Result<Option<i128>> {
        while let Some(fragment) = self.first_in(from, self.length)? {
            for frame in fragment
                .samples
                .iter()
                .filter(|sample| sample.track == self.init.main)
            {
                let wall = self.wall_of(frame);
                if wall > until || frame.keyframe {
                    return Ok((wall <= until).then_some(wall));
                }
            }
            from = fragment.end;
        }
        Ok(None)
    }

    /// Returns the first readable fragment that begins in `from..to`.
    fn first_in(&mut self, from: u64, to: u64) -> io::Result<Option<Fragment>> {
        if let Some(fragment) = self.fragment_at(from)? {
            return Ok(Some(fragment));
        }
        for block in (from..to).step_by(SEARCH_BYTES as usize) {
            for begin in self.marks(block, to.min(block + SEARCH_BYTES))? {
                if let Some(fragment) = self.fragment_at(begin)? {
                    return Ok(Some(fragment));
                }
            }
        }
        Ok(None)
    }

    /// Returns the last readable fragment that begins before `to`.
    fn last_before(&mut self, mut to: u64) -> io::Result<Option<Fragment>> {
        while to > self.head.length {
            let block = to.saturating_sub(SEARCH_BYTES).max(self.head.length);
            for begin in self.marks(block, to)?.into_iter().rev() {
                if let Some(fragment) = self.fragment_at(begin)? {
                    return Ok(Some(fragment));
                }
            }
            to = block;
        }
        Ok(None)
    }

    /// Returns the offsets in `from..to` that look like the start of a fragment.
    fn marks(&mut self, from: u64, to: u64) -> io::Result<Vec<u64>> {
        let bytes = read_at(
            &mut self.file,
            from + 4,
            to - from + FRAGMENT_MARK.len() as u64 - 1,
        )?;
        Ok(memchr::memmem::find_iter(&bytes, FRAGMENT_MARK)
            .map(|at| from + at as u64)
            .collect())
    }

    /// If a camera's timestamps jump ahead, MediaMTX ends each track of the file with a frame that
    /// lasts for the whole jump. This shortens it to one second, or it would hide the next recording.
    fn fragment_at(&mut self, begin: u64) -> io::Result<Option<Fragment>> {
        let Some(mut fragment) = self.parse_fragment(begin)? else {
            return Ok(None);
        };
        for index in 0..self.init.tracks.len() {
            let track = &self.init.tracks[index];
            let one_second = track.timescale;
            if let Some(last) = fragment.samples.iter_mut().rfind(|it| it.track == index)
                && track.nanos(last.duration.into()) > MAX_FRAME_DURATION
                && !self.has_track_from(fragment.end, index)?
            {
                last.duration = one_second;
            }
        }
        Ok(Some(fragment))
    }

    /// Whether the unbroken chain of fragments from this offset has a sample of the track.
    fn has_track_from(&mut self, mut from: u64, track: usize) -> io::Result<bool> {
        while let Some(fragment) = self.parse_fragment(from)? {
            if fragment.samples.iter().any(|it| it.track == track) {
                return Ok(true);
            }
            from = fragment.end;
        }
        Ok(false)
    }

    fn parse_fragment(&mut self, begin: u64) -> io::Result<Option<Fragment>> {
        let Some(description) = self.box_at(begin, b"moof")? else {
            return Ok(None);
        };
        let before_data = 8 + description.len() + 8;
        let Some(data) = self.box_at(begin + before_data as u64 - 8, b"mdat")? else {
            return Ok(None);
        };
        let Ok(moof) = Moof::decode_body(&mut &description[..]) else {
            return Ok(None);
        };

        let mut samples = Vec::new();
        for (index, track) in self.init.tracks.iter().enumerate() {
            match track_samples(&moof, track.id, before_data, &data) {
                Ok(found) if found.iter().all(|sample| track.is_plausible(sample)) => samples
                    .extend(found.into_iter().map(|sample| MediaSample {
                        track: index,
                        ..sample
                    })),
                _ => return Ok(None),
            }
        }

        Ok(Some(Fragment {
            begin,
            end: begin + (before_data + data.len()) as u64,
            samples,
        }))
    }

    /// Returns the body of the box at this offset, if it is complete and of this kind.
    fn box_at(&mut self, at: u64, kind: &[u8; 4]) -> io::Result<Option<Bytes>> {
        let header = read_at(&mut self.file, at, 8)?;
        let Some((size, found)) = header.split_first_chunk() else {
            return Ok(None);
        };
        let size = u64::from(u32::from_be_bytes(*size));
        if found != kind || !(8..=MAX_BOX_BYTES as u64).contains(&size) || at + size > self.length {
            return Ok(None);
        }
        Ok(Some(read_at(&mut self.file, at + 8, size - 8)?.into()))
    }
}

/// Describes a file without metadata, so that files with the same tracks belong to one run.
fn unnumbered(init: &Init, start: UnixMillis) -> Option<Segment> {
    let mut tracks = DefaultHasher::new();
    init.for_excerpt().bytes.hash(&mut tracks);
    let nanos = i64::try_from(start.0).ok()?.checked_mul(1_000_000)?;
    Some(Segment {
        run: format!("{UNNUMBERED}{:x}", tracks.finish()),
        number: 0,
        dts: nanos,
        ntp: nanos,
    })
}

fn millis(nanos: i128) -> UnixMillis {
    UnixMillis(u64::try_from(nanos / 1_000_000).unwrap_or_default())
}

fn read_at(file: &mut (impl Read + Seek), at: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(at))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}
