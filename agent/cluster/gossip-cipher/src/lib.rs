//! XChaCha20-Poly1305 without type parameters. The libraries' code is generic and is compiled where it is used: here it is
//! optimised in debug builds, too, where it was a third of what an agent does.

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

    /// Encrypts in place; the tag also covers what is `associated`. A nonce must never come twice.
    #[must_use]
    pub fn seal(&self, nonce: &[u8; NONCE], associated: &[u8], text: &mut [u8]) -> [u8; TAG] {
        let tag = self.0.encrypt_inout_detached(&(*nonce).into(), associated, text.into());
        tag.expect("it is far shorter than the cipher's limit of 256 GiB").into()
    }

    /// Decrypts in place, if the tag is right; else nothing is changed.
    #[must_use]
    pub fn open(&self, nonce: &[u8; NONCE], associated: &[u8], sealed: &mut [u8], tag: &[u8; TAG]) -> bool {
        self.0.decrypt_inout_detached(&(*nonce).into(), associated, sealed.into(), &(*tag).into()).is_ok()
    }
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher")
    }
}
