//! Verifies the API server's certificate against the service account's `ca.crt`.
//!
//! A small cluster may use one self-signed certificate as both its authority and its server
//! certificate. Kubernetes' own clients accept that, but the standard verifier of rustls rejects
//! any server certificate that is an authority.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

#[derive(Debug)]
pub(super) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    standard: Arc<WebPkiServerVerifier>,
}

impl Authorities {
    pub(super) fn from_pem(pem: &[u8]) -> anyhow::Result<Self> {
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let provider = Arc::new(ring::default_provider());
        let standard =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        Ok(Self {
            certificates,
            standard,
        })
    }

    pub(super) fn into_client_config(self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.dangerous();
        Ok(builder
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth())
    }
}

impl ServerCertVerifier for Authorities {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self
            .certificates
            .iter()
            .any(|trusted| trusted.as_ref() == presented.as_ref())
        {
            verify_server_name(&ParsedCertificate::try_from(presented)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.standard
            .verify_server_cert(presented, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A self-signed authority, and a server certificate that it has issued. Both name the address
    /// 10.96.0.1.
    const AUTHORITY: &str = "\
-----BEGIN CERTIFICATE-----
MIIBgjCCASigAwIBAgIUKp3Z3Q22SPjfWgd9NTXOmJYZu/IwCgYIKoZIzj0EAwIw
DTELMAkGA1UEAwwCY2EwIBcNMjYxMjI3MDk0MTM0WhgPMjEyNjEyMDMwOTQxMzRa
MA0xCzAJBgNVBAMMAmNhMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAElJ9Wm07N
H7B02NevOS1hjyOH9q0DFIjJlsBPlOvhlgwmwITmI0GAe4vWH9fMEKvviqnE9YBr
GO1Bo/ZY5Y/Ui6NkMGIwHQYDVR0OBBYEFGYxVr4xGMItnuaP+jkO1Zt09WLyMB8G
A1UdIwQYMBaAFGYxVr4xGMItnuaP+jkO1Zt09WLyMA8GA1UdEwEB/wQFMAMBAf8w
DwYDVR0RBAgwBocECmAAATAKBggqhkjOPQQDAgNIADBFAiEAsPolJyuTHLzy6SxF
EHVMxibZbVfbe8h/oqf05YJ+yfgCIFOp+iAukBZeK5Dod7s17r55fMLpgXTqsPvh
y2MuK9TH
-----END CERTIFICATE-----";
    const ISSUED: &str = "\
-----BEGIN CERTIFICATE-----
MIIBfTCCASOgAwIBAgIUepZSgSm2tc3C420pphlcTw7h8FcwCgYIKoZIzj0EAwIw
DTELMAkGA1UEAwwCY2EwIBcNMjYxMjI3MDk0MTM0WhgPMjEyNjEyMDMwOTQxMzRa
MA4xDDAKBgNVBAMMA2FwaTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABDtKmHvR
pOgZqQuAx8u0iu3OH/Fr1/pvnHOwETerMf5gnXU0uihUht8SdqvWPJyGd5jYKoao
eirzuqZwQgUfN0CjXjBcMB0GA1UdDgQWBBSqpe6O/07Bgfr+gQSGPKgJFSH7hjAf
BgNVHSMEGDAWgBRmMVa+MRjCLZ7mj/o5DtWbdPVi8jAPBgNVHREECDAGhwQKYAAB
MAkGA1UdEwQCMAAwCgYIKoZIzj0EAwIDSAAwRQIgRlSDYfnzWfnvcZl0KXIZohwL
PgbbXY603frgwokXegECIQDitz70LbmoFguFOpCdcLrS1AeYL+FEz5nmiviKDi7X
sQ==
-----END CERTIFICATE-----";

    fn accepts(trusted: &str, presented: &str, address: &str) -> bool {
        let presented = CertificateDer::from_pem_slice(presented.as_bytes()).unwrap();
        let name = address.try_into().unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(2_000_000_000));
        Authorities::from_pem(trusted.as_bytes())
            .unwrap()
            .verify_server_cert(&presented, &[], &name, &[], now)
            .is_ok()
    }

    #[test]
    fn server_may_present_the_authority_or_a_certificate_that_it_issued() {
        for presented in [AUTHORITY, ISSUED] {
            assert!(accepts(AUTHORITY, presented, "10.96.0.1"));
            assert!(!accepts(AUTHORITY, presented, "10.96.0.2"));
        }
        assert!(!accepts(ISSUED, AUTHORITY, "10.96.0.1"));
    }

    #[test]
    fn file_without_certificates_is_an_error() {
        assert!(Authorities::from_pem(b"").is_err());
    }
}
