//! Per-viewer offsets for SSRC, sequence numbers and timestamps. A viewer needs them after it was
//! handed over from another process, or after it was sent filler packets, so that its numbers
//! continue without a jump.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_codec::RtpHeader;
use mtxfleet_wire::fnv1a;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::packet::{Unit, packet_ranges};

/// Converts a track's SSRC, sequence numbers and timestamps to the values that one viewer sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shift {
    pub ssrc: u32,
    pub sequence: u16,
    pub timestamp: u32,
}

impl Shift {
    const fn none(ssrc: u32) -> Self {
        Self {
            ssrc,
            sequence: 0,
            timestamp: 0,
        }
    }

    /// Rewrites an RTP header (RFC 3550, section 5.1).
    pub(crate) fn apply_to_packet(self, packet: &mut [u8]) {
        let sequence = u16::from_be_bytes([packet[2], packet[3]]).wrapping_add(self.sequence);
        packet[2..4].copy_from_slice(&sequence.to_be_bytes());
        self.shift_timestamp(&mut packet[4..8]);
        packet[8..12].copy_from_slice(&self.ssrc.to_be_bytes());
    }

    /// Rewrites a sender report (RFC 3550, section 6.4.1).
    pub(crate) fn apply_to_report(self, report: &mut [u8]) {
        report[4..8].copy_from_slice(&self.ssrc.to_be_bytes());
        self.shift_timestamp(&mut report[16..20]);
    }

    fn shift_timestamp(self, field: &mut [u8]) {
        let timestamp = u32::from_be_bytes([field[0], field[1], field[2], field[3]])
            .wrapping_add(self.timestamp);
        field.copy_from_slice(&timestamp.to_be_bytes());
    }
}

/// What has been written to one viewer on one track.
#[derive(Debug, Clone, Default)]
pub(crate) struct Written {
    pub last: Option<Arc<Unit>>,
    pub shift: Option<Shift>,
    /// Set until the next frame, if this process never had the viewer's last one.
    pub gap: Option<Gap>,
}

/// Continues a track's numbers by the clock, for a track that rarely has frames or a viewer that
/// has skipped many.
#[derive(Debug, Clone)]
pub(crate) struct Gap {
    ssrc: u32,
    last: LastFrame,
    clock_rate: u32,
    recorded_at: Instant,
}

impl Gap {
    pub(crate) fn shift_for(&self, next: &Unit) -> Shift {
        let elapsed = (next.received + self.last.age).saturating_duration_since(self.recorded_at);
        let ticks = (elapsed.as_micros() * u128::from(self.clock_rate) / 1_000_000) as u32;
        Shift {
            ssrc: self.ssrc,
            sequence: self
                .last
                .sequence
                .wrapping_add(self.last.packets)
                .wrapping_sub(next.sequence),
            timestamp: self
                .last
                .timestamp
                .wrapping_add(ticks)
                .wrapping_sub(next.timestamp),
        }
    }
}

/// A viewer's position in a track, as it is sent to a new process. The field names must stay
/// compatible with the previous release.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Position {
    ssrc: u32,
    last: Option<LastFrame>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct LastFrame {
    /// A hash of the frame's RTP payloads, by which the new process recognizes the last frame that
    /// the viewer got.
    content: u64,
    age: Duration,
    /// The frame's RTP timestamp before the per-viewer offset is added.
    ///
    /// During an upgrade, the old and the new process have the same value, unless the camera
    /// reconnected while only one of them was reading it.
    own_timestamp: u32,
    #[serde(default)]
    packets: u16,
    /// The sequence number and timestamp that the viewer saw.
    sequence: u16,
    timestamp: u32,
}

impl Written {
    /// Assigns the viewer's next sequence number to an extra packet, such as filler data. `packet`
    /// must arrive with the sequence number and timestamp of the track's latest packet. The
    /// sequence numbers of all later packets increase by one.
    pub(crate) fn insert(&mut self, packet: &mut [u8]) {
        let ssrc = u32::from_be_bytes([packet[8], packet[9], packet[10], packet[11]]);
        let shift = self.shift.get_or_insert(Shift::none(ssrc));
        shift.sequence = shift.sequence.wrapping_add(1);
        shift.apply_to_packet(packet);
    }

    /// Returns the viewer's position in the track, for a handover. `ssrc` is the track's SSRC in
    /// this process.
    pub(crate) fn position(&self, ssrc: u32) -> Position {
        if let Some(gap) = &self.gap {
            return Position {
                ssrc: gap.ssrc,
                last: Some(LastFrame {
                    age: gap.last.age + gap.recorded_at.elapsed(),
                    ..gap.last
                }),
            };
        }

        let shift = self.shift.unwrap_or(Shift::none(ssrc));
        let last = self.last.as_ref().map(|unit| LastFrame {
            content: content_hash(unit),
            age: unit.received.elapsed(),
            own_timestamp: unit.timestamp,
            packets: unit.packets as u16,
            sequence: unit.sequence.wrapping_add(shift.sequence),
            timestamp: unit.timestamp.wrapping_add(shift.timestamp),
        });
        Position {
            ssrc: shift.ssrc,
            last,
        }
    }
}

