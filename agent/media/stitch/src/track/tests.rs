//! Tests of stitching a single track across legs.

use bytes::Bytes;

use super::*;
use crate::Stitch;

/// The number of frames in one five-second burst.
const BURST: u64 = 125;

/// Returns the time at which a bursty camera sends frame `number`.
fn sent(number: u64) -> Duration {
    Duration::from_millis((number / BURST + 1) * 5_000 + number % BURST)
}

/// Returns the stitch's output for a bursty camera. The first leg delivers the frames before
/// `until` and then crashes. The second leg delivers `from..end`.
fn crash(until: u64, from: u64, end: u64) -> Vec<Output> {
    let video = TrackConfig {
        codec: crate::Codec::H264,
        clock_rate: 90_000,
    };
    let mut stitch = Stitch::new(vec![video], StitchConfig::default());
    let mut leg = stitch.open_leg(Duration::ZERO);
    let mut outputs = Vec::new();
    for number in (0..until).chain(from..end) {
        if number == from {
            stitch.close_leg(sent(until - 1), leg);
            leg = stitch.open_leg(sent(until - 1));
        }

        let header = if number.is_multiple_of(25) {
            0x65
        } else {
            0x41
        };
        let payload = Bytes::from(vec![header, 0x88, number as u8, (number >> 8) as u8]);
        let sequence = number as u16;
        let timestamp = 3_600 * number as u32;
        stitch.push(
            sent(number),
            leg,
            TrackId(0),
            RtpPacket {
                sequence,
                timestamp,
                marker: true,
                payload,
                extras: None,
            },
        );

        outputs.extend(std::iter::from_fn(|| stitch.poll()));
    }

    outputs
}

#[test]
fn crash_with_bursty_camera_reports_exact_loss_and_keeps_timestamps() {
    // The crash happens between two bursts, within a burst, and with part of the next burst missed.
    for (until, from) in [(2 * BURST, 2 * BURST), (290, 3 * BURST), (2 * BURST, 400)] {
        let mut times = Vec::new();
        let mut gaps = Vec::new();
        let end = from + 2 * BURST;
        for output in crash(until, from, end) {
            match output {
                Output::Unit(unit) => times.push(unit.rtp_time),
                Output::Discontinuity(gap) => gaps.push((gap.kind, gap.lost_packets)),
                Output::Covered { .. } => {}
            }
        }

        let expected: Vec<i64> = (0..until)
            .chain(from..end)
            .map(|number| 3_600 * number as i64)
            .collect();
        assert_eq!(times, expected, "{until} to {from}");
        let missed = (from > until).then_some((DiscontinuityKind::Lost, Some(from - until)));
        assert_eq!(gaps, Vec::from_iter(missed), "{until} to {from}");
    }
}
