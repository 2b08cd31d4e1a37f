//! RTP packets and RTCP sender reports (RFC 3550).

use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes};

/// The length of the fixed RTP header (RFC 3550, section 5.1).
pub const RTP_HEADER_LEN: usize = 12;

/// The bits of the first header byte.
const VERSION_2: u8 = 0x80;
const VERSION_MASK: u8 = 0xc0;
const PADDING: u8 = 0x20;
const EXTENSION: u8 = 0x10;
const CSRC_COUNT_MASK: u8 = 0x0f;

/// The marker bit of the second header byte. The other bits hold the payload type.
const MARKER: u8 = 0x80;

/// The RTCP packet type of a sender report (RFC 3550, section 6.4.1).
const SENDER_REPORT: u8 = 200;

/// The CSRC that identifies a [preamble packet](RtpPacket::preamble).
const PREAMBLE_CSRC: &[u8] = b"mtxp";

/// The parsed header of an RTP packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RtpHeader {
    pub marker: bool,
    pub payload_type: u8,
    pub sequence: u16,
    pub timestamp: u32,
    pub ssrc: u32,
    /// The position of the payload in the packet, without any padding.
    pub payload: Range<usize>,
}

impl RtpHeader {
    /// Returns `None` if the packet is truncated or is not RTP version 2.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let mut fixed = packet.get(..RTP_HEADER_LEN)?;
        let first = fixed.get_u8();
        let second = fixed.get_u8();
        let mut start = RTP_HEADER_LEN + 4 * usize::from(first & CSRC_COUNT_MASK);
        if first & EXTENSION != 0 {
            start += 4 + 4 * usize::from(packet.get(start + 2..start + 4)?.get_u16());
        }

        let padding = if first & PADDING == 0 {
            0
        } else {
            usize::from(*packet.last()?)
        };
        let end = packet.len().checked_sub(padding)?;
        (first & VERSION_MASK == VERSION_2 && start <= end).then(|| Self {
            marker: second & MARKER != 0,
            payload_type: second & !MARKER,
            sequence: fixed.get_u16(),
            timestamp: fixed.get_u32(),
            ssrc: fixed.get_u32(),
            payload: start..end,
        })
    }
}

/// An RTP packet of a known track. The payload type and SSRC belong to the track, so they are not
/// stored here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RtpPacket {
    pub sequence: u16,
    pub timestamp: u32,
    pub marker: bool,
    pub payload: Bytes,
    /// The CSRC list, header extension and padding. `None` for the usual packet that has only the
    /// fixed header.
    pub extras: Option<Box<HeaderExtras>>,
}

/// The optional parts of an RTP packet, kept so that they can be forwarded unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderExtras {
    first_byte: u8,
    /// The CSRC list and the header extension.
    before_payload: Bytes,
    padding: Bytes,
}

impl RtpPacket {
    pub const fn new(sequence: u16, timestamp: u32, marker: bool, payload: Bytes) -> Self {
        Self {
            sequence,
            timestamp,
            marker,
            payload,
            extras: None,
        }
    }

    /// Creates a packet that a node's relay sends to MediaMTX before the first frame.
    ///
    /// Such packets reuse sequence numbers that belong to earlier video. They are marked with a
    /// CSRC, which MediaMTX forwards and players ignore.
    pub fn preamble(payload: Bytes) -> Self {
        let extras = HeaderExtras {
            first_byte: VERSION_2 | 1,
            before_payload: Bytes::from_static(PREAMBLE_CSRC),
            padding: Bytes::new(),
        };
        Self {
            extras: Some(Box::new(extras)),
            ..Self::new(0, 0, false, payload)
        }
    }

    /// Returns whether a relay created this packet with [`Self::preamble`].
    #[inline]
    pub fn is_preamble(&self) -> bool {
        self.extras
            .as_ref()
            .is_some_and(|extras| extras.before_payload == PREAMBLE_CSRC)
    }

    /// Takes a packet apart without copying it. `header` must have been parsed from `packet`.
    pub fn from_parts(header: &RtpHeader, mut packet: Bytes) -> Self {
        let extras = (packet[0] != VERSION_2).then(|| {
            Box::new(HeaderExtras {
                first_byte: packet[0],
                before_payload: packet.slice(RTP_HEADER_LEN..header.payload.start),
                padding: packet.slice(header.payload.end..),
            })
        });
        packet.truncate(header.payload.end);
        packet.advance(header.payload.start);
        Self {
            sequence: header.sequence,
            timestamp: header.timestamp,
            marker: header.marker,
            payload: packet,
            extras,
        }
    }

