//! Reads and writes the segment files of a recording. They have MediaMTX's format and names.
//!
//! ```text
//! ftyp
//! skip         the header as JSON, used only by the mock server
//! moov         includes `mtxi`: stream ID, segment number and times
//! moof, mdat   one pair per part
//! ```
//! A file that was truncated by a crash still yields its complete parts.

use std::{
    fs::{self, File},
    io::{Read, Write},
    path::Path,
    time::Duration,
};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::access_units::AccessUnit;
use super::mp4::{self, Entry};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Segment {
    /// When the first access unit arrived, measured from the Unix epoch.
    pub(super) start: Duration,
    /// Segments with the same stream ID and consecutive numbers are contiguous.
    pub(super) stream: Uuid,
    pub(super) number: u32,
}

impl Segment {
    fn name(&self) -> String {
        let start = jiff::Timestamp::UNIX_EPOCH + self.start;
        format!("{}.mp4", start.strftime("%Y-%m-%d_%H-%M-%S-%6f"))
    }

    /// Reads the `mtxi` box.
    fn of_file(path: &Path) -> Option<Self> {
        let mut head = Vec::new();
        File::open(path)
            .ok()?
            .take(8 << 10)
            .read_to_end(&mut head)
            .ok()?;
        let fields = head.get(head.windows(4).position(|kind| kind == b"mtxi")? + 8..)?;
        let number_at = |at: usize| Some(u64::from_be_bytes(*fields.get(at..)?.first_chunk()?));
        Some(Self {
            start: Duration::from_micros(number_at(32)? / 1_000),
            stream: Uuid::from_bytes(*fields.first_chunk()?),
            number: number_at(16)?.try_into().ok()?,
        })
    }

    pub(super) fn continues(&self, before: &Self) -> bool {
        self.stream == before.stream && self.number == before.number + 1
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) is_h265: bool,
    pub(super) clock_rate: u32,
    pub(super) parameters: Vec<Vec<u8>>,
    /// The decode time of the first access unit, in ticks.
    #[serde(default)]
    pub(super) begin: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) pts: i64,
    pub(super) keyframe: bool,
    /// Length-prefixed NAL units, as stored in MP4.
    pub(super) data: Vec<u8>,
}

/// An access unit with its times, in ticks since the stream's first access unit.
#[derive(Debug)]
pub(super) struct Timed {
    pub(super) unit: AccessUnit,
    pub(super) pts: i64,
    pub(super) dts: i64,
}

#[derive(Debug)]
pub(super) struct Writer {
    file: File,
    begin: i64,
    parts: u32,
}

impl Writer {
    pub(super) fn create(
        directory: &Path,
        segment: &Segment,
        header: &Header,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        let mut file = File::create(directory.join(segment.name()))?;
        let begin = i128::from(header.begin) * 1_000_000_000 / i128::from(header.clock_rate);
        let own = mp4::segment(
            segment.stream.as_bytes(),
            segment.number,
            begin as i64,
            segment.start,
        );
        file.write_all(&mp4::file_header(
            header,
            &serde_json::to_vec(header)?,
            &own,
        ))?;
        Ok(Self {
            file,
            begin: header.begin,
            parts: 0,
        })
    }

    /// Appends the access units to the segment file as one MP4 fragment, in a single write. `next`
    /// is the decode time of the following access unit, if known.
    pub(super) fn append(&mut self, units: Vec<Timed>, next: Option<i64>) -> anyhow::Result<()> {
        let Some(first) = units.first().map(|unit| unit.dts) else {
            return Ok(());
        };
        let mut times: Vec<i64> = units.iter().map(|unit| unit.dts).collect();
        let last_step = times.windows(2).last().map_or(1, |pair| pair[1] - pair[0]);
        times.push(next.unwrap_or(times[times.len() - 1] + last_step));

        let mut entries = Vec::new();
        for (at, Timed { unit, pts, dts }) in units.into_iter().enumerate() {
            let mut data = Vec::new();
            for nal in &unit.nals {
                data.extend_from_slice(&u32::try_from(nal.len())?.to_be_bytes());
                data.extend_from_slice(nal);
            }

            let duration = u32::try_from(times[at + 1] - dts).unwrap_or(0);
            entries.push(Entry {
                duration,
                pts_offset: i32::try_from(pts - dts)?,
                keyframe: unit.keyframe,
                data,
            });
        }

        let part = mp4::fragment(
            self.parts,
            u64::try_from(first - self.begin).unwrap_or(0),
            &entries,
        );
        self.parts += 1;
        Ok(self.file.write_all(&part)?)
    }
}

/// Lists the segments, oldest first. A missing directory has no segments.
pub(super) fn segments(directory: &Path) -> Vec<Segment> {
    let paths = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut found: Vec<Segment> = paths.filter_map(|path| Segment::of_file(&path)).collect();
    found.sort_by_key(|segment| (segment.start, segment.number));
    found
}

pub(super) fn delete_older(directory: &Path, than: Duration) {
    for segment in segments(directory)
        .iter()
        .filter(|segment| segment.start < than)
    {
        let _ = fs::remove_file(directory.join(segment.name()));
    }
}

pub(super) fn read(directory: &Path, segment: &Segment) -> anyhow::Result<(Header, Vec<Sample>)> {
    let bytes = fs::read(directory.join(segment.name()))?;
    let header = mp4::boxes(&bytes)
        .find(|(kind, _)| kind == b"skip")
        .context("no header")?;
    let header: Header = serde_json::from_slice(header.1)?;
    let mut samples = Vec::new();
    let mut part = None;
    for (kind, body) in mp4::boxes(&bytes) {
        match &kind {
            b"moof" => part = mp4::entries(body),
            b"mdat" => {
                let (mut dts, entries) =
                    part.take().context("mdat box without a preceding moof")?;
                let mut rest = body;
                for (entry, size) in entries {
                    let (data, after) = rest
                        .split_at_checked(size)
                        .context("the mdat box is too short")?;
                    let pts = header.begin + dts + i64::from(entry.pts_offset);
                    samples.push(Sample {
                        pts,
                        keyframe: entry.keyframe,
                        data: data.to_vec(),
                    });
                    dts += i64::from(entry.duration);
                    rest = after;
                }
            }
            _ => {}
        }
    }

    Ok((header, samples))
}
