//! Repeats the last keyframe for a node that joins a stream between keyframes. MediaMTX starts
//! recording only at a keyframe, and tolerates at most 5 s of backlog (`MAX_REPLAY` in `input`). If
//! the last keyframe is older than that, a copy of it is rewritten to look as if it had just been
//! sent. This module does no I/O.

pub(crate) mod flv;
mod order;

use bytes::{BufMut as _, Bytes, BytesMut};
use mtxfleet_codec::{Codec, NalKind, Payload, RtpHeader};
use mtxfleet_rtsp::message::{INTERLEAVED_PREFIX_LEN, interleaved_prefix};

use self::order::Layout;
use crate::video::{SECOND, payload};

/// How far the injected keyframe precedes the next frame by default, in ticks of the 90 kHz video
/// clock (RFC 6184, section 8.2.1).
const DEFAULT_LEAD_TICKS: u32 = 3_000;

/// Holds a camera's last keyframe and builds copies of it.
#[derive(Debug, Default)]
pub struct KeyframeInjector {
    /// The last complete keyframe, as chunks of whole interleaved packets. The chunks may also
    /// contain packets of other tracks.
    pub keyframe: Vec<Bytes>,
    /// The parameter sets from the camera's SDP, if the video is H.264.
    pub h264: Option<Vec<Vec<u8>>>,
}

impl KeyframeInjector {
    /// Builds a copy of the keyframe to send immediately before the packets in `next`.
    ///
    /// The copy stands in for an earlier frame: of all frames before `next`, the one that is
    /// displayed last. `replaced` must start with the packets of that frame. The copy gets that
    /// frame's timestamp and picture order count, so the following frames are valid even if the
    /// stream has B-frames.
    pub fn inject_before(&self, replaced: &[u8], next: &[u8]) -> Bytes {
        let [b'$', channel, _, _, _, _, high, low, a, b, c, d, ..] = *next else {
            return Bytes::new();
        };
        let following = u32::from_be_bytes([a, b, c, d]);
        let time = replaced.get(4..).and_then(payload).map(|(time, _)| time);
        let time = time
            .filter(|time| following.wrapping_sub(*time) < SECOND)
            .unwrap_or(following.wrapping_sub(DEFAULT_LEAD_TICKS))
            .to_be_bytes();
        let video_packets: Vec<(&[u8], &[u8])> = self.keyframe(channel).collect();
        let first = u16::from_be_bytes([high, low]).wrapping_sub(video_packets.len() as u16);
        let order = self.picture_order(channel, replaced);
        let mut bytes = BytesMut::new();

        for (index, (head, payload)) in video_packets.into_iter().enumerate() {
            let renumbered = order.and_then(|(layout, number)| renumbered(payload, layout, number));
            let payload = renumbered.as_deref().unwrap_or(payload);
            bytes.put_slice(&head[..2]);
            bytes.put_u16((head.len() - 4 + payload.len()) as u16);
            bytes.put_slice(&head[4..6]);
            bytes.put_u16(first.wrapping_add(index as u16));
            bytes.put_slice(&time);
            bytes.put_slice(&head[12..]);
            bytes.put_slice(payload);
        }
        bytes.freeze()
    }

    fn keyframe(&self, channel: u8) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.keyframe
            .iter()
            .flat_map(move |piece| of_channel(piece, channel))
    }

    /// Returns the H.264 slice header layout, and the picture order count that the repeated
    /// keyframe must have to stand in for the frame at the start of `replaced`.
    fn picture_order(&self, channel: u8, replaced: &[u8]) -> Option<(Layout, u32)> {
        let sent = self
            .keyframe(channel)
            .flat_map(|(_, payload)| Payload::parse(Codec::H264, payload).complete_units());
        let layout = sent
            .chain(self.h264.as_ref()?.iter().map(Vec::as_slice))
            .find_map(Layout::from_sps)?;
        let slices = of_channel(replaced, channel).flat_map(|(_, payload)| {
            match Payload::parse(Codec::H264, payload) {
                Payload::Fragment {
                    header,
                    is_first,
                    data,
                } => Vec::from_iter(is_first.then_some((header[0], data))),
                other => other
                    .complete_units()
                    .filter_map(|unit| Some((*unit.first()?, &unit[1..])))
                    .collect(),
            }
        });

        Some((layout, layout.number_for_copy(slices)?))
    }
}

/// Rewrites the picture order count in an RTP payload. Returns `None` if no IDR slice starts in the
/// payload.
fn renumbered(payload: &[u8], layout: Layout, number: u32) -> Option<Vec<u8>> {
    let is_idr = |nal: &[u8]| Codec::H264.nal_kind(nal) == NalKind::KeySlice;
    let rewrite = |slice: &[u8]| {
        Some(
            [
                &payload[..payload.len() - slice.len()],
                &layout.write(slice, number)?,
            ]
            .concat(),
        )
    };
    match Payload::parse(Codec::H264, payload) {
        Payload::Fragment {
            header,
            is_first: true,
            data,
        } if is_idr(&header) => rewrite(data),
        Payload::Single(nal) if is_idr(nal) => rewrite(&nal[1..]),
        Payload::Aggregate(units) => {
            let sized = |unit: &[u8]| {
                let unit = is_idr(unit)
                    .then(|| renumbered(unit, layout, number))
                    .flatten()
                    .unwrap_or_else(|| unit.to_vec());
                [&(unit.len() as u16).to_be_bytes()[..], &unit].concat()
            };
            Some(
                std::iter::once(payload[0])
                    .chain(units.flat_map(sized))
                    .collect(),
            )
        }
        _ => None,
    }
}

