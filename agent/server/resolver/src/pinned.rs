//! TLS connections to an owner, with the certificate pinned to the fingerprint that the owner
//! advertises in gossip.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_node::effect::StreamOwner;
use mtxfleet_reader::{Tls, Trust, open_tunnel};
use mtxfleet_wire::Rtsps;
use tokio::net::TcpStream;
use tokio_util::io::InspectReader;

/// The timeout for connecting to an owner. A machine that is down does not refuse connections, so
/// only a timeout detects it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct PinnedServer {
    /// The `host:port` of the owner's RTSPS server.
    pub address: String,
    fingerprint: String,
}

impl PinnedServer {
    pub(super) fn from_owner(owner: &StreamOwner) -> Option<Self> {
        Self::at(&owner.rtsp, owner.rtsps.as_ref())
    }

    /// Builds the TLS address and pinned certificate of a stream's owner, or returns `None` if it
    /// offers no RTSPS. `rtsp` is the `host:port` of its plain RTSP server.
    pub(super) fn at(rtsp: &str, rtsps: Option<&Rtsps>) -> Option<Self> {
        let ((host, _), rtsps) = rtsp.rsplit_once(':').zip(rtsps)?;
        Some(Self {
            address: format!("{host}:{}", rtsps.port),
            fingerprint: rtsps.fingerprint.clone(),
        })
    }

    pub(super) fn tls(&self) -> io::Result<Tls> {
        Tls::new(&Trust::Certificate(self.fingerprint.clone()), "localhost")
            .map_err(io::Error::other)
    }

    /// Opens a local port that tunnels one plain connection to the owner over TLS. `guard` is
    /// dropped when the tunnel closes.
    pub(super) async fn tunnel(
        &self,
        guard: impl Send + Unpin + 'static,
    ) -> io::Result<SocketAddr> {
        let server = connect(&self.address).await?;
        open_tunnel(InspectReader::new(
            self.tls()?.wrap(server).await?,
            move |_| _ = &guard,
        ))
        .await
    }
}

/// Opens a TCP connection to an owner at `host:port`.
pub(super) async fn connect(address: &str) -> io::Result<TcpStream> {
    let server = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    server.set_nodelay(true)?;
    Ok(server)
}
