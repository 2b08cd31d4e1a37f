//! Tests cameras that change in mid-stream or violate the RFCs, and tracks in formats that the
//! stitch does not parse.

use std::time::Duration;

use crate::model::source::{CAMERA_MTU, packetise};
use crate::model::worker::TICK;
use crate::model::{
    Kind, Leg, Numbering, Source, SourceConfig, cases, check, expected_content, run,
};
use bytes::Bytes;
use mtxfleet_stitch::{
    Codec, DiscontinuityKind, LegKey, Output, RtpPacket, Stitch, StitchConfig, TrackId,
};
use proptest::prelude::*;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn camera(tracks: &[Kind], seed: u64) -> Source {
    Source::new(SourceConfig {
        seed,
        tracks: tracks.to_vec(),
        length: Duration::from_secs(12),
        first_sequence: 65_300,
        first_timestamp: 0_u32.wrapping_sub(90_000),
        b_frames: false,
        stills_percent: 0,
        aggregate: true,
        max_nal: 2_000,
    })
}

fn leg(opened: u64, delay: u64) -> Leg {
    Leg {
        opened: ms(opened),
        delay: ms(delay),
        spaces: Numbering::Same,
        dies: None,
    }
}

/// Simulates a handover between two legs on one video track and returns all output.
///
/// The second leg opens at `times.0` and lags by `times.1`. The first leg closes once the second
/// can take over. `sends` maps each camera packet to the packets that a leg delivers.
fn two_legs(
    source: &Source,
    times: (Duration, Duration),
    sends: impl FnMut(usize, &RtpPacket) -> Vec<RtpPacket>,
) -> (Vec<Output>, Stitch) {
    two_relays(source, Numbering::Same, times, sends)
}

/// Simulates a handover between two legs, like `two_legs`. `spaces` selects how the second leg's
/// relay renumbers or splits packets.
fn two_relays(
    source: &Source,
    spaces: Numbering,
    (opened, behind): (Duration, Duration),
    mut sends: impl FnMut(usize, &RtpPacket) -> Vec<RtpPacket>,
) -> (Vec<Output>, Stitch) {
    let mut packets: Vec<(Duration, bool, RtpPacket)> = Vec::new();
    let mut split_seq = source.tracks[0].units[0].first_seq;
    for (index, unit) in source.tracks[0].units.iter().enumerate() {
        let split = packetise(
            source.tracks[0].kind,
            &unit.nals,
            split_seq,
            unit.time,
            CAMERA_MTU / 2,
        );
        split_seq += split.len() as i64;

        let relayed = if spaces == Numbering::Split {
            &split
        } else {
            &unit.packets
        };
        for packet in unit.packets.iter().flat_map(|packet| sends(index, packet)) {
            packets.push((unit.sent, false, packet));
        }

        for mut packet in relayed.iter().flat_map(|packet| sends(index, packet)) {
            if let Numbering::Other {
                sequence,
                timestamp,
            } = spaces
            {
                packet.sequence = packet.sequence.wrapping_add(sequence);
                packet.timestamp = packet.timestamp.wrapping_add(timestamp);
            }
            packets.push((unit.sent + behind, true, packet));
        }
    }

    packets.sort_by_key(|(at, ..)| *at);
    let mut stitch = Stitch::new(source.track_configs(), StitchConfig::default());
    let old = stitch.open_leg(ms(0));
    let mut new: Option<LegKey> = None;
    let mut old_is_open: bool = true;
    let mut outputs = Vec::new();
    let mut ticked = Duration::ZERO;
    let end = packets.last().map_or(Duration::ZERO, |(at, ..)| *at) + ms(5_000);
    let mut packets = packets.into_iter().peekable();
    while ticked < end {
        while let Some((at, of_new, packet)) = packets.next_if(|(at, ..)| *at <= ticked) {
            if at >= opened {
                new.get_or_insert_with(|| stitch.open_leg(at));
            }
            match (of_new, new) {
                (false, _) if old_is_open => stitch.push(at, old, TrackId(0), packet),
                (true, Some(new)) => stitch.push(at, new, TrackId(0), packet),
                _ => {}
            }
        }

        stitch.tick(ticked);
        while let Some(output) = stitch.poll() {
            if let Output::Covered { .. } = output {
                stitch.close_leg(ticked, old);
                old_is_open = false;
            }
            outputs.push(output);
        }
        ticked += TICK;
    }

    assert!(!old_is_open, "the new leg took over");
    (outputs, stitch)
}

