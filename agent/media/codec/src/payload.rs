//! The structure of one RTP payload of H.264 (RFC 6184) or H.265 (RFC 7798), parsed without
//! copying.

use crate::nal::{Codec, NalKind, h264, h265};

/// The S bit of an FU header, set on the first fragment (RFC 6184, section 5.8; RFC 7798, section
/// 4.4.3).
pub(crate) const FU_START: u8 = 0x80;
/// The E bit of an FU header, set on the last fragment.
pub(crate) const FU_END: u8 = 0x40;

/// One RTP payload.
#[derive(Clone, Debug)]
pub enum Payload<'a> {
    /// One complete NAL unit, at least as long as its header.
    Single(&'a [u8]),
    /// Several complete NAL units (STAP-A or AP).
    Aggregate(Aggregate<'a>),
    /// A part of one NAL unit (FU-A or FU).
    Fragment {
        /// The header of the original NAL unit. H.264 uses only the first byte.
        header: [u8; 2],
        is_first: bool,
        data: &'a [u8],
    },
    /// A payload of another codec, or a malformed one.
    Opaque,
}

/// Iterates over the NAL units of an aggregation packet. It stops at the first length that exceeds
/// the packet.
#[derive(Clone, Debug)]
pub struct Aggregate<'a>(&'a [u8]);

impl<'a> Iterator for Aggregate<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk::<2>()?;
        let (unit, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        self.0 = rest;
        Some(unit)
    }
}

/// How certain it is that a packet is the first of its access unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnitStart {
    /// The packet is from the middle of an access unit.
    No,
    /// The packet holds a first slice, an SEI or a parameter set. Another SEI or parameter set may
    /// have preceded it.
    Likely,
    /// The packet holds an access unit delimiter, or directly follows the end of the previous
    /// access unit.
    Sure,
}

impl<'a> Payload<'a> {
    pub fn parse(codec: Codec, payload: &'a [u8]) -> Self {
        // Some cameras leave the Annex B start code in front of a NAL unit. MediaMTX and FFmpeg
        // accept that.
        let payload = match payload {
            [0, 0, 0, 1, nal @ ..] | [0, 0, 1, nal @ ..] => nal,
            _ => payload,
        };
        match (codec, payload) {
            (Codec::H264, [indicator, rest @ ..]) => match (codec.nal_type(*indicator), rest) {
                (h264::NON_IDR_SLICE..h264::STAP_A, _) => Self::Single(payload),
                (h264::STAP_A, units) => Self::Aggregate(Aggregate(units)),
                (h264::FU_A, [fu, data @ ..]) => {
                    let header = [(indicator & !h264::TYPE_MASK) | (fu & h264::TYPE_MASK), 0];
                    Self::Fragment {
                        header,
                        is_first: fu & FU_START != 0,
                        data,
                    }
                }
                _ => Self::Opaque,
            },
            (Codec::H265, [first, second, rest @ ..]) => match (codec.nal_type(*first), rest) {
                (..h265::AP, _) => Self::Single(payload),
                (h265::AP, units) => Self::Aggregate(Aggregate(units)),
                (h265::FU, [fu, data @ ..]) => {
                    let header = [
                        (first & !(h265::TYPE_MASK << 1)) | ((fu & h265::TYPE_MASK) << 1),
                        *second,
                    ];
                    Self::Fragment {
                        header,
                        is_first: fu & FU_START != 0,
                        data,
                    }
                }
                _ => Self::Opaque,
            },
            _ => Self::Opaque,
        }
    }

    /// The complete NAL units in this payload. A fragment has none.
    pub fn complete_units(self) -> impl Iterator<Item = &'a [u8]> {
        let (single, aggregate) = match self {
            Self::Single(nal) => (Some(nal), Aggregate(&[])),
            Self::Aggregate(units) => (None, units),
            Self::Fragment { .. } | Self::Opaque => (None, Aggregate(&[])),
        };
        single.into_iter().chain(aggregate)
    }
}

impl Codec {
    /// Whether an access unit can start with this RTP payload.
    pub fn unit_start(self, payload: &[u8]) -> UnitStart {
        match Payload::parse(self, payload) {
            _ if self == Self::Other => UnitStart::Likely,
            Payload::Fragment {
                header,
                is_first: true,
                data,
            } => self.nal_start(header[0], data.first()),
            other => match other.complete_units().next() {
                Some(nal @ [header, ..]) => self.nal_start(*header, nal.get(self.header_len())),
                _ => UnitStart::No,
            },
        }
    }

