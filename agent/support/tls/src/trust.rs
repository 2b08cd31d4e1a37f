//! Verifies server certificates by pinned fingerprint, optionally falling back to the system's
//! certificate authorities.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_platform_verifier::Verifier;

static RING: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

/// The system's certificate authorities. They are loaded on first use, because a minimal container
/// has none.
static AUTHORITIES: LazyLock<Result<Verifier, Error>> =
    LazyLock::new(|| Verifier::new(Arc::clone(&RING)));

/// The server certificates that a client accepts. In every case the server must prove that it has
/// the private key.
#[derive(Debug, Clone)]
pub enum Trusted {
    Any,
    /// Accepts only the certificate with this [`fingerprint`](crate::fingerprint), regardless of
    /// its host names.
    Only(String),
    /// Accepts the certificates with these fingerprints, and also any certificate that the system's
    /// certificate authorities have issued.
    Also(Vec<String>),
}

pub fn trusting(trusted: Trusted) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&RING))
        .with_safe_default_protocol_versions();
    let builder = builder
        .expect("ring supports the default protocol versions")
        .dangerous();
    builder
        .with_custom_certificate_verifier(Arc::new(trusted))
        .with_no_client_auth()
}

impl ServerCertVerifier for Trusted {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fingerprint = crate::fingerprint(presented);
        match self {
            Self::Only(trusted) if *trusted != fingerprint => Err(Error::General(
                "the server's certificate does not match the pinned fingerprint".to_owned(),
            )),
            Self::Also(trusted) if !trusted.contains(&fingerprint) => AUTHORITIES
                .as_ref()
                .map_err(Clone::clone)?
                .verify_server_cert(presented, intermediates, name, ocsp, now),
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &RING.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &RING.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        RING.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;
    use crate::Identity;

    fn handshake_succeeds(trusted: Trusted, server: &Identity) -> bool {
        let client =
            ClientConnection::new(Arc::new(trusting(trusted)), "localhost".try_into().unwrap())
                .unwrap();
        let mut ends = [
            Connection::from(client),
            ServerConnection::new(server.server()).unwrap().into(),
        ];
        while ends.iter().any(|end| end.is_handshaking()) {
            let mut sent = Vec::new();
            ends[0].write_tls(&mut sent).unwrap();
            assert!(
                ends[1].read_tls(&mut &sent[..]).unwrap() > 0,
                "the handshake is deadlocked"
            );
            if ends[1].process_new_packets().is_err() {
                return false;
            }
            ends.reverse();
        }

        true
    }

    #[test]
    fn certificate_of_another_fleet_is_rejected() {
        let ours = Identity::from_seed(&[1; 32]);
        let other = Identity::from_seed(&[2; 32]);
        for trusted in [
            Trusted::Only(ours.fingerprint()),
            Trusted::Also(vec![ours.fingerprint()]),
        ] {
            assert!(
                handshake_succeeds(trusted.clone(), &ours)
                    && !handshake_succeeds(trusted.clone(), &other),
                "{trusted:?}"
            );
        }

        assert!(handshake_succeeds(Trusted::Any, &other));
    }
}
