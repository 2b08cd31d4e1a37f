//! Cuts a time range out of the segments of one uninterrupted recording (a run) and produces a
//! single file. Like MediaMTX's playback server, it starts at the last keyframe before the range.
//! The caller feeds the segments in order, each from its first byte.

use std::io;

use bytes::{Bytes, BytesMut};
use mtxfleet_wire::UnixMillis;

use super::{MAX_FRAME_DURATION, MAX_HEAD_BYTES, end_of};
use crate::fmp4::{Parser, with_metadata};

const SECOND: i128 = 1_000_000_000;

#[derive(Debug)]
pub struct Cut {
    from: UnixMillis,
    to: UnixMillis,
    parser: Parser,
    /// The unconsumed bytes of the current segment. `at` is their file offset.
    raw: BytesMut,
    at: u64,
    /// The first segment's header, which becomes the output's header. The next field keeps the
    /// fragments since the last keyframe, because the output may have to start with them.
    head: BytesMut,
    held: Vec<Fragment>,
    /// The start of the output, in nanoseconds since MediaMTX last started recording.
    origin: Option<i128>,
    is_over: bool,
    /// The rest of the current segment cannot be parsed. Its listed time ends at that point too.
    is_damaged: bool,
    /// The start of the current segment, until it has been added to a header that lacks it.
    missing_start: Option<UnixMillis>,
    /// The listed end of the current segment.
    segment_end: UnixMillis,
}

#[derive(Debug)]
struct Fragment {
    bytes: BytesMut,
    /// The time from which the fragment's timestamps are counted. The next field, `begin`, is the
    /// fragment's start. Both are in nanoseconds since MediaMTX last started recording.
    base: i128,
    begin: i128,
    /// The fragment's start in nanoseconds since the Unix epoch.
    wall: i64,
}

impl Cut {
    #[must_use]
    pub fn new(from: UnixMillis, to: UnixMillis) -> Self {
        let (parser, raw, head, held) = Default::default();
        Self {
            from,
            to,
            parser,
            raw,
            at: 0,
            head,
            held,
            origin: None,
            is_over: false,
            is_damaged: false,
            missing_start: None,
            segment_end: to,
        }
    }

    /// Prepares for the next segment. Pass its start if its header has none, as in the files of
    /// MediaMTX before 1.15.2. `end` is its [`SegmentFile::unbroken_end`](super::SegmentFile).
    pub fn next_segment(&mut self, missing_start: Option<UnixMillis>, end: UnixMillis) {
        self.missing_start = missing_start;
        self.segment_end = end;
        self.parser = Parser::default();
        self.at = 0;
        self.raw.clear();
        self.is_damaged = false;
    }

    /// Returns whether the end of the range has been reached.
    #[must_use]
    pub const fn is_over(&self) -> bool {
        self.is_over
    }

    /// Consumes the next chunk of a segment and returns the output that it completes.
    ///
    /// # Errors
    /// Fails if the input is not a valid segment.
    pub fn push(&mut self, piece: &[u8]) -> io::Result<Vec<Bytes>> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        if self.is_damaged {
            return Ok(Vec::new());
        }

        self.raw.extend_from_slice(piece);
        let missing_start = self.missing_start;
        let parsed = match missing_start {
            None => self.parser.push(piece),
            Some(start) if self.add_start(start) => self.parser.push(&self.raw),
            Some(_) if self.raw.len() <= MAX_HEAD_BYTES => return Ok(Vec::new()),
            Some(_) => return Err(invalid("the file has no header".to_owned())),
        };
        match parsed {
            Ok(()) => {}
            Err(_) if self.parser.is_described() => self.is_damaged = true,
            Err(error) => return Err(invalid(error.to_string())),
        }

        // Discard the parsed samples. Cutting uses only fragment times.
        while self.parser.next().is_some() {}
        let mut out = Vec::new();
        while self.at < self.parser.whole() && !self.is_over {
            let begin = self.at;
            let Some(mut bytes) = self.take_part() else {
                break;
            };
            if begin == 0 {
                if self.head.is_empty() {
                    self.head = bytes;
                }
                continue;
            }
            let Some(segment) = self.parser.segment() else {
                return Err(invalid("the file is not a recording segment".to_owned()));
            };
            self.shorten_stretched_frames(&mut bytes, segment.ntp.into());
            let Some((times, has_keyframe)) = self.parser.extent(&bytes) else {
                continue;
            };

            let base = i128::from(segment.dts);
            let wall = times.start.as_nanos() as i64;
            let begin = base + i128::from(wall) - i128::from(segment.ntp);
            let fragment = Fragment {
                bytes,
                base,
                begin,
                wall,
            };
            let [begin, end] =
                [times.start, times.end].map(|time| UnixMillis(time.as_millis() as u64));
            if begin > self.to {
                self.is_over = true;
            } else if let Some(origin) = self.origin {
                out.push(self.moved(fragment, origin));
            } else {
                if begin <= self.from && has_keyframe {
                    self.held.clear();
                }
                self.held.push(fragment);
                if end > self.from {
                    self.begin(&mut out);
                }
            }
        }

