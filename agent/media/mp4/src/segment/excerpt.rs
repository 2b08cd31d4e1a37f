//! Writes a time range of one run's segment files in the format of MediaMTX's playback server. Time
//! 0 is the requested start, and the frames from the keyframe before it have no duration.

use std::io::{self, Read, Seek};
use std::ops::Range;

use bytes::Bytes;
use mtxfleet_wire::UnixMillis;

use super::SegmentFile;
use crate::demux::{Init, MediaSample, NANOS};
use crate::fragmented::FragmentWriter;

/// Tracks reach the recorder up to this many nanoseconds apart, so reading continues for so long
/// after the end.
const TRACK_SKEW: i128 = 2 * NANOS;

#[derive(Debug)]
pub struct Excerpt {
    /// The requested range in nanoseconds since the Unix epoch.
    range: Range<i128>,
    /// The output's tracks, and the position of its time 0 on the run's timeline.
    output: Option<(Init, i128)>,
    /// The end of the range on the run's timeline, once a frame has reached it. The next file's clock
    /// can be earlier, so its frames would seem to be in the range and would follow after a hole.
    end_in_run: Option<i128>,
    writer: FragmentWriter,
    /// The samples that are not written yet. Before the start, these are the frames since the last
    /// keyframe.
    pending: Vec<MediaSample>,
    /// The end of the last decodable frame, in the main track's ticks.
    decoded_until: Option<i64>,
    has_started: bool,
    is_over: bool,
}

impl Excerpt {
    pub fn new(range: Range<UnixMillis>) -> Self {
        let nanos = |time: UnixMillis| i128::from(time.0) * 1_000_000;
        Self {
            range: nanos(range.start)..nanos(range.end),
            output: None,
            end_in_run: None,
            writer: FragmentWriter::default(),
            pending: Vec::new(),
            decoded_until: None,
            has_started: false,
            is_over: false,
        }
    }

    pub const fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns the next output from `file`, or `None` if the file has no more. Pass the run's files
    /// in order, and then call [`Self::finish`].
    pub fn read(&mut self, file: &mut SegmentFile<impl Read + Seek>) -> io::Result<Option<Bytes>> {
        let (init, zero) = self.output.get_or_insert_with(|| {
            (
                file.init.for_excerpt(),
                file.in_run + self.range.start - file.wall,
            )
        });
        if init.tracks.len() != file.init.tracks.len() {
            return Err(io::Error::other("the tracks change within one recording"));
        }
        let shift = file.in_run - *zero;
        let clock_offset = file.wall - file.in_run;
        let end = self
            .end_in_run
            .map_or(self.range.end, |end| end + clock_offset);

        while !self.is_over
            && let Some(samples) = file.next_fragment()?
        {
            for mut sample in samples {
                let wall = file.wall_of(&sample);
                if wall >= end {
                    if sample.track == file.init.main {
                        self.end_in_run = Some(end - clock_offset);
                        self.is_over |= wall >= end + TRACK_SKEW;
                    }
                    continue;
                }

                sample.dts = sample
                    .dts
                    .saturating_add(file.init.tracks[sample.track].ticks(shift));
                if sample.track == file.init.main {
                    self.push_frame(sample);
                } else if sample.dts >= 0 {
                    self.pending.push(sample);
                }
            }
            if self.has_started && !self.pending.is_empty() {
                return self.write();
            }
        }
        Ok(None)
    }

    /// Returns the output of a range in which no video frame begins. That is its audio, and any
    /// frame that lasts through the range.
    pub fn finish(&mut self) -> io::Result<Option<Bytes>> {
        if let Some((init, _)) = &self.output
            && self.decoded_until.is_none_or(|end| end <= 0)
        {
            self.pending.retain(|sample| sample.track != init.main);
            // Audio often outlasts the last frame of a run by a moment, which is no recording.
            let end = |last: &MediaSample| init.tracks[last.track].nanos(last.end());
            if self.pending.last().map(end) < Some(NANOS) {
                return Ok(None);
            }
        }
        self.write()
    }

    fn push_frame(&mut self, frame: MediaSample) {
        // After a damaged part, frames cannot be decoded until the next keyframe. Times of
        // different files may differ by a rounding error.
        let tolerance = u64::from(frame.duration / 2).max(2);
        let continues = self
            .decoded_until
            .is_some_and(|end| end.abs_diff(frame.dts) <= tolerance);
        if !continues && !frame.keyframe {
            return;
        }

        let earlier_frame_is_shown = frame.dts > 0 && self.decoded_until.is_some_and(|end| end > 0);
        if !self.has_started && frame.keyframe && !earlier_frame_is_shown {
            self.pending.retain(|sample| sample.track != frame.track);
        }
        self.has_started |= frame.dts >= 0;
        self.decoded_until = Some(frame.end());
        self.pending.push(frame);
    }

    fn write(&mut self) -> io::Result<Option<Bytes>> {
        let samples = std::mem::take(&mut self.pending);
        let Some((init, _)) = self.output.as_ref().filter(|_| !samples.is_empty()) else {
            return Ok(None);
        };
        self.writer
            .write(init, &samples)
            .map(Some)
            .map_err(io::Error::other)
    }
}
