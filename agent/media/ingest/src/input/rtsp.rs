//! Reads the interleaved packets of a camera that publishes over RTSP, and responds to its
//! requests.

use bytes::Buf as _;
use mtxfleet_rtsp::message::{INTERLEAVED_PREFIX_LEN, interleaved_prefix, parse};
use mtxfleet_wire::Mono;
use rtsp_types::{Message, Method, Request, Response, StatusCode, Version, headers};

use super::Buffers;
use crate::handshake::RtspRequests;
use crate::ring::{Ring, StartPoint};
use crate::video::{PacketKind, Video};

#[derive(Debug)]
pub(crate) struct RtspInput {
    /// The session ID that the camera uses.
    pub session: Option<String>,
    pub video: Option<Video>,
}

impl RtspInput {
    pub(crate) fn new(requests: &RtspRequests, session: Option<String>) -> Self {
        Self {
            session,
            video: Video::new(requests.announce.body(), &requests.setups),
        }
    }

    /// Buffers the packets and answers the requests that have been received from the camera.
    /// Returns whether it has sent TEARDOWN.
    pub(super) fn process(&mut self, buffers: &mut Buffers, now: Mono) -> bool {
        let mut is_over = false;
        loop {
            self.buffer_packets(buffers, now);
            let length = match buffers.read.first() {
                None | Some(b'$') => return is_over,
                // Skip stray bytes, as MediaMTX does.
                Some(byte) if !byte.is_ascii_uppercase() => 1,
                Some(_) => match parse(&buffers.read) {
                    Ok(None) => return is_over,
                    Ok(Some((message, length))) => {
                        if let Message::Request(request) = message {
                            is_over |= *request.method() == Method::Teardown;
                            buffers.send_to_camera(&self.response(&request));
                        }
                        length
                    }
                    Err(_) => buffers
                        .read
                        .iter()
                        .take_while(|byte| **byte != b'$')
                        .count(),
                },
            };

            buffers.read.advance(length);
        }
    }

    /// Moves the complete packets at the start of the read buffer into the ring buffer of recent
    /// packets, with the arrival time `arrived`.
    pub(super) fn buffer_packets(&mut self, buffers: &mut Buffers, arrived: Mono) {
        let push = |buffers: &mut Buffers, length: usize| {
            if length > 0 {
                let packets = buffers.read.split_to(length).freeze();
                buffers.push_packets(arrived, packets);
            }
        };
        let mut length = 0;
        while let Some((channel, packet_len)) = interleaved_prefix(&buffers.read[length..])
            && let Some(packet) = buffers.read[length + INTERLEAVED_PREFIX_LEN..].get(..packet_len)
        {
            let next = INTERLEAVED_PREFIX_LEN + packet_len;
            let PacketKind {
                begins,
                is_late,
                is_keyframe,
            } = self
                .video
                .as_mut()
                .map(|video| video.classify(channel, packet))
                .unwrap_or_default();
            if begins {
                push(buffers, std::mem::take(&mut length));
                buffers.ring.begin_frame(arrived, is_late);
            }
            if is_keyframe {
                buffers.mark_keyframe();
            }

            length += next;
        }

        push(buffers, length);
    }

    pub(super) fn start(&self, ring: &Ring, wanted: Mono, oldest: Mono) -> StartPoint {
        let start = ring.start(wanted, oldest);
        match &self.video {
            Some(video) if ring.injector.keyframe.is_empty() => StartPoint {
                first: video.parameter_sets_before(&ring.copy(start.at)).into(),
                ..start
            },
            _ => start,
        }
    }

    /// Builds the response to a request that the camera sends while recording, such as a keep-alive
    /// or PAUSE. Such requests are not forwarded, so the node sees a pause only as missing packets.
    fn response(&self, request: &Request<Vec<u8>>) -> Vec<u8> {
        let status = match request.method() {
            Method::Announce | Method::Describe | Method::Setup | Method::Play => {
                StatusCode::MethodNotValidInThisState
            }
            _ => StatusCode::Ok,
        };
        let mut answer = Response::builder(Version::V1_0, status).build(Vec::new());
        if let Some(sequence) = request.header(&headers::CSEQ) {
            answer.insert_header(headers::CSEQ, sequence.clone());
        }
        if let Some(session) = &self.session {
            answer.insert_header(headers::SESSION, session.clone());
        }

        let mut bytes = Vec::new();
        // Writing to a `Vec` cannot fail.
        _ = answer.write(&mut bytes);
        bytes
    }
}
