//! Tests of comparing the frames that a reader received with the frames that the camera sent.

use super::*;

const INTERVAL: Duration = Duration::from_millis(40);

/// Returns frames with these hashes, 40 ms apart.
fn sequence(start: Instant, contents: &[u64]) -> Vec<Arrival> {
    contents
        .iter()
        .enumerate()
        .map(|(n, hash)| Arrival {
            hash: *hash,
            at: start + INTERVAL * n as u32,
        })
        .collect()
}

/// Compares a reader that received `contents` with a camera that sent frames 0 to 199. Reading
/// stops at the reader's last frame.
fn against_200(contents: &[u64]) -> Comparison {
    let start = Instant::now();
    let reference = sequence(start, &(0..200).collect::<Vec<_>>());
    let reader = sequence(start, contents);
    let ended = reader.last().expect("some").at;
    compare(&reference, &reader, ended).expect("the frames can be compared")
}

#[test]
fn annex_b_and_length_prefixed_units_hash_equally() {
    let units: [&[u8]; 4] = [
        &[0x67, 9, 9],
        &[0x68, 1],
        &[0x65, 1, 0, 0, 3, 1, 2],
        &[0x65, 7],
    ];
    let prefixed: Vec<u8> = units
        .iter()
        .flat_map(|u| [&(u.len() as u32).to_be_bytes()[..], u].concat())
        .collect();
    let long_codes: Vec<u8> = units
        .iter()
        .flat_map(|u| [&[0, 0, 0, 1][..], u].concat())
        .collect();
    let short_codes: Vec<u8> = units
        .iter()
        .flat_map(|u| [&[0, 0, 1][..], u].concat())
        .collect();
    let wanted = vcl_hash(VideoCodec::H264, &prefixed);

    assert!(wanted.is_some());
    assert_eq!(vcl_hash_annex_b(VideoCodec::H264, &long_codes), wanted);
    assert_eq!(vcl_hash_annex_b(VideoCodec::H264, &short_codes), wanted);
    assert_ne!(
        vcl_hash_annex_b(VideoCodec::H264, &short_codes[..short_codes.len() - 1]),
        wanted
    );

    for junk in [&[][..], &[0, 0, 1], &[0, 0, 0, 1, 0], &[1, 2, 3]] {
        assert_eq!(vcl_hash_annex_b(VideoCodec::H265, junk), None);
    }
}

#[test]
fn identical_frames_are_perfect_within_the_readers_range() {
    let seen = against_200(&(50..150).collect::<Vec<_>>());
    assert!(seen.is_perfect());
    assert_eq!(
        (seen.sent, seen.received, seen.frame_interval_ms),
        (100, 100, 40)
    );
    assert_eq!((seen.longest_pause_ms, seen.camera_pause_ms), (40, 40));
}

#[test]
fn longest_delay_excludes_camera_jitter() {
    let start = Instant::now();
    let mut reference = sequence(start, &(0..200).collect::<Vec<_>>());
    // The camera pauses for 300 ms. The reader under test gets each frame 5 ms before the reader
    // that records the camera's output.
    reference[120..]
        .iter_mut()
        .for_each(|frame| frame.at += Duration::from_millis(300));

    let mut reader = reference.clone();
    reference
        .iter_mut()
        .for_each(|frame| frame.at += Duration::from_millis(5));

    let ended = reader[199].at;
    assert_eq!(
        compare(&reference, &reader, ended)
            .expect("the frames can be compared")
            .longest_delay_ms,
        0
    );

    // Simulate a move to another node, which delays two frames.
    reader[60].at += Duration::from_millis(70);
    reader[61].at += Duration::from_millis(30);
    let seen = compare(&reference, &reader, ended).expect("the frames can be compared");
    assert_eq!((seen.longest_delay_ms, seen.camera_pause_ms), (70, 340));
}

#[test]
fn initially_buffered_frames_are_not_late() {
    let start = Instant::now();
    let reference = sequence(start, &(0..200).collect::<Vec<_>>());
    let mut reader = reference.clone();

    // The first ten frames arrive in a burst when the reader joins.
    let joined = reference[10].at;
    reader[..10].iter_mut().for_each(|frame| frame.at = joined);
    assert_eq!(
        compare(&reference, &reader, reference[199].at)
            .expect("the frames can be compared")
            .longest_delay_ms,
        0
    );

    reader[11].at += Duration::from_millis(30);
    assert_eq!(
        compare(&reference, &reader, reference[199].at)
            .expect("the frames can be compared")
            .longest_delay_ms,
        30
    );
}

#[test]
fn gap_counts_as_lost_frames() {
    let seen = against_200(&[10, 11, 12, 20, 21]);
    assert_eq!(
        (
            seen.sent,
            seen.received,
            seen.lost,
            seen.duplicated,
            seen.out_of_order
        ),
        (12, 5, 7, 0, 0)
    );
    assert!(!seen.is_perfect());
}

