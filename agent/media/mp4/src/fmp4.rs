//! Reads video frames incrementally from the fragmented MP4 that MediaMTX records and plays back
//! (ISO/IEC 14496-12 and -15). It does no I/O.
//!
//! All input comes from the network, so sizes are bounded and malformed data causes an error, never
//! a panic. A truncated file yields the samples of its complete fragments.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use mp4_atom::{Atom as _, Codec as SampleEntry, Moof, Traf, Trak, TrunEntry};
use mtxfleet_stitch::Codec;
use mtxfleet_wire::UnixMillis;

use crate::boxes::{NON_SYNC, boxes, write_box};
use crate::demux::{Demuxer, RawFragment};

/// The maximum number of samples examined per track and fragment. A one-second fragment has a few
/// hundred at most.
const MAX_SAMPLES: usize = 100_000;

#[derive(Debug, thiserror::Error)]
pub enum Fmp4Error {
    #[error("invalid MP4: {0}")]
    Malformed(#[from] mp4_atom::Error),
    #[error("a box of {0} bytes exceeds the size limit")]
    TooLarge(usize),
    #[error("the file has media data before its track description (moov)")]
    NoTracks,
    #[error("a fragment points outside its data")]
    Outside,
}

/// One access unit of the first video track.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// The decode time in track ticks. It counts from the requested start of playback or, for a
    /// segment file, from when MediaMTX last started recording.
    pub dts: i64,
    /// The presentation time, on the same timeline as `dts`.
    pub pts: i64,
    /// The number of ticks until the next sample. MediaMTX uses 0 for pre-roll samples that are
    /// sent only for the decoder. Their times are meaningless.
    pub duration: u32,
    pub keyframe: bool,
    /// The file offset of the sample's fragment.
    pub at: u64,
    /// The NAL units, without length prefixes.
    pub nals: Vec<Bytes>,
}

/// The segment metadata that MediaMTX writes into each recording file (box `mtxi`, see its
/// `internal/recordstore`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The hexadecimal ID of the uninterrupted recording that the segment belongs to. It changes
    /// whenever recording restarts.
    pub run: String,
    /// The index of the segment within one uninterrupted recording. Consecutive segments are
    /// contiguous.
    pub number: u64,
    /// The segment's start in nanoseconds since MediaMTX last started recording. The next field,
    /// `ntp`, is the same instant in nanoseconds since the Unix epoch.
    pub dts: i64,
    pub ntp: i64,
}

impl Segment {
    /// Converts a decode time to a capture time since the Unix epoch.
    pub fn wall(&self, dts: i64, timescale: u32) -> Duration {
        let since =
            i128::from(dts) * 1_000_000_000 / i128::from(timescale.max(1)) - i128::from(self.dts);
        Duration::from_nanos(u64::try_from(i128::from(self.ntp) + since).unwrap_or_default())
    }

    /// Finds the segment metadata in the body of a `udta` box.
    pub(crate) fn from_user_data(user_data: &[u8]) -> Option<Self> {
        let (_, body) = boxes(user_data).find(|(kind, _)| kind == b"mtxi")?;
        // Skip the version and flags.
        let mut body = body.get(4..44)?;
        let run = format!("{:032x}", body.get_u128());
        Some(Self {
            run,
            number: body.get_u64(),
            dts: body.get_i64(),
            ntp: body.get_i64(),
        })
    }
}

/// Returns `file` with an `mtxi` box, which has the fields of a [`Segment`].
pub(crate) fn with_metadata(
    file: &[u8],
    run: [u8; 16],
    number: u64,
    dts: i64,
    ntp: i64,
) -> Vec<u8> {
    let fields = [
        &[0; 4][..],
        &run,
        &number.to_be_bytes(),
        &dts.to_be_bytes(),
        &ntp.to_be_bytes(),
    ]
    .concat();
    let mut user_data = Vec::new();
    write_box(&mut user_data, b"mtxi", &fields);

    let mut out = Vec::new();
    for (kind, body) in boxes(file) {
        let mut body = body.to_vec();
        if kind == b"moov" {
            write_box(&mut body, b"udta", &user_data);
        }
        write_box(&mut out, kind, &body);
    }
    out
}

