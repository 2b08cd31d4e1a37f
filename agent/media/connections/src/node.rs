//! Opens connections to a node's MediaMTX or agent, over plain TCP or TLS. A connection can start
//! with a PROXY protocol header, so that the node sees the client's address instead of the
//! balancer's.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mtxfleet_rtsp::Socket;
use mtxfleet_tls::{Trusted, trusting};
use mtxfleet_wire::{NodeId, Role, Rtsps};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::node_tls::NodeTls;
use crate::threads;

/// The timeout for connecting to a node. A machine that is down does not refuse connections, so
/// only a timeout detects it. Connecting within a site takes milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel still accepts connections for a frozen server, so the TLS handshake needs its own
/// timeout.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The information that the balancer uses to choose a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    pub id: NodeId,
    pub role: Role,
    pub rtsp: SocketAddr,
    pub encryption: Encryption,
    /// Whether the node accepts new connections.
    pub is_open: bool,
    /// Whether the fleet has seen the node recently.
    pub is_alive: bool,
    /// Whether the node's agent responded to the most recent poll.
    pub is_responding: bool,
    /// The node's relative share of new connections. Always greater than 0.
    pub weight: f64,
    /// The cameras that the node hands over while it stays in service, each with its next owner.
    pub leaving: std::collections::BTreeMap<String, NodeId>,
    /// The address and encryption of the agent's HTTP API.
    pub agent: Option<(SocketAddr, Encryption)>,
    /// The address and encryption of MediaMTX's RTMP server.
    pub rtmp: Option<(SocketAddr, Encryption)>,
}

/// The encryption to use when connecting to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Encryption {
    #[default]
    Plain,
    /// TLS without verification of the certificate. It is used for a TLS-only node that announces
    /// no certificate, because its agent runs an earlier release.
    AnyCertificate,
    /// Connect with TLS to the given port instead of the plain port, and accept only the
    /// certificate with the given fingerprint.
    Pinned(Rtsps),
}

/// Connects to `node`. If `client` is set, sends that address first in a PROXY protocol header.
///
/// # Errors
/// Fails if the node cannot be reached in time or presents the wrong certificate.
pub async fn open(
    mut node: SocketAddr,
    encryption: &Encryption,
    client: Option<SocketAddr>,
) -> io::Result<Socket> {
    let tls = match encryption {
        Encryption::Plain => None,
        Encryption::AnyCertificate => Some(Trusted::Any),
        Encryption::Pinned(Rtsps { port, fingerprint }) => {
            node.set_port(*port);
            Some(Trusted::Only(fingerprint.clone()))
        }
    };
    let mut server = timeout(CONNECT_TIMEOUT, TcpStream::connect(node)).await??;

    // RTP packets are small and sensitive to latency, so disable Nagle's algorithm.
    server.set_nodelay(true)?;
    if let Some(client) = client {
        server.write_all(&proxy_header(client, node)).await?;
    }

    let Some(trusted) = tls else {
        return Ok(Socket::Tcp(server));
    };
    let handshake = async move {
        timeout(
            TLS_HANDSHAKE_TIMEOUT,
            NodeTls::connect(trusting(trusted), server),
        )
        .await
    };
    Ok(Socket::Tls(Box::new(
        threads::on_control_thread(handshake).await??,
    )))
}

/// Builds a PROXY protocol version 2 header (HAProxy's `proxy-protocol.txt`, section 2.2). Both
/// addresses must be in the same family, so an IPv4 address is mapped to IPv6 if the other address
/// is IPv6.
fn proxy_header(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
    let ends = [client, server].map(|end| end.ip().to_canonical());
    let (family, addresses) = match ends {
        [IpAddr::V4(client), IpAddr::V4(server)] => {
            (0x11, [client.octets(), server.octets()].concat())
        }
        ends => (
            0x21,
            ends.map(|end| match end {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            })
            .concat(),
        ),
    };

    let ports = [client.port(), server.port()]
        .map(u16::to_be_bytes)
        .concat();
    let length = (addresses.len() + ports.len()) as u16;
    [
        SIGNATURE,
        &[0x21, family][..],
        &length.to_be_bytes(),
        &addresses,
        &ports,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_header_lists_client_then_server_in_one_address_family() {
        let header = proxy_header(
            "192.0.2.7:5000".parse().unwrap(),
            "10.0.0.1:8554".parse().unwrap(),
        );
        assert_eq!(
            header[12..],
            [
                0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 0x13, 0x88, 0x21, 0x6a
            ]
        );

        let mapped = proxy_header(
            "[::ffff:192.0.2.7]:5000".parse().unwrap(),
            "10.0.0.1:8554".parse().unwrap(),
        );
        assert_eq!(mapped, header);

        let wide = proxy_header(
            "[2001:db8::7]:5000".parse().unwrap(),
            "10.0.0.1:8554".parse().unwrap(),
        );
        assert_eq!((&wide[12..16], wide.len()), (&[0x21, 0x21, 0, 36][..], 52));
        assert_eq!(wide[42..48], [0xff, 0xff, 10, 0, 0, 1]);
    }
}
