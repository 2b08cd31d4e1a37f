//! A TLS connection to a node that can be handed to another process.
//!
//! rustls performs the handshake and normally carries all data. It cannot resume an established
//! connection, so a handover extracts the traffic secrets, and [`record_layer`] carries the
//! connection from then on.

pub(crate) mod fuzzing;
mod keys;
mod record_layer;

use std::io::{self, IoSlice, Read as _, Write as _};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use keys::{Direction, Secret, Suite};
pub use record_layer::TlsSnapshot;
use record_layer::{Flags, RecordLayer, record_length};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConnectionTrafficSecrets, KeyLog};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

#[derive(Debug)]
pub(crate) enum NodeTls {
    Rustls(Box<TlsStream<Transport>>, Arc<Secrets>),
    Resumed(Box<RecordLayer>),
    /// The connection is unusable, because an attempt to extract its TLS secrets for a handover
    /// failed.
    Broken,
}

/// The first application traffic secrets of a TLS 1.3 connection.
#[derive(Default)]
pub(crate) struct Secrets {
    client: OnceLock<Secret>,
    server: OnceLock<Secret>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

impl KeyLog for Secrets {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        match label {
            "CLIENT_TRAFFIC_SECRET_0" => _ = self.client.set(Secret(secret.to_vec())),
            "SERVER_TRAFFIC_SECRET_0" => _ = self.server.set(Secret(secret.to_vec())),
            _ => {}
        }
    }
}

/// The TCP connection under rustls. It keeps a copy of any incomplete TLS record, because rustls
/// buffers such a record but does not give it back for a handover.
#[derive(Debug)]
pub(crate) struct Transport {
    tcp: TcpStream,
    incomplete: Vec<u8>,
    is_write_closed: bool,
}

impl NodeTls {
    pub(crate) async fn connect(mut config: ClientConfig, tcp: TcpStream) -> io::Result<Self> {
        let secrets = Arc::new(Secrets::default());
        config.enable_secret_extraction = true;
        config.key_log = secrets.clone();
        let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
        let transport = Transport {
            tcp,
            incomplete: Vec::new(),
            is_write_closed: false,
        };
        let stream = TlsConnector::from(Arc::new(config)).connect(name, transport);
        Ok(Self::Rustls(Box::new(stream.await?), secrets))
    }

    pub(crate) fn resume(tcp: TcpStream, snapshot: TlsSnapshot) -> io::Result<Self> {
        Ok(Self::Resumed(Box::new(RecordLayer::new(tcp, snapshot)?)))
    }

    /// Whether the connection can be handed over to another process. That is possible only with TLS
    /// 1.3.
    pub(crate) fn can_hand_over(&self) -> bool {
        match self {
            Self::Rustls(_, secrets) => secrets.client.get().is_some(),
            Self::Resumed(_) => true,
            Self::Broken => false,
        }
    }

    pub(crate) fn tcp_mut(&mut self) -> Option<&mut TcpStream> {
        match self {
            Self::Rustls(stream, _) => Some(&mut stream.get_mut().0.tcp),
            Self::Resumed(layer) => Some(&mut layer.tcp),
            Self::Broken => None,
        }
    }

    /// Returns the state from which another process can continue. The connection stays usable in
    /// this process, in case the handover fails.
    pub(crate) fn snapshot(&mut self) -> io::Result<TlsSnapshot> {
        if !self.can_hand_over() {
            return Err(io::Error::other(
                "the connection to the node does not use TLS 1.3",
            ));
        }

        let layer = match std::mem::replace(self, Self::Broken) {
            Self::Rustls(stream, secrets) => Box::new(leave_rustls(*stream, &secrets)?),
            Self::Resumed(layer) => layer,
            Self::Broken => return Err(io::ErrorKind::NotConnected.into()),
        };
        let snapshot = layer.snapshot();
        *self = Self::Resumed(layer);
        snapshot
    }

    fn stream(self: Pin<&mut Self>) -> io::Result<Pin<&mut dyn mtxfleet_rtsp::Duplex>> {
        match self.get_mut() {
            Self::Rustls(stream, _) => Ok(Pin::new(&mut **stream)),
            Self::Resumed(layer) => Ok(Pin::new(&mut **layer)),
            Self::Broken => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

fn leave_rustls(stream: TlsStream<Transport>, secrets: &Secrets) -> io::Result<RecordLayer> {
    let (
        Transport {
            tcp,
            incomplete,
            is_write_closed,
        },
        mut connection,
    ) = stream.into_inner();
    let mut plaintext = Vec::new();
    let mut unsent = Vec::new();

    // This succeeds only after a `close_notify`. Otherwise it ends with `WouldBlock` once the
    // buffer is empty.
    let is_read_closed = connection.reader().read_to_end(&mut plaintext).is_ok();

    // After the node asks for a key update, rustls changes its key immediately but holds back the
    // announcement until the next write. Without this write, the node would never learn of the new
    // key.
    _ = connection.writer().write(&[])?;

    while connection.wants_write() {
        connection.write_tls(&mut unsent)?;
    }
    let extracted = connection
        .dangerous_extract_secrets()
        .map_err(io::Error::other)?;
    let direction = |(sequence, keys): (u64, ConnectionTrafficSecrets),
                     first: &OnceLock<Secret>| {
        let (suite, iv) = match keys {
            ConnectionTrafficSecrets::Aes128Gcm { iv, .. } => (Suite::Aes128Gcm, iv),
            ConnectionTrafficSecrets::Aes256Gcm { iv, .. } => (Suite::Aes256Gcm, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { iv, .. } => (Suite::Chacha20Poly1305, iv),
            _ => {
                return Err(io::Error::other(
                    "the connection to the node uses an unknown cipher",
                ));
            }
        };
        let first = first
            .get()
            .ok_or_else(|| io::Error::other("the traffic secret was not recorded"))?;

        Direction::find(suite, first.clone(), iv.as_ref(), sequence)
    };

    let send = direction(extracted.tx, &secrets.client)?;
    let receive = direction(extracted.rx, &secrets.server)?;
    let flags = Flags {
        is_read_closed,
        is_write_closed,
        owes_key_update: false,
    };
    RecordLayer::new(
        tcp,
        TlsSnapshot {
            send,
            receive,
            received: incomplete,
            plaintext,
            unsent,
            flags,
        },
    )
}

impl AsyncRead for NodeTls {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for NodeTls {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buffer))?;
        self.incomplete.extend_from_slice(&buffer.filled()[start..]);
        let mut complete = 0;
        while let Some(length) = record_length(&self.incomplete[complete..]) {
            complete += length;
        }
        self.incomplete.drain(..complete);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_write_closed = true;
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