/// Checks that the camera's units appear once and in order, and that every gap is reported. Returns
/// the number of missing units.
fn count_reported_missing(source: &Source, outputs: &[Output]) -> usize {
    let codec = source.tracks[0].kind.codec();
    let sent: Vec<Bytes> = source.tracks[0]
        .units
        .iter()
        .map(|unit| expected_content(codec, unit))
        .collect();
    let mut before: Option<usize> = None;
    let mut reported: bool = false;
    let mut missing: usize = 0;
    for output in outputs {
        match output {
            Output::Discontinuity(_) => reported = true,
            Output::Covered { .. } => {}
            Output::Unit(unit) => {
                let got = unit.annex_b(codec);
                let index = sent
                    .iter()
                    .position(|sent| *sent == got)
                    .expect("the unit matches a complete camera unit");
                let expected = before.map_or(index, |before| before + 1);
                assert!(index >= expected, "unit {index} after {before:?}");
                assert!(
                    index == expected || reported,
                    "units {expected} to {index} are missing without a discontinuity"
                );

                missing += index - expected;
                before = Some(index);
                reported = false;
            }
        }
    }

    missing
}

/// Shifts the timestamps of frame `at` and all later frames by `by` ticks, which may be negative.
fn clock_jumps(at: usize, by: i64) -> impl FnMut(usize, &RtpPacket) -> Vec<RtpPacket> {
    move |index, packet| {
        let jump = if index < at { 0 } else { by };
        vec![RtpPacket {
            timestamp: packet.timestamp.wrapping_add(jump as u32),
            ..packet.clone()
        }]
    }
}

proptest! {
    #![proptest_config(cases(150))]

    #[test]
    fn clock_jump_neither_loses_nor_repeats_frames(
        seed: u64,
        // The stream has 300 frames, and the handover is at frame 100.
        at in prop_oneof![90..125_usize, 1..290_usize],
        // Jump by whole frames, so that timestamps repeat, or by any amount.
        by in prop_oneof![(-20..20_i64).prop_map(|pictures| pictures * 3_600), any::<i32>().prop_map(i64::from)],
        behind in 0..450_u64,
        spaces in prop_oneof![
            2 => Just(Numbering::Same),
            1 => Just(Numbering::Split),
            1 => Just(Numbering::Other { sequence: 9_000, timestamp: 1 << 29 }),
        ],
    ) {
        let source = camera(&[Kind::H264], seed);
        let (outputs, _) = two_relays(&source, spaces, (ms(4_000), ms(behind)), clock_jumps(at, by));
        prop_assert_eq!(count_reported_missing(&source, &outputs), 0);
    }

    #[test]
    fn opaque_units_are_handed_over_complete(
        seed: u64,
        delays in prop::collection::vec((0..450_u64, any::<bool>()), 2..5),
        close_after in 0..300_u64,
    ) {
        let source = camera(&[Kind::Opaque, Kind::UnmarkedAudio], seed);
        let spaces = |foreign| if foreign { Numbering::Other { sequence: 9_000, timestamp: 1 << 29 } } else { Numbering::Same };
        let leg = |(n, (delay, foreign)): (usize, (u64, bool))| {
            Leg { spaces: spaces(foreign && n > 0), ..leg(n as u64 * 2_503, delay) }
        };
        let legs: Vec<Leg> = delays.into_iter().enumerate().map(leg).collect();
        let run = run(&source, &legs, &[], StitchConfig::default(), ms(close_after));
        check(&source, &run, true);
        prop_assert_eq!(run.counters.handovers, legs.len() as u64 - 1);
        prop_assert_eq!(run.discontinuities().count(), 0);
    }
}

/// Two adjacent frames share a timestamp, and the old leg delivers only the first of them.
#[test]
fn clock_going_back_near_a_handover_loses_nothing() {
    for (at, back) in (98..108).flat_map(|at| [(at, -3_600), (at, -7_200)]) {
        for spaces in [
            Numbering::Same,
            Numbering::Split,
            Numbering::Other {
                sequence: 9_000,
                timestamp: 1 << 29,
            },
        ] {
            let source = camera(&[Kind::H264], 0);
            let (outputs, _) =
                two_relays(&source, spaces, (ms(4_000), ms(41)), clock_jumps(at, back));
            assert_eq!(
                count_reported_missing(&source, &outputs),
                0,
                "at {at}, {back}, {spaces:?}"
            );

            let units = outputs
                .iter()
                .filter(|output| matches!(output, Output::Unit(_)))
                .count();
            assert_eq!(
                units,
                source.tracks[0].units.len(),
                "marker bits still end frames"
            );
        }
    }
}

