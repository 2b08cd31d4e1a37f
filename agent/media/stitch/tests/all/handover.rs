//! Property tests in simulated time. They check that handovers deliver every frame exactly once and
//! in order.

use std::time::Duration;

use crate::model::{Kind, Leg, Loss, Numbering, Source, SourceConfig, cases, check, run};
use mtxfleet_stitch::StitchConfig;
use proptest::prelude::*;

const MAX_SKEW_MS: u64 = 450;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn kinds() -> impl Strategy<Value = Vec<Kind>> {
    let video = prop_oneof![Just(Kind::H264), Just(Kind::H264Slices), Just(Kind::H265)];
    let audio = prop_oneof![Just(Kind::Audio), Just(Kind::UnmarkedAudio)];
    (video, prop::collection::vec(audio, 0..=2))
        .prop_map(|(video, audio)| [vec![video], audio].concat())
}

prop_compose! {
    fn source_config(length: Duration)(
        seed: u64,
        tracks in kinds(),
        // Make the sequence numbers wrap in most runs.
        first_sequence in prop_oneof![64_000_u16..=65_535, any::<u16>()],
        wraps_after_ms in 0..6_000_u32,
        wraps: bool,
        some_timestamp: u32,
        b_frames: bool,
        stills_percent in prop_oneof![Just(0_u64), 0..20_u64],
        aggregate: bool,
        max_nal in prop_oneof![Just(300_usize), 100..3_000_usize],
    ) -> SourceConfig {
        let first_timestamp = if wraps { 0_u32.wrapping_sub(wraps_after_ms * 90) } else { some_timestamp };
        SourceConfig {
            seed, tracks, length, first_sequence, first_timestamp, b_frames, stills_percent, aggregate, max_nal,
        }
    }
}

/// Generates legs that open 1.5 to 3 s apart, each lagging the camera by up to 450 ms.
fn legs(
    count: std::ops::RangeInclusive<usize>,
    spaces: BoxedStrategy<Numbering>,
) -> impl Strategy<Value = Vec<Leg>> {
    prop::collection::vec((0..=MAX_SKEW_MS, 1_500..3_000_u64, spaces), count).prop_map(|legs| {
        let mut opened = 0;
        let leg = |(delay, after, spaces): (u64, u64, Numbering)| {
            let leg = Leg {
                opened: ms(opened),
                delay: ms(delay),
                spaces,
                dies: None,
            };
            opened += after;
            leg
        };
        let mut legs: Vec<Leg> = legs.into_iter().map(leg).collect();

        // The first leg defines the output's numbering, which the checks expect to be the camera's.
        if let Numbering::Other { .. } = legs[0].spaces {
            legs[0].spaces = Numbering::Same;
        }
        legs
    })
}

fn other_spaces() -> BoxedStrategy<Numbering> {
    prop_oneof![
        Just(Numbering::Same),
        Just(Numbering::Split),
        any::<(u16, u32)>().prop_map(|(sequence, timestamp)| Numbering::Other {
            sequence,
            timestamp
        }),
    ]
    .boxed()
}

fn losses(legs: usize) -> impl Strategy<Value = Vec<Loss>> {
    let loss = (
        0..legs,
        0..3_usize,
        0..400_usize,
        0..4_usize,
        1..6_usize,
        any::<bool>(),
    );
    prop::collection::vec(loss, 0..12).prop_map(move |losses| {
        let each = |(leg, track, unit, packet, count, everywhere): (
            usize,
            usize,
            usize,
            usize,
            usize,
            bool,
        )| {
            let legs = if everywhere { 0..legs } else { leg..leg + 1 };
            legs.map(move |leg| Loss {
                leg,
                track,
                unit,
                packet,
                count,
            })
        };

        losses.into_iter().flat_map(each).collect()
    })
}

/// Removes the simulated losses that refer to a track or access unit that `source` does not have.
fn within(source: &Source, losses: Vec<Loss>) -> Vec<Loss> {
    let fits = |loss: &Loss| {
        source
            .tracks
            .get(loss.track)
            .is_some_and(|track| loss.unit < track.units.len())
    };
    losses.into_iter().filter(fits).collect()
}

proptest! {
    #![proptest_config(cases(100))]

    #[test]
    fn handovers_lose_nothing_and_pause_for_at_most_the_skew(
        config in source_config(Duration::from_secs(14)),
        legs in legs(2..=6, Just(Numbering::Same).boxed()),
        close_after in 0..300_u64,
    ) {
        let source = Source::new(config);
        let run = run(&source, &legs, &[], StitchConfig::default(), ms(close_after));
        check(&source, &run, true);
        prop_assert_eq!(run.counters.handovers, legs.len() as u64 - 1);
        prop_assert_eq!(run.counters.unproven_handovers, 0);
        prop_assert_eq!(run.discontinuities().count(), 0);
        let skew = ms(legs.windows(2).map(|pair| pair[1].delay.abs_diff(pair[0].delay)).max().unwrap_or_default().as_millis() as u64);
        for (track, config) in source.tracks.iter().enumerate() {
            let times: Vec<Duration> = run.units(track).map(|(at, _)| at).collect();
            // Ignore the first few access units. On a track without marker bits, the stitch
            // initially delays each packet until the next timestamp shows that its access unit has
            // ended.
            let pause = times.windows(2).skip(6).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
            let most = skew + config.kind.interval() * 2 + crate::model::worker::SPREAD;
            prop_assert!(pause <= most, "track {} paused {:?}, at most {:?}", track, pause, most);
        }
    }

    #[test]
    fn delivered_units_are_emitted_and_losses_are_counted_exactly(
        config in source_config(Duration::from_secs(14)),
        legs in legs(2..=5, Just(Numbering::Same).boxed()),
        losses in losses(5),
        close_after in 0..600_u64,
    ) {
        let source = Source::new(config);
        let losses = within(&source, losses);
        let run = run(&source, &legs, &losses, StitchConfig::default(), ms(close_after));
        check(&source, &run, true);
        prop_assert_eq!(run.counters.unproven_handovers, 0);
    }

    #[test]
    fn renumbered_and_repacketized_legs_align_by_content(
        config in source_config(Duration::from_secs(14)),
        legs in legs(2..=5, other_spaces()),
        close_after in 0..600_u64,
    ) {
        let source = Source::new(config);
        let run = run(&source, &legs, &[], StitchConfig::default(), ms(close_after));
        check(&source, &run, true);
        prop_assert_eq!(run.counters.handovers, legs.len() as u64 - 1);
        prop_assert_eq!(run.counters.unproven_handovers, 0);
        prop_assert_eq!(run.discontinuities().count(), 0);
    }

    #[test]
    fn losses_on_renumbered_legs_are_filled_or_reported(
        config in source_config(Duration::from_secs(14)),
        legs in legs(2..=5, other_spaces()),
        losses in losses(5),
        close_after in 0..600_u64,
    ) {
        let source = Source::new(config);
        let losses = within(&source, losses);
        let run = run(&source, &legs, &losses, StitchConfig::default(), ms(close_after));
        check(&source, &run, false);
    }
}