        Ok(out)
    }

    /// Shortens the frames that span a jump of the camera's timestamps to one second, as
    /// [`SegmentFile`](super::SegmentFile) does. A long frame that ends within the segment is a
    /// real pause, and stays. `start` is the segment's start in nanoseconds since the Unix epoch.
    fn shorten_stretched_frames(&self, fragment: &mut [u8], start: i128) {
        let latest_end = i128::from(self.segment_end.0) * 1_000_000 + MAX_FRAME_DURATION / 2;
        within(fragment, &[b"moof", b"traf"], &mut |track| {
            let timescale = self.timescale_of(track);
            let nanos = |ticks: u64| i128::from(ticks) * SECOND / i128::from(timescale.max(1));
            let mut end = 0;
            within(track, &[b"tfdt"], &mut |body| {
                end = number(decode_time(body).as_deref())
            });
            within(track, &[b"trun"], &mut |run| {
                for field in durations(run) {
                    let duration = number(Some(field));
                    end = end.saturating_add(duration);
                    if nanos(duration) > MAX_FRAME_DURATION && start + nanos(end) > latest_end {
                        field.copy_from_slice(&timescale.to_be_bytes());
                    }
                }
            });
        });
    }

    /// Returns the timescale of the track with this `traf` body.
    fn timescale_of(&self, track: &mut [u8]) -> u32 {
        let mut id = 0;
        within(track, &[b"tfhd"], &mut |header| {
            id = number(header.get(4..8))
        });
        self.parser.timescale(id)
    }

    /// Writes `start` into the buffered header. Returns false if the header is not complete yet.
    fn add_start(&mut self, start: UnixMillis) -> bool {
        let Some(length) = end_of(&self.raw, b"moov").filter(|end| *end <= self.raw.len()) else {
            return false;
        };
        // Such files have no common timeline, so the wall clock serves as one.
        let nanos = (start.0 as i64).saturating_mul(1_000_000);
        let (head, rest) = self.raw.split_at(length);
        let head = with_metadata(head, [0; 16], 0, nanos, nanos);
        self.raw = BytesMut::from(&[&head, rest].concat()[..]);
        self.missing_start = None;
        true
    }

    /// Removes the file header or the next complete fragment from the buffer.
    fn take_part(&mut self) -> Option<BytesMut> {
        let length = end_of(&self.raw, if self.at == 0 { b"moov" } else { b"mdat" })?;
        let part = (length <= self.raw.len()).then(|| self.raw.split_to(length))?;
        self.at += length as u64;
        Some(part)
    }

    fn begin(&mut self, out: &mut Vec<Bytes>) {
        let held = std::mem::take(&mut self.held);
        let Some(first) = held.first() else { return };
        let origin = first.begin;
        let wall = first.wall;
        self.origin = Some(origin);

        let mut head = std::mem::take(&mut self.head);
        // Rewrite the segment metadata so that the output's timeline starts at 0.
        within(&mut head, &[b"moov", b"udta", b"mtxi"], &mut |own| {
            if let Some(times) = own.get_mut(28..44) {
                times[..8].fill(0);
                times[8..].copy_from_slice(&wall.to_be_bytes());
            }
        });
        out.push(head.freeze());
        out.extend(
            held.into_iter()
                .map(|fragment| self.moved(fragment, origin)),
        );
    }

    /// Returns the fragment with its decode times rebased to `origin`.
    fn moved(&self, fragment: Fragment, origin: i128) -> Bytes {
        let Fragment {
            mut bytes, base, ..
        } = fragment;
        within(&mut bytes, &[b"moof", b"traf"], &mut |track| {
            let ticks = (base - origin) * i128::from(self.timescale_of(track)) / SECOND;
            within(track, &[b"tfdt"], &mut |body| {
                let Some(value) = decode_time(body) else {
                    return;
                };
                let moved = (i128::from(number(Some(value))) + ticks).max(0) as u64;
                let length = value.len();
                value.copy_from_slice(&moved.to_be_bytes()[8 - length..]);
            });
        });

        bytes.freeze()
    }
}

/// Returns the time field in the body of a `tfdt` box.
fn decode_time(body: &mut [u8]) -> Option<&mut [u8]> {
    let is_long = body.first() == Some(&1);
    body.get_mut(4..if is_long { 12 } else { 8 })
}

/// Returns the duration field of each sample in the body of a `trun` box.
fn durations(body: &mut [u8]) -> impl Iterator<Item = &mut [u8]> {
    const OPTIONAL_HEADER_FIELDS: u64 = 0x005;
    const SAMPLE_FIELDS: u64 = 0xf00;
    const DURATION: u64 = 0x100;

    let flags = number(body.get(1..4));
    let length_of = |fields: u64| 4 * (flags & fields).count_ones() as usize;
    let samples = body
        .get_mut(8 + length_of(OPTIONAL_HEADER_FIELDS)..)
        .filter(|_| flags & DURATION != 0);
    let sample_length = length_of(SAMPLE_FIELDS);
    samples
        .into_iter()
        .flat_map(move |samples| samples.chunks_exact_mut(sample_length))
        .map(|sample| &mut sample[..4])
}

fn number(bytes: Option<&[u8]>) -> u64 {
    bytes
        .into_iter()
        .flatten()
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Calls `each` with the body of every box at the nested path `way`.
fn within(mut bytes: &mut [u8], way: &[&[u8; 4]], each: &mut dyn FnMut(&mut [u8])) {
    let Some((kind, below)) = way.split_first() else {
        return each(bytes);
    };
    while let Some(size) = bytes
        .first_chunk::<4>()
        .map(|size| u32::from_be_bytes(*size) as usize)
    {
        if size < 8 || size > bytes.len() {
            return;
        }
        let (this, rest) = bytes.split_at_mut(size);
        if this[4..8] == **kind {
            within(&mut this[8..], below, each);
        }
        bytes = rest;
    }
}
