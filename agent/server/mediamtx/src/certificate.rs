//! Finds the certificate of a TLS-only MediaMTX through a handshake. The agent needs this when it
//! cannot read the certificate file, for example because the path is relative to MediaMTX's working
//! directory. Balancers verify the announced fingerprint.

use std::time::Duration;

use mtxfleet_rtsp::tls::Tls;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// The minimum interval between two TLS handshakes with MediaMTX. The handshake is not repeated on
/// each poll, because MediaMTX logs every connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct CertificateProbe {
    last: Option<(Instant, String)>,
}

impl CertificateProbe {
    /// Returns the fingerprint of the certificate that this machine's MediaMTX presents.
    ///
    /// If the TLS handshake fails, returns the last known fingerprint, so that balancers do not
    /// stop verifying the certificate.
    pub(super) async fn fingerprint(&mut self, host: &str, port: u16) -> Option<String> {
        if self
            .last
            .as_ref()
            .is_none_or(|(probed, _)| probed.elapsed() >= PROBE_INTERVAL)
            && let Ok(Some(fingerprint)) = timeout(PROBE_TIMEOUT, probe(host, port)).await
        {
            self.last = Some((Instant::now(), fingerprint));
        }

        self.last
            .as_ref()
            .map(|(_, fingerprint)| fingerprint.clone())
    }
}

async fn probe(host: &str, port: u16) -> Option<String> {
    let socket = TcpStream::connect((host, port)).await.ok()?;
    let stream = Tls::of_this_machine().ok()?.wrap(socket).await.ok()?;
    Some(mtxfleet_tls::fingerprint(
        stream.get_ref().1.peer_certificates()?.first()?,
    ))
}

#[cfg(test)]
mod tests {
    use mtxfleet_tls::Identity;

    use super::*;

    #[tokio::test]
    async fn probe_finds_the_certificate_that_the_server_presents() {
        let identity = Identity::from_seed(&[1; 32]);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let config = identity.server();
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            _ = rustls::ServerConnection::new(config)
                .unwrap()
                .complete_io(&mut socket);
        });
        assert_eq!(probe("127.0.0.1", port).await, Some(identity.fingerprint()));
    }
}
