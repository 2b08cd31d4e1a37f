//! Reassembles messages from one direction of an RTMP connection (section 5.3). Where
//! implementations disagree, this reader follows MediaMTX, so that a publisher gets the same result
//! with and without the balancer.

use bytes::Buf;
use serde::{Deserialize, Serialize};

use crate::HANDSHAKE_BYTES;
use crate::message::{
    ABORT, ACKNOWLEDGEMENT, EXTENDED_TIMESTAMP, MAX_MESSAGE_BYTES, Message, SET_CHUNK_SIZE,
    WINDOW_SIZE,
};

const INITIAL_CHUNK_SIZE: u32 = 128;

/// The maximum number of RTMP chunk streams on one connection. MediaMTX accepts 62, and encoders
/// use fewer than ten.
const MAX_CHUNK_STREAMS: usize = 64;

/// The limit for the incomplete messages of all chunk streams together.
const MAX_INCOMPLETE_BYTES: usize = 2 * MAX_MESSAGE_BYTES as usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    #[error("chunk stream {0} starts without a full header")]
    NoHeader(u32),
    #[error("chunk stream {0} starts a message before the previous one is complete")]
    Interrupted(u32),
    #[error("the chunk size is missing, zero or larger than {MAX_MESSAGE_BYTES} bytes")]
    ChunkSize,
    #[error("a message of {0} bytes exceeds the limit of {MAX_MESSAGE_BYTES} bytes")]
    MessageSize(u32),
    #[error("too many chunk streams or incomplete messages")]
    TooManyStreams,
}

impl From<ChunkError> for std::io::Error {
    fn from(error: ChunkError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// The reader for the bytes that follow the handshake. It is sent to a new process in a handover,
/// so the field names must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChunkReader {
    chunk_size: u32,
    streams: Vec<ChunkStream>,
    /// The bytes consumed so far, including the handshake.
    received: u64,
    /// The peer expects an acknowledgement after this many bytes. Zero means never.
    window: u32,
    acknowledged: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct ChunkStream {
    id: u32,
    header: Header,
    /// The received part of the current message.
    body: Vec<u8>,
}

/// The header fields that a chunk inherits from the previous chunk of its chunk stream.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Header {
    timestamp: u32,
    delta: u32,
    length: u32,
    kind: u8,
    stream: u32,
    is_extended: bool,
}

impl Default for ChunkReader {
    fn default() -> Self {
        Self::with_chunk_size(INITIAL_CHUNK_SIZE)
    }
}

impl ChunkReader {
    pub(crate) const fn with_chunk_size(chunk_size: u32) -> Self {
        Self {
            chunk_size,
            streams: Vec::new(),
            received: HANDSHAKE_BYTES as u64,
            window: 0,
            acknowledged: 0,
        }
    }

