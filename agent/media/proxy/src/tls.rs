//! Terminates TLS for clients of the proxy. The certificate is reloaded when its file changes.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use mtxfleet_rtsp::Socket;
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Certificate {
    file: String,
    read: Mutex<(Option<SystemTime>, TlsAcceptor)>,
}

impl Certificate {
    pub(super) fn new(file: &str) -> io::Result<Self> {
        Ok(Self {
            file: file.to_owned(),
            read: Mutex::new((modified_time(file), acceptor(file)?)),
        })
    }

    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<Socket> {
        Ok(Socket::Tls(Box::new(
            timeout(HANDSHAKE_TIMEOUT, self.acceptor().accept(socket)).await??,
        )))
    }

    fn acceptor(&self) -> TlsAcceptor {
        let (read, acceptor) = &mut *self.read.lock().unwrap_or_else(PoisonError::into_inner);
        let now = modified_time(&self.file);
        // If loading fails, keep the old certificate. A renewal may still be writing the file.
        if now != *read
            && let Ok(new) = self::acceptor(&self.file)
        {
            *read = now;
            *acceptor = new;
        }
        acceptor.clone()
    }
}

fn modified_time(file: &str) -> Option<SystemTime> {
    std::fs::metadata(file)
        .and_then(|file| file.modified())
        .ok()
}

fn acceptor(file: &str) -> io::Result<TlsAcceptor> {
    let named = |why: &dyn std::fmt::Display| {
        io::Error::other(format!("cannot load the certificate in {file}: {why}"))
    };
    let file = Path::new(file);
    let chain =
        CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    // Like HAProxy, look in FILE.key if the file has no key.
    let key = PrivateKeyDer::from_pem_file(file)
        .or_else(|error| {
            PrivateKeyDer::from_pem_file(file.with_added_extension("key")).map_err(|_| error)
        })
        .map_err(|error| match error {
            pem::Error::NoItemsFound => named(&"the file has no private key"),
            error => named(&error),
        })?;
    let config = ServerConfig::builder().with_no_client_auth();
    let config = config
        .with_single_cert(chain.map_err(|error| named(&error))?, key)
        .map_err(|error| named(&error))?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}
