//! The number of an H.264 picture in the order of showing (`pic_order_cnt_lsb`; H.264, section 7.3.3), as most cameras write it.
//!
//! MediaMTX reckons times of decoding by these, counting on from a keyframe's. It ends a recording in which a keyframe with 0 is followed
//! by a picture from the middle of a group ("too many reordered frames", v1.20.1): so a keyframe's copy gets the number of the picture before.

use h264_reader::nal::sps::{FrameMbsFlags, PicOrderCntType, SeqParameterSet};
use h264_reader::rbsp::{BitReader, decode_nal};

const IDR: u8 = 5;

/// The number stands within so many bytes of a slice.
const HEAD: usize = 24;

/// How many bits a slice has for what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    frame_number: usize,
    order: usize,
}

impl Layout {
    /// `None` for other units than a sequence parameter set, and where pictures have no such number, or MediaMTX reads none.
    pub(super) fn of(unit: &[u8]) -> Option<Self> {
        unit.first().filter(|first| *first & 0x1f == 7)?;
        let set = SeqParameterSet::from_bits(BitReader::new(&*decode_nal(unit).ok()?)).ok()?;
        let PicOrderCntType::TypeZero { log2_max_pic_order_cnt_lsb_minus4: bits } = set.pic_order_cnt else {
            return None;
        };
        let layout = Self { frame_number: set.log2_max_frame_num().into(), order: usize::from(bits) + 4 };
        matches!(set.frame_mbs_flags, FrameMbsFlags::Frames).then_some(layout)
    }

    /// Of a slice of this `nal_unit_type`, without the byte that says that.
    pub(super) fn read(self, kind: u8, slice: &[u8]) -> Option<u32> {
        let (head, _) = unescaped(slice);
        let at = self.place(kind, &head)?;
        (at..at + self.order).try_fold(0, |number, at| Some(number << 1 | u32::from(bit(&head, at)?)))
    }

    /// The slice of a keyframe with this number.
    pub(super) fn write(self, slice: &[u8], number: u32) -> Option<Vec<u8>> {
        let (mut head, rest) = unescaped(slice);
        let at = self.place(IDR, &head)?;
        for (shift, at) in (at..at + self.order).rev().enumerate() {
            let (byte, mask) = (head.get_mut(at / 8)?, 0x80 >> (at % 8));
            *byte = if number >> shift & 1 == 1 { *byte | mask } else { *byte & !mask };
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

    fn place(self, kind: u8, head: &[u8]) -> Option<usize> {
        // Section 9.1: so many zeros, a one, and as many bits again.
        let behind_golomb = |at: usize| Some(at + 2 * (0..32).find(|zeros| bit(head, at + zeros) != Some(false))? + 1);
        // First macroblock, kind of slice, picture parameter set; the frame's number; and the keyframe's own.
        let at = behind_golomb(behind_golomb(behind_golomb(0)?)?)? + self.frame_number;
        match kind {
            1 => Some(at),
            IDR => behind_golomb(at),
            _ => None,
        }
    }
}

fn bit(bytes: &[u8], at: usize) -> Option<bool> {
    Some(bytes.get(at / 8)? & (0x80 >> (at % 8)) != 0)
}

/// Its first bytes without those that keep start codes out of it (section 7.4.1), and the others, which no change of these concerns.
fn unescaped(slice: &[u8]) -> (Vec<u8>, &[u8]) {
    let end = slice.iter().skip(HEAD).position(|byte| *byte > 3).map_or(slice.len(), |at| HEAD + at + 1);
    let is_escape = |at: usize| slice[..=at].ends_with(&[0, 0, 3]);
    ((0..end).filter(|at| !is_escape(*at)).map(|at| slice[at]).collect(), &slice[end..])
}
