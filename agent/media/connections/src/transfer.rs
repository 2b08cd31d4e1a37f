//! Takes a [`Socket`] apart for a handover to another process, and puts it together again there.

use std::any::Any;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use mtxfleet_rtsp::Socket;
use tokio::net::TcpStream;

use crate::adopt;
use crate::departure::Ends;
use crate::node_tls::{NodeTls, TlsSnapshot};
use crate::udp;

/// Returns whether the socket can be handed over to another process. That is possible for plain TCP
/// and for TLS 1.3 to a node, but not for a client's TLS connection.
pub fn can_export(socket: &Socket) -> bool {
    match socket {
        Socket::Tcp(_) => true,
        Socket::Layered { .. } => false,
        Socket::Tls(tls) => (&**tls as &dyn Any)
            .downcast_ref()
            .is_some_and(NodeTls::can_hand_over),
    }
}

/// Returns a duplicate of the file descriptor, and the TLS state if there is one. The original
/// socket stays usable, but any further read or write on it makes the returned TLS state obsolete.
///
/// # Errors
///
/// Fails unless [`can_export`] is true.
pub fn export(socket: &mut Socket) -> io::Result<(OwnedFd, Option<TlsSnapshot>)> {
    let snapshot = match socket {
        Socket::Tcp(_) => None,
        Socket::Layered { .. } => return Err(io::ErrorKind::Unsupported.into()),
        Socket::Tls(tls) => {
            let tls = (&mut **tls as &mut dyn Any).downcast_mut::<NodeTls>();
            Some(tls.ok_or(io::ErrorKind::Unsupported)?.snapshot()?)
        }
    };
    Ok((
        tcp_mut(socket)
            .ok_or(io::ErrorKind::NotConnected)?
            .as_fd()
            .try_clone_to_owned()?,
        snapshot,
    ))
}

/// Rebuilds a socket from the file descriptor and TLS state that another process exported.
///
/// # Errors
///
/// Fails if the file descriptor is not a socket.
pub fn import(file: OwnedFd, tls: Option<TlsSnapshot>) -> io::Result<Socket> {
    let tcp = adopt(file)?;
    Ok(match tls {
        Some(snapshot) => Socket::Tls(Box::new(NodeTls::resume(tcp, snapshot)?)),
        None => Socket::Tcp(tcp),
    })
}

/// Returns the TCP connection under a plain or TLS socket.
pub fn tcp_mut(socket: &mut Socket) -> Option<&mut TcpStream> {
    let tls: &mut dyn Any = match socket {
        Socket::Tcp(tcp) => return Some(tcp),
        Socket::Layered { .. } => return None,
        Socket::Tls(tls) => &mut **tls,
    };
    if tls.is::<NodeTls>() {
        return tls.downcast_mut::<NodeTls>()?.tcp_mut();
    }
    tls.downcast_mut::<tokio_rustls::server::TlsStream<TcpStream>>()
        .map(|tls| tls.get_mut().0)
}

/// A second handle to a client's connection, through which it is handed over.
#[derive(Debug)]
pub struct ClientHandle {
    pub ends: Ends,
    transport: ClientTransport,
}

#[derive(Debug)]
enum ClientTransport {
    Tcp(OwnedFd),
    Udp(udp::Bridge),
}

impl ClientHandle {
    /// Returns `None` for TLS and for tunnels.
    pub fn from_socket(socket: &Socket) -> Option<Self> {
        match socket {
            Socket::Tcp(tcp) => Some(Self {
                ends: ends_of(tcp).ok()?,
                transport: ClientTransport::Tcp(tcp.as_fd().try_clone_to_owned().ok()?),
            }),
            Socket::Layered { stream, .. } => {
                let bridge: &udp::Bridge = (&**stream as &dyn Any).downcast_ref()?;
                Some(Self {
                    ends: bridge.ends(),
                    transport: ClientTransport::Udp(bridge.clone()),
                })
            }
            Socket::Tls(_) => None,
        }
    }

    /// Returns the sockets, starting with the TCP connection. Any further read or write makes the
    /// snapshot obsolete.
    ///
    /// # Errors
    /// Fails if the process has run out of file descriptors.
    pub fn export(&self) -> io::Result<(Vec<OwnedFd>, Option<udp::Snapshot>)> {
        match &self.transport {
            ClientTransport::Tcp(file) => Ok((vec![file.try_clone()?], None)),
            ClientTransport::Udp(bridge) => bridge
                .export()
                .map(|(files, snapshot)| (files, Some(snapshot))),
        }
    }
}

pub(crate) fn ends_of(tcp: &TcpStream) -> io::Result<Ends> {
    Ok(Ends {
        local: tcp.local_addr()?,
        peer: tcp.peer_addr()?,
    })
}

/// The sockets that [`ClientHandle::export`] returned in another process.
#[derive(Debug)]
pub struct ClientFiles {
    pub files: Vec<OwnedFd>,
    /// Interleaved UDP packets that reached the previous machine during the move. The channel is
    /// the index among the UDP sockets.
    pub late_packets: Vec<u8>,
}

impl ClientFiles {
    pub(crate) fn import(self, udp: Option<udp::Snapshot>) -> io::Result<Socket> {
        let mut files = self.files.into_iter();
        let tcp = adopt(files.next().ok_or(io::ErrorKind::InvalidData)?)?;
        match udp {
            Some(snapshot) => {
                udp::Bridge::resume(tcp, snapshot, files.collect(), &self.late_packets)
            }
            None => Ok(Socket::Tcp(tcp)),
        }
    }
}
