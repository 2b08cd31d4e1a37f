//! Tests filling gaps from recordings, with a 25 fps camera that sends a keyframe every 25 frames.
//!
//! Frame `n` has content `n`, RTP timestamp 3600 n and capture time 40 n ms. Recordings have their
//! own timeline and small rounding errors, as in MediaMTX.

mod still_scene;

use super::*;

type Line = Splice<u64>;

/// The offset between the recording's timestamps and the camera's.
const APART: i64 = 777_777;

fn hash(n: u64) -> u64 {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15) + 1
}

fn wall(n: u64) -> Duration {
    Duration::from_millis(1_000_000 + 40 * n)
}

fn known(n: u64) -> DeliveredFrame {
    DeliveredFrame {
        hash: hash(n),
        time: 3600 * n as i64,
        wall: wall(n),
    }
}

fn live(n: u64, offset: i64) -> Live<u64> {
    Live {
        hash: hash(n),
        time: 3600 * n as i64 + offset,
        wall: wall(n),
        read: wall(n),
        received: wall(n),
        frame: n,
    }
}

fn recorded(n: u64) -> Recorded<u64> {
    let decoded = 3600 * n as i64 - APART;
    let ticks = decoded + (n % 3) as i64 - 1;
    let lasts = 3600;
    let keyframe = n.is_multiple_of(25);
    Recorded {
        hash: hash(n),
        ticks,
        decoded,
        lasts,
        keyframe,
        lead: false,
        wall: wall(n),
        frame: n,
    }
}

/// Starts a recording with a known offset.
fn enter(splice: &mut Line, after_hole: bool) {
    let filling = splice.need().expect("a recording is wanted").filling;
    splice.begin(Entry {
        filling,
        offset: APART,
        by_clock: false,
        after_hole,
        clock_ahead: 0,
    });
}

/// Starts a recording that begins after a hole, so that only clocks can place it.
fn enter_by_clock(splice: &mut Line) {
    let filling = splice.need().expect("a recording is wanted").filling;
    splice.begin(Entry {
        filling,
        offset: APART,
        by_clock: true,
        after_hole: true,
        clock_ahead: 0,
    });
}

/// Feeds these frames from a recording. Each frame lasts until the next.
fn take(splice: &mut Line, frames: impl IntoIterator<Item = u64>, after_hole: bool) {
    enter(splice, after_hole);
    let frames: Vec<u64> = frames.into_iter().collect();
    for (at, n) in frames.iter().enumerate() {
        let lasts = 3600 * (frames.get(at + 1).unwrap_or(&(n + 1)) - n) as i64;
        splice.recorded(Recorded {
            lasts,
            ..recorded(*n)
        });
    }
}

fn gap(after: u64, before: u64, kind: DiscontinuityKind) -> Discontinuity {
    let lost_packets = (kind == DiscontinuityKind::Lost).then_some(7);
    Discontinuity {
        track: 0,
        after: Some(3600 * after as i64),
        before: 3600 * before as i64,
        lost_packets,
        kind,
    }
}

/// Takes all pending output from `splice` and checks each timestamp. Returns the frame numbers,
/// with `None` for a gap.
fn drained(splice: &mut Line) -> Vec<Option<u64>> {
    let mut found = Vec::new();
    while let Some(out) = splice.poll() {
        match out {
            Out::Live {
                known: DeliveredFrame { time, .. },
                frame,
            }
            | Out::Recorded {
                known: DeliveredFrame { time, .. },
                frame,
                decode_only: false,
                ..
            } => {
                assert!(
                    (time - 3600 * frame as i64).abs() <= 4,
                    "frame {frame} has time {time}"
                );
                found.push(Some(frame));
            }
            Out::Recorded { .. } => {}
            Out::Gap(_) => found.push(None),
        }
    }

    found
}

fn frames(range: std::ops::Range<u64>) -> Vec<Option<u64>> {
    range.map(Some).collect()
}

/// Returns a `Splice` that has already delivered the live frames `0..n`.
fn after(n: u64) -> Line {
    let mut splice = Line::new(0, 90_000);
    (0..n).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(drained(&mut splice), frames(0..n));
    splice
}

