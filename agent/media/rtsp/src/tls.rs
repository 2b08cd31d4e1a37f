//! The client side of RTSP over TLS (`rtsps://`). Workers use it to reach the fleet, and agents use
//! it to reach cameras and their own MediaMTX.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_tls::{Trusted, trusting};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::tunnel;

/// The TLS handshake timeout. A plain RTSP server may mistake the handshake for an incomplete
/// request and wait forever.
const HANDSHAKE: Duration = Duration::from_secs(5);

/// The server certificates to trust for `rtsps://`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Trust {
    /// Trust certificates that the system's certificate authorities issued for the host name in the
    /// URL that the client was given.
    #[default]
    Machine,
    /// Trust certificates that the authorities in this PEM file issued for the host name in the URL
    /// that the client was given.
    ///
    /// A self-signed server certificate also works if it is marked `CA:FALSE`. The file is read for
    /// each connection.
    Authorities(PathBuf),
    /// Trust only the certificate with this SHA-256 fingerprint, regardless of its names. Use
    /// hexadecimal with or without colons, as printed by `openssl x509 -fingerprint -sha256`.
    Certificate(String),
}

/// The TLS client settings for connecting to RTSP servers.
#[derive(Clone)]
#[expect(
    missing_debug_implementations,
    reason = "TlsConnector does not implement Debug"
)]
pub struct Tls {
    connector: TlsConnector,
    /// The file that the trusted CA certificates came from, if any.
    authorities: Option<PathBuf>,
    /// The name that every server certificate must contain. Workers connect to nodes by IP address,
    /// but all nodes present a certificate for the host name in the fleet's URL.
    name: ServerName<'static>,
}

impl Tls {
    /// Creates TLS client settings for connecting to the server name `host`, trusting the
    /// certificates that `trust` selects.
    ///
    /// # Errors
    ///
    /// Returns a message if `trust` or `host` is invalid.
    pub fn new(trust: &Trust, host: &str) -> Result<Self, String> {
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let config = match trust {
            Trust::Machine => {
                let verifier = rustls_platform_verifier::Verifier::new(provider)
                    .map_err(|error| format!("this machine's certificate authorities: {error}"))?;
                builder
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(verifier))
                    .with_no_client_auth()
            }
            Trust::Authorities(file) => {
                let roots =
                    authorities(file).map_err(|fault| format!("{}: {fault}", file.display()))?;
                builder.with_root_certificates(roots).with_no_client_auth()
            }
            Trust::Certificate(fingerprint) => trusting(Trusted::Only(sha256(fingerprint)?)),
        };

        let authorities = if let Trust::Authorities(file) = trust {
            Some(file.clone())
        } else {
            None
        };
        Ok(Self {
            connector: TlsConnector::from(Arc::new(config)),
            authorities,
            name: name(host)?,
        })
    }

    /// Returns the same trust settings for a different host.
    ///
    /// # Errors
    /// Fails if `host` is not a valid server name.
    #[doc(hidden)]
    pub fn for_host(&self, host: &str) -> Result<Self, String> {
        Ok(Self {
            name: name(host)?,
            ..self.clone()
        })
    }

    /// Creates settings that accept any certificate. Use this only for a server on this machine, at
    /// a local address.
    ///
    /// # Errors
    /// Never fails with the built-in crypto provider.
    #[doc(hidden)]
    pub fn of_this_machine() -> Result<Self, String> {
        let config = trusting(Trusted::Any);
        Ok(Self {
            connector: TlsConnector::from(Arc::new(config)),
            authorities: None,
            name: name("localhost")?,
        })
    }

    /// Returns a local address that tunnels one connection to a TLS server. This is the deprecated
    /// name of [`Self::tunnel`].
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or not trusted.
    #[deprecated = "use `tunnel` instead"]
    pub async fn door(&self, host: &str, port: u16) -> std::io::Result<SocketAddr> {
        self.tunnel(host, port).await
    }

    /// Connects to a server and returns a local address that tunnels one connection to it.
    ///
    /// # Errors
    /// Fails if the server is unreachable or not trusted.
    pub async fn tunnel(&self, host: &str, port: u16) -> std::io::Result<SocketAddr> {
        let server = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
        server.set_nodelay(true)?;
        tunnel::open(self.wrap(server).await?).await
    }

    /// Performs the TLS handshake on a connection.
    ///
    /// # Errors
    /// Fails if the server does not use TLS or is not trusted.
    pub async fn wrap(&self, server: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        // Reload the CA file so that it can be rotated. If it is unreadable, use the certificates
        // loaded at startup.
        let reload =
            |file: &PathBuf| Self::new(&Trust::Authorities(file.clone()), "localhost").ok();
        let connector = self
            .authorities
            .as_ref()
            .and_then(reload)
            .map_or_else(|| self.connector.clone(), |tls| tls.connector);
        let handshake =
            tokio::time::timeout(HANDSHAKE, connector.connect(self.name.clone(), server));
        let no_tls = |_| std::io::Error::other("the server did not respond to the TLS handshake");

        handshake.await.map_err(no_tls)?
    }
}

fn name(host: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|error| error.to_string())
}

fn authorities(file: &std::path::Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let pem = std::fs::read(file)
        .map(mtxfleet_wire::decode_pem)
        .map_err(|error| error.to_string())?;
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|error| error.to_string())?;
        roots.add(certificate).map_err(|error| error.to_string())?;
    }

    if roots.is_empty() {
        Err("the file contains no certificate".to_owned())
    } else {
        Ok(roots)
    }
}

fn sha256(hexadecimal: &str) -> Result<String, String> {
    let digits = hexadecimal.replace(':', "").to_ascii_lowercase();
    let fits = digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if fits {
        Ok(digits)
    } else {
        Err("a SHA-256 fingerprint is 64 hexadecimal digits".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_openssl_style_fingerprints_are_accepted() {
        let plain = "00ff".repeat(16);
        let colons: Vec<String> = plain
            .as_bytes()
            .chunks(2)
            .map(|p| String::from_utf8_lossy(p).into_owned())
            .collect();
        assert_eq!(sha256(&plain), sha256(&colons.join(":")));
        assert_eq!(sha256(&plain.to_uppercase()).as_ref(), Ok(&plain));

        for bad in [
            "",
            "00",
            &plain[1..],
            "zz".repeat(32).as_str(),
            "+f".repeat(32).as_str(),
            "é".repeat(32).as_str(),
        ] {
            assert!(sha256(bad).is_err(), "{bad}");
        }

        let nowhere = Trust::Authorities("/nowhere/ca.pem".into());
        assert!(
            Tls::new(&nowhere, "live.example")
                .err()
                .is_some_and(|fault| fault.contains("/nowhere/ca.pem"))
        );
    }
}
