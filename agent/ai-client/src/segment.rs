//! Segment files of MediaMTX's recordings (`recordFormat: fmp4`), for the agents that hand them out: what a file is, how far it
//! is whole, and which frames it has. A file that was cut off is read as far as it goes.

mod cut;

use std::io::{self, Read, Seek, SeekFrom};

use mtxfleet_wire::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::fmp4::{Parser, Sample};
use crate::packets;
pub use cut::Cut;

/// More than any file has before its first fragment.
pub const LONGEST_HEAD: usize = 64 << 10;

/// Read from the disk at a time.
const PIECE: usize = 1 << 20;

/// Milliseconds on either side of a time: clocks are apart, and keyframes may be.
const AROUND: u64 = 60_000;

/// What a segment's file says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The same for all segments between which nothing is missing.
    pub run: String,
    /// Place among those.
    pub number: u64,
    /// When its first frame came, by the clock of the node.
    pub start: UnixMillis,
    /// Bytes before the first fragment.
    pub length: u64,
}

impl Head {
    /// Of the first [`LONGEST_HEAD`] bytes of a file; `None` for one that is no segment, or an empty one.
    #[must_use]
    pub fn parse(beginning: &[u8]) -> Option<Self> {
        let mut parser = Parser::default();
        // What follows the description may be damaged.
        let _ = parser.push(beginning.get(..end_of(beginning, b"moov")?)?);
        let segment = parser.segment()?;
        let start = UnixMillis(u64::try_from(segment.ntp / 1_000_000).ok()?);
        Some(Self { run: segment.run.clone(), number: segment.number, start, length: parser.whole() })
    }
}

/// Where the first box of this kind ends, which may be behind these bytes.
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

/// Where a fragment stands in its file.
#[derive(Debug, Clone, Copy)]
struct Part {
    begin: u64,
    /// Where its description ends.
    data: u64,
    end: u64,
}

/// The whole fragments, from the begin of one on.
fn parts(file: &mut (impl Read + Seek), from: u64) -> io::Result<Vec<Part>> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut behind = |at: u64, kind: &[u8; 4]| {
        if at + 8 > length {
            return Ok(None);
        }
        let mut header = [0; 8];
        file.seek(SeekFrom::Start(at))?;
        file.read_exact(&mut header)?;
        let size = u64::from(u32::from_be_bytes([header[0], header[1], header[2], header[3]]));
        Ok::<_, io::Error>((header[4..] == *kind && size >= 8 && at + size <= length).then_some(at + size))
    };
    let (mut parts, mut begin) = (Vec::new(), from);
    while let Some(data) = behind(begin, b"moof")?
        && let Some(end) = behind(data, b"mdat")?
    {
        parts.push(Part { begin, data, end });
        begin = end;
    }
    Ok(parts)
}

/// Where the last fragment ends that is whole, looking from the begin of one on. What a power cut or a full disk has left
/// behind it is none.
///
/// # Errors
/// When the file cannot be read.
pub fn whole(file: &mut (impl Read + Seek), from: u64) -> io::Result<u64> {
    Ok(parts(file, from)?.last().map_or(from, |last| last.end))
}

/// When what came whole of a file ends, pictures or sound, by the clock of the node; `head` is what stands before the first fragment.
///
/// # Errors
/// When the file cannot be read, or has nothing.
pub fn end(file: &mut (impl Read + Seek), head: &[u8]) -> io::Result<UnixMillis> {
    let parts = parts(file, head.len() as u64)?;
    let last = parts.last().ok_or(io::ErrorKind::InvalidData)?;
    let (mut parser, mut description) = (Parser::default(), Vec::new());
    file.seek(SeekFrom::Start(last.begin))?;
    file.take(last.data - last.begin).read_to_end(&mut description)?;
    let read = parser.push(head).and_then(|()| parser.push(&description));
    read.ok().and_then(|()| parser.next_end()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The frames of a segment's first H.264 or H.265 track, in the order of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub frames: Vec<Indexed>,
}

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexed {
    /// Of its pictures, as workers reckon it.
    pub hash: u64,
    /// Presentation time on the line of the run.
    pub ticks: i64,
    /// When it came, by the clock of the node.
    pub wall: UnixMillis,
    pub keyframe: bool,
    /// Where its fragment begins in the file.
    pub at: u64,
}

impl Index {
    /// Of a whole file, or of one that is cut off or damaged: as far as it can be read.
    ///
    /// # Errors
    /// When the file cannot be read, or is no segment.
    pub fn read(file: impl Read) -> io::Result<Self> {
        Self::parse(Parser::default(), file)
    }

    /// Of what lies a minute around a time, or around the end that is nearest to it: a file may have an hour. All of it where no
    /// keyframe is near. `head` is what stands before the first fragment. By the clock of whoever saw that it was `written` last: the
    /// frames may have the camera's own.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn near(file: &mut (impl Read + Seek), head: &[u8], time: UnixMillis, written: UnixMillis) -> io::Result<Self> {
        let parts = parts(file, head.len() as u64)?;
        let (Some(first), Some(last)) = (parts.first(), parts.last()) else { return Self::read(head) };
        let mut parser = Parser::default();
        parser.push(head).map_err(|_| io::ErrorKind::InvalidData)?;
        let mut begin = |part: &Part| {
            let mut description = Vec::new();
            file.seek(SeekFrom::Start(part.begin)).ok()?;
            file.by_ref().take(part.data - part.begin).read_to_end(&mut description).ok()?;
            parser.push(&description).ok()?;
            parser.next_begin()
        };
        let time = begin(last).map_or(time, |last| UnixMillis((time.0 + last.0).saturating_sub(written.0)).min(last));
        let time = begin(first).map_or(time, |first| time.max(first));
        let mut last_by = |by: u64| {
            let begun = parts.partition_point(|part| begin(part).is_some_and(|begin| begin.0 <= by));
            parts[begun.saturating_sub(1)]
        };
        let from = last_by(time.0.saturating_sub(AROUND)).begin;
        let to = last_by(time.0.saturating_add(AROUND)).end;

        let number = parser.segment().map(|segment| segment.number).unwrap_or_default();
        file.seek(SeekFrom::Start(from))?;
        let near = Self::parse(Parser::resuming(number, from), head.chain(file.by_ref().take(to - from)))?;
        if from == first.begin || near.frames.iter().any(|frame| frame.keyframe && frame.wall <= time) {
            return Ok(near);
        }
        file.rewind()?;
        Self::read(file)
    }

    fn parse(mut parser: Parser, mut file: impl Read) -> io::Result<Self> {
        let (mut index, mut piece) = (Self::default(), vec![0; PIECE]);
        loop {
            let read = file.read(&mut piece)?;
            let damaged = parser.push(&piece[..read]).is_err();
            while let Some(sample) = parser.next() {
                index.frames.extend(indexed(&parser, &sample));
            }
            if read == 0 || damaged {
                return if parser.is_described() { Ok(index) } else { Err(io::ErrorKind::InvalidData.into()) };
            }
        }
    }
}

fn indexed(parser: &Parser, sample: &Sample) -> Option<Indexed> {
    let (video, segment) = (parser.video()?, parser.segment()?);
    let whole = packets::of_nal_units(video.codec, &sample.nals, 0, true);
    let wall = u64::try_from(segment.wall(sample.dts, video.timescale).as_millis()).ok()?;
    Some(Indexed {
        hash: mtxfleet_stitch::content_hash(video.codec, &whole),
        ticks: sample.pts,
        wall: UnixMillis(wall),
        keyframe: sample.keyframe,
        at: sample.at,
    })
}

#[cfg(test)]
pub(crate) mod tests;