#[test]
fn gap_is_filled_exactly_and_live_resumes() {
    let mut splice = after(100);
    splice.gap(gap(99, 160, DiscontinuityKind::Lost));
    (160..170).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(drained(&mut splice), []);

    // The gap does not count as lost yet, and the held frames do not count as delivered.
    assert_eq!(
        splice.undecided(),
        Undecided {
            frames: 10,
            packets: 7,
            switches: 0
        }
    );

    let need = splice.need().expect("it is read");
    assert_eq!(
        (need.tail.len(), need.tail.last()),
        (TAIL, Some(&known(99)))
    );

    // The recording starts with frames that were already delivered, and its end is written later.
    take(&mut splice, 80..150, false);
    assert_eq!(drained(&mut splice), frames(100..150));

    (150..168).for_each(|n| splice.recorded(recorded(n)));
    (170..180).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(drained(&mut splice), frames(150..180));
    assert!(splice.need().is_none() && !splice.is_filling());
    assert_eq!((splice.replayed, splice.repaired_packets), (60, 7));
    assert_eq!(
        (splice.given_before, splice.undecided()),
        (0, Undecided::default())
    );
}

#[test]
fn frames_that_the_next_connection_stamps_differently_are_not_repeated() {
    let mut splice = after(100);
    splice.gap(gap(99, 90, DiscontinuityKind::UnprovenSwitch));

    let jitter = |n| if (98..100).contains(&n) { 1_000 } else { 0 };
    (90..110).for_each(|n| splice.live(live(n, 500_000 + jitter(n))));

    assert_eq!(drained(&mut splice), frames(100..110));
}

#[test]
fn first_live_frame_is_not_repeated_if_the_recording_stamps_it_differently() {
    let mut splice = after(100);
    splice.gap(gap(99, 110, DiscontinuityKind::Lost));
    (110..120).for_each(|n| splice.live(live(n, 0)));

    take(&mut splice, 90..110, false);
    splice.recorded(Recorded {
        ticks: recorded(110).ticks + 150,
        ..recorded(110)
    });
    (111..115).for_each(|n| splice.recorded(recorded(n)));

    assert_eq!(drained(&mut splice), frames(100..120));
}

#[test]
fn lagging_recording_with_other_timestamps_repeats_no_frame() {
    let mut splice = after(100);
    splice.lost_legs();

    take(&mut splice, 90..97, false);
    for n in 97..100 {
        splice.recorded(Recorded {
            ticks: recorded(n).ticks + 200,
            ..recorded(n)
        });
    }
    (100..103).for_each(|n| splice.recorded(recorded(n)));

    assert_eq!(drained(&mut splice), frames(100..103));
}

#[test]
fn live_frames_missing_from_the_recording_are_delivered() {
    // The recording stops at frame 120 and restarts at frame 165.
    let mut splice = after(100);
    splice.gap(gap(99, 160, DiscontinuityKind::Lost));
    (160..170).for_each(|n| splice.live(live(n, 0)));
    take(&mut splice, 90..120, false);
    take(&mut splice, 165..168, true);
    assert_eq!(
        drained(&mut splice),
        [frames(100..120), vec![None], frames(160..170)].concat()
    );
}

#[test]
fn clock_offset_affects_only_capture_times() {
    let mut splice = after(100);
    splice.gap(gap(99, 140, DiscontinuityKind::Lost));
    splice.live(live(140, 0));
    let filling = splice.need().expect("it is read").filling;
    splice.begin(Entry {
        filling,
        offset: APART,
        by_clock: false,
        after_hole: false,
        clock_ahead: 9_000,
    });

    let ahead = |n| Recorded {
        wall: wall(n) + Duration::from_secs(9),
        ..recorded(n)
    };
    (95..120).for_each(|n| splice.recorded(ahead(n)));
    assert_eq!(splice.backlog(wall(140)), wall(140) - wall(119));
    (120..141).for_each(|n| splice.recorded(ahead(n)));
    assert_eq!(drained(&mut splice), frames(100..141));
}

#[test]
fn recording_is_followed_until_a_leg_returns() {
    for (until, from) in [(130, 130), (130, 131), (131, 130), (140, 125), (105, 130)] {
        let mut splice = after(100);
        splice.lost_legs();
        take(&mut splice, 80..until, false);
        splice.gap(gap(99, from, DiscontinuityKind::Lost));
        (from..from + 10).for_each(|n| splice.live(live(n, 0)));
        (until..from + 9).for_each(|n| splice.recorded(recorded(n)));
        (from + 10..from + 30).for_each(|n| splice.live(live(n, 0)));
        assert_eq!(
            drained(&mut splice),
            frames(100..from + 30),
            "recorded until {until}, live from {from}"
        );
    }
}

