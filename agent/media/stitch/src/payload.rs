//! Parses H.264 (RFC 6184) and H.265 (RFC 7798) RTP payloads without copying. It finds NAL unit boundaries, access unit
//! starts and keyframes, and computes content hashes.
//!
//! All input comes from the network. An unrecognized payload is not an error: it is treated as opaque, forwarded
//! unchanged and used only for hashing.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3Default;

use crate::types::{Codec, RtpPacket};

/// How certain it is that a packet starts an access unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UnitStart {
    /// The payload appears to come from the middle of a unit.
    No,
    /// The payload is a first slice or a parameter set. It can start a unit, but a preceding SEI or parameter set may
    /// have been lost.
    Likely,
    /// The payload is an access unit delimiter, or the preceding packets showed a unit boundary.
    Sure,
}

/// Receives the NAL units of an access unit. A fragmented NAL unit arrives in several `data` calls.
trait NalSink {
    /// A NAL unit begins; `header` is its whole NAL unit header (one byte for H.264, two for H.265).
    fn begin(&mut self, header: &[u8]);
    fn data(&mut self, piece: &[u8]);
    /// Receives a payload that is not a NAL unit.
    fn opaque(&mut self, payload: &[u8]);
}

/// Extracts the NAL unit type from the first header byte.
fn nal_type(codec: Codec, header: u8) -> u8 {
    match codec {
        Codec::H264 => header & 0x1f,
        _ => (header >> 1) & 0x3f,
    }
}

fn header_len(codec: Codec) -> usize {
    match codec {
        Codec::H264 => 1,
        _ => 2,
    }
}

fn is_vcl(codec: Codec, nal_type: u8) -> bool {
    match codec {
        Codec::H264 => (1..=5).contains(&nal_type),
        Codec::H265 => nal_type <= 31,
        Codec::Other => true,
    }
}

fn is_key(codec: Codec, nal_type: u8) -> bool {
    match codec {
        Codec::H264 => nal_type == 5,
        Codec::H265 => (16..=21).contains(&nal_type),
        Codec::Other => true,
    }
}

/// The structure of an RTP payload (RFC 6184 section 5.2, RFC 7798 section 4.4).
enum PayloadStructure<'a> {
    /// The payload is one NAL unit.
    Single,
    /// Length-prefixed NAL units (STAP-A, AP).
    Aggregate(&'a [u8]),
    /// A fragment of a NAL unit (FU-A, FU). `header` is the reconstructed NAL unit header, and `first` is the start
    /// bit.
    Fragment {
        header: [u8; 2],
        first: bool,
        piece: &'a [u8],
    },
    Opaque,
}

fn payload_structure(codec: Codec, payload: &[u8]) -> PayloadStructure<'_> {
    match (codec, payload) {
        (Codec::H264, [indicator, rest @ ..]) => match (indicator & 0x1f, rest) {
            (1..=23, _) => PayloadStructure::Single,
            (24, units) => PayloadStructure::Aggregate(units),
            (28, [fu, piece @ ..]) => PayloadStructure::Fragment {
                header: [(indicator & 0xe0) | (fu & 0x1f), 0],
                first: fu & 0x80 != 0,
                piece,
            },
            _ => PayloadStructure::Opaque,
        },
        (Codec::H265, [first, second, rest @ ..]) => match ((first >> 1) & 0x3f, rest) {
            (0..=47, _) => PayloadStructure::Single,
            (48, units) => PayloadStructure::Aggregate(units),
            (49, [fu, piece @ ..]) => PayloadStructure::Fragment {
                header: [(first & 0x81) | ((fu & 0x3f) << 1), *second],
                first: fu & 0x80 != 0,
                piece,
            },
            _ => PayloadStructure::Opaque,
        },
        _ => PayloadStructure::Opaque,
    }
}

/// Iterates over the NAL units of an aggregation packet. Stops at the first length that exceeds the payload.
fn aggregated(mut units: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = units.split_first_chunk::<2>()?;
        let (unit, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        units = rest;
        Some(unit)
    })
}

fn walk(codec: Codec, packets: &[RtpPacket], sink: &mut impl NalSink) {
    let header_len = header_len(codec);
    // A continuation fragment is accepted only directly after another fragment.
    let mut in_fragment = false;
    for packet in packets {
        let payload = &packet.payload[..];
        let was_in_fragment = std::mem::take(&mut in_fragment);
        match payload_structure(codec, payload) {
            PayloadStructure::Single => {
                let (header, data) = payload.split_at(header_len);
                sink.begin(header);
                sink.data(data);
            }
            PayloadStructure::Aggregate(units) => {
                for unit in aggregated(units) {
                    if let Some((header, data)) = unit.split_at_checked(header_len) {
                        sink.begin(header);
                        sink.data(data);
                    }
                }
            }
            PayloadStructure::Fragment { header, first, piece } if first || was_in_fragment => {
                if first {
                    sink.begin(&header[..header_len]);
                }
                sink.data(piece);
                in_fragment = true;
            }
            PayloadStructure::Fragment { .. } | PayloadStructure::Opaque => sink.opaque(payload),
        }
    }
}

