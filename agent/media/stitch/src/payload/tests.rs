use super::*;

fn packets(payloads: &[&[u8]]) -> Vec<RtpPacket> {
    payloads
        .iter()
        .map(|payload| RtpPacket { sequence: 0, timestamp: 0, marker: false, payload: Bytes::copy_from_slice(payload) })
        .collect()
}

const START: [u8; 4] = [0, 0, 0, 1];

fn byte_stream(nals: &[&[u8]]) -> Vec<u8> {
    nals.iter().flat_map(|nal| [&START[..], *nal].concat()).collect()
}

#[test]
fn h264_depacketizes_to_annex_b() {
    let unit = packets(&[
        &[24, 0, 2, 0x67, 1, 0, 3, 0x68, 2, 3],
        &[0x06, 5, 0x80],
        &[0x7c, 0x85, 0xaa, 0xbb],
        &[0x7c, 0x05, 0xcc],
        &[0x7c, 0x45, 0xdd],
    ]);
    let expected = byte_stream(&[&[0x67, 1], &[0x68, 2, 3], &[0x06, 5, 0x80], &[0x65, 0xaa, 0xbb, 0xcc, 0xdd]]);
    assert_eq!(annex_b(Codec::H264, &unit), expected);
}

#[test]
fn h265_depacketizes_to_annex_b() {
    let (vps, sps, idr) = (32 << 1, 33 << 1, 19);
    let unit = packets(&[
        &[48 << 1, 1, 0, 3, vps, 1, 7, 0, 3, sps, 1, 8],
        &[(49 << 1) | 1, 9, 0x80 | idr, 0xaa],
        &[(49 << 1) | 1, 9, 0x40 | idr, 0xbb],
    ]);
    let expected = byte_stream(&[&[vps, 1, 7], &[sps, 1, 8], &[(idr << 1) | 1, 9, 0xaa, 0xbb]]);
    assert_eq!(annex_b(Codec::H265, &unit), expected);
}

#[test]
fn content_hash_ignores_packetization() {
    let whole = packets(&[&[0x67, 1], &[0x65, 0xaa, 0xbb, 0xcc]]);
    let fragmented = packets(&[&[0x06, 9], &[0x7c, 0x85, 0xaa], &[0x7c, 0x45, 0xbb, 0xcc]]);
    let other = packets(&[&[0x67, 1], &[0x65, 0xaa, 0xbb, 0xcd]]);
    assert_eq!(content_hash(Codec::H264, &whole), content_hash(Codec::H264, &fragmented));
    assert_ne!(content_hash(Codec::H264, &whole), content_hash(Codec::H264, &other));
    // Slice boundaries affect the hash.
    let two = packets(&[&[0x41, 1, 2], &[0x41, 3]]);
    let moved = packets(&[&[0x41, 1], &[0x41, 2, 0x41, 3]]);
    assert_ne!(content_hash(Codec::H264, &two), content_hash(Codec::H264, &moved));
    // A unit without slices is hashed in full.
    assert_ne!(content_hash(Codec::H264, &packets(&[&[0x06, 1]])), content_hash(Codec::H264, &packets(&[&[0x06, 2]])));
}

#[test]
fn unit_start_is_detected_from_first_bytes() {
    let h264 = |payload: &[u8]| unit_start(Codec::H264, payload);
    assert_eq!(h264(&[9, 0xf0]), UnitStart::Sure);
    assert_eq!(h264(&[0x67, 1]), UnitStart::Likely);
    assert_eq!(h264(&[0x41, 0x9a]), UnitStart::Likely, "first_mb_in_slice 0");
    assert_eq!(h264(&[0x41, 0x4a]), UnitStart::No, "a later slice");
    assert_eq!(h264(&[0x5c, 0x81, 0x9a]), UnitStart::Likely, "the first fragment of a first slice");
    assert_eq!(h264(&[0x5c, 0x81, 0x4a]), UnitStart::No, "the first fragment of a later slice");
    assert_eq!(h264(&[0x5c, 0x01, 0x9a]), UnitStart::No, "a later fragment");
    assert_eq!(h264(&[24, 0, 2, 9, 0xf0, 0, 2, 0x67, 1]), UnitStart::Sure);
    let h265 = |payload: &[u8]| unit_start(Codec::H265, payload);
    assert_eq!(h265(&[35 << 1, 1, 0x50]), UnitStart::Sure);
    assert_eq!(h265(&[32 << 1, 1]), UnitStart::Likely);
    assert_eq!(h265(&[1 << 1, 1, 0x80]), UnitStart::Likely);
    assert_eq!(h265(&[1 << 1, 1, 0x7f]), UnitStart::No);
    assert_eq!(h265(&[49 << 1, 1, 0x80 | 1, 0x80]), UnitStart::Likely);
    assert_eq!(h265(&[49 << 1, 1, 1, 0x80]), UnitStart::No);
}

