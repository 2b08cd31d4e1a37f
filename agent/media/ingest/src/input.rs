//! Parses the bytes that a publishing camera sends, buffers its packets and responds to its
//! requests. `rtsp` and `rtmp` each do this for one protocol. This module does no I/O.

mod rtmp;
mod rtsp;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mtxfleet_connections::KeyframeClock;
use mtxfleet_wire::Mono;
pub(crate) use rtmp::RtmpInput;
pub(crate) use rtsp::RtspInput;

use crate::ring::{MAX_BYTES, Ring, StartPoint};

/// The maximum duration of buffered video that is sent to a camera's new node.
///
/// If packets run 5 s ahead of the clock, MediaMTX restarts its recording after a 2 s gap
/// (`ntpDriftTolerance`, v1.20.1).
const MAX_REPLAY: Duration = Duration::from_millis(4500);

/// The limit for unsent responses and RTCP reports. Further ones are dropped if the camera does not
/// read them.
const MAX_OUTGOING_BYTES: usize = 16 * 1024;

/// The data of one camera, in both directions.
#[derive(Debug)]
pub(crate) struct Buffers {
    /// Bytes from the camera that have not been processed yet.
    pub read: BytesMut,
    /// Bytes that have not been written to the camera yet.
    pub answers: BytesMut,
    pub ring: Ring,
    pub keyframes: KeyframeClock,
    pub last_packet_at: Mono,
}

impl Buffers {
    pub(crate) fn new(read: BytesMut, keyframes: KeyframeClock, now: Mono) -> Self {
        Self {
            read,
            answers: BytesMut::new(),
            ring: Ring::new(MAX_BYTES),
            keyframes,
            last_packet_at: now,
        }
    }

    pub(crate) fn send_to_camera(&mut self, bytes: &[u8]) {
        if self.answers.len() + bytes.len() <= MAX_OUTGOING_BYTES {
            self.answers.extend_from_slice(bytes);
        }
    }

    fn push_packets(&mut self, arrived: Mono, bytes: Bytes) {
        self.last_packet_at = arrived;
        self.ring.push(arrived, bytes);
    }

    fn mark_keyframe(&mut self) {
        self.ring.mark_keyframe();
        self.keyframes.tick();
    }
}

#[derive(Debug)]
pub(crate) enum Input {
    Rtsp(RtspInput),
    Rtmp(RtmpInput),
}

impl Input {
    /// Processes the read buffer. Returns whether the camera's session has ended.
    pub(crate) fn process(&mut self, buffers: &mut Buffers, now: Mono) -> bool {
        match self {
            Self::Rtsp(input) => input.process(buffers, now),
            Self::Rtmp(input) => {
                let result = input.process(buffers, now);
                result
                    .inspect_err(|error| tracing::warn!(%error, "a camera sent invalid RTMP data"))
                    .is_err()
            }
        }
    }

    /// Restores a chunk of the camera's recent packets that the previous process had buffered
    /// before an upgrade.
    pub(crate) fn restore(&mut self, buffers: &mut Buffers, arrived: Mono, chunk: &[u8]) {
        match self {
            Self::Rtsp(input) => {
                buffers.read.extend_from_slice(chunk);
                input.buffer_packets(buffers, arrived);
            }
            Self::Rtmp(input) => input.restore(buffers, arrived, chunk),
        }
    }

    /// Returns the point at which a new node starts, so that it receives everything that arrived
    /// since `wanted`.
    pub(crate) fn start(&self, ring: &Ring, wanted: Mono, now: Mono) -> StartPoint {
        let oldest = Mono(now.0.saturating_sub(MAX_REPLAY));
        match self {
            Self::Rtsp(input) => input.start(ring, wanted, oldest),
            Self::Rtmp(input) => input.start(ring, wanted, oldest, now),
        }
    }
}
