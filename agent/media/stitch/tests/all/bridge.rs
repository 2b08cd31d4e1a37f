//! Tests a camera that moves to a new owner. First a temporary leg directly to the new owner (a
//! bridge) takes over, with the new owner's numbering. Then a third leg with the same numbering
//! replaces the bridge.

use std::time::Duration;

use bytes::Bytes;
use mtxfleet_stitch::{
    Codec, LegKey, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId,
};

const INTERVAL: Duration = Duration::from_millis(20);
const TICKS: u32 = 160;

/// The offsets that a leg adds to the camera's sequence numbers and timestamps.
#[derive(Clone, Copy)]
struct Numbers {
    sequence: u16,
    timestamp: u32,
}

const OLD: Numbers = Numbers {
    sequence: 0,
    timestamp: 0,
};
/// The new owner's numbering. Its sequence numbers and timestamps wrap around between the second
/// and the third leg.
const NEW: Numbers = Numbers {
    sequence: 65_350,
    timestamp: 0_u32.wrapping_sub(200 * TICKS),
};
const FOREIGN: Numbers = Numbers {
    sequence: 30_000,
    timestamp: 7,
};

struct Call {
    stitch: Stitch,
    /// The open legs and their offsets.
    legs: Vec<(LegKey, Numbers)>,
    /// The index of the first audio frame that contains only silence.
    silent_from: u16,
    times: Vec<i64>,
    gaps: usize,
    covered: Vec<bool>,
}

impl Call {
    fn new(silent_from: u16) -> Self {
        let voice = TrackConfig {
            codec: Codec::Other,
            clock_rate: 8_000,
        };
        let stitch = Stitch::new(vec![voice], StitchConfig::default());
        Self {
            stitch,
            legs: Vec::new(),
            silent_from,
            times: Vec::new(),
            gaps: 0,
            covered: Vec::new(),
        }
    }

    fn open(&mut self, unit: u16, numbers: Numbers) {
        let key = self.stitch.open_leg(INTERVAL * u32::from(unit));
        self.legs.push((key, numbers));
    }

    fn close_oldest(&mut self, unit: u16) {
        let (key, _) = self.legs.remove(0);
        self.stitch.close_leg(INTERVAL * u32::from(unit), key);
    }

    /// Delivers the audio frames with these indexes on every open leg.
    fn units(&mut self, units: std::ops::Range<u16>) {
        for unit in units {
            let now = INTERVAL * u32::from(unit);
            for (key, numbers) in self.legs.clone() {
                let payload = if unit < self.silent_from {
                    vec![unit as u8, (unit >> 8) as u8, 9]
                } else {
                    vec![0xd5; 160]
                };
                let packet = RtpPacket {
                    sequence: unit.wrapping_add(numbers.sequence),
                    timestamp: (u32::from(unit) * TICKS).wrapping_add(numbers.timestamp),
                    marker: true,
                    payload: Bytes::from(payload),
                    extras: None,
                };

                self.stitch.push(now, key, TrackId(0), packet);
            }

            self.stitch.tick(now);
            while let Some(output) = self.stitch.poll() {
                match output {
                    Output::Unit(unit) => self.times.push(unit.rtp_time),
                    Output::Discontinuity(_) => self.gaps += 1,
                    Output::Covered { lossless, .. } => self.covered.push(lossless),
                }
            }
        }
    }

    /// Simulates two handovers of an audio track. The first, during speech, is to the camera's new
    /// owner. The second, during silence, is to a leg with the RTP offsets `next`.
    fn bridged_into_silence(next: Numbers) -> Self {
        let mut call = Self::new(160);
        call.open(0, OLD);
        call.units(0..100);
        call.open(100, NEW);
        call.units(100..130);
        assert_eq!(call.covered, [true], "aligned by content");

        call.close_oldest(130);
        call.units(130..300);
        call.open(300, next);
        call.units(300..600);
        call
    }
}

#[test]
fn leg_with_bridge_numbering_aligns_during_silence() {
    let mut call = Call::bridged_into_silence(NEW);
    assert_eq!(call.covered, [true, true]);
    call.close_oldest(600);
    call.units(600..700);
    assert_eq!(call.gaps, 0);
    let expected: Vec<i64> = (0..700)
        .map(|unit| i64::from(unit) * i64::from(TICKS))
        .collect();
    assert_eq!(call.times, expected);
}

#[test]
fn leg_with_own_numbering_is_unproven_during_silence() {
    let call = Call::bridged_into_silence(FOREIGN);
    assert_eq!(call.covered, [true, false]);
}
