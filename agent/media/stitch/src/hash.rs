//! The content hash by which the same frame is recognized on two legs, or on a leg and in a
//! recording.

use mtxfleet_codec::{Codec, NalSink, RtpPacket, depacketize};
use xxhash_rust::xxh3::Xxh3Default;

/// Hashes the slices of one access unit, so the result does not depend on packetization or on
/// repeated parameter sets. An access unit without slices is hashed in full.
pub fn content_hash(codec: Codec, packets: &[RtpPacket]) -> u64 {
    if codec == Codec::Other {
        let mut hash = Xxh3Default::new();
        packets
            .iter()
            .for_each(|packet| hash.update(&packet.payload));
        return hash.digest();
    }

    let hash = |slices_only| {
        let mut hasher = Hasher {
            codec,
            slices_only,
            hash: Xxh3Default::new(),
            nal_len: None,
            has_slice: false,
        };
        depacketize(codec, packets, &mut hasher);
        hasher.end_nal();
        (hasher.has_slice, hasher.hash.digest())
    };

    match hash(true) {
        (true, of_slices) => of_slices,
        (false, _) => hash(false).1,
    }
}

/// Hashes each NAL unit together with its length, so that moving a boundary changes the hash.
struct Hasher {
    codec: Codec,
    slices_only: bool,
    hash: Xxh3Default,
    /// The length so far of the NAL unit that is being hashed.
    nal_len: Option<u64>,
    has_slice: bool,
}

impl Hasher {
    fn end_nal(&mut self) {
        if let Some(length) = self.nal_len.take() {
            self.hash.update(&length.to_le_bytes());
        }
    }
}

impl NalSink for Hasher {
    fn begin(&mut self, header: &[u8]) {
        self.end_nal();
        let is_slice = self.codec.nal_kind(header).is_slice();
        self.has_slice |= is_slice;
        if is_slice || !self.slices_only {
            self.nal_len = Some(0);
            self.data(header);
        }
    }

    fn data(&mut self, data: &[u8]) {
        if let Some(length) = &mut self.nal_len {
            *length += data.len() as u64;
            self.hash.update(data);
        }
    }

    fn opaque(&mut self, payload: &[u8]) {
        self.end_nal();
        if !self.slices_only {
            self.hash.update(payload);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(payloads: &[&[u8]]) -> u64 {
        let packet = |payload: &&[u8]| RtpPacket::new(0, 0, false, payload.to_vec().into());
        content_hash(
            Codec::H264,
            &payloads.iter().map(packet).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn hash_depends_on_the_slices_and_not_on_their_packetization() {
        let whole = hash(&[&[0x67, 1], &[0x65, 0xaa, 0xbb, 0xcc]]);
        assert_eq!(
            whole,
            hash(&[&[0x06, 9], &[0x7c, 0x85, 0xaa], &[0x7c, 0x45, 0xbb, 0xcc]])
        );
        assert_eq!(
            whole,
            hash(&[
                &[0x7c, 0x87, 1, 0, 0, 0, 1, 0x65, 0xaa],
                &[0x7c, 0x47, 0xbb, 0xcc]
            ])
        );

        assert_ne!(whole, hash(&[&[0x67, 1], &[0x65, 0xaa, 0xbb, 0xcd]]));
        assert_ne!(
            hash(&[&[0x41, 1, 2], &[0x41, 3]]),
            hash(&[&[0x41, 1], &[0x41, 2, 0x41, 3]])
        );
        assert_ne!(hash(&[&[0x06, 1]]), hash(&[&[0x06, 2]]));
    }
}
