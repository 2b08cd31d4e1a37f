//! Parses as much of RTMP as the balancer needs to forward a publisher's messages unchanged. It
//! does no I/O.
//!
//! No RTMP library is used, because the balancer must read chunks exactly as MediaMTX does and must
//! send the parser's state to a new process during an upgrade.
//!
//! - `chunk` reassembles [`Message`]s from the chunk stream.
//! - `command` finds the stream that a client asks for and the server's response, using `amf`.
//! - `tag` recognises sequence headers and keyframes.
//!
//! Section numbers refer to Adobe's RTMP specification 1.0.

mod amf;

mod chunk;

mod command;

mod message;

mod tag;

pub mod fuzzing;

pub use chunk::{ChunkError, ChunkReader};
pub use command::{Commands, Request, Status, UnreadableCommand};
pub use message::Message;
pub use tag::{Content, Tag, Track};

/// The first byte of a connection without encryption (section 5.2.2).
pub const VERSION_PLAIN: u8 = 3;
/// The first byte of an RTMPE connection.
pub const VERSION_ENCRYPTED: u8 = 6;

/// The length of the version byte and the first handshake packet (C0 and C1, or S0 and S1).
pub const HELLO_BYTES: usize = 1 + 1536;
/// The length of the whole handshake in one direction. Chunks follow it.
pub const HANDSHAKE_BYTES: usize = HELLO_BYTES + 1536;
