//! The kinds of connection that carry RTSP.

use std::any::Any;
use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

pub trait Duplex: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin + Any {}
impl<T: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin + Any> Duplex for T {}

#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    /// TLS directly over TCP.
    Tls(Box<dyn Duplex>),
    /// A stream that is decoded from other connections, such as an HTTP tunnel.
    Layered {
        stream: Box<dyn Duplex>,
        over_tls: bool,
    },
}

impl Socket {
    /// Wraps a stream that has no encryption underneath.
    pub fn plaintext(stream: impl Duplex) -> Self {
        Self::Layered {
            stream: Box::new(stream),
            over_tls: false,
        }
    }

    /// Whether TLS protects the bytes on the network.
    pub const fn is_encrypted(&self) -> bool {
        matches!(self, Self::Tls(_) | Self::Layered { over_tls: true, .. })
    }

    fn stream(self: Pin<&mut Self>) -> Pin<&mut dyn Duplex> {
        Pin::new(match self.get_mut() {
            Self::Tcp(tcp) => tcp,
            Self::Tls(stream) | Self::Layered { stream, .. } => &mut **stream,
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(tcp) => tcp.is_write_vectored(),
            Self::Tls(stream) | Self::Layered { stream, .. } => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}
