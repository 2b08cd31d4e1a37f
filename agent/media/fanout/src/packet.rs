//! Serializes each frame once for all viewers.
//!
//! Packets are forwarded unchanged except for three fields. The SSRC is replaced, and offsets are
//! added to the sequence number and the timestamp so that both continue when the stream moves to
//! another node.

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{BufMut as _, Bytes};
use mtxfleet_codec::{Codec, NalKind, RtpPacket, SenderReport, nal_units};
use mtxfleet_reader::LegKey;
use mtxfleet_rtsp::message::{INTERLEAVED_PREFIX_LEN, interleave};
use tokio::time::Instant;

/// Seconds from the NTP epoch (1900) to the Unix epoch (1970).
const NTP_TO_UNIX: u64 = 2_208_988_800;

/// The RTCP packet type of a receiver report (RFC 3550, section 6.4.2).
const RECEIVER_REPORT: u8 = 201;

/// The packets of one frame, shared by all viewers.
#[derive(Debug)]
pub(crate) struct Unit {
    pub track: usize,
    /// Whether a viewer that has skipped frames may resume at this frame.
    pub is_resume_point: bool,
    /// The frame's RTP packets with their RTSP interleaved prefixes, which carry the channel number
    /// that most viewers choose for the track.
    pub bytes: Vec<u8>,
    pub packets: u64,
    /// The sequence number of the first packet.
    pub sequence: u16,
    pub timestamp: u32,
    pub received: Instant,
    /// A sender report for this frame's timestamp, or `None` if its wall-clock time is unknown.
    pub report: Option<[u8; SenderReport::LEN]>,
    /// True if `report` holds this machine's time, because the node has not sent a sender report
    /// yet.
    pub is_time_estimated: bool,
}

/// A frame that was received from the fleet and is about to be sent to the viewers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InputFrame<'a> {
    pub track: usize,
    pub packets: &'a [RtpPacket],
    /// The connection to a node that delivered the packets and determines their sequence numbers.
    /// `None` for a frame from a recording.
    pub leg: Option<LegKey>,
    pub timestamp: u32,
    pub is_keyframe: bool,
    pub wall: Option<SystemTime>,
}

/// Iterates over the positions of the packets in interleaved `bytes`, excluding their prefixes.
pub(crate) fn packet_ranges(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let at = |prefix: usize| {
        let [_, _, high, low, ..] = bytes.get(prefix..)? else {
            return None;
        };
        let start = prefix + INTERLEAVED_PREFIX_LEN;
        Some(start..start + usize::from(u16::from_be_bytes([*high, *low])))
    };
    std::iter::successors(at(0), move |previous| at(previous.end))
}

/// Writes the RTP headers of one track.
#[derive(Debug)]
pub(crate) struct Numbering {
    pub ssrc: u32,
    codec: Codec,
    payload_type: u8,
    /// The interleaved channel that most viewers choose for this track.
    channel: u8,
    /// The connection to a node that delivered the previous frame. When it changes, the `offset`
    /// that is added to sequence numbers is recomputed.
    leg: Option<LegKey>,
    offset: u16,
    /// The next sequence number and the latest timestamp. `None` before the first packet.
    position: Option<(u16, u32)>,
    /// The total packets sent on the track, for RTCP sender reports. The next field counts their
    /// payload bytes.
    packet_count: u32,
    octet_count: u32,
}

impl Numbering {
    pub(crate) const fn new(ssrc: u32, codec: Codec, payload_type: u8, channel: u8) -> Self {
        Self {
            ssrc,
            codec,
            payload_type,
            channel,
            leg: None,
            offset: 0,
            position: None,
            packet_count: 0,
            octet_count: 0,
        }
    }

    pub(crate) const fn position(&self) -> Option<(u16, u32)> {
        self.position
    }

    /// Leaves a gap in the sequence numbers, so that viewers can see that packets were lost while
    /// the stream moved to another connection.
    pub(crate) fn skip(&mut self, lost_packets: u64) {
        if let Some((next, _)) = &mut self.position {
            *next = next.wrapping_add(lost_packets as u16);
        }
    }