#[test]
fn repeated_frame_is_duplicated_not_out_of_order() {
    let seen = against_200(&[10, 11, 12, 11, 12, 13]);
    assert_eq!((seen.lost, seen.duplicated, seen.out_of_order), (0, 2, 0));
}

#[test]
fn swapped_frames_are_out_of_order_and_not_lost() {
    let seen = against_200(&[10, 12, 11, 13]);
    assert_eq!((seen.lost, seen.duplicated, seen.out_of_order), (0, 0, 1));
}

#[test]
fn corrupted_frame_counts_as_foreign_and_lost() {
    let seen = against_200(&[10, 11, 999, 13]);
    assert_eq!((seen.foreign, seen.lost), (1, 1));
    assert!(!seen.is_perfect());
}

#[test]
fn disconnected_reader_loses_frames_until_reading_ends() {
    let start = Instant::now();
    let reference = sequence(start, &(0..200).collect::<Vec<_>>());
    let reader = sequence(start, &(0..50).collect::<Vec<_>>());
    let seen = compare(&reference, &reader, reference[199].at).expect("the frames can be compared");
    // Frames from the last three seconds may still be in flight, so they are not counted.
    assert_eq!((seen.sent, seen.lost), (125, 75));
    assert_eq!(seen.longest_pause_ms, 150 * 40);
}

#[test]
fn identical_frames_are_located_by_their_neighbours() {
    let start = Instant::now();
    // Frame 7 occurs three times, twice in a row.
    let camera = [
        1, 2, 7, 7, 3, 4, 5, 6, 8, 9, 10, 11, 12, 13, 7, 14, 15, 16, 17, 18, 19, 20,
    ];
    let reference = sequence(start, &camera);
    let all = compare(&reference, &sequence(start, &camera), reference[21].at)
        .expect("the frames can be compared");
    assert!(all.is_perfect(), "{all:?}");

    // One reader misses one of the two consecutive copies of frame 7, and another starts at the
    // third copy.
    let one_missing = compare(
        &reference,
        &sequence(start, &[1, 2, 7, 3, 4]),
        start + INTERVAL * 5,
    )
    .expect("the frames can be compared");
    assert_eq!(
        (
            one_missing.lost,
            one_missing.duplicated,
            one_missing.out_of_order
        ),
        (1, 0, 0)
    );

    let late = compare(
        &reference,
        &sequence(start, &[7, 14, 15]),
        start + INTERVAL * 3,
    )
    .expect("the frames can be compared");
    assert_eq!((late.sent, late.lost), (3, 0));

    // This reader gets three copies where the camera sent two.
    let tripled = compare(&reference, &sequence(start, &[1, 2, 7, 7, 7, 3]), start)
        .expect("the frames can be compared");
    assert!(!tripled.is_perfect(), "{tripled:?}");
}

#[test]
fn static_scene_cannot_be_compared() {
    let start = Instant::now();
    let contents: Vec<u64> = (0..100).map(|n| n / 2).collect();
    let reference = sequence(start, &contents);
    let refused = compare(&reference, &reference, start).expect_err("too many repeated frames");
    assert_eq!(
        refused,
        CannotCompare::TooManyRepeats {
            repeated: 50,
            frames: 100
        }
    );
}

#[test]
fn nothing_received_and_nothing_in_common_are_errors_not_zero_losses() {
    let start = Instant::now();
    let reference = sequence(start, &[1, 2, 3]);
    assert_eq!(
        compare(&reference, &[], start),
        Err(CannotCompare::NothingReceived)
    );
    assert_eq!(
        compare(&reference, &sequence(start, &[8, 9]), start),
        Err(CannotCompare::NothingInCommon(2))
    );
    assert_eq!(
        compare(&[], &reference, start),
        Err(CannotCompare::NoReference(0))
    );
}

#[test]
fn elementary_stream_is_split_at_first_slices() {
    let stream = |units: &[&[u8]]| {
        units
            .iter()
            .flat_map(|unit| [&[0, 0, 0, 1], *unit].concat())
            .collect::<Vec<u8>>()
    };

    // An SPS, a frame of two slices, a delimiter, and a frame of one slice.
    let h264: [&[u8]; 5] = [
        &[0x67, 1],
        &[0x65, 0x88, 1],
        &[0x65, 0x11, 2],
        &[0x09, 0xf0],
        &[0x41, 0x9a, 3],
    ];
    let found = vcl_hashes_annex_b(VideoCodec::H264, &stream(&h264));
    let apart = [&h264[1..3], &h264[4..]]
        .map(|units| vcl_hash_annex_b(VideoCodec::H264, &stream(units)).expect("slices"));
    assert_eq!(found, apart);

    let h265: [&[u8]; 3] = [&[0x40, 1, 9], &[0x26, 1, 0x80, 1], &[0x02, 1, 0x80, 2]];
    assert_eq!(
        vcl_hashes_annex_b(VideoCodec::H265, &stream(&h265)).len(),
        2
    );
    assert!(vcl_hashes_annex_b(VideoCodec::H265, &[]).is_empty());
}