#[test]
fn reconnect_without_a_gap_needs_no_recording() {
    let mut splice = after(100);
    splice.lost_legs();
    assert!(splice.wants_recording());
    (100..110).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(drained(&mut splice), frames(100..110));
    assert!(splice.need().is_none());
}

#[test]
fn recording_proves_an_unproven_switch() {
    let mut splice = after(100);
    splice.gap(gap(99, 150, DiscontinuityKind::UnprovenSwitch));
    // The camera was pulled again, so its timestamps are unrelated to the earlier ones.
    (150..170).for_each(|n| splice.live(live(n, 123_456)));
    take(&mut splice, 80..165, false);
    (170..180).for_each(|n| splice.live(live(n, 123_456)));
    assert_eq!(drained(&mut splice), frames(100..180));
    assert_eq!(splice.repaired_switches, 1);
}

#[test]
fn one_repeated_frame_does_not_prevent_alignment() {
    let content = |n: u64| hash(if n == 91 { 90 } else { n });
    let mut splice = Line::new(0, 90_000);
    (0..100).for_each(|n| {
        splice.live(Live {
            hash: content(n),
            ..live(n, 0)
        })
    });
    splice.gap(gap(99, 150, DiscontinuityKind::UnprovenSwitch));
    (150..170).for_each(|n| splice.live(live(n, 123_456)));
    enter(&mut splice, false);
    (80..165).for_each(|n| {
        splice.recorded(Recorded {
            hash: content(n),
            ..recorded(n)
        })
    });

    assert_eq!(drained(&mut splice), frames(0..170));
    assert_eq!(splice.repaired_switches, 1);
}

#[test]
fn wrong_clock_does_not_block_live_with_unique_content() {
    // A content match overrides the capture times only if the history of frame hashes is full, or
    // covers more time than the clocks differ by.
    for (last, apart) in [(250, 3), (1_100, 3 * 3_600)] {
        let mut splice = after(last);
        splice.gap(gap(last - 1, last + 50, DiscontinuityKind::UnprovenSwitch));
        let late = |n| Live {
            wall: wall(n) + Duration::from_secs(apart),
            ..live(n, 123_456)
        };
        (last + 50..last + 70).for_each(|n| splice.live(late(n)));
        take(&mut splice, last - 10..last + 65, false);
        splice.caught_up();
        splice.live(late(last + 70));
        assert_eq!(drained(&mut splice), frames(last..last + 71), "{apart} s");
    }
}

#[test]
fn growing_recording_joins_live_despite_wrong_clocks() {
    let mut splice = Line::new(0, 90_000);
    splice.resume((36..100).map(known));
    let late = |n| Live {
        wall: wall(n) + Duration::from_secs(5),
        ..live(n, 123_456)
    };
    (130..160).for_each(|n| splice.live(late(n)));
    take(&mut splice, 75..150, false);

    // A recording that does not grow may be old and match only because the camera loops a clip.
    splice.caught_up();
    splice.caught_up();
    assert!(splice.is_filling());

    (150..156).for_each(|n| splice.recorded(recorded(n)));
    splice.caught_up();
    assert_eq!(
        (drained(&mut splice), splice.is_filling()),
        (frames(100..160), false)
    );
}

#[test]
fn clock_tolerance_grows_with_arrival_jitter() {
    // Frames arrive in five-second bursts or one by one. After the switch, the clocks differ by
    // 3 s.
    for (burst, expected) in [(125, 320), (1, 300)] {
        let content = |n: u64| hash(n % 150);
        let received = |n: u64| wall((n / burst + 1) * burst);
        let shot = |n: u64, offset| Live {
            hash: content(n),
            received: received(n),
            ..live(n, offset)
        };
        let mut splice = Line::new(0, 90_000);
        (0..250).for_each(|n| splice.live(shot(n, 0)));
        splice.gap(gap(249, 300, DiscontinuityKind::UnprovenSwitch));

        let late = |n| Live {
            wall: wall(n) + Duration::from_secs(3),
            ..shot(n, 123_456)
        };
        (300..320).for_each(|n| splice.live(late(n)));
        enter(&mut splice, false);
        (240..310).for_each(|n| {
            splice.recorded(Recorded {
                hash: content(n),
                ..recorded(n)
            })
        });

        assert_eq!(
            drained(&mut splice),
            frames(0..expected),
            "bursts of {burst}"
        );
    }
}

