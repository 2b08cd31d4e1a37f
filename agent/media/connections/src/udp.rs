//! Serves clients that send or receive RTP over UDP, by presenting them to the rest of the balancer
//! as clients of interleaved TCP.
//!
//! Each track has two sockets that share the balancer's ports and are connected to the client. The
//! kernel then sorts the packets, and only the address of the RTSP connection ever sends or
//! receives any.

mod bridge;
mod reorder;

use std::io;
use std::net::SocketAddr;

pub(crate) use bridge::Bridge;
pub use bridge::Snapshot;
use bytes::BytesMut;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{Headers as _, interleaved};
use rtsp_types::{Method, Request, headers};
use tokio::net::UdpSocket;

const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Returns the client's RTP and RTCP ports if this SETUP offers unicast UDP and no TCP.
pub fn client_ports(request: &Request<Vec<u8>>) -> Option<[u16; 2]> {
    let offers = request
        .text(&headers::TRANSPORT)
        .filter(|offers| *request.method() == Method::Setup && interleaved(offers).is_none())?;
    offers.split(',').find_map(|offer| {
        let mut parts = offer.split(';').map(str::trim);
        parts.next().filter(|profile| {
            ["RTP/AVP", "RTP/AVP/UDP"].contains(profile) && !offer.contains("multicast")
        })?;
        let ports = parts.find_map(|part| part.strip_prefix("client_port="))?;
        match ports.split_once('-') {
            Some((rtp, rtcp)) => Some([rtp.parse().ok()?, rtcp.parse().ok()?]),
            None => ports
                .parse()
                .ok()
                .and_then(|rtp: u16| Some([rtp, rtp.checked_add(1)?])),
        }
    })
}

/// Creates a socket on a port that other sockets and an earlier process share. The address need not
/// be assigned yet.
///
/// # Errors
/// Fails if another program has the port.
pub fn shared_socket(local: SocketAddr, peer: Option<SocketAddr>) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(local),
        socket2::Type::DGRAM,
        None,
    )?;
    socket.set_reuse_port(true)?;
    socket.set_freebind_v4(true)?;
    socket.set_nonblocking(true)?;
    _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    socket.bind(&local.into())?;
    peer.map_or(Ok(()), |peer| socket.connect(&peer.into()))?;
    UdpSocket::from_std(socket.into())
}

/// Wraps the plain TCP connection of an authenticated client. `read` starts with its SETUP, and
/// `port` is the balancer's RTP port.
///
/// # Errors
/// Fails for any other kind of connection.
pub fn bridge(client: Socket, read: BytesMut, port: u16) -> io::Result<Socket> {
    let Socket::Tcp(tcp) = client else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    Bridge::resume(tcp, Snapshot::new(port, read.into()), Vec::new(), &[])
}
