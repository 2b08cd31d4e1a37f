//! A loopback port that forwards one connection to a TLS server, for a client that speaks only
//! plain TCP, such as a MediaMTX that follows a redirect. Tunnel traffic is visible to this
//! machine's administrator but not on the network.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// A tunnel closes if no client connects within this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a tunnel to `server` and returns its local address.
///
/// # Errors
/// Fails if no loopback port can be bound.
pub async fn open(
    server: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> std::io::Result<SocketAddr> {
    let tunnel = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = tunnel.local_addr()?;
    tokio::spawn(async move {
        let Ok(Ok((client, _))) = tokio::time::timeout(ACCEPT_TIMEOUT, tunnel.accept()).await
        else {
            return;
        };
        drop(tunnel);
        let _ = client.set_nodelay(true);
        // If either side closes or fails, both are closed.
        let _ = carry(client, server).await;
    });

    Ok(address)
}

async fn carry(
    mut client: TcpStream,
    server: impl AsyncRead + AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_server) => copied,
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied,
    }
    .map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn bytes_pass_unchanged_in_both_directions() -> std::io::Result<()> {
        let (server, mut far) = tokio::io::duplex(1 << 10);
        let mut client = TcpStream::connect(open(server).await?).await?;
        let mut read = [0; 9];
        client.write_all(b"DESCRIBE ").await?;
        far.read_exact(&mut read).await?;
        far.write_all(b"s=Hof T\xfcr").await?;
        client.read_exact(&mut read).await?;
        assert_eq!(&read, b"s=Hof T\xfcr");

        client.write_all(b"SETUP rts").await?;
        far.read_exact(&mut read).await?;
        far.write_all(b"$\x00\xff\x80").await?;
        let mut packet = [0; 4];
        client.read_exact(&mut packet).await?;
        assert_eq!(&packet, b"$\x00\xff\x80");
        Ok(())
    }
}
