//! Serializes chitchat messages, and compresses those that do not fit in one datagram.

use std::io;

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use zstd::bulk::{Compressor, Decompressor};

use super::counters::RejectReason;

/// The maximum size of a gossip message in bytes, compressed or not. A chitchat delta is at most
/// 65,507 bytes, and a digest has about 60 bytes per node.
pub const MAX_MESSAGE: usize = 1 << 20;

/// The zstd compression level. chitchat already compresses deltas, so only digests benefit. Their
/// entries differ in only a few bytes. Level -1 skips entropy coding, and compresses digests as
/// well as the normal levels do in half the time.
const LEVEL: i32 = -1;

pub struct Codec {
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
    raw: Vec<u8>,
    compressed: Vec<u8>,
}

impl Codec {
    /// # Errors
    /// Fails if zstd cannot allocate its tables.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            compressor: Compressor::new(LEVEL)?,
            decompressor: Decompressor::new()?,
            raw: Vec::new(),
            compressed: Vec::new(),
        })
    }

    /// Returns the encoded message and its uncompressed length, which is 0 if it is not compressed.
    /// A message that fits in `max_body` bytes (one datagram) is not compressed.
    pub fn encode(&mut self, message: &ChitchatMessage, max_body: usize) -> (&[u8], u32) {
        self.raw.clear();
        message.serialize(&mut self.raw);
        let raw_length = self.raw.len();
        if raw_length <= max_body {
            return (&self.raw, 0);
        }

        self.compressed.clear();
        // Reserve only the uncompressed size. A message that does not shrink is sent uncompressed.
        self.compressed.reserve(raw_length);
        match (
            self.compressor
                .compress_to_buffer(&self.raw, &mut self.compressed),
            u32::try_from(raw_length),
        ) {
            (Ok(length), Ok(raw_length)) if length < self.raw.len() => {
                (&self.compressed, raw_length)
            }
            _ => (&self.raw, 0),
        }
    }

    /// # Errors
    /// Returns [`RejectReason::Oversize`], without decompressing, if the message exceeds
    /// [`MAX_MESSAGE`] bytes. Returns [`RejectReason::Unreadable`] if it cannot be decoded.
    pub fn decode(
        &mut self,
        bytes: &[u8],
        raw_length: u32,
    ) -> Result<ChitchatMessage, RejectReason> {
        let mut raw = bytes;
        if raw_length > 0 {
            let raw_length = raw_length as usize;
            if raw_length > MAX_MESSAGE {
                return Err(RejectReason::Oversize);
            }

            if self.raw.len() < raw_length {
                self.raw.resize(raw_length, 0);
            }
            let buffer = &mut self.raw[..raw_length];
            match self.decompressor.decompress_to_buffer(bytes, buffer) {
                Ok(length) if length == raw_length => raw = &self.raw[..raw_length],
                _ => return Err(RejectReason::Unreadable),
            }
        }

        ChitchatMessage::deserialize(&mut raw).map_err(|_| RejectReason::Unreadable)
    }
}

