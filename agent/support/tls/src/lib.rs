//! TLS between a fleet's machines needs no authority: each node makes the same certificates of the cluster's key, and sealed gossip
//! says which of them it shows.

mod identity;
mod trust;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

pub use identity::Identity;
pub use trust::{Trusted, trusting};

/// SHA-256 of a certificate in small hexadecimal digits, as MediaMTX's `sourceFingerprint` has it.
pub fn fingerprint(der: &[u8]) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, der).as_ref())
}

/// Those of all certificates in a PEM text, in its order.
pub fn fingerprints(pem: &[u8]) -> impl Iterator<Item = String> {
    CertificateDer::pem_slice_iter(pem).map_while(Result::ok).map(|certificate| fingerprint(&certificate))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
