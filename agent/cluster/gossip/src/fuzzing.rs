//! What `fuzz/` tries.

use mtxfleet_wire::ClusterName;

use crate::codec::Codec;
use crate::seal::{self, Opener};

/// What anybody may send to the port of gossip; and what a member may have sealed.
pub fn gossip(bytes: &[u8]) {
    let Ok(cluster) = ClusterName::new("fuzz") else { return };
    let _ = Opener::new(&cluster, &[[1; 32]]).open(&mut bytes.to_vec());
    let _ = seal::decode(0, bytes);
    if let (Ok(mut codec), Some((length, rest))) = (Codec::new(), bytes.split_first_chunk()) {
        let _ = codec.decode(rest, u32::from_be_bytes(*length));
        let _ = codec.decode(bytes, 0);
    }
}