/// Edits a received digest so that chitchat does not send its sender any state of the `dead` nodes.
/// For each dead node that the digest omits, it adds an entry that claims to have all values.
///
/// A restarted agent counts the grace period of dead nodes from its own start, so it remembers them
/// longer than its peers do. Without this edit, chitchat would send those peers the dead nodes'
/// state first in every handshake, leaving no room in the delta for live nodes. A peer that has
/// never seen the dead nodes learns their IDs from this node's digest and lists them in the next
/// round.
pub fn withhold_dead_nodes(
    message: &mut ChitchatMessage,
    dead: &[ChitchatId],
) -> Result<(), RejectReason> {
    if let ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. } = message
        && !dead.is_empty()
    {
        // A digest can be edited only in serialized form, which is a count followed by entries. If
        // an ID appears twice, the later entry wins.
        let listed = digest.serialize_to_vec();
        let count = usize::from(u16::from_le_bytes([listed[0], listed[1]])) + dead.len();
        let mut bytes = u16::try_from(count)
            .map_err(|_| RejectReason::Oversize)?
            .serialize_to_vec();
        for id in dead {
            id.serialize(&mut bytes);
            // The fields are the heartbeat, the last garbage-collected version and the maximum
            // version.
            [0, 0, u64::MAX]
                .iter()
                .for_each(|field| field.serialize(&mut bytes));
        }

        bytes.extend(&listed[2..]);
        *digest =
            Deserializable::deserialize(&mut &bytes[..]).map_err(|_| RejectReason::Unreadable)?;
    }

    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds the SYN message of a fleet with `nodes` nodes. A chitchat digest can be constructed
    /// only by deserializing it.
    pub fn syn(nodes: u64) -> ChitchatMessage {
        let mut bytes = 45_139_u16.to_le_bytes().to_vec();
        bytes.extend([0, 0]);
        bytes.extend((nodes as u16).to_le_bytes());
        for node in 0..nodes {
            let address = ([10, 0, (node >> 8) as u8, node as u8], 7946).into();
            ChitchatId::new(
                format!("distribution-{node}"),
                1_700_000_000_000 + node,
                address,
            )
            .serialize(&mut bytes);
            for field in [node * 7_919 % 100_003, 0, node] {
                field.serialize(&mut bytes);
            }
        }

        "fleet".serialize(&mut bytes);
        ChitchatMessage::deserialize(&mut &bytes[..]).unwrap()
    }

    #[test]
    fn only_messages_larger_than_a_datagram_are_compressed() {
        let mut codec = Codec::new().unwrap();
        for (nodes, compressed) in [(1, false), (10, false), (30, true), (1_000, true)] {
            let message = syn(nodes);
            let (bytes, raw_length) = codec.encode(&message, 1_100);
            let bytes = bytes.to_vec();
            println!(
                "digest of {nodes} nodes: {} bytes, {} sent",
                message.serialized_len(),
                bytes.len()
            );
            assert_eq!(raw_length > 0, compressed);
            assert!(bytes.len() <= message.serialized_len());
            assert_eq!(codec.decode(&bytes, raw_length), Ok(message));
        }
    }

    #[test]
    fn oversize_message_is_rejected_before_decompression() {
        let mut codec = Codec::new().unwrap();
        let bomb = zstd::bulk::compress(&vec![0; 100 * MAX_MESSAGE], 1).unwrap();
        assert_eq!(codec.decode(&bomb, u32::MAX), Err(RejectReason::Oversize));
        assert_eq!(
            codec.decode(&bomb, MAX_MESSAGE as u32 + 1),
            Err(RejectReason::Oversize)
        );

        // Decompression stops at the declared length if the data is longer.
        assert_eq!(codec.decode(&bomb, 1_000), Err(RejectReason::Unreadable));
        assert!(codec.raw.capacity() <= MAX_MESSAGE);

        // Data that is shorter than the declared length is rejected too.
        let short = zstd::bulk::compress(&[0; 10], 1).unwrap();
        assert_eq!(codec.decode(&short, 11), Err(RejectReason::Unreadable));

        // The codec still works after these errors.
        let (bytes, raw_length) = codec.encode(&syn(30), 100);
        let bytes = bytes.to_vec();
        assert_eq!(codec.decode(&bytes, raw_length), Ok(syn(30)));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 0..300),
            raw_length in prop_oneof![Just(0), any::<u32>(), 0..2_000_u32],
            kind in 0..5_u8,
        ) {
            // A valid header lets the input reach deeper into the parser.
            if bytes.len() > 4 {
                bytes[..2].copy_from_slice(&45_139_u16.to_le_bytes());
                bytes[2..4].copy_from_slice(&[0, kind]);
            }
            let _ = Codec::new().unwrap().decode(&bytes, raw_length);
        }
    }
}