/// Whether an access unit can start with this payload.
pub(crate) fn unit_start(codec: Codec, payload: &[u8]) -> UnitStart {
    match payload_structure(codec, payload) {
        _ if codec == Codec::Other => UnitStart::Likely,
        PayloadStructure::Single => nal_start(codec, payload),
        PayloadStructure::Aggregate(units) => {
            aggregated(units).next().map_or(UnitStart::No, |unit| nal_start(codec, unit))
        }
        PayloadStructure::Fragment { header, first: true, piece } => {
            let header_len = header_len(codec);
            let mut nal = [header[0], header[1], 0];
            nal[header_len] = piece.first().copied().unwrap_or(0);
            nal_start(codec, &nal[..=header_len])
        }
        PayloadStructure::Fragment { .. } | PayloadStructure::Opaque => UnitStart::No,
    }
}

/// Classifies whether a NAL unit can start an access unit (H.264 section 7.4.1.2.3, H.265 section 7.4.2.4.4).
///
/// The first bit of a slice header identifies the first slice. In H.264, `first_mb_in_slice` is ue(v), which encodes
/// zero as a single 1 bit. In H.265, the bit is `first_slice_segment_in_pic_flag`.
fn nal_start(codec: Codec, nal: &[u8]) -> UnitStart {
    let Some(header) = nal.first() else { return UnitStart::No };
    let first_slice = nal.get(header_len(codec)).is_some_and(|byte| byte & 0x80 != 0);
    match (codec, nal_type(codec, *header)) {
        (Codec::H264, 9) | (Codec::H265, 35) => UnitStart::Sure,
        (Codec::H264, 6..=8 | 14..=15) | (Codec::H265, 32..=34 | 39) => UnitStart::Likely,
        (Codec::H264, 1 | 2 | 5) | (Codec::H265, 0..=31) if first_slice => UnitStart::Likely,
        _ => UnitStart::No,
    }
}

/// Returns the type of the first NAL unit or fragment in the payload, or 0 if there is none. The result is always below
/// 64.
pub(crate) fn first_nal_type(codec: Codec, payload: &[u8]) -> u8 {
    match payload_structure(codec, payload) {
        PayloadStructure::Single => nal_type(codec, payload[0]),
        PayloadStructure::Aggregate(units) => {
            aggregated(units).next().and_then(<[u8]>::first).map_or(0, |header| nal_type(codec, *header))
        }
        PayloadStructure::Fragment { header, .. } => nal_type(codec, header[0]),
        PayloadStructure::Opaque => 0,
    }
}

/// Returns whether the payload contains a NAL unit or fragment whose type satisfies `is`.
fn contains_nal(codec: Codec, payload: &[u8], is: impl Fn(Codec, u8) -> bool) -> bool {
    let is = |header: &u8| is(codec, nal_type(codec, *header));
    match payload_structure(codec, payload) {
        PayloadStructure::Single => is(&payload[0]),
        PayloadStructure::Aggregate(units) => aggregated(units).filter_map(<[u8]>::first).any(is),
        PayloadStructure::Fragment { header, .. } => is(&header[0]),
        PayloadStructure::Opaque => false,
    }
}

/// Returns whether the payload contains slice data. Always false for [`Codec::Other`].
pub fn is_slice(codec: Codec, payload: &[u8]) -> bool {
    contains_nal(codec, payload, is_vcl)
}

/// Returns whether this NAL unit type normally comes first in a keyframe, ignoring an optional access unit delimiter.
pub(crate) fn leads_keyframe(codec: Codec, nal_type: u8) -> bool {
    match codec {
        Codec::H264 => matches!(nal_type, 7 | 9),
        Codec::H265 => matches!(nal_type, 32 | 35),
        Codec::Other => true,
    }
}

/// Returns whether the payload contains part of a keyframe.
pub(crate) fn is_keyframe(codec: Codec, payload: &[u8]) -> bool {
    codec == Codec::Other || contains_nal(codec, payload, is_key)
}