#[test]
fn coincidental_sequence_numbers_do_not_hide_a_loss() {
    let source = camera(&[Kind::H264], 1);
    for behind in 0..40_u16 {
        let dying = Leg {
            dies: Some(ms(3_020)),
            ..leg(0, 0)
        };
        let next = Leg {
            spaces: Numbering::Other {
                sequence: behind.wrapping_neg(),
                timestamp: 0,
            },
            ..leg(3_140, 0)
        };
        let run = run(&source, &[dying, next], &[], StitchConfig::default(), ms(0));
        let is_reported = run
            .outputs
            .iter()
            .any(|(_, output)| matches!(output, Output::Discontinuity(_)));

        assert!(
            is_reported,
            "no loss reported with sequence numbers {behind} behind"
        );
    }
}

#[test]
fn partial_frame_after_a_crash_is_not_emitted() {
    for seed in 0..20 {
        let source = camera(&[Kind::Opaque], seed);
        let dying = Leg {
            dies: Some(ms(3_000)),
            ..leg(0, 0)
        };

        // The new leg opens a few milliseconds into a frame of up to five packets.
        let run = run(
            &source,
            &[dying, leg(3_083 + seed % 4, 0)],
            &[],
            StitchConfig::default(),
            ms(0),
        );
        let outputs: Vec<Output> = run.outputs.into_iter().map(|(_, output)| output).collect();
        let missing = count_reported_missing(&source, &outputs);
        assert!((2..=5).contains(&missing), "seed {seed}: {missing}");
    }
}

/// No metadata arrives during the handover, so the stitch must infer that the new leg's first
/// document is complete.
#[test]
fn multi_packet_metadata_long_after_a_handover_is_complete() {
    let mut source = camera(&[Kind::H264, Kind::Opaque], 5);
    source.tracks[1]
        .units
        .retain(|unit| unit.sent.as_millis().is_multiple_of(3_000));

    let documents = source.tracks[1].units.len();
    let mut sequence = 65_000;
    for unit in &mut source.tracks[1].units {
        unit.first_seq = sequence;
        for packet in &mut unit.packets {
            packet.sequence = sequence as u16;
            sequence += 1;
        }
    }

    assert!(
        source.tracks[1].units[2].packets.len() > 1,
        "the test needs a document of several packets"
    );

    let foreign = Numbering::Other {
        sequence: 77,
        timestamp: 1 << 20,
    };
    for spaces in [Numbering::Same, foreign] {
        let legs = [
            leg(0, 0),
            Leg {
                spaces,
                ..leg(3_500, 100)
            },
        ];
        let run = run(&source, &legs, &[], StitchConfig::default(), ms(0));

        // The first metadata document is dropped. It arrives just as the leg opens, so the stitch
        // cannot know that it is complete.
        assert_eq!(run.units(1).count(), documents - 1, "{spaces:?}");

        let sent = source.tracks[1].units.iter().skip(1);
        assert!(
            run.units(1)
                .zip(sent)
                .all(|((_, got), sent)| got.annex_b(Codec::Other) == sent.nals[0])
        );

        if matches!(spaces, Numbering::Same) {
            assert_eq!(run.discontinuities().count(), 0);
        }
    }
}

#[test]
fn late_metadata_after_a_handover_causes_no_gap() {
    let mut source = camera(&[Kind::H264, Kind::Opaque], 9);
    let documents = &mut source.tracks[1].units;
    documents.retain(|unit| unit.sent.as_millis().is_multiple_of(3_000));
    for (unit, sequence) in documents.iter_mut().zip(65_000..) {
        unit.packets.truncate(1);
        unit.first_seq = sequence;
        unit.packets[0].sequence = sequence as u16;
        unit.packets[0].marker = true;
    }

    documents[2].sent += ms(2_300);
    let run = run(
        &source,
        &[leg(0, 0), leg(3_500, 100)],
        &[],
        StitchConfig::default(),
        ms(0),
    );
    let reported: Vec<_> = run.discontinuities().collect();
    assert!(reported.is_empty(), "{reported:?}");
}

#[test]
fn frames_without_markers_are_split_by_timestamp() {
    for kind in [Kind::H264, Kind::H264Slices, Kind::H265] {
        let source = camera(&[kind], 11);
        let unmarked = |_, packet: &RtpPacket| {
            vec![RtpPacket {
                marker: false,
                ..packet.clone()
            }]
        };
        let (outputs, stitch) = two_legs(&source, (ms(4_000), ms(130)), unmarked);
        assert_eq!(count_reported_missing(&source, &outputs), 0, "{kind:?}");

        // The last frame is never emitted, because no later timestamp ends it.
        assert_eq!(
            stitch.counters().frames as usize,
            source.tracks[0].units.len() - 1,
            "{kind:?}"
        );
        assert_eq!(stitch.counters().unproven_handovers, 0, "{kind:?}");
    }
}

