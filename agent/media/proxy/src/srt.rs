//! Forwards SRT publishers to an ingestion node, and SRT viewers to a distribution node.
//!
//! A caller names its stream only in its second handshake packet, the conclusion
//! (draft-sharabayko-srt, section 4.3.1). The proxy therefore answers the first packet, the
//! induction, itself. It then asks the chosen node for a cookie, puts that into the conclusion, and
//! forwards everything else unchanged.
//!
//! SRT has no PROXY protocol. With `--send-proxy`, the caller's address goes into its stream ID.

mod stream_id;

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_connections::node::Node;
use mtxfleet_connections::presence::Location;
use mtxfleet_connections::udp::shared_socket;
use mtxfleet_connections::{Admission, ClientKind, Fallback, Slot, Unprotected};
use mtxfleet_tls::proof;
use mtxfleet_wire::{Role, rendezvous_score};
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;

use self::stream_id::StreamId;
use crate::connections::Connections;
use crate::drain::Stage;
use crate::nodes::Nodes;

const HANDSHAKE_BYTES: usize = 64;
const DESTINATION: Range<usize> = 12..16;
/// The version, the encryption field and the extension field.
const VERSION: Range<usize> = 16..24;
const KIND: Range<usize> = 36..40;
const SOURCE: Range<usize> = 40..44;
const COOKIE: Range<usize> = 44..48;
const INDUCTION: [u8; 4] = [0, 0, 0, 1];
const CONCLUSION: [u8; 4] = [0xff; 4];
const REJECTED_BY_PEER: [u8; 4] = 1002_u32.to_be_bytes();
const MAX_PACKET_BYTES: usize = 2048;
/// Both sides send a keepalive every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SrtPorts {
    pub listen: SocketAddr,
    pub ingestion: u16,
    pub distribution: u16,
}

impl SrtPorts {
    /// The floating address gets a socket of its own, because a wildcard socket would answer from
    /// the machine's address.
    pub(crate) fn bind(self, floating: Option<IpAddr>) -> io::Result<Vec<UdpSocket>> {
        let floating = floating
            .filter(|_| self.listen.ip().is_unspecified())
            .map(|ip| SocketAddr::new(ip, self.listen.port()));
        floating
            .into_iter()
            .chain([self.listen])
            .map(|address| {
                shared_socket(address, None)
                    .map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
            })
            .collect()
    }
}

pub(crate) struct Srt {
    ports: SrtPorts,
    nodes: Arc<Nodes>,
    admission: Admission,
    connections: Connections,
    unprotected: Arc<Unprotected>,
    stage: watch::Receiver<Stage>,
    cookies: RandomState,
}

impl Srt {
    pub(crate) fn new(
        ports: SrtPorts,
        nodes: Arc<Nodes>,
        admission: Admission,
        connections: Connections,
        unprotected: Arc<Unprotected>,
        stage: watch::Receiver<Stage>,
    ) -> Self {
        Self {
            ports,
            nodes,
            admission,
            connections,
            unprotected,
            stage,
            cookies: RandomState::new(),
        }
    }

    /// Accepts callers. The cookie proves a caller's address before anything is stored or
    /// forwarded.
    pub(crate) async fn accept(self: Arc<Self>, listener: UdpSocket) {
        let mut buffer = [0; MAX_PACKET_BYTES];
        loop {
            let Ok((length, caller)) = listener.recv_from(&mut buffer).await else {
                continue;
            };
            let packet = &mut buffer[..length];
            let cookie = (self.cookies.hash_one(caller) as u32).to_be_bytes();
            if !self.stage.borrow().accepts_connections() {
                continue;
            }

            if is_handshake(packet, INDUCTION) {
                packet.copy_within(SOURCE, DESTINATION.start);
                packet[VERSION].copy_from_slice(&[0, 0, 0, 5, 0, 0, 0x4a, 0x17]);
                packet[COOKIE].copy_from_slice(&cookie);
                _ = listener.send_to(&packet[..HANDSHAKE_BYTES], caller).await;
            } else if is_handshake(packet, CONCLUSION)
                && packet[COOKIE] == cookie
                && let Ok(socket) = listener
                    .local_addr()
                    .and_then(|local| shared_socket(local, Some(caller)))
            {
                self.admit(socket, packet.to_vec());
            }
        }
    }

    fn admit(self: &Arc<Self>, caller: UdpSocket, conclusion: Vec<u8>) {
        let StreamId {
            publishes, stream, ..
        } = StreamId::from_conclusion(&conclusion).unwrap_or_default();
        let Some(slot) = self.admission.admit(if publishes {
            ClientKind::Camera
        } else {
            ClientKind::Viewer
        }) else {
            return;
        };
        let srt = Arc::clone(self);

        self.connections.spawn(async move {
            let serving = async {
                if !publishes && srt.nodes.locate(&stream).await == Location::Nowhere {
                    let mut rejection = conclusion[..HANDSHAKE_BYTES].to_vec();
                    rejection.copy_within(SOURCE, DESTINATION.start);
                    rejection[KIND].copy_from_slice(&REJECTED_BY_PEER);
                    return caller.send(&rejection).await.map(drop);
                }
                let (node, cookie) = srt.connect(publishes, &stream, &conclusion).await?;
                let _listed = srt
                    .unprotected
                    .add(Fallback::new(&stream, publishes, "it uses SRT"));
                forward(
                    &caller,
                    &node,
                    cookie,
                    srt.address_of(&caller),
                    conclusion,
                    &slot,
                )
                .await
            };
            if let Err(error) = slot.supervise(serving).await {
                tracing::info!(?stream, %error, "an SRT session has ended");
            }
        });
    }

