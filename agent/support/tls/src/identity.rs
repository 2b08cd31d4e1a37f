//! A certificate and its key, made of 32 secret bytes.
//!
//! Architecture invariant: the same bytes give the same certificate on every node and in every release, since MediaMTX trusts one by its
//! hash. Ed25519 signs without chance (RFC 8032), and the encoding is written out here, where no new version of a library changes it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;

const INTEGER: u8 = 0x02;
const BITS: u8 = 0x03;
const OCTETS: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

/// The algorithm (RFC 8410, section 3).
const ED25519: &[u8] = &[SEQUENCE, 5, 0x06, 3, 0x2b, 0x65, 0x70];
const COMMON_NAME: &[u8] = &[0x06, 3, 0x55, 0x04, 0x03];
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];
/// From 1970 on, and without an end (RFC 5280, section 4.1.2.5): no clock is wrong enough, and a new cluster key renews it.
const ALWAYS: &[u8] = b"\x17\x0d700101000000Z\x18\x0f99991231235959Z";
/// The one extension: basic constraints, of no authority.
const NO_AUTHORITY: &[u8] = &[0xa3, 13, SEQUENCE, 11, SEQUENCE, 9, 0x06, 3, 0x55, 0x1d, 0x13, OCTETS, 2, SEQUENCE, 0];

/// Signed by itself. `Debug` shows no key.
#[derive(Clone)]
pub struct Identity {
    certificate: Vec<u8>,
    /// PKCS #8.
    key: Vec<u8>,
}

impl Identity {
    #[must_use]
    pub fn of(seed: &[u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a key");
        let public = pair.public_key().as_ref();
        // OpenSSL tells those that it trusts apart by their names.
        let name = der(0x0c, &[b"mtxfleet ", super::hex(&public[..8]).as_bytes()]);
        let name = der(SEQUENCE, &[&der(SET, &[&der(SEQUENCE, &[COMMON_NAME, &name])])]);
        let (serial, validity) = ([INTEGER, 1, 1], der(SEQUENCE, &[ALWAYS]));
        let of = der(SEQUENCE, &[ED25519, &der(BITS, &[&[0], public])]);
        let signed = der(SEQUENCE, &[VERSION_3, &serial, ED25519, &name, &validity, &name, &of, NO_AUTHORITY]);
        Self {
            certificate: der(SEQUENCE, &[&signed, ED25519, &der(BITS, &[&[0], pair.sign(&signed).as_ref()])]),
            key: der(SEQUENCE, &[&[INTEGER, 1, 0], ED25519, &der(OCTETS, &[&der(OCTETS, &[seed])])]),
        }
    }

    pub fn fingerprint(&self) -> String {
        super::fingerprint(&self.certificate)
    }

    /// For anybody.
    pub fn certificate_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate)
    }

    /// The certificate and its key, for one file.
    pub fn secret_pem(&self) -> String {
        self.certificate_pem() + &pem("PRIVATE KEY", &self.key)
    }

    /// A server that shows it.
    pub fn server(&self) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("ring has them").with_no_client_auth();
        let key = PrivatePkcs8KeyDer::from(self.key.clone()).into();
        Arc::new(
            builder.with_single_cert(vec![self.certificate.clone().into()], key).expect("they were made as a pair"),
        )
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.fingerprint())
    }
}

/// One value of X.690, of less than 64 KiB.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let head = match (content.len() as u16).to_be_bytes() {
        [0, short @ ..0x80] => vec![tag, short],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [head, content].concat()
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_certificate_that_it_gave_in_every_release() {
        let identity = Identity::of(&[7; 32]);
        assert_eq!(identity.fingerprint(), "36390ed116e0f99af57aee49e6d03c7a4adc463b69ae27ceb9db6d14a4662708");
        assert_eq!(crate::fingerprints(identity.secret_pem().as_bytes()).collect::<Vec<_>>(), [identity.fingerprint()]);
        assert_ne!(Identity::of(&[8; 32]).fingerprint(), identity.fingerprint());
    }
}
