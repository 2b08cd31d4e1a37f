//! Tests of assembling frames from a stream's legs.

use mtxfleet_codec::RtpPacket;

use super::*;
use crate::budget::{Budget, PER_STREAM_BYTES};
use crate::config::{CheckedConfig, StreamConfig};
use crate::replay::Replay;
use crate::resume::{Entry, Recorded};

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Creates an assembly with two legs. The first has delivered one second of frames, and the second
/// nothing.
fn two_legs() -> (Assembly, LegKey) {
    let track = Track {
        media: "video".to_owned(),
        encoding: "h264".to_owned(),
        codec: Codec::H264,
        clock_rate: 90_000,
        parameter_sets: Bytes::new(),
        payload_type: 96,
        rtpmap: None,
        fmtp: None,
    };
    let mut assembly = Assembly::new(Instant::now(), vec![track], false, false, None);
    let old = assembly.open_leg(ms(0), &[]);

    push_frames(&mut assembly, old, 0..25);
    let new = assembly.open_leg(ms(1_000), &[]);
    (assembly, new)
}

/// Pushes the given frames at 25 fps.
fn push_frames(assembly: &mut Assembly, leg: LegKey, which: impl IntoIterator<Item = u16>) {
    for n in which {
        let payload = Bytes::from(vec![0x65, 0x88, n as u8]);
        let item = LegItem::Rtp {
            track: 0,
            packet: RtpPacket::new(n, u32::from(n) * 3_600, true, payload),
        };
        assembly.push(ms(40 * u64::from(n)), leg, item);
    }
}

#[test]
fn long_outage_counts_as_missed_unless_the_camera_may_be_off() {
    for (may_be_off, missed) in [(false, 1_500_u64), (true, 0)] {
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, false, None);
        let old = assembly.open_leg(ms(0), &[]);
        push_frames(&mut assembly, old, 0..25);
        assembly.begin_measuring_pause(ms(1_000));
        assembly.close_leg(ms(1_000), old);
        (2..=61).for_each(|second| assembly.record_failed_attempt(ms(1_000 * second), may_be_off));

        let new = assembly.open_leg(ms(61_000), &[]);
        for n in 0..25_u16 {
            // A new connection to the camera has its own sequence numbers and timestamps.
            let sequence = 40_000 + n;
            let timestamp = 1_000_000_000 + u32::from(n) * 3_600;
            let payload = Bytes::from(vec![0x65, 0x88, n as u8, 1]);
            let item = LegItem::Rtp {
                track: 0,
                packet: RtpPacket::new(sequence, timestamp, true, payload),
            };
            assembly.push(ms(61_000 + 40 * u64::from(n)), new, item);
        }

        assembly.tick(ms(62_100));
        assembly.count_missed();
        let counted = assembly.counters();
        assert_eq!(counted.unproven_handovers, 1);
        assert!(
            counted.missed_frames.abs_diff(missed) <= 2,
            "{may_be_off}: {counted:?}"
        );
    }
}

#[test]
fn move_is_not_called_lossless_while_a_recording_may_still_fill_its_gap() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let old = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, old, 0..25);
    assert_eq!(assembly.counters_after_move().unproven_handovers, 0);

    assembly.close_leg(ms(1_000), old);
    let new = assembly.open_leg(ms(1_000), &[]);
    for n in 0..25_u16 {
        let timestamp = 1_000_000_000 + u32::from(n) * 3_600;
        let payload = Bytes::from(vec![0x65, 0x88, n as u8, 1]);
        let packet = RtpPacket::new(40_000 + n, timestamp, true, payload);
        let item = LegItem::Rtp { track: 0, packet };
        assembly.push(ms(1_000 + 40 * u64::from(n)), new, item);
    }
    assembly.tick(ms(2_100));
    assert_eq!(assembly.counters().unproven_handovers, 0);
    assert_eq!(assembly.counters_after_move().unproven_handovers, 1);

    assembly.abandon();
    assert_eq!(assembly.counters_after_move(), assembly.counters());
    assert_eq!(assembly.counters().unproven_handovers, 1);
}

