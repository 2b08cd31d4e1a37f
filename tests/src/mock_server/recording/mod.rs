//! Records a path's video to a rolling set of segment files, which survive a crash of the server.
//!
//! ```text
//!  RTP of the first H.264 or H.265 track -> access_units -> parts -> a file for each segment -> playback: /list, /get
//! ```
//!
//! The behaviour follows MediaMTX 1.20.1 (`internal/recorder`, `internal/playback`). A recording
//! starts at a keyframe, and each keyframe carries its parameter sets. A part is written once it is
//! complete, so a crash loses the current part. Agents can read the files as they read MediaMTX's,
//! but the files contain only video.

mod access_units;
mod file;
mod mp4;
pub(super) mod playback;

use std::{
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use uuid::Uuid;

use super::media::{Codec, Track};
use access_units::{AccessUnit, AccessUnits, ParameterSets};
use file::{Header, Segment, Timed, Writer};

/// The maximum number of access units in one MP4 fragment (a recording "part" in MediaMTX),
/// regardless of their timestamps.
const PART_UNITS: usize = 1_000;

/// The `record...` settings of `mediamtx.yml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    /// The directory part of `recordPath`, which contains `%path`.
    pub(super) directory: String,
    pub(super) part: Duration,
    pub(super) segment: Duration,
    pub(super) delete_after: Duration,
}

impl Settings {
    /// Returns the recording directory of a path, or `None` if the name would escape the base
    /// directory.
    pub(super) fn directory_of(&self, path: &str) -> Option<PathBuf> {
        let leads_out = path.split('/').any(|part| matches!(part, "" | "." | ".."));
        (!leads_out).then(|| PathBuf::from(self.directory.replace("%path", path)))
    }
}

/// Records one stream until it is dropped.
#[derive(Debug)]
pub(super) struct Recorder {
    settings: Settings,
    directory: PathBuf,
    /// The index of the recorded track.
    pub(super) track: usize,
    clock_rate: u32,
    units: AccessUnits,
    parameters: ParameterSets,
    /// The ID shared by all segments of this recording.
    stream: Uuid,
    segments: u32,
    clock: Unwrapped,
    decode_clock: DecodeClock,
    part: Vec<Recorded>,
    open: Option<(Writer, i64)>,
    failed: bool,
}

#[derive(Debug)]
struct Recorded {
    unit: AccessUnit,
    /// The presentation time, in RTP clock ticks since the stream's first access unit.
    pts: i64,
    dts: i64,
    arrived: SystemTime,
}

/// Extends 32-bit RTP timestamps to a value that does not wrap.
#[derive(Debug, Default)]
struct Unwrapped {
    last: Option<(u32, i64)>,
}

impl Unwrapped {
    fn at(&mut self, timestamp: u32) -> i64 {
        let time = self.last.map_or(0, |(last, time)| {
            time + i64::from(timestamp.wrapping_sub(last) as i32)
        });
        self.last = Some((timestamp, time));
        time
    }
}

/// The maximum reordering depth in frames. Cameras use at most two B-frames in a row.
const REORDERED: usize = 2;

/// Derives decode times from presentation times. An access unit's decode time is the presentation
/// time that is `REORDERED` positions earlier in display order.
#[derive(Debug, Default)]
struct DecodeClock {
    times: Vec<i64>,
}

impl DecodeClock {
    fn decode_time(&mut self, pts: i64) -> i64 {
        let at = self.times.partition_point(|time| *time <= pts);
        self.times.insert(at, pts);
        match self.times.len().checked_sub(REORDERED + 1) {
            None => self.times[0] - (REORDERED + 1 - self.times.len()) as i64,
            Some(0) => self.times[0],
            Some(_) => {
                self.times.remove(0);
                self.times[0]
            }
        }
    }
}

