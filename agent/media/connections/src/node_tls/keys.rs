//! The TLS 1.3 traffic keys of one direction (RFC 8446, sections 5.3 and 7). [`Cipher`] is the only
//! place that makes a nonce, and it never makes the same one twice.

use std::io;

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use ring::hkdf;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

/// The maximum number of TLS key updates that are tried when deriving the current traffic secret
/// from the first.
///
/// At the highest bit rates, rustls updates its key a few times per day.
const MAX_KEY_UPDATES: usize = 100_000;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Suite {
    Aes128Gcm,
    Aes256Gcm,
    Chacha20Poly1305,
}

/// Key material. It has no `Debug` output, and is overwritten when it is dropped.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Secret(pub Vec<u8>);

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// The traffic secret and the next record number of one direction.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Direction {
    pub suite: Suite,
    pub secret: Secret,
    pub sequence: u64,
}

struct OutputLength(usize);

impl hkdf::KeyType for OutputLength {
    fn len(&self) -> usize {
        self.0
    }
}

pub(super) fn invalid(why: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("TLS connection to the node: {why}"),
    )
}

impl Direction {
    /// Derives the current TLS traffic secret, by applying key updates to the connection's first
    /// `secret` until it yields the `iv` that is in use.
    pub(super) fn find(suite: Suite, secret: Secret, iv: &[u8], sequence: u64) -> io::Result<Self> {
        let mut direction = Self {
            suite,
            secret,
            sequence,
        };
        for _ in 0..MAX_KEY_UPDATES {
            if direction.expand("iv", NONCE_LEN)?.0 == iv {
                return Ok(Self {
                    sequence,
                    ..direction
                });
            }
            direction = direction.updated()?;
        }

        Err(invalid("the traffic secret is unknown"))
    }

    /// Returns the traffic secret that follows this one after a TLS key update (RFC 8446, section
    /// 7.2).
    fn updated(&self) -> io::Result<Self> {
        Ok(Self {
            suite: self.suite,
            secret: self.expand("traffic upd", self.secret.0.len())?,
            sequence: 0,
        })
    }

    /// `HKDF-Expand-Label` with an empty context (RFC 8446, section 7.1).
    fn expand(&self, label: &str, length: usize) -> io::Result<Secret> {
        let hash = if matches!(self.suite, Suite::Aes256Gcm) {
            hkdf::HKDF_SHA384
        } else {
            hkdf::HKDF_SHA256
        };
        let label = format!("tls13 {label}");
        let info: [&[u8]; 4] = [
            &(length as u16).to_be_bytes(),
            &[label.len() as u8],
            label.as_bytes(),
            &[0],
        ];
        let secret = hkdf::Prk::new_less_safe(hash, &self.secret.0);
        let mut output = Secret(vec![0; length]);
        let expanded = secret
            .expand(&info, OutputLength(length))
            .and_then(|material| material.fill(&mut output.0));

        expanded
            .map(|()| output)
            .map_err(|_| invalid("cannot derive a key"))
    }
}

pub(super) struct Cipher {
    direction: Direction,
    key: LessSafeKey,
    iv: Secret,
}

impl Cipher {
    pub(super) fn new(direction: Direction) -> io::Result<Self> {
        let algorithm = match direction.suite {
            Suite::Aes128Gcm => &aead::AES_128_GCM,
            Suite::Aes256Gcm => &aead::AES_256_GCM,
            Suite::Chacha20Poly1305 => &aead::CHACHA20_POLY1305,
        };
        let key = UnboundKey::new(algorithm, &direction.expand("key", algorithm.key_len())?.0);
        let key = LessSafeKey::new(key.map_err(|_| invalid("cannot derive a key"))?);
        Ok(Self {
            key,
            iv: direction.expand("iv", NONCE_LEN)?,
            direction,
        })
    }

    pub(super) const fn direction(&self) -> &Direction {
        &self.direction
    }

    pub(super) fn update_key(&mut self) -> io::Result<()> {
        *self = Self::new(self.direction.updated()?)?;
        Ok(())
    }

    pub(super) fn seal(&mut self, header: &[u8], content: &mut [u8]) -> io::Result<Tag> {
        let nonce = self.next_nonce()?;
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(header), content);
        tag.map_err(|_| invalid("cannot encrypt a record"))
    }

    /// Decrypts a TLS record in place. Returns `None` if the record fails authentication.
    pub(super) fn open<'a>(&mut self, header: &[u8], record: &'a mut [u8]) -> Option<&'a [u8]> {
        let nonce = self.next_nonce().ok()?;
        self.key
            .open_in_place(nonce, Aad::from(header), record)
            .ok()
            .map(|content| &*content)
    }

    fn next_nonce(&mut self) -> io::Result<Nonce> {
        let sequence = self.direction.sequence;
        let mut nonce = [0; NONCE_LEN];
        self.direction.sequence = sequence
            .checked_add(1)
            .ok_or_else(|| invalid("the record numbers are used up"))?;
        nonce[NONCE_LEN - 8..].copy_from_slice(&sequence.to_be_bytes());
        nonce
            .iter_mut()
            .zip(&self.iv.0)
            .for_each(|(byte, iv)| *byte ^= iv);
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}