#[test]
fn move_with_a_gap_of_unknown_length_is_not_called_lossless() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let leg = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, leg, 0..25);
    // Another node's recording is placed directly after the last frame if its clock says so.
    assembly.report_gap(frame::Discontinuity {
        track: 0,
        after: Some(86_400),
        before: 86_401,
        lost_packets: None,
        kind: DiscontinuityKind::Lost,
    });
    assert_eq!(assembly.counters().missed_frames, 0);
    assert_eq!(assembly.counters_after_move().unproven_handovers, 1);

    assembly.begin_measuring_pause(ms(2_000));
    assert_eq!(assembly.counters_after_move(), assembly.counters());
}

#[test]
fn few_packets_lost_by_the_camera_do_not_delay_viewers_and_stay_visible_on_the_next_leg() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), true, true, None);
    assembly.make_transparent();
    let old = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, old, (0..25).chain(40..50));

    let new = assembly.open_leg(ms(2_000), &[]);
    for frame in 50..55 {
        [old, new]
            .into_iter()
            .for_each(|leg| push_frames(&mut assembly, leg, [frame]));
    }

    assert_eq!(assembly.covered, [new]);
    assembly.close_leg(ms(2_200), old);
    push_frames(&mut assembly, new, 57..60);
    assert!(!assembly.splice.is_filling());

    let gaps = std::iter::from_fn(|| assembly.take()).map(|item| match item {
        Item::Frame(frame) => frame.unreported_gap(),
        Item::Discontinuity(gap) => panic!("{gap:?}"),
    });
    assert_eq!(gaps.filter(|gap| *gap > 0).collect::<Vec<_>>(), [15, 2]);
}

#[test]
fn short_gap_from_a_change_of_owner_is_filled_from_the_recording() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), true, true, None);
    assembly.make_transparent();
    let leg = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, leg, 0..25);

    for n in 0..3_u16 {
        let sequence = 25 + OWNER_CHANGE_SKIP as u16 + n;
        let frame = 30 + n;
        let payload = Bytes::from(vec![0x65, 0x88, frame as u8]);
        let packet = RtpPacket::new(sequence, u32::from(frame) * 3_600, true, payload);
        assembly.push(
            ms(40 * u64::from(frame)),
            leg,
            LegItem::Rtp { track: 0, packet },
        );
    }
    assert!(assembly.splice.is_filling());
    assert_eq!(assembly.counters().lost_packets, 0);
}

#[test]
fn unfilled_gap_from_a_change_of_owner_counts_as_missed_unless_the_camera_was_off() {
    for (recordings, resumed, missed) in [(true, 75, 50), (false, 75, 50), (true, 1_025, 0)] {
        let (two, _) = two_legs();
        let mut assembly =
            Assembly::new(Instant::now(), two.tracks.clone(), false, recordings, None);
        let leg = assembly.open_leg(ms(0), &[]);
        push_frames(&mut assembly, leg, 0..25);

        for n in 0..25_u16 {
            let sequence = 25 + OWNER_CHANGE_SKIP as u16 + n;
            let frame = resumed + n;
            let payload = Bytes::from(vec![0x65, 0x88, frame as u8, 1]);
            let packet = RtpPacket::new(sequence, u32::from(frame) * 3_600, true, payload);
            let item = LegItem::Rtp { track: 0, packet };
            assembly.push(ms(40 * u64::from(frame)), leg, item);
        }
        assembly.tick(ms(40 * u64::from(resumed) + 4_000));
        assembly.abandon();

        let counted = assembly.counters();
        assert_eq!((counted.frames, counted.missed_frames), (50, missed));
    }
}

#[test]
fn gap_is_not_lost_while_a_recording_may_fill_it() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let leg = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, leg, (0..25).chain(35..60));
    (0..30).for_each(|tick| assembly.tick(ms(2_400 + 100 * tick)));
    assert!(assembly.splice.is_filling());

    let waiting = assembly.counters();
    assert_eq!((waiting.lost_packets, waiting.frames), (0, 25));
    assembly.abandon();
    let counted_after = assembly.counters();
    assert_eq!((counted_after.lost_packets, counted_after.frames), (10, 50));
}