impl Recorder {
    /// Creates a recorder, or returns `None` if the stream cannot be recorded.
    pub(super) fn new(settings: &Settings, path: &str, tracks: &[Track]) -> Option<Self> {
        let track = tracks
            .iter()
            .position(|track| matches!(track.codec, Codec::H264 | Codec::H265))?;
        let of_track = &tracks[track];
        Some(Self {
            directory: settings.directory_of(path)?,
            settings: settings.clone(),
            track,
            clock_rate: of_track.clock_rate,
            units: AccessUnits::new(of_track.codec == Codec::H265),
            parameters: ParameterSets::of_sdp(of_track),
            stream: Uuid::new_v4(),
            segments: 0,
            clock: Unwrapped::default(),
            decode_clock: DecodeClock::default(),
            part: Vec::new(),
            open: None,
            failed: false,
        })
    }

    /// Records the payload of the next RTP packet.
    pub(super) fn write(&mut self, timestamp: u32, marker: bool, payload: &[u8]) {
        if self.failed {
            return;
        }
        let Some(mut unit) = self.units.push(timestamp, marker, payload) else {
            return;
        };

        self.parameters.take_from(&mut unit, self.units.is_h265);
        if unit.nals.is_empty() {
            return;
        }
        if unit.keyframe {
            self.parameters.put_before(&mut unit);
        } else if self.open.is_none() && self.part.is_empty() {
            return;
        }

        let pts = self.clock.at(unit.timestamp);
        let dts = self.decode_clock.decode_time(pts);
        if let Err(error) = self.add(Recorded {
            unit,
            pts,
            dts,
            arrived: SystemTime::now(),
        }) {
            // As in MediaMTX, a recording error does not affect readers.
            tracing::error!("recording into {}: {error:#}", self.directory.display());
            self.failed = true;
        }
    }

    fn add(&mut self, new: Recorded) -> anyhow::Result<()> {
        let passed = |since: i64| ticks_to_duration(new.pts - since, self.clock_rate);
        let segment_over = self
            .open
            .as_ref()
            .is_some_and(|(_, began)| passed(*began) >= self.settings.segment);
        let part_over = self
            .part
            .first()
            .is_some_and(|first| passed(first.pts) >= self.settings.part);
        let ends_segment = segment_over && new.unit.keyframe;
        if part_over || ends_segment || self.part.len() >= PART_UNITS {
            self.flush(Some(new.dts))?;
        }
        if ends_segment {
            self.open = None;
        }

        self.part.push(new);
        Ok(())
    }

    fn flush(&mut self, next: Option<i64>) -> anyhow::Result<()> {
        let Some(first) = self.part.first() else {
            return Ok(());
        };
        if self.open.is_none() {
            let start = first.arrived.duration_since(UNIX_EPOCH).unwrap_or_default();
            let segment = Segment {
                start,
                stream: self.stream,
                number: self.segments,
            };
            self.segments += 1;

            let header = Header {
                is_h265: self.units.is_h265,
                clock_rate: self.clock_rate,
                parameters: self.parameters.all().to_vec(),
                begin: first.dts,
            };
            if !self.settings.delete_after.is_zero() {
                file::delete_older(
                    &self.directory,
                    start.saturating_sub(self.settings.delete_after),
                );
            }
            self.open = Some((
                Writer::create(&self.directory, &segment, &header)?,
                first.pts,
            ));
        }

        if let Some((writer, _)) = &mut self.open {
            let timed = |Recorded { unit, pts, dts, .. }| Timed { unit, pts, dts };
            writer.append(self.part.drain(..).map(timed).collect(), next)?;
        }
        Ok(())
    }
}

/// Writes the recording's last, incomplete MP4 fragment when the publisher disconnects.
impl Drop for Recorder {
    fn drop(&mut self) {
        if !self.failed {
            let _ = self.flush(None);
        }
    }
}

fn ticks_to_duration(ticks: i64, clock_rate: u32) -> Duration {
    Duration::try_from_secs_f64(ticks as f64 / f64::from(clock_rate)).unwrap_or_default()
}

#[cfg(test)]
mod tests;
