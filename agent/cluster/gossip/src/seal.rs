//! Encrypts and authenticates gossip datagrams. A datagram has this layout, with field sizes in
//! bytes:
//!
//! ```text
//! plaintext      version (1)  cluster tag (4)  nonce: random per run (16), counter (8)
//! encrypted      node id (1 + n)  address (1 + 4 or 16, 2)  generation (8)  part (2)  parts (2)  raw length (4)  body
//! plaintext      Poly1305 tag (16)
//! ```
//!
//! The cipher is XChaCha20-Poly1305, with a key derived from the cluster key and the cluster name.
//! The version, the cluster tag and the cluster name are associated data, so decryption requires
//! both the right key and the right cluster. The cluster tag is four bytes of a hash and provides
//! no security. It only lets datagrams from another cluster be counted separately. Nothing after
//! the nonce is parsed before it is authenticated.
//!
//! A nonce is never reused, because it consists of 128 random bits chosen at each start followed by
//! a counter.
//!
//! A datagram is not bound to its receiver, so a datagram sent to node A can be replayed once to
//! node B. This is harmless, because its content is old and chitchat's versions and heartbeats only
//! move forward.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Buf as _;
use hmac::{Hmac, Mac};
use mtxfleet_gossip_cipher::{Cipher, NONCE, TAG};
use mtxfleet_wire::{ClusterName, NodeId};
use sha2::{Digest, Sha256};

use super::counters::RejectReason;

/// The maximum UDP payload, in bytes. It fits the minimum IPv6 MTU of 1,280 bytes with room for a
/// tunnel, and matches QUIC's minimum (RFC 9000, section 14).
pub const MAX_DATAGRAM: usize = 1_200;

const VERSION: u8 = 1;
const CLEAR: usize = 1 + 4;
/// The size of the version, the cluster tag, the nonce, the shortest encrypted header (a 1-byte
/// node ID and IPv4), an empty body and the authentication tag.
const MIN_DATAGRAM: usize = CLEAR + NONCE + 2 + 7 + 8 + 8 + TAG;

/// The sender of a datagram, as stated in the authenticated header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pub node: NodeId,
    /// The sender's advertised address.
    pub address: SocketAddr,
    /// The sender's start time in milliseconds, which increases with each start.
    pub generation: u64,
}

/// The position of a datagram within its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// The sender's datagram counter, which restarts when the sender does. The fragments of a
    /// message have consecutive counters.
    pub counter: u64,
    pub index: u16,
    pub count: u16,
    /// The message's uncompressed length, or 0 if it is not compressed.
    pub raw_length: u32,
}

impl Part {
    /// Whether the datagram is a [`super::probe::Probe`] and not a fragment of a gossip message.
    pub const fn is_probe(&self) -> bool {
        self.count == 0
    }

    /// Returns the counter of the message's first fragment, which identifies the message. Returns
    /// `None` if the fields are inconsistent.
    pub fn message(&self) -> Option<u64> {
        if self.index >= self.count {
            return None;
        }
        self.counter.checked_sub(u64::from(self.index))
    }
}

/// Encrypts datagrams from one sender in one cluster. Clones share the counter, so that no nonce is
/// reused.
#[derive(Clone)]
pub struct Sealer {
    cipher: Cipher,
    cluster: ClusterBinding,
    sender: Vec<u8>,
    nonce: [u8; NONCE],
    next_counter: Arc<AtomicU64>,
}

impl Sealer {
    /// Creates a `Sealer`, which encrypts datagrams. `random` must be freshly drawn from the
    /// operating system's generator on each start.
    #[must_use]
    pub fn new(cluster: &ClusterName, key: &[u8; 32], sender: &Sender, random: [u8; 16]) -> Self {
        let mut nonce = [0; NONCE];
        nonce[..16].copy_from_slice(&random);
        Self {
            cipher: cipher(cluster, key),
            cluster: ClusterBinding::new(cluster),
            sender: encode_sender(sender),
            nonce,
            next_counter: Arc::new(AtomicU64::new(1)),
        }
    }

    /// Returns the number of body bytes that fit in one datagram.
    pub fn max_body(&self) -> usize {
        MAX_DATAGRAM - CLEAR - NONCE - self.sender.len() - 8 - TAG
    }

    /// Reserves `count` consecutive counters and returns the first.
    pub fn take_counters(&self, count: u16) -> u64 {
        self.next_counter.fetch_add(count.into(), Relaxed)
    }

    /// Replaces the contents of `out` with the encrypted datagram. `body` must not be longer than
    /// [`Sealer::max_body`].
    pub fn seal(&mut self, part: Part, body: &[u8], out: &mut Vec<u8>) {
        debug_assert!(body.len() <= self.max_body());
        self.nonce[16..].copy_from_slice(&part.counter.to_be_bytes());
        out.clear();
        out.extend_from_slice(&self.cluster.clear);
        out.extend_from_slice(&self.nonce);
        out.extend_from_slice(&self.sender);
        out.extend_from_slice(&part.index.to_be_bytes());
        out.extend_from_slice(&part.count.to_be_bytes());
        out.extend_from_slice(&part.raw_length.to_be_bytes());
        out.extend_from_slice(body);

        let tag = self.cipher.seal(
            &self.nonce,
            &self.cluster.associated,
            &mut out[CLEAR + NONCE..],
        );
        out.extend_from_slice(&tag);
    }
}

/// Decrypts datagrams from the members of one cluster, using any of the configured keys.
pub struct Opener {
    ciphers: Vec<Cipher>,
    cluster: ClusterBinding,
}

