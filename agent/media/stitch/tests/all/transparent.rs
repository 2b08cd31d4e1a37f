//! In transparent mode the stitch emits every packet that a camera sends, once and in order, also
//! across a handover.

use std::time::Duration;

use mtxfleet_stitch::{Codec, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};

const FRAMES: u32 = 200;
const FRAME_INTERVAL: Duration = Duration::from_millis(40);

/// The number of the frame at which the second leg opens. The first leg is closed as soon as the
/// second can take over.
const HANDOVER_AT: u32 = 100;

/// Sends each frame from `camera` on all open legs, and checks that the output equals the input.
fn assert_forwarded(
    codec: Codec,
    transparent: bool,
    mut camera: impl FnMut(u32) -> Vec<RtpPacket>,
) {
    let config = StitchConfig {
        transparent,
        ..StitchConfig::default()
    };
    let mut stitch = Stitch::new(
        vec![TrackConfig {
            codec,
            clock_rate: 90_000,
        }],
        config,
    );
    let mut legs = vec![stitch.open_leg(Duration::ZERO)];
    let mut sent = Vec::new();
    let mut emitted = Vec::new();

    // Run for 25 extra ticks. They flush a final frame whose last packet has no marker bit.
    for frame in 0..FRAMES + 25 {
        let now = FRAME_INTERVAL * frame;
        if frame == HANDOVER_AT {
            legs.push(stitch.open_leg(now));
        }

        let packets = if frame < FRAMES {
            camera(frame)
        } else {
            Vec::new()
        };
        for leg in &legs {
            packets
                .iter()
                .for_each(|packet| stitch.push(now, *leg, TrackId(0), packet.clone()));
        }

        sent.extend(packets);
        stitch.tick(now);
        while let Some(output) = stitch.poll() {
            match output {
                Output::Unit(unit) => emitted.extend(unit.packets.iter().cloned()),
                Output::Covered { .. } => stitch.close_leg(now, legs.remove(0)),
                Output::Discontinuity(_) => {}
            }
        }

        assert!(
            legs.len() == 1 || frame < HANDOVER_AT + 75,
            "the handover takes more than three seconds"
        );
    }

    let numbers = |packets: &[RtpPacket]| {
        packets
            .iter()
            .map(|packet| packet.sequence)
            .collect::<Vec<_>>()
    };
    assert_eq!(numbers(&emitted), numbers(&sent));
    assert!(
        emitted == sent && stitch.counters().unproven_handovers == 0,
        "{:?}",
        stitch.counters()
    );
}

/// Returns an H.264 frame of three FU-A packets with consecutive sequence numbers. No frame is a
/// keyframe.
fn fragments(frame: u32) -> Vec<RtpPacket> {
    let packet = |(index, fu_header): (u32, u8)| {
        let payload = [&[0x7c, fu_header, 0x9a][..], &frame.to_be_bytes()].concat();
        RtpPacket::new(
            (3 * frame + index) as u16,
            3_600 * frame,
            index == 2,
            payload.into(),
        )
    };
    (0..).zip([0x81, 0x01, 0x41]).map(packet).collect()
}

#[test]
fn incomplete_frames_are_forwarded() {
    for missing in 0..3 {
        assert_forwarded(Codec::H264, true, |frame| {
            let mut packets = fragments(frame);
            if frame % 7 == 2 {
                packets.remove(missing);
            }
            packets
        });
    }
}

#[test]
fn camera_that_skips_sequence_numbers_is_forwarded() {
    for has_markers in [true, false] {
        assert_forwarded(Codec::H264, true, |frame| {
            let skip = |packet: RtpPacket| RtpPacket {
                sequence: 2 * packet.sequence,
                marker: packet.marker && has_markers,
                ..packet
            };
            fragments(frame).into_iter().map(skip).collect()
        });
    }
}

#[test]
fn reordered_and_repeated_packets_are_forwarded() {
    assert_forwarded(Codec::H264, true, |frame| {
        let mut packets = fragments(frame);
        match frame % 10 {
            3 => packets.swap(0, 1),
            6 => packets.insert(1, packets[1].clone()),
            8 => packets.push(packets[2].clone()),
            _ => {}
        }
        packets
    });
}

#[test]
fn metadata_with_a_constant_timestamp_reaches_viewers_and_workers() {
    for (transparent, marker, frames_apart) in [
        (true, true, 1),
        (true, false, 25),
        (false, true, 25),
        (false, false, 25),
        (true, false, 1),
    ] {
        assert_forwarded(Codec::Other, transparent, |frame| {
            let packet = RtpPacket::new(
                (frame / frames_apart) as u16,
                7,
                marker,
                format!("<event n='{frame}'/>").into(),
            );
            Vec::from_iter((frame % frames_apart == 0).then_some(packet))
        });
    }
}

#[test]
fn identical_metadata_documents_with_a_constant_timestamp_are_forwarded() {
    for phase in 0..3 {
        assert_forwarded(Codec::Other, true, |frame| {
            // Skip some sequence numbers. The gaps make the stitch check whether each of these
            // identical metadata documents was already emitted.
            let sequence = frame + (frame + phase) / 3;
            vec![RtpPacket::new(
                sequence as u16,
                7,
                true,
                "<heartbeat/>".into(),
            )]
        });
    }
}