#[test]
fn skipped_live_frames_come_from_the_recording() {
    let mut splice = after(100);
    splice.gap(gap(99, 160, DiscontinuityKind::Lost));
    (160..170).for_each(|n| splice.live(live(n, 0)));
    assert!(!splice.skip_live(), "no recording is known to have them");

    take(&mut splice, 80..150, false);
    assert!(splice.skip_live());
    // The recording also fills a gap among the skipped frames.
    splice.gap(gap(169, 175, DiscontinuityKind::Lost));
    (175..200).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(
        (splice.held(), splice.undecided()),
        (
            0,
            Undecided {
                frames: 0,
                packets: 14,
                switches: 0
            }
        )
    );

    (150..198).for_each(|n| splice.recorded(recorded(n)));
    assert_eq!(drained(&mut splice), frames(100..198));
    splice.caught_up();
    (200..210).for_each(|n| splice.live(live(n, 0)));
    (198..207).for_each(|n| splice.recorded(recorded(n)));
    assert_eq!(drained(&mut splice), frames(198..210));
    assert_eq!(
        (
            splice.repaired_packets,
            splice.given_before,
            splice.is_filling()
        ),
        (14, 35, false)
    );
}

#[test]
fn restart_delivers_decode_only_frames_then_new_ones() {
    let mut splice = Line::new(0, 90_000);
    splice.resume((90..=99).map(known));
    assert!(splice.need().is_some_and(|need| need.fresh_decoder));

    enter(&mut splice, false);
    // A fragment may begin before the keyframe.
    (72..=99).for_each(|n| {
        splice.recorded(Recorded {
            lead: true,
            ..recorded(n)
        })
    });
    (100..200).for_each(|n| splice.recorded(recorded(n)));

    let mut lead = Vec::new();
    while let Some(Out::Recorded {
        decode_only: true,
        frame,
        ..
    }) = splice.out.front()
    {
        lead.push(*frame);
        splice.out.pop_front();
    }

    assert_eq!(lead, (75..=99).collect::<Vec<_>>());
    // The camera's timestamps continue, but are unwrapped to a different multiple of 2^32.
    (195..215).for_each(|n| splice.live(live(n, 5 << 32)));
    assert_eq!(drained(&mut splice), frames(100..215));
}

#[test]
fn unfilled_gap_is_reported_with_its_extent() {
    let mut splice = after(100);
    splice.gap(gap(99, 160, DiscontinuityKind::Lost));
    (160..170).for_each(|n| splice.live(live(n, 0)));
    splice.abandon();
    assert_eq!(
        splice.out.front(),
        Some(&Out::Gap(gap(99, 160, DiscontinuityKind::Lost)))
    );
    assert_eq!(
        drained(&mut splice),
        [vec![None], frames(160..170)].concat()
    );
    assert_eq!(splice.repaired_packets, 0);
}

#[test]
fn recording_with_a_gap_delivers_both_sides() {
    let mut splice = after(100);
    splice.gap(gap(99, 200, DiscontinuityKind::Lost));
    (200..210).for_each(|n| splice.live(live(n, 0)));
    take(&mut splice, 80..120, false);
    take(&mut splice, 150..208, true);

    let mut reported = Vec::new();
    let mut got = Vec::new();
    while let Some(out) = splice.poll() {
        match out {
            Out::Gap(gap) => reported.push((
                gap.after.map(|after| (after + 5) / 3600),
                (gap.before + 5) / 3600,
            )),
            Out::Live { frame, .. } | Out::Recorded { frame, .. } => got.push(frame),
        }
    }
    assert_eq!(reported, [(Some(119), 150)]);
    assert_eq!(got, (100..120).chain(150..210).collect::<Vec<_>>());
}