/// Returns the RTP packets on `channel`, each split into its headers (interleaved and RTP) and its
/// payload.
fn of_channel(bytes: &[u8], channel: u8) -> impl Iterator<Item = (&[u8], &[u8])> {
    let of_channel = packets(bytes).filter(move |packet| packet[1] == channel);
    of_channel.filter_map(|packet| {
        Some(packet.split_at(4 + RtpHeader::parse(&packet[4..])?.payload.start))
    })
}

/// Splits interleaved data into packets, each including its four-byte prefix (RFC 2326, section
/// 10.12).
fn packets(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (_, packet_len) = interleaved_prefix(bytes)?;
        let (packet, rest) = bytes.split_at_checked(INTERLEAVED_PREFIX_LEN + packet_len)?;
        bytes = rest;
        Some(packet)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(channel: u8, sequence: u16, time: u32, payload: u8) -> Vec<u8> {
        let header = [
            &[b'$', channel, 0, 13, 0x80, 96],
            &sequence.to_be_bytes()[..],
            &time.to_be_bytes(),
        ];
        [&header.concat()[..], &[1, 2, 3, 4, payload]].concat()
    }

    #[test]
    fn injected_keyframe_precedes_the_next_frame_and_omits_audio() {
        let keyframe = [
            packet(0, 7, 90_000, 1),
            packet(2, 9, 8_000, 2),
            packet(0, 8, 90_000, 3),
        ]
        .map(Bytes::from)
        .to_vec();
        let next = packet(0, 1, 2_000, 4);
        let wanted = [
            packet(0, u16::MAX, 2_000_u32.wrapping_sub(DEFAULT_LEAD_TICKS), 1),
            packet(0, 0, 2_000_u32.wrapping_sub(DEFAULT_LEAD_TICKS), 3),
        ];
        let injector = KeyframeInjector {
            keyframe,
            h264: None,
        };

        assert_eq!(injector.inject_before(&[], &next)[..], wanted.concat());
        assert!(
            KeyframeInjector::default()
                .inject_before(&[], &next)
                .is_empty()
                && injector.inject_before(&[], b"$").is_empty()
        );
    }

    #[test]
    fn injected_keyframe_takes_the_timestamp_of_a_recent_replaced_frame() {
        let injector = KeyframeInjector {
            keyframe: vec![packet(0, 7, 0, 1).into()],
            h264: None,
        };
        let copy = |replaced| {
            injector.inject_before(&packet(0, 6, replaced, 3), &packet(0, 9, 150_000, 4))
        };
        assert_eq!(
            [copy(139_200), copy(50_000)],
            [packet(0, 8, 139_200, 1), packet(0, 8, 147_000, 1)]
        );
    }

    fn with(payload: &[u8]) -> Vec<u8> {
        [
            &[b'$', 0, 0, 12 + payload.len() as u8, 0x80, 96][..],
            &[0; 10],
            payload,
        ]
        .concat()
    }

    /// The first bytes of three NAL units from OpenH264: the SPS, a keyframe, and the 30th frame
    /// after the keyframe.
    pub(super) const SPS: &[u8] = &[
        0x67, 0x42, 0xd0, 0x0b, 0x8c, 0x8d, 0x41, 0x46, 0x90, 0x0f, 0x08, 0x84, 0x6a,
    ];
    pub(super) const KEYFRAME: &[u8] = &[
        0x65, 0xb8, 0x00, 0x04, 0x00, 0x00, 0x17, 0xff, 0xff, 0xe1, 0xe8, 0xa0, 0x00, 0x20,
    ];
    pub(super) const LATER: &[u8] = &[
        0x61, 0xe0, 0x07, 0x80, 0x0f, 0x3e, 0x40, 0x77, 0x82, 0x66, 0x53, 0x84,
    ];

    #[test]
    fn injected_keyframe_takes_the_replaced_order_count_in_every_packetization() {
        let layout = Layout::from_sps(SPS).expect("the SPS should use pic_order_cnt_type 0");
        assert_eq!(
            (layout.read(5, &KEYFRAME[1..]), layout.read(1, &LATER[1..])),
            (Some(0), Some(60))
        );

        let wanted = layout
            .write(&KEYFRAME[1..], 60)
            .expect("the slice header is complete");
        assert_eq!(
            (layout.read(5, &wanted), layout.write(&wanted, 0).as_deref()),
            (Some(60), Some(&KEYFRAME[1..]))
        );

        let aggregated = |slice: &[u8]| {
            [
                &[0x78, 0, SPS.len() as u8],
                SPS,
                &[0, slice.len() as u8 + 1, 0x65],
                slice,
            ]
            .concat()
        };
        type Packing<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;

        let packings: [Packing<'_>; 3] = [
            &|slice| [&[0x65], slice].concat(),
            &|slice| [&[0x7c, 0x85], slice].concat(),
            &aggregated,
        ];
        for (pack, announced) in
            packings
                .into_iter()
                .zip([vec![SPS.to_vec()], vec![SPS.to_vec()], Vec::new()])
        {
            let injector = KeyframeInjector {
                keyframe: vec![with(&pack(&KEYFRAME[1..])).into()],
                h264: Some(announced),
            };
            let copy =
                injector.inject_before(&[with(&[0x09, 0x30]), with(LATER)].concat(), &with(LATER));
            assert_eq!(
                of_channel(&copy, 0)
                    .map(|(_, payload)| payload)
                    .collect::<Vec<_>>(),
                [pack(&wanted)]
            );
        }

        for length in 0..KEYFRAME.len() {
            let injector = KeyframeInjector {
                keyframe: vec![with(&KEYFRAME[..length]).into()],
                h264: Some(vec![SPS.to_vec()]),
            };
            assert!(
                !injector
                    .inject_before(&with(&LATER[..length.min(LATER.len())]), &with(LATER))
                    .is_empty()
            );
        }
    }
}