    /// Serializes the next frame. `parameter_sets` holds NAL units in Annex B form to insert before
    /// the frame, and is usually empty.
    pub(crate) fn unit(&mut self, frame: InputFrame<'_>, parameter_sets: &[u8]) -> Unit {
        let InputFrame {
            track,
            packets,
            leg,
            timestamp,
            is_keyframe,
            wall,
        } = frame;
        let first = packets.first().map_or(0, |packet| packet.sequence);

        // Recompute the sequence number offset only when the source connection changes or the frame
        // is from a recording. Otherwise it stays constant, so viewers still see any gaps in the
        // camera's own numbering.
        if std::mem::replace(&mut self.leg, leg) != leg || leg.is_none() {
            self.offset = self
                .position
                .map_or(0, |(next, _)| next.wrapping_sub(first));
        }

        let mut unit = Unit {
            track,
            is_resume_point: is_keyframe,
            bytes: Vec::with_capacity(
                packets
                    .iter()
                    .map(|packet| INTERLEAVED_PREFIX_LEN + packet.wire_len())
                    .sum(),
            ),
            packets: 0,
            sequence: first.wrapping_add(self.offset),
            timestamp,
            received: Instant::now(),
            report: wall.and_then(to_ntp).map(|ntp| self.report(ntp, timestamp)),
            is_time_estimated: false,
        };

        let mut to_insert = parameter_sets;
        for packet in packets {
            // An access unit delimiter must stay first.
            if !to_insert.is_empty()
                && !self
                    .codec
                    .payload_has(&packet.payload, |kind| kind == NalKind::Delimiter)
            {
                for nal in nal_units(std::mem::take(&mut to_insert)) {
                    self.append(
                        &mut unit,
                        &RtpPacket::new(packet.sequence, 0, false, Bytes::copy_from_slice(nal)),
                    );
                    self.offset = self.offset.wrapping_add(1);
                }
            }

            self.append(&mut unit, packet);
        }

        unit
    }

    fn append(&mut self, unit: &mut Unit, packet: &RtpPacket) {
        let sequence = packet.sequence.wrapping_add(self.offset);
        self.write(
            &mut unit.bytes,
            self.channel,
            packet,
            sequence,
            unit.timestamp,
        );
        unit.packets += 1;
        self.position = Some((sequence.wrapping_add(1), unit.timestamp));
        self.packet_count = self.packet_count.wrapping_add(1);
        self.octet_count = self.octet_count.wrapping_add(packet.payload.len() as u32);
    }

    fn write(
        &self,
        out: &mut Vec<u8>,
        channel: u8,
        packet: &RtpPacket,
        sequence: u16,
        timestamp: u32,
    ) {
        // Only a parameter set from an SDP can be too long for the 16-bit length of an interleaved
        // packet. All other packets arrived in that same framing.
        let Ok(length) = u16::try_from(packet.wire_len()) else {
            return;
        };
        out.put_slice(&[b'$', channel]);
        out.put_u16(length);
        packet.write(out, self.payload_type, sequence, timestamp, self.ssrc);
    }

    /// Returns the interleaved packets that a MediaMTX server needs before the first frame of a
    /// track, so that it does not discard that frame: an empty RTP packet, a sender report and the
    /// parameter sets.
    ///
    /// MediaMTX discards every packet before the first sender report. It accepts a report only
    /// after a packet has shown it the track's SSRC, which is the purpose of the empty packet. The
    /// packets are numbered to precede `unit`.
    pub(crate) fn preamble(
        &self,
        unit: &Unit,
        (rtp, rtcp): (u8, u8),
        parameter_sets: &[u8],
    ) -> Vec<u8> {
        let mut sequence = unit
            .sequence
            .wrapping_sub(1 + nal_units(parameter_sets).count() as u16);
        let mut write = |bytes: &mut Vec<u8>, payload: &[u8]| {
            let packet = RtpPacket::preamble(Bytes::copy_from_slice(payload));
            self.write(bytes, rtp, &packet, sequence, unit.timestamp);
            sequence = sequence.wrapping_add(1);
        };
        let mut bytes = Vec::new();
        write(&mut bytes, &[]);
        bytes.extend(
            unit.report
                .iter()
                .flat_map(|report| interleave(rtcp, report)),
        );
        nal_units(parameter_sets).for_each(|nal| write(&mut bytes, nal));
        bytes
    }

    /// Returns an interleaved packet of filler data, or `None` if the codec has no filler data. The
    /// packet repeats the sequence number and timestamp of the track's latest packet.
    pub(crate) fn filler(&mut self, channel: u8) -> Option<Vec<u8>> {
        let packet = RtpPacket::new(
            0,
            0,
            true,
            Bytes::from_static(mtxfleet_codec::filler(self.codec)?),
        );

        // If no frame has arrived yet, the first frame must continue from the filler's sequence
        // number.
        let (next, timestamp) = *self.position.get_or_insert((0, 0));
        let mut bytes = Vec::new();
        self.write(
            &mut bytes,
            channel,
            &packet,
            next.wrapping_sub(1),
            timestamp,
        );
        Some(bytes)
    }

