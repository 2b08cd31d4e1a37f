//! Asks the kernel about this machine's addresses and connections.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use if_addrs::IfAddr;

/// The value of the column `st` in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Whether a program on this machine can receive traffic at `address`.
pub fn has_address(address: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, which many guides for keepalived set, every address can be bound.
    let is_assigned = || {
        if_addrs::get_if_addrs()
            .ok()
            .is_none_or(|all| all.iter().any(|it| it.ip() == address))
    };
    UdpSocket::bind((address, 0)).is_ok()
        && (address.is_loopback() || address.is_unspecified() || is_assigned())
}

/// Returns the source address that the kernel picks for `peer`. Connecting a UDP socket sends no
/// packets.
pub fn address_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|own| own.ip())
}

/// If `own` is a secondary address of this machine, returns the first one in its subnet. The
/// machine's connections come from that address.
pub fn primary_address(own: IpAddr) -> Option<IpAddr> {
    const ANY_PORT: u16 = 1;
    address_towards((own, ANY_PORT).into())
        .filter(|first| *first != own && !first.is_loopback() && has_address(own))
}

/// Returns the name of the interface that has this address.
pub fn interface_with(address: IpAddr) -> Option<String> {
    let all = if_addrs::get_if_addrs().ok()?;
    Some(all.into_iter().find(|it| it.ip() == address)?.name)
}

/// Whether one of this machine's subnets contains both addresses.
pub fn share_subnet(first: IpAddr, second: IpAddr) -> bool {
    let all = if_addrs::get_if_addrs().unwrap_or_default();
    all.iter()
        .any(|it| subnet_contains(&it.addr, first) && subnet_contains(&it.addr, second))
}

/// Whether one of the subnets of `interface` contains `address`.
pub fn is_on_link(interface: &str, address: IpAddr) -> bool {
    let all = if_addrs::get_if_addrs().unwrap_or_default();
    all.iter()
        .any(|it| it.name == interface && subnet_contains(&it.addr, address))
}

fn subnet_contains(own: &IfAddr, address: IpAddr) -> bool {
    match (own, address) {
        (IfAddr::V4(own), IpAddr::V4(ip)) => ip & own.netmask == own.ip & own.netmask,
        (IfAddr::V6(own), IpAddr::V6(ip)) => ip & own.netmask == own.ip & own.netmask,
        _ => false,
    }
}

/// Returns the number of packets that an interface has received.
pub fn received_packets(interface: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/net/dev").ok()?;
    let (_, counters) = table
        .lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.trim() == interface)?;
    counters.split_whitespace().nth(1)?.parse().ok()
}

#[derive(Debug)]
pub struct Connection {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// How often the kernel has repeated the data that the peer has yet to acknowledge.
    pub retransmissions: u32,
}

/// Returns every established TCP connection.
pub fn connections() -> Vec<Connection> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|file| std::fs::read_to_string(file).unwrap_or_default());
    tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(parse_connection)
        .collect()
}

fn parse_connection(line: &str) -> Option<Connection> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, local, peer, ESTABLISHED, _, _, retransmissions, ..] = columns[..] else {
        return None;
    };
    Some(Connection {
        local: parse_address(local)?,
        peer: parse_address(peer)?,
        retransmissions: u32::from_str_radix(retransmissions, 16).ok()?,
    })
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(v6) => IpAddr::from(<[u8; 16]>::try_from(v6).ok()?),
    };
    Some(SocketAddr::new(
        ip.to_canonical(),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn client_of_a_dual_stack_listener_has_its_ipv4_address() {
        for text in ["0300000A:216A", "0000000000000000FFFF00000300000A:216A"] {
            assert_eq!(parse_address(text), Some(([10, 0, 0, 3], 8554).into()));
        }
        assert_eq!(
            parse_address("000000FD000000000000000003000000:0001"),
            "[fd00::3]:1".parse().ok()
        );
    }
}