impl Position {
    /// Returns how to continue if the viewer's last frame is older than `known_since`, and so
    /// cannot be found.
    pub(crate) fn after_gap(
        &self,
        known_since: Instant,
        recorded_at: Instant,
        clock_rate: u32,
    ) -> Option<Written> {
        let last = self
            .last
            .clone()
            .filter(|last| known_since + last.age > recorded_at)?;
        Some(Written {
            last: None,
            shift: Some(Shift::none(self.ssrc)),
            gap: Some(Gap {
                ssrc: self.ssrc,
                last,
                clock_rate,
                recorded_at,
            }),
        })
    }

    /// Finds, among the frames in `units`, the last frame that the previous process sent to the
    /// viewer. The position was recorded at `recorded_at`.
    ///
    /// Silence and still scenes produce identical frames, so the frame with the same timestamp is
    /// preferred. Unless `exact_only` is set, the fallback is the identical frame that arrived
    /// closest in time.
    pub(crate) fn locate<'a>(
        &self,
        units: impl DoubleEndedIterator<Item = &'a Arc<Unit>> + Clone,
        recorded_at: Instant,
        exact_only: bool,
    ) -> Option<Written> {
        let Some(last) = &self.last else {
            return Some(Written {
                last: None,
                shift: Some(Shift::none(self.ssrc)),
                gap: None,
            });
        };

        let is_identical = |unit: &&Arc<Unit>| content_hash(unit) == last.content;
        let distance = |unit: &&Arc<Unit>| {
            let expected = unit.received + last.age;
            expected.max(recorded_at) - expected.min(recorded_at)
        };
        let unit = match units
            .clone()
            .filter(|unit| unit.timestamp == last.own_timestamp)
            .rfind(is_identical)
        {
            None if !exact_only => units.filter(is_identical).min_by_key(distance),
            found => found,
        }?;

        let sequence = last.sequence.wrapping_sub(unit.sequence);
        let shift = Shift {
            ssrc: self.ssrc,
            sequence,
            timestamp: last.timestamp.wrapping_sub(unit.timestamp),
        };
        Some(Written {
            last: Some(Arc::clone(unit)),
            shift: Some(shift),
            gap: None,
        })
    }
}

fn content_hash(unit: &Unit) -> u64 {
    let packets = packet_ranges(&unit.bytes).map(|range| &unit.bytes[range]);
    let payloads = packets.filter_map(|packet| Some(&packet[RtpHeader::parse(packet)?.payload]));
    payloads.fold(0, |hash: u64, payload| hash.rotate_left(1) ^ fnv1a(payload))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mtxfleet_codec::{Codec, RtpPacket};
    use mtxfleet_rtsp::message::INTERLEAVED_PREFIX_LEN;

    use super::*;
    use crate::packet::{InputFrame, Numbering};

    #[tokio::test(start_paused = true)]
    async fn among_identical_frames_the_viewer_continues_after_the_one_that_arrived_at_the_same_time()
     {
        let [mut old, mut new] = [1, 2].map(|ssrc| Numbering::new(ssrc, Codec::Other, 0, 0));
        let unit = |numbering: &mut Numbering, timestamp| {
            let packets = &[RtpPacket::new(
                timestamp as u16,
                0,
                true,
                Bytes::from_static(b"silence"),
            )];
            Arc::new(numbering.unit(
                InputFrame {
                    track: 0,
                    packets,
                    leg: None,
                    timestamp,
                    is_keyframe: true,
                    wall: None,
                },
                &[],
            ))
        };

        let mut old_units = Vec::new();
        let mut new_units = Vec::new();
        for number in 0..5 {
            tokio::time::advance(Duration::from_millis(20)).await;
            old_units.push(unit(&mut old, 160 * number));
            new_units.push(unit(&mut new, 9_000 + 160 * number));
        }

        let position = Written {
            last: Some(Arc::clone(&old_units[2])),
            shift: None,
            gap: None,
        }
        .position(1);
        assert!(
            position
                .locate(new_units.iter(), Instant::now(), true)
                .is_none()
        );

        let shift = position
            .locate(new_units.iter(), Instant::now(), false)
            .unwrap()
            .shift
            .unwrap();
        let mut next = new_units[3].bytes[INTERLEAVED_PREFIX_LEN..].to_vec();
        shift.apply_to_packet(&mut next);
        assert_eq!(next, old_units[3].bytes[INTERLEAVED_PREFIX_LEN..]);
        assert!(
            position
                .locate(new_units[..0].iter(), Instant::now(), false)
                .is_none()
        );
    }
}