#[test]
fn frames_read_for_an_earlier_gap_are_ignored() {
    let mut splice = after(100);
    splice.gap(gap(99, 120, DiscontinuityKind::Lost));
    let old = splice.need().expect("it is read").filling;
    (120..125).for_each(|n| splice.live(live(n, 0)));
    splice.gap(gap(124, 140, DiscontinuityKind::Lost));
    (140..150).for_each(|n| splice.live(live(n, 0)));
    take(&mut splice, 80..148, false);
    assert_eq!(drained(&mut splice), frames(100..125));

    splice.begin(Entry {
        filling: old,
        offset: APART,
        by_clock: false,
        after_hole: false,
        clock_ahead: 0,
    });
    (100..140).for_each(|n| splice.recorded(recorded(n)));
    assert_eq!(drained(&mut splice), []);
    take(&mut splice, 110..148, false);
    assert_eq!(drained(&mut splice), frames(125..150));
}

#[test]
fn camera_timestamps_align_a_still_scene() {
    // All frames except keyframes repeat in a cycle of five.
    let content = |n: u64| {
        if n.is_multiple_of(25) {
            hash(n)
        } else {
            hash(1000 + n % 5)
        }
    };
    let mut splice = Line::new(0, 90_000);
    (0..90).for_each(|n| {
        splice.live(Live {
            hash: content(n),
            ..live(n, 0)
        })
    });
    drained(&mut splice);
    splice.gap(gap(89, 130, DiscontinuityKind::Lost));
    (130..140).for_each(|n| {
        splice.live(Live {
            hash: content(n),
            ..live(n, 0)
        })
    });
    enter(&mut splice, false);
    (50..138).for_each(|n| {
        splice.recorded(Recorded {
            hash: content(n),
            ..recorded(n)
        })
    });

    assert_eq!(drained(&mut splice), frames(90..140));
}

#[test]
fn still_scene_with_new_timestamps_is_joined_with_a_gap() {
    let mut splice = Line::new(0, 90_000);
    let content = |n: u64| hash(n % 10);
    (0..90).for_each(|n| {
        splice.live(Live {
            hash: content(n),
            ..live(n, 0)
        })
    });
    drained(&mut splice);
    splice.gap(gap(89, 130, DiscontinuityKind::UnprovenSwitch));
    (130..140).for_each(|n| {
        splice.live(Live {
            hash: content(n),
            ..live(n, 123_456)
        })
    });
    enter(&mut splice, false);
    (80..125).for_each(|n| {
        splice.recorded(Recorded {
            hash: content(n),
            ..recorded(n)
        })
    });

    assert!(splice.is_filling(), "the alignment is not proven");
    splice.abandon();
    let items: Vec<_> = std::iter::from_fn(|| splice.poll()).collect();
    assert_eq!(
        items
            .iter()
            .filter(|out| matches!(out, Out::Gap(_)))
            .count(),
        1
    );
    assert!(matches!(items.last(), Some(Out::Live { frame: 139, .. })));
}

#[test]
fn restart_reports_frames_that_no_recording_has() {
    // The camera's timestamps either continue with a different unwrapping, or are unrelated.
    for (offset, exact) in [(5 << 32, true), (77 << 20, false)] {
        let mut splice = Line::new(0, 90_000);
        splice.resume((80..=99).map(known));
        take(&mut splice, 95..110, false);
        splice.abandon();
        splice.live(live(300, offset));

        let gaps = std::iter::from_fn(|| splice.poll());
        let gaps: Vec<_> = gaps
            .filter_map(|out| {
                if let Out::Gap(gap) = out {
                    Some(gap)
                } else {
                    None
                }
            })
            .collect();
        let [gap] = gaps[..] else {
            panic!("expected exactly one gap: {gaps:?}")
        };

        assert!(
            gap.after
                .is_some_and(|after| (after - 109 * 3600).abs() <= 4),
            "{gap:?}"
        );

        let off = gap.before - 300 * 3600;
        assert!(
            off == 0 || !exact && off.abs() <= 4,
            "offset {offset} gave {gap:?}"
        );
        splice.live(live(301, offset));
        assert_eq!(drained(&mut splice), frames(301..302));
    }
}