#[test]
fn replayed_flag_uses_the_local_clock() {
    for (ahead, behind) in [(ms(0), ms(0)), (ms(8_000), ms(0)), (ms(0), ms(8_000))] {
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
        assembly.resume(Vec::new());
        let born = assembly.resumed_at.expect("it resumed");
        let taken = |n: u64| born - ms(2_000) + ms(40 * n);
        assembly.resume(
            (0..20)
                .map(|n| DeliveredFrame {
                    hash: n,
                    time: 3_600 * n as i64,
                    wall: taken(n),
                })
                .collect(),
        );

        assembly.resumed_at = Some(born);
        let clock_ahead = ahead.as_millis() as i64 - behind.as_millis() as i64;
        let filling = assembly
            .splice
            .need()
            .expect("a recording is wanted")
            .filling;
        assembly.splice.begin(Entry {
            filling,
            offset: 0,
            by_clock: false,
            after_hole: false,
            clock_ahead,
        });

        for n in 0..100 {
            let wall = taken(n) + ahead - behind;
            let ticks = 3_600 * n as i64;
            let keyframe = n == 0;
            let lead = n < 20;
            let unit = Recorded {
                hash: n,
                ticks,
                decoded: ticks,
                lasts: 3_600,
                keyframe,
                lead,
                wall,
                frame: Vec::new(),
            };

            assembly.recorded(unit);
        }

        let frames = std::iter::from_fn(|| assembly.take()).filter_map(|item| match item {
            Item::Frame(frame) => {
                (!frame.decode_only).then_some((frame.rtp_time / 3_600, frame.replayed))
            }
            Item::Discontinuity(_) => None,
        });

        // Frames captured before the worker restarted, or up to half a second later, are marked as
        // `replayed`.
        let expected: Vec<_> = (20..100).map(|n| (n, n < 63)).collect();
        assert_eq!(frames.collect::<Vec<_>>(), expected, "{ahead:?} {behind:?}");
    }
}

#[test]
fn first_live_frames_after_restart_have_capture_times() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let leg = assembly.open_leg(ms(0), &[]);
    assembly.resume(vec![DeliveredFrame {
        hash: 0,
        time: 0,
        wall: wall_now(),
    }]);

    // This is the only RTCP sender report in the test. A server would send the next one ten seconds
    // later.
    let report = LegItem::Report {
        track: 0,
        ntp: (wall_now().as_secs() + 2_208_988_800) << 32,
        rtp: 0,
    };
    assembly.push(ms(0), leg, report);
    assembly.caught_up();
    push_frames(&mut assembly, leg, 0..3);
    assembly.abandon();

    let frames = std::iter::from_fn(|| assembly.take()).filter_map(|item| match item {
        Item::Frame(frame) => Some(frame.wall.is_some()),
        Item::Discontinuity(_) => None,
    });
    assert_eq!(frames.collect::<Vec<_>>(), [true; 3]);
}

#[tokio::test]
async fn failed_replay_loses_no_live_frames() {
    let why = || "the disk is full".to_owned();
    let failures: [fn(String) -> playback::Event; 4] = [
        playback::Event::BrokeOff,
        playback::Event::Failed,
        playback::Event::Unknown,
        playback::Event::Nothing,
    ];
    for failure in failures {
        let (_, _, mut replay) = camera_that_went_off();
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
        let leg = assembly.open_leg(ms(0), &[]);
        assembly.resume(vec![DeliveredFrame {
            hash: 0,
            time: 0,
            wall: wall_now(),
        }]);
        push_frames(&mut assembly, leg, 0..25);
        replay.apply(ms(1_000), failure(why()), &mut assembly);
        push_frames(&mut assembly, leg, 25..50);
        assembly.abandon();

        let frames =
            std::iter::from_fn(|| assembly.take()).filter(|item| matches!(item, Item::Frame(_)));
        assert_eq!(frames.count(), 50, "{:?}", failure(why()));
    }
}

