//! Captures the packets to and from chosen loopback addresses, so that tests can check what is
//! visible on the network.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

const TCP: u8 = 6;

/// The payload bytes of both directions of each flow, keyed by the captured address and its peer.
pub type Flows = BTreeMap<(SocketAddr, SocketAddr), Vec<u8>>;

#[derive(Debug)]
pub struct Capture {
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<Flows>>,
}

impl Capture {
    /// Starts capturing the packets to and from these addresses.
    ///
    /// # Errors
    ///
    /// Fails if this user may not open a packet socket.
    pub fn start(addresses: Vec<SocketAddr>) -> io::Result<Self> {
        let ipv4 = i32::from((libc::ETH_P_IP as u16).to_be());
        let mut socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(ipv4.into()))?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        socket.set_recv_buffer_size(8 << 20)?;

        let ends = Arc::<AtomicBool>::default();
        let has_ended = Arc::clone(&ends);
        let listen = move || {
            let mut flows = Flows::new();
            let mut packet = vec![0; 1 << 17];
            while !has_ended.load(Ordering::Relaxed) {
                let Some(([from, to], payload)) = socket
                    .read(&mut packet)
                    .ok()
                    .and_then(|read| parse(&packet[..read]))
                else {
                    continue;
                };

                if let Some(flow) = [(from, to), (to, from)]
                    .into_iter()
                    .find(|(end, _)| addresses.contains(end))
                {
                    flows.entry(flow).or_default().extend_from_slice(payload);
                }
            }

            flows
        };

        Ok(Self {
            ends,
            thread: Some(std::thread::spawn(listen)),
        })
    }

    #[must_use]
    pub fn stop(mut self) -> Flows {
        self.ends.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .and_then(|thread| thread.join().ok())
            .unwrap_or_default()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
    }
}

/// Returns the source, destination and payload of an IPv4 packet that carries TCP or UDP.
fn parse(packet: &[u8]) -> Option<([SocketAddr; 2], &[u8])> {
    let (head, rest) = packet.split_at_checked(usize::from(packet.first()? & 0x0f) * 4)?;
    let end = |ip: usize, port: usize| {
        let ip = Ipv4Addr::from(<[u8; 4]>::try_from(head.get(ip..ip + 4)?).ok()?);
        Some(SocketAddr::from((
            ip,
            u16::from_be_bytes(rest.get(port..port + 2)?.try_into().ok()?),
        )))
    };
    let length = if *head.get(9)? == TCP {
        usize::from(rest.get(12)? >> 4) * 4
    } else {
        8
    };

    Some(([end(12, 0)?, end(16, 2)?], rest.get(length..)?))
}