/// An authenticated and decrypted datagram.
#[derive(Debug)]
pub struct Opened<'a> {
    pub sender: Sender,
    pub part: Part,
    pub body: &'a [u8],
    /// The index of the key that decrypted the datagram. Key 0 is the one that this node encrypts
    /// with.
    pub key: usize,
}

impl Opener {
    #[must_use]
    pub fn new(cluster: &ClusterName, keys: &[[u8; 32]]) -> Self {
        Self {
            ciphers: keys.iter().map(|key| cipher(cluster, key)).collect(),
            cluster: ClusterBinding::new(cluster),
        }
    }

    /// Authenticates and decrypts `datagram` in place.
    ///
    /// # Errors
    /// Returns [`RejectReason::Truncated`], [`RejectReason::Oversize`],
    /// [`RejectReason::OtherCluster`] or [`RejectReason::Forged`] without parsing the encrypted
    /// part. Returns [`RejectReason::Unreadable`] if the datagram is authentic but its header is
    /// malformed.
    pub fn open<'a>(&self, datagram: &'a mut [u8]) -> Result<Opened<'a>, RejectReason> {
        if datagram.len() > MAX_DATAGRAM {
            return Err(RejectReason::Oversize);
        }
        if datagram.len() < MIN_DATAGRAM || datagram[0] != VERSION {
            return Err(RejectReason::Truncated);
        }

        let (clear, rest) = datagram.split_at_mut(CLEAR);
        if *clear != self.cluster.clear {
            return Err(RejectReason::OtherCluster);
        }

        let (nonce, rest) = rest
            .split_first_chunk_mut::<NONCE>()
            .ok_or(RejectReason::Truncated)?;
        let (sealed, tag) = rest
            .split_last_chunk_mut::<TAG>()
            .ok_or(RejectReason::Truncated)?;

        // The cipher verifies the tag before decrypting, so trying a wrong key leaves the bytes
        // unchanged.
        let key = self
            .ciphers
            .iter()
            .position(|cipher| cipher.open(nonce, &self.cluster.associated, sealed, tag))
            .ok_or(RejectReason::Forged)?;
        let counter = u64::from_be_bytes(
            nonce[16..]
                .try_into()
                .map_err(|_| RejectReason::Truncated)?,
        );
        let (sender, part, body) = decode(counter, sealed).ok_or(RejectReason::Unreadable)?;

        Ok(Opened {
            sender,
            part,
            body,
            key,
        })
    }
}

/// The plaintext prefix and the associated data that bind a datagram to its cluster.
#[derive(Clone)]
struct ClusterBinding {
    clear: [u8; CLEAR],
    associated: Vec<u8>,
}

impl ClusterBinding {
    fn new(cluster: &ClusterName) -> Self {
        let hash = Sha256::digest(cluster.as_str().as_bytes());
        let clear = [VERSION, hash[0], hash[1], hash[2], hash[3]];
        let mut associated = b"mtxfleet gossip\0".to_vec();
        associated.extend_from_slice(&clear);
        associated.extend_from_slice(cluster.as_str().as_bytes());
        Self { clear, associated }
    }
}

/// Derives the gossip cipher from the cluster key. Gossip needs its own key because the cluster key
/// has other uses too.
fn cipher(cluster: &ClusterName, cluster_key: &[u8; 32]) -> Cipher {
    let mut mac = <Hmac<Sha256> as hmac::KeyInit>::new_from_slice(cluster_key)
        .expect("HMAC takes keys of any length");
    mac.update(b"mtxfleet gossip datagrams v1\0");
    mac.update(cluster.as_str().as_bytes());
    Cipher::new(&mac.finalize().into_bytes().into())
}

fn encode_sender(sender: &Sender) -> Vec<u8> {
    let id = sender.node.as_str().as_bytes();
    let mut bytes = Vec::with_capacity(id.len() + 28);
    bytes.push(id.len() as u8);
    bytes.extend_from_slice(id);

    match sender.address.ip() {
        IpAddr::V4(ip) => {
            bytes.push(4);
            bytes.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            bytes.push(6);
            bytes.extend_from_slice(&ip.octets());
        }
    }

    bytes.extend_from_slice(&sender.address.port().to_be_bytes());
    bytes.extend_from_slice(&sender.generation.to_be_bytes());
    bytes
}

pub(crate) fn decode(counter: u64, bytes: &[u8]) -> Option<(Sender, Part, &[u8])> {
    let (&id_length, rest) = bytes.split_first()?;
    let (id, mut rest) = rest.split_at_checked(id_length.into())?;
    let node = NodeId::new(std::str::from_utf8(id).ok()?).ok()?;
    let ip = match rest.try_get_u8().ok()? {
        4 => IpAddr::V4(rest.try_get_u32().ok()?.into()),
        6 => IpAddr::V6(rest.try_get_u128().ok()?.into()),
        _ => return None,
    };
    let address = SocketAddr::new(ip, rest.try_get_u16().ok()?);
    let sender = Sender {
        node,
        address,
        generation: rest.try_get_u64().ok()?,
    };
    let index = rest.try_get_u16().ok()?;
    let count = rest.try_get_u16().ok()?;
    let part = Part {
        counter,
        index,
        count,
        raw_length: rest.try_get_u32().ok()?,
    };

    Some((sender, part, rest))
}

#[cfg(test)]
#[path = "tests/seal.rs"]
mod tests;