#[tokio::test]
async fn live_frames_are_held_again_when_the_recording_fails() {
    for gone in [
        playback::Event::BrokeOff,
        playback::Event::Failed,
        playback::Event::Unknown,
    ] {
        let (mut assembly, leg, mut replay) = packets_were_lost();
        replay.apply(
            ms(2_400),
            playback::Event::Busy("others are served".to_owned()),
            &mut assembly,
        );
        assert!(assembly.splice.skip_live(), "a recording is expected");

        push_frames(&mut assembly, leg, 60..85);
        assert_eq!(assembly.splice.held(), 0);
        replay.apply(ms(3_400), gone("its agent went".to_owned()), &mut assembly);
        push_frames(&mut assembly, leg, 85..110);
        assert!(assembly.splice.held() >= 25, "{}", assembly.splice.held());
    }
}

#[test]
fn held_frames_are_limited_by_count_and_size() {
    // Use an empty memory budget, as if other streams had used up the shared pool.
    static EMPTY_POOL: Budget = Budget::new(0);
    let many = PER_STREAM_BYTES / 60_000;
    for (size, bound, promised) in [
        (4, MAX_HELD_FRAMES, false),
        (60_000, many, false),
        (60_000, many, true),
    ] {
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
        assembly.share = Share::new(&EMPTY_POOL);
        let leg = assembly.open_leg(ms(0), &[]);
        let push = |assembly: &mut Assembly, n: usize| {
            let mut payload = vec![0x65; size];
            payload[1] = 0x88;
            payload[2..4].copy_from_slice(&(n as u16).to_be_bytes());
            let timestamp = n as u32 * 3_600;
            let sequence = n as u16;
            let payload = Bytes::from(payload);
            let item = LegItem::Rtp {
                track: 0,
                packet: RtpPacket::new(sequence, timestamp, true, payload),
            };
            assembly.push(ms(40 * n as u64), leg, item);
            while assembly.take().is_some() {}
        };

        (0..25).for_each(|n| push(&mut assembly, n));
        let first = 35;
        (first..first + bound - 10).for_each(|n| push(&mut assembly, n));
        assert!(
            assembly.splice.is_filling() && assembly.splice.held() > 0,
            "{size}: fewer than the bound are held"
        );

        if promised {
            assembly.splice.promise();
        }
        (first + bound - 10..first + bound + 20).for_each(|n| push(&mut assembly, n));

        if promised {
            assert!(
                assembly.splice.is_filling() && assembly.splice.waits_for_recording(),
                "the recording is still expected"
            );
            assert_eq!(
                (assembly.splice.held(), assembly.counters().frames),
                (0, 25)
            );
            continue;
        }

        assert!(
            !assembly.splice.is_filling(),
            "{size}: live frames continue without the recording"
        );

        let counted = assembly.counters();
        assert_eq!((counted.lost_packets, counted.replayed), (10, 0), "{size}");
        assert!(counted.frames as usize >= 25 + bound, "{size}: {counted:?}");
    }
}

#[tokio::test]
async fn memory_pressure_abandons_only_a_failed_replay() {
    static EMPTY_POOL: Budget = Budget::new(0);
    for failed in [false, true] {
        let (_, _, mut replay) = camera_that_went_off();
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
        assembly.share = Share::new(&EMPTY_POOL);

        let leg = assembly.open_leg(ms(0), &[]);
        assembly.resume(vec![DeliveredFrame {
            hash: 0,
            time: 0,
            wall: wall_now(),
        }]);
        if failed {
            replay.apply(
                ms(0),
                playback::Event::Failed("the agent is unreachable".to_owned()),
                &mut assembly,
            );
        }

        for n in 0..(PER_STREAM_BYTES / 60_000 + 10) as u16 {
            let mut payload = vec![0x65; 60_000];
            payload[1] = 0x88;
            payload[2] = n as u8;
            let timestamp = u32::from(n) * 3_600;
            let payload = Bytes::from(payload);
            let item = LegItem::Rtp {
                track: 0,
                packet: RtpPacket::new(n, timestamp, true, payload),
            };
            assembly.push(ms(40 * u64::from(n)), leg, item);
        }

        assert_eq!(assembly.splice.is_filling(), !failed, "failed: {failed}");
    }
}

