//! The one secret that members share, and what is derived from it.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::credentials::Credentials;

/// User name of the fleet's own credential in every member's MediaMTX.
pub const FLEET_USER: &str = "fleet";

/// The label keeps this use of the key apart from the gossip's seal, and from each other.
const FLEET_PASSWORD_LABEL: &[u8] = b"mtxfleet fleet password v1";

const AGENT_TOKEN_LABEL: &[u8] = b"mtxfleet agent token v1";

const SETTINGS_LABEL: &[u8] = b"mtxfleet settings v1";

const SETTINGS_TAG_LABEL: &[u8] = b"mtxfleet settings tag v1";

const AGENT_TLS_LABEL: &[u8] = b"mtxfleet agent certificate v1";

const SERVER_TLS_LABEL: &[u8] = b"mtxfleet server certificate v1";

const TICKET_LABEL: &[u8] = b"mtxfleet ticket v1";

const INVENTORY_LABEL: &[u8] = b"mtxfleet camera inventory v1";

/// 32 bytes, written as 64 hexadecimal digits. `Debug` shows none of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterKey([u8; 32]);

impl ClusterKey {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// # Errors
    /// What is wrong with the text, without showing it.
    pub fn from_hex(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u32>> = text.trim().chars().map(|c| c.to_digit(16)).collect();
        let Some(digits) = digits.filter(|digits| digits.len() == 64) else {
            return Err("must be 64 hexadecimal digits; make one with: openssl rand -hex 32".to_owned());
        };
        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
            *byte = (pair[0] * 16 + pair[1]) as u8;
        }
        Ok(Self(bytes))
    }

    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Password of [`FLEET_USER`]: the first 32 hexadecimal digits of HMAC-SHA256 (RFC 2104) over a label, so that it
    /// changes with the key and does not give it away.
    pub fn fleet_password(&self) -> String {
        self.derived::<16>(&[FLEET_PASSWORD_LABEL])
    }

    /// What agents show each other over HTTP, derived in the same way: 64 hexadecimal digits.
    pub fn agent_token(&self) -> String {
        self.derived::<32>(&[AGENT_TOKEN_LABEL])
    }

    /// The first 16 hexadecimal digits of HMAC-SHA256 over a label and `what`: nobody without the key can try passwords
    /// on it.
    pub fn inventory_hash(&self, what: &[u8]) -> String {
        self.derived::<8>(&[INVENTORY_LABEL, what])
    }

    /// Of the certificate that agents show through TLS.
    pub fn agent_seed(&self) -> [u8; 32] {
        self.mac(&[AGENT_TLS_LABEL])
    }

    /// Of MediaMTX's. It is open to the world, and whoever breaks into it is not to pass for an agent.
    pub fn server_seed(&self) -> [u8; 32] {
        self.mac(&[SERVER_TLS_LABEL])
    }

    /// With which the fleet's settings go from agent to agent.
    pub fn settings_key(&self) -> [u8; 32] {
        self.mac(&[SETTINGS_LABEL])
    }

    /// Tells whether settings on a disk are this fleet's.
    pub fn settings_tag(&self, known: u64) -> String {
        self.derived::<16>(&[SETTINGS_TAG_LABEL, &known.to_be_bytes()])
    }

    /// The first `BYTES` of HMAC-SHA256 over these, in hexadecimal.
    fn derived<const BYTES: usize>(&self, parts: &[&[u8]]) -> String {
        self.mac(parts)[..BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0).expect("HMAC takes keys of any length");
        parts.iter().for_each(|part| mac.update(part));
        mac.finalize().into_bytes().into()
    }

    /// Returns the 128-bit password of the ticket that replaces a user's password with the given hash.
    pub fn ticket_password(&self, user: &str, hash: &str) -> String {
        self.derived::<16>(&[TICKET_LABEL, user.as_bytes(), b":", hash.as_bytes()])
    }

    pub fn fleet_credentials(&self) -> Credentials {
        Credentials { user: FLEET_USER.to_owned(), password: self.fleet_password() }
    }
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(...)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fleet_password_is_the_hmac_of_its_label() {
        let key = ClusterKey::from_hex(&"0f".repeat(32)).unwrap();
        // printf 'mtxfleet fleet password v1' | openssl dgst -sha256 -mac HMAC -macopt hexkey:0f0f...
        assert_eq!(key.fleet_password(), "c5e94fe135603cb902cfb39059ba10a1");
        assert_ne!(ClusterKey::new([1; 32]).fleet_password(), key.fleet_password());
        assert_eq!(key.agent_token(), "d4c7ab4d472b2254a78b18007b15b7469222f37b1809d991d04fe6d5a37f85d3");
    }

    #[test]
    fn a_key_is_64_hexadecimal_digits_and_never_shown() {
        for wrong in ["", "0f", &"0g".repeat(32), &"0f".repeat(33), &"é".repeat(64)] {
            assert!(ClusterKey::from_hex(wrong).is_err(), "{wrong}");
        }
        assert!(!format!("{:?}", ClusterKey::new([0xab; 32])).contains("ab"));
    }
}