    /// Returns the query parameter that passes the caller's address to the node's agent.
    fn address_of(&self, caller: &UdpSocket) -> Option<String> {
        let address = self.nodes.proxied_address(caller.peer_addr().ok()?)?;
        let token = self.nodes.tickets.agents.token().ok()?;
        Some(proof::client_address(&token, address.ip()))
    }

    /// Returns a socket to the first node that answers an induction, with that node's cookie.
    async fn connect(
        &self,
        publishes: bool,
        stream: &str,
        conclusion: &[u8],
    ) -> io::Result<(UdpSocket, Vec<u8>)> {
        let (role, port) = if publishes {
            (Role::Ingestion, self.ports.ingestion)
        } else {
            (Role::Distribution, self.ports.distribution)
        };
        let mut nodes: Vec<Node> = self
            .nodes
            .watch()
            .borrow()
            .iter()
            .filter(|node| node.role == role && node.is_open)
            .cloned()
            .collect();
        nodes.sort_by_cached_key(|node| {
            (
                node.is_alive,
                rendezvous_score(stream, node.id.as_str(), node.weight).to_bits(),
            )
        });

        let mut induction = conclusion[..HANDSHAKE_BYTES].to_vec();
        induction[DESTINATION].fill(0);
        induction[VERSION].copy_from_slice(&[0, 0, 0, 4, 0, 0, 0, 2]);
        induction[KIND].copy_from_slice(&INDUCTION);
        induction[COOKIE].fill(0);

        for ip in nodes.iter().rev().map(|node| node.rtsp.ip()) {
            let any = if ip.is_ipv4() {
                IpAddr::from(Ipv4Addr::UNSPECIFIED)
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).await?;
            let mut answer = [0; HANDSHAKE_BYTES];
            let exchange = async {
                socket.connect((ip, port)).await?;
                socket.send(&induction).await?;
                socket.recv(&mut answer).await
            };
            if let Ok(Ok(HANDSHAKE_BYTES)) = timeout(NODE_TIMEOUT, exchange).await {
                return Ok((socket, answer[COOKIE].to_vec()));
            }
        }
        Err(io::Error::other(format!(
            "no {role} node answers on UDP port {port}"
        )))
    }
}

async fn forward(
    caller: &UdpSocket,
    node: &UdpSocket,
    cookie: Vec<u8>,
    address: Option<String>,
    mut packet: Vec<u8>,
    slot: &Slot,
) -> io::Result<()> {
    let peer = caller.peer_addr()?;
    let to_node = async {
        loop {
            if is_handshake(&packet, CONCLUSION) {
                packet[COOKIE].copy_from_slice(&cookie);
                if let Some(address) = &address {
                    stream_id::add_parameter(&mut packet, address)?;
                }
            }
            node.send(&packet).await?;
            packet.resize(MAX_PACKET_BYTES, 0);
            let length = timeout(IDLE_TIMEOUT, receive(caller, peer, &mut packet)).await??;
            packet.truncate(length);
        }
    };
    let to_caller = async {
        let mut buffer = [0; MAX_PACKET_BYTES];
        loop {
            let length = timeout(IDLE_TIMEOUT, node.recv(&mut buffer)).await??;
            if is_handshake(&buffer[..length], CONCLUSION) {
                slot.authenticated();
            }
            caller.send(&buffer[..length]).await?;
        }
    };
    tokio::select! { result = to_node => result, result = to_caller => result }
}

/// Receives the next packet from `peer`. Until a socket on the shared port is connected, it can
/// also queue another caller's conclusion, whose credentials must not admit this caller.
async fn receive(socket: &UdpSocket, peer: SocketAddr, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        let (length, sender) = socket.recv_from(buffer).await?;
        if sender == peer {
            return Ok(length);
        }
    }
}

fn is_handshake(packet: &[u8], kind: [u8; 4]) -> bool {
    packet.len() >= HANDSHAKE_BYTES && packet.starts_with(&[0x80, 0]) && packet[KIND] == kind
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn packet_that_another_caller_sent_earlier_is_dropped() {
        let bind = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let [socket, caller, other] = [bind().await, bind().await, bind().await];
        let [port, peer] = [&socket, &caller].map(|socket| socket.local_addr().unwrap());
        other.send_to(b"other", port).await.unwrap();
        socket.connect(peer).await.unwrap();
        caller.send_to(b"own", port).await.unwrap();

        let mut buffer = [0; 8];
        let length = timeout(IDLE_TIMEOUT, receive(&socket, peer, &mut buffer)).await;
        assert_eq!(&buffer[..length.unwrap().unwrap()], b"own");
    }
}