/// The second document lacks its last packet. One leg gives up waiting for that packet, while the
/// other leg takes the third document for the rest of the second.
#[test]
fn packets_that_two_legs_group_differently_are_forwarded_once() {
    for impatient in 0..2 {
        let config = StitchConfig {
            transparent: true,
            ..StitchConfig::default()
        };
        let track = TrackConfig {
            codec: Codec::Other,
            clock_rate: 90_000,
        };
        let mut stitch = Stitch::new(vec![track], config);
        let legs = [(); 2].map(|()| stitch.open_leg(Duration::ZERO));
        let documents: [(&[u16], [u64; 2]); 4] = [
            (&[0, 1], [2000, 2000]),
            (&[2], [2480, 2520]),
            (&[4, 5], [3000, 3000]),
            (&[6, 7], [3500, 3500]),
        ];

        for ms in (0..8000).step_by(10) {
            let now = Duration::from_millis(ms);
            for (numbers, arrivals) in documents {
                for at in (0..2).filter(|at| arrivals[at ^ impatient] == ms) {
                    for number in numbers {
                        let payload = format!("<part n='{number}'/>").into();
                        let packet = RtpPacket::new(*number, 7, number % 2 == 1, payload);
                        stitch.push(now, legs[at], TrackId(0), packet);
                    }
                }
            }
            stitch.tick(now);
        }

        let mut emitted = Vec::new();
        while let Some(output) = stitch.poll() {
            if let Output::Unit(unit) = output {
                emitted.extend(unit.packets.iter().map(|packet| packet.sequence));
            }
        }
        assert_eq!(emitted, [0, 1, 2, 4, 5, 6, 7]);
        assert_eq!(stitch.counters().lost_packets, 1);
    }
}

#[test]
fn short_pause_of_the_camera_does_not_hand_over_to_a_leg_that_has_delivered_nothing() {
    let config = StitchConfig {
        transparent: true,
        ..StitchConfig::default()
    };
    let mut stitch = Stitch::new(
        vec![TrackConfig {
            codec: Codec::H264,
            clock_rate: 90_000,
        }],
        config,
    );
    let [warm, _cold] = [(); 2].map(|()| stitch.open_leg(Duration::ZERO));

    fragments(0)
        .into_iter()
        .for_each(|packet| stitch.push(Duration::ZERO, warm, TrackId(0), packet));
    let mut is_covered_at = |seconds| {
        stitch.tick(Duration::from_secs(seconds));
        std::iter::from_fn(|| stitch.poll()).any(|output| matches!(output, Output::Covered { .. }))
    };
    assert!(!is_covered_at(4));
    assert!(
        is_covered_at(7),
        "a camera that has stopped must not block a drain"
    );
}

/// The camera stalls before frame 50, and a second leg opens meanwhile. That leg is the first to get
/// the backlog, from frame `resumes_at` on. Returns the emitted frames, with `None` for a gap.
fn frames_across_stall(seconds: u64, renumbered_by: u16, resumes_at: u32) -> Vec<Option<i64>> {
    let config = StitchConfig {
        transparent: true,
        ..StitchConfig::default()
    };
    let track = TrackConfig {
        codec: Codec::H264,
        clock_rate: 90_000,
    };
    let mut stitch = Stitch::new(vec![track], config);
    let old = stitch.open_leg(Duration::ZERO);
    for frame in 0..50 {
        for packet in fragments(frame) {
            stitch.push(FRAME_INTERVAL * frame, old, TrackId(0), packet);
        }
    }

    let new = stitch.open_leg(Duration::from_secs(3));
    let now = Duration::from_secs(2 + seconds);
    for mut packet in (resumes_at..100).flat_map(fragments) {
        packet.sequence += renumbered_by;
        stitch.push(now, new, TrackId(0), packet);
    }
    stitch.tick(now + Duration::from_secs(5));
    std::iter::from_fn(|| stitch.poll())
        .filter_map(|output| match output {
            Output::Unit(unit) => Some(Some(unit.rtp_time / 3_600)),
            Output::Discontinuity(_) => Some(None),
            Output::Covered { .. } => None,
        })
        .collect()
}

#[test]
fn leg_that_opens_while_the_camera_stalls_continues_with_the_backlog() {
    for (seconds, renumbered_by) in [(8, 0), (3, 9_000), (20, 9_000)] {
        let all = Vec::from_iter((0..100).map(Some));
        assert_eq!(frames_across_stall(seconds, renumbered_by, 50), all);

        let mut with_gap = all;
        with_gap[50] = None;
        assert_eq!(frames_across_stall(seconds, renumbered_by, 51), with_gap);
    }
}

