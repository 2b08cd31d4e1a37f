//! The fuzzing entry point for this crate's parsers.

use crate::{ChunkReader, Commands, Message, Status, Tag};

/// Parses the bytes that follow an RTMP handshake.
///
/// # Panics
/// Panics if encoding a message changes it.
pub fn rtmp(mut bytes: &[u8]) {
    let mut reader = ChunkReader::default();
    let mut commands = Commands::default();
    while let Ok(Some(message)) = reader.read(&mut bytes) {
        _ = (
            commands.observe(&message),
            Status::from_message(&message),
            Tag::from_message(&message),
        );
        _ = (message.ping_response(), reader.take_acknowledgement());
        assert_eq!(Message::decode_all(&message.encode()).next(), Some(message));
    }
}