#[test]
fn leg_that_split_packets_before_it_was_aligned_keeps_the_order() {
    check_loss_during_move_to_splitting_leg(3_887, 362, 125);
}

#[test]
fn leg_that_splits_the_frame_that_another_leg_lost_keeps_the_order() {
    check_loss_during_move_to_splitting_leg(3_925, 322, 165);
}

fn check_loss_during_move_to_splitting_leg(opened_ms: u64, delay_ms: u64, close_after_ms: u64) {
    let source = Source::new(SourceConfig {
        seed: 15_919_282_146_208_308_352,
        tracks: vec![Kind::H264],
        length: Duration::from_secs(14),
        first_sequence: 64_000,
        first_timestamp: 0,
        b_frames: true,
        stills_percent: 0,
        aggregate: false,
        max_nal: 300,
    });
    let legs = [
        (0, 0, Numbering::Same),
        (2_283, 286, Numbering::Same),
        (opened_ms, delay_ms, Numbering::Split),
    ]
    .map(|(opened, delay, spaces)| Leg {
        opened: ms(opened),
        delay: ms(delay),
        spaces,
        dies: None,
    });
    let loss = Loss {
        leg: 1,
        track: 0,
        unit: 93,
        packet: 1,
        count: 3,
    };

    let run = run(
        &source,
        &legs,
        &[loss],
        StitchConfig::default(),
        ms(close_after_ms),
    );
    check(&source, &run, false);
}

/// The new leg begins inside the old leg's gap, so it shares no frame with the output. The legs
/// split frames differently, so their sequence numbers cannot show what is missing.
#[test]
fn leg_that_begins_inside_a_gap_neither_hides_nor_invents_a_loss() {
    let source = Source::new(SourceConfig {
        seed: 18_269_607_126_173_229_895,
        tracks: vec![Kind::H265],
        length: Duration::from_secs(8),
        first_sequence: 64_000,
        first_timestamp: 0,
        b_frames: false,
        stills_percent: 17,
        aggregate: false,
        max_nal: 300,
    });
    let units = &source.tracks[0].units;
    let leg = |opened, delay, spaces| Leg {
        opened,
        delay,
        spaces,
        dies: None,
    };

    for (old, new) in [
        (Numbering::Split, Numbering::Same),
        (Numbering::Same, Numbering::Split),
    ] {
        for unit in 100..130 {
            for (missed, count) in [(0, 5), (1, 5), (1, 10), (2, 10)] {
                let delay = ms(161);
                let legs = [
                    leg(ms(0), ms(0), Numbering::Same),
                    leg(ms(2_960), ms(0), old),
                    leg(units[unit + missed].sent + delay, delay, new),
                ];
                let loss = Loss {
                    leg: 1,
                    track: 0,
                    unit,
                    packet: 0,
                    count,
                };

                let run = run(&source, &legs, &[loss], StitchConfig::default(), ms(0));
                check(&source, &run, false);
            }
        }
    }
}

/// The new leg opens after the output has skipped a gap. It lags, so it still delivers the skipped
/// frames.
#[test]
fn frames_that_were_reported_as_lost_are_not_emitted_late() {
    let renumbered = Numbering::Other {
        sequence: 1,
        timestamp: 0,
    };

    for b_frames in [false, true] {
        let source = Source::new(SourceConfig {
            seed: 0,
            tracks: vec![Kind::H264],
            length: Duration::from_secs(8),
            first_sequence: 64_000,
            first_timestamp: 0,
            b_frames,
            stills_percent: 0,
            aggregate: false,
            max_nal: 300,
        });

        for old in [Numbering::Same, Numbering::Split, renumbered] {
            for unit in 100..110 {
                for (count, delay) in [(1, 81), (1, 241), (4, 241), (4, 441)] {
                    let opened = source.tracks[0].units[unit + count].sent + ms(1);
                    let legs = [
                        (ms(0), 0, Numbering::Same),
                        (ms(1_500), 0, old),
                        (opened, delay, Numbering::Same),
                    ]
                    .map(|(opened, delay, spaces)| Leg {
                        opened,
                        delay: ms(delay),
                        spaces,
                        dies: None,
                    });
                    let loss = Loss {
                        leg: 1,
                        track: 0,
                        unit,
                        packet: 0,
                        count,
                    };

                    let run = run(&source, &legs, &[loss], StitchConfig::default(), ms(0));
                    check(&source, &run, false);
                }
            }
        }
    }
}