#[test]
fn keyframes_are_detected_in_every_packetization() {
    let h264 = |payload: &[u8]| is_keyframe(Codec::H264, payload);
    assert!(h264(&[0x65]) && h264(&[0x7c, 0x45]) && h264(&[24, 0, 1, 0x67, 0, 1, 0x65]));
    assert!(!h264(&[0x41]) && !h264(&[0x7c, 0x41]) && !h264(&[24, 0, 1, 0x67]) && !h264(&[]));
    let h265 = |payload: &[u8]| is_keyframe(Codec::H265, payload);
    assert!(h265(&[16 << 1, 1]) && h265(&[21 << 1, 1]) && h265(&[49 << 1, 1, 20]));
    assert!(!h265(&[15 << 1, 1]) && !h265(&[22 << 1, 1]) && !h265(&[1]));
}

#[test]
fn truncated_payloads_do_not_panic() {
    for codec in [Codec::H264, Codec::H265, Codec::Other] {
        for first in 0..=255_u8 {
            for rest in [&[][..], &[0], &[0, 9], &[1, 0, 0xff, 0xff, 1], &[0x80], &[0x81, 1, 0, 0]] {
                let payload = [&[first], rest].concat();
                let unit = packets(&[&payload, &[], &payload]);
                annex_b(codec, &unit);
                content_hash(codec, &unit);
                for packet in &unit {
                    unit_start(codec, &packet.payload);
                    is_keyframe(codec, &packet.payload);
                    assert!(first_nal_type(codec, &packet.payload) < 64);
                }
            }
        }
    }
    // An aggregate whose second length runs over its end keeps its first NAL unit.
    assert_eq!(annex_b(Codec::H264, &packets(&[&[24, 0, 1, 0x67, 0, 9, 0x68]])), byte_stream(&[&[0x67]]));
}

#[test]
fn recovery_point_sei_is_detected() {
    let slice = [0x41, 0x9a, 1, 2];
    let h264 = |payloads: &[&[u8]]| is_recovery_point(Codec::H264, &packets(payloads));
    // x264 with `intra-refresh` writes this message, with recovery_frame_cnt 9.
    assert!(h264(&[&[0x06, 0x06, 0x01, 0xc4, 0x80], &slice]));
    // The message is also found after parameter sets in a STAP-A, and after a long message with an emulation prevention
    // byte.
    assert!(h264(&[&[24, 0, 2, 0x67, 1, 0, 5, 0x06, 0x06, 0x01, 0xc4, 0x80], &slice]));
    let long: Vec<u8> = [&[0x06, 0x05, 0xff, 0x04, 0, 0, 3, 1][..], &[7; 256], &[0x06, 0x01, 0xc4, 0x80]].concat();
    assert!(h264(&[&long, &slice]));
    for other in [&[0x06, 0x05, 0x03, 6, 6, 6, 0x80][..], &[0x06, 0x06], &[0x06], &[0x67, 0x06, 0x01], &long[..200]] {
        assert!(!h264(&[other, &slice]), "{other:?}");
    }
    assert!(!h264(&[&slice, &[0x06, 0x06, 0x01, 0xc4, 0x80]]), "an SEI after the slice belongs to the next frame");
    let sei = [39 << 1, 1, 0x06, 0x02, 0xd0, 0x80, 0x80];
    assert!(is_recovery_point(Codec::H265, &packets(&[&sei, &[1 << 1, 1, 0x88]])));
}
