//! Recovers the NAL units of an access unit from its RTP packets.

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::nal::{Codec, START_CODE, nal_units};
use crate::payload::Payload;
use crate::rtp::RtpPacket;

/// Receives the NAL units of an access unit from [`depacketize`].
pub trait NalSink {
    /// Starts a NAL unit. `header` is one byte for H.264 and two for H.265.
    fn begin(&mut self, header: &[u8]);
    /// Appends to the current NAL unit. A fragmented NAL unit takes several calls.
    fn data(&mut self, data: &[u8]);
    /// Receives a payload that belongs to no NAL unit.
    fn opaque(&mut self, payload: &[u8]);
}

/// Passes the NAL units in `packets` to `sink`.
///
/// A NAL unit that is not a slice is split at any start codes in it, as MediaMTX and FFmpeg do.
/// Slices make up nearly all of the data, so they are neither searched nor copied.
pub fn depacketize(codec: Codec, packets: &[RtpPacket], sink: &mut impl NalSink) {
    // Collects the fragments of a NAL unit that is not a slice, until the unit is complete.
    let mut buffered = Vec::new();
    let mut is_in_slice = false;
    for packet in packets {
        let payload = Payload::parse(codec, &packet.payload);
        if let Payload::Fragment {
            is_first: false,
            data,
            ..
        } = payload
        {
            match (is_in_slice, buffered.is_empty()) {
                (true, _) => sink.data(data),
                (false, false) => buffered.extend_from_slice(data),
                (false, true) => sink.opaque(&packet.payload),
            }
            continue;
        }

        emit(codec, &std::mem::take(&mut buffered), sink);
        is_in_slice = false;
        match payload {
            Payload::Fragment { header, data, .. } if codec.nal_kind(&header).is_slice() => {
                sink.begin(&header[..codec.header_len()]);
                sink.data(data);
                is_in_slice = true;
            }
            Payload::Fragment { header, data, .. } => {
                buffered = [&header[..codec.header_len()], data].concat()
            }
            Payload::Opaque => sink.opaque(&packet.payload),
            complete => complete
                .complete_units()
                .for_each(|nal| emit(codec, nal, sink)),
        }
    }

    emit(codec, &buffered, sink);
}

fn emit(codec: Codec, nal: &[u8], sink: &mut impl NalSink) {
    let mut emit_one = |nal: &[u8]| {
        if let Some((header, data)) = nal.split_at_checked(codec.header_len()) {
            sink.begin(header);
            sink.data(data);
        }
    };
    if nal.is_empty() || codec.nal_kind(nal).is_slice() {
        emit_one(nal)
    } else {
        nal_units(nal).for_each(emit_one)
    }
}

/// Converts the packets of one access unit to an Annex B byte stream with four-byte start codes.
/// Malformed payloads are left out. For [`Codec::Other`] the result is the concatenated payloads.
pub fn annex_b(codec: Codec, packets: &[RtpPacket]) -> Bytes {
    struct Writer(BytesMut);
    impl NalSink for Writer {
        fn begin(&mut self, header: &[u8]) {
            self.0.put_slice(&START_CODE);
            self.0.put_slice(header);
        }
        fn data(&mut self, data: &[u8]) {
            self.0.put_slice(data);
        }
        fn opaque(&mut self, _: &[u8]) {}
    }

    let length = packets
        .iter()
        .map(|packet| packet.payload.len() + START_CODE.len())
        .sum();
    let mut writer = Writer(BytesMut::with_capacity(length));
    match codec {
        Codec::Other => packets
            .iter()
            .for_each(|packet| writer.0.put_slice(&packet.payload)),
        _ => depacketize(codec, packets, &mut writer),
    }
    writer.0.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_units(codec: Codec, payloads: &[&[u8]], expected: &[&[u8]]) {
        let packets: Vec<_> = payloads
            .iter()
            .copied()
            .map(RtpPacket::with_payload)
            .collect();
        let expected: Vec<u8> = expected
            .iter()
            .flat_map(|nal| [&START_CODE[..], nal].concat())
            .collect();
        assert_eq!(annex_b(codec, &packets), expected);
    }

    #[test]
    fn h264_aggregates_fragments_and_single_units_are_restored() {
        let stap_a = [24, 0, 2, 0x67, 1, 0, 3, 0x68, 2, 3];
        assert_units(
            Codec::H264,
            &[
                &stap_a,
                &[0x06, 5, 0x80],
                &[0x7c, 0x85, 0xaa, 0xbb],
                &[0x7c, 0x05, 0xcc],
                &[0x7c, 0x45, 0xdd],
            ],
            &[
                &[0x67, 1],
                &[0x68, 2, 3],
                &[0x06, 5, 0x80],
                &[0x65, 0xaa, 0xbb, 0xcc, 0xdd],
            ],
        );
    }

    #[test]
    fn h265_aggregates_and_fragments_are_restored() {
        let vps = 32 << 1;
        let sps = 33 << 1;
        let idr = 19;
        let fu = (49 << 1) | 1;
        assert_units(
            Codec::H265,
            &[
                &[48 << 1, 1, 0, 3, vps, 1, 7, 0, 3, sps, 1, 8],
                &[fu, 9, 0x80 | idr, 0xaa],
                &[fu, 9, 0x40 | idr, 0xbb],
            ],
            &[&[vps, 1, 7], &[sps, 1, 8], &[(idr << 1) | 1, 9, 0xaa, 0xbb]],
        );
    }

    #[test]
    fn units_packed_into_one_are_split_even_if_a_start_code_spans_two_fragments() {
        assert_units(
            Codec::H264,
            &[
                &[0x7c, 0x87, 1, 0, 0, 0, 1, 0x68, 2, 0, 0],
                &[0x7c, 0x47, 0, 1, 0x65, 3],
                &[0x65, 4],
            ],
            &[&[0x67, 1], &[0x68, 2], &[0x65, 3], &[0x65, 4]],
        );
    }

    #[test]
    fn malformed_data_is_left_out() {
        assert_units(
            Codec::H264,
            &[&[24, 0, 1, 0x67, 0, 9, 0x68], &[0x7c, 0x45, 1], &[]],
            &[&[0x67]],
        );
    }
}
