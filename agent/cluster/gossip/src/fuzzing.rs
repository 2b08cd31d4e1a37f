//! The entry point for the gossip fuzz target in `fuzz/`.

use mtxfleet_wire::ClusterName;

use crate::codec::Codec;
use crate::seal::{self, Opener};

/// Passes `bytes` to the parser for unauthenticated datagrams and to the parsers for decrypted
/// content.
pub fn gossip(bytes: &[u8]) {
    let Ok(cluster) = ClusterName::new("fuzz") else {
        return;
    };
    let _ = Opener::new(&cluster, &[[1; 32]]).open(&mut bytes.to_vec());
    let _ = seal::decode(0, bytes);
    if let (Ok(mut codec), Some((length, rest))) = (Codec::new(), bytes.split_first_chunk()) {
        let _ = codec.decode(rest, u32::from_be_bytes(*length));
        let _ = codec.decode(bytes, 0);
    }
}