#[test]
fn loss_shared_by_the_recording_is_reported() {
    // One or four frames are lost. The stitch counts the loss only if a leg was open.
    for (before, counted) in [(101, true), (104, true), (101, false), (104, false)] {
        let mut splice = after(100);
        if counted {
            splice.gap(gap(99, before, DiscontinuityKind::Lost));
            (before..120).for_each(|n| splice.live(live(n, 0)));
        } else {
            splice.lost_legs();
        }

        take(&mut splice, (80..100).chain(before..115), false);
        if !counted {
            splice.gap(gap(99, 112, DiscontinuityKind::Lost));
            (112..120).for_each(|n| splice.live(live(n, 0)));
        }

        let reported = splice.out.iter().find_map(|out| {
            if let Out::Gap(gap) = out {
                Some(*gap)
            } else {
                None
            }
        });
        let reported = reported.expect("the gap is reported");
        assert_eq!(reported.lost_packets, counted.then_some(7));
        assert_eq!(reported.after, Some(3600 * 99));
        assert_eq!(
            drained(&mut splice),
            [vec![None], frames(before..120)].concat(),
            "{before} {counted}"
        );
        assert_eq!(splice.repaired_packets, if counted { 0 } else { 7 });
    }
}

#[test]
fn restart_reports_gaps_inside_a_recording() {
    let mut splice = Line::new(0, 90_000);
    splice.resume((84..=99).map(known));
    take(
        &mut splice,
        (90..130).chain(134..150).chain(151..160),
        false,
    );

    let expected = [
        frames(100..130),
        vec![None],
        frames(134..150),
        vec![None],
        frames(151..160),
    ]
    .concat();
    assert_eq!(drained(&mut splice), expected);
}

#[test]
fn uneven_or_lower_frame_rate_is_not_a_gap() {
    let slower: Vec<u64> = (80..110)
        .chain((110..160).step_by(5))
        .chain(160..180)
        .collect();
    take_is_whole(after(100), &slower);

    // This camera always sends two of every three frames.
    let uneven = |n: &u64| n % 3 != 2;
    let mut splice = Line::new(0, 90_000);
    (0..100)
        .filter(uneven)
        .for_each(|n| splice.live(live(n, 0)));
    drained(&mut splice);
    take_is_whole(splice, &(80..180).filter(uneven).collect::<Vec<_>>());
}

fn take_is_whole(mut splice: Line, recorded: &[u64]) {
    splice.lost_legs();
    take(&mut splice, recorded.iter().copied(), false);
    let expected: Vec<_> = recorded
        .iter()
        .copied()
        .filter(|n| *n >= 100)
        .map(Some)
        .collect();
    assert_eq!(drained(&mut splice), expected);
}

#[test]
fn second_gap_while_live_is_behind_the_recording_is_filled() {
    // The recording has reached frame 130. Live frames have reached 110 and resume at 115 or 140.
    for from in [115, 140] {
        let mut splice = after(100);
        splice.lost_legs();
        take(&mut splice, 80..130, false);
        splice.gap(gap(99, 105, DiscontinuityKind::Lost));
        (105..110).for_each(|n| splice.live(live(n, 0)));
        splice.gap(gap(109, from, DiscontinuityKind::Lost));
        (from..from + 5).for_each(|n| splice.live(live(n, 0)));
        assert_eq!(splice.need().is_some(), from > 130);

        if splice.need().is_some() {
            take(&mut splice, 120..from + 2, false);
        }
        (from + 5..from + 40).for_each(|n| splice.live(live(n, 0)));
        assert_eq!(
            drained(&mut splice),
            frames(100..from + 40),
            "live from {from}"
        );
        assert_eq!((splice.repaired_packets, splice.is_filling()), (14, false));
    }
}

#[test]
fn replay_continues_after_the_frames_of_a_lost_leg() {
    let mut splice = after(100);
    splice.lost_legs();
    splice.gap(gap(99, 125, DiscontinuityKind::Lost));
    (125..128).for_each(|n| splice.live(live(n, 0)));
    splice.lost_legs();
    take(&mut splice, 80..130, false);
    assert_eq!(drained(&mut splice), frames(100..128));

    take(&mut splice, 120..160, false);
    assert_eq!(
        drained(&mut splice),
        frames(128..160),
        "the replay does not wait for a leg"
    );

    splice.gap(gap(127, 155, DiscontinuityKind::Lost));
    (155..180).for_each(|n| splice.live(live(n, 0)));
    assert_eq!(
        (drained(&mut splice), splice.is_filling()),
        (frames(160..180), false)
    );
}

