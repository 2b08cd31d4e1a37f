//! Reads and rewrites the picture order count in H.264 slice headers (`pic_order_cnt_lsb`, H.264
//! section 7.3.3). Only `pic_order_cnt_type` 0 is supported, which most cameras use.
//!
//! MediaMTX derives decoding timestamps from this count, relative to the last keyframe. It aborts a
//! recording if a keyframe with count 0 is followed by a frame from the middle of a GOP ("too many
//! reordered frames", v1.20.1). An injected keyframe therefore gets the count of the frame that it
//! replaces.

use h264_reader::nal::sps::{FrameMbsFlags, PicOrderCntType, SeqParameterSet};
use h264_reader::rbsp::{BitReader, decode_nal};
use mtxfleet_codec::h264::{IDR_SLICE, NON_IDR_SLICE};
use mtxfleet_codec::{Codec, NalKind};

/// The picture order count always lies within this many bytes of the start of a slice.
const MAX_HEADER_BYTES: usize = 24;

/// The widths in bits of the `frame_num` and `pic_order_cnt_lsb` fields in a slice header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    frame_number: usize,
    order: usize,
}

impl Layout {
    /// Reads the layout from an SPS. Returns `None` for other NAL units, for streams without
    /// `pic_order_cnt_lsb`, and for interlaced streams, where MediaMTX ignores the count.
    pub(super) fn from_sps(unit: &[u8]) -> Option<Self> {
        if Codec::H264.nal_kind(unit) != NalKind::Sps {
            return None;
        }
        let sps = SeqParameterSet::from_bits(BitReader::new(&*decode_nal(unit).ok()?)).ok()?;
        let PicOrderCntType::TypeZero {
            log2_max_pic_order_cnt_lsb_minus4: bits,
        } = sps.pic_order_cnt
        else {
            return None;
        };

        let layout = Self {
            frame_number: sps.log2_max_frame_num().into(),
            order: usize::from(bits) + 4,
        };
        matches!(sps.frame_mbs_flags, FrameMbsFlags::Frames).then_some(layout)
    }

    /// Reads the picture order count from a slice. `kind` is the `nal_unit_type`, and `slice`
    /// excludes the NAL header byte.
    pub(super) fn read(self, kind: u8, slice: &[u8]) -> Option<u32> {
        let (head, _) = unescaped(slice);
        let at = self.bit_offset(kind, &head)?;
        (at..at + self.order).try_fold(0, |number, at| {
            Some(number << 1 | u32::from(bit(&head, at)?))
        })
    }

    /// Returns the picture order count for a repeated keyframe that stands in for another frame.
    /// `slices` starts at that frame, and yields each NAL unit's header byte and payload.
    pub(super) fn number_for_copy<'a>(
        self,
        slices: impl Iterator<Item = (u8, &'a [u8])>,
    ) -> Option<u32> {
        let mut numbers =
            slices.filter_map(|(header, slice)| self.read(Codec::H264.nal_type(header), slice));
        let number = numbers.next()?;
        // Most encoders increase the picture order count in steps of two. MediaMTX detects steps of
        // one by an odd count, so make the repeated keyframe's count odd if any following frame's
        // is.
        let is_odd = number % 2 == 0 && numbers.any(|number| number % 2 == 1);
        Some(number.wrapping_sub(is_odd.into()))
    }

    /// Returns a copy of an IDR slice with its picture order count set to `number`.
    pub(super) fn write(self, slice: &[u8], number: u32) -> Option<Vec<u8>> {
        let (mut head, rest) = unescaped(slice);
        let at = self.bit_offset(IDR_SLICE, &head)?;
        for (shift, at) in (at..at + self.order).rev().enumerate() {
            let byte = head.get_mut(at / 8)?;
            let mask = 0x80 >> (at % 8);
            *byte = if number >> shift & 1 == 1 {
                *byte | mask
            } else {
                *byte & !mask
            };
        }

        let mut escaped = Vec::with_capacity(slice.len() + 4);
        for byte in head {
            if byte <= 3 && escaped.ends_with(&[0, 0]) {
                escaped.push(3);
            }
            escaped.push(byte);
        }
        Some([&escaped, rest].concat())
    }

    fn bit_offset(self, kind: u8, head: &[u8]) -> Option<usize> {
        // An Exp-Golomb code is n zeros, a one, and n more bits (H.264 section 9.1).
        let skip_golomb = |at: usize| {
            Some(at + 2 * (0..32).find(|zeros| bit(head, at + zeros) != Some(false))? + 1)
        };

        // Skip `first_mb_in_slice`, `slice_type`, `pic_parameter_set_id` and `frame_num`. An IDR
        // slice also has `idr_pic_id`.
        let at = skip_golomb(skip_golomb(skip_golomb(0)?)?)? + self.frame_number;
        match kind {
            NON_IDR_SLICE => Some(at),
            IDR_SLICE => skip_golomb(at),
            _ => None,
        }
    }
}

fn bit(bytes: &[u8], at: usize) -> Option<bool> {
    Some(bytes.get(at / 8)? & (0x80 >> (at % 8)) != 0)
}

/// Splits a slice into its first bytes, with emulation prevention bytes removed (H.264 section
/// 7.4.1), and the untouched remainder. The split point is chosen so that editing the first part
/// cannot affect the escaping of the remainder.
fn unescaped(slice: &[u8]) -> (Vec<u8>, &[u8]) {
    let end = slice
        .iter()
        .skip(MAX_HEADER_BYTES)
        .position(|byte| *byte > 3)
        .map_or(slice.len(), |at| MAX_HEADER_BYTES + at + 1);
    let is_escape = |at: usize| slice[..=at].ends_with(&[0, 0, 3]);
    (
        (0..end)
            .filter(|at| !is_escape(*at))
            .map(|at| slice[at])
            .collect(),
        &slice[end..],
    )
}
