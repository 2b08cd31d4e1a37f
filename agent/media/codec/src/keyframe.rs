//! Decides whether a decoder can start at an access unit.

use crate::nal::{Codec, NalKind, nal_units};
use crate::payload::Payload;
use crate::rtp::RtpPacket;

/// The SEI `payloadType` of a recovery point (annex D of H.264 and of H.265).
const RECOVERY_POINT: usize = 6;

/// The maximum number of bytes of a fragmented NAL unit that are searched for an embedded slice.
/// Some cameras pack a slice into the same NAL unit as the parameter sets. Parameter sets and SEI
/// alone are far shorter than this.
const MAX_SEARCHED_BYTES: usize = 16 * 1024;

/// Why a decoder can start at an access unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyframe {
    /// An SEI message marks a recovery point. Encoders with intra refresh or open GOPs send these
    /// in place of IDR frames.
    RecoveryPoint,
    /// An IDR picture of H.264, an IRAP picture of H.265, or any frame of [`Codec::Other`].
    Idr,
}

/// Returns the kind of keyframe that the packets of one access unit hold, if any.
pub fn keyframe(codec: Codec, packets: &[RtpPacket]) -> Option<Keyframe> {
    let mut detector = KeyframeDetector::new(codec);
    for packet in packets {
        detector.push(&packet.payload);
        if detector.has_slice {
            break;
        }
    }
    detector.found
}

/// Recognizes a keyframe while its packets arrive. Use a new detector for each access unit.
#[derive(Clone, Debug)]
pub struct KeyframeDetector {
    codec: Codec,
    found: Option<Keyframe>,
    has_slice: bool,
    /// The fragments received so far of a NAL unit that precedes the slices.
    buffered: Vec<u8>,
}

impl KeyframeDetector {
    pub fn new(codec: Codec) -> Self {
        let is_other = codec == Codec::Other;
        Self {
            codec,
            found: is_other.then_some(Keyframe::Idr),
            has_slice: is_other,
            buffered: Vec::new(),
        }
    }

    /// Returns the kind of keyframe found in the RTP payloads that were pushed so far, if any.
    pub const fn found(&self) -> Option<Keyframe> {
        self.found
    }

    /// Inspects the next RTP payload of the access unit.
    pub fn push(&mut self, payload: &[u8]) {
        match Payload::parse(self.codec, payload) {
            Payload::Fragment { header, .. } if self.codec.nal_kind(&header).is_slice() => {
                self.note(&header)
            }
            Payload::Fragment {
                header,
                is_first,
                data,
            } => {
                if is_first {
                    self.buffered = header[..self.codec.header_len()].to_vec();
                }
                if !self.has_slice && (1..MAX_SEARCHED_BYTES).contains(&self.buffered.len()) {
                    let mut buffered = std::mem::take(&mut self.buffered);
                    buffered.extend_from_slice(data);
                    self.search(&buffered);
                    self.buffered = buffered;
                }
            }
            other => other.complete_units().for_each(|nal| self.search(nal)),
        }
    }

    /// Inspects a NAL unit, and any further NAL units that the camera packed into it.
    fn search(&mut self, nal: &[u8]) {
        if self.codec.nal_kind(nal).is_slice() {
            self.note(nal);
        } else {
            nal_units(nal).for_each(|nal| self.note(nal));
        }
    }

    fn note(&mut self, nal: &[u8]) {
        let kind = self.codec.nal_kind(nal);
        let messages = nal.get(self.codec.header_len()..).unwrap_or_default();
        self.found = self.found.max(match kind {
            NalKind::KeySlice => Some(Keyframe::Idr),
            // An SEI after a slice describes the next picture.
            NalKind::Sei if !self.has_slice && has_recovery_point(messages) => {
                Some(Keyframe::RecoveryPoint)
            }
            _ => None,
        });
        self.has_slice |= kind.is_slice();
    }
}

/// Searches the messages of an SEI NAL unit (H.264 section 7.3.2.3.1).
fn has_recovery_point(messages: &[u8]) -> bool {
    let mut zeros = 0;
    let mut bytes = messages.iter().copied().filter(|byte| {
        // A 3 after two zero bytes is an emulation prevention byte.
        let is_data = zeros < 2 || *byte != 3;
        zeros = if *byte == 0 { zeros + 1 } else { 0 };
        is_data
    });
    while let (Some(payload_type), Some(size)) = (read_number(&mut bytes), read_number(&mut bytes))
    {
        if payload_type == RECOVERY_POINT {
            return true;
        }
        if size > 0 && bytes.nth(size - 1).is_none() {
            return false;
        }
    }

    false
}