#[test]
fn duplicate_packets_are_emitted_once() {
    let source = camera(&[Kind::H264], 12);
    let twice = |_, packet: &RtpPacket| vec![packet.clone(), packet.clone()];
    let (outputs, stitch) = two_legs(&source, (ms(4_000), ms(130)), twice);
    assert_eq!(count_reported_missing(&source, &outputs), 0);
    assert_eq!(
        stitch.counters().frames as usize,
        source.tracks[0].units.len()
    );
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Discontinuity(_)))
    );
}

/// A keyframe brings new parameter sets and a new slice size. From then on, frames start with
/// different NAL units.
#[test]
fn handover_survives_a_resolution_change() {
    let before = camera(&[Kind::H264], 13);
    let after = camera(&[Kind::H264Slices], 14);
    for changes_at in [50, 100, 105, 150] {
        let mut source = camera(&[Kind::H264], 13);
        let mut seq = source.tracks[0].units[0].first_seq;
        for (index, unit) in source.tracks[0].units.iter_mut().enumerate() {
            let of = if index < changes_at { &before } else { &after };
            let time = unit.time;
            unit.nals.clone_from(&of.tracks[0].units[index].nals);
            unit.packets = of.tracks[0].units[index].packets.clone();
            unit.first_seq = seq;
            for packet in &mut unit.packets {
                packet.sequence = seq as u16;
                packet.timestamp = time as u32;
                seq += 1;
            }
        }

        let run = run(
            &source,
            &[leg(0, 0), leg(4_000, 90)],
            &[],
            StitchConfig::default(),
            ms(0),
        );
        check(&source, &run, true);
        assert_eq!(
            (
                run.counters.unproven_handovers,
                run.discontinuities().count()
            ),
            (0, 0),
            "at {changes_at}"
        );
    }
}

/// Sequence numbers and timestamps restart on one leg, and a second leg sees the same restart
/// slightly later.
#[test]
fn numbering_restart_during_handover_reports_every_loss() {
    for (restart, behind) in (80..130).step_by(3).flat_map(|at| [(at, 20), (at, 300)]) {
        for shift in [21_111_u16, 0_u16.wrapping_sub(20_000)] {
            let source = camera(&[Kind::H264], 15);
            let restarted = |index: usize, packet: &RtpPacket| {
                let shift = if index < restart { 0 } else { shift };
                let sequence = packet.sequence.wrapping_add(shift);
                let timestamp = packet.timestamp.wrapping_add(u32::from(shift) * 90_001);
                vec![RtpPacket {
                    sequence,
                    timestamp,
                    ..packet.clone()
                }]
            };
            let (outputs, _) = two_legs(&source, (ms(4_000), ms(behind)), restarted);
            let missing = count_reported_missing(&source, &outputs);

            // If the stitch cannot match frames between the two legs, it waits for a keyframe
            // before it switches. The camera sends one per second.
            assert!(
                missing <= 25 * 5,
                "{missing} at {restart}, {behind} ms behind"
            );
            let unproven = |output: &&Output| matches!(output, Output::Discontinuity(found) if found.kind == DiscontinuityKind::UnprovenSwitch);
            assert!(outputs.iter().filter(unproven).count() <= 1);
        }
    }
}

/// Cameras that use intra refresh send no keyframes, so a reader that waited for one would never
/// start.
#[test]
fn recovery_points_count_as_keyframes() {
    let mut stitch = Stitch::new(
        camera(&[Kind::H264], 0).track_configs(),
        StitchConfig::default(),
    );
    let leg = stitch.open_leg(ms(0));
    let mut sequence = 0;
    let mut begins = Vec::new();
    for number in 0..100_u32 {
        let recovery_point: &[u8] = &[0x06, 0x06, 0x01, 0xc4, 0x80];
        let slice: &[u8] = &[0x41, 0x9a, number as u8, 7];
        for payload in [recovery_point, slice]
            .into_iter()
            .skip(usize::from(number % 25 != 10))
        {
            let timestamp = number * 3_600;
            let marker = payload == slice;
            let packet = RtpPacket {
                sequence,
                timestamp,
                marker,
                payload: Bytes::copy_from_slice(payload),
                extras: None,
            };
            stitch.push(ms(u64::from(number) * 40), leg, TrackId(0), packet);
            sequence += 1;
        }

        while let Some(output) = stitch.poll() {
            let Output::Unit(unit) = output else {
                panic!("{output:?}")
            };
            begins.extend(unit.keyframe.then_some(number));
        }
    }

    assert_eq!(begins, [10, 35, 60, 85]);
}
