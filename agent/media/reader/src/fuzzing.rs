//! Fuzzing entry points for the worker's parsers. Each function accepts arbitrary bytes. The
//! agent's `fuzzing` module lists them and states the invariants.

use std::time::Duration;

use bytes::Bytes;
use mtxfleet_stitch::{Codec, Output, RtpPacket, Stitch, StitchConfig, TrackConfig, TrackId};

use crate::sse::SseParser;
use mtxfleet_mp4::fmp4::Parser;

/// The maximum number of legs in one fuzz case. More legs would only slow the fuzzer down.
const MAX_LEGS: usize = 4;

/// Feeds the stitch with packets on legs that open and close. The first byte selects the codec.
/// Each following record has an action byte, a delay in milliseconds, a sequence number, a
/// timestamp, a payload length and the payload.
pub fn rtp(bytes: &[u8]) {
    let Some((codec, mut rest)) = bytes.split_first() else {
        return;
    };
    let codec = [Codec::H264, Codec::H265, Codec::Other][usize::from(codec % 3)];
    let mut stitch = Stitch::new(
        vec![TrackConfig {
            codec,
            clock_rate: 90_000,
        }],
        StitchConfig::default(),
    );
    let mut now = Duration::ZERO;
    let mut legs = vec![stitch.open_leg(now)];

    while let Some(([what, millis, number @ .., length], more)) = rest.split_first_chunk::<9>() {
        let (payload, more) = more.split_at(usize::from(*length).min(more.len()));
        rest = more;
        now += Duration::from_millis((*millis).into());
        let place = usize::from(what & 3) % legs.len();
        match what >> 4 {
            0 if legs.len() < MAX_LEGS => legs.push(stitch.open_leg(now)),
            1 => stitch.close_leg(now, legs[place]),
            2 => stitch.tick(now),
            _ => {
                let [n1, n0, t3, t2, t1, t0] = *number;
                let packet = RtpPacket {
                    sequence: u16::from_be_bytes([n1, n0]),
                    timestamp: u32::from_be_bytes([t3, t2, t1, t0]),
                    marker: what & 4 != 0,
                    payload: Bytes::copy_from_slice(payload),
                    extras: None,
                };
                stitch.push(now, legs[place], TrackId(0), packet);
            }
        }

        while let Some(output) = stitch.poll() {
            if let Output::Unit(unit) = output {
                let _ = (unit.annex_b(codec), unit.content_hash(codec));
            }
        }
    }
}

/// Parses the bytes as a fragmented MP4 recording from MediaMTX or an agent.
pub fn playback(bytes: &[u8]) {
    let mut parser = Parser::default();
    for piece in bytes.chunks(1000) {
        if parser.push(piece).is_err() {
            return;
        }
        while parser.next().is_some() {}
    }
}

/// Parses the bytes as an agent's stream of server-sent events.
pub fn events(bytes: &[u8]) {
    let mut parser = SseParser::default();
    for piece in bytes.chunks(100) {
        if parser.push(piece).is_err() {
            return;
        }
    }
}
