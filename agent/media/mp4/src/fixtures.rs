//! Recordings for the tests of this crate and of the crates that use it.

use bytes::Bytes;
use mtxfleet_wire::UnixMillis;

use crate::demux::{Demuxer, MediaSample};
use crate::fmp4::with_metadata;
use crate::fragmented::FragmentWriter;
use crate::segment::{Cut, SegmentFile};

/// Two one-second fragments of H.264 at 25 fps with B-frames, and AAC audio at 8 kHz.
pub const TWO_SECONDS: &[u8] = include_bytes!("../tests/data/two-seconds.mp4");

/// Adds the `mtxi` box with which MediaMTX marks a segment file.
///
/// The byte `run` is repeated to form the ID of the uninterrupted recording that the segment
/// belongs to. `dts` is the segment's start in nanoseconds since the start of that recording, and
/// `ntp` is the same instant in nanoseconds since the Unix epoch.
pub fn as_segment(file: &[u8], run: u8, number: u64, dts: i64, ntp: i64) -> Vec<u8> {
    with_metadata(file, [run; 16], number, dts, ntp)
}

/// Returns a file with one video frame and one audio frame for each number, at 25 fps from time 0.
/// Multiples of 25 are keyframes. The frames contain only their numbers, so they cannot be decoded.
pub fn numbered_frames(numbers: &[u32]) -> Vec<u8> {
    let mut demuxer = Demuxer::default();
    let mut writer = FragmentWriter::default();
    demuxer.push(TWO_SECONDS).expect("the fixture is valid");
    let frame = |(index, number): (i64, &u32)| {
        let keyframe = number.is_multiple_of(25);
        let slice = [0, 0, 0, 5, if keyframe { 0x65 } else { 0x41 }];
        let data = Bytes::from([&slice[..], &number.to_be_bytes()].concat());
        let video = MediaSample {
            track: 0,
            dts: index * 3_600,
            duration: 3_600,
            composition_offset: 0,
            keyframe,
            data,
        };
        [
            MediaSample {
                track: 1,
                dts: index * 320,
                duration: 320,
                keyframe: true,
                ..video.clone()
            },
            video,
        ]
    };

    let samples: Vec<MediaSample> = (0..).zip(numbers).flat_map(frame).collect();
    let init = demuxer.init().expect("the fixture has tracks");
    samples
        .chunks(10)
        .flat_map(|fragment| writer.write(init, fragment).expect("the samples are valid"))
        .collect()
}

/// Returns a file from [`numbered_frames`] without its video frames.
pub fn only_audio(file: &[u8]) -> Vec<u8> {
    let mut demuxer = Demuxer::default();
    let mut samples = demuxer.push(file).expect("a valid file");
    samples.retain(|sample| sample.track != 0);
    let init = demuxer.init().expect("the file has tracks");
    let written = FragmentWriter::default().write(init, &samples);
    written.expect("the samples are valid").to_vec()
}

/// Returns the numbers of the video frames that [`numbered_frames`] created.
pub fn numbers(samples: &[MediaSample]) -> Vec<u32> {
    let number = |sample: &MediaSample| {
        u32::from_be_bytes(*sample.data.last_chunk().expect("a numbered frame"))
    };
    samples
        .iter()
        .filter(|sample| sample.track == 0)
        .map(number)
        .collect()
}

/// Returns the numbers of the video frames in a fragmented MP4 test file, as [`numbers`] does for
/// samples.
pub fn numbers_in(file: &[u8]) -> Vec<u32> {
    numbers(&Demuxer::default().push(file).expect("a valid file"))
}

/// Returns two consecutive two-second segment files, at Unix times 1,000 s and 1,002 s, one hour
/// into an uninterrupted recording.
pub fn run() -> [Vec<u8>; 2] {
    let of_number = |number: i64| {
        let since = number * 2 * 1_000_000_000;
        as_segment(
            TWO_SECONDS,
            0xab,
            number as u64,
            3_600_000_000_000 + since,
            1_000_000_000_000 + since,
        )
    };
    [of_number(0), of_number(1)]
}

/// Cuts `from..to` out of `segments`, feeding them in chunks of `piece` bytes.
pub fn cut(segments: &[Vec<u8>], from: u64, to: u64, piece: usize) -> Vec<u8> {
    let mut cut = Cut::new(UnixMillis(from), UnixMillis(to));
    let mut out = Vec::new();
    for segment in segments {
        let opened = SegmentFile::open(std::io::Cursor::new(segment), None).expect("readable");
        let end = opened.and_then(|mut file| file.unbroken_end().expect("readable"));
        cut.next_segment(None, end.unwrap_or_default());
        for piece in segment.chunks(piece) {
            out.extend(cut.push(piece).expect("a segment").concat());
        }
    }
    out
}
