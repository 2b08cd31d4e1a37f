//! Tests of the chunk reader. Each input is also read one byte at a time.

use bytes::BytesMut;

use super::*;
use crate::message::{AUDIO, VIDEO};

fn read_all(bytes: &[u8]) -> Result<Vec<Message>, ChunkError> {
    let [whole, bytewise] = [bytes.len(), 1].map(|step| {
        let mut reader = ChunkReader::default();
        let mut buffer = BytesMut::new();
        let mut messages = Vec::new();
        for piece in bytes.chunks(step) {
            buffer.extend_from_slice(piece);
            while let Some(message) = reader.read(&mut buffer)? {
                messages.push(message);
            }
        }
        assert!(buffer.is_empty(), "{} bytes are left", buffer.len());
        Ok::<_, ChunkError>(messages)
    });

    assert_eq!(whole, bytewise);
    whole
}

fn message(kind: u8, timestamp: u32, body: &[u8]) -> Message {
    Message {
        kind,
        timestamp,
        stream: 1,
        body: body.to_vec(),
    }
}

fn chunk_size(size: u32) -> Vec<u8> {
    Message::control(SET_CHUNK_SIZE, &size.to_be_bytes())
        .encode()
        .to_vec()
}

#[test]
fn short_headers_inherit_from_the_previous_chunk() {
    let chunks: [&[u8]; 5] = [
        &[0x04, 0, 3, 232, 0, 0, 1, AUDIO, 1, 0, 0, 0, b'a'],
        &[0xc4, b'b'],
        &[0x84, 0, 0, 20, b'c'],
        &[0xc4, b'd'],
        &[0x44, 0, 0, 5, 0, 0, 2, VIDEO, b'e', b'f'],
    ];
    let audio = [(1000, b"a"), (1000, b"b"), (1020, b"c"), (1040, b"d")]
        .map(|(time, body)| message(AUDIO, time, body));
    assert_eq!(
        read_all(&chunks.concat()),
        Ok([&audio[..], &[message(VIDEO, 1045, b"ef")]].concat())
    );
}

#[test]
fn interleaved_messages_with_extended_timestamps_and_ids_are_reassembled() {
    let chunks: [&[u8]; 5] = [
        &chunk_size(2),
        &[
            0x06, 255, 255, 255, 0, 0, 5, VIDEO, 1, 0, 0, 0, 1, 0, 0, 0, b'v', b'i',
        ],
        &[0x01, 0, 1, 0, 0, 7, 0, 0, 1, AUDIO, 1, 0, 0, 0, b'a'],
        &[0xc6, 1, 0, 0, 0, b'd', b'e'],
        &[0xc6, 1, 0, 0, 0, b'o'],
    ];
    let messages = read_all(&chunks.concat()).unwrap();
    assert_eq!(
        messages[1..],
        [message(AUDIO, 7, b"a"), message(VIDEO, 1 << 24, b"video")]
    );
}

#[test]
fn aborted_message_is_discarded() {
    let start = [
        &[0x06, 0, 0, 0, 0, 0, 200, VIDEO, 1, 0, 0, 0][..],
        &[0; 128],
    ]
    .concat();
    let next = [0x06, 0, 0, 40, 0, 0, 1, VIDEO, 1, 0, 0, 0, b'v'];
    let abort = Message::control(ABORT, &[0, 0, 0, 6]).encode();
    assert_eq!(
        read_all(&[&start[..], &abort, &next].concat()).unwrap()[1..],
        [message(VIDEO, 40, b"v")]
    );

    let without_length = read_all(&[&start[..], &abort, &[0xc6], &next].concat()).unwrap();
    assert_eq!(
        without_length[1..],
        [message(VIDEO, 0, b""), message(VIDEO, 40, b"v")]
    );
    assert_eq!(
        read_all(&[&start[..], &next].concat()),
        Err(ChunkError::Interrupted(6))
    );
}

#[test]
fn encoded_messages_can_be_read_from_any_message_onwards() {
    let messages = [0, 0xff_fffe, 0xff_ffff, u32::MAX].map(|time| message(VIDEO, time, &[7; 300]));
    for first in 0..messages.len() {
        let encoded: Vec<u8> = messages[first..].iter().flat_map(Message::encode).collect();
        assert_eq!(
            Vec::from_iter(Message::decode_all(&encoded)),
            messages[first..]
        );
        let connection = [&Message::max_chunk_size().encode()[..], &encoded].concat();
        assert_eq!(read_all(&connection).unwrap()[1..], messages[first..]);
    }
}

#[test]
fn invalid_and_oversized_input_is_rejected() {
    let many: Vec<u8> = (0..=64)
        .flat_map(|id| [0, id, 0, 0, 0, 0, 0, 0, AUDIO, 1, 0, 0, 0])
        .collect();
    for (bytes, error) in [
        (vec![0xc5], ChunkError::NoHeader(5)),
        (chunk_size(0), ChunkError::ChunkSize),
        (chunk_size(MAX_MESSAGE_BYTES + 1), ChunkError::ChunkSize),
        (
            vec![6, 0, 0, 0, 255, 255, 255, VIDEO, 1, 0, 0, 0],
            ChunkError::MessageSize(0xff_ffff),
        ),
        (many, ChunkError::TooManyStreams),
    ] {
        assert_eq!(read_all(&bytes), Err(error));
    }
}

#[test]
fn incomplete_messages_share_one_memory_limit() {
    let mut reader = ChunkReader::with_chunk_size(8 << 20);
    let results = [4, 5, 6].map(|id| {
        let chunk = [
            &[id, 0, 0, 0, 0x90, 0, 0, VIDEO, 1, 0, 0, 0][..],
            &vec![0; 8 << 20],
        ]
        .concat();
        reader.read(&mut &chunk[..])
    });
    assert_eq!(
        results,
        [Ok(None), Ok(None), Err(ChunkError::TooManyStreams)]
    );
}

#[test]
fn acknowledgement_is_due_once_per_window() {
    let mut reader = ChunkReader::default();
    let mut acknowledgement_after = |message: Message| {
        reader.read(&mut message.encode()).unwrap();
        reader
            .take_acknowledgement()
            .map(|acknowledgement| acknowledgement.body)
    };
    let audio = message(AUDIO, 0, &[0; 100]);
    assert_eq!(
        acknowledgement_after(audio.clone()),
        None,
        "the peer has not set a window"
    );
    assert_eq!(
        acknowledgement_after(Message::control(WINDOW_SIZE, &3300_u32.to_be_bytes())),
        None
    );
    assert_eq!(
        acknowledgement_after(audio.clone()),
        Some((3073_u32 + 112 + 16 + 112).to_be_bytes().to_vec())
    );
    assert_eq!(acknowledgement_after(audio), None);
}
