//! Turns NAL units into RTP packets (RFC 6184, section 5.8; RFC 7798, section 4.4.3).

use bytes::Bytes;

use crate::nal::{Codec, h264, h265};
use crate::payload::{FU_END, FU_START};
use crate::rtp::RtpPacket;

/// The largest payload that MediaMTX sends by default: 1,452 bytes of UDP payload minus the RTP
/// header.
const MAX_PAYLOAD_LEN: usize = 1440;

/// Returns the packets of one access unit, with sequence numbers from 0 and the marker bit on the
/// last packet.
///
/// With `unfragmented`, each NAL unit stays in one packet whatever its size. That saves a copy if
/// the packets are not sent anywhere.
pub fn packetize(
    codec: Codec,
    nals: &[Bytes],
    timestamp: u32,
    unfragmented: bool,
) -> Vec<RtpPacket> {
    let mut payloads = Vec::with_capacity(nals.len());
    for nal in nals {
        if unfragmented || nal.len() <= MAX_PAYLOAD_LEN {
            payloads.push(nal.clone());
        } else {
            fragment(codec, nal, &mut payloads);
        }
    }

    let count = payloads.len();
    let packet =
        |(index, payload)| RtpPacket::new(index as u16, timestamp, index + 1 == count, payload);
    payloads.into_iter().enumerate().map(packet).collect()
}

fn fragment(codec: Codec, nal: &[u8], payloads: &mut Vec<Bytes>) {
    let (header, body) = nal.split_at(codec.header_len());
    let fragment_header: &[u8] = match codec {
        Codec::H264 => &[(header[0] & !h264::TYPE_MASK) | h264::FU_A],
        Codec::H265 | Codec::Other => &[
            (header[0] & !(h265::TYPE_MASK << 1)) | (h265::FU << 1),
            header[1],
        ],
    };
    let chunks = body.chunks(MAX_PAYLOAD_LEN - header.len() - 1);
    let count = chunks.len();
    for (index, chunk) in chunks.enumerate() {
        let start = if index == 0 { FU_START } else { 0 };
        let end = if index + 1 == count { FU_END } else { 0 };
        payloads.push(
            [
                fragment_header,
                &[start | end | codec.nal_type(header[0])],
                chunk,
            ]
            .concat()
            .into(),
        );
    }
}

/// Returns a filler data NAL unit, which decoders skip (H.264 section 7.3.2.7; H.265 section
/// 7.3.2.8).
pub const fn filler(codec: Codec) -> Option<&'static [u8]> {
    match codec {
        Codec::H264 => Some(&[h264::FILLER_DATA, 0xff, 0x80]),
        Codec::H265 => Some(&[h265::FD_NUT << 1, 1, 0xff, 0x80]),
        Codec::Other => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annex_b;

    #[test]
    fn fragmented_unit_is_restored_unchanged() {
        for (codec, header) in [(Codec::H264, &[0x65][..]), (Codec::H265, &[0x26, 0x01])] {
            let large: Bytes = header
                .iter()
                .copied()
                .chain((0..5000_u32).map(|n| n as u8))
                .collect();
            let nals = [Bytes::copy_from_slice(&[header, &[7; 20]].concat()), large];
            let fragmented = packetize(codec, &nals, 9, false);
            let whole = packetize(codec, &nals, 9, true);
            assert!(
                fragmented
                    .iter()
                    .all(|packet| packet.payload.len() <= MAX_PAYLOAD_LEN)
            );
            assert_eq!((fragmented.len(), whole.len()), (5, 2));
            assert!(fragmented[4].marker && !fragmented[3].marker);
            assert_eq!(annex_b(codec, &fragmented), annex_b(codec, &whole));
        }
    }
}
