//! Reads MediaMTX's recording segment files (`recordFormat: fmp4`) for the agents that serve them.
//! It identifies a file, finds the end of its complete data and indexes its frames. A truncated
//! file is read as far as possible.

mod cut;
mod excerpt;
mod file;

use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;
use mtxfleet_stitch::{Codec, RtpPacket};
use mtxfleet_wire::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::fmp4::{Parser, Sample};
pub use cut::Cut;
pub use excerpt::Excerpt;
pub use file::{SegmentFile, Tail, UNNUMBERED};

/// An upper bound on the size of a file's header, which is everything before the first fragment.
pub const MAX_HEAD_BYTES: usize = 64 << 10;

/// An ingestion node disconnects a camera that is silent for this many nanoseconds.
const MAX_FRAME_DURATION: i128 = 25 * crate::demux::NANOS;

/// The number of bytes read from disk at a time.
const PIECE: usize = 1 << 20;

/// The milliseconds indexed on each side of a requested time, to allow for clock differences and
/// long keyframe intervals.
const AROUND: u64 = 60_000;

/// The metadata in a segment file's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The ID of the uninterrupted recording that the segment belongs to. Segments with the same ID
    /// have no gaps between them.
    pub run: String,
    /// The index of the segment within one uninterrupted recording.
    pub number: u64,
    /// The time of the first frame, by the node's clock.
    pub start: UnixMillis,
    /// Bytes before the first fragment.
    pub length: u64,
}

impl Head {
    /// Whether the file states its own position. Old versions of MediaMTX wrote files that do not.
    pub fn is_numbered(&self) -> bool {
        !self.run.starts_with(UNNUMBERED)
    }

    /// Parses the first [`MAX_HEAD_BYTES`] bytes of a file. Returns `None` if the file is empty or
    /// is not a segment.
    #[must_use]
    pub fn parse(beginning: &[u8]) -> Option<Self> {
        let mut parser = Parser::default();
        // Parse only up to the end of `moov`, because later data may be damaged.
        let _ = parser.push(beginning.get(..end_of(beginning, b"moov")?)?);
        let segment = parser.segment()?;
        let start = UnixMillis(u64::try_from(segment.ntp / 1_000_000).ok()?);
        Some(Self {
            run: segment.run.clone(),
            number: segment.number,
            start,
            length: parser.whole(),
        })
    }
}

/// Returns the end offset of the first box of type `kind`. The offset may lie beyond `boxes`.
fn end_of(boxes: &[u8], kind: &[u8; 4]) -> Option<usize> {
    let mut at = 0;
    loop {
        let (size, rest) = boxes.get(at..)?.split_first_chunk()?;
        at = at.checked_add(u32::from_be_bytes(*size).max(8) as usize)?;
        if rest.starts_with(kind) {
            return Some(at);
        }
    }
}

/// The position of a fragment in its file.
#[derive(Debug, Clone, Copy)]
struct Part {
    begin: u64,
    /// The offset at which the `moof` box ends and the `mdat` box begins.
    data: u64,
    end: u64,
}

/// Lists the complete fragments from offset `from`, which must be the start of a fragment.
fn parts(file: &mut (impl Read + Seek), from: u64) -> io::Result<Vec<Part>> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut behind = |at: u64, kind: &[u8; 4]| {
        if at + 8 > length {
            return Ok(None);
        }
        let mut header = [0; 8];
        file.seek(SeekFrom::Start(at))?;
        file.read_exact(&mut header)?;

        let size = u64::from(u32::from_be_bytes([
            header[0], header[1], header[2], header[3],
        ]));
        Ok::<_, io::Error>(
            (header[4..] == *kind && size >= 8 && at + size <= length).then_some(at + size),
        )
    };

    let mut parts = Vec::new();
    let mut begin = from;
    while let Some(data) = behind(begin, b"moof")?
        && let Some(end) = behind(data, b"mdat")?
    {
        parts.push(Part { begin, data, end });
        begin = end;
    }
    Ok(parts)
}

/// Returns the end offset of the last complete fragment, scanning from the fragment at `from`. This
/// excludes partial data left by a power cut or a full disk.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn whole(file: &mut (impl Read + Seek), from: u64) -> io::Result<u64> {
    Ok(parts(file, from)?.last().map_or(from, |last| last.end))
}

/// The frames of a segment's first H.264 or H.265 track, in file order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub frames: Vec<Indexed>,
    /// When the last of these frames was written, by the node's clock. It is earlier than that
    /// frame's own time if the recording began with a burst of buffered frames.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<UnixMillis>,
}

