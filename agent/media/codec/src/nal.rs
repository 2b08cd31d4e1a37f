//! NAL unit types, and splitting an Annex B byte stream into NAL units.

/// The prefix of each NAL unit in an Annex B byte stream. Parsers also accept the three-byte form.
pub const START_CODE: [u8; 4] = [0, 0, 0, 1];

/// NAL unit types of H.264 (table 7-1), and the packet types of RFC 6184, section 5.2.
pub mod h264 {
    pub const NON_IDR_SLICE: u8 = 1;
    pub const PARTITION_A: u8 = 2;
    pub const PARTITION_C: u8 = 4;
    pub const IDR_SLICE: u8 = 5;
    pub const SEI: u8 = 6;
    pub const SPS: u8 = 7;
    pub const PPS: u8 = 8;
    pub const AUD: u8 = 9;
    pub const FILLER_DATA: u8 = 12;
    pub const PREFIX: u8 = 14;
    pub const SUBSET_SPS: u8 = 15;
    pub const STAP_A: u8 = 24;
    pub const FU_A: u8 = 28;
    /// Selects the type from a NAL unit header.
    pub const TYPE_MASK: u8 = 0x1f;
}

/// NAL unit types of H.265 (table 7-1), and the packet types of RFC 7798, section 4.4.
pub mod h265 {
    pub const BLA_W_LP: u8 = 16;
    pub const CRA_NUT: u8 = 21;
    pub const RSV_VCL31: u8 = 31;
    pub const VPS_NUT: u8 = 32;
    pub const SPS_NUT: u8 = 33;
    pub const PPS_NUT: u8 = 34;
    pub const AUD_NUT: u8 = 35;
    pub const FD_NUT: u8 = 38;
    pub const PREFIX_SEI_NUT: u8 = 39;
    pub const AP: u8 = 48;
    pub const FU: u8 = 49;
    /// Selects the type from an FU header, or from the first byte of a NAL unit header after a
    /// shift by one bit.
    pub const TYPE_MASK: u8 = 0x3f;
}

/// How a track's payloads are parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Codec {
    /// RFC 6184, packetization modes 0 and 1.
    H264,
    /// RFC 7798, without DONL fields (`sprop-max-don-diff` is 0).
    H265,
    /// Any other codec. Frames are delimited by timestamp and marker bit only, and every frame
    /// counts as a keyframe.
    Other,
}

/// The role of a NAL unit, in terms that apply to both H.264 and H.265.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NalKind {
    /// A slice of an IDR picture (H.264) or of an IRAP picture (H.265).
    KeySlice,
    /// A slice of any other picture.
    Slice,
    Vps,
    Sps,
    Pps,
    /// An access unit delimiter.
    Delimiter,
    /// Supplemental enhancement information that precedes the slices.
    Sei,
    Other,
}

impl NalKind {
    /// Whether the NAL unit holds picture data.
    pub const fn is_slice(self) -> bool {
        matches!(self, Self::KeySlice | Self::Slice)
    }

    pub const fn is_parameter_set(self) -> bool {
        matches!(self, Self::Vps | Self::Sps | Self::Pps)
    }
}

impl Codec {
    /// The codec for the encoding name of an SDP `rtpmap` attribute.
    pub fn from_encoding(name: &str) -> Self {
        match name.to_ascii_lowercase().as_str() {
            "h264" => Self::H264,
            "h265" => Self::H265,
            _ => Self::Other,
        }
    }

    /// The `nal_unit_type` in the first byte of a NAL unit. It is always below 64.
    pub const fn nal_type(self, header: u8) -> u8 {
        match self {
            Self::H264 => header & h264::TYPE_MASK,
            Self::H265 | Self::Other => (header >> 1) & h265::TYPE_MASK,
        }
    }

    /// Classifies a NAL unit by its first byte.
    pub const fn nal_kind(self, nal: &[u8]) -> NalKind {
        let [header, ..] = nal else {
            return NalKind::Other;
        };
        match (self, self.nal_type(*header)) {
            (Self::H264, h264::IDR_SLICE) | (Self::H265, h265::BLA_W_LP..=h265::CRA_NUT) => {
                NalKind::KeySlice
            }
            (Self::H264, h264::NON_IDR_SLICE..=h264::PARTITION_C)
            | (Self::H265, ..=h265::RSV_VCL31) => NalKind::Slice,
            (Self::H265, h265::VPS_NUT) => NalKind::Vps,
            (Self::H264, h264::SPS) | (Self::H265, h265::SPS_NUT) => NalKind::Sps,
            (Self::H264, h264::PPS) | (Self::H265, h265::PPS_NUT) => NalKind::Pps,
            (Self::H264, h264::AUD) | (Self::H265, h265::AUD_NUT) => NalKind::Delimiter,
            (Self::H264, h264::SEI) | (Self::H265, h265::PREFIX_SEI_NUT) => NalKind::Sei,
            _ => NalKind::Other,
        }
    }

    /// Whether a NAL unit of this type comes first in a keyframe. Senders put nothing before such a
    /// unit except an access unit delimiter.
    pub const fn leads_keyframe(self, nal_type: u8) -> bool {
        match self {
            Self::H264 => matches!(nal_type, h264::SPS | h264::AUD),
            Self::H265 => matches!(nal_type, h265::VPS_NUT | h265::AUD_NUT),
            Self::Other => true,
        }
    }

    pub(crate) const fn header_len(self) -> usize {
        match self {
            Self::H264 => 1,
            Self::H265 | Self::Other => 2,
        }
    }
}

/// Splits bytes at start codes. Input without a start code is returned unchanged, as one NAL unit.
///
/// Some cameras pack the SPS, the PPS and the IDR slice into one oversized NAL unit, separated by
/// start codes. This function splits those too, which is safe because a valid NAL unit never
/// contains a start code.
pub fn nal_units(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(bytes);
    let pieces = std::iter::from_fn(move || {
        let bytes = rest.take()?;
        let Some(end) = memchr::memmem::find(bytes, &START_CODE[1..]) else {
            return Some(bytes);
        };

        rest = Some(&bytes[end + 3..]);
        // Zero bytes before a start code belong to the start code.
        Some(
            &bytes[..bytes[..end]
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1)],
        )
    });

    pieces.filter(|unit| !unit.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_codes_of_both_lengths_separate_nal_units() {
        let split = |bytes: &'static [u8]| nal_units(bytes).collect::<Vec<_>>();
        assert_eq!(
            split(&[0, 0, 0, 1, 0x67, 1, 0, 0, 1, 0x68, 2]),
            [[0x67, 1], [0x68, 2]]
        );
        assert_eq!(
            split(&[0x67, 1, 0, 0, 0, 1, 0x65, 2]),
            [[0x67, 1], [0x65, 2]]
        );
        assert_eq!(split(&[0x06, 0, 0, 3, 1, 0]), [[0x06, 0, 0, 3, 1, 0]]);
        assert!(split(&[0, 0, 1, 0, 0, 1]).is_empty());
    }
}
