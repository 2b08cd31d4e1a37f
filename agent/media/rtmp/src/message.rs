//! An RTMP message, and its encoding as a single chunk with a full header. Such a chunk does not
//! depend on earlier chunks, so the same bytes can be sent to any server, starting at any message.

use bytes::{BufMut as _, Bytes};
use serde::{Deserialize, Serialize};

/// The largest message and the largest chunk size that MediaMTX accepts (v1.20.1).
pub(crate) const MAX_MESSAGE_BYTES: u32 = 10 * 1024 * 1024;

/// A timestamp field with this value is followed by the 32-bit timestamp (section 5.3.1.3).
pub(crate) const EXTENDED_TIMESTAMP: u32 = 0xff_ffff;

// Message types (sections 5.4, 6.2 and 7.1).
pub(crate) const SET_CHUNK_SIZE: u8 = 1;
pub(crate) const ABORT: u8 = 2;
pub(crate) const ACKNOWLEDGEMENT: u8 = 3;
pub(crate) const USER_CONTROL: u8 = 4;
pub(crate) const WINDOW_SIZE: u8 = 5;
pub(crate) const PEER_BANDWIDTH: u8 = 6;
pub(crate) const AUDIO: u8 = 8;
pub(crate) const VIDEO: u8 = 9;
pub(crate) const DATA: u8 = 18;
pub(crate) const COMMAND: u8 = 20;

// User control events (section 7.1.7).
const PING_REQUEST: [u8; 2] = [0, 6];
const PING_RESPONSE: [u8; 2] = [0, 7];

const CONTROL_CHUNK_STREAM: u8 = 2;
const OTHER_CHUNK_STREAM: u8 = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The message type ID.
    pub kind: u8,
    /// The decoding time in milliseconds.
    pub timestamp: u32,
    /// The message stream ID.
    pub stream: u32,
    pub body: Vec<u8>,
}

impl Message {
    /// The Set Chunk Size message after which every message fits in one chunk.
    pub fn max_chunk_size() -> Self {
        Self::control(SET_CHUNK_SIZE, &MAX_MESSAGE_BYTES.to_be_bytes())
    }

    pub fn ping_request() -> Self {
        Self::control(USER_CONTROL, &[&PING_REQUEST[..], &[0; 4]].concat())
    }

    pub(crate) fn control(kind: u8, body: &[u8]) -> Self {
        Self {
            kind,
            body: body.to_vec(),
            ..Self::default()
        }
    }

    /// Returns the response if this message is a ping request.
    pub fn ping_response(&self) -> Option<Self> {
        let time = self
            .body
            .strip_prefix(&PING_REQUEST)
            .filter(|time| self.kind == USER_CONTROL && time.len() == 4)?;
        Some(Self::control(
            USER_CONTROL,
            &[&PING_RESPONSE[..], time].concat(),
        ))
    }

    pub fn is_ping_response(&self) -> bool {
        self.kind == USER_CONTROL && self.body.starts_with(&PING_RESPONSE)
    }

    /// Whether the message concerns only the connection on which it arrived.
    pub const fn is_control(&self) -> bool {
        matches!(self.kind, SET_CHUNK_SIZE..=PEER_BANDWIDTH)
    }

    pub const fn is_media(&self) -> bool {
        matches!(self.kind, AUDIO | VIDEO)
    }

    /// Encodes the message as one chunk. Unless the body has at most 128 bytes, the peer must have
    /// received [`Self::max_chunk_size`].
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(16 + self.body.len());
        bytes.put_u8(if self.is_control() {
            CONTROL_CHUNK_STREAM
        } else {
            OTHER_CHUNK_STREAM
        });
        bytes.put_uint(self.timestamp.min(EXTENDED_TIMESTAMP).into(), 3);
        bytes.put_uint(self.body.len() as u64, 3);
        bytes.put_u8(self.kind);
        bytes.put_u32_le(self.stream);
        if self.timestamp >= EXTENDED_TIMESTAMP {
            bytes.put_u32(self.timestamp);
        }

        bytes.put_slice(&self.body);
        bytes.into()
    }

    /// Returns the messages in the concatenated output of [`Self::encode`].
    pub fn decode_all(mut bytes: &[u8]) -> impl Iterator<Item = Self> {
        let mut reader = crate::ChunkReader::with_chunk_size(MAX_MESSAGE_BYTES);
        std::iter::from_fn(move || reader.read(&mut bytes).ok()?)
    }
}