/// One frame in an [`Index`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexed {
    /// A hash of the frame's content. Workers compute the same hash, so they can find a frame that
    /// they received live.
    pub hash: u64,
    /// The presentation time in track ticks, counted from when MediaMTX last started recording.
    pub ticks: i64,
    /// The frame's time, by the node's clock.
    pub wall: UnixMillis,
    pub keyframe: bool,
    /// The file offset of the frame's fragment.
    pub at: u64,
}

impl Index {
    /// Indexes a whole file. A truncated or damaged file is indexed as far as it can be read.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a segment.
    pub fn read(file: impl Read) -> io::Result<Self> {
        Self::parse(Parser::default(), file)
    }

    /// Indexes one minute on each side of `time`, because a whole file can hold an hour. If no
    /// keyframe precedes `time` in that range, the whole file is indexed.
    ///
    /// `head` is the file's header. `written` is the file's modification time, on the same clock as
    /// `time`. `written` is needed to relate `time` to the frames, whose times may come from the
    /// camera's clock. `time` is clamped to the file's range.
    ///
    /// # Errors
    ///
    /// See [`Self::read`].
    pub fn near(
        file: &mut (impl Read + Seek),
        head: &[u8],
        time: UnixMillis,
        written: UnixMillis,
    ) -> io::Result<Self> {
        let parts = parts(file, head.len() as u64)?;
        let (Some(first), Some(last)) = (parts.first(), parts.last()) else {
            return Self::read(head);
        };

        let mut parser = Parser::default();
        parser.push(head).map_err(|_| io::ErrorKind::InvalidData)?;
        let mut begin = |part: &Part| {
            let mut description = Vec::new();
            file.seek(SeekFrom::Start(part.begin)).ok()?;
            file.by_ref()
                .take(part.data - part.begin)
                .read_to_end(&mut description)
                .ok()?;
            parser.push(&description).ok()?;
            parser.next_begin()
        };

        let newest = begin(last);
        let time = newest.map_or(time, |newest| {
            UnixMillis((time.0 + newest.0).saturating_sub(written.0)).min(newest)
        });
        let time = begin(first).map_or(time, |first| time.max(first));
        let mut last_by = |by: u64| {
            let begun =
                parts.partition_point(|part| begin(part).is_some_and(|begin| begin.0 <= by));
            parts[begun.saturating_sub(1)]
        };
        let from = last_by(time.0.saturating_sub(AROUND)).begin;
        let last_listed = last_by(time.0.saturating_add(AROUND));
        let unlisted = newest
            .zip(begin(&last_listed))
            .map_or(0, |(newest, listed)| newest.0.saturating_sub(listed.0));

        let number = parser
            .segment()
            .map(|segment| segment.number)
            .unwrap_or_default();
        file.seek(SeekFrom::Start(from))?;

        let near = Self::parse(
            Parser::resuming(number, from),
            head.chain(file.by_ref().take(last_listed.end - from)),
        )?;
        if from == first.begin
            || near
                .frames
                .iter()
                .any(|frame| frame.keyframe && frame.wall <= time)
        {
            let written = Some(UnixMillis(written.0.saturating_sub(unlisted)));
            return Ok(Self { written, ..near });
        }

        file.rewind()?;
        Ok(Self {
            written: Some(written),
            ..Self::read(file)?
        })
    }

    fn parse(mut parser: Parser, mut file: impl Read) -> io::Result<Self> {
        let mut index = Self::default();
        let mut piece = vec![0; PIECE];
        loop {
            let read = file.read(&mut piece)?;
            let damaged = parser.push(&piece[..read]).is_err();
            while let Some(sample) = parser.next() {
                index.frames.extend(indexed(&parser, &sample));
            }

            if read == 0 || damaged {
                return if parser.is_described() {
                    Ok(index)
                } else {
                    Err(io::ErrorKind::InvalidData.into())
                };
            }
        }
    }
}

fn indexed(parser: &Parser, sample: &Sample) -> Option<Indexed> {
    let video = parser.video()?;
    let segment = parser.segment()?;
    let wall = u64::try_from(segment.wall(sample.dts, video.timescale).as_millis()).ok()?;
    Some(Indexed {
        hash: frame_hash(video.codec, &sample.nals),
        ticks: sample.pts,
        wall: UnixMillis(wall),
        keyframe: sample.keyframe,
        at: sample.at,
    })
}

/// Returns the hash that a worker computes when it receives a frame with these NAL units over RTP.
pub(crate) fn frame_hash(codec: Codec, units: &[Bytes]) -> u64 {
    let packet = |unit: &Bytes| RtpPacket {
        sequence: 0,
        timestamp: 0,
        marker: false,
        payload: unit.clone(),
        extras: None,
    };
    mtxfleet_stitch::content_hash(codec, &units.iter().map(packet).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests;
