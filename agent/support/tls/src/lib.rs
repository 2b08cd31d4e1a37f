//! TLS between a fleet's machines without a certificate authority. Every node derives the same
//! certificates from the cluster key, and advertises their fingerprints in encrypted gossip.
//! Clients pin those fingerprints. [`proof`] identifies those machines where TLS cannot.

mod identity;
pub mod proof;
mod trust;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

pub use identity::Identity;
pub use trust::{Trusted, trusting};

/// Returns the certificate's SHA-256 hash in lowercase hexadecimal, the format of MediaMTX's
/// `sourceFingerprint`.
pub fn fingerprint(der: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, der).as_ref())
}

/// Returns the fingerprints of all certificates in a PEM text, in order.
pub fn fingerprints(pem: &[u8]) -> impl Iterator<Item = String> {
    CertificateDer::pem_slice_iter(pem)
        .map_while(Result::ok)
        .map(|certificate| fingerprint(&certificate))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
