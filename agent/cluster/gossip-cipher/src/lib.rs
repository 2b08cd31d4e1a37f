//! A non-generic wrapper around XChaCha20-Poly1305 for gossip. The cipher libraries are generic, so
//! their code is compiled in the crate that uses them. This separate crate is optimised even in
//! debug builds, where the cipher would otherwise take a third of an agent's CPU time.

use chacha20poly1305::aead::AeadInOut as _;
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305};

pub const NONCE: usize = 24;
pub const TAG: usize = 16;

#[derive(Clone)]
pub struct Cipher(XChaCha20Poly1305);

impl Cipher {
    #[must_use]
    pub fn new(key: &[u8; 32]) -> Self {
        Self(XChaCha20Poly1305::new(&(*key).into()))
    }

    /// Encrypts `text` in place and returns a tag that also covers `associated`. Never reuse a
    /// nonce.
    #[must_use]
    pub fn seal(&self, nonce: &[u8; NONCE], associated: &[u8], text: &mut [u8]) -> [u8; TAG] {
        let tag = self
            .0
            .encrypt_inout_detached(&(*nonce).into(), associated, text.into());
        tag.expect("a datagram is far below the cipher's limit of 256 GiB")
            .into()
    }

    /// Decrypts `sealed` in place and returns true if the tag is valid. Otherwise the data is left
    /// unchanged.
    #[must_use]
    pub fn open(
        &self,
        nonce: &[u8; NONCE],
        associated: &[u8],
        sealed: &mut [u8],
        tag: &[u8; TAG],
    ) -> bool {
        self.0
            .decrypt_inout_detached(&(*nonce).into(), associated, sealed.into(), &(*tag).into())
            .is_ok()
    }
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher")
    }
}
