//! Tests of joining several recordings into one.

use std::ops::Range;

use super::*;
use crate::fixtures::{numbered_frames, numbers, only_audio};
use crate::fragmented::FragmentWriter;

/// Joins recordings that are each given as frame numbers and the time of the first frame in
/// milliseconds.
///
/// Returns the result after it has been written as fragments and read again.
fn joined(pieces: &[(Vec<u32>, u64)]) -> Vec<MediaSample> {
    let mut joiner = Joiner::default();
    let mut writer = FragmentWriter::default();
    let mut file = Vec::new();
    for (frames, start) in pieces {
        joiner.begin(UnixMillis(1_000_000 + start));
        let mut batches: Vec<_> = numbered_frames(frames)
            .chunks(500)
            .map(|chunk| joiner.push(chunk).expect("a valid piece"))
            .collect();
        batches.push(joiner.finish());

        for batch in batches.iter().filter(|batch| !batch.is_empty()) {
            file.extend(
                writer
                    .write(joiner.init().expect("described"), batch)
                    .expect("written"),
            );
        }
    }

    Demuxer::default().push(&file).expect("a valid file")
}

fn frames(range: Range<u32>) -> Vec<u32> {
    range.collect()
}

fn times(samples: &[MediaSample], track: usize) -> Vec<i64> {
    samples
        .iter()
        .filter(|sample| sample.track == track)
        .map(|sample| sample.dts)
        .collect()
}

fn is_even(times: &[i64], step: i64) -> bool {
    times.windows(2).all(|pair| pair[1] - pair[0] == step)
}

#[test]
fn overlapping_pieces_give_every_frame_once_whatever_the_clocks_say() {
    for clock_error in [-7_000, -30, 0, 45, 7_000] {
        let start = |frame: i64| (frame * 40 + clock_error) as u64;
        let output = joined(&[
            (frames(0..313), 0),
            (frames(200..700), start(200)),
            (frames(675..800), 675 * 40),
        ]);
        assert_eq!(numbers(&output), frames(0..800), "{clock_error} ms");
        assert!(
            is_even(&times(&output, 0), 3_600) && is_even(&times(&output, 1), 320),
            "{clock_error} ms"
        );
        assert_eq!(times(&output, 1).len(), 800, "audio");
    }
}

#[test]
fn repeated_keyframe_does_not_hide_a_short_overlap() {
    for shared in 1..12 {
        let later = [vec![0], frames(24 - shared..60)].concat();
        let output = joined(&[(frames(0..24), 0), (later, u64::from(23 - shared) * 40)]);
        assert_eq!(numbers(&output), frames(0..60), "{shared} shared frames");
    }
}

#[test]
fn last_piece_is_cut_when_both_clocks_have_reached_the_end() {
    for (clock_error, count) in [(2_000, 600), (0, 600), (-2_000, 650)] {
        let mut joiner = Joiner::default();
        let mut output = Vec::new();
        for (range, start) in [(0..313, 0), (200..900, 8_000 + clock_error)] {
            joiner.begin(UnixMillis(
                u64::try_from(1_000_000 + start).expect("positive"),
            ));
            joiner.end_at(UnixMillis(1_024_000));
            output.extend(
                joiner
                    .push(&numbered_frames(&frames(range)))
                    .expect("a valid piece"),
            );
            output.extend(joiner.finish());
        }

        assert_eq!(numbers(&output), frames(0..count), "{clock_error} ms");
        assert_eq!(times(&output, 1).len(), count as usize, "audio");
    }
}

#[test]
fn piece_without_video_contributes_its_audio() {
    for silent in 0..3 {
        let mut joiner = Joiner::default();
        let mut output = Vec::new();
        for (index, range) in [0..60, 50..110, 100..150].into_iter().enumerate() {
            let file = numbered_frames(&frames(range.clone()));
            let file = if index == silent {
                only_audio(&file)
            } else {
                file
            };
            joiner.begin(UnixMillis(1_000_000 + u64::from(range.start) * 40));
            output.extend(joiner.push(&file).expect("a valid piece"));
            output.extend(joiner.finish());
            assert!(joiner.position().is_some());
        }
        assert_eq!(times(&output, 1).len(), 150, "piece {silent}");
        assert!(is_even(&times(&output, 1), 320), "piece {silent}");
    }
}

#[test]
fn gap_keeps_its_length_and_ends_at_a_keyframe() {
    let output = joined(&[(frames(0..60), 0), (frames(490..550), 490 * 40)]);
    assert_eq!(numbers(&output), [frames(0..60), frames(500..550)].concat());
    assert_eq!(times(&output, 0)[59..61], [59 * 3_600, 500 * 3_600]);
}