    /// Consumes whole chunks from `input` until a message is complete. Returns `None` if more input
    /// is needed.
    ///
    /// # Errors
    /// Fails if the input is not a valid chunk stream. The reader is then unusable.
    pub fn read(
        &mut self,
        input: &mut (impl Buf + AsRef<[u8]>),
    ) -> Result<Option<Message>, ChunkError> {
        while let Some((length, message)) = self.read_chunk(input.as_ref())? {
            input.advance(length);
            self.received += length as u64;
            if let Some(message) = message {
                self.apply(&message)?;
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    pub fn has_incomplete_message(&self) -> bool {
        self.streams.iter().any(|stream| !stream.body.is_empty())
    }

    /// Returns the acknowledgement that the peer expects by now, if any (section 5.4.3).
    pub fn take_acknowledgement(&mut self) -> Option<Message> {
        (self.window > 0 && self.received - self.acknowledged >= u64::from(self.window)).then(
            || {
                self.acknowledged = self.received;
                Message::control(ACKNOWLEDGEMENT, &(self.received as u32).to_be_bytes())
            },
        )
    }

    /// Returns the length of the first chunk and the message that it completes, or `None` if the
    /// chunk is incomplete.
    fn read_chunk(&mut self, input: &[u8]) -> Result<Option<(usize, Option<Message>)>, ChunkError> {
        let mut rest = input;
        let Some((format, id)) = basic_header(&mut rest) else {
            return Ok(None);
        };

        let index = self.streams.iter().position(|stream| stream.id == id);
        let (previous, received) = match index.map(|index| &self.streams[index]) {
            Some(stream) => (stream.header, stream.body.len()),
            None if format != 0 => return Err(ChunkError::NoHeader(id)),
            None if self.streams.len() >= MAX_CHUNK_STREAMS => {
                return Err(ChunkError::TooManyStreams);
            }
            None => (Header::default(), 0),
        };
        if received > 0 && format != 3 {
            return Err(ChunkError::Interrupted(id));
        }
        let Some(header) = previous.next(format, received > 0, &mut rest) else {
            return Ok(None);
        };
        if header.length > MAX_MESSAGE_BYTES {
            return Err(ChunkError::MessageSize(header.length));
        }

        let missing = header.length as usize - received;
        let Some(data) = rest.split_off(..missing.min(self.chunk_size as usize)) else {
            return Ok(None);
        };
        if self
            .streams
            .iter()
            .map(|stream| stream.body.len())
            .sum::<usize>()
            + data.len()
            > MAX_INCOMPLETE_BYTES
        {
            return Err(ChunkError::TooManyStreams);
        }

        let index = index.unwrap_or_else(|| {
            self.streams.push(ChunkStream {
                id,
                header,
                body: Vec::new(),
            });
            self.streams.len() - 1
        });
        let stream = &mut self.streams[index];
        stream.header = header;
        stream.body.extend_from_slice(data);

        let message = (data.len() == missing).then(|| Message {
            kind: header.kind,
            timestamp: header.timestamp,
            stream: header.stream,
            body: std::mem::take(&mut stream.body),
        });
        Ok(Some((input.len() - rest.len(), message)))
    }

    /// Applies a protocol control message (section 5.4).
    fn apply(&mut self, message: &Message) -> Result<(), ChunkError> {
        match (
            message.kind,
            message.body.first_chunk().copied().map(u32::from_be_bytes),
        ) {
            (SET_CHUNK_SIZE, Some(size @ 1..=MAX_MESSAGE_BYTES)) => self.chunk_size = size,
            (SET_CHUNK_SIZE, _) => return Err(ChunkError::ChunkSize),
            (ABORT, Some(id)) => {
                if let Some(stream) = self
                    .streams
                    .iter_mut()
                    .find(|stream| stream.id == id && !stream.body.is_empty())
                {
                    stream.body = Vec::new();
                    // MediaMTX also forgets the length, which decides where a following chunk
                    // without one ends.
                    stream.header.length = 0;
                }
            }
            (WINDOW_SIZE, Some(window)) => self.window = window,
            _ => {}
        }

        Ok(())
    }
}

/// Reads a chunk's format and chunk stream ID (section 5.3.1.1).
fn basic_header(input: &mut &[u8]) -> Option<(u8, u32)> {
    let first = input.try_get_u8().ok()?;
    let id = match first & 0x3f {
        0 => 64 + u32::from(input.try_get_u8().ok()?),
        1 => 64 + u32::from(input.try_get_u16_le().ok()?),
        id => id.into(),
    };
    Some((first >> 6, id))
}

impl Header {
    /// Reads the message header of the next chunk (section 5.3.1.2). Returns `None` if it is
    /// incomplete.
    fn next(mut self, format: u8, continues_message: bool, input: &mut &[u8]) -> Option<Self> {
        if format == 3 {
            if self.is_extended {
                input.try_get_u32().ok()?;
            }
            self.timestamp =
                self.timestamp
                    .wrapping_add(if continues_message { 0 } else { self.delta });
            return Some(self);
        }

        let mut time = input.try_get_uint(3).ok()? as u32;
        if format <= 1 {
            (self.length, self.kind) =
                (input.try_get_uint(3).ok()? as u32, input.try_get_u8().ok()?);
        }
        if format == 0 {
            self.stream = input.try_get_u32_le().ok()?;
        }
        if time == EXTENDED_TIMESTAMP {
            time = input.try_get_u32().ok()?;
        }

        self.is_extended = time >= EXTENDED_TIMESTAMP;
        // After a format 0 header, the RTMP specification uses its absolute timestamp as the delta
        // for the next chunk. MediaMTX uses zero, so do the same.
        (self.timestamp, self.delta) = if format == 0 {
            (time, 0)
        } else {
            (self.timestamp.wrapping_add(time), time)
        };
        Some(self)
    }
}

#[cfg(test)]
mod tests;