#[test]
fn replay_resumes_if_legs_are_lost_while_catching_up() {
    // The recording has reached frame 130. Live frames have reached 110 and resume there or at 150.
    for from in [110, 150] {
        let mut splice = after(100);
        splice.lost_legs();
        take(&mut splice, 80..130, false);
        splice.gap(gap(99, 105, DiscontinuityKind::Lost));
        (105..110).for_each(|n| splice.live(live(n, 0)));
        assert!(splice.need().is_none(), "live frames are catching up");

        splice.lost_legs();
        take(&mut splice, 120..160, false);
        assert_eq!(
            drained(&mut splice),
            frames(100..160),
            "the replay does not wait for a leg"
        );

        if from > 110 {
            splice.gap(gap(109, from, DiscontinuityKind::Lost));
        }
        (from..180).for_each(|n| splice.live(live(n, 0)));
        assert_eq!(drained(&mut splice), frames(160..180), "live from {from}");
        assert_eq!(splice.repaired_packets, if from > 110 { 14 } else { 7 });
        assert_eq!(
            (splice.given_before, splice.undecided()),
            (5 + 160 - from, Undecided::default())
        );
    }
}

#[test]
fn live_frames_before_a_second_loss_are_placed_across_wraps() {
    // A worker restarts at frame 110. The recording lacks frames 130 to 159, of which 140 to 149
    // arrived live.
    let mut splice = Line::new(0, 90_000);
    splice.resume((90..110).map(known));
    (140..150).for_each(|n| splice.live(live(n, 5 << 32)));
    take(&mut splice, 110..130, false);
    take(&mut splice, 160..220, true);

    let got = drained(&mut splice);
    let expected: Vec<Option<u64>> = [
        frames(110..130),
        vec![None],
        frames(140..150),
        vec![None],
        frames(160..204),
    ]
    .concat();
    assert_eq!(got[..expected.len()], expected);
}

#[test]
fn early_capture_times_do_not_delay_or_reorder_live_frames() {
    // The camera's clock was slow and was corrected during a gap in the recording, at the position
    // of the checkpoint. The last sender report is from before the correction.
    let mut splice = Line::new(0, 90_000);
    splice.resume((105..121).map(known));

    let early = |n| Live {
        wall: wall(n) - Duration::from_secs(5),
        ..live(n, 123_456)
    };
    (190..200).for_each(|n| splice.live(early(n)));

    enter_by_clock(&mut splice);
    (125..195).for_each(|n| splice.recorded(recorded(n)));
    assert_eq!(
        drained(&mut splice),
        [vec![None], frames(125..200)].concat()
    );
    assert!(!splice.is_filling());
}

#[test]
fn abandoned_replay_repeats_nothing_if_only_keyframes_are_unique() {
    let hash = |n: u64| hash(if n.is_multiple_of(10) { n } else { n % 10 });
    let live = |n, offset| Live {
        hash: hash(n),
        ..live(n, offset)
    };
    let mut splice = Line::new(0, 90_000);
    (0..100).for_each(|n| splice.live(live(n, 0)));
    splice.lost_legs();
    enter_by_clock(&mut splice);
    for n in 120..144 {
        splice.recorded(Recorded {
            hash: hash(n),
            ..recorded(n)
        });
    }

    (130..180).for_each(|n| splice.live(live(n, 100_000)));
    splice.abandon();
    let expected = [frames(0..100), vec![None], frames(120..180)].concat();
    assert_eq!(drained(&mut splice), expected);
}

#[test]
fn abandoned_replay_does_not_repeat_overlapping_frames() {
    let mut splice = after(100);
    splice.lost_legs();
    enter_by_clock(&mut splice);
    (105..113).for_each(|n| splice.recorded(recorded(n)));

    // The live frames have their own timeline and overlap the recording by two frames.
    (111..160).for_each(|n| {
        splice.live(Live {
            time: 3600 * n as i64 + 100_000,
            ..live(n, 0)
        })
    });
    splice.abandon();
    let expected = [vec![None], frames(105..160)].concat();
    assert_eq!(drained(&mut splice), expected);
}
