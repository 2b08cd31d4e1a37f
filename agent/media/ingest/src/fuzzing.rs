//! The fuzzing entry points for the parsers of what a camera sends.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use futures::FutureExt as _;
use mtxfleet_codec::{Codec, fmtp_with_parameter_sets, sdp_parameter_sets};
use mtxfleet_connections::fuzzing::socket;
use mtxfleet_rtmp::Message;
use mtxfleet_rtsp::message::interleave;
use mtxfleet_rtsp::sdp::Description;
use rtsp_types::{Method, Request, Response, StatusCode, Version, headers};
use tokio::io::AsyncReadExt as _;

use crate::keyframe_injector::{KeyframeInjector, flv};
use crate::srtp::{Decrypting, SecureSetup, key_mgmt};
use crate::video::Video;

/// Parses a session description, as the camera side and the viewer side of the balancer do.
pub fn sdp(bytes: &[u8]) {
    let setup = Request::builder(Method::Setup, Version::V1_0).build(Vec::new());
    if let Some(video) = Video::new(bytes, &[(setup.clone(), 0), (setup, 2)]) {
        _ = (
            video.h264(),
            video.parameter_sets_before(&video.announced, &rtp(&[])),
        );
    }

    let description = Description::parse(bytes);
    let mut served = description.clone();
    for (index, (_, format)) in description.formats().enumerate() {
        let codec = format
            .encoding()
            .map_or(Codec::Other, |(name, _)| Codec::from_encoding(&name));
        let fmtp = format.fmtp.as_deref().unwrap_or_default();
        served.set_fmtp(
            index,
            fmtp_with_parameter_sets(codec, fmtp, &sdp_parameter_sets(codec, fmtp)),
        );
    }

    _ = Description::parse(&served.to_served_bytes()).has_same_tracks(&description);
}

/// Reads a MIKEY message that follows its length byte, and decrypts the rest as interleaved SRTP
/// and SRTCP.
pub fn srtp(mut bytes: &[u8]) {
    let request = Request::builder(Method::Setup, Version::V1_0)
        .header(headers::TRANSPORT, "RTP/SAVP/TCP")
        .header(
            key_mgmt(),
            format!("prot=mikey;data=\"{}\"", STANDARD.encode(field(&mut bytes))),
        );
    let Some(setup) = SecureSetup::from_request(&request.build(Vec::new())) else {
        return;
    };

    let response = Response::builder(Version::V1_0, StatusCode::Ok)
        .header(headers::TRANSPORT, "RTP/AVP/TCP;interleaved=0-1");
    let mut tracks = Vec::new();
    _ = setup.accept(&response.build(Vec::new()), &mut tracks);
    _ = Decrypting::wrap(socket(bytes), tracks, BytesMut::new())
        .read_to_end(&mut Vec::new())
        .now_or_never();
}

/// Rewrites the H.264 slice header of a repeated keyframe, for RTSP and for RTMP. The input is an
/// SPS, a keyframe and a later frame, each after its length byte.
pub fn slices(mut bytes: &[u8]) {
    let [sps, keyframe, later] = std::array::from_fn(|_| field(&mut bytes));
    let injector = KeyframeInjector {
        keyframe: vec![rtp(keyframe).into()],
        h264: Some(vec![sps.to_vec()]),
    };
    _ = injector.inject_before(&rtp(later), &rtp(later));

    let video_tag = |head: &[u8], unit: &[u8]| Message {
        kind: 9,
        body: [head, &[0, unit.len() as u8], unit].concat(),
        ..Message::default()
    };
    let header = video_tag(&[0x17, 0, 0, 0, 0, 1, 0x42, 0, 0x0b, 0xff, 0xe1], sps);
    let backlog = [video_tag(&[0x27, 1, 0, 0, 0, 0, 0], later)];
    _ = flv::inject(
        video_tag(&[0x17, 1, 0, 0, 0, 0, 0], keyframe),
        &header,
        &backlog,
    );
}

/// Removes a length byte and that many bytes from the input.
fn field<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let length = bytes
        .split_off_first()
        .map_or(0, |length| usize::from(*length));
    bytes.split_off(..length).unwrap_or_default()
}

fn rtp(payload: &[u8]) -> Vec<u8> {
    interleave(0, &[&[0x80, 96][..], &[0; 10], payload].concat())
}
