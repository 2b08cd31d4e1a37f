//! Derives a self-signed certificate and its key from 32 secret bytes.
//!
//! Architecture invariant: the same bytes give the same certificate on every node and in every
//! release, because MediaMTX pins its hash. Ed25519 signatures are deterministic (RFC 8032), and
//! the DER encoding is written by hand so that no library upgrade can change it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;

// ASN.1 DER tags (X.690).
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

/// The `id-Ed25519` algorithm identifier (RFC 8410, section 3).
const ED25519: &[u8] = &[SEQUENCE, 5, 0x06, 3, 0x2b, 0x65, 0x70];
const COMMON_NAME: &[u8] = &[0x06, 3, 0x55, 0x04, 0x03];
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];
/// A validity period from 1970 with no expiry (RFC 5280, section 4.1.2.5). A wrong clock cannot
/// invalidate the certificate, and rotating the cluster key replaces it.
const UNLIMITED_VALIDITY: &[u8] = b"\x17\x0d700101000000Z\x18\x0f99991231235959Z";
/// The certificate's only X.509 extension, in DER: basic constraints with `cA` false, so that it is
/// not a certificate authority (RFC 5280, section 4.2.1.9).
const BASIC_CONSTRAINTS_NOT_CA: &[u8] = &[
    0xa3,
    13,
    SEQUENCE,
    11,
    SEQUENCE,
    9,
    0x06,
    3,
    0x55,
    0x1d,
    0x13,
    OCTET_STRING,
    2,
    SEQUENCE,
    0,
];

/// A self-signed certificate and its private key. The `Debug` output omits the key.
#[derive(Clone)]
pub struct Identity {
    certificate: Vec<u8>,
    /// The private key in PKCS #8 format.
    key: Vec<u8>,
}

impl Identity {
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a key");
        let public = pair.public_key().as_ref();
        // Give each certificate a distinct subject, because OpenSSL looks up trusted certificates
        // by name.
        let name = der(0x0c, &[b"mtxfleet ", super::hex(&public[..8]).as_bytes()]);
        let name = der(
            SEQUENCE,
            &[&der(SET, &[&der(SEQUENCE, &[COMMON_NAME, &name])])],
        );
        let serial = [INTEGER, 1, 1];
        let validity = der(SEQUENCE, &[UNLIMITED_VALIDITY]);
        let public_key_info = der(SEQUENCE, &[ED25519, &der(BIT_STRING, &[&[0], public])]);
        let signed = der(
            SEQUENCE,
            &[
                VERSION_3,
                &serial,
                ED25519,
                &name,
                &validity,
                &name,
                &public_key_info,
                BASIC_CONSTRAINTS_NOT_CA,
            ],
        );

        Self {
            certificate: der(
                SEQUENCE,
                &[
                    &signed,
                    ED25519,
                    &der(BIT_STRING, &[&[0], pair.sign(&signed).as_ref()]),
                ],
            ),
            key: der(
                SEQUENCE,
                &[
                    &[INTEGER, 1, 0],
                    ED25519,
                    &der(OCTET_STRING, &[&der(OCTET_STRING, &[seed])]),
                ],
            ),
        }
    }

    pub fn fingerprint(&self) -> String {
        super::fingerprint(&self.certificate)
    }

    /// Returns the public certificate in PEM format.
    pub fn certificate_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate)
    }

    /// Returns the certificate and the private key as one PEM text.
    pub fn secret_pem(&self) -> String {
        self.certificate_pem() + &pem("PRIVATE KEY", &self.key)
    }

    /// Returns a TLS server configuration that presents this certificate.
    pub fn server(&self) -> Arc<ServerConfig> {
        let builder =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder
            .with_safe_default_protocol_versions()
            .expect("ring supports the default protocol versions")
            .with_no_client_auth();
        let key = PrivatePkcs8KeyDer::from(self.key.clone()).into();
        Arc::new(
            builder
                .with_single_cert(vec![self.certificate.clone().into()], key)
                .expect("the key matches the certificate"),
        )
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.fingerprint())
    }
}

/// Encodes one DER value (X.690) of less than 64 KiB.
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
    let lines: String = der
        .chunks(48)
        .map(|line| STANDARD.encode(line) + "\n")
        .collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_stable_across_releases() {
        let identity = Identity::from_seed(&[7; 32]);
        assert_eq!(
            identity.fingerprint(),
            "36390ed116e0f99af57aee49e6d03c7a4adc463b69ae27ceb9db6d14a4662708"
        );
        assert_eq!(
            crate::fingerprints(identity.secret_pem().as_bytes()).collect::<Vec<_>>(),
            [identity.fingerprint()]
        );
        assert_ne!(
            Identity::from_seed(&[8; 32]).fingerprint(),
            identity.fingerprint()
        );
    }
}