#[test]
fn recorded_keyframe_gets_the_newest_legs_parameter_sets() {
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let sets = |leg: u8| Bytes::from(vec![0, 0, 0, 1, 0x67, leg, 0, 0, 0, 1, 0x68, leg]);
    for leg in 1..=10 {
        let key = assembly.open_leg(
            ms(0),
            &[Track {
                parameter_sets: sets(leg),
                ..two.tracks[0].clone()
            }],
        );
        assembly.close_leg(ms(0), key);
    }

    assert!(assembly.parameters.len() <= LEGS_REMEMBERED);
    assembly.resume(vec![DeliveredFrame {
        hash: 0,
        time: 0,
        wall: wall_now(),
    }]);

    let filling = assembly
        .splice
        .need()
        .expect("a recording is wanted")
        .filling;
    assembly.splice.begin(Entry {
        filling,
        offset: 0,
        by_clock: false,
        after_hole: false,
        clock_ahead: 0,
    });

    let frame = vec![RtpPacket {
        sequence: 0,
        timestamp: 0,
        marker: true,
        payload: vec![0x65, 0x88].into(),
        extras: None,
    }];
    let ticks = 3_600;
    let wall = wall_now();
    assembly.recorded(Recorded {
        hash: 1,
        ticks,
        decoded: ticks,
        lasts: 3_600,
        keyframe: true,
        lead: false,
        wall,
        frame,
    });

    let Some(Item::Frame(frame)) = assembly.take() else {
        panic!("expected a frame")
    };
    assert_eq!(
        frame.parameter_sets.map(|sets| sets.annex_b),
        Some(sets(10))
    );
}

#[test]
fn paused_reading_is_not_silence() {
    let (mut assembly, new) = two_legs();
    for tick in 1..=100 {
        assembly.not_read_for(ms(100));
        assembly.tick(ms(1_000 + 100 * tick));
    }
    assert_eq!(assembly.covered, []);
    (1..=30).for_each(|tick| assembly.tick(ms(11_000 + 100 * tick)));
    assert_eq!(assembly.covered, [new], "real silence covers the leg");
}

#[test]
fn backlog_uses_plausible_capture_times() {
    // A capture time 30 s ago is plausible. A capture time an hour ago indicates a wrong clock and
    // is ignored.
    for (ago, expected) in [(30, 30), (3_600, 0)] {
        let (two, _) = two_legs();
        let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
        let leg = assembly.open_leg(ms(0), &[]);
        let from_1900 = wall_now().as_secs() - ago + 2_208_988_800;
        assembly.push(
            ms(0),
            leg,
            LegItem::Report {
                track: 0,
                ntp: from_1900 << 32,
                rtp: 0,
            },
        );

        let payload = Bytes::from(vec![0x65, 0x88, 0]);
        assembly.push(
            ms(0),
            leg,
            LegItem::Rtp {
                track: 0,
                packet: RtpPacket::new(0, 0, true, payload),
            },
        );
        assembly.splice.lost_legs();

        let behind = assembly.backlog().as_secs();
        assert!(
            (expected..=expected + 2).contains(&behind),
            "taken {ago} s ago, and {behind} s behind"
        );
    }
}

/// Sets up a worker that has lost packets and whose agent is unreachable.
fn packets_were_lost() -> (Assembly, LegKey, Replay) {
    // Another test may already have installed the provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let config = StreamConfig {
        agents: vec!["http://127.0.0.1:1".into()],
        worker_token: Some("token".into()),
        ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab")
    };
    let settings = CheckedConfig::try_from(config).expect("valid");
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let leg = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, leg, (0..25).chain(35..60));

    while assembly.take().is_some() {}
    (
        assembly,
        leg,
        Replay::new(&settings, reqwest::Client::new()),
    )
}

