//! The cluster key, which is the one secret that all nodes share. The fleet's internal passwords,
//! tokens and certificates are derived from it.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::credentials::Credentials;

/// The user name of the fleet's internal account on every node's MediaMTX.
pub const FLEET_USER: &str = "fleet";

/// Each use of the key has its own label, which keeps the derived values independent of each other
/// and of gossip encryption.
const FLEET_PASSWORD_LABEL: &[u8] = b"mtxfleet fleet password v1";

const AGENT_TOKEN_LABEL: &[u8] = b"mtxfleet agent token v1";

const SETTINGS_LABEL: &[u8] = b"mtxfleet settings v1";

const SETTINGS_TAG_LABEL: &[u8] = b"mtxfleet settings tag v1";

const AGENT_TLS_LABEL: &[u8] = b"mtxfleet agent certificate v1";

const SERVER_TLS_LABEL: &[u8] = b"mtxfleet server certificate v1";
const RELOCATION_LABEL: &[u8] = b"mtxfleet balancer relocation v1";

const TICKET_LABEL: &[u8] = b"mtxfleet ticket v1";
const GRANT_LABEL: &[u8] = b"mtxfleet grant v1";

const INVENTORY_LABEL: &[u8] = b"mtxfleet camera inventory v1";

/// A 32-byte key, written as 64 hexadecimal digits. Its `Debug` output omits the key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterKey([u8; 32]);

impl ClusterKey {
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Parses a cluster key from its hexadecimal form.
    ///
    /// # Errors
    ///
    /// Fails if the text is not 64 hexadecimal digits. The message does not include the text.
    pub fn from_hex(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u32>> = text.trim().chars().map(|c| c.to_digit(16)).collect();
        let Some(digits) = digits.filter(|digits| digits.len() == 64) else {
            return Err(
                "must be 64 hexadecimal digits; generate a key with `openssl rand -hex 32`"
                    .to_owned(),
            );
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

    /// Returns the password of [`FLEET_USER`]. It is the first 32 hexadecimal digits of an
    /// HMAC-SHA256 (RFC 2104) of a label, so it changes with the key but does not reveal it.
    pub fn fleet_password(&self) -> String {
        self.derived::<16>(&[FLEET_PASSWORD_LABEL])
    }

    /// Returns the bearer token that agents present to each other, as 64 hexadecimal digits.
    pub fn agent_token(&self) -> String {
        self.derived::<32>(&[AGENT_TOKEN_LABEL])
    }

    /// Returns a keyed hash of inventory data, as 16 hexadecimal digits. The key prevents guessing
    /// camera passwords from the published hash.
    pub fn inventory_hash(&self, what: &[u8]) -> String {
        self.derived::<8>(&[INVENTORY_LABEL, what])
    }

    /// Returns the seed of the agents' TLS certificate.
    pub fn agent_seed(&self) -> [u8; 32] {
        self.mac(&[AGENT_TLS_LABEL])
    }

    /// Returns the seed of MediaMTX's TLS certificate. It is separate so that an attacker who
    /// compromises the publicly exposed MediaMTX cannot impersonate an agent.
    pub fn server_seed(&self) -> [u8; 32] {
        self.mac(&[SERVER_TLS_LABEL])
    }

    /// Returns the key with which balancers authenticate each other when they move connections.
    pub fn relocation_key(&self) -> [u8; 32] {
        self.mac(&[RELOCATION_LABEL])
    }

    /// Returns the key that encrypts the fleet settings in transit between agents.
    pub fn settings_key(&self) -> [u8; 32] {
        self.mac(&[SETTINGS_LABEL])
    }

    /// Returns a tag that identifies saved settings as belonging to this fleet.
    pub fn settings_tag(&self, known: u64) -> String {
        self.derived::<16>(&[SETTINGS_TAG_LABEL, &known.to_be_bytes()])
    }

    /// Returns the first `BYTES` bytes of the HMAC-SHA256 of `parts`, in hexadecimal.
    fn derived<const BYTES: usize>(&self, parts: &[&[u8]]) -> String {
        self.mac(parts)[..BYTES]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    fn mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0)
            .expect("HMAC takes keys of any length");
        parts.iter().for_each(|part| mac.update(part));
        mac.finalize().into_bytes().into()
    }

    /// Returns the 128-bit password of a ticket, which is the substitute credential that balancers
    /// use for a user. `hash` is the hash of the user's real password.
    pub fn ticket_password(&self, user: &str, hash: &str) -> String {
        self.derived::<16>(&[TICKET_LABEL, user.as_bytes(), b":", hash.as_bytes()])
    }

    /// Returns the 128-bit signature of a session grant. `scope` describes what the grant allows.
    pub fn grant_signature(&self, scope: &str) -> String {
        self.derived::<16>(&[GRANT_LABEL, scope.as_bytes()])
    }

    pub fn fleet_credentials(&self) -> Credentials {
        Credentials {
            user: FLEET_USER.to_owned(),
            password: self.fleet_password(),
        }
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
        // The expected value is the start of the output of `printf 'mtxfleet fleet password v1' |
        // openssl dgst -sha256 -mac HMAC -macopt hexkey:0f0f...`.
        assert_eq!(key.fleet_password(), "c5e94fe135603cb902cfb39059ba10a1");
        assert_ne!(
            ClusterKey::new([1; 32]).fleet_password(),
            key.fleet_password()
        );
        assert_eq!(
            key.agent_token(),
            "d4c7ab4d472b2254a78b18007b15b7469222f37b1809d991d04fe6d5a37f85d3"
        );
    }

    #[test]
    fn a_key_is_64_hexadecimal_digits_and_never_shown() {
        for wrong in [
            "",
            "0f",
            &"0g".repeat(32),
            &"0f".repeat(33),
            &"é".repeat(64),
        ] {
            assert!(ClusterKey::from_hex(wrong).is_err(), "{wrong}");
        }
        assert!(!format!("{:?}", ClusterKey::new([0xab; 32])).contains("ab"));
    }
}
