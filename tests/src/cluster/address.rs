//! Allocates loopback addresses and ports that no other test process uses.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};

/// The range from which test ports are allocated. It is below Linux's ephemeral range, which starts
/// at 32768.
const PORTS: Range<u16> = 20_000..32_000;

/// Ports for services that need the same port number on several addresses.
const COMMON_PORTS: Range<u16> = PORTS.end..32_768;

/// The next port to allocate on each of this process's addresses.
static NEXT_PORTS: [AtomicU16; 4] = [const { AtomicU16::new(PORTS.start) }; 4];

/// A loopback address that only this process uses, and its port allocator.
///
/// All of 127.0.0.0/8 is local, so each process gets its own addresses and allocates ports in
/// sequence. Another server may listen on the wildcard address, so each port is probed first. The
/// probe connects instead of binding, because a child forked by another thread at that moment would
/// inherit the bound socket and hold the port until it calls exec.
#[derive(Debug)]
pub struct Loopback {
    ip: Ipv4Addr,
    next_port: &'static AtomicU16,
}

impl Loopback {
    /// Returns the next of this process's four addresses, in rotation. No port is allocated twice
    /// on the same address.
    #[must_use]
    pub fn next() -> Self {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        let counter = COUNTER.fetch_add(1, Ordering::Relaxed);
        Self {
            ip: address(std::process::id(), counter),
            next_port: &NEXT_PORTS[counter as usize % NEXT_PORTS.len()],
        }
    }

    #[must_use]
    pub const fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// Allocates an unused port.
    ///
    /// # Errors
    /// Fails if all ports have been allocated.
    pub fn port(&mut self) -> Result<SocketAddr> {
        loop {
            let port = self.next_port.fetch_add(1, Ordering::Relaxed);
            if !PORTS.contains(&port) {
                bail!("all ports in {PORTS:?} have been allocated on {}", self.ip)
            }
            let address = SocketAddr::from((self.ip, port));
            if TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_err() {
                return Ok(address);
            }
        }
    }
}

/// Allocates a port that is unused on all of this process's addresses.
///
/// # Errors
/// Fails if all such ports have been allocated.
pub fn common_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(COMMON_PORTS.start);
    loop {
        let port = NEXT.fetch_add(1, Ordering::Relaxed);
        if !COMMON_PORTS.contains(&port) {
            bail!("all ports in {COMMON_PORTS:?} have been allocated");
        }
        // Only a wildcard listener can hold a port on this process's addresses, so probing one
        // address is enough.
        let any = SocketAddr::from((address(std::process::id(), 0), port));
        if TcpStream::connect_timeout(&any, Duration::from_millis(100)).is_err() {
            return Ok(port);
        }
    }
}

/// Builds the 24 host bits of a 127.0.0.0/8 address from 22 bits of PID (the Linux maximum) and 2
/// bits of counter.
fn address(pid: u32, counter: u32) -> Ipv4Addr {
    let host = ((pid & 0x3f_ffff) << 2) | (counter & 3);
    // Avoid 127.0.0.1, which other programs use, and the broadcast address 127.255.255.255.
    let host = if host == 0xff_ffff || host < 4 {
        4
    } else {
        host
    };
    Ipv4Addr::from(0x7f00_0000 | host)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn each_process_gets_unique_loopback_addresses() {
        let mut seen = HashSet::new();
        for pid in [2, 3, 400, 32_767, 4_194_303] {
            for counter in 0..3 {
                let ip = address(pid, counter);
                assert!(ip.is_loopback() && ip != Ipv4Addr::LOCALHOST && !ip.is_broadcast());
                assert!(seen.insert(ip), "{ip} twice");
            }
        }
    }

    #[test]
    fn ports_are_unique_and_can_be_bound() {
        let mut loopback = Loopback::next();
        let _everywhere = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORTS.start + 1));
        let mut again = std::iter::repeat_with(Loopback::next)
            .find(|next| next.ip() == loopback.ip())
            .expect("in time");
        let ports: Vec<SocketAddr> = (0..10)
            .flat_map(|_| [loopback.port(), again.port()])
            .map(|port| port.expect("a free port"))
            .collect();
        assert_eq!(ports.iter().collect::<HashSet<_>>().len(), 20);

        let _all: Vec<TcpListener> = ports
            .iter()
            .map(|p| TcpListener::bind(p).expect("free"))
            .collect();
    }
}