#[derive(Debug, Clone, Copy)]
pub struct VideoTrack {
    id: u32,
    pub codec: Codec,
    pub timescale: u32,
    /// The size of a NAL unit's length prefix, 1 to 4 bytes.
    pub(crate) length_size: usize,
}

#[derive(Debug, Default)]
pub struct Parser {
    demuxer: Demuxer,
    samples: VecDeque<Sample>,
    /// A segment number and a file offset, for a partial download. In that segment, the input skips
    /// from the end of the `moov` box to this offset.
    resumes_at: Option<(u64, u64)>,
    /// The offset in the input of the end of the last complete fragment.
    whole: u64,
}

impl Parser {
    /// Creates a parser for a partial download of segment `number`: its header, followed by the
    /// file from offset `at`. Any other segment is parsed as a complete file.
    pub fn resuming(number: u64, at: u64) -> Self {
        Self {
            resumes_at: Some((number, at)),
            ..Self::default()
        }
    }

    /// Parses the next chunk of input.
    ///
    /// # Errors
    /// Fails if the input is malformed. Parsing cannot continue, but earlier samples remain valid.
    pub fn push(&mut self, piece: &[u8]) -> Result<(), Fmp4Error> {
        self.demuxer.feed(piece);
        while let Some(fragment) = self.demuxer.next_fragment()? {
            self.queue_video(&fragment)?;
            self.whole = self.demuxer.at;
        }
        Ok(())
    }

    /// Converts an offset in the input, at or after the end of the header, to a file offset.
    fn file_offset(&self, in_input: u64) -> u64 {
        match (self.resumes_at, self.segment()) {
            (Some((number, at)), Some(segment)) if number == segment.number => {
                in_input.saturating_add(at.saturating_sub(self.demuxer.head_end))
            }
            _ => in_input,
        }
    }

    /// Returns the first H.264 or H.265 track, once the `moov` box has been parsed.
    pub fn video(&self) -> Option<VideoTrack> {
        self.demuxer
            .init()?
            .tracks
            .iter()
            .find_map(|track| track.nal_format)
    }

    /// Returns a track's ticks per second, or 0 for an unknown track.
    pub fn timescale(&self, id: u64) -> u32 {
        self.demuxer
            .init()
            .and_then(|init| init.tracks.iter().find(|track| u64::from(track.id) == id))
            .map_or(0, |track| track.timescale)
    }

    /// Returns the segment metadata, if the file has any.
    pub fn segment(&self) -> Option<&Segment> {
        self.demuxer.init()?.segment.as_ref()
    }

    /// Returns the start time, by the recording node's clock, of the fragment whose `moof` has been
    /// parsed but whose `mdat` has not.
    pub fn next_begin(&self) -> Option<UnixMillis> {
        self.times(self.demuxer.pending_moof()?.traf.first()?)
            .map(|times| UnixMillis(millis(times.start)))
    }

    /// Returns the time range of a fragment of this segment, and whether it has a keyframe.
    ///
    /// The range is that of the file's first video track, or of the fragment's first track if the
    /// fragment has no video.
    pub fn extent(&self, fragment: &[u8]) -> Option<(Range<Duration>, bool)> {
        let (_, moof) = boxes(fragment).find(|(kind, _)| kind == b"moof")?;
        let tracks = Moof::decode_body(&mut &moof[..]).ok()?.traf;
        let init = self.demuxer.init()?;
        let main = tracks
            .iter()
            .find(|track| track.tfhd.track_id == init.tracks[init.main].id);
        let has_keyframe = main.is_some_and(|track| {
            let flags = |sample: TrunEntry| {
                sample
                    .flags
                    .or(track.tfhd.default_sample_flags)
                    .unwrap_or(0)
            };
            samples(track).any(|sample| flags(sample) & NON_SYNC == 0)
        });

        Some((self.times(main.or(tracks.first())?)?, has_keyframe))
    }