    /// Determines whether a NAL unit can start an access unit (H.264 section 7.4.1.2.3, H.265
    /// section 7.4.2.4.4).
    ///
    /// The first bit after the header marks the first slice of a picture. It is `first_mb_in_slice`
    /// = 0 in H.264, and `first_slice_segment_in_pic_flag` in H.265.
    fn nal_start(self, header: u8, first_byte: Option<&u8>) -> UnitStart {
        let is_first_slice = first_byte.is_some_and(|byte| byte & 0x80 != 0);
        match (self, self.nal_type(header)) {
            (Self::H264, h264::AUD) | (Self::H265, h265::AUD_NUT) => UnitStart::Sure,
            (Self::H264, h264::SEI..=h264::PPS | h264::PREFIX | h264::SUBSET_SPS)
            | (Self::H265, h265::VPS_NUT..=h265::PPS_NUT | h265::PREFIX_SEI_NUT) => {
                UnitStart::Likely
            }
            (Self::H264, h264::NON_IDR_SLICE | h264::PARTITION_A | h264::IDR_SLICE)
            | (Self::H265, ..=h265::RSV_VCL31)
                if is_first_slice =>
            {
                UnitStart::Likely
            }
            _ => UnitStart::No,
        }
    }

    /// The type of the NAL unit that an RTP payload starts or continues, or 0 if there is none.
    pub fn first_nal_type(self, payload: &[u8]) -> u8 {
        match Payload::parse(self, payload) {
            Payload::Fragment { header, .. } => self.nal_type(header[0]),
            other => other
                .complete_units()
                .next()
                .and_then(<[u8]>::first)
                .map_or(0, |header| self.nal_type(*header)),
        }
    }

    /// Whether an RTP payload holds a NAL unit, or a fragment of one, whose kind passes `test`.
    pub fn payload_has(self, payload: &[u8], test: impl Fn(NalKind) -> bool) -> bool {
        match Payload::parse(self, payload) {
            Payload::Fragment { header, .. } => test(self.nal_kind(&header)),
            other => other.complete_units().any(|nal| test(self.nal_kind(nal))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_bytes_show_whether_an_access_unit_can_start() {
        let h264 = |payload: &[u8]| Codec::H264.unit_start(payload);
        assert_eq!(h264(&[9, 0xf0]), UnitStart::Sure);
        assert_eq!(h264(&[0x67, 1]), UnitStart::Likely);
        assert_eq!(
            h264(&[0, 0, 0, 1, 0x67, 1]),
            UnitStart::Likely,
            "a leading start code"
        );
        assert_eq!(
            h264(&[0x41, 0x9a]),
            UnitStart::Likely,
            "first_mb_in_slice 0"
        );
        assert_eq!(h264(&[0x41, 0x4a]), UnitStart::No, "a later slice");
        assert_eq!(
            h264(&[0x5c, 0x81, 0x9a]),
            UnitStart::Likely,
            "the first fragment of a first slice"
        );
        assert_eq!(
            h264(&[0x5c, 0x81, 0x4a]),
            UnitStart::No,
            "the first fragment of a later slice"
        );
        assert_eq!(h264(&[0x5c, 0x01, 0x9a]), UnitStart::No, "a later fragment");
        assert_eq!(h264(&[24, 0, 2, 9, 0xf0, 0, 2, 0x67, 1]), UnitStart::Sure);

        let h265 = |payload: &[u8]| Codec::H265.unit_start(payload);
        assert_eq!(h265(&[35 << 1, 1, 0x50]), UnitStart::Sure);
        assert_eq!(h265(&[32 << 1, 1]), UnitStart::Likely);
        assert_eq!(h265(&[1 << 1, 1, 0x80]), UnitStart::Likely);
        assert_eq!(h265(&[1 << 1, 1, 0x7f]), UnitStart::No);
        assert_eq!(h265(&[49 << 1, 1, 0x80 | 1, 0x80]), UnitStart::Likely);
        assert_eq!(h265(&[49 << 1, 1, 1, 0x80]), UnitStart::No);
    }

    #[test]
    fn truncated_payloads_do_not_panic() {
        for codec in [Codec::H264, Codec::H265, Codec::Other] {
            for first in 0..=255_u8 {
                for rest in [
                    &[][..],
                    &[0],
                    &[0, 1],
                    &[0, 9],
                    &[1, 0, 0xff, 0xff, 1],
                    &[0x80],
                    &[0x81, 1, 0, 0, 1, 7],
                ] {
                    let payload = [&[first], rest].concat();
                    let unit = [&payload[..], &[], &payload].map(crate::RtpPacket::with_payload);
                    crate::annex_b(codec, &unit);
                    crate::keyframe(codec, &unit);
                    codec.unit_start(&payload);
                    assert!(codec.first_nal_type(&payload) < 64);
                }
            }
        }
    }
}