/// Reads the type or size of an SEI message: the sum of all bytes up to the first that is not 255.
fn read_number(bytes: &mut impl Iterator<Item = u8>) -> Option<usize> {
    let mut sum = 0;
    loop {
        let byte = bytes.next()?;
        sum += usize::from(byte);
        if byte != 255 {
            return Some(sum);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const SLICE: &[u8] = &[0x41, 0x9a, 1, 2];
    /// The recovery point that x264 writes with `intra-refresh`.
    const SEI: &[u8] = &[0x06, 0x06, 0x01, 0xc4, 0x80];

    fn detect(codec: Codec, payloads: &[&[u8]]) -> Option<Keyframe> {
        keyframe(
            codec,
            &payloads
                .iter()
                .copied()
                .map(RtpPacket::with_payload)
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn idr_is_found_in_every_packetization() {
        for payload in [
            &[0x65][..],
            &[0x7c, 0x45],
            &[24, 0, 1, 0x67, 0, 1, 0x65],
            &[0, 0, 0, 1, 0x65],
        ] {
            assert_eq!(
                detect(Codec::H264, &[payload]),
                Some(Keyframe::Idr),
                "{payload:?}"
            );
        }

        for payload in [&[0x41][..], &[0x7c, 0x41], &[24, 0, 1, 0x67], &[]] {
            assert_eq!(detect(Codec::H264, &[payload]), None, "{payload:?}");
        }
        for payload in [&[16 << 1, 1][..], &[21 << 1, 1], &[49 << 1, 1, 20]] {
            assert_eq!(
                detect(Codec::H265, &[payload]),
                Some(Keyframe::Idr),
                "{payload:?}"
            );
        }

        for payload in [&[15 << 1, 1][..], &[22 << 1, 1], &[1]] {
            assert_eq!(detect(Codec::H265, &[payload]), None, "{payload:?}");
        }
    }

    #[test]
    fn idr_packed_behind_parameter_sets_is_found_wherever_fragments_end() {
        for (codec, sps, idr, slice) in [
            (Codec::H264, &[0x67][..], &[0x65][..], &[0x41][..]),
            (Codec::H265, &[0x42, 1], &[0x26, 1], &[2, 1]),
        ] {
            // These lengths put the start code before, across and after the end of the first
            // fragment.
            for length in (1430..1445).chain([10]) {
                for (header, expected) in [(idr, Some(Keyframe::Idr)), (slice, None)] {
                    let packed = Bytes::from(
                        [sps, &vec![7; length], &[0, 0, 0, 1], header, &[9; 100]].concat(),
                    );
                    assert_eq!(
                        keyframe(codec, &crate::packetize(codec, &[packed], 0, false)),
                        expected,
                        "{length}"
                    );
                }
            }
        }
    }

    #[test]
    fn recovery_point_before_the_slices_is_a_keyframe() {
        let found = Some(Keyframe::RecoveryPoint);
        assert_eq!(detect(Codec::H264, &[SEI, SLICE]), found);
        assert_eq!(
            detect(
                Codec::H264,
                &[&[&[24, 0, 2, 0x67, 1, 0, 5], SEI].concat(), SLICE]
            ),
            found
        );
        assert_eq!(
            detect(
                Codec::H264,
                &[&[0x7c, 0x86, 0x06], &[0x7c, 0x46, 0x01, 0xc4, 0x80], SLICE]
            ),
            found
        );

        // The recovery point follows a long message that contains an emulation prevention byte.
        let long = [
            &[0x06, 0x05, 0xff, 0x04, 0, 0, 3, 1][..],
            &[7; 256],
            &SEI[1..],
        ]
        .concat();
        assert_eq!(detect(Codec::H264, &[&long, SLICE]), found);
        assert_eq!(
            detect(
                Codec::H265,
                &[
                    &[39 << 1, 1, 0x06, 0x02, 0xd0, 0x80, 0x80],
                    &[1 << 1, 1, 0x88]
                ]
            ),
            found
        );

        for other in [
            &[0x06, 0x05, 0x03, 6, 6, 6, 0x80][..],
            &[0x06, 0x06],
            &[0x06],
            &[0x67, 6, 1],
            &long[..200],
        ] {
            assert_eq!(detect(Codec::H264, &[other, SLICE]), None, "{other:?}");
        }
        assert_eq!(detect(Codec::H264, &[SLICE, SEI]), None);
    }
}