/// Returns whether the access unit has a recovery point SEI message (Annex D of H.264 and H.265). Some cameras send no
/// keyframes, or only one at startup, and use this message to mark where decoding can begin.
pub(crate) fn is_recovery_point(codec: Codec, packets: &[RtpPacket]) -> bool {
    let is_recovery_sei = |nal: &[u8]| {
        let is_sei = match (codec, nal.first()) {
            (Codec::H264, Some(header)) => nal_type(codec, *header) == 6,
            (Codec::H265, Some(header)) => nal_type(codec, *header) == 39,
            _ => false,
        };
        is_sei && nal.get(header_len(codec)..).is_some_and(has_recovery_point)
    };
    // SEI messages precede the slices, so the search stops at the first slice.
    for payload in packets.iter().map(|packet| &packet.payload[..]) {
        let found = match payload_structure(codec, payload) {
            PayloadStructure::Single => is_recovery_sei(payload),
            PayloadStructure::Aggregate(units) => aggregated(units).any(is_recovery_sei),
            PayloadStructure::Fragment { .. } | PayloadStructure::Opaque => false,
        };
        if found || is_slice(codec, payload) {
            return found;
        }
    }
    false
}

/// Returns whether the messages of an SEI NAL unit include a recovery point (H.264 section 7.3.2.3.1).
fn has_recovery_point(messages: &[u8]) -> bool {
    const RECOVERY_POINT: usize = 6;
    let mut zeros = 0;
    let mut bytes = messages.iter().copied().filter(|byte| {
        // A 3 after two zeros is an emulation prevention byte.
        let is_data = zeros < 2 || *byte != 3;
        zeros = if *byte == 0 { zeros + 1 } else { 0 };
        is_data
    });
    let number = |bytes: &mut dyn Iterator<Item = u8>| {
        let mut sum = 0;
        loop {
            let byte = bytes.next()?;
            sum += usize::from(byte);
            if byte != 255 {
                return Some(sum);
            }
        }
    };
    while let (Some(kind), Some(size)) = (number(&mut bytes), number(&mut bytes)) {
        if kind == RECOVERY_POINT {
            return true;
        }
        if size > 0 && bytes.nth(size - 1).is_none() {
            return false;
        }
    }
    false
}

/// The packets of one access unit as an Annex B byte stream: see [`AccessUnit::annex_b`](crate::AccessUnit::annex_b).
pub fn annex_b(codec: Codec, packets: &[RtpPacket]) -> Bytes {
    struct Writer(BytesMut);
    impl NalSink for Writer {
        fn begin(&mut self, header: &[u8]) {
            self.0.put_slice(&[0, 0, 0, 1]);
            self.0.put_slice(header);
        }
        fn data(&mut self, piece: &[u8]) {
            self.0.put_slice(piece);
        }
        fn opaque(&mut self, _: &[u8]) {}
    }
    let length: usize = packets.iter().map(|packet| packet.payload.len() + 4).sum();
    let mut writer = Writer(BytesMut::with_capacity(length));
    match codec {
        Codec::Other => packets.iter().for_each(|packet| writer.0.put_slice(&packet.payload)),
        _ => walk(codec, packets, &mut writer),
    }
    writer.0.freeze()
}

/// Hashes the video content of one access unit. See [`AccessUnit::content_hash`](crate::AccessUnit::content_hash).
pub fn content_hash(codec: Codec, packets: &[RtpPacket]) -> u64 {
    /// Hashes NAL units, or only VCL NAL units if `vcl_only` is set. Lengths are included so that boundaries affect the
    /// hash.
    struct Hasher {
        codec: Codec,
        vcl_only: bool,
        hash: Xxh3Default,
        /// Length of the NAL unit that is being hashed.
        open: Option<u64>,
        pictures: usize,
    }
    impl Hasher {
        fn end(&mut self) {
            if let Some(length) = self.open.take() {
                self.hash.update(&length.to_le_bytes());
            }
        }
    }
    impl NalSink for Hasher {
        fn begin(&mut self, header: &[u8]) {
            self.end();
            let vcl = is_vcl(self.codec, nal_type(self.codec, header[0]));
            self.pictures += usize::from(vcl);
            if vcl || !self.vcl_only {
                self.open = Some(0);
                self.data(header);
            }
        }
        fn data(&mut self, piece: &[u8]) {
            if let Some(length) = &mut self.open {
                *length += piece.len() as u64;
                self.hash.update(piece);
            }
        }
        fn opaque(&mut self, payload: &[u8]) {
            self.end();
            if !self.vcl_only {
                self.hash.update(payload);
            }
        }
    }
    if codec == Codec::Other {
        let mut hash = Xxh3Default::new();
        packets.iter().for_each(|packet| hash.update(&packet.payload));
        return hash.digest();
    }
    let hashed = |vcl_only| {
        let mut hasher = Hasher { codec, vcl_only, hash: Xxh3Default::new(), open: None, pictures: 0 };
        walk(codec, packets, &mut hasher);
        hasher.end();
        (hasher.pictures, hasher.hash.digest())
    };
    match hashed(true) {
        (0, _) => hashed(false).1,
        (_, pictures) => pictures,
    }
}

#[cfg(test)]
mod tests;