    /// Returns an empty RTCP receiver report. RTP participants send these while they have no media
    /// to send.
    pub(crate) const fn keepalive(&self) -> [u8; 8] {
        let [a, b, c, d] = self.ssrc.to_be_bytes();
        [0x80, RECEIVER_REPORT, 0, 1, a, b, c, d]
    }

    fn report(&self, ntp: u64, timestamp: u32) -> [u8; SenderReport::LEN] {
        let Self {
            ssrc,
            packet_count,
            octet_count,
            ..
        } = *self;
        SenderReport {
            ssrc,
            ntp,
            timestamp,
            packet_count,
            octet_count,
        }
        .to_bytes()
    }
}

/// Converts to seconds since 1900 with 32 fractional bits, which wrap in 2036. Returns `None`
/// before 1970.
fn to_ntp(wall: SystemTime) -> Option<u64> {
    let since = wall.duration_since(UNIX_EPOCH).ok()?;
    let fraction = (u64::from(since.subsec_nanos()) << 32) / 1_000_000_000;
    Some((since.as_secs().wrapping_add(NTP_TO_UNIX) << 32) | fraction)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mtxfleet_codec::RtpHeader;
    use mtxfleet_stitch::{Output, Stitch, StitchConfig, TrackConfig, TrackId};

    use super::*;

    fn two_legs() -> [Option<LegKey>; 2] {
        let mut stitch = Stitch::new(Vec::new(), StitchConfig::default());
        [(); 2].map(|()| Some(stitch.open_leg(Duration::ZERO)))
    }

    fn frame(packets: &[RtpPacket], leg: Option<LegKey>) -> InputFrame<'_> {
        InputFrame {
            track: 0,
            packets,
            leg,
            timestamp: 9,
            is_keyframe: true,
            wall: None,
        }
    }

    fn slices(sequences: &[u16]) -> Vec<RtpPacket> {
        sequences
            .iter()
            .map(|sequence| RtpPacket::new(*sequence, 0, false, Bytes::from_static(&[0x65, 1])))
            .collect()
    }

    /// The sequence number and the first payload byte of each packet.
    fn sent(unit: &Unit) -> Vec<(u16, u8)> {
        let packets = packet_ranges(&unit.bytes).map(|range| &unit.bytes[range]);
        packets
            .map(|packet| (RtpHeader::parse(packet).unwrap().sequence, packet[12]))
            .collect()
    }

    #[test]
    fn sequence_numbers_keep_the_cameras_gaps_and_continue_across_legs_and_recordings() {
        let mut numbering = Numbering::new(1, Codec::H264, 96, 0);
        let [old, new] = two_legs();
        let mut push = |sequences: &[u16], leg, lost| {
            numbering.skip(lost);
            sent(&numbering.unit(frame(&slices(sequences), leg), &[]))
                .iter()
                .map(|sent| sent.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(push(&[65_534, 65_535, 1], old, 0), [65_534, 65_535, 1]);
        assert_eq!(push(&[5], old, 3), [5]);
        assert_eq!(
            [push(&[0, 1], None, 0), push(&[0], None, 0)].concat(),
            [6, 7, 8]
        );
        assert_eq!(push(&[700, 702], new, 0), [9, 11]);
        assert_eq!(
            push(&[40], old, 2),
            [14],
            "two packets were lost between the legs"
        );
    }

    #[test]
    fn only_payload_type_ssrc_and_timestamp_of_a_packet_are_rewritten() {
        let received = Bytes::from_static(b"\x90\xe1\x00\x07timessrc\xbe\xde\x00\x01wordpayload");
        let packets = [RtpPacket::from_parts(
            &RtpHeader::parse(&received).unwrap(),
            received,
        )];
        let unit =
            Numbering::new(0x0102_0304, Codec::Other, 96, 2).unit(frame(&packets, None), &[]);
        assert_eq!(
            unit.bytes,
            b"$\x02\x00\x1b\x90\xe0\x00\x07\x00\x00\x00\x09\x01\x02\x03\x04\xbe\xde\x00\x01wordpayload"
        );
    }

    #[test]
    fn inserted_parameter_sets_follow_the_delimiter_and_shift_later_packets() {
        let mut numbering = Numbering::new(1, Codec::H264, 96, 0);
        let [leg, _] = two_legs();
        let packets = [
            vec![RtpPacket::new(
                1,
                0,
                false,
                Bytes::from_static(&[0x09, 0xf0]),
            )],
            slices(&[2]),
        ]
        .concat();

        let unit = numbering.unit(
            frame(&packets, leg),
            &[0, 0, 0, 1, 0x67, 1, 0, 0, 0, 1, 0x68, 2],
        );
        assert_eq!(sent(&unit), [(1, 0x09), (2, 0x67), (3, 0x68), (4, 0x65)]);
        assert_eq!(
            sent(&numbering.unit(frame(&slices(&[3]), leg), &[])),
            [(5, 0x65)]
        );
    }

    #[test]
    fn sender_report_has_the_frames_wall_time_and_the_totals_before_it() {
        let mut numbering = Numbering::new(1, Codec::H264, 96, 0);
        let packets = slices(&[1, 2]);
        assert_eq!(numbering.unit(frame(&packets, None), &[]).report, None);

        let wall = Some(UNIX_EPOCH + Duration::from_millis(1_500));
        let report = numbering
            .unit(
                InputFrame {
                    wall,
                    ..frame(&packets, None)
                },
                &[],
            )
            .report
            .unwrap();
        let ntp = (2_208_988_801 << 32) | (1 << 31);
        let expected = SenderReport {
            ssrc: 1,
            ntp,
            timestamp: 9,
            packet_count: 2,
            octet_count: 4,
        };

        assert_eq!(SenderReport::parse(&report), Some(expected));
    }

    /// Returns a frame of a camera that repeats I P B B, with one packet per frame.
    fn camera_packet(number: u16) -> RtpPacket {
        let shown = number / 4 * 4 + [0, 3, 1, 2][usize::from(number % 4)];
        let payload = if number.is_multiple_of(4) {
            // An aggregation packet with an SPS, a PPS and an IDR slice.
            [
                b"\x18\0\x02\x67\x01\0\x02\x68\x01\0\x03\x65\x88",
                &[number as u8][..],
            ]
            .concat()
        } else {
            vec![0x41, 0x88, number as u8]
        };
        RtpPacket::new(number, 3_600 * u32::from(shown), true, payload.into())
    }

    /// Returns what a relay sends to MediaMTX when it starts at the camera's frame `number`.
    fn relay_start(number: u16) -> Vec<RtpPacket> {
        let packets = [camera_packet(number)];
        let input = InputFrame {
            timestamp: packets[0].timestamp,
            ..frame(&packets, None)
        };
        let mut numbering = Numbering::new(1, Codec::H264, 96, 0);
        let unit = numbering.unit(input, &[]);
        let preamble = numbering.preamble(&unit, (0, 1), b"\0\0\0\x01\x67\x01\0\0\0\x01\x68\x01");

        let bytes = Bytes::from([preamble, unit.bytes].concat());
        packet_ranges(&bytes)
            .map(|range| bytes.slice(range))
            .map(|packet| RtpPacket::from_parts(&RtpHeader::parse(&packet).unwrap(), packet))
            .collect()
    }

    /// Returns the gaps and the frame count of a reader that misses `missed` frames in a crash, and
    /// continues at frame `next` on a node that has just started to pull the stream.
    fn crash(missed: u16, next: u16, transparent: bool) -> (Vec<Option<u64>>, u64) {
        let time = |number: u16| Duration::from_millis(40 * u64::from(number));
        let video = TrackConfig {
            codec: Codec::H264,
            clock_rate: 90_000,
        };
        let config = StitchConfig {
            transparent,
            ..StitchConfig::default()
        };
        let mut stitch = Stitch::new(vec![video], config);

        let old = stitch.open_leg(Duration::ZERO);
        for number in 0..next - missed {
            stitch.push(time(number), old, TrackId(0), camera_packet(number));
        }
        stitch.close_leg(time(next), old);

        let new = stitch.open_leg(time(next));
        // MediaMTX discards the empty first packet.
        for packet in relay_start(next).into_iter().skip(1) {
            stitch.push(time(next), new, TrackId(0), packet);
        }

        let gaps = std::iter::from_fn(|| stitch.poll())
            .filter_map(|output| match output {
                Output::Discontinuity(gap) => Some(gap.lost_packets),
                _ => None,
            })
            .collect();
        (gaps, stitch.counters().frames)
    }

    #[test]
    fn preamble_does_not_hide_or_resize_a_gap_after_a_crash() {
        for next in 20..24 {
            for missed in [2, 0, 1, 3] {
                let gaps = Vec::from_iter((missed > 0).then_some(Some(u64::from(missed))));
                let expected = (gaps, u64::from(next - missed + 1));
                for transparent in [false, true] {
                    assert_eq!(
                        crash(missed, next, transparent),
                        expected,
                        "{missed} missed before {next}"
                    );
                }
            }
        }
    }
}