#[test]
fn complete_frame_from_another_leg_replaces_an_incomplete_one() {
    let config = StitchConfig {
        transparent: true,
        ..StitchConfig::default()
    };
    let mut stitch = Stitch::new(
        vec![TrackConfig {
            codec: Codec::H264,
            clock_rate: 90_000,
        }],
        config,
    );
    let [lossy, complete] = [(); 2].map(|()| stitch.open_leg(Duration::ZERO));

    for frame in 0..10 {
        for (leg, lost) in [(lossy, Some(16)), (complete, None)] {
            let packets = fragments(frame)
                .into_iter()
                .filter(|packet| Some(packet.sequence) != lost);
            packets.for_each(|packet| stitch.push(FRAME_INTERVAL * frame, leg, TrackId(0), packet));
        }
    }

    let packets = std::iter::from_fn(|| stitch.poll()).map(|output| match output {
        Output::Unit(unit) => unit.packets.len(),
        Output::Discontinuity(_) | Output::Covered { .. } => 0,
    });
    assert_eq!(packets.sum::<usize>(), 30);
}

/// The first leg stops after 50 frames. A second leg, with unrelated sequence numbers and with
/// `ticks` added to its timestamps, starts at frame 100. Returns how long it takes until the output
/// continues.
fn delay_after_an_outage(close_first_leg: bool, ticks: u32) -> Duration {
    let config = StitchConfig {
        transparent: true,
        ..StitchConfig::default()
    };
    let mut stitch = Stitch::new(
        vec![TrackConfig {
            codec: Codec::H264,
            clock_rate: 90_000,
        }],
        config,
    );
    let first = stitch.open_leg(Duration::ZERO);

    for frame in 0..50 {
        fragments(frame)
            .into_iter()
            .for_each(|packet| stitch.push(FRAME_INTERVAL * frame, first, TrackId(0), packet));
    }

    if close_first_leg {
        stitch.close_leg(FRAME_INTERVAL * 50, first);
    }
    while stitch.poll().is_some() {}

    let second = stitch.open_leg(FRAME_INTERVAL * 100);
    let continues = |frame: &u32| {
        let now = FRAME_INTERVAL * *frame;
        for mut packet in fragments(*frame) {
            (packet.sequence, packet.timestamp) =
                (packet.sequence + 20_000, packet.timestamp + ticks);
            stitch.push(now, second, TrackId(0), packet);
        }
        stitch.tick(now);
        std::iter::from_fn(|| stitch.poll()).any(|output| matches!(output, Output::Unit(_)))
    };
    FRAME_INTERVAL * ((100..300).find(continues).expect("the output continues") - 100)
}

#[test]
fn leg_that_starts_after_the_end_of_a_closed_leg_is_used_immediately() {
    assert!(delay_after_an_outage(true, 0) <= 2 * FRAME_INTERVAL);
}

#[test]
fn search_for_a_common_frame_continues_while_a_match_is_possible() {
    let wait = StitchConfig::default().alignment_wait;
    assert!(
        delay_after_an_outage(false, 0) >= wait,
        "an open leg may still catch up"
    );
    assert!(
        delay_after_an_outage(true, 1 << 30) >= wait,
        "a leg with unrelated timestamps may be behind the output"
    );
}

#[test]
fn connections_with_their_own_clocks_are_joined_whichever_is_delayed() {
    for delays in [[0, 0], [0, 12], [12, 0]] {
        for jitter in [2, 900] {
            let mut stitch = Stitch::new(
                vec![TrackConfig {
                    codec: Codec::H264,
                    clock_rate: 90_000,
                }],
                StitchConfig {
                    transparent: true,
                    ..StitchConfig::default()
                },
            );
            let mut legs = vec![(0, stitch.open_leg(Duration::ZERO))];
            let mut emitted = Vec::new();
            for step in 12..FRAMES {
                let now = FRAME_INTERVAL * step;
                if step == HANDOVER_AT {
                    legs.push((1, stitch.open_leg(now)));
                }
                for (session, leg) in &legs {
                    let frame = step - delays[*session as usize];
                    let time = 3_600 * frame + session * (7_000_000 + frame * frame * 37 % jitter);
                    let payload =
                        [&[0x41, 0x9a][..], &[7; 400], &frame.to_be_bytes(), &[0x80]].concat();
                    stitch.push(
                        now,
                        *leg,
                        TrackId(0),
                        RtpPacket::new(
                            (frame + session * 9_000) as u16,
                            time,
                            true,
                            payload.into(),
                        ),
                    );
                }
                stitch.tick(now);
                while let Some(output) = stitch.poll() {
                    match output {
                        Output::Unit(unit) => {
                            emitted.push((unit.packets[0].payload[405], unit.rtp_time))
                        }
                        Output::Covered { leg, .. } if leg != legs[0].1 => {
                            stitch.close_leg(now, legs.remove(0).1)
                        }
                        Output::Covered { .. } => {}
                        Output::Discontinuity(gap) => panic!("{delays:?}, {jitter}: {gap:?}"),
                    }
                }
            }

            assert_eq!(
                legs.len(),
                1,
                "{delays:?}, {jitter}: the second connection never took over"
            );
            assert!(
                emitted
                    .array_windows()
                    .all(|[a, b]| b.0 == a.0 + 1 && (b.1 - a.1 - 3_600).abs() <= 900),
                "{delays:?}, {jitter}: {emitted:?}"
            );
        }
    }
}