#[tokio::test]
async fn unrecorded_camera_waits_long_only_at_the_first_loss() {
    let (mut assembly, leg, mut replay) = packets_were_lost();
    let mut given_up_after = |assembly: &mut Assembly, from: u64| {
        let given_up = (0..200).map(|tenth| 100 * tenth).find(|after| {
            let now = ms(from + after);
            replay.update(now, assembly);
            replay.apply(
                now,
                playback::Event::Unknown("no recording is known".to_owned()),
                assembly,
            );
            !assembly.splice.is_filling()
        });
        given_up.expect("the replay is eventually abandoned")
    };

    // The first wait for the recording is long, because the recording may be on a node that is
    // down.
    assert!(given_up_after(&mut assembly, 0) >= 5_000);

    for minute in 1..4 {
        while assembly.take().is_some() {}
        let first = 60 + 40 * (minute as u16 - 1) + 10;
        push_frames(&mut assembly, leg, first..first + 30);
        assert!(
            assembly.splice.is_filling(),
            "packets are missing before {first}"
        );

        while assembly.take().is_some() {}
        let after = given_up_after(&mut assembly, 60_000 * minute);
        assert!(
            after <= 1_100,
            "given up after {after} ms, {minute} min later"
        );
    }
}

#[tokio::test]
async fn wait_for_busy_agents_is_bounded() {
    let (mut assembly, _, mut replay) = packets_were_lost();
    let mut given_up = None;
    for second in 0..200 {
        let now = Duration::from_secs(second);
        replay.update(now, &mut assembly);
        if !assembly.splice.is_filling() {
            given_up = Some(second);
            break;
        }

        replay.apply(
            now,
            playback::Event::Busy("others are served".to_owned()),
            &mut assembly,
        );
    }

    assert!(
        given_up.is_some_and(|after| (120..=130).contains(&after)),
        "given up after {given_up:?} s"
    );
}

/// Sets up a worker that lost its legs after one second of frames. It has no agents, so replay
/// events arrive immediately.
fn camera_that_went_off() -> (Assembly, LegKey, Replay) {
    // Another test may already have installed the provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let settings =
        CheckedConfig::try_from(StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab"))
            .expect("valid");
    let (two, _) = two_legs();
    let mut assembly = Assembly::new(Instant::now(), two.tracks.clone(), false, true, None);
    let leg = assembly.open_leg(ms(0), &[]);
    push_frames(&mut assembly, leg, 0..25);
    assembly.splice.lost_legs();
    (
        assembly,
        leg,
        Replay::new(&settings, reqwest::Client::new()),
    )
}

#[tokio::test(start_paused = true)]
async fn idle_polling_backs_off_until_live_frames_wait() {
    let (mut assembly, leg, mut replay) = camera_that_went_off();
    let off = tokio::time::Instant::now();
    let mut asked = 0;
    while off.elapsed() < Duration::from_secs(3_600) {
        replay.update(off.elapsed(), &mut assembly);
        let event = replay.next().await;
        replay.apply(off.elapsed(), event.expect("it is read"), &mut assembly);
        asked += 1;
    }

    assert!(
        (360..400).contains(&asked),
        "asked {asked} times in an hour"
    );

    push_frames(&mut assembly, leg, 35..60);
    let back = tokio::time::Instant::now();
    replay.update(off.elapsed(), &mut assembly);
    replay.next().await.expect("it is read");
    assert!(back.elapsed() < ms(500), "asked after {:?}", back.elapsed());
}

#[tokio::test(start_paused = true)]
async fn recording_is_polled_again_only_after_its_events_are_handled() {
    let (mut assembly, _, mut replay) = camera_that_went_off();
    replay.update(ms(0), &mut assembly);
    let end = replay.next().await;
    replay.apply(
        ms(0),
        playback::Event::Begin(Entry {
            filling: 0,
            offset: 0,
            by_clock: false,
            after_hole: false,
            clock_ahead: 0,
        }),
        &mut assembly,
    );

    let early = tokio::time::timeout(Duration::from_secs(60), replay.next()).await;
    assert!(early.is_err(), "{early:?}");
    replay.apply(ms(0), end.expect("it is read"), &mut assembly);
    replay.next().await.expect("it is read");
}
