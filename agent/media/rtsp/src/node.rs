//! A connection to a node's server: plain, or through TLS, with the client's address before all else where
//! it is to know that.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mtxfleet_ai_client::{Tls, Trust};
use mtxfleet_wire::{NodeId, Role, Rtsps};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::Socket;

/// A machine that is gone refuses nobody. Within a site it takes milliseconds.
const CONNECT: Duration = Duration::from_secs(1);

/// The system of a server that is frozen takes connections.
const GREETS: Duration = Duration::from_secs(2);

/// What a balancer knows of a node when it chooses one.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    pub id: NodeId,
    pub role: Role,
    pub rtsp: SocketAddr,
    pub encryption: Encryption,
    /// Takes new connections.
    pub is_open: bool,
    /// Heard lately.
    pub is_alive: bool,
    /// Its agent answered the last time that it was asked.
    pub answers: bool,
    /// Its share of new connections, above 0.
    pub weight: f64,
    /// Its agent's API.
    pub agent: Option<(SocketAddr, Encryption)>,
}

/// How a node is spoken to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Encryption {
    #[default]
    Plain,
    /// A TLS-only node that announces no certificate, because its agent runs an earlier release. Its identity is not verified.
    AnyCertificate,
    /// At this port, in the place of its plain one.
    Vouched(Rtsps),
}

/// # Errors
/// When it cannot be reached in time, or is not who it is to be.
pub async fn open(mut node: SocketAddr, encryption: &Encryption, client: Option<SocketAddr>) -> io::Result<Socket> {
    let tls = match encryption {
        Encryption::Plain => None,
        Encryption::AnyCertificate => Some(Tls::of_this_machine()),
        Encryption::Vouched(Rtsps { port, fingerprint }) => {
            node.set_port(*port);
            Some(Tls::new(&Trust::Certificate(fingerprint.clone()), "localhost"))
        }
    };
    let mut server = timeout(CONNECT, TcpStream::connect(node)).await??;
    // Packets are small, and readers want them now.
    server.set_nodelay(true)?;
    if let Some(client) = client {
        server.write_all(&proxy_header(client, node)).await?;
    }
    match tls.transpose().map_err(io::Error::other)? {
        Some(tls) => Ok(Socket::Right(Box::new(timeout(GREETS, tls.wrap(server)).await??))),
        None => Ok(Socket::Left(server)),
    }
}

/// The PROXY protocol, version 2 (`proxy-protocol.txt` of HAProxy, section 2.2). Both ends are told in one family: that of the client,
/// unless the server's needs the larger one.
fn proxy_header(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
    let ends = [client, server].map(|end| end.ip().to_canonical());
    let (family, addresses) = match ends {
        [IpAddr::V4(client), IpAddr::V4(server)] => (0x11, [client.octets(), server.octets()].concat()),
        ends => (
            0x21,
            ends.map(|end| match end {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            })
            .concat(),
        ),
    };
    let ports = [client.port(), server.port()].map(u16::to_be_bytes).concat();
    let length = (addresses.len() + ports.len()) as u16;
    [SIGNATURE, &[0x21, family][..], &length.to_be_bytes(), &addresses, &ports].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_stands_before_the_server_in_one_family() {
        let told = proxy_header("192.0.2.7:5000".parse().unwrap(), "10.0.0.1:8554".parse().unwrap());
        assert_eq!(told[12..], [0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 0x13, 0x88, 0x21, 0x6a]);
        let mapped = proxy_header("[::ffff:192.0.2.7]:5000".parse().unwrap(), "10.0.0.1:8554".parse().unwrap());
        assert_eq!(mapped, told);
        let wide = proxy_header("[2001:db8::7]:5000".parse().unwrap(), "10.0.0.1:8554".parse().unwrap());
        assert_eq!((&wide[12..16], wide.len()), (&[0x21, 0x21, 0, 36][..], 52));
        assert_eq!(wide[42..48], [0xff, 0xff, 10, 0, 0, 1]);
    }
}