#[test]
fn time_never_runs_backwards_when_the_next_clock_is_behind() {
    let output = joined(&[(frames(0..60), 0), (frames(75..100), 2_000)]);
    assert_eq!(numbers(&output), [frames(0..60), frames(75..100)].concat());
    assert!(is_even(&times(&output, 0), 3_600));
}

#[test]
fn camera_that_reconnects_loses_no_frame_to_the_late_times_of_its_last_recording() {
    // Each of the first four recordings seems to end 4 seconds after the next one begins.
    let reconnected = |run: u32| {
        (
            frames(run * 1_000..run * 1_000 + 500),
            u64::from(run) * 16_000,
        )
    };
    let mut pieces = Vec::from_iter((0..5).map(reconnected));
    let mut expected = Vec::from_iter(pieces.iter().flat_map(|(frames, _)| frames.clone()));
    pieces.push((frames(4_400..4_900), 80_000));
    expected.extend(4_500..4_900);

    let output = joined(&pieces);
    assert_eq!(numbers(&output), expected);
    assert!(is_even(&times(&output, 0), 3_600));
}

#[test]
fn still_scene_is_joined_by_the_clocks() {
    let still = |range: Range<u32>| range.map(|number| number % 25).collect();
    assert_eq!(
        numbers(&joined(&[(still(0..210), 0), (still(100..400), 4_100)])),
        still(0..400)
    );
}

#[test]
fn still_scene_that_repeats_between_keyframes_is_joined_by_its_whole_overlap() {
    let picture = |number: u32| match number % 25 {
        0 => 0,
        position => 1 + position % 10,
    };
    let still = |range: Range<u32>| range.map(picture).collect();
    for (end, start) in [(224, 8_400), (214, 7_600)] {
        let output = joined(&[(still(0..end), 0), (still(200..400), start)]);
        assert_eq!(numbers(&output), still(0..400), "from {start} ms");
    }
}

#[test]
fn one_repeated_frame_does_not_hide_a_gap() {
    let before = [frames(0..50), vec![0]].concat();
    let after = [vec![0], frames(201..250)].concat();
    let output = joined(&[(before.clone(), 0), (after.clone(), 200 * 40)]);
    assert_eq!(numbers(&output), [before, after].concat());
    assert_eq!(times(&output, 0)[51], 200 * 3_600);
}

#[test]
fn overlap_of_one_distinct_frame_is_found_although_the_clocks_differ() {
    let output = joined(&[(frames(0..51), 0), (frames(50..100), 7_000)]);
    assert_eq!(numbers(&output), frames(0..100));
}

#[test]
fn damaged_last_frame_does_not_repeat_the_overlap() {
    let damaged = [frames(0..99), vec![9_999]].concat();
    let output = joined(&[(damaged.clone(), 0), (frames(50..150), 2_000)]);
    assert_eq!(numbers(&output), [damaged, frames(100..150)].concat());
}

#[test]
fn piece_that_adds_nothing_is_skipped() {
    let output = joined(&[
        (frames(0..100), 0),
        (frames(25..60), 1_000),
        (vec![], 0),
        (frames(75..125), 3_000),
    ]);
    assert_eq!(numbers(&output), frames(0..125));
}

#[test]
fn camera_that_rewinds_at_a_new_connection_loses_no_frame() {
    let output = joined(&[(frames(0..510), 0), (frames(0..600), 20_300)]);
    assert_eq!(numbers(&output), [frames(0..510), frames(0..600)].concat());
}

#[test]
fn another_codec_is_an_error() {
    let mut other = numbered_frames(&frames(25..50));
    let entry = other
        .windows(4)
        .rposition(|kind| kind == b"avc1")
        .expect("a sample entry");
    other[entry..entry + 4].copy_from_slice(b"xyz1");

    let mut joiner = Joiner::default();
    joiner
        .push(&numbered_frames(&frames(0..25)))
        .expect("valid");
    joiner.begin(UnixMillis(1_000));
    assert!(matches!(joiner.push(&other), Err(JoinError::CodecChanged)));
}

#[test]
fn pre_roll_gets_its_times_back() {
    let mut demuxer = Demuxer::default();
    let mut samples = demuxer
        .push(&numbered_frames(&frames(0..25)))
        .expect("valid");
    samples.retain(|sample| sample.track == 0);

    // Time 0 lies between two frames.
    samples
        .iter_mut()
        .for_each(|sample| sample.dts -= 10 * 3_600 - 653);

    let file = FragmentWriter::default()
        .write(demuxer.init().expect("described"), &samples)
        .expect("written");
    assert_eq!(Demuxer::default().push(&file).expect("valid"), samples);
}
