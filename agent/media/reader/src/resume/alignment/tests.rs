//! Tests of aligning recorded frames with live frames.

use mtxfleet_leader::random::Random;

use super::super::camera::{ALL, GOP, PLAIN, Quirks, RATE};
use super::*;

/// One millisecond, in ticks.
const ROUNDING: i64 = 90;

const fn clocks(expected: i64) -> Clocks {
    Clocks {
        expected,
        within: RATE,
    }
}

/// Simulates a recording of these frames. It has its own timeline and rounding errors, and lacks
/// frames with bad timestamps and randomly lost frames.
fn recorded(
    quirks: &Quirks,
    from: usize,
    to: usize,
    apart: i64,
    holes: u64,
    random: &mut Random,
) -> Vec<FrameSignature> {
    let shots = quirks.shots(from..to);
    let mut kept = shots.into_iter().filter(|shot| {
        quirks
            .odd_every
            .is_none_or(|every| shot.number % every != every - 1)
    });
    let mut marks = Vec::new();
    while let Some(shot) = kept.next() {
        if holes > 0 && random.below(100) < holes {
            kept.nth(random.below(4) as usize);
            continue;
        }
        marks.push(FrameSignature {
            time: shot.time - apart + random.below(5) as i64 - 2,
            ..shot.mark()
        });
    }

    marks
}

#[test]
fn common_frames_give_the_offset_for_any_camera() {
    for (name, quirks) in ALL {
        for seed in 0..200 {
            let mut random = Random::new(seed);
            let end = 400 + random.below(300) as usize;
            // A checkpoint has 16 frames, and a running worker has 64.
            let known = quirks.shots(end - if random.below(2) == 0 { 16 } else { 64 }..end);
            let known: Vec<FrameSignature> = known.iter().map(|shot| shot.mark()).collect();
            let apart = random.next() as i64 >> 8;
            let from = end - 30 - random.below(300) as usize;

            // The end of the recording may not be written yet.
            let to = end + random.below(300) as usize - 8;
            // Use few gaps if the camera loops a clip, because gaps could make a different
            // repetition of the clip match better.
            let holes = random.below(if quirks.loops < usize::MAX { 2 } else { 20 });
            let recording = recorded(&quirks, from, to, apart, holes, &mut random);
            let common = recording
                .iter()
                .filter(|mark| {
                    known
                        .iter()
                        .any(|known| (known.time - apart).abs_diff(mark.time) < 9)
                })
                .count();

            if common < MIN_UNIQUE_MATCHES {
                continue;
            }

            // Clocks agree within half a second.
            let expected = apart + random.below(RATE as u64) as i64 - RATE / 2;
            let found = offset(&known, &recording, clocks(expected), ROUNDING)
                .map(|found| (found.ticks - apart).abs() <= 4);
            assert_eq!(found, Some(true), "{name}, seed {seed}");
        }
    }
}

#[test]
fn wrong_clocks_do_not_matter_with_unique_content() {
    let known: Vec<FrameSignature> = PLAIN
        .shots(400..464)
        .iter()
        .map(|shot| shot.mark())
        .collect();
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let recording = recorded(&PLAIN, 100, 900, 77, 10, &mut random);
        let found =
            offset(&known, &recording, clocks(5 * 3600 * RATE), ROUNDING).expect("it is there");
        assert!(
            (found.ticks - 77).abs() <= 4 && found.unique > MIN_UNIQUE_MATCHES,
            "{found:?}"
        );
    }
}

#[test]
fn accidental_matches_do_not_give_an_offset() {
    let marks = |from| {
        PLAIN
            .shots(from..from + 64)
            .iter()
            .map(|shot| shot.mark())
            .collect::<Vec<_>>()
    };
    let ours = marks(0);
    let mut theirs = marks(1000);
    assert_eq!(offset(&ours, &theirs, clocks(5 * RATE), ROUNDING), None);

    theirs[3].hash = ours[5].hash;
    theirs[40].hash = ours[6].hash;
    assert_eq!(offset(&ours, &theirs, clocks(5 * RATE), ROUNDING), None);
    assert_eq!(offset(&[], &theirs, clocks(5 * RATE), ROUNDING), None);

    // One matching frame is enough if the capture times agree, because a stream that has just
    // started has delivered only one frame.
    assert!(offset(&ours[..1], &ours, clocks(0), ROUNDING).is_some());
}

#[test]
fn clocks_break_ties_in_a_still_scene() {
    let quirks = Quirks {
        loops: 2 * GOP,
        ..PLAIN
    };
    let known: Vec<FrameSignature> = quirks
        .shots(500..564)
        .iter()
        .map(|shot| shot.mark())
        .collect();
    let recording: Vec<FrameSignature> = quirks
        .shots(0..1000)
        .iter()
        .map(|shot| shot.mark())
        .collect();
    let cycle = 2 * GOP as i64 * 3600;

    for cycles in -3..=3 {
        let found = offset(
            &known,
            &recording,
            clocks(cycles * cycle + RATE / 2),
            ROUNDING,
        );
        assert_eq!(
            found.map(|found| (found.ticks, found.unique)),
            Some((cycles * cycle, 0))
        );
    }
}
