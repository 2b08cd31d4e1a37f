//! Loads the TLS certificate of the HTTP API, and reloads it when its files change.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use mtxfleet_wire::decode_pem;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

/// The paths of a certificate chain and its private key, both in PEM format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The server certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The modification times of the certificate file and the key file.
type ModifiedTimes = [Option<SystemTime>; 2];

#[derive(Debug)]
struct Current {
    files: CertificateFiles,
    loaded: Mutex<(ModifiedTimes, Arc<CertifiedKey>)>,
}

impl CertificateFiles {
    /// Builds a TLS acceptor that follows changes to the files.
    ///
    /// # Errors
    /// Returns the name of the file that cannot be loaded, and the reason.
    pub fn acceptor(self) -> io::Result<TlsAcceptor> {
        let loaded = Mutex::new((self.modified(), Arc::new(self.read()?)));
        let current = Arc::new(Current {
            files: self,
            loaded,
        });
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        Ok(TlsAcceptor::from(Arc::new(
            builder.with_no_client_auth().with_cert_resolver(current),
        )))
    }

    fn modified(&self) -> ModifiedTimes {
        [&self.certificate, &self.key].map(|file| {
            std::fs::metadata(file)
                .and_then(|file| file.modified())
                .ok()
        })
    }

    fn read(&self) -> io::Result<CertifiedKey> {
        let fault = |file: &Path, error: &dyn std::fmt::Display| {
            io::Error::other(format!("{}: {error}", file.display()))
        };
        let read = |file: &Path| {
            std::fs::read(file)
                .map(decode_pem)
                .map_err(|error| fault(file, &error))
        };
        let chain = CertificateDer::pem_slice_iter(&read(&self.certificate)?)
            .collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| fault(&self.certificate, &error))?;
        if chain.is_empty() {
            return Err(fault(
                &self.certificate,
                &"the file contains no certificate",
            ));
        }

        let key = PrivateKeyDer::from_pem_slice(&read(&self.key)?)
            .map_err(|error| fault(&self.key, &error))?;
        CertifiedKey::from_der(chain, key, &ring::default_provider())
            .map_err(|error| fault(&self.key, &error))
    }
}

impl ResolvesServerCert for Current {
    /// Checks both files on every handshake. This is cheap enough, because browsers open few
    /// connections.
    fn resolve(&self, _client: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let modified = self.files.modified();
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.0 != modified {
            match self.files.read() {
                Ok(key) => *loaded = (modified, Arc::new(key)),
                // A certificate renewal may so far have replaced only one of the two files, so keep
                // the previous certificate.
                Err(fault) => {
                    tracing::warn!(
                        %fault,
                        "cannot reload the HTTP API certificate, keeping the previous one"
                    )
                }
            }
        }

        Some(Arc::clone(&loaded.1))
    }
}
