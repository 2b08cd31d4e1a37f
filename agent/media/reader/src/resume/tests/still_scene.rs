//! Tests a worker that restarts while its camera repeats the same frames. A checkpoint has so few
//! frames that they look unique, and live frames can match them at the wrong position.

use super::*;

/// The number of frames in a checkpoint.
const CHECKPOINT: u64 = 16;

/// Two keyframes alternate, and the frames after each keyframe repeat in a cycle of 16.
fn content(n: u64) -> u64 {
    match n % 25 {
        0 => hash(100 + n / 25 % 2),
        position => hash(position % 16),
    }
}

fn still_live(n: u64) -> Live<u64> {
    Live {
        hash: content(n),
        ..live(n, 5 << 32)
    }
}

/// Returns a `Splice` whose checkpoint ends before frame `next`.
fn restarted(next: u64) -> Line {
    let mut splice = Line::new(0, 90_000);
    splice.resume((next - CHECKPOINT..next).map(|n| DeliveredFrame {
        hash: content(n),
        ..known(n)
    }));
    splice
}

/// Combines every position in the scene with short outages. Returns the first frame after the
/// checkpoint and the first live frame.
fn restarts() -> impl Iterator<Item = (u64, u64)> {
    (100..125).flat_map(|next| (0..30).map(move |missed| (next, next + missed)))
}

#[test]
fn live_frames_that_arrive_before_the_recording_join_at_the_right_frame() {
    for (next, first_live) in restarts() {
        let mut splice = restarted(next);
        (first_live..first_live + 5).for_each(|n| splice.live(still_live(n)));
        assert!(splice.wants_recording(), "{next}, live from {first_live}");

        enter(&mut splice, false);
        for n in next..first_live + 5 {
            splice.recorded(Recorded {
                hash: content(n),
                ..recorded(n)
            });
        }
        (first_live + 5..200).for_each(|n| splice.live(still_live(n)));

        assert_eq!(
            drained(&mut splice),
            frames(next..200),
            "{next}, live from {first_live}"
        );
    }
}

#[test]
fn live_frames_resume_without_a_recording() {
    for (next, first_live) in restarts() {
        let mut splice = restarted(next);
        (first_live..first_live + 3).for_each(|n| splice.live(still_live(n)));
        splice.abandon();
        (first_live + 3..200).for_each(|n| splice.live(still_live(n)));

        assert!(
            matches!(splice.out.back(), Some(Out::Live { frame: 199, .. })),
            "{next}, live from {first_live}: {} frames are held back",
            splice.held()
        );
    }
}

#[test]
fn live_frames_that_stop_matching_resume_after_a_gap() {
    let mut splice = restarted(100);
    (90..95).for_each(|n| splice.live(still_live(n)));
    for n in 95..130 {
        splice.live(Live {
            hash: hash(1_000 + n),
            ..still_live(n)
        });
    }

    assert_eq!(
        drained(&mut splice),
        [vec![None], frames(100..130)].concat()
    );
}

#[test]
fn moving_scene_still_joins_with_slightly_shifted_timestamps() {
    for shift in [-50_000, -1_000, 1_000, 50_000] {
        for first_live in [95, 100, 110] {
            let mut splice = Line::new(0, 90_000);
            splice.resume((100 - CHECKPOINT..100).map(known));
            (first_live..140).for_each(|n| splice.live(live(n, shift)));
            if splice.wants_recording() {
                take(&mut splice, 100..135, false);
            }

            assert_eq!(
                drained(&mut splice),
                frames(100..140),
                "shifted by {shift}, live from {first_live}"
            );
        }
    }
}