    /// Returns the time range of one track in a fragment, as durations since the Unix epoch.
    fn times(&self, track: &Traf) -> Option<Range<Duration>> {
        let segment = self.segment()?;
        let timescale = self.timescale(track.tfhd.track_id.into());
        let wall = |ticks: i128| {
            let since = (ticks * 1_000_000_000).checked_div(i128::from(timescale))?;
            u64::try_from(i128::from(segment.ntp) + since)
                .ok()
                .map(Duration::from_nanos)
        };
        let begin = i128::from(track.tfdt.as_ref()?.base_media_decode_time);
        let lasts = |sample: TrunEntry| {
            sample
                .duration
                .or(track.tfhd.default_sample_duration)
                .unwrap_or(0)
        };
        let end = begin
            + samples(track)
                .map(|sample| i128::from(lasts(sample)))
                .sum::<i128>();

        Some(wall(begin)?..wall(end)?)
    }

    /// Returns the file offset of the end of the last complete fragment.
    pub fn whole(&self) -> u64 {
        self.file_offset(self.whole.max(self.demuxer.head_end))
    }

    /// Returns whether the `moov` box has been parsed, which makes the result of [`Parser::video`]
    /// final.
    pub const fn is_described(&self) -> bool {
        self.demuxer.init().is_some()
    }

    fn queue_video(&mut self, fragment: &RawFragment) -> Result<(), Fmp4Error> {
        let Some(video) = self.video() else {
            return Ok(());
        };
        let line = self.segment().map_or(0, |segment| {
            // Round to the nearest tick.
            let ticks = i128::from(segment.dts) * i128::from(video.timescale) * 2 / 1_000_000_000;
            (ticks + 1).div_euclid(2) as i64
        });
        let at = self.file_offset(fragment.at);
        for sample in fragment.samples(video.id)? {
            let dts = sample.dts.checked_add(line).ok_or(Fmp4Error::Outside)?;
            let pts = dts
                .checked_add(sample.composition_offset)
                .ok_or(Fmp4Error::Outside)?;
            let duration = sample.duration;
            let keyframe = sample.keyframe;
            let nals = nal_units(sample.data, video.length_size)?;
            self.samples.push_back(Sample {
                dts,
                pts,
                duration,
                keyframe,
                at,
                nals,
            });
        }

        Ok(())
    }
}

/// Yields the access units of the video track. After `None`, more can follow once more input has
/// been pushed.
impl Iterator for Parser {
    type Item = Sample;

    fn next(&mut self) -> Option<Sample> {
        self.samples.pop_front()
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn samples(track: &Traf) -> impl Iterator<Item = TrunEntry> {
    track
        .trun
        .iter()
        .flat_map(|run| run.samples.iter())
        .take(MAX_SAMPLES)
}

pub(crate) fn video_track(trak: &Trak) -> Option<VideoTrack> {
    let found = trak
        .mdia
        .minf
        .stbl
        .stsd
        .codecs
        .iter()
        .find_map(|entry| match entry {
            SampleEntry::Avc1(avc) => Some((Codec::H264, avc.avcc.length_size)),
            SampleEntry::Avc3(avc) => Some((Codec::H264, avc.avcc.length_size)),
            SampleEntry::Hev1(hevc) => Some((Codec::H265, hevc.hvcc.length_size_minus_one + 1)),
            SampleEntry::Hvc1(hevc) => Some((Codec::H265, hevc.hvcc.length_size_minus_one + 1)),
            _ => None,
        });

    let (codec, length_size) = found.filter(|(_, length)| (1..=4).contains(length))?;
    let timescale = trak.mdia.mdhd.timescale.max(1);
    Some(VideoTrack {
        id: trak.tkhd.track_id,
        codec,
        timescale,
        length_size: usize::from(length_size),
    })
}

/// Splits a sample into its length-prefixed NAL units (ISO/IEC 14496-15), omitting empty ones.
pub(crate) fn nal_units(mut sample: Bytes, length_size: usize) -> Result<Vec<Bytes>, Fmp4Error> {
    let mut nals = Vec::new();
    while !sample.is_empty() {
        if sample.len() < length_size {
            return Err(Fmp4Error::Outside);
        }
        let length = sample
            .split_to(length_size)
            .iter()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        if length > sample.len() {
            return Err(Fmp4Error::Outside);
        }

        let nal = sample.split_to(length);
        if !nal.is_empty() {
            nals.push(nal);
        }
    }

    Ok(nals)
}

#[cfg(test)]
mod tests;