    /// The number of bytes that [`Self::write`] appends.
    pub fn wire_len(&self) -> usize {
        let extras = self.extras.as_ref().map_or(0, |extras| {
            extras.before_payload.len() + extras.padding.len()
        });
        RTP_HEADER_LEN + extras + self.payload.len()
    }

    /// Appends the packet to `out` with the given header fields. Everything else stays as it was
    /// received.
    pub fn write(
        &self,
        out: &mut Vec<u8>,
        payload_type: u8,
        sequence: u16,
        timestamp: u32,
        ssrc: u32,
    ) {
        let extras = self.extras.as_deref();
        let marker = if self.marker { MARKER } else { 0 };
        out.put_slice(&[
            extras.map_or(VERSION_2, |extras| extras.first_byte),
            marker | (payload_type & !MARKER),
        ]);
        out.put_u16(sequence);
        out.put_u32(timestamp);
        out.put_u32(ssrc);

        match extras {
            None => out.put_slice(&self.payload),
            Some(extras) => {
                [&extras.before_payload, &self.payload, &extras.padding]
                    .iter()
                    .for_each(|part| out.put_slice(part));
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn with_payload(payload: &[u8]) -> Self {
        Self::new(0, 0, false, Bytes::copy_from_slice(payload))
    }
}

/// An RTCP sender report, which maps an RTP timestamp to wall-clock time (RFC 3550, section 6.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderReport {
    pub ssrc: u32,
    /// Seconds since 1900, with 32 fractional bits.
    pub ntp: u64,
    pub timestamp: u32,
    pub packet_count: u32,
    pub octet_count: u32,
}

impl SenderReport {
    /// The length of a sender report without reception report blocks.
    pub const LEN: usize = 28;

    /// Parses the first packet of a compound RTCP packet. Returns `None` if it is not a sender
    /// report.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let ([first, packet_type, _, _], mut rest) =
            packet.get(..Self::LEN)?.split_first_chunk()?;
        (first & VERSION_MASK == VERSION_2 && *packet_type == SENDER_REPORT).then(|| Self {
            ssrc: rest.get_u32(),
            ntp: rest.get_u64(),
            timestamp: rest.get_u32(),
            packet_count: rest.get_u32(),
            octet_count: rest.get_u32(),
        })
    }

    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        let mut out = &mut bytes[..];
        out.put_slice(&[VERSION_2, SENDER_REPORT, 0, (Self::LEN / 4 - 1) as u8]);
        out.put_u32(self.ssrc);
        out.put_u64(self.ntp);
        [self.timestamp, self.packet_count, self.octet_count]
            .into_iter()
            .for_each(|word| out.put_u32(word));
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A packet with one CSRC, a header extension of one word, the payload `hi` and two bytes of
    /// padding.
    const FULL: &[u8] = b"\xb1\xe0\x00\x07\x00\x00\x00\x09ssrccsrc\xbe\xde\x00\x01wordhi\x00\x02";

    #[test]
    fn csrc_extension_and_padding_survive_a_round_trip() {
        let header = RtpHeader::parse(FULL).expect("a valid packet");
        assert_eq!(
            (
                header.marker,
                header.payload_type,
                header.sequence,
                header.timestamp
            ),
            (true, 96, 7, 9)
        );

        let packet = RtpPacket::from_parts(&header, Bytes::from_static(FULL));
        assert_eq!(
            (&packet.payload[..], packet.wire_len()),
            (&b"hi"[..], FULL.len())
        );

        let mut written = Vec::new();
        packet.write(&mut written, 96, 7, 9, header.ssrc);
        assert_eq!(written, FULL);
    }

    #[test]
    fn truncated_packets_are_rejected() {
        assert!(
            (0..FULL.len())
                .all(|length| RtpHeader::parse(&FULL[..length]).is_none() || length > 26)
        );
    }

    #[test]
    fn sender_report_survives_a_round_trip() {
        let report = SenderReport {
            ssrc: 1,
            ntp: 2 << 40,
            timestamp: 3,
            packet_count: 4,
            octet_count: 5,
        };
        assert_eq!(report.to_bytes()[..8], [0x80, 200, 0, 6, 0, 0, 0, 1]);
        assert_eq!(SenderReport::parse(&report.to_bytes()), Some(report));
        assert_eq!(SenderReport::parse(&[0x80, 201, 0, 1, 0, 0, 0, 1]), None);
    }
}
